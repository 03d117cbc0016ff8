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
    duplicated_packets: u64,
}

impl Allowance {
    pub(crate) fn new(bytes: usize, spacing: Duration) -> Self {
        let spacing = if spacing < SPACING_MIN { Duration::ZERO } else { spacing };
        Self { remaining_bytes: bytes, spacing, duplicated_packets: 0 }
    }

    /// Charges a duplicate. Returns its delay, or `None` if the allowance does not cover it.
    pub(crate) fn spend(&mut self, bytes: usize, packets: usize) -> Option<Duration> {
        self.remaining_bytes = self.remaining_bytes.checked_sub(bytes)?;
        self.duplicated_packets += packets as u64;
        Some(self.spacing)
    }

    /// Returns the number of packets whose duplicate has left together with them. Only these hide a loss from QUIC,
    /// which usually notices the gap before a later duplicate fills it.
    pub(crate) fn paired_packets(&self) -> u64 {
        if self.spacing.is_zero() { self.duplicated_packets } else { 0 }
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

    fn spend(&self, transmit: &Transmit<'_>) -> Option<Duration> {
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

fn send_duplicate(socket: &dyn AsyncUdpSocket, transmit: &Transmit<'_>, counters: &NetCounters) {
    // If the send buffer is full, the duplicate is dropped. Reporting that would make quinn repeat the original.
    if socket.try_send(transmit).is_ok() {
        counters.bytes_duplicated.count(transmit.contents.len());
    }
}

impl AsyncUdpSocket for DuplicatingSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        self.inner.clone().create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        self.inner.try_send(transmit)?;
        let Some(spacing) = self.allowances.spend(transmit) else { return Ok(()) };
        if spacing.is_zero() {
            send_duplicate(&*self.inner, transmit, &self.counters);
            return Ok(());
        }

        let Transmit { destination, ecn, segment_size, src_ip, .. } = *transmit;
        let contents = transmit.contents.to_vec();
        let socket = self.inner.clone();
        let counters = self.counters.clone();
        self.runtime.spawn(Box::pin(async move {
            sleep(spacing).await;
            let duplicate = Transmit { destination, ecn, contents: &contents, segment_size, src_ip };
            send_duplicate(&*socket, &duplicate, &counters);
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
