//! The order in which nodes are tried for a request. The best node comes first. One pass through all eligible nodes is
//! called a round, and each node is tried once per round.

use std::sync::Arc;
use std::time::Duration;

use dynamomini_common::meter::micros;
use dynamomini_model::types::{Namespace, NodeName, PartitionId};
use dynamomini_placement::ring::Ring;
use dynamomini_placement::view::ClusterView;
use dynamomini_transport::link::{Link, LinkState};

use crate::choose::{Candidate, NodeState, Strategy, choose};
use crate::limits;
use crate::route::Routes;
use crate::table::RoutingTable;
use crate::target::Target;

/// The minimum round-trip time that is assumed between sites. A client may have no connection on which to measure it.
pub(crate) const BETWEEN_SITES_RTT: Duration = Duration::from_millis(150);
/// The time after its last response for which a suspect node still counts as reachable, if it is connected.
const REACHABLE_AFTER_RESPONSE: Duration = Duration::from_secs(1);

/// The set of nodes that may serve a request.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Targets<'a> {
    /// The owners of a key, followed by a few other nodes that can forward the request or act as fallback nodes.
    Owners(&'a Namespace, PartitionId),
    /// Any node: members first, then seeds.
    Any,
    /// Only this member.
    One(&'a NodeName),
}

/// Yields the nodes to try. Each round uses the cluster view that is current when the round starts.
pub(crate) struct NodeOrder<'a> {
    routes: &'a Routes,
    targets: Targets<'a>,
    strategy: Strategy,
    table: Option<Arc<RoutingTable>>,
    /// Bitmask of the owners that `next` has returned in this round. Bit `i` stands for the owner at index `i` in the
    /// partition's list of owners.
    returned: u32,
    /// The nodes to try after the owners, in reverse order. Computed on first use.
    non_owners: Option<Vec<Arc<Target>>>,
    /// A node to try before all others.
    first: Option<Arc<Target>>,
    /// Whether the coordinator must wait for another site, and therefore takes longer to respond.
    pub(super) crosses_sites: bool,
}

impl<'a> NodeOrder<'a> {
    pub(crate) fn new(routes: &'a Routes, targets: Targets<'a>, strategy: Strategy) -> Self {
        Self::with_table(routes, routes.table(), targets, strategy)
    }

    fn with_table(
        routes: &'a Routes,
        table: Option<Arc<RoutingTable>>,
        targets: Targets<'a>,
        strategy: Strategy,
    ) -> Self {
        Self { routes, targets, strategy, table, returned: 0, non_owners: None, first: None, crosses_sites: false }
    }

    /// Creates the order for a key's owners, or for any node if the cluster view is not known yet.
    pub(crate) fn for_key(routes: &'a Routes, namespace: &'a Namespace, key: &[u8], strategy: Strategy) -> Self {
        let table = routes.table();
        let owners = |table: &RoutingTable| Targets::Owners(namespace, table.view.place(namespace, key).1);
        let targets = table.as_deref().map_or(Targets::Any, owners);
        // The first owner of every key is in the same site, which may be far away.
        let spans_sites =
            || table.as_ref().and_then(|table| table.view.ring_of(namespace)).is_some_and(Ring::spans_sites);
        let strategy = if strategy == Strategy::Sticky && spans_sites() { Strategy::Nearest } else { strategy };
        Self::with_table(routes, table, targets, strategy)
    }

    /// Puts a node, if one is given, before all others in the first round.
    pub(crate) fn starting_with(self, first: Option<Arc<Target>>) -> Self {
        Self { first, ..self }
    }

    /// Returns the cluster view of the current round.
    pub(crate) fn view(&self) -> Option<&ClusterView> {
        self.table.as_ref().map(|table| &*table.view)
    }

    /// Checks whether a node may still serve the request. That is unlikely once it has failed to respond to this client,
    /// unless it has responded recently. A silence of a few round trips is enough to make a busy node suspect.
    pub(crate) fn may_reach(&self, node: &NodeName) -> bool {
        let Some(table) = self.table.as_ref().filter(|_| !self.is_single()) else { return false };
        // A node that has never responded has the time 0.
        let recently = self.routes.now_us().saturating_sub(micros(REACHABLE_AFTER_RESPONSE)).max(1);
        let is_usable = |(index, target): (usize, &Arc<Target>)| {
            table.in_site[index]
                && target.label == node.as_str()
                && (target.state() < NodeState::Suspect || target.link.is_up() && target.responded_since(recently))
        };
        table.targets.iter().enumerate().any(is_usable)
    }

    /// Starts a new round.
    pub(crate) fn next_round(&mut self) {
        *self = Self { crosses_sites: self.crosses_sites, ..Self::new(self.routes, self.targets, self.strategy) };
    }

    /// Returns the nodes of a whole round.
    pub(crate) fn all(&self) -> impl Iterator<Item = Arc<Target>> {
        let mut order = Self::new(self.routes, self.targets, self.strategy);
        std::iter::from_fn(move || order.next())
    }

