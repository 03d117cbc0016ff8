//! Overwrites that do not use consensus, because W is below a majority or confined to one site. Such an overwrite
//! replaces all versions that a quorum of the owners holds, and is eventually consistent.
//!
//! The coordinator replaces the versions in its local replica and replicates the record like any other write. Each
//! replica reports which of its earlier versions the new record does not supersede. Usually there are no such versions,
//! and the overwrite costs the same as a put. If there are some, the coordinator adds them to the record's context and
//! writes the record again. It does so only once. Of the overwrites that still meet in a record, readers
//! [see only the latest](dynamomini_model::version::Siblings::mark_overwrite).
//!
//! Of two concurrent overwrites, only the one with the later stamp replaces the other. If each replaced the other, the
//! key would be left without a value. A write must therefore never have an earlier stamp than a version that it
//! replaces, so a coordinator whose clock or data may be behind first reads from the other owners.
//!
//! A delayed duplicate of a request may arrive after a retry has completed on another node. The duplicate must not
//! replace versions that were written since then. Requests therefore carry their send time, and a request that arrives
//! late replaces only the versions that existed when it was sent (see `OverwriteCutoff`).
//!
//! When the coordinator writes the record a second time, it keeps the dot and stamp of the first write. Minting a new
//! version with a later stamp would not work. If the new version kept the request ID, two such writes could each mark
//! the other as replaced, leaving no value. If the new version had a new request ID, deduplication would not recognize
//! a delayed duplicate. That duplicate could also leave the key without a value.

use dynamomini_common::coverage::Branch;
use dynamomini_common::{coverage, limits};
use dynamomini_model::record;
use dynamomini_model::version::Context;
use dynamomini_replica::{Apply, Minted};
use dynamomini_wire::error::ServeError;
use tokio::time::timeout_at;

use crate::key_write::KeyWrite;
use crate::peer_read;

/// Stores a version again, with a context that also covers the versions that the coordinator had missed.
pub(crate) async fn rewrite(write: &KeyWrite, missed: &Context, minted: Minted) -> Result<Minted, ServeError> {
    let (shared, key) = (&write.request.shared, &write.location.storage_key);
    coverage::reached(Branch::OverwriteRepeated);
    shared.meters.replaced_again.increment();
    // Read the missed versions from the other owners. This node thereby learns their request IDs, and can recognize
    // delayed duplicates of those writes.
    peer_read::read_peers(write, None).await;

    let store = async {
        let state = shared.replica.decode(&key.key, &minted.record)?.superseding(missed);
        if state.context().len() > limits::CONTEXT_ACTORS_MAX {
            return Err(ServeError::Limit("the key's causal context exceeds its limits".into()));
        }
        let record = record::encode(shared.locator.hash(), &key.key, &state);
        shared.replica.apply(Apply::new(key.clone(), record.clone())).await?;
        Ok(Minted { record, ..minted.clone() })
    };
    let stored = timeout_at(write.request.scope.deadline, store).await;
    let stored = stored.unwrap_or_else(|_| Err(ServeError::Deadline("the storage is slow".to_owned())));
    // A quorum already stores the write, as a sibling of the versions that it should have replaced.
    stored.map_err(|error| {
        ServeError::Uncertain(
            error.reason().prefixed("the write was stored but did not replace all existing versions: "),
        )
    })
}
