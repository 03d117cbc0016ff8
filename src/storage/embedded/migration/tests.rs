//! Tests of the migration, including interruptions at every step.

use dynamomini_common::env::Env;
use dynamomini_model::types::NodeId;
use dynamomini_model::version::{Actor, Context, NewVersion, RequestId, Siblings, Stamp};

use super::*;
use crate::contract::identity;
use crate::embedded::tests::{open, try_open};
use crate::{Durability, Engine, contract};

/// Creates a fjall store and its position file, with or without a clean shutdown.
fn create_fjall_store(directory: &Path, clean: bool) -> Epoch {
    use crate::epoch::SavedPosition;

    let position = StoragePosition { epoch: Epoch(77), opens: 3, commits: 9 };
    let old = FjallStore::create(&directory.join("db"), &format!("{}, storage format 1", identity("n1")));
    old.unwrap();
    let old = FjallStore::open(&directory.join("db")).unwrap().unwrap();
    for n in 0..3000u32 {
        old.put(n % 64, &n.to_be_bytes(), &vec![7; n as usize * 3]);
    }
    old.put(Bucket::SYSTEM.0, b"hint", b"");
    old.put_trailer(&BatchTrailer { position, clean, synced: true });
    let position_file =
        SavedPosition { position, clean, synced: true, run_id: crate::embedded::disk::boot_id(), lineage: None };
    PositionFile::new(directory.join("store.memo"))
        .save(&position_file, &ClusterHash::new(&identity("n1").cluster))
        .unwrap();
    position.epoch
}

async fn assert_all_records(engine: &Engine) {
    assert_eq!(engine.size().await.unwrap().keys, 3001);
    for n in [0u32, 1, 1500, 2999] {
        let value = contract::get(engine, n % 64, n.to_be_bytes()).await.unwrap();
        assert_eq!(value, vec![7; n as usize * 3], "{n}");
    }
}

#[tokio::test]
async fn migration_keeps_epoch_and_removes_database() {
    for clean in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        let epoch = create_fjall_store(dir.path(), clean);
        for _ in 0..2 {
            let (engine, warnings) = try_open(dir.path(), Durability::EveryBatch).await.unwrap();
            assert_eq!((engine.epoch(), warnings), (epoch, vec![]));
            assert_all_records(&engine).await;
            engine.close().await.unwrap();
        }
        let mut entries: Vec<_> = fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        entries.sort();
        assert_eq!(entries, ["log", "store.lock", "store.memo"]);
    }
}

#[tokio::test]
async fn new_store_has_no_fjall_database() {
    let dir = tempfile::tempdir().unwrap();
    open(dir.path(), Durability::EveryBatch).await.close().await.unwrap();
    assert!(!dir.path().join("db").exists());
}

#[tokio::test]
async fn guard_is_ignored() {
    let dir = tempfile::tempdir().unwrap();
    let guard = format!("{}, storage format 2, which needs a later version of this program", identity("n1"));
    FjallStore::create(&dir.path().join("db"), &guard).unwrap();
    // The first start finds the guard alone, and the second finds it beside the log.
    for _ in 0..2 {
        let (engine, warnings) = try_open(dir.path(), Durability::EveryBatch).await.unwrap();
        assert_eq!(warnings, []);
        engine.close().await.unwrap();
    }
}

#[tokio::test]
async fn only_valid_records_get_headers() {
    let hash = ClusterHash::new(&identity("n1").cluster);
    let mut state = Siblings::new();
    let new = NewVersion {
        request: RequestId { client: 5, sequence: 1 },
        after: Vec::new(),
        stamp: Stamp::at(1_000),
        expires_at: None,
        value: Some(vec![7; 1000].into()),
    };
    state.put(&Context::new(), new, Actor { node: NodeId(1), epoch: Epoch(77) }, 0);
    let stored = record::encode(&hash, b"whole", &state);

    let dir = tempfile::tempdir().unwrap();
    create_fjall_store(dir.path(), true);
    let old = FjallStore::open(&dir.path().join("db")).unwrap().unwrap();
    old.put(1, b"whole", &stored);
    old.put(1, b"misplaced", &stored);
    drop(old);

    let engine = open(dir.path(), Durability::EveryBatch).await;
    let keys = [contract::storage_key(1, b"whole"), contract::storage_key(1, b"misplaced")];
    let (stored_values, _) = engine.get_for_update(&keys, |_| true).await.unwrap();
    assert!(stored_values[0].is_header);
    assert_eq!(record::decode_header(stored_values[0].value.as_ref().unwrap()).unwrap().context(), state.context());
    assert_eq!(stored_values[1], Some(stored).into());
}

