//! Tests against real Redis servers that evict records, have weak persistence settings, or fail over to a standby.

use std::path::PathBuf;
use std::pin::pin;
use std::time::Duration;

use dynamomini_model::types::Bucket;
use futures_util::FutureExt;
use redis::Value;

use crate::contract::{eventually, get, put, storage_key};
use crate::redis::link::DATA_DIR_FAILED_AFTER;
use crate::redis::test_server::{TestServer, free_port, open};
use crate::redis::tests::{ALWAYS, EVERY_SECOND, inner, is_healthy, write_succeeds};
use crate::redis::{CLOSE_TIMEOUT, READS_EXPECTING_MISS};
use crate::{Durability, Engine, Health, OpenError, RedisConfig, StoreError};

const INTERVAL: Durability = Durability::Interval(Duration::from_millis(100));

/// Opens an engine without its periodic checks, so that only the calls of the test can notice a fault.
async fn open_unmonitored(config: &RedisConfig) -> Engine {
    let engine = open(config).await.unwrap().0;
    inner(&engine).scope.0.shutdown(CLOSE_TIMEOUT).await;
    engine
}

async fn info(server: &TestServer, section: &str) -> String {
    let Value::BulkString(text) = server.command(&format!("INFO {section}")).await.unwrap() else { panic!("no text") };
    String::from_utf8(text).unwrap()
}

/// Makes the server evict some Redis keys, and then restores its settings.
async fn evict(server: &TestServer, keys: &[&str]) {
    // This policy evicts only the keys with a TTL.
    server.command("CONFIG SET maxmemory-policy volatile-lru").await.unwrap();
    for key in keys {
        assert_eq!(server.command(&format!("EXPIRE {key} 999")).await.unwrap(), Value::Int(1), "{key}");
    }
    server.command("CONFIG SET maxmemory 1").await.unwrap();
    let exists = format!("EXISTS {}", keys.join(" "));
    eventually("the keys are evicted", async || server.command(&exists).await.unwrap() == Value::Int(0)).await;
    server.command("CONFIG SET maxmemory 0").await.unwrap();
    server.command("CONFIG SET maxmemory-policy noeviction").await.unwrap();
}

/// Writes the records `a` in bucket 1 and `b` in bucket 2, and returns an engine that has not cached them.
async fn open_with_records(server: &TestServer) -> Engine {
    let engine = server.open().await;
    engine.write(engine.epoch(), vec![put(1, "a", "x"), put(2, "b", "x")]).await.unwrap();
    engine.close().await.unwrap();
    open_unmonitored(&server.config()).await
}

#[tokio::test]
async fn read_detects_eviction() {
    // After enough hits, the engine no longer expects a miss. A write recreates the evicted hash.
    for hits in [0, READS_EXPECTING_MISS] {
        for writes in [false, true] {
            let Some(server) = TestServer::start(&[]).await else { return };
            let engine = open_with_records(&server).await;
            let epoch = engine.epoch();
            for _ in 0..hits {
                assert!(get(&engine, 2, "b").await.is_some());
            }
            evict(&server, &["dm:h:1", "dm:z:1"]).await;
            if writes {
                assert!(write_succeeds(&engine, "c").await);
            }

            let result = engine.get_for_update(&[storage_key(2, "b"), storage_key(1, "a")], |_| true).await;
            assert_eq!(result, Err(StoreError::EpochChanged), "{hits} {writes}");
            assert_ne!(engine.epoch(), epoch);
            assert!(get(&engine, 2, "b").await.is_some());
        }
    }
}

#[tokio::test]
async fn scan_detects_eviction() {
    for keys in [&["dm:h:1"][..], &["dm:z:1"], &["dm:h:1", "dm:z:1"]] {
        let Some(server) = TestServer::start(&[]).await else { return };
        let engine = open_with_records(&server).await;
        evict(&server, keys).await;
        assert_eq!(engine.scan(Bucket(1), b"", None, 10, 1_000).await, Err(StoreError::EpochChanged), "{keys:?}");
        assert_eq!(engine.scan(Bucket(2), b"", None, 10, 1_000).await.unwrap().items.len(), 1);
    }
}

