//! The consensus register inside a record (see `docs/design/requests.md`).
//!
//! A *proposal* is an ordinary [`Version`] whose dot has the reserved actor [`Actor::REGISTER`] and the ballot as its
//! counter. A context that covers one ballot covers all lower ones, so [`Siblings::merge`] keeps the proposal with the
//! highest ballot. Repair, hints and transfers therefore need no knowledge of consensus.
//!
//! A proposal uses two more fields in a special way:
//!
//! - `supersedes` lists request IDs, oldest first. It starts with recent requests that were applied before the
//!   proposal, and ends with the proposal's *own* requests, which are the requests that the proposal applies.
//! - `request` is not a real request ID. Its `client` is the number of own requests. Its `sequence` is the ballot if
//!   the proposal contains an overwrite. If not, it is the time of the key's last overwrite, marked with
//!   [`READ_MODIFY_WRITE`], or the time of the key's creation, marked with [`CREATED`] as well.
//!
//! A proposal with a lower ballot removes no ordinary versions in a merge, because it may never have been chosen.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::limits;
use crate::types::{Epoch, NodeId};
use crate::version::context::Context;
use crate::version::dot::{Actor, Dot, RequestId};
use crate::version::hlc::Stamp;
use crate::version::siblings::{Siblings, Version};

/// The bit that marks the `request.sequence` of a proposal as a timestamp. Neither ballots nor timestamps reach it.
const READ_MODIFY_WRITE: u64 = 1 << 62;
/// Marks a read-modify-write whose key had no record when an earlier read-modify-write created it.
const CREATED: u64 = 1 << 61;
const STAMP_MASK: u64 = CREATED - 1;

/// A Paxos ballot. Zero means "no proposal".
///
/// Unlike in classic Paxos, ballots carry no node ID, so two proposers may pick the same ballot. This is safe because
/// an owner promises each ballot of a key at most once, so at most one of those proposers gets a majority.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Ballot(pub u64);

impl Ballot {
    /// The ballot of a key that has no proposal.
    pub const NONE: Self = Self(0);

    /// Returns the ballot that is `steps` higher.
    #[must_use]
    pub fn plus(self, steps: u64) -> Self {
        Self(self.0.saturating_add(steps))
    }

    /// Returns the dot of the proposal with this ballot.
    pub fn dot(self) -> Dot {
        Dot { actor: Actor::REGISTER, counter: self.0 }
    }

    /// Returns the highest ballot that a context covers.
    pub fn of(context: &Context) -> Self {
        Self(context.count(Actor::REGISTER))
    }
}

impl fmt::Display for Ballot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The content of a proposal that changes a key.
#[derive(Debug, Clone)]
pub struct NewValue {
    /// The value; `None` deletes the key.
    pub value: Option<Bytes>,
    /// The expiry, in milliseconds since the Unix epoch.
    pub expires_at: Option<u64>,
    /// The IDs of the requests that the proposal applies, at most [`limits::PROPOSAL_REQUESTS_MAX`]. The last ID is
    /// treated as the request that wrote the value.
    pub requests: Vec<RequestId>,
    /// A causal context that covers the versions read by the clients before they sent `requests`. The proposal replaces
    /// those versions, and also all versions of the record that the proposal is based on.
    pub seen: Context,
    /// Whether any of the requests replaces the value regardless of what it was.
    pub is_overwrite: bool,
}

impl Version {
    /// Checks whether this version is a read-modify-write that must be ordered before its sibling `other`.
    ///
    /// An overwrite at `one` or `local-quorum` bypasses consensus, so a read-modify-write can miss it.
    /// If the two were ordered by their own timestamps, a later `EXPIRE` would bring back the value that the overwrite
    /// replaced. As in Gryff (Burke, Cheng and Lloyd, NSDI 2020), a read-modify-write is therefore ordered directly
    /// after the value that it read. Its `stamp` is still the time of the write, on which watches and garbage
    /// collection rely.
    pub(super) fn has_missed(&self, other: &Self) -> bool {
        if !self.is_read_modify_write() || other.is_proposal() {
            return false;
        }
        // A version that was already dead when the key was created agrees with what the creator has read. It may be a
        // record that only some owners have garbage collected so far.
        let since = Stamp(self.request.sequence & STAMP_MASK);
        other.order_stamp() >= since || self.request.sequence & CREATED != 0 && other.is_live(since.wall_ms())
    }

    fn is_read_modify_write(&self) -> bool {
        self.is_proposal() && self.request.sequence & READ_MODIFY_WRITE != 0
    }
}

