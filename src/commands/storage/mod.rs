//! The interface through which commands reach their keys.

mod all_keys;
mod one_key;

use std::sync::Arc;
use std::time::Duration;

pub(super) use all_keys::AllKeys;
pub use all_keys::TOO_MANY_KEYS;
use bytes::Bytes;
use dynamomini_collections::EncodedValue;
use dynamomini_model::event_flags::{EventFlag, EventFlags};
use dynamomini_model::internal_key::PageSource;
use dynamomini_model::permission::Permission;
use dynamomini_wire::command::KeyPage;
use dynamomini_wire::pubsub::Message;
pub(super) use one_key::OneKey;

use crate::reply::CommandError;
use crate::update::KeyState;

/// The keys of a transaction, with the changes that it has made so far.
///
/// A script runs on a clone, which replaces the original if the script completes. Cloning must therefore be cheap.
pub(super) trait Storage: Clone + 'static {
    /// Whether commands may use any key of the namespace.
    const HAS_ALL_KEYS: bool;

    /// A point to which [`Self::roll_back`] can return.
    type Savepoint;

    /// Checks that a key is available in this storage.
    fn check_key(&self, key: &[u8]) -> Result<(), CommandError>;

    /// Checks that the client has a permission for every key that starts with `prefix`.
    fn authorize(&self, permission: Permission, prefix: &[u8]) -> Result<(), CommandError>;

    /// Returns the state of an available key.
    fn get(&self, key: &Bytes) -> Result<KeyState, CommandError>;

    /// Like [`Self::get`], but may return [only a header](KeyState::of_header). With `needs_type`, that happens only
    /// for a string.
    fn get_header(&self, key: &Bytes, _needs_type: bool) -> Result<KeyState, CommandError> {
        self.get(key)
    }

    /// Checks whether the state of a key is that of only one of several siblings.
    fn has_siblings(&self) -> bool {
        false
    }

    /// Writes an available key, or deletes it if the state has no value.
    fn put(&mut self, key: &Bytes, state: KeyState);

    /// Returns about `count` of the live keys that start with a prefix. A scan starts and ends with the cursor 0.
    fn scan(&self, prefix: &[u8], cursor: u64, count: usize) -> Result<KeyPage, CommandError>;

    /// Returns all live keys that start with a prefix.
    fn list(&self, prefix: &[u8]) -> Result<Vec<Bytes>, CommandError>;

    /// Returns the number of live keys.
    fn count(&self) -> Result<usize, CommandError> {
        Ok(self.list(b"")?.len())
    }

    fn savepoint(&self) -> Self::Savepoint;

    /// Undoes the writes since a savepoint.
    fn roll_back(&mut self, savepoint: &Self::Savepoint);

    /// Returns the source of pages, or `None` if every collection must be stored as one value.
    fn pages(&self) -> Option<Arc<dyn PageSource>>;

    /// Checks that a stream may be created.
    fn check_new_stream(&self) -> Result<(), CommandError> {
        Err(CommandError::STREAM_NEEDS_ATOMIC)
    }

    /// Returns the value of the only key, if the storage has just one. Commands process such a value as a whole.
    fn only_value(&self) -> Option<&EncodedValue>;

    // The other methods matter only if keys are loaded on demand. `wire::command::Store` describes them.

    fn delete_all(&mut self) -> bool {
        false
    }

    fn publish(&self, _message: &Message, _is_counted: bool) -> bool {
        false
    }

    fn event_flags(&self) -> EventFlags {
        EventFlags::default()
    }

    fn notify(&self, _class: EventFlag, _name: &'static str, _key: &[u8]) {}

    fn misses(&self) -> usize {
        0
    }

    fn script_timeout(&self, limit: Duration) -> Duration {
        limit
    }

    fn has_failed(&self) -> bool {
        false
    }

    fn begin_command(&self, _is_removal: bool) {}

    fn reserve(&self, _bytes: usize) -> bool {
        true
    }

    fn exempt_from_limits(&self, _savepoint: &Self::Savepoint) {}

    fn release_after(&self, _savepoint: &Self::Savepoint) {}

    fn next_reading(&self, clock: &dyn Fn() -> u64) -> u64 {
        clock()
    }
}
