//! Restores, imports and backups of atomic namespaces. The swarm's `restores` application runs them under faults.

use std::time::Duration;

use dynamomini::client::{Client, ScanOptions};
use dynamomini::cluster::NamespaceSettings;
use dynamomini::types::Namespace;
use dynamomini_atomic::limits;
use dynamomini_backup::load::Loader;
use dynamomini_collections::Audit;
use dynamomini_common::knobs::Knob;
use dynamomini_model::internal_key::InternalKey;
use dynamomini_wire::load::{LoadRecord, LoadStep};
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::Cluster;
use crate::fixtures::atomic::{fill, is_page, run, start, stored};
use crate::fixtures::snapshots::{ELEMENTS, audit, element, list_records, plain, read_snapshot, start_snapshot};
use crate::world::simulate;

/// The time within which a sweep runs.
const SWEEP_TIME: Duration = Duration::from_secs(70);

async fn acquire(admin: &Client) -> Loader {
    Loader::acquire(admin, &Namespace::default()).await.unwrap()
}

/// Runs a restore up to its commit.
async fn stage(admin: &Client, replace: bool, records: Vec<LoadRecord>) -> Loader {
    let loader = acquire(admin).await;
    loader.lock(b"", replace).await.unwrap();
    assert!(loader.replace_records(records.into_iter().map(Ok)).await.unwrap().is_empty());
    loader
}

#[track_caller]
fn assert_fails(result: anyhow::Result<()>, text: &str) {
    let error = result.unwrap_err().to_string();
    assert!(error.contains(text), "{error}");
}

async fn await_count(cluster: &Cluster, select: fn(&[u8]) -> bool, count: usize, limit: Duration) {
    let deadline = Instant::now() + limit;
    while stored(cluster, 1, select).await != count {
        assert!(Instant::now() < deadline, "{} records instead of {count}", stored(cluster, 1, select).await);
        sleep(Duration::from_millis(500)).await;
    }
}

/// Moves all wall clocks beyond the duration of any lease, and lets a sweep run.
async fn stall(cluster: &mut Cluster) {
    for node in cluster.running() {
        cluster.skew(node, 2 * i64::try_from(limits::ATOMIC_LOAD_LEASE.as_millis()).unwrap());
    }
    sleep(SWEEP_TIME).await;
}

#[test]
fn stalled_restore_serves_nobody_and_loses_nothing() {
    simulate(1, 0.0, |simulation| async move {
        let mut cluster = start(simulation, 3).await;
        let admin = cluster.client(1).await;
        let mut pages = list_records("list", 1, 7);
        let header = pages.pop().unwrap();
        let loader = stage(&admin, false, Vec::new()).await;
        loader.step(LoadStep::Write(pages)).await.unwrap();
        stall(&mut cluster).await;

        for node in 1..=3 {
            for command in
                ["RPUSH list x", "GET k", "BLPOP list 0", "SCAN 0", "DBSIZE", "FLUSHDB", "MULTI; SET k v; EXEC"]
            {
                let reply = run(&mut cluster.listeners.connection(node), command).await;
                assert!(reply.starts_with('-') && reply.contains("LOADING"), "{command}: {reply}");
            }
            assert!(run(&mut cluster.listeners.connection(node), "INFO persistence").await.contains("loading:1"));
        }
        assert!(!admin.set("k", "v").await.unwrap_err().may_have_applied());
        assert!(admin.get("k").await.unwrap_err().is_retryable());
        assert!(admin.scan("", ScanOptions::default()).next().await.is_err());
        assert!(start_snapshot(&admin, &Namespace::default()).await.is_err());

        cluster.crash(1);
        loader.step(LoadStep::Write(vec![header])).await.unwrap();
        loader.commit_restore().await.unwrap();
        let client = &mut cluster.listeners.connection(2);
        assert_eq!(run(client, "LRANGE list 0 -1").await.matches(&element(7)).count(), ELEMENTS);
        assert!(run(client, "INFO persistence").await.contains("loading:0"));
    });
}

#[test]
fn restore_ends_the_wait_of_blocked_clients() {
    simulate(12, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let admin = cluster.client(1).await;
        let mut clients = [1, 2, 3].map(|node| cluster.listeners.connection(node));
        for client in &mut clients {
            client.send(&["BLPOP list 0"]).await.unwrap();
        }
        sleep(Duration::from_secs(5)).await;
        let _loader = stage(&admin, false, Vec::new()).await;
        for client in &mut clients {
            let reply = timeout(Duration::from_secs(1), client.receive()).await.unwrap().unwrap();
            assert!(reply.to_string().contains("LOADING"), "{reply}");
        }
    });
}