impl Siblings {
    /// Returns the highest ballot that this record has seen.
    pub fn ballot(&self) -> Ballot {
        Ballot::of(self.context())
    }

    /// Returns the version that was written through consensus. Returns `None` if the key has never had a proposal, or
    /// if an ordinary `put` has replaced the proposal.
    pub fn proposal(&self) -> Option<&Version> {
        self.versions().first().filter(|version| version.is_proposal())
    }

    /// Checks whether `request` counts as applied, assuming that consensus chooses this record. That is the case if the
    /// request was applied earlier, or if the record's proposal applies it.
    pub fn applies(&self, request: RequestId) -> bool {
        self.has_applied(request) || self.proposal().is_some_and(|proposal| proposal.own_requests().contains(&request))
    }

    /// Returns a new record with a single version: a proposal of `new` that replaces all versions of this record.
    /// `ballot` must exceed [`Self::ballot`].
    #[must_use]
    pub fn propose(&self, ballot: Ballot, new: NewValue, wall_ms: u64) -> Self {
        let NewValue { value, expires_at, requests, mut seen, is_overwrite } = new;
        debug_assert!(ballot > self.ballot(), "a proposal has a higher ballot than its base");
        debug_assert!((1..=limits::PROPOSAL_REQUESTS_MAX).contains(&requests.len()), "the next proposal can list them");
        seen.limit(Actor::REGISTER, 0);
        seen.merge(self.context());
        seen.add(ballot.dot());

        // Build the new proposal's list of request IDs. The list is trimmed from the front, so put the previous
        // proposal's own requests after all older requests. This guarantees that each request is listed by at least one
        // later proposal, which is how the owners learn that the request was applied.
        let mut supersedes = Vec::with_capacity(limits::SUPERSEDED_MAX + requests.len());
        for version in self.versions().iter().rev() {
            supersedes.extend_from_slice(version.listed_requests());
            supersedes.extend((!version.is_proposal()).then_some(version.request));
        }
        supersedes.extend_from_slice(&requests);
        supersedes.drain(..supersedes.len().saturating_sub(limits::SUPERSEDED_MAX));

        let stamp = Stamp::at(wall_ms).max(self.latest_stamp().map_or(Stamp::default(), Stamp::next));
        let sequence = if is_overwrite {
            ballot.0
        } else {
            match self.winner() {
                Some(read) if read.is_read_modify_write() => read.request.sequence,
                Some(read) => READ_MODIFY_WRITE | read.order_stamp().0.min(STAMP_MASK),
                None => READ_MODIFY_WRITE | CREATED | stamp.0.min(STAMP_MASK),
            }
        };
        let request = RequestId { client: requests.len() as u64, sequence };
        Self::assemble(seen, [Version { dot: ballot.dot(), stamp, request, expires_at, value, supersedes }])
    }

    /// Returns this record under a higher ballot, with the same values.
    #[must_use]
    pub fn propose_again(&self, ballot: Ballot) -> Self {
        debug_assert!(ballot >= self.ballot(), "a record's ballot never decreases");
        let mut context = self.context().clone();
        context.add(ballot.dot());
        let mut versions = self.versions().to_vec();
        if let Some(proposal) = versions.first_mut().filter(|version| version.is_proposal()) {
            proposal.dot = ballot.dot();
            if !proposal.is_read_modify_write() {
                proposal.request.sequence = ballot.0;
            }
        }
        Self::assemble(context, versions)
    }

    /// Returns the IDs of recently applied requests that did not fit into the next proposal. These IDs are listed in
    /// this record's proposal, but not in the proposal of `successor`, whose list has a limited size. This can only
    /// happen when each of the two proposals applies a batch of several requests.
    pub fn displaced_by(&self, successor: &Self) -> Vec<RequestId> {
        let Some((proposal, next)) = self.proposal().zip(successor.proposal()) else { return Vec::new() };
        let recent = proposal.own_requests().len() + limits::PROPOSAL_REQUESTS_MAX;
        let recent = proposal.supersedes.iter().rev().take(recent);
        recent
            .filter(|request| !next.supersedes.contains(request))
            .map(|request| request.without_retry_flag())
            .collect()
    }

    /// Checks whether the record lists every request that was ever applied to the key.
    pub fn lists_all_requests(&self) -> bool {
        // A `put` that replaces a proposal does not inherit the proposal's list of request IDs.
        let is_continuous = self.proposal().is_some() || self.ballot() == Ballot::NONE;
        is_continuous && self.versions().iter().all(|version| version.supersedes.len() < limits::SUPERSEDED_MAX)
    }

