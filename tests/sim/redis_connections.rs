//! Redis connections: long pipelines, the order of commands, and clients that do not authenticate.

use std::time::Duration;

use dynamomini::common::limits;
use dynamomini::resp::Settings;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::{Cluster, Setup, address};
use crate::listeners::settings;
use crate::network::Conditions;
use crate::resp_client::Reply;
use crate::world::{Simulation, simulate};

const MIB: usize = 1 << 20;
/// The time after which a client counts as deadlocked.
const DEADLOCK: Duration = Duration::from_secs(600);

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
/// unless `ordered_pipelines` is set or a barrier comes between them. A barrier is a command, such as `WAIT` or
/// `PUBLISH`, that waits for all earlier commands.
#[test]
fn barrier_or_setting_orders_different_keys() {
    simulate(1, 0.0, |simulation| async move {
        const LATENCY: Duration = Duration::from_millis(100);
        let cluster = start(simulation, 3).await;
        cluster.network.set_both(address(1).ip(), address(3).ip(), |link| link.latency = LATENCY);
        let mut observer = cluster.listeners.connection(1);
        let cases =
            [(false, "PING", false), (false, "WAIT 0 0", true), (false, "PUBLISH c m", true), (true, "PING", true)];

        for (round, (ordered_pipelines, between, is_ordered)) in cases.into_iter().enumerate() {
            cluster.configure_listener(1, Settings { ordered_pipelines, ..settings() });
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
