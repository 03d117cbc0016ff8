//! Tests for datagram validation, replay protection, key rotation and keyring merging.

use std::time::Duration;

use dynamomini_model::types::{ClusterName, NodeId};
use proptest::prelude::*;

use super::*;
use crate::limits;

const NOW: Duration = Duration::from_secs(100);

fn cluster(name: &str) -> ClusterName {
    name.parse().unwrap()
}

fn key(number: u8) -> Key {
    Key::new([number; 32])
}

fn ring_of(numbers: &[u8]) -> Keyring {
    let mut ring = Keyring::default();
    for number in numbers {
        ring.add(key(*number), u64::from(*number)).unwrap();
    }
    ring
}

fn sealer(name: &str, sender: u64, boot: u64, ring: &Keyring) -> Sealer {
    let mut sealer = Sealer::new(&cluster(name), NodeId(sender), ProcessId(boot));
    sealer.select_key(ring, NOW);
    sealer
}

fn opener() -> Opener {
    Opener::new(&cluster("a"), NodeId(99))
}

#[test]
fn sealed_datagram_opens_once() {
    let ring = ring_of(&[1]);
    let mut sealer = sealer("a", 1, 1, &ring);
    let mut opener = opener();
    let datagram = sealer.seal(b"hello").unwrap();
    assert_eq!(datagram.len(), 5 + OVERHEAD);
    let opened = opener.open(&datagram, &ring, NOW).unwrap();
    assert_eq!(opened, Opened { sender: NodeId(1), boot: ProcessId(1), message: b"hello".to_vec() });
    assert_eq!(opener.open(&datagram, &ring, NOW), Err(DropReason::Replayed));
}

#[test]
fn invalid_datagrams_report_their_drop_reason() {
    let ring = ring_of(&[1]);
    let mut opener = opener();
    let foreign = sealer("b", 1, 1, &ring).seal(b"x").unwrap();
    assert_eq!(opener.open(&foreign, &ring, NOW), Err(DropReason::WrongCluster));
    // Overwrite the cluster tag in the header of the foreign datagram with this cluster's tag. The datagram is still
    // rejected, because the full cluster ID is authenticated.
    let mut marked = foreign.clone();
    marked[1..3].copy_from_slice(&sealer("a", 1, 1, &ring).seal(b"x").unwrap()[1..3]);
    assert_eq!(opener.open(&marked, &ring, NOW), Err(DropReason::Forged));
    let unknown = sealer("a", 1, 1, &ring_of(&[2])).seal(b"x").unwrap();
    assert_eq!(opener.open(&unknown, &ring, NOW), Err(DropReason::UnknownKey));
    let own = sealer("a", 99, 1, &ring).seal(b"x").unwrap();
    assert_eq!(opener.open(&own, &ring, NOW), Err(DropReason::OwnName));
    assert_eq!(opener.open(b"", &ring, NOW), Err(DropReason::Junk));
    assert_eq!(opener.open(&unknown[..20], &ring, NOW), Err(DropReason::Truncated));
    assert_eq!(opener.senders(), 0, "a dropped datagram changed the opener's state");
}

#[test]
fn earlier_process_is_rejected_until_later_one_is_silent_or_replaced() {
    let ring = ring_of(&[1]);
    let mut opener = opener();
    let (mut old, mut new) = (sealer("a", 1, 5, &ring), sealer("a", 1, 6, &ring));
    opener.open(&old.seal(b"1").unwrap(), &ring, NOW).unwrap();
    opener.open(&new.seal(b"2").unwrap(), &ring, NOW).unwrap();
    let late = old.seal(b"3").unwrap();
    assert_eq!(opener.open(&late, &ring, NOW), Err(DropReason::OldBoot));
    opener.open(&late, &ring, NOW + limits::PROCESS_ID_RESET_TIMEOUT).unwrap();
    opener.open(&new.seal(b"4").unwrap(), &ring, NOW + limits::PROCESS_ID_RESET_TIMEOUT).unwrap();
    opener.set_process_id(NodeId(1), ProcessId(5), NOW + limits::PROCESS_ID_RESET_TIMEOUT);
    opener.open(&old.seal(b"5").unwrap(), &ring, NOW + limits::PROCESS_ID_RESET_TIMEOUT).unwrap();
}

