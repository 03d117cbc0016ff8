//! Records that other nodes bring, merged into this replica: those of one message are one operation of its write loop.

use std::sync::Arc;

use tracing::Span;

use crate::coordinate::{Coordinator, twins};
use crate::hash::ClusterHash;
use crate::net::Identity;
use crate::replica::reservations::Writing;
use crate::replica::{Apply, Merged};
use crate::store::StorageKey;
use crate::types::TraceId;
use crate::version::Context;
use crate::wire::rpc::{ReplicaWrite, ServeError};

/// What is left of a write while its record is being merged.
struct Merging<'a> {
    storage_key: StorageKey,
    stands_in: bool,
    /// Ends with the write.
    _writing: Option<Writing<'a>>,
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
        let writing =
            write.reservation.map(|token| coordinator.reservations.go_on(storage_key.clone(), token)).transpose()?;
        let hints = replica.hint_places(&storage_key, &write.hints);
        applies.push(Apply { storage_key: storage_key.clone(), record: write.record.0, hints, unsynced: false });
        Ok(Merging { storage_key, stands_in: !write.hints.is_empty(), _writing: writing })
    };
    let begun: Vec<Result<Merging<'_>, ServeError>> = writes.into_iter().map(begin).collect();

    let mut merged = replica.merge(applies).await.into_iter();

    let sender = if let Identity::Node(name) = from { Some(ClusterHash::node_id(name)) } else { None };
    let mut end = |merging: Merging<'_>| {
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

/// Records that belong to several requests are each told of in the traces of its own, for as long as these spans live.
pub(crate) fn spans(from: &str, writes: &[(TraceId, ReplicaWrite)]) -> Option<Vec<[Span; 2]>> {
    let spans = |(trace, _): &(TraceId, _)| {
        let request = tracing::debug_span!(parent: None, "request", request = %trace, verb = "apply", %from);
        let write = tracing::debug_span!(parent: &request, "storage_write", op = "apply_all");
        [request, write]
    };
    tracing::enabled!(tracing::Level::DEBUG).then(|| writes.iter().map(spans).collect())
}
