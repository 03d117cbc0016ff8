//! Storages of earlier versions are made by the database that they used, interrupted everywhere, and read back.

use super::*;
use crate::common::env::Env;
use crate::model::types::NodeId;
use crate::model::version::{Actor, Context, NewVersion, RequestId, Siblings, Stamp};
use crate::storage::contract::identity;
use crate::storage::embedded::tests::{open, try_open};
use crate::storage::{Durability, Engine, contract};

/// A directory as an earlier version left it, closed in order or not, with its position file.
fn earlier(directory: &Path, clean: bool) -> Epoch {
    use crate::storage::epoch::SavedPosition;

    let position = StoragePosition { epoch: Epoch(77), opens: 3, commits: 9 };
    let old = Old::create(&directory.join("db"), &format!("{}, storage format 1", identity("n1")));
    old.unwrap();
    let old = Old::open(&directory.join("db")).unwrap().unwrap();
    for n in 0..3000u32 {
        old.put(n % 64, &n.to_be_bytes(), &vec![7; n as usize * 3]);
    }
    old.put(Bucket::SYSTEM.0, b"hint", b"");
    old.put_seal(&BatchTrailer { position, clean, synced: true });
    let position_file =
        SavedPosition { position, clean, synced: true, run: crate::storage::embedded::open::machine_run() };
    PositionFile::at(directory.join("store.memo"))
        .save(&position_file, &ClusterHash::new(&identity("n1").cluster))
        .unwrap();
    position.epoch
}

async fn holds_all(engine: &Engine) {
    assert_eq!(engine.size().await.unwrap().keys, 3001);
    for n in [0u32, 1, 1500, 2999] {
        let value = contract::get(engine, n % 64, n.to_be_bytes()).await.unwrap();
        assert_eq!(value, vec![7; n as usize * 3], "{n}");
    }
}

#[tokio::test]
async fn an_earlier_storage_is_taken_over_with_its_epoch_and_refuses_the_earlier_version() {
    for clean in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        let epoch = earlier(dir.path(), clean);
        for _ in 0..2 {
            let (engine, warnings) = try_open(dir.path(), Durability::EveryBatch).await.unwrap();
            assert_eq!((engine.epoch(), warnings), (epoch, vec![]));
            holds_all(&engine).await;
            engine.close().await.unwrap();
        }
        let mut left: Vec<_> = fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        left.sort();
        assert_eq!(left, ["db", "log", "store.lock", "store.memo"]);
        let sign = Old::open(&dir.path().join("db")).unwrap().unwrap();
        assert!(
            sign.identity()
                .unwrap()
                .unwrap()
                .ends_with("storage format 2, which needs a later version of this program")
        );
    }
}

#[tokio::test]
async fn whole_records_get_their_headers_and_damaged_ones_none() {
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
    earlier(dir.path(), true);
    let old = Old::open(&dir.path().join("db")).unwrap().unwrap();
    old.put(1, b"whole", &stored);
    old.put(1, b"misplaced", &stored);
    drop(old);

    let engine = open(dir.path(), Durability::EveryBatch).await;
    let keys = [contract::storage_key(1, b"whole"), contract::storage_key(1, b"misplaced")];
    let (held, _) = engine.get_to_write(&keys, |_| true).await.unwrap();
    assert!(held[0].is_header);
    assert_eq!(record::decode_header(held[0].value.as_ref().unwrap()).unwrap().context(), state.context());
    assert_eq!(held[1], Some(stored).into());
}

/// Each state of the directory between two steps.
#[tokio::test]
async fn a_takeover_that_was_interrupted_is_begun_again_or_ended() {
    let whole = tempfile::tempdir().unwrap();
    let epoch = earlier(whole.path(), true);
    for interrupted in 0..6 {
        let dir = tempfile::tempdir().unwrap();
        contract::copy_all(whole.path(), dir.path());
        let owner = identity("n1");
        let env = Env::real();
        let takeover = Takeover { directory: dir.path(), identity: &owner, env: &env };
        if interrupted == 0 {
            fs::create_dir(dir.path().join("log.new")).unwrap();
            fs::write(dir.path().join("log.new/000001.log"), "half a copy").unwrap();
        } else {
            assert_eq!(takeover.copy_all().unwrap(), None);
        }
        if interrupted > 1 {
            takeover.rename("db", "db.taken").unwrap();
        }
        if interrupted > 2 {
            Old::create(&dir.path().join("db"), &takeover.sign()).unwrap();
        }
        if interrupted > 3 {
            takeover.rename("log.new", "log").unwrap();
        }
        if interrupted > 4 {
            fs::remove_dir_all(dir.path().join("db.taken/keyspaces")).unwrap();
        }
        let engine = open(dir.path(), Durability::EveryBatch).await;
        assert_eq!(engine.epoch(), epoch, "interrupted at {interrupted}");
        holds_all(&engine).await;
        engine.close().await.unwrap();
        assert!(!dir.path().join("db.taken").exists());
    }
}

#[tokio::test]
async fn somebody_elses_earlier_storage_is_refused_and_stays() {
    let dir = tempfile::tempdir().unwrap();
    earlier(dir.path(), true);
    let path = dir.path().to_owned();
    let config = crate::storage::StoreConfig::Embedded { path, durability: Durability::Off, cache_bytes: 0 };
    let error = Engine::open(&config, &identity("n2"), &Env::real()).await.unwrap_err();
    assert!(matches!(error, OpenError::Foreign { .. }), "{error}");
    holds_all(&open(dir.path(), Durability::Off).await).await;
}

#[tokio::test]
async fn of_a_damaged_earlier_storage_the_rest_is_taken_over_under_a_new_epoch_and_its_files_are_kept() {
    let dir = tempfile::tempdir().unwrap();
    let epoch = earlier(dir.path(), true);
    let paths = fs::read_dir(dir.path().join("db")).unwrap().map(|entry| entry.unwrap().path());
    let journal = paths.filter(|path| path.extension().is_some_and(|ending| ending == "jnl")).max().unwrap();
    let mut bytes = fs::read(&journal).unwrap();
    let at = bytes.windows(6_000).position(|window| window == [7; 6_000]).unwrap();
    bytes[at + 100] = 8;
    fs::write(journal, bytes).unwrap();

    let (engine, warnings) = try_open(dir.path(), Durability::EveryBatch).await.unwrap();
    assert!(warnings.iter().any(|warning| warning.finding.contains("had damaged places")), "{warnings:?}");
    assert_ne!(engine.epoch(), epoch);
    assert_eq!(contract::get(&engine, 1500 % 64, 1500u32.to_be_bytes()).await.unwrap(), vec![7; 4_500]);
    assert!(engine.size().await.unwrap().keys < 3001);
    assert!(dir.path().join("db.taken").join(DAMAGED).exists());
}

#[tokio::test]
async fn a_copy_that_cannot_be_written_leaves_the_earlier_storage_as_it_was() {
    let dir = tempfile::tempdir().unwrap();
    let epoch = earlier(dir.path(), true);
    fs::write(dir.path().join("log.new"), "no folder").unwrap();
    let refused =
        Takeover { directory: dir.path(), identity: &identity("n1"), env: &Env::real() }.copy_all().unwrap_err();
    assert!(refused.to_string().contains("could not be copied"), "{refused}");
    assert!(!dir.path().join("log.new").exists());

    let engine = open(dir.path(), Durability::EveryBatch).await;
    assert_eq!(engine.epoch(), epoch);
    holds_all(&engine).await;
}
