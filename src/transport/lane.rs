//! The sending half of a lane: senders append frames to a shared buffer, and one writer task flushes it in batches.
//!
//! Batching keeps the cost per frame low. The buffer is bounded: senders wait while it is full, and the writer fails if
//! the peer accepts no data for the write timeout. A lane does not interpret its frames.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use quinn::{SendStream, WriteError};
use tokio::sync::Notify;

use crate::connection_registry::LaneStats;
use crate::counters::NetCounters;
use crate::limits;
use crate::peer::Peer;

/// The size from which a batch gains nothing by growing, so that the next one follows without a pause.
const PAUSED_BATCH_MAX: usize = 64 * 1024;

/// The lane is closed and accepts no more frames.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LaneClosed;

/// An error that stopped a writer before it had written all of its data.
#[derive(Debug, thiserror::Error)]
pub(crate) enum WriteFailed {
    #[error("the peer read nothing for {0:?}")]
    Stalled(Duration),
    #[error("stream error: {0}")]
    Stream(#[from] WriteError),
}

/// The send buffer of one stream.
pub(crate) struct Lane {
    buffer: Mutex<Buffer>,
    ready: Notify,
    space: Notify,
    counters: Arc<NetCounters>,
}

#[derive(Default)]
struct Buffer {
    bytes: BytesMut,
    /// Size of the previous batch in bytes.
    last_batch_len: usize,
    /// The number of appends since the previous batch.
    frames: usize,
    closed: bool,
}

impl Lane {
    pub(crate) fn new(counters: Arc<NetCounters>) -> Self {
        Self { buffer: Mutex::default(), ready: Notify::new(), space: Notify::new(), counters }
    }

    fn lock(&self) -> MutexGuard<'_, Buffer> {
        // The lock is poisoned if a sender panicked while encoding, which leaves a partial frame in the buffer. In that
        // case, discard the buffer and close the lane.
        self.buffer.lock().unwrap_or_else(|poisoned: PoisonError<_>| {
            let mut buffer = poisoned.into_inner();
            buffer.closed = true;
            buffer.bytes.clear();
            buffer
        })
    }

    /// Waits for free space, then calls `put` to append to the buffer. Cancel-safe: `put` runs only in the poll that
    /// completes the future.
    pub(crate) async fn push<T>(&self, put: impl FnOnce(&mut BytesMut) -> T) -> Result<T, LaneClosed> {
        let put = match self.try_push(put) {
            Ok(result) => return result,
            Err(put) => put,
        };

        self.counters.lane_full_waits.increment();
        let mut put = put;
        loop {
            let space = self.space.notified();
            // Retry after registering for notification, so that no wakeup is missed.
            match self.try_push(put) {
                Ok(result) => return result,
                Err(returned) => put = returned,
            }
            space.await;
        }
    }

    /// Appends without waiting. Returns `false` if the lane is full. A closed lane discards the frame and returns
    /// `true`.
    pub(crate) fn push_unless_full(&self, put: impl FnOnce(&mut BytesMut)) -> bool {
        self.try_push(put).is_ok()
    }

    /// Appends if the lane has free space, and otherwise returns `put` to the caller.
    fn try_push<T, F: FnOnce(&mut BytesMut) -> T>(&self, put: F) -> Result<Result<T, LaneClosed>, F> {
        let mut buffer = self.lock();
        if buffer.closed {
            return Ok(Err(LaneClosed));
        }
        if buffer.bytes.len() >= limits::LANE_BUFFER_MAX {
            return Err(put);
        }

        let was_empty = buffer.bytes.is_empty();
        if was_empty {
            // Reserve space based on the previous batch, to avoid repeated reallocation as the buffer grows.
            let expected = (2 * buffer.last_batch_len).min(limits::LANE_FRAME_MAX);
            buffer.bytes.reserve(expected);
        }
        let result = put(&mut buffer.bytes);
        buffer.frames += 1;
        drop(buffer);
        if was_empty {
            self.ready.notify_one();
        }
        Ok(Ok(result))
    }

    /// Returns the number of frames that wait for the next batch.
    pub(crate) fn queued_frames(&self) -> usize {
        self.lock().frames
    }

    /// Rejects further frames. Frames that are already buffered are still sent.
    pub(crate) fn close(&self) {
        self.lock().closed = true;
        self.ready.notify_one();
        self.space.notify_waiters();
    }

    /// Removes and returns the buffered frames, with their number. Returns an empty batch if the lane is open but has
    /// no frames, and `None` if the lane is closed and has no frames left.
    fn take_batch(&self) -> Option<(Bytes, usize)> {
        let mut buffer = self.lock();
        if buffer.bytes.is_empty() {
            return if buffer.closed { None } else { Some((Bytes::new(), 0)) };
        }

        let was_full = buffer.bytes.len() >= limits::LANE_BUFFER_MAX;
        let batch = buffer.bytes.split().freeze();
        buffer.last_batch_len = batch.len();
        let frames = std::mem::take(&mut buffer.frames);
        drop(buffer);
        if was_full {
            self.space.notify_waiters();
        }
        Some((batch, frames))
    }

