//! Tests the ring's guarantees across cluster sizes, weights, zones and replica counts.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use dynamomini_model::types::{ClusterName, Namespace, NodeName};
use proptest::prelude::*;

use super::*;

fn hash() -> ClusterHash {
    ClusterHash::new(&ClusterName::new("test").unwrap())
}

fn id(name: &str) -> NodeId {
    ClusterHash::node_id(&NodeName::new(name).unwrap())
}

fn member(n: u32, zone: u32, weight: u32) -> RingMember {
    let id = id(&format!("n{n}"));
    RingMember { id, seat: id, zone: Zone::new(format!("z{zone}")).unwrap(), weight }
}

fn ring(partitions: u32, replicas: u8, members: &[RingMember]) -> Ring {
    split_ring(partitions, partitions, replicas, members)
}

/// Builds the ring of a cluster that was created with `founded` partitions and, after splits, has `placed` partitions.
fn split_ring(founded: u32, placed: u32, replicas: u8, members: &[RingMember]) -> Ring {
    let counts =
        PartitionCounts { founded: Partitions::new(founded).unwrap(), placed: Partitions::new(placed).unwrap() };
    Ring::new(hash(), counts, replicas, members.iter().cloned()).unwrap()
}

/// Maps a node's index to its zone and weight.
type Shape = fn(u32) -> (u32, u32);

/// The cluster shapes under test, with their names.
const SHAPES: [(&str, Shape); 5] = [
    ("equal", |_| (0, 1)),
    ("weighted", |n| (0, 1 + n * 7 % 4)),
    ("three zones", |n| (n % 3, 1)),
    ("a zone each", |n| (n, 100)),
    ("uneven zones and weights", |n| (n * n % 7 % 4, 1 + n % 3)),
];

fn cluster(shape: Shape, nodes: Range<u32>) -> Vec<RingMember> {
    nodes
        .map(|n| {
            let (zone, weight) = shape(n);
            member(n, zone, weight)
        })
        .collect()
}

/// Asserts that the preference lists satisfy the guarantees in the module documentation.
fn check_lists(ring: &Ring) {
    let zone_of: BTreeMap<NodeId, &Zone> =
        ring.members().iter().filter(|m| m.weight > 0).map(|m| (m.id, &m.zone)).collect();
    let mut sizes: BTreeMap<&Zone, usize> = BTreeMap::new();
    zone_of.values().for_each(|zone| *sizes.entry(zone).or_default() += 1);
    for partition in ring.partitions().iter() {
        let list = ring.preference_list(partition);
        assert_eq!(list.len(), zone_of.len().min(usize::from(ring.replicas())), "length of the list of {partition}");
        assert_eq!(
            list.iter().collect::<BTreeSet<_>>().len(),
            list.len(),
            "a node appears twice in the list of {partition}"
        );
        let mut used: BTreeMap<&Zone, usize> = sizes.keys().map(|zone| (*zone, 0)).collect();
        list.iter().for_each(|node| *used.get_mut(zone_of[node]).unwrap() += 1);
        // The owners must be spread evenly: no zone may have two more owners than a zone that still has an unused node.
        let fewest = used.iter().filter(|(zone, used)| **used < sizes[*zone]).map(|(_, used)| *used).min();
        let most = used.values().max().copied().unwrap_or(0);
        assert!(fewest.is_none_or(|fewest| most <= fewest + 1), "{partition} is unevenly spread over zones: {used:?}");
    }
}

/// Asserts that no node exceeds its ideal load by more than 5% or one partition, whichever is more.
fn check_balance(ring: &Ring, what: &str) {
    // A ring without owners has width 0, so avoid dividing by zero.
    let width = ring.preference_list(ring.partitions().nth(0)).len().max(1);
    for load in ring.balance().nodes {
        let owned = f64::from(load.owned);
        assert!(owned <= (load.ideal * 1.05).max(load.ideal + 1.0) + 1e-6, "{what}: {load:?} owns too many partitions");
        // A node's fair share of first-owner positions depends on its actual load, which may itself be 5% above the
        // ideal.
        let first = f64::from(load.first);
        let ideal = load.ideal.max(owned) / width as f64;
        assert!(
            first <= (ideal * 1.05).max(ideal + 1.0) + 1e-6,
            "{what}: {load:?} is the first owner of too many partitions"
        );
    }
}

