//! Safety checks that find out whether a change would endanger data or availability, or might never complete.

use crate::model::types::{Consistency, Copies, Namespace, NamespacePolicy, NodeName};
use crate::placement::layout::{Change, Layout};
use crate::placement::plan::{NodePlan, Observations, Plan, ZonePlan};
use crate::placement::view::ClusterView;

/// The ratio of actual to ideal load above which a plan gets a note about imbalance.
const IMBALANCE_THRESHOLD: f64 = 1.05;

/// Fills in the plan's dangers and notes. `view` is the cluster view with the change applied. `current` is the layout
/// before the change. The members of `current` vote on the change.
pub(super) fn assess(
    plan: &mut Plan,
    view: &ClusterView,
    change: &Change,
    observations: &Observations,
    current: &Layout,
) {
    if *change == Change::Cancel {
        return;
    }
    let mut dangers = check_liveness(change, observations);
    dangers.extend(check_quorums(plan, view));
    dangers.extend(check_node_counts(plan, view));
    dangers.extend(check_members(plan, view, observations, current));
    if let Change::Copies { namespace, .. } = change {
        dangers.extend(check_new_factor(view, namespace));
    }
    plan.dangers = dangers;
    for ring in plan.rings.iter().filter(|ring| ring.max_over_mean.1 > IMBALANCE_THRESHOLD) {
        let n = ring.copies.next;
        let ratio = ring.max_over_mean.1;
        plan.notes.push(format!("with {n} copies, one node owns {ratio:.2} times its ideal share"));
    }
    let owners = plan.nodes.iter().filter(|node| node.weight.1.is_some_and(|weight| weight > 0)).count();
    let partitions = view.partitions();
    if owners > partitions.suits_nodes() {
        let count = partitions.count();
        let recommended_nodes = partitions.suits_nodes();
        let message = format!(
            "{count} partitions are recommended for up to {recommended_nodes} nodes; more partitions (`cluster split`) would \
             move less data"
        );
        plan.notes.push(message);
    }
    if matches!(change, Change::Split { .. }) {
        let message =
            "before any data is copied, each node scans its store once to build the hash trees of the new partitions";
        plan.notes.push(message.to_owned());
    }
    if plan.next.next.as_ref().is_some_and(|next| next.since < plan.next.version) {
        plan.notes.push(
            "a change is already in progress; this change is merged with it, and copying restarts with the \
             remaining data"
                .to_owned(),
        );
    }
}

/// Checks that the nodes named by the change are in the expected state. For example, a joining node must be up, and a
/// node that is being removed must be down.
fn check_liveness(change: &Change, observations: &Observations) -> Vec<String> {
    let is_alive = |name: &NodeName| observations.alive.contains(name);
    let message = match change {
        Change::Remove { name } if is_alive(name) => {
            format!(
                "{name} is alive: use `leave` to hand over its data; `remove` is for a node that is permanently lost"
            )
        }
        Change::Replace { old, .. } if is_alive(old) => {
            format!(
                "{old} is alive, and `replace` is for a node that is permanently lost; join the new node, then let \
                 {old} leave"
            )
        }
        Change::Replace { new, .. } if !is_alive(new) => format!("{new} is down; start it first"),
        Change::Join { name, .. } if !is_alive(name) => format!("{name} is down; start it first"),
        Change::Leave { name } if !is_alive(name) => {
            format!("{name} is down and cannot hand over its data; if it is permanently lost, use `remove`")
        }
        _ => return Vec::new(),
    };
    vec![message]
}

/// Checks that every partition has enough live owners for its quorums during the change.
fn check_quorums(plan: &Plan, view: &ClusterView) -> Vec<String> {
    let shortfalls = view.namespaces().filter_map(|(name, policy)| {
        let copies = view.copies(name)?;
        let ring = plan.rings.iter().find(|ring| ring.copies == copies)?;
        let sides = [(copies.now, ring.min_live.0), (copies.next, ring.min_live.1)];
        let needs = sides.map(|(n, live)| (quorum_sizes(policy, n), live));
        let (r, w, live) = needs.into_iter().find_map(|((r, w), live)| (live < r.max(w)).then_some((r, w, live)))?;
        Some(format!(
            "namespace {name} needs R={r} and W={w}, but during the change some partition would have only {live} live \
         owners"
        ))
    });
    shortfalls.collect()
}

