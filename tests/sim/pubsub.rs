//! Pub/sub across nodes. This file tests individual scenarios. The swarm checks the delivery guarantees under
//! random faults.

use std::time::Duration;

use dynamomini::types::Namespace;
use dynamomini_node::limits;
use dynamomini_resp::{GapPolicy, Mode, Settings};
use dynamomini_storage::Durability;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::{Cluster, Setup};
use crate::listeners::settings;
use crate::network::Conditions;
use crate::resp_client::{Connection, Reply};
use crate::world::{Simulation, simulate};

/// The time that nodes need to connect to each other, or to notice a failure.
const SETTLE_TIME: Duration = Duration::from_secs(15);

async fn start(simulation: Simulation, nodes: usize) -> Cluster {
    let setup = Setup { nodes, strict: true, durability: Some(Durability::EveryBatch), ..Setup::default() };
    let cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
    sleep(Duration::from_secs(3)).await;
    cluster
}

/// Starts three nodes, of which n1 disconnects its subscribers when they may have missed a message.
async fn start_strict(simulation: Simulation) -> Cluster {
    let cluster = start(simulation, 3).await;
    cluster.configure_listener(1, Settings { disconnects_at: GapPolicy::AnyGap, ..settings() });
    cluster
}

async fn subscriber(cluster: &Cluster, node: usize, command: &str) -> Connection {
    let mut connection = cluster.listeners.connection(node);
    let confirmation = connection.call(command).await;
    assert!(!confirmation.is_error(), "{command}: {confirmation}");
    connection
}

/// Returns the next message as text. Returns "closed" if the node disconnects, and "nothing" if no message arrives in
/// time.
async fn next(connection: &mut Connection) -> String {
    match timeout(SETTLE_TIME, connection.receive()).await {
        Ok(Ok(message)) => message.to_string().replace('"', ""),
        Ok(Err(_)) => "closed".to_owned(),
        Err(_) => "nothing".to_owned(),
    }
}

async fn call(connection: &mut Connection, command: &str) -> String {
    connection.send(&[command]).await.unwrap();
    next(connection).await
}

#[test]
fn counts_cover_the_cluster() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let mut plain = subscriber(&cluster, 1, "SUBSCRIBE a").await;
        let mut sharded = subscriber(&cluster, 2, "SSUBSCRIBE a").await;
        let _others = (
            subscriber(&cluster, 2, "SUBSCRIBE a").await,
            subscriber(&cluster, 2, "PSUBSCRIBE a*").await,
            subscriber(&cluster, 3, "PSUBSCRIBE a*").await,
            subscriber(&cluster, 3, "SUBSCRIBE b").await,
        );

        let mut client = cluster.listeners.connection(3);
        for (command, expected) in [
            ("PUBLISH a one", "4"),
            ("SPUBLISH a two", "1"),
            ("PUBLISH c three", "0"),
            ("PUBSUB NUMSUB a c a", "[a 2 c 0 a 2]"),
            ("PUBSUB SHARDNUMSUB a", "[a 1]"),
            ("PUBSUB CHANNELS", "[a b]"),
            ("PUBSUB CHANNELS [b-c]", "[b]"),
            ("PUBSUB SHARDCHANNELS", "[a]"),
            ("PUBSUB NUMPAT", "1"),
        ] {
            assert_eq!(call(&mut client, command).await, expected, "{command}");
        }
        assert_eq!([next(&mut plain).await, next(&mut plain).await], ["[message a one]", "nothing"]);
        assert_eq!([next(&mut sharded).await, next(&mut sharded).await], ["[smessage a two]", "nothing"]);

        // In cluster mode, a node counts only its own subscribers, because cluster clients add up the replies of all
        // nodes.
        cluster.configure_listener(3, Settings { mode: Mode::Cluster, ..settings() });
        let _local = subscriber(&cluster, 3, "SUBSCRIBE a").await;
        assert_eq!(call(&mut cluster.listeners.connection(3), "PUBSUB NUMSUB a").await, "[a 1]");
        assert_eq!(call(&mut cluster.listeners.connection(1), "PUBSUB NUMSUB a").await, "[a 3]");
    });
}

