//! The loop that reads: what is asked for at the same time is one call of the storage.

use std::sync::Arc;

use tokio::sync::mpsc;
use tokio::time::Instant;
use tracing::Instrument;

use crate::common::env::Env;
use crate::common::limits;
use crate::replication::replica::errors::storage_error;
use crate::replication::replica::op::ReplyTo;
use crate::replication::replica::writes::{EPOCH_TRIES, next};
use crate::replication::stats::{Call, Meters, Stage};
use crate::storage::{Engine, Held, StorageKey, StoreError};
use crate::wire::rpc::ServeError;

/// A read of some records.
pub(super) struct Read {
    pub(super) storage_keys: Vec<StorageKey>,
    pub(super) since: Instant,
    /// When nobody waits for it any more, if that is known.
    pub(super) until: Option<Instant>,
    pub(super) reply: ReplyTo<Vec<Held>>,
}

/// Reads whatever is asked for in one go; while one batch is read, the next gathers.
pub(super) async fn serve_reads(engine: Engine, mut inbox: mpsc::Receiver<Read>, meters: Arc<Meters>, env: Env) {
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
            meters.passed(Stage::ReadQueue, now.saturating_duration_since(read.since));
        }
        let reads = still_wanted(reads, now, &meters);
        if reads.is_empty() {
            continue;
        }

        let storage_keys: Vec<StorageKey> = reads.iter().flat_map(|read| read.storage_keys.iter().cloned()).collect();
        let span = tracing::debug_span!("read_batch", keys = storage_keys.len());
        let records = read_all(&engine, &storage_keys).instrument(span).await;
        meters.stored(Call::Read, now.elapsed(), &records);

        match records {
            Ok(records) => {
                let mut records = records.into_iter();
                for read in reads {
                    let own = records.by_ref().take(read.storage_keys.len()).collect();
                    drop(read.reply.send(Ok(own)));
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

/// Those that somebody still waits for; the others are told, if they can be.
fn still_wanted(reads: Vec<Read>, now: Instant, meters: &Meters) -> Vec<Read> {
    let is_wanted = |read: &Read| !read.reply.is_closed() && read.until.is_none_or(|until| now < until);
    if reads.iter().all(is_wanted) {
        return reads;
    }

    let (wanted, others): (Vec<_>, Vec<_>) = reads.into_iter().partition(is_wanted);
    meters.reads_dropped.count(others.len());
    for read in others {
        let late = ServeError::Deadline("the read waited in the replica's queue until nobody wanted it".to_owned());
        drop(read.reply.send(Err(late)));
    }
    wanted
}

async fn read_all(engine: &Engine, storage_keys: &[StorageKey]) -> Result<Vec<Held>, StoreError> {
    let mut records = Vec::with_capacity(storage_keys.len());
    for chunk in storage_keys.chunks(limits::STORE_CALL_MAX) {
        let mut result = engine.get_held(chunk).await;
        for _ in 1..EPOCH_TRIES {
            if !matches!(result, Err(StoreError::EpochChanged)) {
                break;
            }
            result = engine.get_held(chunk).await;
        }
        records.extend(result?);
    }
    Ok(records)
}
