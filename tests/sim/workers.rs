//! The replies that the workers of job queues get while an atomic namespace is unavailable, or when they are killed.

use std::time::Duration;

use dynamomini_resp::{Mode, Settings};
use futures_util::future::join_all;
use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::fixtures::atomic::start;
use crate::listeners::settings;
use crate::resp_client::Reply;
use crate::world::simulate;

/// The requests of idle Celery and RQ workers.
const REQUESTS: [&[&str]; 5] = [
    &["BRPOP jobs 1"],
    &["MULTI", "HSET worker beat 1", "EXPIRE worker 60", "EXEC"],
    &["SET mutex token NX PX 100", "ZCARD unacked"],
    &["EVAL return(redis.call('DEL',KEYS[1])) 1 mutex"],
    &["PUBLISH events beat"],
];

/// Repeats a request at node 1 for half a minute. Returns the error replies, and the number of lost connections.
async fn repeat(cluster: &Cluster, request: &[&str]) -> (Vec<Reply>, usize) {
    let end = tokio::time::Instant::now() + Duration::from_secs(30);
    let mut errors = Vec::new();
    let mut losses = 0;
    let mut connection = cluster.listeners.connection(1);
    while tokio::time::Instant::now() < end {
        let is_sent = connection.send(request).await.is_ok();
        for _ in request {
            let Some(reply) = connection.receive().await.ok().filter(|_| is_sent) else {
                losses += 1;
                connection = cluster.listeners.connection(1);
                break;
            };
            errors.extend(Some(reply).filter(Reply::is_error));
        }
        sleep(Duration::from_millis(300)).await;
    }
    (errors, losses)
}

fn run_with_cut(seconds: u64, disconnects_in_outage: bool) -> Vec<(Vec<Reply>, usize)> {
    simulate(seconds, 0.0, move |simulation| async move {
        let cluster = start(simulation, 3).await;
        cluster.configure_listener(1, Settings { mode: Mode::Standalone, disconnects_in_outage, ..settings() });
        let cut = async {
            sleep(Duration::from_secs(2)).await;
            cluster.isolate(1, true);
            sleep(Duration::from_secs(seconds)).await;
            cluster.isolate(1, false);
        };
        let (outcomes, ()) = tokio::join!(join_all(REQUESTS.map(|request| repeat(&cluster, request))), cut);
        assert_eq!(cluster.listeners.connection(1).call("RPUSH jobs job").await, Reply::Integer(1));
        outcomes
    })
}

#[test]
fn outage_closes_connections_instead_of_sending_errors() {
    for seconds in [3, 5, 8, 15] {
        for (request, (errors, losses)) in REQUESTS.iter().zip(run_with_cut(seconds, true)) {
            assert_eq!(errors, [], "{request:?}, {seconds} s");
            assert!(losses > 0 || seconds < 15, "{request:?}");
        }
    }
}

#[test]
fn setting_restores_error_replies() {
    for (request, (errors, losses)) in REQUESTS.iter().zip(run_with_cut(15, false)) {
        // A late command closes its connection too, but only after an error that says so.
        let late = errors.iter().filter(|error| error.to_string().contains("on a new connection")).count();
        assert!(!errors.is_empty() && losses <= late, "{request:?}: {errors:?}, {losses}");
    }
}

#[test]
fn killed_worker_gets_no_reply() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        for command in ["BLPOP jobs 0", "BLMOVE jobs active LEFT LEFT 0", "XREAD BLOCK 0 STREAMS events $"] {
            let mut worker = cluster.listeners.connection(1);
            let id = worker.call("CLIENT ID").await;
            worker.send(&[command]).await.unwrap();
            sleep(Duration::from_secs(1)).await;
            let killed = cluster.listeners.connection(2).call(&format!("CLIENT KILL ID {id}")).await;
            assert_eq!(killed, Reply::Integer(1));
            assert!(worker.receive().await.is_err(), "{command}");
        }
    });
}
