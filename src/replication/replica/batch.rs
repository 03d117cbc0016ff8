//! One batch of writes, decided in memory: what was stored and what is asked go in, mutations and outcomes come out.
//!
//! Pure and synchronous. Operations on one key in one batch see each other's effects in order, and each outcome carries
//! the state after the whole batch, which contains what the operation did.

use std::borrow::Cow;
use std::collections::BTreeMap;

use bytes::Bytes;

use crate::common::env::millis;
use crate::common::limits;
use crate::model::hash::ClusterHash;
use crate::model::record::{self, Lifetime, RecordError};
use crate::model::types::{Bucket, Epoch, NodeId};
use crate::model::version::{Actor, Ballot, Clock, Dot, NewVersion, PutOutcome, RequestId, Siblings, Stamp, Version};
use crate::replication::replica::acceptor::Acceptor;
use crate::replication::replica::asked::Asked;
use crate::replication::replica::floor::DotFloor;
use crate::replication::replica::hint_record::{self, HintRecord};
#[cfg(doc)]
use crate::replication::replica::op::Minting;
use crate::replication::replica::op::{
    Apply, Cleanup, Extent, Forget, Merged, Mint, Minted, Op, PrepareVote, Proposal, Purge, RemoveHint,
};
use crate::replication::replica::replaced::{Replaced, Storing};
use crate::replication::replica::sent_twice::{self, Name};
use crate::replication::replica::stored::{Before, Stored, Unread};
use crate::replication::replica::system;
use crate::replication::stats::crowds;
use crate::storage::{Mutation, StorageKey};
use crate::wire::consensus::{Unprepared, Vote};
use crate::wire::rpc::ServeError;

/// Who names versions here, and when.
pub(crate) struct Minter<'a> {
    /// The cluster's hashes.
    pub(crate) hash: &'a ClusterHash,
    /// This node, which counts its versions under this name and the epoch.
    pub(crate) node: NodeId,
    /// The life of its storage.
    pub(crate) epoch: Epoch,
    /// Whether that holds all that this node has seen of it.
    pub(crate) is_whole: bool,
    /// Its clock, which stamps new versions.
    pub(crate) clock: &'a mut Clock,
    /// The wall clock now, in milliseconds since the Unix epoch.
    pub(crate) wall_ms: u64,
    /// What counts begin above since the node was started.
    pub(crate) since_start: u64,
    /// When the writes were asked for that it named last.
    pub(crate) asked: &'a mut Asked,
    /// The lower bound for the counters of new dots.
    pub(crate) floor: &'a mut DotFloor,
    /// What it remembers of requests that were replaced.
    pub(crate) replaced: &'a Replaced,
    /// Its promises.
    pub(crate) acceptor: &'a Acceptor,
}

/// What became of a version that was to be named.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Named {
    /// It was, or the write was found done; see [`Minted`].
    Done {
        /// The version's name.
        dot: Dot,
        /// See [`Minted::may_replace`].
        may_replace: bool,
    },
    /// No version was named: see [`Minting::Behind`].
    Behind,
}

/// What one operation came to.
pub(crate) enum Outcome {
    /// What became of each version.
    Minted(Vec<Result<Named, ServeError>>),
    /// What became of each record.
    Merged(Vec<Result<Merged, ServeError>>),
    Done,
    /// Whether a record, or some of its versions, was removed.
    Removed(bool),
    /// The number of records that were purged or stripped.
    Count(usize),
    Prepared(Result<PrepareVote, ServeError>),
    /// The vote on each proposal.
    Voted(Vec<Result<Vote, ServeError>>),
}

/// What a batch does to one record, for the hash trees.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Changed {
    /// The record's place.
    pub(crate) storage_key: StorageKey,
    /// What was there.
    pub(crate) before: Before,
    /// The digest of what will be there.
    pub(crate) after: Option<u64>,
    /// The lifetime of the new record, unless the batch removes the record.
    pub(crate) lifetime: Option<Lifetime>,
}

