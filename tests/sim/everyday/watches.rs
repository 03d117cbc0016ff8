//! The events of watches, and the polls that they share.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use dynamomini::client::{Client, ErrorKind, PutOptions, SetOptions, Watch, WatchEvent, WatchOptions};
use dynamomini::types::{Consistency, Namespace};
use dynamomini_replica::limits;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::{Cluster, Setup, address};
use crate::fixtures::library::{eventually, three_nodes, with_cluster};

/// The time within which a watch must return an event. It is well below the duration of a poll.
const EVENT_TIMEOUT: Duration = Duration::from_secs(15);
/// The time for which a watch must return no event.
const QUIET: Duration = Duration::from_millis(500);

/// Returns the next event as text: `KEY=VALUE`, `KEY deleted` or the name of the variant.
async fn next(watch: &mut Watch) -> String {
    let event = timeout(EVENT_TIMEOUT, watch.next_event()).await.expect("no event");
    match event.unwrap().unwrap() {
        WatchEvent::Change(change) => match change.found.value().unwrap() {
            Some(value) => format!("{}={}", change.key.escape_ascii(), value.escape_ascii()),
            None => format!("{} deleted", change.key.escape_ascii()),
        },
        WatchEvent::Degraded(_) => "Degraded".to_owned(),
        event => format!("{event:?}"),
    }
}

async fn assert_quiet(watch: &mut Watch) {
    let event = timeout(QUIET, watch.next_event()).await;
    assert!(event.is_err(), "{event:?}");
}

/// Returns a watch that waits for changes.
async fn waiting(client: &Client, prefix: impl Into<Bytes>) -> Watch {
    let mut watch = client.watch(prefix, WatchOptions::default());
    watch.begin().await.unwrap();
    assert_quiet(&mut watch).await;
    watch
}

/// Waits until each of three nodes holds this many polls, but not for as long as a poll lasts.
async fn expect_polls(cluster: &Cluster, expected: u8) {
    let started = Instant::now();
    for node in 1..=3 {
        let has_polls = async || cluster.metric(node, "dynamomini_watch_polls").await == f64::from(expected);
        eventually("the node has the expected polls", has_polls).await;
    }
    assert!(started.elapsed() < Duration::from_secs(1), "the polls have merely timed out");
}

fn atomic() -> Setup {
    Setup { atomic: [Namespace::default()].into(), ..three_nodes() }
}

#[test]
fn current_values_precede_the_changes() {
    with_cluster(Setup { reap_after: Some(limits::REAP_AFTER_MIN), ..three_nodes() }, async |mut cluster| {
        let client = cluster.client(1).await;
        client.set("k/1", "old").await.unwrap();
        client.set("other", "old").await.unwrap();
        let options = WatchOptions::default().current_values(true);
        let resumed = |watch: Watch| {
            let token = watch.resume().unwrap().to_string();
            client.watch("k/", options.clone().resume(Some(token.parse().unwrap())))
        };

        let mut watch = client.watch("k/", options.clone());
        assert_eq!([next(&mut watch).await, next(&mut watch).await], ["Loading", "k/1=old"]);
        let mut watch = resumed(watch);
        assert_eq!([next(&mut watch).await, next(&mut watch).await], ["Loading", "k/1=old"]);
        client.remove("k/1").await.unwrap();
        assert_eq!(next(&mut watch).await, "Loaded");
        let mut watch = resumed(watch);
        assert_eq!(next(&mut watch).await, "k/1 deleted");

        // The nodes may have purged tombstones during a pause of this length.
        let mut watch = resumed(watch);
        client.set("k/2", "new").await.unwrap();
        cluster.skew_all(3_600_000).await;
        while next(&mut watch).await != "Loading" {}
        assert_eq!([next(&mut watch).await, next(&mut watch).await], ["k/2=new", "Loaded"]);
    });
}

