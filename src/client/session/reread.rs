//! Handles a stale read, whose result lacks a version that the session has already seen. Each owner is read separately,
//! and the responses are merged (joined).
//!
//! A quorum read is not enough, because the owner with the missing version may be reachable only from this client.

use std::time::Duration;

use bytes::Bytes;
use dynamomini_model::types::{ConflictPolicy, Consistency, NodeName};
use dynamomini_model::version::{Actor, Context};
use dynamomini_wire::blob::Blob;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::Instant;

use crate::batch::{BatchOperation, Gets};
use crate::call::Call;
use crate::choose::Strategy;
use crate::order::{NodeOrder, Targets};
use crate::session::duplicates::Duplicates;
use crate::{Client, ClientError, Found, Sibling};

/// The shortest time that an owner gets to report duplicates.
const DUPLICATES_TIMEOUT_MIN: Duration = Duration::from_millis(250);

/// The result of [`reread`].
#[derive(Debug)]
pub(super) enum Reread {
    /// The value covers everything that the session has seen.
    CaughtUp(Found),
    /// Every owner responded, but a version that the session has seen is missing from all responses. The value is the
    /// join of the responses.
    VersionLost(Found),
    /// The responses lack a version, but an owner that did not respond may have it.
    Behind,
}

/// Reads from more replicas until the result covers `min_context` or no replica is left.
///
/// If the consistency level `r` requires only one replica, a single response may cover `min_context` on its own. The
/// first such response is returned without being merged with the others.
pub(super) async fn reread(
    client: &Client,
    key: &Bytes,
    (found, min_context): (Found, &Context),
    r: Option<Consistency>,
    deadline: Instant,
) -> Reread {
    let view = client.routes().table().map(|table| table.view.clone());
    let policy = view.as_ref().and_then(|view| view.policy(&client.namespace));
    let needs_one_replica = policy.is_some_and(|policy| r.unwrap_or(policy.r).needed(policy.n) == Ok(1));
    let last_wins = policy.is_some_and(|policy| policy.conflict == ConflictPolicy::LastWriteWins);

    let gets =
        |r| Gets { namespace: client.namespace.clone(), r: Some(r), strict: false, sloppy: client.has_sloppy_reads };
    let read = |owner, r| read_from(client, key, owner, gets(r), deadline);
    let (owners, started) = (owners(client, key), Instant::now());
    let mut pending: FuturesUnordered<_> = match &owners[..] {
        // The client cannot read each owner separately, because it is pinned to one node or does not know the owners.
        // It repeats the read with higher values of R instead.
        [] => [Consistency::Quorum, Consistency::All].map(|r| read(None, r)).into_iter().collect(),
        owners => owners.iter().map(|owner| read(Some(owner), Consistency::One)).collect(),
    };

    let mut responses = vec![found];
    let join_all = |responses: &[Found]| {
        responses.iter().cloned().reduce(|left, right| join(left, right, last_wins)).unwrap_or_default()
    };
    let is_caught_up = |found: &Found| found.context.0.context.is_at_least(min_context);
    let mut all_responded = true;
    while !is_caught_up(&join_all(&responses))
        && let Some(response) = pending.next().await
    {
        let Ok(response) = response else {
            all_responded = false;
            continue;
        };
        if needs_one_replica && is_caught_up(&response) {
            return Reread::CaughtUp(response);
        }
        responses.push(response);
    }
    drop(pending);

    if !is_caught_up(&join_all(&responses)) {
        if !all_responded {
            return Reread::Behind;
        }
        // The responses do not prove that every owner was read: an owner that cannot read its storage forwards the
        // read, and a fallback node may count towards R. Before declaring the version lost, do a strict read of all
        // replicas, which succeeds only if the owners themselves respond.
        let strict = Gets { strict: true, ..gets(Consistency::All) };
        let Ok(response) = read_from(client, key, None, strict, deadline).await else { return Reread::Behind };
        responses.push(response);
    }

    // A sibling that some response has not seen may be a duplicate. The context still covers a duplicate that is removed,
    // so the session's next write replaces it everywhere. A last-write-wins response holds only the latest sibling, so
    // removing that one could hide an acknowledged write.
    let mut joined = join_all(&responses);
    let is_unseen = |sibling: &Sibling| responses.iter().any(|found| !found.context.0.context.covers(sibling.dot));
    if !last_wins && joined.siblings.iter().any(is_unseen) {
        // The read succeeds without these responses, so do not wait long for an owner that may be down.
        let remaining = deadline.saturating_duration_since(Instant::now());
        let timeout = (2 * started.elapsed()).max(DUPLICATES_TIMEOUT_MIN).min(remaining / 4);
        let mut duplicates = Duplicates::find(client, key, &joined.siblings, &owners, timeout).await;
        responses.append(&mut duplicates.replacements);
        joined = join_all(&responses);
        duplicates.remove_from(&mut joined.siblings);
    }
    if is_caught_up(&joined) { Reread::CaughtUp(joined) } else { Reread::VersionLost(joined) }
}

