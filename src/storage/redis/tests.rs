//! Tests against a real Redis server: the conformance suite, flushes, crashes, rollbacks and limits.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use dynamomini_common::env::{Env, World};
use dynamomini_model::record;
use dynamomini_model::types::{Bucket, Epoch};
use futures_util::FutureExt;

use crate::contract::{delete, eventually, get, identity, put, record_with_siblings, storage_key};
use crate::redis::Redis;
use crate::redis::link::ServerSession;
use crate::redis::scripts::{Puts, Reply, read_page, read_reply, read_transaction};
use crate::redis::test_server::{TestServer, free_port, open};
use crate::{
    Engine, Health, Mutation, OpenError, RedisConfig, RedisTlsIdentity, ScanFilter, ScanKeys, ScanPage, ScanRange,
    StoreConfig, StoreError, contract,
};

pub(super) const ALWAYS: [&str; 4] = ["--appendonly", "yes", "--appendfsync", "always"];
pub(super) const EVERY_SECOND: [&str; 4] = ["--appendonly", "yes", "--appendfsync", "everysec"];

pub(super) fn inner(engine: &Engine) -> &Redis {
    match engine {
        Engine::Redis(redis) => redis,
        other => panic!("{other:?}"),
    }
}

pub(super) async fn write_succeeds(engine: &Engine, key: &str) -> bool {
    engine.write(engine.epoch(), vec![put(1, key, "x")]).await.is_ok()
}

/// Runs the periodic health check, and returns whether the store is healthy.
pub(super) async fn is_healthy(engine: &Engine) -> bool {
    inner(engine).link.check_health().await;
    engine.health() == Health::Ok
}

#[tokio::test]
async fn redis_engine_passes_contract() {
    let Some(server) = TestServer::start(&[]).await else { return };
    contract::check_reopening(|| server.open()).await;
    contract::check(&server.open().await).await;
}

/// Counts the blocking jobs, each of which measures whether the node is CPU-bound.
#[derive(Default)]
struct CountingWorld(AtomicU64);

impl World for CountingWorld {
    fn blocking(&self, job: Box<dyn FnOnce() + Send + 'static>) {
        self.0.fetch_add(1, Ordering::Relaxed);
        job();
    }
}

#[tokio::test]
async fn writes_measure_the_load_of_the_node() {
    let Some(server) = TestServer::start(&[]).await else { return };
    let world = Arc::new(CountingWorld::default());
    let config = StoreConfig::Redis(server.config());
    let engine = Engine::open(&config, &identity("n1"), &Env::new(world.clone())).await.unwrap().0;
    let before = world.0.load(Ordering::Relaxed);
    for _ in 0..10 * super::BATCHES_PER_LOAD_SAMPLE {
        assert!(write_succeeds(&engine, "a").await);
    }
    assert!(world.0.load(Ordering::Relaxed) - before >= 10);
}

#[tokio::test]
async fn write_after_flush_is_rejected() {
    let Some(server) = TestServer::start(&[]).await else { return };
    let engine = server.open().await;
    let epoch = engine.epoch();
    engine.write(epoch, vec![put(1, "a", "x")]).await.unwrap();
    assert!(get(&engine, 1, "a").await.is_some());
    server.command("FLUSHALL").await.unwrap();
    assert_eq!(engine.write(epoch, vec![put(1, "a", "y")]).await, Err(StoreError::EpochChanged));
    assert_ne!(engine.epoch(), epoch);
    assert_eq!(get(&engine, 1, "a").await, None);
    assert!(write_succeeds(&engine, "b").await);
}

#[tokio::test]
async fn flush_is_detected_by_reads_and_when_idle() {
    let Some(server) = TestServer::start(&[]).await else { return };
    let engine = server.open().await;
    engine.write(engine.epoch(), vec![put(1, "a", "x")]).await.unwrap();
    server.command("FLUSHALL").await.unwrap();
    assert_eq!(engine.get_many(&[storage_key(1, "a")]).await, Err(StoreError::EpochChanged));
    let epoch = engine.epoch();
    engine.write(epoch, vec![put(1, "a", "x")]).await.unwrap();
    server.command("FLUSHDB").await.unwrap();
    let page = engine.scan(Bucket(1), b"", None, 10, 1000).await;
    assert_eq!(page, Err(StoreError::EpochChanged));
    let epoch = engine.epoch();
    server.command("DEL dm:meta").await.unwrap();
    eventually("the health check detects the flush", async || engine.epoch() != epoch).await;
}

#[tokio::test]
async fn restart_without_data_renews_epoch() {
    let Some(mut server) = TestServer::start(&[]).await else { return };
    let engine = server.open().await;
    let epoch = engine.epoch();
    engine.write(epoch, vec![put(1, "a", "x")]).await.unwrap();
    server.kill();
    assert!(matches!(engine.write(epoch, vec![]).await, Err(StoreError::Unavailable(_) | StoreError::Timeout(_))));
    let fails = async || engine.get_many(&[]).await.is_err() && matches!(engine.health(), Health::Down { .. });
    eventually("the store is down", fails).await;
    server.restart().await;
    let works = async || engine.get_many(&[]).await.is_ok() && engine.health() == Health::Ok;
    eventually("the store is healthy", works).await;
    assert_ne!(engine.epoch(), epoch);
    assert_eq!(engine.write(epoch, vec![put(1, "b", "x")]).await, Err(StoreError::EpochChanged));
    assert_eq!(get(&engine, 1, "b").await, None);
    assert!(write_succeeds(&engine, "c").await);
}

