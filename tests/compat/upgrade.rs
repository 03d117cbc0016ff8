//! A rolling upgrade of three nodes while clients of both versions send requests and verify the responses. The test
//! includes a crash, and a rollback before the last node is upgraded.
//!
//! Plain reads and writes must never fail. Conditional writes may fail while the nodes run different versions, but they
//! must be safe throughout and must succeed again once all nodes are upgraded.

use std::path::Path;

use dynamomini::net::tls::newest_protocol;
use dynamomini::types::NodeName;
use dynamomini::wire::gossip::{MemberState, MemberStatus};
use tokio::sync::oneshot;

use crate::processes::{Cluster, PROGRAM, command, eventually, output, stderr};
use crate::released::{B06A88B, D87AF99, Release, run, test_each_release};
use crate::resp;
use crate::steady::{Load, run_until};
use crate::workload::Workload;

const LOAD: Load = Load { requests: usize::MAX, per_second: 50, keys: 40 };
const SETTINGS: [&str; 6] = [
    "--",
    // Sloppy quorums would allow a read to miss a write.
    "--set=namespaces.default.sloppy=false",
    // Few partitions keep anti-entropy short.
    "--set=cluster.partitions=16",
    // Redis commands get no retries, so a busy machine or a slow disk must not make them time out.
    "--set=timeouts.request_ms=25000",
    "--set=timeouts.replica_ms=10000",
    "--set=storage.durability=interval",
];
const DATA_SET: [&str; 4] = ["--keys", "200", "--value-size", "uniform:24..2000"];

test_each_release!(rolling_upgrade, nodes_report_their_protocols);

/// Writes and reads keys with the released command line until the workload stops. Returns the number of keys.
async fn released_clients(release: &Release, config: &str, workload: &Workload) -> usize {
    let mut count = 0;
    while !workload.is_stopped() {
        let (key, value) = (format!("released/{count}"), count.to_string());
        run(release.program(), config, &["put", &key, &value]).await;
        assert_eq!(run(release.program(), config, &["get", &key]).await, value, "{key}");
        count += 1;
    }
    count
}

/// Starts a stopped node with the binary `program`, and waits until all nodes see each other.
async fn launch(cluster: &mut Cluster, node: usize, program: &str) {
    program.clone_into(&mut cluster.program);
    cluster.launch(node);
    cluster.wait_until_connected().await;
}

async fn upgrade(cluster: &mut Cluster, node: usize) {
    cluster.stop(node).await;
    launch(cluster, node, PROGRAM).await;
}

async fn crash(cluster: &mut Cluster, node: usize) {
    cluster.kill(node).await;
    launch(cluster, node, PROGRAM).await;
}

/// Downgrades a node to `release` as docs/upgrading.md describes. If the release cannot open the node's store, the node
/// starts empty and its peers refill it.
async fn roll_back(cluster: &mut Cluster, node: usize, release: &Release) {
    cluster.stop(node).await;
    if !release.opens_current_store {
        let store = Path::new(cluster.field(node, "dir")).join("data/store");
        std::fs::rename(&store, store.with_extension("newer")).unwrap();
    }
    launch(cluster, node, release.program()).await;

    let (client, name) = (cluster.client().await, cluster.name(node));
    eventually("the node has caught up", async || {
        client.status(&name).await.is_ok_and(|status| status.health == "ok" && status.not_ready.is_empty())
    })
    .await;
    client.close().await;
}

async fn rolling_upgrade(release: &Release) {
    let old = release.program();
    let mut cluster = Cluster::start_from(old, &SETTINGS).await;
    let config = cluster.client_config();
    run(old, &config, &[&["bench", "load"][..], &DATA_SET].concat()).await;

    let client = cluster.client().await;
    let workload = Workload::new(&cluster, release.serves_redis).await;
    let (end, ended) = oneshot::channel::<()>();
    let steps = Box::pin(async {
        workload.await_increments().await;
        for node in [0, 1] {
            workload.while_out_of_service(node, upgrade(&mut cluster, node)).await;
        }
        workload.while_out_of_service(1, crash(&mut cluster, 1)).await;
        for node in [1, 0] {
            workload.while_out_of_service(node, roll_back(&mut cluster, node, release)).await;
        }
        for node in 0..3 {
            workload.while_out_of_service(node, upgrade(&mut cluster, node)).await;
        }
        run(PROGRAM, &config, &["namespace", "create", "later"]).await;
        workload.await_increments().await;
        workload.stop();
        end.send(()).unwrap();
    });
    let load = run_until(&client, LOAD, "steady", async { ended.await.unwrap() });
    let (report, released, (), ()) =
        tokio::join!(load, released_clients(release, &config, &workload), workload.run(), steps);
    assert!(report.mismatches.is_empty() && report.errors.is_empty(), "{:?} {:?}", report.mismatches, report.errors);
    assert!(report.latencies.len() > 100 && released > 2, "{} {released}", report.latencies.len());
    workload.check().await;

    let check = [&["bench", "check", "--every-node"][..], &DATA_SET].concat();
    for program in [old, PROGRAM] {
        run(program, &config, &check).await;
    }
    for number in 0..released {
        let found = client.get(format!("released/{number}")).await.unwrap();
        assert_eq!(found.single().map(|value| &value[..]), Some(number.to_string().as_bytes()));
    }

    // A released client can use a namespace that was created at run time.
    run(old, &config, &["put", "key", "value", "--namespace", "later"]).await;
    for program in [old, PROGRAM] {
        assert_eq!(run(program, &config, &["get", "key", "--namespace", "later"]).await, "value");
    }

    // Conditional writes from a released client also work on the upgraded cluster.
    run(old, &config, &["put", "lock", "first", "--if-absent"]).await;
    let second = output(command(old, &["put", "lock", "second", "--if-absent", "--config", &config])).await;
    assert_eq!(second.status.code(), Some(1), "{}", stderr(&second));
    assert_eq!(run(old, &config, &["get", "lock"]).await, "first");
}

