//! Generates random commands for clients that share a stream, and checks their history. The caller sends the commands.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

use crate::linearizability::checker::{self, Operation, Outcome};
use crate::linearizability::history::{History, OperationId};
use crate::linearizability::model::{Command, error};
use crate::linearizability::stream_model::{Id, NO_GROUP, UNSEEN_ID};
use crate::resp_client::Reply;

/// A fresh stream replaces one that has this many operations, or this many writes that are in flight or indeterminate.
const OPERATIONS_MAX: usize = 150;
const INDETERMINATE_MAX: usize = 6;
/// The number of preceding operations from whose replies a command takes its IDs.
const RECENT_OPERATIONS: usize = 10;
/// The most entries that one transaction adds.
const BATCH_MAX: usize = 200;

/// The commands with their weights. `G` stands for a group, `C` for a consumer, `I` for a recently seen ID, `V` for a unique
/// value, `N` for a small number, `L` for a length, and `T` for a blocking time.
const TEMPLATES: [(&str, u32); 23] = [
    ("XADD K * n V", 22),
    ("XADD K MAXLEN L * n V", 6),
    ("XTRIM K MAXLEN L", 2),
    ("XTRIM K MINID I", 1),
    ("XDEL K I I", 4),
    ("XLEN K", 1),
    ("XRANGE K - +", 2),
    ("XREVRANGE K I - COUNT N", 2),
    ("XREAD COUNT N BLOCK T STREAMS K I", 4),
    ("XREADGROUP GROUP G C COUNT N STREAMS K >", 8),
    ("XREADGROUP GROUP G C COUNT L STREAMS K >", 2),
    ("XREADGROUP GROUP G C COUNT N BLOCK T STREAMS K >", 12),
    ("XREADGROUP GROUP G C COUNT N NOACK STREAMS K >", 1),
    ("XREADGROUP GROUP G C COUNT N STREAMS K 0", 3),
    ("XACK K G I I I", 10),
    ("XCLAIM K G C 0 I I", 4),
    ("XAUTOCLAIM K G C 0 I COUNT N", 2),
    ("XAUTOCLAIM K G C 0 0-0 COUNT N", 3),
    ("XPENDING K G", 2),
    ("XPENDING K G - + L", 3),
    ("XGROUP SETID K G I", 1),
    ("XGROUP DELCONSUMER K G C", 1),
    ("XGROUP DESTROY K G", 1),
];
/// The reads that together reveal the whole state of a stream.
const INSPECTION: [&str; 5] =
    ["XRANGE K - +", "XINFO STREAM K", "XINFO GROUPS K", "XPENDING K g - + 9999", "XPENDING K h - + 9999"];

/// An operation that has been invoked.
pub(crate) struct Request {
    id: OperationId,
    command: Command,
    pub(crate) key: String,
    /// The commands to send. The last reply is the result.
    pub(crate) lines: Vec<String>,
    /// The time for which the command waits for an entry. Zero means forever.
    pub(crate) blocking_time: Option<Duration>,
}

pub(crate) struct StreamWorkload {
    prefix: String,
    history: RefCell<History>,
    last_value: Cell<usize>,
}

impl StreamWorkload {
    /// Creates a workload whose keys start with `prefix`. No such key may exist.
    pub(crate) fn new(prefix: String) -> Self {
        let mut history = History::new(Duration::MAX);
        history.add_key();
        Self { prefix, history: RefCell::new(history), last_value: Cell::new(0) }
    }

    /// Returns the number of streams so far.
    pub(crate) fn streams(&self) -> usize {
        self.history.borrow().keys().count()
    }

    /// Invokes a random command or transaction on the newest stream.
    pub(crate) fn invoke_random(&self, client: &str, rng: &mut StdRng) -> Request {
        let mut stream = self.streams() - 1;
        if is_exhausted(self.history.borrow().operations(stream)) {
            stream = self.history.borrow_mut().add_key();
        }
        let command = self.random_command(self.history.borrow().operations(stream), rng);
        self.invoke(client, stream, command)
    }

    /// Invokes a transaction that reads the whole state of a stream.
    pub(crate) fn invoke_inspection(&self, client: &str, stream: usize) -> Request {
        self.invoke(client, stream, transaction(INSPECTION.map(Command::redis).into()))
    }