#[tokio::test]
async fn eviction_of_foreign_key_keeps_epoch() {
    let Some(server) = TestServer::start(&[]).await else { return };
    let engine = open_with_records(&server).await;
    let epoch = engine.epoch();
    server.command("SET foreign x").await.unwrap();
    evict(&server, &["foreign"]).await;
    assert_eq!(get(&engine, 1, "absent").await, None);
    assert_eq!(engine.epoch(), epoch);
}

#[tokio::test]
async fn hits_do_not_count_evictions() {
    let Some(server) = TestServer::start(&[]).await else { return };
    let engine = open_with_records(&server).await;
    for _ in 0..READS_EXPECTING_MISS {
        assert!(get(&engine, 1, "a").await.is_some());
    }
    server.command("CONFIG RESETSTAT").await.unwrap();
    assert!(get(&engine, 1, "a").await.is_some());
    let calls = info(&server, "commandstats").await;
    assert!(calls.contains("cmdstat_hget:") && !calls.contains("cmdstat_info:"), "{calls}");
}

async fn rejection(config: &RedisConfig) -> String {
    let error = open(config).await.unwrap_err();
    assert!(matches!(error, OpenError::Unreachable { .. }), "{error}");
    error.to_string()
}

#[tokio::test]
async fn less_durable_server_is_rejected() {
    let levels = [(Durability::Off, "off"), (INTERVAL, "interval"), (Durability::EveryBatch, "every-batch")];
    let pausing = [&ALWAYS[..], &["--no-appendfsync-on-rewrite", "yes"]].concat();
    // The number is the index of the server's level.
    let servers: [(&[&str], usize); 5] = [
        (&["--appendfsync", "always"], 0),
        (&["--appendonly", "yes", "--appendfsync", "no"], 0),
        (&pausing, 0),
        (&EVERY_SECOND, 1),
        (&ALWAYS, 2),
    ];
    for (args, level) in servers {
        let Some(server) = TestServer::start(args).await else { return };
        for (required, (durability, _)) in levels.into_iter().enumerate() {
            // The server's own report overrides the operator's statement.
            let config = RedisConfig { durability, server_durability: Some(Durability::EveryBatch), ..server.config() };
            if required <= level {
                open(&config).await.unwrap().0.close().await.unwrap();
            } else {
                let error = rejection(&config).await;
                let lowering = format!("set storage.durability = \"{}\"", levels[level].1);
                assert!(error.contains("give the server `appendonly yes`") && error.contains(&lowering), "{error}");
            }
        }
    }
}

#[tokio::test]
async fn hidden_durability_must_be_stated() {
    let Some(server) = TestServer::start(&ALWAYS).await else { return };
    server.command("ACL SETUSER default -config").await.unwrap();
    let config = |durability, server_durability| RedisConfig { durability, server_durability, ..server.config() };

    let error = rejection(&config(INTERVAL, None)).await;
    assert!(error.contains("set storage.redis.server_durability"), "{error}");
    let error = rejection(&config(Durability::EveryBatch, Some(INTERVAL))).await;
    assert!(error.contains("less durable"), "{error}");
    for accepted in [config(Durability::Off, None), config(Durability::EveryBatch, Some(Durability::EveryBatch))] {
        open(&accepted).await.unwrap().0.close().await.unwrap();
    }
}

#[tokio::test]
async fn server_is_not_used_while_it_is_less_durable() {
    let Some(server) = TestServer::start(&ALWAYS).await else { return };
    let engine = open_unmonitored(&RedisConfig { durability: Durability::EveryBatch, ..server.config() }).await;
    let epoch = engine.epoch();
    server.command("CONFIG SET appendfsync everysec").await.unwrap();
    inner(&engine).link.refresh_server_info().await;
    assert!(!write_succeeds(&engine, "a").await);
    let health = engine.health();
    assert!(matches!(&health, Health::Down { reason } if reason.contains("appendfsync everysec")), "{health:?}");

    server.command("CONFIG SET appendfsync always").await.unwrap();
    eventually("the store is healthy", async || is_healthy(&engine).await).await;
    assert!(write_succeeds(&engine, "a").await);
    assert_eq!(engine.epoch(), epoch);
}

