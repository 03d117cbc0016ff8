//! The log cleaner beside cold data: its cost, and the safety of releasing files out of order.

use std::collections::BTreeMap;

use super::recovery_tests::{churn, flip, log_files};
use super::tests::open;
use super::*;
use crate::contract::{contents, delete, get, put};
use crate::embedded::format::{EntryCursor, FIRST_FRAME_OFFSET, FRAME_HEAD_LEN, FileHead};
use crate::{Engine, Mutation, limits};

const SYNCED: Durability = Durability::EveryBatch;

/// The writes that go on beside the cold data.
#[derive(Debug, Clone, Copy)]
enum Workload {
    /// Only the hot keys are overwritten.
    Overwrites,
    /// One overwrite in ten goes to a cold key, as in the evaluation of LFS.
    HotAndCold,
    /// Each write adds a hot key and deletes the oldest.
    Queue,
}

/// The circumstances in which a process dies and the next one starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Restart {
    Kill,
    PowerCut,
    FullDisk,
}

/// Returns the bytes written to the disk per byte of values, and the peak size of all files per byte of live values.
async fn measure_cleaning(workload: Workload) -> (f64, f64) {
    const KEYS: u32 = 5_000;
    const HOT_KEYS: u32 = KEYS / 10;
    const VALUE_BYTES: u32 = 2_000;
    const MEASURED_WRITES: u32 = 2 * KEYS;
    const WRITES_PER_BATCH: u32 = 4;

    let disk = Disk::new([1; 32]);
    disk.set_file_length(256 * 1024);
    let engine = open(&disk, SYNCED);
    let Engine::Embedded(embedded) = &engine else { panic!("expected the embedded engine") };
    // In a store of this size, the slack of a few long files would exceed the overhead of a large store.
    embedded.keep_files_short();

    let mut rng = StdRng::seed_from_u64(1);
    let record = |bucket, key: u32| put(bucket, key.to_be_bytes(), vec![1; VALUE_BYTES as usize]);
    let cold_keys = KEYS - HOT_KEYS;
    let mut batch = Vec::new();
    let mut written_before = 0;
    let mut peak_bytes = 0;
    for write in 0..cold_keys + MEASURED_WRITES {
        // The cold keys arrive between hot writes, so it is up to the cleaner to separate them.
        if write < cold_keys {
            batch.push(record(1, write));
        } else if write == cold_keys {
            written_before = disk.bytes_written();
        }
        match workload {
            Workload::HotAndCold if write >= cold_keys && rng.random_bool(0.1) => {
                batch.push(record(1, rng.random_range(0..cold_keys)));
            }
            Workload::Overwrites | Workload::HotAndCold => batch.push(record(2, rng.random_range(0..HOT_KEYS))),
            Workload::Queue => batch.extend([record(2, write + HOT_KEYS), delete(2, write.to_be_bytes())]),
        }

        if (write + 1).is_multiple_of(WRITES_PER_BATCH) {
            let headers = batch.iter().map(|mutation| if matches!(mutation, Mutation::Put { .. }) { 48 } else { 0 });
            let headers = headers.collect();
            engine.write_checked(engine.epoch(), std::mem::take(&mut batch), headers, true, None).await.unwrap();
            tokio::time::sleep(Duration::from_millis(1)).await;
            peak_bytes = peak_bytes.max(disk.lock().files.total_bytes());
        }
    }

    let written = disk.bytes_written() - written_before;
    (written as f64 / f64::from(MEASURED_WRITES * VALUE_BYTES), peak_bytes as f64 / f64::from(KEYS * VALUE_BYTES))
}

/// The counts include frames, file heads, key files and spare files. The deployment guide allows twice the data.
#[tokio::test(start_paused = true)]
async fn cold_data_keeps_write_amplification_below_two() {
    let mut results = Vec::new();
    for workload in [Workload::Overwrites, Workload::HotAndCold, Workload::Queue] {
        let (amplification, overhead) = measure_cleaning(workload).await;
        results.push((workload, amplification, overhead));
    }
    let report = format!("write amplification and disk overhead: {results:.2?}");
    eprintln!("{report}");
    assert!(results.iter().all(|(_, amplification, overhead)| *amplification < 2.0 && *overhead < 2.0), "{report}");
}

/// Writes 200 cold keys to bucket 1, in the first files of the log.
async fn write_cold_keys(engine: &Engine) {
    for key in 0..200u8 {
        engine.write(engine.epoch(), vec![put(1, [key], vec![key; 1_000])]).await.unwrap();
    }
}