    fn random_command(&self, earlier: &[Operation], rng: &mut StdRng) -> Command {
        let group = if rng.random_bool(0.8) { "g" } else { "h" };
        let recent = earlier.iter().rev().take(RECENT_OPERATIONS);
        let ids: Vec<String> = recent.flat_map(seen_entries).map(|entry| entry.id).collect();
        let expand = |template: &str, rng: &mut StdRng| {
            let words = template.split(' ').map(|word| match word {
                "G" => group.to_owned(),
                "C" => format!("c{}", rng.random_range(1..=3)),
                "I" => ids.choose(rng).map_or("0-0", String::as_str).to_owned(),
                "V" => self.last_value.replace(self.last_value.get() + 1).to_string(),
                "N" => rng.random_range(1..=4).to_string(),
                "L" => [1, 8, 40, 40, 300].choose(rng).unwrap().to_string(),
                "T" => [20, 20, 20, 300, 300, 300, 300, 0].choose(rng).unwrap().to_string(),
                _ => word.to_owned(),
            });
            Command::Redis(words.collect())
        };
        let choose = |rng: &mut StdRng| TEMPLATES.choose_weighted(rng, |(_, weight)| *weight).unwrap().0;

        match rng.random_range(0..100) {
            0..20 if lacks_group(earlier, group) => expand("XGROUP CREATE K G $ MKSTREAM", rng),
            0..80 if lacks_group(earlier, group) => expand("XGROUP CREATE K G 0-0 MKSTREAM", rng),
            0..2 => transaction((0..rng.random_range(1..=BATCH_MAX)).map(|_| expand("XADD K * n V", rng)).collect()),
            2..14 => transaction((0..rng.random_range(2..=4)).map(|_| expand(choose(rng), rng)).collect()),
            _ => expand(choose(rng), rng),
        }
    }

    fn invoke(&self, client: &str, stream: usize, command: Command) -> Request {
        let key = format!("{}{stream}", self.prefix);
        let line = |command: &Command| {
            let text = command.to_string().replace(" K", &format!(" {key}"));
            match text.split_once(" * n ") {
                Some((start, value)) => format!("{start} * n {}", pad(value)),
                None => text,
            }
        };
        let mut blocking_time = None;
        let lines = if let Command::Atomic { commands, .. } = &command {
            ["MULTI".to_owned()].into_iter().chain(commands.iter().map(line)).chain(["EXEC".to_owned()]).collect()
        } else {
            let text = line(&command);
            let milliseconds = text.split(' ').skip_while(|word| *word != "BLOCK").nth(1);
            blocking_time = milliseconds.map(|number| Duration::from_millis(number.parse().unwrap()));
            vec![text]
        };
        let id = self.history.borrow_mut().invoke(client, stream, command.clone(), &[]);
        Request { id, command, key, lines, blocking_time }
    }

    /// Records the reply to a request, or `None` if there was none in time. Returns the outcome.
    pub(crate) fn complete(&self, request: &Request, reply: Option<&Reply>) -> Outcome {
        let outcome = outcome(request, reply);
        self.history.borrow_mut().complete(request.id, outcome.clone());
        outcome
    }

    /// Replaces the reply of a completed request. A backup reads at one time, and its contents are known only later.
    pub(crate) fn amend(&self, request: &Request, reply: &Reply) {
        self.history.borrow_mut().amend(request.id, outcome(request, Some(reply)));
    }

    /// Checks that the history of each stream is linearizable.
    pub(crate) fn check(&self) -> Result<(), String> {
        for (stream, operations) in self.history.borrow().keys().enumerate() {
            check(operations).map_err(|report| format!("{}{stream}: {report}", self.prefix))?;
        }
        Ok(())
    }
}

/// Checks the history of one stream, after giving each `XADD` the ID that clients have seen for its entry.
pub(crate) fn check(operations: &[Operation]) -> Result<usize, String> {
    let ids: BTreeMap<String, String> =
        operations.iter().flat_map(seen_entries).map(|entry| (entry.value, entry.id)).collect();
    let seen: BTreeSet<&str> = ids.values().map(String::as_str).chain(["0-0"]).collect();
    let hide_unseen = |text: &str| (Id::parse(text).is_some() && !seen.contains(text)).then(|| UNSEEN_ID.to_owned());

    let mut operations = operations.to_vec();
    for operation in &mut operations {
        let commands = match &mut operation.command {
            Command::Atomic { commands, .. } => &mut commands[..],
            command => std::slice::from_mut(command),
        };
        for command in commands {
            if let Command::Redis(arguments) = command
                && let [.., id, _, value] = &mut arguments[..]
                && id == "*"
                && let Some(seen_id) = ids.get(value)
            {
                id.clone_from(seen_id);
            }
        }
        if let Outcome::Reply(reply) = &mut operation.outcome {
            replace_strings(reply, &hide_unseen);
        }
    }
    checker::check(&operations)
}

