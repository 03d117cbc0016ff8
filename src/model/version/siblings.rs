//! The state of one key: its surviving versions under one causal context.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use bytes::Bytes;
use smallvec::SmallVec;

use crate::limits;
use crate::types::ConflictPolicy;
use crate::version::context::{Causality, Context};
use crate::version::dot::{Actor, Dot, RequestId};
use crate::version::hlc::Stamp;
use crate::version::request_ids;

/// One write that has not been superseded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Version {
    /// The unique identifier of the write.
    pub dot: Dot,
    /// The timestamp that the coordinator assigned.
    pub stamp: Stamp,
    /// The client's request ID.
    pub request: RequestId,
    /// The expiry time, in milliseconds since the Unix epoch.
    pub expires_at: Option<u64>,
    /// The value; `None` is a tombstone.
    pub value: Option<Bytes>,
    /// The IDs of the requests that this version superseded, oldest first and at most [`limits::SUPERSEDED_MAX`]. They
    /// are used to recognize delayed duplicates of those requests (see [`request_ids`]). The list also contains this
    /// version's own request ID, with the retry flag set, if the coordinator knew that the request was a retry. An
    /// overwrite that bypassed consensus starts the list with a mark (see the module `version::overwrite`).
    pub supersedes: Vec<RequestId>,
}

impl Version {
    /// Returns whether the version is neither a tombstone nor expired.
    pub fn is_live(&self, wall_ms: u64) -> bool {
        self.value.is_some() && self.expires_at.is_none_or(|at| wall_ms < at)
    }

    /// Returns whether the version had a value that has expired. A value that was stripped from its record has expired
    /// regardless of `wall_ms`.
    fn has_expired(&self, wall_ms: u64) -> bool {
        self.expires_at.is_some() && !self.is_live(wall_ms)
    }

    /// Checks whether the version was written through consensus. The module `version::register` describes the fields of
    /// such a version.
    pub fn is_proposal(&self) -> bool {
        self.dot.actor == Actor::REGISTER
    }

    /// Checks whether a single node has assigned the version's dot, so that a retry of its request may have produced a
    /// duplicate. That is not so for the versions that consensus has ordered.
    pub fn is_minted(&self) -> bool {
        !self.is_proposal() && !self.is_atomic()
    }

    /// Returns the IDs of the requests that this version applies, if it is a consensus proposal. For any other version,
    /// the result is empty.
    pub fn own_requests(&self) -> &[RequestId] {
        let count = if self.is_proposal() { usize::try_from(self.request.client).unwrap_or(usize::MAX) } else { 0 };
        &self.supersedes[self.supersedes.len().saturating_sub(count)..]
    }

    /// Returns the requests that were certainly applied before this version.
    fn earlier_requests(&self) -> &[RequestId] {
        let listed = self.listed_requests();
        &listed[..listed.len().saturating_sub(self.own_requests().len())]
    }

    /// Returns the ID of the request that wrote the value. Unlike the `request` field, it does not change when
    /// consensus proposes the value again under a higher ballot.
    pub fn origin(&self) -> RequestId {
        self.own_requests().last().copied().unwrap_or(self.request)
    }

    /// Returns a key that orders versions by time. The dot breaks ties in the same way on every replica.
    fn time_order(&self) -> (Stamp, Dot) {
        (self.stamp, self.dot)
    }

    /// Checks whether this version lists `request` as superseded. The requests that a consensus proposal itself applies
    /// do not count. The proposal may still lose to a competing proposal, so it must not remove another version of the
    /// same request, which may already have been acknowledged to the client.
    fn supersedes_request(&self, request: RequestId) -> bool {
        self.request != request && request_ids::contains(self.earlier_requests(), request)
    }

    /// Returns the version's request ID, with the retry flag if the request is known to have been retried.
    fn flagged_id(&self) -> RequestId {
        let flagged_id = self.request.sent_twice();
        if self.supersedes.contains(&flagged_id) { flagged_id } else { self.origin() }
    }
}

