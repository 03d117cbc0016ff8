//! The state of the in-memory engine, which a simulated server keeps across restarts of the node.

use dynamomini_model::types::Epoch;

use crate::records::Records;

#[derive(Debug)]
pub(crate) struct State {
    pub(crate) epoch: Epoch,
    pub(crate) closed: bool,
    pub(crate) records: Records,
}

/// The effect of a call, which decides whether a fault of a simulated server applies to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    Read,
    Write,
}
