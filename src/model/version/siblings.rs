//! The state of one key: its surviving versions under one causal context.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::common::limits;
use crate::model::version::context::{Causality, Context};
use crate::model::version::dot::{Actor, Dot, RequestId};
use crate::model::version::hlc::Stamp;
use crate::model::version::names;

/// One write that has not been superseded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Version {
    /// Its unique name.
    pub dot: Dot,
    /// When it was coordinated.
    pub stamp: Stamp,
    /// The client's name for the request.
    pub request: RequestId,
    /// Milliseconds since the Unix epoch from which on it counts as deleted.
    pub expires_at: Option<u64>,
    /// The value; `None` is a tombstone.
    pub value: Option<Bytes>,
    /// Requests whose versions this one superseded, the latest last and at most [`limits::SUPERSEDED_MAX`]: by these a
    /// late twin of one of them is recognised, whenever it comes (see [`names`]). Its own name is among them, as one
    /// that was sent twice, where the coordinator knew that.
    pub supersedes: Vec<RequestId>,
}

impl Version {
    /// Whether a reader sees a value here.
    pub fn is_live(&self, wall_ms: u64) -> bool {
        self.value.is_some() && self.expires_at.is_none_or(|at| wall_ms < at)
    }

    /// Checks whether the version was written through consensus. `version::register` describes its fields.
    pub fn is_proposal(&self) -> bool {
        self.dot.actor == Actor::REGISTER
    }

    /// Returns the requests that a proposal applies. An ordinary version has none.
    pub fn own_requests(&self) -> &[RequestId] {
        let count = if self.is_proposal() { usize::try_from(self.request.client).unwrap_or(usize::MAX) } else { 0 };
        &self.supersedes[self.supersedes.len().saturating_sub(count)..]
    }

    /// Returns the requests that were certainly applied before this version.
    fn earlier_requests(&self) -> &[RequestId] {
        &self.supersedes[..self.supersedes.len() - self.own_requests().len()]
    }

    /// Returns the request that wrote the value. It stays the same when the value is proposed again.
    pub fn origin(&self) -> RequestId {
        self.own_requests().last().copied().unwrap_or(self.request)
    }

    /// The later is the greater. Ties between stamps of two coordinators are broken by the dot, the same on every
    /// replica.
    fn age(&self) -> (Stamp, Dot) {
        (self.stamp, self.dot)
    }

    /// Checks whether this version lists a request as superseded. A proposal's own requests do not count: the proposal
    /// may still lose, and must not take an acknowledged duplicate with it.
    fn replaced(&self, request: RequestId) -> bool {
        self.request != request && names::include(self.earlier_requests(), request)
    }

    /// Its request, with the note that it was sent twice where that is known.
    fn name(&self) -> RequestId {
        let name = self.request.sent_twice();
        if self.supersedes.contains(&name) { name } else { self.origin() }
    }
}

/// A write before it has a dot.
#[derive(Debug, Clone)]
pub struct NewVersion {
    /// The client's name for the request, with a note if it was sent before.
    pub request: RequestId,
    /// The writes that this one's writer has made or read, the latest last. A version vector alone cannot name its own
    /// without naming what its actor issued before it, which the writer may not have seen; nor the twin of one that was
    /// coordinated twice, nor can a coordinator that has not heard of a write yet tell who made it.
    pub after: Vec<RequestId>,
    /// The coordinator's stamp; raised where needed, so that it exceeds those of the versions already here.
    pub stamp: Stamp,
    /// Milliseconds since the Unix epoch from which on it counts as deleted.
    pub expires_at: Option<u64>,
    /// The value; `None` deletes.
    pub value: Option<Bytes>,
}

/// What a put did.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Put {
    /// A version was added under this dot.
    Added(Dot),
    /// The same request had been applied before, under this dot; nothing changed.
    Repeated(Dot),
}

/// The versions of one key and what has been seen of it. Versions are sorted by dot and every dot is covered by the
/// context, so that equal states are equal bytes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Siblings {
    context: Context,
    versions: Vec<Version>,
}

