//! Commands that need only the header of their key, in an ordinary namespace. The cost test covers their costs.

use std::time::Duration;

use bytes::Bytes;
use dynamomini_collections::MAGIC;
use dynamomini_storage::Durability;
use tokio::time::sleep;

use crate::cluster::{Cluster, Setup};
use crate::network::Conditions;
use crate::resp_client::Reply;
use crate::world::{Simulation, simulate};

const LARGE: usize = 20_000;

async fn start(simulation: Simulation, durability: Option<Durability>) -> Cluster {
    Cluster::start_with(
        simulation,
        Conditions::default(),
        Setup { nodes: 4, durability, strict: true, ..Setup::default() },
    )
    .await
}

/// A transaction reads the whole value. One of the four nodes is not an owner, and gets the header from a peer.
#[test]
fn headers_give_the_same_replies_as_values() {
    for durability in [None, Some(Durability::EveryBatch)] {
        simulate(1, 0.0, move |simulation| async move {
            let cluster = start(simulation, durability).await;
            let client = cluster.client(1).await;
            let text = "x".repeat(LARGE);
            let mut redis = cluster.listeners.connection(1);
            let commands = [
                format!("SET string {text} PXAT 4000000000000"),
                format!("HSET hash field {text}"),
                "SET small v".to_owned(),
            ];
            assert!(!redis.pipeline(&commands).await.iter().any(Reply::is_error));

            // Both of these are strings that start like a hash. The first is stored with an escape, the second verbatim.
            let encoded_hash = client.get("hash").await.unwrap().single().unwrap().clone();
            assert!(encoded_hash.starts_with(&MAGIC));
            redis.send_binary(&[vec![&b"SET"[..], b"escaped", &encoded_hash]]).await.unwrap();
            assert_eq!(redis.receive().await.unwrap(), Reply::ok());
            client.set("malformed", Bytes::copy_from_slice(&encoded_hash[..LARGE])).await.unwrap();
            sleep(Duration::from_secs(1)).await;

            for key in ["string", "hash", "small", "escaped", "malformed", "absent"] {
                for name in ["EXISTS", "TYPE", "STRLEN", "MEMORY USAGE", "PEXPIRETIME"] {
                    let command = format!("{name} {key}");
                    let expected = redis.pipeline(&["MULTI", command.as_str(), "EXEC"]).await.pop().unwrap();
                    for node in 1..=4 {
                        let reply = cluster.listeners.connection(node).call(&command).await;
                        assert_eq!(Reply::Array(vec![reply]), expected, "{command} through n{node}");
                    }
                }
            }
            assert_eq!(redis.call("SCAN 0 COUNT 1000 TYPE hash").await.to_string(), r#"["0" ["hash"]]"#);
        });
    }
}

/// Each node in turn misses a write. The reads that find the difference must not repair it with a value that is cut short.
#[test]
fn header_read_repairs_with_the_whole_value() {
    simulate(2, 0.0, |simulation| async move {
        let cluster = start(simulation, Some(Durability::EveryBatch)).await;
        for stale in 1..=4 {
            let value = "x".repeat(LARGE + stale);
            cluster.isolate(stale, true);
            sleep(Duration::from_secs(10)).await;
            let mut writer = cluster.listeners.connection(stale % 4 + 1);
            assert_eq!(writer.call(&format!("SET key {value}")).await, Reply::ok());
            cluster.isolate(stale, false);

            let mut reader = cluster.listeners.connection(stale);
            let length = loop {
                match reader.call("STRLEN key").await {
                    Reply::Integer(length) => break length,
                    _ => sleep(Duration::from_millis(10)).await,
                }
            };
            assert_eq!(usize::try_from(length), Ok(value.len()));
            sleep(Duration::from_secs(10)).await;
            assert!(!reader.call("CONSISTENCY READ one").await.is_error());
            assert_eq!(reader.call("GET key").await, Reply::bulk(&value));
        }
    });
}
