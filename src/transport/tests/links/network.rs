//! Runs QUIC connections over a modelled link, in virtual time and without I/O.

use std::collections::{BTreeMap, VecDeque};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use dynamomini_common::env::Env;
use quinn_proto::congestion::NewRenoConfig;
use quinn_proto::{Connection, DatagramEvent, Dir, EcnCodepoint, Endpoint, StreamId, TransportConfig};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::link::{Conditions, Counts, Link, Queue};
use crate::congestion::PathState;
use crate::duplication::Allowance;
use crate::loss::LossEstimate;
use crate::settings::{QuicConfig, QuicSource};
use crate::tests::{NODE, material};
use crate::tls::{ring_provider, server_name};
use crate::{EndpointKeys, TransportSettings};

const ADDRESS: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 7400);
const MESSAGE_BYTES: u32 = 1_024;
static ZEROS: [u8; 1 << 20] = [0; _];

static CONFIG: LazyLock<QuicConfig> = LazyLock::new(|| {
    let env = Env::real();
    let keys = EndpointKeys::generate(&env);
    QuicSource::new(&material(NODE), &ring_provider(), &keys, &TransportSettings::default(), &env).build().unwrap()
});

/// The traffic of one connection.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Load {
    /// Small messages at this many bytes per second.
    Steady(f64),
    /// As much as the controller allows.
    Bulk,
    /// Like `Bulk`, with the congestion control of TCP Reno.
    Reno,
}

/// What has arrived of a connection's traffic during one call of [`Network::run`].
#[derive(Debug, Clone, Default)]
pub(super) struct Received {
    pub(super) bytes: u64,
    /// The longest time that a message of a steady load has taken, or has been waiting so far.
    pub(super) longest_delay: Duration,
}

struct Packet {
    flow: usize,
    is_forward: bool,
    ecn: Option<EcnCodepoint>,
    bytes: BytesMut,
}

enum Event {
    Send(Packet),
    Arrive(Packet),
}

/// One end of a connection.
struct Host {
    endpoint: Endpoint,
    connection: Option<Connection>,
    loss: LossEstimate,
    allowance: Option<Allowance>,
}

impl Host {
    fn new(now: Instant, seed: [u8; 32]) -> Self {
        let endpoint =
            Endpoint::new(Arc::new(CONFIG.endpoint.clone()), Some(Arc::new(CONFIG.server.clone())), true, Some(seed));
        Self { endpoint, connection: None, loss: LossEstimate::new(now.into()), allowance: None }
    }

    fn receive(&mut self, now: Instant, packet: Packet) {
        let mut response = Vec::new();
        match self.endpoint.handle(now, ADDRESS, None, packet.ecn, packet.bytes, &mut response) {
            Some(DatagramEvent::NewConnection(incoming)) => {
                self.connection = Some(self.endpoint.accept(incoming, now, &mut response, None).unwrap().1);
            }
            Some(DatagramEvent::ConnectionEvent(_, event)) => self.connection.as_mut().unwrap().handle_event(event),
            Some(DatagramEvent::Response(_)) | None => {}
        }
    }

    fn renew_allowance(&mut self, now: Instant) {
        if let Some(connection) = &self.connection
            && self.loss.is_due(now.into())
        {
            let copied = self.allowance.as_ref().map(Allowance::copied_packets).unwrap_or_default();
            let path = || PathState::of(connection.congestion_state().clone_box());
            self.allowance = self.loss.update(now.into(), &connection.stats(), copied, path);
        }
    }
}

/// A connection that sends its load on one stream.
struct Flow {
    load: Load,
    sender: Host,
    receiver: Host,
    stream: Option<StreamId>,
    next_message: Instant,
    /// The times at which the messages that have not yet arrived were written.
    messages: VecDeque<Instant>,
    /// The bytes that have arrived of the oldest of them.
    partial_bytes: usize,
    received: Received,
}

