//! What a replica remembers of records that it has dropped.
//!
//! For good, and in the storage: the *floor*, a count that no dropped record of this storage epoch exceeded among this
//! node's own dots. New dots count from above it, so that none can name two values. For a while, and in memory: the
//! *dropped keys*, what each dropped record had seen. A message that was under way when the record was dropped finds
//! that all it brings has been superseded. It needs no disk: with the process its connections end, and all that is in
//! them.

use std::collections::BTreeMap;

use tokio::time::Instant;

use crate::common::limits;
use crate::model::version::{Actor, Context};
use crate::storage::StorageKey;

/// Bytes of a dropped key beside its key and context.
const OVERHEAD: usize = 128;

/// What is remembered.
#[derive(Debug, Default)]
pub(crate) struct Forgotten {
    /// The floor. Nothing is stored while it is zero.
    pub(crate) floor: u64,
    dropped_keys: BTreeMap<StorageKey, DroppedKey>,
    bytes: usize,
}

#[derive(Debug)]
struct DroppedKey {
    seen: Context,
    until: Instant,
}

fn weight(storage_key: &StorageKey, seen: &Context) -> usize {
    storage_key.key.len() + seen.len() * size_of::<(Actor, u64)>() + OVERHEAD
}

impl Forgotten {
    /// What a record had seen that was dropped here of late, or that this node has agreed not to take.
    pub(crate) fn seen(&self, storage_key: &StorageKey) -> Option<Context> {
        let dropped_key =
            self.dropped_keys.get(storage_key).filter(|dropped_key| Instant::now() < dropped_key.until)?;
        Some(dropped_key.seen.clone())
    }

    /// Remembers what a record had seen. False when there is no room.
    pub(crate) fn remember_dropped(&mut self, storage_key: &StorageKey, seen: &Context) -> bool {
        let mut all =
            self.dropped_keys.get(storage_key).map(|dropped_key| dropped_key.seen.clone()).unwrap_or_default();
        all.merge(seen);
        let size = weight(storage_key, &all);
        if all.len() > limits::CONTEXT_ACTORS_MAX || !self.has_room(storage_key, size) {
            return false;
        }

        let dropped_key = DroppedKey { seen: all, until: Instant::now() + limits::DROPPED_KEY_LASTS };
        self.bytes += size;
        self.bytes -=
            self.dropped_keys.insert(storage_key.clone(), dropped_key).map_or(0, |old| weight(storage_key, &old.seen));
        true
    }

    /// Whether a dropped key of this size may take the place of the one that is there; those that lapsed make room.
    fn has_room(&mut self, storage_key: &StorageKey, size: usize) -> bool {
        let fits = |this: &Self| {
            let old =
                this.dropped_keys.get(storage_key).map_or(0, |dropped_key| weight(storage_key, &dropped_key.seen));
            this.bytes - old + size <= limits::DROPPED_KEYS_BYTES_MAX
        };
        if !fits(self) {
            self.lapse();
        }
        fits(self)
    }

    fn lapse(&mut self) {
        let now = Instant::now();
        self.dropped_keys.retain(|_, dropped_key| now < dropped_key.until);
        self.bytes =
            self.dropped_keys.iter().map(|(storage_key, dropped_key)| weight(storage_key, &dropped_key.seen)).sum();
    }

    /// Records that a record with this count is forgotten. The floor is never zero after that.
    pub(crate) fn raise(&mut self, count: u64) {
        self.floor = self.floor.max(count).max(1);
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::model::types::{Bucket, Epoch, NodeId};
    use crate::model::version::Dot;

    fn storage_key(number: usize) -> StorageKey {
        StorageKey { bucket: Bucket(0), key: Bytes::from(number.to_string()) }
    }

    fn context(actors: u64, counter: u64) -> Context {
        let mut context = Context::new();
        (0..actors).for_each(|node| context.add(Dot { actor: Actor { node: NodeId(node), epoch: Epoch(1) }, counter }));
        context
    }

    #[test]
    fn the_floor_never_sinks_and_is_never_zero_once_something_was_forgotten() {
        let mut forgotten = Forgotten::default();
        for (raised, floor) in [(0, 1), (70_000, 70_000), (3, 70_000)] {
            forgotten.raise(raised);
            assert_eq!(forgotten.floor, floor);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn graves_add_up_lapse_and_are_bounded() {
        let mut forgotten = Forgotten::default();
        assert!(
            forgotten.remember_dropped(&storage_key(0), &context(1, 5))
                && forgotten.remember_dropped(&storage_key(0), &context(2, 3))
        );
        let seen = forgotten.seen(&storage_key(0)).unwrap();
        assert_eq!(seen.entries().iter().map(|entry| entry.1).collect::<Vec<u64>>(), [5, 3]);
        let big = context(512, 1);
        let fit = (1..100_000).take_while(|number| forgotten.remember_dropped(&storage_key(*number), &big)).count();
        assert!((1_000..10_000).contains(&fit), "{fit} graves of 512 actors");
        assert!(forgotten.bytes <= limits::DROPPED_KEYS_BYTES_MAX);
        tokio::time::advance(limits::DROPPED_KEY_LASTS).await;
        assert_eq!(forgotten.seen(&storage_key(0)), None);
        assert!(forgotten.remember_dropped(&storage_key(0), &big));
        assert_eq!(forgotten.bytes, weight(&storage_key(0), &big));
    }
}
