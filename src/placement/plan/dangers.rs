//! Safety checks that find out whether a change would endanger data or availability, or might never complete.

use std::collections::{BTreeMap, BTreeSet};

use dynamomini_common::escape::join;
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::types::{Consistency, Copies, Namespace, NamespacePolicy, NodeId, NodeName, Site};

use crate::layout::{Change, Layout};
use crate::limits;
use crate::plan::{NodePlan, Observations, Plan, ZonePlan};
use crate::quorum::Quorum;
use crate::ring::Ring;
use crate::view::ClusterView;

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
    dangers.extend(check_quorums(view, observations));
    dangers.extend(check_sources(view, observations));
    dangers.extend(check_node_counts(plan, view));
    dangers.extend(check_members(plan, view, observations, current));
    if let Change::Copies { namespace, .. } = change {
        let (namespace, site) = namespace.split_site();
        dangers.extend(check_new_factor(view, &namespace));
        let unknown =
            site.filter(|site| !site.is_anchor() && !view.layout().last_placement().sites().contains_key(site));
        plan.notes
            .extend(unknown.map(|site| format!("site {site} has no members; the count applies once a node joins it")));
    }
    if !matches!(change, Change::Copies { .. })
        && [current.last_placement(), view.layout().last_placement()]
            .iter()
            .any(|placement| placement.sites().len() > 1)
    {
        // With several sites, a node that joins or leaves can change the total number of copies.
        dangers.extend(view.namespaces().flat_map(|(namespace, _)| check_new_factor(view, namespace)));
    }
    plan.dangers = dangers;
    let describe = |node: &NodePlan| {
        format!(
            "{} is down; the {} partitions that it gains have one copy fewer until it returns",
            node.name, node.gains
        )
    };
    let absent: Vec<String> = absent_gainers(plan, view).map(describe).collect();
    plan.notes.extend(absent);
    plan.notes.extend(describe_fixed_capacity(view, current));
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

/// Names the atomic namespaces if the change adds owners, because each of them must still fit on one node.
fn describe_fixed_capacity(view: &ClusterView, current: &Layout) -> Option<String> {
    let next = view.layout().last_placement();
    let owners = |sites: BTreeMap<Site, usize>| sites.into_values().sum::<usize>();
    if owners(next.sites()) <= owners(current.last_placement().sites()) {
        return None;
    }
    let atomic: Vec<Namespace> = next.anchors().map(|(namespace, _)| namespace).collect();
    (!atomic.is_empty()).then(|| {
        format!(
            "an atomic namespace is stored whole on each of its owners, so these gain no capacity: {}",
            join(&atomic)
        )
    })
}

