//! An in-memory UDP network with seeded latency, loss, duplication, reordering and blocking for each ordered pair of
//! hosts. A running hash of all traffic identifies a run.
//!
//! Every packet consumes the same number of random draws, so changing the loss rate of one link does not affect packets
//! on other links. Packets between two hosts stay in order unless one is selected for reordering.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{Hash, Hasher};
use std::io::IoSliceMut;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use std::{fmt, io};

use dynamomini_transport::Datagrams;
use futures_util::future::BoxFuture;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use rand::RngExt;
use rand::rngs::StdRng;
use siphasher::sip::SipHasher13;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::world::Simulation;

/// The receive buffer of a socket, in packets. Further packets are dropped, as in a kernel.
const INBOX_MAX: usize = 4096;
/// The largest UDP payload that is delivered, as on Ethernet.
const PAYLOAD_MAX: usize = 1472;

/// The behaviour of one direction of a link.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Conditions {
    /// The minimum delay of a packet.
    pub(crate) latency: Duration,
    /// The maximum random delay that is added to `latency`.
    pub(crate) jitter: Duration,
    /// The probability that a packet is lost.
    pub(crate) loss: f64,
    /// The mean duration of a burst of losses, or zero if losses are independent.
    pub(crate) burst: Duration,
    /// The probability that a packet arrives twice.
    pub(crate) duplication: f64,
    /// The probability that a packet gets an extra delay, so that later packets can overtake it.
    pub(crate) reordering: f64,
    /// Drops all packets.
    pub(crate) blocked: bool,
    /// The link's rate limit, in bytes per second. A policer enforces it by dropping excess packets rather than queuing
    /// them.
    pub(crate) rate_limit: Option<f64>,
    /// The link's bandwidth, in bytes per second. Excess packets wait in a queue of [`QUEUE_TIME`].
    pub(crate) bandwidth: Option<f64>,
}

impl Default for Conditions {
    fn default() -> Self {
        Self {
            latency: Duration::from_millis(1),
            jitter: Duration::ZERO,
            loss: 0.0,
            burst: Duration::ZERO,
            duplication: 0.0,
            reordering: 0.0,
            blocked: false,
            rate_limit: None,
            bandwidth: None,
        }
    }
}

/// The burst size of a policer, in bytes.
const BURST: f64 = 32_768.0;
/// The longest time for which a link of limited bandwidth queues a packet. It drops a packet that would wait longer.
pub(crate) const QUEUE_TIME: Duration = Duration::from_millis(50);

/// The traffic counters and the policer's token bucket for one direction of a link.
#[derive(Clone, Copy)]
struct LinkStats {
    /// The bytes that the policer currently allows.
    tokens: f64,
    refilled_at: Instant,
    /// The time at which the last queued packet has been transmitted.
    busy_until: Instant,
    /// The time of the last packet, and whether a burst has taken it.
    last_packet: (Instant, bool),
    sent: u32,
    lost: u32,
    /// The bytes sent, including IP and UDP headers.
    bytes: u64,
}

impl LinkStats {
    /// Decides whether a packet is lost at random, given a uniform `draw`. Bursts follow the two-state model of Gilbert.
    fn is_lost(&mut self, link: &Conditions, now: Instant, draw: f64) -> bool {
        if link.burst.is_zero() {
            return draw < link.loss;
        }
        let (last_sent, was_lost) = self.last_packet;
        let memory = (-(now - last_sent).div_duration_f64(link.burst) / (1.0 - link.loss)).exp();
        let is_lost = draw < link.loss + (f64::from(was_lost) - link.loss) * memory;
        self.last_packet = (now, is_lost);
        is_lost
    }