impl Flow {
    fn write(&mut self, now: Instant) {
        let connection = self.sender.connection.as_mut().unwrap();
        let Some(stream) = self.stream else { return };
        let mut stream = connection.send_stream(stream);
        if let Load::Steady(rate) = self.load {
            while self.next_message <= now {
                stream.write(&ZEROS[..MESSAGE_BYTES as usize]).expect("megabytes of the load are waiting");
                self.messages.push_back(now);
                self.next_message += Duration::from_secs_f64(f64::from(MESSAGE_BYTES) / rate);
            }
        } else {
            while stream.write_chunks(&mut [Bytes::from_static(&ZEROS)]).is_ok() {}
            self.next_message = now + Duration::from_secs(1);
        }
    }

    fn read(&mut self, now: Instant) {
        let (Some(connection), Some(stream)) = (&mut self.receiver.connection, self.stream) else { return };
        connection.streams().accept(Dir::Bi);
        let mut stream = connection.recv_stream(stream);
        // A bulk transfer counts what arrives, so that a gap at the end of a measurement does not distort it.
        let Ok(mut chunks) = stream.read(matches!(self.load, Load::Steady(_))) else { return };
        while let Ok(Some(chunk)) = chunks.next(usize::MAX) {
            self.received.bytes += chunk.bytes.len() as u64;
            self.partial_bytes += chunk.bytes.len();
        }
        let _transmits_next = chunks.finalize();

        if let Some(written) = self.messages.front() {
            self.received.longest_delay = self.received.longest_delay.max(now - *written);
        }
        while self.partial_bytes >= MESSAGE_BYTES as usize && self.messages.pop_front().is_some() {
            self.partial_bytes -= MESSAGE_BYTES as usize;
        }
    }
}

/// Connections that share a link.
pub(super) struct Network {
    now: Instant,
    pub(super) forward: Link,
    reverse: Link,
    flows: Vec<Flow>,
    events: BTreeMap<(Instant, u64), Event>,
    sequence: u64,
    buffer: Vec<u8>,
}

impl Network {
    /// Connects over a clean link with the given round trip, and then starts the loads.
    pub(super) fn new(seed: u64, rtt: Duration, loads: &[Load]) -> Self {
        let now = tokio::time::Instant::now().into_std();
        let mut rng = StdRng::seed_from_u64(seed);
        let clean = Conditions {
            rate: 1e9,
            queue: Queue::DropTail(Duration::from_secs(1)),
            rtt,
            jitter: Duration::ZERO,
            loss: 0.0,
            burst: Duration::ZERO,
        };
        let mut network = Self {
            now,
            forward: Link::new(now, clean, StdRng::from_rng(&mut rng)),
            reverse: Link::new(now, clean, StdRng::from_rng(&mut rng)),
            flows: Vec::new(),
            events: BTreeMap::new(),
            sequence: 0,
            buffer: Vec::new(),
        };
        for &load in loads {
            let mut config = CONFIG.client.clone();
            if load == Load::Reno {
                let mut transport = TransportConfig::default();
                transport.congestion_controller_factory(Arc::new(NewRenoConfig::default()));
                config.transport_config(Arc::new(transport));
            }
            let mut sender = Host::new(now, rng.random());
            sender.connection = Some(sender.endpoint.connect(now, config, ADDRESS, &server_name(None)).unwrap().1);
            network.flows.push(Flow {
                load,
                sender,
                receiver: Host::new(now, rng.random()),
                stream: None,
                next_message: now,
                messages: VecDeque::new(),
                partial_bytes: 0,
                received: Received::default(),
            });
        }

        network.run(clean, 10 * rtt);
        for flow in &mut network.flows {
            flow.stream = Some(flow.sender.connection.as_mut().unwrap().streams().open(Dir::Bi).unwrap());
            flow.next_message = network.now;
        }
        network
    }

