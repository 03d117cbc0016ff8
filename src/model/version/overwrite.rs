//! The order of concurrent overwrites.
//!
//! Consensus orders the overwrites at `quorum`. At weaker levels, two overwrites can miss each other, and a merge then keeps
//! both. Readers see only the later one, as in a last-writer-wins register. A concurrent `put` stays visible as a sibling.
//!
//! An overwrite that bypasses consensus carries a *mark*, which is the first entry of its `supersedes` list. The entry's
//! `client` is derived from the overwrite's request ID, and its `sequence` is the timestamp that orders the overwrite. A
//! release that does not know the mark may copy it to a later version, where it no longer matches.
//!
//! The other marked versions are hidden instead of removed, so the merge stays associative, and a duplicate that is
//! later dropped cannot take a newer value with it.
//!
//! A consensus proposal can miss such an overwrite too. Picking the later timestamp would let `EXPIRE` bring back a
//! value that `DEL` has removed. As in Gryff (Burke, Cheng and Lloyd, 2020), a read-modify-write is therefore ordered
//! directly after the value that it has read.

use crate::limits;
use crate::version::dot::{Dot, RequestId};
use crate::version::hlc::Stamp;
use crate::version::request_ids;
use crate::version::siblings::{Siblings, Version};

/// Returns the mark of an overwrite.
fn mark(request: RequestId, order: Stamp) -> RequestId {
    RequestId { client: !request.client.wrapping_add(request.sequence), sequence: order.0 }.without_retry_flag()
}

/// Checks whether the first entry of a `supersedes` list marks the version of `request` as an overwrite.
pub(crate) fn is_overwrite_mark(first: RequestId, request: RequestId) -> bool {
    first == mark(request, Stamp(first.sequence))
}

impl Version {
    fn overwrite_mark(&self) -> Option<RequestId> {
        self.supersedes.first().copied().filter(|first| is_overwrite_mark(*first, self.request))
    }

    /// Returns the `supersedes` list without the mark.
    pub(super) fn listed_requests(&self) -> &[RequestId] {
        &self.supersedes[usize::from(self.overwrite_mark().is_some())..]
    }

    /// Returns the version's timestamp, or the cutoff if the version is an overwrite that was applied after its cutoff.
    pub(super) fn order_stamp(&self) -> Stamp {
        self.overwrite_mark().map_or(self.stamp, |mark| Stamp(mark.sequence))
    }

    /// Checks whether the writer of this version wanted it to be the key's only value.
    fn is_overwrite(&self) -> bool {
        self.is_proposal() || self.overwrite_mark().is_some()
    }
}

impl Siblings {
    /// Marks a version that [`Self::put`] has just added as an overwrite. If its timestamp is later than `cutoff`, it is
    /// ordered at the cutoff, so that a delayed request does not win over the writes that were sent after it.
    pub fn mark_overwrite(&mut self, dot: Dot, cutoff: Option<Stamp>) {
        let Some(version) = self.version_mut(dot) else { return };
        debug_assert!(version.is_minted() && version.overwrite_mark().is_none(), "the version is new");
        let order = cutoff.map_or(version.stamp, |cutoff| cutoff.min(version.stamp));
        request_ids::trim_to(&mut version.supersedes, limits::SUPERSEDED_MAX - 1);
        version.supersedes.insert(0, mark(version.request, order));
    }

    /// Returns the request that wrote the latest overwrite, or `None` if the key has no competing overwrites.
    fn latest_overwrite(&self) -> Option<RequestId> {
        // A record has at most one proposal, so one of two overwrites is marked.
        if self.versions().len() < 2 || self.versions().iter().all(|version| version.overwrite_mark().is_none()) {
            return None;
        }
        let overwrites = || self.versions().iter().filter(|other| other.is_overwrite() && !self.is_replaced(other));
        // The earliest version of a retried request decides, because its client may have written again after that one.
        let order = |version: &&Version| {
            let duplicates = overwrites().filter(|other| other.origin() == version.origin());
            duplicates.map(|duplicate| (self.visible_stamp(duplicate), duplicate.dot)).min()
        };
        overwrites().max_by_key(order).map(Version::origin)
    }

    /// Returns the versions other than the overwrites that have lost to a later one.
    pub(crate) fn not_overwritten(&self) -> impl Iterator<Item = &Version> {
        let latest = self.latest_overwrite();
        let is_visible =
            move |version: &&Version| latest.is_none_or(|latest| !version.is_overwrite() || version.origin() == latest);
        self.versions().iter().filter(is_visible)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use proptest::prelude::*;

    use super::*;
    use crate::hash::ClusterHash;
    use crate::record;
    use crate::types::{ClusterName, Epoch, NodeId};
    use crate::version::{Actor, Ballot, Context, NewValue, NewVersion, PutOutcome};

    fn id(sequence: u64) -> RequestId {
        RequestId { client: 7, sequence }
    }

    /// Returns `base` after a put by `node` at `wall_ms`. An empty value is a delete.
    fn put(base: &Siblings, node: u64, request: u64, wall_ms: u64, value: &'static str) -> (Siblings, Dot) {
        let value = (!value.is_empty()).then(|| Bytes::from(value));
        let new =
            NewVersion { request: id(request), after: Vec::new(), stamp: Stamp::at(wall_ms), expires_at: None, value };
        let mut state = base.clone();
        let outcome = state.put(base.context(), new, Actor { node: NodeId(node), epoch: Epoch(1) }, 0);
        let PutOutcome::Added(dot) = outcome else { panic!("{outcome:?}") };
        (state, dot)
    }

    /// Returns an overwrite that has seen no other write.
    fn set(node: u64, request: u64, wall_ms: u64, value: &'static str) -> Siblings {
        let (mut state, dot) = put(&Siblings::new(), node, request, wall_ms, value);
        state.mark_overwrite(dot, None);
        state
    }

    fn propose(base: &Siblings, ballot: u64, wall_ms: u64, value: &'static str, is_overwrite: bool) -> Siblings {
        let new = NewValue {
            value: Some(Bytes::from(value)),
            expires_at: None,
            requests: vec![id(100 + ballot)],
            seen: Context::new(),
            is_overwrite,
        };
        base.propose(Ballot(ballot), new, wall_ms)
    }

    fn merged<'a>(states: impl IntoIterator<Item = &'a Siblings>) -> Siblings {
        let mut merged = Siblings::new();
        for state in states {
            merged.merge(state);
        }
        merged
    }

