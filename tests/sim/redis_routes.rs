//! Nodes whose settings map Redis keys to different namespaces.

use dynamomini_resp::Settings;
use dynamomini_wire::examine::ReportScope;

use crate::cluster::{self, Cluster};
use crate::fixtures::library::{eventually, namespace, on_disks, wait_until_connected, with_cluster};
use crate::listeners::settings;
use crate::resp_client::Reply;

fn with_locks() -> Settings {
    Settings { prefixes: vec![("lock:".to_owned(), namespace("locks"))], ..settings() }
}

/// Starts the listener of a node as the daemon does.
fn listen(cluster: &Cluster, node: usize, settings: Settings) {
    cluster.node(node).check_redis_routes(settings.routes());
    cluster.configure_listener(node, settings);
}

async fn restart_with(cluster: &mut Cluster, node: usize, settings: Settings) {
    cluster.stop(node).await;
    cluster.restart_node(node).await;
    listen(cluster, node, settings);
}

async fn call(cluster: &Cluster, node: usize, commands: &[&str]) -> Reply {
    cluster.listeners.connection(node).pipeline(commands).await.pop().unwrap()
}

/// Returns the names of the settings that a node reports to `doctor`.
async fn conflicts(cluster: &Cluster, node: usize) -> Vec<String> {
    let report = cluster.client(9).await.report(&cluster::node(node), ReportScope::Health).await.unwrap();
    report.details.route_conflicts.into_iter().map(|conflict| conflict.name).collect()
}

#[test]
fn added_node_without_the_prefix_rejects_its_keys() {
    with_cluster(on_disks(), async |mut cluster| {
        cluster.client(1).await.create_namespace(namespace("locks"), None, Default::default()).await.unwrap();
        for node in 1..=3 {
            listen(&cluster, node, with_locks());
        }
        assert_eq!(call(&cluster, 1, &["SET lock:a one NX"]).await, Reply::ok());

        cluster.start_joining(4).await;
        listen(&cluster, 4, settings());
        eventually("n4 admits clients", async || !call(&cluster, 4, &["PING"]).await.is_error()).await;
        for commands in
            [&["SET lock:a two NX"][..], &["MGET other lock:a"], &["WATCH lock:a"], &["EVAL return 1 lock:a"]]
        {
            let reply = call(&cluster, 4, commands).await;
            assert!(reply.to_string().contains("redis.prefixes on node n4 differs"), "{commands:?}: {reply}");
        }
        assert!(call(&cluster, 4, &["MULTI", "DEL lock:a", "EXEC"]).await.is_error_with("EXECABORT"));
        eventually("n4 serves other keys", async || call(&cluster, 4, &["SET other 1"]).await == Reply::ok()).await;
        eventually("n4 is a member", async || cluster.layout_of(1).layout.members().len() == 4).await;
        assert_eq!(conflicts(&cluster, 4).await, ["redis.prefixes"]);

        restart_with(&mut cluster, 4, with_locks()).await;
        eventually("n4 finds the lock", async || call(&cluster, 4, &["GET lock:a"]).await == Reply::bulk("one")).await;
    });
}

#[test]
fn cluster_adopts_a_setting_with_the_last_restart() {
    with_cluster(on_disks(), async |mut cluster| {
        cluster.client(1).await.create_namespace(namespace("jobs"), None, Default::default()).await.unwrap();
        for node in 1..=3 {
            listen(&cluster, node, settings());
        }
        let version = cluster.layout_of(1).layout.version;
        assert_eq!(call(&cluster, 1, &["SET k v"]).await, Reply::ok());
        assert_eq!(cluster.layout_of(1).layout.version, version, "default routes are not recorded");

        let with_jobs = || Settings { databases: vec![namespace("default"), namespace("jobs")], ..settings() };
        for node in 1..=2 {
            restart_with(&mut cluster, node, with_jobs()).await;
            for commands in [&["SELECT 1", "SET k v"][..], &["SELECT 1", "DBSIZE"], &["FLUSHALL"]] {
                let reply = call(&cluster, node, commands).await;
                assert!(reply.to_string().contains("redis.databases"), "{commands:?} at n{node}: {reply}");
            }
            wait_until_connected(&cluster).await;
            assert_eq!(call(&cluster, node, &["GET k"]).await, Reply::bulk("v"));
        }
        assert!(conflicts(&cluster, 3).await.is_empty());

        restart_with(&mut cluster, 3, with_jobs()).await;
        for node in 1..=3 {
            let writes = async || call(&cluster, node, &["SELECT 1", "SET k v"]).await == Reply::ok();
            eventually("the node serves database 1", writes).await;
        }
    });
}
