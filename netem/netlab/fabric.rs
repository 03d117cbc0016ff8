//! Routes packets over the emulated links, queues them until they are due, and counts what happens to them.
//!
//! This module is pure: the caller supplies packets and the time.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use crate::distribution::Distribution;
use crate::ecn;
use crate::impairment::Impairment;
use crate::link::{Fate, Link, Packet};

/// The packet counters of one link direction.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct Counts {
    pub(crate) offered: u64,
    pub(crate) arrived: u64,
    /// Dropped by the configured loss model.
    pub(crate) lost: u64,
    /// Dropped because the link's queue was at its limit.
    pub(crate) full: u64,
    /// Dropped because the link was cut, either when the packet was sent or when it was due for delivery.
    pub(crate) cut: u64,
    pub(crate) duplicated: u64,
    pub(crate) corrupted: u64,
    pub(crate) reordered: u64,
    /// Dropped by CoDel.
    pub(crate) congested: u64,
    /// Marked by CoDel.
    pub(crate) marked: u64,
}

/// A packet in flight.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct QueuedPacket {
    at: Duration,
    /// Orders packets that are due at the same time.
    sequence: u64,
    from: usize,
    to: usize,
    packet: Vec<u8>,
}

/// A packet that is ready for delivery.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Arrival {
    pub(crate) to: usize,
    pub(crate) packet: Vec<u8>,
    /// Time since the packet was due.
    pub(crate) late: Duration,
}

struct Direction {
    link: Link,
    /// The netem parameters as they were given, for display.
    spec: String,
    is_cut: bool,
    counts: Counts,
}

/// The links between all pairs of nodes.
pub(crate) struct Fabric {
    nodes: usize,
    addresses: BTreeMap<IpAddr, usize>,
    directions: Vec<Direction>,
    queue: BinaryHeap<Reverse<QueuedPacket>>,
    sequence: u64,
    /// The number of packets that were sent to an address that belongs to no node.
    strays: u64,
}

impl Fabric {
    /// Creates unimpaired links between all nodes. Each link has its own random stream, derived from `seed`.
    pub(crate) fn new(nodes: usize, seed: u64) -> Self {
        let direction = |number: usize| {
            // The generator hashes its seed, so consecutive seeds give unrelated streams.
            let link_seed = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15).wrapping_add(number as u64);
            let link = Link::new(Impairment::default(), None, link_seed);
            Direction { link, spec: String::new(), is_cut: false, counts: Counts::default() }
        };
        let directions = (0..nodes * nodes).map(direction).collect();
        Self { nodes, addresses: BTreeMap::new(), directions, queue: BinaryHeap::new(), sequence: 0, strays: 0 }
    }

    /// Assigns an additional address to a node.
    pub(crate) fn assign(&mut self, address: IpAddr, node: usize) {
        self.addresses.insert(address, node);
    }

    /// Removes an address.
    pub(crate) fn unassign(&mut self, address: IpAddr) {
        self.addresses.remove(&address);
    }

    fn direction(&mut self, from: usize, to: usize) -> &mut Direction {
        &mut self.directions[from * self.nodes + to]
    }

    /// Sets the impairment of one link direction.
    pub(crate) fn set_impairment(
        &mut self,
        from: usize,
        to: usize,
        spec: &str,
        impairment: Impairment,
        table: Option<Distribution>,
    ) {
        let direction = self.direction(from, to);
        direction.link.set_impairment(impairment, table);
        spec.clone_into(&mut direction.spec);
    }

    /// Cuts or restores one link direction.
    pub(crate) fn cut(&mut self, from: usize, to: usize, is_cut: bool) {
        self.direction(from, to).is_cut = is_cut;
    }

    /// Returns the sender, receiver, netem parameters, cut flag and counters of each link direction.
    pub(crate) fn directions(&self) -> impl Iterator<Item = (usize, usize, &str, bool, Counts)> {
        self.directions.iter().enumerate().filter_map(|(index, direction)| {
            let (from, to) = (index / self.nodes, index % self.nodes);
            (from != to).then_some((from, to, direction.spec.as_str(), direction.is_cut, direction.counts))
        })
    }

    /// Returns the number of packets sent to unassigned addresses.
    pub(crate) fn strays(&self) -> u64 {
        self.strays
    }

    /// Resets all counters.
    pub(crate) fn reset_counters(&mut self) {
        self.directions.iter_mut().for_each(|direction| direction.counts = Counts::default());
        self.strays = 0;
    }

    /// Accepts a packet that a node has sent.
    pub(crate) fn offer(&mut self, now: Duration, from: usize, packet: &[u8]) {
        let Some(to) = destination(packet).and_then(|address| self.addresses.get(&address).copied()) else {
            self.strays += 1;
            return;
        };
        let direction = self.direction(from, to);
        direction.counts.offered += 1;
        if direction.is_cut {
            direction.counts.cut += 1;
            return;
        }
        let (original, duplicate) =
            direction.link.offer(now, Packet { length: packet.len(), is_ecn_capable: ecn::is_capable(packet) });
        // As in the kernel, the duplicate is queued first.
        for fate in duplicate.into_iter().chain(Some(original)) {
            self.send(fate, from, to, packet);
        }
    }

    fn send(&mut self, fate: Fate, from: usize, to: usize, packet: &[u8]) {
        let counts = &mut self.direction(from, to).counts;
        match fate {
            Fate::Lost => counts.lost += 1,
            Fate::Full => counts.full += 1,
            Fate::Congested => counts.congested += 1,
            Fate::Arrives { at, flip, overtakes, is_copy, is_marked } => {
                counts.marked += u64::from(is_marked);
                counts.duplicated += u64::from(is_copy);
                counts.reordered += u64::from(overtakes);
                counts.corrupted += u64::from(flip.is_some());
                let mut packet = packet.to_vec();
                if is_marked {
                    ecn::mark(&mut packet);
                }
                if let Some(random) = flip {
                    flip_bit(&mut packet, random);
                }
                self.sequence += 1;
                self.queue.push(Reverse(QueuedPacket { at, sequence: self.sequence, from, to, packet }));
            }
        }
    }

    /// Removes and returns the next packet that is due.
    pub(crate) fn pop_due(&mut self, now: Duration) -> Option<Arrival> {
        while self.next_due()? <= now {
            let Reverse(QueuedPacket { at, from, to, packet, .. }) = self.queue.pop()?;
            let direction = self.direction(from, to);
            direction.link.arrived();
            if direction.is_cut {
                direction.counts.cut += 1;
                continue;
            }
            direction.counts.arrived += 1;
            return Some(Arrival { to, packet, late: now.saturating_sub(at) });
        }
        None
    }

    /// Returns the time at which the next packet is due.
    pub(crate) fn next_due(&self) -> Option<Duration> {
        self.queue.peek().map(|Reverse(waiting)| waiting.at)
    }
}