/// n3 has stored only the first value, and the resumed watch reaches no other node.
#[test]
fn resumed_watch_reports_no_older_version() {
    for setup in [three_nodes(), atomic()] {
        with_cluster(setup, async |cluster| {
            let client = cluster.client(1).await;
            let writer = cluster.pinned(2, 1).await;
            let first = writer.put("k", "0", PutOptions::default().w(Consistency::All)).await.unwrap();
            // The sequencer of an atomic namespace stores the record only after it has responded.
            sleep(Duration::from_secs(5)).await;
            let mut watch = waiting(&client, "k").await;
            cluster.partition(&[101], &[3], true);
            let second = writer.put("k", "1", PutOptions::after(&first.context).w(Consistency::All)).await.unwrap();
            assert_eq!(next(&mut watch).await, "k=1");
            assert_quiet(&mut watch).await;
            cluster.isolate(3, true);
            eventually("the last write succeeds", async || {
                writer.put("k", "2", PutOptions::after(&second.context)).await.is_ok()
            })
            .await;
            assert_eq!(next(&mut watch).await, "k=2");

            let mut watch = client.watch("k", WatchOptions::default().resume(watch.resume()));
            cluster.partition(&[101], &[1, 2], true);
            cluster.partition(&[101], &[3], false);
            let early = timeout(EVENT_TIMEOUT, watch.next()).await;
            assert!(early.is_err(), "{early:?}");
            cluster.isolate(3, false);
            assert_eq!(next(&mut watch).await, "k=2");
        });
    }
}

#[test]
fn expiry_is_reported_without_a_read() {
    for setup in [three_nodes(), atomic()] {
        with_cluster(setup, async |cluster| {
            let client = cluster.client(1).await;
            let writer = cluster.client(2).await;
            let options = SetOptions::default().ttl(Duration::from_secs(2)).w(Consistency::All);
            writer.set_with("early", "v", options.clone()).await.unwrap();
            sleep(QUIET).await;
            let mut watch = waiting(&client, "").await;
            writer.set_with("late", "v", options).await.unwrap();
            assert_eq!(next(&mut watch).await, "late=v");
            let deleted = BTreeSet::from([next(&mut watch).await, next(&mut watch).await]);
            assert_eq!(deleted, ["early deleted", "late deleted"].map(String::from).into());
        });
    }
}

/// The watch's host loses the routes to three of five nodes, which are the only owners of some keys.
#[test]
fn unreachable_owners_are_reported() {
    with_cluster(Setup { nodes: 5, ..Setup::default() }, async |cluster| {
        let client = cluster.client(1).await;
        let writer = cluster.client(2).await;
        let mut watch = waiting(&client, "order:").await;
        cluster.partition(&[101], &[5], true);
        let event = timeout(EVENT_TIMEOUT, watch.next_event()).await;
        assert!(event.is_err(), "every key still has two owners, but the watch returned {event:?}");

        cluster.partition(&[101], &[3, 4], true);
        assert_eq!(next(&mut watch).await, "Degraded");
        let mut missing = BTreeSet::new();
        for number in 0..60 {
            writer.set(format!("order:{number}"), "paid").await.unwrap();
            missing.insert(format!("order:{number}=paid"));
        }
        while let Ok(change) = timeout(QUIET, next(&mut watch)).await {
            assert!(missing.remove(&change), "{change}");
        }
        assert!(!missing.is_empty(), "the scenario needs keys without a reachable owner");

        cluster.partition(&[101], &[3, 4, 5], false);
        while !missing.is_empty() {
            let change = next(&mut watch).await;
            assert!(missing.remove(&change), "{change} came before {missing:?}");
        }
        assert_eq!(next(&mut watch).await, "Recovered");
    });
}

#[test]
fn next_outlasts_an_outage_of_all_nodes() {
    with_cluster(three_nodes(), async |cluster| {
        let client = cluster.client(1).await;
        let mut started = waiting(&client, "k").await;
        cluster.partition(&[101], &[1, 2, 3], true);
        let mut new = client.watch("k", WatchOptions::default().current_values(true));
        assert_eq!(new.begin().await.unwrap_err().kind(), ErrorKind::Unreachable);
        cluster.client(2).await.set("k", "v").await.unwrap();

        let heal = async {
            sleep(EVENT_TIMEOUT).await;
            cluster.partition(&[101], &[1, 2, 3], false);
        };
        let (started, new, ()) = tokio::join!(started.next(), new.next(), heal);
        assert!([started, new].into_iter().all(|change| change.unwrap().unwrap().key == "k"));
    });
}

