//! The acceptor's state for per-key consensus, and its voting rules (see `docs/design/requests.md`).
//!
//! The accepted proposal of a key is its stored record, so only promises are kept here. A promise is removed as soon as
//! a proposal with at least its ballot is stored.
//!
//! The write loops vote on prepares and accepts. Readers and the local proposer read a record outside of the loops, so
//! they first take a [`Ticket`], with which they can later detect whether the record has changed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use dynamomini_model::types::Epoch;
use dynamomini_model::version::{Ballot, Stamp};
use dynamomini_placement::view::ClusterView;
use dynamomini_storage::StorageKey;
use dynamomini_wire::consensus::Attempt;
use dynamomini_wire::sync::TreeId;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

use crate::forwarded::AttemptTable;
use crate::limits;
use crate::locator::KeyLocator;
use crate::shards::Shards;

/// The ceiling is the persisted upper bound on promised ballots. A new ceiling exceeds the highest known ballot by this
/// margin. A large margin makes ceiling writes rare.
pub const CEILING_MARGIN: u64 = 1 << 32;
/// The upper limit for the initial ballot, which is derived from the wall clock. The limit leaves headroom for later
/// ballots.
const SEED_MAX: u64 = 1 << 61;
/// The number of change counters. Keys are hashed to the counters, and a collision only sends an operation to the slow
/// path.
const COUNTERS: usize = 16 * 1024;
/// Above this many [`Unvoted`] keys, only keys with an open promise are listed. The others set a bit.
const UNVOTED_KEYS_MAX: usize = 1024;
/// The size of the bitmap for those keys. A collision only sends an operation to the slow path.
const UNVOTED_BITMAP_BYTES: usize = 256 * 1024;
/// The maximum total size of the keys in one stored list. The lists are rewritten whenever they change.
const LIST_BYTES_MAX: usize = 4096;

/// The acceptor for all keys of one node.
#[derive(Debug)]
pub struct Acceptor(Mutex<State>);

#[derive(Debug)]
struct State {
    /// Whether the stored ballot ceiling has been read. Until then, no record is confirmed and no ballot is promised.
    is_loaded: bool,
    /// The highest ballot that this node has used or heard of.
    highest: Ballot,
    /// The persisted ceiling, which is an upper bound on all promised ballots, with the storage epoch in which it was
    /// stored.
    ceiling: (Ballot, Epoch),
    /// Ballots up to this one are rejected for every key.
    fence: Ballot,
    /// Promises up to this ballot may have been forgotten.
    forgotten: Ballot,
    /// The trees in which the forgotten promises no longer matter.
    settled: Option<Arc<TreeSet>>,
    unvoted: Unvoted,
    promises: BTreeMap<StorageKey, OpenPromise>,
    shards: Shards,
    /// For each shard, the proposals in the batch that is being written.
    storing: Vec<BTreeMap<StorageKey, Ballot>>,
    corrupt: Corrupt,
    /// The change counters. Each counts the proposals that were stored for the keys that hash to it.
    changes: Vec<u32>,
    forwarded: AttemptTable,
}

/// The keys whose stored proposal is not a vote, because it arrived while a higher ballot may have been promised.
///
/// Every other stored proposal was accepted by the rules of Paxos, and that stays true whatever is promised later. These
/// keys are kept on disk, so that a restarted node can confirm all other records at once.
#[derive(Debug, Default)]
struct Unvoted {
    keys: BTreeSet<StorageKey>,
    /// The hashes of the keys that did not fit into `keys`, or nothing if all did. After an outage, these are the keys
    /// that the hints have brought. The bitmap is not stored, so it makes the stored list incomplete.
    bitmap: Vec<u8>,
    /// The trees for which this node has inherited unknown promises. They are not stored either.
    inherited: Option<Arc<TreeSet>>,
    /// Whether any key with a ballot up to [`State::forgotten`] may be unvoted too.
    is_incomplete: bool,
    /// The number of changes to the stored form of the fields above, and to the [`Corrupt`] keys.
    version: u64,
    /// The latest version that is on disk.
    stored_version: u64,
    /// The version that must be on disk before the next promise, because it has changes that no write batch caused.
    required_version: u64,
}

/// The keys whose corrupt record was overwritten. The corrupt record may have held an accepted proposal or a change of an
/// atomic namespace, and its replacement may be older. These keys are stored together with the [`Unvoted`] keys.
#[derive(Debug, Clone, Default)]
struct Corrupt {
    keys: BTreeSet<StorageKey>,
    /// Whether any other key may be affected too.
    is_incomplete: bool,
}

/// The keys that the acceptor keeps on disk. A list is `None` if it could include any key, as it does
/// once it has outgrown `LIST_BYTES_MAX`. The lists are stored in the same batch as the records that change them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct KeyLists {
    pub(crate) unvoted: Option<Vec<StorageKey>>,
    pub(crate) corrupt: Option<Vec<StorageKey>>,
}

impl Default for KeyLists {
    /// Returns the lists of a store that has no valid ones: any key may be unvoted, and none counts as corrupt.
    fn default() -> Self {
        Self { unvoted: None, corrupt: Some(Vec::new()) }
    }
}

/// A snapshot of the unvoted and the corrupt keys, to be stored.
#[derive(Debug)]
pub(crate) struct KeyListsSnapshot {
    pub(crate) version: u64,
    pub(crate) lists: KeyLists,
}

/// A promise for which no proposal has been stored yet.
#[derive(Debug, Clone, Copy)]
pub struct OpenPromise {
    pub ballot: Ballot,
    pub made: Instant,
}