/// What a batch came to, before it is stored.
pub(crate) struct Plan {
    /// What to store, all or nothing.
    pub(crate) mutations: Vec<Mutation>,
    /// For each of these, the bytes of its record's header; 0 for what is no record.
    pub(crate) headers: Vec<usize>,
    /// Records of which the header was not enough. If there are any, all else is void: the batch is to be decided again
    /// with their values.
    pub(crate) lacks_values: Vec<StorageKey>,
    /// One outcome for each operation, in order.
    pub(crate) outcomes: Vec<Outcome>,
    /// The records among what is stored.
    pub(crate) changed: Vec<Changed>,
    /// What is to be remembered of requests once it is stored.
    pub(crate) names: Storing,
    /// A key that has many siblings by now, and how many.
    pub(crate) crowded: Option<(StorageKey, usize)>,
    /// The new ceiling, if the batch stores one.
    pub(crate) ceiling: Option<Ballot>,
    cells: BTreeMap<StorageKey, Cell>,
}

impl Plan {
    /// Returns the keys that the batch writes, without those that it drops. The flag is set if watchers must be notified
    /// in any case: the record replaces another one, or is a new proposal.
    pub(crate) fn written(&self) -> impl Iterator<Item = (&StorageKey, bool)> {
        let written = self.cells.iter().filter(|(_, cell)| cell.dirty && !cell.drop && !cell.is_only_stripped());
        written.map(|(storage_key, cell)| (storage_key, cell.before != Before::Nothing || cell.is_accepted))
    }

    /// What the coordinator gets for a version it minted.
    pub(crate) fn minted(&self, storage_key: &StorageKey, dot: Dot, may_replace: bool) -> Option<Minted> {
        let cell = self.cells.get(storage_key)?;
        Some(Minted { dot, may_replace, record: cell.record.clone()? })
    }
}

/// The state of one record or hint within the batch.
#[derive(Default)]
struct Cell {
    /// The record as it is stored, or as it will be; `None` where nothing is, and while it is to be encoded anew.
    record: Option<Bytes>,
    /// The decoded record.
    state: Option<Siblings>,
    /// Why the stored record must not be touched: a later version of the program wrote it.
    newer: Option<RecordError>,
    /// Whether it has to be written.
    dirty: bool,
    /// Whether it has to be deleted.
    drop: bool,
    /// Whether the batch accepts a proposal for the key.
    is_accepted: bool,
    /// What is stored, as it was read.
    before: Before,
}

impl Cell {
    /// Whether anything will be there after the batch, as far as it is decided.
    fn is_there(&self) -> bool {
        self.record.is_some() && !self.drop
    }

    /// Returns the digest of the valid record that the cell holds, if that record is already encoded.
    fn digest(&self) -> Option<u64> {
        self.state.as_ref().and(self.record.as_deref()).and_then(record::digest)
    }

    /// Checks whether the batch changes nothing but the presence of expired values, which no reader can notice.
    fn is_only_stripped(&self) -> bool {
        let is_same = self.digest().is_some_and(|digest| self.before == Before::Digest(digest));
        is_same && self.record.as_deref().is_some_and(record::is_stripped)
    }

    /// Returns the versions that the batch stores, or `None` if it leaves the record as it is.
    fn written_versions(&self) -> Option<&[Version]> {
        match &self.state {
            Some(state) => self.dirty.then(|| state.versions()),
            None => self.drop.then_some(&[]),
        }
    }

    fn ballot(&self) -> Ballot {
        self.state.as_ref().map_or(Ballot::NONE, Siblings::ballot)
    }

    /// Checks whether the stored record is corrupt and the batch has not replaced it yet.
    fn is_corrupt(&self) -> bool {
        self.before == Before::Unreadable && self.state.is_none()
    }

    fn new(stored: Stored) -> Self {
        let (state, newer) = match stored.state {
            Some(Ok(state)) => (Some(state), None),
            Some(Err(newer @ RecordError::UnknownFormat(_))) => (None, Some(newer)),
            // A damaged record counts as absent and is overwritten.
            Some(Err(RecordError::Corrupt | RecordError::Malformed)) | None => (None, None),
        };

        let before = match stored.bytes.as_deref().map(record::digest) {
            None => Before::Nothing,
            Some(Some(digest)) if state.is_some() || newer.is_some() => Before::Digest(digest),
            Some(_) => Before::Unreadable,
        };
        Self { record: stored.bytes, state, newer, before, ..Self::default() }
    }
}

