//! Backup and restore of whole clusters: under load, into a different size and engine, and into the original cluster
//! after further writes. Also export and import, including RDB files exchanged with Redis.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Output;
use std::time::Duration;

use bytes::Bytes;
use dynamomini::client::{Client, GetOptions, PutOptions, ScanOptions, SetOptions};
use serde_json::Value;
use tokio::time::Instant;

use crate::processes::{Cluster, eventually, has_redis, output, program, stderr};
use crate::redis::{Server, send_command};

/// The number of keys that stay unchanged during the backup. They fill more than one block.
const KEYS: usize = 800;
/// Few partitions keep the tests cheap on a busy machine.
const PARTITIONS: [&str; 3] = ["--", "--set", "cluster.partitions=32"];

/// The values of each key, with their expiry times.
type Contents = BTreeMap<Bytes, Vec<(Bytes, Option<u64>)>>;

/// Runs a subcommand as the administrator.
async fn try_cli(cluster: &Cluster, arguments: &[&str]) -> Output {
    let mut command = program(arguments);
    command.env("DYNAMOMINI_CLIENT_CONFIG", cluster.client_config());
    output(command).await
}

/// Runs a subcommand that must succeed, and parses the last line of its output as JSON.
async fn cli(cluster: &Cluster, arguments: &[&str]) -> Value {
    let result = try_cli(cluster, &[arguments, &["--json"]].concat()).await;
    assert!(result.status.success(), "{arguments:?}: {}", stderr(&result));
    let text = String::from_utf8(result.stdout).unwrap();
    serde_json::from_str(text.lines().last().unwrap()).unwrap()
}

/// Returns all data in a cluster, except the keys of the background load.
async fn contents(client: &Client) -> Contents {
    let (mut scan, mut contents) = (client.scan("", ScanOptions::default()), Contents::new());
    while let Some((key, found)) = scan.next().await.unwrap() {
        let mut values: Vec<_> =
            found.siblings.into_iter().map(|sibling| (sibling.value, sibling.expires_at)).collect();
        values.sort();
        contents.insert(key, values);
    }
    contents.retain(|key, _| !key.starts_with(b"load"));
    contents
}

fn value(key: usize) -> String {
    format!("{key} {}", "x".repeat(900))
}

async fn fill(client: &Client) {
    let pairs = (0..KEYS).map(|key| (format!("k{key}"), value(key)));
    assert!(client.multi_set(pairs).await.iter().all(Result::is_ok));
    for key in 0..20 {
        client.put(format!("k{key}"), "beside it", PutOptions::default()).await.unwrap();
        client.remove(format!("k{}", 100 + key)).await.unwrap();
        let with_ttl = SetOptions::default().ttl(std::time::Duration::from_secs(3_600));
        client.set_with(format!("k{}", 200 + key), "for an hour", with_ttl).await.unwrap();
    }
}

/// Returns the data files of one backup run.
fn files(dir: &Path, run: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir.join(run)).unwrap().map(|entry| entry.unwrap().path());
    let mut files: Vec<PathBuf> =
        entries.filter(|path| path.extension().is_some_and(|extension| extension == "dmb")).collect();
    files.sort();
    files
}

/// A corrupt block interrupts a restore. The second attempt resumes instead of starting over.
async fn restore_in_two_parts(other: &Cluster, other_client: &Client, dir: &Path) {
    let location = dir.to_str().unwrap();
    let file = files(dir, "0001").remove(0);
    let intact = fs::read(&file).unwrap();
    let mut corrupt = intact.clone();
    let last = corrupt.len() - 200;
    corrupt[last] ^= 1;
    fs::write(&file, &corrupt).unwrap();
    let file_name = file.display().to_string();
    let failed = try_cli(other, &["backup", "restore", location]).await;
    assert!(!failed.status.success() && stderr(&failed).contains(&file_name), "{}", stderr(&failed));
    let failed = try_cli(other, &["backup", "verify", location]).await;
    assert!(!failed.status.success() && String::from_utf8_lossy(&failed.stdout).contains(&file_name));
    let before = contents(other_client).await.len();
    fs::write(&file, &intact).unwrap();
    let restored = cli(other, &["backup", "restore", location]).await;
    let keys = restored["keys"].as_u64().unwrap();
    assert!(
        before > 100 && (1..KEYS as u64 - 50).contains(&keys),
        "{before} keys after the first attempt; the second reported {restored}"
    );
}

