//! Judges the outcome and the latency of every small request against the timeline.
//!
//! A request must succeed promptly if its node and a quorum of its key's owners are healthy and reach each other. Once
//! the cluster has noticed the faults, its node needs no working disk, and an `update` needs only W such nodes, owners or
//! not. A request that cannot succeed must fail before its deadline, once its node has had time to notice.

use std::collections::BTreeSet;
use std::time::Duration;

use dynamomini::types::{Consistency, Namespace};
use dynamomini_placement::view::ClusterView;

use crate::cluster;
use crate::linearizability::checker::{Operation, Outcome};
use crate::linearizability::history::{History, key_name};
use crate::linearizability::workload::DISCARDED;
use crate::listeners::COMMAND_TIMEOUT;
use crate::swarm::change::OwnershipChange;
use crate::swarm::faults::{CLIENT_HOSTS, Fault, Layer};
use crate::swarm::journal::Entry;
use crate::swarm::plan::{Feature, Plan, namespace};
use crate::swarm::summary::{Situation, encountered};
use crate::swarm::timeline::{Impairment, Scope, Timeline, Window, component, has_healthy_group, is_quorum, numbers};
use crate::swarm::violation::{Symptom, Violation};

/// The latency from which a request counts as having waited for its deadline.
const STALL: Duration = Duration::from_millis(COMMAND_TIMEOUT.as_secs() * 900);
/// The latency from which a request in an atomic namespace counts as stalled on a fast network.
const ATOMIC_STALL_MIN: Duration = Duration::from_secs(1);
/// The round trips after which such a request counts as stalled on a slower network. Probes and votes take up to ten, and
/// the rest is for the first batches of the new sequencer.
const ATOMIC_STALL_ROUND_TRIPS: u32 = 40;
/// The time in which a request can detect one fault, which is the replica timeout. [`STALL`] leaves time for two faults.
const DETECTION_TIME: Duration = Duration::from_millis(500);

/// The result of checking the requests of a run.
#[derive(Default)]
pub(super) struct Judgement {
    pub(super) violations: Vec<Violation>,
    /// The number of requests that were required to succeed.
    pub(super) judged: usize,
}

/// Returns the requests for the contended keys.
pub(super) fn entries(history: &History) -> Vec<Entry> {
    let operations: Vec<(usize, &Operation)> =
        history.keys().enumerate().flat_map(|(key, all)| all.iter().map(move |operation| (key, operation))).collect();
    let mut entries = Vec::new();
    for (key, operation) in &operations {
        let is_concurrent =
            |other: &Operation| other.invoked < operation.completed && operation.invoked < other.completed;
        // A request also depends on the other keys of its command and of its pipeline.
        let is_companion = |other: &Operation| other.client == operation.client && is_concurrent(other);
        let mut keys: Vec<String> =
            operations.iter().filter(|(_, other)| is_companion(other)).map(|(key, _)| key_name(*key)).collect();
        keys.dedup();

        let node = operation.client.split_once("@n").map(|(_, node)| node.parse().unwrap());
        let error = match &operation.outcome {
            Outcome::Reply(_) | Outcome::Applied => None,
            Outcome::NotApplied(error) if error.starts_with(DISCARDED) => None,
            Outcome::NotApplied(error) | Outcome::Indeterminate(error) => Some(error.clone()),
        };
        entries.push(Entry {
            namespace: Namespace::default(),
            keys,
            node,
            client_host: operation.client.starts_with("native").then(|| CLIENT_HOSTS[usize::from(node.is_some())]),
            is_mergeable: false,
            invoked: operation.invoked.elapsed,
            completed: operation.completed.elapsed,
            blocking_time: Duration::ZERO,
            error,
            description: format!("{}: {operation}", key_name(*key)),
        });
    }
    entries
}

pub(super) fn check(plan: &Plan, timeline: &Timeline, entries: &[Entry]) -> Judgement {
    let mut judgement = Judgement::default();
    for entry in entries {
        let request = Request::new(plan, timeline, entry);
        let symptom = if request.has_healthy_quorum(&request.impairments, None) {
            judgement.judged += 1;
            request.has_failed().then_some(Symptom::RequestFails)
        } else if request.has_quorum_despite_hung_disk() {
            judgement.judged += 1;
            encountered(Situation::RequestAtHungNode);
            request.has_failed().then_some(Symptom::RequestFails)
        } else if request.has_sloppy_quorum() {
            judgement.judged += 1;
            encountered(Situation::UpdateWithoutMajority);
            request.has_failed().then_some(Symptom::RequestFails)
        } else {
            request.judge_without_quorum()
        };
        judgement.violations.extend(symptom.map(|symptom| request.violation(symptom)));
    }
    judgement
}

/// A request, with the state of the cluster while it ran.
struct Request<'a> {
    plan: &'a Plan,
    entry: &'a Entry,
    window: Window,
    /// R and W of the namespace.
    level: Consistency,
    is_atomic: bool,
    /// The owners of each key, in each layout that was in use.
    owner_sets: Vec<Vec<usize>>,
    /// The nodes that were members in all of those layouts.
    members: Vec<usize>,
    is_layout_changing: bool,
    impairments: Vec<&'a Impairment>,
}

