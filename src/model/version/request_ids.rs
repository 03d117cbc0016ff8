//! The bounded lists of superseded request IDs that versions and contexts carry.
//!
//! If a client retries a request because the reply is late, two coordinators may both execute the request. The result
//! is two *duplicate* versions, which have the same [`RequestId`] but different dots. A writer that has read only one
//! of the duplicates supersedes only that duplicate. The other duplicate can arrive at any time, from a paused or
//! partitioned node, and a version vector cannot tell that it is obsolete too.
//!
//! Each version therefore lists the IDs of the requests that it superseded, including the IDs that the superseded
//! versions listed. The list has a limited size, and a hot key fills it within milliseconds. But only a retried request
//! can have a duplicate, so the IDs of retried requests carry a flag ([`RequestId::sent_twice`]) and are evicted last.
//! A flagged ID survives any number of ordinary writes. If newer flagged IDs evict it from the list, the replica stores
//! the ID outside the record, as a *retry marker*.
//!
//! The flag is set in two places. A coordinator that receives a retry sets the flag in the version that it creates. The
//! client that retried sets the flag in the context that it sends with its next write. As long as a record lists the
//! ID, a read of that record hides the duplicate immediately. Once the record no longer lists the ID, the replicas
//! detect the duplicate from the request IDs that they remember outside the records.

use crate::limits;
use crate::version::dot::RequestId;

/// Appends an ID and trims the list to [`limits::SUPERSEDED_MAX`] entries.
pub fn push(ids: &mut Vec<RequestId>, id: RequestId) {
    add(ids, id);
    trim(ids);
}

/// Appends an ID, or moves it to the end if it is already listed. An existing retry flag is kept.
pub(super) fn add(ids: &mut Vec<RequestId>, id: RequestId) {
    let before = ids
        .iter()
        .position(|listed| listed.without_retry_flag() == id.without_retry_flag())
        .map(|index| ids.remove(index));
    let was_retried = before.is_some_and(RequestId::is_sent_twice);
    ids.push(if was_retried { id.sent_twice() } else { id });
}

/// Evicts IDs until the list is within the limit: the oldest unflagged ID if there is one, otherwise the oldest ID.
pub fn trim(ids: &mut Vec<RequestId>) {
    trim_to(ids, limits::SUPERSEDED_MAX);
}

/// Like [`trim`], with a lower limit.
pub(super) fn trim_to(ids: &mut Vec<RequestId>, max: usize) {
    while ids.len() > max {
        // Never evict the last ID. It may belong to the client's previous write, and a client that writes again without
        // reading first has no other way to identify the write that it replaces.
        let earlier = &ids[..ids.len() - 1];
        ids.remove(earlier.iter().position(|listed| !listed.is_sent_twice()).unwrap_or(0));
    }
}

/// Returns whether the list contains the request, ignoring retry flags.
pub fn contains(ids: &[RequestId], request: RequestId) -> bool {
    ids.iter().any(|id| id.without_retry_flag() == request.without_retry_flag())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(sequence: u64) -> RequestId {
        RequestId { client: 1, sequence }
    }

    #[test]
    fn retried_id_outlasts_other_ids() {
        let mut ids = vec![id(0).sent_twice()];
        (1..1_000).for_each(|sequence| push(&mut ids, id(sequence)));
        assert_eq!(ids.len(), limits::SUPERSEDED_MAX);
        assert!(contains(&ids, id(0)) && contains(&ids, id(999)) && !contains(&ids, id(1)));
    }

    #[test]
    fn latest_id_is_never_evicted() {
        let mut ids: Vec<RequestId> = (0..8).map(|sequence| id(sequence).sent_twice()).collect();
        push(&mut ids, id(8));
        assert!(ids.len() == limits::SUPERSEDED_MAX && contains(&ids, id(8)) && !contains(&ids, id(0)));
        push(&mut ids, id(9));
        assert!(contains(&ids, id(9)) && !contains(&ids, id(8)), "the unflagged ID must be evicted first: {ids:?}");
    }

    #[test]
    fn id_is_listed_once_and_keeps_its_flag() {
        let mut ids = vec![id(1).sent_twice(), id(2)];
        push(&mut ids, id(1));
        assert_eq!(ids, [id(2), id(1).sent_twice()]);
    }
}
