//! Tests that a `Walk`, the paged iterator over records, reads each record once and sleeps after each page.

use std::time::Duration;

use dynamomini_common::env::Env;
use dynamomini_model::types::{PartitionId, Partitions};
use dynamomini_storage::Disk;
use dynamomini_wire::properties::RequestKind;

use super::unsynced::replica;
use super::*;
use crate::pace::Pace;
use crate::walk::Walk;

/// Returns the partition that corresponds to the bucket of [`key`].
fn partition() -> PartitionId {
    Partitions::new(16).unwrap().nth(key("a").bucket.0)
}

/// Returns the keys of each page.
async fn pages(mut walk: Walk<'_>) -> Vec<Vec<Bytes>> {
    let mut pages = Vec::new();
    while let Some(page) = walk.next().await.unwrap() {
        pages.push(page.into_iter().map(|(key, _)| key).collect());
    }
    assert_eq!(walk.cursor(), None, "a finished walk has no cursor");
    pages
}

#[tokio::test(start_paused = true)]
async fn walk_reads_each_record_once_and_resumes() {
    let disk = Disk::new([1; 32]);
    let env = Env::real().child();
    let replica = replica(&disk, &env);
    let partition = partition();
    let walk = || replica.walk(partition, (2, limits::SYNC_BYTES));
    assert!(pages(walk()).await.concat().is_empty(), "the store is empty");

    let names = ["a", "b", "c", "d", "e"];
    for name in names {
        let record = TestReplica::new(2).mint(&key(name), &[]).record;
        let hints = vec![hint_record::storage_key(NodeId(7), &key(name))];
        replica.apply(Apply { storage_key: key(name), record, hints, unsynced: false }).await.unwrap();
    }
    assert_eq!(pages(walk()).await, [vec!["a", "b"], vec!["c", "d"], vec!["e"]]);
    assert_eq!(pages(walk().start_after(Some("c".into()))).await, [["d", "e"]]);

    let mut half = walk();
    half.next().await.unwrap();
    assert_eq!(half.cursor(), Some("b".into()));
    half.skip_to("d".into());
    assert_eq!(pages(half).await, [["e"]]);

    let hints = |node| replica.walk_system(&hint_record::prefix(NodeId(node)), 2);
    let counts = async |node| pages(hints(node)).await.iter().map(Vec::len).collect::<Vec<usize>>();
    assert_eq!((counts(7).await, counts(8).await), (vec![2, 2, 1], vec![0]));
    env.stop();
}

#[tokio::test(start_paused = true)]
async fn paced_walk_sleeps_once_per_page_under_load() {
    let disk = Disk::new([1; 32]);
    let env = Env::real().child();
    let replica = replica(&disk, &env);
    let pace = Pace::new(Duration::from_millis(50));
    tokio::time::advance(Duration::from_secs(1)).await;
    (0..1_000).for_each(|_| replica.meters.requests(RequestKind::Put).record(Duration::from_millis(1)));
    pace.adjust(&replica.meters);

    let mut walk = replica.walk(partition(), (2, limits::SYNC_BYTES)).paced(&pace, &replica.meters);
    walk.next().await.unwrap();
    let work = Duration::from_millis(10);
    tokio::time::advance(work).await;
    let began = Instant::now();
    walk.throttle().await;
    assert!(began.elapsed() > work, "the walk did not sleep after the page");
    let began = Instant::now();
    assert_eq!(walk.next().await.unwrap(), None);
    assert_eq!(began.elapsed(), Duration::ZERO);
    env.stop();
}
