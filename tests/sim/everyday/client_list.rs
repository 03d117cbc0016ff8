//! `CLIENT LIST`: the connections of one user on all nodes.

use std::time::Duration;

use dynamomini_resp::Settings;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use crate::cluster::Cluster;
use crate::listeners::settings;
use crate::network::Conditions;
use crate::resp_client::{Connection, Reply};
use crate::world::{Simulation, simulate};

async fn start(simulation: Simulation) -> Cluster {
    let cluster = Cluster::start(simulation, Conditions::default(), 3).await;
    for node in 1..=3 {
        let users = "app nopass *:*\nother nopass *:*".parse().unwrap();
        cluster.configure_listener(node, Settings { users: Some(users), ..settings() });
    }
    sleep(Duration::from_secs(3)).await;
    cluster
}

async fn connect(cluster: &Cluster, node: usize, user: &str, name: &str) -> Connection {
    let mut client = cluster.listeners.connection(node);
    let replies = client.pipeline(&[format!("AUTH {user} x"), format!("CLIENT SETNAME {name}")]).await;
    assert_eq!(replies, [Reply::ok(), Reply::ok()]);
    client
}

/// Returns the values of some fields in each line of a list, with the lines in sorted order.
fn fields(reply: &Reply, names: &[&str]) -> Vec<String> {
    let Reply::Bulk(text) = reply else { panic!("not a list: {reply}") };
    let mut rows = Vec::new();
    for line in std::str::from_utf8(text).unwrap().lines() {
        let value = |name: &&str| line.split(' ').find_map(|field| field.strip_prefix(*name)?.strip_prefix('='));
        rows.push(names.iter().map(|name| value(name).unwrap()).collect::<Vec<_>>().join(" "));
    }
    rows.sort();
    rows
}

async fn names(client: &mut Connection, command: &str) -> Vec<String> {
    fields(&client.call(command).await, &["name"])
}

#[test]
fn lists_own_connections_on_all_nodes() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation).await;
        let mut dashboard = connect(&cluster, 1, "app", "dashboard").await;
        let mut subscriber = connect(&cluster, 2, "app", "subscriber").await;
        let mut worker = connect(&cluster, 3, "app", "worker").await;
        let mut stranger = connect(&cluster, 3, "other", "stranger").await;
        let mut anonymous = cluster.listeners.connection(1);
        assert!(anonymous.call("CLIENT LIST").await.is_error_with("NOAUTH"));

        let subscriber_id = subscriber.call("CLIENT ID").await;
        let stranger_id = stranger.call("CLIENT ID").await;
        assert!(!subscriber.call("SUBSCRIBE news").await.is_error());
        sleep(Duration::from_secs(5)).await;
        worker.pipeline(&["SELECT 2", "MULTI", "PING"]).await;
        sleep(Duration::from_secs(2)).await;

        let list = dashboard.call("CLIENT LIST").await;
        assert_eq!(
            fields(&list, &["name", "age", "idle", "flags", "db", "sub", "multi", "cmd", "user"]),
            [
                "dashboard 7 0 N 0 0 -1 client|list app",
                "subscriber 7 7 P 0 1 -1 subscribe app",
                "worker 7 2 x 2 0 1 ping app"
            ]
        );
        for field in ["id", "laddr"] {
            let mut values = fields(&list, &[field]);
            values.dedup();
            assert_eq!(values.len(), 3, "{list}");
        }

        assert_eq!(names(&mut dashboard, "CLIENT LIST TYPE normal").await, ["dashboard", "worker"]);
        assert_eq!(names(&mut dashboard, "CLIENT LIST TYPE pubsub").await, ["subscriber"]);
        assert_eq!(dashboard.call("CLIENT LIST TYPE replica").await, Reply::bulk(""));
        let by_id = format!("CLIENT LIST ID {subscriber_id} {stranger_id} -1");
        assert_eq!(names(&mut dashboard, &by_id).await, ["subscriber"]);
        assert_eq!(names(&mut stranger, &by_id).await, ["stranger"]);
        assert_eq!(names(&mut stranger, "CLIENT LIST").await, ["stranger"]);

        // A pipelined list shows the commands before it, and none after it.
        let replies = stranger.pipeline(&["CLIENT SETNAME before", "CLIENT LIST", "CLIENT SETNAME after"]).await;
        assert_eq!(fields(&replies[1], &["name"]), ["before"]);
        let replies = stranger.pipeline(&["MULTI", "CLIENT LIST", "EXEC"]).await;
        let Reply::Array(results) = &replies[2] else { panic!("{replies:?}") };
        assert_eq!(fields(&results[0], &["name"]), ["after"]);

        // A connection leaves the list when it changes its user, logs out or closes.
        assert_eq!(subscriber.call("RESET").await, Reply::Status("RESET".to_owned()));
        drop(worker);
        assert_eq!(stranger.call("AUTH app x").await, Reply::ok());
        assert_eq!(names(&mut dashboard, "CLIENT LIST").await, ["after", "dashboard"]);
    });
}