#[test]
fn following_ends_with_the_last_subscriber() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, 2).await;
        let mut client = cluster.listeners.connection(2);
        for _ in 0..2 {
            let subscriber = subscriber(&cluster, 1, "SUBSCRIBE a").await;
            assert_eq!(call(&mut client, "PUBLISH a one").await, "1");
            drop(subscriber);
            sleep(4 * SETTLE_TIME).await;
            assert!(cluster.metric(2, "dynamomini_pubsub_log_bytes").await < 1.0);

            let started = Instant::now();
            assert_eq!(call(&mut client, "PUBLISH a two").await, "0");
            assert_eq!(started.elapsed(), Duration::ZERO, "the publisher waited for a node without subscribers");
        }
    });
}

#[test]
fn paused_node_stalls_publishers_once() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let mut paused = subscriber(&cluster, 3, "SUBSCRIBE a").await;
        let mut client = cluster.listeners.connection(1);
        cluster.pause(3);
        let started = Instant::now();
        for number in 0..20 {
            assert_eq!(call(&mut client, &format!("PUBLISH a {number}")).await, "0");
        }
        assert!(started.elapsed() < limits::PUBSUB_ACK_TIMEOUT + Duration::from_millis(50));

        // A short pause loses nothing.
        cluster.resume(3);
        for number in 0..20 {
            assert_eq!(next(&mut paused).await, format!("[message a {number}]"));
        }
        sleep(SETTLE_TIME).await;
        assert_eq!(call(&mut client, "PUBLISH a again").await, "1");
    });
}

#[test]
fn lost_last_message_disconnects() {
    simulate(1, 0.0, |simulation| async move {
        let mut cluster = start_strict(simulation).await;
        let mut first = subscriber(&cluster, 1, "SUBSCRIBE a").await;
        cluster.partition(&[1], &[3], true);
        assert_eq!(call(&mut cluster.listeners.connection(3), "PUBLISH a lost").await, "0");
        cluster.crash(3);
        assert_eq!(next(&mut first).await, "closed");

        // The remaining nodes serve new subscribers.
        let mut second = subscriber(&cluster, 1, "SUBSCRIBE a").await;
        assert_eq!(call(&mut cluster.listeners.connection(2), "PUBLISH a next").await, "1");
        assert_eq!([next(&mut second).await, next(&mut second).await], ["[message a next]", "nothing"]);
    });
}

#[test]
fn subscribers_stay_connected_if_gaps_are_only_counted() {
    simulate(1, 0.0, |simulation| async move {
        let mut cluster = start(simulation, 3).await;
        cluster.configure_listener(1, Settings { disconnects_at: GapPolicy::Never, ..settings() });
        let mut subscriber = subscriber(&cluster, 1, "SUBSCRIBE a").await;
        let meters = cluster.listeners.meters(1);

        // The link stays broken until n3 has freed these messages.
        cluster.partition(&[1], &[3], true);
        for _ in 0..3 {
            assert_eq!(call(&mut cluster.listeners.connection(3), "PUBLISH a lost").await, "0");
        }
        sleep(3 * limits::PUBSUB_RETENTION).await;
        // The node reports first that n3 is silent, and then that it keeps running.
        assert_eq!((meters.message_gaps.get(), meters.messages_missed.get()), (2, 0));
        cluster.partition(&[1], &[3], false);
        assert_eq!(next(&mut subscriber).await, "nothing");
        assert_eq!((meters.message_gaps.get(), meters.messages_missed.get()), (3, 3));

        cluster.crash(3);
        assert_eq!(next(&mut subscriber).await, "nothing");
        assert_eq!(call(&mut cluster.listeners.connection(2), "PUBLISH a next").await, "1");
        assert_eq!(next(&mut subscriber).await, "[message a next]");
        assert_eq!(meters.message_gaps.get(), 4);
    });
}