/// A write that has not been assigned a dot yet.
#[derive(Debug, Clone)]
pub struct NewVersion {
    /// The client's request ID, with the retry flag if this is a retry.
    pub request: RequestId,
    /// The IDs of the requests that the writer has sent itself or whose values it has read, oldest first.
    ///
    /// The writer's version vector is not enough, for three reasons. First, a version vector cannot cover the writer's
    /// own write without also covering all earlier writes of the same actor, which the writer may not have seen.
    /// Second, it does not cover the duplicates of a retried request, because they have different dots. Third, a
    /// coordinator that lacks a version cannot look up that version's request ID from its dot.
    pub after: Vec<RequestId>,
    /// The coordinator's timestamp. It is raised if necessary to exceed the timestamps of the existing versions.
    pub stamp: Stamp,
    /// The expiry time, in milliseconds since the Unix epoch.
    pub expires_at: Option<u64>,
    /// The value; `None` deletes.
    pub value: Option<Bytes>,
}

/// The outcome of [`Siblings::put`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PutOutcome {
    /// A version was added under this dot.
    Added(Dot),
    /// The same request had been applied before, under this dot; nothing changed.
    Repeated(Dot),
}

/// The versions of one key and its causal context. The versions are sorted by dot and the context covers every dot, so
/// equal states have equal encodings.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Siblings {
    context: Context,
    versions: Versions,
}

/// The versions of a key. Most keys have one version, which is stored inline.
pub(crate) type Versions = SmallVec<[Version; 1]>;

impl Siblings {
    /// Creates the state of a key that was never written.
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates a state with a context but no versions.
    pub fn from_context(context: Context) -> Self {
        Self { context, versions: Versions::new() }
    }

    /// Returns whether every version was written before `wall_ms`, and is deleted, overwritten or expired at that time.
    pub fn is_dead(&self, wall_ms: u64) -> bool {
        self.versions.iter().all(|version| version.stamp.wall_ms() <= wall_ms)
            && self.not_overwritten().all(|version| !version.is_live(wall_ms))
    }

    /// Creates a state from untrusted parts. Returns `None` unless the versions are strictly sorted by dot and covered
    /// by the context.
    pub fn from_parts(context: Context, versions: Vec<Version>) -> Option<Self> {
        Self::validated(context, versions.into())
    }

    /// Like [`Self::from_parts`], for versions that may be stored inline.
    pub(crate) fn validated(context: Context, versions: Versions) -> Option<Self> {
        let state = Self { context, versions };
        (state.context.is_valid() && state.is_canonical()).then_some(state)
    }

    /// Checks the invariant of every state: the versions are strictly sorted by dot, and the context covers them.
    fn is_canonical(&self) -> bool {
        self.versions.is_sorted_by(|a, b| a.dot < b.dot)
            && self.versions.iter().all(|version| {
                version.dot.counter > 0
                    && self.context.covers(version.dot)
                    && version.supersedes.len() <= limits::SUPERSEDED_MAX
            })
    }

    /// Like [`Self::from_parts`], for parts that are valid by construction.
    pub(super) fn assemble(context: Context, versions: impl Into<Versions>) -> Self {
        let state = Self { context, versions: versions.into() };
        debug_assert!(state.is_canonical(), "{state:?}");
        state
    }

    /// Returns the context, which covers all writes seen so far, including superseded ones.
    pub fn context(&self) -> &Context {
        &self.context
    }

    /// Returns the surviving versions, sorted by dot. They include tombstones and expired values.
    pub fn versions(&self) -> &[Version] {
        &self.versions
    }

    pub(super) fn version_mut(&mut self, dot: Dot) -> Option<&mut Version> {
        self.versions.iter_mut().find(|version| version.dot == dot)
    }

    /// Returns whether the key was never written.
    pub fn is_empty(&self) -> bool {
        self.versions.is_empty() && self.context.is_empty()
    }

