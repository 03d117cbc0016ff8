//! Runs a read-modify-write command or a transaction against the current value of its key, or against the keys of an
//! atomic namespace.

use std::sync::Arc;

use bytes::Bytes;
use serde::Serialize;

use crate::common::env::Env;
use crate::node::LocalClient;
use crate::resp::atomic::database::Database;
use crate::resp::atomic_request::message::{Body, Message, to_args};
use crate::resp::envelope::{Caller, ChannelRule, Payload, ScriptedReply, ScriptedTransaction, TransactionReply};
use crate::resp::lua::ScriptLimits;
use crate::resp::parse::Args;
use crate::resp::reply::{CommandError, ErrorKind, Reply};
use crate::resp::script::{EvalKind, Origin, ScriptState};
use crate::resp::script_host::{ScriptKeys, ScriptRunner};
use crate::resp::table::Command;
use crate::resp::update::is_overwrite;
use crate::resp::workspace::Workspace;
use crate::resp::{envelope, limits, table};
use crate::wire::blob;
use crate::wire::blob::Blob;
use crate::wire::command::{Effect, Inputs, Interpreter, KeyChange, TransactionInputs};
use crate::wire::script::ScriptRequest;

const UNSUPPORTED: CommandError = CommandError::from_static(
    "ERR the node that owns this key does not support the command; it may run an older version",
);

/// The [`Interpreter`] for Redis commands. A command runs on a node that owns its key, so every node needs an
/// interpreter, even a node that has no Redis listener.
#[derive(Debug)]
pub struct CommandInterpreter {
    pub(super) scripts: Arc<ScriptState>,
}

impl CommandInterpreter {
    /// Creates an interpreter that runs scripts within these limits, and makes it the interpreter of `node`.
    pub fn register(node: &LocalClient, limits: ScriptLimits, env: &Env) -> Arc<Self> {
        let scripts =
            Arc::new(ScriptState::new(limits, node.redis_limitations().clone(), node.headroom().clone(), env));
        let interpreter = Arc::new(Self { scripts });
        node.set_interpreter(interpreter.clone());
        interpreter
    }

    fn run_scripted(&self, caller: Caller, transaction: ScriptedTransaction, inputs: Inputs<'_>) -> Effect {
        let ScriptedTransaction { key, channels, commands } = transaction;
        let commands: Vec<Args> =
            commands.into_iter().map(|args| args.into_iter().map(|arg| arg.0).collect()).collect();
        let mut runner = ScriptRunner::new(self.scripts.clone(), caller.resp3, channels);
        let result = run_transaction(caller, key.map(|key| key.0), &commands, inputs, Some(&mut runner));
        if result.is_err() {
            runner.report.messages.clear();
        }
        transaction_effect(result, |outcome| ScriptedReply::new(outcome, runner.report, &runner.publishers))
    }

    /// Runs the commands of a transaction in an atomic namespace. As in Redis, the other commands run even if one fails.
    /// A missing grant or an exceeded limit fails the whole transaction.
    fn run_atomic(
        &self,
        database: &mut Database,
        resp3: bool,
        commands: Vec<Vec<Blob>>,
        channels: Vec<ChannelRule>,
    ) -> ScriptedReply {
        let (savepoint, mut size) = (database.store().savepoint(), 0);
        let mut runner = ScriptRunner::new(self.scripts.clone(), resp3, channels);
        let run = |(index, args): (usize, Args)| {
            let command = find(&args)?;
            let reply = Reply::from(match EvalKind::of(&args) {
                Some(kind) => runner.run(ScriptKeys::All(database), index, kind, &args)?,
                None => match database.run(command, &args) {
                    Err(denial) if denial.kind == ErrorKind::Denied => return Err(denial),
                    result => result,
                },
            });
            database.store().release_after(savepoint);
            size += reply.size();
            if size > limits::REDIS_TRANSACTION_REPLY_MAX || database.store().has_failed() {
                // If the store has failed, the sequencer replaces this error with the reason.
                return Err(envelope::replies_too_large());
            }
            Ok(Blob(reply.encode(resp3)))
        };
        let replies: Result<Vec<Blob>, CommandError> = commands.into_iter().map(to_args).enumerate().map(run).collect();
        let outcome = replies.map(TransactionReply::Committed).unwrap_or_else(|error| {
            database.store().roll_back(savepoint);
            runner.report.messages.clear();
            TransactionReply::Aborted(error.text.into_owned())
        });
        ScriptedReply::new(outcome, runner.report, &runner.publishers)
    }
}

