//! A storage that lost writes may have lost a hint, and kept the record that this node stands in for. Nobody compares
//! what a stand-in holds, so that record would reach no owner and stay for ever.

use futures_util::future::try_join_all;

use crate::common::limits;
use crate::model::record;
use crate::model::types::PartitionId;
use crate::replication::base::Base;
use crate::replication::replica::places::Owners;
use crate::replication::replica::storage_error;
use crate::storage::StorageKey;
use crate::wire::rpc::ServeError;
use crate::wire::sync::TreeId;

/// Makes hints for all owners of each record that this node holds and does not own.
pub(super) async fn make_anew(base: &Base) -> Result<(), ServeError> {
    let view = base.view();
    // Once owners have changed, the cleanup hands over all that is not owned, and that may be much.
    if view.version() > 0 {
        return Ok(());
    }

    // As the cluster was founded, each partition is one bucket.
    for (partition, bucket) in view.partitions().iter().zip(view.partitions().buckets()) {
        let owners = |(namespace, copies)| (namespace, Owners::of(&view, TreeId { partition, copies }).read);
        let not_owned = view.copies_of_each().map(owners).filter(|(_, owners)| !owners.contains(&base.id));
        let not_owned: Vec<_> = not_owned.collect();
        if not_owned.is_empty() || is_empty(base, partition).await? {
            continue;
        }

        for (namespace, owners) in not_owned {
            let prefix = record::namespaced_key(namespace, &[]);
            let mut walk = base.replica.walk_bucket(bucket, &prefix, (limits::HINT_PAGE_MAX, limits::SYNC_BYTES));
            while let Some(records) = walk.next().await.map_err(|error| storage_error(&error))? {
                let hint = |(key, _)| base.replica.hint_for(StorageKey { bucket, key }, owners);
                try_join_all(records.into_iter().map(hint)).await?;
            }
        }
    }
    Ok(())
}

async fn is_empty(base: &Base, partition: PartitionId) -> Result<bool, ServeError> {
    let page = base.replica.scan(partition, &[], None, (1, 1)).await;
    Ok(page.map_err(|error| storage_error(&error))?.items.is_empty())
}