fn transaction(commands: Vec<Command>) -> Command {
    Command::Atomic { commands, watch: None, tombstone_removable: false }
}

fn is_exhausted(operations: &[Operation]) -> bool {
    let indeterminate = operations.iter().filter(|operation| operation.is_indeterminate_write()).count();
    operations.len() >= OPERATIONS_MAX || indeterminate >= INDETERMINATE_MAX
}

/// Checks whether a group was absent when a single command last used it.
fn lacks_group(operations: &[Operation], group: &str) -> bool {
    let uses_group = |operation: &&Operation| match &operation.command {
        Command::Redis(arguments) => operation.outcome.is_definite() && arguments.iter().any(|word| word == group),
        _ => false,
    };
    operations.iter().rfind(uses_group).is_none_or(|last| last.outcome == Outcome::Reply(error(NO_GROUP)))
}

/// Returns a value as it is sent. Some values are long, so that a few entries fill a page.
fn pad(value: &str) -> String {
    let number: usize = value.parse().unwrap();
    let padding = if number.is_multiple_of(23) { 700 } else { number % 5 * 12 };
    format!("{value}{}", ".".repeat(padding))
}

fn outcome(request: &Request, reply: Option<&Reply>) -> Outcome {
    let Some(reply) = reply else { return Outcome::Indeterminate("no reply".to_owned()) };
    let Some(mut normalized) = request.command.normalize(reply) else {
        let text = reply.to_string();
        return if reply.is_error_with("UNCERTAIN") { Outcome::Indeterminate(text) } else { Outcome::NotApplied(text) };
    };
    replace_strings(&mut normalized, &|text| {
        let value = text.trim_end_matches('.');
        if text == request.key {
            Some("K".to_owned())
        } else {
            (value.parse::<usize>().is_ok() && pad(value) == text).then(|| value.to_owned())
        }
    });
    Outcome::Reply(normalized)
}

/// Replaces each string in a reply for which `replacement` returns another.
fn replace_strings(reply: &mut Reply, replacement: &dyn Fn(&str) -> Option<String>) {
    match reply {
        Reply::Bulk(bytes) => {
            let replaced = replacement(&String::from_utf8_lossy(bytes));
            if let Some(text) = replaced {
                *bytes = text.into_bytes();
            }
        }
        Reply::Array(items) => {
            for item in items {
                replace_strings(item, replacement);
            }
        }
        _ => {}
    }
}

/// An entry whose ID a reply has revealed.
struct SeenEntry {
    id: String,
    value: String,
}

fn seen_entries(operation: &Operation) -> Vec<SeenEntry> {
    let mut found = Vec::new();
    if let Outcome::Reply(reply) = &operation.outcome {
        collect_entries(&operation.command, reply, &mut found);
    }
    found
}

fn collect_entries(command: &Command, reply: &Reply, found: &mut Vec<SeenEntry>) {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    match (command, reply) {
        (Command::Atomic { commands, .. }, Reply::Array(replies)) => {
            for (command, reply) in commands.iter().zip(replies) {
                collect_entries(command, reply, found);
            }
        }
        (Command::Redis(arguments), Reply::Bulk(id)) if arguments[0] == "XADD" => {
            found.push(SeenEntry { id: text(id), value: arguments[arguments.len() - 1].clone() });
        }
        (_, Reply::Array(items)) => {
            if let [Reply::Bulk(id), Reply::Array(fields)] = &items[..]
                && let [Reply::Bulk(_), Reply::Bulk(value)] = &fields[..]
            {
                found.push(SeenEntry { id: text(id), value: text(value) });
            } else {
                for item in items {
                    collect_entries(command, item, found);
                }
            }
        }
        _ => {}
    }
}
