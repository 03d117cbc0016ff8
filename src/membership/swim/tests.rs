//! Unit tests that feed hand-built datagrams to a single state machine.

use std::sync::Arc;
use std::time::Duration;

use dynamomini_model::types::{NodeName, Zone};

use super::message::{Accusation, Accuser, Belief, Header, Part, VERSION, Writer, decode};
use super::*;

struct FakeSigner;

impl Signer for FakeSigner {
    fn sign(&self, bytes: &[u8]) -> Vec<u8> {
        vec![u8::try_from(bytes.len() % 251).unwrap(); 64]
    }

    fn verify(&self, _: &Record, bytes: &[u8], signature: &[u8]) -> bool {
        signature == self.sign(bytes)
    }
}

pub(super) fn record(name: &str) -> Record {
    Record {
        cluster: 0x0102_0304_0506_0708,
        name: NodeName::new(name).unwrap(),
        process_id: 5,
        incarnation: 3,
        rival: None,
        left: false,
        gossip: format!("10.0.0.{}:7401", name.len()).parse().unwrap(),
        quic: "10.0.0.1:7400".to_owned(),
        admin: Some("10.0.0.1:7402".to_owned()),
        zone: Zone::new("z").unwrap(),
        weight: 100,
        software: "0.1.0".to_owned(),
        protocol: 1,
        state: ClusterState::Active,
        storage: StorageHealth::Ok,
        clock_offset_ms: Some(-4),
        certificate: Certificate { fingerprint: [9; 32], expires_s: 1_800_000_000 },
        key: vec![7; 32],
        config: 99,
    }
}

fn signed(name: &str) -> Signed {
    Signed::new(record(name), &FakeSigner).unwrap()
}

/// Creates a member named `a` that considers `others` alive.
fn swim(others: &[&str]) -> Swim {
    let restored = others.iter().map(|name| Restored { signed: signed(name), alive: true }).collect();
    let mut swim = Swim::new(Config::lan(), record("a"), restored, Arc::new(FakeSigner), 1, Duration::ZERO).unwrap();
    // Discard the initial broadcast of the local record, which would be piggybacked on replies.
    swim.broadcasts.forget(swim.me);
    swim
}