    fn values(state: &Siblings) -> Vec<Bytes> {
        state.live(0).filter_map(|version| version.value.clone()).collect()
    }

    #[test]
    fn later_overwrite_wins() {
        let early = set(1, 1, 10, "early");
        let agreed = propose(&Siblings::new(), 1, 20, "agreed", true);
        assert_eq!(values(&merged([&early, &agreed])), ["agreed"]);
        assert_eq!(values(&merged([&early, &agreed, &set(2, 2, 30, "late")])), ["late"]);
        assert_eq!(values(&merged([&early, &agreed, &set(2, 2, 30, "")])), [""; 0]);
    }

    #[test]
    fn concurrent_put_stays_visible() {
        let (cart, _) = put(&Siblings::new(), 3, 3, 5, "cart");
        assert_eq!(values(&merged([&set(1, 1, 10, "old"), &set(2, 2, 20, "new"), &cart])), ["new", "cart"]);
    }

    #[test]
    fn read_modify_write_loses_to_the_overwrite_that_it_missed() {
        let modified = propose(&propose(&Siblings::new(), 1, 10, "1", true), 2, 30, "2", false);
        assert_eq!(values(&merged([&modified, &set(1, 1, 20, "reset")])), ["reset"]);
        assert_eq!(values(&merged([&modified, &set(1, 1, 5, "reset")])), ["2"]);
    }

    #[test]
    fn delayed_overwrite_is_ordered_at_its_cutoff() {
        let (mut delayed, dot) = put(&Siblings::new(), 1, 1, 900, "delayed");
        delayed.mark_overwrite(dot, Some(Stamp::at(110)));
        assert_eq!(values(&merged([&delayed, &set(2, 2, 100, "before")])), ["delayed"]);
        assert_eq!(values(&merged([&delayed, &set(2, 2, 200, "after")])), ["after"]);
    }

    #[test]
    fn first_version_of_a_retried_overwrite_decides() {
        let attempts = [set(1, 1, 10, "retried"), set(2, 1, 30, "retried")];
        assert_eq!(values(&merged([&attempts[0], &attempts[1], &set(3, 2, 20, "next")])), ["next"]);
    }

    #[test]
    fn mark_is_not_passed_on() {
        let overwrite = set(1, 1, 10, "set");
        assert_eq!(overwrite.requests_seen(), [id(1)]);
        assert_eq!(overwrite.replaced_since(None), []);
        assert_eq!(put(&overwrite, 1, 2, 20, "put").0.versions()[0].supersedes, [id(1)]);
        assert_eq!(propose(&overwrite, 1, 20, "agreed", true).versions()[0].supersedes, [id(1), id(101)]);
        assert!(!is_overwrite_mark(overwrite.versions()[0].supersedes[0], id(2)));
    }

    #[test]
    fn import_keeps_the_winner() {
        let state = merged([&set(1, 1, 10, "early"), &propose(&Siblings::new(), 1, 20, "agreed", true)]);
        assert_eq!(values(&state.imported_from(5)), ["agreed"]);
    }

    proptest! {
        /// Native clients read `live`, Redis clients read `latest`, and counts and garbage collection read the header.
        #[test]
        fn all_readers_agree(writes in prop::collection::vec((1..50_u64, any::<bool>()), 1..6), proposed_at in 0..50_u64) {
            let set = |(index, (wall_ms, is_delete)): (u64, &(u64, bool))| {
                set(index, index, *wall_ms, if *is_delete { "" } else { "value" })
            };
            let mut state = merged(&(1..).zip(&writes).map(set).collect::<Vec<_>>());
            if proposed_at > 0 {
                state.merge(&propose(&Siblings::new(), 1, proposed_at, "agreed", true));
            }

            let latest = state.latest(100);
            prop_assert_eq!(state.live(100).collect::<Vec<_>>(), Vec::from_iter(latest));
            prop_assert_eq!(state.is_dead(100), latest.is_none());
            let hash = ClusterHash::new(&ClusterName::new("test").unwrap());
            let lifetime = record::lifetime(&record::encode(&hash, b"k", &state)).unwrap();
            prop_assert_eq!(lifetime.is_live(100), latest.is_some());
            prop_assert_eq!(lifetime.dead_at <= 100, latest.is_none());
        }
    }
}
