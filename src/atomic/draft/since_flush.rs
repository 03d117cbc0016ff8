//! The writes that have followed a `FLUSHDB` whose keys still have records.
//!
//! The owners list and count the deleted keys until their records are gone. The sequencer that has run the command knows
//! better, because it has seen every write since.

use bytes::Bytes;
use dynamomini_common::knobs::Knob;
use dynamomini_model::internal_key;
use dynamomini_model::types::NamespaceUsage;
use dynamomini_wire::atomic::{Entry, RegisterHeader};
use dynamomini_wire::blob::Blob;

use super::entry::is_live;
use super::growth::Growth;
use crate::register::Entries;

/// The size up to which the keys are remembered.
const KEYS_BYTES_MAX: usize = 1024 * 1024;

/// The default is the state of a sequencer that has not run the `FLUSHDB` itself.
#[derive(Debug, Default)]
pub(super) struct SinceFlush {
    keys: Option<Entries>,
    usage: NamespaceUsage,
}

impl SinceFlush {
    /// Returns the state right after a `FLUSHDB` of this sequencer.
    pub(super) fn empty() -> Self {
        Self { keys: Some(Entries::default()), usage: NamespaceUsage::default() }
    }

    /// Returns the user's keys that were written since, without their values, unless they are unknown or too many.
    pub(super) fn keys(&self) -> Option<&Entries> {
        self.keys.as_ref()
    }

    /// Returns the data that this sequencer has added under a quota.
    pub(super) fn usage(&self) -> NamespaceUsage {
        self.usage
    }

    pub(super) fn add_usage(&mut self, growth: Growth) {
        self.usage.keys = self.usage.keys.saturating_add_signed(growth.keys);
        self.usage.bytes = self.usage.bytes.saturating_add_signed(growth.bytes);
    }

    /// Updates the keys with the changes of a chosen batch.
    pub(super) fn add_changes(&mut self, changes: &Entries, header: &RegisterHeader) {
        let Some(keys) = &mut self.keys else { return };
        for (key, entry) in changes.iter().filter(|(key, _)| !internal_key::is_internal(key)) {
            if is_live(key, entry, header, 0) {
                keys.insert(Bytes::copy_from_slice(key), Entry { value: Some(Blob::default()), ..*entry });
            } else {
                keys.remove(key);
            }
        }
        if keys.bytes() > Knob::TransactionSize.size(KEYS_BYTES_MAX) {
            self.keys = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use dynamomini_model::internal_key::InternalKey;

    use super::*;

    fn change(state: &mut SinceFlush, key: Bytes, value: Option<&[u8]>) {
        let mut changes = Entries::default();
        changes.insert(key, Entry { value: value.map(Blob::copy), ..Entry::default() });
        state.add_changes(&changes, &RegisterHeader::default());
    }

    #[test]
    fn only_live_user_keys_are_remembered() {
        let mut state = SinceFlush::empty();
        change(&mut state, "kept".into(), Some(b"value"));
        change(&mut state, "deleted".into(), Some(b"value"));
        change(&mut state, "deleted".into(), None);
        change(&mut state, InternalKey::Session.key(&[1]), Some(b"value"));
        let keys: Vec<Bytes> = state.keys().unwrap().iter().map(|(key, _)| key.clone()).collect();
        assert_eq!(keys, ["kept"]);
    }

    #[test]
    fn too_many_keys_stay_unknown() {
        let mut state = SinceFlush::empty();
        change(&mut state, vec![b'k'; KEYS_BYTES_MAX + 1].into(), Some(b"value"));
        change(&mut state, "later".into(), Some(b"value"));
        assert!(state.keys().is_none());
    }
}
