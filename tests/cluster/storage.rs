//! A node's storage fills up or its Redis dies under load. The node stays a member and serves reads, clients see no
//! errors, and the node recovers automatically.

use std::fs::File;
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use dynamomini::client::{Client, GetOptions, PutOptions};
use dynamomini::types::Consistency;
use dynamomini_wire::gossip::MemberState;
use rustix::process::Signal;
use serde_json::Value;
use tokio::time::sleep;

use crate::doctor::doctor;
use crate::http;
use crate::membership::member_status;
use crate::ownership::cli;
use crate::processes::{Cluster, command, eventually, has_redis, is_running, output, send_signal, unshared};
use crate::redis::redis_command;
use crate::startup::{wait_until_blocked_on, wait_until_ready};
use crate::steady::{Load, Report, run};

/// The index and name of the node whose storage fails.
const VICTIM: usize = 1;
const VICTIM_NAME: &str = "n2";
const LOAD: Load = Load { requests: 1_500, per_second: 150, keys: 200 };

/// Asserts that all requests succeeded with the right values.
fn assert_no_errors(report: &Report) {
    assert_eq!(report.latencies.len(), LOAD.requests);
    assert!(report.errors.is_empty(), "{:?}", report.errors);
    assert!(report.mismatches.is_empty(), "{:?}", report.mismatches);
    eprintln!("p99 {:?}, longest {:?}, due at {:?}", report.per_mille(990), report.longest.0, report.longest.1);
}

/// Checks whether gossip, the node's status and its readiness endpoint all report this storage health.
async fn reports_health(cluster: &Cluster, client: &Client, health: &str, ready: bool) -> bool {
    let member = member_status(client, VICTIM_NAME).await;
    let in_gossip = member.is_some_and(|member| member.storage == health && member.state == MemberState::Alive);
    let status = client.status(&cluster.name(VICTIM)).await;
    let in_status = status.is_ok_and(|status| status.health.starts_with(health));
    let (code, text) = http::get(cluster.field(VICTIM, "admin"), "/health/ready").await;
    in_gossip && in_status && (code == 200) == ready && (ready || text.contains("storage is read-only"))
}

/// Writes until the embedded engine has used up its preallocated files.
async fn use_up_files(cluster: &Cluster, client: &Client) {
    let mut written = 0;
    let is_full = async || {
        written += 1;
        client.put(format!("large {written}"), vec![b'x'; 1 << 20], PutOptions::default()).await.unwrap();
        client.status(&cluster.name(VICTIM)).await.is_ok_and(|status| status.health.starts_with("read-only"))
    };
    eventually("the preallocated files are full", is_full).await;
}

/// Asserts that the victim rejects local writes but still serves requests.
async fn assert_read_only(cluster: &Cluster, watcher: &Client) {
    eventually("the victim is reported as read-only", async || {
        reports_health(cluster, watcher, "read-only", false).await
    })
    .await;
    let pinned = cluster.pinned(VICTIM).await;
    let local = GetOptions { r: Some(Consistency::Count(1)), ..GetOptions::default() };
    let found = pinned.get_with("before", local).await.unwrap();
    assert_eq!(found.single().unwrap(), "value", "the victim no longer serves reads");
    // The victim still forwards writes to the other owners.
    pinned.put("through", "value", PutOptions::default()).await.unwrap();
    pinned.close().await;
    let has_hints = async || hints(cluster, watcher).await > 0;
    eventually("the other nodes store hints", has_hints).await;
}

/// Returns the number of hints on the healthy nodes.
async fn hints(cluster: &Cluster, client: &Client) -> u64 {
    let mut hints = 0;
    for node in (0..cluster.size()).filter(|node| *node != VICTIM) {
        // A request may time out on a busy machine. The caller polls again.
        hints += client.status(&cluster.name(node)).await.map_or(0, |status| status.hints);
    }
    hints
}

