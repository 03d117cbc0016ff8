//! Streams together with quotas, eviction, grants and failures. The swarm checks their commands against a model.

use std::time::Duration;

use dynamomini::cluster::NamespaceSettings;
use dynamomini::types::Namespace;
use dynamomini_collections::Audit;
use dynamomini_resp::{Settings, Users};
use tokio::time::{sleep, timeout};

use crate::cluster::Cluster;
use crate::fixtures::atomic::{run, start};
use crate::fixtures::snapshots::{audit, read_snapshot, start_snapshot};
use crate::linearizability::stream_model::Id;
use crate::listeners::settings;
use crate::resp_client::{Connection, Reply};
use crate::world::simulate;

/// The time that nodes need to apply a quota, to evict, or to free pages.
const SETTLE_TIME: Duration = Duration::from_secs(5);
/// The time in which a blocking command reaches the sequencer.
const ARRIVAL: Duration = Duration::from_millis(200);

/// Creates a stream with the group `g`, and with entries of 200 bytes whose IDs start at `1-0`.
async fn create(client: &mut Connection, key: &str, entries: usize) {
    let mut commands = vec!["MULTI".to_owned(), format!("XGROUP CREATE {key} g 0 MKSTREAM")];
    commands.extend((1..=entries).map(|number| format!("XADD {key} {number}-0 n {number:0200}")));
    commands.push("EXEC".to_owned());
    let reply = run(client, &commands.join("; ")).await;
    assert!(reply.ends_with(&format!("\"{entries}-0\"]")), "{reply}");
}

async fn set_quota(cluster: &Cluster, max_bytes: u64, eviction: &str) {
    let mut settings = NamespaceSettings::default();
    settings.max_bytes = Some(max_bytes);
    settings.eviction = Some(eviction.parse().unwrap());
    cluster.client(1).await.alter_namespace(Namespace::default(), settings).await.unwrap();
    sleep(SETTLE_TIME).await;
}

/// Sends a blocking command on a new connection.
async fn block(cluster: &Cluster, node: usize, command: &str) -> Connection {
    let mut connection = cluster.listeners.connection(node);
    connection.send(&[command]).await.unwrap();
    sleep(ARRIVAL).await;
    connection
}

async fn receive(connection: &mut Connection) -> String {
    timeout(SETTLE_TIME, connection.receive()).await.expect("the command is still blocked").unwrap().to_string()
}

/// Adds an entry with an automatic ID, and returns that ID.
async fn add(client: &mut Connection, key: &str) -> Id {
    let reply = run(client, &format!("XADD {key} * n 1")).await;
    Id::parse(reply.trim_matches('"')).expect(&reply)
}