/// Decides a batch. `stored` holds what is at each of `storage_keys`.
pub(crate) fn plan(ops: &[Op], storage_keys: Vec<StorageKey>, stored: Vec<Stored>, minter: &mut Minter<'_>) -> Plan {
    let unread = Unread::among(&storage_keys, &stored);
    let cells = storage_keys.into_iter().zip(stored).map(|(storage_key, stored)| (storage_key, Cell::new(stored)));
    let mut batch = Batch {
        cells: cells.collect(),
        minter,
        forgets: false,
        replaced: Vec::new(),
        sent_twice: Vec::new(),
        crowded: None,
        promised: Ballot::NONE,
    };
    let outcomes: Vec<_> = ops.iter().map(|op| batch.apply(op)).collect();

    let Batch { mut cells, minter, forgets, replaced, mut sent_twice, crowded, promised } = batch;
    let lacks_values = unread.needed(|storage_key| cells.get(storage_key)?.written_versions());
    for (storage_key, cell) in &mut cells {
        if let (None, Some(state)) = (&cell.record, &cell.state) {
            cell.record = Some(record::encode(minter.hash, &storage_key.key, state));
        }
        if cell.before == Before::Unreadable && cell.state.is_some() && minter.replaced.sent_twice.len() > 0 {
            sent_twice.push(sent_twice::damage(minter.hash, storage_key));
        }
    }
    renew_hints(ops, &mut cells, minter.wall_ms);

    let mut mutations = Vec::with_capacity(cells.len());
    // Also where it is stored already: a storage that was flushed under the node has lost it.
    if forgets {
        let value = system::encode_floor(minter.hash, minter.floor.get());
        mutations.push(Mutation::Put { slot: system::floor_key(minter.node), value });
    }

    let ceiling = minter.acceptor.ceiling_for(promised, minter.epoch);
    if let Some(ceiling) = ceiling {
        let value = system::encode(minter.hash, &ceiling);
        mutations.push(Mutation::Put { slot: system::ceiling_key(minter.node), value });
    }

    // A batch that only removes must stay one: a full disk takes no other.
    let keeps = ops.iter().flat_map(Op::kept).next().is_some();
    let names = if keeps { minter.replaced.storing(replaced, sent_twice) } else { Storing::default() };
    mutations.extend(minter.replaced.sent_twice.mutations(minter.hash, minter.node, &names.update));

    let mut headers = Vec::with_capacity(mutations.len() + cells.len());
    headers.resize(mutations.len(), 0);
    let mut changed = Vec::with_capacity(cells.len());
    for (storage_key, cell) in &cells {
        let after = match &cell.record {
            _ if cell.drop => None,
            Some(record) if cell.dirty => Some(record),
            _ => continue,
        };
        mutations.push(match after {
            Some(record) => Mutation::Put { slot: storage_key.clone(), value: record.clone() },
            None => Mutation::Delete { slot: storage_key.clone() },
        });
        headers.push(after.zip(cell.state.as_ref()).map_or(0, |(record, state)| record::header_bytes(record, state)));
        if storage_key.bucket != Bucket::SYSTEM {
            let lifetime = after.and_then(|record| record::lifetime(record));
            let after = after.and_then(|record| record::digest(record));
            changed.push(Changed { storage_key: storage_key.clone(), before: cell.before, after, lifetime });
        }
    }

    Plan { mutations, headers, lacks_values, outcomes, changed, names, crowded, ceiling, cells }
}

/// Makes and renews the hints and bucket hints of this batch, now that their records have their final form.
fn renew_hints(ops: &[Op], cells: &mut BTreeMap<StorageKey, Cell>, wall_ms: u64) {
    for (storage_key, hints) in ops.iter().flat_map(Op::kept) {
        let Some(cell) = cells.get_mut(storage_key).filter(|_| !hints.is_empty()) else { continue };
        let Some(digest) = cell.record.as_deref().and_then(record::digest) else { continue };

        // What was to go with a hint that is done in this batch, before or after this one was asked for, stays for this
        // one.
        cell.drop = false;
        for hint in hints {
            let cell = cells.entry(hint.clone()).or_default();
            let before = cell.record.as_deref().filter(|_| !cell.drop).and_then(HintRecord::decode);
            let made_ms = before.map_or(wall_ms, |before| before.made_ms);
            let is_bucket_hint = hint_record::record_key(&hint.key).is_some_and(|of| hint_record::is_all(&of));
            let times = || before.map_or(1, |before| before.digest.wrapping_add(1));
            let digest = if is_bucket_hint { times() } else { digest };

            cell.record = Some(HintRecord { digest, made_ms }.encode());
            (cell.dirty, cell.drop) = (true, false);
        }
    }
}