    /// Returns the values that a reader sees: those that are neither deleted nor expired. A retried request may have
    /// produced several versions, called duplicates. Only one of them is returned, and none is returned if any of them
    /// has been superseded. Of concurrent overwrites, only the latest counts.
    pub fn live(&self, wall_ms: u64) -> impl Iterator<Item = &Version> {
        self.current().filter(move |version| version.is_live(wall_ms))
    }

    /// Returns the value that a reader of a last-write-wins namespace sees: the latest version, if it is live.
    pub fn latest(&self, wall_ms: u64) -> Option<&Version> {
        self.winner().filter(|version| version.is_live(wall_ms))
    }

    /// Returns the version that wins under last-write-wins, even if it is a tombstone or has expired.
    pub(super) fn winner(&self) -> Option<&Version> {
        self.current().max_by_key(|version| (self.visible_stamp(version), version.dot))
    }

    /// Returns the timestamp by which readers order a version among its siblings. It is the version's own timestamp,
    /// except that a read-modify-write is ordered just before the first overwrite that it has missed.
    pub fn visible_stamp(&self, version: &Version) -> Stamp {
        // A version that was restored from a backup is older than the writes that it was merged with.
        let missed = self
            .versions
            .iter()
            .filter(|other| version.has_missed(other) && !self.is_replaced(other) && !self.is_restored(other));
        missed.map(|other| Stamp(other.order_stamp().0.saturating_sub(1))).fold(version.order_stamp(), Stamp::min)
    }

    /// Returns whether the key looks absent only because a value has expired. A node with another clock may still see
    /// that value, until a tombstone replaces it.
    pub fn has_expired(&self, conflict: ConflictPolicy, wall_ms: u64) -> bool {
        let has_expired = |version: &Version| version.has_expired(wall_ms);
        // The first test is the cheapest, and fails for almost every read.
        self.versions.iter().any(has_expired)
            && match conflict {
                ConflictPolicy::LastWriteWins => self.winner().is_some_and(has_expired),
                ConflictPolicy::Siblings => self.live(wall_ms).next().is_none() && self.current().any(has_expired),
            }
    }

    /// Returns the versions that are neither superseded nor overwritten. If a retried request produced several, only the
    /// version that expires first is returned, so that a delayed duplicate does not extend the TTL.
    fn current(&self) -> impl Iterator<Item = &Version> {
        let rank = |version: &Version| (version.expires_at.unwrap_or(u64::MAX), version.dot);
        let is_first = move |version: &Version| {
            !self
                .versions
                .iter()
                .any(|duplicate| duplicate.origin() == version.origin() && rank(duplicate) < rank(version))
        };
        self.not_overwritten().filter(move |version| !self.is_replaced(version) && is_first(version))
    }

    /// Checks whether another version lists the request that wrote `version` as superseded.
    pub(super) fn is_replaced(&self, version: &Version) -> bool {
        self.versions.iter().any(|other| other.dot != version.dot && other.supersedes_request(version.origin()))
    }

    /// Returns the versions, including tombstones, that a writer has not seen. `seen` is the writer's causal context,
    /// and `after` lists the requests that the writer has sent or whose values it has read. If a retried request has
    /// several versions and the writer has seen one of them, all of them count as seen.
    pub fn unseen<'a>(&'a self, seen: &'a Context, after: &[RequestId]) -> impl Iterator<Item = &'a Version> {
        let known: BTreeSet<RequestId> = self
            .versions
            .iter()
            .filter(|version| seen.covers(version.dot))
            .map(Version::origin)
            .chain(after.iter().map(|id| id.without_retry_flag()))
            .collect();
        self.current().filter(move |version| !seen.covers(version.dot) && !known.contains(&version.origin()))
    }