impl Siblings {
    /// The state of a key that was never written.
    pub fn new() -> Self {
        Self::default()
    }

    /// The state of a key of which this much has been seen and nothing is left.
    pub fn seen(context: Context) -> Self {
        Self { context, versions: Vec::new() }
    }

    /// Whether every version was written, and deleted or expired, by this time.
    pub fn is_dead(&self, wall_ms: u64) -> bool {
        self.versions.iter().all(|version| version.stamp.wall_ms() <= wall_ms && !version.is_live(wall_ms))
    }

    /// Takes parts from outside. `None` unless the versions are sorted by dot without repetition and covered by
    /// the context.
    pub fn from_parts(context: Context, versions: Vec<Version>) -> Option<Self> {
        let valid = context.is_valid()
            && versions.is_sorted_by(|a, b| a.dot < b.dot)
            && versions.iter().all(|version| {
                version.dot.counter > 0
                    && context.covers(version.dot)
                    && version.supersedes.len() <= limits::SUPERSEDED_MAX
            });
        valid.then_some(Self { context, versions })
    }

    /// Like [`Self::from_parts`], for parts that are valid by construction.
    pub(super) fn assemble(context: Context, versions: Vec<Version>) -> Self {
        Self { context, versions }
    }

    /// All writes that were seen, including those since superseded.
    pub fn context(&self) -> &Context {
        &self.context
    }

    /// The surviving versions, tombstones and expired ones among them, sorted by dot.
    pub fn versions(&self) -> &[Version] {
        &self.versions
    }

    /// Whether the key was never written.
    pub fn is_empty(&self) -> bool {
        self.versions.is_empty() && self.context.is_empty()
    }

    /// What a reader sees: values that are neither deleted nor expired. A request that was coordinated twice,
    /// because its first reply was lost, counts once, and not at all once it was superseded under one of its dots.
    pub fn live(&self, wall_ms: u64) -> impl Iterator<Item = &Version> {
        self.current().filter(move |version| version.is_live(wall_ms))
    }

    /// The version with the latest stamp, what a reader of a last-write-wins namespace sees, if it is live.
    pub fn latest(&self, wall_ms: u64) -> Option<&Version> {
        let latest = self.current().max_by_key(|version| version.age());
        latest.filter(|version| version.is_live(wall_ms))
    }

    /// The versions that no other one supersedes by their request. Of twins it is the one that expires first: a value
    /// is to be gone when its writer said, not when a node took it up.
    fn current(&self) -> impl Iterator<Item = &Version> {
        let rank = |version: &Version| (version.expires_at.unwrap_or(u64::MAX), version.dot);
        let is_first = move |version: &Version| {
            !self.versions.iter().any(|twin| twin.origin() == version.origin() && rank(twin) < rank(version))
        };
        self.versions.iter().filter(move |version| !self.is_replaced(version) && is_first(version))
    }

    /// Checks whether another version lists this version's request as replaced.
    fn is_replaced(&self, version: &Version) -> bool {
        self.versions.iter().any(|other| other.dot != version.dot && other.replaced(version.origin()))
    }

    /// What a writer with this context has not seen, tombstones among it. A write that was coordinated twice has been
    /// seen with either of its versions; `after` are the writes that the writer has made or read.
    pub fn unseen<'a>(&'a self, seen: &'a Context, after: &[RequestId]) -> impl Iterator<Item = &'a Version> {
        let known: BTreeSet<RequestId> = self
            .versions
            .iter()
            .filter(|version| seen.covers(version.dot))
            .map(Version::origin)
            .chain(after.iter().map(|name| name.plain()))
            .collect();
        self.current().filter(move |version| !seen.covers(version.dot) && !known.contains(&version.origin()))
    }

    /// The writes that whoever reads this has seen: first what was superseded lately, then what is here, the latest
    /// last.
    pub fn writes_seen(&self) -> Vec<RequestId> {
        let mut versions: Vec<&Version> = self.versions.iter().collect();
        versions.sort_by_key(|version| version.age());
        writes_of(&versions)
    }

