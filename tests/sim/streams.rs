//! The parts of streams that need a cluster: blocking reads, grants and the kinds of namespace.

use std::time::Duration;

use dynamomini::types::Namespace;
use dynamomini_resp::Settings;
use tokio::time::sleep;

use crate::cluster::{Cluster, second_namespace};
use crate::fixtures::atomic::run;
use crate::fixtures::both_kinds::{Kind, connect, start};
use crate::listeners;
use crate::resp_client::Connection;
use crate::world::simulate;

/// Sends a command to a node, and waits until it has blocked there.
async fn block(cluster: &Cluster, node: usize, command: &str) -> Connection {
    let mut client = cluster.listeners.connection(node);
    assert_eq!(run(&mut client, "SELECT 1").await, "OK");
    let observer = &mut cluster.listeners.connection(node);
    let blocked = async |observer: &mut Connection| {
        let info = run(observer, "INFO clients").await;
        info.split("blocked_clients:").nth(1).unwrap().chars().next()
    };
    let before = blocked(observer).await;
    client.send(&[command]).await.unwrap();
    while blocked(observer).await == before {
        sleep(Duration::from_millis(10)).await;
    }
    client
}

async fn reply(client: &mut Connection) -> String {
    client.receive().await.unwrap().to_string()
}

#[test]
fn entry_wakes_all_readers_and_one_consumer() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, None).await;
        let producer = &mut connect(&cluster, Kind::Atomic).await;
        assert_eq!(run(producer, "XADD s 1 f old; XGROUP CREATE s g $").await, "OK");
        let mut served = [
            block(&cluster, 1, "XREAD BLOCK 0 STREAMS none s $ $").await,
            block(&cluster, 2, "XREADGROUP GROUP g first BLOCK 0 STREAMS s >").await,
            block(&cluster, 3, "XREAD BLOCK 0 STREAMS s 1").await,
        ];
        let mut second = block(&cluster, 3, "XREADGROUP GROUP g second BLOCK 0 STREAMS s >").await;

        run(producer, "XADD s 2 f new").await;
        for client in &mut served {
            assert_eq!(reply(client).await, r#"[["s" [["2-0" ["f" "new"]]]]]"#);
        }
        assert_eq!(run(producer, "XPENDING s g").await, r#"[1 "2-0" "2-0" [["first" "1"]]]"#);
        assert_eq!(run(producer, "XREAD BLOCK 100 STREAMS s $").await, "nil");

        // Deleting the stream ends the wait of a consumer, but not that of a reader before it.
        let mut reader = block(&cluster, 1, "XREAD BLOCK 0 STREAMS s $").await;
        let mut third = block(&cluster, 2, "XREADGROUP GROUP g third BLOCK 0 STREAMS s >").await;
        assert_eq!(run(producer, "DEL s").await, "1");
        for client in [&mut second, &mut third] {
            assert!(client.receive().await.unwrap().is_error_with("UNBLOCKED"));
        }
        run(producer, "XADD s 3 f again").await;
        assert_eq!(reply(&mut reader).await, r#"[["s" [["3-0" ["f" "again"]]]]]"#);
    });
}

