//! Tests of the embedded engine on real files: the conformance suite, ownership, locking, crashes and corruption.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use dynamomini_common::env::Env;

use crate::contract::{copy_directory, get, identity, put, storage_key};
use crate::embedded::format::{FIRST_FRAME_OFFSET, FileStart};
use crate::{
    Durability, Engine, LossCause, OpenError, StoreConfig, StoreError, StoredValue, UNREADABLE, Warning, contract,
    limits,
};

const INTERVAL: Durability = Durability::Interval(Duration::from_millis(20));

pub(super) async fn try_open(path: &Path, durability: Durability) -> Result<(Engine, Vec<Warning>), OpenError> {
    let config = StoreConfig::Embedded { path: path.to_owned(), durability, cache_bytes: 1 << 20, memory_probe: None };
    Engine::open(&config, &identity("n1"), &Env::real()).await
}

pub(super) async fn open(path: &Path, durability: Durability) -> Engine {
    try_open(path, durability).await.unwrap().0
}

/// Copies the directory of an open store. The copy is in the same state as if the process had been killed. No write may
/// be in flight.
fn crash_copy(path: &Path) -> tempfile::TempDir {
    let copy = tempfile::tempdir().unwrap();
    copy_directory(path, copy.path());
    copy
}

#[tokio::test]
async fn passes_contract_with_every_durability() {
    for durability in [Durability::Off, INTERVAL, Durability::EveryBatch] {
        let dir = tempfile::tempdir().unwrap();
        contract::check(&open(dir.path(), durability).await).await;
        let dir = tempfile::tempdir().unwrap();
        contract::check_reopening(|| open(dir.path(), durability)).await;
    }
}

#[tokio::test]
async fn passes_contract_with_and_without_cache() {
    for cache_bytes in [64 << 20, 0] {
        let dir = tempfile::tempdir().unwrap();
        let config = StoreConfig::Embedded {
            path: dir.path().to_owned(),
            durability: INTERVAL,
            cache_bytes,
            memory_probe: None,
        };
        let engine = Engine::open(&config, &identity("n1"), &Env::real()).await.unwrap().0;
        contract::check(&engine).await;
        // Scans bypass the cache.
        let records = contract::contents(&engine).await;
        let storage_keys: Vec<_> = records.keys().map(|(bucket, key)| contract::storage_key(*bucket, key)).collect();
        let expected: Vec<_> = records.into_values().map(Some).collect();
        for keys in storage_keys.chunks(limits::STORE_CALL_MAX).zip(expected.chunks(limits::STORE_CALL_MAX)) {
            assert_eq!(engine.get_many(keys.0).await.unwrap(), keys.1, "the cache and the files differ");
        }
        let clone = engine.clone();
        engine.close().await.unwrap();
        for keys in [&storage_keys[..1], &[]] {
            assert!(
                matches!(clone.get_many(keys).await, Err(StoreError::Unavailable(_))),
                "a read succeeded after closing"
            );
        }
    }
}

#[tokio::test]
async fn value_read_from_disk_is_unchecked() {
    let dir = tempfile::tempdir().unwrap();
    let read = async |engine: &Engine| engine.get_for_update(&[storage_key(1, "a")], |_| true).await.unwrap().0;
    let engine = open(dir.path(), INTERVAL).await;
    engine.write_checked(engine.epoch(), vec![put(1, "a", "x")], Vec::new(), false, None).await.unwrap();
    let mut expected = StoredValue { value: Some(Bytes::from("x")), is_checked: true, is_header: false };
    assert_eq!(read(&engine).await, std::slice::from_ref(&expected));
    engine.close().await.unwrap();
    let engine = open(dir.path(), INTERVAL).await;
    expected.is_checked = false;
    for _ in 0..2 {
        assert_eq!(read(&engine).await, std::slice::from_ref(&expected));
    }
}