impl Interpreter for CommandInterpreter {
    fn transact(&self, inputs: TransactionInputs<'_>) -> Option<Bytes> {
        let Some(Message { resp3, access, body }) = envelope::decode_atomic(inputs.commands) else {
            return Some(Reply::Error(UNSUPPORTED).encode(false));
        };
        let (mut database, may_block) = (Database::new(inputs, access), matches!(body, Body::Blocking(_)));
        Some(match body {
            Body::Command(args) | Body::Blocking(args) => {
                let (args, savepoint) = (to_args(args), database.store().savepoint());
                let reply = Reply::from(find(&args).and_then(|command| database.run(command, &args)));
                if may_block && matches!(reply, Reply::Null | Reply::NullArray) {
                    return None;
                }
                if reply.size() > limits::REDIS_TRANSACTION_REPLY_MAX {
                    database.store().roll_back(savepoint);
                    return Some(Reply::Error(envelope::replies_too_large()).encode(resp3));
                }
                reply.encode(resp3)
            }
            Body::Transaction { commands, watched, channels } => {
                // Every key is looked up, and the commands also run after a miss, so that all keys are loaded together.
                let (store, misses) = (database.store(), database.store().misses());
                let changed = watched.iter().filter(|(key, version)| store.version(key) != *version).count();
                let runs = changed == 0 || store.misses() > misses;
                blob::encode(&runs.then(|| self.run_atomic(&mut database, resp3, commands, channels))).0
            }
            Body::Watch(keys) => {
                let versions: Result<Vec<u64>, _> = keys.iter().map(|key| database.version(key)).collect();
                blob::encode(&versions.map_err(|error| error.text)).0
            }
        })
    }

    fn interpret(&self, inputs: Inputs<'_>) -> Effect {
        match envelope::decode(inputs.command) {
            Some((caller, Payload::Command(args))) => {
                let outcome = run(caller, &args, inputs);
                let (change, reply) = outcome.unwrap_or_else(|error| (KeyChange::Keep, Reply::Error(error)));
                Effect { change, reply: reply.encode(caller.resp3), is_overwrite: is_overwrite(&args) }
            }
            Some((caller, Payload::Transaction(commands))) => {
                let key = commands.first().and_then(|first| find(first).ok()?.keys_of(first).next().cloned());
                let effect =
                    transaction_effect(run_transaction(caller, key, &commands, inputs, None), |outcome| outcome);
                Effect { is_overwrite: commands.first().is_some_and(|first| is_overwrite(first)), ..effect }
            }
            Some((caller, Payload::Scripted(transaction))) => self.run_scripted(caller, transaction, inputs),
            None => {
                Effect { change: KeyChange::Keep, reply: Reply::Error(UNSUPPORTED).encode(false), is_overwrite: false }
            }
        }
    }

    fn is_expensive(&self, command: &[u8]) -> bool {
        envelope::is_expensive(command)
    }

    fn serve_script(&self, request: ScriptRequest) -> Option<Bytes> {
        match request {
            ScriptRequest::Fetch(id) => return self.scripts.cache.get(&id),
            ScriptRequest::Store(source) => _ = self.scripts.cache.insert(&source, Origin::Load),
            ScriptRequest::Flush => self.scripts.cache.clear(),
        }
        None
    }
}

/// The outcome of a transaction: either its change to the key and the encoded replies to its commands, or the error
/// that aborted it.
type TransactionResult = Result<(KeyChange, Vec<Blob>), CommandError>;

fn transaction_effect<R: Serialize>(result: TransactionResult, reply: impl FnOnce(TransactionReply) -> R) -> Effect {
    let (change, outcome) = match result {
        Ok((change, replies)) => (change, TransactionReply::Committed(replies)),
        Err(error) => (KeyChange::Keep, TransactionReply::Aborted(error.text.into_owned())),
    };
    // Encoding into a `Vec` cannot fail.
    let reply = postcard::to_extend(&reply(outcome), Vec::new()).unwrap_or_default().into();
    Effect { change, reply, is_overwrite: false }
}

fn find(args: &[Bytes]) -> Result<&'static Command, CommandError> {
    let command = args.first().and_then(|name| table::find(name));
    command.filter(|command| command.accepts_arity(args.len())).ok_or(UNSUPPORTED)
}

