//! [`Blob`]: a byte string in a message, which is sliced from the received frame without copying.
//!
//! Postcard passes borrowed bytes to the deserializer. [`decode`] keeps the source frame in a thread-local for the
//! duration of the call, so that each `Blob` can become a reference-counted slice of that frame.

use std::cell::RefCell;
use std::fmt;
use std::ops::Deref;

use bytes::{Bytes, BytesMut};
use postcard::ser_flavors::Flavor;
use serde::de::{DeserializeOwned, Error, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

thread_local! {
    /// The frame being decoded on this thread.
    static FRAME: RefCell<Option<Bytes>> = const { RefCell::new(None) };
}

/// A byte string in a message.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Blob(pub Bytes);

/// Decodes a message that occupies all of `frame`. Its blobs are slices of the frame.
///
/// # Errors
/// Fails unless the frame contains exactly one message of this type.
pub fn decode<T: DeserializeOwned>(frame: &Bytes) -> Result<T, postcard::Error> {
    let (message, rest) = decode_prefix(frame)?;
    if rest.is_empty() { Ok(message) } else { Err(postcard::Error::SerdeDeCustom) }
}

/// Decodes a message at the beginning of `frame` and returns it with the bytes that follow.
///
/// # Errors
/// Fails unless the frame starts with a message of this type.
pub fn decode_prefix<T: DeserializeOwned>(frame: &Bytes) -> Result<(T, Bytes), postcard::Error> {
    let previous = FRAME.replace(Some(frame.clone()));
    let result = postcard::take_from_bytes::<T>(frame);
    FRAME.set(previous);
    let (message, rest) = result?;
    Ok((message, frame.slice(frame.len() - rest.len()..)))
}

/// Appends a message to a frame.
pub fn append<T: Serialize + ?Sized>(message: &T, frame: &mut BytesMut) {
    postcard::serialize_with_flavor(message, Append(frame)).expect("messages always encode into memory");
}

/// Encodes a message into a blob of its own.
pub fn encode<T: Serialize + ?Sized>(message: &T) -> Blob {
    let mut frame = BytesMut::new();
    append(message, &mut frame);
    Blob(frame.freeze())
}

/// Lets postcard write into a frame.
struct Append<'a>(&'a mut BytesMut);

impl Flavor for Append<'_> {
    type Output = ();

    #[inline]
    fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
        self.try_extend(&[byte])
    }

    #[inline]
    fn try_extend(&mut self, bytes: &[u8]) -> postcard::Result<()> {
        self.0.extend_from_slice(bytes);
        Ok(())
    }

    fn finalize(self) -> postcard::Result<()> {
        Ok(())
    }
}

impl Blob {
    /// Copies `bytes` into a new blob.
    pub fn copy(bytes: &[u8]) -> Self {
        Self(Bytes::copy_from_slice(bytes))
    }
}

impl From<Bytes> for Blob {
    fn from(bytes: Bytes) -> Self {
        Self(bytes)
    }
}

impl Deref for Blob {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Debug for Blob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl Serialize for Blob {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0)
    }
}

impl<'de> Deserialize<'de> for Blob {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_bytes(BlobVisitor).map(Self)
    }
}

struct BlobVisitor;

impl<'de> Visitor<'de> for BlobVisitor {
    type Value = Bytes;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("bytes")
    }

    fn visit_borrowed_bytes<E: Error>(self, bytes: &'de [u8]) -> Result<Bytes, E> {
        Ok(FRAME.with_borrow(|frame| match frame {
            Some(frame) if !bytes.is_empty() && frame.as_ptr_range().contains(&bytes.as_ptr()) => {
                frame.slice_ref(bytes)
            }
            _ => Bytes::copy_from_slice(bytes),
        }))
    }

    fn visit_bytes<E: Error>(self, bytes: &[u8]) -> Result<Bytes, E> {
        Ok(Bytes::copy_from_slice(bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blobs_are_slices_of_their_frame() {
        let message = (7u32, Blob::copy(b"payload"), Blob::default());
        let frame = Bytes::from(postcard::to_stdvec(&message).unwrap());
        let decoded: (u32, Blob, Blob) = decode(&frame).unwrap();
        assert_eq!(decoded, message);
        assert!(frame.as_ptr_range().contains(&decoded.1.0.as_ptr()), "the blob was copied");
    }

    #[test]
    fn trailing_bytes_are_rejected() {
        let mut frame = postcard::to_stdvec(&1u32).unwrap();
        frame.push(0);
        assert!(decode::<u32>(&Bytes::from(frame)).is_err());
    }
}