/// The values are too large for the cache. They also fill several log files, so the engine writes key files.
#[tokio::test]
async fn headers_survive_restart_but_not_corruption() {
    let dir = tempfile::tempdir().unwrap();
    let value = |n: u8| vec![n; limits::STORE_CACHED_VALUE_MAX + 1];
    let read = async |engine: &Engine, n: u8, is_enough: bool| {
        engine.get_for_update(&[storage_key(1, [n])], |_| is_enough).await.unwrap().0.remove(0)
    };
    let header = |n: u8| StoredValue { value: Some(vec![n; 48].into()), is_checked: true, is_header: true };

    let engine = open(dir.path(), INTERVAL).await;
    for n in 1..=4 {
        engine.write_checked(engine.epoch(), vec![put(1, [n], value(n))], vec![40], true, None).await.unwrap();
    }
    engine.write(engine.epoch(), vec![put(1, [3], value(5))]).await.unwrap();
    assert_eq!(read(&engine, 1, true).await, header(1));
    assert_eq!(read(&engine, 1, false).await, Some(value(1).into()).into());

    let files = |extension: &str| {
        let paths = fs::read_dir(dir.path().join("log")).unwrap().map(|entry| entry.unwrap().path());
        paths.filter(|path| path.extension().is_some_and(|found| found == extension)).collect::<Vec<_>>()
    };
    contract::eventually("the key files are written", async || files("keys").len() >= 4).await;
    engine.close().await.unwrap();

    for has_keys in [true, false] {
        let engine = open(dir.path(), INTERVAL).await;
        assert_eq!([read(&engine, 1, true).await, read(&engine, 4, true).await], [header(1), header(4)], "{has_keys}");
        assert_eq!(
            read(&engine, 3, true).await,
            Some(value(5).into()).into(),
            "this value was written without a header"
        );
        engine.close().await.unwrap();
        files("keys").iter().for_each(|path| fs::remove_file(path).unwrap());
    }

    let engine = open(dir.path(), INTERVAL).await;
    contract::eventually("the key files are rewritten", async || files("keys").len() >= 6).await;
    engine.close().await.unwrap();
    let engine = open(dir.path(), INTERVAL).await;
    for path in files("log") {
        let bytes = fs::read(&path).unwrap();
        if let Some(at) = bytes.windows(64).position(|window| window == [2; 64]) {
            fs::OpenOptions::new().write(true).open(path).unwrap().write_all_at(&[0], at as u64 + 1000).unwrap();
        }
    }
    assert_eq!(read(&engine, 2, true).await, header(2));
    assert_eq!(get(&engine, 1, [2]).await, Some(UNREADABLE));
    assert_eq!(read(&engine, 2, true).await, Some(UNREADABLE).into(), "a writer must see the corruption");
    engine.close().await.unwrap();
    assert_eq!(read(&open(dir.path(), INTERVAL).await, 2, true).await, Some(UNREADABLE).into());
}

#[tokio::test]
async fn restarts_do_not_waste_whole_files() {
    const STARTS: u8 = 12;
    let dir = tempfile::tempdir().unwrap();
    for start in 0..STARTS {
        let engine = open(dir.path(), INTERVAL).await;
        engine.write(engine.epoch(), vec![put(1, [start], "x")]).await.unwrap();
        // Wait for a spare file. Without a spare file, the next start would create a short log file, and the test would
        // not exercise truncation.
        contract::eventually("the next file is ready", async || count_full_length_files(dir.path()) >= 2).await;
        engine.close().await.unwrap();
    }

    let engine = open(dir.path(), INTERVAL).await;
    contract::eventually("the sealed files are truncated", async || count_full_length_files(dir.path()) <= 4).await;
    assert_eq!(contract::contents(&engine).await.len(), usize::from(STARTS));
}

/// Counts the files that have the full length of a new file.
fn count_full_length_files(path: &Path) -> usize {
    let lengths = fs::read_dir(path.join("log")).unwrap().filter_map(|entry| Some(entry.ok()?.metadata().ok()?.len()));
    lengths.filter(|length| *length >= limits::STORE_FILE_MIN).count()
}

#[tokio::test]
async fn locked_or_foreign_store_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path(), INTERVAL).await;
    let error = try_open(dir.path(), INTERVAL).await.unwrap_err();
    assert!(matches!(error, OpenError::InUse { .. }), "{error}");
    engine.close().await.unwrap();
    let config = StoreConfig::Embedded {
        path: dir.path().to_owned(),
        durability: INTERVAL,
        cache_bytes: 1 << 20,
        memory_probe: None,
    };
    let mut others = [identity("n2"), identity("n1"), identity("n1")];
    others[1].cluster = dynamomini_model::types::ClusterName::new("other").unwrap();
    others[2].buckets = dynamomini_model::types::Partitions::new(128).unwrap();
    for other in others {
        let error = Engine::open(&config, &other, &Env::real()).await.unwrap_err();
        assert!(matches!(&error, OpenError::Foreign { .. }), "{error}");
        assert!(error.to_string().contains("belongs to node n1 of cluster contract with 64 partitions"), "{error}");
    }
    open(dir.path(), INTERVAL).await.close().await.unwrap();
}

