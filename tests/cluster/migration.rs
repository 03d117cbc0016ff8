//! Moves keys, and streams in particular, between a real Redis server and a cluster in every supported way.

use std::fs;

use serde_json::json;
use tokio::net::{TcpStream, UnixStream};

use crate::ownership::cli;
use crate::processes::{Cluster, eventually, has_redis, run, stderr};
use crate::redis::{Server, send_command};
use crate::resp_client::{Connection, Reply};

/// A stream with pages, one without, and one without entries.
const STREAMS: [&str; 3] = ["large", "small", "empty"];
/// A key of each type.
const KEYS: [&str; 7] = ["text", "visitors", "list", "hash", "set", "scores", "jobs"];

async fn connect_to_redis(server: &Server) -> Connection {
    let responds = async || send_command(&server.socket(), "PING").is_ok_and(|reply| reply.starts_with("+PONG"));
    eventually("Redis responds", responds).await;
    Connection::new(UnixStream::connect(server.socket()).await.unwrap())
}

async fn run_all(client: &mut Connection, commands: &[impl AsRef<str>]) {
    for (command, reply) in commands.iter().zip(client.pipeline(commands).await) {
        assert!(!reply.is_error(), "{}: {reply}", command.as_ref());
    }
}

/// Starts Redis with the streams.
async fn start_redis(dir: &tempfile::TempDir) -> Server {
    let mut commands = Vec::new();
    for number in 1..=250 {
        commands.push(format!("XADD large {}-{} job {number} state new", number * 200, 250 - number));
    }
    // In a listpack, the third of these values takes exactly 16,383 bytes.
    for (seq, length) in [0, 100, 16_378, 20_000].into_iter().enumerate() {
        commands.push(format!("XADD large 18446744073709551615-{seq} text {} text -70000", "x".repeat(length)));
    }
    let others = [
        "XGROUP CREATE large workers 0",
        "XREADGROUP GROUP workers bob COUNT 120 STREAMS large >",
        "XREADGROUP GROUP workers alice COUNT 5 STREAMS large >",
        "XCLAIM large workers alice 0 400-248",
        "XGROUP CREATECONSUMER large workers idle",
        "XGROUP CREATE large audit $",
        "XDEL large 200-249 600-247",
        "XADD small 1-1 a b",
        "XGROUP CREATE empty group $ MKSTREAM",
    ];
    commands.extend(others.map(str::to_owned));
    let server = Server::start(dir.path().to_owned());
    run_all(&mut connect_to_redis(&server).await, &commands).await;
    server
}

/// Starts Redis with the streams, and a cluster whose database 0 is atomic and whose database 1 is ordinary.
async fn start(dir: &tempfile::TempDir) -> (Server, Cluster, Connection) {
    let server = start_redis(dir).await;
    let settings =
        ["--set=namespaces.default.atomic=true", "--set=redis.databases=default,plain", "--set=cluster.partitions=32"];
    let cluster = Cluster::start(&[&["--nodes", "1", "--storage", "memory", "--"][..], &settings[..]].concat()).await;
    assert_eq!(cli(&cluster, "namespace create plain --atomic false").await["atomic"], json!(false));
    let client = Connection::new(TcpStream::connect(cluster.field(0, "redis")).await.unwrap());
    (server, cluster, client)
}

/// Removes the fields of `XINFO` that describe Redis's internals, or that Redis 7.0 does not have.
fn comparable(reply: Reply) -> Reply {
    let Reply::Array(items) = reply else { return reply };
    let ignored = ["radix-tree-keys", "radix-tree-nodes", "active-time"].map(Reply::bulk);
    let mut items = items.into_iter();
    let mut kept = Vec::new();
    while let Some(item) = items.next() {
        if ignored.contains(&item) {
            items.next();
        } else {
            kept.push(comparable(item));
        }
    }
    Reply::Array(kept)
}

/// Returns the complete state of the streams. Redis reads a stream backwards with other data than forwards.
async fn describe(client: &mut Connection) -> Vec<String> {
    let mut replies = Vec::new();
    for key in STREAMS {
        for command in [format!("XINFO STREAM {key} FULL COUNT 0"), format!("XREVRANGE {key} + -")] {
            replies.push(comparable(client.call(&command).await).to_string());
        }
    }
    replies
}

