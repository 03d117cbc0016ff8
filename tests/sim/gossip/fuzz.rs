//! Structure-aware fuzzing of the gossip parsers, without coverage feedback. `FUZZ_SECONDS` sets the duration.
//!
//! The corpus is the traffic of a cluster under faults. Messages are truncated, spliced, repeated and given extreme
//! values. An outsider, who lacks the gossip key, must have no effect at all. An insider, who has the key, must not be
//! able to crash a member or forge the signed record in which a member describes itself. The cluster must recover once
//! the insider stops.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dynamomini::types::{ClusterName, NodeId};
use dynamomini_membership::limits;
use dynamomini_membership::seal::{Key, Keyring, Opener, ProcessId, Sealer};
use dynamomini_membership::swim::{Input, Swim};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::checks;
use super::malformed::capture_traffic;
use super::net::Net;

/// The number of messages injected before the simulation advances.
const BURST: usize = 50;
/// The maximum number of messages that a member may send in response to one message. It allows for a reply, a round of
/// gossip, and a few direct and indirect probes.
const SENT_MAX: usize = 40;
/// The number of bursts to inject into each cluster. After the last burst, the test checks that the cluster recovers.
const ROUNDS: usize = 60;

/// Returns a function that reports whether the time for fuzzing is over. Each test measures its own time, and the tests
/// run in parallel.
#[expect(clippy::disallowed_methods, reason = "fuzzing is bounded by real time")]
fn time_budget() -> impl Fn() -> bool {
    let seconds = std::env::var("FUZZ_SECONDS").ok().map(|text| text.parse().expect("FUZZ_SECONDS must be a number"));
    let (start, budget) = (std::time::Instant::now(), Duration::from_secs(seconds.unwrap_or(8)));
    move || start.elapsed() >= budget
}

/// Mutates messages with some knowledge of their structure.
struct Mutator {
    rng: StdRng,
    corpus: Vec<Vec<u8>>,
    /// Member IDs as they are encoded in messages.
    nodes: Vec<[u8; 8]>,
}

impl Mutator {
    fn new(seed: u64, corpus: Vec<Vec<u8>>, nodes: &[NodeId]) -> Self {
        let nodes = nodes.iter().map(|node| node.0.to_le_bytes()).collect();
        Self { rng: StdRng::seed_from_u64(seed), corpus, nodes }
    }

    fn sample(&mut self) -> Vec<u8> {
        let index = self.rng.random_range(0..self.corpus.len());
        self.corpus[index].clone()
    }

    fn message(&mut self) -> Vec<u8> {
        let mut bytes = self.sample();
        for _ in 0..self.rng.random_range(0..5) {
            self.mutate(&mut bytes);
        }
        bytes.truncate(2 * limits::GOSSIP_DATAGRAM_MAX);
        bytes
    }

    fn mutate(&mut self, bytes: &mut Vec<u8>) {
        let index = self.rng.random_range(0..=bytes.len());
        let rest = bytes.len() - index;
        match self.rng.random_range(0..10) {
            0 if rest > 0 => bytes[index] ^= 1 << self.rng.random_range(0..8),
            1 if rest > 0 => bytes[index] = self.rng.random(),
            2 => bytes.truncate(index),
            3 => bytes.insert(index, self.rng.random()),
            // Splice two messages.
            4 => {
                let other = self.sample();
                let from = self.rng.random_range(0..=other.len());
                bytes.truncate(index);
                bytes.extend_from_slice(&other[from..]);
            }
            // Repeat a slice at a random position.
            5 => {
                let part = bytes[index..index + self.rng.random_range(0..=rest)].to_vec();
                let to = self.rng.random_range(0..=bytes.len());
                bytes.splice(to..to, part);
            }
            6 => drop(bytes.drain(index..index + self.rng.random_range(0..=rest.min(16)))),
            // Insert the largest varints, which are invalid as lengths.
            7 => drop(bytes.splice(index..index, [0xff; 9].into_iter().chain([0x01]))),
            8 => drop(bytes.splice(index..index + rest.min(1), [0xff, 0xff, 0xff, 0xff, 0x0f])),
            // Replace one member ID with another.
            _ => {
                let offsets: Vec<usize> = bytes
                    .windows(8)
                    .enumerate()
                    .filter(|(_, window)| self.nodes.iter().any(|node| node == window))
                    .map(|(offset, _)| offset)
                    .collect();
                let node = self.nodes[self.rng.random_range(0..self.nodes.len())];
                if !offsets.is_empty() {
                    let offset = offsets[self.rng.random_range(0..offsets.len())];
                    bytes[offset..offset + 8].copy_from_slice(&node);
                }
            }
        }
    }
}