#[tokio::test]
async fn crash_without_loss_keeps_epoch() {
    for policy in [ALWAYS, EVERY_SECOND] {
        let Some(mut server) = TestServer::start(&policy).await else { return };
        let engine = server.open().await;
        let epoch = engine.epoch();
        engine.write(epoch, vec![put(1, "a", "x")]).await.unwrap();
        server.kill();
        server.restart().await;
        eventually("the engine reconnects", async || engine.get_many(&[]).await.is_ok()).await;
        assert!(get(&engine, 1, "a").await.is_some());
        assert_eq!(engine.epoch(), epoch, "{policy:?}");
        assert!(write_succeeds(&engine, "b").await);
    }
}

#[tokio::test]
async fn rollback_to_snapshot_renews_epoch() {
    let Some(mut server) = TestServer::start(&["--dbfilename", "dump.rdb"]).await else { return };
    let engine = server.open().await;
    let epoch = engine.epoch();
    engine.write(epoch, vec![put(1, "a", "old")]).await.unwrap();
    server.command("SAVE").await.unwrap();
    engine.write(epoch, vec![put(1, "a", "new")]).await.unwrap();
    server.kill();
    server.restart().await;
    let changes = async || engine.get_many(&[]).await.is_err() && engine.epoch() != epoch;
    eventually("the epoch changes", changes).await;
    assert_eq!(get(&engine, 1, "a").await.as_deref(), Some(&b"old"[..]), "the server did not roll back");
    assert_eq!(engine.write(epoch, vec![put(1, "b", "x")]).await, Err(StoreError::EpochChanged));
}

#[tokio::test]
async fn rollback_on_open_connection_is_detected() {
    let Some(server) = TestServer::start(&[]).await else { return };
    let engine = server.open().await;
    for reads in [true, false] {
        let epoch = engine.epoch();
        for key in ["a", "b", "c"] {
            assert!(write_succeeds(&engine, key).await);
        }
        // The sentinel stays the same, and only the write count decreases.
        server.command("HINCRBY dm:meta seq -1").await.unwrap();
        if reads {
            assert_eq!(engine.get_many(&[storage_key(1, "a")]).await, Err(StoreError::EpochChanged));
        } else {
            assert_eq!(engine.write(epoch, vec![put(1, "d", "x")]).await, Err(StoreError::EpochChanged));
            assert_eq!(get(&engine, 1, "d").await, None);
        }
        assert_ne!(engine.epoch(), epoch);
    }
}

#[tokio::test]
async fn rollback_of_unacknowledged_but_read_write_is_detected() {
    let Some(mut server) = TestServer::start(&["--dbfilename", "dump.rdb"]).await else { return };
    let engine = server.open().await;
    let epoch = engine.epoch();
    let link = &inner(&engine).link;
    let mut session = link.session().await.unwrap();
    server.command("SAVE").await.unwrap();
    // The engine never sees the acknowledgement of this write, but returns its value to a reader.
    let cmd = link.scripts.write(session.guard(), &[put(1, "a", "x")]);
    session.run(&link.scripts, &cmd).await.ok().unwrap();
    assert!(get(&engine, 1, "a").await.is_some());
    server.kill();
    server.restart().await;
    eventually("the engine reconnects", async || engine.get_many(&[]).await.is_ok()).await;
    assert_ne!(engine.epoch(), epoch);
}

#[tokio::test]
async fn node_crash_keeps_epoch_if_server_lost_nothing() {
    // The fields are: server arguments, whether the server restarts, clean close, whether the epoch is kept.
    let cases: [(&[&str], bool, bool, bool); 5] = [
        (&[], false, false, true),
        (&ALWAYS, true, false, true),
        (&EVERY_SECOND, true, false, false),
        (&EVERY_SECOND, true, true, true),
        (&[], true, true, false),
    ];
    for (args, restarts, closes, keeps_epoch) in cases {
        let Some(mut server) = TestServer::start(args).await else { return };
        let engine = server.open().await;
        let epoch = engine.epoch();
        assert!(write_succeeds(&engine, "a").await);
        if closes {
            engine.close().await.unwrap()
        } else {
            drop(engine)
        }
        if restarts {
            server.kill();
            server.restart().await;
        }
        let (engine, warnings) = open(&server.config()).await.unwrap();
        assert_eq!(engine.epoch() == epoch, keeps_epoch, "{args:?} {restarts} {closes}");
        let renewed = warnings.iter().any(|warning| warning.finding.contains("epoch was renewed"));
        assert_ne!(renewed, keeps_epoch, "{warnings:?}");
    }
}

#[tokio::test]
async fn clean_close_is_recorded() {
    let Some(server) = TestServer::start(&[]).await else { return };
    let mut engine = server.open().await;
    let epoch = engine.epoch();
    for clean in [false, true] {
        engine.close_as(clean).await.unwrap();
        engine = server.open().await;
        assert_eq!((engine.had_unclean_shutdown(), engine.epoch()), (!clean, epoch));
    }
}

#[tokio::test]
async fn missing_position_file_renews_epoch() {
    let Some(server) = TestServer::start(&ALWAYS).await else { return };
    let engine = server.open().await;
    let epoch = engine.epoch();
    engine.close().await.unwrap();
    std::fs::remove_file(server.config().state_file).unwrap();
    assert_ne!(server.open().await.epoch(), epoch);
}