    /// Counts a packet and returns whether it is lost, either because `already_lost` is set or because of the policer.
    fn count_packet(&mut self, link: &Conditions, now: Instant, already_lost: bool, bytes: usize) -> bool {
        self.bytes += u64::try_from(bytes + 28).unwrap_or(u64::MAX);
        let bytes = f64::from(u32::try_from(bytes).unwrap_or(u32::MAX));
        let mut lost = already_lost;
        if let Some(rate) = link.rate_limit {
            self.tokens = (self.tokens + rate * (now - self.refilled_at).as_secs_f64()).min(BURST);
            lost |= self.tokens < bytes;
            self.tokens -= if lost { 0.0 } else { bytes };
        }
        self.refilled_at = now;
        self.sent += 1;
        self.lost += u32::from(lost);
        lost
    }
}

/// The network of one simulation. Clones share it.
#[derive(Clone)]
pub(crate) struct Network(Arc<Inner>);

struct Inner {
    state: Mutex<State>,
    sent: Notify,
    simulation: Simulation,
}

struct State {
    rng: StdRng,
    default: Conditions,
    links: BTreeMap<(IpAddr, IpAddr), Conditions>,
    stats: BTreeMap<(IpAddr, IpAddr), LinkStats>,
    /// For each pair of sender and receiver, the arrival time of the last packet that was not reordered.
    last_arrival: BTreeMap<(IpAddr, IpAddr), Instant>,
    in_flight: BTreeMap<(Instant, u64), Packet>,
    sequence: u64,
    inboxes: BTreeMap<SocketAddr, Inbox>,
    /// Paused hosts, with the packets that they will send on resumption. Incoming packets wait in their inboxes.
    paused: BTreeMap<IpAddr, Vec<Packet>>,
    trace: SipHasher13,
    log: Option<Vec<String>>,
}

#[derive(Default)]
struct Inbox {
    packets: VecDeque<Packet>,
    waker: Option<Waker>,
}

#[derive(Debug, Clone)]
struct Packet {
    from: SocketAddr,
    to: SocketAddr,
    bytes: Vec<u8>,
}