/// Only genuine datagrams are accepted, and each at most once.
#[test]
fn outsider_datagrams_are_rejected() {
    let is_expired = time_budget();
    let (_, plaintexts) = capture_traffic(1);
    let (cluster, other): (ClusterName, ClusterName) = ("fuzz".parse().unwrap(), "other".parse().unwrap());
    let mut keyring = Keyring::default();
    keyring.add(Key::new([7; 32]), 1).unwrap();
    let (sender, receiver) = (NodeId(11), NodeId(12));
    let mut sealer = Sealer::new(&cluster, sender, ProcessId(5));
    let mut foreign = Sealer::new(&other, sender, ProcessId(5));
    let mut opener = Opener::new(&cluster, receiver);
    sealer.select_key(&keyring, Duration::ZERO);
    foreign.select_key(&keyring, Duration::ZERO);
    let genuine: BTreeSet<Vec<u8>> = plaintexts.iter().take(200).map(|message| sealer.seal(message).unwrap()).collect();
    let mut corpus: Vec<Vec<u8>> = genuine.iter().cloned().collect();
    corpus.extend(plaintexts.iter().take(50).map(|message| foreign.seal(message).unwrap()));
    let mut mutator = Mutator::new(2, corpus, &[sender, receiver]);
    let (mut opened, mut rejected, mut now) = (BTreeSet::new(), 0_u64, Duration::from_secs(1));
    while !is_expired() {
        let datagram = mutator.message();
        match opener.open(&datagram, &keyring, now) {
            Ok(found) => {
                assert!(genuine.contains(&datagram), "a modified datagram was opened: {datagram:?}");
                assert!(opened.insert(datagram), "a datagram was opened twice");
                assert_eq!(found.sender, sender);
            }
            Err(_) => rejected += 1,
        }
        now += Duration::from_micros(mutator.rng.random_range(0..2_000));
        if rejected.is_multiple_of(1_000) {
            let fresh = sealer.seal(b"fresh").unwrap();
            assert!(opener.open(&fresh, &keyring, now).is_ok_and(|found| found.message == b"fresh"));
            assert_eq!(opener.senders(), 1, "forged senders consume memory");
            rejected += 1;
        }
    }
    assert!(rejected > 10_000 && !opened.is_empty(), "{rejected} rejected, {} opened", opened.len());
    println!("{rejected} datagrams from outsiders rejected, {} opened once", opened.len());
}

/// Returns the latest incarnation of each process that has ever run, by member and process ID.
fn actual_incarnations(net: &Net) -> BTreeMap<(NodeId, u64), u64> {
    let entry = |swim: &Swim| ((swim.me(), swim.own().record().process_id), swim.own().record().incarnation);
    let running = net.hosts.iter().filter_map(|host| host.swim.as_ref().map(entry));
    running.chain(net.killed.clone()).collect()
}

/// Delivers a message to a member through the input channel that `channel` selects.
fn inject(net: &mut Net, to: usize, from: usize, channel: u8, bytes: &[u8]) {
    let (address, peer) = (net.hosts[from].address, net.hosts[from].id);
    net.captured = Some(Vec::new());
    net.with_member(to, |swim, now| match channel {
        0..=5 => swim.handle(now, Input::Datagram { from: address, bytes }),
        6 => drop(swim.handle_ping(now, bytes)),
        7 => drop(swim.handle_sync(now, bytes)),
        8 => swim.handle(now, Input::SyncReply { peer, reply: Some(bytes) }),
        _ => swim.handle(now, Input::StreamPong { token: 0, reply: Some(bytes) }),
    });
    let sent = net.captured.take().unwrap_or_default().len();
    assert!(sent <= SENT_MAX, "one message made the member send {sent} messages: {bytes:?}");
}