/// A server that syncs every write, and that others can replicate.
struct Host {
    server: TestServer,
    port: u16,
}

impl Host {
    async fn start() -> Option<Self> {
        let port = free_port();
        let port_text = port.to_string();
        let args = ["--bind", "127.0.0.1", "--port", &port_text, "--repl-diskless-sync-delay", "0"];
        Some(Self { server: TestServer::start(&[&ALWAYS[..], &args].concat()).await?, port })
    }

    async fn follow(&self, primary: &Self) {
        self.server.command(&format!("REPLICAOF 127.0.0.1 {}", primary.port)).await.unwrap();
        let is_connected = async || info(&self.server, "replication").await.contains("master_link_status:up");
        eventually("the standby is connected", is_connected).await;
    }

    async fn promote(&self) {
        self.server.command("REPLICAOF NO ONE").await.unwrap();
    }

    async fn commits(&self) -> Value {
        self.server.command("HGET dm:meta seq").await.unwrap()
    }
}

/// Two servers behind one address, which is a symbolic link to the socket of the first until the failover.
struct Service {
    first: Host,
    second: Host,
}

impl Service {
    async fn start() -> Option<Self> {
        let service = Self { first: Host::start().await?, second: Host::start().await? };
        std::os::unix::fs::symlink(service.first.server.socket(), service.address()).unwrap();
        Some(service)
    }

    async fn start_with_standby() -> Option<Self> {
        let service = Self::start().await?;
        service.second.follow(&service.first).await;
        Some(service)
    }

    fn address(&self) -> PathBuf {
        self.first.server.dir.path().join("address")
    }

    async fn open(&self) -> Engine {
        let url = format!("unix://{}", self.address().display());
        open_unmonitored(&RedisConfig { url, ..self.first.server.config() }).await
    }

    /// Promotes the standby once it has all writes so far. It misses the later writes to the first server.
    async fn promote_standby(&self) {
        eventually("the standby is current", async || self.second.commits().await == self.first.commits().await).await;
        self.second.promote().await;
    }

    fn move_address(&self) {
        std::fs::remove_file(self.address()).unwrap();
        std::os::unix::fs::symlink(self.second.server.socket(), self.address()).unwrap();
    }
}

#[tokio::test]
async fn engine_leaves_demoted_primary() {
    // A new key is written with a script, and a cached key with a transaction. An idle engine has its health check.
    for key in [Some("new"), Some("cached"), None] {
        let Some(service) = Service::start_with_standby().await else { return };
        let engine = service.open().await;
        let epoch = engine.epoch();
        for _ in 0..3 {
            assert!(write_succeeds(&engine, "cached").await);
        }
        service.promote_standby().await;
        service.first.follow(&service.second).await;
        service.move_address();

        match key {
            Some(key) => {
                let result = engine.write(epoch, vec![put(1, key, "y")]).await;
                assert!(matches!(result, Err(StoreError::ReadOnly(_))), "{key}: {result:?}");
            }
            None => assert!(is_healthy(&engine).await),
        }
        assert!(write_succeeds(&engine, "after").await, "{key:?}");
        assert_eq!((engine.epoch(), engine.health()), (epoch, Health::Ok), "{key:?}");
        assert_eq!(get(&engine, 1, "cached").await.as_deref(), Some(&b"x"[..]));
    }
}

#[tokio::test]
async fn failover_to_lagging_standby_renews_epoch() {
    let Some(service) = Service::start_with_standby().await else { return };
    let engine = service.open().await;
    let epoch = engine.epoch();
    service.promote_standby().await;
    assert!(write_succeeds(&engine, "missed").await);
    service.first.follow(&service.second).await;
    service.move_address();
    assert_eq!(engine.get_many(&[storage_key(1, "missed")]).await, Err(StoreError::EpochChanged));
    assert_ne!(engine.epoch(), epoch);
}