impl Network {
    /// Creates a network whose links all start with the `default` conditions.
    #[expect(clippy::disallowed_methods, reason = "the network outlives every node's world")]
    pub(crate) fn new(simulation: &Simulation, default: Conditions) -> Self {
        let state = State {
            rng: simulation.rng("network"),
            default,
            links: BTreeMap::new(),
            stats: BTreeMap::new(),
            last_arrival: BTreeMap::new(),
            in_flight: BTreeMap::new(),
            sequence: 0,
            inboxes: BTreeMap::new(),
            paused: BTreeMap::new(),
            trace: SipHasher13::new(),
            log: None,
        };
        let inner = Inner { state: Mutex::new(state), sent: Notify::new(), simulation: simulation.clone() };
        let network = Self(Arc::new(inner));
        tokio::spawn(network.clone().run());
        network
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Binds a socket.
    pub(crate) fn socket(&self, address: SocketAddr) -> Arc<SimSocket> {
        let before = self.lock().inboxes.insert(address, Inbox::default());
        assert!(before.is_none(), "{address} is in use");
        Arc::new(SimSocket { network: self.clone(), address })
    }

    /// Frees an address immediately. Its socket sends nothing more, and packets to it are lost.
    pub(crate) fn close(&self, address: SocketAddr) {
        let inbox = self.lock().inboxes.remove(&address);
        drop(inbox);
        self.event(&format!("close {address}"));
    }

    /// Changes the conditions from one host to another.
    pub(crate) fn set(&self, from: IpAddr, to: IpAddr, change: impl FnOnce(&mut Conditions)) {
        let mut state = self.lock();
        let default = state.default.clone();
        change(state.links.entry((from, to)).or_insert(default));
    }

    /// Returns the conditions from one host to another.
    pub(crate) fn conditions(&self, from: IpAddr, to: IpAddr) -> Conditions {
        let state = self.lock();
        state.links.get(&(from, to)).unwrap_or(&state.default).clone()
    }

    /// Changes the conditions between two hosts in both directions.
    pub(crate) fn set_both(&self, one: IpAddr, other: IpAddr, change: impl Fn(&mut Conditions)) {
        self.set(one, other, &change);
        self.set(other, one, &change);
    }

    /// Pauses or resumes a host's traffic, as if its process had been stopped.
    pub(crate) fn set_paused(&self, host: IpAddr, paused: bool) {
        let mut state = self.lock();
        if paused {
            state.paused.entry(host).or_default();
            return;
        }
        let waiting = state.paused.remove(&host).unwrap_or_default();
        let inboxes = state.inboxes.iter_mut().filter(|(address, _)| address.ip() == host);
        let wakers: Vec<Waker> = inboxes.filter_map(|(_, inbox)| inbox.waker.take()).collect();
        drop(state);
        wakers.into_iter().for_each(Waker::wake);
        waiting.into_iter().for_each(|packet| self.send(packet));
    }

    /// Returns the fraction of packets from one host to another that were lost.
    pub(crate) fn loss_rate(&self, from: IpAddr, to: IpAddr) -> f64 {
        self.lock().stats.get(&(from, to)).map_or(0.0, |stats| f64::from(stats.lost) / f64::from(stats.sent))
    }

    /// Returns the bytes that a host has sent to other hosts, including headers.
    pub(crate) fn sent_by(&self, host: IpAddr) -> u64 {
        self.lock()
            .stats
            .iter()
            .filter(|((from, to), _)| *from == host && *to != host)
            .map(|(_, stats)| stats.bytes)
            .sum()
    }

    /// Returns the number of packets that a host has sent to other hosts.
    pub(crate) fn packets_sent_by(&self, host: IpAddr) -> u64 {
        let state = self.lock();
        let links = state.stats.iter().filter(|((from, to), _)| *from == host && *to != host);
        links.map(|(_, stats)| u64::from(stats.sent)).sum()
    }

    /// Returns the bytes that one host has sent to another, including headers.
    pub(crate) fn sent_between(&self, from: IpAddr, to: IpAddr) -> u64 {
        self.lock().stats.get(&(from, to)).map_or(0, |stats| stats.bytes)
    }

    /// Adds an application event to the trace.
    pub(crate) fn event(&self, description: &str) {
        self.lock().record(&self.0.simulation, description, None);
    }

    /// Starts recording the trace as text, which shows where two runs diverge.
    pub(crate) fn enable_log(&self) {
        self.lock().log.get_or_insert_default();
    }

    /// Returns the text recorded so far.
    pub(crate) fn log(&self) -> Vec<String> {
        self.lock().log.clone().unwrap_or_default()
    }

    /// Returns the hash of all events so far, including the time, addresses and contents of every packet.
    pub(crate) fn trace(&self) -> u64 {
        self.lock().trace.finish()
    }

    /// Samples the one-way delay of a packet. Returns `None` if the packet is lost.
    fn sample_delay(&self, from: IpAddr, to: IpAddr) -> Option<Duration> {
        let mut state = self.lock();
        let link = state.links.get(&(from, to)).unwrap_or(&state.default).clone();
        let lost = state.rng.random::<f64>() < link.loss;
        (!link.blocked && !lost).then_some(link.latency)
    }

    fn send(&self, packet: Packet) {
        let mut state = self.lock();
        if !state.inboxes.contains_key(&packet.from) {
            return;
        }
        if let Some(waiting) = state.paused.get_mut(&packet.from.ip()) {
            if waiting.len() < INBOX_MAX {
                waiting.push(packet);
            }
            return;
        }
        state.record(&self.0.simulation, "send", Some(&packet));
        if state.dispatch(packet) {
            drop(state);
            self.0.sent.notify_one();
        }
    }

    /// Delivers packets to their inboxes when they are due.
    async fn run(self) {
        loop {
            let next = self.lock().in_flight.first_key_value().map(|((due, _), _)| *due);
            let sent = self.0.sent.notified();
            match next {
                None => sent.await,
                Some(due) => {
                    tokio::select! {
                        biased;
                        () = sent => {}
                        () = tokio::time::sleep_until(due) => self.deliver(),
                    }
                }
            }
        }
    }

    fn deliver(&self) {
        let now = Instant::now();
        let mut state = self.lock();
        let mut wakers = Vec::new();
        while let Some(entry) = state.in_flight.first_entry().filter(|entry| entry.key().0 <= now) {
            let packet = entry.remove();
            state.record(&self.0.simulation, "arrive", Some(&packet));
            if let Some(inbox) = state.inboxes.get_mut(&packet.to)
                && inbox.packets.len() < INBOX_MAX
            {
                inbox.packets.push_back(packet);
                wakers.extend(inbox.waker.take());
            }
        }
        drop(state);
        wakers.into_iter().for_each(Waker::wake);
    }
}

impl State {
    /// Drops, delays or duplicates a packet. Returns whether anything was enqueued.
    fn dispatch(&mut self, packet: Packet) -> bool {
        let pair = (packet.from.ip(), packet.to.ip());
        let link = self.links.get(&pair).unwrap_or(&self.default).clone();
        let mut chance = || self.rng.random::<f64>();
        let [loss, duplication, reordering, jitter, extra_delay] = std::array::from_fn(|_| chance());
        let now = Instant::now();
        let fresh = LinkStats {
            tokens: BURST,
            refilled_at: now,
            busy_until: now,
            last_packet: (now, false),
            sent: 0,
            lost: 0,
            bytes: 0,
        };
        let stats = self.stats.entry(pair).or_insert(fresh);
        let is_queue_full = stats.busy_until > now + QUEUE_TIME;
        let already_lost =
            stats.is_lost(&link, now, loss) || link.blocked || is_queue_full || packet.bytes.len() > PAYLOAD_MAX;
        if stats.count_packet(&link, now, already_lost, packet.bytes.len()) {
            return false;
        }
        let transmission = link.bandwidth.map_or(0.0, |rate| packet.bytes.len() as f64 / rate);
        stats.busy_until = stats.busy_until.max(now) + Duration::from_secs_f64(transmission);
        let mut due = stats.busy_until + link.latency + link.jitter.mul_f64(jitter);
        if reordering < link.reordering {
            due += (link.latency + link.jitter).mul_f64(extra_delay);
        } else {
            due = due.max(self.last_arrival.get(&pair).copied().unwrap_or(now));
            self.last_arrival.insert(pair, due);
        }
        if duplication < link.duplication {
            self.enqueue(due + link.latency.mul_f64(extra_delay), packet.clone());
        }
        self.enqueue(due, packet);
        true
    }