/// A key's state in the acceptor, taken before its record is read.
#[derive(Debug, Clone, Copy)]
pub struct Ticket {
    index: usize,
    changes: u32,
    was_corrupt: bool,
}

/// The reason why an owner does not confirm its record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unconfirmed {
    /// A round for the key is in progress, or its proposer has abandoned it.
    Contended,
    /// The owner may have forgotten a promise or a proposal.
    NeedsRecovery,
}

/// The result of writing a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BatchResult {
    Stored,
    NotStored,
    Unknown,
}

/// The forgotten or abandoned promises that one recovery pass clears (see `repair::recovery::promises`).
#[derive(Debug)]
pub struct PendingRecovery {
    /// All promises up to this ballot are cleared.
    pub ballot: Ballot,
    corrupt: Corrupt,
    /// The keys with abandoned promises.
    abandoned: Vec<StorageKey>,
    has_forgotten: bool,
    settled: Option<Arc<TreeSet>>,
}

impl PendingRecovery {
    /// Iterates over the keys that need a pass even if no promise was forgotten.
    pub fn keys(&self) -> impl Iterator<Item = &StorageKey> {
        self.abandoned.iter().chain(&self.corrupt.keys)
    }

    /// Checks whether a tree of the view may have forgotten promises that no earlier pass has cleared.
    pub fn has_forgotten_in(&self, view: &ClusterView, tree: TreeId) -> bool {
        let is_settled =
            |settled: &Arc<TreeSet>| settled.view.version() == view.version() && settled.trees.contains(&tree);
        self.has_forgotten && !self.settled.as_ref().is_some_and(is_settled)
    }
}

/// Some hash trees. Their IDs depend on the layout, so the view in which they were chosen is kept.
#[derive(Debug)]
pub struct TreeSet {
    pub view: Arc<ClusterView>,
    pub locator: KeyLocator,
    pub trees: BTreeSet<TreeId>,
}

impl TreeSet {
    fn contains(&self, key: &StorageKey) -> bool {
        self.locator.tree_of(&self.view, key).is_some_and(|tree| self.trees.contains(&tree))
    }

    /// Like [`Self::contains`], but includes the keys of namespaces that the view does not know.
    fn may_contain(&self, key: &StorageKey) -> bool {
        self.locator.tree_of(&self.view, key).is_none_or(|tree| self.trees.contains(&tree))
    }
}

