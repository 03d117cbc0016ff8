//! Exports and imports of the collections that an atomic namespace stores in pages.
//!
//! A collection that exceeds the limits of one value is transferred page by page with backup requests, so it takes an
//! administrator certificate. The program holds one such collection in memory at a time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use dynamomini_client::Client;
use dynamomini_collections::{EncodedValue, Header, Value};
use dynamomini_common::env::{Env, millis};
use dynamomini_model::internal_key::PageSource;
use dynamomini_model::record;
use dynamomini_model::types::Namespace;
use dynamomini_wire::backup::{BackupReply, BackupRequest, ReadRequest};
use dynamomini_wire::blob::Blob;
use dynamomini_wire::rpc::Fetched;
use parking_lot::Mutex;
use rand::Rng;

use crate::load::Loader;
use crate::snapshot::with_snapshot;
use crate::{limits, waiting};

const UNEXPECTED_REPLY: &str = "a node sent an unexpected response type; upgrade the node or this program";

/// A collection that exceeds the limits of one value.
#[derive(Debug)]
pub(super) struct LargeCollection {
    pub(super) key: Bytes,
    pub(super) value: Value,
    pub(super) ttl: Option<Duration>,
}

/// Pages in memory.
#[derive(Debug, Default)]
pub(super) struct PageMap(Mutex<PageMapState>);

#[derive(Debug, Default)]
struct PageMapState {
    pages: BTreeMap<Bytes, Bytes>,
    /// The keys of the absent pages that a collection has asked for.
    missing: BTreeSet<Bytes>,
    is_unusable: bool,
}

impl PageSource for PageMap {
    fn page(&self, key: &[u8]) -> Option<Bytes> {
        let state = &mut *self.0.lock();
        let page = state.pages.get(key).cloned();
        if page.is_none() {
            state.missing.insert(Bytes::copy_from_slice(key));
        }
        page
    }

    fn report_unusable_page(&self) {
        self.0.lock().is_unusable = true;
    }
}

impl PageMap {
    pub(super) fn insert(&self, key: Bytes, page: Bytes) {
        self.0.lock().pages.insert(key, page);
    }

    /// Assembles a collection. The error has the keys of absent pages, and is empty if a page is malformed.
    pub(super) fn assemble(self: &Arc<Self>, key: &Bytes, header: Header) -> Result<Value, BTreeSet<Bytes>> {
        let value = EncodedValue::open(header, key.clone(), self.clone()).read();
        let state = &mut *self.0.lock();
        let (missing, is_unusable) = (std::mem::take(&mut state.missing), std::mem::take(&mut state.is_unusable));
        if missing.is_empty() && !is_unusable { Ok(value) } else { Err(missing) }
    }
}

/// Reads a key of any size from a snapshot of its own. Returns the value with its expiry, unless the key is gone.
pub(super) async fn read(
    client: &Client,
    namespace: &Namespace,
    key: &Bytes,
) -> anyhow::Result<Option<(Value, Option<u64>)>> {
    let read = async |snapshot| {
        let mut values = read_values(client, namespace, snapshot, [key.clone()].into()).await?;
        let Some((stored, expires_at)) = values.remove(key) else { return Ok(None) };
        let Some(header) = Header::decode(&stored) else { return Ok(Some((Value::decode(&stored)?, expires_at))) };

        // Each round reads one more level of the collection's tree.
        let pages = Arc::new(PageMap::default());
        loop {
            let missing = match pages.assemble(key, header) {
                Ok(value) => return Ok(Some((value, expires_at))),
                Err(missing) => missing,
            };
            let count = missing.len();
            let found = read_values(client, namespace, snapshot, missing).await?;
            ensure!(count > 0 && found.len() == count, "a page of the collection is missing or corrupt");
            found.into_iter().for_each(|(key, (page, _))| pages.insert(key, page));
        }
    };
    Box::pin(with_snapshot(client, namespace, read)).await
}

/// Returns the values that the keys have in a snapshot, with their expiry times.
async fn read_values(
    client: &Client,
    namespace: &Namespace,
    snapshot: u64,
    keys: BTreeSet<Bytes>,
) -> anyhow::Result<BTreeMap<Bytes, (Bytes, Option<u64>)>> {
    let (keys, mut values) = (Vec::from_iter(keys.into_iter().map(Blob)), BTreeMap::new());
    let mut unread = &keys[..];
    while !unread.is_empty() {
        let keys = unread[..unread.len().min(limits::BATCH_KEYS_MAX)].to_vec();
        let request =
            BackupRequest::SnapshotRead(snapshot, ReadRequest { namespace: namespace.clone(), keys, r: None });
        let BackupReply::Read(records) = send(client, request).await? else { bail!(UNEXPECTED_REPLY) };
        let (read, rest) = unread.split_at_checked(records.len().max(1)).context(UNEXPECTED_REPLY)?;
        for (key, fetched) in read.iter().zip(records) {
            let Fetched::Record(encoded) = fetched else { continue };
            let state = record::decode(client.view().hash(), &record::namespaced_key(namespace, key), &encoded.0)?;
            values
                .extend(state.latest(0).and_then(|live| Some((key.0.clone(), (live.value.clone()?, live.expires_at)))));
        }
        unread = rest;
    }
    Ok(values)
}

/// Overwrites a key with a collection of any size. The key changes in one step, after all pages are stored.
pub(super) async fn write(
    env: &Env,
    client: &Client,
    namespace: &Namespace,
    LargeCollection { key, value, ttl }: &LargeCollection,
) -> anyhow::Result<()> {
    let view = client.view();
    let ttl = ttl.or_else(|| view.policy(namespace)?.ttl);
    let expires_at = ttl.map(|ttl| env.wall_ms().saturating_add(millis(ttl)));
    let paged = EncodedValue::paged(value, env.rng("import").next_u64(), key.clone(), Arc::new(PageMap::default()));
    let loader = Loader::acquire(client, namespace).await?;
    let result = loader.import(key, &paged, expires_at).await;
    loader.release().await;
    result
}

async fn send(client: &Client, request: BackupRequest) -> anyhow::Result<BackupReply> {
    waiting::explain(client, client.backup(0, &request)).await
}
