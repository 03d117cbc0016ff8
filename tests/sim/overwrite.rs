//! Tests of overwrites and deletes that carry no context. Such a write replaces every version known to a quorum,
//! regardless of which node coordinates the write.

use std::time::Duration;

use dynamomini::client::{BatchSet, Client, ClientError, ErrorKind, GetOptions, PutOptions};
use dynamomini::types::{Consistency, Namespace};
use futures_util::future::join_all;

use crate::cluster::Cluster;
use crate::network::Conditions;
use crate::replicas::{converged, records};
use crate::world::{seeds, simulate};

async fn values(client: &Client, key: &'static str) -> Vec<String> {
    let found = client.get(key).await.unwrap();
    found.siblings.iter().map(|sibling| String::from_utf8(sibling.value.to_vec()).unwrap()).collect()
}

#[test]
fn overwrite_through_stale_node_replaces_value() {
    for seed in seeds(1, 3) {
        simulate(seed, 0.1, |simulation| async move {
            let cluster = Cluster::start(simulation, Conditions::default(), 3).await;
            let (through_1, through_3) = (cluster.pinned(1, 1).await, cluster.pinned(2, 3).await);
            cluster.partition(&[1], &[3], true);
            tokio::time::sleep(Duration::from_secs(4)).await;

            through_1.set("kept", "old").await.unwrap();
            through_1.put("kept", "beside it", PutOptions::default()).await.unwrap();
            through_1.set("deleted", "old").await.unwrap();
            through_3.set("kept", "new").await.unwrap();
            through_3.delete("deleted", PutOptions::default()).await.unwrap();
            assert_eq!(values(&through_3, "kept").await, ["new"]);
            assert!(values(&through_3, "deleted").await.is_empty());

            cluster.partition(&[1], &[3], false);
            converged(&cluster).await;
            for client in [&through_1, &through_3] {
                assert_eq!(values(client, "kept").await, ["new"]);
                assert!(values(client, "deleted").await.is_empty());
            }
            0
        });
    }
}

#[test]
fn one_of_concurrent_overwrites_survives() {
    for seed in seeds(1, 3) {
        simulate(seed, 0.1, |simulation| async move {
            let cluster = Cluster::start(simulation, Conditions::default(), 3).await;
            let clients = join_all((1..=3).map(|node| cluster.pinned(node, node))).await;
            let keys: Vec<String> = (0..100).map(|number| format!("key{number}")).collect();
            for key in &keys {
                let sets = clients.iter().zip(["a", "b", "c"]).map(|(client, value)| client.set(key.clone(), value));
                assert!(join_all(sets).await.iter().all(Result::is_ok));
            }
            converged(&cluster).await;
            for key in &keys {
                assert!(clients[0].get(key.clone()).await.unwrap().exists(), "{key} is lost");
            }
            0
        });
    }
}

#[test]
fn sequential_overwrites_leave_one_value_despite_clock_skew() {
    for seed in seeds(1, 3) {
        simulate(seed, 0.1, |simulation| async move {
            let mut cluster = Cluster::start(simulation, Conditions::default(), 5).await;
            cluster.skew(2, 50_000);
            for round in 0..60_usize {
                let client = cluster.pinned(1 + round, 1 + round % 5).await;
                client.set("key", format!("{round}")).await.unwrap();
                assert_eq!(values(&client, "key").await, [format!("{round}")]);
            }
            0
        });
    }
}

#[test]
fn node_with_slow_clock_replaces_missed_value() {
    for seed in seeds(1, 3) {
        simulate(seed, 0.1, |simulation| async move {
            let mut cluster = Cluster::start(simulation, Conditions::default(), 3).await;
            cluster.skew(1, 10_000);
            cluster.crash(3);
            cluster.start_node(3).await;
            let (through_1, through_3) = (cluster.pinned(1, 1).await, cluster.pinned(2, 3).await);
            // Wait for the gossip handshakes.
            tokio::time::sleep(Duration::from_secs(1)).await;
            cluster.partition(&[1], &[3], true);
            tokio::time::sleep(Duration::from_secs(4)).await;
            through_1.set("key", "old").await.unwrap();
            through_3.set("key", "new").await.unwrap();

            cluster.partition(&[1], &[3], false);
            converged(&cluster).await;
            assert_eq!(values(&through_1, "key").await, ["new"]);
            0
        });
    }
}

