//! The read loop, which combines concurrent reads into one storage call.

use std::sync::Arc;

use tokio::sync::mpsc;
use tokio::time::Instant;
use tracing::Instrument;

use crate::common::env::Env;
use crate::common::limits;
use crate::replication::replica::errors::storage_error;
use crate::replication::replica::op::ReplyTo;
use crate::replication::replica::writes::{EPOCH_ATTEMPTS, next};
use crate::replication::stats::{Meters, Stage, StorageCall};
use crate::storage::{Engine, StorageKey, StoreError, StoredValue};
use crate::wire::error::ServeError;

/// A queued read.
pub(super) struct QueuedRead {
    pub(super) storage_keys: Vec<StorageKey>,
    pub(super) queued_at: Instant,
    /// The caller's deadline, if it has one.
    pub(super) deadline: Option<Instant>,
    pub(super) reply: ReplyTo<Vec<StoredValue>>,
}

/// Serves queued reads in batches. The next batch accumulates while one is being read.
pub(super) async fn serve_reads(engine: Engine, mut inbox: mpsc::Receiver<QueuedRead>, meters: Arc<Meters>, env: Env) {
    while let Some(first) = next(&env, &mut inbox).await {
        let now = Instant::now();
        let mut reads = vec![first];
        let mut count = reads[0].storage_keys.len();
        while count < limits::STORE_BATCH_MAX {
            let Ok(read) = inbox.try_recv() else { break };
            count += read.storage_keys.len();
            reads.push(read);
        }

        for read in &reads {
            meters.record_stage(Stage::ReadQueue, now.saturating_duration_since(read.queued_at));
        }
        let reads = drop_expired(reads, now, &meters);
        if reads.is_empty() {
            continue;
        }

        let storage_keys: Vec<StorageKey> = reads.iter().flat_map(|read| read.storage_keys.iter().cloned()).collect();
        let span = tracing::debug_span!("read_batch", keys = storage_keys.len());
        let records = read_all(&engine, &storage_keys).instrument(span).await;
        meters.record_storage_call(StorageCall::Read, now.elapsed(), &records);

        match records {
            Ok(records) => {
                let mut records = records.into_iter();
                for read in reads {
                    let values = records.by_ref().take(read.storage_keys.len()).collect();
                    drop(read.reply.send(Ok(values)));
                }
            }
            // One unreadable record must not fail the reads that merely share its batch.
            Err(StoreError::ReadFailed(_)) if reads.len() > 1 => {
                for read in reads {
                    let values = read_all(&engine, &read.storage_keys).await;
                    drop(read.reply.send(values.map_err(|error| storage_error(&error))));
                }
            }
            Err(error) => {
                let error = storage_error(&error);
                for read in reads {
                    drop(read.reply.send(Err(error.clone())));
                }
            }
        }
    }
}

/// Removes the reads whose caller is gone or whose deadline has passed, and fails them.
fn drop_expired(reads: Vec<QueuedRead>, now: Instant, meters: &Meters) -> Vec<QueuedRead> {
    let is_live = |read: &QueuedRead| !read.reply.is_closed() && read.deadline.is_none_or(|deadline| now < deadline);
    if reads.iter().all(is_live) {
        return reads;
    }

    let (live, expired): (Vec<_>, Vec<_>) = reads.into_iter().partition(is_live);
    meters.reads_dropped.count(expired.len());
    for read in expired {
        let error = ServeError::Deadline("the read timed out in the replica's queue".to_owned());
        drop(read.reply.send(Err(error)));
    }
    live
}

async fn read_all(engine: &Engine, storage_keys: &[StorageKey]) -> Result<Vec<StoredValue>, StoreError> {
    let mut records = Vec::with_capacity(storage_keys.len());
    for chunk in storage_keys.chunks(limits::STORE_CALL_MAX) {
        let mut result = engine.get_stored(chunk).await;
        for _ in 1..EPOCH_ATTEMPTS {
            if !matches!(result, Err(StoreError::EpochChanged)) {
                break;
            }
            result = engine.get_stored(chunk).await;
        }
        records.extend(result?);
    }
    Ok(records)
}