/// Returns the read and write quorum sizes for `n` replicas.
fn quorum_sizes(policy: &NamespacePolicy, n: u8) -> (usize, usize) {
    let level = |consistency: Consistency| usize::from(consistency.within(n).needed(n).unwrap_or(n));
    (level(policy.r), level(policy.w))
}

/// Checks whether a new replica count reduces durability, fault tolerance or quorum overlap.
fn check_new_factor(view: &ClusterView, namespace: &Namespace) -> Vec<String> {
    let (Some(policy), Some(copies)) = (view.policy(namespace), view.copies(namespace)) else { return Vec::new() };
    let quorums_for = |n: u8| {
        let (r, w) = quorum_sizes(policy, n);
        (r, w, usize::from(n) - r.max(w), r + w > usize::from(n))
    };
    let (_, _, spare_now, overlap_now) = quorums_for(copies.now);
    let (r, w, spare, overlap) = quorums_for(copies.next);
    let n = copies.next;
    let mut dangers = Vec::new();
    if n == 1 && copies.now > 1 {
        dangers
            .push(format!("each key of namespace {namespace} would be on one node, so losing a node would lose data"));
    } else if spare == 0 && spare_now > 0 {
        dangers.push(format!(
            "with R={r} and W={w} of {n} copies, namespace {namespace} needs all owners of a key and cannot \
             tolerate a node being down"
        ));
    }
    if overlap_now && !overlap {
        dangers.push(format!(
            "R={r} and W={w} of {n} copies do not overlap, so reads in namespace {namespace} could miss \
             acknowledged writes"
        ));
    }
    dangers
}

/// Checks whether the change leaves too few nodes or zones for the replica count.
fn check_node_counts(plan: &Plan, view: &ClusterView) -> Vec<String> {
    let max_factor = |of: fn(Copies) -> u8| view.all_copies().map(of).max().map_or(1, usize::from);
    let factor_before = max_factor(|copies| copies.now);
    let factor_after = max_factor(|copies| copies.next);
    let owners = |after: bool| {
        let weight = |node: &NodePlan| if after { node.weight.1 } else { node.weight.0 };
        plan.nodes.iter().filter(|node| weight(node).is_some_and(|weight| weight > 0)).count()
    };
    let mut dangers = Vec::new();
    let (before, after) = (owners(false), owners(true));
    if after < factor_after && (after < before || factor_after > factor_before) {
        dangers.push(format!("there would be {after} nodes for {factor_after} copies of each key"));
    }
    let zones = |of: fn(&ZonePlan) -> usize| plan.zones.iter().filter(|zone| of(zone) > 0).count();
    let (before, after) = (zones(|zone| zone.nodes.0), zones(|zone| zone.nodes.1));
    if after < before && after < factor_after {
        let lost: Vec<&str> =
            plan.zones.iter().filter(|zone| zone.nodes.1 == 0).map(|zone| zone.name.as_str()).collect();
        dangers.push(format!(
            "no node would be left in zone {}: {factor_after} copies of each key would be in {after} zones instead of {}",
            lost.join(", "),
            before.min(factor_after)
        ));
    }
    dangers
}

/// Checks for members that are down and would prevent the change from completing.
fn check_members(plan: &Plan, view: &ClusterView, observations: &Observations, current: &Layout) -> Vec<String> {
    let layout = view.layout();
    let mut dangers = Vec::new();
    let voters: Vec<&NodeName> = current.voters().collect();
    let up = voters.iter().filter(|name| observations.alive.contains(**name)).count();
    if up * 2 <= voters.len() {
        dangers.push(format!(
            "only {up} of {} members are alive, but a change needs a majority; if the others are permanently lost, see \
         `cluster remove --without-majority`",
            voters.len()
        ));
    }
    for node in plan.nodes.iter().filter(|node| !node.alive && node.gains > 0 && !layout.is_dead(&node.name)) {
        let name = &node.name;
        // `check_liveness` already reports a joining node that is down.
        if layout.current.has(name) {
            dangers.push(format!(
                "{name} is down and would gain {} partitions, so the change would wait for it",
                node.gains
            ));
        }
    }
    dangers
}