#[tokio::test]
async fn dropping_engine_releases_lock() {
    let dir = tempfile::tempdir().unwrap();
    drop(open(dir.path(), INTERVAL).await);
    contract::eventually("the lock is free", async || try_open(dir.path(), INTERVAL).await.is_ok()).await;
}

#[tokio::test]
async fn crash_keeps_epoch_only_with_every_batch_durability() {
    for (durability, keeps_epoch) in [(Durability::EveryBatch, true), (INTERVAL, false), (Durability::Off, false)] {
        let dir = tempfile::tempdir().unwrap();
        let engine = open(dir.path(), durability).await;
        engine.write(engine.epoch(), vec![put(1, "a", "b")]).await.unwrap();
        engine.flush().await.unwrap();
        let copy = crash_copy(dir.path());
        let (after, warnings) = try_open(copy.path(), Durability::EveryBatch).await.unwrap();
        assert_eq!(after.epoch() == engine.epoch(), keeps_epoch, "{durability:?}");
        assert_eq!(warnings.is_empty(), keeps_epoch, "{warnings:?}");
        assert!(get(&after, 1, "a").await.is_some(), "{durability:?} lost a flushed write");
    }
}

#[tokio::test]
async fn rollback_or_missing_files_renew_epoch() {
    let dir = tempfile::tempdir().unwrap();
    let first = open(dir.path(), Durability::EveryBatch).await;
    let epoch = first.epoch();
    let running = crash_copy(dir.path());
    first.close().await.unwrap();
    let closed = crash_copy(dir.path());
    open(dir.path(), Durability::EveryBatch).await.close().await.unwrap();

    // Combine an older copy of the log, taken while running or after closing, with a newer position file.
    for (older, position_file) in [(&running, dir.path()), (&closed, dir.path()), (&running, closed.path())] {
        let mixed = crash_copy(older.path());
        fs::copy(position_file.join("store.memo"), mixed.path().join("store.memo")).unwrap();
        let (engine, warnings) = try_open(mixed.path(), Durability::EveryBatch).await.unwrap();
        assert_ne!(engine.epoch(), epoch);
        assert_eq!(warnings.len(), 1);
    }
    for lost in ["store.memo", "log"] {
        let part = crash_copy(dir.path());
        let lost_path = part.path().join(lost);
        if lost_path.is_dir() { fs::remove_dir_all(lost_path) } else { fs::remove_file(lost_path) }.unwrap();
        let (engine, warnings) = try_open(part.path(), Durability::EveryBatch).await.unwrap();
        assert_ne!(engine.epoch(), epoch, "without {lost}");
        assert_eq!(warnings.len(), 1);
        let renewed = engine.epoch();
        engine.close().await.unwrap();
        let (engine, warnings) = try_open(part.path(), Durability::EveryBatch).await.unwrap();
        assert_eq!((engine.epoch(), warnings), (renewed, vec![]), "the new epoch was not kept");
    }
}

/// Returns the paths of the log files that have a head, oldest first.
fn used_log_files(store: &Path) -> Vec<std::path::PathBuf> {
    let mut files = std::collections::BTreeMap::new();
    for entry in fs::read_dir(store.join("log")).unwrap() {
        let path = entry.unwrap().path();
        if path.extension().is_some_and(|extension| extension == "log") {
            let mut block = fs::read(&path).unwrap();
            block.truncate(usize::try_from(FIRST_FRAME_OFFSET).unwrap());
            if let FileStart::Head(head) = FileStart::decode(&block) {
                files.insert(head.number, path);
            }
        }
    }
    files.into_values().collect()
}

#[tokio::test]
async fn missing_files_are_told_from_corruption() {
    // Each session starts a new file.
    let dir = tempfile::tempdir().unwrap();
    for key in ["a", "b", "c"] {
        let engine = open(dir.path(), Durability::EveryBatch).await;
        assert_eq!(engine.loss_cause(), None);
        engine.write(engine.epoch(), vec![put(1, key, "value")]).await.unwrap();
        engine.close().await.unwrap();
    }

    let deletions: [&[usize]; 3] = [&[0], &[1], &[0, 1, 2]];
    for deleted in deletions {
        let copy = crash_copy(dir.path());
        let files = used_log_files(copy.path());
        for index in deleted {
            fs::remove_file(&files[*index]).unwrap();
        }
        let engine = open(copy.path(), Durability::EveryBatch).await;
        assert_eq!(engine.loss_cause(), Some(LossCause::MissingFiles), "{deleted:?}");
    }

    let copy = crash_copy(dir.path());
    fs::write(&used_log_files(copy.path())[1], "something else").unwrap();
    assert_eq!(open(copy.path(), Durability::EveryBatch).await.loss_cause(), Some(LossCause::Corruption));
}