impl Acceptor {
    /// Creates an acceptor. The initial ballot is derived from the wall clock, so ballots keep increasing even if every
    /// disk is replaced.
    pub(crate) fn new(wall_ms: u64, shards: Shards) -> Self {
        Self(Mutex::new(State {
            is_loaded: false,
            highest: Ballot(Stamp::at(wall_ms).0.min(SEED_MAX)),
            ceiling: (Ballot::NONE, Epoch(0)),
            fence: Ballot::NONE,
            forgotten: Ballot::NONE,
            settled: None,
            unvoted: Unvoted::default(),
            promises: BTreeMap::new(),
            shards,
            storing: vec![BTreeMap::new(); shards.count()],
            corrupt: Corrupt::default(),
            changes: vec![0; COUNTERS],
            forwarded: AttemptTable::default(),
        }))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// Loads the ceiling and the keys that the previous process stored.
    pub(crate) fn load(&self, ceiling: Ballot, KeyLists { unvoted, corrupt }: KeyLists, epoch: Epoch) {
        let mut state = self.state();
        state.is_loaded = true;
        state.ceiling = (ceiling, epoch);
        state.forget_up_to(ceiling);
        match unvoted {
            Some(keys) => state.unvoted.keys.extend(keys),
            // Without a ceiling, nothing was ever promised. The empty list is stored with the first ceiling.
            None if ceiling == Ballot::NONE => {}
            None => state.unvoted.mark_incomplete(),
        }
        state.corrupt.is_incomplete |= corrupt.is_none();
        corrupt.iter().flatten().for_each(|key| state.mark_corrupt(key));
    }

    /// Returns a ballot at least as high as any that this node has used or heard of.
    pub fn highest(&self) -> Ballot {
        self.state().highest
    }

    /// Returns a ballot that is `steps` above both `above` and every ballot that this node knows.
    pub fn next_ballot(&self, above: Ballot, steps: u64) -> Ballot {
        let mut state = self.state();
        state.highest = state.highest.max(above).plus(steps);
        debug_assert!(state.highest >= state.fence, "a proposer never picks a ballot that its own node has fenced");
        state.highest
    }

    /// Records a ballot that another node has used.
    pub fn observe(&self, ballot: Ballot) {
        let mut state = self.state();
        state.highest = state.highest.max(ballot);
    }

    /// Returns the ceiling that must be stored before `ballot` is promised, or `None` if the stored one is high enough.
    pub fn ceiling_for(&self, ballot: Ballot, epoch: Epoch) -> Option<Ballot> {
        let state = self.state();
        let is_current = state.ceiling.1 == epoch && state.unvoted.stored_version >= state.unvoted.required_version;
        let is_covered = ballot == Ballot::NONE || (is_current && ballot <= state.ceiling.0);
        (!is_covered).then(|| state.highest.max(ballot).plus(CEILING_MARGIN))
    }

    /// Records that a new ceiling is on disk.
    pub(crate) fn ceiling_stored(&self, ceiling: Ballot, epoch: Epoch) {
        self.state().ceiling = (ceiling, epoch);
    }

    /// Returns the unvoted and the corrupt keys, unless they are already on disk and `if_changed` is set.
    pub(crate) fn key_lists(&self, if_changed: bool) -> Option<KeyListsSnapshot> {
        let State { unvoted, corrupt, .. } = &*self.state();
        let list = |keys: &BTreeSet<StorageKey>, is_incomplete: bool| {
            let fits =
                keys.len() <= UNVOTED_KEYS_MAX && keys.iter().map(|key| key.key.len()).sum::<usize>() <= LIST_BYTES_MAX;
            (fits && !is_incomplete).then(|| keys.iter().cloned().collect())
        };
        (!if_changed || unvoted.version != unvoted.stored_version).then(|| KeyListsSnapshot {
            version: unvoted.version,
            lists: KeyLists {
                unvoted: list(&unvoted.keys, unvoted.has_unlisted_keys()),
                corrupt: list(&corrupt.keys, corrupt.is_incomplete),
            },
        })
    }

    /// Records that a version of the [`KeyLists`] is on disk.
    pub(crate) fn key_lists_stored(&self, version: u64) {
        self.state().unvoted.stored_version = version;
    }

    /// Returns a ticket for a read of the key's record that starts now.
    pub(crate) fn ticket(&self, key: &StorageKey) -> Ticket {
        let (index, state) = (counter_of(key), self.state());
        Ticket { index, changes: state.changes[index], was_corrupt: state.is_corrupt(key) }
    }

    /// Confirms a record, which means checking that it has not changed and that no higher ballot has been promised.
    /// `accepted` is the record's ballot, and the record must have been read after the ticket was taken.
    pub fn confirm(&self, key: &StorageKey, ticket: Ticket, accepted: Ballot) -> Result<(), Unconfirmed> {
        let state = self.state();
        if accepted == Ballot::NONE && !state.corrupt.contains(key) {
            // A key without a proposal is in its initial state, which counts as chosen regardless of any promises.
            return Ok(());
        }
        state.check_unchanged(key, ticket)?;
        state.check_confirmable(key, accepted, accepted)
    }

    /// Promises `ballot` to this node's own proposer, provided that the record on which the proposal builds can be
    /// confirmed. `base` is that record's ballot, and the record must have been read after the ticket was taken. The
    /// persisted ceiling must already be at least `ballot`.
    pub fn promise_locally(
        &self,
        key: &StorageKey,
        ticket: Ticket,
        base: Ballot,
        ballot: Ballot,
    ) -> Result<(), Unconfirmed> {
        debug_assert!(base < ballot, "a proposal has a higher ballot than its base");
        let mut state = self.state();
        state.check_unchanged(key, ticket)?;
        state.check_confirmable(key, base, base)?;
        if ballot <= state.fence {
            return Err(Unconfirmed::Contended);
        }
        state.promise(key, ballot);
        Ok(())
    }

    /// Checks whether a proposal of the key may have been stored since the ticket was taken.
    pub fn has_changed(&self, key: &StorageKey, ticket: Ticket) -> bool {
        self.state().check_unchanged(key, ticket).is_err()
    }

    pub fn open_promise(&self, key: &StorageKey) -> Option<OpenPromise> {
        self.state().promises.get(key).copied()
    }

    /// Withdraws a promise made by [`Self::promise_locally`]. The caller must know that no owner has stored or will
    /// store the proposal.
    pub fn withdraw(&self, key: &StorageKey, ballot: Ballot) {
        let mut state = self.state();
        if state.promised(key) == ballot {
            state.promises.remove(key);
            if state.forgotten == Ballot::NONE || state.is_settled(key) {
                state.unvoted.remove(key);
            }
        }
    }

    /// Votes on a prepare. `accepted` is the ballot of the stored record. On success, returns whether that record
    /// counts as this node's vote. On rejection, returns the ballot that a retry must exceed.
    pub(super) fn prepare(&self, key: &StorageKey, accepted: Ballot, ballot: Ballot) -> Result<bool, Ballot> {
        let mut state = self.state();
        state.highest = state.highest.max(ballot);
        let to_exceed = state.ballot_to_exceed(key, accepted);
        if ballot <= to_exceed {
            return Err(to_exceed);
        }
        // A promise that follows a vote does not take the vote back. Otherwise every aborted round would force the next
        // proposer to propose the base again, and competing proposers would rarely finish.
        let is_vote = state.is_loaded && !state.corrupt.contains(key) && state.has_voted(key);
        let confirmed = accepted == Ballot::NONE || is_vote || state.check_confirmable(key, accepted, accepted).is_ok();
        state.promise(key, ballot);
        debug_assert!(state.ballot_to_exceed(key, accepted) >= ballot, "a ballot is promised at most once");
        Ok(confirmed)
    }

    /// Votes on a proposal whose proposer has completed phase 1. On rejection, returns the ballot to exceed.
    pub(super) fn accept(
        &self,
        key: &StorageKey,
        accepted: Ballot,
        base: Ballot,
        ballot: Ballot,
    ) -> Result<(), Ballot> {
        let mut state = self.state();
        // Classic Paxos would ignore the base. Here, the new proposal is rejected if the stored proposal has a ballot
        // between `base` and `ballot`. The reason is that an owner may already have confirmed the stored proposal to
        // a reader. That can happen if the proposer of `ballot` crashed and forgot its own promise.
        let follows = accepted <= base || accepted == ballot;
        if !follows || ballot < state.promised(key) || ballot <= state.fence {
            return Err(state.ballot_to_exceed(key, accepted));
        }
        state.begin_storing(key, ballot);
        Ok(())
    }

    /// Votes on a proposal whose proposer skipped phase 1 (prepare). `base` is the ballot of the record that the
    /// proposal builds on. The proposal is accepted only if both skipped steps would have succeeded on this owner:
    /// accepting that record, and then promising `ballot`.
    pub(super) fn accept_unprepared(
        &self,
        key: &StorageKey,
        accepted: Ballot,
        base: Ballot,
        ballot: Ballot,
    ) -> Result<(), Ballot> {
        let mut state = self.state();
        let to_exceed = state.ballot_to_exceed(key, accepted);
        if accepted > base || ballot <= to_exceed || state.check_confirmable(key, accepted, base).is_err() {
            return Err(to_exceed);
        }
        state.begin_storing(key, ballot);
        Ok(())
    }

    /// Checks whether a later attempt of a forwarded operation has reached this acceptor.
    pub fn is_superseded(&self, attempt: Attempt) -> bool {
        self.state().forwarded.is_superseded(attempt)
    }

    /// Gives access to the table of forwarded operations.
    pub(super) fn with_forwarded<T>(&self, access: impl FnOnce(&mut AttemptTable) -> T) -> T {
        access(&mut self.state().forwarded)
    }

    /// Returns the ballot that a proposer has to exceed for a key.
    pub(super) fn ballot_to_exceed(&self, key: &StorageKey, accepted: Ballot) -> Ballot {
        self.state().ballot_to_exceed(key, accepted)
    }

    /// Records that the batch stores a proposal that arrived through a merge, such as read repair, rather than through
    /// a vote.
    pub(super) fn merging(&self, key: &StorageKey, ballot: Ballot) {
        let mut state = self.state();
        let breaks_promise = ballot > Ballot::NONE && ballot < state.promised(key);
        let may_break_promise = state.may_have_forgotten(key, ballot) && !state.unvoted.covers_tree_of(key);
        if breaks_promise || may_break_promise && state.unvoted.keys.len() < UNVOTED_KEYS_MAX {
            state.mark_unvoted(key);
        } else if may_break_promise {
            state.unvoted.set_bit(key);
        }
        state.begin_storing(key, ballot);
    }

    /// Ends the current write batch of a shard. A promise is removed if the batch stored a proposal with at least the
    /// promised ballot.
    pub(super) fn end_batch(&self, shard: usize, result: BatchResult) {
        let mut state = self.state();
        // Unlike taking the map, this keeps its allocation for the next batch.
        while let Some((key, ballot)) = state.storing[shard].pop_first() {
            let changes = &mut state.changes[counter_of(&key)];
            *changes = changes.wrapping_add(1);
            match result {
                BatchResult::Stored if state.promised(&key) <= ballot => {
                    state.promises.remove(&key);
                    if ballot > state.forgotten || state.is_settled(&key) {
                        state.unvoted.remove(&key);
                        state.unvoted.version += u64::from(state.corrupt.keys.remove(&key));
                    }
                }
                // The proposal may still appear in the store. Treat its ballot as promised, so that no older record of
                // the key is confirmed.
                BatchResult::Unknown => state.promise(&key, ballot),
                BatchResult::Stored | BatchResult::NotStored => {}
            }
        }
    }

    /// Stops voting on a key whose corrupt record is overwritten by a merge or a `put`.
    pub(super) fn mark_corrupt(&self, key: &StorageKey) {
        self.state().mark_corrupt(key);
    }

    /// Checks whether the latest state of the key may have been lost with a corrupt record. That applies to every key
    /// until the stored lists have been loaded.
    pub(super) fn is_corrupt(&self, key: &StorageKey) -> bool {
        self.state().is_corrupt(key)
    }

    /// Like [`Self::is_corrupt`], for a record that was read after the ticket was taken.
    pub(super) fn was_corrupt(&self, key: &StorageKey, ticket: Ticket) -> bool {
        ticket.was_corrupt || self.is_corrupt(key)
    }

    /// Like [`Self::is_corrupt`], for any key in the bucket of `prefix` that starts with its key.
    pub(super) fn is_any_corrupt(&self, prefix: &StorageKey) -> bool {
        let State { is_loaded, corrupt, .. } = &*self.state();
        let has_prefix = |key: &StorageKey| key.bucket == prefix.bucket && key.key.starts_with(&prefix.key);
        !is_loaded || corrupt.is_incomplete || corrupt.keys.range(prefix..).next().is_some_and(has_prefix)
    }

    /// From now on, rejects all ballots up to and including `ballot`, for every key.
    pub(crate) fn fence(&self, ballot: Ballot) {
        let mut state = self.state();
        state.fence = state.fence.max(ballot);
        state.highest = state.highest.max(ballot);
    }

    /// Treats every key as if it had a promise for this ballot, until the next recovery pass completes.
    pub(crate) fn forget_up_to(&self, ballot: Ballot) {
        self.state().forget_up_to(ballot);
    }

    /// Like [`Self::forget_up_to`], for promises that may be older than the stored records. They concern only the keys in
    /// `scope`, or all keys if that is `None`. The votes for other keys stay valid.
    pub(crate) fn inherit_all(&self, ballot: Ballot, scope: Option<&Arc<TreeSet>>) {
        if ballot == Ballot::NONE {
            return;
        }
        let mut state = self.state();
        state.forget_up_to(ballot);
        let unvoted = &mut state.unvoted;
        let includes_earlier = |scope: &&Arc<TreeSet>| {
            unvoted.inherited.as_ref().is_none_or(|earlier| {
                earlier.view.version() == scope.view.version() && earlier.trees.is_subset(&scope.trees)
            })
        };
        if let Some(scope) = scope.filter(includes_earlier) {
            unvoted.inherited = Some(scope.clone());
            unvoted.version += 1;
        } else {
            unvoted.mark_incomplete();
        }
        unvoted.required_version = unvoted.version;
    }

    /// Returns the promises for which no proposal has been stored yet. Returns `None` if some promises may have been
    /// forgotten, or if there are too many for one message.
    pub(crate) fn open_promises(&self) -> Option<Vec<(StorageKey, Ballot)>> {
        let state = self.state();
        let is_known = state.forgotten == Ballot::NONE && state.promises.len() <= limits::BATCH_KEYS_MAX;
        is_known.then(|| state.promises.iter().map(|(key, promise)| (key.clone(), promise.ballot)).collect())
    }

    /// Adopts a promise that a previous owner of the key made before an ownership change.
    pub(crate) fn inherit(&self, key: &StorageKey, ballot: Ballot) {
        let mut state = self.state();
        state.promise(key, ballot);
        state.mark_unvoted(key);
        state.unvoted.required_version = state.unvoted.version;
    }

    /// Returns the state that a recovery pass would clear, if there is any. Promises up to `abandoned` count as
    /// abandoned by their proposers.
    pub fn pending_recovery(&self, abandoned: Ballot) -> Option<PendingRecovery> {
        let state = self.state();
        let mut ballot = state.forgotten;
        let mut keys = Vec::new();
        for (key, promise) in state.promises.iter().filter(|(_, promise)| promise.ballot <= abandoned) {
            ballot = ballot.max(promise.ballot);
            keys.push(key.clone());
        }
        let is_needed = state.is_loaded && (ballot > Ballot::NONE || !state.corrupt.is_empty());
        is_needed.then(|| PendingRecovery {
            ballot,
            corrupt: state.corrupt.clone(),
            abandoned: keys,
            has_forgotten: state.forgotten > Ballot::NONE,
            settled: state.settled.clone(),
        })
    }

    /// Completes a recovery pass for some trees, or for all keys if `scope` is `None`. Before this is called, all
    /// owners of those keys must reject ballots up to `pending.ballot`, and must then have exchanged their records with
    /// this node.
    pub fn complete_recovery(&self, pending: &PendingRecovery, scope: Option<TreeSet>) {
        let mut state = self.state();
        debug_assert!(state.forgotten <= state.fence, "a ballot whose promise may be forgotten is never accepted");
        let is_covered = |key: &StorageKey| scope.as_ref().is_none_or(|scope| scope.contains(key));
        state.promises.retain(|key, promise| promise.ballot > pending.ballot || !is_covered(key));
        state.corrupt.keys.retain(|key| !(pending.corrupt.keys.contains(key) && is_covered(key)));
        state.corrupt.is_incomplete &= !(pending.corrupt.is_incomplete && scope.is_none());
        state.unvoted.version += u64::from(!pending.corrupt.is_empty());

        if state.forgotten <= pending.ballot {
            let State { forgotten, settled, unvoted, promises, .. } = &mut *state;
            unvoted.keys.retain(|key| promises.contains_key(key) || !is_covered(key));
            unvoted.version += 1;
            match scope {
                None => {
                    *forgotten = Ballot::NONE;
                    *settled = None;
                    unvoted.bitmap = Vec::new();
                    unvoted.inherited = None;
                    unvoted.is_incomplete = false;
                }
                Some(mut scope) if *forgotten > Ballot::NONE => {
                    if let Some(earlier) =
                        settled.take().filter(|earlier| earlier.view.version() == scope.view.version())
                    {
                        scope.trees.extend(&earlier.trees);
                    }
                    *settled = Some(Arc::new(scope));
                }
                Some(_) => {}
            }
        }
        // Invalidate all tickets, because a record that was read before the exchange may be older than one of the
        // removed promises.
        state.changes.iter_mut().for_each(|changes| *changes = changes.wrapping_add(1));
    }
}

impl State {
    fn promised(&self, key: &StorageKey) -> Ballot {
        self.promises.get(key).map_or(Ballot::NONE, |promise| promise.ballot)
    }

