//! What simulated clients did and saw: the evidence that `checks` judges. Judges nothing itself.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use dynamomini::client::{CausalContext, Client, ClientError, Found, PutOptions, Session};
use dynamomini::model::version::Dot;
use rand::RngExt;
use rand::rngs::StdRng;

use crate::network::Network;

/// Keys that clients share.
const KEYS: usize = 6;

/// What became of a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    Acknowledged,
    /// It may have happened, or happen yet.
    Unknown,
    /// It did not happen, and never will.
    Refused,
}

/// A put, or a delete where there is no value.
#[derive(Debug, Clone)]
pub(crate) struct Write {
    pub(crate) key: String,
    pub(crate) value: Option<String>,
    pub(crate) expires: bool,
    /// The values that its context covers: those it replaces.
    pub(crate) seen: BTreeSet<String>,
    /// Values that this client wrote before and has not read since: a context may leave out a write that met others.
    pub(crate) wrote: BTreeSet<String>,
    /// Whether it replaces whatever is there.
    pub(crate) over_all: bool,
    /// When it began and ended, among all beginnings and ends.
    pub(crate) time: (usize, usize),
    pub(crate) outcome: Outcome,
}

/// A read, as the client was given it.
#[derive(Debug, Clone)]
pub(crate) struct Read {
    pub(crate) client: usize,
    pub(crate) key: String,
    pub(crate) context: CausalContext,
    pub(crate) siblings: Vec<(Dot, String)>,
    /// What this client knew to be replaced by then, by writes of its own that were acknowledged.
    pub(crate) gone: BTreeSet<String>,
}

/// All that clients did, in the order in which it ended.
#[derive(Debug, Clone, Default)]
pub(crate) struct History {
    /// Beginnings and ends of writes so far.
    pub(crate) moments: usize,
    pub(crate) writes: Vec<Write>,
    pub(crate) reads: Vec<Read>,
}

impl History {
    fn moment(&mut self) -> usize {
        self.moments += 1;
        self.moments
    }

    /// Nothing is under way any more: whatever nobody heard of has taken effect by now, or never will.
    pub(crate) fn settle(&mut self) {
        let now = self.moment();
        self.writes.iter_mut().for_each(|write| write.time.1 = write.time.1.min(now));
    }
}

/// What is there in the end: by key, values with the time at which they expire.
pub(crate) type Final = BTreeMap<String, Vec<(String, Option<u64>)>>;

/// A key by its number.
pub(crate) fn key(number: usize) -> String {
    format!("key{number}")
}

/// All keys.
pub(crate) fn keys() -> impl Iterator<Item = String> {
    (0..KEYS).map(key)
}

/// The values of what was found.
pub(crate) fn values(found: &Found) -> Vec<(Dot, String)> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    found.siblings.iter().map(|sibling| (sibling.dot, text(&sibling.value))).collect()
}

/// One client with a session.
pub(crate) struct Worker {
    number: usize,
    client: Client,
    session: Session,
    /// Whether the last write wins, so that each replaces all there is.
    last_wins: bool,
    rng: StdRng,
    network: Network,
    history: Rc<RefCell<History>>,
    /// By key, the values that the session's context covers.
    seen: BTreeMap<String, BTreeSet<String>>,
    /// By key, values that were written since it was read.
    wrote: BTreeMap<String, BTreeSet<String>>,
    /// By key, the values that acknowledged writes of this session have replaced.
    gone: BTreeMap<String, BTreeSet<String>>,
    steps: usize,
}

impl Worker {
    pub(crate) fn new(
        number: usize,
        client: &Client,
        last_wins: bool,
        rng: StdRng,
        network: Network,
        history: Rc<RefCell<History>>,
    ) -> Self {
        let (seen, wrote, gone) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
        let (client, session) = (client.clone(), client.session());
        Self { number, client, session, last_wins, rng, network, history, seen, wrote, gone, steps: 0 }
    }

