//! Tests for plans on small clusters.

use super::*;
use crate::model::types::{NamespacePolicy, Partitions};
use crate::placement::cluster_info::{ClusterInfo, MemberInfo};
use crate::placement::layout::{Next, Stage};

fn name(name: &str) -> NodeName {
    NodeName::new(name).unwrap()
}

/// Builds a view from `(node, zone)` pairs.
fn view(nodes: &[(&str, &str)]) -> ClusterView {
    let member = |(node, zone): &(&str, &str)| MemberInfo {
        name: name(node),
        quic: format!("{node}:7400"),
        zone: zone.parse().unwrap(),
        weight: 100,
    };
    let info = ClusterInfo {
        cluster: "test".parse().unwrap(),
        partitions: Partitions::new(64).unwrap(),
        members: nodes.iter().map(member).collect(),
        namespaces: vec![("default".parse().unwrap(), NamespacePolicy::default())],
        node: name(nodes[0].0),
        layout: Layout::default(),
    };
    ClusterView::new(info.with_initial_layout()).unwrap()
}

fn observations(alive: &[&str]) -> Observations {
    let bytes = alive.iter().map(|node| (name(node), 64 << 20)).collect();
    Observations { alive: alive.iter().map(|node| name(node)).collect(), bytes, rate: 1 << 20 }
}

fn join(node: &str) -> Change {
    Change::Join { name: name(node), quic: format!("{node}:7400"), zone: "a".parse().unwrap(), weight: 100 }
}

const THREE: [(&str, &str); 3] = [("n1", "a"), ("n2", "a"), ("n3", "a")];

#[test]
fn join_moves_its_share_without_losing_replicas() {
    let plan = Plan::new(&view(&THREE), &join("n4"), &observations(&["n1", "n2", "n3", "n4"])).unwrap();
    assert!(plan.dangers.is_empty() && plan.notes.is_empty(), "{:?} {:?}", plan.dangers, plan.notes);
    assert_eq!((plan.rings[0].live_now, plan.rings[0].min_live), (3, (3, 3)));
    let new = plan.nodes.iter().find(|node| node.name == name("n4")).unwrap();
    assert_eq!((new.owned.0, new.owned.1, new.weight), (0, new.gains, (None, Some(100))));
    assert!((45..=51).contains(&new.gains), "n4 must gain about a quarter of the 192 replicas: {}", new.gains);
    assert!(plan.copies >= plan.min_copies && plan.copies >= u64::from(new.gains));
    // Each node holds 64 MiB in 64 partitions, so a partition is 1 MiB and takes one second to copy. The new node's
    // storage is ignored because it owns nothing yet.
    assert_eq!(new.bytes, Some(u64::from(new.gains) << 20));
    assert_eq!(plan.duration, Some(Duration::from_secs(u64::from(new.gains))));
    assert_eq!(plan.zones, [ZonePlan { name: "a".parse().unwrap(), nodes: (3, 4), owned: (192, 192) }]);
}

#[test]
fn dangers_are_reported() {
    let danger = |nodes: &[(&str, &str)], alive: &[&str], change: &Change| {
        let plan = Plan::new(&view(nodes), change, &observations(alive)).unwrap();
        plan.dangers.join("\n")
    };
    let leave = |node: &str| Change::Leave { name: name(node) };
    let remove = |node: &str| Change::Remove { name: name(node) };
    let all = ["n1", "n2", "n3", "n4"];
    let four = [("n1", "a"), ("n2", "a"), ("n3", "b"), ("n4", "a")];
    assert!(danger(&THREE, &all, &leave("n3")).contains("there would be 2 nodes for 3 copies"));
    assert!(danger(&four, &all, &leave("n3")).contains("no node would be left in zone b"));
    assert_eq!(danger(&four, &all, &leave("n4")), "");
    assert!(danger(&four, &all, &remove("n4")).contains("n4 is alive: use `leave`"));
    assert!(danger(&four, &all[..3], &leave("n4")).contains("use `remove`"));
    assert_eq!(danger(&four, &all[..3], &remove("n4")), "");
    let one = Change::Weight { name: name("n3"), weight: 50 };
    assert!(danger(&four, &all[..2], &remove("n4")).contains("some partition would have only"));
    assert!(danger(&four, &all[..2], &one).contains("2 of 4 members are alive"));
    assert!(danger(&THREE, &all[..3], &join("n4")).contains("n4 is down; start it first"));
    let reading =
        |layout: Layout| Layout { next: layout.next.map(|next| Next { stage: Stage::Reading, ..next }), ..layout };
    let view_of = |layout: Layout| ClusterView::new(view(&THREE).info().with_layout(layout)).unwrap();
    let final_stage = view_of(reading(join("n4").apply(view(&THREE).layout()).unwrap()));
    let plan = Plan::new(&final_stage, &remove("n3"), &observations(&["n1", "n2", "n4"])).unwrap();
    assert_eq!(
        (plan.dangers.join(" "), plan.changes),
        (String::new(), vec![remove("n3")]),
        "the plan starts from the completed change"
    );
    assert!(matches!(
        Plan::new(&final_stage, &Change::Cancel, &observations(&["n1"])),
        Err(PlanError::Change(ChangeError::Busy))
    ));
    let replace = Change::Replace { old: name("n2"), new: name("n9"), quic: "n9:1".to_owned() };
    assert!(danger(&THREE, &["n1", "n2", "n3", "n9"], &replace).contains("n2 is alive"));
    assert_eq!(danger(&THREE, &["n1", "n3", "n9"], &replace), "");
}

