//! Clients append to several lists of an atomic namespace and read them, in Redis transactions, scripts, pipelines,
//! native transactions and backups. The history must be strictly serializable. In some runs, the namespace becomes atomic
//! while they do so.

mod native;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use dynamomini::client::{Client, GetOptions};
use dynamomini_collections::{EncodedValue, Header};
use dynamomini_model::internal_key::PageSource;
use dynamomini_model::record;
use dynamomini_wire::backup::{BackupReply, BackupRequest, RecordsPageRequest};
use dynamomini_wire::blob::Blob;
use dynamomini_wire::rpc::Fetched;
use futures_util::future::join_all;
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::timeout;

use crate::cluster::Cluster;
use crate::fixtures::snapshots::skipped_keys;
use crate::linearizability::workload::Servers;
use crate::listeners::Listeners;
use crate::resp_client::{Connection, Reply};
use crate::serializability::{self, Status, Step, Transaction};
use crate::swarm::applications::{Application, CLIENT_TIMEOUT, Round, RoundResult, Verdict, convert};
use crate::swarm::journal::Journal;
use crate::swarm::plan::{Feature, LEDGER, Plan, namespace};
use crate::swarm::summary::{Situation, encountered};
use crate::swarm::violation::Symptom;
use crate::world::Simulation;

const KEYS: usize = 4;
const CLIENTS: usize = 4;
const NATIVE_CLIENTS: usize = 2;
/// Runs commands whose arguments are separated by commas. It has tabs because spaces would separate arguments.
const SCRIPT: &str = "local\treplies={}\tfor\tindex,line\tin\tipairs(ARGV)\tdo\tlocal\tcommand={}\t\
                      for\tword\tin\tstring.gmatch(line,'[^,]+')\tdo\ttable.insert(command,word)\tend\t\
                      replies[index]=redis.call(unpack(command))\tend\treturn\treplies";

pub(super) struct Ledger {
    listeners: Listeners,
    simulation: Simulation,
    client: Client,
    journal: Journal,
    /// Whether the namespace is ordinary at first.
    converts: bool,
    /// The number of digits of an element. Long elements make the lists paged.
    width: usize,
    elements: Cell<u64>,
    history: RefCell<Vec<Transaction>>,
    /// The records of the last backup.
    backup: RefCell<Vec<(Blob, Blob)>>,
}

fn key_name(key: usize) -> String {
    format!("{LEDGER}:list{key}")
}

fn element(text: &[u8]) -> u64 {
    str::from_utf8(text).unwrap().parse().unwrap()
}

/// Completes a step with its reply.
fn complete(step: &mut Step, reply: &Reply) {
    match (step, reply) {
        (Step::Append { length, .. }, Reply::Integer(count)) => *length = Some(usize::try_from(*count).unwrap()),
        (Step::Read { elements, .. }, Reply::Array(items)) => {
            let parse = |item: &Reply| if let Reply::Bulk(text) = item { element(text) } else { panic!("{item}") };
            *elements = items.iter().map(parse).collect();
        }
        (step, reply) => panic!("{step:?} returned {reply}"),
    }
}

/// Sends a pipeline. The replies end where the connection fails or times out.
async fn exchange(connection: &mut Connection, commands: &[String]) -> Vec<Reply> {
    let mut replies = Vec::new();
    let mut is_open = connection.send(commands).await.is_ok();
    while is_open && replies.len() < commands.len() {
        let reply = timeout(CLIENT_TIMEOUT, connection.receive()).await.ok().and_then(Result::ok);
        is_open = reply.map(|reply| replies.push(reply)).is_some();
    }
    replies
}

impl Ledger {
    pub(super) fn new(plan: &Plan, cluster: &Cluster, client: &Client, journal: &Journal) -> Self {
        Self {
            listeners: cluster.listeners.clone(),
            simulation: cluster.simulation.clone(),
            client: client.in_namespace(namespace(LEDGER)),
            journal: journal.clone(),
            converts: plan.converted_namespace() == Some(LEDGER),
            width: if plan.has(Feature::Pages) { 160 } else { 1 },
            elements: Cell::default(),
            history: RefCell::default(),
            backup: RefCell::default(),
        }
    }

