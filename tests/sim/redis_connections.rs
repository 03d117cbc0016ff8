//! Redis connections: long pipelines, the order of commands, late input, and clients that do not authenticate.

use std::time::Duration;

use dynamomini_resp::{PipelineOrder, Settings, limits};
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::{Cluster, Setup, address};
use crate::listeners::{COMMAND_TIMEOUT, settings};
use crate::network::Conditions;
use crate::resp_client::{Connection, Reply};
use crate::world::{Simulation, simulate};

const MIB: usize = 1 << 20;
/// The time after which a client counts as deadlocked.
const DEADLOCK: Duration = Duration::from_secs(600);
/// The length of a pause or a network outage during which a client gives up.
const OUTAGE: Duration = Duration::from_secs(13);

async fn start(simulation: Simulation, nodes: usize) -> Cluster {
    let cluster = Cluster::start_with(
        simulation,
        Conditions::default(),
        Setup { nodes, quorum_of_one: true, ..Setup::default() },
    )
    .await;
    sleep(Duration::from_secs(3)).await;
    cluster
}

/// The client sends the whole pipeline before it reads any reply, and the replies exceed the connection's memory limit.
#[test]
fn long_pipeline_completes_or_fails_clearly() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, 1).await;
        let mut client = cluster.listeners.connection(1);
        let value = "x".repeat(MIB);
        assert_eq!(client.call(&format!("SET large {value}")).await, Reply::ok());
        let pipeline = |input: usize| {
            let reads = vec!["GET large".to_owned(); 3 * limits::REDIS_CONNECTION_BYTES / MIB];
            [reads, vec![format!("ECHO {value}"); input / MIB], vec!["INCR done".to_owned()]].concat()
        };

        let mut replies = timeout(DEADLOCK, client.pipeline(&pipeline(8 * MIB))).await.unwrap();
        assert_eq!(replies.pop(), Some(Reply::Integer(1)));
        assert!(replies.iter().all(|reply| *reply == Reply::bulk(&value)));

        timeout(DEADLOCK, client.send(&pipeline(limits::REDIS_BACKLOG_MAX + 8 * MIB))).await.unwrap().unwrap();
        let mut reply = client.receive().await.unwrap();
        while reply == Reply::bulk(&value) {
            reply = client.receive().await.unwrap();
        }
        assert!(reply.is_error_with("ERR the pipeline exceeds"), "{reply}");
        assert!(client.receive().await.is_err(), "the connection is still open");
        assert_eq!(cluster.listeners.connection(1).call("GET done").await, Reply::bulk("1"));
    });
}

/// The first read of a pipeline waits for a distant node. The final write, which uses another key, overtakes that read
/// only in a concurrent pipeline, and unless a barrier comes between them. A barrier is a command, such as `WAIT` or
/// `PUBLISH`, that waits for all earlier commands.
#[test]
fn barrier_or_setting_orders_different_keys() {
    simulate(1, 0.0, |simulation| async move {
        const LATENCY: Duration = Duration::from_millis(100);
        let cluster = start(simulation, 3).await;
        cluster.network.set_both(address(1).ip(), address(3).ip(), |link| link.latency = LATENCY);
        let mut observer = cluster.listeners.connection(1);
        let cases = [
            (Some(PipelineOrder::Concurrent), "PING", false),
            (Some(PipelineOrder::Concurrent), "WAIT 0 0", true),
            (Some(PipelineOrder::Concurrent), "PUBLISH c m", true),
            (Some(PipelineOrder::All), "PING", true),
            (None, "PING", true),
        ];

        for (round, (pipelines, between, is_ordered)) in cases.into_iter().enumerate() {
            cluster.configure_listener(1, Settings { pipelines, ..settings() });
            let mut client = cluster.listeners.connection(1);
            let last = format!("SET ready{round} 1");
            let started = Instant::now();
            client.send(&["CONSISTENCY READ all", "GET data", between, &last]).await.unwrap();
            while observer.call(&format!("GET ready{round}")).await != Reply::bulk("1") {
                sleep(Duration::from_millis(5)).await;
            }
            assert_eq!(started.elapsed() >= 2 * LATENCY, is_ordered, "case {round}: {:?}", started.elapsed());
        }
    });
}