    /// Turns a proposal that was imported from another cluster into an ordinary version, because its ballot means
    /// nothing in this cluster. `origin` identifies the other cluster and determines the version's actor, so that a
    /// later import from the same cluster still replaces an earlier import.
    #[must_use]
    pub fn imported_from(self, origin: u64) -> Self {
        let ballot = self.ballot();
        if ballot == Ballot::NONE {
            return self;
        }

        let dot = Dot { actor: Actor { node: NodeId(0), epoch: Epoch(origin.max(1)) }, counter: ballot.0 };
        let mut context = self.context().clone();
        context.limit(Actor::REGISTER, 0);
        context.add(dot);

        // An ordinary version does not hide the overwrites that have lost to the proposal.
        let mut versions: Vec<Version> = self.not_overwritten().cloned().collect();
        if let Some(proposal) = versions.first_mut().filter(|version| version.is_proposal()) {
            // The ballot makes the request ID unique, so that a later import of the key is not mistaken for a duplicate
            // of this version.
            proposal.request.sequence = ballot.0;
            proposal.dot = dot;
            proposal.supersedes.clear();
        }
        versions.sort_by_key(|version| version.dot);
        versions.dedup_by_key(|version| version.dot);
        Self::assemble(context, versions)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::version::NewVersion;

    const WRITER: Actor = Actor { node: NodeId(7), epoch: Epoch(1) };

    fn id(sequence: u64) -> RequestId {
        RequestId { client: 99, sequence }
    }

    fn propose(base: &Siblings, ballot: u64, request: u64) -> Siblings {
        let value = Some(Bytes::from(request.to_string()));
        base.propose(Ballot(ballot), overwrite(value, vec![id(request)]), 1_000)
    }

    fn overwrite(value: Option<Bytes>, requests: Vec<RequestId>) -> NewValue {
        NewValue { value, expires_at: None, requests, seen: Context::new(), is_overwrite: true }
    }

    /// Proposes a read-modify-write, long after all other writes.
    fn modify(base: &Siblings, ballot: u64, request: u64) -> Siblings {
        let value = Some(Bytes::from(request.to_string()));
        base.propose(Ballot(ballot), NewValue { is_overwrite: false, ..overwrite(value, vec![id(request)]) }, 9_000)
    }

    fn latest(state: &Siblings) -> Bytes {
        state.latest(0).unwrap().value.clone().unwrap()
    }

    fn put_after(read: &Siblings, into: &mut Siblings, request: u64) {
        let value = Some(Bytes::from(request.to_string()));
        let new =
            NewVersion { request: id(request), after: read.requests_seen(), stamp: Stamp(1), expires_at: None, value };
        into.put(read.context(), new, WRITER, 0);
    }

    fn merged(one: &Siblings, other: &Siblings) -> Siblings {
        let (mut left, mut right) = (one.clone(), other.clone());
        left.merge(other);
        right.merge(one);
        assert_eq!(left, right);
        left
    }

    fn values(state: &Siblings) -> Vec<Bytes> {
        state.live(0).filter_map(|version| version.value.clone()).collect()
    }

    #[test]
    fn merge_keeps_highest_ballot() {
        let base = propose(&Siblings::new(), 1, 1);
        let (low, high) = (propose(&base, 2, 2), propose(&base, 3, 3));
        assert_eq!(merged(&low, &high), high);
        assert_eq!(values(&merged(&high, &low.propose_again(Ballot(4)))), ["2"]);
    }

    #[test]
    fn own_requests_are_not_reported_as_replaced() {
        let base = propose(&Siblings::new(), 1, 1);
        let (lost, winner) = (propose(&base, 2, 2), propose(&base, 3, 3));
        assert_eq!(base.replaced_since(None), []);
        assert_eq!(lost.replaced_since(Some(&base)), [id(1)]);
        assert_eq!(winner.replaced_since(Some(&lost)), [], "the proposal that lost was never applied");
        assert!(winner.applies(id(1)) && winner.applies(id(3)) && !winner.applies(id(2)));
    }

    #[test]
    fn list_keeps_latest_requests() {
        let last = limits::SUPERSEDED_MAX as u64 + 1;
        let state = (1..=last).fold(Siblings::new(), |state, number| propose(&state, number, number));
        assert!(!state.lists_all_requests() && !state.has_applied(id(1)) && state.has_applied(id(2)));
        assert_eq!(state.requests_seen(), [id(last)]);
    }

    #[test]
    fn full_batches_displace_requests() {
        let batch = |base: &Siblings, ballot: u64| {
            let requests = (0..limits::PROPOSAL_REQUESTS_MAX as u64).map(|index| id(10 * ballot + index)).collect();
            base.propose(Ballot(ballot), overwrite(None, requests), 0)
        };
        let second = batch(&propose(&Siblings::new(), 1, 1), 2);
        assert_eq!(second.displaced_by(&batch(&second, 3)), [id(1)]);
        assert_eq!(second.displaced_by(&propose(&second, 3, 3)), []);
    }

    #[test]
    fn put_replaces_value_that_was_proposed_again() {
        let read = propose(&Siblings::new(), 1, 1);
        let again = read.propose_again(Ballot(2));

        let mut here = again.clone();
        put_after(&read, &mut here, 5);
        assert_eq!(values(&here), ["5"]);

        let mut elsewhere = read.clone();
        put_after(&read, &mut elsewhere, 5);
        assert_eq!(values(&merged(&elsewhere, &again)), ["5"]);
    }

    #[test]
    fn duplicate_outside_consensus_survives_a_lost_proposal() {
        let base = propose(&Siblings::new(), 1, 1);
        let mut duplicate = base.clone();
        put_after(&base, &mut duplicate, 2);

        let mut both = merged(&duplicate, &propose(&base, 2, 2));
        assert!(!both.forget_replaced(|_| false));
        assert_eq!(values(&both), ["2"]);
        assert_eq!(values(&merged(&both, &base.propose_again(Ballot(3)))), ["2"]);
    }

    #[test]
    fn lost_proposal_does_not_remove_ordinary_versions() {
        let mut old = Siblings::new();
        put_after(&Siblings::new(), &mut old, 1);
        let (lost, chosen) = (propose(&old, 5, 2), old.propose_again(Ballot(6)));
        assert!(chosen.includes(&lost) && !lost.includes(&chosen));
        assert_eq!(merged(&lost, &chosen), chosen);
        assert_eq!(values(&merged(&old, &propose(&chosen, 7, 3))), ["3"]);
    }

    #[test]
    fn concurrent_put_stays_a_sibling() {
        let read = propose(&Siblings::new(), 1, 1);
        let mut put = read.clone();
        put_after(&read, &mut put, 5);
        let both = merged(&put, &propose(&read, 2, 2));
        assert_eq!(values(&both), ["2", "5"]);
        assert_eq!(values(&propose(&both, 3, 3)), ["3"]);
    }

    #[test]
    fn read_modify_write_loses_to_missed_overwrite() {
        for read in [Siblings::new(), propose(&Siblings::new(), 1, 1)] {
            let mut overwritten = read.clone();
            put_after(&read, &mut overwritten, 5);
            let modified = modify(&modify(&read, 2, 2), 3, 3).propose_again(Ballot(4));
            assert_eq!(modified.visible_stamp(modified.proposal().unwrap()), Stamp::at(9_000).next());

            let both = merged(&overwritten, &modified);
            assert_eq!((values(&both), latest(&both)), (vec!["3".into(), "5".into()], "5".into()));
        }
    }

    #[test]
    fn read_modify_write_keeps_the_order_of_its_base() {
        // The missed overwrite is older than the overwrite that the read-modify-write builds on.
        let mut missed = Siblings::new();
        put_after(&Siblings::new(), &mut missed, 5);
        assert_eq!(latest(&merged(&missed, &modify(&propose(&Siblings::new(), 1, 1), 2, 2))), "2");
    }

    #[test]
    fn partly_collected_tombstone_does_not_hide_new_key() {
        let mut tombstone = Siblings::new();
        let delete = NewVersion { request: id(1), after: Vec::new(), stamp: Stamp(1), expires_at: None, value: None };
        tombstone.put(&Context::new(), delete, WRITER, 0);
        assert_eq!(latest(&merged(&tombstone, &modify(&modify(&Siblings::new(), 1, 2), 2, 3))), "3");
    }

    #[test]
    fn restored_value_does_not_hide_later_read_modify_write() {
        let restored = propose(&Siblings::new(), 5, 1).imported_from(3).marked_as_restored();
        assert_eq!(latest(&merged(&restored, &modify(&Siblings::new(), 1, 2))), "2");
    }

    #[test]
    fn imported_proposal_does_not_compete_with_local_one() {
        let (local, foreign) = (propose(&Siblings::new(), 5, 1), propose(&Siblings::new(), 5, 2));
        let both = merged(&local, &foreign.clone().imported_from(3));
        assert_eq!(values(&both), ["1", "2"]);
        assert_eq!(values(&merged(&both, &propose(&foreign, 6, 3).imported_from(3))), ["1", "3"]);
    }
}