    fn ballot_to_exceed(&self, key: &StorageKey, accepted: Ballot) -> Ballot {
        self.promised(key).max(self.fence).max(accepted)
    }

    fn check_unchanged(&self, key: &StorageKey, ticket: Ticket) -> Result<(), Unconfirmed> {
        let is_storing = self.storing[self.shards.of(key.bucket)].contains_key(key);
        let has_changed = self.changes[ticket.index] != ticket.changes || is_storing;
        if has_changed { Err(Unconfirmed::Contended) } else { Ok(()) }
    }

    /// Checks whether the key's proposal is known to have been stored without breaking a promise.
    fn has_voted(&self, key: &StorageKey) -> bool {
        let may_be_unlisted = self.unvoted.covers_tree_of(key) || self.unvoted.has_bit(key);
        (!may_be_unlisted || self.is_settled(key)) && !self.unvoted.keys.contains(key)
    }

    fn is_settled(&self, key: &StorageKey) -> bool {
        self.settled.as_ref().is_some_and(|settled| settled.contains(key))
    }

    /// Checks whether this node may have promised a higher ballot than `ballot` for the key, and forgotten that.
    fn may_have_forgotten(&self, key: &StorageKey, ballot: Ballot) -> bool {
        ballot > Ballot::NONE && ballot <= self.forgotten && !self.is_settled(key)
    }