/// Copies a key with `DUMP` and `RESTORE`, and returns the reply of `RESTORE`.
async fn copy(from: &mut Connection, to: &mut Connection, key: &str) -> Reply {
    let Reply::Bulk(payload) = from.call(&format!("DUMP {key}")).await else { panic!("{key} does not exist") };
    to.send_binary(&[vec![&b"RESTORE"[..], key.as_bytes(), &b"0"[..], &payload[..]]]).await.unwrap();
    to.receive().await.unwrap()
}

#[tokio::test]
async fn restore_accepts_payloads_of_redis() {
    if !has_redis() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let (server, _cluster, mut client) = start(&dir).await;
    let mut redis = connect_to_redis(&server).await;
    for key in STREAMS {
        assert_eq!(copy(&mut redis, &mut client, key).await, Reply::ok(), "{key}");
    }
    assert_eq!(describe(&mut client).await, describe(&mut redis).await);

    let pairs: String = (0..600).map(|number| format!(" {number} m{number}")).collect();
    let cases = [
        (format!("SET text {}", "abc".repeat(5_000)), "text", "GET text"),
        // This one is decoded on a worker thread.
        ("SETRANGE long 3000000 x".to_owned(), "long", "GETRANGE long -2 -1"),
        (format!("RPUSH list{pairs}"), "list", "LRANGE list 0 -1"),
        (format!("HSET hash{pairs}"), "hash", "HMGET hash 0 599 600"),
        (format!("SADD set{pairs}"), "set", "SCARD set"),
        (format!("ZADD scores{pairs}"), "scores", "ZRANGE scores 0 -1 WITHSCORES"),
        ("SADD numbers 1 70000".to_owned(), "numbers", "SMEMBERS numbers"),
    ];
    for select in ["SELECT 0", "SELECT 1"] {
        run_all(&mut client, &[select]).await;
        for (create, key, query) in &cases {
            run_all(&mut redis, &[create]).await;
            assert_eq!(copy(&mut redis, &mut client, key).await, Reply::ok(), "{select}: {key}");
            assert_eq!(client.call(query).await, redis.call(query).await, "{select}: {key}");
        }
    }
    assert!(copy(&mut redis, &mut client, "text").await.is_error_with("BUSYKEY"));
    assert!(copy(&mut redis, &mut client, "small").await.to_string().contains("atomic"));
}

#[tokio::test]
async fn streams_survive_imports_exports_and_backups() {
    if !has_redis() {
        return;
    }
    let redis_dir = tempfile::tempdir().unwrap();
    let (mut server, cluster, mut client) = start(&redis_dir).await;
    let expected = describe(&mut connect_to_redis(&server).await).await;
    let dir = cluster.dir().display().to_string();
    fs::write(format!("{dir}/redis.rdb"), server.dump()).unwrap();
    assert_eq!(cli(&cluster, &format!("import {dir}/redis.rdb")).await["keys"], 3);
    assert_eq!(describe(&mut client).await, expected);

    // A write divides the large stream into pages.
    run_all(&mut client, &["XGROUP CREATE large temporary 0", "XGROUP DESTROY large temporary"]).await;
    cli(&cluster, &format!("backup create {dir}/backups")).await;
    cli(&cluster, &format!("export {dir}/a.jsonl")).await;
    cli(&cluster, &format!("export {dir}/b.rdb")).await;
    cli(&cluster, &format!("export {dir}/c.rdb --backup {dir}/backups")).await;
    let imports = ["a.jsonl", "b.rdb", "c.rdb"].map(|file| format!("import {dir}/{file}"));
    for command in imports.iter().chain([&format!("backup restore {dir}/backups")]) {
        run_all(&mut client, &["FLUSHDB"]).await;
        assert_eq!(cli(&cluster, command).await["keys"], 3, "{command}");
        assert_eq!(describe(&mut client).await, expected, "{command}");
    }

    server.restore(&fs::read(format!("{dir}/b.rdb")).unwrap());
    assert_eq!(describe(&mut connect_to_redis(&server).await).await, expected);

    for command in &imports[..2] {
        let line = format!("{command} --namespace plain --config {}", cluster.client_config());
        let result = run(&line.split(' ').collect::<Vec<_>>()).await;
        assert_eq!(result.status.code(), Some(1));
        assert_eq!(stderr(&result).matches("is a stream").count(), 3, "{}", stderr(&result));
    }
    assert_eq!(client.pipeline(&["SELECT 1", "DBSIZE"]).await[1], Reply::Integer(0));
}

