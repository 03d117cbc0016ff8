//! An owner's part of a direct read, in which the client compares the owners' responses itself.
//!
//! The owner makes the checks that a coordinator would otherwise make: the client must have chosen the owners from the
//! current layout, and no ownership change may be in progress.

use std::sync::Arc;

use dynamomini_model::record;
use dynamomini_model::version::Siblings;
use dynamomini_replica::fetch::FetchOptions;
use dynamomini_replica::locator::Owners;
use dynamomini_wire::direct::{DirectGet, DirectRead, DuplicatesReply, DuplicatesRequest};
use dynamomini_wire::error::ServeError;
use dynamomini_wire::rpc;
use dynamomini_wire::rpc::Fetched;

use crate::coordinator::Coordinator;
use crate::scope::RequestScope;
use crate::{get, keyspace, limits, policy};

/// Returns this owner's state of a key. After an error, the client repeats the read through a coordinator.
pub async fn direct_get(
    coordinator: &Arc<Coordinator>,
    DirectGet { namespace, key, layout, is_primary, .. }: DirectGet,
    scope: RequestScope<'_>,
) -> Result<DirectRead, ServeError> {
    rpc::check_key(&key)?;
    let view = coordinator.view();
    let location = coordinator.locator.locate(keyspace(&view, &namespace)?, &key);
    let is_owner = Owners::at(&view, &namespace, location.position).read.contains(&coordinator.id);
    if layout != view.version() || view.layout().next.is_some() || !is_owner {
        return Err(ServeError::Unavailable("the owners of the key are changing".into()));
    }
    if view.is_atomic(&namespace) {
        return Err(ServeError::Unavailable("an atomic namespace is read through its sequencer".into()));
    }
    coordinator.meters.direct_gets.increment();
    coordinator.meters.gets.count(usize::from(is_primary));

    let options = FetchOptions { digest_only: false, confirmed: true, header_only: false };
    let storage_key = &location.storage_key;
    let stored = match coordinator.replica.fetch_one(storage_key.clone(), options, scope.deadline).await?.fetched {
        Fetched::Missing => None,
        Fetched::Record(record) => Some(record.0),
        Fetched::Unconfirmed | Fetched::Digest(_) => {
            return Err(ServeError::Unavailable("the key has a consensus round in progress".into()));
        }
    };

    let decode = |record| coordinator.replica.decode(&storage_key.key, record);
    let state = stored.as_ref().map_or_else(|| Ok(Siblings::new()), decode)?;
    let conflict = policy(&view, &namespace)?.conflict;
    let wall_ms = coordinator.env.expiry_ms();
    if state.has_expired(conflict, wall_ms) {
        return Err(ServeError::Unavailable("the key has expired, and a coordinator must delete it".into()));
    }
    let is_small = stored.as_ref().is_none_or(|record| record.len() <= limits::DIRECT_READ_BYTES_MAX);
    let read = (is_primary || is_small).then(|| get::to_get_result(conflict, location.position, &state, wall_ms));
    Ok(DirectRead { digest: stored.as_deref().and_then(record::digest), read })
}

/// Reports which writes to a key this node holds, and which of the given writes it has replaced.
pub async fn find_duplicates(
    coordinator: &Arc<Coordinator>,
    DuplicatesRequest { namespace, key, requests }: DuplicatesRequest,
    scope: RequestScope<'_>,
) -> Result<DuplicatesReply, ServeError> {
    rpc::check_key(&key)?;
    if requests.len() > limits::BATCH_KEYS_MAX {
        let text = format!("{} request IDs in one request, the limit is {}", requests.len(), limits::BATCH_KEYS_MAX);
        return Err(ServeError::Limit(text.into()));
    }
    let (view, replica) = (coordinator.view(), &coordinator.replica);
    let location = coordinator.locator.locate(keyspace(&view, &namespace)?, &key);
    let storage_key = &location.storage_key;

    // Read the record last, so that it includes the replacement of every write that is reported as replaced. A flagged
    // ID would make the replica store a retry marker, which a reader must not cause.
    let mut replaced = Vec::new();
    for request in requests {
        if replica.was_replaced(storage_key, request.without_retry_flag())? {
            replaced.push(request);
        }
    }
    let options = FetchOptions { digest_only: false, confirmed: false, header_only: false };
    let state = match replica.fetch_one(storage_key.clone(), options, scope.deadline).await?.fetched {
        Fetched::Record(record) => replica.decode(&storage_key.key, &record.0)?,
        Fetched::Missing | Fetched::Unconfirmed | Fetched::Digest(_) => Siblings::new(),
    };

    let (conflict, wall_ms) = (policy(&view, &namespace)?.conflict, coordinator.env.expiry_ms());
    let versions = state.versions().iter().filter(|version| version.is_minted() && !state.is_restored(version));
    Ok(DuplicatesReply {
        versions: versions.map(|version| (version.dot, version.request)).collect(),
        read: (!replaced.is_empty()).then(|| get::to_get_result(conflict, location.position, &state, wall_ms)),
        replaced,
    })
}
