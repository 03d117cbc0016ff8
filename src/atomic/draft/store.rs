//! The interface through which commands read and write a draft.

use std::time::Duration;

use bytes::Bytes;
use dynamomini_model::event_flags::{EventFlag, EventFlags};
use dynamomini_model::internal_key::PageSource;
use dynamomini_wire::atomic::Entry;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::command::{KeyPage, LiveValue, PartialValue, Store};
use dynamomini_wire::pubsub::{Message, Notification};
use parking_lot::{Mutex, MutexGuard};

use super::DraftState;
use super::entry::PartialEntry;
use super::failure::Failure;

/// The shared handle through which commands use the state. The sequencer lends its state to it while transactions run.
#[derive(Debug, Default)]
pub(crate) struct Draft(Mutex<DraftState>);

impl Draft {
    pub(crate) fn lock(&self) -> MutexGuard<'_, DraftState> {
        self.0.lock()
    }
}

impl PageSource for Draft {
    fn page(&self, key: &[u8]) -> Option<Bytes> {
        let mut state = self.lock();
        state.find(key).unwrap_or_else(|| state.batch.guess(key)).value.map(|page| page.0)
    }

    fn report_unusable_page(&self) {
        // After a miss, the transaction runs again anyway.
        let batch = &mut self.lock().batch;
        if batch.needs.keys.is_empty() {
            batch.fail(Failure::CorruptPage);
        }
    }

    fn reserve(&self, bytes: usize) -> bool {
        let batch = &mut self.lock().batch;
        let held = batch.held();
        let fits = batch.memory.reserve_for_command(held, bytes);
        if !fits {
            batch.fail(Failure::OutOfMemory);
        }
        fits
    }

    fn reserve_copy(&self, bytes: usize) -> bool {
        let mut state = self.lock();
        if !state.batch.memory.count_copy(bytes) {
            state.batch.fail(Failure::TooManyCopies);
            return false;
        }
        drop(state);
        self.reserve(bytes)
    }

    fn is_reading_ahead(&self) -> bool {
        self.lock().batch.transaction.is_reading_ahead()
    }

    fn read_ahead(&self, key: &[u8]) {
        let mut state = self.lock();
        if state.peek(key).is_none() && !state.batch.headers.contains_key(key) {
            state.batch.needs.request_ahead(key);
        }
    }

    fn schedule_cleanup(&self, root_key: &Bytes) {
        self.lock().batch.orphans.insert(root_key.clone());
    }

    fn expect_sorted_members(&self, bytes: usize) {
        self.lock().batch.transaction.count_sorted_members(bytes);
    }
}

impl Store for Draft {
    fn get(&self, key: &[u8]) -> Option<LiveValue> {
        let mut state = self.lock();
        state.batch.note_read(key);
        let Entry { value, expires_at, .. } = state.find(key).unwrap_or_else(|| state.batch.guess(key));
        Some(LiveValue { value: value?.0, expires_at })
    }

    fn get_header(&self, key: &[u8], needs_type: bool) -> Option<PartialValue> {
        let mut state = self.lock();
        state.batch.note_read(key);
        let PartialEntry { entry, omitted_bytes } =
            state.find_header(key, needs_type).unwrap_or_else(|| state.batch.guess(key).into());
        Some(PartialValue { live: LiveValue { value: entry.value?.0, expires_at: entry.expires_at }, omitted_bytes })
    }

    fn version(&self, key: &[u8]) -> u64 {
        self.lock().header(key).version
    }

    fn put(&self, key: Bytes, value: Option<LiveValue>) {
        self.lock().put(key, value, None);
    }

    fn scan(&self, prefix: &[u8], cursor: u64, count: usize) -> KeyPage {
        self.lock().scan(prefix, cursor, count).unwrap_or_default()
    }

    fn count(&self, may_give_up: bool) -> Option<usize> {
        self.lock().count_keys(may_give_up)
    }

    fn delete_all(&self) -> bool {
        self.lock().delete_all()
    }

    fn publish(&self, message: &Message, is_counted: bool) -> bool {
        let mut state = self.lock();
        if state.batch.notifications.accepts_messages {
            // The parts may be slices of a much larger bundle, which the log of messages must not keep in memory.
            let copy =
                Message { channel: Blob::copy(&message.channel), payload: Blob::copy(&message.payload), ..*message };
            state.batch.announce(Notification::Message(copy), is_counted);
        }
        state.batch.notifications.accepts_messages
    }

    fn event_flags(&self) -> EventFlags {
        self.lock().batch.notifications.event_flags
    }

    fn notify(&self, class: EventFlag, name: &'static str, key: &[u8]) {
        self.lock().batch.notify(class, name, key);
    }

    fn misses(&self) -> usize {
        self.lock().batch.needs.count()
    }

    fn script_timeout(&self, limit: Duration) -> Duration {
        self.lock().batch.transaction.script_timeout(limit)
    }

    fn has_failed(&self) -> bool {
        self.lock().batch.failure.is_some()
    }

    fn savepoint(&self) -> usize {
        self.lock().batch.undo.savepoint()
    }

    fn roll_back(&self, savepoint: usize) {
        self.lock().batch.roll_back(savepoint);
    }

    fn begin_command(&self, is_removal: bool) {
        self.lock().batch.memory.begin_command(is_removal);
    }

    fn exempt_from_limits(&self, savepoint: usize) {
        self.lock().batch.undo.exempt_from_limits(savepoint);
    }

    fn release_after(&self, savepoint: usize) {
        self.lock().batch.undo.release_after(savepoint);
    }

    fn next_reading(&self, clock: &dyn Fn() -> u64) -> u64 {
        self.lock().batch.transaction.next_reading(clock)
    }
}
