//! Backups of whole clusters: saved under load, restored to another size and another engine, and into a cluster that
//! went on; and what is exported is imported, by Redis too.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Output;
use std::time::Duration;

use bytes::Bytes;
use dynamomini::client::{Client, GetOptions, PutOptions, ScanOptions, SetOptions};
use serde_json::Value;
use tokio::time::Instant;

use crate::processes::{Cluster, stderr, eventually, has_redis, output, program};
use crate::redis::{Server, say};

/// Keys that nobody writes while they are saved: more than a block of a file holds.
const KEYS: usize = 800;
/// Few partitions, so that little is asked of a machine that runs all tests at once.
const PARTITIONS: [&str; 3] = ["--", "--set", "cluster.partitions=32"];

/// The values of each key, with their ends.
type Held = BTreeMap<Bytes, Vec<(Bytes, Option<u64>)>>;

/// Runs a verb as the administrator.
async fn ask(cluster: &Cluster, words: &[&str]) -> Output {
    let mut command = program(words);
    command.env("DYNAMOMINI_CLIENT_CONFIG", cluster.client_config());
    output(command).await
}

/// The last line of what a verb prints that succeeds, as JSON.
async fn done(cluster: &Cluster, words: &[&str]) -> Value {
    let done = ask(cluster, &[words, &["--json"]].concat()).await;
    assert!(done.status.success(), "{words:?}: {}", stderr(&done));
    let text = String::from_utf8(done.stdout).unwrap();
    serde_json::from_str(text.lines().last().unwrap()).unwrap()
}

/// All that a cluster holds, but for the keys of the load.
async fn held(client: &Client) -> Held {
    let (mut scan, mut held) = (client.scan("", ScanOptions::default()), Held::new());
    while let Some((key, found)) = scan.next().await.unwrap() {
        let mut values: Vec<_> = found.siblings.into_iter().map(|one| (one.value, one.expires_at)).collect();
        values.sort();
        held.insert(key, values);
    }
    held.retain(|key, _| !key.starts_with(b"load"));
    held
}

fn value(key: usize) -> String {
    format!("{key} {}", "x".repeat(900))
}

async fn fill(client: &Client) {
    let all = (0..KEYS).map(|key| (format!("k{key}"), value(key)));
    assert!(client.multi_set(all).await.iter().all(Result::is_ok));
    for key in 0..20 {
        client.put(format!("k{key}"), "beside it", PutOptions::default()).await.unwrap();
        client.remove(format!("k{}", 100 + key)).await.unwrap();
        let life = SetOptions::default().ttl(std::time::Duration::from_secs(3_600));
        client.set_with(format!("k{}", 200 + key), "for an hour", life).await.unwrap();
    }
}

/// The files of the backups in a folder.
fn files(folder: &Path, run: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder.join(run)).unwrap().map(|entry| entry.unwrap().path());
    let mut files: Vec<PathBuf> =
        entries.filter(|path| path.extension().is_some_and(|ending| ending == "dmb")).collect();
    files.sort();
    files
}

/// A damaged place interrupts a restore. What had come before that need not come again.
async fn restore_in_two_parts(other: &Cluster, there: &Client, folder: &Path) {
    let place = folder.to_str().unwrap();
    let file = files(folder, "0001").remove(0);
    let whole = fs::read(&file).unwrap();
    let mut bent = whole.clone();
    let last = bent.len() - 200;
    bent[last] ^= 1;
    fs::write(&file, &bent).unwrap();
    let shown = file.display().to_string();
    let failed = ask(other, &["backup", "restore", place]).await;
    assert!(!failed.status.success() && stderr(&failed).contains(&shown), "{}", stderr(&failed));
    let failed = ask(other, &["backup", "verify", place]).await;
    assert!(!failed.status.success() && String::from_utf8_lossy(&failed.stdout).contains(&shown));
    let before = held(there).await.len();
    fs::write(&file, &whole).unwrap();
    let restored = done(other, &["backup", "restore", place]).await;
    let keys = restored["keys"].as_u64().unwrap();
    assert!(before > 100 && (1..KEYS as u64 - 50).contains(&keys), "{before} were there, and then came {restored}");
}