#[test]
fn login_has_a_deadline_and_a_small_buffer() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, 1).await;
        cluster.configure_listener(1, Settings { users: Some("app nopass *:*".parse().unwrap()), ..settings() });
        let [mut known, mut guessing, mut large] = [1; 3].map(|node| cluster.listeners.connection(node));
        let started = Instant::now();
        assert_eq!(known.call("AUTH app x").await, Reply::ok());

        let argument = "x".repeat(limits::REDIS_UNAUTHENTICATED_ARG_MAX);
        let reply = large.call(&format!("AUTH {argument} {argument} {argument}")).await;
        assert!(reply.is_error_with("ERR Protocol error: unauthenticated command exceeds"), "{reply}");

        // Activity does not extend the deadline.
        for _ in 0..3 {
            sleep(limits::REDIS_LOGIN_TIMEOUT / 4).await;
            assert!(guessing.call("AUTH other x").await.is_error_with("WRONGPASS"));
        }
        assert!(guessing.receive().await.is_err());
        assert_eq!(started.elapsed().as_secs(), limits::REDIS_LOGIN_TIMEOUT.as_secs());
        assert!((cluster.metric(1, "dynamomini_redis_failed_logins_total").await - 3.0).abs() < 0.5);

        sleep(limits::REDIS_LOGIN_TIMEOUT).await;
        assert_eq!(known.call("PING").await, Reply::Status("PONG".to_owned()));
    });
}

/// Opens a connection, and waits until the node serves it.
async fn connect(cluster: &Cluster, node: usize) -> Connection {
    let mut client = cluster.listeners.connection(node);
    assert!(!client.call("PING").await.is_error());
    client
}

/// Reads replies until the node closes the connection, and returns the last reply.
async fn last_reply(client: &mut Connection) -> Reply {
    let mut last = Reply::Nil;
    while let Ok(reply) = timeout(OUTAGE, client.receive()).await.expect("the connection is still open") {
        last = reply;
    }
    last
}

#[test]
fn writes_sent_to_a_paused_node_do_not_run() {
    for nodes in [1, 3] {
        simulate(1, 0.0, move |simulation| async move {
            let cluster = start(simulation, nodes).await;
            let (mut reader, mut idle) = (connect(&cluster, 1).await, connect(&cluster, 1).await);
            let mut clients = Vec::new();
            for (commands, error) in [
                (&["SET k v"][..], "UNAVAILABLE"),
                (&["GET k", "INCR k"], "UNAVAILABLE"),
                (&["EVAL redis.call('set','k',1) 1 k"], "UNAVAILABLE"),
                (&["PUBLISH c m"], "UNAVAILABLE"),
                (&["EXEC"], "EXECABORT"),
            ] {
                let mut client = connect(&cluster, 1).await;
                if commands == ["EXEC"] {
                    client.pipeline(&["MULTI", "SET k v"]).await;
                }
                clients.push((client, commands, error));
            }

            cluster.pause(1);
            // This connection waits in the accept queue.
            clients.push((cluster.listeners.connection(1), &["SET k v"], "UNAVAILABLE"));
            for (client, commands, _) in &mut clients {
                client.send(commands).await.unwrap();
            }
            reader.send(&["GET k"]).await.unwrap();
            sleep(OUTAGE).await;
            cluster.resume(1);

            for (client, commands, error) in &mut clients {
                let reply = last_reply(client).await;
                assert!(reply.is_error_with(error), "{commands:?}: {reply}");
            }
            assert_eq!(reader.receive().await.unwrap(), Reply::Nil);
            sleep(2 * OUTAGE).await;
            assert_eq!(reader.call("INCR k").await, Reply::Integer(1));
            assert_eq!(idle.call("INCR k").await, Reply::Integer(2));
        });
    }
}