/// Checks whether the first file is still in the log, although later files have left it.
fn has_bypassed_files(disk: &Disk) -> bool {
    let files = log_files(disk);
    let numbers_per_file = 1 + limits::STORE_OPENING_FILES as usize;
    files
        .last()
        .is_some_and(|(_, newest)| newest.oldest == 1 && newest.number as usize > numbers_per_file * files.len())
}

/// Checks whether a log file has an entry in bucket 1.
fn has_cold_entry(disk: &Disk, name: &str, head: &FileHead) -> bool {
    let state = disk.lock();
    let bytes = state.files.bytes(name);
    let mut offset = FIRST_FRAME_OFFSET;
    while let Some(frame) = bytes.get(usize::try_from(offset).unwrap()..)
        && let Some(frame_head) = head.framing.frame_head(frame)
    {
        let metadata = &frame[..FRAME_HEAD_LEN + frame_head.entries_len as usize];
        let mut entries = EntryCursor::new(&frame_head);
        if std::iter::from_fn(|| entries.next(metadata)).any(|entry| entry.bucket == Bucket(1)) {
            return true;
        }
        offset += frame_head.length();
    }
    false
}

/// Checks whether the cleaner has moved a cold key to a file after the one with this number.
fn has_moved_cold_keys(disk: &Disk, after: u32) -> bool {
    log_files(disk).iter().any(|(name, head)| head.number > after && has_cold_entry(disk, name, head))
}

/// Writes cold keys to bucket 1, each next to four times as much garbage. Returns the number of the newest file.
async fn write_cold_keys_among_garbage(disk: &Disk, engine: &Engine, count: u8) -> u32 {
    for key in 0..count {
        let batch = vec![put(1, [key], vec![key; 1_000]), put(2, "hot", vec![key; 4_000])];
        engine.write(engine.epoch(), batch).await.unwrap();
        tokio::task::yield_now().await;
    }
    log_files(disk).pop().unwrap().1.number
}

/// New records always go to the newest file. That file must never get a survivor, whether writes or maintenance clean.
#[tokio::test(start_paused = true)]
async fn survivors_do_not_share_files_with_new_records() {
    for pause in [Duration::from_millis(1), Duration::from_secs(2)] {
        let disk = Disk::new([5; 32]);
        let engine = open(&disk, SYNCED);
        let last_cold_file = write_cold_keys_among_garbage(&disk, &engine, 200).await;
        let mut has_moved = false;
        for number in 0..300u32 {
            engine.write(engine.epoch(), vec![put(2, (number % 20).to_be_bytes(), vec![1; 4_000])]).await.unwrap();
            tokio::time::sleep(pause).await;
            let (name, newest) = log_files(&disk).pop().unwrap();
            assert!(newest.number <= last_cold_file || !has_cold_entry(&disk, &name, &newest), "write {number}");
            has_moved |= has_moved_cold_keys(&disk, last_cold_file);
        }
        assert!(has_moved, "the cleaner has copied no cold key");

        // Neither a placeholder nor its copy in a key file may hide the loss of a survivor file.
        let expected = contents(&engine).await;
        engine.close().await.unwrap();
        let intact = disk.snapshot();
        for (name, _) in log_files(&disk) {
            disk.restore(intact.clone());
            disk.lock().files.remove(&name);
            let engine = open(&disk, SYNCED);
            assert!(engine.has_lost_records() || contents(&engine).await == expected, "{name}");
        }
    }
}

/// The process dies after each write or sync of a burst of cleaning, during which the survivors are changed and deleted. The
/// next process, which may start on a full disk, releases files, and then the power fails.
#[tokio::test(start_paused = true)]
async fn survivor_file_is_safe_at_every_step() {
    let base = Disk::new([6; 32]);
    let engine = open(&base, SYNCED);
    write_cold_keys_among_garbage(&base, &engine, 25).await;
    let initial = contents(&engine).await;
    engine.close().await.unwrap();

    let mut has_moved = false;
    let restarts = [Restart::Kill, Restart::PowerCut, Restart::FullDisk];
    for (calls, restart) in (0..120u8).flat_map(|calls| restarts.map(|restart| (calls, restart))) {
        let disk = Disk::new([calls; 32]);
        disk.restore(base.snapshot());
        let engine = open(&disk, SYNCED);
        disk.lock().calls_until_kill = Some(calls.into());
        let mut expected = initial.clone();
        let mut with_failed_batch = initial.clone();
        for step in 0..=u8::MAX {
            let change = if step % 2 == 0 { delete(1, [step % 20]) } else { put(1, [step % 20], [step]) };
            let batch = vec![put(2, "hot", vec![step; 9_000]), change];
            with_failed_batch = applied(expected.clone(), &batch);
            if engine.write(engine.epoch(), batch).await.is_err() {
                break;
            }
            expected = with_failed_batch.clone();
        }
        match restart {
            Restart::Kill => {}
            Restart::PowerCut => {
                disk.power_cut();
            }
            Restart::FullDisk => {
                disk.lock().allocates_on_sync = true;
                disk.set_faults(DiskFaults { full: true, ..DiskFaults::default() });
            }
        }

        let case = format!("{calls} calls, {restart:?}");
        let engine = open(&disk, SYNCED);
        if restart == Restart::FullDisk {
            disk.set_faults(DiskFaults::default());
            tokio::time::sleep(Duration::from_secs(3)).await;
        }
        let found = contents(&engine).await;
        assert!(found == expected || found == with_failed_batch, "{case}: wrong contents");
        engine.write(engine.epoch(), vec![put(3, "key", vec![1; 100_000]), delete(3, "key")]).await.unwrap();
        tokio::time::sleep(Duration::from_secs(3)).await;
        disk.power_cut();
        let engine = open(&disk, SYNCED);
        assert!(contents(&engine).await == found && !engine.has_lost_records(), "{case}: the power cut lost data");
        has_moved |= log_files(&disk).last().is_some_and(|(_, newest)| newest.oldest > 1);
    }
    assert!(has_moved, "the first cold keys were never moved");
}