    /// Checks that this node has voted for the proposal with `ballot`, or could do so now. `accepted` is the ballot of
    /// the stored record.
    fn check_confirmable(&self, key: &StorageKey, accepted: Ballot, ballot: Ballot) -> Result<(), Unconfirmed> {
        if self.promised(key) > ballot {
            return Err(Unconfirmed::Contended);
        }
        let may_have_forgotten = self.may_have_forgotten(key, ballot);
        let has_voted = || ballot == accepted && self.has_voted(key);
        if !self.is_loaded || may_have_forgotten && !has_voted() || self.corrupt.contains(key) {
            return Err(Unconfirmed::NeedsRecovery);
        }
        Ok(())
    }

    fn promise(&mut self, key: &StorageKey, ballot: Ballot) {
        self.highest = self.highest.max(ballot);
        if self.promises.len() >= limits::PROMISES_MAX {
            // Forgetting all promises is safe, because a restart also forgets them and is handled in the same way.
            self.promises.clear();
            self.forget_up_to(self.highest);
            self.unvoted.mark_incomplete();
        }
        let promise = OpenPromise { ballot, made: Instant::now() };
        let open = self.promises.entry(key.detached()).or_insert(promise);
        if open.ballot < ballot {
            *open = promise;
        }
    }

    /// Records that the key's proposal is not a vote.
    fn mark_unvoted(&mut self, key: &StorageKey) {
        if self.unvoted.keys.len() >= UNVOTED_KEYS_MAX + limits::PROMISES_MAX {
            // A recovery pass makes the set complete again, but only for the ballots that it fences.
            self.forget_up_to(self.highest);
            self.unvoted.keys.clear();
            self.unvoted.mark_incomplete();
        }
        self.unvoted.version += u64::from(self.unvoted.keys.insert(key.detached()));
    }

