//! What the services of one node share.

use std::ops::Deref;
use std::sync::Arc;

use tokio::time::Instant;

use crate::node::admission::Admission;
use crate::node::examine::{Hour, Rounds};
use crate::node::process_host::ProcessHost;
use crate::node::slow_log::SlowLog;
use crate::node::startup_gate::StartupGate;
use crate::node::timeouts::Timeouts;
use crate::node::watch::Watchers;
use crate::replication::base::Base;
use crate::replication::coordinate::{Coordinator, Table};
use crate::replication::repair::Repairer;
use crate::replication::transfer::Mover;

/// The shared parts.
pub(crate) struct Core {
    pub(super) base: Base,
    /// Runs the requests of clients.
    pub(crate) coordinator: Arc<Coordinator>,
    /// The puts that it coordinates now.
    pub(crate) puts: Arc<Table>,
    /// Brings replicas together again.
    pub(crate) repairer: Arc<Repairer>,
    /// Takes part in changes of owners.
    pub(crate) mover: Arc<Mover>,
    pub(crate) timeouts: Timeouts,
    /// Keeps clients waiting at the start.
    pub(crate) gate: StartupGate,
    /// The door for what clients ask this node to coordinate.
    pub(crate) clients: Arc<Admission>,
    /// The door for what other nodes ask.
    pub(crate) nodes: Arc<Admission>,
    pub(crate) process: ProcessHost,
    pub(crate) slow_log: SlowLog,
    /// What clients had this node do in the last hour.
    pub(crate) hour: Hour,
    /// What all members said of themselves when this node last asked them.
    pub(crate) rounds: Rounds,
    pub(crate) started: Instant,
    /// Clients that wait for news of the cluster.
    pub(crate) watchers: Watchers,
}

impl Deref for Core {
    type Target = Base;

    fn deref(&self) -> &Base {
        &self.base
    }
}
