//! Changes of the catalog on five real processes, under load and with one node down.

use std::cell::Cell;
use std::process::Output;

use dynamomini::client::{Client, ScanOptions};
use dynamomini::types::Namespace;
use dynamomini_transport::{TlsFiles, TlsMaterial};
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;

use crate::ownership::{cli, try_cli};
use crate::processes::{Cluster, counter, eventually, run, stderr};
use crate::resp_client::{Connection, Reply};
use crate::steady::{Load, run_until};

const LOAD: Load = Load { requests: usize::MAX, per_second: 50, keys: 40 };
/// The number of keys in the namespace that is dropped.
const KEYS: u64 = 20;
/// The index of the node whose certificate is revoked.
const REVOKED: usize = 3;
/// The index of the node that is down during all changes.
const DOWN: usize = 4;
const SETTINGS: [&str; 8] = [
    "--nodes=5",
    "--",
    "--set=cluster.partitions=32",
    "--set=namespaces.filed.n=5",
    "--set=redis.databases=steady",
    // Redis commands get no retries, so a busy machine or a slow disk must not make them time out.
    "--set=timeouts.request_ms=25000",
    "--set=timeouts.replica_ms=10000",
    "--set=storage.durability=interval",
];

fn namespace(name: &str) -> Namespace {
    Namespace::new(name).unwrap()
}

fn certificate(cluster: &Cluster, name: &str) -> String {
    cluster.dir().join("certs").join(name).display().to_string()
}

fn web_tls(cluster: &Cluster) -> TlsMaterial {
    let file = |name| certificate(cluster, name).into();
    TlsMaterial::load(&TlsFiles { ca: file("ca.crt"), cert: file("web.crt"), key: file("web.key") }).unwrap()
}

/// Runs a subcommand with the certificate of the client `web`, against one node.
async fn run_as_web(cluster: &Cluster, node: usize, arguments: &[&str]) -> Output {
    let (config, cert, key) =
        (cluster.client_config(), certificate(cluster, "web.crt"), certificate(cluster, "web.key"));
    let name = cluster.name(node);
    let flags = ["--config", &config, "--tls-cert", &cert, "--tls-key", &key, "--nodes", cluster.field(node, "quic")];
    run(&[arguments, &flags, &["--node", name.as_str()]].concat()).await
}

async fn assert_fails(cluster: &Cluster, arguments: &str, status: i32, message: &str) {
    let (actual, printed) = try_cli(cluster, arguments).await;
    assert!(actual == Some(status) && printed.to_string().contains(message), "{arguments}: {actual:?} {printed}");
}

/// Increments a counter over the Redis protocol until `done` is cancelled, and checks every reply.
async fn increment(address: &str, count: &Cell<i64>, done: &CancellationToken) {
    let mut connection = Connection::new(TcpStream::connect(address).await.unwrap());
    while !done.is_cancelled() {
        count.set(count.get() + 1);
        assert_eq!(connection.call("INCR counter").await, Reply::Integer(count.get()));
    }
}

async fn mistakes_are_rejected(cluster: &Cluster) {
    for (arguments, status, message) in [
        ("namespace create steady", 1, "already exists"),
        ("namespace create x -n 2 -w 3", 1, "W = 3 is not possible with N = 2"),
        ("namespace create x --ttl 0s", 2, "more than 0"),
        ("namespace set steady", 2, "no setting was given"),
        ("namespace set steady -n 3", 2, "pass --yes"),
        ("namespace set x --ttl 1h", 1, "does not exist"),
        ("namespace drop steady", 2, "pass --yes"),
        ("namespace drop default --yes", 1, "cannot be dropped"),
    ] {
        assert_fails(cluster, arguments, status, message).await;
    }
    assert_eq!(cli(cluster, "namespace create steady --if-not-exists").await["changed"], false);
    assert_eq!(cli(cluster, "namespace drop x --if-exists --yes").await["changed"], false);
    let denied = run_as_web(cluster, 0, &["namespace", "drop", "steady", "--yes"]).await;
    assert!(stderr(&denied).contains("web is not an administrator"), "{}", stderr(&denied));
}

async fn change_everything(cluster: &Cluster) {
    let created = cli(cluster, "namespace create orders --ttl 1h").await;
    assert_eq!((&created["ttl_ms"], &created["lagging"]), (&json!(3_600_000), &json!(["n5"])));
    let changed = cli(cluster, "namespace set orders --ttl never -w one --requests-per-second 500").await;
    assert_eq!((&changed["ttl_ms"], &changed["w"], &changed["changed"]), (&Value::Null, &json!("one"), &json!(true)));

    let (status, dropped) = try_cli(cluster, "namespace drop filed --yes --wait --within 1ms").await;
    assert!(status == Some(1) && dropped["deleting"].to_string().contains("n5"), "{dropped}");
    cli(cluster, "namespace create filed -n 5").await;

    for name in ["web.crt", "n4.crt"] {
        let revoked = cli(cluster, &format!("certs revoke {}", certificate(cluster, name))).await;
        assert_eq!(revoked["pending"], json!(["n5"]), "{revoked}");
    }
}

