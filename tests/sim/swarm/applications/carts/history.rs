//! Simulated clients, and the history of their operations that `checker` verifies.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use dynamomini::client::{CausalContext, Client, ClientError, Found, PutOptions, Session};
use dynamomini_model::version::Dot;
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::Instant;

use crate::network::Network;

/// The number of keys that the clients share.
const KEYS: usize = 6;
/// The time after which a client abandons a series of writes to one key.
const REWRITE_TIME_MAX: Duration = Duration::from_secs(5);

/// The outcome of a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    Acknowledged,
    /// The write may have been applied, or may still be applied.
    Unknown,
    /// The write was not applied and never will be.
    Rejected,
}

/// A put, or a delete if there is no value.
#[derive(Debug, Clone)]
pub(crate) struct Write {
    pub(crate) key: String,
    pub(crate) value: Option<String>,
    pub(crate) expires: bool,
    /// The values that the write's context covers, and that it therefore replaces.
    pub(crate) seen: BTreeSet<String>,
    /// Values that this client has written since it last read the key. This write may or may not replace them: if an
    /// earlier write became one of several siblings, the session's context might not cover it.
    pub(crate) unread_writes: BTreeSet<String>,
    /// Whether the write replaces all siblings, regardless of its context.
    pub(crate) replaces_all: bool,
    /// The logical times of the write's start and end.
    pub(crate) time: (usize, usize),
    pub(crate) outcome: Outcome,
}

/// The result of a read.
#[derive(Debug, Clone)]
pub(crate) struct Read {
    pub(crate) client: usize,
    pub(crate) key: String,
    pub(crate) context: CausalContext,
    pub(crate) siblings: Vec<(Dot, String)>,
    /// The values that this client's own acknowledged writes had replaced before the read.
    pub(crate) replaced: BTreeSet<String>,
}

/// All client operations, in order of completion.
#[derive(Debug, Clone, Default)]
pub(crate) struct History {
    /// A logical clock that counts the starts and ends of writes.
    pub(crate) clock: usize,
    pub(crate) writes: Vec<Write>,
    pub(crate) reads: Vec<Read>,
}

impl History {
    fn tick(&mut self) -> usize {
        self.clock += 1;
        self.clock
    }

    /// Records that no request is in flight: writes with an unknown outcome have been applied by now or never will be.
    pub(crate) fn close_pending_writes(&mut self) {
        let now = self.tick();
        self.writes.iter_mut().for_each(|write| write.time.1 = write.time.1.min(now));
    }
}

/// The values of each key at the end of a test, with their expiry times.
pub(crate) type FinalState = BTreeMap<String, Vec<(String, Option<u64>)>>;

pub(crate) fn key(number: usize) -> String {
    format!("key{number}")
}

pub(crate) fn keys() -> impl Iterator<Item = String> {
    (0..KEYS).map(key)
}

/// Returns the dot and value of each sibling.
pub(crate) fn values(found: &Found) -> Vec<(Dot, String)> {
    let to_string = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    found.siblings.iter().map(|sibling| (sibling.dot, to_string(&sibling.value))).collect()
}

/// A client that runs random operations in a session.
pub(crate) struct Worker {
    number: usize,
    client: Client,
    session: Session,
    /// With last-write-wins, every write replaces all siblings.
    last_write_wins: bool,
    rng: StdRng,
    network: Network,
    history: Rc<RefCell<History>>,
    /// For each key, the values that the session's context covers.
    seen: BTreeMap<String, BTreeSet<String>>,
    /// For each key, the values that this client has written since it last read the key.
    unread_writes: BTreeMap<String, BTreeSet<String>>,
    /// For each key, the values that acknowledged writes of this session have replaced.
    replaced: BTreeMap<String, BTreeSet<String>>,
    steps: usize,
}

impl Worker {
    pub(crate) fn new(
        number: usize,
        client: &Client,
        last_write_wins: bool,
        rng: StdRng,
        network: Network,
        history: Rc<RefCell<History>>,
    ) -> Self {
        let (seen, unread_writes, replaced) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
        let (client, session) = (client.clone(), client.session());
        Self {
            number,
            client,
            session,
            last_write_wins,
            rng,
            network,
            history,
            seen,
            unread_writes,
            replaced,
            steps: 0,
        }
    }

    /// Runs a random operation.
    pub(crate) async fn step(&mut self) {
        let key = key(self.rng.random_range(0..KEYS));
        match self.rng.random_range(0..20) {
            0..8 => self.read(key).await,
            8..12 => self.put(key).await,
            12 => self.put_without_context(key).await,
            13 => self.set(key).await,
            14..16 => self.rewrite(key).await,
            16 => self.remove(key).await,
            _ => self.delete(key).await,
        }
        self.steps += 1;
        self.network.event(&format!("client {} did step {}", self.number, self.steps));
    }