/// Runs the commands of a transaction, and returns their encoded replies. As in Redis, the other commands run even if
/// one fails. A missing grant or an exceeded limit fails the whole transaction.
fn run_transaction(
    caller: Caller,
    key: Option<Bytes>,
    commands: &[Args],
    inputs: Inputs<'_>,
    mut scripts: Option<&mut ScriptRunner>,
) -> TransactionResult {
    let mut workspace = Workspace::new(key, inputs.current.cloned(), caller, inputs.into())?;
    let mut replies = Vec::with_capacity(commands.len());
    let (mut work, mut size) = (0, 0);

    for (index, args) in commands.iter().enumerate() {
        let command = find(args)?;
        work += workspace.cost(command) as u64;
        if work > limits::REDIS_TRANSACTION_WORK_MAX {
            return Err(CommandError::err(format!(
                "the transaction would process more than {} bytes, because each command processes the whole value; \
                 give each command more members, or split the transaction",
                limits::REDIS_TRANSACTION_WORK_MAX
            )));
        }

        let reply = match scripts.as_deref_mut().and_then(|runner| Some((runner, EvalKind::of(args)?))) {
            Some((runner, kind)) => Reply::from(runner.run(ScriptKeys::One(&mut workspace), index, kind, args)?),
            None => match workspace.run(command, args) {
                Err(denial) if denial == envelope::PUT_DENIED || denial == envelope::DELETE_DENIED => {
                    return Err(denial);
                }
                result => Reply::from(result),
            },
        };
        size += reply.size();
        if size > limits::REDIS_TRANSACTION_REPLY_MAX {
            return Err(envelope::replies_too_large());
        }
        replies.push(Blob(reply.encode(caller.resp3)));
    }
    Ok((workspace.finish(), replies))
}

