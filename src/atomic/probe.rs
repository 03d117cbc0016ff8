//! Distinguishes a busy node from a silent one when a probe gets no response.

use dynamomini_handles::NodeHandles;
use dynamomini_model::types::NodeId;
use dynamomini_wire::election::Probed;

/// A probe in flight.
pub(super) struct Probe<'a> {
    base: &'a NodeHandles,
    node: NodeId,
    /// The activity counter of the link at the start of the probe.
    activity: u64,
}

impl<'a> Probe<'a> {
    pub(super) fn start(base: &'a NodeHandles, node: NodeId) -> Self {
        Self { base, node, activity: base.peer(node).activity() }
    }

    /// Checks whether the link has been active since the start. A large transfer can delay a probe on a slow link.
    pub(super) fn has_link_activity(&self) -> bool {
        self.base.peer(self.node).activity() > self.activity
    }

    /// Ends a probe that got no response. Marks the node as silent, unless it is busy.
    pub(super) fn fail(self, is_busy: bool) -> Probed {
        if is_busy {
            return Probed::Busy;
        }
        self.base.peers.mark_silent(self.node);
        Probed::Silent
    }
}
