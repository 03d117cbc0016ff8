//! The state shared by the admin handlers: startup progress at first, then the running node.

use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;

use crate::node::Observer;

/// A handle to the state of the admin listener. It has no node until startup completes.
#[derive(Debug, Clone, Default)]
pub struct Desk(Arc<State>);

#[derive(Debug, Default)]
struct State {
    node: OnceLock<Observer>,
    /// The condition that startup is waiting for, if any.
    waits_for: Mutex<Option<String>>,
}

impl Desk {
    /// Attaches the running node. Only the first call has an effect.
    pub fn open(&self, node: Observer) {
        drop(self.0.node.set(node));
    }

    /// Sets or clears the condition that startup is waiting for.
    pub fn waits_for(&self, what: Option<String>) {
        *self.0.waits_for.lock() = what;
    }

    pub(crate) fn node(&self) -> Option<&Observer> {
        self.0.node.get()
    }

    /// Returns the reasons why the node is not available yet.
    pub(crate) fn start(&self) -> Vec<String> {
        let waits_for = self.0.waits_for.lock().clone();
        std::iter::once("the node is starting".to_owned()).chain(waits_for).collect()
    }
}