fn run(caller: Caller, args: &[Bytes], inputs: Inputs<'_>) -> Result<(KeyChange, Reply), CommandError> {
    let command = find(args)?;
    let key = command.keys_of(args).next().cloned();
    let mut workspace = Workspace::new(key, inputs.current.cloned(), caller, inputs.into())?;
    let reply = workspace.run(command, args)?;
    Ok((workspace.finish(), reply))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::wire::command::{Expiry, LiveValue};

    const NOW_MS: u64 = 1_000_000;
    const ADMIN: Caller = Caller { resp3: false, may_put: true, may_delete: true };

    fn interpret(inputs: Inputs<'_>) -> Effect {
        let scripts = Arc::new(ScriptState::new(ScriptLimits::default(), Arc::default(), Arc::default(), &Env::real()));
        CommandInterpreter { scripts }.interpret(inputs)
    }

    fn encode(caller: Caller, line: &str) -> Bytes {
        let args: Vec<Bytes> = line.split(' ').map(|argument| argument.to_owned().into()).collect();
        envelope::encode(caller, &args).unwrap()
    }

    fn effect(caller: Caller, line: &str, current: Option<&LiveValue>) -> Effect {
        interpret(Inputs { command: &encode(caller, line), current, now_ms: NOW_MS, seed: 0, default_expiry: None })
    }

    /// Runs a command on a key that does not exist, and returns the value that the command stores.
    fn created_by(line: &str) -> LiveValue {
        let KeyChange::Put { value, .. } = effect(ADMIN, line, None).change else { panic!("{line} wrote nothing") };
        LiveValue { value, expires_at: None }
    }

    fn put(value: &'static str, expiry: Expiry, reply: &'static str) -> Effect {
        Effect { change: KeyChange::Put { value: value.into(), expiry }, reply: reply.into(), is_overwrite: false }
    }

    fn keep(reply: &'static str) -> Effect {
        Effect { change: KeyChange::Keep, reply: reply.into(), is_overwrite: false }
    }

    #[test]
    fn expiry_follows_the_inputs() {
        let entry = LiveValue { value: "1".into(), expires_at: Some(NOW_MS + 5) };
        assert_eq!(effect(ADMIN, "incr k", None), put("1", Expiry::NamespaceDefault, ":1\r\n"));
        assert_eq!(effect(ADMIN, "incr k", Some(&entry)), put("2", Expiry::At(NOW_MS + 5), ":2\r\n"));
        assert_eq!(effect(ADMIN, "expire k 2", Some(&entry)), put("1", Expiry::At(NOW_MS + 2_000), ":1\r\n"));
        assert_eq!(effect(ADMIN, "persist k", Some(&entry)), put("1", Expiry::Never, ":1\r\n"));
        assert_eq!(effect(ADMIN, "pexpireat k 1000000", Some(&entry)).change, KeyChange::Delete);
    }

    #[test]
    fn required_grant_depends_on_the_effect() {
        let list = created_by("rpush k a b");
        let no_delete = Caller { may_delete: false, ..ADMIN };
        assert_eq!(effect(no_delete, "lpop k", Some(&list)).reply, "$1\r\na\r\n");
        assert_eq!(effect(no_delete, "lpop k 2", Some(&list)), keep("-NOPERM delete\r\n"));
        assert_eq!(effect(no_delete, "del k", None), Effect { is_overwrite: true, ..keep(":0\r\n") });

        let no_put = Caller { may_put: false, ..ADMIN };
        assert_eq!(effect(no_put, "lpop k", Some(&list)), keep("-NOPERM put\r\n"));
        assert_eq!(effect(no_put, "lpop k 2", Some(&list)).change, KeyChange::Delete);
    }

    #[test]
    fn only_blind_writes_are_overwrites() {
        let is_overwrite = |line: &&str| effect(ADMIN, line, None).is_overwrite;
        assert!(["DEL k", "set k nx", "set k v ex 5", "setex k 5 v"].iter().all(is_overwrite));
        assert!(!["getdel k", "getset k v", "set k v NX", "set k v keepttl", "expire k 0"].iter().any(is_overwrite));
    }

    #[test]
    fn oversized_value_is_rejected() {
        let effect = effect(ADMIN, &format!("getset k {}", "x".repeat(limits::VALUE_MAX + 1)), None);
        assert!(effect.change == KeyChange::Keep && effect.reply.starts_with(b"-ERR the value has"));
    }

    #[test]
    fn spop_depends_only_on_the_seed() {
        let (set, command) = (created_by("sadd k a b c d"), encode(ADMIN, "spop k"));
        let pop = |seed| {
            interpret(Inputs { command: &command, current: Some(&set), now_ms: NOW_MS, seed, default_expiry: None })
        };
        assert!((0..64).all(|seed| pop(seed) == pop(seed)));
        assert_eq!((0..64).map(|seed| pop(seed).reply).collect::<BTreeSet<_>>().len(), 4);
    }

    /// Runs a transaction. Returns its change to the key, and its error message if it was aborted.
    fn transaction(caller: Caller, lines: &[&str], current: Option<&LiveValue>) -> (KeyChange, Option<String>) {
        let split = |line: &&str| line.split(' ').map(|argument| argument.to_owned().into()).collect();
        let command = &envelope::encode_transaction(caller, &lines.iter().map(split).collect::<Vec<Args>>()).unwrap();
        let effect = interpret(Inputs { command, current, now_ms: NOW_MS, seed: 0, default_expiry: None });
        match crate::wire::blob::decode(&effect.reply).unwrap() {
            TransactionReply::Committed(_) => (effect.change, None),
            TransactionReply::Aborted(error) => (effect.change, Some(error)),
        }
    }

    #[test]
    fn denied_command_aborts_transaction() {
        let no_delete = Caller { may_delete: false, ..ADMIN };
        let outcome = transaction(no_delete, &["set k 1", "del k", "set k 2"], None);
        assert_eq!(outcome, (KeyChange::Keep, Some("NOPERM delete".to_owned())));
    }

    #[test]
    fn exceeded_limit_aborts_transaction() {
        let list = created_by(&format!("rpush k {}", "x".repeat(limits::VALUE_MAX / 2)));
        for (command, count, expected) in [("lindex k 0", 8, "the replies"), ("llen k", 512, "would process")] {
            let lines = [vec!["rpush k a"], vec![command; count]].concat();
            let (change, error) = transaction(ADMIN, &lines, Some(&list));
            assert!(change == KeyChange::Keep && error.unwrap().contains(expected), "{command}");
            assert_eq!(transaction(ADMIN, &lines[..count - 1], Some(&list)).1, None);
        }
    }

    #[test]
    fn corrupt_transaction_does_not_panic() {
        let commands = [vec!["rpush".into(), "k".into(), "a".into()], vec!["lpop".into(), "k".into()]];
        let valid = envelope::encode_transaction(ADMIN, &commands).unwrap();
        for (index, byte) in (0..valid.len()).flat_map(|index| [0, 1, 2, 0x7f, 0xff].map(|byte| (index, byte))) {
            let command = &[&valid[..index], &[byte], &valid[index + 1..]].concat().into();
            let effect = interpret(Inputs { command, current: None, now_ms: NOW_MS, seed: 0, default_expiry: None });
            assert!(!effect.reply.is_empty());
        }
    }

    #[test]
    fn malformed_commands_change_nothing() {
        let valid = encode(ADMIN, "incrby k 5");
        let mut commands: Vec<Bytes> = (0..valid.len()).map(|length| valid.slice(..length)).collect();
        commands.push([b"\x7f", &valid[1..]].concat().into());
        commands.push([&valid[..4], &[0xff; 9], b"\x01"].concat().into());
        commands.extend(["keys k", "nope k", "lmpop 0 k left", "lmpop 9 k left"].map(|line| encode(ADMIN, line)));

        for command in &commands {
            let effect = interpret(Inputs { command, current: None, now_ms: NOW_MS, seed: 0, default_expiry: None });
            assert!(effect.change == KeyChange::Keep && effect.reply.starts_with(b"-ERR "), "{command:?}: {effect:?}");
        }
    }
}