/// The process dies after a random write or sync, again and again. The old values of the deleted keys stay in cold files.
#[tokio::test(start_paused = true)]
async fn deleted_keys_stay_deleted_after_any_crash() {
    for seed in 0..2 {
        let mut rng = StdRng::from_seed([seed; 32]);
        let disk = Disk::new([seed; 32]);
        let mut engine = open(&disk, SYNCED);
        write_cold_keys(&engine).await;
        let mut expected = contents(&engine).await;
        let mut was_bypassed = false;
        let mut earlier_files = log_files(&disk);

        for crash in 0..120 {
            disk.lock().calls_until_kill = Some(rng.random_range(0..100));
            let with_failed_batch = loop {
                let mut batch = vec![put(2, [rng.random_range(0..4u8)], vec![rng.random::<u8>(); 4_000])];
                let cold_key = [rng.random_range(0..20u8) * 10];
                match rng.random_range(0..10) {
                    0 | 1 => batch.push(delete(1, cold_key)),
                    2 => batch.push(put(1, cold_key, vec![rng.random::<u8>(); 100])),
                    _ => {}
                }

                let next = applied(expected.clone(), &batch);
                if engine.write(engine.epoch(), batch).await.is_err() {
                    break next;
                }
                expected = next;
                tokio::time::sleep(Duration::from_millis(rng.random_range(0..200))).await;
            };

            if rng.random_bool(0.5) {
                disk.power_cut();
            }
            engine = open(&disk, SYNCED);
            let found = contents(&engine).await;
            assert!(found == expected || found == with_failed_batch, "seed {seed}, crash {crash}: wrong contents");
            assert!(!engine.has_lost_records(), "seed {seed}, crash {crash}: recovery reported a loss");
            expected = found;

            let files = log_files(&disk);
            let has_first_file = files.last().is_some_and(|(_, newest)| newest.oldest == 1);
            was_bypassed |= has_first_file && earlier_files.iter().any(|file| !files.contains(file));
            earlier_files = files;
        }
        assert!(was_bypassed, "seed {seed}: the files were released in order");
    }
}

fn applied(mut records: BTreeMap<(u32, Bytes), Bytes>, batch: &[Mutation]) -> BTreeMap<(u32, Bytes), Bytes> {
    for mutation in batch {
        let key = (mutation.storage_key().bucket.0, mutation.storage_key().key.clone());
        match mutation {
            Mutation::Put { value, .. } => records.insert(key, value.clone()),
            Mutation::Delete { .. } => records.remove(&key),
        };
    }
    records
}

/// The cleaner cannot copy a deletion entry that it cannot read, so it must first clean the files with the old value.
#[tokio::test(start_paused = true)]
async fn corrupt_deletion_entry_does_not_resurrect_its_key() {
    let disk = Disk::new([2; 32]);
    let engine = open(&disk, SYNCED);
    engine.write(engine.epoch(), vec![put(3, "deleted key", "value")]).await.unwrap();
    write_cold_keys(&engine).await;
    churn(&engine, Duration::ZERO).await;
    assert!(has_bypassed_files(&disk));

    engine.write(engine.epoch(), vec![delete(3, "deleted key")]).await.unwrap();
    flip(&disk, b"deleted key");
    churn(&engine, Duration::ZERO).await;
    disk.kill();
    let engine = open(&disk, SYNCED);
    assert_eq!((get(&engine, 3, "deleted key").await, engine.has_lost_records()), (None, false));
    assert_eq!(contents(&engine).await.len(), 201);
}