#[test]
fn session_replaces_version_on_unreachable_node() {
    for seed in seeds(1, 3) {
        simulate(seed, 0.1, |simulation| async move {
            let cluster = Cluster::start(simulation, Conditions::default(), 3).await;
            let client = cluster.client(1).await;
            let session = client.session();
            let isolate_all = |blocked| {
                cluster.partition(&[1], &[2, 3], blocked);
                cluster.partition(&[2], &[3], blocked);
            };

            isolate_all(true);
            let one = Some(Consistency::One);
            let written = client.put("key", "old", PutOptions { w: one, ..PutOptions::default() }).await.unwrap();
            let holder =
                client.view().name_of(written.dot.actor.node).as_str().trim_start_matches('n').parse().unwrap();
            let read = async || {
                let found = session.get_with("key", GetOptions { r: one, ..GetOptions::default() }).await;
                found.ok().and_then(|found| found.value().unwrap())
            };
            while read().await.is_none() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }

            // Isolate the node that holds the version from the other nodes, and also from the client at host 101.
            isolate_all(false);
            cluster.partition(&[holder], &[1, 2, 3, 101], true);
            tokio::time::sleep(Duration::from_secs(4)).await;
            session.set("key", "new").await.unwrap();
            assert_eq!(session.get("key").await.unwrap().value().unwrap().unwrap(), "new");

            cluster.partition(&[holder], &[1, 2, 3, 101], false);
            converged(&cluster).await;
            assert_eq!(values(&client, "key").await, ["new"]);
            0
        });
    }
}

#[test]
fn batch_of_overwrites_keeps_last_value_per_key() {
    simulate(1, 0.1, |simulation| async move {
        let cluster = Cluster::start(simulation, Conditions::default(), 3).await;
        let client = cluster.client(1).await;
        for _ in 0..2 {
            client.put("a", "old", PutOptions::default()).await.unwrap();
        }

        let sets = (0..100).flat_map(|round| [("a", format!("{round}")), ("b", format!("{round}"))]);
        let sets =
            sets.map(BatchSet::from).chain([BatchSet::remove("b"), BatchSet::new("", "a key must not be empty")]);
        let outcomes = client.multi_set(sets).await;
        assert_eq!(outcomes.len(), 202);
        assert!(outcomes.iter().take(201).all(Result::is_ok) && outcomes[201].is_err(), "{outcomes:?}");
        assert_eq!(values(&client, "a").await, ["99"]);
        assert!(values(&client, "b").await.is_empty());
        0
    });
}

/// A record and its context list only the coordinating nodes and a few recent writes, regardless of the number of
/// clients and writes.
#[test]
fn record_and_context_sizes_are_bounded() {
    simulate(1, 0.1, |simulation| async move {
        let cluster = Cluster::start(simulation, Conditions::default(), 3).await;
        let mut sizes = Vec::new();
        for writer in 1..=30 {
            let client = cluster.pinned(writer, 1 + writer % 3).await;
            for round in 0..20 {
                let found = client.get("key").await.unwrap();
                client.put("key", format!("{round:02}"), PutOptions::after(&found.context)).await.unwrap();
            }
            let context = client.get("key").await.unwrap().context.to_string().len();
            converged(&cluster).await;
            let buckets = cluster.info.partitions.buckets();
            let stored = records(&cluster.engines()[&1], buckets).await.into_values().map(|record| record.len());
            sizes.push((context, stored.sum::<usize>()));
            client.close().await;
        }
        // Allow a little growth, because a version counter takes an additional byte once it reaches 128.
        let (early, late) = (sizes[3], sizes[29]);
        assert!(late.0 <= early.0 + 16 && late.1 <= early.1 + 16, "the sizes grow: {sizes:?}");
    });
}

