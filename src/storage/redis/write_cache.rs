//! What a session has written, as far as there is room: whoever changes such a record need not read it before.
//!
//! A record is known from the server's acknowledgement on, until the next write of it begins. So a write whose answer
//! never comes leaves nothing behind that may be wrong.

use crate::storage::cache::Cache;
use crate::storage::{Held, Mutation, StorageKey};

/// The records of one session.
#[derive(Debug)]
pub(super) struct Written(Cache);

impl Written {
    /// Room for this many bytes.
    pub(super) fn new(bytes_max: usize) -> Self {
        Self(Cache::new(bytes_max))
    }

    /// What is stored there, if that is known.
    pub(super) fn find(&self, storage_key: &StorageKey) -> Option<Held> {
        self.0.get(storage_key.bucket, &storage_key.key)
    }

    /// Whether a batch does nothing but replace records that are known to be there.
    pub(super) fn is_replaced_by(&self, batch: &[Mutation]) -> bool {
        let replaces = |mutation: &Mutation| matches!(mutation, Mutation::Put { slot: storage_key, .. } if self.find(storage_key).is_some());
        !batch.is_empty() && batch.iter().all(replaces)
    }

    /// A batch is about to be written, and may be or not.
    pub(super) fn forget(&mut self, batch: &[Mutation]) {
        for storage_key in batch.iter().map(Mutation::storage_key) {
            self.0.forget(storage_key.bucket, &storage_key.key);
        }
    }

    /// A batch was written, and no other since that might have changed its records. As [`Held`] says, it was checked or
    /// not.
    pub(super) fn keep(&mut self, batch: &[Mutation], is_checked: bool) {
        for mutation in batch {
            match mutation {
                Mutation::Put { slot: storage_key, value } => {
                    self.0.put(storage_key.bucket, &storage_key.key, value, is_checked)
                }
                Mutation::Delete { slot: storage_key } => self.0.forget(storage_key.bucket, &storage_key.key),
            }
        }
    }

    /// Any record may have changed.
    pub(super) fn clear(&mut self) {
        self.0.clear();
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::storage::contract::{delete, put, storage_key};

    #[test]
    fn a_record_is_known_from_its_write_until_the_next_begins() {
        let mut written = Written::new(1 << 20);
        written.keep(&[put(1, "a", "x"), put(1, "a", "y"), put(2, "a", "z"), put(1, "b", "x"), delete(1, "b")], true);
        let held = |value| Some(Held { value: Some(Bytes::from(value)), is_checked: true, is_header: false });
        assert_eq!(written.find(&storage_key(1, "a")), held("y"));
        assert_eq!(written.find(&storage_key(2, "a")), held("z"));
        assert_eq!(written.find(&storage_key(1, "b")), None);
        assert!(written.is_replaced_by(&[put(1, "a", "1"), put(2, "a", "1")]));
        for more in [vec![], vec![put(1, "a", "1"), put(1, "b", "1")], vec![delete(1, "a")]] {
            assert!(!written.is_replaced_by(&more), "{more:?}");
        }
        written.forget(&[put(1, "a", "1")]);
        assert_eq!(written.find(&storage_key(1, "a")), None);
        assert!(written.find(&storage_key(2, "a")).is_some());
    }
}