    /// Writes batches to the stream until the lane is closed and drained, then waits up to `write_timeout` for the peer
    /// to acknowledge all data. The future that `pause` returns after a batch delays the next one.
    pub(crate) async fn write<F: Future<Output = ()>>(
        &self,
        mut stream: SendStream,
        peer: &Peer,
        write_timeout: Duration,
        pause: impl Fn() -> F,
    ) -> Result<(), WriteFailed> {
        let result = self.write_batches(&mut stream, peer, write_timeout, pause).await;
        if result.is_err() {
            self.close();
            return result;
        }

        // Both calls fail only if the stream or connection is already gone, in which case there is nothing to wait for.
        if stream.finish().is_ok() {
            drop(tokio::time::timeout(write_timeout, stream.stopped()).await);
        }
        Ok(())
    }

    async fn write_batches<F: Future<Output = ()>>(
        &self,
        stream: &mut SendStream,
        peer: &Peer,
        write_timeout: Duration,
        pause: impl Fn() -> F,
    ) -> Result<(), WriteFailed> {
        let mut is_busy = false;
        while let Some((batch, frames)) = self.take_batch() {
            if batch.is_empty() {
                self.ready.notified().await;
                // Let other runnable senders append first, so that a single write carries all of their frames. Yielding
                // costs a system call, so it is skipped while frames arrive one at a time.
                if is_busy {
                    tokio::task::yield_now().await;
                }
                continue;
            }
            is_busy = frames > 1;

            peer.update_loss();
            self.counters.batches_sent.increment();
            self.counters.bytes_sent.count(batch.len());
            let is_small = batch.len() < PAUSED_BATCH_MAX;
            write_chunk(stream, batch, write_timeout).await?;
            if is_small {
                pause().await;
            }
        }
        Ok(())
    }
}

/// Writes a whole chunk. Fails if no progress is made for `write_timeout`; the total time is not limited.
pub(crate) async fn write_chunk(
    stream: &mut SendStream,
    chunk: Bytes,
    write_timeout: Duration,
) -> Result<(), WriteFailed> {
    let mut chunks = [chunk];
    while !chunks[0].is_empty() {
        let written = tokio::time::timeout(write_timeout, stream.write_chunks(&mut chunks)).await;
        let written = written.map_err(|_| WriteFailed::Stalled(write_timeout))??;
        if written.chunks == 1 {
            break;
        }
    }
    Ok(())
}

impl LaneStats for Lane {
    fn is_open(&self) -> bool {
        !self.lock().closed
    }

    fn queued(&self) -> usize {
        self.lock().bytes.len()
    }
}

#[cfg(test)]
mod tests {
    use bytes::BufMut;

    use super::*;

    #[tokio::test]
    async fn full_lane_applies_backpressure() {
        let lane = Arc::new(Lane::new(Arc::default()));
        lane.push(|buffer| buffer.put_bytes(1, limits::LANE_BUFFER_MAX)).await.unwrap();
        let mut waiting = Box::pin(lane.push(|buffer| buffer.put_u8(2)));
        let full = poll_once(&mut waiting).await;
        assert!(full.is_none(), "the lane exceeded its buffer limit");
        assert_eq!(lane.counters.lane_full_waits.get(), 1);
        assert_eq!(lane.take_batch().unwrap().0.len(), limits::LANE_BUFFER_MAX);
        waiting.await.unwrap();
        assert_eq!(&lane.take_batch().unwrap().0[..], [2]);
    }

    #[tokio::test]
    async fn push_is_cancel_safe() {
        let lane = Lane::new(Arc::default());
        lane.push(|buffer| buffer.put_bytes(1, limits::LANE_BUFFER_MAX)).await.unwrap();
        let mut waiting = Box::pin(lane.push(|buffer| buffer.put_u8(2)));
        assert!(poll_once(&mut waiting).await.is_none());
        drop(waiting);
        assert_eq!(lane.take_batch().unwrap().0.len(), limits::LANE_BUFFER_MAX);
        assert!(lane.take_batch().unwrap().0.is_empty());
    }

    #[tokio::test]
    async fn closed_lane_rejects_senders_and_drains() {
        let lane = Lane::new(Arc::default());
        lane.push(|buffer| buffer.put_u8(1)).await.unwrap();
        lane.close();
        assert_eq!(lane.push(|buffer| buffer.put_u8(2)).await, Err(LaneClosed));
        assert_eq!(&lane.take_batch().unwrap().0[..], [1]);
        assert!(lane.take_batch().is_none());
    }

    /// Polls the future once.
    async fn poll_once<F: Future + Unpin>(future: &mut F) -> Option<F::Output> {
        std::future::poll_fn(|cx| match std::pin::Pin::new(&mut *future).poll(cx) {
            std::task::Poll::Ready(output) => std::task::Poll::Ready(Some(output)),
            std::task::Poll::Pending => std::task::Poll::Ready(None),
        })
        .await
    }
}
