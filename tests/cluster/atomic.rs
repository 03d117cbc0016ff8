//! Atomic namespaces on real processes: scripts, grants, backups, exports and imports.

use std::cell::Cell;
use std::io::{Read, Write};
use std::process::{Child, Stdio};

use dynamomini::client::ErrorKind;
use dynamomini::types::Namespace;
use dynamomini_atomic::limits;
use dynamomini_model::hash::ClusterHash;
use dynamomini_wire::backup::BackupRequest;
use rustix::process::Signal;
use serde_json::json;

use crate::atomic_cluster::{connect, fill, run, start};
use crate::ownership::{cli, try_cli};
use crate::processes::{Cluster, eventually, has_redis, output, program, send_signal, stderr};
use crate::resp_client::{Connection, Reply};

/// A size above the member limit of one value.
const LARGE: usize = 140_000;

// Each key names the next one, and the node has cached none of them. One run for each key would make 25 million calls.
#[tokio::test]
async fn script_follows_a_chain_of_keys_in_redis() {
    if !has_redis() {
        return;
    }
    let settings = ["--set=redis.script_timeout_ms=50000", "--set=timeouts.request_ms=60000"];
    let mut cluster = start("redis", "1", &settings).await;
    let links: String = (0..5_000).map(|n| format!(" k{n} {}", n + 1)).collect();
    let client = &mut connect(&cluster, 0).await;
    assert_eq!(run(client, &format!("MSET{links}")).await, "OK");
    // The count stores the changes as records, and the write then removes them from the register.
    assert_eq!(run(client, "DBSIZE").await, "5000");
    assert_eq!(run(client, "SET other 1").await, "OK");
    cluster.stop(0).await;
    cluster.launch(0);
    cluster.wait_until_connected().await;

    let client = &mut connect(&cluster, 0).await;
    eventually("the namespace is available", async || !client.call("GET other").await.is_error()).await;
    let script = "local n=0 while redis.call('get','k'..n) do n=redis.call('get','k'..n) end return n";
    assert_eq!(run(client, &format!("EVAL {} 0", script.replace(' ', "\t"))).await, r#""5000""#);
}

#[tokio::test]
async fn grants_apply_to_undeclared_keys() {
    let users = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&users, "default nopass default:*+script:app.\nroot nopass *:*\n").unwrap();
    let cluster = start("memory", "1", &[&format!("--set=redis.users={}", users.path().display())]).await;
    let client = &mut connect(&cluster, 0).await;
    assert_eq!(run(client, "AUTH root x; RPUSH secret s; RESET; RPUSH app.list a").await, "1");
    for command in [
        "EVAL return\tredis.call('lpop','secret') 0",
        "LMOVE secret app.list LEFT LEFT",
        "BLMOVE app.list secret LEFT LEFT 1",
        "BLPOP secret 1",
        "RENAME secret app.stolen",
        "COPY secret app.stolen",
        "WATCH secret",
        "FLUSHDB",
    ] {
        let reply = client.call(command).await;
        assert!(reply.is_error() && reply.to_string().contains("NOPERM"), "{command}: {reply}");
    }
    assert_eq!(run(client, "RESET; AUTH root x; MULTI; LLEN secret; LLEN app.list; DBSIZE; EXEC").await, "[1 1 2]");
}

#[tokio::test]
async fn backup_holds_one_state() {
    const ACCOUNTS: usize = 3_000;
    let cluster = start("embedded", "3", &[]).await;
    let (client, backups) = (&mut connect(&cluster, 1).await, cluster.dir().join("backups").display().to_string());
    fill(client, "MSET", "account{} 0", ACCOUNTS).await;
    fill(client, "RPUSH log", "entry{}", 2_000).await;

    // The second backup is incremental.
    let (is_done, mut transfers) = (Cell::new(false), 0);
    let back_up = async {
        cli(&cluster, &format!("backup create {backups}")).await;
        cli(&cluster, &format!("backup create {backups}")).await;
        is_done.set(true);
    };
    let transfer = async {
        while !is_done.get() {
            transfers += 1;
            let (from, to) = (transfers % ACCOUNTS, transfers * 7 % ACCOUNTS);
            let commands = format!("MULTI; DECR account{from}; INCR account{to}; RPUSH log x; INCR count; EXEC");
            assert!(run(client, &commands).await.starts_with('['));
        }
    };
    tokio::join!(back_up, transfer);

    let restore = format!("backup restore {backups} --namespace default");
    let (status, error) = try_cli(&cluster, &restore).await;
    assert!(status != Some(0) && error.to_string().contains("empty"), "{error}");
    for number in [1, 2] {
        assert_eq!(client.call("FLUSHDB").await, Reply::ok());
        cli(&cluster, &format!("{restore} --run {number}")).await;
        let accounts: Vec<String> = (0..ACCOUNTS).map(|n| format!("account{n}")).collect();
        let mut sum = 0;
        for keys in accounts.chunks(500) {
            let Reply::Array(balances) = client.call(&format!("MGET {}", keys.join(" "))).await else { panic!() };
            sum += balances
                .iter()
                .map(|balance| balance.to_string().trim_matches('"').parse::<i64>().unwrap())
                .sum::<i64>();
        }
        let script = "return #redis.call('lrange','log',0,-1)-(redis.call('get','count') or 0)".replace(' ', "\t");
        assert_eq!((sum, &run(client, &format!("EVAL {script} 0")).await[..]), (0, "2000"), "backup {number}");
    }
}

