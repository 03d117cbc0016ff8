//! Wire format of requests and replies.
//!
//! A frame starts with the length of the rest of the frame (u32). All integers are little endian. The rest is one of:
//!
//! - Request: ID (u64), milliseconds remaining until the deadline (u32), body.
//! - Reply: ID (u64), status (u8), body.
//!
//! The upper 32 bits of an ID hold the time at which the request was sent, or zero (see `transit`).
//!
//! The side that opens a stream begins by writing one byte, which identifies the stream as a lane or a bulk stream. A
//! lane carries many frames. A bulk stream carries a single frame, typically one that is too large for a lane. The body
//! of a bulk frame may be compressed (see `compression`).

use bytes::{Buf, BufMut, Bytes, BytesMut};
use dynamomini_common::knobs::Knob;
use quinn::{ReadError, RecvStream};
use tokio::io::AsyncReadExt;

use crate::limits;

/// First byte of a lane.
pub(crate) const LANE: u8 = 1;
/// First byte of a bulk stream.
pub(crate) const BULK: u8 = 2;
/// First byte of a bulk stream whose request and reply bodies use the compressed encoding of `compression`.
pub(crate) const BULK_COMPRESSED: u8 = 3;

/// Size of a length prefix, both of a frame and of a compressed body.
pub(crate) const LENGTH: usize = size_of::<u32>();
const REQUEST_HEAD: usize = size_of::<u64>() + size_of::<u32>();
const REPLY_HEAD: usize = size_of::<u64>() + size_of::<u8>();
/// Size of the largest frame header. The frame size limits exclude the header.
const HEAD_MAX: usize = REQUEST_HEAD;
/// The number of bytes that a reader reserves in its buffer at a time. This is enough for several packets if data
/// arrives slowly, and for the data of one system call if data arrives quickly.
const READ_AHEAD: usize = 32 * 1024;

/// The outcome of a request, as reported in the reply header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Status {
    /// The request was handled, and the body is the handler's reply.
    Done = 0,
    /// The deadline passed before the request was started.
    Expired = 1,
    /// The reply is larger than [`limits::FRAME_MAX`]; the body is empty.
    ReplyTooLarge = 2,
    /// The handler panicked or was dropped. The request may have been partly executed.
    Aborted = 3,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RequestHead {
    pub(crate) id: u64,
    pub(crate) deadline_ms: u32,
}

/// An error in reading or decoding frames from a stream.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FrameError {
    #[error("a frame of {length} bytes exceeds the limit of {max}")]
    Oversize { length: usize, max: usize },
    #[error("a frame is malformed")]
    Malformed,
    #[error("the stream ended inside a frame")]
    Truncated,
    #[error("the frame is no longer needed")]
    Unwanted,
    #[error("stream error: {0}")]
    Read(#[from] ReadError),
}

/// The result of encoding a frame into a lane's buffer.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Placement {
    /// The frame is in the buffer.
    Lane,
    /// The frame is too large for a lane. It was removed from the buffer and must be sent on a bulk stream.
    Bulk(Bytes),
    /// The frame exceeds the maximum frame size, and was removed from the buffer. The field is the frame's length.
    TooLarge(usize),
}

/// Appends a request frame to the buffer.
pub(crate) fn put_request(buffer: &mut BytesMut, head: RequestHead, encode: impl FnOnce(&mut BytesMut)) -> Placement {
    put(buffer, |buffer| {
        buffer.put_u64_le(head.id);
        buffer.put_u32_le(head.deadline_ms);
        encode(buffer);
    })
}

/// Appends a reply frame to the buffer. The caller must ensure that the body fits on a lane.
pub(crate) fn put_reply(buffer: &mut BytesMut, id: u64, status: Status, body: &[u8]) {
    buffer.reserve(LENGTH + REPLY_HEAD + body.len());
    let placement = put(buffer, |buffer| put_reply_head(buffer, id, status).put_slice(body));
    debug_assert_eq!(placement, Placement::Lane, "large replies must use their own stream");
}

/// Appends a reply frame whose body is written by `encode`. If the frame is too large for a lane, returns `false` and
/// leaves the buffer's contents unchanged.
pub(crate) fn put_reply_if_small(buffer: &mut BytesMut, id: u64, encode: impl FnOnce(&mut BytesMut)) -> bool {
    put(buffer, |buffer| encode(put_reply_head(buffer, id, Status::Done))) == Placement::Lane
}