#[tokio::test]
async fn foreign_database_is_rejected_and_databases_are_isolated() {
    let Some(server) = TestServer::start(&[]).await else { return };
    let engine = server.open().await;
    assert!(write_succeeds(&engine, "a").await);
    let mut others = [identity("n2"), identity("n1"), identity("n1")];
    others[1].cluster = dynamomini_model::types::ClusterName::new("other").unwrap();
    others[2].buckets = dynamomini_model::types::Partitions::new(128).unwrap();
    for other in others {
        let error = Engine::open(&StoreConfig::Redis(server.config()), &other, &Env::real()).await.unwrap_err();
        assert!(matches!(error, OpenError::Foreign { .. }), "{error}");
        assert!(error.to_string().contains("belongs to node n1 of cluster contract with 64 partitions"), "{error}");
    }
    let mut second = server.config();
    (second.database, second.state_file) = (Some(3), server.dir.path().join("second"));
    let (other, _) = Engine::open(&StoreConfig::Redis(second), &identity("n2"), &Env::real()).await.unwrap();
    assert_eq!(get(&other, 1, "a").await, None);
    assert!(write_succeeds(&other, "b").await && write_succeeds(&engine, "c").await);
    assert_eq!(get(&engine, 1, "b").await, None);
}

#[tokio::test]
async fn engine_stays_down_after_another_process_takes_over() {
    let Some(server) = TestServer::start(&[]).await else { return };
    let first = server.open().await;
    assert!(write_succeeds(&first, "a").await);
    let second = server.open().await;
    for _ in 0..3 {
        let result = first.write(first.epoch(), vec![put(1, "b", "x")]).await;
        assert!(matches!(result, Err(StoreError::Unavailable(_))), "{result:?}");
    }
    assert!(matches!(first.health(), Health::Down { .. }));
    assert!(write_succeeds(&second, "c").await);
    assert_eq!(get(&second, 1, "b").await, None);
}

#[tokio::test]
async fn abandoned_script_is_fenced() {
    let Some(server) = TestServer::start(&[]).await else { return };
    let engine = server.open().await;
    let link = &inner(&engine).link;
    let mut old = link.session().await.unwrap();
    let late = link.scripts.write(old.guard(), &[put(1, "a", "late")]);
    link.end_session(&old);
    engine.write(engine.epoch(), vec![put(1, "a", "newer")]).await.unwrap();
    let response = old.run(&link.scripts, &late).await.ok().unwrap();
    assert_eq!(read_reply(response, |_| Some(())), Some(Reply::Stale));
    assert_eq!(get(&engine, 1, "a").await.as_deref(), Some(&b"newer"[..]));
}

/// Opens an engine and overwrites a record until the engine switches from scripts to transactions. Returns the engine
/// and its epoch.
async fn open_with_transactions(server: &TestServer) -> (Engine, Epoch) {
    let engine = server.open().await;
    for value in ["1", "2", "3"] {
        engine.write(engine.epoch(), vec![put(1, "a", value)]).await.unwrap();
    }
    assert!(inner(&engine).link.uses_transactions(), "the engine does not use transactions");
    let epoch = engine.epoch();
    (engine, epoch)
}

#[tokio::test]
async fn cached_overwrite_fails_after_data_loss() {
    let Some(server) = TestServer::start(&[]).await else { return };
    let (engine, mut epoch) = open_with_transactions(&server).await;
    let cached = || engine.get_cached(&[storage_key(1, "a")]);
    for loss in ["FLUSHALL", "SWAPDB 0 1", "HINCRBY dm:meta seq -1", "DEL dm:meta"] {
        for confirms in [false, true] {
            let values = cached().expect("the last write is cached");
            assert_eq!(engine.get_for_update(&[storage_key(1, "a")], |_| true).await.unwrap(), (values, true));
            engine.revalidate(epoch).await.unwrap();
            server.command(loss).await.unwrap();
            let response = match confirms {
                true => engine.revalidate(epoch).await,
                false => engine.write(epoch, vec![put(1, "a", "late")]).await,
            };
            assert_eq!(response, Err(StoreError::EpochChanged), "{loss}");
            assert_eq!(cached(), None, "{loss}");
            assert_ne!(get(&engine, 1, "a").await.as_deref(), Some(&b"late"[..]), "{loss}");
            epoch = engine.epoch();
            for value in ["1", "2", "3"] {
                engine.write(epoch, vec![put(1, "a", value)]).await.unwrap();
            }
        }
    }
    let renewed = engine.renew_epoch(epoch, "between read and write").await.unwrap();
    assert_eq!(engine.write(epoch, vec![put(1, "a", "late")]).await, Err(StoreError::EpochChanged));
    assert_eq!((cached(), get(&engine, 1, "a").await.as_deref()), (None, Some(&b"3"[..])));
    engine.write(renewed, vec![put(1, "a", "4")]).await.unwrap();
}

#[tokio::test]
async fn cached_overwrite_fails_after_takeover() {
    let Some(server) = TestServer::start(&[]).await else { return };
    let (first, epoch) = open_with_transactions(&server).await;
    let second = server.open().await;
    second.write(second.epoch(), vec![put(1, "a", "theirs")]).await.unwrap();
    let late = first.write(epoch, vec![put(1, "a", "late")]).await;
    assert!(matches!(late, Err(StoreError::Unavailable(_))), "{late:?}");
    assert!(first.get_for_update(&[storage_key(1, "a")], |_| true).await.is_err(), "the engine used its stale cache");
    assert_eq!(get(&second, 1, "a").await.as_deref(), Some(&b"theirs"[..]));
}