    /// Returns the request IDs to put in a reader's context: first the IDs of recently superseded requests, then the
    /// IDs of the surviving versions. Both groups are ordered oldest first.
    pub fn requests_seen(&self) -> Vec<RequestId> {
        let mut versions: SmallVec<[&Version; 1]> = self.versions.iter().collect();
        versions.sort_by_key(|version| version.time_order());
        request_ids_of(&versions)
    }

    /// Returns whether the state has a version of this request.
    pub fn holds(&self, request: RequestId) -> bool {
        self.versions.iter().any(|version| version.request == request.without_retry_flag())
    }

    /// Returns whether this request was applied, even if it has since been superseded.
    pub fn has_applied(&self, request: RequestId) -> bool {
        self.holds(request) || self.successor(request.without_retry_flag()).is_some()
    }

    /// Returns the version that superseded a request.
    fn successor(&self, request: RequestId) -> Option<&Version> {
        self.versions.iter().find(|version| version.supersedes_request(request))
    }

    /// Returns the latest timestamp of any version.
    pub fn latest_stamp(&self) -> Option<Stamp> {
        self.versions.iter().map(|version| version.stamp).max()
    }

    /// Returns the latest version, even if it is a tombstone or has expired.
    pub fn last(&self) -> Option<&Version> {
        self.versions.iter().max_by_key(|version| version.time_order())
    }

    /// Returns the dot and timestamp of each version whose timestamp is at most `latest`.
    pub fn until(&self, latest: Stamp) -> Vec<(Dot, Stamp)> {
        let versions = self.versions.iter().map(|version| (version.dot, version.stamp));
        versions.filter(|(_, stamp)| *stamp <= latest).collect()
    }

    /// Returns the total size of the values.
    pub fn value_bytes(&self) -> usize {
        self.versions.iter().filter_map(|version| version.value.as_ref()).map(Bytes::len).sum()
    }

    /// Returns the number of distinct writes and the total size of their values. All versions of one retried request
    /// count as a single write, so that retries caused by a slow node do not make a writer hit the sibling limits.
    pub fn writes(&self) -> (usize, usize) {
        let is_first = |(index, version): &(usize, &Version)| {
            self.versions[..*index].iter().all(|duplicate| duplicate.request != version.request)
        };
        let writes = self.versions.iter().enumerate().filter(is_first).map(|(_, version)| version);
        let bytes = |version: &Version| version.value.as_ref().map_or(0, Bytes::len);
        writes.fold((0, 0), |(count, total), version| (count + 1, total + bytes(version)))
    }

    /// Returns the request IDs of the tombstones that the next write should supersede even if its writer has not seen
    /// them, oldest first. No reader can tell the difference, because the write is newer than these tombstones.
    ///
    /// The latest [`limits::TOMBSTONE_SIBLINGS_MAX`] tombstones are left out. They may be of requests that are still
    /// being retried, and the duplicates of two deletes must not supersede each other.
    pub fn surplus_tombstones(&self) -> Vec<RequestId> {
        if self.versions.len() <= limits::TOMBSTONE_SIBLINGS_MAX {
            return Vec::new();
        }
        let is_tombstone = |version: &&Version| version.value.is_none() && !version.is_proposal();
        let mut tombstones: Vec<&Version> = self.versions.iter().filter(is_tombstone).collect();
        tombstones.sort_by_key(|version| version.time_order());
        tombstones.truncate(tombstones.len().saturating_sub(limits::TOMBSTONE_SIBLINGS_MAX));
        tombstones.into_iter().map(Version::flagged_id).collect()
    }