/// Checks that the nodes named by the change are in the expected state. For example, a joining node must be up, and a
/// node that is being removed must be down.
fn check_liveness(change: &Change, observations: &Observations) -> Vec<String> {
    let is_alive = |name: &NodeName| observations.alive.contains(name);
    let message = match change {
        Change::Remove { name } if is_alive(name) => {
            format!("{name} is up: use `leave` to hand over its data; `remove` is for a node that is permanently lost")
        }
        Change::Replace { old, .. } if is_alive(old) => {
            format!(
                "{old} is up, and `replace` is for a node that is permanently lost; join the new node, then let \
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
fn check_quorums(view: &ClusterView, observations: &Observations) -> Vec<String> {
    let is_live = |node: &NodeId| {
        let name = view.name_of(*node);
        observations.alive.contains(&name) && !view.layout().is_dead(&name)
    };
    let live: BTreeSet<NodeId> = view.members().keys().copied().filter(is_live).collect();

    let shortfall = |name: &Namespace, policy: &NamespacePolicy, ring: &Ring| {
        let mut quorums = [policy.r, policy.w].into_iter().flat_map(|level| Quorum::in_every_site(ring, level));
        let (quorum, live) = quorums.find_map(|quorum| {
            let lists = ring.partitions().iter().map(|partition| ring.preference_list(partition));
            let count_live = |owners| quorum.eligible(owners).iter().filter(|owner| live.contains(owner)).count();
            let is_short = |owners: &&[NodeId]| {
                owners.len() < usize::from(quorum.size()) || !quorum.is_met(owners, |owner| live.contains(owner))
            };
            Some((quorum, lists.filter(is_short).map(count_live).min()?))
        })?;
        let show = |level: Consistency| match level.within(ring.replicas()).needed(ring.replicas()) {
            Ok(count) if !level.is_per_site() => count.to_string(),
            _ => level.to_string(),
        };
        let (r, w, scope) = (show(policy.r), show(policy.w), if quorum.is_local() { " in one site" } else { "" });
        Some(format!(
            "namespace {name} needs R={r} and W={w}, but during the change some partition would have only {live} live \
             owners{scope}"
        ))
    };
    let shortfalls = view.namespaces().filter_map(|(name, policy)| {
        let copies = view.copies(name)?;
        [view.ring(copies), view.other_ring(copies)]
            .into_iter()
            .flatten()
            .find_map(|ring| shortfall(name, policy, ring))
    });
    shortfalls.collect()
}

/// Checks that no partition moves whose current owners lack a quorum because one is down and another is catching up.
/// A copy needs either all current owners or enough intact ones.
fn check_sources(view: &ClusterView, observations: &Observations) -> Option<String> {
    let is_catching_up = |node: &NodeId| {
        let name = view.name_of(*node);
        observations.capacities.iter().any(|capacity| capacity.is_catching_up && capacity.node == name)
    };
    let is_alive = |node: &NodeId| observations.alive.contains(&view.name_of(*node));
    let is_down = |node: &NodeId| !is_alive(node) && !view.layout().is_dead(&view.name_of(*node));
    let is_intact = |node: &NodeId| is_alive(node) && !is_catching_up(node);

    for copies in view.all_copies() {
        let (Some(current), Some(next)) = (view.ring(copies), view.other_ring(copies)) else { continue };
        for partition in current.partitions().iter() {
            let owners = current.preference_list(partition);
            if next.preference_list(partition).iter().any(|owner| !owners.contains(owner))
                && let Some(down) = owners.iter().copied().find(is_down)
                && let Some(behind) = owners.iter().copied().find(is_catching_up)
                && !view.has_all_quorums(copies, current, partition, &is_intact)
            {
                let down = view.name_of(down);
                return Some(format!(
                    "{} is catching up and {down} is down, so some partitions have too few owners to be copied, and the \
                     change would wait; start {down}, or remove it if it is permanently lost",
                    view.name_of(behind)
                ));
            }
        }
    }
    None
}

/// Returns the read and write quorum sizes for `n` replicas.
fn quorum_sizes(policy: &NamespacePolicy, n: u8) -> (usize, usize) {
    let level = |consistency: Consistency| usize::from(consistency.within(n).needed(n).unwrap_or(n));
    (level(policy.r), level(policy.w))
}

/// Checks whether a new replica count reduces durability, fault tolerance or quorum overlap.
fn check_new_factor(view: &ClusterView, namespace: &Namespace) -> Vec<String> {
    let (Some(policy), Some(copies)) = (view.policy(namespace), view.copies(namespace)) else { return Vec::new() };
    let (Some(current), Some(next)) = (view.ring(copies), view.other_ring(copies)) else { return Vec::new() };
    let copies = Copies { now: current.replicas(), next: next.replicas() };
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
    if view.layout().current.sites().len() > 1 {
        return check_site_sizes(view);
    }

    let max_factor = |ring_of: &dyn Fn(Copies) -> Option<u8>| view.all_copies().filter_map(ring_of).max().unwrap_or(1);
    let factor_before = max_factor(&|copies| view.ring(copies).map(Ring::target_replicas));
    let factor_after = max_factor(&|copies| view.other_ring(copies).or(view.ring(copies)).map(Ring::target_replicas));
    let exceeds_default = factor_after > factor_before.max(limits::REPLICAS_DEFAULT);
    let factor_after = usize::from(factor_after);
    let owners = |after: bool| {
        let weight = |node: &NodePlan| if after { node.weight.1 } else { node.weight.0 };
        plan.nodes.iter().filter(|node| weight(node).is_some_and(|weight| weight > 0)).count()
    };
    let mut dangers = Vec::new();
    let (before, after) = (owners(false), owners(true));
    if after < factor_after && (after < before || exceeds_default) {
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

/// Checks whether the change leaves a site with too few nodes for its replica counts.
fn check_site_sizes(view: &ClusterView) -> Vec<String> {
    let (current, next) = (&view.layout().current, view.layout().last_placement());
    let sizes = next.sites();
    let mut dangers = Vec::new();
    for (site, before) in current.sites() {
        let after = sizes.get(&site).copied().unwrap_or(0);
        for (name, policy) in &view.info().namespaces {
            let [now, wanted] = [current, next].map(|placement| placement.site_copies(name, policy.n).of(&site));
            if after < usize::from(wanted) && (after < before || wanted > now.max(limits::REPLICAS_DEFAULT)) {
                dangers.push(format!(
                    "site {site} would have {after} nodes for {wanted} copies of namespace {name}; to shrink or remove \
                     the site, first lower that number with `cluster copies {name} N --site {site}`"
                ));
            }
        }
    }
    dangers
}

/// Checks for members that are down and would prevent the change from completing.
fn check_members(plan: &Plan, view: &ClusterView, observations: &Observations, current: &Layout) -> Vec<String> {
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
    for node in absent_gainers(plan, view) {
        let id = ClusterHash::node_id(&node.name);
        let is_live = |owner: &NodeId| observations.alive.contains(&view.name_of(*owner));
        let can_continue = view.all_copies().all(|copies| {
            let (Some(current), Some(next)) = (view.ring(copies), view.other_ring(copies)) else { return true };
            let mut gained = next.owned(id).filter(|partition| !current.preference_list(*partition).contains(&id));
            gained.all(|partition| view.has_all_quorums(copies, next, partition, &is_live))
        });
        if !can_continue {
            dangers.push(format!(
                "{} is down and would gain {} partitions, of which some have too few other owners, so the change would \
                 wait for it",
                node.name, node.gains
            ));
        }
    }
    dangers
}

/// Iterates over the current members that are down and gain partitions. `check_liveness` reports a joining node that is
/// down.
fn absent_gainers<'a>(plan: &'a Plan, view: &'a ClusterView) -> impl Iterator<Item = &'a NodePlan> {
    let layout = view.layout();
    let gainers = plan.nodes.iter().filter(|node| !node.alive && node.gains > 0);
    gainers.filter(|node| layout.current.has(&node.name) && !layout.is_dead(&node.name))
}