    async fn read(&mut self, key: String) {
        // A failed read returns no values to check, so it is not recorded.
        let Ok(found) = self.session.get(key.clone()).await else { return };
        let siblings = values(&found);
        let seen = self.seen.entry(key.clone()).or_default();
        seen.extend(siblings.iter().map(|(_, value)| value.clone()));
        seen.extend(self.unread_writes.remove(&key).unwrap_or_default());
        let replaced = self.replaced.get(&key).cloned().unwrap_or_default();
        self.network.event(&format!("client {} read {key}: {siblings:?}", self.number));
        let read = Read { client: self.number, key, context: found.context, siblings, replaced };
        self.history.borrow_mut().reads.push(read);
    }

    fn value(&self, key: &str) -> String {
        format!("{key} by client {} in step {}", self.number, self.steps)
    }

    async fn put(&mut self, key: String) {
        let mut write = self.begin(&key, Some(self.value(&key)));
        let ttl = self.rng.random_bool(0.2).then(|| Duration::from_millis(self.rng.random_range(500..20_000)));
        write.expires = ttl.is_some();
        let options = PutOptions { ttl, ..PutOptions::default() };
        let result = self.session.put(key.clone(), self.value(&key), options).await;
        self.finish_session_write(write, result.map(drop));
    }

    /// Writes without a context, which creates a sibling.
    async fn put_without_context(&mut self, key: String) {
        let mut write = self.begin(&key, Some(self.value(&key)));
        (write.seen, write.unread_writes) = (BTreeSet::new(), BTreeSet::new());
        let result = self.client.put(key.clone(), self.value(&key), PutOptions::default()).await;
        self.finish(write, result.map(drop));
    }

    async fn set(&mut self, key: String) {
        let write = Write { replaces_all: true, ..self.begin(&key, Some(self.value(&key))) };
        let result = self.session.set(key.clone(), self.value(&key)).await;
        self.finish_session_write(write, result.map(drop));
    }

    async fn remove(&mut self, key: String) {
        let write = Write { replaces_all: true, ..self.begin(&key, None) };
        let result = self.session.remove(key).await;
        self.finish_session_write(write, result.map(drop));
    }

    /// Writes a key repeatedly, and then deletes it with a probability of one half. Each version has a bounded list of
    /// the writes that it replaced. This method writes often enough to overflow that list.
    async fn rewrite(&mut self, key: String) {
        let deadline = Instant::now() + REWRITE_TIME_MAX;
        for _ in 0..self.rng.random_range(9..20) {
            if Instant::now() > deadline {
                return;
            }
            self.steps += 1;
            self.put(key.clone()).await;
        }
        if self.rng.random_bool(0.5) {
            self.delete(key).await;
        }
    }

    async fn delete(&mut self, key: String) {
        let mut write = self.begin(&key, None);
        // A delete without a context removes all siblings.
        write.replaces_all |= self.session.context(key.as_bytes()) == CausalContext::default();
        let result = self.session.delete(key, PutOptions::default()).await;
        self.finish_session_write(write, result.map(drop));
    }

    /// Creates the record of a session write whose outcome is not known yet.
    fn begin(&self, key: &str, value: Option<String>) -> Write {
        let for_key = |values: &BTreeMap<String, BTreeSet<String>>| values.get(key).cloned().unwrap_or_default();
        let (seen, unread_writes) = (for_key(&self.seen), for_key(&self.unread_writes));
        let time = (self.history.borrow_mut().tick(), usize::MAX);
        let (outcome, replaces_all) = (Outcome::Unknown, self.last_write_wins);
        Write { key: key.to_owned(), value, expires: false, seen, unread_writes, replaces_all, time, outcome }
    }

    fn finish_session_write(&mut self, write: Write, result: Result<(), ClientError>) {
        if result.is_ok() {
            self.replaced.entry(write.key.clone()).or_default().extend(write.seen.iter().cloned());
            self.unread_writes.entry(write.key.clone()).or_default().extend(write.value.clone());
        }
        self.finish(write, result);
    }

    fn finish(&self, mut write: Write, result: Result<(), ClientError>) {
        write.outcome = match &result {
            Ok(()) => Outcome::Acknowledged,
            Err(error) if error.may_have_applied() => Outcome::Unknown,
            Err(_) => Outcome::Rejected,
        };
        self.network.event(&format!("client {}: {write:?}, {result:?}", self.number));
        let mut history = self.history.borrow_mut();
        // A write with an unknown outcome may take effect at any later time, so it has no end.
        if write.outcome != Outcome::Unknown {
            write.time.1 = history.tick();
        }
        history.writes.push(write);
    }
}