    /// Adds a write. The write supersedes exactly the versions that the writer's context `seen` covers, and becomes a
    /// sibling of all other versions. `floor` is the highest counter that `actor` may have used in any record that has
    /// since been removed from storage. The new dot gets a counter above `floor`, so that no dot is issued twice.
    pub fn put(&mut self, seen: &Context, new: NewVersion, actor: Actor, floor: u64) -> PutOutcome {
        let NewVersion { request: id, expires_at, value, .. } = new;
        let request = id.without_retry_flag();
        let same = self.versions.iter().find(|version| version.request == request);
        if let Some(same) = same.or_else(|| self.successor(request)) {
            return PutOutcome::Repeated(same.dot);
        }

        let stamp = self.latest_stamp().map_or(new.stamp, |latest| new.stamp.max(latest.next()));
        let mut supersedes = self.supersede(seen, new.after);
        if id.is_sent_twice() {
            request_ids::push(&mut supersedes, id);
        }

        self.context.merge(seen);
        let dot = Dot { actor, counter: self.context.count(actor).max(floor) + 1 };
        self.context.add(dot);
        let version = Version { dot, stamp, request, expires_at, value, supersedes };
        let index = self.versions.partition_point(|other| other.dot < dot);
        self.versions.insert(index, version);
        debug_assert!(self.is_canonical(), "a new dot is unique");
        PutOutcome::Added(dot)
    }

    /// Removes the versions that a new write supersedes. These are the versions that `seen` covers and the versions
    /// whose requests are listed in `after`. When a version is removed, all other versions of the same request are
    /// removed too, and so are the versions of the requests that it lists as superseded. Returns the IDs of all
    /// superseded requests, oldest first.
    fn supersede(&mut self, seen: &Context, after: Vec<RequestId>) -> Vec<RequestId> {
        let mut requests = after;
        loop {
            let (mut removed, kept): (Versions, Versions) = std::mem::take(&mut self.versions)
                .into_iter()
                .partition(|version| seen.covers(version.dot) || request_ids::contains(&requests, version.origin()));
            self.versions = kept;

            if removed.is_empty() {
                request_ids::trim(&mut requests);
                return requests;
            }

            removed.sort_by_key(Version::time_order);
            let mut merged = request_ids_of(&removed.iter().collect::<Vec<_>>());
            requests.into_iter().for_each(|request| request_ids::add(&mut merged, request));
            requests = merged;
        }
    }

    /// Returns whether merging `other` into this state would change nothing.
    pub fn includes(&self, other: &Self) -> bool {
        if self.change_number() != other.change_number() {
            return self.change_number() > other.change_number();
        }
        let is_in = |versions: &[Version], dot| versions.binary_search_by_key(&dot, |version| version.dot).is_ok();
        let survives =
            |candidate: &Version| !other.context.covers(candidate.dot) || is_in(&other.versions, candidate.dot);
        self.context.includes(&other.context)
            && (other.has_lower_ballot_than(self) || self.versions.iter().all(survives))
    }

    /// Checks whether this record holds a consensus proposal whose ballot is lower than the ballot of `other`.
    fn has_lower_ballot_than(&self, other: &Self) -> bool {
        self.proposal().is_some() && self.ballot() < other.ballot()
    }

    /// Merges the state of another replica. The operation is commutative, associative and idempotent. A version
    /// survives if both sides have it. A version that only one side has survives unless the other side's context covers
    /// it, which means that the other side has superseded it.
    ///
    /// There are two exceptions. A side that holds a consensus proposal with a lower ballot than the other side's
    /// ballot cannot supersede any versions, because consensus may never have chosen that proposal. In an atomic
    /// namespace, the side with the later change replaces the other side entirely.
    pub fn merge(&mut self, other: &Self) {
        match self.change_number().cmp(&other.change_number()) {
            Ordering::Less => return self.clone_from(other),
            Ordering::Greater => return,
            Ordering::Equal => {}
        }

        let (mine, theirs) = (&self.versions, &other.versions);
        let has = |versions: &[Version], dot| versions.binary_search_by_key(&dot, |version| version.dot).is_ok();
        let (keeps_mine, keeps_theirs) = (other.has_lower_ballot_than(self), self.has_lower_ballot_than(other));
        let survives_mine =
            |version: &&Version| keeps_mine || has(theirs, version.dot) || !other.context.covers(version.dot);
        let survives_theirs =
            |version: &&Version| !has(mine, version.dot) && (keeps_theirs || !self.context.covers(version.dot));

        let mut versions: Versions = mine.iter().filter(survives_mine).cloned().collect();
        versions.extend(theirs.iter().filter(survives_theirs).cloned());
        versions.sort_by_key(|version| version.dot);
        self.versions = versions;
        self.context.merge(&other.context);
        debug_assert!(self.is_canonical(), "a merge keeps each dot once");
        debug_assert!(self.context.includes(&other.context), "a merge forgets no write");
    }