    /// Returns whether there is only one node to try.
    pub(crate) fn is_single(&self) -> bool {
        match (&self.targets, &self.table) {
            (Targets::One(_), _) => true,
            (Targets::Owners(..), Some(table)) => table.targets.len() == 1,
            _ => false,
        }
    }

    /// Returns the best node that has not been returned in this round.
    pub(crate) fn next(&mut self) -> Option<Arc<Target>> {
        if let Some(owner) = self.first.take().or_else(|| self.next_owner()) {
            return Some(owner);
        }
        match &mut self.non_owners {
            None => self.non_owners = Some(self.non_owners()),
            // A seed has failed. Connect to all others, so that a few more dead ones cannot hold up every attempt.
            Some(seeds) if self.table.is_none() => {
                seeds.iter().for_each(|seed| seed.link.start());
                seeds.sort_by_key(|seed| seed.link.is_up());
            }
            Some(_) => {}
        }
        self.non_owners.as_mut().and_then(Vec::pop)
    }

    /// Returns the round-trip time to the nearest owner that has not been tried in this round, or zero if no such owner
    /// is reachable. Starts connecting to the untried owners. Returns `None` if a handshake is in progress and no
    /// round-trip time is known yet. For a request that crosses sites, the result is at least `BETWEEN_SITES_RTT`.
    pub(crate) fn nearest_rtt(&self) -> Option<Duration> {
        let (Targets::Owners(namespace, partition), Some(table)) = (self.targets, &self.table) else {
            return Some(Duration::ZERO);
        };
        let owners = table.owners(namespace, partition).iter().enumerate();
        let remaining = owners.filter(|(index, _)| self.returned & (1 << index) == 0);
        let links = remaining.map(|(_, owner)| &table.targets[usize::from(*owner)].link);

        links.clone().for_each(Link::start);
        let is_connecting = links.clone().any(|link| matches!(link.state(), LinkState::Connecting));
        let rtt = links.filter_map(Link::rtt).min().or((!is_connecting).then_some(Duration::ZERO))?;
        Some(if self.crosses_sites { rtt.max(BETWEEN_SITES_RTT) } else { rtt })
    }

    fn next_owner(&mut self) -> Option<Arc<Target>> {
        let (Targets::Owners(namespace, partition), Some(table)) = (self.targets, &self.table) else { return None };
        let owners = table.owners(namespace, partition);
        let now_ms = self.routes.now_us() / 1_000;

        let mut candidates = [None; limits::REPLICAS_MAX];
        for (index, owner) in owners.iter().enumerate().filter(|(index, _)| self.returned & (1 << index) == 0) {
            candidates[index] = Some(candidate(table, usize::from(*owner), now_ms));
        }

        let candidates = &candidates[..owners.len()];
        let index = choose(candidates, self.strategy, self.routes.random())?;

        if candidates.iter().flatten().any(|other| other.state == NodeState::Connecting)
            && candidates[index].is_some_and(|chosen| chosen.state == NodeState::Ready)
        {
            // Connect to the other owners in the background, so that later requests have a choice.
            let links = owners.iter().map(|owner| &table.targets[usize::from(*owner)].link);
            links.filter(|link| matches!(link.state(), LinkState::Idle)).for_each(Link::start);
        }

        self.returned |= 1 << index;
        Some(table.targets[usize::from(owners[index])].clone())
    }

    /// Returns the eligible nodes other than the owners, best last.
    fn non_owners(&self) -> Vec<Arc<Target>> {
        let Some(table) = &self.table else { return self.routes.seeds().into_iter().rev().collect() };
        let owners = match self.targets {
            Targets::One(name) => return table.target_by_name(name).cloned().into_iter().collect(),
            Targets::Owners(namespace, partition) => table.owners(namespace, partition),
            Targets::Any => &[],
        };

        let now_ms = self.routes.now_us() / 1_000;
        let is_owner = |index: usize| owners.iter().any(|owner| usize::from(*owner) == index);
        let indices = (0..table.targets.len()).filter(|index| table.in_site[*index] && !is_owner(*index));
        let mut order: Vec<(NodeState, bool, u64, u64, usize)> = indices
            .map(|index| {
                let candidate = candidate(table, index, now_ms);
                (candidate.state, !candidate.in_zone, candidate.cost.ilog2().into(), self.routes.random(), index)
            })
            .collect();

        order.sort_unstable();
        if matches!(self.targets, Targets::Owners(..)) {
            order.truncate(limits::CLIENT_NON_OWNERS_MAX);
        }

        let mut others: Vec<Arc<Target>> = order.iter().map(|entry| table.targets[entry.4].clone()).collect();
        if matches!(self.targets, Targets::Any) {
            others.extend(self.routes.seeds());
        }
        others.reverse();
        others
    }
}

fn candidate(table: &RoutingTable, index: usize, now_ms: u64) -> Candidate {
    let target = &table.targets[index];
    let in_zone = table.in_zone[index];
    let rtt_us = target.rtt_us(now_ms);
    Candidate { state: target.state(), in_zone, rtt_us, cost: target.load.cost(now_ms) }
}