#[test]
fn process_ids_increase_despite_clock_rollback() {
    let first = ProcessId::after(None, 1_000_000, 7);
    let second = ProcessId::after(Some(first), 900_000, 9);
    assert!(second > first && ProcessId::after(Some(second), 2_000_000, 0) > second);
}

#[test]
fn full_sender_table_evicts_least_recently_heard() {
    let ring = ring_of(&[1]);
    let mut opener = opener();
    let first = sealer("a", 1_000_000, 1, &ring).seal(b"x").unwrap();
    opener.open(&first, &ring, NOW).unwrap();
    for sender in 1_000_001..1_000_001 + limits::GOSSIP_SENDERS_MAX as u64 {
        opener.set_process_id(NodeId(sender), ProcessId(1), NOW + Duration::from_secs(1));
    }
    assert_eq!(opener.senders(), limits::GOSSIP_SENDERS_MAX);
    assert!(opener.open(&first, &ring, NOW).is_ok(), "the least recently heard sender was not evicted");
}

#[test]
fn rotation_delays_new_key_and_accepts_old_key_until_removed() {
    let mut ring = ring_of(&[1]);
    let mut sealer = sealer("a", 1, 1, &ring);
    let mut opener = opener();
    let second = ring.add(key(2), 2).unwrap();
    ring.use_key(second).unwrap();
    sealer.select_key(&ring, NOW);
    assert_eq!(sealer.key_id(), Some(key(1).id()), "peers may not have the new key yet");
    let before = sealer.seal(b"old").unwrap();
    sealer.select_key(&ring, NOW + limits::KEY_ACTIVATION_DELAY);
    assert_eq!(sealer.key_id(), Some(second));
    let after = sealer.seal(b"new").unwrap();
    assert_eq!(ring.remove(second), Err(KeyringError::InUse(second)));
    opener.open(&after, &ring, NOW).unwrap();
    ring.remove(key(1).id()).unwrap();
    opener.keys_changed(&ring);
    assert_eq!(opener.open(&before, &ring, NOW), Err(DropReason::UnknownKey));
    assert_eq!(ring.add(key(1), 9), Err(KeyringError::Removed(key(1).id())));
}

#[test]
fn sealer_drops_removed_key_immediately() {
    let mut ring = ring_of(&[1, 2]);
    let mut sealer = sealer("a", 1, 1, &ring);
    assert_eq!(sealer.key_id(), Some(key(1).id()), "the oldest key is used until one is activated");
    ring.use_key(key(2).id()).unwrap();
    ring.remove(key(1).id()).unwrap();
    sealer.select_key(&ring, NOW);
    assert_eq!(sealer.key_id(), Some(key(2).id()));
    sealer.select_key(&Keyring::default(), NOW);
    assert_eq!((sealer.key_id(), sealer.seal(b"x")), (None, None));
}

#[test]
fn keyring_rejects_overflow_and_mismatched_ids() {
    let mut ring = Keyring::default();
    for number in 0..limits::KEYS_MAX {
        let mut bytes = [0; 32];
        bytes[..8].copy_from_slice(&(number as u64).to_le_bytes());
        ring.add(Key::new(bytes), 0).unwrap();
    }
    assert_eq!(ring.add(key(255), 0), Err(KeyringError::Full));
    assert_eq!(ring.clone().merge(&ring_of(&[255])), Err(KeyringError::Full));
    let bytes = postcard::to_stdvec(&ring_of(&[1])).unwrap();
    let misnamed: Keyring = postcard::from_bytes(&[&bytes[..1], &[7; 8], &bytes[9..]].concat()).unwrap();
    assert!(matches!(Keyring::default().merge(&misnamed), Err(KeyringError::IdMismatch(_))));
}

#[test]
fn key_id_round_trips_through_text() {
    let id = key(1).id();
    assert_eq!(id.to_string().parse(), Ok(id));
    assert!("12".parse::<KeyId>().is_err() && "+000000000000000".parse::<KeyId>().is_err());
}