#[tokio::test]
async fn position_file_detects_rollback_within_a_session() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path(), Durability::EveryBatch).await;
    let early = crash_copy(dir.path());
    engine.write(engine.epoch(), vec![put(1, "a", "x")]).await.unwrap();
    let Engine::Embedded(embedded) = &engine else { panic!("expected the embedded engine") };
    embedded.core.save_position(false).unwrap();
    fs::copy(dir.path().join("store.memo"), early.path().join("store.memo")).unwrap();
    assert_ne!(open(early.path(), Durability::EveryBatch).await.epoch(), engine.epoch());
    assert_eq!(open(crash_copy(dir.path()).path(), Durability::EveryBatch).await.epoch(), engine.epoch());
}

#[tokio::test]
async fn corrupt_or_newer_store_is_rejected_with_remedy() {
    let dir = tempfile::tempdir().unwrap();
    open(dir.path(), Durability::EveryBatch).await.close().await.unwrap();
    for (name, content, expected) in
        [("corrupt", "something else", "run mv '"), ("later", "DMSTORE\u{7}", "storage format 7")]
    {
        let copy = crash_copy(dir.path());
        for file in fs::read_dir(copy.path().join("log")).unwrap() {
            fs::write(file.unwrap().path(), content).unwrap();
        }
        let error = try_open(copy.path(), Durability::EveryBatch).await.unwrap_err().to_string();
        assert!(error.contains(expected), "{name}: {error}");
    }
    let error = try_open(&dir.path().join("store.memo"), Durability::EveryBatch).await.unwrap_err();
    assert!(matches!(error, OpenError::File { .. }), "{error}");
}

/// Overwrites records of various sizes many times, so that most of the log becomes garbage. One record is longer than a
/// file.
#[tokio::test]
async fn reusing_files_loses_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path(), Durability::Off).await;
    let value = |n: u32| vec![n.to_le_bytes()[0]; [100, 3_000, 70_000][n as usize % 3] + n as usize % 50];
    engine.write(engine.epoch(), vec![put(3, "long", vec![9; 3 << 20])]).await.unwrap();
    for n in 0..4000u32 {
        let batch =
            vec![put(n % 7, (n % 61).to_be_bytes(), value(n)), put(8, (n % 500).to_be_bytes(), n.to_be_bytes())];
        engine.write(engine.epoch(), batch).await.unwrap();
    }
    let check = async |engine: &Engine| {
        let mut last = std::collections::BTreeMap::new();
        last.extend((0..4000u32).map(|n| ((n % 7, n % 61), n)));
        for ((bucket, key), n) in last {
            assert_eq!(get(engine, bucket, key.to_be_bytes()).await.unwrap(), value(n), "{bucket} {key}");
        }
        assert_eq!(get(engine, 8, 499u32.to_be_bytes()).await.unwrap(), 3999u32.to_be_bytes()[..]);
        assert_eq!(get(engine, 3, "long").await.unwrap().len(), 3 << 20);
    };
    check(&engine).await;
    // Measure a copy, because the running engine creates and removes files.
    let copy = crash_copy(dir.path());
    let bytes: u64 =
        fs::read_dir(copy.path().join("log")).unwrap().map(|file| file.unwrap().metadata().unwrap().len()).sum();
    assert!(bytes < 60 << 20, "{bytes} bytes for 14 MB of records; 100 MB were written");
    engine.close().await.unwrap();
    check(&open(dir.path(), Durability::Off).await).await;
}

#[test]
fn fjall_store_is_rejected_without_migration_feature() {
    let cases: [(&[&str], bool); 4] =
        [(&[], true), (&["db", "log"], true), (&["db"], false), (&["db.taken", "log.new"], false)];
    for (directories, opens) in cases {
        let dir = tempfile::tempdir().unwrap();
        directories.iter().for_each(|name| fs::create_dir(dir.path().join(name)).unwrap());
        match super::reject_fjall_store(dir.path()) {
            Ok(()) => assert!(opens, "{directories:?}"),
            Err(error) => assert!(!opens && error.to_string().contains("`fjall-migration` feature"), "{error}"),
        }
    }
}