impl<'a> Request<'a> {
    fn new(plan: &'a Plan, timeline: &'a Timeline, entry: &'a Entry) -> Self {
        let window = Window::new(entry.invoked, entry.completed);
        let views = timeline.views(window);
        let mut members = numbers(views[0], views[0].members().keys());
        let mut level = Consistency::Quorum;
        let mut needs_all = false;
        let mut owner_sets = Vec::new();
        for view in &views {
            members.retain(|member| view.layout().current.has(&cluster::node(*member)));
            let (Some(copies), Some(policy)) = (view.copies(&entry.namespace), view.policy(&entry.namespace)) else {
                // The timeline lacks the owners of a namespace that was created during the run, so any node may be one.
                owner_sets.push(numbers(view, view.members().keys()));
                needs_all = true;
                continue;
            };
            level = policy.w;
            for key in &entry.keys {
                let (_, partition) = view.place(&entry.namespace, key.as_bytes());
                let sets =
                    [view.ring(copies).unwrap().preference_list(partition), view.other_owners(copies, partition)];
                owner_sets.extend(sets.into_iter().filter(|set| !set.is_empty()).map(|set| numbers(view, set)));
            }
        }
        // A join can begin and be cancelled between two samples. The joining node was then an owner of unknown keys.
        let hides_change = |pair: &[&ClusterView]| {
            pair[0].version() + 1 < pair[1].version() && pair.iter().all(|view| view.layout().next.is_none())
        };
        if OwnershipChange::of(plan) == Some(OwnershipChange::CancelJoin) && views.windows(2).any(hides_change) {
            let replace = |owners: &Vec<usize>, index| {
                let mut owners = owners.clone();
                owners[index] = plan.nodes() + 1;
                owners
            };
            let possible =
                owner_sets.iter().flat_map(|owners| (0..owners.len()).map(move |index| replace(owners, index)));
            owner_sets.extend(possible.collect::<Vec<_>>());
        }
        owner_sets.sort();
        owner_sets.dedup();

        let is_layout_changing = views.len() > 1 || views[0].layout().next.is_some();
        // Commands wait during the last step of a conversion, in which every member takes part.
        let is_converting =
            plan.converted_namespace().is_some_and(|name| entry.namespace == namespace(name)) && is_layout_changing;
        if is_converting {
            owner_sets.push(members.clone());
        }
        if needs_all || is_converting {
            level = Consistency::All;
        }
        let impairments = timeline.excuses(entry.invoked, entry.completed);
        let is_atomic = views.iter().any(|view| view.is_atomic(&entry.namespace));
        Self { plan, entry, window, level, is_atomic, owner_sets, members, is_layout_changing, impairments }
    }

    fn violation(&self, symptom: Symptom) -> Violation {
        let Entry { namespace, description, node, invoked, error, .. } = self.entry;
        let kind = if self.is_atomic { "atomic namespace" } else { "namespace" };
        let faults: String = self.impairments.iter().map(|one| format!("\n  {one:?}")).collect();
        symptom.with(format!(
            "in the {kind} {namespace}: {description}\n  sent to node {node:?} at {invoked:?}, took {:?}: {}\n  \
             owners: {:?}{faults}",
            self.latency(),
            error.as_deref().unwrap_or("succeeded"),
            self.owner_sets
        ))
    }

    fn latency(&self) -> Duration {
        (self.entry.completed - self.entry.invoked).saturating_sub(self.entry.blocking_time)
    }

    fn has_failed(&self) -> bool {
        // Each fault that begins during a request can hit the node to which the request has just moved.
        let period = self.entry.invoked..self.entry.completed;
        let begun = self.impairments.iter().filter(|one| period.contains(&one.start)).count();
        let allowance = DETECTION_TIME * u32::try_from(begun.saturating_sub(2)).unwrap();
        let mut limit = STALL + allowance;
        // A sequencer waits for its disk for a while before it resigns. `CLIENT LIST` needs no sequencer, but all nodes.
        let has_slow_disk = self.impairments.iter().any(|one| matches!(one.fault, Fault::SlowDisk | Fault::HungDisk));
        if self.is_atomic && !has_slow_disk && !self.entry.description.ends_with("CLIENT LIST") {
            let allowance = DETECTION_TIME * u32::try_from(begun.saturating_sub(1)).unwrap();
            limit = limit.min(ATOMIC_STALL_MIN.max(ATOMIC_STALL_ROUND_TRIPS * self.plan.round_trip()) + allowance);
        }
        self.entry.error.is_some() || self.latency() >= limit
    }

    fn is_quorum(&self, owners: &[usize], votes: &[usize]) -> bool {
        // At every level, a command that depends on its key's value also needs a majority of all owners.
        let origin = self.entry.node.unwrap_or(1);
        [self.level, Consistency::Quorum].into_iter().all(|level| is_quorum(self.plan, level, origin, owners, votes))
    }

