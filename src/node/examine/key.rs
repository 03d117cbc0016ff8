//! Reports this node's local state of one key.

use dynamomini_handles::NodeHandles;
use dynamomini_model::record;
use dynamomini_model::types::Namespace;
use dynamomini_model::version::Version;
use dynamomini_replica::hint_record;
use dynamomini_replica::locator::{KeyLocation, KeyLocator, Owners};
use dynamomini_storage::StorageKey;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::examine::{KeyContent, KeyState, StoredVersion};
use dynamomini_wire::rpc;

/// Returns the key's local record, and the owners for which this node holds a hint.
pub(super) async fn state(base: &NodeHandles, namespace: &Namespace, key: &[u8]) -> Result<KeyState, ServeError> {
    rpc::check_key(key)?;
    let view = base.view();
    let KeyLocation { position, storage_key } =
        base.locator.locate(dynamomini_coordinator::keyspace(&view, namespace)?, key);
    let owners = Owners::at(&view, namespace, position).all();

    // For each owner, look up two hints: the hint for this key, and the bucket hint. A bucket hint means that the owner
    // may have missed writes to any key of the bucket.
    let mut storage_keys = vec![storage_key.clone()];
    for owner in &owners {
        storage_keys.extend(hint_record::hint_and_bucket_hint_keys(*owner, &storage_key));
    }
    let mut stored = base.replica.fetch(storage_keys).await?.into_iter();

    let record = stored.next().flatten();
    let hints: Vec<bool> = stored.map(|hint| hint.is_some()).collect();
    let hinted = owners.iter().zip(hints.chunks(2)).filter(|(_, hints)| hints.contains(&true));
    let hints = match record {
        Some(_) => hinted.map(|(owner, _)| view.name_of(*owner)).collect(),
        // Without a local record there is nothing to deliver, even if a bucket hint exists, so report no hints.
        None => Vec::new(),
    };

    if let Some(record) = &record {
        // This starts the repair of an unreadable record. The reply describes the error.
        drop(base.replica.verify(&storage_key.key, record));
    }
    Ok(KeyState {
        content: content(&base.locator, &storage_key, record),
        hints,
        wall_ms: base.env.wall_ms(),
        redis_arguments: base.replica.read_command(&storage_key),
    })
}

fn content(locator: &KeyLocator, storage_key: &StorageKey, record: Option<bytes::Bytes>) -> KeyContent {
    let Some(record) = record else { return KeyContent::Nothing };
    match record::decode(locator.hash(), &storage_key.key, &record) {
        Err(error) => KeyContent::Unreadable(error.to_string()),
        Ok(state) => KeyContent::Record {
            digest: record::digest(&record).unwrap_or(0),
            versions: state.versions().iter().map(version).collect(),
        },
    }
}

fn version(version: &Version) -> StoredVersion {
    StoredVersion {
        dot: version.dot,
        stamp: version.stamp,
        expires_at: version.expires_at,
        bytes: version.value.as_ref().map(|value| u64::try_from(value.len()).unwrap_or(u64::MAX)),
    }
}