async fn nodes_report_their_protocols(release: &Release) {
    let mut cluster = Cluster::start_from(release.program(), &SETTINGS).await;
    upgrade(&mut cluster, 0).await;
    let upgraded = cluster.name(0);
    for node in 0..cluster.size() {
        let client = cluster.pinned(node).await;
        let protocol = |name: &NodeName| if *name == upgraded { newest_protocol().into() } else { release.protocol };
        let is_known = |member: &MemberStatus| {
            member.state == MemberState::Alive
                && member.protocol == protocol(&member.name)
                && (member.software == env!("CARGO_PKG_VERSION")) == (member.name == upgraded)
        };
        eventually("all members are alive and report their protocols", async || {
            client.members().await.is_ok_and(|report| report.members.iter().all(is_known))
        })
        .await;
        client.close().await;
    }

    // Most nodes still run the older release, which has no pub/sub. The upgraded node must not count those nodes as
    // unreachable.
    if release.serves_redis {
        let address = cluster.field(0, "redis");
        assert_eq!(resp::call(address, "SUBSCRIBE news").await.unwrap(), "subscribe news 1");
        assert_eq!(resp::call(address, "PUBLISH other hello").await.unwrap(), "0");
        assert_eq!(resp::call(address, "PUBSUB NUMSUB other").await.unwrap(), "other 0");

        // Older nodes do not report their Redis addresses, but `CLUSTER SLOTS` must still list them.
        let port = cluster.field(2, "redis").rsplit(':').next().unwrap();
        let is_announced = |slots: String| slots.contains(&format!(" 16383 127.0.0.1 {port} "));
        eventually("n3 is announced", async || is_announced(resp::call(address, "CLUSTER SLOTS").await.unwrap())).await;

        resp::call(address, "SET key value").await.unwrap();
        let error = resp::call(address, "COPY key key DB 1").await.unwrap_err().to_string();
        assert!(error.starts_with("TRYAGAIN") && error.contains("requires an upgraded cluster"), "{error}");
    }

    assert_catalog_is_rejected(&cluster, &[0, 1], 1).await;

    // A member that runs an older release prevents catalog changes, even while that member is down.
    upgrade(&mut cluster, 1).await;
    cluster.stop(2).await;
    assert_catalog_is_rejected(&cluster, &[0, 1], 2).await;
}

/// Checks that the catalog cannot be changed through any of `nodes`, and that the error names the node `old`, which
/// still runs an older release.
async fn assert_catalog_is_rejected(cluster: &Cluster, nodes: &[usize], old: usize) {
    let certificate = cluster.dir().join("certs/n3.crt").display().to_string();
    let commands = [["namespace", "create", "early"], ["certs", "revoke", certificate.as_str()]];
    for (node, subcommand) in nodes.iter().flat_map(|node| commands.map(|subcommand| (node, subcommand))) {
        let (node, config) = (cluster.name(*node), cluster.client_config());
        let arguments = [&subcommand[..], &["--node", node.as_str(), "--config", &config]].concat();
        let result = output(command(PROGRAM, &arguments)).await;
        let error = stderr(&result);
        let (_, members) = error.split_once("requires an upgraded cluster").unwrap_or_else(|| panic!("{error}"));
        assert!(result.status.code() == Some(1) && members.contains(cluster.name(old).as_str()), "{error}");
    }
}

/// While most owners run an older release, a transaction is executed as a read followed by a conditional write. During
/// that time, `WATCH` is unavailable, and so are scripts that access a key.
#[tokio::test]
async fn transactions_during_upgrade() {
    let mut cluster = Cluster::start_from(B06A88B.program(), &SETTINGS).await;
    upgrade(&mut cluster, 0).await;
    let call = async |commands: &str| resp::call(cluster.field(0, "redis"), &commands.replace("; ", "\r\n")).await;

    eventually("the transaction succeeds", async || {
        call("MULTI; SET k 1; INCR k; EXEC").await.is_ok_and(|replies| replies == "OK QUEUED QUEUED OK 2")
    })
    .await;
    let error = call("WATCH k; MULTI; INCR k; EXEC").await.unwrap_err().to_string();
    assert!(error.starts_with("EXECABORT ") && error.contains("rolling upgrade"), "{error}");
    let error = call("EVAL \"return redis.call('incr', KEYS[1])\" 1 k").await.unwrap_err().to_string();
    assert!(error.starts_with("ERR ") && error.contains("finish the upgrade"), "{error}");
    assert_eq!(call("GET k").await.unwrap(), "2");
}

#[tokio::test]
async fn watch_reports_nodes_that_are_too_old() {
    let cluster = Cluster::start_from(D87AF99.program(), &SETTINGS).await;
    let mut watch = command(PROGRAM, &["watch"]);
    watch.env("DYNAMOMINI_CLIENT_CONFIG", cluster.client_config());
    let result = output(watch).await;
    assert_eq!(result.status.code(), Some(1));
    for node in 0..cluster.size() {
        let reason =
            format!("{}: the node supports protocol 1, but this request needs 2; upgrade it", cluster.name(node));
        assert!(stderr(&result).contains(&reason), "{}", stderr(&result));
    }
}