fn datagram(from: &str, belief: Belief, parts: &[Part<'_>]) -> Vec<u8> {
    let record = record(from);
    let header = Header {
        version: VERSION,
        cluster: 0x0506_0708,
        from: record.node(),
        record_version: record.version(),
        view: 0,
        belief,
    };
    let mut writer = Writer::new(&header, 1_336);
    parts.iter().for_each(|part| assert!(writer.push(part)));
    writer.finish()
}

fn node(name: &str) -> NodeId {
    record(name).node()
}

fn accused(of: &str, by: &[&str]) -> Accusation {
    let accusers = by.iter().map(|name| Accuser { node: node(name), port_closed: false }).collect();
    Accusation { node: node(of), record_version: record(of).version(), accusers }
}

fn liveness(swim: &Swim, name: &str) -> Liveness {
    swim.member(node(name)).unwrap().liveness
}

#[test]
fn wire_encoding_is_stable() {
    let bytes = datagram(
        "bb",
        Belief::Suspect(300),
        &[
            Part::Ping { seq: 7, target: NodeId(1) },
            Part::Nack { seq: 7, port_closed: true },
            Part::Suspect(Accusation {
                node: NodeId(2),
                record_version: RecordVersion { incarnation: 1, process_id: 2 },
                accusers: vec![Accuser { node: NodeId(3), port_closed: true }],
            }),
        ],
    );
    let hex = data_encoding::HEXLOWER.encode(&bytes);
    assert_eq!(hex, PINNED);
    let size = signed("bb").size();
    assert!((150..=300).contains(&size), "a typical record takes {size} bytes");
}

const PINNED: &str = "01080706057e2ff3701cff714b0305000000000000000000000003ac0200070100000000000000\
    03070106020000000000000001020000000000000001030000000000000001";

#[test]
fn only_the_target_acks_a_ping() {
    let mut swim = swim(&["bb", "ccc"]);
    let ping = |target: &str| datagram("bb", Belief::Up(3), &[Part::Ping { seq: 7, target: node(target) }]);
    let reply = swim.handle_ping(Duration::ZERO, &ping("a")).unwrap();
    assert_eq!(decode(&reply).unwrap().parts, [Part::Ack { seq: 7 }]);
    let reply = swim.handle_ping(Duration::ZERO, &ping("ccc")).unwrap();
    assert_eq!(decode(&reply).unwrap().parts, [Part::Record(swim.own.envelope())]);
    assert_eq!(swim.counters.misdirected, 1);
}

#[test]
fn death_claim_is_refuted_exactly_once() {
    let mut swim = swim(&["bb", "ccc"]);
    for (at, refutations) in [(0, 1), (200, 1)] {
        let reply = swim.handle_ping(Duration::from_millis(at), &datagram("bb", Belief::Dead(3), &[])).unwrap();
        assert_eq!(decode(&reply).unwrap().parts[0], Part::Record(swim.own.envelope()));
        assert_eq!((swim.own.record().incarnation, swim.counters.refutations), (4, refutations));
    }
}

#[test]
fn only_a_signed_record_raises_the_incarnation() {
    let mut swim = swim(&["bb"]);
    let reply = swim.handle_ping(Duration::ZERO, &datagram("bb", Belief::Dead(u64::MAX), &[])).unwrap();
    assert!(decode(&reply).unwrap().parts.contains(&Part::Want { node: swim.me }));
    assert_eq!(swim.own.record().incarnation, 3);
    let old = Signed::new(Record { incarnation: 900, process_id: 1, ..record("a") }, &FakeSigner).unwrap();
    swim.handle_ping(Duration::ZERO, &datagram("bb", Belief::Up(3), &[Part::Record(old.envelope())]));
    assert_eq!((swim.own.record().incarnation, swim.own.record().rival), (901, Some(1)));
}

#[test]
fn forged_and_out_of_range_records_are_rejected() {
    let mut swim = swim(&["bb"]);
    let newer = Signed::new(Record { incarnation: 9, ..record("bb") }, &FakeSigner).unwrap();
    let forged = super::record::Envelope { signature: &[0; 64], ..newer.envelope() };
    swim.handle_ping(Duration::ZERO, &datagram("bb", Belief::Up(3), &[Part::Record(forged)]));
    assert_eq!((swim.counters.records_forged, swim.member(node("bb")).unwrap().record.incarnation), (1, 3));
    let beyond = Record { incarnation: u64::MAX, ..record("bb") };
    assert_eq!(Signed::new(beyond.clone(), &FakeSigner), Err(RecordError::TooLarge));
    let bytes = postcard::to_stdvec(&beyond).unwrap();
    let signature = FakeSigner.sign(&bytes);
    let envelope = super::record::Envelope { bytes: &bytes, signature: &signature };
    swim.handle_ping(Duration::ZERO, &datagram("bb", Belief::Up(3), &[Part::Record(envelope)]));
    assert_eq!(swim.counters.records_malformed, 1);
}

#[test]
fn death_claim_must_be_recent_and_confirmed() {
    let others = ["bb", "ccc", "dddd", "eeeee"];
    for (by, age, expected) in [
        (&["bb"][..], 0, Liveness::Suspect),
        (&["bb", "ccc", "dddd"][..], 0, Liveness::Dead),
        (&["bb", "ccc", "dddd"][..], 5_000, Liveness::Alive),
    ] {
        let mut swim = swim(&others);
        let dead = Part::Dead { accusation: accused("eeeee", by), age };
        swim.handle_ping(Duration::ZERO, &datagram("bb", Belief::Up(3), &[dead]));
        assert_eq!(liveness(&swim, "eeeee"), expected, "{by:?} {age}");
    }
}

#[test]
fn accusation_of_old_record_version_is_ignored() {
    let mut swim = swim(&["bb", "ccc"]);
    let mut old = accused("ccc", &["bb"]);
    old.record_version.incarnation = 2;
    let reply = swim.handle_ping(Duration::ZERO, &datagram("bb", Belief::Up(3), &[Part::Suspect(old)])).unwrap();
    assert_eq!((liveness(&swim, "ccc"), swim.counters.stale), (Liveness::Alive, 1));
    assert_eq!(
        decode(&reply).unwrap().parts,
        [Part::Record(signed("ccc").envelope())],
        "the reply carries the newer record"
    );
}

#[test]
fn relay_nacks_before_requester_times_out() {
    let mut swim = swim(&["bb", "ccc"]);
    let relay = Part::Relay { seq: 42, target: node("ccc"), incarnation: 3 };
    swim.handle(
        Duration::ZERO,
        Input::Datagram { from: record("bb").gossip, bytes: &datagram("bb", Belief::Up(3), &[relay]) },
    );
    let timeout = swim.config.relay_timeout;
    let mut nacked = None;
    while nacked.is_none() {
        let now = swim.deadline().unwrap();
        assert!(now < timeout, "no nack within the requester's timeout");
        swim.handle(now, Input::Timer);
        for effect in swim.take_effects() {
            if let Effect::Send { to, bytes } = effect
                && to == record("bb").gossip
                && decode(&bytes).unwrap().parts.contains(&Part::Nack { seq: 42, port_closed: false })
            {
                nacked = Some(now);
            }
        }
    }
    assert_eq!(nacked, Some(timeout * 4 / 5));
}

#[test]
fn gossip_about_the_only_peer_ends() {
    let mut swim = swim(&["bb"]);
    swim.broadcast(Duration::ZERO, node("bb"));
    swim.take_effects();
    for second in 1..=20 {
        swim.gossip(Duration::from_secs(second));
    }
    let sent = swim.take_effects().iter().filter(|effect| matches!(effect, Effect::Send { .. })).count();
    assert_eq!(u32::try_from(sent), Ok(swim.config.retransmit_limit(2)));
}

#[test]
fn other_clusters_are_ignored() {
    let mut swim = swim(&["bb"]);
    let mut bytes = datagram("bb", Belief::Unknown, &[Part::Hello]);
    bytes[1] ^= 1;
    assert_eq!(swim.handle_ping(Duration::ZERO, &bytes), None);
    let foreign = Signed::new(Record { cluster: 1, ..record("ccc") }, &FakeSigner).unwrap();
    swim.handle_ping(Duration::ZERO, &datagram("bb", Belief::Up(3), &[Part::Record(foreign.envelope())]));
    assert_eq!((swim.counters.other_cluster, swim.counters.records_other_cluster), (1, 1));
    assert!(swim.member(node("ccc")).is_none());
}

#[test]
fn signed_record_round_trips_and_is_validated() {
    let signed = signed("bb");
    let mut bytes = signed.to_bytes();
    let cluster = signed.record().cluster;
    assert_eq!(Signed::from_bytes(&bytes, cluster, &FakeSigner).unwrap(), signed);
    assert_eq!(Signed::from_bytes(&bytes, cluster + 1, &FakeSigner), Err(RecordError::OtherCluster));
    bytes.push(0);
    assert_eq!(Signed::from_bytes(&bytes, cluster, &FakeSigner), Err(RecordError::Malformed));
}

#[test]
fn eviction_emits_forgotten_event() {
    let mut swim = swim(&["bb"]);
    let gone: Vec<Record> = (0..limits::MEMBERS_REMEMBERED_MAX + 5)
        .map(|number| Record { name: NodeName::new(format!("g{number}")).unwrap(), left: true, ..record("ccc") })
        .collect();
    for record in &gone {
        let signed = Signed::new(record.clone(), &FakeSigner).unwrap();
        swim.handle_ping(Duration::ZERO, &datagram("bb", Belief::Up(3), &[Part::Record(signed.envelope())]));
    }
    let missing = gone.iter().map(Record::node).filter(|node| swim.member(*node).is_none());
    let missing: std::collections::BTreeSet<NodeId> = missing.collect();
    let forgotten = swim.take_events().into_iter().filter_map(|event| match event {
        Event::Forgotten(node) => Some(node),
        _ => None,
    });
    assert_eq!(forgotten.collect::<std::collections::BTreeSet<_>>(), missing);
    assert_eq!(missing.len(), 6, "the table also holds one live member, so six departed members must be evicted");
}
