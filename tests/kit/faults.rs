//! The kit's clusters, namespaces and faults.

use std::time::Duration;

use dynamomini::client::{GetOptions, OrMap};
use dynamomini::cluster::NamespaceSettings;
use dynamomini::testkit::Cluster;
use dynamomini::types::Consistency;

use crate::TestResult;

type Cart = OrMap<String, u32>;

/// The timeout of requests that are expected to fail.
const SHORT_TIMEOUT: Duration = Duration::from_secs(1);

#[tokio::test]
async fn clusters_are_independent() -> TestResult {
    let (small, large) = tokio::try_join!(Cluster::start(1), Cluster::start(3))?;
    assert_eq!(small.client().incr("visits", 1).await?, 1);
    assert_eq!(large.client().incr("visits", 5).await?, 5);
    drop(large);
    assert_eq!(small.client().incr("visits", 1).await?, 2);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn namespaces_have_their_settings() -> TestResult {
    let cluster = Cluster::start(3).await?;
    let mut settings = NamespaceSettings::default();
    settings.ttl = Some(Duration::from_secs(60));
    let sessions = cluster.create_namespace("sessions", settings).await?;
    let stock = cluster.create_atomic_namespace("stock").await?;

    assert_eq!(stock.incr("milk", 7).await?, 7);
    assert_eq!(sessions.strings().get("milk").await?, None);
    let view = cluster.client().view();
    assert!(view.is_atomic(stock.namespace()) && !view.is_atomic(sessions.namespace()));
    assert_eq!(view.policy(sessions.namespace()).unwrap().ttl, Some(Duration::from_secs(60)));
    Ok(())
}

#[tokio::test]
async fn both_sides_of_a_partition_write() -> TestResult {
    let cluster = Cluster::start(5).await?;
    let minority = cluster.owners("default", "cart")?.remove(0);
    let others = cluster.owners("default", "cart")?;
    let fallback = (1..=5).map(|number| format!("n{number}")).find(|node| !others.contains(node)).unwrap();
    let west = cluster.client_at(&minority).await?.json::<Cart>().mergeable();
    let east = cluster.client_at(&others[1]).await?.json::<Cart>().mergeable();

    cluster.partition(&[&minority, &fallback]).await?;
    east.update("cart", |cart| cart.insert("apples".into(), 6)).await?;
    let seen = west.update("cart", |cart| cart.insert("milk".into(), 2)).await?;
    assert_eq!(seen.len(), 1, "the other side's write has crossed the partition");
    assert_eq!(east.get("cart").await?.unwrap().len(), 1);

    cluster.heal().await?;
    assert_eq!(east.get("cart").await?.unwrap().len(), 2);
    assert_eq!(west.get("cart").await?.unwrap().len(), 2);
    Ok(())
}

#[tokio::test]
async fn cut_affects_only_its_link() -> TestResult {
    let cluster = Cluster::start(3).await?;
    let pinned = async |host: &str, node: &str| {
        cluster.builder_at(host).unwrap().pin(node.parse().unwrap()).connect().await.unwrap()
    };
    let (across, around) = (pinned("n1", "n2").await, pinned("n3", "n2").await);
    let quickly = || GetOptions::default().timeout(SHORT_TIMEOUT);

    cluster.cut("n1", "n2").await?;
    assert!(across.get_with("key", quickly()).await.unwrap_err().is_retryable());
    assert!(around.get_with("key", quickly().r(Consistency::All)).await.unwrap_err().is_retryable());
    around.get("key").await?;

    cluster.heal().await?;
    across.get_with("key", GetOptions::default().r(Consistency::All)).await?;
    Ok(())
}

#[tokio::test]
async fn killed_nodes_keep_their_data() -> TestResult {
    let cluster = Cluster::start(3).await?;
    let stock = cluster.create_atomic_namespace("stock").await?.strings();
    let strings = cluster.client().strings();
    stock.set("milk", "7").await?;

    let (killed, written) = tokio::join!(cluster.kill("n1"), strings.set("key", "value"));
    killed?;
    written?;
    cluster.kill("n2").await?;
    let without_quorum = cluster.client().get_with("key", GetOptions::default().timeout(SHORT_TIMEOUT)).await;
    assert!(without_quorum.unwrap_err().is_retryable());

    cluster.kill("n3").await?;
    let lazy = cluster.builder_at("n1")?.connect_lazy()?.strings();
    tokio::try_join!(cluster.restart("n1"), cluster.restart("n2"), cluster.restart("n3"))?;
    assert_eq!(lazy.get("key").await?.as_deref(), Some("value"));
    assert_eq!(stock.get("milk").await?.as_deref(), Some("7"));
    Ok(())
}

#[tokio::test]
async fn mistakes_are_named() -> TestResult {
    assert_eq!(Cluster::start(0).await.unwrap_err().to_string(), "a test cluster has 1 to 9 nodes, not 0");
    let cluster = Cluster::start(2).await?;
    assert_eq!(cluster.kill("n3").await.unwrap_err().to_string(), "unknown node \"n3\"; the nodes are n1 to n2");
    assert!(cluster.partition(&["n1", "x"]).await.is_err() && cluster.cut("n1", "n1").await.is_err());
    assert_eq!(cluster.owners("orders", "key").unwrap_err().to_string(), "unknown namespace orders");
    assert!(cluster.create_atomic_namespace("no spaces").await.is_err());
    cluster.client().strings().set("key", "value").await?;
    Ok(())
}