    fn random_step(&self, rng: &mut StdRng) -> Step {
        let key = rng.random_range(0..KEYS);
        match rng.random_bool(0.6) {
            true => Step::Append { key, element: self.elements.replace(self.elements.get() + 1), length: None },
            false => Step::Read { key, elements: Vec::new() },
        }
    }

    fn command(&self, step: &Step) -> String {
        match step {
            Step::Append { key, element, .. } => {
                format!("RPUSH {} {element:0>width$}", key_name(*key), width = self.width)
            }
            Step::Read { key, .. } => format!("LRANGE {} 0 -1", key_name(*key)),
        }
    }

    /// Records a transaction whose `reply` lists the replies of its steps. Returns its index if it has committed.
    fn record(&self, invoked: Duration, mut steps: Vec<Step>, reply: Option<&Reply>) -> Option<usize> {
        let status = match reply {
            Some(Reply::Array(replies)) => {
                assert_eq!(replies.len(), steps.len());
                steps.iter_mut().zip(replies).for_each(|(step, reply)| complete(step, reply));
                Status::Committed(self.simulation.elapsed())
            }
            Some(error) if error.is_error_with("UNCERTAIN") => Status::Unknown,
            Some(Reply::Error(_) | Reply::Nil) => Status::Aborted,
            Some(reply) => panic!("{steps:?} returned {reply}"),
            None => Status::Unknown,
        };
        let is_committed = matches!(status, Status::Committed(_));
        steps.retain(|step| is_committed || matches!(step, Step::Append { .. }));
        let history = &mut *self.history.borrow_mut();
        history.push(Transaction { invoked, status, steps, after: None });
        is_committed.then_some(history.len() - 1)
    }

    fn record_reads(&self, invoked: Duration, steps: Vec<Step>) {
        let status = Status::Committed(self.simulation.elapsed());
        self.history.borrow_mut().push(Transaction { invoked, status, steps, after: None });
    }

    /// Runs random steps in one of the ways that Redis offers.
    async fn transact(&self, rng: &mut StdRng) {
        let nodes = self.listeners.nodes();
        let Some(node) = nodes.get(rng.random_range(0..nodes.len().max(1))) else { return };
        let (connection, invoked) = (&mut self.listeners.connection(*node), self.simulation.elapsed());
        let mut steps: Vec<Step> = (0..rng.random_range(1..=4)).map(|_| self.random_step(rng)).collect();
        let mut commands: Vec<String> = steps.iter().map(|step| self.command(step)).collect();
        let multi = |commands: Vec<String>| [vec!["MULTI".to_owned()], commands, vec!["EXEC".to_owned()]].concat();
        let mut watched = None;
        match rng.random_range(0..4) {
            0 => return self.pipeline(connection, steps, rng).await,
            1 => commands = multi(commands),
            2 => {
                // An ordinary namespace would run a script up to its first undeclared key.
                let keys: Vec<String> = (0..if self.converts { KEYS } else { 1 }).map(key_name).collect();
                let lines: Vec<String> = commands.iter().map(|command| command.replace(' ', ",")).collect();
                // A long script travels between nodes as its ID.
                let padding = if steps.len().is_multiple_of(2) { "\t".repeat(512) } else { String::new() };
                commands =
                    vec![format!("EVAL {SCRIPT}{padding} {} {} {}", keys.len(), keys.join(" "), lines.join(" "))];
            }
            _ => {
                let key = rng.random_range(0..KEYS);
                let read = Step::Read { key, elements: Vec::new() };
                let mut replies =
                    exchange(connection, &[format!("WATCH {}", key_name(key)), self.command(&read)]).await;
                let [Reply::Status(_), Reply::Array(_)] = replies[..] else { return };
                steps.insert(0, read);
                (watched, commands) = (replies.pop(), multi(commands));
            }
        }

        let entry = self.journal.begin(*node, &key_name(0), &commands.join("; "));
        let mut reply = exchange(connection, &commands).await.into_iter().nth(commands.len() - 1);
        // An ordinary namespace rejects a transaction on several keys, and one that reads a paged list is not small.
        if !self.converts && (self.width == 1 || steps.iter().all(|step| matches!(step, Step::Append { .. }))) {
            self.journal.complete(entry, reply.as_ref());
        }
        if let (Some(Reply::Array(replies)), Some(watched)) = (&mut reply, watched) {
            replies.insert(0, watched);
        }
        if self.record(invoked, steps, reply.as_ref()).is_some() && commands.len() > 4 {
            encountered(Situation::TransactionOnSeveralKeys);
        }
    }

