//! Which requests were replaced here, so that a late copy of one changes nothing.
//!
//! The problem is a request that is coordinated twice, and one of its versions turns up when the other was replaced
//! long ago: [`crate::model::version::names`] tells of it, and how the records themselves recognise most of these *late
//! twins*. What they cannot hold is remembered here. A version that comes with a remembered name is left out of the
//! record, and its dot counts as seen, so that it goes from every replica that has it. A coordinator that is asked for
//! a write with such a name answers that it is done.
//!
//! *Why it does not run out.*
//!
//! 1. Only a request that was sent twice has a twin. Each copy but the first says so, and its coordinator tells the
//!    other owners before it writes (`coordinate::learn`). If the first copy is the one that is answered, the client
//!    sends one more, and reports success only once such a copy is answered (`client::call`). So the coordinator of an
//!    acknowledged write knows, and each owner that answered it.
//! 2. They store that *notice* no later than with the write ([`Replaced::storing`]).
//! 3. They hold the write, so they see it replaced, and store its name in the batch that replaces it.
//! 4. Stored names go only when it is proven that no copy is left (`repair::names`).
//! 5. A twin reaches every owner in the end, so it meets one that has its name, unless all of these have lost their
//!    disks or given up the key meanwhile.
//!
//! A write may be replaced before its notice comes. For that moment the names of *all* replaced requests are kept in
//! memory, for [`limits::REPLACED_RETENTION`]. That is also all that helps with a client or a node of 0.1.0, which
//! know no notice.
//!
//! *Why nothing is lost by it.* A name is here only after the version that replaced its write was stored here, under
//! this epoch: whoever has that version has seen the write, and the write goes wherever that version comes, with or
//! without its twin. When the storage may have lost something its epoch changes, and only the names stay that it still
//! has. A damaged record may have been the only copy of that version, so the batch that overwrites it notes that the
//! names of its key count no more. Where keys are damaged, too, nobody knows which records are missing, and no name
//! counts that was stored before that was found.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use crate::common::limits;
use crate::model::hash::ClusterHash;
use crate::model::types::Epoch;
use crate::model::version::RequestId;
use crate::replication::replica::sent_twice::{self, Name, Names, SentTwice, Update, notice};
use crate::storage::StorageKey;
use crate::wire::rpc::ServeError;

/// The memory of one replica, which its write loop keeps and others ask. Clones share it.
#[derive(Debug, Clone)]
pub(crate) struct Shared(Arc<Mutex<Replaced>>);

impl Shared {
    pub(crate) fn new(epoch: Epoch) -> Self {
        Self(Arc::new(Mutex::new(Replaced::new(epoch))))
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Replaced> {
        self.0.lock()
    }
}

/// Parts of the memory. The oldest goes when the latest is full or old, so none grows so far that moving it takes long.
const GENERATIONS: u32 = 8;

/// What is remembered.
#[derive(Debug)]
pub(crate) struct Replaced {
    epoch: Epoch,
    /// The latest first.
    generations: VecDeque<Names>,
    /// When each generation began, the latest first.
    began: VecDeque<Instant>,
    /// The memory is incomplete for requests that were applied before this moment.
    complete_since: Instant,
    /// Most names of a generation.
    most: usize,
    /// Those that are remembered for longer.
    pub(crate) sent_twice: SentTwice,
    /// Requests that were sent twice, as no batch has stored yet.
    notices: Vec<Name>,
}

/// What one batch adds to it, once that is stored.
#[derive(Debug, Default)]
pub(crate) struct Storing {
    replaced: Vec<Name>,
    /// How many of the waiting notices it stores.
    notices: usize,
    pub(crate) update: Update,
}

impl Replaced {
    pub(crate) fn new(epoch: Epoch) -> Self {
        let most = limits::REPLACED_MIN / (GENERATIONS as usize - 1);
        Self {
            epoch,
            generations: VecDeque::from([Names::default()]),
            began: VecDeque::from([Instant::now()]),
            complete_since: Instant::now(),
            most,
            sent_twice: SentTwice::default(),
            notices: Vec::new(),
        }
    }

    /// Forgets what was replaced if the storage has begun another epoch, but for what it remembers itself.
    pub(crate) fn follow(&mut self, epoch: Epoch, sent_twice: SentTwice) {
        if epoch != self.epoch {
            *self = Self { notices: std::mem::take(&mut self.notices), ..Self::new(epoch) };
        }
        self.sent_twice = sent_twice;
    }

    pub(crate) fn has(&self, name: Name) -> bool {
        self.generations.iter().any(|names| names.contains(&name)) || self.sent_twice.has(name)
    }

