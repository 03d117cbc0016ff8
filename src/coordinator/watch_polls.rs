//! The polls that a node is serving: their limits, the means to end them early, their reads, and the keyspaces that they watch.

use std::collections::BTreeMap;

use dynamomini_model::keyspace::Keyspace;
use dynamomini_model::version::Siblings;
use dynamomini_storage::StorageKey;
use dynamomini_transport::{ConnectionNumber, Peer};
use dynamomini_wire::error::ServeError;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, SemaphorePermit, oneshot};
use tokio::time::{Instant, timeout_at};

use crate::changes::shared_reads::SharedReads;
use crate::limits;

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

impl Default for WatchPolls {
    fn default() -> Self {
        Self {
            waiting: Semaphore::new(limits::WATCH_POLLS_MAX),
            reading: Semaphore::new(limits::WATCH_POLLS_MAX),
            shared: Mutex::default(),
            keyspaces: Mutex::default(),
            keyspace_added: Notify::new(),
            reads: SharedReads::default(),
        }
    }
}

impl WatchPolls {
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