#[test]
fn failed_nodes_are_left_out_promptly() {
    simulate(1, 0.0, |simulation| async move {
        let mut cluster = start(simulation).await;
        let _workers = [connect(&cluster, 2, "app", "second").await, connect(&cluster, 3, "app", "third").await];
        let mut dashboards = Vec::new();
        for _ in 0..5 * dynamomini_node::limits::CLIENT_LISTS_MAX {
            dashboards.push(connect(&cluster, 1, "app", "dashboard").await);
        }
        let mut assert_workers = async |expected: &[&str]| {
            let started = Instant::now();
            for mut list in join_all(dashboards.iter_mut().map(|client| names(client, "CLIENT LIST"))).await {
                list.retain(|name| name != "dashboard");
                assert_eq!(list, expected);
            }
            assert!(
                started.elapsed() < dynamomini_node::limits::CLIENT_LIST_PEER_TIMEOUT * 3 / 2,
                "{:?}",
                started.elapsed()
            );
        };

        assert_workers(&["second", "third"]).await;
        cluster.pause(3);
        assert_workers(&["second"]).await;
        cluster.resume(3);
        sleep(Duration::from_secs(10)).await;
        assert_workers(&["second", "third"]).await;
        cluster.crash(2);
        assert_workers(&["third"]).await;
    });
}

#[test]
fn size_is_limited() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation).await;
        let long = "x".repeat(2 * dynamomini_resp::limits::CLIENT_LIST_NAME_MAX);
        let mut dashboard = connect(&cluster, 1, "app", "dashboard").await;
        let mut worker = connect(&cluster, 2, "app", &long).await;
        worker.pipeline(&["lib-name", "lib-ver"].map(|name| format!("CLIENT SETINFO {name} {long}"))).await;
        let id = format!(" {}", worker.call("CLIENT ID").await);
        let command = |count: usize| format!("CLIENT LIST ID{}", id.repeat(count));
        assert_eq!(names(&mut dashboard, &command(1)).await, [&long[..dynamomini_resp::limits::CLIENT_LIST_NAME_MAX]]);

        // As in Redis, a repeated ID repeats its line.
        for client in [&mut dashboard, &mut worker] {
            let reply = client.call(&command(dynamomini_resp::limits::CLIENT_LIST_IDS_MAX)).await;
            assert!(reply.is_error_with("ERR"), "the list was accepted");
            assert!(reply.to_string().contains(&dynamomini_node::limits::CLIENT_LIST_BYTES_MAX.to_string()), "{reply}");
        }
        let reply = dashboard.call(&command(dynamomini_resp::limits::CLIENT_LIST_IDS_MAX + 1)).await;
        assert!(reply.is_error_with("ERR CLIENT LIST takes at most"), "{reply}");
    });
}

#[test]
fn kills_own_connections_on_all_nodes() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = Cluster::start(simulation, Conditions::default(), 3).await;
        for node in 1..=3 {
            let users = "app nopass *:get\nother nopass *:get\nroot nopass *:*".parse().unwrap();
            cluster.configure_listener(node, Settings { users: Some(users), ..settings() });
        }
        sleep(Duration::from_secs(3)).await;
        let mut caller = connect(&cluster, 1, "app", "caller").await;
        let mut worker = connect(&cluster, 2, "app", "worker").await;
        let mut subscriber = connect(&cluster, 3, "app", "subscriber").await;
        let mut stranger = connect(&cluster, 3, "other", "stranger").await;
        assert!(!subscriber.call("SUBSCRIBE news").await.is_error());
        let worker_id = worker.call("CLIENT ID").await;
        let stranger_id = stranger.call("CLIENT ID").await;

        assert!(caller.call("CLIENT KILL USER other").await.is_error_with("NOPERM"));
        assert_eq!(caller.call(&format!("CLIENT KILL ID {stranger_id}")).await, Reply::Integer(0));
        assert_eq!(caller.call(&format!("CLIENT KILL ID {worker_id} TYPE pubsub")).await, Reply::Integer(0));
        assert_eq!(caller.call(&format!("CLIENT KILL ID {worker_id}")).await, Reply::Integer(1));
        assert!(worker.receive().await.is_err());
        assert_eq!(caller.call("CLIENT KILL USER app").await, Reply::Integer(1));
        assert!(subscriber.receive().await.is_err());
        assert_eq!(caller.call("CLIENT KILL USER app SKIPME no").await, Reply::Integer(1));
        assert!(caller.receive().await.is_err());

        assert_eq!(names(&mut stranger, "CLIENT LIST").await, ["stranger"]);
        let mut root = connect(&cluster, 2, "root", "root").await;
        assert_eq!(root.call("CLIENT KILL USER other").await, Reply::Integer(1));
        assert!(stranger.receive().await.is_err());
    });
}