/// An operator's change to a keyring.
#[derive(Debug, Clone)]
enum Step {
    Add(u8),
    Use(u8),
    Remove(u8),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = (0..3u8, 0..6u8).prop_map(|(kind, number)| match kind {
        0 => Step::Add(number),
        1 => Step::Use(number),
        _ => Step::Remove(number),
    });
    proptest::collection::vec(step, 0..12)
}

fn after(steps: &[Step]) -> Keyring {
    let mut ring = ring_of(&[0, 1]);
    for step in steps {
        // A rejected step leaves the keyring unchanged.
        let _result = match step {
            Step::Add(number) => ring.add(key(*number), u64::from(*number)).map(drop),
            Step::Use(number) => ring.use_key(key(*number).id()),
            Step::Remove(number) => ring.remove(key(*number).id()),
        };
    }
    ring
}

proptest! {
    #[test]
    fn merge_is_order_independent_and_keeps_removals(a in steps(), b in steps(), c in steps()) {
        let [a, b, c] = [after(&a), after(&b), after(&c)];
        let merged = |rings: [&Keyring; 3]| {
            let mut union = Keyring::default();
            for ring in rings {
                union.merge(ring).unwrap();
            }
            union
        };
        let union = merged([&a, &b, &c]);
        for other in [merged([&c, &b, &a]), merged([&b, &a, &c]), merged([&c, &a, &b])] {
            prop_assert_eq!(&union, &other);
            prop_assert_eq!(union.digest(), other.digest());
        }
        prop_assert!(!union.clone().merge(&union).unwrap());
        for (id, entry) in [&a, &b, &c].into_iter().flat_map(Keyring::entries) {
            if entry.key.is_none() {
                prop_assert!(union.key(id).is_none());
            }
        }
    }

    #[test]
    fn corrupt_datagram_is_rejected_without_side_effects(at in 0..80usize, bit in 0..8u8, cut in 0..80usize) {
        let ring = ring_of(&[1]);
        let datagram = sealer("a", 1, 1, &ring).seal(&[7; 35]).unwrap();
        let mut opener = opener();
        let mut corrupt = datagram.clone();
        corrupt[at % datagram.len()] ^= 1 << bit;
        prop_assert!(opener.open(&corrupt, &ring, NOW).is_err());
        prop_assert!(opener.open(&datagram[..cut.min(datagram.len() - 1)], &ring, NOW).is_err());
        prop_assert_eq!(opener.senders(), 0);
        prop_assert!(opener.open(&datagram, &ring, NOW).is_ok());
    }

    #[test]
    fn random_bytes_are_rejected(junk in proptest::collection::vec(any::<u8>(), 0..200), plausible in any::<bool>()) {
        let ring = ring_of(&[1]);
        let mut junk = junk;
        if plausible && junk.len() > 7 {
            let real = sealer("a", 1, 1, &ring).seal(b"").unwrap();
            junk[..7].copy_from_slice(&real[..7]);
        }
        let mut opener = opener();
        prop_assert!(opener.open(&junk, &ring, NOW).is_err());
        prop_assert_eq!(opener.senders(), 0);
    }

    #[test]
    fn each_datagram_is_opened_at_most_once_in_any_order(order in proptest::collection::vec(0..60usize, 0..200)) {
        let ring = ring_of(&[1]);
        let mut sealer = sealer("a", 1, 1, &ring);
        let mut opener = opener();
        let datagrams: Vec<_> = (0..60).map(|_| sealer.seal(b"x").unwrap()).collect();
        let mut seen = std::collections::BTreeSet::new();
        for at in order {
            prop_assert_eq!(opener.open(&datagrams[at], &ring, NOW).is_ok(), seen.insert(at));
        }
    }

    #[test]
    fn replay_window_matches_set_model(steps in proptest::collection::vec(0..3000u64, 1..300)) {
        let mut window = super::window::ReplayWindow::default();
        let mut seen = std::collections::BTreeSet::new();
        for counter in steps {
            let highest = seen.last().copied().unwrap_or(0);
            let recent = counter + limits::REPLAY_WINDOW as u64 > highest;
            prop_assert_eq!(window.is_fresh(counter), recent && !seen.contains(&counter));
            if window.is_fresh(counter) {
                window.mark(counter);
                seen.insert(counter);
            }
        }
    }
}
