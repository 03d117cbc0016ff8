//! Disk space: deletes on a full disk, and shrinking after a mass delete.

use rand::seq::SliceRandom;

use super::tests::open;
use super::*;
use crate::contract::{contents, delete, eventually, get, put, storage_key};
use crate::embedded::format::FileStart;
use crate::{Engine, Health, Mutation, StoreError};

const SYNCED: Durability = Durability::EveryBatch;
const TOMBSTONE: [u8; 60] = [0xdd; 60];

/// Writes tombstones the way the replica does: each record consists only of a header, and the batch also writes a
/// bookkeeping record to the system bucket.
async fn write_tombstones(engine: &Engine, keys: &[u32]) -> Result<(), StoreError> {
    let mut batch = vec![put(Bucket::SYSTEM.0, "bookkeeping", "x")];
    batch.extend(keys.iter().map(|key| put(1, key.to_be_bytes(), TOMBSTONE)));
    let headers = [vec![0], vec![TOMBSTONE.len(); keys.len()]].concat();
    engine.write_checked(engine.epoch(), batch, headers, true, None).await
}

fn record(key: u32, length: usize) -> Mutation {
    put(1, key.to_be_bytes(), vec![1; length])
}

/// Opens a store on a disk of 1 MB and fills it with values of `length` bytes. Returns the disk, the engine and the
/// number of records written.
async fn full_store(durability: Durability, length: usize) -> (Disk, Engine, u32) {
    let disk = Disk::new([1; 32]);
    disk.limit_capacity(1_000_000);
    let engine = open(&disk, durability);
    let per_batch = u32::try_from(4_000usize.div_ceil(length)).unwrap();
    let mut count = 0;
    loop {
        tokio::time::sleep(Duration::from_millis(1)).await;
        match engine.write(engine.epoch(), (count..count + per_batch).map(|key| record(key, length)).collect()).await {
            Ok(()) => count += per_batch,
            Err(StoreError::Full(_)) => return (disk, engine, count),
            Err(error) => panic!("{error}"),
        }
    }
}

// The values range from barely larger than a tombstone to larger than a file. Deleting the newest keys first is the
// worst case for a cleaner that starts with the oldest file.
#[tokio::test(start_paused = true)]
async fn deletes_free_a_full_disk() {
    for (durability, length) in [(SYNCED, 70), (Durability::Off, 1_000), (SYNCED, 9_000), (SYNCED, 70_000)] {
        for shuffled in [false, true] {
            let case = format!("{length} bytes, shuffled: {shuffled}");
            let (disk, engine, count) = full_store(durability, length).await;
            let mut keys: Vec<u32> = (0..count).rev().collect();
            if shuffled {
                keys.shuffle(&mut StdRng::seed_from_u64(1));
            }

            let (deleted, kept) = keys.split_at(keys.len() / 2);
            for keys in deleted.chunks(20) {
                eventually(&case, async || write_tombstones(&engine, keys).await.is_ok()).await;
            }
            // Remove the tombstones, as garbage collection would. For the smallest values, only this step frees a
            // useful amount of space.
            for keys in deleted.chunks(20) {
                let batch: Vec<_> = keys.iter().map(|key| delete(1, key.to_be_bytes())).collect();
                eventually(&case, async || engine.write(engine.epoch(), batch.clone()).await.is_ok()).await;
            }
            eventually(&case, async || engine.write(engine.epoch(), vec![record(count, length)]).await.is_ok()).await;

            engine.flush().await.unwrap();
            disk.power_cut();
            let found = contents(&open(&disk, durability)).await;
            assert_eq!(found.keys().filter(|(bucket, _)| *bucket == 1).count(), kept.len() + 1, "{case}");
            assert!(kept.iter().all(|key| found[&(1, key.to_be_bytes().to_vec().into())].len() == length), "{case}");
        }
    }
}

// One step of the cleaner copies more than the amount of garbage that makes cleaning worthwhile.
#[tokio::test(start_paused = true)]
async fn cleaning_of_a_full_disk_ends() {
    let disk = Disk::new([1; 32]);
    disk.set_file_length(1 << 20);
    disk.limit_capacity(12 << 20);
    let engine = open(&disk, SYNCED);
    let mut count = 0;
    while engine.write(engine.epoch(), vec![record(count, 100_000)]).await.is_ok() {
        count += 1;
        tokio::time::sleep(Duration::from_millis(1)).await;
    }

    write_tombstones(&engine, &[0, 1]).await.unwrap();
    tokio::time::sleep(Duration::from_secs(5)).await;
    let bytes_read = disk.bytes_read();
    assert!(bytes_read > 0, "the cleaner has not run");
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert_eq!(disk.bytes_read(), bytes_read);
}