    /// Whether a version of this write is here.
    pub fn holds(&self, request: RequestId) -> bool {
        self.versions.iter().any(|version| version.request == request.plain())
    }

    /// Whether this write was done, though it may have been superseded since.
    pub fn has_done(&self, request: RequestId) -> bool {
        self.holds(request) || self.successor(request.plain()).is_some()
    }

    /// The version that superseded a request.
    fn successor(&self, request: RequestId) -> Option<&Version> {
        self.versions.iter().find(|version| version.replaced(request))
    }

    /// The latest stamp among the versions.
    pub fn latest_stamp(&self) -> Option<Stamp> {
        self.versions.iter().map(|version| version.stamp).max()
    }

    /// The version that was written last, whatever it is.
    pub fn last(&self) -> Option<&Version> {
        self.versions.iter().max_by_key(|version| version.age())
    }

    /// The versions that are no later than this, with their stamps.
    pub fn until(&self, latest: Stamp) -> Vec<(Dot, Stamp)> {
        let versions = self.versions.iter().map(|version| (version.dot, version.stamp));
        versions.filter(|(_, stamp)| *stamp <= latest).collect()
    }

    /// Bytes of all values together.
    pub fn value_bytes(&self) -> usize {
        self.versions.iter().filter_map(|version| version.value.as_ref()).map(Bytes::len).sum()
    }

    /// Number and bytes of the writes here. One that was coordinated twice counts once: its writer made but one, and is
    /// not to be refused another because a node was slow.
    pub fn writes(&self) -> (usize, usize) {
        let is_first =
            |(at, version): &(usize, &Version)| self.versions[..*at].iter().all(|twin| twin.request != version.request);
        let writes = self.versions.iter().enumerate().filter(is_first).map(|(_, version)| version);
        let bytes = |version: &Version| version.value.as_ref().map_or(0, Bytes::len);
        writes.fold((0, 0), |(count, total), version| (count + 1, total + bytes(version)))
    }

    /// Adds a write that has seen `seen`: it supersedes exactly the versions which that covers, and is concurrent
    /// with the others. Its dot counts from above `floor`: what the actor may have named in a record that was
    /// forgotten.
    pub fn put(&mut self, seen: &Context, new: NewVersion, actor: Actor, floor: u64) -> Put {
        let NewVersion { request: name, expires_at, value, .. } = new;
        let request = name.plain();
        let same = self.versions.iter().find(|version| version.request == request);
        if let Some(same) = same.or_else(|| self.successor(request)) {
            return Put::Repeated(same.dot);
        }

        let stamp = self.latest_stamp().map_or(new.stamp, |latest| new.stamp.max(latest.next()));
        let mut supersedes = self.supersede(seen, new.after);
        if name.is_sent_twice() {
            names::note(&mut supersedes, name);
        }

        self.context.merge(seen);
        let dot = Dot { actor, counter: self.context.count(actor).max(floor) + 1 };
        self.context.add(dot);
        let version = Version { dot, stamp, request, expires_at, value, supersedes };
        let at = self.versions.partition_point(|other| other.dot < dot);
        self.versions.insert(at, version);
        Put::Added(dot)
    }

    /// Removes the versions that were seen, with their twins from other coordinators and what those superseded. Returns
    /// the requests that are superseded, the latest last.
    fn supersede(&mut self, seen: &Context, after: Vec<RequestId>) -> Vec<RequestId> {
        let mut requests = after;
        loop {
            let (mut gone, kept): (Vec<Version>, Vec<Version>) = std::mem::take(&mut self.versions)
                .into_iter()
                .partition(|version| seen.covers(version.dot) || names::include(&requests, version.origin()));
            self.versions = kept;

            if gone.is_empty() {
                names::trim(&mut requests);
                return requests;
            }

            gone.sort_by_key(Version::age);
            let mut all = writes_of(&gone.iter().collect::<Vec<_>>());
            requests.into_iter().for_each(|request| names::add(&mut all, request));
            requests = all;
        }
    }

