//! Deletes a key whose value a read has found expired, before the read reports the key as absent.
//!
//! Clocks differ, and a renewal may be in flight. If expiry were only compared with the local clock, a value that one
//! client has seen as expired could still be read or renewed through another node. The reader therefore makes the
//! expiry a write, which consensus orders like any other. Commands and conditional writes do the same within their own
//! proposal (see `consensus::evaluate`).

use std::sync::Arc;

use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_model::types::ConflictPolicy;
use dynamomini_model::version::Siblings;
use dynamomini_placement::quorum::Quorum;
use dynamomini_replica::locator::KeyLocation;
use dynamomini_storage::StorageKey;
use dynamomini_wire::consensus::{Applied, Operation, Write};
use dynamomini_wire::error::ServeError;
use dynamomini_wire::rpc::{KeyContext, KeyRead};
use tokio::time::Instant;

use crate::consensus;
use crate::coordinator::Coordinator;
use crate::forward::misses_working_node;
use crate::scope::RequestScope;

/// A key that expired at most this many milliseconds ago is treated as contended.
const JUST_EXPIRED_MS: u64 = 1_000;

/// A read that has found an expired value.
pub(crate) struct ExpiredRead<'a> {
    pub(crate) location: &'a KeyLocation,
    /// The conflict policy of the namespace.
    pub(crate) conflict: ConflictPolicy,
    /// The quorum of the read.
    pub(crate) needed: Quorum,
}

impl ExpiredRead<'_> {
    /// Deletes the key if it still has the expired `state`, and returns the result of the read. `to_result` converts a
    /// state to the result that the client sees at the given time.
    pub(crate) async fn finish(
        self,
        coordinator: &Arc<Coordinator>,
        mut state: Siblings,
        scope: RequestScope<'_>,
        to_result: impl Fn(&Siblings, u64) -> KeyRead,
    ) -> Result<KeyRead, ServeError> {
        let key = &self.location.storage_key;
        let mut may_repeat = true;
        loop {
            let wall_ms = coordinator.env.expiry_ms();
            let read = to_result(&state, wall_ms);
            if !state.has_expired(self.conflict, wall_ms) {
                return Ok(read);
            }
            debug_assert!(read.siblings.is_empty(), "an expired key has no visible value");

            // A key that is read right after its expiry is in active use: other nodes may be deleting or renewing it too.
            // Queue the delete behind their operations at the key's preferred owner, instead of competing with them.
            let is_recent = |at: u64| wall_ms.saturating_sub(at) <= JUST_EXPIRED_MS;
            if state.versions().iter().filter_map(|version| version.expires_at).any(is_recent) {
                coordinator.mark_contended(self.location);
            }

            coverage::reached(Branch::ExpiredKeyRead);
            let error = match delete_unchanged(coordinator, key, self.needed, read.context.clone(), scope).await {
                Ok(context) => return Ok(KeyRead { context, ..read }),
                // The key was renewed, replaced or deleted in the meantime.
                Err(ServeError::Condition(_)) => {
                    coverage::reached(Branch::ExpiredKeyChanged);
                    let applied = submit(coordinator, key, self.needed, Operation::Read, scope).await;
                    match applied.and_then(|read| consensus::read::state(coordinator, key, read)) {
                        Ok(current) => {
                            state = current;
                            continue;
                        }
                        Err(error) => error,
                    }
                }
                // The next attempt avoids the owner that has failed. It is conditional, so repeating it is harmless.
                Err(error)
                    if may_repeat && Instant::now() < scope.deadline && misses_working_node(&error, coordinator) =>
                {
                    may_repeat = false;
                    continue;
                }
                Err(error) => error,
            };
            return Err(ServeError::Unavailable(
                error.reason().prefixed("the key has expired, but could not be deleted: "),
            ));
        }
    }
}

/// Deletes a key unless it has changed since the read that returned `context`. Returns the new context.
pub async fn delete_unchanged(
    coordinator: &Coordinator,
    key: &StorageKey,
    needed: Quorum,
    mut context: KeyContext,
    scope: RequestScope<'_>,
) -> Result<KeyContext, ServeError> {
    let request = coordinator.next_id();
    let delete = Operation::Write(Write::if_current(request, None, context.clone()));
    let applied = submit(coordinator, key, needed, delete, scope).await?;
    let Applied::Written { ballot, is_current, .. } = applied else {
        return Err(ServeError::Internal("a write returned an unexpected result type".to_owned()));
    };

    context.record_write(request);
    // If another write of the same batch followed the delete, the client has not seen the value of this ballot.
    if is_current {
        context.context.add(ballot.dot());
    }
    Ok(context)
}

async fn submit(
    coordinator: &Coordinator,
    key: &StorageKey,
    needed: Quorum,
    operation: Operation,
    scope: RequestScope<'_>,
) -> Result<Applied, ServeError> {
    let submission = consensus::read::submission(coordinator, key, operation, needed)?;
    scope
        .wait_for(|scope, respond| consensus::run(coordinator, submission, consensus::Submitter::Local, scope, respond))
        .await
}
