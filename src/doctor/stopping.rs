//! Decides whether nodes can be stopped without making any key unavailable, and whether they would start again.

use std::collections::BTreeSet;

use dynamomini_model::hash::ClusterHash;
use dynamomini_model::storage_health::StorageHealth;
use dynamomini_model::types::{Namespace, NodeId, NodeName, PartitionId};
use dynamomini_placement::view::ClusterView;
use dynamomini_wire::gossip::MemberState;

use crate::availability::Levels;
use crate::format::{list, names, verb};
use crate::{QueryResult, responders};

/// The answer to the question whether nodes are safe to stop.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StopVerdict {
    /// All their keys keep a majority and the levels of their namespaces.
    Safe,
    /// Other members must recover first, or the files of the nodes must be corrected, for these reasons.
    NotYet(Vec<String>),
    /// Even a healthy cluster needs the nodes, for these reasons.
    Never(Vec<String>),
}

impl StopVerdict {
    /// Returns the reasons why the nodes are not safe to stop.
    pub fn reasons(&self) -> &[String] {
        match self {
            Self::Safe => &[],
            Self::NotYet(reasons) | Self::Never(reasons) => reasons,
        }
    }
}

/// Checks whether the `stopped` nodes can be stopped together. `queries` must hold exactly one entry per member.
///
/// A namespace that needs them even in a healthy cluster does not hide the state of the others: the verdict is
/// [`StopVerdict::Never`] only once there is nothing left to wait for.
pub fn check_stop(view: &ClusterView, queries: &[QueryResult], stopped: &[NodeName]) -> StopVerdict {
    let mut start_problems = Vec::new();
    for (query, report) in responders(queries).filter(|(query, _)| stopped.contains(&query.node)) {
        let describe = |problem| format!("{} would not start again: {problem}", query.node);
        start_problems.extend(report.details.start_problems.iter().map(describe));
    }
    if !start_problems.is_empty() {
        return StopVerdict::NotYet(start_problems);
    }

    let stopped_ids: BTreeSet<NodeId> = stopped.iter().map(ClusterHash::node_id).collect();
    let mut unavailable = stopped_ids.clone();
    let mut problems = Vec::new();
    for query in queries.iter().filter(|query| !stopped.contains(&query.node)) {
        if let Some(problem) = problem_of(query, queries, stopped) {
            unavailable.insert(ClusterHash::node_id(&query.node));
            problems.push(format!("{} {problem}", query.node));
        }
    }

    let mut dependent = Vec::new();
    let mut endangered = Vec::new();
    for (namespace, _) in view.namespaces() {
        if !is_served(view, namespace, &stopped_ids, &stopped_ids) {
            dependent.push(namespace.to_string());
        } else if !is_served(view, namespace, &stopped_ids, &unavailable) {
            endangered.push(namespace.to_string());
        }
    }

    let describe =
        |namespaces: Vec<String>| format!("{} {}", verb(namespaces.len(), "namespace", "namespaces"), list(namespaces));
    let stopped = names(stopped);
    if !endangered.is_empty() {
        problems.insert(0, format!("without {stopped}, some keys of {} would have no quorum", describe(endangered)));
        StopVerdict::NotYet(problems)
    } else if !dependent.is_empty() {
        let cause = "even if all other members work, because of the replica count or the levels";
        StopVerdict::Never(vec![format!("without {stopped}, requests in {} fail {cause}", describe(dependent))])
    } else {
        StopVerdict::Safe
    }
}

/// Describes why the other members cannot rely on a member.
fn problem_of(query: &QueryResult, queries: &[QueryResult], stopped: &[NodeName]) -> Option<String> {
    let Ok(report) = &query.report else { return Some("does not respond".to_owned()) };
    if let Some(reason) = report.not_ready.first() {
        return Some(format!("is not ready: {}", reason.text));
    }
    if !matches!(report.storage.health, StorageHealth::Ok | StorageHealth::Slow) {
        return Some(format!("has the storage health {}", report.storage.health.as_str()));
    }

    // After a restart, a node can be ready before all members have reconnected to it.
    for (observer, observations) in responders(queries).filter(|(observer, _)| !stopped.contains(&observer.node)) {
        let peer = observations.peers.iter().find(|peer| peer.name == query.node);
        let is_lost = peer.is_some_and(|peer| peer.state != MemberState::Alive || peer.connect_failure.is_some());
        if is_lost && observations.not_ready.is_empty() {
            return Some(format!("is not connected to {}", observer.node));
        }
    }
    None
}

/// Checks whether the partitions that the `stopped` nodes own in a namespace are served without the `unavailable` nodes.
fn is_served(
    view: &ClusterView,
    namespace: &Namespace,
    stopped: &BTreeSet<NodeId>,
    unavailable: &BTreeSet<NodeId>,
) -> bool {
    let Some(copies) = view.copies(namespace) else { return true };
    let is_up = |node: &NodeId| !unavailable.contains(node);
    let is_affected = |owners: &[NodeId]| owners.iter().any(|owner| stopped.contains(owner));

    // During an ownership change, a write needs a majority of the old and of the new owners.
    for ring in view.ring(copies).into_iter().chain(view.other_ring(copies)) {
        let lacks_majority = |partition: PartitionId| {
            let owners = ring.preference_list(partition);
            is_affected(owners)
                && owners.iter().filter(|owner| is_up(owner)).count() <= usize::from(ring.replicas() / 2)
        };
        if ring.partitions().iter().any(lacks_majority) {
            return false;
        }
    }

    let running = view.members().iter().filter(|(node, _)| is_up(node));
    let sites: BTreeSet<_> = running.map(|(_, member)| member.zone.site()).collect();
    sites.iter().filter_map(|site| Levels::of(view, namespace, Some(site))).all(|levels| {
        let ring = levels.ring;
        ring.partitions()
            .iter()
            .all(|partition| !is_affected(ring.preference_list(partition)) || levels.are_met(partition, is_up))
    })
}