/// Returns the start of a bulk stream: the `kind` byte, the frame length, and the header written by `head`. `body_len`
/// is the number of bytes that will follow.
pub(crate) fn bulk_prefix(kind: u8, body_len: usize, head: impl FnOnce(&mut BytesMut)) -> Bytes {
    let mut prefix = BytesMut::with_capacity(1 + LENGTH + HEAD_MAX);
    prefix.put_u8(kind);
    prefix.put_u32_le(0);
    head(&mut prefix);
    let length = prefix.len() - 1 - LENGTH + body_len;
    prefix[1..=LENGTH].copy_from_slice(&length_bytes(length));
    prefix.freeze()
}

/// Writes a request header.
pub(crate) fn put_request_head(buffer: &mut BytesMut, head: RequestHead) {
    buffer.put_u64_le(head.id);
    buffer.put_u32_le(head.deadline_ms);
}

/// Writes a reply header.
pub(crate) fn put_reply_head(buffer: &mut BytesMut, id: u64, status: Status) -> &mut BytesMut {
    buffer.put_u64_le(id);
    buffer.put_u8(status as u8);
    buffer
}

fn put(buffer: &mut BytesMut, write: impl FnOnce(&mut BytesMut)) -> Placement {
    let start = buffer.len();
    buffer.put_u32_le(0);
    write(buffer);

    let length = buffer.len() - start - LENGTH;
    if length > limits::FRAME_MAX + HEAD_MAX {
        drop(take_from(buffer, start));
        return Placement::TooLarge(length);
    }

    buffer[start..start + LENGTH].copy_from_slice(&length_bytes(length));
    if length <= Knob::BulkThreshold.size(limits::LANE_FRAME_MAX) + HEAD_MAX {
        Placement::Lane
    } else {
        Placement::Bulk(take_from(buffer, start))
    }
}

/// Removes the frame at `start` together with the buffer's allocation, and copies the earlier frames to a new one.
///
/// Splitting the buffer would leave the lane with a reference to that allocation, so every lane would keep the memory of
/// its largest frame.
pub(crate) fn take_from(buffer: &mut BytesMut, start: usize) -> Bytes {
    let earlier = BytesMut::from(&buffer[..start]);
    let mut frame = std::mem::replace(buffer, earlier);
    frame.advance(start);
    frame.freeze()
}

fn length_bytes(length: usize) -> [u8; LENGTH] {
    u32::try_from(length).expect("a frame's length was checked against FRAME_MAX").to_le_bytes()
}

/// Parses and removes the header of a request frame, leaving the body in `frame`.
pub(crate) fn take_request(frame: &mut Bytes) -> Result<RequestHead, FrameError> {
    if frame.len() < REQUEST_HEAD {
        return Err(FrameError::Malformed);
    }
    Ok(RequestHead { id: frame.get_u64_le(), deadline_ms: frame.get_u32_le() })
}

/// Parses and removes the header of a reply frame, leaving the body in `frame`.
pub(crate) fn take_reply(frame: &mut Bytes) -> Result<(u64, Status), FrameError> {
    if frame.len() < REPLY_HEAD {
        return Err(FrameError::Malformed);
    }
    let id = frame.get_u64_le();
    let code = frame.get_u8();
    let statuses = [Status::Done, Status::Expired, Status::ReplyTooLarge, Status::Aborted];
    let status = statuses.into_iter().find(|status| *status as u8 == code).ok_or(FrameError::Malformed)?;
    Ok((id, status))
}

/// Returns the ID at the start of a frame, if it has arrived.
pub(crate) fn peek_id(partial: &[u8]) -> Option<u64> {
    partial.first_chunk().map(|id| u64::from_le_bytes(*id))
}

/// Reads frames from a stream. Bytes are copied once, from the packets into a buffer that the returned frames share.
pub(crate) struct FrameReader {
    stream: RecvStream,
    splitter: Splitter,
}

impl FrameReader {
    /// Creates a reader that enforces the frame size limit of a lane.
    pub(crate) fn lane(stream: RecvStream) -> Self {
        Self { stream, splitter: Splitter::new(limits::LANE_FRAME_MAX + HEAD_MAX) }
    }