/// The session reads a version that only n1 has. Then n1 restarts and loses the version, because it stores records in
/// memory.
#[test]
fn session_recovers_from_lost_version() {
    for pinned in [false, true] {
        simulate(1, 0.0, move |simulation| async move {
            let mut cluster = Cluster::start(simulation, Conditions::default(), 3).await;
            let writer = cluster.pinned(2, 1).await;
            let client = if pinned { cluster.pinned(1, 1).await } else { cluster.client(1).await };
            let session = client.session();
            writer.set("key", "old").await.unwrap();
            converged(&cluster).await;

            // The session's client, at host 101, reaches only n1.
            cluster.partition(&[1, 101], &[2, 3], true);
            tokio::time::sleep(Duration::from_secs(4)).await;
            let one = Some(Consistency::One);
            let context = writer.get_with("key", GetOptions { r: one, ..GetOptions::default() }).await.unwrap().context;
            writer.put("key", "lost", PutOptions { w: one, context, ..PutOptions::default() }).await.unwrap();
            let read = async || {
                let found = session.get_with("key", GetOptions { r: one, ..GetOptions::default() }).await?;
                Ok::<_, ClientError>(found.value().unwrap().unwrap())
            };
            assert_eq!(read().await.unwrap(), "lost");

            // While n1 is down, the cluster cannot tell whether it still has the version.
            cluster.crash(1);
            cluster.partition(&[1, 101], &[2, 3], false);
            tokio::time::sleep(Duration::from_secs(10)).await;
            let error = read().await.unwrap_err();
            assert!(pinned || error.kind() == ErrorKind::Behind, "{error}");

            cluster.start_node(1).await;
            let deadline = tokio::time::Instant::now() + Duration::from_secs(120);
            while let Err(error) = read().await {
                assert!(tokio::time::Instant::now() < deadline, "the session is stuck: {error}");
                tokio::time::sleep(Duration::from_millis(500)).await;
            }

            // The session no longer requires the lost version, so its reads succeed even while an owner is down.
            cluster.crash(3);
            assert_eq!(read().await.unwrap(), "old");
            0
        });
    }
}

/// A session needs a version that only one owner has. While that owner is unreachable, the session's read must fail
/// rather than accept a response from a fallback node.
#[test]
fn pinned_session_waits_for_unreachable_owner() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = Cluster::start(simulation, Conditions::default(), 5).await;
        let client = cluster.pinned(1, 1).await;
        let view = client.view();
        let namespace = Namespace::default();
        let ring = view.ring(view.copies(&namespace).unwrap()).unwrap();
        let owners = |key: &str| {
            let owners = ring.preference_list(view.place(&namespace, key.as_bytes()).1).iter();
            owners.map(|owner| view.name_of(*owner).as_str()[1..].parse().unwrap()).collect::<Vec<usize>>()
        };
        let key = (0..).map(|number| format!("k{number}")).find(|key| !owners(key).contains(&1)).unwrap();
        let holder = owners(&key)[0];
        let writer = cluster.pinned(2, holder).await;
        writer.set(key.clone(), "old").await.unwrap();
        tokio::time::sleep(Duration::from_secs(1)).await;

        // A new version is stored only on the owner `holder`. The session then reads that version through n1, which can
        // reach only `holder`.
        let others: Vec<usize> = (2..=5).filter(|node| *node != holder).collect();
        cluster.partition(&[holder], &[1], true);
        cluster.partition(&[holder, 1], &others, true);
        tokio::time::sleep(Duration::from_secs(4)).await;
        let one = Some(Consistency::One);
        let options = PutOptions { w: one, sloppy: Some(false), ..PutOptions::default() };
        writer.put(key.clone(), "new", options).await.unwrap();
        cluster.partition(&[holder], &[1], false);
        let session = client.session();
        let read = async || session.get_with(key.clone(), GetOptions { r: one, ..GetOptions::default() }).await;
        let deadline = tokio::time::Instant::now() + Duration::from_secs(60);
        while !read().await.is_ok_and(|found| found.siblings.len() == 2) {
            assert!(tokio::time::Instant::now() < deadline, "the session never saw the new version");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }

        cluster.partition(&[holder], &[1], true);
        cluster.partition(&[1], &others, false);
        tokio::time::sleep(Duration::from_secs(30)).await;
        assert_eq!(client.get(key.clone()).await.unwrap().siblings.len(), 1);
        assert_eq!(read().await.unwrap_err().kind(), ErrorKind::Behind);
        0
    });
}