struct Batch<'a, 'b> {
    cells: BTreeMap<StorageKey, Cell>,
    minter: &'a mut Minter<'b>,
    /// Whether counts of this node's own dots go with a record.
    forgets: bool,
    /// The requests that are replaced.
    replaced: Vec<Name>,
    /// Those that were sent twice and that their records do not name any more.
    sent_twice: Vec<Name>,
    /// The last key with many siblings.
    crowded: Option<(StorageKey, usize)>,
    /// The highest ballot that the stored ceiling must cover after this batch.
    promised: Ballot,
}

/// What has gone from a record with a change.
struct Gone {
    replaced: Vec<RequestId>,
    /// Names of requests that were sent twice.
    sent_twice: Vec<RequestId>,
}

impl Gone {
    fn since(before: Option<&Siblings>, now: &Siblings) -> Self {
        let sent_twice = before.map_or_else(Vec::new, |before| now.retries_evicted_since(before));
        Self { replaced: now.replaced_since(before), sent_twice }
    }
}

impl Batch<'_, '_> {
    fn apply(&mut self, op: &Op) -> Outcome {
        match op {
            Op::Mint(mints, _) => Outcome::Minted(mints.iter().map(|mint| self.mint(mint)).collect()),
            Op::Apply(applies, _) => Outcome::Merged(applies.iter().map(|apply| self.merge(apply)).collect()),
            // The hints themselves are made once the records have their final form.
            Op::Hint(..) => Outcome::Done,
            Op::RemoveHint(done, _) => {
                self.remove_hint(done);
                Outcome::Done
            }
            Op::Cleanup(cleanup, _) => Outcome::Removed(self.clean_up(cleanup)),
            Op::Purge(purge, _) => Outcome::Count(self.purge(purge)),
            Op::Strip(keys, now_ms, _) => Outcome::Count(keys.iter().filter(|key| self.strip(key, *now_ms)).count()),
            Op::Forget(forget, _) => Outcome::Removed(self.forget(forget)),
            Op::Prepare(storage_key, ballot, _) => Outcome::Prepared(self.prepare(storage_key, *ballot)),
            Op::Accept(proposals, _) => {
                Outcome::Voted(proposals.iter().map(|proposal| self.accept(proposal)).collect())
            }
            Op::CoverBallot(ballot, _) => {
                self.promised = self.promised.max(*ballot);
                Outcome::Done
            }
        }
    }

    /// Returns the cell of a record that may be changed. A corrupt record counts as absent.
    fn cell(&mut self, storage_key: &StorageKey) -> Result<&mut Cell, ServeError> {
        let cell = self.cells.entry(storage_key.clone()).or_default();
        if let Some(newer) = &cell.newer {
            return Err(ServeError::Unavailable(newer.to_string()));
        }
        Ok(cell)
    }