#[test]
fn lists_are_valid_and_balanced_at_every_size() {
    for (name, shape) in SHAPES {
        for (nodes, replicas) in
            [(1, 3), (2, 3), (3, 3), (4, 3), (5, 5), (6, 2), (9, 3), (16, 16), (33, 3), (70, 3), (200, 3)]
        {
            let ring = ring(1024, replicas, &cluster(shape, 0..nodes));
            check_lists(&ring);
            check_balance(&ring, &format!("{} with {nodes} nodes, {replicas} replicas", name));
        }
    }
}

/// Returns the mean number of replicas that move when a node joins or leaves, divided by that node's own load.
fn movement(shape: Shape, partitions: u32, nodes: u32) -> f64 {
    movement_of(&ring(partitions, 3, &cluster(shape, 0..nodes + 1)), nodes)
}

fn movement_of(large: &Ring, nodes: u32) -> f64 {
    let changed = [0, nodes / 2, nodes];
    let moved = changed.map(|n| {
        let node = id(&format!("n{n}"));
        let small = large.remove(node).unwrap();
        let load = large.balance().nodes.into_iter().find(|load| load.node == node).unwrap();
        let join = small.moves_to(large);
        let leave = large.moves_to(&small);
        assert!(join.total >= join.least && leave.total >= leave.least);
        let join = join.total as f64 / load.ideal.max(f64::from(load.owned));
        join.max(leave.total as f64 / f64::from(load.owned))
    });
    moved.into_iter().sum::<f64>() / changed.len() as f64
}

#[test]
fn join_or_leave_moves_near_the_minimum() {
    for (name, shape) in SHAPES {
        for nodes in [3, 4, 6, 10, 20, 40] {
            let ratio = movement(shape, 1024, nodes);
            assert!(ratio <= 1.3, "{} with {nodes} nodes: {ratio:.2} times the minimum", name);
        }
    }
}

#[test]
fn recommended_partition_counts_bound_movement() {
    for nodes in [64, 101, 200] {
        let partitions = Partitions::for_nodes(nodes);
        let ratio = movement(SHAPES[0].1, partitions.count(), u32::try_from(nodes).unwrap());
        assert!(ratio <= 1.3, "{nodes} nodes, {} partitions: {ratio:.2} times the minimum", partitions.count());
    }
}

#[test]
fn split_halves_keep_their_parents_owners() {
    for (_, shape) in SHAPES {
        let whole = ring(64, 3, &cluster(shape, 0..9));
        let cut = whole.clone().cut_into(Partitions::new(128).unwrap());
        for partition in cut.partitions().iter() {
            assert_eq!(cut.preference_list(partition), whole.preference_list(partition.parent()));
            assert_eq!(whole.preference_list(partition), whole.preference_list(partition.parent()));
            assert_eq!(cut.fallback_nodes(partition), whole.fallback_nodes(partition.parent()));
        }
        assert_eq!(cut.balance().max_over_mean, whole.balance().max_over_mean);
        let joined = cut.add(member(9, 0, 1)).unwrap();
        assert_eq!(joined, whole.add(member(9, 0, 1)).unwrap().cut_into(cut.partitions()));
    }
}

#[test]
fn split_moves_about_half_of_the_data() {
    for (name, shape) in SHAPES {
        for nodes in [4, 10, 40, 100] {
            let members = cluster(shape, 0..nodes);
            let before = ring(1024, 3, &members).cut_into(Partitions::new(2048).unwrap());
            let after = split_ring(1024, 2048, 3, &members);
            check_lists(&after);
            check_balance(&after, &format!("{name} with {nodes} nodes"));
            let moved = before.moves_to(&after).total as f64 / (3.0 * 2048.0);
            assert!(moved < 0.55, "{name} with {nodes} nodes: {moved:.3} of all copies move");
        }
    }
}

#[test]
fn split_restores_the_movement_bound() {
    for (nodes, placed) in [(64, 2048), (101, 4096)] {
        let all = cluster(SHAPES[0].1, 0..nodes + 1);
        let cut = split_ring(1024, placed, 3, &all);
        check_balance(&cut, &format!("{nodes} nodes"));
        let (ratio, before) = (movement_of(&cut, nodes), movement_of(&ring(1024, 3, &all), nodes));
        assert!(ratio <= 1.3 && before > 1.3, "{nodes} nodes: {ratio:.2} times the minimum, and {before:.2} before");
    }
}

#[test]
fn a_change_of_a_large_ring_with_few_partitions_stays_local() {
    for (nodes, bound) in [(100, 3.5), (200, 6.5)] {
        let ratio = movement(SHAPES[0].1, 1024, nodes);
        assert!(ratio <= bound, "{nodes} nodes: {ratio:.2} times the minimum");
    }
}