#[tokio::test]
async fn abandoned_transaction_is_fenced_and_not_cached() {
    let Some(server) = TestServer::start(&[]).await else { return };
    let (engine, epoch) = open_with_transactions(&server).await;
    let link = &inner(&engine).link;
    let mut old = link.session().await.unwrap();
    let (key, value) = (storage_key(1, "a"), "late".into());
    let late = link.scripts.transaction(&Puts { records: vec![(&key, &value)], ..Puts::default() });
    link.end_session(&old);
    engine.write(epoch, vec![put(1, "a", "newer")]).await.unwrap();
    let response = late.query_async(&mut old.connection).await.unwrap();
    assert_eq!(read_transaction(response).unwrap().0, None, "the transaction was applied");
    assert_eq!(get(&engine, 1, "a").await.as_deref(), Some(&b"newer"[..]));

    // The outcome of a cancelled write is unknown, so its key must leave the cache.
    for _ in 0..3 {
        engine.write(epoch, vec![put(1, "a", "x"), put(1, "b", "x")]).await.unwrap();
    }
    assert!(link.uses_transactions());
    assert!(engine.write(epoch, vec![put(1, "a", "dropped")]).now_or_never().is_none());
    assert!(!link.uses_transactions() && engine.get_cached(&[storage_key(1, "a")]).is_none());
    server.command("FLUSHALL").await.unwrap();
    assert_eq!(engine.write(epoch, vec![put(1, "b", "late")]).await, Err(StoreError::EpochChanged));
    assert_eq!(get(&engine, 1, "b").await, None);
}

#[tokio::test]
async fn overwrite_restores_externally_deleted_record() {
    let Some(server) = TestServer::start(&[]).await else { return };
    let (engine, epoch) = open_with_transactions(&server).await;
    server.command("DEL dm:h:1 dm:z:1").await.unwrap();
    engine.write(epoch, vec![put(1, "a", "again")]).await.unwrap();
    let page = engine.scan(Bucket(1), b"", None, 10, 1000).await.unwrap();
    assert_eq!(page.items, [("a".into(), "again".into())]);
    assert_eq!((engine.size().await.unwrap().keys, engine.epoch()), (1, epoch));
}

/// Returns the digests that a scan of headers finds in bucket 1, and the bytes that the server has sent for it. The script
/// returns every value that it reads.
async fn scan_digests(engine: &Engine) -> (Vec<Option<u64>>, usize) {
    let link = &inner(engine).link;
    let range = ScanRange::new(Bucket(1), ScanKeys::new(b"", None), (9, usize::MAX), ScanFilter::Headers).unwrap();
    let command = |session: &ServerSession| link.scripts.scan(session.guard(), session.evicted, &range);
    let (_, sent) = link.run_guarded(None, false, command, read_page).await.unwrap();
    let page = inner(engine).scan(range).await.unwrap();
    assert!(!page.more);
    let digests = page.items.iter().map(|(_, header)| record::digest(header)).collect();
    (digests, sent.items.iter().map(|(_, value)| value.len()).sum())
}

#[tokio::test]
async fn scan_of_headers_reads_no_large_value() {
    let Some(server) = TestServer::start(&[]).await else { return };
    let mut engine = server.open().await;
    for value_bytes in [5_000, 50_000, 500_000] {
        // After the restart, the first write is a script, and the second one is a transaction.
        for uses_transaction in [false, true] {
            let record = record_with_siblings(b"k", 1, value_bytes + usize::from(uses_transaction));
            engine.write(engine.epoch(), vec![put(1, "a", &record), put(1, "b", &record)]).await.unwrap();
            assert_eq!(inner(&engine).link.uses_transactions(), uses_transaction);
            assert_eq!(scan_digests(&engine).await.0, [record::digest(&record); 2]);
        }
        engine.close_as(false).await.unwrap();
        engine = server.open().await;
        let (_, bytes) = scan_digests(&engine).await;
        assert!(bytes < 200, "the server read {bytes} bytes for values of {value_bytes} bytes");
    }

    // The scan does not notice that a large value is gone, so it cannot have read that value.
    let expected = scan_digests(&engine).await;
    server.command(&format!("HSET dm:h:1 a {}", "x".repeat(5_000))).await.unwrap();
    assert_eq!(scan_digests(&engine).await, expected);

    let small = record_with_siblings(b"k", 1, 10);
    engine.write(engine.epoch(), vec![put(1, "a", &small), delete(1, "b")]).await.unwrap();
    assert_eq!(scan_digests(&engine).await.0, [record::digest(&small)]);
    assert_eq!(server.command("HEXISTS dm:h:1:headers b").await.unwrap(), redis::Value::Int(0));
    engine.delete_bucket(Bucket(1)).await.unwrap();
    assert_eq!(server.command("DBSIZE").await.unwrap(), redis::Value::Int(1), "only the meta hash remains");
}

