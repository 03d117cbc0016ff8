//! Sends packets twice, so that a request on a path with random loss rarely waits for a retransmission.
//!
//! QUIC discards duplicate packets, so the receiver needs no support. This socket only spends the allowances that
//! [`crate::loss`] grants to each destination.

use std::collections::BTreeMap;
use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use parking_lot::Mutex;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, Runtime, UdpPoller};
use tokio::time::sleep;

use crate::counters::NetCounters;

/// A shorter spacing is within the error of its estimate and of the timer, so both copies leave together.
const SPACING_MIN: Duration = Duration::from_millis(2);

/// The bytes that an endpoint may send twice, by destination.
#[derive(Debug, Default)]
pub(crate) struct Allowances {
    table: Mutex<BTreeMap<SocketAddr, Allowance>>,
    /// Whether the table has entries. This keeps the lock off the send path while no path loses packets.
    has_entries: AtomicBool,
    is_disabled: AtomicBool,
}

/// The permission to duplicate packets to one destination.
#[derive(Debug)]
pub(crate) struct Allowance {
    remaining_bytes: usize,
    /// The time by which a duplicate follows its original, so that one burst of losses does not take both.
    spacing: Duration,
    /// The size from which a transmission gets two duplicates.
    tripled_from: Option<usize>,
    copied: CopiedPackets,
}

/// The numbers of packets that have left together with one duplicate, and with two. Only these hide a loss from QUIC,
/// which usually notices the gap before a later duplicate fills it.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct CopiedPackets {
    pub(crate) doubled: u64,
    pub(crate) tripled: u64,
}

/// The further copies of one transmission.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Duplicates {
    pub(crate) count: usize,
    pub(crate) delay: Duration,
}

impl Allowance {
    /// Allows duplicates for `bytes` of original packets.
    pub(crate) fn new(bytes: usize, spacing: Duration, tripled_from: Option<usize>) -> Self {
        let spacing = if spacing < SPACING_MIN { Duration::ZERO } else { spacing };
        let tripled_from = tripled_from.filter(|_| spacing.is_zero());
        Self { remaining_bytes: bytes, spacing, tripled_from, copied: CopiedPackets::default() }
    }

    /// Charges a transmission. Returns its duplicates, or `None` if the allowance does not cover it.
    pub(crate) fn spend(&mut self, bytes: usize, packets: usize) -> Option<Duplicates> {
        self.remaining_bytes = self.remaining_bytes.checked_sub(bytes)?;
        let is_tripled = self.tripled_from.is_some_and(|size| bytes >= size);
        if is_tripled {
            self.copied.tripled += packets as u64;
        } else if self.spacing.is_zero() {
            self.copied.doubled += packets as u64;
        }
        Some(Duplicates { count: if is_tripled { 2 } else { 1 }, delay: self.spacing })
    }

    pub(crate) fn copied_packets(&self) -> CopiedPackets {
        self.copied
    }
}

impl Allowances {
    pub(crate) fn disable(&self) {
        self.is_disabled.store(true, Ordering::Relaxed);
    }

    pub(crate) fn grant(&self, destination: SocketAddr, allowance: Allowance) {
        if !self.is_disabled.load(Ordering::Relaxed) {
            let mut table = self.table.lock();
            table.insert(destination, allowance);
            self.has_entries.store(true, Ordering::Relaxed);
        }
    }

    /// Removes and returns the allowance of a destination.
    pub(crate) fn revoke(&self, destination: SocketAddr) -> Option<Allowance> {
        let mut table = self.table.lock();
        let allowance = table.remove(&destination);
        self.has_entries.store(!table.is_empty(), Ordering::Relaxed);
        allowance
    }

    fn spend(&self, transmit: &Transmit<'_>) -> Option<Duplicates> {
        if !self.has_entries.load(Ordering::Relaxed) {
            return None;
        }
        let bytes = transmit.contents.len();
        let packets = transmit.segment_size.map_or(1, |segment| bytes.div_ceil(segment));
        self.table.lock().get_mut(&transmit.destination)?.spend(bytes, packets)
    }
}

/// A socket that repeats each transmission to a destination with an allowance.
#[derive(Debug)]
pub(crate) struct DuplicatingSocket {
    pub(crate) inner: Arc<dyn AsyncUdpSocket>,
    pub(crate) allowances: Arc<Allowances>,
    pub(crate) counters: Arc<NetCounters>,
    /// Runs the tasks that send delayed duplicates. The allowances limit their number.
    pub(crate) runtime: Arc<dyn Runtime>,
}

fn send_duplicates(socket: &dyn AsyncUdpSocket, transmit: &Transmit<'_>, count: usize, counters: &NetCounters) {
    for _ in 0..count {
        // If the send buffer is full, the duplicate is dropped. Reporting that would make quinn repeat the original.
        if socket.try_send(transmit).is_ok() {
            counters.bytes_duplicated.count(transmit.contents.len());
        }
    }
}

impl AsyncUdpSocket for DuplicatingSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        self.inner.clone().create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        self.inner.try_send(transmit)?;
        let Some(Duplicates { count, delay }) = self.allowances.spend(transmit) else { return Ok(()) };
        if delay.is_zero() {
            send_duplicates(&*self.inner, transmit, count, &self.counters);
            return Ok(());
        }

        let Transmit { destination, ecn, segment_size, src_ip, .. } = *transmit;
        let contents = transmit.contents.to_vec();
        let socket = self.inner.clone();
        let counters = self.counters.clone();
        self.runtime.spawn(Box::pin(async move {
            sleep(delay).await;
            let duplicate = Transmit { destination, ecn, contents: &contents, segment_size, src_ip };
            send_duplicates(&*socket, &duplicate, count, &counters);
        }));
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        self.inner.poll_recv(cx, buffers, meta)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.inner.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.inner.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.inner.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.inner.may_fragment()
    }
}