    /// Finds the versions that an overwrite missed. An overwrite is a write that is meant to replace all earlier
    /// versions of the key. `write` is the state that the overwrite produced. The returned context covers the versions
    /// in `self` that are older than the overwrite and absent from `write`. Returns `None` if there are no such
    /// versions, or if the overwrite has itself been superseded.
    ///
    /// When two overwrites are concurrent, only the later overwrite replaces the earlier one. If each replaced the
    /// other, no value would remain. If a retry produced duplicates of the overwrite, the time of the earliest
    /// duplicate decides which versions are older.
    pub fn unseen_by(&self, write: &Self) -> Option<Context> {
        let has = |versions: &[Version], dot| versions.binary_search_by_key(&dot, |candidate| candidate.dot).is_ok();
        if !write.versions.iter().all(|version| has(&self.versions, version.dot)) {
            return None;
        }

        let written = self.first_applied(write.last()?.request)?;
        let unseen =
            cover(self.versions.iter().filter(|candidate| !has(&write.versions, candidate.dot)), |candidate| {
                candidate.time_order() < written
            });
        (!unseen.is_empty()).then_some(unseen)
    }

    /// Returns the timestamp and dot of the earliest version that `request` produced. A retried request may have
    /// produced several.
    fn first_applied(&self, request: RequestId) -> Option<(Stamp, Dot)> {
        self.versions.iter().filter(|version| version.request == request).map(Version::time_order).min()
    }

    /// Returns a context that covers only versions for which `select` returns true.
    pub fn context_of(&self, select: impl Fn(&Version) -> bool) -> Context {
        cover(self.versions.iter(), select)
    }

    /// Extends this state's context to cover `seen`. When the result is merged with another state, it supersedes every
    /// version that `seen` covers and that this state does not hold.
    #[must_use]
    pub fn superseding(mut self, seen: &Context) -> Self {
        self.context.merge(seen);
        self
    }

    /// Removes the versions that are older than the earliest version of `request`, as if that request had superseded
    /// them. Returns whether any version was removed.
    pub fn forget_before(&mut self, request: RequestId) -> bool {
        let Some(written) = self.first_applied(request.without_retry_flag()) else { return false };
        let before = self.versions.len();
        self.versions.retain(|version| version.time_order() >= written);
        self.versions.len() < before
    }

    /// Removes the versions with these dots, as if they had been superseded. Returns whether any were removed.
    pub fn forget(&mut self, dots: &[Dot]) -> bool {
        let before = self.versions.len();
        self.versions.retain(|version| !dots.contains(&version.dot));
        self.versions.len() < before
    }