/// Recreates the directory as it is after each step of the migration, and checks that opening the store completes the
/// migration.
#[tokio::test]
async fn interrupted_migration_resumes() {
    let original = tempfile::tempdir().unwrap();
    let epoch = create_fjall_store(original.path(), true);
    for interrupted in 0..6 {
        let dir = tempfile::tempdir().unwrap();
        contract::copy_directory(original.path(), dir.path());
        let owner = identity("n1");
        let env = Env::real();
        let migration = Migration { directory: dir.path(), identity: &owner, env: &env };
        if interrupted == 0 {
            fs::create_dir(dir.path().join("log.new")).unwrap();
            fs::write(dir.path().join("log.new/000001.log"), "half a copy").unwrap();
        } else {
            assert_eq!(migration.copy_all().unwrap(), None);
        }
        if interrupted > 1 {
            migration.rename("db", "db.taken").unwrap();
        }
        if interrupted > 2 {
            // 0.5.0 creates a guard at this point.
            FjallStore::create(&dir.path().join("db"), &migration.guard_owner()).unwrap();
        }
        if interrupted > 3 {
            migration.rename("log.new", "log").unwrap();
        }
        if interrupted > 4 {
            fs::remove_dir_all(dir.path().join("db.taken/keyspaces")).unwrap();
        }
        let engine = open(dir.path(), Durability::EveryBatch).await;
        assert_eq!(engine.epoch(), epoch, "interrupted at {interrupted}");
        assert_all_records(&engine).await;
        engine.close().await.unwrap();
        assert!(!dir.path().join("db.taken").exists());
    }
}

#[tokio::test]
async fn foreign_fjall_store_is_rejected_and_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    create_fjall_store(dir.path(), true);
    let path = dir.path().to_owned();
    let config = crate::StoreConfig::Embedded { path, durability: Durability::Off, cache_bytes: 0, memory_probe: None };
    let error = Engine::open(&config, &identity("n2"), &Env::real()).await.unwrap_err();
    assert!(matches!(error, OpenError::Foreign { .. }), "{error}");
    assert_all_records(&open(dir.path(), Durability::Off).await).await;
}

#[tokio::test]
async fn corrupt_fjall_store_is_migrated_partly_and_kept() {
    let dir = tempfile::tempdir().unwrap();
    let epoch = create_fjall_store(dir.path(), true);
    let paths = fs::read_dir(dir.path().join("db")).unwrap().map(|entry| entry.unwrap().path());
    let journal = paths.filter(|path| path.extension().is_some_and(|ending| ending == "jnl")).max().unwrap();
    let mut bytes = fs::read(&journal).unwrap();
    let at = bytes.windows(6_000).position(|window| window == [7; 6_000]).unwrap();
    bytes[at + 100] = 8;
    fs::write(journal, bytes).unwrap();

    let (engine, warnings) = try_open(dir.path(), Durability::EveryBatch).await.unwrap();
    assert!(warnings.iter().any(|warning| warning.finding.contains("partly corrupt")), "{warnings:?}");
    assert_ne!(engine.epoch(), epoch);
    assert_eq!(contract::get(&engine, 1500 % 64, 1500u32.to_be_bytes()).await.unwrap(), vec![7; 4_500]);
    assert!(engine.size().await.unwrap().keys < 3001);
    assert!(dir.path().join("db.taken").join(CORRUPT_MARKER).exists());
}

#[tokio::test]
async fn failed_copy_leaves_fjall_store_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    let epoch = create_fjall_store(dir.path(), true);
    fs::write(dir.path().join("log.new"), "not a directory").unwrap();
    let error =
        Migration { directory: dir.path(), identity: &identity("n1"), env: &Env::real() }.copy_all().unwrap_err();
    assert!(error.to_string().contains("migrating its records failed"), "{error}");
    assert!(!dir.path().join("log.new").exists());

    let engine = open(dir.path(), Durability::EveryBatch).await;
    assert_eq!(engine.epoch(), epoch);
    assert_all_records(&engine).await;
}
