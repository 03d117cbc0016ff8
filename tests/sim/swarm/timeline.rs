//! The simulation's own knowledge of a run: which nodes and links were impaired at what time, and who owned each key.
//! The liveness and diagnostics checkers compare the cluster's behaviour with it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use dynamomini::types::{Consistency, NodeId, NodeName};
use dynamomini_placement::view::ClusterView;

use crate::swarm::faults::Fault;
use crate::swarm::plan::Plan;

/// The time that the cluster gets to notice that a fault has begun or ended.
pub(super) const SETTLE_TIME: Duration = Duration::from_secs(15);
/// The longest time between two attempts to connect, which is the connect timeout plus the maximum backoff.
const RECONNECT_TIME: Duration = Duration::from_secs(8);

/// A span of simulated time, together with the [`SETTLE_TIME`] before it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Window {
    from: Duration,
    to: Duration,
}

impl Window {
    pub(super) fn new(from: Duration, to: Duration) -> Self {
        Self { from: from.saturating_sub(SETTLE_TIME), to }
    }
}

/// The part of the cluster that an impairment affects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Scope {
    Node,
    /// Directed links between hosts.
    Links(Vec<(usize, usize)>),
    /// The fault has ended, but the node has not been seen ready since.
    Recovery,
}

/// The effect of one fault.
#[derive(Debug, Clone)]
pub(super) struct Impairment {
    pub(super) fault: Fault,
    pub(super) node: usize,
    pub(super) scope: Scope,
    pub(super) start: Duration,
    /// `Duration::MAX` while the impairment lasts.
    pub(super) end: Duration,
    /// Whether the node recovers from a long absence, and has to discard its records first.
    pub(super) is_out_of_date: bool,
}

impl Impairment {
    pub(super) fn overlaps(&self, window: Window) -> bool {
        self.start <= window.to && window.from <= self.end
    }

    /// Returns the time until which requests may fail because of the impairment. `since` is the time at which the node's
    /// trouble began, possibly with an earlier impairment.
    fn excused_until(&self, since: Duration) -> Duration {
        let second = Duration::from_secs(1);
        // Retransmissions, reconnections and the recovery of a store back off exponentially. If the delay has just
        // doubled, the next attempt can be twice as far away as the trouble has lasted.
        let backoff = 2 * (self.end - since).min(SETTLE_TIME);
        let reconnection = backoff.min(RECONNECT_TIME) + second / 2;
        // A store checks its disk and its memory once per second, and peers poll a node's health as often.
        let polls = 2 * second + second / 2;
        let aftermath = match self.fault {
            _ if self.scope == Scope::Recovery => polls,
            Fault::LowMemory | Fault::Corrupt => polls,
            Fault::FullDisk | Fault::SmallDisk | Fault::FailingReads | Fault::FailingWrites => backoff + polls,
            // The store is slow until its average has fallen, and peers learn of a recovery after three seconds.
            Fault::HungDisk => 3 * second + polls,
            // A call that began during the fault can take three more seconds.
            Fault::SlowDisk => 3 * second + polls,
            // A restarted node also needs up to three seconds for its startup check.
            Fault::Stop | Fault::Kill | Fault::PowerCut => reconnection + 3 * second,
            Fault::LoseDisk | Fault::RollBack | Fault::LyingSyncs | Fault::FailOverServer => reconnection + 3 * second,
            _ => reconnection,
        };
        self.end.saturating_add(aftermath.min(SETTLE_TIME))
    }

    pub(super) fn spans(&self, window: Window) -> bool {
        self.start <= window.from && window.to <= self.end
    }

    /// Checks whether the impairment affects one of these hosts, or a link between two of them.
    pub(super) fn affects(&self, hosts: &[usize]) -> bool {
        match &self.scope {
            Scope::Node | Scope::Recovery => hosts.contains(&self.node),
            Scope::Links(links) => links.iter().any(|(from, to)| hosts.contains(from) && hosts.contains(to)),
        }
    }

    /// Checks whether the impairment keeps every request between two hosts from getting a response.
    pub(super) fn separates(&self, one: usize, other: usize) -> bool {
        self.fault.is_total() && self.scope != Scope::Recovery && self.affects(&[one, other])
    }
}

/// The impairments and layouts of a run so far.
#[derive(Default)]
pub(super) struct Timeline {
    pub(super) impairments: Vec<Impairment>,
    /// Each layout, with the time at which a node was first seen to use it.
    pub(super) views: Vec<(Duration, ClusterView)>,
    /// The times at which the layouts were sampled.
    pub(super) samples: Vec<Duration>,
}

