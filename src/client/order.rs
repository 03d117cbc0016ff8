//! The order in which nodes are tried for a request: best first, and each once per round.

use std::sync::Arc;
use std::time::Duration;

use crate::client::choose::{Candidate, Pick, Standing, choose};
use crate::client::route::Routes;
use crate::client::table::Table;
use crate::client::target::Target;
use crate::common::limits;
use crate::model::types::{Namespace, NodeName, PartitionId};
use crate::net::link::{Link, LinkState};
use crate::placement::view::ClusterView;

/// The set of nodes that may serve a request.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Targets<'a> {
    /// The owners of a key, followed by a few other nodes that can forward the request or act as fallback nodes.
    Owners(&'a Namespace, PartitionId),
    /// Any node: members first, then seeds.
    Anyone,
    /// Only this member.
    One(&'a NodeName),
}

/// Yields the nodes to try. Each round uses the cluster view that is current when the round starts.
pub(crate) struct Order<'a> {
    routes: &'a Routes,
    targets: Targets<'a>,
    pick: Pick,
    table: Option<Arc<Table>>,
    /// Bitmask of the owners already returned, indexed by position in the preference list.
    given: u32,
    /// The nodes to try after the owners, in reverse order. Computed on first use.
    rest: Option<Vec<Arc<Target>>>,
}

impl<'a> Order<'a> {
    pub(crate) fn new(routes: &'a Routes, targets: Targets<'a>, pick: Pick) -> Self {
        Self { routes, targets, pick, table: routes.table(), given: 0, rest: None }
    }

    /// Creates the order for a key's owners, or for any node if the cluster view is not known yet.
    pub(crate) fn of_key(routes: &'a Routes, namespace: &'a Namespace, key: &[u8], pick: Pick) -> Self {
        let table = routes.table();
        let owners = |table: &Table| Targets::Owners(namespace, table.view.place(namespace, key).1);
        Self { routes, targets: table.as_deref().map_or(Targets::Anyone, owners), pick, table, given: 0, rest: None }
    }

    /// Returns the cluster view of the current round.
    pub(crate) fn view(&self) -> Option<&ClusterView> {
        self.table.as_ref().map(|table| &*table.view)
    }

    /// Starts a new round.
    pub(crate) fn again(&mut self) {
        *self = Self::new(self.routes, self.targets, self.pick);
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
        if let Some(owner) = self.owner() {
            return Some(owner);
        }
        if self.rest.is_none() {
            self.rest = Some(self.others());
        }
        self.rest.as_mut().and_then(Vec::pop)
    }

    /// Returns the round-trip time to the nearest remaining owner, or zero if there is none. Starts connecting to the
    /// remaining owners, and returns `None` if a handshake is in progress and no round-trip time is known yet.
    pub(crate) fn nearest_trip(&self) -> Option<Duration> {
        let (Targets::Owners(namespace, partition), Some(table)) = (self.targets, &self.table) else {
            return Some(Duration::ZERO);
        };
        let owners = table.owners(namespace, partition).iter().enumerate();
        let left = owners.filter(|(at, _)| self.given & (1 << at) == 0);
        let links = left.map(|(_, owner)| &table.targets[usize::from(*owner)].link);

        links.clone().for_each(Link::start);
        let is_connecting = links.clone().any(|link| matches!(link.state(), LinkState::Connecting));
        links.filter_map(Link::rtt).min().or((!is_connecting).then_some(Duration::ZERO))
    }

    fn owner(&mut self) -> Option<Arc<Target>> {
        let (Targets::Owners(namespace, partition), Some(table)) = (self.targets, &self.table) else { return None };
        let owners = table.owners(namespace, partition);
        let now_ms = self.routes.now_us() / 1_000;

        let mut candidates = [None; limits::REPLICAS_MAX];
        for (at, owner) in owners.iter().enumerate().filter(|(at, _)| self.given & (1 << at) == 0) {
            candidates[at] = Some(candidate(table, usize::from(*owner), now_ms));
        }

        let candidates = &candidates[..owners.len()];
        let at = choose(candidates, self.pick, self.routes.roll())?;

        if candidates.iter().flatten().any(|one| one.standing == Standing::Connecting)
            && candidates[at].is_some_and(|chosen| chosen.standing == Standing::Ready)
        {
            // Connect to the other owners in the background, so that later requests have a choice.
            let targets = owners.iter().map(|owner| &table.targets[usize::from(*owner)].link);
            targets.filter(|link| matches!(link.state(), LinkState::Idle)).for_each(Link::start);
        }

        self.given |= 1 << at;
        Some(table.targets[usize::from(owners[at])].clone())
    }

    /// Returns the eligible nodes other than the owners, best last.
    fn others(&self) -> Vec<Arc<Target>> {
        let Some(table) = &self.table else { return self.routes.seeds().into_iter().rev().collect() };
        let owners = match self.targets {
            Targets::One(name) => return table.named(name).cloned().into_iter().collect(),
            Targets::Owners(namespace, partition) => table.owners(namespace, partition),
            Targets::Anyone => &[],
        };

        let now_ms = self.routes.now_us() / 1_000;
        let places = (0..table.targets.len()).filter(|at| !owners.iter().any(|owner| usize::from(*owner) == *at));
        let mut order: Vec<(Standing, bool, u64, u64, usize)> = places
            .map(|at| {
                let candidate = candidate(table, at, now_ms);
                (candidate.standing, !candidate.near, candidate.cost.ilog2().into(), self.routes.roll(), at)
            })
            .collect();

        order.sort_unstable();
        if matches!(self.targets, Targets::Owners(..)) {
            order.truncate(limits::CLIENT_NON_OWNERS_MAX);
        }

        let mut others: Vec<Arc<Target>> = order.iter().map(|found| table.targets[found.4].clone()).collect();
        if matches!(self.targets, Targets::Anyone) {
            others.extend(self.routes.seeds());
        }
        others.reverse();
        others
    }
}

fn candidate(table: &Table, at: usize, now_ms: u64) -> Candidate {
    let target = &table.targets[at];
    let near = table.near[at];
    let trip_us = target.trip_us(now_ms);
    Candidate { standing: target.standing(), near, trip_us, cost: target.load.cost(now_ms) }
}