    /// Creates a reader for a bulk stream, which carries a single large frame.
    pub(crate) fn bulk(stream: RecvStream) -> Self {
        Self { stream, splitter: Splitter::new(limits::FRAME_MAX + HEAD_MAX + LENGTH) }
    }

    /// Reads the stream's kind byte. Returns `None` if the stream ends first.
    pub(crate) async fn kind(stream: &mut RecvStream) -> Result<Option<u8>, FrameError> {
        let mut kind = [0];
        let read = stream.read(&mut kind).await?;
        Ok(read.map(|_| kind[0]))
    }

    /// Reads more bytes into the buffer. Returns `false` if the stream ended at a frame boundary. Cancel-safe.
    pub(crate) async fn fill(&mut self) -> Result<bool, FrameError> {
        self.splitter.reserve();
        let read = self.stream.read_buf(&mut self.splitter.buffer).await.map_err(read_error)?;
        if read > 0 {
            return Ok(true);
        }
        if self.splitter.buffer.is_empty() { Ok(false) } else { Err(FrameError::Truncated) }
    }

    /// Returns the next frame without its length prefix, if the frame is completely buffered.
    pub(crate) fn next(&mut self) -> Result<Option<Bytes>, FrameError> {
        self.splitter.next()
    }

    /// Returns the length of the next frame, if its length prefix has arrived.
    pub(crate) fn next_frame_len(&self) -> Option<usize> {
        self.splitter.next_frame_len()
    }

    /// Reads the rest of the stream without keeping it.
    pub(crate) async fn discard(&mut self) -> Result<(), FrameError> {
        while self.stream.read_chunk(usize::MAX, true).await?.is_some() {}
        Ok(())
    }

    /// Waits for the next complete frame.
    pub(crate) async fn read_frame(&mut self) -> Result<Bytes, FrameError> {
        self.read_frame_with(|_| true).await
    }

    /// Like [`Self::read_frame`], but calls `on_partial` with the received part of the frame before each wait. Fails with
    /// [`FrameError::Unwanted`] if that returns false.
    pub(crate) async fn read_frame_with(
        &mut self,
        mut on_partial: impl FnMut(&[u8]) -> bool,
    ) -> Result<Bytes, FrameError> {
        loop {
            if let Some(frame) = self.next()? {
                return Ok(frame);
            }
            if !on_partial(self.splitter.buffer.get(LENGTH..).unwrap_or_default()) {
                return Err(FrameError::Unwanted);
            }
            if !self.fill().await? {
                return Err(FrameError::Truncated);
            }
        }
    }
}

fn read_error(error: std::io::Error) -> FrameError {
    match error.downcast::<ReadError>() {
        Ok(error) => FrameError::Read(error),
        Err(_) => FrameError::Truncated,
    }
}

/// Splits buffered bytes into frames.
struct Splitter {
    buffer: BytesMut,
    max: usize,
}

impl Splitter {
    fn new(max: usize) -> Self {
        Self { buffer: BytesMut::new(), max }
    }

    fn next_frame_len(&self) -> Option<usize> {
        let length = self.buffer.first_chunk::<LENGTH>()?;
        usize::try_from(u32::from_le_bytes(*length)).ok()
    }

    /// Reserves space for the rest of a partly received frame, or for a normal read. A length above the limit is
    /// ignored, so a peer cannot force a large allocation.
    fn reserve(&mut self) {
        let missing = match self.next_frame_len() {
            Some(length) if length <= self.max => (LENGTH + length).saturating_sub(self.buffer.len()),
            _ => 0,
        };
        if self.buffer.capacity() - self.buffer.len() < missing.max(READ_AHEAD / 4) {
            self.buffer.reserve(missing.max(READ_AHEAD));
        }
    }

