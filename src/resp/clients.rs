//! The table of open connections, through which other tasks signal a connection or read its state.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use dynamomini_commands::args::is;
use dynamomini_commands::command::Command;
use dynamomini_commands::table;
use dynamomini_common::env::millis;
use futures_util::task::AtomicWaker;
use parking_lot::Mutex;

use crate::state::ConnectionState;

/// The open connections of a listener, by connection ID.
#[derive(Debug, Default)]
pub(super) struct ClientTable(Mutex<BTreeMap<u64, Arc<Client>>>);

impl ClientTable {
    pub(super) fn insert(&self, id: u64) -> Arc<Client> {
        let client = Arc::new(Client::default());
        self.0.lock().insert(id, client.clone());
        client
    }

    pub(super) fn remove(&self, id: u64) {
        self.0.lock().remove(&id);
    }

    pub(super) fn get(&self, id: u64) -> Option<Arc<Client>> {
        self.0.lock().get(&id).cloned()
    }

    /// Returns all connections, oldest first.
    pub(super) fn all(&self) -> Vec<Arc<Client>> {
        self.0.lock().values().cloned().collect()
    }
}

/// The part of a connection that other tasks can reach. The connection takes its lock only when its state has changed.
#[derive(Debug, Default)]
pub(super) struct Client {
    pub(super) signal: Signal,
    /// `None` until the connection is being served.
    state: Mutex<Option<Arc<ConnectionState>>>,
    /// One more than the latest command's row in the command table, or 0 before the first command.
    command: AtomicUsize,
    /// The index of that command's subcommand, if it has subcommands.
    subcommand: AtomicUsize,
    /// The age of the connection when that command started.
    active_at_ms: AtomicU64,
    /// One more than the number of queued commands, or 0 outside a transaction.
    transaction: AtomicUsize,
    is_blocked: AtomicBool,
}

impl Client {
    pub(super) fn state(&self) -> Option<Arc<ConnectionState>> {
        self.state.lock().clone()
    }

    pub(super) fn set_state(&self, state: Arc<ConnectionState>) {
        *self.state.lock() = Some(state);
    }

    /// Records that a command has started. `age` is the time since the client connected.
    pub(super) fn record_command(&self, command: &Command, args: &[Bytes], age: Duration) {
        self.command.store(table::index_of(command).wrapping_add(1), Ordering::Relaxed);
        self.active_at_ms.store(millis(age), Ordering::Relaxed);
        if !command.subcommands.is_empty() {
            let index = args.get(1).and_then(|arg| command.subcommands.iter().position(|(name, _)| is(arg, name)));
            self.subcommand.store(index.unwrap_or(usize::MAX), Ordering::Relaxed);
        }
    }

    /// Returns the name of the latest command, such as `get` or `client|list`.
    pub(super) fn latest_command(&self) -> Option<String> {
        let command = table::COMMANDS.get(self.command.load(Ordering::Relaxed).checked_sub(1)?)?;
        Some(match command.subcommands.get(self.subcommand.load(Ordering::Relaxed)) {
            Some((subcommand, _)) => format!("{}|{subcommand}", command.name),
            None => command.name.to_owned(),
        })
    }

    /// Returns the time since the latest command started, given the time since the client connected.
    pub(super) fn idle_time(&self, age: Duration) -> Duration {
        age.saturating_sub(Duration::from_millis(self.active_at_ms.load(Ordering::Relaxed)))
    }

    /// Records the length of the open transaction, if there is one, and whether a blocking command is in flight.
    pub(super) fn set_activity(&self, queued_commands: Option<usize>, is_blocked: bool) {
        self.transaction.store(queued_commands.map_or(0, |count| count + 1), Ordering::Relaxed);
        self.is_blocked.store(is_blocked, Ordering::Relaxed);
    }

    pub(super) fn queued_commands(&self) -> Option<usize> {
        self.transaction.load(Ordering::Relaxed).checked_sub(1)
    }

    pub(super) fn is_blocked(&self) -> bool {
        self.is_blocked.load(Ordering::Relaxed)
    }
}

/// Tells one connection to check its access again. Polling it takes no lock.
#[derive(Debug, Default)]
pub(super) struct Signal {
    is_raised: AtomicBool,
    /// Whether the client should move to another node.
    is_released: AtomicBool,
    is_killed: AtomicBool,
    waker: AtomicWaker,
}

impl Signal {
    pub(super) fn raise(&self) {
        self.is_raised.store(true, Ordering::Release);
        self.waker.wake();
    }

    /// Raises the signal, and asks the connection to close.
    pub(super) fn release(&self) {
        self.is_released.store(true, Ordering::Relaxed);
        self.raise();
    }

    /// Raises the signal for `CLIENT KILL`. Returns false if that has happened before.
    pub(super) fn kill(&self) -> bool {
        let is_first = !self.is_killed.swap(true, Ordering::Relaxed);
        self.raise();
        is_first
    }

    pub(super) fn is_killed(&self) -> bool {
        self.is_killed.load(Ordering::Relaxed)
    }

    /// Returns whether the signal is raised, and resets it.
    pub(super) fn take(&self) -> bool {
        self.is_raised.load(Ordering::Relaxed) && self.is_raised.swap(false, Ordering::Acquire)
    }

    /// Returns whether [`Self::release`] has run since the last call of this method.
    pub(super) fn take_release(&self) -> bool {
        self.is_released.swap(false, Ordering::Relaxed)
    }

    pub(super) fn poll(&self, context: &Context<'_>) -> Poll<()> {
        self.waker.register(context.waker());
        if self.is_raised.load(Ordering::Acquire) { Poll::Ready(()) } else { Poll::Pending }
    }
}
