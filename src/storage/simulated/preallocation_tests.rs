//! The cost of preallocation: the zeros that a store writes, and the metadata updates that they save.

use super::tests::open;
use super::*;
use crate::contract::{delete, get, put};
use crate::{Engine, limits};

const VALUE_BYTES: u32 = 2_000;
const RECORDS: u32 = 4_000;
const SMALL_BATCH: u32 = 4;
const LARGE_BATCH: u32 = 100;

#[derive(Debug)]
struct Cost {
    /// The bytes written to the disk per byte of values.
    amplification: f64,
    metadata_syncs_per_batch: f64,
}

fn new_disk() -> Disk {
    let disk = Disk::new([1; 32]);
    disk.set_file_length(limits::STORE_FILE_MIN);
    disk
}

/// Writes `RECORDS` records in batches. They take their keys from the first `keys` numbers, in turn.
async fn write_records(disk: &Disk, engine: &Engine, keys: u32, batch_length: u32) -> Cost {
    let earlier_bytes = disk.bytes_written();
    let earlier_syncs = disk.lock().metadata_syncs;
    for first in (0..RECORDS).step_by(batch_length as usize) {
        let record = |number: u32| put(1, (number % keys).to_be_bytes(), vec![1; VALUE_BYTES as usize]);
        engine.write(engine.epoch(), (first..first + batch_length).map(record).collect()).await.unwrap();
        tokio::time::sleep(Duration::from_millis(1)).await;
    }

    let bytes = disk.bytes_written() - earlier_bytes;
    let syncs = disk.lock().metadata_syncs - earlier_syncs;
    Cost {
        amplification: bytes as f64 / f64::from(RECORDS * VALUE_BYTES),
        metadata_syncs_per_batch: syncs as f64 / f64::from(RECORDS / batch_length),
    }
}

#[tokio::test(start_paused = true)]
async fn bulk_load_writes_no_zeros() {
    let disk = new_disk();
    let cost = write_records(&disk, &open(&disk, Durability::EveryBatch), RECORDS, LARGE_BATCH).await;
    assert!(cost.amplification < 1.1, "{cost:?}");
}

#[tokio::test(start_paused = true)]
async fn unsynced_batches_write_no_zeros() {
    let disk = new_disk();
    let engine = open(&disk, Durability::Interval(Duration::from_millis(100)));
    let cost = write_records(&disk, &engine, RECORDS, SMALL_BATCH).await;
    assert!(cost.amplification < 1.1, "{cost:?}");
}

#[tokio::test(start_paused = true)]
async fn small_batches_rarely_sync_metadata() {
    let disk = new_disk();
    let engine = open(&disk, Durability::EveryBatch);
    // The first file of a store is not preallocated.
    let first_file = put(2, "key", vec![1; usize::try_from(limits::STORE_FILE_MIN).unwrap()]);
    engine.write(engine.epoch(), vec![first_file]).await.unwrap();
    tokio::time::sleep(Duration::from_millis(1)).await;

    let cost = write_records(&disk, &engine, RECORDS, SMALL_BATCH).await;
    assert!(cost.metadata_syncs_per_batch < 0.05, "{cost:?}");
    // The spare files have cost no writes.
    assert!(cost.amplification < 2.1, "{cost:?}");
}

#[tokio::test(start_paused = true)]
async fn reused_files_need_no_zeros() {
    const KEYS: u32 = 100;
    let disk = new_disk();
    let engine = open(&disk, Durability::EveryBatch);
    // The log reaches its steady size.
    for _ in 0..2 {
        write_records(&disk, &engine, KEYS, SMALL_BATCH).await;
    }

    let cost = write_records(&disk, &engine, KEYS, SMALL_BATCH).await;
    assert!(cost.amplification < 1.1 && cost.metadata_syncs_per_batch < 0.01, "{cost:?}");
}

#[tokio::test(start_paused = true)]
async fn spares_are_filled_if_allocation_is_unsupported() {
    let disk = new_disk();
    disk.set_file_length(2 * limits::STORE_FILL_PIECE + 4_096);
    disk.lock().can_allocate = false;
    disk.lock().thin = false;
    let engine = open(&disk, Durability::EveryBatch);
    write_records(&disk, &engine, RECORDS, SMALL_BATCH).await;

    // The spare files still reserve space for a delete.
    disk.limit_capacity(0);
    let mut key = RECORDS;
    while engine.write(engine.epoch(), vec![put(1, key.to_be_bytes(), vec![1; 100_000])]).await.is_ok() {
        key += 1;
    }
    engine.write(engine.epoch(), vec![delete(1, [0; 4])]).await.unwrap();
    assert_eq!(get(&engine, 1, [0; 4]).await, None);
}