    /// Whether joining this state with the other comes to this one: it has seen everything there, and nothing here was
    /// superseded there.
    pub fn includes(&self, other: &Self) -> bool {
        let is_in = |versions: &[Version], dot| versions.binary_search_by_key(&dot, |version| version.dot).is_ok();
        let survives = |one: &Version| !other.context.covers(one.dot) || is_in(&other.versions, one.dot);
        self.context.includes(&other.context) && (other.is_outvoted_by(self) || self.versions.iter().all(survives))
    }

    /// Checks whether this record holds a proposal with a lower ballot than the other record.
    fn is_outvoted_by(&self, other: &Self) -> bool {
        self.proposal().is_some() && self.ballot() < other.ballot()
    }

    /// Joins with the state of another replica: commutative, associative and idempotent. A version survives when
    /// both have it, or when the side that lacks it has not seen it.
    ///
    /// The exception is a side whose proposal has the lower ballot. That proposal may never have been chosen, so it must
    /// not remove the versions that the higher ballot has kept.
    pub fn merge(&mut self, other: &Self) {
        let (mine, theirs) = (&self.versions, &other.versions);
        let has = |versions: &[Version], dot| versions.binary_search_by_key(&dot, |version| version.dot).is_ok();
        let (keeps_mine, keeps_theirs) = (other.is_outvoted_by(self), self.is_outvoted_by(other));
        let survives_mine =
            |version: &&Version| keeps_mine || has(theirs, version.dot) || !other.context.covers(version.dot);
        let survives_theirs =
            |version: &&Version| !has(mine, version.dot) && (keeps_theirs || !self.context.covers(version.dot));

        let mut versions: Vec<Version> = mine.iter().filter(survives_mine).cloned().collect();
        versions.extend(theirs.iter().filter(survives_theirs).cloned());
        versions.sort_by_key(|version| version.dot);
        self.versions = versions;
        self.context.merge(&other.context);
    }

    /// What a write that replaces all there is has missed: the versions here that were written before it, beside its
    /// own. `None` where there are none, and where the write was superseded itself: what came after it has seen it.
    ///
    /// Of two writes at the same time only the later replaces the earlier. Would each replace the other, none would be
    /// left. One that was done before, so that its twin is here, replaces only what was there by then.
    pub fn unseen_by(&self, write: &Self) -> Option<Context> {
        let has = |versions: &[Version], dot| versions.binary_search_by_key(&dot, |one| one.dot).is_ok();
        if !write.versions.iter().all(|version| has(&self.versions, version.dot)) {
            return None;
        }

        let written = self.first_done(write.last()?.request)?;
        let unseen =
            cover(self.versions.iter().filter(|one| !has(&write.versions, one.dot)), |one| one.age() < written);
        (!unseen.is_empty()).then_some(unseen)
    }

    /// The age of the earliest twin of a write.
    fn first_done(&self, request: RequestId) -> Option<(Stamp, Dot)> {
        self.versions.iter().filter(|version| version.request == request).map(Version::age).min()
    }

    /// What covers these of the versions, and none of the others.
    pub fn context_of(&self, these: impl Fn(&Version) -> bool) -> Context {
        cover(self.versions.iter(), these)
    }

    /// This state after its versions have superseded everything that `seen` covers, but for themselves.
    #[must_use]
    pub fn superseding(mut self, seen: &Context) -> Self {
        self.context.merge(seen);
        self
    }

    /// Removes the versions that are earlier than this write, as if it had superseded them. Returns whether there were
    /// any.
    pub fn forget_before(&mut self, request: RequestId) -> bool {
        let Some(written) = self.first_done(request.plain()) else { return false };
        let before = self.versions.len();
        self.versions.retain(|version| version.age() >= written);
        self.versions.len() < before
    }

    /// Removes the versions with these names, as if they had been superseded. Returns whether there were any.
    pub fn forget(&mut self, dots: &[Dot]) -> bool {
        let before = self.versions.len();
        self.versions.retain(|version| !dots.contains(&version.dot));
        self.versions.len() < before
    }

