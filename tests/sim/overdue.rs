//! A write does not take effect after a later write, once its sender has given up on it.

use std::time::Duration;

use dynamomini::client::{Client, SetOptions};
use dynamomini::cluster::NamespaceSettings;
use dynamomini::types::{Consistency, Namespace};
use dynamomini_commands::limits;
use tokio::time::sleep;

use crate::cluster::{Cluster, Setup};
use crate::fixtures::ordinary::{
    STAGGERED, fill, millis, repaired_value, staggered, start, three_nodes, until_definite,
};
use crate::listeners::COMMAND_TIMEOUT;
use crate::resp_client::Reply;
use crate::world::simulate;

/// Overwrites every key through node 2, resumes node 1, and checks that no key changes afterwards.
async fn assert_overwrites_are_final(cluster: &Cluster) {
    staggered(async |key| until_definite(&mut cluster.listeners.connection(2), &format!("SET k{key} 7")).await).await;
    cluster.resume(1);
    sleep(2 * COMMAND_TIMEOUT).await;
    let values = staggered(async |key| repaired_value(cluster, key).await).await;
    assert!(values.iter().all(|value| *value == Reply::bulk("7")), "{values:?}");
}

/// Node 5 forwards the commands for the keys that it does not own, some of them to the paused node 1.
#[test]
fn paused_owner_drops_forwarded_commands() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = &start(simulation, Setup { nodes: 5, strict: true, ..three_nodes() }).await;
        fill(cluster, STAGGERED, "1000").await;
        cluster.pause(1);
        let replies = staggered(async |key| cluster.listeners.connection(5).call(&format!("INCR k{key}")).await).await;
        assert!(replies.iter().all(|reply| reply.to_string() == "1001"), "another owner runs them: {replies:?}");
        // Let the attempts that node 1 has received become overdue.
        sleep(COMMAND_TIMEOUT).await;

        assert_overwrites_are_final(cluster).await;
        assert!(cluster.counter(1, "overdue_writes").await > 0, "no command reached node 1");
    });
}

/// The proposer is paused during each step of a command, and resumes after the command's deadline.
#[test]
fn paused_proposer_drops_its_commands() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = &start(simulation, three_nodes()).await;
        fill(cluster, STAGGERED, "1000").await;
        // Three connections per key make some commands wait in the queue of the key.
        let increments = staggered(async |key| {
            let mut connections: Vec<_> = (0..3).map(|_| cluster.listeners.connection(1)).collect();
            for connection in &mut connections {
                connection.send(&[format!("INCR k{key}")]).await.unwrap();
                sleep(millis(2)).await;
            }
            connections
        });
        let pause = async {
            sleep(millis(STAGGERED + 6)).await;
            cluster.pause(1);
        };
        let (_connections, ()) = tokio::join!(increments, pause);

        sleep(COMMAND_TIMEOUT).await;
        assert_overwrites_are_final(cluster).await;
    });
}

/// Each command waits for the previous one, which times out. The node itself has no outage, because it hears from node 2.
#[test]
fn pipeline_stops_after_its_commands_have_timed_out() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = &start(simulation, Setup { nodes: 5, strict: true, ..three_nodes() }).await;
        let view = cluster.node(1).local().view();
        let is_remote = |key: &String| {
            let (_, partition) = view.place(&Namespace::default(), key.as_bytes());
            let owners = view.ring(view.copies(&Namespace::default()).unwrap()).unwrap().preference_list(partition);
            owners.iter().all(|owner| !["n1", "n2"].contains(&view.name_of(*owner).to_string().as_str()))
        };
        let key = (0..).map(|number| format!("k{number}")).find(is_remote).unwrap();

        // The node reads the first pipeline in several parts. The second one fails with `EXECABORT`.
        let [mut client, mut other] = [1, 1].map(|node| cluster.listeners.connection(node));
        (3..=5).for_each(|node| cluster.pause(node));
        // At most two series of commands can start before the first timeout is known, so send more than those hold.
        let appends = vec![format!("APPEND {key} {}", "x".repeat(100)); 3 * limits::REDIS_IN_FLIGHT_MAX];
        client.send(&appends).await.unwrap();
        let (read, write) = (format!("GET {key}"), format!("APPEND {key} y"));
        other.send(&["MULTI", &read, "EXEC", "MULTI", &read, "EXEC", &write]).await.unwrap();
        sleep(2 * COMMAND_TIMEOUT + millis(500)).await;
        (3..=5).for_each(|node| cluster.resume(node));

        sleep(5 * COMMAND_TIMEOUT).await;
        assert_eq!(until_definite(&mut cluster.listeners.connection(2), &format!("GET {key}")).await, Reply::Nil);
        let is_rejection = |reply: Reply| reply.to_string().contains("earlier commands have failed");
        for mut connection in [client, other] {
            while !is_rejection(connection.receive().await.unwrap()) {}
        }
    });
}

/// A native client gives up on writes that wait in the socket of a paused node. With W = 1, they bypass consensus.
#[test]
fn paused_coordinator_drops_abandoned_writes() {
    for level in [Consistency::Quorum, Consistency::One] {
        simulate(1, 0.0, move |simulation| async move {
            let cluster = &start(simulation, three_nodes()).await;
            let client = cluster.pinned(1, 1).await;
            client.set("warm-up", "").await.unwrap();
            cluster.pause(1);
            let options = SetOptions::default().timeout(Duration::from_millis(300)).w(level);
            let results =
                staggered(async |key| client.set_with(format!("k{key}"), "late", options.clone()).await).await;
            assert!(results.iter().all(|result| result.as_ref().is_err_and(|error| error.may_have_applied())));

            assert_overwrites_are_final(cluster).await;
            assert!(cluster.counter(1, "overdue_writes").await > 0, "no write reached node 1");
        });
    }
}

/// An administrator gives up on a change that waits in the socket of a paused node, and repeats it through another node.
#[test]
fn paused_node_drops_abandoned_namespace_change() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, three_nodes()).await;
        let (stalled, admin) = (cluster.pinned(1, 1).await, cluster.pinned(2, 2).await);
        let name = Namespace::new("orders").unwrap();
        let create =
            async |client: &Client| client.create_namespace(name.clone(), None, NamespaceSettings::default()).await;
        stalled.set("warm-up", "").await.unwrap();
        cluster.pause(1);
        create(&stalled).await.unwrap_err();
        sleep(Duration::from_secs(20)).await;
        create(&admin).await.unwrap();
        admin.drop_namespace(name.clone()).await.unwrap();

        cluster.resume(1);
        sleep(Duration::from_secs(20)).await;
        assert!(admin.namespaces().await.unwrap().namespaces.iter().all(|info| info.name != name));
        assert!(cluster.counter(1, "overdue_writes").await > 0, "no change reached node 1");
    });
}