#[tokio::test(start_paused = true)]
async fn full_disk_rejects_everything_but_deletes() {
    let (_disk, engine, count) = full_store(SYNCED, 1_000).await;
    let tombstone = put(1, 0u32.to_be_bytes(), TOMBSTONE);
    let mixed =
        engine.write_checked(engine.epoch(), vec![tombstone, record(count, 100)], vec![60, 60], true, None).await;
    let bookkeeping = write_tombstones(&engine, &[]).await;
    let unknown_key = write_tombstones(&engine, &[count]).await;
    for result in [mixed, bookkeeping, unknown_key] {
        assert!(matches!(result, Err(StoreError::Full(_))), "{result:?}");
    }
    write_tombstones(&engine, &[0, count]).await.unwrap();
}

// When tombstones are larger than the values that they replace, deletes consume disk space. The deletes must leave
// enough free space for garbage collection to remove the tombstones.
#[tokio::test(start_paused = true)]
async fn growing_tombstones_leave_room_for_collection() {
    let (_disk, engine, count) = full_store(SYNCED, 10).await;
    let keys: Vec<u32> = (0..count).rev().collect();
    let mut deleted = Vec::new();
    for keys in keys.chunks(20) {
        if write_tombstones(&engine, keys).await.is_err() {
            break;
        }
        deleted.extend(keys.iter().map(|key| delete(1, key.to_be_bytes())));
    }
    assert!((100..keys.len()).contains(&deleted.len()), "{} of {count}", deleted.len());

    for batch in deleted.chunks(20) {
        eventually("tombstones are collected", async || engine.write(engine.epoch(), batch.to_vec()).await.is_ok())
            .await;
    }
    eventually("deletes work again", async || write_tombstones(&engine, &[0, 1, 2]).await.is_ok()).await;
}

#[tokio::test(start_paused = true)]
async fn restarts_on_a_full_disk_keep_the_reserve() {
    let (disk, mut engine, count) = full_store(SYNCED, 1_000).await;
    let mut next = count;
    for _ in 0..6 {
        disk.kill();
        engine = open(&disk, SYNCED);
        tokio::time::sleep(Duration::from_millis(1)).await;
        while engine.write(engine.epoch(), vec![record(next, 1_000)]).await.is_ok() {
            next += 1;
        }
    }
    for keys in (count / 2..next).collect::<Vec<_>>().chunks(20) {
        eventually("keys are deleted", async || write_tombstones(&engine, keys).await.is_ok()).await;
    }
    eventually("the store accepts writes", async || engine.health() == Health::Ok).await;
}

// Each session takes a spare file, and the unused end of the previous session's file is too short for a regular one.
#[tokio::test(start_paused = true)]
async fn restarts_on_a_full_disk_leave_room_for_removals() {
    let disk = Disk::new([1; 32]);
    disk.set_file_length(1 << 20);
    disk.limit_capacity(6 << 20);
    let mut engine = open(&disk, SYNCED);
    let mut count = 0;
    while engine.write(engine.epoch(), vec![record(count, 50_000)]).await.is_ok() {
        count += 1;
        tokio::time::sleep(Duration::from_millis(1)).await;
    }

    disk.limit_capacity(0);
    let reserve = engine.reserve_bytes().await.unwrap();
    for restart in 1..=6 {
        disk.kill();
        engine = open(&disk, SYNCED);
        tokio::time::sleep(Duration::from_secs(2)).await;
        assert!(matches!(engine.health(), Health::ReadOnly { .. }), "restart {restart}");
        let left = engine.reserve_bytes().await.unwrap();
        assert!(left + (256 << 10) > reserve, "restart {restart} leaves {left} of {reserve} bytes");
        let removal = engine.write_removal(engine.epoch(), vec![record(count, 1_000 - restart)], vec![60]).await;
        assert!(removal.is_ok(), "restart {restart}: {removal:?}");
    }
}

