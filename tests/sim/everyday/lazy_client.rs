//! A client that is built while the cluster is down.

use std::time::Duration;

use dynamomini::client::{Client, ClientBuilder, ClientError, ErrorKind, ScanOptions, WatchEvent, WatchOptions};
use dynamomini::types::NodeName;
use tokio::time::{Instant, sleep};

use crate::certs::Authority;
use crate::cluster::{Cluster, Setup, address, node};
use crate::fixtures::library::{three_nodes, with_cluster};

const TIMEOUT: Duration = Duration::from_secs(5);

fn surviving_nodes() -> Setup {
    Setup { survives_crash: true, ..three_nodes() }
}

fn builder(cluster: &Cluster, number: usize) -> ClientBuilder {
    cluster.builder(number).cluster(cluster.info.cluster.clone()).timeout(TIMEOUT)
}

fn crash_all(cluster: &mut Cluster) {
    for number in 1..=3 {
        cluster.crash(number);
    }
}

async fn restart_all(cluster: &mut Cluster) {
    for number in 1..=3 {
        cluster.restart_node(number).await;
    }
}

/// Asserts that a call waits for its timeout, and then fails with an error that names the seeds and invites a retry.
async fn assert_times_out<T: std::fmt::Debug>(call: impl Future<Output = Result<T, ClientError>>) {
    let started = Instant::now();
    let error = Box::pin(call).await.unwrap_err();
    assert!((TIMEOUT..TIMEOUT + Duration::from_millis(10)).contains(&started.elapsed()), "{:?}", started.elapsed());
    assert!(error.kind() == ErrorKind::Unreachable && error.is_retryable() && !error.may_have_applied(), "{error:?}");
    assert!(error.to_string().contains(&address(3).to_string()), "{error}");
}

#[test]
fn calls_fail_until_the_cluster_is_up() {
    with_cluster(surviving_nodes(), async |mut cluster| {
        let mut watch = cluster.client(1).await.watch("", WatchOptions::default());
        let resume = WatchOptions::default().resume(watch.begin().await.unwrap());
        drop(watch);
        crash_all(&mut cluster);
        assert_times_out(builder(&cluster, 2).connect()).await;

        let client = builder(&cluster, 3).connect_lazy().unwrap();
        assert!(client.view().members().is_empty());
        client.resume_session(&client.session().token()).unwrap();
        let mut resumed = client.watch("", resume);
        assert_times_out(client.set("lost", "value")).await;
        assert_times_out(client.get("key")).await;
        assert_times_out(client.session().get("key")).await;
        assert_times_out(client.status(&node(1))).await;
        assert_times_out(client.scan("", ScanOptions::default()).next()).await;
        assert_times_out(client.watch("", WatchOptions::default()).begin()).await;
        let event = resumed.next_event().await.unwrap();
        assert!(matches!(event, Some(WatchEvent::Degraded(_))), "{event:?}");
        assert!(client.incr("count", 1).await.unwrap_err().is_retryable());

        // This write is already waiting when the nodes return.
        let restart = async {
            sleep(Duration::from_secs(1)).await;
            restart_all(&mut cluster).await;
        };
        let (written, ()) = tokio::join!(Box::pin(client.set("key", "value")), Box::pin(restart));
        written.unwrap();
        assert_eq!(resumed.next().await.unwrap().unwrap().key, "key");
        assert_eq!(client.get("lost").await.unwrap().single(), None);
        assert_eq!(client.incr("count", 1).await.unwrap(), 1);
        assert_eq!(client.view().members().len(), 3);
    });
}

#[test]
fn wrong_settings_fail_without_waiting() {
    with_cluster(three_nodes(), async |cluster| {
        let stranger = builder(&cluster, 4).connect_lazy().unwrap();
        let uri = "dynamomini://admin/stranger";
        stranger.renew(&cluster.load_material(&Authority::new("other").issue(&[uri]), uri)).unwrap();
        let lazy = |builder: ClientBuilder| builder.connect_lazy().unwrap();
        let cases: [(Client, &str); 4] = [
            (stranger.clone(), "the connection was rejected"),
            (lazy(builder(&cluster, 1).cluster("other".parse().unwrap())), "belongs to cluster simulated, not other"),
            (lazy(builder(&cluster, 2).pin(NodeName::new("n9").unwrap())), "unknown node n9"),
            (lazy(builder(&cluster, 3).site("mars".parse().unwrap())), "unknown site mars"),
        ];
        for (client, expected) in cases {
            let started = Instant::now();
            let error = client.set("key", "value").await.unwrap_err();
            assert!(!error.is_retryable() && error.to_string().contains(expected), "{error}");
            assert!(started.elapsed() < TIMEOUT / 5);
        }
        let unnamed = cluster.builder(5).connect_lazy().unwrap_err();
        assert!(unnamed.to_string().contains("needs the cluster's name"), "{unnamed}");

        // A rejected client recovers with a valid certificate. None of the writes above has reached the store.
        stranger.renew(&cluster.load_material(&cluster.authority.issue(&[uri]), uri)).unwrap();
        assert!(stranger.member_events().next().await.is_some());
        assert_eq!(stranger.get("key").await.unwrap().single(), None);
    });
}

#[test]
fn close_ends_the_wait() {
    with_cluster(three_nodes(), async |mut cluster| {
        crash_all(&mut cluster);
        let client = builder(&cluster, 1).connect_lazy().unwrap();
        let (read, ()) = tokio::join!(Box::pin(client.get("key")), client.clone().close());
        assert_eq!(read.unwrap_err().kind(), ErrorKind::Closed);
    });
}