    fn mint(&mut self, mint: &Mint) -> Result<Named, ServeError> {
        if mint.needs_whole && !self.minter.is_whole {
            let text = "this node's storage lost writes while the write waited; another owner can take it";
            return Err(ServeError::Unavailable(text.to_owned()));
        }

        let actor = self.own();
        let floor = self.minter.floor.get().max(self.minter.since_start);
        let stamp = self.minter.clock.tick(self.minter.wall_ms);
        let is_named = self.minter.replaced.vouches(self.minter.hash, &mint.storage_key, mint.request);
        let cell = self.cell(&mint.storage_key)?;
        let is_corrupt = cell.is_corrupt();
        let was_replaced = mint.was_replaced || is_named && cell.before != Before::Unreadable;
        let mut state = cell.state.clone().unwrap_or_default();

        if was_replaced && !state.has_applied(mint.request) {
            let latest = state.last().map(|latest| Named::Done { dot: latest.dot, may_replace: false });
            return latest.ok_or_else(|| {
                let text = "the write was done before, and what replaced it is not stored here any more";
                ServeError::Unavailable(text.to_owned())
            });
        }

        // Where others' clocks are ahead, so are the stamps that it is compared with.
        let ahead_ms = stamp.wall_ms().saturating_sub(self.minter.wall_ms);
        let until = Stamp::at(mint.extent.until_ms.saturating_add(ahead_ms));
        let is_late = mint.replaces_all && stamp > until;
        if !mint.has_asked && !state.has_applied(mint.request) && (is_late || self.is_behind(mint, &state)) {
            return Ok(Named::Behind);
        }

        let mut seen = Cow::Borrowed(&mint.seen);
        if Ballot::of(&seen) > state.ballot() {
            // Only consensus may raise a key's ballot; a client could send any number. The proposal that the writer has
            // read is still replaced wherever it is, because `after` lists its request.
            seen.to_mut().limit(Actor::REGISTER, state.ballot().0);
        }
        if is_late {
            let Extent { until_ms, came_late } = mint.extent;
            let waited_ahead = |version: &Version| {
                version.dot.actor == actor && !came_late && self.minter.asked.was_sent_by(version.request, until_ms)
            };
            seen.to_mut().merge(&state.context_of(|version| version.stamp <= until || waited_ahead(version)));
        } else if mint.replaces_all {
            seen.to_mut().merge(state.context());
        }

        let request = mint.request.plain();
        let new = NewVersion {
            request: mint.request,
            after: mint.after.clone(),
            stamp,
            expires_at: mint.expires_at,
            value: mint.value.clone(),
        };
        let (dot, is_new) = match state.put(&seen, new, actor, floor) {
            PutOutcome::Added(dot) => (dot, true),
            PutOutcome::Repeated(dot) => (dot, false),
        };

        if is_new {
            self.minter.asked.note(request, mint.extent.until_ms.min(self.minter.wall_ms));
        }
        if !state.holds(request) {
            // Only the record may know that it was replaced, and that will not say so for ever.
            self.replaced.push(self.name(&mint.storage_key, request));
        }

        let may_replace = !is_late && !was_replaced && state.last().is_some_and(|last| last.request == request);
        // The first coordinator of a repeated one may have ended before it replaced what it had missed.
        let is_changed = is_new || mint.replaces_all && may_replace && state.forget_before(request);
        if is_changed {
            check_limits(&state)?;
            if is_corrupt {
                self.minter.acceptor.mark_corrupt(&mint.storage_key);
            }
            let cell = self.cells.entry(mint.storage_key.clone()).or_default();
            let gone = Gone::since(cell.state.as_ref(), &state);
            let siblings = state.versions().len();
            *cell = Cell { state: Some(state), dirty: true, before: cell.before, ..Cell::default() };
            self.note_replaced(&mint.storage_key, gone);
            if siblings >= crowds::MANY {
                self.crowded = Some((mint.storage_key.clone(), siblings));
            }
        }

        Ok(Named::Done { dot, may_replace })
    }

    /// Whether the writer has seen what is not here, which it may know by name only. Its stamp is to be later than all
    /// of that.
    fn is_behind(&self, mint: &Mint, state: &Siblings) -> bool {
        let is_known = |name: &RequestId| {
            state.applies(name.plain()) || self.minter.replaced.vouches(self.minter.hash, &mint.storage_key, *name)
        };
        !state.context().includes(&mint.seen) || mint.after.last().is_some_and(|last| !is_known(last))
    }

    /// The name under which a request is remembered once it is replaced.
    fn name(&self, storage_key: &StorageKey, request: RequestId) -> Name {
        sent_twice::name(self.minter.hash, storage_key, request)
    }

    fn note_replaced(&mut self, storage_key: &StorageKey, gone: Gone) {
        let name = |request| sent_twice::name(self.minter.hash, storage_key, request);
        self.replaced.extend(gone.replaced.into_iter().map(name));
        self.sent_twice.extend(gone.sent_twice.into_iter().map(name));
    }

    /// Under which name this node counts its versions.
    fn own(&self) -> Actor {
        Actor { node: self.minter.node, epoch: self.minter.epoch }
    }

    /// Notes that a record goes with this count of own versions: none is named below again.
    fn raise_floor(&mut self, count: u64) {
        self.minter.floor.raise(count);
        self.forgets = true;
    }

    fn merge(&mut self, apply: &Apply) -> Result<Merged, ServeError> {
        let incoming = record::decode(self.minter.hash, &apply.storage_key.key, &apply.record)
            .map_err(|error| ServeError::Invalid(format!("the record sent by a peer is not valid: {error}")))?;
        let acceptor = self.minter.acceptor;
        let cell = self.cell(&apply.storage_key)?;
        let (accepted, is_corrupt, ballot) = (cell.ballot(), cell.is_corrupt(), incoming.ballot());

        let merged = self.merge_decoded(apply, incoming)?;
        if ballot > accepted {
            acceptor.merging(&apply.storage_key, ballot);
        }
        if is_corrupt {
            acceptor.mark_corrupt(&apply.storage_key);
        }
        Ok(merged)
    }