    /// Runs the loads under these conditions. Returns what has arrived of each, and restarts the counts of the link.
    pub(super) fn run(&mut self, conditions: Conditions, duration: Duration) -> Vec<Received> {
        self.forward.conditions = conditions;
        self.forward.counts = Counts::default();
        self.reverse.conditions = conditions.reverse();
        let end = self.now + duration;
        while self.now < end {
            let mut next = end;
            for flow in 0..self.flows.len() {
                next = next.min(self.run_timers(flow).unwrap_or(end));
            }
            self.now = self.events.first_key_value().map_or(next, |((at, _), _)| next.min(*at)).max(self.now);
            while let Some(entry) = self.events.first_entry().filter(|entry| entry.key().0 <= self.now) {
                match entry.remove() {
                    Event::Send(packet) => self.send(packet),
                    Event::Arrive(packet) => self.arrive(packet),
                }
            }
        }
        for flow in &mut self.flows {
            flow.read(self.now);
        }
        self.flows.iter_mut().map(|flow| std::mem::take(&mut flow.received)).collect()
    }

    /// Does the work of a flow that is due, and returns the time of its next work.
    fn run_timers(&mut self, index: usize) -> Option<Instant> {
        let now = self.now;
        let flow = &mut self.flows[index];
        if flow.next_message <= now {
            flow.write(now);
            self.transmit(index, true);
        }
        let mut next = self.flows[index].stream.map(|_| self.flows[index].next_message);
        for is_sender in [true, false] {
            let Some(connection) = &mut self.host(index, is_sender).connection else { continue };
            if connection.poll_timeout().is_some_and(|at| at <= now) {
                connection.handle_timeout(now);
                self.transmit(index, is_sender);
            }
            let timeout = self.host(index, is_sender).connection.as_mut().and_then(Connection::poll_timeout);
            if let Some(timeout) = timeout {
                // Like a real timer, this one never fires twice at the same time.
                let timeout = timeout.max(now + Duration::from_micros(100));
                next = Some(next.map_or(timeout, |next| next.min(timeout)));
            }
        }
        next
    }

    fn host(&mut self, flow: usize, is_sender: bool) -> &mut Host {
        let flow = &mut self.flows[flow];
        if is_sender { &mut flow.sender } else { &mut flow.receiver }
    }

    fn arrive(&mut self, packet: Packet) {
        let Packet { flow, is_forward, .. } = packet;
        let now = self.now;
        self.host(flow, !is_forward).receive(now, packet);
        if is_forward {
            self.flows[flow].read(now);
        }
        self.transmit(flow, !is_forward);
    }

    /// Sends all packets that one end of a flow has ready, and their duplicates.
    fn transmit(&mut self, flow: usize, is_forward: bool) {
        let now = self.now;
        if self.flows[flow].load != Load::Reno && is_forward {
            self.flows[flow].sender.renew_allowance(now);
        }
        let mut buffer = std::mem::take(&mut self.buffer);
        while let Some(connection) = &mut self.host(flow, is_forward).connection
            && let Some(transmit) = connection.poll_transmit(now, 1, &mut buffer)
        {
            let packet = || Packet { flow, is_forward, ecn: transmit.ecn, bytes: BytesMut::from(&buffer[..]) };
            self.send(packet());
            let allowance = self.host(flow, is_forward).allowance.as_mut();
            if let Some(duplicates) = allowance.and_then(|allowance| allowance.spend(transmit.size, 1)) {
                for _ in 0..duplicates.count {
                    self.schedule(now + duplicates.delay, Event::Send(packet()));
                }
            }
            buffer.clear();
        }
        self.buffer = buffer;
    }

    fn send(&mut self, mut packet: Packet) {
        let link = if packet.is_forward { &mut self.forward } else { &mut self.reverse };
        if let Some(delivery) = link.send(self.now, packet.bytes.len()) {
            if delivery.is_marked {
                packet.ecn = packet.ecn.and(Some(EcnCodepoint::Ce));
            }
            self.schedule(delivery.at, Event::Arrive(packet));
        }
    }

    fn schedule(&mut self, at: Instant, event: Event) {
        self.sequence += 1;
        self.events.insert((at, self.sequence), event);
    }
}