/// Waits until the victim is healthy and has received all the writes that it missed.
async fn wait_until_recovered(cluster: &Cluster, watcher: &Client) {
    eventually("the victim is reported as healthy", async || reports_health(cluster, watcher, "ok", true).await).await;
    let client = cluster.pinned(VICTIM).await;
    let one = GetOptions { r: Some(Consistency::Count(1)), ..GetOptions::default() };
    for key in ["before", "through"] {
        // With R = 1, an owner reads from its own storage.
        let has_key = async || client.get_with(key, one.clone()).await.is_ok_and(|found| found.exists());
        eventually("the victim has the key", has_key).await;
    }
    eventually("no hint is left", async || {
        let mut all_delivered = true;
        for node in 0..cluster.size() {
            all_delivered &= watcher.status(&cluster.name(node)).await.is_ok_and(|status| status.hints == 0);
        }
        all_delivered
    })
    .await;
    client.close().await;
}

/// Returns a wrapper command that mounts a small file system at `dir`, or `None` if namespaces are not allowed.
fn small_disk(dir: &Path) -> Option<Vec<String>> {
    let inside = unshared('m', "mount -t tmpfs -o size=160m,mode=700 none \"$0\"", "exec \"$@\"", dir)?;
    let arguments = std::iter::once(inside.get_program()).chain(inside.get_args());
    Some(arguments.map(|argument| argument.display().to_string()).collect())
}

/// Restarts a node on an empty, small disk, and returns the directory of that disk as this process sees it. A Redis server
/// moves to that disk too. The wrapper starts the node `starts` times in a row, so that the disk outlives a process.
async fn move_to_small_disk(cluster: &mut Cluster, node: usize, engine: &str, starts: usize) -> Option<PathBuf> {
    let dir = PathBuf::from(cluster.field(node, "dir"));
    let data = dir.join("data");
    let mut wrapper = small_disk(&data)?;
    cluster.kill(node).await;
    let mut script = String::new();
    if engine == "redis" {
        cluster.kill_redis(node).await;
        script += "setpriv --pdeathsig KILL redis-server \"$0/redis/redis.conf\" --dir \"$0/data\" & ";
    }
    script += &"\"$@\"; ".repeat(starts - 1);
    wrapper.extend(["sh".to_owned(), "-c".to_owned(), script + "exec \"$@\"", dir.display().to_string()]);
    cluster.launch_wrapped(node, &wrapper.iter().map(String::as_str).collect::<Vec<_>>());
    cluster.wait_until_connected().await;
    Some(PathBuf::from(format!("/proc/{}/root{}", cluster.launched_pid(node), data.display())))
}

/// Returns the storage engines that this machine can run.
fn engines() -> Vec<&'static str> {
    if has_redis() { vec!["embedded", "redis"] } else { vec!["embedded"] }
}

/// Waits until `doctor` has a finding that names the victim and mentions a cause.
async fn wait_for_finding(cluster: &Cluster, cause: &str) {
    let is_match = |finding: &Value| finding["nodes"][0] == VICTIM_NAME && finding.to_string().contains(cause);
    eventually(&format!("doctor reports {cause}"), async || doctor(cluster).await.iter().any(is_match)).await;
}

