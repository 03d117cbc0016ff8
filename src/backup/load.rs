//! Writes to an atomic namespace under a lease. `src/atomic/leases.rs` describes the protocol.
//!
//! A restore calls [`Loader::lock`], [`Loader::replace_records`] and [`Loader::commit_restore`]. An import calls
//! [`Loader::import`]. Every use ends with [`Loader::release`].

use std::collections::BTreeMap;

use anyhow::bail;
use bytes::Bytes;
use dynamomini_client::Client;
use dynamomini_collections::{Audit, EncodedValue, Header, Inventory};
use dynamomini_common::knobs::Knob;
use dynamomini_model::internal_key;
use dynamomini_model::types::Namespace;
use dynamomini_wire::backup::{BackupReply, BackupRequest};
use dynamomini_wire::blob::Blob;
use dynamomini_wire::load::{LoadRecord, LoadStep};
use futures_util::{StreamExt, TryStreamExt, stream};

use crate::{limits, waiting};

const UNEXPECTED_REPLY: &str = "a node sent an unexpected response type; upgrade the node or this program";

/// The holder of a lease. Every method but [`Self::release`] fails once the lease has ended.
#[derive(Clone)]
pub struct Loader {
    client: Client,
    namespace: Namespace,
    lease: u64,
}

impl Loader {
    /// Acquires a lease.
    pub async fn acquire(client: &Client, namespace: &Namespace) -> anyhow::Result<Self> {
        let BackupReply::Lease(lease) = send(client, BackupRequest::AcquireLease(namespace.clone())).await? else {
            bail!(UNEXPECTED_REPLY);
        };
        Ok(Self { client: client.clone(), namespace: namespace.clone(), lease })
    }

    /// Locks the namespace for a restore of the keys with a prefix. Unless `replace` is set, there must be no such keys.
    pub async fn lock(&self, prefix: &[u8], replace: bool) -> anyhow::Result<()> {
        self.step(LoadStep::BeginRestore { prefix: Blob::copy(prefix), replace }).await
    }

    /// Replaces the data of the locked namespace. Returns the keys of the collections that were left out because
    /// `records` lacks some of their pages.
    pub async fn replace_records(
        &self,
        records: impl Iterator<Item = anyhow::Result<LoadRecord>>,
    ) -> anyhow::Result<Vec<Bytes>> {
        self.clear().await?;

        // Headers are held back until their collections are known to be complete. If a header were written and deleted
        // again instead, a delayed duplicate of the write could bring it back.
        let mut inventory = Inventory::default();
        let mut expiries = BTreeMap::new();
        let others = records.filter(|record| {
            let Ok(LoadRecord { key, value: Some(value), expires_at }) = record else { return true };
            inventory.set(key, Some(value));
            let is_header = !internal_key::is_internal(key) && Header::decode(value).is_some();
            if is_header && let Some(expires_at) = expires_at {
                expiries.insert(Box::<[u8]>::from(&key[..]), *expires_at);
            }
            !is_header
        });
        self.write(others, limits::RESTORE_CONCURRENCY).await?;

        let Audit { broken, unreferenced } = inventory.audit();
        let complete =
            inventory.headers().filter(|(key, _)| broken.binary_search_by(|other| other[..].cmp(key)).is_err());
        let headers = complete.map(|(key, header)| LoadRecord {
            key: Blob::copy(key),
            value: Some(Blob(header.encode())),
            expires_at: expiries.get(key).copied(),
        });
        let deletions =
            unreferenced.into_iter().map(|key| LoadRecord { key: Blob(key), value: None, expires_at: None });
        self.write(headers.chain(deletions).map(Ok), limits::RESTORE_CONCURRENCY).await?;
        Ok(broken)
    }

    /// Makes the restored data visible.
    pub async fn commit_restore(&self) -> anyhow::Result<()> {
        self.step(LoadStep::CommitRestore).await
    }

