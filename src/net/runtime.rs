//! Runs quinn on an [`Env`]: quinn's tasks belong to the endpoint's scope, and its clock is tokio's.

use std::future::Future;
use std::io::IoSliceMut;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;
use std::{fmt, io};

use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncTimer, AsyncUdpSocket, Runtime, TokioRuntime, UdpPoller};

use crate::common::env::Env;

/// Maximum bytes per send call, regardless of segment size: the 64 KiB limit of an IP packet, minus headers.
const TRANSMIT_MAX: usize = 65_000;

/// A [`Runtime`] that spawns its tasks in an [`Env`].
pub(crate) struct EnvRuntime(pub(crate) Env);

impl fmt::Debug for EnvRuntime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("EnvRuntime")
    }
}

impl Runtime for EnvRuntime {
    fn new_timer(&self, at: Instant) -> Pin<Box<dyn AsyncTimer>> {
        TokioRuntime.new_timer(at)
    }

    fn spawn(&self, future: Pin<Box<dyn Future<Output = ()> + Send>>) {
        self.0.spawn_boxed("net/quic", future);
    }

    fn wrap_udp_socket(&self, socket: std::net::UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        Ok(Arc::new(SplittingSocket(TokioRuntime.wrap_udp_socket(socket)?)))
    }

    fn now(&self) -> Instant {
        tokio::time::Instant::now().into_std()
    }
}

/// A socket wrapper that splits batches of packets to fit the kernel's limit of 64 KiB per send call. The kernel
/// rejects a larger batch entirely, and quinn would wrongly conclude that the packets exceed the path MTU.
#[derive(Debug)]
struct SplittingSocket(Arc<dyn AsyncUdpSocket>);

impl AsyncUdpSocket for SplittingSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        self.0.clone().create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let Some(packet) = transmit.segment_size else { return self.0.try_send(transmit) };
        // If a later part would block, quinn resends the whole batch, and the peer discards the duplicates.
        let mut parts = transmit.contents.chunks((TRANSMIT_MAX / packet).max(1) * packet);
        parts.try_for_each(|contents| self.0.try_send(&Transmit { contents, ..*transmit }))
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        self.0.poll_recv(cx, buffers, meta)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.0.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.0.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.0.may_fragment()
    }
}