    /// Whether this write of a key was replaced here, by what was not lost since.
    pub(crate) fn vouches(&self, hash: &ClusterHash, storage_key: &StorageKey, request: RequestId) -> bool {
        self.has(sent_twice::name(hash, storage_key, request))
            && !self.sent_twice.has(sent_twice::damage(hash, storage_key))
    }

    /// Whether all this is known of a storage in this epoch: one that has begun another may have lost something.
    pub(crate) fn is_of(&self, epoch: Epoch) -> bool {
        epoch == self.epoch
    }

    /// Returns how far back the memory is complete.
    pub(crate) fn history(&self) -> Duration {
        self.began.back().map_or(self.complete_since, |oldest| self.complete_since.max(*oldest)).elapsed()
    }

    /// Notes that requests up to now may have been applied without this replica.
    pub(crate) fn restart_history(&mut self) {
        self.complete_since = Instant::now();
    }

    /// Has the next batch store that this request was sent twice.
    pub(crate) fn give_notice(&mut self, name: Name) -> Result<(), ServeError> {
        let most = limits::PENDING_RETRY_MARKERS_MAX;
        if self.notices.len() >= most {
            let text = format!("{most} repeated writes wait for the storage, the limit NOTICES_WAITING_MAX");
            return Err(ServeError::Overloaded(text));
        }
        self.notices.push(name);
        Ok(())
    }

    /// What a batch is to store that replaces these requests. `sent_twice` are replaced ones that records have no room
    /// for.
    pub(crate) fn storing(&self, mut replaced: Vec<Name>, mut sent_twice: Vec<Name>) -> Storing {
        sent_twice.extend(replaced.iter().filter(|name| self.sent_twice.has(notice(**name))));

        if !self.notices.is_empty() {
            replaced.sort_unstable();
            let is_replaced = |name: Name| self.has(name) || replaced.binary_search(&name).is_ok();
            sent_twice.extend(self.notices.iter().map(|name| if is_replaced(*name) { *name } else { notice(*name) }));
        }
        Storing { replaced, notices: self.notices.len(), update: self.sent_twice.update(sent_twice) }
    }

    /// That batch is stored now.
    pub(crate) fn commit(&mut self, stored: Storing) {
        self.notices.drain(..stored.notices);
        self.sent_twice.commit(stored.update);
        self.remember(stored.replaced);
    }

    /// See [`SentTwice::needed_until`]; the numbers are those of this epoch.
    pub(crate) fn needed_until(&self) -> Option<(Epoch, u64)> {
        self.sent_twice.needed_until().map(|until| (self.epoch, until))
    }

    /// No copy is left of what was stored when [`Replaced::needed_until`] said this.
    pub(crate) fn release(&mut self, (epoch, until): (Epoch, u64)) {
        if epoch == self.epoch {
            self.sent_twice.release(until);
        }
    }

    fn remember(&mut self, names: Vec<Name>) {
        if names.is_empty() {
            return;
        }

        let is_full = self.generations.front().is_none_or(|latest| latest.len() >= self.most);
        if is_full || self.began[0].elapsed() >= limits::REPLACED_RETENTION / (GENERATIONS - 1) {
            self.generations.push_front(Names::default());
            self.generations.truncate(GENERATIONS as usize);
            self.began.push_front(Instant::now());
            self.began.truncate(GENERATIONS as usize);
        }

        if let Some(latest) = self.generations.front_mut() {
            latest.extend(names);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn as_many_as_promised_are_remembered_as_long_as_promised_and_no_more() {
        let mut replaced = Replaced { most: 10, ..Replaced::new(Epoch(1)) };
        (0..1_000).for_each(|name| replaced.remember(vec![name]));
        let least = 10 * u128::from(GENERATIONS - 1);
        assert!((1_000 - least..1_000).all(|name| replaced.has(name)) && !replaced.has(1_000 - least - 11));
        assert!(replaced.generations.iter().map(Names::len).sum::<usize>() <= 10 * GENERATIONS as usize);
        for _ in 1..GENERATIONS {
            tokio::time::advance(limits::REPLACED_RETENTION / (GENERATIONS - 1)).await;
            assert!(replaced.has(999));
            replaced.remember(vec![1]);
        }
        tokio::time::advance(limits::REPLACED_RETENTION).await;
        replaced.remember(vec![1]);
        assert!(replaced.has(1) && !replaced.has(999));
        assert!(replaced.is_of(Epoch(1)) && !replaced.is_of(Epoch(2)));
        replaced.follow(Epoch(2), SentTwice::default());
        assert!(!replaced.has(1), "the storage may have lost what replaced it");
    }
}