/// Returns the owners of a key, or an empty list if the client is pinned or does not know them.
fn owners(client: &Client, key: &[u8]) -> Vec<NodeName> {
    let Some(table) = client.routes().table().filter(|_| client.inner.pinned.is_none()) else { return Vec::new() };
    let (_, partition) = table.view.place(&client.namespace, key);
    let ring = table.view.copies(&client.namespace).and_then(|copies| table.view.ring(copies));
    let owners = ring.map(|ring| ring.preference_list(partition)).unwrap_or_default();
    owners.iter().map(|owner| table.view.name_of(*owner)).collect()
}

/// Reads a key, trying each node at most once. If `owner` is given, the request is sent only to that node.
async fn read_from(
    client: &Client,
    key: &Bytes,
    owner: Option<&NodeName>,
    gets: Gets,
    deadline: Instant,
) -> Result<Found, ClientError> {
    let order = match owner {
        Some(owner) => NodeOrder::new(client.routes(), Targets::One(owner), Strategy::Cheapest),
        None => client.order(key, Strategy::Cheapest),
    };
    let mut operation = BatchOperation::new(gets, [Blob(key.clone())]);
    let result = Call { once: true, ..client.call(deadline) }.run(order, &mut operation).await;
    operation.finish(result).pop().unwrap_or_else(|| Err(crate::call::unexpected()))
}

/// Joins two read results. A sibling that is in both results is kept. A sibling that is in only one result is kept
/// unless the other result's context covers it, which means that it was overwritten.
fn join(left: Found, right: Found, last_wins: bool) -> Found {
    // In an atomic namespace, the later change replaces the other result entirely.
    let [left_change, right_change] = [&left, &right].map(|found| found.context.0.context.count(Actor::ATOMIC));
    if left_change != right_change {
        return if left_change > right_change { left } else { right };
    }

    // A retried write that two nodes coordinated has two dots, and only its request ID shows that both dots belong to
    // the same write. If result A contains all request IDs of result B, then each sibling in B is a duplicate or was
    // superseded. B's siblings are therefore ignored.
    let has_all_request_ids = |left: &Found, right: &Found| {
        let (left, right) = (&left.context.0.request_ids, &right.context.0.request_ids);
        !right.is_empty() && right.iter().all(|write| left.contains(write))
    };
    let dots = |found: &Found| found.siblings.iter().map(|sibling| sibling.dot).collect::<Vec<_>>();
    let survives = |dot, other: &Found| dots(other).contains(&dot) || !other.context.0.context.covers(dot);
    // A consensus round that proposes a value again gives it a new dot, which replaces the old one.
    let is_current = |one: &Found, other: &Found| one.siblings.iter().all(|sibling| survives(sibling.dot, other));
    let (keep_left, keep_right) = match (has_all_request_ids(&left, &right), has_all_request_ids(&right, &left)) {
        (true, true) => {
            let is_left = (!is_current(&left, &right), dots(&left)) <= (!is_current(&right, &left), dots(&right));
            (is_left, !is_left)
        }
        (left_knows, right_knows) => (!right_knows, !left_knows),
    };

    let from_left = left.siblings.iter().filter(|sibling| keep_left && survives(sibling.dot, &right));
    let mut siblings: Vec<Sibling> = from_left.cloned().collect();
    let from_right = right.siblings.iter().filter(|sibling| keep_right && survives(sibling.dot, &left));
    siblings.extend(from_right.cloned());

    siblings.sort_by_key(|sibling| sibling.dot);
    siblings.dedup_by_key(|sibling| sibling.dot);
    if last_wins {
        siblings = siblings.into_iter().max_by_key(|sibling| (sibling.stamp, sibling.dot)).into_iter().collect();
    }

    let mut context = left.context;
    context.0.context.merge(&right.context.0.context);
    right.context.0.request_ids.into_iter().for_each(|write| context.0.record_write(write));
    Found { siblings, context }
}