/// Returns the destination address of an IPv4 or IPv6 packet.
fn destination(packet: &[u8]) -> Option<IpAddr> {
    match packet.first()? >> 4 {
        4 => Some(Ipv4Addr::from(<[u8; 4]>::try_from(packet.get(16..20)?).ok()?).into()),
        6 => Some(Ipv6Addr::from(<[u8; 16]>::try_from(packet.get(24..40)?).ok()?).into()),
        _ => None,
    }
}

/// Flips one bit, selected by `random`. The first byte is never changed: it holds the IP version, and the receiving
/// kernel rejects a packet whose version is invalid.
fn flip_bit(packet: &mut [u8], random: u64) {
    let bits = (packet.len() as u64).saturating_sub(1) * 8;
    if let Some(bit) = random.checked_rem(bits)
        && let Some(byte) = usize::try_from(bit / 8 + 1).ok().and_then(|index| packet.get_mut(index))
    {
        *byte ^= 1 << (bit % 8);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn packet(to: usize, body: u8) -> Vec<u8> {
        let mut packet = vec![0; 60];
        packet[0] = 0x45;
        packet[16..20].copy_from_slice(&[10, 0, 0, u8::try_from(to).unwrap()]);
        packet[59] = body;
        packet
    }

    fn fabric() -> Fabric {
        let mut fabric = Fabric::new(3, 1);
        (0..3).for_each(|node| fabric.assign(IpAddr::from([10, 0, 0, u8::try_from(node).unwrap()]), node));
        fabric
    }

    fn set_impairment(fabric: &mut Fabric, from: usize, to: usize, spec: &str) {
        fabric.set_impairment(from, to, spec, Impairment::parse(spec).unwrap(), None);
    }

    fn counts(fabric: &Fabric, from: usize, to: usize) -> Counts {
        fabric.directions().find(|direction| (direction.0, direction.1) == (from, to)).unwrap().4
    }

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn packets_reach_their_destination_in_time_order() {
        let mut fabric = fabric();
        set_impairment(&mut fabric, 0, 1, "delay 5ms");
        fabric.offer(MS, 0, &packet(1, 1));
        fabric.offer(MS, 0, &packet(2, 2));
        fabric.offer(2 * MS, 0, &packet(1, 3));
        assert_eq!(fabric.pop_due(3 * MS), Some(Arrival { to: 2, packet: packet(2, 2), late: 2 * MS }));
        assert_eq!((fabric.pop_due(5 * MS), fabric.next_due()), (None, Some(6 * MS)));
        assert_eq!(fabric.pop_due(10 * MS).unwrap().packet, packet(1, 1));
        assert_eq!(fabric.pop_due(10 * MS).unwrap().packet, packet(1, 3));
        assert_eq!((fabric.pop_due(10 * MS), fabric.next_due()), (None, None));
    }

    #[test]
    fn simultaneous_packets_keep_their_order() {
        let mut fabric = fabric();
        (0..100).for_each(|body| fabric.offer(MS, 0, &packet(1, body)));
        let bodies: Vec<u8> = std::iter::from_fn(|| fabric.pop_due(MS)).map(|arrival| arrival.packet[59]).collect();
        assert_eq!(bodies, (0..100).collect::<Vec<u8>>());
    }

    #[test]
    fn cut_is_one_way_and_drops_packets_in_flight() {
        let mut fabric = fabric();
        set_impairment(&mut fabric, 0, 1, "delay 5ms");
        fabric.offer(MS, 0, &packet(1, 1));
        fabric.cut(0, 1, true);
        fabric.offer(2 * MS, 0, &packet(1, 2));
        fabric.offer(2 * MS, 1, &packet(0, 3));
        assert_eq!(fabric.pop_due(10 * MS).unwrap().packet, packet(0, 3));
        assert_eq!(fabric.pop_due(10 * MS), None);
        assert_eq!(counts(&fabric, 0, 1), Counts { offered: 2, cut: 2, ..Counts::default() });
        fabric.cut(0, 1, false);
        fabric.offer(11 * MS, 0, &packet(1, 4));
        assert!(fabric.pop_due(20 * MS).is_some());
    }

    #[test]
    fn every_packet_is_accounted_for() {
        let mut fabric = fabric();
        set_impairment(&mut fabric, 0, 1, "delay 5ms 4ms loss 10% duplicate 10% corrupt 10% limit 20");
        for step in 1..=2_000 {
            fabric.offer(step * MS / 4, 0, &packet(1, 0));
            while fabric.pop_due(step * MS / 4).is_some() {}
        }
        while fabric.pop_due(MS * 10_000).is_some() {}
        let Counts { offered, arrived, lost, full, duplicated, corrupted, .. } = counts(&fabric, 0, 1);
        assert_eq!(offered, 2_000);
        assert!(lost > 100 && full > 0 && duplicated > 100 && corrupted > 100);
        // A duplicate that is dropped is counted in `lost` or `full` but not in `duplicated`, so the right-hand side
        // can be larger.
        assert!(offered + duplicated <= arrived + lost + full);
    }

    #[test]
    fn codel_marks_only_packets_that_allow_it() {
        for is_capable in [false, true] {
            let mut fabric = fabric();
            set_impairment(&mut fabric, 0, 1, "rate 100kbit codel ecn");
            let mut packet = packet(1, 0);
            packet[1] = u8::from(is_capable);
            for _ in 0..200 {
                fabric.offer(MS, 0, &packet);
            }
            let arrivals = std::iter::from_fn(|| fabric.pop_due(10_000 * MS));
            let changed = arrivals.filter(|arrival| arrival.packet != packet).count();
            let Counts { congested, marked, .. } = counts(&fabric, 0, 1);
            assert_eq!((marked > 0, congested > 0, changed as u64), (is_capable, !is_capable, marked));
        }
    }

    #[test]
    fn corruption_flips_one_bit() {
        let mut fabric = fabric();
        set_impairment(&mut fabric, 0, 1, "corrupt 100%");
        fabric.offer(MS, 0, &packet(1, 0));
        let arrived = fabric.pop_due(MS).unwrap().packet;
        let bits: u32 = arrived.iter().zip(packet(1, 0)).map(|(one, two)| (one ^ two).count_ones()).sum();
        assert_eq!(bits, 1);
    }

    #[test]
    fn strays_are_counted_and_addresses_move() {
        let mut fabric = fabric();
        fabric.offer(MS, 0, &packet(9, 0));
        fabric.offer(MS, 0, &[0x60, 0]);
        fabric.offer(MS, 0, &[]);
        assert_eq!(fabric.strays(), 3);
        fabric.assign(IpAddr::from([10, 0, 0, 9]), 1);
        fabric.unassign(IpAddr::from([10, 0, 0, 1]));
        fabric.offer(MS, 0, &packet(9, 7));
        fabric.offer(MS, 0, &packet(1, 8));
        assert_eq!(fabric.pop_due(MS).unwrap().packet[59], 7);
        assert_eq!((fabric.pop_due(MS), fabric.strays()), (None, 4));
    }
}
