//! Quorum reads of whole records, including tombstones and contexts, for backups.
//!
//! The checksum of a returned record is computed with the namespace name instead of the keyspace. A backup can
//! therefore be verified offline, and can be restored even after the namespace was dropped and created again.

use std::sync::Arc;

use bytes::Bytes;
use dynamomini_common::limits;
use dynamomini_membership::members::peer::Access;
use dynamomini_model::record;
use dynamomini_model::types::{Consistency, Namespace};
use dynamomini_model::version::Siblings;
use dynamomini_placement::quorum::{Quorum, SiteMajorities};
use dynamomini_placement::ring::Ring;
use dynamomini_placement::view::ClusterView;
use dynamomini_replica::locator::KeyLocator;
use dynamomini_storage::StorageKey;
use dynamomini_wire::backup::{BackupReply, ReadRequest, RecordsPageRequest};
use dynamomini_wire::blob::Blob;
use dynamomini_wire::error::{ServeError, Verb};
use dynamomini_wire::rpc;
use dynamomini_wire::rpc::Fetched;
use futures_util::future::{BoxFuture, try_join_all};
use tokio::time::Instant;

use crate::read_level::{ReadLevel, ReadMode};
use crate::scan::checksums::{self, PageChecksums};
use crate::scan::{PageEnd, Scan, Selection, needs_all_owners};
use crate::scope::RequestScope;
use crate::{Coordinator, get, keyspace, policy, quorum, ring, settle};

/// Returns the read quorum for a backup. The default is at least a majority, because any one replica may lag. If the
/// namespace uses per-site levels, a whole site may lag, so the default is a majority in every site.
fn backup_quorum(
    view: &ClusterView,
    namespace: &Namespace,
    requested: Option<Consistency>,
) -> Result<Quorum, ServeError> {
    let policy = policy(view, namespace)?;
    let quorum = quorum(view, namespace, Verb::Read, requested)?;
    if requested.is_some() {
        return Ok(quorum);
    }
    let members = u8::try_from(view.members().len()).unwrap_or(u8::MAX);
    let sites =
        if policy.r.is_per_site() || policy.w.is_per_site() { SiteMajorities::Each } else { SiteMajorities::None };
    let majority = Quorum::any(quorum.count().max((policy.n / 2 + 1).min(members)));
    let per_site = Quorum::of_sites(ring(view, namespace)?, &sites);
    Ok(if per_site.is_per_site() { per_site } else { majority })
}

/// Returns the quorum with which a watch reads keys. Unlike a backup, a watch need not wait for other sites, because it
/// reports their writes when those arrive.
pub(crate) fn watch_quorum(view: &ClusterView, namespace: &Namespace) -> Result<Quorum, ServeError> {
    let default = quorum(view, namespace, Verb::Read, None)?;
    if default.is_local() { Ok(default) } else { backup_quorum(view, namespace, None) }
}

/// Converts a merged state to a record or digest for the response.
pub fn to_fetched(
    locator: &KeyLocator,
    namespace: &Namespace,
    key: &[u8],
    state: &Siblings,
    digest_only: bool,
) -> Fetched {
    if state.is_empty() {
        return Fetched::Missing;
    }
    let encoded = record::encode(locator.hash(), &record::namespaced_key(namespace, key), state);
    match record::digest(&encoded) {
        Some(digest) if digest_only => Fetched::Digest(digest),
        _ => Fetched::Record(Blob(encoded)),
    }
}

/// Returns the scan with which a backup reads a namespace.
fn backup_scan<'a>(
    coordinator: &'a Arc<Coordinator>,
    view: &'a ClusterView,
    namespace: &Namespace,
    r: Option<Consistency>,
    scope: RequestScope<'a>,
) -> Result<Scan<'a>, ServeError> {
    let needed = backup_quorum(view, namespace, r)?;
    let keyspace = keyspace(view, namespace)?;
    Ok(Scan {
        coordinator,
        ring: ring(view, namespace)?,
        needed,
        asks_all_owners: needs_all_owners(coordinator, view, namespace, needed),
        keyspace,
        prefix: keyspace.key(b""),
        limit: limits::SCAN_PAGE_MAX,
        wall_ms: coordinator.env.expiry_ms(),
        // A backup includes the tombstones of explicit deletes, so that a restore applies those deletes. Expired records
        // are omitted.
        selection: Selection::WithDeletes,
        is_complete: &|_| false,
        scope,
    })
}

/// Returns the [sum of the checksums](crate::scan::checksums) in each bucket, as far as a quorum agrees on it.
pub fn checksums<'a>(
    coordinator: &'a Arc<Coordinator>,
    namespace: &'a Namespace,
    r: Option<Consistency>,
    scope: RequestScope<'a>,
) -> BoxFuture<'a, Result<Vec<Option<u64>>, ServeError>> {
    Box::pin(async move {
        let view = coordinator.view();
        checksums::of_buckets(&backup_scan(coordinator, &view, namespace, r, scope)?, namespace).await
    })
}

