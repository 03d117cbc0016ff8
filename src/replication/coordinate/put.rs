//! The entry point for a put at its coordinator. Each key becomes a [`KeyWrite`].
//!
//! Overwrites and conditional writes go to [`consensus`](super::consensus). Other writes go to the [`PutBatcher`]: this
//! node assigns the dot and stores the version, sends it to the other owners, and acknowledges at W.

use std::sync::Arc;

use tokio::sync::oneshot;

use crate::replication::coordinate::key_write::{KeyWrite, WriteStep};
use crate::replication::coordinate::put_batcher::{BatcherGuard, PutBatcher};
use crate::replication::coordinate::put_context::{ClientPut, PutContext, PutOutcomes, PutResponder};
use crate::replication::coordinate::scope::{OwnedScope, RequestScope, StageTimings};
use crate::replication::replica::stopped_midway;

/// Writes the items of a request and waits for their outcomes.
pub(crate) async fn put(batcher: &Arc<PutBatcher>, put: ClientPut, scope: RequestScope<'_>) -> PutOutcomes {
    let (sender, receiver) = oneshot::channel();
    let respond = move |outcomes, stages: &StageTimings| drop(sender.send((outcomes, stages.clone())));
    begin_put(batcher, put, scope.to_owned(), Box::new(respond));

    let (outcomes, stages) = receiver.await.map_err(|_| stopped_midway())?;
    scope.stages.merge(&stages);
    outcomes
}

/// Starts a put and returns without waiting. `respond` receives the result.
pub(crate) fn begin_put(batcher: &Arc<PutBatcher>, put: ClientPut, scope: OwnedScope, respond: PutResponder) {
    let Some((request, items)) = PutContext::begin(&batcher.coordinator, put, scope, respond) else { return };

    let mut batcher = BatcherGuard::new(batcher);
    for (index, item) in items.into_iter().enumerate() {
        match KeyWrite::new(&request, index, &item) {
            Ok(write) if write.needs_consensus(&item) => write.propose(item),
            Ok(mut write) if write.is_plain(&item) => {
                let mint = write.build_mint(item);
                batcher.add(write, mint);
            }
            Ok(write) => write.spawn_from(WriteStep::Prepare(Box::new(item))),
            Err(error) => request.set_outcome(index, Err(error)),
        }
    }
    batcher.close();
    request.release();
}