#[test]
fn moves_report_total_and_minimum() {
    let all = cluster(SHAPES[0].1, 0..4);
    let (small, large) = (ring(64, 1, &all[..3]), ring(64, 1, &all));
    let moves = small.moves_to(&large);
    let mut gained = BTreeMap::new();
    for partition in small.partitions().iter() {
        let before = small.preference_list(partition)[0];
        let after = large.preference_list(partition)[0];
        if before != after {
            *gained.entry(after).or_insert(0_u32) += 1;
        }
    }
    assert_eq!(moves.total, u64::from(gained.values().sum::<u32>()));
    assert_eq!(moves.gained, gained);
    // Every partition of the new node must be copied.
    assert!(moves.least >= large.owned(all[3].id).count() as u64 && moves.least <= moves.total);
    let none = large.moves_to(&large);
    assert_eq!((none.total, none.least, none.gained.len()), (0, 0, 0));
    let other_q = ring(128, 1, &all);
    assert_eq!((large.moves_to(&other_q).total, large.moves_to(&other_q).least), (128, 128));
    let empty = ring(64, 1, &[]);
    assert_eq!((empty.moves_to(&large).least, large.moves_to(&empty).total), (64, 0));
}

#[test]
fn rings_without_owners_have_empty_lists() {
    for members in [vec![], vec![member(1, 0, 0), member(2, 0, 0)]] {
        let ring = ring(16, 3, &members);
        assert_eq!(ring.members().len(), members.len());
        assert!(
            ring.partitions().iter().all(|p| ring.preference_list(p).is_empty() && ring.fallback_nodes(p).is_empty())
        );
        assert!((ring.balance().max_over_mean - 1.0).abs() < f64::EPSILON);
        assert_eq!(ring.moves_to(&ring).total, 0);
    }
}

#[test]
fn the_last_member_can_leave_and_a_weightless_one_owns_nothing() {
    let one = ring(16, 3, &[member(1, 0, 5)]);
    assert_eq!(one.preference_list(one.partitions().nth(3)), &[id("n1")]);
    assert_eq!(one.preference_list(PartitionId(1)), &[], "partition 1 is the whole hash space");
    assert_eq!(one.preference_list(PartitionId(0)), &[]);
    assert_eq!(one.remove(id("n1")).unwrap(), ring(16, 3, &[]));
    let two = one.add(member(2, 1, 0)).unwrap();
    assert_eq!(two.owned(id("n2")).count(), 0);
    assert_eq!(one.moves_to(&two).total, 0);
}

#[test]
fn invalid_rings_are_rejected() {
    let build = |replicas, members: Vec<RingMember>| {
        Ring::new(hash(), PartitionCounts::new(Partitions::default()), replicas, members).unwrap_err()
    };
    let node = id("n1");
    assert_eq!(build(3, vec![member(1, 0, 1), member(1, 1, 2)]), RingError::DuplicateNode(node));
    assert_eq!(build(3, vec![member(1, 0, 1001)]), RingError::Weight { node, weight: 1001 });
    assert_eq!(build(0, vec![]), RingError::Replicas { given: 0 });
    assert_eq!(build(17, vec![]), RingError::Replicas { given: 17 });
    let too_many = (0..=u32::try_from(limits::MEMBERS_MAX).unwrap()).map(|n| member(n, 0, 1)).collect();
    assert_eq!(build(3, too_many), RingError::TooManyMembers);
    let ring = ring(16, 3, &[member(1, 0, 1)]);
    assert_eq!(ring.remove(id("n2")).unwrap_err(), RingError::NotAMember(id("n2")));
    assert_eq!(ring.add(member(1, 0, 1)).unwrap_err(), RingError::DuplicateNode(node));
}

#[test]
fn fallback_nodes_prefer_unused_zones() {
    let members: Vec<RingMember> = (0..12).map(|n| member(n, n % 4, 1)).chain([member(12, 0, 0)]).collect();
    let ring = ring(256, 3, &members);
    let mut first: BTreeMap<NodeId, u32> = BTreeMap::new();
    for partition in ring.partitions().iter() {
        let owners = ring.preference_list(partition);
        let others = ring.fallback_nodes(partition);
        let all: BTreeSet<NodeId> = owners.iter().chain(&others).copied().collect();
        assert_eq!((all.len(), others.len()), (12, 9));
        let zone = |node: &NodeId| &members.iter().find(|m| m.id == *node).unwrap().zone;
        let used: Vec<bool> = others.iter().map(|node| owners.iter().any(|owner| zone(owner) == zone(node))).collect();
        assert!(used.is_sorted() && !used[0], "nodes in zones without an owner must come first: {used:?}");
        *first.entry(others[0]).or_default() += 1;
    }
    assert!(
        first.len() == 12 && first.values().all(|&n| n < 60),
        "one node is the first fallback too often: {first:?}"
    );
}