#[tokio::test]
async fn export_and_import_keep_paged_collections() {
    let cluster = start("memory", "1", &[]).await;
    let (client, dir) = (&mut connect(&cluster, 0).await, cluster.dir().display().to_string());
    fill(client, "RPUSH large", "e{}", LARGE).await;
    fill(client, "ZADD paged", "{} m{}", 2_000).await;
    assert_eq!(run(client, "SET plain v; EXPIRE large 1000").await, "1");
    cli(&cluster, &format!("backup create {dir}/backups")).await;
    assert_eq!(cli(&cluster, "namespace create copy --atomic").await["atomic"], json!(true));

    let from_backup = format!(" --backup {dir}/backups");
    for (file, source) in [("a.jsonl", ""), ("b.rdb", " --namespace default"), ("c.jsonl", &from_backup[..])] {
        assert_eq!(cli(&cluster, &format!("export {dir}/{file}{source}")).await["keys"], 3, "{file}");
        assert_eq!(run(client, "SELECT 1; FLUSHDB").await, "OK");
        cli(&cluster, &format!("import {dir}/{file} --namespace copy")).await;
        let reply = run(client, "MULTI; RPUSH large x; LINDEX large 139999; ZRANK paged m77; GET plain; EXEC").await;
        assert_eq!(reply, r#"[140001 "e139999" 77 "v"]"#, "{file}");
        assert!(matches!(client.call("TTL large").await, Reply::Integer(1..=1000)), "{file}");
    }

    // An ordinary namespace takes everything that fits into one value.
    cli(&cluster, "namespace create ordinary --atomic false").await;
    let (status, report) = try_cli(&cluster, &format!("import {dir}/a.jsonl --namespace ordinary")).await;
    assert!(status == Some(1), "{report}");
    let ordinary = cluster.client().await.in_namespace("ordinary".parse().unwrap());
    assert!(ordinary.get("paged").await.unwrap().exists() && !ordinary.get("large").await.unwrap().exists());
}

/// Starts a backup of all namespaces, and returns its first bytes. The backup then waits for its pipe to be read.
fn start_backup(cluster: &Cluster) -> (Child, Vec<u8>) {
    let mut command = program(&["backup", "create", "-", "--config", &cluster.client_config()]);
    let mut backup = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut first_bytes = vec![0; 16 * 1024];
    backup.stdout.as_mut().unwrap().read_exact(&mut first_bytes).unwrap();
    (backup, first_bytes)
}

/// Writes a list that takes several requests to back up, and that does not fit into a pipe when compressed.
async fn fill_jobs(client: &mut Connection) {
    for part in 0..15_u64 {
        let element = |n: u64| {
            (0..60_u8).map(|word| format!("{:016x}", ClusterHash::member_order(part * 100 + n, &[word]))).collect()
        };
        let elements: Vec<String> = (0..100).map(element).collect();
        assert!(!client.call(&format!("RPUSH jobs {}", elements.join(" "))).await.is_error());
    }
}

#[tokio::test]
async fn interrupted_restore_is_reported_and_can_be_repeated_or_abandoned() {
    let cluster = start("memory", "1", &[]).await;
    let client = &mut connect(&cluster, 0).await;
    fill_jobs(client).await;
    let config = cluster.client_config();
    let backup = output(program(&["backup", "create", "-", "--config", &config])).await.stdout;
    let half = &backup[..backup.len() / 2];
    let file = cluster.dir().join("backup.dmb").display().to_string();

    // Nothing is deleted without a confirmation, or for a file that is corrupt.
    std::fs::write(&file, half).unwrap();
    assert_eq!(try_cli(&cluster, &format!("backup restore {file} --replace")).await.0, Some(2));
    assert_eq!(try_cli(&cluster, &format!("backup restore {file} --replace --yes")).await.0, Some(1));
    assert_eq!(run(client, "RPUSH jobs later").await, "1501");
    std::fs::write(&file, &backup).unwrap();

    // A restore that is rejected has locked nothing, and must not say so.
    let printed = stderr(&output(program(&["backup", "restore", &file, "--config", &config])).await);
    assert!(printed.contains("empty") && !printed.contains("clients cannot use"), "{printed}");

    let repeat = format!("backup restore {file}");
    for (signal, remedy, length) in
        [(Signal::KILL, &repeat[..], "1500"), (Signal::INT, "backup abandon default --yes", "0")]
    {
        let mut command = program(&["backup", "restore", "-", "--replace", "--yes", "--config", &config]);
        let mut restore = command.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        restore.stdin.as_mut().unwrap().write_all(half).unwrap();
        // The pipe stays open, so that only the signal can end the restore.
        let _stdin = restore.stdin.take();
        send_signal(restore.id(), signal);
        let printed = stderr(&restore.wait_with_output().unwrap());
        assert!(printed.contains("backup abandon"), "{printed}");
        assert_eq!(printed.contains("repeat the command to resume"), signal == Signal::INT, "{printed}");

        let is_reported = async || try_cli(&cluster, "doctor").await.1.to_string().contains("restore_unfinished");
        assert!(client.call("RPUSH jobs lost").await.is_error_with("LOADING"));
        assert!(is_reported().await);
        cli(&cluster, remedy).await;
        assert_eq!(run(client, "LLEN jobs").await, length);
        assert!(!is_reported().await);
    }
}

#[tokio::test]
async fn interrupted_import_says_so() {
    let cluster = start("memory", "1", &[]).await;
    let mut command = program(&["import", "-", "--config", &cluster.client_config()]);
    let mut import = command.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    // The pipe stays open, so that only the signal can end the import.
    let mut stdin = import.stdin.take().unwrap();
    stdin.write_all("{\"key\":\"k\",\"value\":\"v\"}\n".repeat(2 * limits::BATCH_KEYS_MAX).as_bytes()).unwrap();
    eventually("the import has begun", async || run(&mut connect(&cluster, 0).await, "EXISTS k").await == "1").await;
    send_signal(import.id(), Signal::INT);
    let ended = import.wait_with_output().unwrap();
    assert!(ended.status.code() == Some(1) && stderr(&ended).contains("imported, 0 failed"), "{}", stderr(&ended));
}

#[tokio::test]
async fn backup_survives_another_backup_and_dropped_namespaces() {
    let cluster = start("memory", "1", &[]).await;
    let dir = cluster.dir().display().to_string();
    fill_jobs(&mut connect(&cluster, 0).await).await;
    cli(&cluster, "namespace create later --atomic").await;
    cli(&cluster, "namespace create ordinary --atomic false").await;

    let (backup, first_bytes) = start_backup(&cluster);
    assert_eq!(cli(&cluster, &format!("backup create {dir}/second")).await["keys"], 1);
    cli(&cluster, "namespace drop later --yes").await;
    cli(&cluster, "namespace drop ordinary --yes").await;
    let rest = backup.wait_with_output().unwrap();
    assert!(rest.status.success() && stderr(&rest).contains("later was dropped"), "{}", stderr(&rest));

    std::fs::write(format!("{dir}/first.dmb"), [first_bytes, rest.stdout].concat()).unwrap();
    assert_eq!(cli(&cluster, &format!("export {dir}/jobs.jsonl --backup {dir}/first.dmb")).await["keys"], 1);
}

#[tokio::test]
async fn failed_backup_releases_its_snapshot() {
    let cluster = start("memory", "1", &[]).await;
    fill_jobs(&mut connect(&cluster, 0).await).await;
    for signal in [Some(Signal::INT), Some(Signal::TERM), None] {
        let (mut backup, _) = start_backup(&cluster);
        match signal {
            Some(signal) => send_signal(backup.id(), signal),
            None => backup.stdout = None,
        }
        backup.wait_with_output().unwrap();
    }

    let admin = cluster.client().await;
    let start = BackupRequest::StartSnapshot(Namespace::default());
    for _ in 0..limits::ATOMIC_SNAPSHOTS_MAX {
        admin.backup(0, &start).await.unwrap();
    }
    assert_eq!(admin.backup(0, &start).await.unwrap_err().kind(), ErrorKind::Limit);
}
