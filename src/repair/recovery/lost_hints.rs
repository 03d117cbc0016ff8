//! A storage that lost writes may have lost a hint, and kept the record that this node stands in for. Nobody compares
//! what a stand-in holds, so that record would reach no owner and stay for ever.

use futures_util::future::try_join_all;

use crate::base::Base;
use crate::limits;
use crate::replica::places::Owners;
use crate::replica::storage_error;
use crate::wire::rpc::ServeError;
use crate::wire::sync::TreeId;

/// Makes hints for all owners of each record that this node holds and does not own.
pub(super) async fn make_anew(base: &Base) -> Result<(), ServeError> {
    let view = base.view();
    // Once owners have changed, the cleanup hands over all that is not owned, and that may be much.
    if view.version() > 0 {
        return Ok(());
    }

    let others = |tree| Some(Owners::of(&view, tree).read).filter(|owners| !owners.contains(&base.id));
    for partition in view.partitions().iter() {
        if view.all_copies().all(|copies| others(TreeId { partition, copies }).is_none()) {
            continue;
        }

        let mut walk = base.replica.walk(partition, (limits::HINT_PAGE_MAX, limits::SYNC_BYTES));
        while let Some(records) = walk.next().await.map_err(|error| storage_error(&error))? {
            let hints = records.into_iter().filter_map(|(key, _)| {
                let storage_key = base.places.storage_key_in(partition, key)?;
                let owners = others(base.places.tree_of(&view, &storage_key)?)?;
                Some(base.replica.hint_for(storage_key, owners))
            });
            try_join_all(hints).await?;
        }
    }
    Ok(())
}
