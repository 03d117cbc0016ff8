//! Backup and restore of whole clusters. The tests take a backup under load, restore it into a cluster of a different
//! size and engine, and restore it into the original cluster after further writes. They also cover export and import,
//! including the exchange of RDB files with Redis.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Output;

use bytes::Bytes;
use dynamomini::client::{Client, GetOptions, PutOptions, ScanOptions, SetOptions};
use dynamomini_backup::rdb;
use dynamomini_collections as collections;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::processes::{Cluster, eventually, has_redis, output, program, send_signal, stderr};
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

/// Checks that a restore fails at a corrupt block, and that a second attempt with the repaired file resumes instead of
/// starting over.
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

    // Restore into an unrelated cluster that has the same node names and already holds some data.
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

    // Unlike a restore, exporting from the backup and importing the result does bring deleted values back.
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

/// Runs a subcommand that must fail with exit code 1, and returns its standard error.
async fn failure(cluster: &Cluster, arguments: &[&str]) -> String {
    let result = try_cli(cluster, arguments).await;
    assert_eq!(result.status.code(), Some(1), "{arguments:?}: {}", stderr(&result));
    stderr(&result)
}

#[tokio::test]
async fn commands_report_exactly_what_they_did() {
    let cluster = Cluster::start(&[&["--nodes", "1", "--storage", "memory"], &PARTITIONS[..]].concat()).await;
    let path = |name: &str| cluster.dir().join(name).to_str().unwrap().to_owned();
    let backups = path("backups");
    cli(&cluster, &["namespace", "create", "orders", "--ttl", "30d"]).await;
    cli(&cluster, &["set", "a", "1"]).await;
    cli(&cluster, &["set", "o", "2", "--namespace", "orders"]).await;
    assert!(failure(&cluster, &["backup", "create", &backups, "--namespace", "ordres"]).await.contains("orders"));
    cli(&cluster, &["backup", "create", &backups]).await;
    cli(&cluster, &["backup", "create", &backups, "--namespace", "orders"]).await;

    check_export_from_backup(&cluster, &backups, &path("export.jsonl")).await;
    check_restore_of_dropped_namespace(&cluster, &backups).await;
    check_import_of_dump(&cluster, &path("dump.rdb")).await;
    check_restore_into_recreated_namespace(&cluster, &path("recreated")).await;

    // If an earlier backup is corrupt, the next backup is full instead of incremental.
    fs::write(&files(Path::new(&backups), "0001")[0], "").unwrap();
    let next = cli(&cluster, &["backup", "create", &backups]).await;
    assert!(next["after"].is_null(), "{next}");
    cli(&cluster, &["backup", "verify", &backups, "--run", &next["run"].to_string()]).await;
    failure(&cluster, &["backup", "verify", &backups]).await;
}

/// The export waits for a backup that never arrives, so the signal finds it half way.
#[tokio::test]
async fn interrupted_export_leaves_no_file() {
    for signal in [Signal::INT, Signal::TERM] {
        let dir = tempfile::tempdir().unwrap();
        let pipe = dir.path().join("backup");
        let file = dir.path().join("export.jsonl");
        rustix::fs::mkfifoat(rustix::fs::CWD, &pipe, rustix::fs::Mode::RWXU).unwrap();
        let arguments = ["export", file.to_str().unwrap(), "--backup", pipe.to_str().unwrap()];
        let mut export = program(&arguments).spawn().unwrap();

        let mut writer = None;
        eventually("the export opens the backup", async || {
            writer = tokio::net::unix::pipe::OpenOptions::new().open_sender(&pipe).ok();
            writer.is_some()
        })
        .await;
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2, "the export has not started its file");
        send_signal(export.id(), signal);
        assert!(!export.wait().unwrap().success());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "the export has left its file behind");
    }
}

