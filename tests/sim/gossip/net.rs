//! A discrete-event simulator for gossip. Datagrams can be lost, delayed, reordered, duplicated or blocked; streams
//! slow down under loss; processes can be paused, killed and restarted.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use dynamomini::types::{NodeId, NodeName, Zone};
use dynamomini_membership::swim::{
    Certificate, ClusterState, Config, Effect, Event, Input, Record, Restored, StorageHealth, Swim,
};
use dynamomini_transport::datagram::PORT_PROBE;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::conditions::Conditions;
use super::signer::SimSigner;

/// The cluster ID of all members.
pub(crate) const CLUSTER: u64 = 0x1122_3344_5566_7788;
/// The bytes that encryption and the UDP and IP headers add to each datagram.
pub(crate) const DATAGRAM_OVERHEAD: usize = 40 + 28;
/// The interval and number of port probes, as in production. A port probe is a datagram that tests whether a peer's
/// gossip port is closed.
const PORT_PROBE_INTERVAL: Duration = Duration::from_millis(100);
const PORT_PROBES: u32 = 4;
/// The minimum interval between two port-unreachable messages from one host to another.
const PORT_UNREACHABLE_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout of an exchange over a stream.
const STREAM_TIMEOUT: Duration = Duration::from_secs(4);

enum SimEvent {
    Deliver {
        from: SocketAddr,
        to: SocketAddr,
        bytes: Vec<u8>,
    },
    Wake(usize),
    ProbePort {
        from: usize,
        to: SocketAddr,
    },
    /// A host receives a port-unreachable message.
    Closed {
        host: usize,
        address: SocketAddr,
    },
    StreamArrives {
        stream: Stream,
    },
    StreamReturns {
        stream: Stream,
        reply: Option<Vec<u8>>,
    },
    Resume(usize),
}

struct Stream {
    host: usize,
    generation: u64,
    peer: usize,
    kind: StreamKind,
    bytes: Vec<u8>,
    start: Duration,
}

#[derive(Clone, Copy)]
enum StreamKind {
    Ping(u32),
    Sync,
}

/// A machine and the process on it.
pub(crate) struct Host {
    pub(crate) name: NodeName,
    pub(crate) id: NodeId,
    pub(crate) address: SocketAddr,
    /// The running process.
    pub(crate) swim: Option<Swim>,
    /// The number of processes that have been started on this host.
    pub(crate) generation: u64,
    /// Whether the process is paused. Incoming datagrams are queued meanwhile.
    pub(crate) paused: bool,
    /// Whether the machine is powered off. Such a machine does not even send port-unreachable messages.
    pub(crate) power_off: bool,
    backlog: Vec<(SocketAddr, Vec<u8>)>,
    /// Whether the host is affected by a fault. Declaring such a host dead does not count as a false positive.
    pub(crate) faulty: bool,
    pub(crate) events: Vec<(Duration, Event)>,
    pub(crate) bytes_out: u64,
    pub(crate) largest_datagram: usize,
    /// The earliest time of the next port-unreachable message to each other host.
    next_port_unreachable: BTreeMap<usize, Duration>,
    wake_at: Duration,
}

/// A simulated cluster and its network.
pub(crate) struct Net {
    pub(crate) seed: u64,
    pub(crate) now: Duration,
    pub(crate) hosts: Vec<Host>,
    pub(crate) conditions: Conditions,
    /// The directed links that drop all traffic.
    pub(crate) blocked: BTreeSet<(usize, usize)>,
    /// The additional loss rate of traffic to each host.
    pub(crate) inbound_loss: BTreeMap<usize, f64>,
    pub(crate) config: Config,
    /// Healthy members that were declared dead, as (time, observer, subject).
    pub(crate) false_deaths: Vec<(Duration, usize, usize)>,
    /// All messages sent, if capturing is enabled.
    pub(crate) captured: Option<Vec<Vec<u8>>>,
    /// The last incarnation of each process that was killed, by member and process ID.
    pub(crate) killed: BTreeMap<(NodeId, u64), u64>,
    queue: BTreeMap<(Duration, u64), SimEvent>,
    sequence: u64,
    by_address: BTreeMap<SocketAddr, usize>,
    /// The addresses of closed ports, each with the index of its host. A member may advertise such an address even
    /// though no process listens on it.
    closed: BTreeMap<SocketAddr, usize>,
    by_id: BTreeMap<NodeId, usize>,
    rng: StdRng,
}