    fn is_corrupt(&self, key: &StorageKey) -> bool {
        !self.is_loaded || self.corrupt.contains(key)
    }

    fn mark_corrupt(&mut self, key: &StorageKey) {
        if self.corrupt.keys.len() < limits::PROMISES_MAX {
            self.corrupt.keys.insert(key.detached());
            // Promise a new ballot. Otherwise this node could accept a delayed proposal that is older than the lost
            // one. Storing it would remove the key from `corrupt`.
            self.promise(key, self.highest.plus(1));
        } else {
            self.corrupt.is_incomplete = true;
        }
        self.mark_unvoted(key);
        self.unvoted.version += 1;
    }

    fn begin_storing(&mut self, key: &StorageKey, ballot: Ballot) {
        self.highest = self.highest.max(ballot);
        self.storing[self.shards.of(key.bucket)].insert(key.clone(), ballot);
    }

    fn forget_up_to(&mut self, ballot: Ballot) {
        self.forgotten = self.forgotten.max(ballot);
        self.settled = None;
        self.fence = self.fence.max(ballot);
        self.highest = self.highest.max(ballot);
    }
}

impl Unvoted {
    fn remove(&mut self, key: &StorageKey) {
        self.version += u64::from(self.keys.remove(key));
    }

    fn has_unlisted_keys(&self) -> bool {
        self.is_incomplete || self.inherited.is_some() || !self.bitmap.is_empty()
    }

    /// Checks whether all keys in the tree of this key count as unvoted.
    fn covers_tree_of(&self, key: &StorageKey) -> bool {
        self.is_incomplete || self.inherited.as_ref().is_some_and(|trees| trees.may_contain(key))
    }

    fn set_bit(&mut self, key: &StorageKey) {
        if self.bitmap.is_empty() {
            self.bitmap = vec![0; UNVOTED_BITMAP_BYTES];
            self.version += 1;
        }
        let bit = bit_of(key);
        self.bitmap[bit / 8] |= 1 << (bit % 8);
    }

    fn has_bit(&self, key: &StorageKey) -> bool {
        if self.bitmap.is_empty() {
            return false;
        }
        let bit = bit_of(key);
        self.bitmap[bit / 8] & (1 << (bit % 8)) != 0
    }

    fn mark_incomplete(&mut self) {
        self.is_incomplete = true;
        self.version += 1;
    }
}

impl Corrupt {
    fn contains(&self, key: &StorageKey) -> bool {
        self.is_incomplete || self.keys.contains(key)
    }