    /// Reads, puts and deletes until told to stop.
    pub(crate) async fn run(&mut self, stopped: &RefCell<bool>) {
        while !*stopped.borrow() {
            let key = key(self.rng.random_range(0..KEYS));
            match self.rng.random_range(0..20) {
                0..8 => self.read(key).await,
                8..12 => self.put(key).await,
                12 => self.put_beside(key).await,
                13 => self.set(key).await,
                14..16 => self.rewrite(key, stopped).await,
                16 => self.remove(key).await,
                _ => self.delete(key).await,
            }
            self.steps += 1;
            self.network.event(&format!("client {} did step {}", self.number, self.steps));
            tokio::time::sleep(Duration::from_millis(self.rng.random_range(1..150))).await;
        }
    }

    async fn read(&mut self, key: String) {
        // One that fails has shown nothing.
        let Ok(found) = self.session.get(key.clone()).await else { return };
        let siblings = values(&found);
        let seen = self.seen.entry(key.clone()).or_default();
        seen.extend(siblings.iter().map(|(_, value)| value.clone()));
        seen.extend(self.wrote.remove(&key).unwrap_or_default());
        let gone = self.gone.get(&key).cloned().unwrap_or_default();
        self.network.event(&format!("client {} read {key}: {siblings:?}", self.number));
        let read = Read { client: self.number, key, context: found.context, siblings, gone };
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
        let done = self.session.put(key.clone(), self.value(&key), options).await;
        self.wrote(write, done.map(drop));
    }

    /// Writes without having read anything.
    async fn put_beside(&mut self, key: String) {
        let mut write = self.begin(&key, Some(self.value(&key)));
        (write.seen, write.wrote) = (BTreeSet::new(), BTreeSet::new());
        let done = self.client.put(key.clone(), self.value(&key), PutOptions::default()).await;
        self.end(write, done.map(drop));
    }

    async fn set(&mut self, key: String) {
        let write = Write { over_all: true, ..self.begin(&key, Some(self.value(&key))) };
        let done = self.session.set(key.clone(), self.value(&key)).await;
        self.wrote(write, done.map(drop));
    }

    async fn remove(&mut self, key: String) {
        let write = Write { over_all: true, ..self.begin(&key, None) };
        let done = self.session.remove(key).await;
        self.wrote(write, done.map(drop));
    }

    /// Writes a key more often than a version can name what it replaced, and deletes it perhaps.
    async fn rewrite(&mut self, key: String, stopped: &RefCell<bool>) {
        for _ in 0..self.rng.random_range(9..20) {
            if *stopped.borrow() {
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
        // One without a context deletes all there is.
        write.over_all |= self.session.context(key.as_bytes()).is_empty();
        let done = self.session.delete(key, PutOptions::default()).await;
        self.wrote(write, done.map(drop));
    }

    /// A write of this session, before it is known what becomes of it.
    fn begin(&self, key: &str, value: Option<String>) -> Write {
        let of = |values: &BTreeMap<String, BTreeSet<String>>| values.get(key).cloned().unwrap_or_default();
        let (seen, wrote) = (of(&self.seen), of(&self.wrote));
        let time = (self.history.borrow_mut().moment(), usize::MAX);
        let (outcome, over_all) = (Outcome::Unknown, self.last_wins);
        Write { key: key.to_owned(), value, expires: false, seen, wrote, over_all, time, outcome }
    }

    fn wrote(&mut self, write: Write, done: Result<(), ClientError>) {
        if done.is_ok() {
            self.gone.entry(write.key.clone()).or_default().extend(write.seen.iter().cloned());
            self.wrote.entry(write.key.clone()).or_default().extend(write.value.clone());
        }
        self.end(write, done);
    }

    fn end(&self, mut write: Write, done: Result<(), ClientError>) {
        write.outcome = match &done {
            Ok(()) => Outcome::Acknowledged,
            Err(error) if error.may_have_applied() => Outcome::Unknown,
            Err(_) => Outcome::Refused,
        };
        self.network.event(&format!("client {}: {write:?}, {done:?}", self.number));
        let mut history = self.history.borrow_mut();
        // Whoever did not hear of the end may see it take effect at any time.
        if write.outcome != Outcome::Unknown {
            write.time.1 = history.moment();
        }
        history.writes.push(write);
    }
}
