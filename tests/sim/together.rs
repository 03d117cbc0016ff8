//! Puts, and gets, that come at the same time go their way together, and yet each by its own terms.

use std::time::Duration;

use dynamomini::client::{BatchPut, CausalContext, Client, GetOptions, PutOptions, SetOptions};
use dynamomini::storage::{DiskFaults, Durability, Mutation, StorageKey};
use dynamomini::types::{Condition, Consistency};
use futures_util::future::{join, join_all};
use tokio::time::Instant;

use crate::cluster::{Cluster, Setup, address};
use crate::network::Conditions;
use crate::replicas::records;
use crate::world::{Simulation, simulate};

const SHORT: Duration = Duration::from_millis(100);
/// How long what holds the puts up takes.
const HELD: Duration = Duration::from_millis(250);

#[test]
fn a_put_keeps_its_own_deadline_whether_the_disk_or_the_replicas_are_slow() {
    for is_disk in [true, false] {
        simulate(1, 0.0, move |simulation| async move {
            let setup = Setup { nodes: 3, durability: Some(Durability::EveryBatch), ..Setup::default() };
            let cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
            let client = cluster.pinned(1, 1).await;
            client.set("warm", "w").await.unwrap();

            if is_disk {
                cluster.host(1).disk.set_faults(DiskFaults { slow: Some((HELD, HELD)), ..DiskFaults::default() });
            } else {
                for other in [2, 3] {
                    cluster.network.set(address(other).ip(), address(1).ip(), |link| link.latency = HELD);
                }
            }

            let began = Instant::now();
            let set = async |key: &'static str, timeout| {
                (client.put(key, "value", SetOptions::default().timeout(timeout).into()).await, began.elapsed())
            };
            let (hurried, patient) = join(set("hurried", SHORT), set("patient", 20 * HELD)).await;

            assert!(hurried.0.unwrap_err().may_have_applied() && hurried.1 <= SHORT + SHORT / 10);
            assert!(patient.0.is_ok() && patient.1 >= HELD, "{patient:?}");
        });
    }
}

#[test]
fn of_one_key_that_a_request_writes_more_often_than_fits_one_operation_the_last_value_stays() {
    simulate(1, 0.0, |simulation| async move {
        let setup = Setup { nodes: 3, last_write_wins: true, ..Setup::default() };
        let cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
        let client = cluster.pinned(1, 1).await;
        client.set("warm", "w").await.unwrap();

        let put = |number: u32| BatchPut {
            key: "key".into(),
            value: Some(number.to_string().into()),
            context: CausalContext::default(),
            ttl: None,
            condition: None,
        };
        for written in client.multi_put((0..300).map(put).collect(), PutOptions::default()).await {
            written.unwrap();
        }
        let found = client.get("key").await.unwrap();
        assert_eq!(found.siblings.iter().map(|sibling| &sibling.value[..]).collect::<Vec<_>>(), [b"299"]);
    });
}

#[test]
fn a_put_that_is_refused_takes_no_other_along_and_nothing_stays_open() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = Cluster::start(simulation, Conditions::default(), 3).await;
        let client = cluster.pinned(1, 1).await;
        client.set("taken", "w").await.unwrap();
        let open = cluster.in_flight(1).await;

        let absent = PutOptions { condition: Some(Condition::IfAbsent), ..PutOptions::default() };
        let siblings = (0..40).map(|_| client.put("crowded", "value", PutOptions::default()));
        let (siblings, conditional) = join(join_all(siblings), client.put("taken", "value", absent)).await;

        assert_eq!(siblings.iter().filter(|put| put.is_ok()).count(), dynamomini::common::limits::SIBLINGS_MAX);
        assert!(conditional.is_err());
        assert_eq!(cluster.in_flight(1).await, open);
    });
}

/// Writes keys through n1, whose values are their names, and waits until all owners have them.
async fn with_keys(simulation: Simulation, keys: &[&'static str]) -> (Cluster, Client) {
    let cluster = Cluster::start(simulation, Conditions::default(), 3).await;
    let client = cluster.pinned(1, 1).await;
    for key in keys {
        client.set_with(*key, *key, SetOptions::default().w(Consistency::All)).await.unwrap();
    }
    (cluster, client)
}

#[test]
fn of_gets_that_go_together_only_the_one_whose_replicas_differ_reads_again() {
    simulate(1, 0.0, |simulation| async move {
        let (cluster, client) = with_keys(simulation, &["missed"]).await;
        let engine = &cluster.engines()[&1];
        let held = records(engine, cluster.info.partitions.buckets()).await;
        let missed = held.into_keys().map(|(bucket, key)| Mutation::Delete { slot: StorageKey { bucket, key } });
        engine.write(engine.epoch(), missed.collect()).await.unwrap();
        client.set_with("agreed", "agreed", SetOptions::default().w(Consistency::All)).await.unwrap();
        let open = cluster.in_flight(1).await;

        let found = join_all(["agreed", "missed", "absent"].map(|key| client.get(key))).await;
        let values: Vec<_> = found.into_iter().map(|found| found.unwrap().value().unwrap()).collect();
        assert_eq!(values, [Some("agreed".into()), Some("missed".into()), None]);
        assert_eq!(cluster.metric(1, "dynamomini_digest_mismatches_total").await, 1.0);
        assert_eq!(cluster.in_flight(1).await, open);
    });
}

#[test]
fn a_get_keeps_its_own_deadline_and_takes_the_answer_of_the_slow_replica_that_it_asked_first() {
    simulate(1, 0.0, |simulation| async move {
        let (cluster, client) = with_keys(simulation, &["hurried", "patient"]).await;
        for other in [2, 3] {
            cluster.network.set(address(other).ip(), address(1).ip(), |link| link.latency = HELD);
        }

        let began = Instant::now();
        let get = async |key: &'static str, timeout| {
            let options = GetOptions { timeout: Some(timeout), ..GetOptions::default() };
            (client.get_with(key, options).await, began.elapsed())
        };
        let (hurried, patient) = join(get("hurried", SHORT), get("patient", 20 * HELD)).await;

        assert!(hurried.0.is_err() && hurried.1 <= SHORT + SHORT / 10, "{hurried:?}");
        // The one that is asked beside it answers 10 ms later at least.
        assert!(patient.0.is_ok() && (HELD..HELD + Duration::from_millis(10)).contains(&patient.1), "{patient:?}");
        assert!(cluster.metric(1, "dynamomini_hedges_total").await >= 2.0);
    });
}