    fn next(&mut self) -> Result<Option<Bytes>, FrameError> {
        let Some(length) = self.next_frame_len() else { return Ok(None) };
        if length > self.max {
            return Err(FrameError::Oversize { length, max: self.max });
        }
        if self.buffer.len() < LENGTH + length {
            return Ok(None);
        }

        self.buffer.advance(LENGTH);
        Ok(Some(self.buffer.split_to(length).freeze()))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn request(buffer: &mut BytesMut, id: u64, body: &[u8]) -> Placement {
        put_request(buffer, RequestHead { id, deadline_ms: 7 }, |buffer| buffer.put_slice(body))
    }

    #[test]
    fn wire_format_is_stable() {
        let mut buffer = BytesMut::new();
        assert_eq!(request(&mut buffer, 5, b"ab"), Placement::Lane);
        assert_eq!(&buffer[..], b"\x0e\0\0\0\x05\0\0\0\0\0\0\0\x07\0\0\0ab");
        buffer.clear();
        put_reply(&mut buffer, 5, Status::Expired, b"c");
        assert_eq!(&buffer[..], b"\x0a\0\0\0\x05\0\0\0\0\0\0\0\x01c");
        let prefix = bulk_prefix(BULK, 300, |prefix| put_request_head(prefix, RequestHead { id: 5, deadline_ms: 7 }));
        assert_eq!(&prefix[..], b"\x02\x38\x01\0\0\x05\0\0\0\0\0\0\0\x07\0\0\0");
    }

    #[test]
    fn large_frame_is_removed_from_lane_buffer() {
        let mut buffer = BytesMut::new();
        request(&mut buffer, 1, b"first");
        let before = buffer.clone();
        let large = vec![9; limits::LANE_FRAME_MAX + 1];
        let Placement::Bulk(frame) = request(&mut buffer, 2, &large) else { panic!("expected a bulk frame") };
        assert_eq!(buffer, before);
        assert_eq!(frame.len(), LENGTH + REQUEST_HEAD + large.len());
        assert_eq!(request(&mut buffer, 3, &large[1..]), Placement::Lane);
        let too_large = vec![9; limits::FRAME_MAX + 1];
        assert!(matches!(request(&mut buffer, 4, &too_large), Placement::TooLarge(_)));
    }

    #[test]
    fn lane_does_not_keep_the_memory_of_large_frames() {
        for earlier in [0, 1] {
            let mut buffer = BytesMut::new();
            for id in 0..earlier {
                request(&mut buffer, id, b"small");
            }
            let large = vec![9; 16 * limits::LANE_FRAME_MAX];
            let Placement::Bulk(frame) = request(&mut buffer, 2, &large) else { panic!("expected a bulk frame") };
            assert!(frame.is_unique(), "the lane shares the frame's allocation");

            request(&mut buffer, 3, &vec![9; 2 * limits::FRAME_MAX]);
            assert!(buffer.capacity() < limits::LANE_FRAME_MAX);
        }
    }

    #[test]
    fn oversized_length_is_rejected_without_allocating() {
        let mut splitter = Splitter::new(100);
        splitter.buffer.put_u32_le(u32::MAX);
        splitter.reserve();
        assert!(splitter.buffer.capacity() < 1024 * 1024);
        assert!(matches!(splitter.next(), Err(FrameError::Oversize { max: 100, .. })));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn frames_survive_arbitrary_chunking(
            bodies in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..200), 1..20),
            cuts in prop::collection::vec(1usize..50, 1..10),
        ) {
            let mut stream = BytesMut::new();
            for (id, body) in (0u64..).zip(&bodies) {
                request(&mut stream, id, body);
            }
            let mut splitter = Splitter::new(1000);
            let mut received = Vec::new();
            let mut cuts = cuts.iter().cycle();
            while !stream.is_empty() {
                let cut = (*cuts.next().unwrap()).min(stream.len());
                splitter.reserve();
                splitter.buffer.put(stream.split_to(cut));
                while let Some(mut frame) = splitter.next().unwrap() {
                    let head = take_request(&mut frame).unwrap();
                    prop_assert_eq!(head, RequestHead { id: received.len() as u64, deadline_ms: 7 });
                    received.push(frame.to_vec());
                }
            }
            prop_assert_eq!(received, bodies);
        }

        #[test]
        fn garbage_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..100)) {
            let mut splitter = Splitter::new(50);
            splitter.buffer.put_slice(&bytes);
            while let Ok(Some(mut frame)) = splitter.next() {
                let mut reply = frame.clone();
                let _ = (take_request(&mut frame).is_ok(), take_reply(&mut reply).is_ok());
            }
        }
    }
}