#[test]
fn expiry_ends_the_wait_of_consumers() {
    simulate(5, 0.0, |simulation| async move {
        let cluster = start(simulation, None).await;
        let producer = &mut connect(&cluster, Kind::Atomic).await;
        run(producer, "XGROUP CREATE s g $ MKSTREAM; XGROUP CREATE t g $ MKSTREAM; EXPIRE s 3").await;
        let mut reader = block(&cluster, 1, "XREAD BLOCK 0 STREAMS s $").await;
        let mut consumers = [
            block(&cluster, 1, "XREADGROUP GROUP g first BLOCK 20000 STREAMS s >").await,
            block(&cluster, 2, "XREADGROUP GROUP g second BLOCK 20000 STREAMS s >").await,
            block(&cluster, 3, "XREADGROUP GROUP g third BLOCK 20000 STREAMS t >").await,
        ];
        // This stream gets its expiry time only during the wait.
        assert_eq!(run(producer, "EXPIRE t 5").await, "1");
        for client in &mut consumers {
            let reply = reply(client).await;
            assert!(reply.contains("UNBLOCKED"), "{reply}");
        }
        run(producer, "XADD s 1 f v").await;
        assert_eq!(reply(&mut reader).await, r#"[["s" [["1-0" ["f" "v"]]]]]"#);
    });
}

// A waiter that blocks again must not hide the later ones that wait for something else.
#[test]
fn entry_reaches_each_group_and_position() {
    simulate(6, 0.0, |simulation| async move {
        let cluster = start(simulation, None).await;
        let producer = &mut connect(&cluster, Kind::Atomic).await;
        run(producer, "XGROUP CREATE s ahead 9 MKSTREAM; XGROUP CREATE s g 0").await;
        let _waiting = [
            block(&cluster, 1, "XREADGROUP GROUP ahead c BLOCK 0 STREAMS s >").await,
            block(&cluster, 1, "XREAD BLOCK 0 STREAMS s 9").await,
        ];
        let mut served = [
            block(&cluster, 2, "XREADGROUP GROUP g c COUNT 1 BLOCK 20000 STREAMS s >").await,
            block(&cluster, 2, "XREADGROUP GROUP g d COUNT 1 BLOCK 20000 STREAMS s >").await,
            block(&cluster, 3, "XREAD COUNT 1 BLOCK 20000 STREAMS s 0").await,
        ];
        run(producer, "MULTI; XADD s 1 f v; XADD s 2 f v; EXEC").await;
        for (client, id) in served.iter_mut().zip([1, 2, 1]) {
            assert_eq!(reply(client).await, format!(r#"[["s" [["{id}-0" ["f" "v"]]]]]"#));
        }
    });
}

// The command is repeated at the next sequencer, where `$` must still mean the ID that was the last one at first.
#[test]
fn reader_keeps_its_position_when_an_owner_fails() {
    for victim in 1..=3 {
        simulate(2, 0.0, move |simulation| async move {
            let mut cluster = start(simulation, None).await;
            let survivor = victim % 3 + 1;
            let producer = &mut cluster.listeners.connection(survivor);
            run(producer, "SELECT 1; XADD s 1 f old").await;
            let mut reader = block(&cluster, survivor, "XREAD BLOCK 0 STREAMS s $").await;
            cluster.crash(victim);

            // A member that is down does not prevent a new stream either.
            assert_eq!(run(producer, "XADD s 2 f new; XADD other 1 f v").await, r#""1-0""#);
            assert_eq!(reply(&mut reader).await, r#"[["s" [["2-0" ["f" "new"]]]]]"#);
        });
    }
}

#[test]
fn ordinary_namespace_names_the_remedy() {
    simulate(3, 0.0, |simulation| async move {
        let cluster = start(simulation, None).await;
        let client = &mut connect(&cluster, Kind::Atomic).await;
        run(client, "XADD s 1 f v").await;
        for commands in ["COPY s s DB 0", "SELECT 0; XADD s * f v", "XLEN s", "XREAD BLOCK 0 STREAMS s $"] {
            let reply = run(client, commands).await;
            assert!(reply.contains("an atomic namespace") && reply.contains("--atomic true"), "{commands}: {reply}");
        }
    });
}

#[test]
fn consumers_need_the_put_grant() {
    simulate(4, 0.0, |simulation| async move {
        let cluster = start(simulation, None).await;
        let users = Some("default nopass *:*\nreader nopass *:get".parse().unwrap());
        let databases = vec![Namespace::default(), second_namespace()];
        cluster.configure_listener(1, Settings { users, databases, ..listeners::settings() });
        let client = &mut connect(&cluster, Kind::Atomic).await;
        assert_eq!(run(client, "XADD s 1 f v; XGROUP CREATE s g 0; AUTH reader any").await, "OK");

        assert_eq!(run(client, "XREAD BLOCK 0 STREAMS s 0").await, r#"[["s" [["1-0" ["f" "v"]]]]]"#);
        for command in ["XADD s * f v", "XREADGROUP GROUP g c STREAMS s >", "XTRIM s MAXLEN 0", "XGROUP DESTROY s g"] {
            assert!(client.call(command).await.is_error_with("NOPERM"), "{command}");
        }
    });
}
