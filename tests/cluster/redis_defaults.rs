//! Redis clients of real clusters with the default settings, and the ways in which their data moves between clusters.

use std::io::ErrorKind;

use serde_json::json;
use tokio::net::TcpStream;

use crate::ownership::{cli, try_cli};
use crate::processes::{Cluster, eventually};
use crate::resp_client::{Connection, Reply};

const ONE_NODE: [&str; 4] = ["--nodes", "1", "--", "--set=cluster.partitions=16"];

async fn connect(cluster: &Cluster, node: usize) -> Connection {
    Connection::new(TcpStream::connect(cluster.field(node, "redis")).await.unwrap())
}

async fn call(cluster: &Cluster, command: &str) -> Reply {
    connect(cluster, 0).await.call(command).await
}

#[tokio::test]
async fn native_clients_reach_database_0_by_name() {
    let cluster = Cluster::start_default(&ONE_NODE).await;
    let ready = cluster.events().into_iter().find(|event| event["event"] == "ready").unwrap();
    assert_eq!((&ready["redis_namespace"], &ready["atomic"]), (&json!("redis-db0"), &json!(true)));
    assert_eq!(cli(&cluster, "namespace list").await["redis_database_0"], "redis-db0");

    cli(&cluster, "set --namespace redis-db0 shared 1").await;
    let dir = cluster.dir().display().to_string();
    cli(&cluster, &format!("backup create {dir}/backups")).await;
    for source in [String::new(), format!(" --backup {dir}/backups")] {
        let export = format!("export {dir}/all.jsonl{source}");
        let (status, error) = try_cli(&cluster, &export).await;
        assert!(status == Some(1) && error.to_string().contains("--namespace redis-db0"), "{error}");
        assert_eq!(cli(&cluster, &format!("{export} --namespace redis-db0")).await["keys"], 1);
        assert_eq!(cli(&cluster, &format!("{export} --prefix other")).await["keys"], 0);
    }

    cli(&cluster, "set native 1").await;
    assert_eq!(call(&cluster, "KEYS *").await, Reply::Array(vec![Reply::bulk("shared")]));
}

#[tokio::test]
async fn dump_has_all_databases_unless_one_is_named() {
    let source = Cluster::start_default(&ONE_NODE).await;
    connect(&source, 0).await.pipeline(&["SET key zero", "SELECT 2", "SET key two"]).await;
    let dump = format!("{}/dump.rdb", source.dir().display());
    let exported = cli(&source, &format!("export {dump}")).await;
    assert_eq!(exported["database_namespaces"], json!({"0": "redis-db0", "2": "redis-db2"}));

    let target = Cluster::start_default(&ONE_NODE).await;
    let (status, _) = try_cli(&target, &format!("import {dump} --namespace default")).await;
    assert_eq!(status, Some(1), "database 2 would be left out");
    assert_eq!(cli(&target, &format!("import {dump} --database 2")).await["keys"], 1);
    assert_eq!(call(&target, "GET key").await, Reply::Nil);

    assert_eq!(cli(&target, &format!("import {dump}")).await["keys"], 2);
    let replies = connect(&target, 0).await.pipeline(&["GET key", "SELECT 2", "GET key", "MSETNX a 1 b 2"]).await;
    assert_eq!(replies, [Reply::bulk("zero"), Reply::ok(), Reply::bulk("two"), Reply::Integer(1)]);
}

#[tokio::test]
async fn restore_keeps_the_keys_in_database_0() {
    let sharded = Cluster::start(&ONE_NODE).await;
    call(&sharded, "SET key sharded").await;
    let backup = format!("{}/backups", sharded.dir().display());
    cli(&sharded, &format!("backup create {backup}")).await;

    // The restore must not hide the keys that database 0 already has.
    let mut target = Cluster::start_default(&ONE_NODE).await;
    call(&target, "SET other 1").await;
    let (status, report) = try_cli(&target, &format!("backup restore {backup}")).await;
    assert!(status == Some(1) && report.to_string().contains("nothing was restored"), "{report}");
    assert_eq!(call(&target, "DEL other").await, Reply::Integer(1));

    cli(&target, &format!("backup restore {backup}")).await;
    assert_eq!(call(&target, "GET key").await, Reply::bulk("sharded"));
    target.terminate().await;
    target.restart_dev(&[]).await;
    assert_eq!(call(&target, "GET key").await, Reply::bulk("sharded"));

    // A setting on the nodes cannot be overruled.
    let new = Cluster::start_default(&ONE_NODE).await;
    let backup = format!("{}/backups", new.dir().display());
    cli(&new, &format!("backup create {backup}")).await;
    let (status, report) = try_cli(&sharded, &format!("backup restore {backup} --create-namespaces")).await;
    assert!(status == Some(1) && report.to_string().contains("redis.databases"), "{report}");
}

#[tokio::test]
async fn shutdown_closes_the_connection_of_a_waiting_client() {
    let mut cluster = Cluster::start_default(&ONE_NODE).await;
    let mut worker = connect(&cluster, 0).await;
    worker.send(&["BLPOP jobs 0"]).await.unwrap();
    let is_blocked = async || call(&cluster, "INFO clients").await.to_string().contains("blocked_clients:1");
    eventually("the worker waits", is_blocked).await;
    cluster.stop(0).await;
    let reply = worker.receive().await;
    assert!(reply.is_err(), "{reply:?}");
}

/// With one copy of the script for each call, the transaction would take more than the memory limit.
#[tokio::test]
async fn port_is_closed_during_an_outage() {
    let mut cluster = Cluster::start_default(&["--", "--set=cluster.partitions=16"]).await;
    assert_eq!(call(&cluster, "SET kept 1").await, Reply::ok());
    for node in [1, 2] {
        cluster.kill(node).await;
    }
    let address = cluster.field(0, "redis").to_owned();
    let read = async || {
        let mut client = Connection::new(TcpStream::connect(&address).await?);
        client.send(&["GET kept"]).await?;
        client.receive().await
    };
    let is_refused = async || read().await.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused);
    eventually("the node refuses connections", is_refused).await;

    cluster.launch(1);
    eventually("the node serves again", async || read().await.is_ok_and(|reply| reply == Reply::bulk("1"))).await;
}

#[tokio::test]
async fn transaction_holds_a_script_once() {
    const CALLS: usize = 3_000;
    let settings = ["--", "--set=cluster.partitions=16", "--set=storage.memory_limit_mib=256"];
    let cluster = Cluster::start_default(&settings).await;
    for node in 0..cluster.size() {
        let mut client = connect(&cluster, node).await;
        let script = format!("return(redis.call('INCR',KEYS[1]))--{}", "x".repeat(100_000));
        let Reply::Bulk(id) = client.call(&format!("SCRIPT LOAD {script}")).await else { panic!("no ID") };
        let evalsha = format!("EVALSHA {} 1 count{node}", String::from_utf8(id).unwrap());
        let commands = [vec!["MULTI"], vec![evalsha.as_str(); CALLS], vec!["EXEC"]].concat();
        let reply = client.pipeline(&commands).await.pop().unwrap();
        assert!(matches!(&reply, Reply::Array(replies) if replies.len() == CALLS), "{reply:.200}");
    }
}
