//! A cold start with an empty disk: one node misses some writes, all nodes stop, and another node loses its disk. The
//! nodes and some of their links then come up in a random order, with random delays.

use std::time::Duration;

use rand::RngExt;
use rand::seq::SliceRandom;
use tokio::time::sleep;

use crate::linearizable::Run;

/// The number of bursts that the stale node misses.
const MISSED_BURSTS: u32 = 3;
/// The number of bursts after each step. They begin at once, while the nodes are still connecting.
const STEP_BURSTS: u32 = 3;
/// The longest usual delay between two steps. It is twice the time for which requests wait for a node's startup check.
const DELAY_MAX: Duration = Duration::from_secs(6);
/// A delay that outlasts every timeout of recovery.
const LONG_DELAY: Duration = Duration::from_secs(65);

/// One step of a cold start.
#[derive(Debug, Clone, Copy)]
enum Step {
    Start(usize),
    /// The link between two nodes comes up.
    Link(usize, usize),
}

impl Run<'_> {
    /// Runs the clients before and during a cold start.
    pub(super) async fn cold_start(&mut self) {
        let mut rng = self.cluster.simulation.rng("cold start");
        let mut nodes = self.cluster.running();
        nodes.shuffle(&mut rng);
        let (stale, empty) = (nodes[0], nodes[1]);

        // Let the nodes exchange their first checkpoints.
        sleep(Duration::from_secs(2)).await;
        self.injector.log_event(&self.cluster, &format!("n{stale} stops"));
        self.cluster.stop(stale).await;
        self.phase("before the cold start", MISSED_BURSTS).await;

        self.injector.log_event(&self.cluster, &format!("all nodes stop, and n{empty} loses its disk"));
        for node in self.cluster.running() {
            match rng.random_range(0..4) {
                0 => drop(self.cluster.power_cut(node)),
                1 => self.cluster.crash(node),
                _ => self.cluster.stop(node).await,
            }
        }
        self.cluster.lose_disk(empty);
        if rng.random_bool(0.5) {
            self.cluster.lose_directory(empty);
        }

        let mut steps: Vec<Step> = nodes.iter().copied().map(Step::Start).collect();
        for (one, other) in nodes.iter().flat_map(|one| nodes.iter().map(move |other| (*one, *other))) {
            if one < other && rng.random_bool(if one == empty || other == empty { 0.5 } else { 0.1 }) {
                self.cluster.partition(&[one], &[other], true);
                steps.push(Step::Link(one, other));
            }
        }
        steps.shuffle(&mut rng);
        // The most dangerous orders are those in which the nodes that have the missed writes start last.
        if rng.random_bool(0.6) {
            steps.sort_by_key(|step| matches!(step, Step::Start(node) if ![stale, empty].contains(node)));
        }

        for step in steps {
            self.injector.log_event(&self.cluster, &format!("{step:?}"));
            match step {
                Step::Start(node) => self.cluster.restart_node(node).await,
                Step::Link(one, other) => self.cluster.partition(&[one], &[other], false),
            }
            // A single node is no majority, and its errors would only use up the keys' histories.
            let has_clients = self.cluster.running().len() > 1;
            if has_clients {
                self.phase(&format!("after {step:?}"), STEP_BURSTS).await;
            }
            if has_clients && rng.random_bool(0.25) {
                sleep(LONG_DELAY).await;
                self.phase(&format!("long after {step:?}"), STEP_BURSTS).await;
            } else {
                sleep(DELAY_MAX.mul_f64(rng.random())).await;
            }
        }
    }
}