    /// The requests that were superseded on the way from `before` to this state, as far as it tells.
    pub fn replaced_since(&self, before: Option<&Self>) -> Vec<RequestId> {
        let old = before.map_or(&[][..], |before| &before.versions);
        let is_in = |versions: &[Version], dot| versions.binary_search_by_key(&dot, |version| version.dot).is_ok();
        // A write that replaces all there is may have replaced its own twin.
        let gone = old.iter().filter(|version| !is_in(&self.versions, version.dot) && !self.holds(version.request));
        // A proposal that is gone may have lost to a competitor. Only a later proposal can tell that it was applied.
        let gone = gone.filter(|version| !version.is_proposal());
        let mut replaced: Vec<RequestId> = gone.map(|version| version.request).collect();
        // If a `put` has replaced the proposal, no later proposal lists its requests.
        let is_replaced_by_put = |before: &&Self| self.proposal().is_none() && before.ballot() == self.ballot();
        replaced
            .extend(before.filter(is_replaced_by_put).and_then(Self::proposal).map_or(&[][..], Version::own_requests));

        for version in self.versions.iter().filter(|version| !is_in(old, version.dot)) {
            let earlier = version.earlier_requests().iter().map(|name| name.plain());
            for name in earlier.filter(|name| *name != version.request) {
                let was_known = old.iter().any(|old| names::include(old.earlier_requests(), name));
                if !was_known && !replaced.contains(&name) {
                    replaced.push(name);
                }
            }
        }
        replaced
    }

    /// The requests that were sent twice and of which `before` told, as one that was replaced, or that is now, and this
    /// state does not: there is no room for their names.
    pub fn names_dropped_since(&self, before: &Self) -> Vec<RequestId> {
        let told =
            before.versions.iter().flat_map(|version| version.supersedes.iter().copied().chain([version.name()]));
        let is_told = |name: RequestId| self.holds(name) || self.successor(name.plain()).is_some();
        told.filter(|name| name.is_sent_twice() && !is_told(*name)).collect()
    }

    /// Removes the versions whose requests were superseded under another of their dots: by what the others say, or as
    /// `replaced` knows. They stay seen, so that they go everywhere. Returns whether there were any.
    pub fn forget_replaced(&mut self, replaced: impl Fn(&Version) -> bool) -> bool {
        let is_replaced = |version: &&Version| self.is_replaced(version) || !version.is_proposal() && replaced(version);
        let gone: Vec<Dot> = self.versions.iter().filter(is_replaced).map(|version| version.dot).collect();
        !gone.is_empty() && self.forget(&gone)
    }

    /// How this state relates to `other`, by what each has seen.
    pub fn compare(&self, other: &Self) -> Causality {
        self.context.compare(&other.context)
    }
}

/// What covers these of some versions, and none of the others: to have seen one is to have seen all before it of the
/// same node.
fn cover<'a>(versions: impl Iterator<Item = &'a Version>, these: impl Fn(&Version) -> bool) -> Context {
    let (these, others): (Vec<&Version>, Vec<&Version>) = versions.partition(|version| these(version));
    let spares = |dot: Dot| !others.iter().any(|one| one.dot.actor == dot.actor && one.dot.counter < dot.counter);
    let mut context = Context::new();
    these.iter().filter(|version| spares(version.dot)).for_each(|version| context.add(version.dot));
    context
}

/// The writes of these versions, without repetition: first those that they superseded, which matter less when there is
/// no room for all, then their own.
fn writes_of(versions: &[&Version]) -> Vec<RequestId> {
    // A proposal is represented by its origin alone, so that a context identifies exactly the value that was read.
    let ordinary = versions.iter().filter(|version| !version.is_proposal());
    let before = ordinary.flat_map(|version| version.supersedes.iter().copied());
    let mut writes = Vec::with_capacity(limits::SUPERSEDED_MAX + 1);
    before.chain(versions.iter().map(|version| version.name())).for_each(|name| names::add(&mut writes, name));
    writes
}