    fn is_empty(&self) -> bool {
        !self.is_incomplete && self.keys.is_empty()
    }
}

fn counter_of(key: &StorageKey) -> usize {
    usize::try_from(xxh3_64(&key.key) % COUNTERS as u64).unwrap_or_default()
}

fn bit_of(key: &StorageKey) -> usize {
    usize::try_from(xxh3_64(&key.key) % (8 * UNVOTED_BITMAP_BYTES as u64)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use dynamomini_model::types::{Bucket, Namespace, NamespacePolicy, Partitions};
    use dynamomini_placement::cluster_info::{ClusterInfo, MemberInfo};
    use dynamomini_placement::layout::Layout;

    use super::*;

    const KEY: StorageKey = StorageKey { bucket: Bucket(0), key: Bytes::from_static(b"k") };

    fn loaded(ceiling: u64) -> Acceptor {
        let acceptor = Acceptor::new(0, Shards::new(1));
        acceptor.load(Ballot(ceiling), KeyLists::default(), Epoch(1));
        acceptor
    }

    fn confirm(acceptor: &Acceptor, accepted: u64) -> Result<(), Unconfirmed> {
        acceptor.confirm(&KEY, acceptor.ticket(&KEY), Ballot(accepted))
    }

    #[test]
    fn ballot_is_promised_once() {
        let acceptor = loaded(0);
        assert_eq!(acceptor.prepare(&KEY, Ballot(1), Ballot(5)), Ok(true));
        assert_eq!(acceptor.prepare(&KEY, Ballot(1), Ballot(5)), Err(Ballot(5)));
        assert_eq!(acceptor.prepare(&KEY, Ballot(1), Ballot(6)), Ok(true), "a promise does not take a vote back");
        assert_eq!(acceptor.accept(&KEY, Ballot(1), Ballot(1), Ballot(5)), Err(Ballot(6)));
        assert_eq!(acceptor.accept_unprepared(&KEY, Ballot(1), Ballot(1), Ballot(9)), Err(Ballot(6)));
        assert_eq!(acceptor.accept(&KEY, Ballot(1), Ballot(1), Ballot(6)), Ok(()));
        acceptor.end_batch(0, BatchResult::Stored);
        assert_eq!((confirm(&acceptor, 6), acceptor.open_promises()), (Ok(()), Some(Vec::new())));
    }

    #[test]
    fn proposal_merged_under_higher_promise_is_no_vote() {
        let acceptor = loaded(0);
        assert_eq!(acceptor.prepare(&KEY, Ballot(1), Ballot(6)), Ok(true));
        acceptor.merging(&KEY, Ballot(2));
        acceptor.end_batch(0, BatchResult::Stored);
        assert_eq!(acceptor.prepare(&KEY, Ballot(2), Ballot(7)), Ok(false), "2 has arrived after the promise");
    }

    #[test]
    fn proposal_merged_under_higher_promise_is_not_confirmed() {
        let acceptor = loaded(0);
        acceptor.prepare(&KEY, Ballot(1), Ballot(5)).unwrap();
        acceptor.merging(&KEY, Ballot(3));
        acceptor.end_batch(0, BatchResult::Stored);
        assert_eq!(confirm(&acceptor, 3), Err(Unconfirmed::Contended));
    }

    #[test]
    fn ticket_detects_concurrent_write() {
        let acceptor = loaded(0);
        let ticket = acceptor.ticket(&KEY);
        let promise = || acceptor.promise_locally(&KEY, ticket, Ballot::NONE, Ballot(9));
        acceptor.accept_unprepared(&KEY, Ballot::NONE, Ballot::NONE, Ballot(2)).unwrap();
        assert_eq!(promise(), Err(Unconfirmed::Contended));
        acceptor.end_batch(0, BatchResult::Stored);
        assert_eq!(promise(), Err(Unconfirmed::Contended));
    }

    #[test]
    fn restarted_acceptor_confirms_old_proposals_only_after_recovery() {
        assert_eq!(confirm(&Acceptor::new(0, Shards::new(1)), 3), Err(Unconfirmed::NeedsRecovery));
        let acceptor = loaded(10);
        assert_eq!(
            [0, 3, 11].map(|ballot| confirm(&acceptor, ballot)),
            [Ok(()), Err(Unconfirmed::NeedsRecovery), Ok(())]
        );
        acceptor.complete_recovery(&acceptor.pending_recovery(Ballot::NONE).unwrap(), None);
        assert_eq!(confirm(&acceptor, 3), Ok(()));
        assert_eq!(
            acceptor.prepare(&KEY, Ballot(3), Ballot(10)),
            Err(Ballot(10)),
            "ballots up to the old ceiling must still be rejected after recovery"
        );
    }

    #[test]
    fn restarted_acceptor_confirms_its_votes() {
        let restart = |acceptor: &Acceptor| {
            let restarted = Acceptor::new(0, Shards::new(1));
            restarted.load(Ballot(10), acceptor.key_lists(false).unwrap().lists, Epoch(1));
            restarted
        };
        let merge = |acceptor: &Acceptor, ballot| {
            acceptor.merging(&KEY, Ballot(ballot));
            acceptor.end_batch(0, BatchResult::Stored);
        };

        // A promise that follows a vote does not take the vote back.
        let acceptor = loaded(0);
        merge(&acceptor, 2);
        acceptor.prepare(&KEY, Ballot(2), Ballot(5)).unwrap();
        let restarted = restart(&acceptor);
        assert_eq!(confirm(&restarted, 2), Ok(()));
        assert!(restarted.accept_unprepared(&KEY, Ballot(2), Ballot(3), Ballot(11)).is_err(), "3 breaks the promise");

        // A proposal that arrives after the promise is no vote, whether the promise is known or forgotten.
        for acceptor in [acceptor, restarted] {
            merge(&acceptor, 3);
            assert!(confirm(&acceptor, 3).is_err());
            let restarted = restart(&acceptor);
            assert_eq!(confirm(&restarted, 3), Err(Unconfirmed::NeedsRecovery));
            merge(&restarted, 11);
            assert_eq!(restarted.key_lists(true).unwrap().lists.unvoted, Some(Vec::new()));
        }
    }

    #[test]
    fn settling_a_tree_confirms_only_its_keys() {
        let member = MemberInfo {
            name: "n1".parse().unwrap(),
            quic: "n1:1".to_owned(),
            zone: "z".parse().unwrap(),
            weight: 100,
        };
        let info = ClusterInfo {
            cluster: "test".parse().unwrap(),
            partitions: Partitions::new(16).unwrap(),
            members: vec![member],
            namespaces: vec![(Namespace::default(), NamespacePolicy::default())],
            node: "n1".parse().unwrap(),
            layout: Layout::default(),
        };
        let view = Arc::new(ClusterView::new(info.with_initial_layout()).unwrap());
        let locator = KeyLocator::new(*view.hash(), view.partitions());
        let key = |number: u8| locator.locate(view.keyspace(&Namespace::default()).unwrap(), &[number]).storage_key;
        let tree = |number: u8| locator.tree_of(&view, &key(number)).unwrap();
        let other = (1..=u8::MAX).find(|number| tree(*number) != tree(0)).unwrap();

        let acceptor = loaded(10);
        let is_confirmed =
            |number: u8| acceptor.confirm(&key(number), acceptor.ticket(&key(number)), Ballot(3)).is_ok();
        let settle = |number: u8| {
            let scope = TreeSet { view: view.clone(), locator, trees: BTreeSet::from([tree(number)]) };
            acceptor.complete_recovery(&acceptor.pending_recovery(Ballot::NONE).unwrap(), Some(scope));
        };
        settle(0);
        assert_eq!([0, other].map(is_confirmed), [true, false]);
        let pending = acceptor.pending_recovery(Ballot::NONE).unwrap();
        assert_eq!([0, other].map(|number| pending.has_forgotten_in(&view, tree(number))), [false, true]);
        settle(other);
        assert_eq!([0, other].map(is_confirmed), [true, true]);
        assert_eq!(acceptor.open_promises(), None, "a new owner must still inherit the forgotten promises");

        acceptor.inherit_all(Ballot(20), None);
        assert_eq!([0, other].map(is_confirmed), [false, false]);
    }

    // A restarted node receives more hints than the list of unvoted keys can hold.
    #[test]
    fn many_merges_leave_other_votes_confirmed() {
        let key = |number: usize| StorageKey { bucket: Bucket(0), key: format!("key{number}").into() };
        let acceptor = Acceptor::new(0, Shards::new(1));
        acceptor.load(Ballot(10), KeyLists { unvoted: Some(Vec::new()), corrupt: Some(Vec::new()) }, Epoch(1));
        let is_confirmed = |key: StorageKey| acceptor.confirm(&key, acceptor.ticket(&key), Ballot(3)).is_ok();
        let merge = |numbers: std::ops::Range<usize>, ballot| {
            for number in numbers {
                acceptor.merging(&key(number), Ballot(ballot));
            }
            acceptor.end_batch(0, BatchResult::Stored);
        };
        merge(0..2 * UNVOTED_KEYS_MAX, 3);
        assert!(is_confirmed(KEY));
        assert!(!(0..2 * UNVOTED_KEYS_MAX).map(key).any(is_confirmed));

        // The listed keys get newer proposals, but a restart would still forget the others.
        merge(0..UNVOTED_KEYS_MAX, 11);
        assert_eq!(acceptor.key_lists(true).unwrap().lists.unvoted, None);
        acceptor.complete_recovery(&acceptor.pending_recovery(Ballot::NONE).unwrap(), None);
        assert_eq!(acceptor.key_lists(true).unwrap().lists.unvoted, Some(Vec::new()));
        assert!(is_confirmed(key(UNVOTED_KEYS_MAX)));
    }

    #[test]
    fn corrupt_keys_survive_a_restart_until_recovery() {
        let key = |number: usize| StorageKey { bucket: Bucket(0), key: format!("key{number}").into() };
        // The second number of keys does not fit into the stored list.
        for count in [1, UNVOTED_KEYS_MAX + 1] {
            let acceptor = loaded(0);
            (0..count).for_each(|number| acceptor.mark_corrupt(&key(number)));
            let restarted = Acceptor::new(0, Shards::new(1));
            restarted.load(Ballot::NONE, acceptor.key_lists(true).unwrap().lists, Epoch(1));
            assert!(restarted.is_corrupt(&key(0)) && restarted.is_any_corrupt(&KEY));
            assert_eq!(restarted.is_corrupt(&KEY), count > 1);

            restarted.complete_recovery(&restarted.pending_recovery(Ballot::NONE).unwrap(), None);
            assert!(!restarted.is_any_corrupt(&KEY));
            assert_eq!(restarted.key_lists(true).unwrap().lists.corrupt, Some(Vec::new()));
        }
    }

    #[test]
    fn inherited_promise_is_stored_before_the_next_one() {
        let acceptor = loaded(10);
        acceptor.complete_recovery(&acceptor.pending_recovery(Ballot::NONE).unwrap(), None);
        assert_eq!(acceptor.ceiling_for(Ballot(5), Epoch(1)), None);
        acceptor.inherit(&KEY, Ballot(5));
        assert!(acceptor.ceiling_for(Ballot(5), Epoch(1)).is_some());
        let list = acceptor.key_lists(true).unwrap();
        assert_eq!(list.lists.unvoted, Some(vec![KEY]));
        acceptor.key_lists_stored(list.version);
        assert_eq!(acceptor.ceiling_for(Ballot(5), Epoch(1)), None);
    }

    #[test]
    fn full_table_forgets_safely() {
        let acceptor = loaded(0);
        acceptor.prepare(&KEY, Ballot(1), Ballot(5)).unwrap();
        for number in 0..limits::PROMISES_MAX {
            acceptor.inherit(&StorageKey { bucket: Bucket(0), key: number.to_string().into() }, Ballot(2));
        }
        assert!(acceptor.state().promises.len() < limits::PROMISES_MAX);
        assert_eq!(confirm(&acceptor, 1), Err(Unconfirmed::NeedsRecovery));
        assert!(acceptor.accept(&KEY, Ballot(1), Ballot(1), Ballot(4)).is_err());
    }
}
