//! The polls that a node is serving: their limits, the means to end them early, their reads, and the keyspaces that they watch.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use dynamomini_handles::NodeHandles;
use dynamomini_model::keyspace::Keyspace;
use dynamomini_model::version::Siblings;
use dynamomini_replica::Replica;
use dynamomini_storage::StorageKey;
use dynamomini_transport::{ConnectionNumber, Peer};
use dynamomini_wire::error::ServeError;
use parking_lot::Mutex;
use tokio::sync::futures::Notified;
use tokio::sync::{Notify, Semaphore, SemaphorePermit, oneshot};
use tokio::time::{Instant, sleep, timeout_at};

use crate::limits;
use crate::shared_reads::SharedReads;

/// The time to wait after a change before the polls are woken. Further changes can join the same responses, which reduces
/// their number under load.
const COALESCE_DELAY: Duration = Duration::from_millis(10);
/// The bounds of the time for which a node holds back changes that the keys' preferred owners report too. Without this
/// delay, each change would cost a client one poll for every owner.
const DUPLICATE_DELAY_MIN: Duration = Duration::from_millis(200);
const DUPLICATE_DELAY_MAX: Duration = Duration::from_secs(1);
/// Within those bounds, a node sends at most this many responses per second that hold only such changes.
const DUPLICATE_RESPONSES_PER_SECOND: u32 = 50;

/// The polls of all watches on one node.
#[derive(Debug)]
pub struct WatchPolls {
    /// Limits the polls that wait for changes.
    waiting: Semaphore,
    /// Limits the polls that return as soon as they have read.
    reading: Semaphore,
    /// The shared polls by connection and ID. Dropping a sender ends the poll's wait.
    shared: Mutex<BTreeMap<(ConnectionNumber, u64), oneshot::Sender<()>>>,
    /// The time of the last poll of each keyspace.
    keyspaces: Mutex<BTreeMap<Keyspace, Instant>>,
    keyspace_added: Notify,
    /// Signals that the journal has new entries.
    changed: Arc<Notify>,
    /// The reads of changed keys, by key and by whether the values are omitted.
    pub(crate) reads: SharedReads<(StorageKey, bool), Result<Siblings, ServeError>>,
}

/// The registration of a shared poll, which is removed on drop.
pub(crate) struct SharedPollGuard<'a> {
    polls: &'a WatchPolls,
    peer: &'a Peer,
    id: u64,
    /// Closes when the client ends the poll.
    pub(crate) ended: oneshot::Receiver<()>,
}

/// Wakes the polls shortly after each change of the journal. One timer for all of them halves their wakeups.
async fn announce_changes(replica: Replica, announced: Arc<Notify>) {
    let mut changed = pin!(replica.journal().changed());
    loop {
        // The polls that are woken see the earlier changes, so listen for later ones first.
        changed.as_mut().enable();
        announced.notify_waiters();
        changed.as_mut().await;
        sleep(COALESCE_DELAY).await;
        changed.set(replica.journal().changed());
    }
}

impl WatchPolls {
    pub(crate) fn start(base: &NodeHandles) -> Self {
        let changed = Arc::new(Notify::new());
        let announce = announce_changes(base.replica.clone(), changed.clone());
        let env = base.env.clone();
        base.env.spawn("watch/announce", async move { env.until_stopped(announce).await });
        Self {
            waiting: Semaphore::new(limits::WATCH_POLLS_MAX),
            reading: Semaphore::new(limits::WATCH_POLLS_MAX),
            shared: Mutex::default(),
            keyspaces: Mutex::default(),
            keyspace_added: Notify::new(),
            changed,
            reads: SharedReads::default(),
        }
    }

    /// Waits for new entries in the journal. Enable the future before reading the journal, so that none is missed.
    pub(crate) fn changed(&self) -> Notified<'_> {
        self.changed.notified()
    }

    /// Returns the time for which a poll holds back a change that another owner reports too. It delays a watch only if that
    /// owner has failed, has missed the write, or cannot be reached by the client.
    pub(crate) fn duplicate_delay(&self) -> Duration {
        let polls = u32::try_from(self.waiting()).unwrap_or(u32::MAX);
        (Duration::from_secs(1) / DUPLICATE_RESPONSES_PER_SECOND * polls)
            .clamp(DUPLICATE_DELAY_MIN, DUPLICATE_DELAY_MAX)
    }

    /// Admits a poll that waits for changes.
    pub(crate) fn admit_waiting(&self) -> Result<SemaphorePermit<'_>, ServeError> {
        self.waiting.try_acquire().map_err(|_| {
            let max = limits::WATCH_POLLS_MAX;
            ServeError::Limit(format!("this node already serves {max} polls of watches, which is the limit").into())
        })
    }

    /// Admits a poll that does not wait for changes. Such polls queue for their own permits, so a burst of new watches
    /// cannot displace the established ones.
    pub(crate) async fn admit_reading(&self, deadline: Instant) -> Result<SemaphorePermit<'_>, ServeError> {
        // The watch will have to wait next. If it cannot, it must fail now.
        if self.waiting.available_permits() == 0 {
            return self.admit_waiting();
        }
        match timeout_at(deadline, self.reading.acquire()).await {
            Ok(Ok(permit)) => Ok(permit),
            Ok(Err(_)) | Err(_) => Err(ServeError::Unavailable("too many watches are catching up on this node".into())),
        }
    }

    /// Returns the number of polls that wait for changes.
    pub fn waiting(&self) -> usize {
        limits::WATCH_POLLS_MAX - self.waiting.available_permits()
    }

    pub(crate) fn register<'a>(&'a self, peer: &'a Peer, id: u64) -> SharedPollGuard<'a> {
        let (sender, ended) = oneshot::channel();
        self.shared.lock().insert((peer.number(), id), sender);
        SharedPollGuard { polls: self, peer, id, ended }
    }

    /// Makes a shared poll of this connection respond without waiting for further changes.
    pub fn end(&self, peer: &Peer, id: u64) {
        self.shared.lock().remove(&(peer.number(), id));
    }

    pub(crate) fn mark_watched(&self, keyspace: &Keyspace) {
        if self.keyspaces.lock().insert(keyspace.clone(), Instant::now()).is_none() {
            self.keyspace_added.notify_one();
        }
    }

    /// Returns the keyspaces that were polled within [`limits::WATCH_RETENTION`], and forgets the others.
    pub fn watched_keyspaces(&self) -> Vec<Keyspace> {
        let mut keyspaces = self.keyspaces.lock();
        keyspaces.retain(|_, polled_at| polled_at.elapsed() < limits::WATCH_RETENTION);
        keyspaces.keys().cloned().collect()
    }

    /// Waits until another keyspace is watched.
    pub async fn keyspace_added(&self) {
        self.keyspace_added.notified().await;
    }
}

impl Drop for SharedPollGuard<'_> {
    fn drop(&mut self) {
        self.polls.end(self.peer, self.id);
    }
}