    /// Checks whether the request's node reaches a quorum that does not include the node `without`.
    fn has_healthy_quorum(&self, impairments: &[&Impairment], without: Option<usize>) -> bool {
        let origins: Vec<usize> = self.entry.node.into_iter().chain(self.entry.client_host).collect();
        let has_quorum = |owners: &Vec<usize>| {
            let voters: Vec<usize> = owners.iter().copied().filter(|owner| Some(*owner) != without).collect();
            has_healthy_group(impairments, &origins, &voters, |group| self.is_quorum(owners, group))
        };
        self.entry.node.is_none_or(|node| self.members.contains(&node)) && self.owner_sets.iter().all(has_quorum)
    }

    /// Checks whether the disk of the request's node has long been hung, and the other owners have a healthy quorum.
    fn has_quorum_despite_hung_disk(&self) -> bool {
        let is_own_disk = |one: &&Impairment| {
            one.fault == Fault::HungDisk && Some(one.node) == self.entry.node && one.spans(self.window)
        };
        let (hung, others): (Vec<&Impairment>, Vec<&Impairment>) =
            self.impairments.iter().copied().partition(is_own_disk);
        !hung.is_empty() && self.has_healthy_quorum(&others, self.entry.node)
    }

    /// Checks whether the request is an `update` whose node reaches another member, while all other nodes are either healthy
    /// or have been unreachable for so long that the cluster knows it.
    fn has_sloppy_quorum(&self) -> bool {
        let Some(node) = self.entry.node.filter(|node| self.entry.is_mergeable && self.members.contains(node)) else {
            return false;
        };
        // Fallback nodes stand in only for the owners in their own site.
        if self.plan.has(Feature::StrictQuorums) || self.plan.has(Feature::Sites) || self.is_layout_changing {
            return false;
        }
        let is_known =
            |one: &&Impairment| one.fault.is_total() && one.scope != Scope::Recovery && one.spans(self.window);
        let is_reachable = |other: &usize| self.impairments.iter().all(|one| !one.affects(&[node, *other]));
        self.impairments.iter().all(is_known) && self.members.iter().any(|other| *other != node && is_reachable(other))
    }

    fn judge_without_quorum(&self) -> Option<Symptom> {
        if !self.has_failed() {
            return None;
        }

        // These nodes have an intact disk, but catch up as a precaution.
        let is_restart = |one: &Impairment| {
            // The precaution after a power cut needs one other owner of each partition.
            let is_absent = |other: &&&Impairment| {
                let is_down = other.fault.layer() == Layer::Process && other.scope != Scope::Recovery;
                let offers_no_records =
                    matches!(other.fault, Fault::LoseDisk | Fault::HungDisk) || other.is_out_of_date;
                other.node != one.node && (is_down || offers_no_records)
            };
            let absent: BTreeSet<usize> = self.impairments.iter().filter(is_absent).map(|other| other.node).collect();
            let is_synced = one.fault == Fault::PowerCut && !self.plan.has(Feature::WeakDurability) && absent.len() < 2;
            one.scope == Scope::Recovery && (is_synced || matches!(one.fault, Fault::FullDisk | Fault::SmallDisk))
        };
        let without_restarts: Vec<&Impairment> =
            self.impairments.iter().copied().filter(|one| !is_restart(one)).collect();
        if self.has_healthy_quorum(&without_restarts, None) {
            return Some(Symptom::RequestFails);
        }

        // Only a running node can reject a request. A native client stops retrying only if gossip reports the owners as
        // down, and an `update` is never rejected for that.
        let node = self.entry.node.filter(|_| !self.entry.is_mergeable && self.latency() >= STALL)?;
        let is_gossiped = |one: &&Impairment| {
            matches!(one.fault, Fault::Isolate | Fault::Partition | Fault::Stop | Fault::Kill) && one.spans(self.window)
        };
        if self.entry.client_host.is_some() && !self.impairments.iter().all(is_gossiped) {
            return None;
        }
        let lasting: Vec<&Impairment> = self.impairments.iter().copied().filter(|one| one.spans(self.window)).collect();
        let is_suspended = |one: &&Impairment| one.node == node && one.fault.layer() == Layer::Process;
        if self.impairments.iter().any(is_suspended) || self.is_layout_changing {
            return None;
        }

        let lacks_quorum = |votes: &[usize]| self.owner_sets.iter().all(|owners| !self.is_quorum(owners, votes));
        if lacks_quorum(&component(&lasting, node, &self.members)) {
            return Some(Symptom::UnreachableQuorumIsAwaited);
        }
        let is_full = |member: &usize| {
            lasting.iter().any(|one| one.node == *member && matches!(one.fault, Fault::FullDisk | Fault::LowMemory))
        };
        let with_space: Vec<usize> = self.members.iter().copied().filter(|member| !is_full(member)).collect();
        lacks_quorum(&with_space).then_some(Symptom::FullQuorumIsAwaited)
    }
}