/// Reads one page of records.
pub fn page<'a>(
    coordinator: &'a Arc<Coordinator>,
    request: RecordsPageRequest,
    scope: RequestScope<'a>,
) -> BoxFuture<'a, Result<BackupReply, ServeError>> {
    Box::pin(async move {
        let RecordsPageRequest { namespace, cursor, r, digest_only } = request;
        let view = coordinator.view();
        let scan = backup_scan(coordinator, &view, &namespace, r, scope)?;
        let checksums = PageChecksums::request(&scan, &namespace, cursor.as_ref()).await;
        let is_complete = |partition| checksums.match_local(&scan, partition);
        let scan = Scan { is_complete: &is_complete, ..scan.clone() };

        let to_item = |_: &Bytes, key: &Bytes, state: &Siblings| {
            let fetched = to_fetched(&coordinator.locator, &namespace, key, state, digest_only);
            let size = if let Fetched::Record(record) = &fetched { record.len() } else { 0 };
            Some((fetched, size))
        };
        let (items, next) = scan.read(cursor, PageEnd::AtLimit, to_item).await?;
        Ok(BackupReply::Page { items, next })
    })
}

/// Brings the values of a key to all of its owners that are up, so that any majority has them. As in a scan, a failure
/// leaves the decision to the majority.
async fn repair_all_owners(
    coordinator: &Coordinator,
    ring: &Ring,
    key: &StorageKey,
    needed: Quorum,
    scope: RequestScope<'_>,
) {
    let owners = ring.preference_list(coordinator.locator.partition_in(ring, key));
    let available = owners.iter().filter(|owner| coordinator.peer(**owner).accepts(Access::Read)).count();
    let available = u8::try_from(available).unwrap_or(u8::MAX);
    if available <= needed.size() {
        return;
    }

    let level = ReadLevel { needed: Quorum::any(available), mode: ReadMode::Repairing };
    let now = Instant::now();
    let scope = RequestScope { deadline: now + scope.deadline.saturating_duration_since(now) / 4, ..scope };
    if let Err(error) = get::read(coordinator, ring, key, level, scope).await {
        tracing::debug!(request = %scope.trace, %error, "failed to read a key from all owners; will use a majority");
    }
}

/// Reads the records of the given keys. Returns as many as fit into a response, and at least one.
pub fn read<'a>(
    coordinator: &'a Arc<Coordinator>,
    request: ReadRequest,
    scope: RequestScope<'a>,
) -> BoxFuture<'a, Result<BackupReply, ServeError>> {
    Box::pin(async move {
        /// The number of keys that are read concurrently.
        const CONCURRENCY: usize = 16;

        let ReadRequest { namespace, keys, r } = request;
        if keys.len() > limits::BATCH_KEYS_MAX {
            let text = format!("{} keys in one request, the limit is {}", keys.len(), limits::BATCH_KEYS_MAX);
            return Err(ServeError::Limit(text.into()));
        }

        // Run as background work, so that the replicas do not count it as client load.
        let scope = scope.in_background();
        let view = coordinator.view();
        let needed = backup_quorum(&view, &namespace, r)?;
        let plain = ReadLevel { needed, mode: ReadMode::Plain };
        let ring = ring(&view, &namespace)?;
        let keyspace = keyspace(&view, &namespace)?;
        let asks_all_owners = needs_all_owners(coordinator, &view, &namespace, needed);

        let read_one = async |key: &Blob| {
            rpc::check_key(key)?;
            let storage_key = coordinator.locator.locate(keyspace, key).storage_key;
            if asks_all_owners {
                Box::pin(repair_all_owners(coordinator, ring, &storage_key, needed, scope)).await;
            }
            let level = settle::level(coordinator, &view, &storage_key, needed).unwrap_or(plain);
            let state = Box::pin(get::read(coordinator, ring, &storage_key, level, scope)).await?;
            Ok::<_, ServeError>(to_fetched(&coordinator.locator, &namespace, key, &state, false))
        };

        let mut found = Vec::with_capacity(keys.len());
        let mut bytes = 0;
        for chunk in keys.chunks(CONCURRENCY) {
            for record in try_join_all(chunk.iter().map(read_one)).await? {
                let size = if let Fetched::Record(record) = &record { record.len() } else { 0 };
                if !found.is_empty() && bytes + size > limits::BATCH_BYTES_MAX {
                    return Ok(BackupReply::Read(found));
                }
                bytes += size;
                found.push(record);
            }
        }
        Ok(BackupReply::Read(found))
    })
}