#[test]
fn late_requests_of_a_restore_change_nothing() {
    simulate(2, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let admin = cluster.client(1).await;
        let unstarted = acquire(&admin).await;
        let first = stage(&admin, false, vec![plain(b"first", b"1")]).await;
        let second = stage(&admin, false, vec![plain(b"second", b"1")]).await;
        assert_fails(first.commit_restore().await, "lease has ended");
        second.commit_restore().await.unwrap();
        let client = &mut cluster.listeners.connection(1);
        assert_eq!(run(client, "INCR second").await, "2");

        assert_fails(unstarted.lock(b"", true).await, "lease has ended");
        second.lock(b"", true).await.unwrap();
        for loader in [&first, &second] {
            assert!(loader.replace_records([Ok(plain(b"second", b"1"))].into_iter()).await.is_err());
        }
        second.commit_restore().await.unwrap();
        assert_eq!(run(client, "MGET first second").await, r#"[nil "2"]"#);
    });
}

#[test]
fn existing_keys_are_deleted_only_on_request() {
    simulate(3, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let admin = cluster.client(1).await;
        let client = &mut cluster.listeners.connection(1);
        assert_eq!(run(client, "SET old 1").await, "OK");
        assert_fails(acquire(&admin).await.lock(b"", false).await, "not empty");
        assert_fails(acquire(&admin).await.abandon_restore().await, "no unfinished restore");

        // This restore is interrupted before it has deleted anything.
        acquire(&admin).await.lock(b"", true).await.unwrap();
        assert_fails(acquire(&admin).await.lock(b"", false).await, "not empty");
        acquire(&admin).await.abandon_restore().await.unwrap();

        let partial = acquire(&admin).await;
        partial.lock(b"new", false).await.unwrap();
        partial.replace_records([Ok(plain(b"new", b"1"))].into_iter()).await.unwrap();
        assert_fails(acquire(&admin).await.lock(b"", false).await, "another prefix");
        acquire(&admin).await.abandon_restore().await.unwrap();
        assert_eq!(run(client, "KEYS *").await, r#"["old"]"#);

        stage(&admin, true, list_records("list", 1, 7)).await.release().await;
        assert!(client.call("GET old").await.is_error_with("LOADING"));
        acquire(&admin).await.abandon_restore().await.unwrap();
        assert_eq!(run(client, "DBSIZE").await, "0");
        await_count(&cluster, is_page, 0, Duration::from_secs(2)).await;
    });
}

#[test]
fn restore_leaves_only_the_pages_of_complete_collections() {
    simulate(4, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let admin = cluster.client(1).await;
        let client = &mut cluster.listeners.connection(1);
        let intact = list_records("intact", 1, 7);
        stage(&admin, false, intact.clone()).await.commit_restore().await.unwrap();
        fill(client, "RPUSH intact", "later{}", 2_000).await;

        let loader = acquire(&admin).await;
        loader.lock(b"", true).await.unwrap();
        let records = [&intact[..], &list_records("broken", 2, 7)[1..]].concat();
        assert_eq!(loader.replace_records(records.into_iter().map(Ok)).await.unwrap(), ["broken"]);
        loader.commit_restore().await.unwrap();
        assert_eq!(run(client, "KEYS *").await, r#"["intact"]"#);
        await_count(&cluster, is_page, intact.len() - 1, Duration::from_secs(2)).await;
    });
}

#[test]
fn sweep_frees_pages_that_no_root_covers() {
    simulate(5, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let records = list_records("list", 1, 7);
        let loader = stage(&cluster.client(1).await, false, records.clone()).await;
        let strays = [[1, 99], [2, 0]].map(|address| plain(&InternalKey::Page.key(&address), b"stray"));
        loader.step(LoadStep::Write(strays.into())).await.unwrap();
        loader.commit_restore().await.unwrap();
        await_count(&cluster, is_page, records.len() + 1, Duration::from_secs(2)).await;
        await_count(&cluster, is_page, records.len() - 1, SWEEP_TIME).await;
        assert!(!cluster.listeners.connection(1).call("LRANGE list 0 -1").await.is_error());
    });
}

#[test]
fn quota_applies_as_soon_as_a_restore_ends() {
    for eviction in ["noeviction", "allkeys-lru"] {
        simulate(6, 0.0, move |simulation| async move {
            let cluster = start(simulation, 3).await;
            let admin = cluster.client(1).await;
            let mut settings = NamespaceSettings::default();
            settings.max_keys = Some(10);
            settings.eviction = Some(eviction.parse().unwrap());
            admin.alter_namespace(Namespace::default(), settings).await.unwrap();

            let loader = stage(&admin, false, Vec::new()).await;
            let is_key = |key: &[u8]| key.starts_with(b"k");
            for index in 1..=30 {
                loader.step(LoadStep::Write(vec![plain(&[b'k', index], b"v")])).await.unwrap();
                await_count(&cluster, is_key, index.into(), Duration::from_secs(2)).await;
            }
            loader.commit_restore().await.unwrap();
            if eviction == "noeviction" {
                assert!(cluster.listeners.connection(1).call("SET new v").await.is_error_with("OOM"));
            } else {
                await_count(&cluster, is_key, 10, Duration::from_secs(5)).await;
            }
        });
    }
}