#[tokio::test]
async fn backup_under_load_restores_without_overwriting_newer_data() {
    let engine = if has_redis() { "redis" } else { "memory" };
    let source = Cluster::start(&PARTITIONS).await;
    let client = source.client().await;
    fill(&client).await;
    let dir = source.dir().join("backups");
    let location = dir.to_str().unwrap();

    // Take the first backup under load.
    let create = ["backup", "create", location];
    let load = async {
        for round in 0.. {
            client.set(format!("load{}", round % 50), "x").await.unwrap();
        }
    };
    let first = tokio::select! {
        biased;
        first = cli(&source, &create) => first,
        () = load => unreachable!("the load never ends"),
    };
    assert!(first["keys"].as_u64().unwrap() >= KEYS as u64 && first["after"].is_null(), "{first}");
    for key in 300..310 {
        client.set(format!("k{key}"), "later").await.unwrap();
        client.remove(format!("k{}", key + 10)).await.unwrap();
    }
    let second = cli(&source, &["backup", "create", location]).await;
    assert_eq!((second["run"].as_u64(), second["after"].as_u64()), (Some(2), Some(1)));
    assert!(
        (20..=70).contains(&second["keys"].as_u64().unwrap()),
        "an incremental backup must contain only changes: {second}"
    );
    assert_eq!(cli(&source, &["backup", "verify", location]).await["whole"], true);
    let expected = contents(&client).await;

    // Restore into an unrelated cluster that has the same node names and its own values.
    let other = Cluster::start(&[&["--nodes", "4", "--storage", engine], &PARTITIONS[..]].concat()).await;
    let other_client = other.client().await;
    other_client.set("k1", "its own").await.unwrap();
    other_client.set("only there", "its own").await.unwrap();

    restore_in_two_parts(&other, &other_client, &dir).await;
    let mut merged = expected.clone();
    merged.insert("only there".into(), vec![("its own".into(), None)]);
    let siblings = merged.get_mut(&b"k1"[..]).unwrap();
    siblings.push(("its own".into(), None));
    siblings.sort();
    assert_same(&contents(&other_client).await, &merged);

    // Restoring into the original cluster does not undo later deletes and writes.
    client.remove("k5").await.unwrap();
    client.set("k6", "newer").await.unwrap();
    let again = cli(&source, &["backup", "restore", location]).await;
    assert!(again["keys"].as_u64().unwrap() >= KEYS as u64, "{again}");
    let mut merged = expected;
    merged.remove(&b"k5"[..]);
    merged.insert("k6".into(), vec![("newer".into(), None)]);
    assert_same(&contents(&client).await, &merged);

    // Export and import bring the old values back deliberately.
    let export_path = source.dir().join("back.jsonl");
    let export_path = export_path.to_str().unwrap();
    cli(&source, &["export", export_path, "--backup", location, "--prefix", "k5"]).await;
    assert!(cli(&source, &["import", export_path]).await["keys"].as_u64().unwrap() > 100);
    assert_eq!(client.get("k5").await.unwrap().siblings.len(), 2);
    client.close().await;
    other_client.close().await;
}

fn assert_same(actual: &Contents, expected: &Contents) {
    let differs = expected.iter().find(|(key, values)| actual.get(*key) != Some(values));
    assert!(differs.is_none(), "expected {differs:?}, found {:?}", differs.map(|(key, _)| actual.get(key)));
    let extra = actual.keys().find(|key| !expected.contains_key(*key));
    assert_eq!(extra, None);
}

