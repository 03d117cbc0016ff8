//! The source code of the scripts that `EVALSHA` can run.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use dynamomini_commands::lua::sha1;
use dynamomini_common::headroom::Headroom;
use dynamomini_wire::script::ScriptId;
use parking_lot::Mutex;

use crate::limits;

/// The command that added a script to the cache. Scripts from `EVAL` are evicted first, because a client that sends
/// `EVAL` has the source code and can send it again, and because some clients generate a new script for every call.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Origin {
    Eval,
    Load,
}

/// A cache with limits on the number and the total size of its scripts. It also evicts if the node's memory is used up.
#[derive(Debug)]
pub(crate) struct Cache {
    contents: Mutex<Contents>,
    /// The scripts that commands in flight refer to. They outlive their eviction.
    pins: Mutex<BTreeMap<ScriptId, Weak<Bytes>>>,
    headroom: Arc<Headroom>,
}

#[derive(Debug, Default)]
struct Contents {
    entries: BTreeMap<ScriptId, Entry>,
    /// The ID of each entry's source. Comparing sources is much cheaper than computing a SHA-1.
    ids: BTreeMap<Bytes, ScriptId>,
    bytes: usize,
    /// A logical clock that advances on every access. It provides the `last_used` values for LRU eviction.
    clock: u64,
}

#[derive(Debug)]
struct Entry {
    source: Bytes,
    origin: Origin,
    last_used: u64,
    is_reused: bool,
}

impl Cache {
    pub(crate) fn new(headroom: Arc<Headroom>) -> Self {
        Self { contents: Mutex::default(), pins: Mutex::default(), headroom }
    }

    pub(crate) fn get(&self, id: &ScriptId) -> Option<Bytes> {
        self.contents.lock().touch(id).map(|entry| entry.source.clone())
    }

    /// Like [`Self::get`], and also finds a script that is only pinned.
    pub(crate) fn get_or_pinned(&self, id: &ScriptId) -> Option<Bytes> {
        self.get(id).or_else(|| Some(Bytes::clone(&*self.pins.lock().get(id)?.upgrade()?)))
    }

    /// Keeps a script available to [`Self::get_or_pinned`] for as long as the result exists.
    pub(crate) fn pin(&self, id: ScriptId, source: &[u8]) -> Arc<Bytes> {
        let mut pins = self.pins.lock();
        if let Some(pin) = pins.get(&id).and_then(Weak::upgrade) {
            return pin;
        }
        let pin = Arc::new(self.get(&id).unwrap_or_else(|| Bytes::copy_from_slice(source)));
        pins.retain(|_, other| other.strong_count() > 0);
        pins.insert(id, Arc::downgrade(&pin));
        pin
    }

    /// Returns the ID of a script if it has been used again since it was added. Other nodes are then likely to need it
    /// again too.
    pub(crate) fn id_if_reused(&self, source: &[u8]) -> Option<ScriptId> {
        let contents = self.contents.lock();
        contents.ids.get(source).copied().filter(|id| contents.entries.get(id).is_some_and(|entry| entry.is_reused))
    }

    /// Adds a script of at most [`limits::SCRIPT_SOURCE_MAX`] bytes, and returns its ID.
    pub(crate) fn insert(&self, source: &[u8], origin: Origin) -> ScriptId {
        let known = self.contents.lock().ids.get(source).copied();
        let id = known.unwrap_or_else(|| sha1(source));
        let mut contents = self.contents.lock();
        if let Some(entry) = contents.touch(&id) {
            entry.origin = entry.origin.max(origin);
            return id;
        }

        while (contents.entries.len() >= limits::SCRIPT_CACHE_COUNT_MAX
            || contents.bytes + source.len() > limits::SCRIPT_CACHE_BYTES_MAX
            || !self.headroom.fits(source.len(), contents.bytes + source.len()))
            && let Some((&oldest, _)) = contents.entries.iter().min_by_key(|(_, entry)| (entry.origin, entry.last_used))
        {
            contents.remove(&oldest);
        }
        // The source is copied, because it may be a slice of a large network buffer.
        let entry =
            Entry { source: Bytes::copy_from_slice(source), origin, last_used: contents.clock, is_reused: false };
        contents.ids.insert(entry.source.clone(), id);
        contents.bytes += source.len();
        self.headroom.take(source.len(), contents.bytes);
        contents.entries.insert(id, entry);
        id
    }

    pub(crate) fn remove(&self, source: &[u8]) {
        let id = sha1(source);
        self.contents.lock().remove(&id);
    }

    pub(crate) fn clear(&self) {
        *self.contents.lock() = Contents::default();
    }

    /// Returns the number of scripts.
    pub(crate) fn count(&self) -> usize {
        self.contents.lock().entries.len()
    }
}

impl Contents {
    fn touch(&mut self, id: &ScriptId) -> Option<&mut Entry> {
        self.clock += 1;
        let entry = self.entries.get_mut(id)?;
        entry.last_used = self.clock;
        entry.is_reused = true;
        Some(entry)
    }

    fn remove(&mut self, id: &ScriptId) {
        if let Some(entry) = self.entries.remove(id) {
            self.ids.remove(&entry.source);
            self.bytes -= entry.source.len();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn eviction_spares_loaded_and_recently_used_scripts() {
        let cache = Cache::new(Arc::default());
        let loaded = cache.insert(b"loaded", Origin::Load);
        let (used, unused) = (cache.insert(b"used", Origin::Eval), cache.insert(b"unused", Origin::Eval));
        for number in 0..limits::SCRIPT_CACHE_COUNT_MAX {
            cache.insert(&number.to_le_bytes(), Origin::Eval);
            assert!(cache.get(&used).is_some());
        }
        assert_eq!(cache.count(), limits::SCRIPT_CACHE_COUNT_MAX);
        assert!(cache.get(&loaded).is_some() && cache.get(&unused).is_none());
    }

    #[test]
    fn only_reused_scripts_have_an_id() {
        let cache = Cache::new(Arc::default());
        let id = cache.insert(b"script", Origin::Eval);
        assert_eq!(cache.id_if_reused(b"script"), None);
        cache.insert(b"script", Origin::Eval);
        assert_eq!(cache.id_if_reused(b"script"), Some(id));
        cache.remove(b"script");
        assert_eq!(cache.id_if_reused(b"script"), None);
    }

    #[test]
    fn cache_stays_small_without_memory() {
        let headroom: Arc<Headroom> = Arc::default();
        headroom.measure_with(|| Some(0));
        let cache = Cache::new(headroom);
        for byte in 0..100 {
            let id = cache.insert(&vec![byte; limits::SCRIPT_SOURCE_MAX], Origin::Load);
            assert!(cache.get(&id).is_some());
        }
        assert_eq!(cache.count(), limits::VALUE_MAX / limits::SCRIPT_SOURCE_MAX);
    }

    #[test]
    fn total_size_is_limited() {
        let cache = Cache::new(Arc::default());
        for byte in 0..100 {
            cache.insert(&vec![byte; limits::SCRIPT_SOURCE_MAX], Origin::Load);
        }
        assert_eq!(cache.count(), limits::SCRIPT_CACHE_BYTES_MAX / limits::SCRIPT_SOURCE_MAX);
    }

    #[test]
    fn pinned_script_outlives_a_flush() {
        let cache = Cache::new(Arc::default());
        let id = cache.insert(b"script", Origin::Load);
        let pin = cache.pin(id, b"script");
        cache.clear();
        assert_eq!((cache.get(&id), cache.get_or_pinned(&id)), (None, Some("script".into())));
        drop(pin);
        assert_eq!(cache.get_or_pinned(&id), None);
    }
}
