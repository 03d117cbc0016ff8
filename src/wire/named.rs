//! [`Named`]: a part of a message that is encoded with its field names, so that it can gain and lose fields.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};

use crate::blob::Blob;

/// The deepest nesting that is decoded. Skipping an unknown field is recursive, so this bounds the stack.
const DEPTH_MAX: usize = 32;

/// A value that travels as a byte string of MessagePack with field names.
///
/// A receiver ignores the fields that it does not know. A missing field gets its default if it is an `Option`, or if
/// the field or its struct has `#[serde(default)]`. The encoding is larger and slower than postcard, so it is meant for
/// administrative messages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Named<T>(pub T);

impl<T: Serialize> Serialize for Named<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&rmp_serde::to_vec_named(&self.0).map_err(ser::Error::custom)?)
    }
}

impl<'de, T: DeserializeOwned> Deserialize<'de> for Named<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let bytes = Blob::deserialize(deserializer)?;
        let mut decoder = rmp_serde::Deserializer::from_read_ref(&bytes[..]);
        decoder.set_max_depth(DEPTH_MAX);
        T::deserialize(&mut decoder).map(Self).map_err(de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::blob;

    #[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
    #[serde(default)]
    struct Old {
        count: u64,
    }

    #[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
    #[serde(default)]
    struct New {
        names: Vec<String>,
        count: u64,
    }

    #[test]
    fn unknown_field_is_ignored() {
        let sent = blob::encode(&(Named(New { names: vec!["a".to_owned()], count: 3 }), 7_u8));
        assert_eq!(blob::decode(&sent.0), Ok((Named(Old { count: 3 }), 7_u8)));
    }

    #[test]
    fn missing_field_gets_its_default() {
        let sent = blob::encode(&Named(Old { count: 3 }));
        assert_eq!(blob::decode(&sent.0), Ok(Named(New { names: Vec::new(), count: 3 })));
    }

    #[test]
    fn malformed_input_is_rejected() {
        let decode = |bytes: &[u8]| blob::decode::<Named<Old>>(&blob::encode(&Blob::copy(bytes)).0);
        // A map whose unknown field `x` holds nested arrays.
        let nested = |depth| [&b"\x81\xa1x"[..], &vec![0x91; depth][..], &[0][..]].concat();
        assert_eq!(decode(&nested(3)), Ok(Named(Old::default())));
        assert!(decode(&nested(100_000)).is_err());
        assert!(decode(b"").is_err());
        assert!(decode(b"\x81\xa5count\xa1x").is_err());
    }
}
