//! Partition splits under load, alone or combined with another change, with each fault at each stage.

use std::time::Duration;

use dynamomini::client::ScanOptions;
use dynamomini::types::Partitions;
use dynamomini_placement::layout::{Change, Stage};
use tokio::time::sleep;

use crate::cluster::{Cluster, node};
use crate::layouts::{converged, wait_until_stable};
use crate::ownership::history::History;
use crate::ownership::{ChangeKind, Fault, KEYS, Scenario, commit_change, run_scenario, start_cluster, wait_for_stage};
use crate::world::{Simulation, rng, seeds, simulate};

/// The initial number of partitions.
const INITIAL_PARTITIONS: u32 = 64;

/// Returns the change that doubles the initial number of partitions.
pub(super) fn split() -> Change {
    Change::Split { partitions: Partitions::new(2 * INITIAL_PARTITIONS).unwrap() }
}

/// Scans a prefix in small pages, running `midway` during the scan. Returns the sorted keys.
async fn scan_keys(cluster: &Cluster, prefix: &str, midway: impl AsyncFn()) -> Vec<String> {
    let client = cluster.client(4).await;
    let options = ScanOptions { page: 5, keys_only: true, ..ScanOptions::default() };
    let mut scan = client.scan(prefix.to_owned(), options);
    let mut keys = Vec::new();
    while let Some((key, _)) = scan.next().await.unwrap() {
        keys.push(String::from_utf8(key.to_vec()).unwrap());
        if keys.len() == KEYS / 2 {
            midway().await;
        }
    }
    keys.sort();
    keys
}

/// All nodes restart at the end, to check that they have persisted the new number of partitions.
#[test]
fn scan_and_load_continue_through_two_splits() {
    simulate(1, 0.0, |simulation: Simulation| async move {
        let mut cluster = start_cluster(&simulation, 6, false).await;
        let client = cluster.client(1).await;
        let history = History::default();
        history.fill(&client, 0..4 * KEYS).await;
        let load = async {
            tokio::join!(
                history.writer(&client, simulation.rng("writer"), 0..KEYS, 20..100),
                history.reader(&client, simulation.rng("reader"), 0..4 * KEYS, 5..20),
            )
        };
        let events = async {
            let run_split = async || {
                commit_change(&cluster, 1, split()).await;
                wait_until_stable(&cluster).await;
            };
            let keys = scan_keys(&cluster, "key", run_split).await;
            let mut expected: Vec<String> = (0..4 * KEYS).map(|key| format!("key{key}")).collect();
            expected.sort();
            assert_eq!(keys, expected, "the scan must return each key once");
            commit_change(&cluster, 2, Change::Split { partitions: Partitions::new(4 * INITIAL_PARTITIONS).unwrap() })
                .await;
            wait_until_stable(&cluster).await;
            history.stop();
        };
        tokio::join!(load, events);
        converged(&cluster).await;
        for number in cluster.running() {
            cluster.crash(number);
            cluster.restart_node(number).await;
        }
        sleep(Duration::from_secs(10)).await;
        let partitions = cluster.layout_of(3).layout.current.partitions;
        assert_eq!(partitions.count(), 4 * INITIAL_PARTITIONS, "a node forgot the split");
        converged(&cluster).await;
        history.verify(&client).await;
    });
}

/// A cancelled split restores the previous partitions and owners, and can be requested again.
#[test]
fn cancelled_split_changes_nothing() {
    simulate(2, 0.0, |simulation: Simulation| async move {
        let cluster = start_cluster(&simulation, 6, false).await;
        let client = cluster.client(1).await;
        let history = History::default();
        history.fill(&client, 0..KEYS).await;
        let before = cluster.layout_of(1).layout.current;
        commit_change(&cluster, 1, split()).await;
        wait_for_stage(&cluster, Stage::Copying).await;
        cluster.change_layout(2, Change::Cancel).await.unwrap();
        wait_until_stable(&cluster).await;
        let after = cluster.layout_of(1).layout;
        assert_eq!((after.partitions().count(), &after.current), (INITIAL_PARTITIONS, &before));
        converged(&cluster).await;
        history.verify(&client).await;
        commit_change(&cluster, 1, split()).await;
        wait_until_stable(&cluster).await;
        converged(&cluster).await;
        history.verify(&client).await;
        assert!(cluster.layout_of(2).layout.current.has(&node(6)));
    });
}

/// Runs one scenario per seed. Eighteen seeds cover every combination of fault and stage.
fn run_scenarios(first: u64, kind: impl Fn(u64) -> ChangeKind) {
    let faults =
        [Fault::CrashLeader, Fault::CrashGaining, Fault::CrashOwner, Fault::Halves, Fault::Cancel, Fault::Conflict];
    let stages = [Stage::Spreading, Stage::Copying, Stage::Reading];
    let cases: Vec<(Fault, Stage)> = faults.iter().flat_map(|fault| stages.map(|stage| (*fault, stage))).collect();
    for (number, seed) in seeds(first, 3).enumerate() {
        let mut scenario = Scenario::draw(&mut rng(seed, "course"));
        // With a stride of 7, consecutive runs differ in both fault and stage, and all combinations occur.
        (scenario.fault, scenario.stage) = cases[number * 7 % cases.len()];
        scenario.kind = kind(seed);
        run_scenario(seed, scenario);
    }
}

/// `SIM_SEEDS` sets the number of seeds.
#[test]
fn split_survives_faults() {
    run_scenarios(2_000, |seed| if seed % 2 == 0 { ChangeKind::Split } else { ChangeKind::SplitAndJoin });
}

/// The hash trees must stay correct through a split and a change of the replication factor, in either order.
/// `SIM_SEEDS` sets the number of seeds.
#[test]
fn split_with_replication_factor_change_survives_faults() {
    run_scenarios(2_500, |seed| {
        let scenario = Scenario::draw_copies(&mut rng(seed, "copies"));
        let (from, to) = scenario.copies().expect("the scenario changes the replication factor");
        ChangeKind::SplitAndCopies { from, to }
    });
}