impl Timeline {
    /// Records that an impairment begins, and returns its index.
    pub(super) fn begin(&mut self, fault: Fault, node: usize, scope: Scope, now: Duration) -> usize {
        self.impairments.push(Impairment { fault, node, scope, start: now, end: Duration::MAX, is_out_of_date: false });
        self.impairments.len() - 1
    }

    pub(super) fn overlapping(&self, window: Window) -> Vec<&Impairment> {
        self.impairments.iter().filter(|impairment| impairment.overlaps(window)).collect()
    }

    /// Returns the impairments that may be the reason why a request in this period fails.
    pub(super) fn excuses(&self, invoked: Duration, completed: Duration) -> Vec<&Impairment> {
        // For each node, the latest period without a full recovery.
        let mut troubles: BTreeMap<usize, Range<Duration>> = BTreeMap::new();
        let mut excuses = Vec::new();
        for impairment in &self.impairments {
            // No request depends on the clocks.
            if impairment.start > completed || impairment.fault == Fault::ClockJump {
                continue;
            }
            let trouble = troubles.entry(impairment.node).or_default();
            if !trouble.contains(&impairment.start) {
                trouble.start = impairment.start;
            }
            let until = impairment.excused_until(trouble.start);
            trouble.end = trouble.end.max(until);
            if invoked <= until {
                excuses.push(impairment);
            }
        }
        excuses
    }

    pub(super) fn spanning(&self, window: Window) -> Vec<&Impairment> {
        self.impairments.iter().filter(|impairment| impairment.spans(window)).collect()
    }

    /// Returns the newest layout.
    pub(super) fn view(&self) -> &ClusterView {
        &self.views.last().unwrap().1
    }

    /// Returns the layouts that were in use during a window.
    pub(super) fn views(&self, window: Window) -> Vec<&ClusterView> {
        let first = self.views.iter().rposition(|(since, _)| *since <= window.from).unwrap_or(0);
        // A layout may have been in use before it was seen. Samples are seconds apart while a fault is being healed.
        let next_sample = self.samples.iter().copied().find(|sample| *sample >= window.to);
        let until = next_sample.unwrap_or_default().max(window.to + Duration::from_secs(2));
        self.views[first..].iter().take_while(|(since, _)| *since <= until).map(|(_, view)| view).collect()
    }
}

pub(super) fn number(node: &NodeName) -> usize {
    node.as_str()[1..].parse().unwrap()
}

pub(super) fn numbers<'a>(view: &ClusterView, nodes: impl IntoIterator<Item = &'a NodeId>) -> Vec<usize> {
    nodes.into_iter().map(|node| number(&view.name_of(*node))).collect()
}

/// Checks whether `votes` satisfy a level among `owners`. `local-quorum` counts the owners in the site of `origin`.
pub(super) fn is_quorum(plan: &Plan, level: Consistency, origin: usize, owners: &[usize], votes: &[usize]) -> bool {
    let has_majority = |counts: &dyn Fn(usize) -> bool| {
        let counted = || owners.iter().filter(|owner| counts(**owner));
        2 * counted().filter(|owner| votes.contains(owner)).count() > counted().count()
    };
    let has_majority_near = |host: usize| has_majority(&|owner| plan.site_of(owner) == plan.site_of(host));
    match level {
        Consistency::All => owners.iter().all(|owner| votes.contains(owner)),
        Consistency::EACH_QUORUM => owners.iter().copied().all(has_majority_near),
        Consistency::LOCAL_QUORUM => has_majority_near(origin),
        _ => has_majority(&|_| true),
    }
}

/// Checks whether some of the `owners` satisfy `is_enough`, while none of the impairments affects those owners, the
/// `origins` of a request or the links among all of them.
pub(super) fn has_healthy_group(
    impairments: &[&Impairment],
    origins: &[usize],
    owners: &[usize],
    is_enough: impl Fn(&[usize]) -> bool,
) -> bool {
    (1..1_u32 << owners.len()).any(|mask| {
        let group: Vec<usize> = (0..owners.len()).filter(|bit| mask & 1 << bit != 0).map(|bit| owners[bit]).collect();
        let hosts = [origins, &group].concat();
        !impairments.iter().any(|impairment| impairment.affects(&hosts)) && is_enough(&group)
    })
}

/// Returns the nodes that a message from `origin` can reach over any number of hops, including `origin`.
pub(super) fn component(impairments: &[&Impairment], origin: usize, nodes: &[usize]) -> Vec<usize> {
    let mut reached = BTreeSet::from([origin]);
    let is_linked = |one, other| !impairments.iter().any(|impairment| impairment.separates(one, other));
    while let Some(next) =
        nodes.iter().find(|node| !reached.contains(node) && reached.iter().any(|from| is_linked(*from, **node)))
    {
        reached.insert(*next);
    }
    reached.into_iter().collect()
}