// Shortly after the length of new files has doubled, one spare file covers the whole reserve. The first restart takes that
// file, so the second one finds no spare file.
#[tokio::test(start_paused = true)]
async fn restarts_on_a_full_disk_keep_a_reserve_of_one_file() {
    const RECORDS: u32 = 100;
    for durability in [SYNCED, Durability::Off] {
        let disk = Disk::new([1; 32]);
        disk.set_file_length(1 << 20);
        let mut engine = open(&disk, durability);
        for key in 0..RECORDS {
            engine.write(engine.epoch(), vec![record(key, 50_000)]).await.unwrap();
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        engine.flush().await.unwrap();
        disk.kill();
        replace_spares(&disk, 3 << 20);
        disk.limit_capacity(0);

        for restart in 1..=4 {
            disk.kill();
            engine = open(&disk, durability);
            tokio::time::sleep(Duration::from_secs(2)).await;
            let deleted = write_tombstones(&engine, &[restart]).await;
            assert!(deleted.is_ok(), "restart {restart}: {deleted:?}");
            disk.limit_capacity(0);
        }
        for keys in (RECORDS / 4..RECORDS).collect::<Vec<_>>().chunks(20) {
            eventually("keys are deleted", async || write_tombstones(&engine, keys).await.is_ok()).await;
        }
        eventually("the store accepts writes", async || engine.health() == Health::Ok).await;

        engine.flush().await.unwrap();
        disk.power_cut();
        let engine = open(&disk, durability);
        assert!(!engine.has_lost_records());
        for key in 0..RECORDS {
            let is_deleted = (1..=4).contains(&key) || key >= RECORDS / 4;
            let length = if is_deleted { TOMBSTONE.len() } else { 50_000 };
            assert_eq!(get(&engine, 1, key.to_be_bytes()).await.unwrap().len(), length, "key {key}");
        }
    }
}

/// Replaces the unused spare files of a closed store with one file of `length`.
fn replace_spares(disk: &Disk, length: usize) {
    let files = &mut disk.lock().files;
    for name in files.names() {
        if name.ends_with(".log") && FileStart::decode(files.bytes(&name)) == FileStart::Unused {
            files.remove(&name);
        }
    }
    files.insert("000100.log", vec![0; length]);
}

#[tokio::test(start_paused = true)]
async fn files_are_sealed_without_being_read() {
    let disk = Disk::new([3; 32]);
    disk.set_file_length(1 << 20);
    let engine = open(&disk, SYNCED);
    // The first key file is written in several chunks. The last batch starts the third log file.
    for (first, count, length) in [(0, 1_000, 200), (1_000, 1_000, 200), (2_000, 1, 900_000), (2_001, 1, 900_000)] {
        let batch = (first..first + count).map(|key| record(key, length)).collect();
        engine.write_checked(engine.epoch(), batch, vec![160; count as usize], true, None).await.unwrap();
        tokio::time::sleep(Duration::from_secs(2)).await;
    }
    assert_eq!(disk.bytes_read(), 0);

    // Recovery needs only the key files of the sealed log files, so it does not notice that their frames are gone.
    disk.kill();
    disk.lock().files.change("000001.log", 8_192, 300_000, |frames| frames.fill(0));
    let engine = open(&disk, SYNCED);
    assert_eq!((engine.size().await.unwrap().keys, engine.has_lost_records()), (2_002, false));
    let (stored, _) = engine.get_for_update(&[storage_key(1, 1_999u32.to_be_bytes())], |_| true).await.unwrap();
    assert_eq!(stored[0].value.as_deref(), Some(&[1; 160][..]));
}

#[tokio::test(start_paused = true)]
async fn files_shrink_after_mass_delete_and_writing_stops() {
    let disk = Disk::new([2; 32]);
    let engine = open(&disk, SYNCED);
    let epoch = engine.epoch();
    for key in 0..600 {
        engine.write(epoch, vec![record(key, 10_000)]).await.unwrap();
        tokio::task::yield_now().await;
    }
    assert!(disk.lock().files.total_bytes() > 6_000_000);
    engine.write(epoch, (1..600u32).map(|key| delete(1, key.to_be_bytes())).collect()).await.unwrap();

    let limit = usize::try_from(10 * FILE_MIN).unwrap();
    eventually("the files have shrunk", async || disk.lock().files.total_bytes() < limit).await;
    let snapshot = || {
        let files = &disk.lock().files;
        files.names().into_iter().map(|name| (files.bytes(&name).to_vec(), name)).collect::<Vec<_>>()
    };
    // The clock is paused, so these waits take no real time.
    tokio::time::sleep(Duration::from_secs(5)).await;
    let idle_files = snapshot();
    tokio::time::sleep(Duration::from_secs(120)).await;
    assert!(snapshot() == idle_files, "an idle store keeps writing");

    disk.kill();
    let engine = open(&disk, SYNCED);
    assert_eq!((contents(&engine).await.len(), engine.epoch()), (1, epoch));
    assert_eq!(get(&engine, 1, 0u32.to_be_bytes()).await.unwrap().len(), 10_000);
}