#[tokio::test]
async fn what_was_saved_under_load_comes_back_elsewhere_and_overwrites_nothing_that_is_newer() {
    let engine = if has_redis() { "redis" } else { "memory" };
    let saved = Cluster::start(&PARTITIONS).await;
    let client = saved.client().await;
    fill(&client).await;
    let folder = saved.dir().join("backups");
    let place = folder.to_str().unwrap();

    // While others write.
    let create = ["backup", "create", place];
    let load = async {
        for turn in 0.. {
            client.set(format!("load{}", turn % 50), "x").await.unwrap();
        }
    };
    let first = tokio::select! {
        biased;
        first = done(&saved, &create) => first,
        () = load => unreachable!("it has no end"),
    };
    assert!(first["keys"].as_u64().unwrap() >= KEYS as u64 && first["after"].is_null(), "{first}");
    for key in 300..310 {
        client.set(format!("k{key}"), "later").await.unwrap();
        client.remove(format!("k{}", key + 10)).await.unwrap();
    }
    let second = done(&saved, &["backup", "create", place]).await;
    assert_eq!((second["run"].as_u64(), second["after"].as_u64()), (Some(2), Some(1)));
    assert!((20..=70).contains(&second["keys"].as_u64().unwrap()), "only what has changed: {second}");
    assert_eq!(done(&saved, &["backup", "verify", place]).await["whole"], true);
    let expected = held(&client).await;

    // Into a cluster of the same names that knows nothing of the first, and has values of its own.
    let other = Cluster::start(&[&["--nodes", "4", "--storage", engine], &PARTITIONS[..]].concat()).await;
    let there = other.client().await;
    there.set("k1", "its own").await.unwrap();
    there.set("only there", "its own").await.unwrap();

    restore_in_two_parts(&other, &there, &folder).await;
    let mut all = expected.clone();
    all.insert("only there".into(), vec![("its own".into(), None)]);
    let both = all.get_mut(&b"k1"[..]).unwrap();
    both.push(("its own".into(), None));
    both.sort();
    assert_same(&held(&there).await, &all);

    // Back to where it came from: what was deleted or written since stays so.
    client.remove("k5").await.unwrap();
    client.set("k6", "newer").await.unwrap();
    let again = done(&saved, &["backup", "restore", place]).await;
    assert!(again["keys"].as_u64().unwrap() >= KEYS as u64, "{again}");
    let mut all = expected;
    all.remove(&b"k5"[..]);
    all.insert("k6".into(), vec![("newer".into(), None)]);
    assert_same(&held(&client).await, &all);

    // Unless somebody wants it back.
    let back = saved.dir().join("back.jsonl");
    let back = back.to_str().unwrap();
    done(&saved, &["export", back, "--backup", place, "--prefix", "k5"]).await;
    assert!(done(&saved, &["import", back]).await["keys"].as_u64().unwrap() > 100);
    assert_eq!(client.get("k5").await.unwrap().siblings.len(), 2);
    client.close().await;
    there.close().await;
}

fn assert_same(held: &Held, expected: &Held) {
    let differs = expected.iter().find(|(key, values)| held.get(*key) != Some(values));
    assert!(differs.is_none(), "{differs:?}, but there is {:?}", differs.map(|(key, _)| held.get(key)));
    let more = held.keys().find(|key| !expected.contains_key(*key));
    assert_eq!(more, None);
}

#[tokio::test]
async fn redis_starts_from_what_is_exported_and_what_it_saves_is_imported() {
    if !has_redis() {
        return;
    }
    let cluster = Cluster::start(&["--nodes", "1", "--storage", "memory"]).await;
    let client = cluster.client().await;
    let file = cluster.dir().join("dump.rdb");
    let file = file.to_str().unwrap();
    let folder = tempfile::tempdir().unwrap();
    let mut server = Server::start(folder.path().to_owned());
    let socket = server.socket();
    eventually("Redis answers", async || say(&socket, "PING").is_ok_and(|said| said.starts_with("+PONG"))).await;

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
        let said = say(&socket, line).unwrap();
        assert!(!said.starts_with('-'), "{line}: {said}");
    }
    let asked = [
        "GET text",
        "GET number",
        "HGETALL hash",
        "SMEMBERS numbers",
        "LRANGE list 0 -1",
        "ZRANGE scores 0 -1 WITHSCORES",
    ];
    let answers = asked.map(|line| say(&socket, line).unwrap());
    fs::write(file, server.dump()).unwrap();

    let imported = ask(&cluster, &["import", file, "--json"]).await;
    let text = String::from_utf8_lossy(&imported.stdout).into_owned();
    assert!(text.contains("\"keys\":8") && text.contains("is a stream"), "{text}{}", stderr(&imported));
    assert_eq!(client.get("text").await.unwrap().value().unwrap().unwrap(), long);
    assert!(client.get("late").await.unwrap().siblings[0].expires_at.is_some());

    done(&cluster, &["export", file]).await;
    server.put_back(&fs::read(file).unwrap());
    eventually("Redis answers", async || say(&socket, "PING").is_ok_and(|said| said.starts_with("+PONG"))).await;
    assert_eq!(say(&socket, "DBSIZE").unwrap(), ":8\r\n+OK\r\n");
    assert_eq!(asked.map(|line| say(&socket, line).unwrap()), answers);
    client.close().await;
}

#[tokio::test]
async fn an_import_goes_on_when_the_cluster_takes_keys_again() {
    let mut cluster = Cluster::start(&PARTITIONS).await;
    let file = cluster.dir().join("all.jsonl");
    let lines = (0..2 * KEYS).map(|key| format!("{{\"key\":\"k{}\",\"value\":\"{key}\"}}\n", key % KEYS));
    fs::write(&file, lines.collect::<String>()).unwrap();
    cluster.kill(1).await;
    cluster.kill(2).await;

    let (mut import, began) = (program(&["import", file.to_str().unwrap()]), Instant::now());
    import.env("DYNAMOMINI_CLIENT_CONFIG", cluster.client_config()).env("DYNAMOMINI_CLIENT_TIMEOUT_MS", "1000");
    let mut import = import.spawn().unwrap();
    eventually("a single write would have failed", async || began.elapsed() > Duration::from_secs(2)).await;
    assert!(import.try_wait().unwrap().is_none(), "the import gave up");
    cluster.launch(1);
    cluster.launch(2);
    eventually("the import ends", async || import.try_wait().unwrap().is_some()).await;
    assert!(import.wait().unwrap().success());

    let client = cluster.client().await;
    let keys: Vec<Bytes> = (0..KEYS).map(|key| format!("k{key}").into()).collect();
    for (key, found) in client.multi_get(&keys, GetOptions::default()).await.into_iter().enumerate() {
        assert_eq!(
            found.unwrap().value().unwrap().unwrap(),
            (key + KEYS).to_string(),
            "the last line of k{key} counts"
        );
    }
    client.close().await;
}