    fn enqueue(&mut self, due: Instant, packet: Packet) {
        self.sequence += 1;
        self.in_flight.insert((due, self.sequence), packet);
    }

    fn record(&mut self, simulation: &Simulation, description: &str, packet: Option<&Packet>) {
        let elapsed_ns = u64::try_from(simulation.elapsed().as_nanos()).unwrap_or(u64::MAX);
        self.trace.write_u64(elapsed_ns);
        self.trace.write(description.as_bytes());
        if let Some(packet) = packet {
            (packet.from, packet.to).hash(&mut self.trace);
            self.trace.write(&packet.bytes);
        }
        if let Some(log) = &mut self.log {
            let details = packet.map(|Packet { from, to, bytes, .. }| {
                format!(" {from} > {to} {} bytes {:016x}", bytes.len(), SipHasher13::new().hash(bytes))
            });
            log.push(format!("{elapsed_ns:>14} {description}{}", details.unwrap_or_default()));
        }
    }
}

/// A simulated socket. It implements quinn's socket trait, and other code uses [`SimSocket::send`] and
/// [`SimSocket::receive`].
pub(crate) struct SimSocket {
    network: Network,
    address: SocketAddr,
}

impl fmt::Debug for SimSocket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SimSocket({})", self.address)
    }
}