    /// Compares this state with the earlier state `before`. Returns the IDs of the requests that are known to have been
    /// superseded in the meantime.
    pub fn replaced_since(&self, before: Option<&Self>) -> Vec<RequestId> {
        let old = before.map_or(&[][..], |before| &before.versions);
        let is_in = |versions: &[Version], dot| versions.binary_search_by_key(&dot, |version| version.dot).is_ok();
        // The request of a removed version has not been superseded if this state still holds another version of the
        // same request. That happens when a retried overwrite replaces the version from its own earlier attempt.
        let removed = old.iter().filter(|version| !is_in(&self.versions, version.dot) && !self.holds(version.request));
        // If a consensus proposal has disappeared, it was not necessarily applied and then superseded: it may have lost
        // to a competing proposal. Its requests count as applied only when a later proposal lists them.
        let removed = removed.filter(|version| version.is_minted());
        let mut replaced: Vec<RequestId> = removed.map(|version| version.request).collect();
        // If an ordinary `put` has replaced the proposal, no later proposal will list the proposal's requests, so add
        // them here.
        let is_replaced_by_put = |before: &&Self| self.proposal().is_none() && before.ballot() == self.ballot();
        replaced
            .extend(before.filter(is_replaced_by_put).and_then(Self::proposal).map_or(&[][..], Version::own_requests));

        for version in self.versions.iter().filter(|version| !is_in(old, version.dot)) {
            let earlier = version.earlier_requests().iter().map(|id| id.without_retry_flag());
            for id in earlier.filter(|id| *id != version.request) {
                let was_known = old.iter().any(|old| request_ids::contains(old.earlier_requests(), id));
                if !was_known && !replaced.contains(&id) {
                    replaced.push(id);
                }
            }
        }
        replaced
    }

    /// Returns the IDs of retried requests that are listed in the earlier state `before`, but no longer in this state.
    /// They were evicted because each version's list of request IDs has a limited size.
    pub fn retries_evicted_since(&self, before: &Self) -> Vec<RequestId> {
        let listed =
            before.versions.iter().flat_map(|version| version.supersedes.iter().copied().chain([version.flagged_id()]));
        let is_listed = |id: RequestId| self.holds(id) || self.successor(id.without_retry_flag()).is_some();
        listed.filter(|id| id.is_sent_twice() && !is_listed(*id)).collect()
    }

    /// Removes the delayed duplicates of superseded requests. A version is removed if another version lists its request
    /// as superseded, or if it is neither a proposal nor restored and `replaced` returns true for it. The context still
    /// covers the removed versions, so the removal spreads to all replicas. Returns whether any version was removed.
    pub fn forget_replaced(&mut self, replaced: impl Fn(&Version) -> bool) -> bool {
        let is_replaced = |version: &&Version| {
            self.is_replaced(version) || version.is_minted() && !self.is_restored(version) && replaced(version)
        };
        let removed: Vec<Dot> = self.versions.iter().filter(is_replaced).map(|version| version.dot).collect();
        !removed.is_empty() && self.forget(&removed)
    }

    /// Returns the causal order of the two states' contexts.
    pub fn compare(&self, other: &Self) -> Causality {
        self.context.compare(&other.context)
    }
}

/// Returns a context that covers selected versions and no unselected ones. A context that covers a dot also covers all
/// earlier dots of the same actor. A selected version is therefore left out if an unselected version of the same actor
/// has a lower counter.
fn cover<'a>(versions: impl Iterator<Item = &'a Version>, selected: impl Fn(&Version) -> bool) -> Context {
    let (selected, others): (Vec<&Version>, Vec<&Version>) = versions.partition(|version| selected(version));
    let excludes_others = |dot: Dot| {
        !others.iter().any(|candidate| candidate.dot.actor == dot.actor && candidate.dot.counter < dot.counter)
    };
    let mut context = Context::new();
    selected.iter().filter(|version| excludes_others(version.dot)).for_each(|version| context.add(version.dot));
    context
}

/// Returns the distinct request IDs that these versions list as superseded, followed by the IDs of the requests that
/// wrote these versions. Trimming the list therefore evicts the superseded IDs first.
fn request_ids_of(versions: &[&Version]) -> Vec<RequestId> {
    // For a consensus proposal, list only the request that wrote its value, so that a reader's context identifies
    // exactly the value that was read.
    let ordinary = versions.iter().filter(|version| !version.is_proposal());
    let before = ordinary.flat_map(|version| version.listed_requests().iter().copied());
    let mut writes = Vec::with_capacity(limits::SUPERSEDED_MAX + 1);
    before.chain(versions.iter().map(|version| version.flagged_id())).for_each(|id| request_ids::add(&mut writes, id));
    writes
}
