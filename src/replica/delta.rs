//! Delta encoding of a record against an earlier record of the same key.
//!
//! A delta is an LZ4 block of the record's values, with the values of the earlier record as the dictionary. It travels
//! with the record's header, whose checksum shows whether the receiver has used the same earlier record.

use bytes::Bytes;
use dynamomini_model::record;
use lz4_flex::block::{compress_with_dict, decompress_with_dict};

use crate::limits;

/// Returns the header of a record and the delta of its values. Returns `None` unless that halves the size.
pub fn encode(record: &Bytes, base: &[u8]) -> Option<(Bytes, Bytes)> {
    let (header, values) = split(record)?;
    if values.len() > limits::DELTA_VALUE_BYTES_MAX {
        return None;
    }
    let (_, dictionary) = split(base)?;
    let delta = compress_with_dict(values, dictionary);
    let is_small = header.len() + delta.len() <= record.len() / 2;
    is_small.then(|| (record.slice_ref(header), Bytes::from(delta)))
}

/// Reverses [`encode`]. The caller must verify the checksum of the result.
pub(crate) fn decode(header: &[u8], delta: &[u8], base: &[u8]) -> Option<Bytes> {
    let value_bytes = record::outline(header)?.lifetime.value_bytes;
    if value_bytes > limits::DELTA_VALUE_BYTES_MAX {
        return None;
    }
    let (_, dictionary) = split(base)?;
    let values = decompress_with_dict(delta, value_bytes, dictionary).ok()?;
    Some([header, &values].concat().into())
}

/// Splits a record into its header and its values.
fn split(record: &[u8]) -> Option<(&[u8], &[u8])> {
    record::without_values(record).map(|header| record.split_at(header.len()))
}

#[cfg(test)]
mod tests {
    use dynamomini_model::hash::ClusterHash;
    use dynamomini_model::types::ClusterName;
    use dynamomini_model::version::{Ballot, Context, NewValue, RequestId, Siblings};
    use proptest::prelude::*;
    use rand::rngs::StdRng;
    use rand::{Rng, SeedableRng};

    use super::*;

    const KEY: &[u8] = b"default\0key";

    fn hash() -> ClusterHash {
        ClusterHash::new(&ClusterName::new("demo").unwrap())
    }

    fn record_of(value: &[u8]) -> Bytes {
        let new = NewValue {
            value: Some(Bytes::copy_from_slice(value)),
            expires_at: None,
            requests: vec![RequestId { client: 1, sequence: 1 }],
            seen: Context::new(),
            is_overwrite: true,
        };
        record::encode(&hash(), KEY, &Siblings::new().propose(Ballot(1 << 20), new, 1_000))
    }

    fn random_bytes(seed: u64, len: usize) -> Vec<u8> {
        let mut bytes = vec![0; len];
        StdRng::seed_from_u64(seed).fill_bytes(&mut bytes);
        bytes
    }

    #[test]
    fn delta_is_about_as_large_as_the_change() {
        let (old, inserted) = (random_bytes(1, 10_000), random_bytes(2, 1_000));
        let (base, record) = (record_of(&old), record_of(&[&old[..4_000], &inserted, &old[4_000..]].concat()));
        let (header, delta) = encode(&record, &base).unwrap();
        assert!(delta.len() < 1_300, "the delta has {} bytes", delta.len());
        assert_eq!(decode(&header, &delta, &base), Some(record));
    }

    #[test]
    fn unrelated_and_oversized_records_have_no_delta() {
        assert_eq!(encode(&record_of(&random_bytes(1, 4_000)), &record_of(&random_bytes(2, 4_000))), None);

        let oversized = record_of(&vec![0; limits::DELTA_VALUE_BYTES_MAX + 1]);
        assert_eq!(encode(&oversized, &oversized), None);
        let (header, values) = split(&oversized).unwrap();
        assert_eq!(decode(header, &compress_with_dict(values, values), &oversized), None);
    }

    #[test]
    fn checksum_reveals_another_base() {
        let old = random_bytes(1, 4_000);
        let (header, delta) = encode(&record_of(&[&old[..], b"new"].concat()), &record_of(&old)).unwrap();
        let decoded = decode(&header, &delta, &record_of(&random_bytes(2, 4_000))).unwrap();
        assert!(record::check(&hash(), KEY, &decoded).is_err());
    }

    proptest! {
        #[test]
        fn malformed_delta_yields_no_valid_record(delta: Vec<u8>) {
            let base = record_of(&random_bytes(1, 500));
            let record = record_of(&random_bytes(2, 500));
            let decoded = decode(record::without_values(&record).unwrap(), &delta, &base);
            prop_assert!(decoded.is_none_or(|decoded| record::check(&hash(), KEY, &decoded).is_err()));
        }
    }
}