#[tokio::test]
async fn headers_are_rebuilt_after_an_older_release() {
    let Some(server) = TestServer::start(&[]).await else { return };
    let [old, new] = [50_000, 60_000].map(|bytes| record_with_siblings(b"k", 1, bytes));
    let engine = server.open().await;
    engine.write(engine.epoch(), vec![put(1, "a", &old), put(1, "b", &old)]).await.unwrap();

    // A writer that keeps no headers replaces a record and the sentinel, but neither the header nor the copy of the sentinel.
    let link = &inner(&engine).link;
    let mut connection = link.session().await.unwrap().connection;
    redis::cmd("HSET").arg("dm:h:1").arg("a").arg(&new[..]).exec_async(&mut connection).await.unwrap();
    server.command("HSET dm:meta headers_id earlier").await.unwrap();

    // The outdated header is ignored even before the node has claimed the database again.
    let digests = vec![record::digest(&new), record::digest(&old)];
    let whole = (digests.clone(), old.len() + new.len());
    assert_eq!(scan_digests(&engine).await, whole);
    engine.close().await.unwrap();
    server.command("HSET dm:meta headers_id earlier").await.unwrap();

    // A full server cannot store the headers, but serves the scan.
    let engine = server.open().await;
    server.command("CONFIG SET maxmemory 1").await.unwrap();
    assert_eq!(scan_digests(&engine).await, whole);
    server.command("CONFIG SET maxmemory 0").await.unwrap();
    eventually("the store is healthy", async || is_healthy(&engine).await).await;
    assert_eq!(scan_digests(&engine).await, whole);

    // A scan that has raced with a write must not replace that write's header.
    let mut late = ScanPage { items: vec![("a".into(), old)], ..ScanPage::default() };
    inner(&engine).link.add_missing_headers(engine.epoch(), Bucket(1), &mut late).await;
    let (found, bytes) = scan_digests(&engine).await;
    assert!(found == digests && bytes < 200, "{found:?}, {bytes} bytes");
}

#[tokio::test]
async fn headers_of_large_records_are_cached() {
    let Some(server) = TestServer::start(&[]).await else { return };
    let [old, new, small] = [50_000, 60_000, 10].map(|bytes| record_with_siblings(b"k", 1, bytes));
    let engine = server.open().await;
    let batch = vec![put(1, "a", &old), put(1, "b", &old), put(1, "c", &old)];
    engine.write_checked(engine.epoch(), batch, Vec::new(), true, None).await.unwrap();
    let header = engine.get_header(&storage_key(1, "a")).unwrap();
    assert_eq!(header.value.as_deref(), record::without_large_values(&old));
    assert_eq!(engine.bytes_to_read(&storage_key(1, "a")), 50_000);
    assert_eq!(engine.bytes_to_scan(Bucket(1), ScanKeys::new(b"", None), (10, 1_000)), Ok(51_000));

    let batch = vec![put(1, "a", &new), put(1, "b", &new), put(1, "b", &small), delete(1, "c")];
    engine.write_checked(engine.epoch(), batch, Vec::new(), true, None).await.unwrap();
    assert_eq!(scan_digests(&engine).await.0, [record::digest(&new), record::digest(&small)]);
    assert_eq!(["b", "c"].map(|key| engine.get_header(&storage_key(1, key))), [None, None]);

    server.command("FLUSHALL").await.unwrap();
    assert_eq!(engine.get_many(&[]).await, Err(StoreError::EpochChanged));
    assert_eq!(engine.get_header(&storage_key(1, "a")), None);
}

#[tokio::test]
async fn headers_of_records_above_one_kib_are_kept() {
    let Some(server) = TestServer::start(&[]).await else { return };
    let engine = server.open().await;
    engine.write(engine.epoch(), vec![put(1, "a", record_with_siblings(b"k", 1, 50_000))]).await.unwrap();
    engine.close().await.unwrap();
    let sentinel = async |field| server.command(&format!("HGET dm:meta {field}")).await.unwrap();
    assert_ne!(sentinel("headers_id").await, sentinel("id").await, "release 0.5.0 would trust the headers");

    let copy_sentinel = "redis.call('HSET','dm:meta','headers_id',redis.call('HGET','dm:meta','id'))";
    server.command(&format!("EVAL {copy_sentinel} 0")).await.unwrap();
    let (_, bytes) = scan_digests(&server.open().await).await;
    assert!(bytes < 200, "the server read {bytes} bytes");
}

#[tokio::test]
async fn reads_cache_intact_records_and_missing_keys() {
    let Some(server) = TestServer::start(&[]).await else { return };
    let engine = server.open().await;
    let state = record::decode_checked(&record_with_siblings(b"k", 1, 10)).unwrap();
    let intact = record::encode(&inner(&engine).link.hash, b"intact", &state);
    engine.write(engine.epoch(), vec![put(1, "intact", &intact), put(1, "corrupt", &intact)]).await.unwrap();
    engine.close().await.unwrap();

    let engine = server.open().await;
    let keys = ["intact", "corrupt", "missing"].map(|key| storage_key(1, key));
    let stored = engine.get_stored(&keys).await.unwrap();
    assert_eq!(stored.iter().map(|stored| stored.is_checked).collect::<Vec<_>>(), [true, false, false]);
    let cached = keys.map(|key| engine.get_one_cached(&key));
    assert_eq!(cached, [Some(stored[0].clone()), None, Some(stored[2].clone())]);
}