/// Checks that each listed record comes from a process that has reached its incarnation. The corpus has genuine records of
/// a killed process, which its successor supersedes as soon as it hears of them.
fn assert_no_forged_records(net: &Net) {
    let actual = actual_incarnations(net);
    for swim in net.hosts.iter().filter_map(|host| host.swim.as_ref()) {
        assert!(swim.members().count() < net.hosts.len(), "a member lists a node that does not exist");
        for member in swim.members() {
            let record = &member.record;
            let latest = actual.get(&(member.node, record.process_id));
            assert!(
                latest.is_some_and(|latest| record.incarnation <= *latest),
                "{} is listed with incarnation {}, but its process has reached {latest:?}",
                record.name,
                record.incarnation
            );
        }
    }
}

/// A faulty member that has the gossip key may cause other members to be suspected or declared dead, but must not cause
/// any worse damage.
#[test]
fn insider_garbage_causes_no_lasting_damage() {
    let is_expired = time_budget();
    let (mut messages, mut rounds, mut seed) = (0_u64, 0, 0);
    while !is_expired() {
        seed += 1;
        let (mut net, corpus) = capture_traffic(seed);
        let nodes: Vec<NodeId> = net.hosts.iter().map(|host| host.id).collect();
        let mut mutator = Mutator::new(seed, corpus, &nodes);
        for _ in 0..ROUNDS {
            for _ in 0..BURST {
                let (bytes, channel) = (mutator.message(), mutator.rng.random_range(0..10));
                let (to, from) = (mutator.rng.random_range(0..5), mutator.rng.random_range(1..6));
                inject(&mut net, to, from, channel, &bytes);
                messages += 1;
            }
            net.run_for(Duration::from_millis(mutator.rng.random_range(1..40)));
            assert_no_forged_records(&net);
            rounds += 1;
        }
        net.conditions.loss = 0.0;
        let scenario = "fuzz::insider_garbage_causes_no_lasting_damage";
        let elapsed = net.wait_until(Duration::from_secs(120), Net::has_converged);
        checks::within(&net, scenario, "recovery", elapsed, Duration::from_secs(90));
        checks::datagrams_fit(&net, scenario);
    }
    println!("{messages} messages of an insider in {rounds} rounds and {seed} clusters");
}

/// Keyrings arrive from authenticated peers. A corrupt keyring must merge completely or not at all.
#[test]
fn corrupt_keyrings_merge_atomically() {
    let is_expired = time_budget();
    let mut keyring = Keyring::default();
    let ids: Vec<_> = (1..6_u8).map(|number| keyring.add(Key::new([number; 32]), u64::from(number)).unwrap()).collect();
    keyring.use_key(ids[2]).unwrap();
    keyring.remove(ids[0]).unwrap();
    let encoded = postcard::to_stdvec(&keyring).unwrap();
    let mut mutator = Mutator::new(3, vec![encoded, postcard::to_stdvec(&Keyring::default()).unwrap()], &[NodeId(1)]);
    let (mut decoded, mut undecodable) = (0_u64, 0_u64);
    while !is_expired() {
        let bytes = mutator.message();
        let Ok(other) = postcard::from_bytes::<Keyring>(&bytes) else {
            undecodable += 1;
            continue;
        };
        decoded += 1;
        let mut merged = keyring.clone();
        let before = merged.digest();
        match merged.merge(&other) {
            Ok(_) => assert!(merged.entries().count() <= limits::KEYS_MAX, "the keyring exceeds its limit"),
            Err(_) => assert_eq!(merged.digest(), before, "a failed merge changed the keyring"),
        }
        // The merged state must not prevent the next key change.
        assert!(merged.use_key(ids[3]).is_ok() || merged.key(ids[3]).is_none());
        let again = merged.digest();
        assert!(merged.merge(&other).is_err() || merged.digest() == again, "merging is not idempotent");
    }
    assert!(decoded > 100 && undecodable > 100, "{decoded} decoded, {undecodable} undecodable");
    println!("{decoded} corrupt keyrings merged, {undecodable} undecodable");
}
