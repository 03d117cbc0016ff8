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

use parking_lot::Mutex;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};

use crate::counters::NetCounters;

/// The bytes that an endpoint may send twice, by destination.
#[derive(Debug, Default)]
pub(crate) struct Allowances {
    table: Mutex<BTreeMap<SocketAddr, Allowance>>,
    /// Whether the table has entries. This keeps the lock off the send path while no path loses packets.
    has_entries: AtomicBool,
    is_disabled: AtomicBool,
}

#[derive(Debug)]
struct Allowance {
    remaining_bytes: usize,
    duplicated_packets: u64,
}

impl Allowances {
    pub(crate) fn disable(&self) {
        self.is_disabled.store(true, Ordering::Relaxed);
    }

    /// Replaces the allowance of a destination with `bytes`, which may be zero. Returns the number of packets that were
    /// duplicated under the previous allowance.
    pub(crate) fn replace(&self, destination: SocketAddr, bytes: usize) -> u64 {
        let mut table = self.table.lock();
        let previous = if bytes == 0 || self.is_disabled.load(Ordering::Relaxed) {
            table.remove(&destination)
        } else {
            table.insert(destination, Allowance { remaining_bytes: bytes, duplicated_packets: 0 })
        };
        self.has_entries.store(!table.is_empty(), Ordering::Relaxed);
        previous.map_or(0, |allowance| allowance.duplicated_packets)
    }

    /// Charges a duplicate to its destination. Returns `false` if the allowance does not cover it.
    fn spend(&self, destination: SocketAddr, bytes: usize, packets: usize) -> bool {
        let mut table = self.table.lock();
        match table.get_mut(&destination) {
            Some(allowance) if allowance.remaining_bytes >= bytes => {
                allowance.remaining_bytes -= bytes;
                allowance.duplicated_packets += packets as u64;
                true
            }
            _ => false,
        }
    }
}

/// A socket that repeats each transmission to a destination with an allowance.
#[derive(Debug)]
pub(crate) struct DuplicatingSocket {
    pub(crate) inner: Arc<dyn AsyncUdpSocket>,
    pub(crate) allowances: Arc<Allowances>,
    pub(crate) counters: Arc<NetCounters>,
}

impl AsyncUdpSocket for DuplicatingSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        self.inner.clone().create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        self.inner.try_send(transmit)?;
        if !self.allowances.has_entries.load(Ordering::Relaxed) {
            return Ok(());
        }

        let bytes = transmit.contents.len();
        let packets = transmit.segment_size.map_or(1, |segment| bytes.div_ceil(segment));
        // If the send buffer is full, the duplicate is dropped. Reporting that would make quinn repeat the original.
        if self.allowances.spend(transmit.destination, bytes, packets) && self.inner.try_send(transmit).is_ok() {
            self.counters.bytes_duplicated.count(bytes);
        }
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