#[tokio::test]
async fn new_keys_are_inserted_without_a_script() {
    let Some(server) = TestServer::start(&[]).await else { return };
    let (engine, epoch) = open_with_transactions(&server).await;
    engine.get_many(&[storage_key(1, "b"), storage_key(2, "c")]).await.unwrap();
    let batch = vec![put(1, "b", "1"), put(1, "a", "2"), put(2, "c", "3"), put(1, "b", "4")];
    engine.write(epoch, batch).await.unwrap();
    assert!(inner(&engine).link.uses_transactions());
    engine.close().await.unwrap();

    // The audit would renew the epoch if a sorted set or the record count were wrong.
    let engine = server.open().await;
    assert_eq!((engine.size().await.unwrap().keys, engine.epoch()), (3, epoch));
    let page = engine.scan(Bucket(1), b"", None, 10, 1000).await.unwrap();
    assert_eq!(page.items, [("a".into(), "2".into()), ("b".into(), "4".into())]);
}

#[tokio::test]
async fn records_are_measured_after_a_restart() {
    let Some(server) = TestServer::start(&[]).await else { return };
    let large = record_with_siblings(b"k", 1, 50_000);
    let engine = server.open().await;
    engine.write_checked(engine.epoch(), vec![put(1, "a", &large)], Vec::new(), true, None).await.unwrap();
    engine.close().await.unwrap();

    let engine = server.open().await;
    assert_eq!(engine.measure(&[storage_key(1, "a")]).await, Ok(vec![large.len()]));
    assert_eq!(engine.measure(&[storage_key(2, "a"), storage_key(1, "a")]).await, Ok(vec![0, large.len()]));
}

#[tokio::test]
async fn flushed_scripts_are_reloaded() {
    let Some(server) = TestServer::start(&[]).await else { return };
    let engine = server.open().await;
    assert!(write_succeeds(&engine, "a").await);
    server.command("SCRIPT FLUSH").await.unwrap();
    assert!(write_succeeds(&engine, "b").await);
    assert!(get(&engine, 1, "b").await.is_some());
}

#[tokio::test]
async fn full_server_can_be_opened_and_accepts_tombstones() {
    let Some(server) = TestServer::start(&[]).await else { return };
    let (engine, _) = open_with_transactions(&server).await;
    server.command("CONFIG SET maxmemory 1").await.unwrap();
    engine.close().await.unwrap();

    let engine = server.open().await;
    // A tombstone is a record that consists only of its header.
    let write = async |key, header| {
        engine.write_checked(engine.epoch(), vec![put(1, key, "gone")], vec![header], true, None).await
    };
    for (key, header) in [("a", 1), ("absent", 4)] {
        let result = write(key, header).await;
        assert!(matches!(result, Err(StoreError::Full(_))), "{key}: {result:?}");
    }
    write("a", 4).await.unwrap();
    assert_eq!(get(&engine, 1, "a").await.as_deref(), Some(&b"gone"[..]));
    assert_eq!(engine.size().await.unwrap().keys, 1);

    engine.write_removal(engine.epoch(), vec![put(1, "register", "value")], vec![1]).await.unwrap();
    assert_eq!(get(&engine, 1, "register").await.as_deref(), Some(&b"value"[..]));
    assert_eq!(engine.size().await.unwrap().keys, 2);
}

#[tokio::test]
async fn memory_policy_follows_maxmemory() {
    use crate::MemoryPressure::{High, Normal};

    let Some(server) = TestServer::start(&[]).await else { return };
    let engine = server.open().await;
    // The record makes the server's own fluctuations negligible.
    let record = Mutation::Put { slot: storage_key(1, "large"), value: vec![0; 8 << 20].into() };
    engine.write(engine.epoch(), vec![record]).await.unwrap();
    for (percent, is_tight, is_short, pressure) in
        [(20, false, false, Normal), (71, true, false, Normal), (82, true, true, Normal), (95, true, true, High)]
    {
        // The server frees the buffers of the write in its own time.
        eventually("the state matches the usage", async || {
            let used = engine.size().await.unwrap().bytes;
            server.command(&format!("CONFIG SET maxmemory {}", used * 100 / percent)).await.unwrap();
            let shortage = engine.shortage().await.unwrap();
            let state = engine.memory_state();
            (state.is_tight, shortage.record_bytes > 0, state.pressure) == (is_tight, is_short, pressure)
        })
        .await;
    }
}

#[tokio::test]
async fn full_server_serves_reads_and_recovers() {
    let Some(server) = TestServer::start(&[]).await else { return };
    let (engine, epoch) = open_with_transactions(&server).await;
    server.command("CONFIG SET maxmemory 1").await.unwrap();
    let replaced = engine.write(epoch, vec![put(1, "a", "4")]).await;
    assert!(matches!(replaced, Err(StoreError::Full(_))), "{replaced:?}");
    assert_eq!(get(&engine, 1, "a").await.as_deref(), Some(&b"3"[..]));
    for reconnects in [false, true] {
        if reconnects {
            server.command("CLIENT KILL TYPE normal").await.ok();
            eventually("reads work", async || engine.get_many(&[storage_key(1, "a")]).await.is_ok()).await;
        }
        let result = engine.write(epoch, vec![put(1, "b", "x"), put(2, "b", "x")]).await;
        assert!(matches!(result, Err(StoreError::Full(_))), "{result:?}");
        assert!(get(&engine, 1, "a").await.is_some());
        assert!(matches!(engine.health(), Health::ReadOnly { .. }), "{:?}", engine.health());
    }
    server.command("CONFIG SET maxmemory 0").await.unwrap();
    eventually("the store is healthy", async || is_healthy(&engine).await).await;
    assert_eq!(engine.get_many(&[storage_key(1, "b"), storage_key(2, "b")]).await.unwrap(), vec![None, None]);
    assert!(write_succeeds(&engine, "b").await);
    assert_eq!(engine.epoch(), epoch);
}

