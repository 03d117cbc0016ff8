//! The record of the applications' small requests, which the liveness checker judges.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use dynamomini::types::Namespace;

use crate::resp_client::Reply;
use crate::swarm::plan::namespace;
use crate::world::Simulation;

/// A request and its outcome.
#[derive(Debug, Clone)]
pub(super) struct Entry {
    pub(super) namespace: Namespace,
    /// The keys on whose owners the request depends.
    pub(super) keys: Vec<String>,
    /// The node that the client is connected to. An unpinned native client may use any node.
    pub(super) node: Option<usize>,
    /// The host of a native client. Redis clients do not use the simulated network.
    pub(super) client_host: Option<usize>,
    /// Whether the request is an `update`, for which any W nodes are enough.
    pub(super) is_mergeable: bool,
    pub(super) invoked: Duration,
    pub(super) completed: Duration,
    /// The time for which the request has asked to wait for an element.
    pub(super) blocking_time: Duration,
    pub(super) error: Option<String>,
    pub(super) description: String,
}

/// The entries of one run. Clones share them.
#[derive(Clone)]
pub(super) struct Journal {
    simulation: Simulation,
    entries: Rc<RefCell<Vec<Entry>>>,
}

impl Journal {
    pub(super) fn new(simulation: Simulation) -> Self {
        Self { simulation, entries: Rc::default() }
    }

    pub(super) fn now(&self) -> Duration {
        self.simulation.elapsed()
    }

    /// Begins the entry of a Redis request. The prefix of the key names its namespace.
    pub(super) fn begin(&self, node: usize, key: &str, description: &str) -> Entry {
        let (prefix, _) = key.split_once(':').unwrap();
        Entry {
            namespace: namespace(prefix),
            keys: vec![key.to_owned()],
            node: Some(node),
            client_host: None,
            is_mergeable: false,
            invoked: self.now(),
            completed: Duration::MAX,
            blocking_time: Duration::ZERO,
            error: None,
            description: format!("{description:.200}"),
        }
    }

    /// Records a Redis request with its last reply, or with `None` if that reply did not arrive.
    pub(super) fn complete(&self, entry: Entry, reply: Option<&Reply>) {
        let error = match reply {
            Some(Reply::Error(text)) => Some(text.clone()),
            Some(_) => None,
            None => Some("no reply".to_owned()),
        };
        self.record(Entry { completed: self.now(), error, ..entry });
    }

    pub(super) fn record(&self, entry: Entry) {
        self.entries.borrow_mut().push(entry);
    }

    pub(super) fn take(&self) -> Vec<Entry> {
        self.entries.take()
    }
}