#[tokio::test]
async fn late_write_to_replaced_primary_is_not_acknowledged() {
    let Some(service) = Service::start_with_standby().await else { return };
    let engine = service.open().await;
    let link = &inner(&engine).link;
    service.promote_standby().await;

    // The old primary applies the write. The engine sees the response only after its handshake with the new primary.
    let batch = [put(1, "late", "x")];
    let mut write = pin!(link.write(Some(engine.epoch()), &batch, false));
    assert!(write.as_mut().now_or_never().is_none());
    link.end_session(&link.session().await.unwrap());
    service.move_address();
    assert_eq!(get(&engine, 1, "late").await, None);

    let result = write.await;
    assert!(matches!(result, Err(StoreError::Unavailable(_))), "{result:?}");
    assert!(write_succeeds(&engine, "after").await);
}

#[tokio::test]
async fn lagging_standby_is_not_trusted_after_node_crash() {
    #[derive(Debug, Clone, Copy, PartialEq)]
    enum Case {
        Promoted,
        /// The position file does not know of the standby.
        AttachedLate,
        /// The restart removes all traces of the promotion.
        PromotedAndRestarted,
        /// The first server keeps its run ID, but has the data of the standby.
        FailedBack,
    }

    for case in [Case::Promoted, Case::AttachedLate, Case::PromotedAndRestarted, Case::FailedBack] {
        let service =
            if case == Case::AttachedLate { Service::start().await } else { Service::start_with_standby().await };
        let Some(mut service) = service else { return };
        let engine = service.open().await;
        let epoch = engine.epoch();
        if case == Case::AttachedLate {
            service.second.follow(&service.first).await;
        }
        service.promote_standby().await;
        assert!(write_succeeds(&engine, "missed").await);
        drop(engine);

        if case == Case::FailedBack {
            service.first.follow(&service.second).await;
            service.first.promote().await;
        } else {
            service.move_address();
        }
        if case == Case::PromotedAndRestarted {
            // A standby has an append-only file only after the rewrite that follows its synchronization.
            let has_file = async || {
                let persistence = info(&service.second.server, "persistence").await;
                persistence.contains("aof_rewrite_in_progress:0") && persistence.contains("aof_rewrite_scheduled:0")
            };
            eventually("the standby has rewritten its file", has_file).await;
            service.second.server.kill();
            service.second.server.restart().await;
        }

        let engine = service.open().await;
        assert_eq!(get(&engine, 1, "missed").await, None, "{case:?}");
        assert_ne!(engine.epoch(), epoch, "{case:?}");
    }
}

#[tokio::test]
async fn restart_keeps_epoch_if_standby_cannot_have_missed_writes() {
    let Some(service) = Service::start_with_standby().await else { return };
    let engine = service.open().await;
    let epoch = engine.epoch();
    assert!(write_succeeds(&engine, "a").await);

    // Only the node crashes.
    drop(engine);
    let engine = service.open().await;
    assert_eq!(engine.epoch(), epoch);

    // The server fails over after a clean shutdown of the node.
    engine.close().await.unwrap();
    service.promote_standby().await;
    service.move_address();
    assert_eq!(service.open().await.epoch(), epoch);
}

#[tokio::test]
async fn failed_data_directory_takes_the_store_down() {
    let Some(server) = TestServer::start(&[]).await else { return };
    let engine = server.open().await;
    let link = &inner(&engine).link;
    let data_dir = link.position_file.path().parent().unwrap();
    std::fs::remove_dir_all(data_dir).unwrap();
    std::fs::write(data_dir, "not a directory").unwrap();

    link.refresh_server_info().await;
    assert!(!matches!(engine.health(), Health::Down { .. }), "a single failure is tolerated");
    *link.unsaved_since.lock().as_mut().unwrap() -= DATA_DIR_FAILED_AFTER;
    assert!(matches!(engine.health(), Health::Down { reason } if reason.contains("data directory")));

    std::fs::remove_file(data_dir).unwrap();
    std::fs::create_dir(data_dir).unwrap();
    link.refresh_server_info().await;
    eventually("the store is healthy", async || engine.health() == Health::Ok).await;
}