/// The cold files keep the cleaner from dropping deletion entries, until those are worth a pass over the whole log.
#[tokio::test(start_paused = true)]
async fn deletion_entries_do_not_pile_up() {
    let disk = Disk::new([3; 32]);
    let engine = open(&disk, SYNCED);
    write_cold_keys(&engine).await;
    for number in 0..2_000u32 {
        let key = format!("{number:0500}");
        engine.write(engine.epoch(), vec![put(2, key.clone(), vec![1; 1_000]), delete(2, key)]).await.unwrap();
        tokio::task::yield_now().await;
        let bytes = engine.size().await.unwrap().bytes;
        assert!(bytes < 900_000, "the log has {bytes} bytes after {number} deletes");
    }
    disk.kill();
    assert_eq!(contents(&open(&disk, SYNCED)).await.len(), 200);
}

/// A bridge must not hide the loss of the file that holds it, or of the file after it.
#[tokio::test(start_paused = true)]
async fn missing_file_next_to_a_bridge_is_detected() {
    let disk = Disk::new([4; 32]);
    let engine = open(&disk, SYNCED);
    write_cold_keys(&engine).await;
    churn(&engine, Duration::ZERO).await;
    engine.close().await.unwrap();
    assert!(has_bypassed_files(&disk));

    let intact = disk.snapshot();
    for (name, _) in log_files(&disk) {
        disk.restore(intact.clone());
        disk.lock().files.remove(&name);
        assert!(open(&disk, SYNCED).has_lost_records(), "{name}");
    }
}

/// Writes keys with values of 1,000 bytes to bucket 1, and deletes every fourth key, as the cleanup after a join does.
/// Returns the size of the files before the deletes.
async fn write_keys_and_delete_a_quarter(disk: &Disk, engine: &Engine, count: u32) -> usize {
    let keys: Vec<u32> = (0..count).collect();
    for keys in keys.chunks(8) {
        let batch = keys.iter().map(|key| put(1, key.to_be_bytes(), vec![1; 1_000])).collect();
        engine.write(engine.epoch(), batch).await.unwrap();
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    let bytes = disk.lock().files.total_bytes();
    for keys in keys.chunks(100) {
        let batch = keys.iter().step_by(4).map(|key| delete(1, key.to_be_bytes())).collect();
        engine.write(engine.epoch(), batch).await.unwrap();
    }
    bytes
}

/// The garbage stays below the high watermark, so only the compaction frees it.
#[tokio::test(start_paused = true)]
async fn compaction_returns_disk_space_in_one_pass() {
    const KEYS: u32 = 6_000;
    for has_writes in [false, true] {
        let disk = Disk::new([7; 32]);
        let engine = open(&disk, SYNCED);
        let before = write_keys_and_delete_a_quarter(&disk, &engine, KEYS).await;
        tokio::time::sleep(Duration::from_secs(60)).await;
        assert!(disk.lock().files.total_bytes() >= before);

        let written_before = disk.bytes_written();
        engine.start_compaction().await.unwrap();
        for _ in 0..300 {
            if has_writes {
                engine.write(engine.epoch(), vec![put(2, "hot", "value")]).await.unwrap();
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        let after = disk.lock().files.total_bytes();
        let written = disk.bytes_written() - written_before;
        assert!(after < before / 100 * 85, "the files went from {before} to {after} bytes");
        assert!(written < u64::from(KEYS) * 1_000, "the compaction wrote {written} bytes");

        let written_before = disk.bytes_written();
        tokio::time::sleep(Duration::from_secs(60)).await;
        assert_eq!(disk.bytes_written(), written_before, "an idle store keeps writing");

        let expected = contents(&engine).await;
        disk.power_cut();
        let engine = open(&disk, SYNCED);
        assert!(contents(&engine).await == expected && !engine.has_lost_records());
    }
}

#[tokio::test(start_paused = true)]
async fn compaction_is_safe_at_every_step() {
    let base = Disk::new([8; 32]);
    let engine = open(&base, SYNCED);
    write_keys_and_delete_a_quarter(&base, &engine, 200).await;
    let expected = contents(&engine).await;
    engine.close().await.unwrap();

    for calls in 0..150u8 {
        let disk = Disk::new([calls; 32]);
        disk.restore(base.snapshot());
        let engine = open(&disk, SYNCED);
        engine.start_compaction().await.unwrap();
        disk.lock().calls_until_kill = Some(calls.into());
        tokio::time::sleep(Duration::from_secs(5)).await;
        disk.lock().calls_until_kill = None;
        disk.power_cut();
        let engine = open(&disk, SYNCED);
        assert!(contents(&engine).await == expected && !engine.has_lost_records(), "{calls} calls");
    }
}