/// The node has read the commands, and is paused while it works through them.
#[test]
fn pause_ends_pipelines_and_long_commands() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let (mut queued, mut batched) = (connect(&cluster, 1).await, connect(&cluster, 1).await);
        let mut observer = connect(&cluster, 2).await;
        // Each batch of the `MSET` then takes a round trip.
        assert!(!batched.call("CONSISTENCY WRITE all").await.is_error());
        // The barriers keep the increments from sharing a proposal.
        queued.send(&["INCR n", "WAIT 0 0"].repeat(500)).await.unwrap();
        let pairs: Vec<String> = (1_000..3_000).map(|number| format!("k{number} v")).collect();
        batched.send(&[format!("MSET {}", pairs.join(" "))]).await.unwrap();
        while observer.call("GET k1000").await == Reply::Nil {
            sleep(Duration::from_millis(1)).await;
        }

        cluster.pause(1);
        sleep(OUTAGE).await;
        let before: i64 = observer.call("INCRBY n 0").await.to_string().parse().unwrap();
        assert_eq!(observer.call("GET k2999").await, Reply::Nil, "the MSET completed before the pause");
        cluster.resume(1);

        assert!(last_reply(&mut queued).await.is_error_with("UNAVAILABLE"));
        let reply = batched.receive().await.unwrap();
        assert!(reply.is_error_with("UNCERTAIN"), "{reply}");
        assert_eq!(observer.call("INCRBY n 0").await, Reply::Integer(before));
        assert_eq!(observer.call("GET k2999").await, Reply::Nil);
    });
}

/// The node is paused at a different stage of each `SET`, and the keys are deleted in the meantime.
#[test]
fn paused_set_does_not_undo_a_delete() {
    const KEYS: usize = 12;
    simulate(1, 0.0, |simulation| async move {
        let cluster = Cluster::start(simulation, Conditions::default(), 4).await;
        sleep(Duration::from_secs(3)).await;
        let (mut stalled, mut other) = (connect(&cluster, 1).await, connect(&cluster, 2).await);
        for key in 0..KEYS {
            stalled.send(&[format!("SET k{key} v")]).await.unwrap();
            sleep(Duration::from_millis(1)).await;
        }

        cluster.pause(1);
        sleep(OUTAGE).await;
        for key in 0..KEYS {
            let replies = other.pipeline(&[format!("SET k{key} v"), format!("DEL k{key}")]).await;
            assert_eq!(replies, [Reply::ok(), Reply::Integer(1)]);
        }
        cluster.resume(1);
        sleep(OUTAGE).await;
        for key in 0..KEYS {
            assert_eq!(other.call(&format!("GET k{key}")).await, Reply::Nil, "k{key}");
        }
    });
}

/// TCP retransmits with exponential backoff, so input can arrive at any time from just before the node hears from its
/// peers again until about the length of the outage later. Here the client sends at the time of the retransmission.
#[test]
fn writes_retransmitted_after_an_outage_do_not_run() {
    for delay in [Duration::ZERO, OUTAGE - Duration::from_secs(1)] {
        simulate(1, 0.0, move |simulation| async move {
            let cluster = start(simulation, 3).await;
            let (mut stale, mut busy) = (connect(&cluster, 1).await, connect(&cluster, 1).await);
            cluster.isolate(1, true);
            let started = Instant::now();
            while started.elapsed() < OUTAGE {
                // This client is on the node's side of the partition.
                assert!(!busy.call("PING").await.is_error());
                sleep(COMMAND_TIMEOUT / 4).await;
            }
            cluster.isolate(1, false);
            sleep(delay).await;

            // The second segment follows the acknowledgement of the first.
            assert!(!stale.call("PING").await.is_error());
            sleep(Duration::from_millis(100)).await;
            stale.send(&["SET k v"]).await.unwrap();
            assert!(last_reply(&mut stale).await.is_error_with("UNAVAILABLE"));

            assert!(!busy.call("PING").await.is_error());
            sleep(OUTAGE / 2).await;
            assert_eq!(busy.call("INCR k").await, Reply::Integer(1));
            assert_eq!(cluster.listeners.connection(1).call("INCR k").await, Reply::Integer(2));
        });
    }
}

