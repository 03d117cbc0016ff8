//! The master for Sentinel clients, its events, and the clients of a node that is cut off.

use std::time::Duration;

use dynamomini_resp::Settings;
use dynamomini_storage::Durability;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::{Cluster, Setup};
use crate::listeners::settings;
use crate::network::Conditions;
use crate::resp_client::Reply;
use crate::world::{Simulation, simulate};

/// The time that nodes need to notice a failure or a recovery.
const SETTLE_TIME: Duration = Duration::from_secs(20);

async fn start(simulation: Simulation, sentinel_name: Option<&'static str>) -> Cluster {
    let durability = Some(Durability::EveryBatch);
    let setup = Setup { nodes: 3, strict: true, durability, survives_crash: true, sentinel_name, ..Setup::default() };
    let cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
    sleep(Duration::from_secs(5)).await;
    cluster
}

async fn master(cluster: &Cluster, number: usize) -> Reply {
    cluster.listeners.connection(number).call("SENTINEL get-master-addr-by-name main").await
}

fn listener(number: usize) -> Reply {
    Reply::Array(vec![Reply::bulk(format!("10.0.0.{number}")), Reply::bulk("6379")])
}

#[derive(Debug, Clone, Copy)]
enum Fault {
    Crash,
    Pause,
    Cut,
}

#[test]
fn master_stays_when_its_predecessor_returns() {
    for (seed, fault) in (1..=6).zip([Fault::Crash, Fault::Pause, Fault::Cut].into_iter().cycle()) {
        simulate(seed, 0.0, move |simulation| async move {
            let mut cluster = start(simulation, Some("main")).await;
            let mut events = cluster.listeners.connection(3);
            events.call("PSUBSCRIBE *").await;
            match fault {
                Fault::Crash => cluster.crash(1),
                Fault::Pause => cluster.pause(1),
                Fault::Cut => cluster.isolate(1, true),
            }
            for expected in [
                r#""+sdown" "master main 10.0.0.1 6379""#,
                r#""+odown" "master main 10.0.0.1 6379 #quorum 1/1""#,
                r#""+switch-master" "main 10.0.0.1 6379 10.0.0.2 6379""#,
            ] {
                let event = timeout(SETTLE_TIME, events.receive()).await.unwrap().unwrap();
                assert!(event.to_string().contains(expected), "{fault:?}: {event}");
                assert_eq!(master(&cluster, 3).await, listener(2), "{fault:?}");
            }

            sleep(SETTLE_TIME).await;
            match fault {
                Fault::Crash => cluster.restart_node(1).await,
                Fault::Pause => cluster.resume(1),
                Fault::Cut => cluster.isolate(1, false),
            }
            // The node that returns must not name itself, even for a moment.
            let end = Instant::now() + SETTLE_TIME;
            while Instant::now() < end {
                let named = master(&cluster, 1).await;
                assert!(named == Reply::Nil || named == listener(2), "{fault:?}: {named}");
                sleep(Duration::from_millis(100)).await;
            }
            for number in 1..=3 {
                assert_eq!(master(&cluster, number).await, listener(2), "{fault:?}");
            }
            assert!(timeout(SETTLE_TIME, events.receive()).await.is_err(), "{fault:?}");
        });
    }
}

#[test]
fn master_outlasts_a_cut_from_one_node() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, Some("main")).await;
        let mut events = cluster.listeners.connection(3);
        events.call("SUBSCRIBE +switch-master").await;
        for is_cut in [true, false] {
            cluster.partition(&[1], &[2], is_cut);
            assert!(timeout(SETTLE_TIME, events.receive()).await.is_err());
        }
        assert_eq!(master(&cluster, 2).await, listener(1));
    });
}

#[test]
fn crashed_master_is_flagged_at_once() {
    simulate(1, 0.0, |simulation| async move {
        let mut cluster = start(simulation, Some("main")).await;
        let mut client = cluster.listeners.connection(2);
        assert!(!client.call("SENTINEL master main").await.to_string().contains("s_down"));
        cluster.crash(1);
        let reply = client.call("SENTINEL master main").await.to_string();
        assert!(reply.contains("master,s_down") || reply.contains("10.0.0.2"), "{reply}");
    });
}

#[test]
fn isolated_node_releases_its_clients() {
    for sentinel_name in [Some("main"), None] {
        simulate(1, 0.0, move |simulation| async move {
            let cluster = start(simulation, sentinel_name).await;
            let mut elsewhere = cluster.listeners.connection(2);
            cluster.isolate(1, true);
            // The second client connects while the node is already cut off.
            for _ in 0..2 {
                let mut client = cluster.listeners.connection(1);
                assert!(!client.call("PING").await.is_error());
                sleep(SETTLE_TIME).await;
                assert_eq!(client.is_closed(), sentinel_name.is_some());
            }
            assert_eq!(elsewhere.call("SET k v").await, Reply::ok());
        });
    }
}

/// After a timeout, redis-py repeats its command on the same node, so only an error lets it ask for the master.
#[test]
fn isolated_node_does_not_wait_for_fallback_nodes() {
    for nodes in [3, 5] {
        simulate(1, 0.0, move |simulation| async move {
            let setup = Setup { nodes, strict: false, ..Setup::default() };
            let cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
            sleep(Duration::from_secs(5)).await;
            cluster.isolate(1, true);
            sleep(2 * SETTLE_TIME).await;
            let mut client = cluster.listeners.connection(1);
            for key in 0..8 {
                let reply = timeout(Duration::from_secs(1), client.call(&format!("SET {key} v"))).await.unwrap();
                assert!(reply.is_error(), "{reply}");
            }
        });
    }
}

#[test]
fn events_need_no_grant_and_cannot_be_published() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, None).await;
        assert_eq!(cluster.listeners.connection(1).call("PUBLISH +sdown x").await, Reply::Integer(0));
        let users = Some("root nopass *:*+script\napp nopass default:*:app:".parse().unwrap());
        cluster.configure_listener(1, Settings { users, sentinel_name: Some("main".to_owned()), ..settings() });
        let call = async |user: &str, command: &str| {
            cluster.listeners.connection(1).pipeline(&[format!("AUTH {user} x"), command.to_owned()]).await.remove(1)
        };

        for command in [
            "SUBSCRIBE +switch-master +replica-reconf-done",
            "PSUBSCRIBE switch-master [-+]sdown [-+]odown +slave +sentinel +slave-reconf-done",
        ] {
            assert!(!call("app", command).await.is_error(), "{command}");
            assert!(call("nobody", command).await.is_error_with("NOAUTH"), "{command}");
        }
        for command in ["SUBSCRIBE +49301234", "PSUBSCRIBE *", "PSUBSCRIBE +sdown*", "PSUBSCRIBE [-+]slave"] {
            assert!(call("app", command).await.is_error_with("NOPERM"), "{command}");
        }
        for command in ["PUBLISH +switch-master x", "EVAL redis.call('publish','+sdown','x') 0"] {
            let reply = call("root", command).await;
            assert!(reply.to_string().contains("reserved for Sentinel events"), "{command}: {reply}");
        }
    });
}