#[tokio::test]
async fn rdb_files_round_trip_with_redis() {
    if !has_redis() {
        return;
    }
    let cluster = Cluster::start(&["--nodes", "1", "--storage", "memory"]).await;
    let client = cluster.client().await;
    let file = cluster.dir().join("dump.rdb");
    let file = file.to_str().unwrap();
    let dir = tempfile::tempdir().unwrap();
    let mut server = Server::start(dir.path().to_owned());
    let socket = server.socket();
    eventually("Redis responds", async || send_command(&socket, "PING").is_ok_and(|reply| reply.starts_with("+PONG")))
        .await;

    let long = "abcdefghij".repeat(50);
    let lines = [
        format!("SET text {long}"),
        "SET number 12345".to_owned(),
        "SET late x EX 3600".to_owned(),
        "HSET hash a 1 b two".to_owned(),
        "SADD numbers 1 2 70000".to_owned(),
        "SADD words a b".to_owned(),
        format!("RPUSH list 1 {long} -5"),
        "ZADD scores 1.5 a -2 b".to_owned(),
        "XADD stream 1-1 field value".to_owned(),
    ];
    for line in &lines {
        let reply = send_command(&socket, line).unwrap();
        assert!(!reply.starts_with('-'), "{line}: {reply}");
    }
    let queries = [
        "GET text",
        "GET number",
        "HGETALL hash",
        "SMEMBERS numbers",
        "LRANGE list 0 -1",
        "ZRANGE scores 0 -1 WITHSCORES",
    ];
    let replies = queries.map(|line| send_command(&socket, line).unwrap());
    fs::write(file, server.dump()).unwrap();

    let imported = try_cli(&cluster, &["import", file, "--json"]).await;
    let text = String::from_utf8_lossy(&imported.stdout).into_owned();
    assert!(text.contains("\"keys\":8") && text.contains("is a stream"), "{text}{}", stderr(&imported));
    assert_eq!(client.get("text").await.unwrap().value().unwrap().unwrap(), long);
    assert!(client.get("late").await.unwrap().siblings[0].expires_at.is_some());

    cli(&cluster, &["export", file]).await;
    server.restore(&fs::read(file).unwrap());
    eventually("Redis responds", async || send_command(&socket, "PING").is_ok_and(|reply| reply.starts_with("+PONG")))
        .await;
    assert_eq!(send_command(&socket, "DBSIZE").unwrap(), ":8\r\n+OK\r\n");
    assert_eq!(queries.map(|line| send_command(&socket, line).unwrap()), replies);
    client.close().await;
}

#[tokio::test]
async fn import_resumes_after_outage() {
    let mut cluster = Cluster::start(&PARTITIONS).await;
    let file = cluster.dir().join("all.jsonl");
    let lines = (0..2 * KEYS).map(|key| format!("{{\"key\":\"k{}\",\"value\":\"{key}\"}}\n", key % KEYS));
    fs::write(&file, lines.collect::<String>()).unwrap();
    cluster.kill(1).await;
    cluster.kill(2).await;

    let (mut import, start) = (program(&["import", file.to_str().unwrap()]), Instant::now());
    import.env("DYNAMOMINI_CLIENT_CONFIG", cluster.client_config()).env("DYNAMOMINI_CLIENT_TIMEOUT_MS", "1000");
    let mut import = import.spawn().unwrap();
    eventually("the request timeout has passed", async || start.elapsed() > Duration::from_secs(2)).await;
    assert!(import.try_wait().unwrap().is_none(), "the import gave up");
    cluster.launch(1);
    cluster.launch(2);
    eventually("the import exits", async || import.try_wait().unwrap().is_some()).await;
    assert!(import.wait().unwrap().success());

    let client = cluster.client().await;
    let keys: Vec<Bytes> = (0..KEYS).map(|key| format!("k{key}").into()).collect();
    for (key, found) in client.multi_get(&keys, GetOptions::default()).await.into_iter().enumerate() {
        assert_eq!(
            found.unwrap().value().unwrap().unwrap(),
            (key + KEYS).to_string(),
            "the last line for k{key} must win"
        );
    }
    client.close().await;
}
