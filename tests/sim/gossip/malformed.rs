//! Junk and corrupted datagrams must not crash a member, and a datagram that the member rejects must not change its
//! state.

use std::collections::BTreeMap;
use std::time::Duration;

use dynamomini_membership::swim::{Input, Liveness, Swim};
use proptest::prelude::*;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::net::Net;
use super::seeds;

/// Returns the ID, process ID, incarnation and state of every member that `swim` knows.
fn member_table(swim: &Swim) -> Vec<(u64, u64, u64, Liveness)> {
    let entry = |member: dynamomini_membership::swim::MemberSnapshot| {
        (member.node.0, member.record.process_id, member.record.incarnation, member.liveness)
    };
    let mut table: Vec<_> = swim.members().map(entry).collect();
    table.push((swim.me().0, swim.own().record().process_id, swim.own().record().incarnation, Liveness::Alive));
    table
}

fn rejection_count(swim: &Swim) -> u64 {
    let counters = swim.counters();
    counters.malformed + counters.oversized + counters.other_cluster + counters.own_name
}

/// Captures messages of all kinds from a cluster under faults.
pub(crate) fn capture_traffic(seed: u64) -> (Net, Vec<Vec<u8>>) {
    let mut net = Net::converged(seed, 6);
    net.captured = Some(Vec::new());
    net.conditions.loss = 0.3;
    net.run_for(Duration::from_secs(3));
    net.kill(5);
    net.with_member(4, |swim, now| swim.update(now, |record| record.weight = 5).unwrap());
    net.run_for(Duration::from_secs(5));
    net.start(5, 0, Vec::new(), &[0, 1]);
    net.run_for(Duration::from_secs(5));
    let messages = net.captured.take().unwrap();
    (net, messages)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn junk_changes_nothing(junk in proptest::collection::vec(any::<u8>(), 0..2_000), seed in 0u64..4) {
        let mut net = Net::converged(seed, 3);
        let from = net.hosts[1].address;
        let (before, rejections_before) = net.hosts[0].swim.as_ref().map(|swim| (member_table(swim), rejection_count(swim))).unwrap();
        let now = net.now;
        let swim = net.hosts[0].swim.as_mut().unwrap();
        swim.handle(now, Input::Datagram { from, bytes: &junk });
        prop_assert_eq!(rejection_count(swim), rejections_before + 1);
        prop_assert!(swim.handle_ping(now, &junk).is_none());
        prop_assert!(swim.handle_sync(now, &junk).is_none());
        prop_assert_eq!(member_table(swim), before);
    }
}

#[test]
fn corrupted_datagrams_cannot_raise_incarnations() {
    for seed in seeds(1) {
        let (mut net, messages) = capture_traffic(seed);
        assert!(messages.len() > 20, "seed {seed}: only {} datagrams were captured", messages.len());
        let mut rng = StdRng::seed_from_u64(seed);
        let (from, peer, receiver_id) = (net.hosts[2].address, net.hosts[2].id, net.hosts[0].id.0);
        let now = net.now;
        let actual =
            |index: usize| net.hosts[index].swim.as_ref().map(|swim| (swim.me().0, swim.own().record().incarnation));
        let actual: BTreeMap<u64, u64> = (0..6).filter_map(actual).collect();
        let swim = net.hosts[0].swim.as_mut().unwrap();
        let (mut rejected, mut accepted) = (0, 0);
        for _ in 0..if cfg!(debug_assertions) { 4_000 } else { 100_000 } {
            let bytes = mutated(&mut rng, &messages);
            let (before, rejections_before) = (member_table(swim), rejection_count(swim));
            let reply = swim.handle_ping(now, &bytes);
            if rejection_count(swim) > rejections_before {
                rejected += 1;
                assert!(reply.is_none(), "seed {seed}: a rejected datagram got a reply");
                assert_eq!(member_table(swim), before, "seed {seed}: a rejected datagram changed the state");
            } else {
                accepted += 1;
            }
            swim.handle(now, Input::Datagram { from, bytes: &bytes });
            swim.handle_sync(now, &bytes);
            swim.handle(now, Input::SyncReply { peer, reply: Some(&bytes) });
            let after = member_table(swim);
            assert_eq!(before.len(), after.len(), "seed {seed}: the number of members changed");
            for (one, other) in before.iter().zip(&after) {
                // A corrupted message cannot raise a member's incarnation, because only that member can sign its
                // record. The exception is the receiver, which may have raised its own incarnation to refute a rumor,
                // once for each of the four deliveries above.
                let max_incarnation = if one.0 == receiver_id { one.2 + 4 } else { actual[&one.0] };
                assert!(one.0 == other.0 && other.2 <= max_incarnation, "seed {seed}: from {one:?} to {other:?}");
            }
            swim.take_effects();
            swim.take_events();
        }
        assert!(rejected > 100 && accepted > 100, "seed {seed}: {rejected} rejected, {accepted} accepted");
    }
}

/// Returns a random message with up to three mutations.
fn mutated(rng: &mut StdRng, messages: &[Vec<u8>]) -> Vec<u8> {
    let mut bytes = messages[rng.random_range(0..messages.len())].clone();
    for _ in 0..rng.random_range(1..4) {
        let index = rng.random_range(0..bytes.len());
        match rng.random_range(0..4) {
            0 => bytes[index] ^= 1 << rng.random_range(0..8),
            1 => bytes[index] = rng.random(),
            2 => bytes.truncate(index.max(1)),
            _ => bytes.insert(index, rng.random()),
        }
    }
    bytes
}

#[test]
fn same_seed_gives_same_run() {
    let run = |seed| {
        let mut net = Net::converged(seed, 8);
        net.captured = Some(Vec::new());
        net.conditions.loss = 0.3;
        net.run_for(Duration::from_secs(10));
        net.kill(1);
        net.run_for(Duration::from_secs(10));
        let events: Vec<_> = net.hosts.iter().map(|host| format!("{:?}", host.events)).collect();
        (net.captured.take(), events)
    };
    assert!(run(7) == run(7), "seed 7: the runs differ");
    assert!(run(7) != run(8), "different seeds gave the same run");
}
