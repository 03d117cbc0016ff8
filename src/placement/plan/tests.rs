//! Tests for plans on small clusters.

use dynamomini_model::capacity::{DataSize, NamespaceSample, Resource, ResourceUsage};
use dynamomini_model::types::{Namespace, NamespacePolicy, Partitions};

use super::*;
use crate::anchor;
use crate::cluster_info::{ClusterInfo, MemberInfo};
use crate::layout::{Next, Stage};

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
    Observations { alive: alive.iter().map(|node| name(node)).collect(), bytes, rate: 1 << 20, capacities: Vec::new() }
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
fn join_notes_that_atomic_namespaces_gain_no_capacity() {
    let ordinary = view(&FOUR);
    let conversion = anchor::make_atomic(ordinary.info(), ordinary.layout(), &Namespace::default());
    let mut layout = ordinary.layout().clone();
    layout.current = conversion.apply(ordinary.layout()).unwrap().last_placement().clone();
    let atomic = ClusterView::new(ordinary.info().with_layout(layout)).unwrap();
    let note = |view: &ClusterView, change: &Change| {
        let plan = Plan::new(view, change, &observations(&["n1", "n2", "n3", "n4", "n5"])).unwrap();
        plan.notes.into_iter().find(|note| note.contains("gain no capacity"))
    };

    assert!(note(&atomic, &join("n5")).unwrap().ends_with(": default"));
    assert_eq!(note(&ordinary, &join("n5")), None);
    assert_eq!(note(&atomic, &Change::Leave { name: name("n4") }), None);
    assert_eq!(note(&atomic, &Change::Weight { name: name("n4"), weight: 200 }), None);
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
    assert!(danger(&four, &all, &remove("n4")).contains("n4 is up: use `leave`"));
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
    assert!(danger(&THREE, &["n1", "n2", "n3", "n9"], &replace).contains("n2 is up"));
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
    let level = dynamomini_model::types::Consistency::Count(2);
    (info.namespaces[0].1.r, info.namespaces[0].1.w) = (level, level);
    let numbers = ClusterView::new(info).unwrap();
    let plan = |n| Plan::new(&numbers, &copies(n), &observations(&all));
    assert!(plan(5).unwrap().dangers.join("\n").contains("do not overlap"));
    assert!(matches!(plan(1), Err(PlanError::Change(ChangeError::Above { n: 1, .. }))));
}

const FOUR: [(&str, &str); 4] = [("n1", "a"), ("n2", "a"), ("n3", "a"), ("n4", "a")];
/// One replica of the default namespace. It takes 96 MiB of disk space, or 1.5 MiB in each partition.
const DATA: DataSize = DataSize { keys: 6_400, metadata_bytes: 640_000, value_bytes: (64 << 20) - 768_000 };

/// Returns the reports of nodes that each store their share of [`DATA`], given the sizes of their disks in MiB.
fn with_disks(view: &ClusterView, disks: &[(&str, u64)]) -> Observations {
    let mut observations = observations(&["n1", "n2", "n3", "n4", "n5"]);
    for (node, disk_mib) in disks {
        let ring = view.ring_of(&Namespace::default()).unwrap();
        let owned = ring.owned(ClusterHash::node_id(&name(node))).count() as u64;
        let stored = DATA.scaled(owned, 64);
        let used = Resource::Disk.cost(stored);
        let sample = NamespaceSample {
            namespace: Namespace::default(),
            measured: 8,
            partitions: view.partitions(),
            size: DATA.scaled(8, 64),
        };
        observations.capacities.push(NodeCapacity {
            node: name(node),
            resources: vec![ResourceUsage { resource: Resource::Disk, used, limit: disk_mib << 20, file_system: None }],
            samples: if owned > 0 { vec![sample] } else { Vec::new() },
            stored_keys: stored.keys,
            is_catching_up: false,
        });
    }
    observations
}

fn projection<'a>(plan: &'a Plan, node: &str) -> &'a Projection {
    plan.nodes.iter().find(|planned| planned.name == name(node)).unwrap().projection.as_ref().unwrap()
}

#[test]
fn change_without_intact_sources_is_unsafe() {
    let view = view(&FOUR);
    let mut observations = with_disks(&view, &[("n1", 1_000), ("n2", 1_000)]);
    observations.capacities[0].is_catching_up = true;
    let is_flagged = |change: &Change, observations: &Observations| {
        let dangers = Plan::new(&view, change, observations).unwrap().dangers;
        dangers.iter().any(|danger| danger.starts_with("n1 is catching up and n4 is down"))
    };
    assert!(!is_flagged(&join("n5"), &observations));

    observations.alive.remove(&name("n4"));
    assert!(is_flagged(&join("n5"), &observations));
    assert!(!is_flagged(&Change::Remove { name: name("n4") }, &observations));
}

#[test]
fn change_that_does_not_fit_is_unsafe() {
    let view = view(&FOUR);
    let leave = Change::Leave { name: name("n4") };
    // n3 has no report, which must not block the change.
    let plan = |disk_mib| Plan::new(&view, &leave, &with_disks(&view, &[("n1", disk_mib), ("n2", 200)])).unwrap();

    let fitting = plan(107);
    assert_eq!(fitting.dangers, [""; 0]);
    assert_eq!(fitting.notes, ["n3 reported no limits, so its capacity was not checked"]);
    assert_eq!(projection(&fitting, "n1").resources[0].used.after, 96 << 20);
    assert_eq!((projection(&fitting, "n3").keys.after, projection(&fitting, "n4").keys.after), (DATA.keys, 0));

    let [danger] = &plan(106).dangers[..] else { panic!("{:?}", plan(106).dangers) };
    let expected = "n1 would need 96.0 MiB of disk space after the change, which is more than 90% of its available disk \
                    space of 106.0 MiB: enlarge";
    assert!(danger.starts_with(expected), "{danger}");
}

