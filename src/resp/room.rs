//! What one client has the node hold in memory: commands that have not come to their end, commands under way, and
//! answers that it has not read.
//!
//! A client may ask for many large values at once and read none of them. So a large value that finds no room is
//! dropped, and read again when all answers before it are gone: then there is always room for one.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use tokio::sync::Notify;

use crate::common::limits;
use crate::resp::reply::Refusal;
use crate::resp::server::Server;

/// What takes less is not counted.
const SMALL: usize = 4 * 1024;

/// The bytes of one connection, which are among those of the server.
#[derive(Debug)]
pub(super) struct Room {
    server: Arc<Server>,
    held: AtomicUsize,
    /// The number of the command that is answered next.
    next: AtomicU64,
    moved: Notify,
}

impl Room {
    pub(super) fn new(server: &Arc<Server>) -> Arc<Self> {
        Arc::new(Self {
            server: server.clone(),
            held: AtomicUsize::new(0),
            next: AtomicU64::new(0),
            moved: Notify::new(),
        })
    }

    /// Whether so many bytes more may be held while there is something to wait for.
    pub(super) fn has(&self, bytes: usize) -> bool {
        bytes <= SMALL
            || self.held.load(Ordering::Relaxed).saturating_add(bytes) <= limits::REDIS_CONNECTION_BYTES
                && self.server_has(bytes)
    }

    fn server_has(&self, bytes: usize) -> bool {
        self.server.held.load(Ordering::Relaxed).saturating_add(bytes) <= limits::REDIS_BUFFERS_MAX
    }

    /// Counts bytes that are held from now on.
    pub(super) fn add(&self, bytes: usize) {
        if bytes > SMALL {
            self.held.fetch_add(bytes, Ordering::Relaxed);
            self.server.held.fetch_add(bytes, Ordering::Relaxed);
        }
    }

    /// Counts bytes, as they were added, that are gone.
    pub(super) fn remove(&self, bytes: usize) {
        if bytes > SMALL {
            self.held.fetch_sub(bytes, Ordering::Relaxed);
            self.server.held.fetch_sub(bytes, Ordering::Relaxed);
        }
    }

    /// The command with this number is answered next.
    pub(super) fn moves_to(&self, number: u64) {
        self.next.store(number, Ordering::Relaxed);
        self.moved.notify_waiters();
    }

    /// Waits until it is a command's turn to answer.
    pub(super) async fn turn(&self, number: u64) {
        loop {
            let moved = self.moved.notified();
            if self.next.load(Ordering::Relaxed) >= number {
                return;
            }
            moved.await;
        }
    }

    /// Whether all clients together leave room for a value whose turn it is.
    pub(super) fn check(&self, bytes: usize) -> Result<(), Refusal> {
        if bytes <= SMALL || self.server_has(bytes) {
            return Ok(());
        }
        let most = limits::REDIS_BUFFERS_MAX;
        Err(Refusal(
            format!("UNAVAILABLE this node holds {most} bytes of commands and answers of Redis clients").into(),
        ))
    }
}

impl Drop for Room {
    fn drop(&mut self) {
        self.server.held.fetch_sub(*self.held.get_mut(), Ordering::Relaxed);
    }
}
