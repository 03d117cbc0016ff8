//! Measures the CPU time of hash tree maintenance: per record scanned into a tree, per record changed by a write, and
//! per root hash.
//!
//! `cargo bench --bench trees -- [BATCH]`, where BATCH is the number of records in one storage batch.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, clippy::print_stdout, missing_docs)]

use std::time::Instant;

use bytes::Bytes;
use dynamomini::types::{ClusterName, Copies, Epoch, Partitions};
use dynamomini_model::hash::ClusterHash;
use dynamomini_replica::merkle::{Forest, ScannedRecord, TreeChange};

const RECORDS: u32 = 1_000_000;
const PARTITIONS: u32 = 1024;

fn report(label: &str, began: Instant, count: u32) {
    println!("{label}: {:.0} ns", began.elapsed().as_secs_f64() * 1e9 / f64::from(count));
}

fn change(number: u32, old: Option<u64>) -> TreeChange {
    let key = Bytes::from(format!("default\0user/{number:06}"));
    let new = Some(u64::from(number) * 3);
    TreeChange {
        position: u64::from(number % PARTITIONS) << 54,
        key,
        copies: Copies::settled(3),
        old,
        new,
        readable: true,
    }
}

fn main() {
    // Skip arguments that are not numbers, such as Cargo's `--bench`.
    let batch: usize = std::env::args().skip(1).find_map(|text| text.parse().ok()).unwrap_or(8);
    let hash = ClusterHash::new(&ClusterName::new("bench").unwrap());
    let mut forest = Forest::new(hash, Partitions::new(PARTITIONS).unwrap(), Epoch(1));

    let pages: Vec<Vec<ScannedRecord>> = (0..PARTITIONS)
        .map(|partition| {
            let numbers = (partition..RECORDS).step_by(usize::try_from(PARTITIONS).unwrap());
            numbers
                .map(|number| ScannedRecord {
                    key: change(number, None).key,
                    copies: Copies::settled(3),
                    digest: Some(u64::from(number)),
                })
                .collect()
        })
        .collect();
    let began = Instant::now();
    for (partition, items) in Partitions::new(PARTITIONS).unwrap().iter().zip(pages) {
        forest.begin_scan(partition);
        let window = forest.next_page().unwrap();
        forest.apply_page(&window, items, false);
    }
    report("scan, per record", began, RECORDS);

    let changes: Vec<TreeChange> = (0..RECORDS).map(|number| change(number, Some(u64::from(number)))).collect();
    let batches: Vec<Vec<TreeChange>> = changes.chunks(batch).map(<[TreeChange]>::to_vec).collect();
    drop(changes);
    let began = Instant::now();
    for batch in batches {
        let flight = forest.begin(Epoch(1), batch);
        forest.stored(&flight);
    }
    report(&format!("update in batches of {batch}, per record"), began, RECORDS);

    let began = Instant::now();
    let mut roots = 0_u128;
    for partition in forest.partitions().iter() {
        roots ^= forest.tree(partition, Copies::settled(3)).unwrap().root();
    }
    assert_ne!(roots, 0, "the trees are empty");
    report("root hash, per tree", began, PARTITIONS);
}
