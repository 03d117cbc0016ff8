//! Reading whole records, tombstones and contexts included, as a quorum of their owners holds them: for backups.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::try_join_all;

use crate::common::limits;
use crate::model::record;
use crate::model::types::{Consistency, Namespace};
use crate::model::version::Siblings;
use crate::placement::view::ClusterView;
use crate::replication::coordinate::get::{self, Level, Mode};
use crate::replication::coordinate::scan::Scan;
use crate::replication::coordinate::scope::RequestScope;
use crate::replication::coordinate::{Coordinator, needed, policy, ring};
use crate::replication::replica::places::Places;
use crate::wire::backup::{BackupReply, ReadRequest, RecordsPageRequest};
use crate::wire::blob::Blob;
use crate::wire::rpc::{self, Fetched, ServeError, Verb};

/// How many replicas must answer: a majority, unless somebody says otherwise, since one may lag whatever R is.
pub(super) fn answering(
    view: &ClusterView,
    namespace: &Namespace,
    asked: Option<Consistency>,
) -> Result<u8, ServeError> {
    let policy = policy(view, namespace)?;
    let standard = needed(view, policy, Verb::Read, asked)?;
    let members = u8::try_from(view.members().len()).unwrap_or(u8::MAX);
    Ok(if asked.is_some() { standard } else { standard.max((policy.n / 2 + 1).min(members)) })
}

/// What is told of a record.
fn told(places: &Places, stored: &Bytes, state: &Siblings, digest_only: bool) -> Fetched {
    if state.is_empty() {
        return Fetched::Missing;
    }
    let encoded = record::encode(places.hash(), stored, state);
    match record::digest(&encoded) {
        Some(digest) if digest_only => Fetched::Digest(digest),
        _ => Fetched::Record(Blob(encoded)),
    }
}

/// Reads a page.
pub(crate) async fn page(
    coordinator: &Arc<Coordinator>,
    request: RecordsPageRequest,
    scope: RequestScope<'_>,
) -> Result<BackupReply, ServeError> {
    let RecordsPageRequest { namespace, cursor, r, digest_only } = request;
    let view = coordinator.view();
    let ring = ring(&view, &namespace)?;
    let needed = answering(&view, &namespace, r)?;
    let prefix = record::namespaced_key(&namespace, b"");
    // A backup keeps explicit deletes, so that restoring it applies them. It omits expired records.
    let wall_ms = coordinator.env.wall_ms();
    let scan = Scan {
        coordinator,
        ring,
        needed,
        namespace: &namespace,
        prefix,
        limit: limits::SCAN_PAGE_MAX,
        wall_ms,
        with_deletes: true,
        scope,
    };

    let show = |stored: &Bytes, _: &Bytes, state: &Siblings| {
        let told = told(&coordinator.places, stored, state, digest_only);
        let size = if let Fetched::Record(record) = &told { record.len() } else { 0 };
        Some((told, size))
    };
    let (items, next) = scan.read(cursor, show).await?;
    Ok(BackupReply::Page { items, next })
}

/// Reads the records of some keys: as many as fit an answer, and one at least.
pub(crate) async fn read(
    coordinator: &Arc<Coordinator>,
    request: ReadRequest,
    scope: RequestScope<'_>,
) -> Result<BackupReply, ServeError> {
    /// Keys that are read at the same time.
    const AT_ONCE: usize = 16;

    let ReadRequest { namespace, keys, r } = request;
    if keys.len() > limits::BATCH_KEYS_MAX {
        let text = format!("{} keys in one request, the limit is {}", keys.len(), limits::BATCH_KEYS_MAX);
        return Err(ServeError::Limit(text));
    }

    // As work in the background, whose pace goes by what clients ask for.
    let scope = scope.in_background();
    let view = coordinator.view();
    let level = Level { needed: answering(&view, &namespace, r)?, mode: Mode::Plain };
    let ring = ring(&view, &namespace)?;
    let policy = policy(&view, &namespace)?;

    let read_one = async |key: &Blob| {
        rpc::check_key(key)?;
        let storage_key = coordinator.places.of(&namespace, key).storage_key;
        let state = Box::pin(get::read(coordinator, ring, policy, &storage_key, level, scope)).await?;
        Ok::<_, ServeError>(told(&coordinator.places, &storage_key.key, &state, false))
    };

    let mut found = Vec::with_capacity(keys.len());
    let mut bytes = 0;
    for some in keys.chunks(AT_ONCE) {
        for record in try_join_all(some.iter().map(read_one)).await? {
            let size = if let Fetched::Record(record) = &record { record.len() } else { 0 };
            if !found.is_empty() && bytes + size > limits::BATCH_BYTES_MAX {
                return Ok(BackupReply::Read(found));
            }
            bytes += size;
            found.push(record);
        }
    }
    Ok(BackupReply::Read(found))
}