#[test]
fn import_commits_only_a_complete_collection_under_its_lease() {
    simulate(7, 0.0, |simulation| async move {
        let mut cluster = start(simulation, 3).await;
        let loader = acquire(&cluster.client(1).await).await;
        let mut leaves = list_records("list", 1, 7);
        let commit = LoadStep::CommitImport(leaves.pop().unwrap());
        let root = leaves.pop().unwrap();
        loader.step(LoadStep::BeginImport(1)).await.unwrap();
        loader.step(LoadStep::Write(vec![root, leaves[0].clone()])).await.unwrap();
        assert_fails(loader.step(commit.clone()).await, "incomplete");
        loader.step(LoadStep::Write(leaves.clone())).await.unwrap();
        sleep(SWEEP_TIME).await;
        assert_eq!(stored(&cluster, 1, is_page).await, leaves.len() + 1);

        stall(&mut cluster).await;
        assert_fails(loader.step(commit).await, "lease has ended");
        assert_eq!(stored(&cluster, 1, is_page).await, 0);
    });
}

#[test]
fn concurrent_snapshots_keep_their_own_states() {
    simulate(8, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let admin = cluster.client(1).await;
        let client = &mut cluster.listeners.connection(1);
        let namespace = Namespace::default();
        for (command, member) in [("HSET h", "m{} v"), ("SADD s", "m{}"), ("RPUSH l", "m{}"), ("ZADD z", "{} m{}")] {
            fill(client, command, member, 1_500).await;
        }
        let mut snapshots = Vec::new();
        for _ in 0..3 {
            let count = run(client, "LPOP l; ZPOPMIN z; INCR count").await;
            snapshots.push((start_snapshot(&admin, &namespace).await.unwrap(), count));
        }
        stage(&admin, true, Vec::new()).await.commit_restore().await.unwrap();

        for (snapshot, count) in snapshots {
            let records = read_snapshot(&admin, &namespace, snapshot).await.unwrap();
            assert!(records.contains(&plain(b"count", count.as_bytes())));
            assert_eq!(records.iter().filter(|record| !is_page(&record.key)).count(), 5);
            assert_eq!(audit(&records), Audit::default());
        }
        await_count(&cluster, |key| InternalKey::of(key) == Some(InternalKey::BeforeImage), 0, SWEEP_TIME).await;
    });
}

#[test]
fn restore_requests_fit_into_transactions() {
    simulate(9, 0.0, |simulation| async move {
        Knob::TransactionSize.shrink(512);
        let cluster = start(simulation, 3).await;
        let admin = cluster.client(1).await;
        let records = (0..200).map(|number| plain(format!("key{number}").as_bytes(), &[b'x'; 200])).collect();
        stage(&admin, false, records).await.commit_restore().await.unwrap();
        assert_eq!(run(&mut cluster.listeners.connection(1), "EXISTS key0 key199").await, "2");
    });
}

#[test]
fn before_images_count_towards_no_limit() {
    simulate(9, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let admin = cluster.client(1).await;
        let client = &mut cluster.listeners.connection(1);
        let size = limits::ATOMIC_CHANGED_BYTES_MAX / 3;
        for key in ["a", "b", "c"] {
            assert!(!client.call(&format!("SETRANGE {key} {size} x")).await.is_error());
        }
        let snapshot = start_snapshot(&admin, &Namespace::default()).await.unwrap();
        assert_eq!(run(client, "DEL a b c").await, "3");
        assert_eq!(read_snapshot(&admin, &Namespace::default(), snapshot).await.unwrap().len(), 3);
    });
}

// Copying the pages could take so long that the sequencer ends the snapshot.
#[test]
fn large_pages_are_freed_after_a_snapshot() {
    simulate(9, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let admin = cluster.client(1).await;
        let client = &mut cluster.listeners.connection(1);
        fill(client, "RPUSH l", &"x".repeat(400_000), 3).await;
        let snapshot = start_snapshot(&admin, &Namespace::default()).await.unwrap();
        assert_eq!(run(client, "DEL l").await, "1");
        sleep(Duration::from_secs(5)).await;

        // Only the header has been copied.
        assert_eq!(stored(&cluster, 1, |key| InternalKey::of(key) == Some(InternalKey::BeforeImage)).await, 1);
        assert_eq!(audit(&read_snapshot(&admin, &Namespace::default(), snapshot).await.unwrap()), Audit::default());
        await_count(&cluster, is_page, 0, SWEEP_TIME).await;
    });
}

/// The namespace is offline during a restore, so each step must be about as quick as a client's write.
#[test]
fn restore_is_not_throttled() {
    const STEPS: u32 = 300;
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let admin = cluster.client(1).await;
        admin.set("key", "v").await.unwrap();
        let started = Instant::now();
        for _ in 0..STEPS {
            admin.set("key", "v").await.unwrap();
        }
        let writing = started.elapsed();

        let loader = stage(&admin, true, Vec::new()).await;
        let started = Instant::now();
        for _ in 0..STEPS {
            loader.step(LoadStep::Write(vec![plain(b"key", b"v")])).await.unwrap();
        }
        assert!(started.elapsed() <= 3 * writing, "{:?} instead of {writing:?}", started.elapsed());
    });
}
