//! Sends a single large frame on its own stream, at lower priority than the lanes.

use std::time::Duration;

use bytes::Bytes;
use quinn::SendStream;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::common::limits;
use crate::net::lane::{WriteFailed, write_chunk};

/// The priority of a stream that carries a large frame. Lanes have the default priority of 0, which is higher.
const PRIORITY: i32 = -1;

/// Reserves part of the connection's send window for a large frame. This keeps large frames from filling the whole
/// window, which would block the lanes.
pub(crate) async fn acquire(window: &Semaphore, bytes: usize) -> Option<SemaphorePermit<'_>> {
    let permits = u32::try_from(bytes.min(limits::FRAME_MAX)).unwrap_or(u32::MAX);
    // The semaphore is never closed, so this cannot fail.
    window.acquire_many(permits).await.ok()
}

/// Writes the parts and finishes the stream. If the future is dropped or fails midway, the stream is reset and the peer
/// discards the partial frame.
pub(crate) async fn send(
    stream: SendStream,
    parts: [Bytes; 2],
    write_timeout: Duration,
) -> Result<SendGuard, WriteFailed> {
    let mut guard = SendGuard(Some(stream));
    if let Some(stream) = guard.0.as_mut() {
        // Fails only if the stream is closed, which the write below reports.
        drop(stream.set_priority(PRIORITY));
        for part in parts {
            write_chunk(stream, part, write_timeout).await?;
        }
        drop(stream.finish());
    }
    Ok(guard)
}

/// A guard for a frame that is being sent. Dropping the guard resets the stream, which discards any unsent data.
pub(crate) struct SendGuard(Option<SendStream>);

impl SendGuard {
    /// Waits until the peer has acknowledged the whole frame, or the stream has failed.
    pub(crate) async fn acknowledged(&self) {
        if let Some(stream) = &self.0 {
            // The reader of the reply reports a failure.
            drop(stream.stopped().await);
        }
    }

    /// Disarms the guard, so that the whole frame is delivered.
    pub(crate) fn disarm(mut self) -> Option<SendStream> {
        self.0.take()
    }
}

impl Drop for SendGuard {
    fn drop(&mut self) {
        if let Some(mut stream) = self.0.take() {
            // Fails only if the stream is already closed.
            drop(stream.reset(quinn::VarInt::from_u32(0)));
        }
    }
}