#[tokio::test]
async fn replica_is_not_used() {
    let Some(server) = TestServer::start(&[]).await else { return };
    let engine = server.open().await;
    assert!(write_succeeds(&engine, "a").await);
    server.command(&format!("REPLICAOF 127.0.0.1 {}", free_port())).await.unwrap();
    let result = engine.write(engine.epoch(), vec![put(1, "b", "x")]).await;
    assert!(matches!(result, Err(StoreError::ReadOnly(_) | StoreError::Unavailable(_))), "{result:?}");
    assert!(engine.get_many(&[storage_key(1, "a")]).await.is_err(), "the engine has read from a replica");
    let health = engine.health();
    assert!(matches!(&health, Health::Down { reason } if reason.contains("is a replica")), "{health:?}");
    let error = open(&server.config()).await.unwrap_err();
    assert!(matches!(error, OpenError::Unreachable { .. }), "{error}");
    server.command("REPLICAOF NO ONE").await.unwrap();
    eventually("the store is healthy", async || is_healthy(&engine).await).await;
    assert!(write_succeeds(&engine, "b").await);
}

#[tokio::test]
async fn eviction_policy_is_rejected_and_monitored() {
    let Some(server) = TestServer::start(&["--maxmemory-policy", "allkeys-lru"]).await else { return };
    let error = open(&server.config()).await.unwrap_err();
    assert!(matches!(error, OpenError::Unreachable { .. }), "{error}");
    assert!(error.to_string().contains("set maxmemory-policy to noeviction"), "{error}");
    server.command("CONFIG SET maxmemory-policy noeviction").await.unwrap();
    let engine = server.open().await;
    server.command("CONFIG SET maxmemory-policy volatile-lru").await.unwrap();
    inner(&engine).link.refresh_server_info().await;
    assert!(matches!(engine.health(), Health::LosingData { .. }), "{:?}", engine.health());
    server.command("CONFIG SET maxmemory-policy noeviction").await.unwrap();
    inner(&engine).link.refresh_server_info().await;
    assert_eq!(engine.health(), Health::Ok);
}

#[tokio::test]
async fn minimal_acl_works_and_auth_errors_have_remedies() {
    let port = free_port().to_string();
    let user = "--user node on >secret ~dm:* +@read +@write +@scripting +@connection +select +info +dbsize";
    // Before version 7, SELECT is not among the commands of @connection.
    let no_select = "--user poor on >secret ~dm:* +@all -select";
    let args = ["--port", &port, "--requirepass", "root"].into_iter();
    let args: Vec<_> = args.chain(user.split(' ')).chain(no_select.split(' ')).collect();
    let Some(server) = TestServer::start(&args).await else { return };
    let mut config = server.config();
    config.url = format!("redis://127.0.0.1:{port}/2");
    let error = open(&config).await.unwrap_err();
    assert!(error.to_string().contains("check the user name and password"), "{error}");
    (config.username, config.password) = (Some("node".into()), Some("wrong".into()));
    let error = open(&config).await.unwrap_err();
    assert!(error.to_string().contains("check the user name and password"), "{error}");
    assert!(!format!("{config:?}").contains("wrong"), "the password appears in the debug output");
    config.password = Some("secret".into());
    config.username = Some("poor".into());
    let error = open(&config).await.unwrap_err();
    assert!(error.to_string().contains("may run INFO, and SELECT"), "{error}");
    config.username = Some("node".into());
    let (engine, _) = open(&config).await.unwrap();
    contract::check(&engine).await;
    config.url = format!("redis://node:secret@127.0.0.1:{port}/2");
    (config.username, config.password) = (None, None);
    drop(engine);
    assert!(write_succeeds(&open(&config).await.unwrap().0, "a").await);
    config.url = format!("redis://127.0.0.1:{}", free_port());
    config.connect_timeout = Duration::from_millis(500);
    let error = open(&config).await.unwrap_err();
    assert!(error.to_string().contains("check that the server is running"), "{error}");
}

#[tokio::test]
async fn connects_with_mutual_tls() {
    for protocol in ["TLSv1.2", "TLSv1.3"] {
        check_mutual_tls(protocol).await;
    }
}