    /// Sends each step as a command or a transaction of its own. They must take effect in order.
    async fn pipeline(&self, connection: &mut Connection, steps: Vec<Step>, rng: &mut StdRng) {
        let invoked = self.simulation.elapsed();
        let mut commands = Vec::new();
        let mut in_transaction = Vec::new();
        for step in &steps {
            let is_transaction = rng.random_bool(0.4);
            if is_transaction {
                commands.extend(["MULTI".to_owned(), self.command(step), "EXEC".to_owned()]);
            } else {
                commands.push(self.command(step));
            }
            in_transaction.push(is_transaction);
        }

        let mut replies = exchange(connection, &commands).await.into_iter();
        let mut previous = None;
        for (step, is_transaction) in steps.into_iter().zip(in_transaction) {
            let reply = if is_transaction {
                replies.nth(2)
            } else {
                replies.next().map(|reply| if reply.is_error() { reply } else { Reply::Array(vec![reply]) })
            };
            if let Some(index) = self.record(invoked, vec![step], reply.as_ref()) {
                self.history.borrow_mut()[index].after = previous.replace(index).filter(|_| !self.converts);
            }
        }
    }

    /// Reads a list with the native client.
    async fn get(&self, key: usize) -> Result<(), String> {
        let invoked = self.simulation.elapsed();
        let strict = GetOptions { strict: true, timeout: Some(CLIENT_TIMEOUT), r: None };
        let found = self.client.get_with(key_name(key), strict).await.map_err(|error| error.to_string())?;
        let values = found.siblings.into_iter().map(|sibling| (key_name(key).into(), sibling.value));
        self.record_reads(invoked, vec![Records(values.collect()).read(key)]);
        Ok(())
    }

    /// Reads all lists from a snapshot, as an incremental backup does.
    async fn back_up(&self) -> Option<()> {
        let (invoked, namespace) = (self.simulation.elapsed(), namespace(LEDGER));
        let reply = self.client.backup(0, &BackupRequest::StartSnapshot(namespace.clone())).await.ok()?;
        let BackupReply::Snapshot(snapshot) = reply else { panic!("{reply:?}") };
        let previous = self.backup.borrow().clone();
        let is_skipped = skipped_keys(&self.client, &namespace, Some(snapshot), &previous).await.ok()?;
        let mut backup: Vec<(Blob, Blob)> = previous.into_iter().filter(|(key, _)| is_skipped(key)).collect();
        if !backup.is_empty() {
            encountered(Situation::RecordSkippedByBackup);
        }

        let mut cursor = None;
        loop {
            let page = RecordsPageRequest { namespace: namespace.clone(), cursor, r: None, digest_only: false };
            let reply = self.client.backup(0, &BackupRequest::SnapshotPage(snapshot, page)).await.ok()?;
            let BackupReply::Page { items, next } = reply else { panic!("{reply:?}") };
            for (key, fetched) in items.into_iter().filter(|(key, _)| !is_skipped(key)) {
                let Fetched::Record(saved) = fetched else { panic!("{fetched:?}") };
                backup.push((key, saved));
            }
            cursor = next;
            if cursor.is_none() {
                break;
            }
        }

        let mut records = BTreeMap::new();
        for (key, saved) in &backup {
            let state = record::decode(self.client.view().hash(), &record::namespaced_key(&namespace, key), &saved.0);
            records.insert(key.0.clone(), state.unwrap().latest(0).unwrap().value.clone().unwrap());
        }
        self.backup.replace(backup);
        self.record_reads(invoked, (0..KEYS).map(|key| Records(records.clone()).read(key)).collect());
        encountered(Situation::Snapshot);
        self.client.backup(0, &BackupRequest::EndSnapshot(namespace, snapshot)).await.ok().map(drop)
    }
}