impl SimSocket {
    /// Sends one datagram.
    pub(crate) fn send(&self, to: SocketAddr, bytes: &[u8]) {
        // The network's copy of a packet is not part of a node's heap.
        allocation_counter::opt_out(|| self.network.send(Packet { from: self.address, to, bytes: bytes.to_vec() }));
    }

    /// Waits for one datagram. Cancel-safe.
    pub(crate) async fn receive(&self) -> (SocketAddr, Vec<u8>) {
        std::future::poll_fn(|cx| self.poll_packet(cx).map(|packet| (packet.from, packet.bytes))).await
    }

    fn poll_packet(&self, cx: &mut Context<'_>) -> Poll<Packet> {
        let mut state = self.network.lock();
        // Reading from a closed socket returns `Pending` forever instead of an error, because the reading task is about
        // to be dropped.
        let paused = state.paused.contains_key(&self.address.ip());
        let Some(inbox) = state.inboxes.get_mut(&self.address) else { return Poll::Pending };
        if !paused && let Some(packet) = inbox.packets.pop_front() {
            return Poll::Ready(packet);
        }
        inbox.waker = Some(cx.waker().clone());
        Poll::Pending
    }
}

impl AsyncUdpSocket for SimSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysWritable)
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let segment = transmit.segment_size.unwrap_or(transmit.contents.len()).max(1);
        for datagram in transmit.contents.chunks(segment) {
            self.send(transmit.destination, datagram);
        }
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let mut received = 0;
        while received < buffers.len().min(meta.len()) {
            let Poll::Ready(packet) = self.poll_packet(cx) else { break };
            let len = packet.bytes.len().min(buffers[received].len());
            buffers[received][..len].copy_from_slice(&packet.bytes[..len]);
            let (addr, dst_ip) = (packet.from, Some(self.address.ip()));
            meta[received] = RecvMeta { addr, len, stride: len, ecn: None, dst_ip };
            received += 1;
            allocation_counter::opt_out(|| drop(packet));
        }
        if received > 0 { Poll::Ready(Ok(received)) } else { Poll::Pending }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }

    fn may_fragment(&self) -> bool {
        false
    }
}

impl Datagrams for SimSocket {
    fn send(&self, to: SocketAddr, datagram: &[u8]) -> io::Result<()> {
        Self::send(self, to, datagram);
        Ok(())
    }

    fn poll_receive(&self, cx: &mut Context<'_>, buffer: &mut [u8]) -> Poll<io::Result<(usize, SocketAddr)>> {
        let Poll::Ready(packet) = self.poll_packet(cx) else { return Poll::Pending };
        let length = packet.bytes.len().min(buffer.len());
        buffer[..length].copy_from_slice(&packet.bytes[..length]);
        allocation_counter::opt_out(|| drop(packet.bytes));
        Poll::Ready(Ok((length, packet.from)))
    }

    /// Simulates a probe that checks whether a port is closed. Returns `false` if the port is open, or if the network
    /// drops either the probe or the response.
    fn is_closed(&self, address: SocketAddr, timeout: Duration) -> BoxFuture<'static, bool> {
        let (network, local_ip) = (self.network.clone(), self.address.ip());
        Box::pin(async move {
            let rtt = network
                .sample_delay(local_ip, address.ip())
                .zip(network.sample_delay(address.ip(), local_ip))
                .map(|(to, back)| to + back);
            tokio::time::sleep(rtt.unwrap_or(timeout).min(timeout)).await;
            rtt.is_some_and(|rtt| rtt < timeout) && !network.lock().inboxes.contains_key(&address)
        })
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }
}

/// The simulated network always accepts a packet, although it may then drop it.
#[derive(Debug)]
struct AlwaysWritable;

impl UdpPoller for AlwaysWritable {
    fn poll_writable(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