/// The client closes the connection after it has sent a pipeline that runs for several command timeouts.
#[test]
fn slow_pipeline_survives_eof_and_short_pause() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        for peer in [2, 3] {
            cluster.network.set_both(address(1).ip(), address(peer).ip(), |link| link.latency = COMMAND_TIMEOUT / 50);
        }
        let mut client = connect(&cluster, 1).await;
        // Scripts share no proposal, so each takes a round trip.
        client.send(&[vec!["CLIENT REPLY OFF"], vec!["EVAL redis.call('incr','n') 1 n"; 100]].concat()).await.unwrap();
        drop(client);

        sleep(2 * COMMAND_TIMEOUT).await;
        let mut observer = connect(&cluster, 1).await;
        assert_ne!(observer.call("GET n").await, Reply::bulk("100"));
        cluster.pause(1);
        sleep(COMMAND_TIMEOUT / 4).await;
        cluster.resume(1);
        sleep(10 * COMMAND_TIMEOUT).await;
        assert_eq!(observer.call("INCR n").await, Reply::Integer(101));
    });
}

/// Starts three nodes with keys for several pages, and makes a scan of their prefix `k` take several command timeouts.
async fn start_with_slow_scans(simulation: Simulation) -> Cluster {
    let setup = Setup { nodes: 3, replica_timeout: Some(COMMAND_TIMEOUT / 2), ..Setup::default() };
    let cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
    let mut client = cluster.listeners.connection(1);
    let writes: Vec<String> = (0..20 * limits::SCAN_PAGE_MAX).map(|key| format!("SET k{key} v")).collect();
    assert!(!client.pipeline(&writes).await.iter().any(Reply::is_error));
    for peer in [2, 3] {
        cluster.network.set_both(address(1).ip(), address(peer).ip(), |link| link.latency = COMMAND_TIMEOUT / 20);
    }
    cluster
}

#[test]
fn scan_stops_when_its_client_is_gone() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start_with_slow_scans(simulation).await;
        let mut observer = cluster.listeners.connection(1);
        let started = Instant::now();
        assert_eq!(observer.call("KEYS k*x").await, Reply::Array(Vec::new()));
        assert!(started.elapsed() > 3 * COMMAND_TIMEOUT, "{:?}", started.elapsed());

        // The write waits for the scan, so the connection has no need for further input. It still runs.
        let mut client = cluster.listeners.connection(1);
        client.send(&["KEYS k*x", "SET after 1"]).await.unwrap();
        client.shut_down().await.unwrap();
        let reply = timeout(2 * COMMAND_TIMEOUT, client.receive()).await.unwrap().unwrap();
        assert!(reply.is_error_with("ERR the scan was stopped"), "{reply}");
        assert_eq!(client.receive().await.unwrap(), Reply::ok());

        // A short scan completes for a client that has only stopped sending.
        let mut client = cluster.listeners.connection(1);
        client.send(&["SCAN 0"]).await.unwrap();
        client.shut_down().await.unwrap();
        assert!(!client.receive().await.unwrap().is_error());

        let mut client = cluster.listeners.connection(1);
        let id = client.call("CLIENT ID").await;
        client.send(&["KEYS k*x"]).await.unwrap();
        sleep(COMMAND_TIMEOUT / 10).await;
        observer.send(&[format!("CLIENT KILL ID {id}")]).await.unwrap();
        assert!(timeout(COMMAND_TIMEOUT / 2, client.receive()).await.unwrap().unwrap().is_error());
        assert_eq!(observer.receive().await.unwrap(), Reply::Integer(1));

        // The reply to `PING` cannot be sent, which shows that the connection is lost.
        let mut client = cluster.listeners.connection(1);
        client.send(&["PING", "KEYS k*x"]).await.unwrap();
        drop(client);
        sleep(COMMAND_TIMEOUT / 2).await;
        assert!(observer.call("INFO commandstats").await.to_string().contains("cmdstat_keys:calls=4,"));

        // A flush is a write, so it completes.
        let mut client = cluster.listeners.connection(1);
        client.send(&["PING", "FLUSHDB"]).await.unwrap();
        drop(client);
        sleep(60 * COMMAND_TIMEOUT).await;
        assert_eq!(observer.call("DBSIZE").await, Reply::Integer(0));
    });
}