/// Returns the values and expiry times of the keys that [`all_databases_move_in_and_back`] creates.
async fn describe_databases(client: &mut Connection) -> Vec<String> {
    run_all(client, &["SELECT 0"]).await;
    let mut replies = describe(client).await;
    for database in [0, 1, 5] {
        run_all(client, &[format!("SELECT {database}")]).await;
        let queries = [
            "DBSIZE",
            "GET text",
            "PFCOUNT visitors",
            "LRANGE list 0 -1",
            "HMGET hash 0 599 600",
            "HLEN hash",
            "SORT set ALPHA",
            "ZRANGE scores 0 -1 WITHSCORES",
            "XPENDING jobs workers",
        ];
        replies.extend(client.pipeline(&queries).await.iter().map(Reply::to_string));
        for key in KEYS {
            // An import may move an expiry time by less than a second.
            let Reply::Integer(time) = client.call(&format!("EXPIRETIME {key}")).await else { panic!("{key}") };
            replies.push(format!("{key} expires at {}", time.div_euclid(100)));
        }
    }
    replies
}

#[tokio::test]
async fn all_databases_move_in_and_back() {
    if !has_redis() {
        return;
    }
    let redis_dir = tempfile::tempdir().unwrap();
    let mut server = start_redis(&redis_dir).await;
    let mut redis = connect_to_redis(&server).await;
    let pairs: String = (0..600).map(|number| format!(" {number} m{number}")).collect();
    for database in [0, 1, 5] {
        let commands = [
            format!("SELECT {database}"),
            format!("SET text value{database} EXAT 4000000050"),
            format!("PFADD visitors a b {database}"),
            format!("RPUSH list {database}{pairs}"),
            format!("HSET hash{pairs}"),
            format!("SADD set{pairs}"),
            format!("ZADD scores -inf first 0.1 second{pairs}"),
            format!("EXPIREAT hash 4000000{database}50"),
            format!("XADD jobs 1-{database} name mail"),
            "XGROUP CREATE jobs workers 0".to_owned(),
            "XREADGROUP GROUP workers bob STREAMS jobs >".to_owned(),
        ];
        run_all(&mut redis, &commands).await;
    }
    let expected = describe_databases(&mut redis).await;

    let cluster = Cluster::start(&["--atomic", "--nodes", "1", "--", "--set=cluster.partitions=32"]).await;
    let mut client = Connection::new(TcpStream::connect(cluster.field(0, "redis")).await.unwrap());
    let dir = cluster.dir().display().to_string();
    fs::write(format!("{dir}/in.rdb"), server.dump()).unwrap();
    cli(&cluster, &format!("import {dir}/in.rdb --all-databases")).await;
    assert_eq!(describe_databases(&mut client).await, expected);

    cli(&cluster, &format!("backup create {dir}/backups")).await;
    for source in [String::new(), format!(" --backup {dir}/backups")] {
        let report = cli(&cluster, &format!("export {dir}/out.rdb --all-databases{source}")).await;
        assert_eq!(report["database_namespaces"], json!({"0": "default", "1": "redis-db1", "5": "redis-db5"}));
        server.restore(&fs::read(format!("{dir}/out.rdb")).unwrap());
        assert_eq!(describe_databases(&mut connect_to_redis(&server).await).await, expected, "{source}");
    }

    // The payloads of `DUMP` have no expiry times, so those are set again.
    let mut redis = connect_to_redis(&server).await;
    run_all(&mut redis, &["FLUSHALL"]).await;
    for database in [0, 1, 5] {
        run_all(&mut client, &[format!("SELECT {database}")]).await;
        run_all(&mut redis, &[format!("SELECT {database}")]).await;
        for key in KEYS.iter().chain(STREAMS.iter().filter(|_| database == 0)) {
            assert_eq!(copy(&mut client, &mut redis, key).await, Reply::ok(), "{key}");
        }
        run_all(&mut redis, &["EXPIREAT text 4000000050", &format!("EXPIREAT hash 4000000{database}50")]).await;
    }
    assert_eq!(describe_databases(&mut redis).await, expected);
}