#[test]
fn nodes_on_one_disk_share_its_free_space() {
    let view = view(&FOUR);
    // Each node needs 96 MiB, of which it gains about a quarter.
    let dangers = |file_systems: [u64; 2], disk_mib| {
        let mut observations = with_disks(&view, &[("n1", disk_mib), ("n2", disk_mib)]);
        for (capacity, id) in observations.capacities.iter_mut().zip(file_systems) {
            capacity.resources[0].file_system = Some(id);
        }
        Plan::new(&view, &Change::Leave { name: name("n4") }, &observations).unwrap().dangers
    };
    assert_eq!(dangers([1, 2], 107), [""; 0]);
    assert!(dangers([1, 1], 107)[0].contains("on a disk shared with n2"));
    assert_eq!(dangers([1, 1], 140), [""; 0]);
}

#[test]
fn every_kind_of_change_is_checked() {
    let view = view(&FOUR);
    let full = with_disks(&view, &[("n1", 75), ("n2", 75), ("n3", 75), ("n4", 75), ("n5", 10)]);
    for change in [
        join("n5"),
        Change::Remove { name: name("n4") },
        Change::Replace { old: name("n4"), new: name("n5"), quic: "n5:1".to_owned() },
        Change::Weight { name: name("n1"), weight: 200 },
        Change::Zone { name: name("n1"), zone: "b".parse().unwrap() },
        Change::Copies { namespace: Namespace::default(), n: 4 },
        Change::Split { partitions: Partitions::new(128).unwrap() },
        anchor::make_atomic(view.info(), view.layout(), &Namespace::default()),
    ] {
        assert!(!Plan::new(&view, &change, &full).unwrap().shortages().is_empty(), "{change:?}");
    }
}

#[test]
fn peak_includes_the_partitions_that_a_node_gives_up() {
    let view = view(&FOUR);
    let split = Change::Split { partitions: Partitions::new(128).unwrap() };
    let plan = Plan::new(&view, &split, &with_disks(&view, &[("n1", 76), ("n2", 76), ("n3", 76), ("n4", 76)])).unwrap();
    let shrinks = |node: &&(&str, &str)| projection(&plan, node.0).keys.after <= projection(&plan, node.0).keys.now;
    let (node, _) = FOUR.iter().find(shrinks).unwrap();
    let shortage = &projection(&plan, node).shortages[0];
    assert_eq!((&shortage.node, shortage.resource), (&name(node), Resource::Disk));
    assert!(shortage.description.contains("during the change"), "{:?}", plan.dangers);
}

#[test]
fn full_node_does_not_block_a_change_that_adds_nothing_to_it() {
    let three = view(&THREE);
    let full = with_disks(&three, &[("n1", 1), ("n2", 1), ("n3", 1), ("n4", 100)]);
    assert_eq!(Plan::new(&three, &join("n4"), &full).unwrap().dangers, [""; 0]);

    // A forced join overfills n4, and a lower weight relieves it.
    let joining = three.becoming(three.info().with_layout(join("n4").apply(three.layout()).unwrap())).unwrap();
    let mut small = with_disks(&joining, &[("n1", 200), ("n4", 10)]);
    let weight = |weight| Change::Weight { name: name("n4"), weight };
    assert_eq!(Plan::new(&joining, &weight(50), &small).unwrap().dangers, [""; 0]);
    let heavier = Plan::new(&joining, &weight(200), &small).unwrap();
    assert_eq!(heavier.dangers.len(), 1);

    // The records that n4 has already copied do not count twice.
    small.capacities[1].stored_keys = DATA.keys / 4;
    small.capacities[1].resources[0].used = 24 << 20;
    let halfway = Plan::new(&joining, &weight(200), &small).unwrap();
    let peak = |plan| projection(plan, "n4").resources[0].used.peak;
    assert_eq!(peak(&halfway), peak(&heavier));
}

#[test]
fn share_is_excessive_only_if_zones_make_the_balance_worse() {
    let excess = |zones: &str, zone: &str, weight| {
        let names: Vec<String> = (0..zones.len()).map(|number| format!("n{number}")).collect();
        let nodes: Vec<(&str, &str)> =
            names.iter().enumerate().map(|(at, node)| (&node[..], &zones[at..=at])).collect();
        let join = Change::Join { name: name("new"), quic: "new:1".to_owned(), zone: zone.parse().unwrap(), weight };
        Plan::new(&view(&nodes), &join, &observations(&[])).unwrap().excessive_share
    };
    assert!(excess("aaaaa", "b", 100).unwrap().starts_with("new would own 2.5 times"));
    for (zones, zone, weight) in [("aaaaa", "a", 1_000), ("aa", "a", 10), ("aaa", "b", 100), ("aaaaabbbbbc", "c", 100)]
    {
        assert_eq!(excess(zones, zone, weight), None, "{zones} {zone} {weight}");
    }
}
