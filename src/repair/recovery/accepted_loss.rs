//! Replaces the corrupt records of a store whose loss an operator has accepted. Until a corrupt record is replaced, it
//! fails every read of its key and every scan of its partition.
//!
//! A record is replaced with the copies of the other owners if they have any, and otherwise with a
//! [placeholder](Siblings::lost). A tombstone would hide the intact copy of an owner that returns later. Removing the
//! record would make this node report that copy as garbage collected.

use std::sync::Arc;

use dynamomini_membership::members::peer::Access;
use dynamomini_membership::members::peers::CallOptions;
use dynamomini_model::record;
use dynamomini_model::record::RecordError;
use dynamomini_model::version::Siblings;
use dynamomini_replica::locator::{Owners, key_ref};
use dynamomini_replica::{Apply, check_keyspace, storage_error};
use dynamomini_storage::StorageKey;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::rpc::Fetched;
use futures_util::future::join_all;

use crate::{Repairer, limits};

/// Runs the loop that waits for an accepted loss on a node that serves reads. A node that is catching up replaces its
/// corrupt records as its last step instead.
pub(crate) async fn run(repairer: Arc<Repairer>) {
    loop {
        repairer.env.idle_tick(limits::POLL_INTERVAL).await;
        if repairer.replica.is_caught_up() {
            replace_corrupt_records(&repairer).await;
        }
    }
}

/// Replaces all corrupt records if an operator has accepted their loss. After a failure, the next call starts over.
pub(super) async fn replace_corrupt_records(repairer: &Repairer) {
    if !repairer.replica.is_loss_accepted() {
        return;
    }
    match scan_and_replace(repairer).await {
        Ok(records) => tracing::warn!(records, "replaced the corrupt records whose loss an operator accepted"),
        Err(error) => tracing::warn!(%error, "failed to replace the corrupt records; will retry"),
    }
}

async fn scan_and_replace(repairer: &Repairer) -> Result<usize, ServeError> {
    let (replica, hash) = (&repairer.replica, repairer.locator.hash());
    // Each write batch that replaces a corrupt record starts a new epoch, so collect large batches.
    let (mut batch, mut batch_bytes, mut replaced) = (Vec::new(), 0, 0);

    for bucket in repairer.locator.buckets().buckets() {
        let mut walk = replica.walk_bucket(bucket, &[], (limits::TREE_PAGE_MAX, limits::TREE_PAGE_BYTES));
        while let Some(page) = walk.next().await.map_err(|error| storage_error(&error))? {
            for (key, stored) in page {
                let is_corrupt =
                    matches!(record::decode(hash, &key, &stored), Err(RecordError::Corrupt | RecordError::Malformed));
                if !is_corrupt || check_keyspace(&repairer.views.catalog(), &key).is_err() {
                    continue;
                }

                let storage_key = StorageKey { bucket, key };
                let record = record::encode(hash, &storage_key.key, &replacement(repairer, &storage_key).await);
                batch_bytes += record.len();
                batch.push(Apply { storage_key, record, hints: Vec::new(), unsynced: false });
                replaced += 1;
                if batch.len() >= limits::BATCH_KEYS_MAX || batch_bytes >= limits::BATCH_BYTES_MAX {
                    store(repairer, std::mem::take(&mut batch)).await?;
                    batch_bytes = 0;
                }
            }
            tokio::task::yield_now().await;
        }
    }

    store(repairer, batch).await?;
    replica.complete_accepted_loss().await.map_err(|error| storage_error(&error))?;
    Ok(replaced)
}

async fn store(repairer: &Repairer, batch: Vec<Apply>) -> Result<(), ServeError> {
    repairer.replica.merge(batch).await.into_iter().try_for_each(|merged| merged.map(drop))
}

/// Returns the merged records of the other owners that serve reads, or a placeholder if they have no intact record.
async fn replacement(repairer: &Repairer, storage_key: &StorageKey) -> Siblings {
    let view = repairer.view();
    let tree = repairer.locator.tree_of(&view, storage_key);
    let mut owners = tree.map(|tree| Owners::of(&view, tree).all()).unwrap_or_default();
    owners.retain(|owner| *owner != repairer.id && repairer.peer(*owner).accepts(Access::Read));

    let options = CallOptions::internal(repairer.replica_timeout);
    let fetches = owners.iter().map(|owner| repairer.peers.fetch(*owner, vec![key_ref(storage_key)], false, options));
    let mut merged = Siblings::new();
    // An owner that fails is treated like an owner that is down: anti-entropy merges its record later.
    for fetched in join_all(fetches).await.into_iter().flatten().flatten() {
        if let Ok(Fetched::Record(record)) = fetched
            && let Ok(state) = record::decode(repairer.locator.hash(), &storage_key.key, &record.0)
        {
            merged.merge(&state);
        }
    }
    if merged.is_empty() { Siblings::lost() } else { merged }
}
