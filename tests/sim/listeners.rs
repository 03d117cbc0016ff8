//! The Redis listeners of simulated nodes. A connection is an in-memory pipe into the production connection code.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use dynamomini::types::Namespace;
use dynamomini_common::env::Env;
use dynamomini_node::{DisconnectReason, Node, RedisMeters};
use dynamomini_resp::{PipelineOrder, ScriptSettings, Settings, StreamListener};

use crate::linearizability::workload::Servers;
use crate::resp_client::Connection;

/// The deadline of a command. As in the default configuration, it leaves time for a few replica timeouts.
pub(crate) const COMMAND_TIMEOUT: Duration = Duration::from_secs(2);
/// The capacity of a connection in each direction.
const PIPE_BYTES: usize = 64 * 1024;

/// Returns the settings of most tests: those of `dev --sharded`, with error replies during an outage.
pub(crate) fn settings() -> Settings {
    Settings {
        databases: vec![Namespace::default()],
        pipelines: Some(PipelineOrder::Concurrent),
        splits_commands: true,
        disconnects_in_outage: false,
        ..default_settings()
    }
}

/// Returns the default settings, with limits that suit the simulation.
pub(crate) fn default_settings() -> Settings {
    // Simulated time stands still during a script, so the time limit is enforced by counting instructions. One million
    // instructions count as one millisecond.
    let scripts = ScriptSettings { timeout: Some(Duration::from_millis(1)), memory: 1 << 20 };
    Settings { timeout: COMMAND_TIMEOUT, scripts, ..Settings::default() }
}

type MeteredListener = (StreamListener, Arc<RedisMeters>);

/// The listeners of the running nodes. Clones share them, so clients can connect while a test mutates the cluster.
#[derive(Clone, Default)]
pub(crate) struct Listeners(Rc<RefCell<BTreeMap<usize, MeteredListener>>>);

impl Listeners {
    pub(crate) fn open(&self, number: usize, node: &Node, settings: Settings, env: &Env) {
        let listener = StreamListener::new(node.local(), settings, 6379, &env.child());
        self.0.borrow_mut().insert(number, (listener, node.local().redis_meters().clone()));
    }

    /// Returns the counters of a running node's listener.
    pub(crate) fn meters(&self, number: usize) -> Arc<RedisMeters> {
        self.0.borrow()[&number].1.clone()
    }

    pub(crate) fn is_open(&self, number: usize) -> bool {
        self.0.borrow().contains_key(&number)
    }

    pub(crate) fn close(&self, number: usize) {
        self.0.borrow_mut().remove(&number);
    }

    /// Connects to a running node.
    pub(crate) fn connection(&self, number: usize) -> Connection {
        let (client, server) = tokio::io::duplex(PIPE_BYTES);
        self.0.borrow()[&number].0.accept(server, "127.0.0.1:50000".parse().unwrap());
        Connection::new(client)
    }
}

impl Servers for Listeners {
    fn nodes(&self) -> Vec<usize> {
        self.0.borrow().keys().copied().collect()
    }

    async fn connect(&self, node: usize) -> io::Result<Connection> {
        Ok(self.connection(node))
    }

    fn has_released_clients(&self, node: usize) -> bool {
        self.0.borrow().get(&node).is_some_and(|(_, meters)| meters.disconnects(DisconnectReason::Isolated).get() > 0)
    }
}