#[test]
fn replace_moves_only_one_share() {
    let replace = Change::Replace { old: name("n2"), new: name("n9"), quic: "n9:1".to_owned() };
    let plan = Plan::new(&view(&THREE), &replace, &observations(&["n1", "n3", "n9"])).unwrap();
    assert_eq!(plan.copies, 64);
    assert_eq!((plan.rings[0].live_now, plan.rings[0].min_live), (2, (2, 3)));
    assert!(plan.nodes.iter().all(|node| node.gains == 0 || node.name == name("n9")));
}

#[test]
fn plan_includes_the_change_in_progress() {
    let first = join("n4").apply(view(&THREE).layout()).unwrap();
    let in_progress = ClusterView::new(view(&THREE).info().with_layout(first)).unwrap();
    let plan = Plan::new(&in_progress, &join("n5"), &observations(&["n1", "n2", "n3", "n4", "n5"])).unwrap();
    assert_eq!(plan.changes.len(), 2);
    assert!(plan.notes.iter().any(|note| note.contains("merged with it")), "{:?}", plan.notes);
    assert!(matches!(
        Plan::new(&in_progress, &join("n4"), &observations(&["n1"])),
        Err(PlanError::Change(ChangeError::Member(_)))
    ));
}

#[test]
fn split_moves_part_of_the_data() {
    let nodes = [("n1", "a"), ("n2", "a"), ("n3", "a"), ("n4", "a"), ("n5", "a"), ("n6", "a")];
    let view = view(&nodes);
    let observations = observations(&nodes.map(|(name, _)| name));
    let split = Change::Split { partitions: Partitions::new(128).unwrap() };
    let plan = Plan::new(&view, &split, &observations).unwrap();
    assert!(plan.dangers.is_empty() && plan.notes.len() == 1, "{:?} {:?}", plan.dangers, plan.notes);
    assert_eq!((&plan.changes, plan.rings[0].min_live), (&vec![split], (3, 3)));
    let owned: u32 = plan.nodes.iter().map(|node| node.owned.0).sum();
    assert_eq!(owned, 3 * 128, "ownership before the change must be counted with the new partition count");
    // The split assigns new owners to half of the partitions. With three owners among six nodes, about half of the
    // replicas of those partitions end up on a different node.
    assert!((64..=140).contains(&plan.copies), "{} copies", plan.copies);
    // Six nodes with 64 MiB each hold 384 replicas after the split, so each replica is 1 MiB.
    assert_eq!(plan.bytes, Some(plan.copies << 20));
}

#[test]
fn replication_factor_changes_are_assessed() {
    let copies = |n| Change::Copies { namespace: "default".parse().unwrap(), n };
    let six = [("n1", "a"), ("n2", "a"), ("n3", "b"), ("n4", "b"), ("n5", "c"), ("n6", "c")];
    let all = ["n1", "n2", "n3", "n4", "n5", "n6"];
    let plan_for =
        |nodes: &[(&str, &str)], change: &Change| Plan::new(&view(nodes), change, &observations(&all)).unwrap();
    let five = plan_for(&six, &copies(5));
    assert!(five.dangers.is_empty(), "{:?}", five.dangers);
    let ring = &five.rings[0];
    assert_eq!((ring.copies, ring.live_now, ring.min_live), (Copies { now: 3, next: 5 }, 3, (3, 5)));
    assert!(five.copies >= 2 * 64 && five.nodes.iter().all(|node| node.owned.1 > node.owned.0), "{five:?}");
    let danger = |nodes: &[(&str, &str)], n| plan_for(nodes, &copies(n)).dangers.join("\n");
    assert!(danger(&six, 1).contains("would be on one node"));
    assert!(danger(&six, 2).contains("and cannot tolerate"));
    assert_eq!(danger(&six, 4), "");
    assert!(danger(&THREE, 5).contains("there would be 3 nodes for 5 copies"));
    let mut info = view(&six).info().clone();
    let level = crate::model::types::Consistency::Count(2);
    (info.namespaces[0].1.r, info.namespaces[0].1.w) = (level, level);
    let numbers = ClusterView::new(info).unwrap();
    let plan = |n| Plan::new(&numbers, &copies(n), &observations(&all));
    assert!(plan(5).unwrap().dangers.join("\n").contains("do not overlap"));
    assert!(matches!(plan(1), Err(PlanError::Change(ChangeError::Above { n: 1, .. }))));
}