    /// Returns the cell of a key that this replica may vote on.
    fn voting_cell(&mut self, storage_key: &StorageKey) -> Result<&mut Cell, ServeError> {
        if !self.minter.is_whole {
            return Err(ServeError::Unavailable("this node does not vote until it has caught up".to_owned()));
        }
        self.cell(storage_key)
    }

    fn prepare(&mut self, storage_key: &StorageKey, ballot: Ballot) -> Result<PrepareVote, ServeError> {
        let (hash, acceptor) = (self.minter.hash, self.minter.acceptor);
        let cell = self.voting_cell(storage_key)?;
        if cell.is_corrupt() || acceptor.is_corrupt(storage_key) {
            return Err(ServeError::Unavailable("this node's record of the key is corrupt".to_owned()));
        }

        let confirmed = match acceptor.prepare(storage_key, cell.ballot(), ballot) {
            Ok(confirmed) => confirmed,
            Err(floor) => return Ok(PrepareVote::Rejected(floor)),
        };
        let encode = |state| cell.record.clone().unwrap_or_else(|| record::encode(hash, &storage_key.key, state));
        let record = cell.state.as_ref().map(encode);
        self.promised = self.promised.max(ballot);
        Ok(PrepareVote::Promised { record, confirmed })
    }

    fn accept(&mut self, proposal: &Proposal) -> Result<Vote, ServeError> {
        let Proposal { apply, state, base, unprepared } = proposal;
        let Minter { hash, acceptor, replaced, .. } = *self.minter;
        let key = &apply.storage_key;
        let cell = self.voting_cell(key)?;
        let (accepted, ballot) = (cell.ballot(), state.ballot());

        let vote = match unprepared {
            None => acceptor.accept(key, accepted, *base, ballot),
            Some(Unprepared { age_ms, .. }) => {
                // The proposer has not asked this replica. So reject if its reply would have changed the proposal: it
                // has versions that the proposer lacks, or cannot rule out that a request was applied before.
                let is_covered = cell.state.as_ref().is_none_or(|here| state.context().includes(here.context()));
                let requests = state.proposal().map_or(&[][..], Version::own_requests);
                let is_new = *age_ms <= millis(replaced.history())
                    && !requests.iter().any(|id| replaced.vouches(hash, key, *id));
                if is_covered && is_new && !cell.is_corrupt() {
                    acceptor.accept_unprepared(key, accepted, *base, ballot)
                } else {
                    Err(acceptor.floor(key, accepted))
                }
            }
        };
        match vote {
            // If the merge fails, the batch stores what was accepted before, and fulfils no further promise.
            Ok(()) => {
                let merged = self.merge_decoded(apply, state.clone());
                merged.inspect_err(|_| acceptor.merging(key, accepted))?;
                self.cell(key)?.is_accepted = true;
                // Not needed for this vote, but it lets this node propose later without writing first, even if its disk
                // is full by then.
                self.promised = self.promised.max(ballot);
                let displaced = unprepared.iter().flat_map(|unprepared| &unprepared.displaced);
                self.replaced.extend(displaced.map(|request| sent_twice::name(hash, key, *request)));
                Ok(Vote::Accepted)
            }
            Err(floor) => Ok(Vote::Rejected(floor)),
        }
    }