#[test]
fn clean_restart_and_join_keep_subscribers() {
    simulate(1, 0.0, |simulation| async move {
        let mut cluster = start_strict(simulation).await;
        let mut subscriber = subscriber(&cluster, 1, "SUBSCRIBE a").await;
        cluster.stop(3).await;
        assert_eq!(next(&mut subscriber).await, "nothing");
        cluster.start_node(3).await;
        cluster.start_joining(4).await;

        for node in [3, 4] {
            let mut client = cluster.listeners.connection(node);
            while client.call(&format!("PUBLISH a {node}")).await.is_error() {
                sleep(Duration::from_millis(10)).await;
            }
            assert_eq!(next(&mut subscriber).await, format!("[message a {node}]"));
        }
        assert_eq!(next(&mut subscriber).await, "nothing");
    });
}

#[test]
fn isolated_node_rejects_clients() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let mut first = subscriber(&cluster, 1, "SUBSCRIBE a").await;
        cluster.isolate(1, true);
        assert_eq!(next(&mut first).await, "closed");
        sleep(4 * SETTLE_TIME).await;

        let mut client = cluster.listeners.connection(1);
        assert!(client.call("PUBLISH a lost").await.is_error_with("TRYAGAIN"));
        assert!(client.call("SUBSCRIBE a").await.is_error_with("UNAVAILABLE"));
        assert_eq!(next(&mut client).await, "closed");
    });
}

#[test]
fn slow_subscriber_is_disconnected() {
    simulate(1, 0.0, |simulation| async move {
        const SIZE: usize = 1 << 20;
        let cluster = start(simulation, 1).await;
        let mut slow = subscriber(&cluster, 1, "SUBSCRIBE a").await;
        let mut fast = subscriber(&cluster, 1, "SUBSCRIBE a").await;
        let mut client = cluster.listeners.connection(1);
        let command = format!("PUBLISH a {}", "x".repeat(SIZE));
        let mut receivers = Vec::new();
        for _ in 0..limits::PUBSUB_SUBSCRIBER_BYTES / SIZE + 3 {
            receivers.push(client.call(&command).await);
            assert!(matches!(fast.receive().await, Ok(Reply::Array(_))));
        }
        receivers.dedup();
        assert_eq!(receivers, [Reply::Integer(2), Reply::Integer(1)]);
        assert_eq!(next(&mut slow).await, "closed");
    });
}

#[test]
fn channels_need_grants() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, 1).await;
        let users = "default nopass default:get+scan:in default:put:out".parse().unwrap();
        let prefixes = vec![("inner".to_owned(), Namespace::new("other").unwrap())];
        cluster.configure_listener(1, Settings { users: Some(users), prefixes, ..settings() });

        let mut client = cluster.listeners.connection(1);
        let denied = ["PUBLISH in m", "SPUBLISH in m", "SUBSCRIBE in out", "SSUBSCRIBE out", "SUBSCRIBE inner"];
        let denied_queries = ["PSUBSCRIBE i?x", "PSUBSCRIBE in*", "PUBSUB CHANNELS", "PUBSUB NUMSUB out"];
        for command in denied.into_iter().chain(denied_queries) {
            assert!(client.call(command).await.is_error_with("NOPERM"), "{command}");
        }
        assert_eq!(call(&mut client, "PUBLISH out m").await, "0");
        assert_eq!(call(&mut client, "PSUBSCRIBE inbox*").await, "[psubscribe inbox* 1]");
        let too_long = format!("SUBSCRIBE in{}", "x".repeat(limits::KEY_MAX));
        assert!(client.call(&too_long).await.is_error_with("ERR the channel or pattern has"));
    });
}
