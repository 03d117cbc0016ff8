//! Limits, grants and metrics apply to Redis commands in both kinds of namespace.

use std::time::Duration;

use dynamomini_common::meter::Value;
use dynamomini_node::AdmissionLimits;
use dynamomini_resp::{Settings, Users};
use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::fixtures::atomic::run;
use crate::fixtures::both_kinds::{Kind, connect, settings, start};
use crate::resp_client::Reply;
use crate::world::simulate;

const KINDS: [Kind; 2] = [Kind::Ordinary, Kind::Atomic];
const SECOND: Duration = Duration::from_secs(1);

fn default_user(grants: &str) -> Users {
    format!("default nopass {grants}").parse().unwrap()
}

/// Returns the number of requests of this kind that node 1 has completed with this outcome.
pub(crate) async fn requests(cluster: &Cluster, kind: &str, outcome: &str) -> f64 {
    let families = cluster.node(1).observer().metrics().await;
    let family = families.iter().find(|family| family.name == "dynamomini_requests_total").unwrap();
    let labels = [("kind", kind.to_owned()), ("outcome", outcome.to_owned())];
    match family.samples.iter().find(|sample| sample.labels == labels).map(|sample| &sample.value) {
        Some(Value::Counter(count)) => *count,
        _ => 0.0,
    }
}

#[test]
fn commands_are_admitted_and_counted() {
    simulate(1, 0.0, |simulation| async move {
        let mut cluster = start(simulation, Some(AdmissionLimits { bytes: 1_000, ..AdmissionLimits::CLIENTS })).await;
        let too_large = format!("APPEND large {}", "x".repeat(2_000));
        for kind in KINDS {
            let client = &mut connect(&cluster, kind).await;
            for (commands, request, outcome) in [
                ("INCR n", "put", "ok"),
                ("GET n", "get", "ok"),
                ("WATCH n", "get", "ok"),
                ("MULTI; INCR n; EXEC", "put", "ok"),
                ("EVAL redis.call('incr','n') 1 n", "put", "ok"),
                (&too_large, "put", "overloaded"),
            ] {
                let before = requests(&cluster, request, outcome).await;
                let reply = run(client, commands).await;
                assert!(requests(&cluster, request, outcome).await > before, "{kind:?}, {commands:.40}: {reply}");
            }
        }

        // The attempt of a blocking command is complete, and so cannot look slow, while the command still waits.
        let worker = &mut connect(&cluster, Kind::Atomic).await;
        let before = requests(&cluster, "put", "ok").await;
        worker.send(&["BLPOP jobs 2"]).await.unwrap();
        sleep(SECOND).await;
        assert_eq!(requests(&cluster, "put", "ok").await, before + 1.0);
        assert_eq!(worker.receive().await.unwrap(), Reply::Nil);

        cluster.crash(2);
        cluster.crash(3);
        sleep(30 * SECOND).await;
        for kind in KINDS {
            for (command, request) in [("GET n", "get"), ("INCR n", "put")] {
                let before = requests(&cluster, request, "quorum_not_met").await;
                let reply = connect(&cluster, kind).await.call(command).await;
                assert!(requests(&cluster, request, "quorum_not_met").await > before, "{kind:?}, {command}: {reply}");
            }
        }
    });
}

// One response holds 16 MiB of values, and one command may process 64 MiB.
#[test]
fn reads_of_many_keys_exceed_one_response() {
    simulate(2, 0.0, |simulation| async move {
        let cluster = start(simulation, None).await;
        for kind in KINDS {
            let client = &mut connect(&cluster, kind).await;
            assert_eq!(run(client, "SETRANGE a 199999 x; SET b 1").await, "OK");
            assert_eq!(run(client, &format!("EXISTS absent{} b", " a".repeat(400))).await, "401", "{kind:?}");
            assert_eq!(run(client, &format!("TOUCH{}", " a".repeat(400))).await, "400", "{kind:?}");

            let reply = client.call(&format!("MGET{} b", " a".repeat(100))).await;
            assert!(matches!(&reply, Reply::Array(values) if values[100] == Reply::bulk("1")), "{kind:?}");
            assert!(client.call(&format!("MGET{} b", " a".repeat(400))).await.is_error_with("ERR the values exceed"));
            assert!(run(client, &format!("EXISTS b {}", "k".repeat(100_000))).await.contains("the key has"));
        }
    });
}

#[test]
fn blocked_command_ends_with_its_grant() {
    simulate(3, 0.0, |simulation| async move {
        let cluster = start(simulation, None).await;
        let users = default_user("*:*");
        cluster.configure_listener(1, Settings { users: Some(users.clone()), ..settings() });
        let mut workers = Vec::new();
        for command in ["BLPOP lost 0", "BLMOVE kept lost LEFT LEFT 0", "BLMPOP 0 1 readable LEFT", "BLPOP kept 0"] {
            let mut worker = connect(&cluster, Kind::Atomic).await;
            worker.send(&[command]).await.unwrap();
            workers.push(worker);
        }
        sleep(SECOND).await;
        users.replace(&default_user("*:*:kept *:get:readable"));
        sleep(SECOND).await;

        let producer = &mut cluster.listeners.connection(2);
        assert_eq!(run(producer, "SELECT 1; RPUSH lost x; RPUSH readable x; RPUSH kept x").await, "1");
        for worker in &mut workers[..3] {
            assert!(worker.receive().await.unwrap().is_error_with("NOPERM"));
            assert_eq!(run(worker, "PING").await, "PONG");
        }
        assert_eq!(workers[3].receive().await.unwrap().to_string(), r#"["kept" "x"]"#);
        assert_eq!(run(producer, "EXISTS lost readable").await, "2");
    });
}

// A read whose reply does not fit is repeated once the client has read the earlier replies.
#[test]
fn postponed_read_ends_with_its_grant() {
    simulate(4, 0.0, |simulation| async move {
        let cluster = start(simulation, None).await;
        let users = default_user("*:*");
        cluster.configure_listener(1, Settings { users: Some(users.clone()), ..settings() });
        let writer = &mut cluster.listeners.connection(2);
        assert_eq!(run(writer, "SETRANGE k 299999 x").await, "300000");

        let reader = &mut connect(&cluster, Kind::Ordinary).await;
        reader.send(&["GET k"; 100]).await.unwrap();
        sleep(SECOND).await;
        users.replace(&default_user("*:*:other"));
        assert_eq!(run(writer, "SET k secret").await, "OK");

        let mut postponed = 0;
        for _ in 0..100 {
            let reply = reader.receive().await.unwrap();
            assert_ne!(reply, Reply::bulk("secret"));
            postponed += usize::from(reply.is_error_with("UNAVAILABLE the client's grants changed"));
        }
        assert!(postponed > 0);
    });
}

#[test]
fn atomic_transaction_copies_only_within_its_database() {
    simulate(5, 0.0, |simulation| async move {
        let cluster = start(simulation, None).await;
        let client = &mut connect(&cluster, Kind::Atomic).await;
        assert_eq!(
            run(client, "SET a 1; MULTI; COPY a b DB 1; COPY a b DB 1; COPY a b DB 1 REPLACE; EXEC").await,
            "[1 0 1]"
        );
        for command in ["COPY a b DB 0", "FLUSHALL"] {
            let reply = run(client, &format!("MULTI; {command}; EXEC")).await;
            assert!(reply.contains("different namespaces"), "{reply}");
        }
    });
}