async fn check_export_from_backup(cluster: &Cluster, backups: &str, file: &str) {
    let config = cluster.dir().join("orders.toml");
    fs::write(&config, "\u{feff}namespace = \"orders\"\n").unwrap();
    let exported = cli(cluster, &["export", file, "--backup", backups, "--config", config.to_str().unwrap()]).await;
    assert_eq!(exported["namespace"], "orders");
    assert_eq!(fs::metadata(file).unwrap().permissions().mode() & 0o777, 0o600);

    let error = failure(cluster, &["export", file, "--backup", backups, "--namespace", "ordres"]).await;
    assert!(error.contains("no namespace ordres; it has default, orders"), "{error}");
    assert!(fs::read_to_string(file).unwrap().contains(r#""key":"o""#), "a failed export keeps the old file");
}

async fn check_restore_of_dropped_namespace(cluster: &Cluster, backups: &str) {
    cli(cluster, &["namespace", "drop", "orders", "--yes"]).await;
    let error = failure(cluster, &["backup", "restore", backups]).await;
    assert!(error.contains("dynamomini namespace create orders --ttl 30days --groups true\n"), "{error}");

    let restored = cli(cluster, &["backup", "restore", backups, "--create-namespaces"]).await;
    assert_eq!((&restored["keys"], &restored["namespaces"]), (&json!(2), &json!(["default", "orders"])));
    assert_eq!(cli(cluster, &["get", "o", "--namespace", "orders"]).await["siblings"][0]["value"], "2");
}

/// The only node coordinates the writes to all three incarnations of the namespace.
async fn check_restore_into_recreated_namespace(cluster: &Cluster, backups: &str) {
    for value in ["first", "second", "third"] {
        cli(cluster, &["namespace", "create", "carts"]).await;
        for command in ["put", "set"] {
            cli(cluster, &[command, command, value, "--namespace", "carts"]).await;
        }
        if value != "third" {
            cli(cluster, &["backup", "create", backups, "--namespace", "carts"]).await;
            cli(cluster, &["namespace", "drop", "carts", "--yes"]).await;
        }
    }

    for run in ["2", "1", "2"] {
        assert_eq!(cli(cluster, &["backup", "restore", backups, "--run", run]).await["keys"], 2);
    }
    let client = cluster.client().await;
    let all = ["first", "second", "third"].map(|value| (Bytes::from(value), None)).to_vec();
    let expected = Contents::from([("put".into(), all.clone()), ("set".into(), all)]);
    assert_eq!(contents(&client.in_namespace("carts".parse().unwrap())).await, expected);
    client.close().await;
}

/// The site west has no members, as after its loss. The other site has its own number of copies.
#[tokio::test]
async fn namespaces_are_created_with_their_copies_and_settings() {
    let cluster = Cluster::start(&[&["--nodes", "2", "--storage", "memory"], &PARTITIONS[..]].concat()).await;
    let run = async |command: &str| cli(&cluster, &command.split(' ').collect::<Vec<_>>()).await;
    let backups = cluster.dir().join("backups").to_str().unwrap().to_owned();
    let client = cluster.client().await;
    let settings = async || {
        let namespaces = client.namespaces().await.unwrap().namespaces.into_iter();
        namespaces.map(|info| (info.name, info.policy, info.site_copies, info.rate_limit)).collect::<Vec<_>>()
    };

    run("namespace create private -n 2 --ttl 1h --sloppy false --requests-per-second 500").await;
    run("cluster copies private 0 --site west --force --yes --wait").await;
    run("cluster copies private 1 --site default --force --yes --wait").await;
    run("set key value --namespace private").await;
    let before = settings().await;
    cli(&cluster, &["backup", "create", &backups]).await;

    run("namespace drop private --yes").await;
    let error = failure(&cluster, &["backup", "restore", &backups]).await;
    for command in error.lines().filter_map(|line| line.strip_prefix("  dynamomini ")) {
        run(command).await;
    }
    assert_eq!(settings().await, before, "{error}");

    run("namespace drop private --yes").await;
    assert_eq!(cli(&cluster, &["backup", "restore", &backups, "--create-namespaces"]).await["keys"], 1);
    assert_eq!(settings().await, before);
    assert_eq!(run("get key --namespace private").await["siblings"][0]["value"], "value");
    client.close().await;
}

async fn check_import_of_dump(cluster: &Cluster, file: &str) {
    // The dump has more keys than fit in one request. If the import did not validate the whole file first, it would
    // write some keys before failing.
    let mut writer = rdb::Writer::default();
    for key in 0..2_000 {
        writer.key(format!("k{key}").as_bytes(), &collections::Value::String("v".into()), None).unwrap();
    }
    fs::write(file, [&writer.end()[..], b"*2\r\n$3\r\nDEL\r\n$2\r\nk0\r\n"].concat()).unwrap();
    assert!(failure(cluster, &["import", file]).await.contains("append-only file"));
    failure(cluster, &["get", "k0"]).await;

    // Database 3 has a key, and database 0 has none.
    fs::write(file, b"REDIS0009\xfe\x03\x00\x01k\x01v\xff\0\0\0\0\0\0\0\0").unwrap();
    assert_eq!(cli(cluster, &["import", file, "--database", "0"]).await["other_databases"], json!({"3": 1}));
    assert_eq!(cli(cluster, &["import", file]).await["keys"], 1);
    assert_eq!(try_cli(cluster, &["get", "k", "--namespace", "redis-db3", "--out", "-"]).await.stdout, b"v");
    assert_eq!(
        cli(cluster, &["import", file, "--database", "3", "--namespace", "orders"]).await["given_default_ttl"],
        1
    );
}

#[tokio::test]
async fn import_and_backup_explain_and_outlast_an_outage() {
    let mut cluster = Cluster::start(&PARTITIONS).await;
    let file = cluster.dir().join("all.jsonl");
    let lines = (0..2 * KEYS).map(|key| format!("{{\"key\":\"k{}\",\"value\":\"{key}\"}}\n", key % KEYS));
    fs::write(&file, lines.collect::<String>()).unwrap();
    cluster.kill(1).await;
    cluster.kill(2).await;

    let backups = cluster.dir().join("backups");
    let jobs = [&["import", file.to_str().unwrap()][..], &["backup", "create", backups.to_str().unwrap()]];
    let mut jobs = jobs.map(|arguments| {
        let log = cluster.dir().join(format!("{}.log", arguments[0]));
        let mut job = program(arguments);
        job.env("DYNAMOMINI_CLIENT_CONFIG", cluster.client_config()).env("DYNAMOMINI_CLIENT_TIMEOUT_MS", "1000");
        (job.stderr(fs::File::create(&log).unwrap()).spawn().unwrap(), log)
    });
    // Each job warns about the unreachable nodes only long after its request timeout has passed. If a job is still
    // running after the warning, the timeout did not make it give up.
    for (job, log) in &mut jobs {
        let names_nodes = async || fs::read_to_string(&log).unwrap().contains("n2, n3");
        eventually("the job names the nodes that it waits for", names_nodes).await;
        assert!(job.try_wait().unwrap().is_none(), "the job gave up: {}", fs::read_to_string(&log).unwrap());
    }
    cluster.launch(1);
    cluster.launch(2);
    for (job, log) in &mut jobs {
        eventually("the job exits", async || job.try_wait().unwrap().is_some()).await;
        assert!(job.wait().unwrap().success(), "{}", fs::read_to_string(log).unwrap());
    }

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

/// Most of the keys have at most one owner among the two nodes that acknowledge them. The jobs start as soon as the
/// other three nodes respond again.
#[tokio::test]
async fn backup_and_export_include_hinted_writes() {
    const PUTS: usize = 40;
    let mut cluster = Cluster::start(&[&["--nodes", "5"], &PARTITIONS[..]].concat()).await;
    let backups = cluster.dir().join("backups").to_str().unwrap().to_owned();
    let file = cluster.dir().join("all.jsonl").to_str().unwrap().to_owned();
    let client = cluster.pinned(0).await;
    for node in 2..5 {
        cluster.kill(node).await;
    }
    for key in 0..PUTS {
        let put = async || client.put(format!("k{key}"), "value", PutOptions::default()).await.is_ok();
        eventually("two nodes acknowledge the put", put).await;
    }
    client.close().await;

    for node in 2..5 {
        cluster.launch(node);
    }
    let client = cluster.client().await;
    for node in 2..5 {
        eventually("the node responds", async || client.status(&cluster.name(node)).await.is_ok()).await;
    }
    client.close().await;
    let create = ["backup", "create", backups.as_str(), "--namespace", "default"];
    let export = ["export", file.as_str()];
    let (backup, exported) = tokio::join!(cli(&cluster, &create), cli(&cluster, &export));
    assert_eq!(backup["keys"], PUTS, "{backup}");
    assert_eq!(exported["keys"], PUTS, "{exported}");

    // One node that is down needs no flag.
    cluster.wait_until_connected().await;
    cluster.kill(4).await;
    assert_eq!(cli(&cluster, &[&create[..], &["--full"][..]].concat()).await["keys"], PUTS);
}

#[tokio::test]
async fn siblings_are_discarded_only_with_force() {
    let cluster = Cluster::start(&[&["--nodes", "1", "--storage", "memory"], &PARTITIONS[..]].concat()).await;
    let path = |name: &str| cluster.dir().join(name).to_str().unwrap().to_owned();
    let backups = path("backups");
    let export = path("export.jsonl");
    for item in ["milk", "bread"] {
        cli(&cluster, &["put", "cart:7", item]).await;
    }
    cli(&cluster, &["backup", "create", &backups]).await;
    cli(&cluster, &["export", &export]).await;

    for (file, source) in [("cluster.rdb", &[][..]), ("backup.rdb", &["--backup", backups.as_str()][..])] {
        let dump = path(file);
        let command = [&["export", dump.as_str(), "--namespace", "default"][..], source].concat();
        let error = failure(&cluster, &command).await;
        assert!(error.contains("key 'cart:7' has siblings"), "{error}");
        assert!(!Path::new(&dump).exists(), "a rejected export has left {file}");
        assert_eq!(cli(&cluster, &[&command[..], &["--force"][..]].concat()).await["several"], 1);
    }

    let expected = "1 key with siblings, such as 'cart:7'";
    let convert = ["namespace", "set", "default", "--atomic", "true"];
    let restore = ["backup", "restore", &backups, "--replace", "--yes"];
    for command in [&convert[..], &restore] {
        let rejected = try_cli(&cluster, command).await;
        let text = format!("{}{}", String::from_utf8_lossy(&rejected.stdout), stderr(&rejected));
        assert!(!rejected.status.success() && text.contains(expected), "{command:?}: {text}");
        cli(&cluster, &[command, &["--force"]].concat()).await;
    }
    assert_eq!(try_cli(&cluster, &["import", &export]).await.status.code(), Some(1));
}