/// Fills a file system completely.
fn fill(file: &Path) {
    let mut file = File::create(file).unwrap();
    for step in [1 << 20, 4096, 64, 1] {
        let block = vec![0x5a; step];
        loop {
            match file.write(&block) {
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::StorageFull => break,
                Err(error) => panic!("{error}"),
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn full_disk_causes_no_errors_and_recovers() {
    for engine in engines() {
        let mut cluster = Cluster::start(&["--nodes", "3", "--storage", engine]).await;
        let Some(disk) = move_to_small_disk(&mut cluster, VICTIM, engine, 1).await else { return };
        let (client, watcher) = (cluster.client().await, cluster.pinned(0).await);
        client.put("before", "value", PutOptions { w: Some(Consistency::All), ..PutOptions::default() }).await.unwrap();
        let filler = disk.join("filler");
        let faults = async {
            sleep(Duration::from_secs(1)).await;
            if engine == "redis" {
                // Redis would exit at a write that is in progress when the last byte goes.
                std::fs::write(&filler, vec![0x5a; 150 << 20]).unwrap();
                wait_for_finding(&cluster, "the disk of Redis is full").await;
            } else {
                fill(&filler);
                use_up_files(&cluster, &watcher).await;
            }
            assert_read_only(&cluster, &watcher).await;
            std::fs::remove_file(&filler).unwrap();
            wait_until_recovered(&cluster, &watcher).await;
        };
        let (report, ()) = tokio::join!(run(&client, LOAD, "key"), faults);
        assert_no_errors(&report);
    }
}

#[tokio::test]
async fn node_restarted_on_full_disk_serves_reads_and_deletes() {
    for (engine, signal) in engines().into_iter().flat_map(|engine| [(engine, Signal::TERM), (engine, Signal::KILL)]) {
        let mut cluster = Cluster::start(&["--nodes", "1", "--storage", engine]).await;
        let Some(disk) = move_to_small_disk(&mut cluster, 0, engine, 2).await else { return };

        let (client, value) = (cluster.client().await, vec![b'x'; 100_000]);
        for key in 0..100 {
            client.set(key.to_string(), value.clone()).await.unwrap();
        }
        if engine == "redis" {
            // The values fill the rest.
            std::fs::write(disk.join("filler"), vec![0x5a; 110 << 20]).unwrap();
        } else {
            fill(&disk.join("filler"));
        }
        for key in 100.. {
            if let Err(error) = client.set(key.to_string(), value.clone()).await {
                assert!(error.to_string().contains("the store is full"), "{error}");
                break;
            }
        }

        let first = std::fs::read_to_string(disk.join("lock")).unwrap().trim().parse().unwrap();
        send_signal(first, signal);
        eventually("the first process has exited", async || !is_running(first)).await;
        eventually("a key can be read", async || client.get("0").await.is_ok_and(|found| found.exists())).await;
        for key in 0..100 {
            eventually("a key can be deleted", async || client.remove(key.to_string()).await.is_ok()).await;
        }
        eventually("writes succeed again", async || client.set("new", "v").await.is_ok()).await;
    }
}

#[tokio::test]
async fn cache_without_quota_does_not_fill_the_disk() {
    for engine in engines() {
        let mut cluster = Cluster::start(&["--nodes", "1", "--storage", engine]).await;
        if move_to_small_disk(&mut cluster, 0, engine, 1).await.is_none() {
            return;
        }
        cli(&cluster, "namespace create cache --eviction allkeys-lru").await;

        let durable = cluster.client().await;
        durable.set("durable", "v").await.unwrap();
        let cache = durable.in_namespace("cache".parse().unwrap());
        // The values add up to three times the size of the disk.
        for key in 0..10_000 {
            let written = cache.set(key.to_string(), vec![b'x'; 50_000]).await;
            written.unwrap_or_else(|error| panic!("{engine}, key {key}: {error}"));
        }
        assert!(durable.get("durable").await.unwrap().exists() && cache.get("9999").await.unwrap().exists());
    }
}

#[tokio::test]
async fn node_started_on_full_disk_waits_for_space() {
    let mut cluster = Cluster::start(&["--nodes", "3"]).await;
    let data = PathBuf::from(cluster.field(VICTIM, "dir")).join("data");
    let Some(mut wrapper) = small_disk(&data) else { return };
    let filler = data.join("filler").display().to_string();
    wrapper.extend(["sh", "-c", "cat /dev/zero >\"$0\"; exec \"$@\"", &filler].map(str::to_owned));
    cluster.kill(VICTIM).await;
    cluster.launch_wrapped(VICTIM, &wrapper.iter().map(String::as_str).collect::<Vec<_>>());

    wait_until_blocked_on(cluster.field(VICTIM, "admin"), &["No space left"]).await;
    std::fs::remove_file(format!("/proc/{}/root{filler}", cluster.launched_pid(VICTIM))).unwrap();
    wait_until_ready(cluster.field(VICTIM, "admin")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn redis_out_of_memory_causes_no_errors_and_recovers() {
    if !has_redis() {
        return;
    }
    let cluster = Cluster::start(&["--nodes", "3", "--storage", "redis"]).await;
    let (client, watcher) = (cluster.client().await, cluster.pinned(0).await);
    client.put("before", "value", PutOptions { w: Some(Consistency::All), ..PutOptions::default() }).await.unwrap();
    let limit = |max_memory: &str| {
        assert!(
            redis_command(&cluster, VICTIM, &format!("CONFIG SET maxmemory {max_memory}")).unwrap().starts_with("+OK")
        )
    };
    let faults = async {
        sleep(Duration::from_secs(1)).await;
        limit("1mb");
        assert_read_only(&cluster, &watcher).await;
        wait_for_finding(&cluster, "has reached its maxmemory").await;
        limit("0");
        wait_until_recovered(&cluster, &watcher).await;
        wait_for_finding(&cluster, "has no memory limit").await;
    };
    let (report, ()) = tokio::join!(run(&client, LOAD, "key"), faults);
    assert_no_errors(&report);
}

#[tokio::test(flavor = "multi_thread")]
async fn redis_crash_under_load_causes_no_errors() {
    if !has_redis() {
        return;
    }
    let mut cluster = Cluster::start(&["--nodes", "3", "--storage", "redis"]).await;
    let (client, watcher) = (cluster.client().await, cluster.pinned(0).await);
    for key in ["before", "through"] {
        client.put(key, "value", PutOptions { w: Some(Consistency::All), ..PutOptions::default() }).await.unwrap();
    }
    let faults = async {
        for _ in 0..2 {
            sleep(Duration::from_secs(1)).await;
            cluster.kill_redis(VICTIM).await;
            eventually("the storage is reported as down", async || {
                member_status(&watcher, VICTIM_NAME).await.is_some_and(|member| member.storage == "down")
            })
            .await;
            eventually("the size of the store is reported as unknown", async || {
                watcher.status(&cluster.name(VICTIM)).await.is_ok_and(|status| !status.has_size())
            })
            .await;
            assert_eq!(
                member_status(&watcher, VICTIM_NAME).await.unwrap().state,
                MemberState::Alive,
                "the node must stay alive"
            );
            cluster.launch_redis(VICTIM);
            wait_until_recovered(&cluster, &watcher).await;
        }
    };
    let (report, ()) = tokio::join!(run(&client, LOAD, "key"), faults);
    assert_no_errors(&report);
}

#[tokio::test]
async fn records_that_redis_loses_are_repaired() {
    if !has_redis() {
        return;
    }
    let cluster = Cluster::start(&["--nodes", "3", "--storage", "redis"]).await;
    cluster
        .client()
        .await
        .put("key", "apples", PutOptions { w: Some(Consistency::All), ..PutOptions::default() })
        .await
        .unwrap();
    let has_memory_finding = doctor(&cluster).await.iter().any(|finding| finding["finding"] == "memory_low");
    assert!(!has_memory_finding, "dev must set maxmemory");

    let report = cli(&cluster, "key inspect key").await;
    let victim = report["nodes"].as_array().unwrap().iter().find(|node| node["id"] == VICTIM_NAME).unwrap();
    let read_command = victim["redis_command"].as_str().unwrap();
    let has_record = async || {
        let printed = output(command("sh", &["-c", read_command])).await;
        String::from_utf8_lossy(&printed.stdout).contains("apples")
    };
    assert!(has_record().await, "{read_command}");

    let send = |line: &str| redis_command(&cluster, VICTIM, line).unwrap();
    let bucket = read_command.split(' ').find(|argument| argument.starts_with("dm:h:")).unwrap();
    // This policy evicts only the Redis key with a TTL.
    for line in [&format!("EXPIRE {bucket} 999"), "CONFIG SET maxmemory-policy volatile-lru", "CONFIG SET maxmemory 1"]
    {
        send(line);
    }
    wait_for_finding(&cluster, "set maxmemory-policy to noeviction").await;
    assert!(!has_record().await);
    for line in ["CONFIG SET maxmemory-policy noeviction", "CONFIG SET maxmemory 1gb"] {
        send(line);
    }
    eventually("the evicted record is back", &has_record).await;

    send("FLUSHALL");
    eventually("the flushed record is back", &has_record).await;
}