/// Restarts the node that was down, sends it requests right away, and checks that even its first responses reflect the
/// catalog changes that it missed.
async fn returning_node_enforces_everything(cluster: &mut Cluster) {
    cluster.launch(DOWN);
    let cluster = &*cluster;
    let builder = |tls| Client::builder(tls).node(cluster.field(DOWN, "quic")).pin(cluster.name(DOWN));
    let revoked_client = eventually("n5 rejects the revoked client", async || {
        let error = builder(web_tls(cluster)).connect().await.expect_err("the revoked client was served");
        error.to_string().contains("has been revoked")
    });
    let admin = async {
        let mut admin = None;
        eventually("n5 responds", async || {
            admin = builder(TlsMaterial::load(&cluster.admin_tls_files()).unwrap()).connect().await.ok();
            admin.is_some()
        })
        .await;
        admin.unwrap()
    };
    let ((), admin) = tokio::join!(revoked_client, admin);

    assert_eq!(admin.view().policy(&namespace("orders")).map(|policy| policy.ttl), Some(None));
    let mut scan = admin.in_namespace(namespace("filed")).scan("", ScanOptions::default());
    assert_eq!(scan.next().await.unwrap(), None, "the recreated namespace shows old data");
    let status = admin.status(&cluster.name(DOWN)).await.unwrap();
    let revoked = status.peers.iter().find(|peer| peer.name == cluster.name(REVOKED)).unwrap();
    assert_ne!(revoked.state, "up");

    eventually("n5 has deleted the dropped data", async || {
        admin.status(&cluster.name(DOWN)).await.is_ok_and(|status| counter(&status, "discarded") == KEYS)
    })
    .await;
}

#[tokio::test]
async fn node_that_was_down_enforces_all_changes() {
    let mut cluster = Cluster::start(&SETTINGS).await;
    cluster.wait_until_connected().await;
    let issued = run(&["certs", "--dir", &certificate(&cluster, ""), "client", "web", "--all"]).await;
    assert!(issued.status.success(), "{}", stderr(&issued));
    // With five replicas, a strict quorum is still available when one node is down and another node is revoked.
    cli(&cluster, "namespace create steady -n 5 --sloppy false").await;
    cli(&cluster, "namespace set filed -w all").await;
    let client = cluster.client().await;
    let (steady, filed) = (client.in_namespace(namespace("steady")), client.in_namespace(namespace("filed")));
    for key in 0..KEYS {
        filed.set(format!("key{key}"), "old").await.unwrap();
    }
    cli(&cluster, "namespace create resized").await;
    for n in [4, 3] {
        let resized = cli(&cluster, &format!("namespace set resized -n {n} -w {n} --yes --force --wait")).await;
        assert_eq!((&resized["n"], &resized["w"]), (&json!(n), &json!(n.to_string())), "{resized}");
        assert_eq!(resized["waited"]["outcome"], "done");
    }
    Box::pin(mistakes_are_rejected(&cluster)).await;
    cluster.kill(DOWN).await;
    eventually("n5 is known to be down", async || {
        let members = cli(&cluster, "members --node n1").await;
        members["members"].as_array().unwrap().iter().any(|member| member["state"] == "failed")
    })
    .await;

    let (redis, increments, done) = (cluster.field(0, "redis").to_owned(), Cell::new(0), CancellationToken::new());
    let changes = Box::pin(async {
        change_everything(&cluster).await;
        returning_node_enforces_everything(&mut cluster).await;
        done.cancel();
    });
    let merging = client.with_sloppy_reads();
    let (strict, sloppy, (), ()) = tokio::join!(
        run_until(&steady, LOAD, "strict", done.cancelled()),
        run_until(&merging, LOAD, "sloppy", done.cancelled()),
        increment(&redis, &increments, &done),
        changes,
    );
    assert!(strict.errors.is_empty() && strict.mismatches.is_empty(), "{:?} {:?}", strict.errors, strict.mismatches);
    assert!(sloppy.errors.is_empty(), "{:?}", sloppy.errors);
    assert!(strict.written > 0 && sloppy.written > 0 && increments.get() > 1);
}

#[tokio::test]
async fn restart_warns_only_about_settings_that_differ() {
    let mut cluster = Cluster::start(&["--nodes", "1", "--atomic"]).await;
    let config = cluster.client_config();
    let log = std::path::Path::new(cluster.field(0, "dir")).join("node.log");
    // A configuration file cannot set a quota, so a quota contradicts none.
    for (flag, value, is_ignored) in [("--max-keys", "1000", false), ("--ttl", "1h", true)] {
        let output = run(&["namespace", "set", "default", flag, value, "--config", &config]).await;
        assert!(output.status.success(), "{}", stderr(&output));
        assert!(cluster.terminate().await.success());
        cluster.restart_dev(&[]).await;
        let has_warned = || std::fs::read_to_string(&log).unwrap().contains("ignoring namespaces.default");
        if is_ignored {
            eventually("the node warns about its configuration", async || has_warned()).await;
        } else {
            assert!(cluster.terminate().await.success());
            assert!(!has_warned());
            cluster.restart_dev(&[]).await;
        }
    }
}