    fn merge_decoded(&mut self, apply: &Apply, incoming: Siblings) -> Result<Merged, ServeError> {
        let hash = self.minter.hash;
        let replaced = self.minter.replaced;
        if let Some(stamp) = incoming.latest_stamp() {
            self.minter.clock.observe(stamp, self.minter.wall_ms);
        }

        let cell = self.cell(&apply.storage_key)?;
        // Digests decide where they exist. A stripped record then equals its original, and two replicas that stripped
        // the same state under different digests still converge.
        let is_same = match cell.digest() {
            Some(digest) => record::digest(&apply.record) == Some(digest),
            None => cell.state.as_ref() == Some(&incoming),
        };
        if is_same && !cell.drop {
            return Ok(Merged::default());
        }

        // Mostly it has seen all that is here, and is what there will be.
        let (mut state, sent) = match &cell.state {
            Some(here) if !incoming.includes(here) => {
                let mut state = here.clone();
                state.merge(&incoming);
                (state, Some(incoming))
            }
            _ => (incoming, None),
        };
        let is_intact = cell.before != Before::Unreadable;
        // A delayed duplicate has a dot that is new here. A known dot returns only if the proposal that replaced it lost.
        let is_new = |version: &Version| cell.state.as_ref().is_none_or(|here| !here.context().covers(version.dot));
        let corrected = state.forget_replaced(|version| {
            is_intact && is_new(version) && replaced.vouches(hash, &apply.storage_key, version.request)
        });
        if !state.context().is_valid() || state.value_bytes() > limits::RECORD_MAX - limits::RECORD_OVERHEAD_MAX {
            return Err(ServeError::Limit("the merged record of this key is beyond the limits of a record".to_owned()));
        }

        // Its bytes can be stored as they are then.
        let is_as_sent = sent.as_ref().map_or(!corrected, |sent| state == *sent);
        // Encoding an unchanged record again would give a stripped one a digest that the other replicas do not have.
        let unchanged = || cell.record.clone().filter(|_| cell.state.as_ref() == Some(&state));
        let record = if is_as_sent { Some(apply.record.clone()) } else { unchanged() };
        let unseen = sent.filter(|_| !is_as_sent).and_then(|sent| state.unseen_by(&sent));

        let gone = Gone::since(cell.state.as_ref(), &state);
        *cell = Cell { record, state: Some(state), dirty: true, drop: false, newer: None, ..*cell };
        self.note_replaced(&apply.storage_key, gone);
        Ok(Merged { unseen, corrected })
    }

    fn remove_hint(&mut self, done: &RemoveHint) {
        if !self.is_hinted(done.target, &done.storage_key) {
            return;
        }

        let waits = |owner: &NodeId| *owner != done.target && self.is_hinted(*owner, &done.storage_key);
        let is_last = done.drop_with.as_ref().is_some_and(|owners| !owners.iter().any(waits));
        let digest = self.cells.get(&done.storage_key).and_then(|cell| record::digest(cell.record.as_ref()?));
        // It has changed for another owner, whose hint is gone already: without this one it would lie here for ever.
        if is_last && done.delivered.is_some() && digest != done.delivered {
            return;
        }

        if let Some(cell) =
            self.cells.get_mut(&hint_record::storage_key(done.target, &done.storage_key)).filter(|cell| cell.is_there())
        {
            let hint = cell.record.as_deref().and_then(HintRecord::decode);
            if cell.dirty || hint.is_some_and(|hint| hint.digest != done.hint_digest) {
                return;
            }
            (cell.drop, cell.dirty) = (true, false);
        }

        // A bucket hint of this target need not be looked at: it has the record, as it is here, and the hint stays for
        // others.
        let own = self.own();
        let Some(cell) = self.cells.get_mut(&done.storage_key).filter(|cell| is_last && !cell.dirty) else { return };

        let handed_over = done.delivered.is_some();
        let count = cell.state.as_ref().map_or(0, |state| state.context().count(own));
        if (handed_over || cell.before == Before::Unreadable) && count <= limits::REAP_COUNT_MAX {
            cell.drop = true;
            self.raise_floor(count);
        }
    }

    /// Whether it is kept in mind that this target lacks a record, or all that a bucket holds.
    fn is_hinted(&self, target: NodeId, storage_key: &StorageKey) -> bool {
        hint_record::either(target, storage_key).iter().any(|place| self.cells.get(place).is_some_and(Cell::is_there))
    }
}

impl Batch<'_, '_> {
    /// Removes a record that was handed over, unless it has changed or has a hint. Returns whether it was removed.
    fn clean_up(&mut self, cleanup: &Cleanup) -> bool {
        // Bucket hints need no check, because every owner has already received the record.
        let has_hint = |target: &NodeId| {
            self.cells.get(&hint_record::storage_key(*target, &cleanup.storage_key)).is_some_and(Cell::is_there)
        };
        !cleanup.hint_targets.iter().any(has_hint) && self.remove(&cleanup.storage_key, cleanup.digest).is_some()
    }

