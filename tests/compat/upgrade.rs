//! A rolling upgrade of three nodes while clients of both versions send requests and verify the responses. The test
//! includes a crash, and a rollback before the last node is upgraded.
//!
//! Plain reads and writes, and commands in an atomic namespace, must never fail. Conditional writes may fail while a node
//! restarts, but they must be safe throughout, and must succeed through every node while the nodes run different versions.
//!
//! Quorums and durability are the defaults. The sloppy quorums of release 0.5.0 cannot make a read miss a write here,
//! because three nodes leave no fallback node, and a node stops only while the other two have caught up.

use std::path::Path;
use std::time::Duration;

use dynamomini::client::{AtomicWrite, ClientError, PutOptions};
use dynamomini::cluster::NamespaceSettings;
use dynamomini_placement::catalog::CatalogChange;
use dynamomini_placement::catalog::users::{User, UserChange};
use dynamomini_transport::tls::newest_protocol;
use dynamomini_wire::gossip::{MemberState, MemberStatus};
use tokio::sync::oneshot;

use crate::processes::{Cluster, command, eventually, output, program_path, stderr};
use crate::released::{PREVIOUS_PROTOCOL, PREVIOUS_VERSION, previous_program, run};
use crate::resp::{self, redis};
use crate::steady::{Load, run_until};
use crate::workload::Workload;
use crate::{atomic_data, stream_data};

const LOAD: Load = Load { requests: usize::MAX, per_second: 50, keys: 40 };
const SETTINGS: [&str; 4] = [
    "--",
    // Few partitions keep anti-entropy short.
    "--set=cluster.partitions=16",
    // Redis commands get no retries, so a busy machine or a slow disk must not make them time out.
    "--set=timeouts.request_ms=25000",
    "--set=timeouts.replica_ms=10000",
];
const DATA_SET: [&str; 4] = ["--keys", "200", "--value-size", "uniform:24..2000"];