#[test]
fn keys_lie_in_the_partition_of_their_position() {
    let ring = ring(64, 2, &cluster(SHAPES[0].1, 0..5));
    let namespace = Namespace::default();
    let partition = ring.partitions().of(hash().position(&namespace, b"key"));
    assert!(ring.owned(ring.preference_list(partition)[1]).any(|owned| owned == partition));
}

#[test]
fn placement_is_stable() {
    let fingerprint = |ring: &Ring| {
        ring.partitions()
            .iter()
            .flat_map(|p| ring.preference_list(p).to_vec())
            .fold(0xcbf2_9ce4_8422_2325_u64, |h, node| (h ^ node.0).wrapping_mul(0x0100_0000_01b3).rotate_left(23))
    };
    let got = [
        fingerprint(&ring(64, 3, &cluster(SHAPES[4].1, 0..7))),
        fingerprint(&ring(1024, 3, &cluster(SHAPES[1].1, 0..40))),
        fingerprint(&ring(256, 5, &cluster(SHAPES[2].1, 0..9))),
    ];
    assert_eq!(got, PINNED, "{got:#x?}");
}

const PINNED: [u64; 3] = [0xf286_11f2_1ef5_668a, 0xdfa2_33df_b0c8_5ee9, 0x340a_e0b0_104e_1b70];

fn any_members() -> impl Strategy<Value = Vec<RingMember>> {
    let weight = prop_oneof![4 => 1_u32..5, 1 => Just(0), 1 => 1..=limits::WEIGHT_MAX];
    proptest::collection::vec((0..6_u32, weight), 0..24)
        .prop_map(|nodes| (0..).zip(nodes).map(|(n, (zone, weight))| member(n, zone, weight)).collect())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 40, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn ring_is_independent_of_member_order(
        members in any_members(), shuffle in any::<u64>(), bits in 4_u32..9, replicas in 1_u8..8,
    ) {
        let one = ring(1 << bits, replicas, &members);
        check_lists(&one);
        check_balance(&one, "any members");
        let mut other = members.clone();
        other.sort_by_key(|m| m.id.0.wrapping_mul(shuffle | 1));
        prop_assert_eq!(&ring(1 << bits, replicas, &other), &one);
        let grown = other.iter().fold(ring(1 << bits, replicas, &[]), |ring, m| ring.add(m.clone()).unwrap());
        prop_assert_eq!(&grown, &one);
    }

    #[test]
    fn join_then_leave_restores_the_ring(members in any_members(), weight in 0_u32..9, zone in 0..7_u32) {
        let before = ring(64, 3, &members);
        let joined = before.add(member(999, zone, weight)).unwrap();
        let moves = before.moves_to(&joined);
        prop_assert!(moves.total >= moves.least);
        prop_assert_eq!(moves.gained.values().map(|&n| u64::from(n)).sum::<u64>(), moves.total);
        prop_assert_eq!(joined.remove(id("n999")).unwrap(), before);
    }

    #[test]
    fn replacement_gets_exactly_the_seats_partitions(
        members in any_members(), at in any::<prop::sample::Index>(), bits in 4_u32..9, replicas in 1_u8..8,
    ) {
        prop_assume!(!members.is_empty());
        let mut replaced = members.clone();
        let old = at.get(&members).id;
        let new = id("newcomer");
        replaced[at.index(members.len())].id = new;
        let (before, after) = (ring(1 << bits, replicas, &members), ring(1 << bits, replicas, &replaced));
        for partition in before.partitions().iter() {
            let renamed: Vec<NodeId> =
                before.preference_list(partition).iter().map(|node| if *node == old { new } else { *node }).collect();
            prop_assert_eq!(after.preference_list(partition), renamed);
            let fallbacks: Vec<NodeId> =
                before.fallback_nodes(partition).into_iter().map(|node| if node == old { new } else { node }).collect();
            prop_assert_eq!(after.fallback_nodes(partition), fallbacks);
        }
    }
}

#[test]
fn duplicate_seat_is_rejected() {
    let one = member(1, 0, 1);
    let two = RingMember { id: id("n2"), ..one.clone() };
    let made = Ring::new(hash(), PartitionCounts::new(Partitions::new(16).unwrap()), 3, [one.clone(), two.clone()]);
    assert!(matches!(made, Err(RingError::DuplicateSeat(..))), "{made:?}");
}
