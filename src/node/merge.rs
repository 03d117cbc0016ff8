//! Records that other nodes bring, merged into this replica: those of one message are one operation of its write loop.

use std::sync::Arc;

use tracing::Span;

use crate::model::hash::ClusterHash;
use crate::model::types::TraceId;
use crate::model::version::{Ballot, Context};
use crate::net::Identity;
use crate::node::served::Asker;
use crate::replication::base::Base;
use crate::replication::coordinate::scope::RequestScope;
use crate::replication::coordinate::{Coordinator, twins};
use crate::replication::replica::{Apply, Merged};
use crate::storage::StorageKey;
use crate::wire::consensus::{Accept, Vote};
use crate::wire::rpc::{ReplicaWrite, ServeError};

/// What is left of a write while its record is being merged.
struct Merging {
    storage_key: StorageKey,
    stands_in: bool,
}

/// Returns the error for a conditional write of a release without consensus.
pub(crate) fn no_reservations() -> ServeError {
    ServeError::Unavailable("this node decides conditional writes by consensus: upgrade the coordinator".to_owned())
}

/// One outcome each, in order: the versions here that an overwrite has missed, if any.
pub(crate) async fn merge(
    coordinator: &Arc<Coordinator>,
    from: &Identity,
    writes: Vec<ReplicaWrite>,
) -> Vec<Result<Option<Context>, ServeError>> {
    let replica = &coordinator.replica;
    let mut applies = Vec::with_capacity(writes.len());
    let begin = |write: ReplicaWrite| {
        let storage_key = coordinator.places.storage_key_of(write.slot)?;
        if write.reservation.is_some() {
            return Err(no_reservations());
        }
        let hints = replica.hint_places(&storage_key, &write.hints);
        applies.push(Apply { storage_key: storage_key.clone(), record: write.record.0, hints, unsynced: false });
        Ok(Merging { storage_key, stands_in: !write.hints.is_empty() })
    };
    let begun: Vec<Result<Merging, ServeError>> = writes.into_iter().map(begin).collect();

    let mut merged = replica.merge(applies).await.into_iter();

    let sender = if let Identity::Node(name) = from { Some(ClusterHash::node_id(name)) } else { None };
    let mut end = |merging: Merging| {
        let lost = || ServeError::Internal("a record has no outcome".to_owned());
        let Merged { unseen, corrected } = merged.next().ok_or_else(lost)??;
        if let Some(sender) = sender.filter(|_| !merging.stands_in) {
            replica.last_seen_writes().wrote(sender, &merging.storage_key);
        }
        if corrected {
            twins::tell(coordinator, merging.storage_key);
        }
        Ok(unseen)
    };
    begun.into_iter().map(|begun| begun.and_then(&mut end)).collect()
}

/// Votes on the proposals of a peer. Returns one vote each, in order.
pub(crate) async fn accept(
    base: &Base,
    asker: Asker<'_>,
    proposals: Vec<(TraceId, Accept)>,
    scope: RequestScope<'_>,
) -> Result<Vec<Result<Vote, ServeError>>, ServeError> {
    let _spans = spans(asker.label, proposals.iter().map(|(trace, _)| *trace));
    // A proposer that skips phase 1 builds on its own record. If its disk is rolled back, this shows what it has lost.
    let stored = proposals.iter().rev().find(|(_, one)| one.unprepared.is_some() && one.base > Ballot::NONE);
    if let (Some((_, accept)), Identity::Node(name)) = (stored, asker.identity) {
        let key = base.places.storage_key_of(accept.key.clone())?;
        base.replica.last_seen_writes().took(ClusterHash::node_id(name), &key, accept.base.dot());
    }

    let transit = scope.sent.unwrap_or(scope.arrived).elapsed();
    base.replica.accept_all(proposals.into_iter().map(|(_, accept)| accept).collect(), transit, scope.deadline).await
}

/// Records that belong to several requests are each told of in the traces of its own, for as long as these spans live.
pub(crate) fn spans(from: &str, traces: impl IntoIterator<Item = TraceId>) -> Option<Vec<[Span; 2]>> {
    let spans = |trace: TraceId| {
        let request = tracing::debug_span!(parent: None, "request", request = %trace, verb = "apply", %from);
        let write = tracing::debug_span!(parent: &request, "storage_write", op = "apply_all");
        [request, write]
    };
    tracing::enabled!(tracing::Level::DEBUG).then(|| traces.into_iter().map(spans).collect())
}
