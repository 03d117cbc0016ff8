//! Compression of bulk traffic between nodes on high-latency paths, where bandwidth is the bottleneck.
//!
//! On low-latency paths, compression would cost more CPU time than it saves. Lanes and client requests are never
//! compressed.
//!
//! An encoded body consists of the uncompressed length (u32, little endian) followed by an LZ4 block. A length of 0
//! means that the remaining bytes are not compressed.
//!
//! A body is compressed if the round trip is 5 ms or more, and only if that saves at least an eighth. An observer who
//! counts bytes on the path can learn how similar the records in a message are.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use dynamomini_common::meter::Counter;

use crate::frame::FrameError;
use crate::limits;

/// Bodies smaller than this are not worth compressing.
const COMPRESS_MIN: usize = 1024;
/// The body is sent uncompressed unless compression saves at least `1 / MIN_SAVING` of its size.
const MIN_SAVING: usize = 8;

/// Encodes a body for a bulk stream, and returns the length prefix and the payload. If `is_compressed` is false, there
/// is no prefix and the payload is the unchanged body. Adds the number of bytes that compression saved to `saved`.
pub(crate) fn compress(body: Bytes, is_compressed: bool, saved: &Counter) -> (Option<u32>, Bytes) {
    if !is_compressed {
        return (None, body);
    }
    let plain_len = body.len();
    let (length, payload) = try_compress(body);
    saved.count(plain_len - payload.len());
    (Some(length), payload)
}

fn try_compress(body: Bytes) -> (u32, Bytes) {
    let length =
        u32::try_from(body.len()).ok().filter(|_| (COMPRESS_MIN..=limits::COMPRESSED_FRAME_MAX).contains(&body.len()));
    if let Some(length) = length {
        let compressed = lz4_flex::block::compress(&body);
        if compressed.len() <= body.len() - body.len() / MIN_SAVING {
            return (length, compressed.into());
        }
    }
    (0, body)
}

/// Writes the length prefix, if there is one.
pub(crate) fn put_length(buffer: &mut BytesMut, length: Option<u32>) {
    if let Some(length) = length {
        buffer.put_u32_le(length);
    }
}

/// Decodes a body received on a bulk stream.
///
/// # Errors
/// Fails if the body is malformed or its uncompressed length exceeds the limit.
pub(crate) fn decompress(mut compressed: Bytes, is_compressed: bool) -> Result<Bytes, FrameError> {
    if !is_compressed {
        return Ok(compressed);
    }

    let length = compressed.try_get_u32_le().map_err(|_| FrameError::Malformed)?;
    let length = usize::try_from(length).unwrap_or(usize::MAX);
    if length == 0 {
        return Ok(compressed);
    }
    if length > limits::COMPRESSED_FRAME_MAX {
        return Err(FrameError::Oversize { length, max: limits::COMPRESSED_FRAME_MAX });
    }

    let body = lz4_flex::block::decompress(&compressed, length).map_err(|_| FrameError::Malformed)?;
    if body.len() == length { Ok(body.into()) } else { Err(FrameError::Malformed) }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::frame::LENGTH;

    fn compressed(body: &[u8]) -> Bytes {
        let (length, payload) = compress(Bytes::copy_from_slice(body), true, &Counter::default());
        let mut buffer = BytesMut::new();
        put_length(&mut buffer, length);
        buffer.put_slice(&payload);
        buffer.freeze()
    }

    #[test]
    fn incompressible_bodies_are_sent_unchanged() {
        let text = "2 apples, 1 loaf of bread; ".repeat(400);
        assert!(compressed(text.as_bytes()).len() < text.len() / 10);
        let mut noise = vec![0; 4 * COMPRESS_MIN];
        rand::fill(&mut noise[..]);
        for plain in [&noise[..], b"short", b"", &vec![7; limits::COMPRESSED_FRAME_MAX + 1]] {
            assert_eq!(compressed(plain).len(), plain.len() + LENGTH);
        }
    }

    #[test]
    fn oversized_length_is_rejected_without_allocating() {
        let result = decompress(Bytes::from_static(b"\xff\xff\xff\xff\0"), true);
        assert!(matches!(result, Err(FrameError::Oversize { max: limits::COMPRESSED_FRAME_MAX, .. })), "{result:?}");
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn compression_round_trips(words in prop::collection::vec("[a-d]{1,4}", 0..2000)) {
            let body = words.concat();
            prop_assert_eq!(decompress(compressed(body.as_bytes()), true).unwrap(), body.as_bytes());
        }

        #[test]
        fn garbage_is_rejected_or_harmless(length in 0..2_000_u32, payload in prop::collection::vec(any::<u8>(), 0..300)) {
            let mut garbage = BytesMut::new();
            put_length(&mut garbage, Some(length));
            garbage.put_slice(&payload);
            if let Ok(body) = decompress(garbage.freeze(), true) {
                prop_assert!(body.len() == usize::try_from(length).unwrap() || length == 0);
            }
        }
    }
}