impl Net {
    /// Creates a network without hosts.
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            seed,
            now: Duration::from_secs(1),
            hosts: Vec::new(),
            conditions: Conditions::default(),
            blocked: BTreeSet::new(),
            inbound_loss: BTreeMap::new(),
            config: Config::lan(),
            false_deaths: Vec::new(),
            captured: None,
            killed: BTreeMap::new(),
            queue: BTreeMap::new(),
            sequence: 0,
            by_address: BTreeMap::new(),
            closed: BTreeMap::new(),
            by_id: BTreeMap::new(),
            rng: StdRng::seed_from_u64(seed),
        }
    }

    /// Creates a cluster whose members already know each other.
    pub(crate) fn converged(seed: u64, members: usize) -> Self {
        Self::converged_with(seed, members, |_| {})
    }

    /// Like [`Self::converged`], but calls `configure` before any member starts.
    pub(crate) fn converged_with(seed: u64, members: usize, configure: impl FnOnce(&mut Self)) -> Self {
        let mut net = Self::new(seed);
        configure(&mut net);
        net.add_many(members);
        let records: Vec<Record> = (0..members).map(|index| net.record(index, 1, 1)).collect();
        let signed: Vec<_> = records.iter().map(|record| net.signed(record)).collect();
        for index in 0..members {
            let others = signed.iter().filter(|one| one.record().name != net.hosts[index].name);
            let restored = others.map(|one| Restored { signed: one.clone(), alive: true }).collect();
            net.start(index, 1, restored, &[]);
        }
        net
    }

    fn signed(&self, record: &Record) -> dynamomini_membership::swim::Signed {
        dynamomini_membership::swim::Signed::new(record.clone(), &SimSigner(record.name.clone())).unwrap()
    }

    /// Adds hosts without starting their processes.
    pub(crate) fn add_many(&mut self, count: usize) {
        for _ in 0..count {
            self.add();
        }
    }

    /// Adds a host without starting its process.
    pub(crate) fn add(&mut self) -> usize {
        let index = self.hosts.len();
        let name = NodeName::new(format!("node-{index}")).unwrap();
        let id = dynamomini_model::hash::ClusterHash::node_id(&name);
        let address = Self::address(index, 7401);
        self.by_address.insert(address, index);
        self.by_id.insert(id, index);
        self.hosts.push(Host {
            name,
            id,
            address,
            swim: None,
            generation: 0,
            paused: false,
            power_off: false,
            backlog: Vec::new(),
            faulty: false,
            events: Vec::new(),
            bytes_out: 0,
            largest_datagram: 0,
            next_port_unreachable: BTreeMap::new(),
            wake_at: Duration::MAX,
        });
        index
    }

    fn address(index: usize, port: u16) -> SocketAddr {
        let index = u32::try_from(index).unwrap();
        SocketAddr::from((Ipv4Addr::from(0x0a00_0001 + index), port))
    }

    /// Builds the member record of one of a host's processes.
    pub(crate) fn record(&self, index: usize, generation: u64, incarnation: u64) -> Record {
        let host = &self.hosts[index];
        Record {
            cluster: CLUSTER,
            name: host.name.clone(),
            process_id: (generation << 32) | u64::try_from(index).unwrap(),
            incarnation,
            rival: None,
            left: false,
            gossip: host.address,
            quic: format!("{}:7400", host.address.ip()),
            admin: Some(format!("{}:7402", host.address.ip())),
            zone: Zone::new("zone-a").unwrap(),
            weight: 100,
            software: "0.1.0".to_owned(),
            protocol: 1,
            state: ClusterState::Active,
            storage: StorageHealth::Ok,
            clock_offset_ms: Some(3),
            certificate: Certificate { fingerprint: [index.to_le_bytes()[0]; 32], expires_s: 1_800_000_000 },
            key: vec![7; 32],
            config: 99,
        }
    }

    /// Starts a process on a host. `restored` is the member list that the process loads from its disk.
    pub(crate) fn start(&mut self, index: usize, incarnation: u64, restored: Vec<Restored>, seeds: &[usize]) {
        let generation = self.hosts[index].generation + 1;
        let record = self.record(index, generation, incarnation);
        let signer = Arc::new(SimSigner(record.name.clone()));
        let seed = self.rng.random();
        let swim = Swim::new(self.config.clone(), record, restored, signer, seed, self.now).unwrap();
        let host = &mut self.hosts[index];
        (host.swim, host.generation, host.power_off, host.paused) = (Some(swim), generation, false, false);
        host.wake_at = Duration::MAX;
        host.backlog.clear();
        let seeds: Vec<SocketAddr> = seeds.iter().map(|seed| self.hosts[*seed].address).collect();
        self.with_member(index, |swim, now| swim.handle(now, Input::Seeds(&seeds)));
    }

    /// Kills a process, which closes its port. Returns the members saved on its disk.
    pub(crate) fn kill(&mut self, index: usize) -> Vec<Restored> {
        let host = &mut self.hosts[index];
        host.paused = false;
        host.backlog.clear();
        host.next_port_unreachable.clear();
        let Some(swim) = host.swim.take() else { return Vec::new() };
        let record = swim.own().record();
        self.killed.insert((swim.me(), record.process_id), record.incarnation);
        swim.snapshot()
    }

    /// Powers a host off. Unlike a host whose process was killed, it sends no port-unreachable messages.
    pub(crate) fn power_off(&mut self, index: usize) -> Vec<Restored> {
        self.hosts[index].power_off = true;
        self.kill(index)
    }

    /// Pauses a process until the given time.
    pub(crate) fn pause(&mut self, index: usize, until: Duration) {
        self.hosts[index].paused = true;
        self.schedule(until, SimEvent::Resume(index));
    }

    /// Changes a host's port. The caller must restart the process.
    pub(crate) fn move_to(&mut self, index: usize, port: u16) {
        let address = SocketAddr::from((self.hosts[index].address.ip(), port));
        self.by_address.remove(&self.hosts[index].address);
        self.by_address.insert(address, index);
        self.hosts[index].address = address;
    }

    /// Returns an address on the given host whose port has no listener.
    pub(crate) fn closed_port(&mut self, index: usize) -> SocketAddr {
        let mut address = self.hosts[index].address;
        address.set_port(9);
        self.closed.insert(address, index);
        address
    }

    /// Gives a host the name of another host.
    pub(crate) fn rename(&mut self, index: usize, other: usize) {
        (self.hosts[index].name, self.hosts[index].id) = (self.hosts[other].name.clone(), self.hosts[other].id);
    }

    /// Blocks both directions between two groups of hosts.
    pub(crate) fn partition(&mut self, one: &[usize], other: &[usize]) {
        for a in one {
            for b in other {
                self.blocked.insert((*a, *b));
                self.blocked.insert((*b, *a));
            }
        }
    }

    /// Calls `action` on a running process, and then handles the resulting events and effects.
    pub(crate) fn with_member<T>(&mut self, index: usize, action: impl FnOnce(&mut Swim, Duration) -> T) -> Option<T> {
        let now = self.now;
        let swim = self.hosts[index].swim.as_mut()?;
        let result = action(swim, now);
        let (effects, events, deadline) = (swim.take_effects(), swim.take_events(), swim.deadline());
        for event in events {
            self.record_event(index, event);
        }
        for effect in effects {
            self.execute(index, effect);
        }
        if let Some(deadline) = deadline {
            let host = &mut self.hosts[index];
            let when = deadline.max(now + Duration::from_micros(1));
            if when < host.wake_at || host.wake_at <= now {
                host.wake_at = when;
                self.schedule(when, SimEvent::Wake(index));
            }
        }
        Some(result)
    }

    fn record_event(&mut self, index: usize, event: Event) {
        if let Event::Dead(node) = &event {
            let subject = self.by_id[node];
            let is_faulty = |host: &Host| host.faulty || host.paused || host.swim.is_none();
            // Declaring the host's previous process dead is not a false positive, even if a new process has started
            // since.
            let member = self.hosts[index].swim.as_ref().and_then(|swim| swim.member(*node));
            let is_current = member.is_some_and(|seen| seen.record.process_id >> 32 == self.hosts[subject].generation);
            if is_current && !is_faulty(&self.hosts[subject]) && !is_faulty(&self.hosts[index]) {
                self.false_deaths.push((self.now, index, subject));
            }
        }
        let now = self.now;
        self.hosts[index].events.push((now, event));
    }

    fn execute(&mut self, index: usize, effect: Effect) {
        if let Some(captured) = &mut self.captured
            && let Effect::Send { bytes, .. } | Effect::StreamPing { bytes, .. } | Effect::Sync { bytes, .. } = &effect
        {
            captured.push(bytes.clone());
        }
        match effect {
            Effect::Send { to, bytes } => {
                let host = &mut self.hosts[index];
                host.bytes_out += u64::try_from(bytes.len() + DATAGRAM_OVERHEAD).unwrap();
                host.largest_datagram = host.largest_datagram.max(bytes.len());
                self.send(index, to, bytes);
            }
            Effect::ProbePort { peer } => {
                // If the peer advertises an address created by `closed_port`, probe that address instead of the peer's
                // real address.
                let advertised =
                    self.hosts[index].swim.as_ref().and_then(|swim| Some(swim.member(peer)?.record.gossip));
                let advertised = advertised.filter(|address| self.closed.contains_key(address));
                let to = advertised.unwrap_or(self.hosts[self.by_id[&peer]].address);
                for probe in 0..PORT_PROBES {
                    self.schedule(self.now + PORT_PROBE_INTERVAL * probe, SimEvent::ProbePort { from: index, to });
                }
            }
            Effect::StreamPing { peer, token, bytes } => self.stream(index, peer, StreamKind::Ping(token), bytes),
            Effect::Sync { peer, bytes } => self.stream(index, peer, StreamKind::Sync, bytes),
        }
    }

    fn send(&mut self, from: usize, to: SocketAddr, bytes: Vec<u8>) {
        let source = self.hosts[from].address;
        let copies = if self.rng.random_bool(self.conditions.duplicated) { 2 } else { 1 };
        for _ in 0..copies {
            // Draw the same count of random numbers for every datagram, so that one fault does not change the fate of
            // all later datagrams.
            let (loss_draw, jitter, reorder_draw) =
                (self.rng.random::<f64>(), self.rng.random::<f64>(), self.rng.random::<f64>());
            let Some(target) = self.by_address.get(&to).or_else(|| self.closed.get(&to)).copied() else { continue };
            if loss_draw < self.loss(from, target) {
                continue;
            }
            let mut delay = self.conditions.latency + self.conditions.jitter.mul_f64(jitter);
            if reorder_draw < self.conditions.reordered {
                delay += Duration::from_millis(20).mul_f64(reorder_draw / self.conditions.reordered);
            }
            self.schedule(self.now + delay, SimEvent::Deliver { from: source, to, bytes: bytes.clone() });
        }
    }

    fn loss(&self, from: usize, to: usize) -> f64 {
        if self.blocked.contains(&(from, to)) {
            return 1.0;
        }
        1.0 - (1.0 - self.conditions.loss) * (1.0 - self.inbound_loss.get(&to).copied().unwrap_or(0.0))
    }

    /// Draws a random one-way delay for a message on a stream, which retransmits lost data with exponential backoff.
    /// Returns `None` on timeout.
    fn stream_delay(&mut self, from: usize, to: usize, initial_timeout: Duration) -> Option<Duration> {
        let loss = self.loss(from, to);
        let (mut delay, mut timeout) = (Duration::ZERO, initial_timeout);
        while delay < STREAM_TIMEOUT {
            if self.rng.random::<f64>() >= loss {
                return Some(delay + self.conditions.latency + self.conditions.jitter);
            }
            delay += timeout;
            timeout *= 2;
        }
        None
    }

    fn stream(&mut self, host: usize, peer: NodeId, kind: StreamKind, bytes: Vec<u8>) {
        let peer = self.by_id[&peer];
        let stream = Stream { host, generation: self.hosts[host].generation, peer, kind, bytes, start: self.now };
        // Half of the exchanges need a new connection, whose handshake has a long initial retransmission timeout.
        let handshake = if self.rng.random_bool(0.5) {
            let outbound = self.stream_delay(host, peer, Duration::from_secs(1));
            let back = self.stream_delay(peer, host, Duration::from_secs(1));
            outbound.zip(back).map(|(outbound, back)| outbound + back)
        } else {
            Some(Duration::ZERO)
        };
        let outbound = self.stream_delay(host, peer, Duration::from_millis(40));
        match handshake.zip(outbound).map(|(handshake, outbound)| handshake + outbound) {
            Some(delay) if delay < STREAM_TIMEOUT => {
                self.schedule(self.now + delay, SimEvent::StreamArrives { stream })
            }
            _ => self.schedule(self.now + STREAM_TIMEOUT, SimEvent::StreamReturns { stream, reply: None }),
        }
    }

    fn stream_arrives(&mut self, stream: Stream) {
        let is_responsive = self.hosts[stream.peer].swim.is_some() && !self.hosts[stream.peer].paused;
        let reply = if is_responsive {
            self.with_member(stream.peer, |swim, now| match stream.kind {
                StreamKind::Ping(_) => swim.handle_ping(now, &stream.bytes),
                StreamKind::Sync => swim.handle_sync(now, &stream.bytes),
            })
            .flatten()
        } else {
            None
        };
        let back = self.stream_delay(stream.peer, stream.host, Duration::from_millis(40));
        let spent = self.now - stream.start;
        match reply.zip(back) {
            Some((reply, back)) if spent + back < STREAM_TIMEOUT => {
                self.schedule(self.now + back, SimEvent::StreamReturns { stream, reply: Some(reply) });
            }
            _ => {
                let end = (stream.start + STREAM_TIMEOUT).max(self.now);
                self.schedule(end, SimEvent::StreamReturns { stream, reply: None });
            }
        }
    }

    fn schedule(&mut self, when: Duration, sim_event: SimEvent) {
        self.sequence += 1;
        self.queue.insert((when, self.sequence), sim_event);
    }

    /// Runs the simulation until the given time.
    pub(crate) fn run_until(&mut self, end: Duration) {
        while let Some(entry) = self.queue.first_entry() {
            if entry.key().0 > end {
                break;
            }
            let ((when, _), sim_event) = entry.remove_entry();
            self.now = self.now.max(when);
            self.run(sim_event);
        }
        self.now = end;
    }

    /// Runs the simulation for the given duration.
    pub(crate) fn run_for(&mut self, time: Duration) {
        self.run_until(self.now + time);
    }

    /// Runs until `condition` holds, checking every 20 ms. Returns the elapsed time, or `None` if it exceeds the limit.
    pub(crate) fn wait_until(&mut self, limit: Duration, condition: impl Fn(&Self) -> bool) -> Option<Duration> {
        let started = self.now;
        while self.now - started <= limit {
            if condition(self) {
                return Some(self.now - started);
            }
            self.run_for(Duration::from_millis(20));
        }
        None
    }

    fn run(&mut self, sim_event: SimEvent) {
        match sim_event {
            SimEvent::Deliver { from, to, bytes } => self.deliver(from, to, bytes),
            SimEvent::Wake(index) if self.hosts[index].paused => {}
            SimEvent::Wake(index) => {
                if self.hosts[index].wake_at <= self.now {
                    self.with_member(index, |swim, now| swim.handle(now, Input::Timer));
                }
            }
            SimEvent::Closed { host, address } => {
                if !self.hosts[host].paused {
                    self.with_member(host, |swim, now| swim.handle(now, Input::Unreachable { address }));
                }
            }
            SimEvent::ProbePort { from, to } => {
                self.hosts[from].bytes_out += u64::try_from(PORT_PROBE.len() + 28).unwrap();
                self.send(from, to, PORT_PROBE.to_vec());
            }
            SimEvent::StreamArrives { stream } => self.stream_arrives(stream),
            SimEvent::StreamReturns { stream, reply } => {
                if self.hosts[stream.host].generation != stream.generation || self.hosts[stream.host].paused {
                    return;
                }
                let peer = self.hosts[stream.peer].id;
                let reply = reply.as_deref();
                self.with_member(stream.host, |swim, now| match stream.kind {
                    StreamKind::Ping(token) => swim.handle(now, Input::StreamPong { token, reply }),
                    StreamKind::Sync => swim.handle(now, Input::SyncReply { peer, reply }),
                });
            }
            SimEvent::Resume(index) => {
                self.hosts[index].paused = false;
                for (from, bytes) in std::mem::take(&mut self.hosts[index].backlog) {
                    self.with_member(index, |swim, now| swim.handle(now, Input::Datagram { from, bytes: &bytes }));
                }
                self.with_member(index, |swim, now| swim.handle(now, Input::Timer));
            }
        }
    }

    fn deliver(&mut self, from: SocketAddr, to: SocketAddr, bytes: Vec<u8>) {
        let Some(index) = self.by_address.get(&to).copied() else {
            if let Some(index) = self.closed.get(&to).copied() {
                self.send_port_unreachable(index, from, to, &bytes);
            }
            return;
        };
        let host = &mut self.hosts[index];
        if host.paused {
            // The socket's receive buffer is bounded.
            if host.backlog.len() < 2_000 {
                host.backlog.push((from, bytes));
            }
        } else if host.swim.is_some() {
            if bytes != PORT_PROBE {
                self.with_member(index, |swim, now| swim.handle(now, Input::Datagram { from, bytes: &bytes }));
            }
        } else if !host.power_off {
            self.send_port_unreachable(index, from, to, &bytes);
        }
    }

    /// Sends a port-unreachable message from host `index`.
    fn send_port_unreachable(&mut self, index: usize, from: SocketAddr, to: SocketAddr, bytes: &[u8]) {
        // A member receives port-unreachable messages only on the socket that sends its port probes.
        if bytes == PORT_PROBE
            && let Some(sender) = self.by_address.get(&from).copied()
            && self.rng.random::<f64>() >= self.loss(index, sender)
            && self.may_send_port_unreachable(index, sender)
        {
            self.schedule(self.now + self.conditions.latency, SimEvent::Closed { host: sender, address: to });
        }
    }

    /// Limits port-unreachable messages to one per second and destination, as Linux does after the initial burst.
    fn may_send_port_unreachable(&mut self, index: usize, to: usize) -> bool {
        let first = self.now + PORT_UNREACHABLE_INTERVAL.mul_f64(self.rng.random());
        let next = self.hosts[index].next_port_unreachable.entry(to).or_insert(first);
        let is_allowed = *next <= self.now;
        if is_allowed {
            *next = self.now + PORT_UNREACHABLE_INTERVAL;
        }
        is_allowed
    }
}
