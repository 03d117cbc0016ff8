//! Decides which frames are too large for a lane, and sends each of them on its own stream at a lower priority.
//!
//! Opening a QUIC stream for each request is expensive, but with a single stream, one lost packet blocks all requests.
//! Requests therefore share a few lanes: by default one if the round trip is below 5 ms, and sixteen otherwise. QUIC
//! sends the classes of frames in this order:
//!
//! | Frame | Stream |
//! |---|---|
//! | Up to 4 KiB, or up to 64 KiB and a quarter of the congestion window | A lane |
//! | Any other frame up to 64 KiB | Its own |
//! | Larger frames, hints and anti-entropy messages | Its own, at the lowest priority |
//!
//! A frame's own stream is cancelled when the caller stops waiting.

use std::time::Duration;

use bytes::Bytes;
use dynamomini_common::knobs::Knob;
use dynamomini_common::limits;
use quinn::SendStream;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::lane::{WriteFailed, write_chunk};
use crate::peer::Peer;

/// A frame up to this size takes a lane on every path.
const SMALL_FRAME_MAX: usize = 4 * 1024;
/// A larger frame takes a lane only if the congestion window holds this many of them.
const FRAMES_PER_WINDOW_MIN: usize = 4;

/// The priority of a bulk stream. Lanes have the default priority of 0, which is higher.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Priority {
    /// A frame that would take a lane on a faster path.
    Medium = -1,
    /// A larger frame, or background work.
    Low = -2,
}

impl Priority {
    /// Returns the priority of a frame that is not background work.
    pub(crate) fn of(bytes: usize) -> Self {
        if bytes <= limits::LANE_FRAME_MAX { Self::Medium } else { Self::Low }
    }
}

/// Checks whether a body of this size should take a lane, where it delays all frames behind it.
pub(crate) fn fits_lane(peer: &Peer, bytes: usize) -> bool {
    bytes <= Knob::BulkThreshold.size(limits::LANE_FRAME_MAX) && !is_large_for_path(peer, bytes)
}

/// Checks whether a frame would keep the path busy for a noticeable part of a round trip.
pub(crate) fn is_large_for_path(peer: &Peer, bytes: usize) -> bool {
    bytes > SMALL_FRAME_MAX && bytes > peer.window() / FRAMES_PER_WINDOW_MIN
}

/// Reserves part of a byte budget for a large frame. This keeps large frames from filling the whole send window, which
/// would block the lanes. Medium frames must not wait for large ones, and the number of streams limits their total.
pub(crate) async fn acquire(window: &Semaphore, bytes: usize) -> Option<SemaphorePermit<'_>> {
    if Priority::of(bytes) == Priority::Medium {
        return None;
    }
    let permits = u32::try_from(bytes.min(limits::FRAME_MAX)).unwrap_or(u32::MAX);
    // The semaphore is never closed, so this cannot fail.
    window.acquire_many(permits).await.ok()
}

/// Writes the parts and finishes the stream. If the future is dropped or fails midway, the stream is reset and the peer
/// discards the partial frame.
pub(crate) async fn send(
    stream: SendStream,
    parts: [Bytes; 2],
    priority: Priority,
    write_timeout: Duration,
) -> Result<SendGuard, WriteFailed> {
    let mut guard = SendGuard(Some(stream));
    if let Some(stream) = guard.0.as_mut() {
        // Fails only if the stream is closed, which the write below reports.
        drop(stream.set_priority(priority as i32));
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