async fn check_mutual_tls(protocol: &str) {
    let ca_key = rcgen::KeyPair::generate().unwrap();
    let mut params = rcgen::CertificateParams::new(Vec::new()).unwrap();
    // With the default name, the CA and the server would share a subject, and the certificate would look self-signed.
    params.distinguished_name.push(rcgen::DnType::CommonName, "authority");
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let ca_pem = params.self_signed(&ca_key).unwrap().pem();
    let issuer = rcgen::Issuer::new(params, ca_key);
    let key = rcgen::KeyPair::generate().unwrap();
    let params = rcgen::CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
    let certificate = params.signed_by(&key, &issuer).unwrap().pem();
    let files = tempfile::tempdir().unwrap();
    let path = |name: &str, text: &str| {
        let path = files.path().join(name);
        std::fs::write(&path, text).unwrap();
        path.to_str().unwrap().to_owned()
    };
    let (ca, cert, secret) = (path("ca", &ca_pem), path("cert", &certificate), path("key", &key.serialize_pem()));
    let port = free_port().to_string();
    let tls = ["--port", "0", "--tls-port", &port, "--tls-cert-file", &cert, "--tls-key-file", &secret];
    let options = ["--tls-ca-cert-file", &ca, "--tls-protocols", protocol];
    let Some(server) = TestServer::start(&[&tls[..], &options].concat()).await else { return };

    let mut config = server.config();
    config.url = format!("rediss://localhost:{port}");
    config.tls.ca = Some(ca_pem.into_bytes());
    assert_open_error(&config, "set storage.redis.cert and storage.redis.key").await;
    let mut unknown_issuer = config.clone();
    let other_ca = rcgen::generate_simple_self_signed(Vec::new()).unwrap().cert.pem();
    unknown_issuer.tls.ca = Some(other_ca.into_bytes());
    assert_open_error(&unknown_issuer, "unknown issuer; set storage.redis.ca").await;
    let wrong_name = RedisConfig { url: format!("rediss://127.0.0.1:{port}"), ..config.clone() };
    assert_open_error(&wrong_name, "use a host name").await;
    let plain = RedisConfig { url: format!("redis://localhost:{port}"), ..server.config() };
    assert_open_error(&plain, "start storage.redis.url with rediss://").await;

    config.tls.identity = Some(RedisTlsIdentity { certificate: certificate.into(), key: key.serialize_pem().into() });
    assert!(write_succeeds(&open(&config).await.unwrap().0, "a").await);
    config.url = server.config().url;
    assert!(matches!(open(&config).await, Err(OpenError::Config(_))), "certificates without TLS were ignored");
}

async fn assert_open_error(config: &RedisConfig, expected: &str) {
    let error = open(config).await.unwrap_err().to_string();
    assert!(error.contains(expected), "{error}");
}

/// Deleting a Redis key has the same effect as its eviction.
#[tokio::test]
async fn lost_redis_key_renews_epoch_and_keeps_other_records() {
    for (lost, remaining) in [("dm:h:1", 0), ("dm:z:1", 2), ("dm:h:1 dm:z:1", 0), ("dm:meta", 2)] {
        for restarts in [false, true] {
            let Some(server) = TestServer::start(&[]).await else { return };
            let mut engine = server.open().await;
            let epoch = engine.epoch();
            let system = put(Bucket::SYSTEM.0, "frontier", "x");
            engine.write(epoch, vec![put(1, "a", "x"), put(1, "b", "x"), put(2, "c", "x"), system]).await.unwrap();
            if restarts {
                engine.close().await.unwrap();
                server.command(&format!("DEL {lost}")).await.unwrap();
                engine = server.open().await;
            } else {
                server.command(&format!("DEL {lost}")).await.unwrap();
                server.command("CLIENT KILL TYPE normal").await.unwrap();
                eventually("the store has reconnected", async || is_healthy(&engine).await && engine.epoch() != epoch)
                    .await;
            }

            assert_ne!(engine.epoch(), epoch, "{lost}");
            let page = engine.scan(Bucket(1), b"", None, 10, 1_000).await.unwrap();
            let size = engine.size().await.unwrap();
            assert_eq!((page.items.len(), size.keys, size.system), (remaining, remaining as u64 + 1, 0), "{lost}");
            let epoch = engine.epoch();
            engine.close().await.unwrap();
            assert_eq!(server.open().await.epoch(), epoch, "{lost} was not repaired");
        }
    }
}

#[tokio::test]
async fn evicting_server_is_not_used_until_its_policy_is_corrected() {
    let Some(server) = TestServer::start(&[]).await else { return };
    let engine = server.open().await;
    let epoch = engine.epoch();
    engine.write(epoch, vec![put(1, "a", "x"), put(2, "b", "x")]).await.unwrap();
    // This policy evicts only the key with a TTL, so the sentinel stays.
    for command in ["EXPIRE dm:h:1 999", "CONFIG SET maxmemory-policy volatile-lru", "CONFIG SET maxmemory 1"] {
        server.command(command).await.unwrap();
    }
    let names_policy = |health| matches!(health, Health::Down { reason } if reason.contains("volatile-lru"));
    eventually("the store is down", async || names_policy(engine.health())).await;
    assert!(engine.get_many(&[storage_key(1, "a")]).await.is_err(), "the evicted record was reported as missing");

    for command in ["CONFIG SET maxmemory-policy noeviction", "CONFIG SET maxmemory 0"] {
        server.command(command).await.unwrap();
    }
    eventually("the store is healthy", async || is_healthy(&engine).await).await;
    assert_ne!(engine.epoch(), epoch);
    assert!(get(&engine, 2, "b").await.is_some());
}

#[tokio::test]
async fn read_command_reads_a_key_with_any_bytes() {
    let Some(server) = TestServer::start(&[]).await else { return };
    let engine = server.open().await;
    let key = "default\0 \"it's\" \\ é\n";
    engine.write(engine.epoch(), vec![put(1, key, "record")]).await.unwrap();
    let arguments = engine.read_command(&storage_key(1, key)).unwrap();
    let output = std::process::Command::new("redis-cli").args(arguments).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stdout), "record\n", "{output:?}");
}