// Consuming creates consumers and pending entries. If the quota rejected that, the stream could never be drained.
#[test]
fn full_namespace_is_consumed_and_trimmed() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let client = &mut cluster.listeners.connection(1);
        create(client, "s", 300).await;
        set_quota(&cluster, 20_000, "noeviction").await;
        for command in ["XADD s * n 1", "XADD new * n 1", "XGROUP CREATE new g 0 MKSTREAM"] {
            let reply = run(client, command).await;
            assert!(reply.starts_with("-OOM") && reply.contains("quota"), "{command}: {reply}");
        }

        for (command, expected) in [
            ("XREADGROUP GROUP g alice COUNT 100 STREAMS s >", r#"["100-0" "#),
            ("XREADGROUP GROUP g bob COUNT 1 BLOCK 100 STREAMS s >", r#"["101-0" "#),
            ("MULTI; XREADGROUP GROUP g bob COUNT 1 STREAMS s >; XACK s g 101-0; EXEC", "]]] 1]"),
            ("EVAL return\tredis.call('xreadgroup','group','g','bob','count',1,'streams','s','>') 1 s", r#"["103-0" "#),
            ("XREADGROUP GROUP g alice COUNT 1 STREAMS s 0", r#"["1-0" "#),
            ("XCLAIM s g carol 0 1-0 JUSTID", r#"["1-0"]"#),
            ("XAUTOCLAIM s g dave 0 2-0 COUNT 1 JUSTID", r#"["3-0" ["2-0"] []]"#),
            ("XACK s g 1-0 2-0 3-0", "3"),
            ("XGROUP DELCONSUMER s g alice", "97"),
            ("XDEL s 1-0 150-0", "2"),
            ("XTRIM s MINID 11-0", "9"),
            ("XTRIM s MAXLEN 10", "279"),
        ] {
            let reply = run(client, command).await;
            assert!(!reply.starts_with('-') && reply.contains(expected), "{command}: {reply:.200}");
        }
        sleep(SETTLE_TIME).await;
        add(client, "s").await;
    });
}

#[test]
fn eviction_removes_whole_streams() {
    simulate(2, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let client = &mut cluster.listeners.connection(1);
        set_quota(&cluster, 100_000, "allkeys-lru").await;
        for key in 0..10 {
            create(client, &format!("s{key}"), 100).await;
            run(client, &format!("XREADGROUP GROUP g alice COUNT 7 STREAMS s{key} >")).await;
            sleep(SETTLE_TIME).await;
        }

        let mut kept = Vec::new();
        for key in 0..10 {
            let reply = run(client, &format!("MULTI; XLEN s{key}; XPENDING s{key} g; EXEC")).await;
            if !reply.starts_with("[0 -NOGROUP") {
                assert_eq!(reply, r#"[100 [7 "1-0" "7-0" [["alice" "7"]]]]"#);
                kept.push(key);
            }
        }
        assert!(kept.len() <= 5 && kept.contains(&9), "these streams of 20 kB remain: {kept:?}");

        let admin = cluster.client(2).await;
        let snapshot = start_snapshot(&admin, &Namespace::default()).await.unwrap();
        assert_eq!(audit(&read_snapshot(&admin, &Namespace::default(), snapshot).await.unwrap()), Audit::default());
    });
}

#[test]
fn commands_need_grants_for_their_keys() {
    simulate(3, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let owner = &mut cluster.listeners.connection(2);
        for key in ["own", "readable", "writable", "secret"] {
            create(owner, key, 2).await;
            run(owner, &format!("XREADGROUP GROUP g alice COUNT 1 STREAMS {key} >")).await;
        }
        let state = "MULTI; XINFO STREAM readable FULL; XINFO STREAM secret FULL; EXEC";
        let before = run(owner, state).await;
        let users: Users = "default nopass *:*:own *:get:readable *:put:writable".parse().unwrap();
        cluster.configure_listener(1, Settings { users: Some(users), ..settings() });
        let client = &mut cluster.listeners.connection(1);

        // Each command is followed by the keys on which it is forbidden. Whatever reveals an entry needs `get`.
        for (command, forbidden) in [
            ("XRANGE K - +", "secret writable"),
            ("XREVRANGE K + -", "secret writable"),
            ("XLEN K", "secret writable"),
            ("XREAD BLOCK 10 STREAMS own K 0 0", "secret writable"),
            ("XPENDING K g", "secret writable"),
            ("XINFO STREAM K", "secret writable"),
            ("XREADGROUP GROUP g bob STREAMS own K > >", "secret writable readable"),
            ("XCLAIM K g bob 0 1-0", "secret writable readable"),
            ("XAUTOCLAIM K g bob 0 0", "secret writable readable"),
            ("XACK K g 1-0", "secret readable"),
            ("XADD K * n 1", "secret readable"),
            ("XDEL K 1-0", "secret readable"),
            ("XTRIM K MAXLEN 0", "secret readable"),
            ("XSETID K 99999999999999-0", "secret readable"),
            ("XGROUP CREATE K other 0", "secret readable"),
            ("XGROUP DESTROY K g", "secret readable"),
        ] {
            for key in forbidden.split(' ') {
                let reply = run(client, &command.replace(" K", &format!(" {key}"))).await;
                assert!(reply.starts_with("-NOPERM"), "{command} on {key}: {reply:.200}");
            }
            let key = if forbidden.contains("readable") { " own" } else { " readable" };
            let reply = run(client, &command.replace(" K", key)).await;
            assert!(!reply.starts_with('-'), "{command} on{key}: {reply}");
        }
        assert_eq!(run(owner, state).await, before);
    });
}

#[test]
fn blocked_reader_ends_with_its_grant() {
    simulate(4, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let users: Users = "default nopass *:*".parse().unwrap();
        cluster.configure_listener(1, Settings { users: Some(users.clone()), ..settings() });
        let producer = &mut cluster.listeners.connection(2);
        assert_eq!(run(producer, "XGROUP CREATE s g $ MKSTREAM").await, "OK");
        let reader = block(&cluster, 1, "XREAD BLOCK 0 STREAMS s $").await;
        let consumer = block(&cluster, 1, "XREADGROUP GROUP g alice BLOCK 0 STREAMS s >").await;
        users.replace(&"default nopass *:*:other".parse().unwrap());
        sleep(Duration::from_secs(1)).await;

        add(producer, "s").await;
        for mut connection in [reader, consumer] {
            let reply = receive(&mut connection).await;
            assert!(reply.starts_with("-NOPERM"), "{reply}");
        }
        assert_eq!(run(producer, "XPENDING s g").await, "[0 nil nil nil]");
    });
}

// One of the victims is the sequencer, and the clocks of its successors are an hour behind. The entry is added before
// the blocked readers reach the successor, so `$` must still stand for the ID that it had at first.
#[test]
fn streams_continue_at_an_owner_with_a_slow_clock() {
    for victim in 1..=3 {
        simulate(5, 0.0, move |simulation| async move {
            let mut cluster = start(simulation, 3).await;
            let survivor = victim % 3 + 1;
            let client = &mut cluster.listeners.connection(survivor);
            assert_eq!(run(client, "XGROUP CREATE s g $ MKSTREAM").await, "OK");
            let first = add(client, "s").await;
            let emptied = add(client, "emptied").await;
            assert_eq!(run(client, "XREADGROUP GROUP g alice STREAMS s >; XTRIM emptied MAXLEN 0").await, "1");
            let reader = block(&cluster, survivor, "XREAD BLOCK 0 STREAMS s $").await;
            let consumer = block(&cluster, survivor, "XREADGROUP GROUP g bob BLOCK 0 STREAMS s >").await;

            cluster.crash(victim);
            cluster.skew_all(-3_600_000).await;
            let second = add(&mut cluster.listeners.connection(survivor % 3 + 1), "s").await;
            assert!(second > first, "{second} follows {first}");
            assert!(add(client, "emptied").await > emptied);
            for mut connection in [reader, consumer] {
                assert_eq!(receive(&mut connection).await, format!(r#"[["s" [["{second}" ["n" "1"]]]]]"#));
            }

            // The first delivery now lies in the future. Its idle time is zero, and has not wrapped around.
            assert_eq!(run(client, "XPENDING s g - + 1").await, format!(r#"[["{first}" "alice" 0 1]]"#));
            assert_eq!(run(client, &format!("XCLAIM s g bob 60000 {first} JUSTID")).await, "[]");
            let claimed = client.call(&format!("XCLAIM s g bob 0 {first} JUSTID")).await;
            assert_eq!(claimed, Reply::Array(vec![Reply::bulk(first.to_string())]));
        });
    }
}