    /// Removes the dead records that have not changed, and returns their number.
    fn purge(&mut self, purge: &Purge) -> usize {
        let wall_ms = self.minter.wall_ms;
        let mut removed = 0;
        for (storage_key, digest) in &purge.records {
            // The caller has seen only an unverified header.
            let state = self.cells.get(storage_key).and_then(|cell| cell.state.as_ref());
            if !state.is_some_and(|state| state.is_dead(wall_ms)) {
                continue;
            }
            let Some(state) = self.remove(storage_key, *digest) else { continue };

            // Another owner may still hold the tombstone, which would win over a proposal with a lower ballot.
            self.minter.acceptor.fence(state.ballot());
            self.promised = self.promised.max(state.ballot());
            self.advance_frontier(purge.frontier.clone(), state.latest_stamp().unwrap_or_default());
            removed += 1;
        }
        removed
    }

    /// Removes a record that has the given digest and that this batch has not changed, and returns its state.
    fn remove(&mut self, storage_key: &StorageKey, digest: u64) -> Option<Siblings> {
        let own = self.own();
        let cell = self.cells.get_mut(storage_key)?;
        let count = cell.state.as_ref()?.context().count(own);
        // A client can put any count into a context, and the floor of all keys must not follow an absurd one.
        if cell.dirty || cell.drop || cell.before != Before::Digest(digest) || count > limits::REAP_COUNT_MAX {
            return None;
        }

        let state = cell.state.take();
        (cell.drop, cell.record) = (true, None);
        self.raise_floor(count);
        state
    }

    /// Strips the values from a record that has expired by `now_ms`. Returns whether it did.
    fn strip(&mut self, storage_key: &StorageKey, now_ms: u64) -> bool {
        let hash = self.minter.hash;
        let Some(cell) = self.cells.get_mut(storage_key).filter(|cell| !cell.drop) else { return false };
        let expired = cell.record.as_deref().filter(|_| cell.state.as_ref().is_some_and(|state| state.is_dead(now_ms)));
        let Some(stripped) = expired.and_then(|record| record::strip(hash, &storage_key.key, record)) else {
            return false;
        };
        let Ok(state) = record::decode_checked(&stripped) else { return false };

        (cell.record, cell.state, cell.dirty) = (Some(stripped), Some(state), true);
        true
    }

    /// Notes, in the batch that drops it, how late the latest is of what was dropped.
    fn advance_frontier(&mut self, storage_key: StorageKey, latest: Stamp) {
        let hash = self.minter.hash;
        let cell = self.cells.entry(storage_key).or_default();
        let before = system::decode_frontier(hash, cell.record.as_ref());
        if latest > before {
            (cell.record, cell.dirty) = (Some(system::encode_frontier(hash, latest)), true);
        }
    }

    /// Removes versions, and the record with its last. Returns whether any were there.
    fn forget(&mut self, forget: &Forget) -> bool {
        let own = self.own();
        let Some(cell) = self.cells.get_mut(&forget.storage_key) else { return false };
        let Some(mut state) = cell.state.clone().filter(|_| !cell.drop) else { return false };
        if !state.forget(&forget.dots) {
            return false;
        }

        if state.versions().is_empty() {
            (cell.drop, cell.dirty, cell.state, cell.record) = (true, false, None, None);
            self.raise_floor(state.context().count(own));
        } else {
            *cell = Cell { state: Some(state), dirty: true, before: cell.before, ..Cell::default() };
        }
        true
    }
}

/// Refuses a state, as it would be after a put, that is beyond the limits of a key.
fn check_limits(state: &Siblings) -> Result<(), ServeError> {
    let remedy = "read it and write with the context you got, or `set` it: both replace them";
    let (writes, bytes) = state.writes();
    if writes > limits::SIBLINGS_MAX {
        let most = limits::SIBLINGS_MAX;
        return Err(ServeError::Limit(format!("the key has {most} siblings, the most there may be: {remedy}")));
    }

    let most = limits::SIBLINGS_BYTES_MAX;
    if bytes > most {
        let text = format!("the key's siblings would hold {bytes} bytes, the limit is {most}: {remedy}");
        return Err(ServeError::Limit(text));
    }

    if !state.context().is_valid() {
        let text = "the key's causal context is beyond its limits: use a context that a read of this cluster returned";
        return Err(ServeError::Limit(text.to_owned()));
    }
    Ok(())
}