/// The values of keys and pages.
#[derive(Debug)]
struct Records(BTreeMap<Bytes, Bytes>);

impl Records {
    fn read(self, key: usize) -> Step {
        let name = Bytes::from(key_name(key));
        let list = self.0.get(&name).cloned().map(|stored| match Header::decode(&stored) {
            Some(header) => EncodedValue::open(header, name, Arc::new(self)),
            None => EncodedValue::new(&stored).unwrap(),
        });
        let members = list.iter().flat_map(EncodedValue::members);
        Step::Read { key, elements: members.map(|member| element(member.name)).collect() }
    }
}

impl PageSource for Records {
    fn page(&self, key: &[u8]) -> Option<Bytes> {
        self.0.get(key).cloned()
    }

    fn report_unusable_page(&self) {
        panic!("a snapshot lacks a page of a list");
    }
}

impl Application for Ledger {
    fn run<'a>(&'a mut self, round: &'a Round) -> Verdict<'a> {
        let this = &*self;
        let writers = (0..CLIENTS).map(async move |number| {
            let mut rng = round.rng(&format!("ledger {number}"));
            round.drive(&format!("bursts of ledger {number}"), async || this.transact(&mut rng).await).await;
        });
        let native_writers = (0..NATIVE_CLIENTS).map(async move |number| {
            let mut rng = round.rng(&format!("native ledger {number}"));
            let bursts = format!("bursts of native ledger {number}");
            round.drive(&bursts, async || this.transact_natively(&mut rng).await).await;
        });
        let reader = async move {
            let mut rng = round.rng("ledger reader");
            while round.next_burst(&mut rng).await {
                if rng.random_bool(0.2) && this.client.view().is_atomic(&namespace(LEDGER)) {
                    // The client would retry for so long that the cluster never becomes quiet.
                    drop(timeout(CLIENT_TIMEOUT, this.back_up()).await);
                } else {
                    // A read that fails says nothing about the list.
                    drop(this.get(rng.random_range(0..KEYS)).await);
                }
            }
        };
        let administrator = async move {
            if this.converts && round.index == 0 { convert(&this.client, round, LEDGER).await } else { Ok(()) }
        };
        Box::pin(async move { tokio::join!(administrator, join_all(writers), join_all(native_writers), reader).0 })
    }

    fn verify<'a>(&'a mut self, round: &'a Round, _: RoundResult) -> Verdict<'a> {
        Box::pin(async move {
            // One transaction reads all lists, so that it sees all or none of a transaction that is still in flight.
            let steps: Vec<Step> = (0..KEYS).map(|key| Step::Read { key, elements: Vec::new() }).collect();
            let reads = steps.iter().map(|step| self.command(step));
            let commands: Vec<String> =
                ["MULTI".to_owned()].into_iter().chain(reads).chain(["EXEC".to_owned()]).collect();
            let read_all = async || {
                let invoked = self.simulation.elapsed();
                let replies = exchange(&mut self.listeners.connection(1), &commands).await;
                self.record(invoked, steps.clone(), replies.get(KEYS + 1)).ok_or(replies)
            };
            round.retry("read the ledger", read_all).await?;
            serializability::check(&self.history.borrow()).map_err(|anomaly| Symptom::NotSerializable.with(anomaly))
        })
    }
}