#[cfg(test)]
mod tests {
    use dynamomini_model::types::{Epoch, NodeId};
    use dynamomini_model::version::{Dot, RequestId, Stamp};
    use dynamomini_wire::rpc::KeyContext;

    use super::*;
    use crate::CausalContext;

    fn dot(node: u64, counter: u64) -> Dot {
        Dot { actor: Actor { node: NodeId(node), epoch: Epoch(1) }, counter }
    }

    /// Builds a read result. `values` holds the `(node, counter)` dots of the siblings, and `seen` holds additional
    /// dots that the context covers.
    fn found(values: &[(u64, u64)], seen: &[(u64, u64)], request_ids: &[u64]) -> Found {
        let mut context = Context::new();
        values.iter().chain(seen).for_each(|(node, counter)| context.add(dot(*node, *counter)));
        let sibling = |(node, counter): &(u64, u64)| Sibling {
            value: Bytes::from(format!("{node}:{counter}")),
            expires_at: None,
            dot: dot(*node, *counter),
            stamp: Stamp(*counter),
        };
        let request_ids = request_ids.iter().map(|sequence| RequestId { client: 1, sequence: *sequence }).collect();
        let context = CausalContext(KeyContext { position: 0, context, request_ids });
        Found { siblings: values.iter().map(sibling).collect(), context }
    }

    fn values(left: Found, right: Found, last_wins: bool) -> Vec<String> {
        let joins = [join(left.clone(), right.clone(), last_wins), join(right, left, last_wins)];
        assert_eq!(joins[0].siblings, joins[1].siblings, "the join must be commutative");
        assert_eq!(joins[0].context.0.context, joins[1].context.0.context);
        let text = |sibling: &Sibling| String::from_utf8(sibling.value.to_vec()).unwrap();
        joins[0].siblings.iter().map(text).collect()
    }

    #[test]
    fn join_drops_superseded_siblings() {
        let old = || found(&[(1, 1)], &[], &[1]);
        assert_eq!(values(old(), found(&[(2, 1)], &[(1, 1)], &[1, 2]), false), ["2:1"]);
        assert_eq!(values(old(), found(&[], &[(1, 1), (2, 1)], &[1, 2]), false), [""; 0], "the key was deleted");
        assert_eq!(values(old(), found(&[(2, 1)], &[], &[2]), false), ["1:1", "2:1"]);
        assert_eq!(values(old(), found(&[(2, 2)], &[], &[2]), true), ["2:2"], "the latest write wins");
        assert_eq!(values(old(), old(), false), ["1:1"]);
        assert_eq!(values(old(), found(&[], &[], &[]), false), ["1:1"]);
    }

    #[test]
    fn join_drops_siblings_from_before_a_conversion() {
        let mut deleted = found(&[], &[], &[]);
        deleted.context.0.context.add(Dot { actor: Actor::ATOMIC, counter: 9 });
        assert_eq!(values(found(&[(1, 1)], &[], &[1]), deleted, false), [""; 0]);
    }

    #[test]
    fn join_deduplicates_by_request_id() {
        let cut_off = || found(&[(3, 1)], &[], &[7]);
        assert_eq!(values(cut_off(), found(&[(1, 1)], &[], &[7]), false).len(), 1);
        assert_eq!(values(cut_off(), found(&[(1, 2)], &[(1, 1)], &[7, 8]), false), ["1:2"]);
        assert_eq!(
            values(cut_off(), found(&[(4, 1)], &[(3, 1)], &[7]), false),
            ["4:1"],
            "the value was proposed again"
        );
    }
}