    /// Deletes the data of an unfinished restore, and unlocks the namespace.
    pub async fn abandon_restore(&self) -> anyhow::Result<()> {
        self.step(LoadStep::BeginAbandon).await?;
        self.clear().await?;
        self.commit_restore().await
    }

    /// Overwrites a key with the result of [`EncodedValue::paged`]. The key changes after all pages are stored.
    pub async fn import(&self, key: &Bytes, collection: &EncodedValue, expires_at: Option<u64>) -> anyhow::Result<()> {
        let Some((header, (root, pages))) =
            Header::decode(collection.stored()).zip(collection.unsaved_pages().split_last())
        else {
            bail!("the collection has no pages");
        };
        self.step(LoadStep::BeginImport(header.id)).await?;

        // The root page comes first, so that the pages of an interrupted import are found quickly.
        let records = std::iter::once(root).chain(pages).map(|(key, page)| {
            Ok(LoadRecord { key: Blob(key.clone()), value: page.clone().map(Blob), expires_at: None })
        });
        self.write(records, 1).await?;

        let header = LoadRecord { key: Blob(key.clone()), value: Some(Blob(header.encode())), expires_at };
        self.step(LoadStep::CommitImport(header)).await
    }

    /// Ends the lease. The namespace stays locked if a restore has changed it and has not committed.
    pub async fn release(self) {
        Box::pin(waiting::release(&self.client, BackupRequest::Load(self.namespace, self.lease, LoadStep::Release)))
            .await;
    }

    /// Takes a single step.
    pub async fn step(&self, step: LoadStep) -> anyhow::Result<()> {
        send(&self.client, BackupRequest::Load(self.namespace.clone(), self.lease, step)).await.map(drop)
    }

    async fn clear(&self) -> anyhow::Result<()> {
        let mut cursor = None;
        loop {
            match send(&self.client, BackupRequest::Clear(self.namespace.clone(), self.lease, cursor)).await? {
                BackupReply::Cleared(None) => return Ok(()),
                BackupReply::Cleared(next) => cursor = next,
                _ => bail!(UNEXPECTED_REPLY),
            }
        }
    }

    async fn write(
        &self,
        records: impl Iterator<Item = anyhow::Result<LoadRecord>>,
        concurrency: usize,
    ) -> anyhow::Result<()> {
        let mut records = records.fuse();
        let batches = std::iter::from_fn(|| next_batch(&mut records).transpose());
        let requests = stream::iter(batches.enumerate()).map(|(node_index, batch)| async move {
            let request = BackupRequest::Load(self.namespace.clone(), self.lease, LoadStep::Write(batch?));
            anyhow::Ok(self.client.backup(node_index, &request).await?)
        });
        let mut replies = std::pin::pin!(requests.buffered(concurrency));
        while waiting::explain(&self.client, replies.try_next()).await?.is_some() {}
        Ok(())
    }
}

/// Takes as many records as fit into one request. Returns `None` at the end.
fn next_batch(
    records: &mut impl Iterator<Item = anyhow::Result<LoadRecord>>,
) -> anyhow::Result<Option<Vec<LoadRecord>>> {
    // A request is one transaction, whose limit a simulation can shrink below the size of a request. A quarter of the
    // limit is left for the last record, and for the earlier transactions of the sequencer's batch.
    let changed_bytes_max = Knob::TransactionSize.size(limits::ATOMIC_CHANGED_BYTES_MAX) / 4 * 3;
    let mut batch = Vec::new();
    let mut bytes = 0;
    while batch.len() < limits::RESTORED_RECORDS_MAX
        && bytes < limits::RESTORED_BYTES
        && bytes + batch.len() * limits::ATOMIC_KEY_OVERHEAD < changed_bytes_max
    {
        let Some(record) = records.next().transpose()? else { break };
        bytes += record.size();
        batch.push(record);
    }
    Ok((!batch.is_empty()).then_some(batch))
}

async fn send(client: &Client, request: BackupRequest) -> anyhow::Result<BackupReply> {
    Box::pin(waiting::explain(client, client.backup(0, &request))).await
}