/// Writes and reads keys with the released command line until the workload stops. Returns the number of keys.
async fn released_clients(config: &str, workload: &Workload) -> usize {
    let mut count = 0;
    while !workload.is_stopped() {
        let (key, value) = (format!("released/{count}"), count.to_string());
        run(previous_program(), config, &["put", &key, &value]).await;
        assert_eq!(run(previous_program(), config, &["get", &key]).await, value, "{key}");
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
    launch(cluster, node, program_path()).await;
    wait_until_caught_up(cluster, node).await;
}

async fn crash(cluster: &mut Cluster, node: usize) {
    cluster.kill(node).await;
    launch(cluster, node, program_path()).await;
}

/// Downgrades a node in place, as docs/operations/upgrading.md describes.
async fn roll_back(cluster: &mut Cluster, node: usize) {
    cluster.stop(node).await;
    launch(cluster, node, previous_program()).await;
    wait_until_caught_up(cluster, node).await;
}

async fn wait_until_caught_up(cluster: &Cluster, node: usize) {
    let (client, name) = (cluster.client().await, cluster.name(node));
    eventually("the node has caught up", async || {
        client.status(&name).await.is_ok_and(|status| status.health == "ok" && status.not_ready.is_empty())
    })
    .await;
    client.close().await;
}

/// `incr` works with any mix of releases. The requests that are new name the remedy until all owners have been upgraded.
#[tokio::test]
async fn current_client_counts_during_an_upgrade() {
    let old = previous_program();
    let mut cluster = Cluster::start_from(old, &SETTINGS).await;
    run(old, &cluster.client_config(), &["namespace", "create", "shop", "--atomic"]).await;
    let mut expected = 0;
    for upgraded in 0..=cluster.size() {
        if upgraded > 0 {
            upgrade(&mut cluster, upgraded - 1).await;
        }
        cluster.wait_until_connected().await;
        for client in [cluster.client().await, cluster.pinned(0).await] {
            expected += 1;
            let shop = client.in_namespace("shop".parse().unwrap());
            assert_eq!(client.incr("count", 1).await.unwrap(), expected);
            assert_eq!(shop.incr("count", 1).await.unwrap(), expected);

            let expired = client.expire("count", Duration::from_secs(600)).await.map(drop);
            let committed = shop.commit(AtomicWrite::new().set("a", "1")).await;
            for result in [expired, committed] {
                match result {
                    Ok(()) => assert_eq!(upgraded, cluster.size()),
                    Err(error) => {
                        let names_remedy = error.to_string().contains("upgrade it") && !error.may_have_applied();
                        assert!(upgraded < cluster.size() && names_remedy, "{error}");
                    }
                }
            }
            client.close().await;
        }
    }
}

#[tokio::test]
async fn rolling_upgrade() {
    let old = previous_program();
    let mut cluster = Cluster::start_from(old, &SETTINGS).await;
    let config = cluster.client_config();
    run(old, &config, &[&["bench", "load"][..], &DATA_SET].concat()).await;
    run(old, &config, &["namespace", "create", atomic_data::NAMESPACE, "--atomic"]).await;
    for node in 0..cluster.size() {
        let address = cluster.field(node, "redis");
        let is_atomic = async || resp::call(address, "SELECT 4\r\nMSETNX a 1 b 2").await.is_ok();
        eventually("the node serves the atomic namespace", is_atomic).await;
    }

    let client = cluster.client().await;
    let workload = Workload::new(&cluster).await;
    let (end, ended) = oneshot::channel::<()>();
    let steps = Box::pin(async {
        workload.await_increments().await;
        for node in [0, 1] {
            workload.while_out_of_service(node, upgrade(&mut cluster, node)).await;
            workload.await_increments().await;
        }
        workload.while_out_of_service(1, crash(&mut cluster, 1)).await;
        for node in [1, 0] {
            workload.while_out_of_service(node, roll_back(&mut cluster, node)).await;
        }
        for node in 0..3 {
            workload.while_out_of_service(node, upgrade(&mut cluster, node)).await;
        }
        run(program_path(), &config, &["namespace", "create", "later"]).await;
        workload.await_increments().await;
        workload.stop();
        end.send(()).unwrap();
    });
    let load = run_until(&client, LOAD, "steady", async { ended.await.unwrap() });
    let (report, released, (), ()) = tokio::join!(load, released_clients(&config, &workload), workload.run(), steps);
    assert!(report.mismatches.is_empty() && report.errors.is_empty(), "{:?} {:?}", report.mismatches, report.errors);
    assert!(report.latencies.len() > 250 && released > 2, "{} {released}", report.latencies.len());
    workload.check().await;

    let check = [&["bench", "check", "--every-node"][..], &DATA_SET].concat();
    for program in [old, program_path()] {
        run(program, &config, &check).await;
    }
    for number in 0..released {
        let found = client.get(format!("released/{number}")).await.unwrap();
        assert_eq!(found.single().map(|value| &value[..]), Some(number.to_string().as_bytes()));
    }

    // A released client can use a namespace that was created at run time.
    run(old, &config, &["put", "key", "value", "--namespace", "later"]).await;
    for program in [old, program_path()] {
        assert_eq!(run(program, &config, &["get", "key", "--namespace", "later"]).await, "value");
    }

    // Conditional writes from a released client also work on the upgraded cluster.
    run(old, &config, &["put", "lock", "first", "--if-absent"]).await;
    let second = output(command(old, &["put", "lock", "second", "--if-absent", "--config", &config])).await;
    assert_eq!(second.status.code(), Some(1), "{}", stderr(&second));
    assert_eq!(run(old, &config, &["get", "lock"]).await, "first");
}

/// Checks whether a log lacks several files between its oldest and its newest one.
fn has_bridges(log: &Path) -> bool {
    let files = std::fs::read_dir(log).unwrap().filter_map(|entry| std::fs::read(entry.ok()?.path()).ok());
    // The head of a log file has the file's number at offset 16, and that of the oldest file at offset 24.
    let heads: Vec<(u64, u64)> = files
        .filter(|file| file.starts_with(b"DMSTORE"))
        .map(|file| [16, 24].map(|at| u64::from_le_bytes(file[at..at + 8].try_into().unwrap())).into())
        .collect();
    // A new file may also skip three numbers, which are meant for the files of surviving records.
    heads.iter().max().is_some_and(|(newest, oldest)| newest - oldest > 4 * heads.len() as u64)
}

/// The cleaner releases files between those with cold data. The only node would serve no reads if it suspected a loss.
#[tokio::test]
async fn previous_release_reads_a_log_with_bridges() {
    let settings = [
        // The previous release has no quorum with fewer nodes than half of N.
        "--set=namespaces.default.n=1",
        // With sloppy quorums, it would serve reads despite a suspected loss.
        "--set=namespaces.default.sloppy=false",
        // The writes are sequential, and need not wait for a sync each.
        "--set=storage.durability=interval",
    ];
    let flags = [&["--nodes", "1"][..], &SETTINGS, &settings].concat();
    let mut cluster = Cluster::start_default(&flags).await;
    let cold = |number: u8| vec![number; 60_000];
    let client = cluster.client().await;
    for number in 0..50 {
        client.set(format!("cold{number}"), cold(number)).await.unwrap();
        // The garbage between the later cold values makes the cleaner move those.
        if number >= 25 {
            client.set("hot", vec![number; 200_000]).await.unwrap();
        }
    }
    client.delete("cold0", PutOptions::default()).await.unwrap();
    for number in 0..200 {
        client.set("hot", vec![number; 200_000]).await.unwrap();
    }
    client.close().await;
    cluster.stop(0).await;
    assert!(has_bridges(&cluster.dir().join("n1/data/store/log")));

    launch(&mut cluster, 0, previous_program()).await;
    let client = cluster.client().await;
    for number in 0..50 {
        let found = client.get(format!("cold{number}")).await.unwrap();
        assert!(found.single().map(|value| value.to_vec()) == (number > 0).then(|| cold(number)), "cold{number}");
    }
    assert!(client.get("hot").await.unwrap().single().is_some_and(|value| value[..] == vec![199; 200_000]));
    client.close().await;
}

#[tokio::test]
async fn features_work_in_a_mixed_cluster() {
    let mut cluster = Cluster::start_from(previous_program(), &SETTINGS).await;
    upgrade(&mut cluster, 0).await;
    let (config, upgraded) = (cluster.client_config(), cluster.name(0));
    let is_known = |member: &MemberStatus| {
        let release = match member.name == upgraded {
            true => (env!("CARGO_PKG_VERSION"), u16::from(newest_protocol())),
            false => (PREVIOUS_VERSION, u16::from(PREVIOUS_PROTOCOL)),
        };
        member.state == MemberState::Alive && (member.software.as_str(), member.protocol) == release
    };
    for node in 0..cluster.size() {
        let client = cluster.pinned(node).await;
        eventually("all members are alive and report their releases", async || {
            client.members().await.is_ok_and(|report| report.members.iter().all(is_known))
        })
        .await;
        client.close().await;
    }

    atomic_data::write(&cluster).await;
    stream_data::write(&cluster).await;
    for node in 0..cluster.size() {
        atomic_data::check(&cluster, node).await;
        stream_data::check(&cluster, node).await;

        let name = cluster.name(node);
        run(program_path(), &config, &["namespace", "create", name.as_str(), "--node", name.as_str()]).await;

        let call = async |commands: &str| redis(&cluster, node, commands).await;
        assert_eq!(call("SUBSCRIBE news").await, "subscribe news 1");
        assert_eq!(call("PUBLISH other hello").await, "0");
        assert!(call("CLIENT LIST").await.starts_with("id="));
        // With several keys, nodes of both releases are likely to run commands that the other release has forwarded.
        for key in (0..8).map(|number| format!("{name}/{number}")) {
            assert_eq!(call(&format!("MULTI; SET {key} 1; INCR {key}; EXEC")).await, "OK QUEUED QUEUED OK 2");
            assert_eq!(call(&format!("WATCH {key}; MULTI; INCR {key}; EXEC")).await, "OK OK QUEUED 3");
            assert_eq!(call(&format!("EVAL \"return redis.call('incr', KEYS[1])\" 1 {key}")).await, "4");
            assert_eq!(call(&format!("EXPIRE {key} 1000; GETDEL {key}; EXISTS {key}")).await, "1 4 0");
        }
    }

    stream_data::check_keyspace_events(&cluster).await;
    stream_data::prepare_large_changes(&cluster).await;
    stream_data::start_large_changes(&cluster).await;
    for node in 0..cluster.size() {
        stream_data::check_large_changes(&cluster, node).await;
    }
}

/// The released client does not know key groups, and therefore sends many requests to nodes that do not own their keys.
#[tokio::test]
async fn key_groups_wait_for_the_last_node_and_serve_released_clients() {
    let mut cluster = Cluster::start_from(previous_program(), &SETTINGS).await;
    upgrade(&mut cluster, 0).await;
    let config = cluster.client_config();
    let create = async |cluster: &Cluster, name: &str, groups| {
        let client = cluster.pinned(0).await;
        let mut settings = NamespaceSettings::default();
        settings.groups = groups;
        client.create_namespace(name.parse().unwrap(), Some(1), settings).await?;
        Ok::<_, ClientError>(client.view().has_groups(&name.parse().unwrap()))
    };
    assert!(!create(&cluster, "early", None).await.unwrap());
    let error = create(&cluster, "shop", Some(true)).await.unwrap_err();
    assert!(error.to_string().contains("on all members"), "{error}");

    upgrade(&mut cluster, 1).await;
    upgrade(&mut cluster, 2).await;
    assert!(create(&cluster, "shop", None).await.unwrap());
    let released = async |line: &str| run(previous_program(), &config, &line.split(' ').collect::<Vec<_>>()).await;
    let keys: Vec<String> = (0..6).map(|number| format!("order:{{ann}}:{number}")).collect();
    for key in &keys {
        released(&format!("set {key} paid --namespace shop")).await;
        assert_eq!(released(&format!("get {key} --namespace shop")).await, "paid");
    }
    assert_eq!(released("scan --namespace shop").await.lines().collect::<Vec<_>>(), keys);
    assert!(released("namespace list").await.contains("shop"));
}

#[tokio::test]
async fn users_wait_for_the_last_node() {
    let mut cluster = Cluster::start_from(previous_program(), &SETTINGS).await;
    upgrade(&mut cluster, 0).await;
    let add = async |cluster: &Cluster, node| {
        let change = UserChange::Add { name: "app".to_owned(), user: User::new(None, vec!["*:get".to_owned()]) };
        cluster.pinned(node).await.change_catalog(CatalogChange::User(change)).await
    };
    let error = add(&cluster, 0).await.unwrap_err();
    assert!(error.to_string().contains("on all members; upgrade n"), "{error}");
    add(&cluster, 1).await.unwrap_err();

    upgrade(&mut cluster, 1).await;
    upgrade(&mut cluster, 2).await;
    assert!(add(&cluster, 0).await.unwrap().lagging.is_empty());
    // The released program reads the catalog for this command.
    run(previous_program(), &cluster.client_config(), &["certs", "revocations"]).await;
}

/// A node of each release copies the partitions that it gains, first when a namespace gets fewer copies and then more.
#[tokio::test]
async fn owners_change_in_a_mixed_cluster() {
    let mut cluster = Cluster::start_from(previous_program(), &SETTINGS).await;
    upgrade(&mut cluster, 0).await;
    let config = cluster.client_config();
    let cli = async |line: &str| run(program_path(), &config, &line.split(' ').collect::<Vec<_>>()).await;
    let keys: Vec<String> = (0..100).map(|number| format!("key{number}")).collect();
    let client = cluster.client().await;
    for key in &keys {
        client.set(key.clone(), key.clone()).await.unwrap();
    }

    cli("cluster copies default 1 --force --yes --wait").await;
    cli("cluster weight n1 300 --force --yes --wait").await;
    cli("cluster copies default 3 --force --yes --wait").await;

    cluster.stop(0).await;
    let client = cluster.pinned(1).await;
    for key in &keys {
        let found = client.get(key.clone()).await.unwrap();
        assert_eq!(found.siblings.iter().map(|sibling| &sibling.value).collect::<Vec<_>>(), [key]);
    }
}

#[tokio::test]
async fn duplicate_of_a_released_node_exits() {
    let cluster = Cluster::start_from(previous_program(), &SETTINGS).await;
    cluster.wait_until_connected().await;
    let certs = cluster.dir().join("certs");
    let settings = [
        "cluster.name=dev".to_owned(),
        format!("cluster.seeds={}", cluster.field(0, "quic")),
        "node.name=n2".to_owned(),
        format!("node.data_dir={}", cluster.dir().join("duplicate").display()),
        "listen.quic=127.0.0.1:0".to_owned(),
        "listen.gossip=127.0.0.1:0".to_owned(),
        "listen.admin=127.0.0.1:0".to_owned(),
        format!("tls.ca={}", certs.join("ca.crt").display()),
        format!("tls.cert={}", certs.join("n2.crt").display()),
        format!("tls.key={}", certs.join("n2.key").display()),
    ];
    let mut duplicate = command(program_path(), &["node"]);
    for setting in &settings {
        duplicate.args(["--set", setting]);
    }

    let logged = stderr(&output(duplicate).await);
    assert!(logged.contains("another process is running as node n2"), "{logged}");
    assert!(!logged.contains("member n1 alive"), "the duplicate has started to gossip: {logged}");
    cluster.wait_until_connected().await;
}