/// A web server waits briefly for 300 keys, which is more than a node has places for polls.
#[test]
fn dropped_watches_free_their_places() {
    with_cluster(three_nodes(), async |cluster| {
        let mut index = waiting(&cluster.client(1).await, "order:").await;
        let web = cluster.client(2).await;
        for round in 0..30 {
            join_all((0..10).map(|number| waiting(&web, format!("payment:{round}:{number}")))).await;
            expect_polls(&cluster, 1).await;
        }
        web.set("order:1", "new").await.unwrap();
        assert_eq!(next(&mut index).await, "order:1=new");
        drop(index);
        expect_polls(&cluster, 0).await;
    });
}

#[test]
fn watches_of_a_client_share_their_polls() {
    with_cluster(three_nodes(), async |cluster| {
        let client = cluster.client(1).await;
        let writer = cluster.client(2).await;
        let bytes_per_change = async |watches: &mut [Watch], value: &str| {
            let before = cluster.network.sent_by(address(101).ip());
            writer.set("k", value.to_owned()).await.unwrap();
            for watch in watches {
                assert_eq!(next(watch).await, format!("k={value}"));
            }
            sleep(QUIET).await;
            cluster.network.sent_by(address(101).ip()) - before
        };

        let mut watches = vec![waiting(&client, "k").await];
        let alone = bytes_per_change(&mut watches, "1").await;
        // The new watches must not report the earlier change.
        watches.extend(join_all((1..50).map(|_| waiting(&client, "k"))).await);
        let together = bytes_per_change(&mut watches, "2").await;
        assert!(together < 2 * alone, "one watch sends {alone} bytes, and 50 send {together}");

        let others = (watches.len()..limits::CLIENT_WATCHES_MAX).map(|number| waiting(&client, format!("{number}/")));
        watches.extend(join_all(others).await);
        expect_polls(&cluster, 1).await;
        let error = client.watch("k", WatchOptions::default()).begin().await.unwrap_err();
        assert!(error.kind() == ErrorKind::Limit && error.to_string().contains("1024 watches"), "{error}");
        writer.set("700/a", "v").await.unwrap();
        assert_eq!(next(&mut watches[700]).await, "700/a=v");
        assert_quiet(&mut watches[701]).await;
    });
}

#[test]
fn busy_key_costs_about_one_poll_per_change() {
    with_cluster(three_nodes(), async |cluster| {
        let client = cluster.client(1).await;
        let mut watch = waiting(&client, "k").await;
        let polls = async || {
            let mut polls = 0;
            for node in 1..=3 {
                let requests = cluster.node(node).observer().status().await.requests;
                polls += requests.iter().find(|(kind, _)| kind == "watch").unwrap().1.count();
            }
            polls
        };
        let before = polls().await;
        for number in 0..40 {
            client.set("k", number.to_string()).await.unwrap();
            assert_eq!(next(&mut watch).await, format!("k={number}"));
        }
        let polls = polls().await - before;
        println!("{polls} polls");
        assert!((40..60).contains(&polls), "40 changes took {polls} polls");
    });
}

#[test]
fn slow_watch_neither_delays_others_nor_misses_changes() {
    with_cluster(three_nodes(), async |cluster| {
        let client = cluster.client(1).await;
        let mut slow = waiting(&client, "k").await;
        let mut fast = waiting(&client, "k").await;
        let mut missing = BTreeSet::new();
        for number in 0..40 {
            client.set(format!("k{number}"), "v").await.unwrap();
            assert_eq!(next(&mut fast).await, format!("k{number}=v"));
            missing.insert(format!("k{number}=v"));
        }
        // The slow watch has left the shared polls, so nothing more is queued for it.
        drop(fast);
        expect_polls(&cluster, 0).await;
        while !missing.is_empty() {
            assert!(missing.remove(&next(&mut slow).await));
        }
        assert_quiet(&mut slow).await;
        expect_polls(&cluster, 1).await;
    });
}
