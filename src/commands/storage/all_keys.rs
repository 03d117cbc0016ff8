//! The storage of an atomic namespace: the draft at its sequencer, as one client may use it.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use dynamomini_collections::{EncodedValue, Header};
use dynamomini_common::knobs::Knob;
use dynamomini_model::event_flags::{EventFlag, EventFlags};
use dynamomini_model::internal_key::PageSource;
use dynamomini_model::permission::Permission;
use dynamomini_wire::atomic::check_key;
use dynamomini_wire::command::{KeyPage, LiveValue, PartialValue, Store};
use dynamomini_wire::pubsub::Message;

use crate::access::Access;
use crate::limits;
use crate::reply::CommandError;
use crate::storage::Storage;
use crate::update::KeyState;

/// The error of a single command that would have to list too many keys. Its listener then works in pages instead, and
/// recognizes the error by its text, so that text must not change.
pub const TOO_MANY_KEYS: CommandError = CommandError::from_static(
    "ERR the command matches more than 20000 keys, which a transaction or script cannot list; use a longer prefix",
);
const _: () = assert!(limits::ATOMIC_LISTED_MAX == 20_000, "the error names the limit");

#[derive(Debug, Clone)]
pub(crate) struct AllKeys {
    store: Arc<dyn Store>,
    access: Arc<Access>,
    /// Whether the command is not part of a transaction or script.
    pub(crate) is_single_command: bool,
}

impl AllKeys {
    pub(crate) fn new(store: Arc<dyn Store>, access: Access) -> Self {
        Self { store, access: Arc::new(access), is_single_command: false }
    }

    /// Returns the version of a key for `WATCH`.
    pub(crate) fn version(&self, key: &[u8]) -> u64 {
        self.store.version(key)
    }

    fn decode(&self, key: &Bytes, live: &LiveValue) -> Result<KeyState, CommandError> {
        let value = match Header::decode(&live.value) {
            Some(header) => EncodedValue::open(header, key.clone(), self.store.clone()),
            None => EncodedValue::new(&live.value)?,
        };
        Ok(KeyState { value: Some(value), expires_at: live.expires_at, omitted_bytes: 0 })
    }
}

impl Storage for AllKeys {
    const HAS_ALL_KEYS: bool = true;

    type Savepoint = usize;

    fn check_key(&self, key: &[u8]) -> Result<(), CommandError> {
        check_key(key).map_err(CommandError::err)?;
        self.access.check_route(key)
    }

    fn authorize(&self, permission: Permission, prefix: &[u8]) -> Result<(), CommandError> {
        self.access.authorize(permission, prefix)
    }

    fn get(&self, key: &Bytes) -> Result<KeyState, CommandError> {
        self.store.get(key).map_or_else(|| Ok(KeyState::default()), |live| self.decode(key, &live))
    }

    fn get_header(&self, key: &Bytes, needs_type: bool) -> Result<KeyState, CommandError> {
        match self.store.get_header(key, needs_type) {
            None => Ok(KeyState::default()),
            Some(PartialValue { live, omitted_bytes: 0 }) => self.decode(key, &live),
            Some(PartialValue { live, omitted_bytes }) => {
                Ok(KeyState::of_header(live.value.len() + omitted_bytes, live.expires_at))
            }
        }
    }

    fn put(&mut self, key: &Bytes, state: KeyState) {
        let Some(value) = state.value else { return self.store.put(key.clone(), None) };
        for (page_key, page) in value.unsaved_pages() {
            self.store.put(page_key.clone(), page.clone().map(|value| LiveValue { value, expires_at: None }));
        }
        self.store.put(key.clone(), Some(LiveValue { value: value.stored().clone(), expires_at: state.expires_at }));
    }

    fn scan(&self, prefix: &[u8], cursor: u64, count: usize) -> Result<KeyPage, CommandError> {
        Ok(self.store.scan(prefix, cursor, count))
    }

    fn list(&self, prefix: &[u8]) -> Result<Vec<Bytes>, CommandError> {
        // In a transaction or script, the keys count towards the data that it may read.
        let max = if self.is_single_command { Knob::ListingSize.size(limits::ATOMIC_LISTED_MAX) } else { usize::MAX };
        let mut keys = Vec::new();
        let mut cursor = 0;
        loop {
            let mut page = self.store.scan(prefix, cursor, (max - keys.len()).saturating_add(1));
            keys.append(&mut page.keys);
            if keys.len() > max {
                return Err(TOO_MANY_KEYS);
            }
            cursor = page.next;
            if cursor == 0 {
                return Ok(keys);
            }
        }
    }

    fn count(&self) -> Result<usize, CommandError> {
        match self.store.count(self.is_single_command) {
            Some(count) => Ok(count),
            None if self.is_single_command => Err(TOO_MANY_KEYS),
            None => Ok(self.list(b"")?.len()),
        }
    }

    fn savepoint(&self) -> usize {
        self.store.savepoint()
    }

    fn roll_back(&mut self, savepoint: &usize) {
        self.store.roll_back(*savepoint);
    }

    fn pages(&self) -> Option<Arc<dyn PageSource>> {
        Some(self.store.clone())
    }

    fn check_new_stream(&self) -> Result<(), CommandError> {
        Ok(())
    }

    fn only_value(&self) -> Option<&EncodedValue> {
        None
    }

    fn delete_all(&mut self) -> bool {
        self.store.delete_all()
    }

    fn publish(&self, message: &Message, is_counted: bool) -> bool {
        self.store.publish(message, is_counted)
    }

    fn event_flags(&self) -> EventFlags {
        self.store.event_flags()
    }

    fn notify(&self, class: EventFlag, name: &'static str, key: &[u8]) {
        self.store.notify(class, name, key);
    }

    fn misses(&self) -> usize {
        self.store.misses()
    }

    fn script_timeout(&self, limit: Duration) -> Duration {
        self.store.script_timeout(limit)
    }

    fn has_failed(&self) -> bool {
        self.store.has_failed()
    }

    fn begin_command(&self, is_removal: bool) {
        self.store.begin_command(is_removal);
    }

    fn reserve(&self, bytes: usize) -> bool {
        self.store.reserve(bytes)
    }

    fn exempt_from_limits(&self, savepoint: &usize) {
        self.store.exempt_from_limits(*savepoint);
    }

    fn release_after(&self, savepoint: &usize) {
        self.store.release_after(*savepoint);
    }

    fn next_reading(&self, clock: &dyn Fn() -> u64) -> u64 {
        self.store.next_reading(clock)
    }
}
