//! The set of key prefixes that a poll watches.

use bytes::Bytes;

/// A sorted list in which no prefix starts with another one. Only the last prefix that is not greater than a key can
/// therefore match that key.
#[derive(Debug)]
pub(super) struct Prefixes(Vec<Bytes>);

impl Prefixes {
    pub(super) fn new(mut prefixes: Vec<Bytes>) -> Self {
        prefixes.sort_unstable();
        prefixes.dedup_by(|later, earlier| later.starts_with(earlier));
        Self(prefixes)
    }

    pub(super) fn matches(&self, key: &[u8]) -> bool {
        let end = self.0.partition_point(|prefix| prefix[..] <= *key);
        self.0[..end].last().is_some_and(|prefix| key.starts_with(prefix))
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::proptest;

    use super::*;

    proptest! {
        #[test]
        fn matches_like_a_linear_search(prefixes in vec(vec(0..3_u8, 0..4), 0..6), key in vec(0..3_u8, 0..5)) {
            let expected = prefixes.iter().any(|prefix| key.starts_with(prefix));
            assert_eq!(Prefixes::new(prefixes.into_iter().map(Bytes::from).collect()).matches(&key), expected);
        }
    }
}
