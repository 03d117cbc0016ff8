//! Records that other nodes bring, merged into this replica: those of one message are one operation of its write loop.

use std::sync::Arc;

use tracing::Span;

use crate::coordinate::twins;
use crate::hash::ClusterHash;
use crate::net::Identity;
use crate::node::core::Core;
use crate::replica::reservations::Writing;
use crate::replica::{Apply, Merged};
use crate::store::Slot;
use crate::types::{NodeId, TraceId};
use crate::version::Context;
use crate::wire::rpc::{ReplicaWrite, Reply, ServeError};

/// What is left of a write while its record is being merged.
struct Merging<'a> {
    slot: Slot,
    /// The owners that this node stands in for.
    targets: Vec<NodeId>,
    /// Ends with the write.
    _writing: Option<Writing<'a>>,
}

type Outcome = Result<Option<Context>, ServeError>;

/// Merges records; one outcome each, in order.
pub(crate) async fn apply(core: &Arc<Core>, from: &Identity, writes: Vec<ReplicaWrite>) -> Reply {
    let merged = merge_each(core, from, writes).await;
    Reply::Apply(merged.into_iter().map(|outcome| outcome.map(drop)).collect())
}

/// The same, with what a write that replaces has missed of this replica.
pub(crate) async fn merge_and_compare(core: &Arc<Core>, from: &Identity, writes: Vec<ReplicaWrite>) -> Reply {
    Reply::Replaced(merge_each(core, from, writes).await)
}

async fn merge_each(core: &Arc<Core>, from: &Identity, writes: Vec<ReplicaWrite>) -> Vec<Outcome> {
    // Mostly there is one.
    let writes = match <[ReplicaWrite; 1]>::try_from(writes) {
        Ok([write]) => return vec![merge(core, from, write).await],
        Err(writes) => writes,
    };

    let mut applies = Vec::with_capacity(writes.len());
    let begin = |write| {
        let (apply, merging) = begin(core, write)?;
        applies.push(apply);
        Ok(merging)
    };
    let begun: Vec<Result<Merging<'_>, ServeError>> = writes.into_iter().map(begin).collect();

    let mut merged = core.replica.merge_all(applies).await.into_iter();
    let lost = || ServeError::Internal("a record has no outcome".to_owned());
    let mut end = |merging: Merging<'_>| merging.end(core, from, merged.next().ok_or_else(lost)?);
    begun.into_iter().map(|begun| begun.and_then(&mut end)).collect()
}

/// As [`merge_and_compare`], for records that belong to several requests: each is told of in the traces of its own.
pub(crate) async fn together(
    core: &Arc<Core>,
    from: &Identity,
    label: &str,
    writes: Vec<(TraceId, ReplicaWrite)>,
) -> Reply {
    let span = |trace: &TraceId| {
        let request = tracing::debug_span!(parent: None, "request", request = %trace, verb = "apply", from = %label);
        let write = tracing::debug_span!(parent: &request, "storage_write", op = "apply_all");
        [request, write]
    };

    let _spans: Option<Vec<[Span; 2]>> =
        tracing::enabled!(tracing::Level::DEBUG).then(|| writes.iter().map(|(trace, _)| span(trace)).collect());
    merge_and_compare(core, from, writes.into_iter().map(|(_, write)| write).collect()).await
}

async fn merge(core: &Arc<Core>, from: &Identity, write: ReplicaWrite) -> Outcome {
    let (apply, merging) = begin(core, write)?;
    let merged = core.replica.merge(apply).await;
    merging.end(core, from, merged)
}

fn begin(core: &Core, write: ReplicaWrite) -> Result<(Apply, Merging<'_>), ServeError> {
    let slot = core.places.slot_of(write.slot)?;
    let writing =
        write.reservation.map(|token| core.coordinator.reservations.go_on(slot.clone(), token)).transpose()?;
    let hints = if write.hints.is_empty() { Vec::new() } else { core.replica.hint_places(&slot, &write.hints) };
    let apply = Apply { slot: slot.clone(), record: write.record.0, hints, unsynced: false };
    Ok((apply, Merging { slot, targets: write.hints, _writing: writing }))
}

impl Merging<'_> {
    fn end(self, core: &Arc<Core>, from: &Identity, merged: Result<Merged, ServeError>) -> Outcome {
        core.replica.hint_budget().stored(&self.targets);
        let Merged { unseen, corrected } = merged?;

        if self.targets.is_empty()
            && let Identity::Node(name) = from
        {
            core.replica.last_seen_writes().wrote(ClusterHash::node_id(name), &self.slot);
        }
        if corrected {
            twins::tell(&core.coordinator, self.slot);
        }
        Ok(unseen)
    }
}
