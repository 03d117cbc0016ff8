//! The storage of an atomic namespace: the draft at its sequencer, as one client may use it.

use std::sync::Arc;

use bytes::Bytes;

use crate::commands::access::Access;
use crate::commands::limits;
use crate::commands::reply::CommandError;
use crate::commands::storage::Storage;
use crate::commands::update::KeyState;
use crate::model::collection::{EncodedValue, Header};
use crate::model::internal_key::PageSource;
use crate::model::permission::Permission;
use crate::wire::atomic::check_key;
use crate::wire::command::{LiveValue, Store};

/// The error of a command that would have to list more keys than one transaction may.
pub(crate) const TOO_MANY_KEYS: CommandError = CommandError::from_static(
    "ERR the command matches more than 20000 keys, which a transaction or script cannot list; use a longer prefix",
);
const _: () = assert!(limits::ATOMIC_LISTED_MAX == 20_000, "the error names the limit");

#[derive(Debug, Clone)]
pub(crate) struct AllKeys {
    store: Arc<dyn Store>,
    access: Arc<Access>,
}

impl AllKeys {
    pub(crate) fn new(store: Arc<dyn Store>, access: Access) -> Self {
        Self { store, access: Arc::new(access) }
    }

    /// Returns the version of a key for `WATCH`.
    pub(crate) fn version(&self, key: &[u8]) -> u64 {
        self.store.version(key)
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
        let Some(live) = self.store.get(key) else { return Ok(KeyState::default()) };
        let value = match Header::decode(&live.value) {
            Some(header) => EncodedValue::open(header, key.clone(), self.store.clone()),
            None => EncodedValue::new(&live.value)?,
        };
        Ok(KeyState { value: Some(value), expires_at: live.expires_at })
    }

    fn put(&mut self, key: &Bytes, state: KeyState) {
        let Some(value) = state.value else { return self.store.put(key.clone(), None) };
        for (page_key, page) in value.unsaved_pages() {
            self.store.put(page_key.clone(), page.clone().map(|value| LiveValue { value, expires_at: None }));
        }
        self.store.put(key.clone(), Some(LiveValue { value: value.stored().clone(), expires_at: state.expires_at }));
    }

    fn list(&self, prefix: &[u8]) -> Result<Vec<Bytes>, CommandError> {
        self.store.keys(prefix).ok_or(TOO_MANY_KEYS)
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

    fn only_value(&self) -> Option<&EncodedValue> {
        None
    }

    fn misses(&self) -> usize {
        self.store.misses()
    }

    fn has_failed(&self) -> bool {
        self.store.has_failed()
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
