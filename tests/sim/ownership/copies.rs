//! The replication factor of one namespace changes, while the replication factor of a second namespace stays the same.

use dynamomini::client::Client;
use dynamomini::placement::layout::Change;
use dynamomini::types::Namespace;

use crate::cluster::{Setup, second_namespace};
use crate::ownership::checks::{converged, wait_until_stable};
use crate::ownership::history::History;
use crate::ownership::{
    KEYS, Scenario, commit_change, durable_setup, incomplete_replicas, run_scenario, start_cluster_with,
};
use crate::world::{Simulation, rng, seeds, simulate};

/// Returns the change that sets the replication factor of the default namespace.
pub(super) fn set_copies(n: u8) -> Change {
    Change::Copies { namespace: Namespace::default(), n }
}

/// Reads and writes on the second namespace, if the scenario has one. Changing the replication factor of the default
/// namespace must not affect them.
pub(super) struct SecondaryLoad {
    pub(super) history: History,
    client: Option<Client>,
}

impl SecondaryLoad {
    pub(super) async fn start(client: &Client, scenario: &Scenario) -> Self {
        let client = scenario.copies().is_some().then(|| client.in_namespace(second_namespace()));
        let history = History::sloppy(scenario.sloppy);
        if let Some(client) = &client {
            history.fill(client, 0..KEYS / 2).await;
        }
        Self { history, client }
    }

    pub(super) async fn load(&self, simulation: &Simulation) {
        let Some(client) = &self.client else { return };
        self.history.load(simulation, (client, client), 0..KEYS / 2, 50..400).await;
    }

    pub(super) async fn verify(&self) {
        if let Some(client) = &self.client {
            self.history.verify(client).await;
        }
    }
}

/// The replication factor drops from three to one. The remaining owner may have missed an acknowledged write.
/// `SIM_SEEDS` sets the number of seeds.
#[test]
fn last_owner_fetches_missed_writes_before_serving_alone() {
    for seed in seeds(750, 1) {
        simulate(seed, 0.0, |simulation| incomplete_replicas(simulation, true));
    }
}

/// `SIM_SEEDS` sets the number of seeds.
#[test]
fn replication_factor_change_survives_faults() {
    for seed in seeds(1_900, 3) {
        run_scenario(seed, Scenario::draw_copies(&mut rng(seed, "course")));
    }
}

#[test]
fn replication_factor_grows_and_shrinks_under_load() {
    simulate(1, 0.0, |simulation| async move {
        let cluster =
            start_cluster_with(&simulation, Setup { nodes: 5, copies: Some(1), ..durable_setup(false) }).await;
        let (one, two) = (cluster.client(1).await, cluster.client(2).await);
        let history = History::default();
        history.fill(&one, 0..KEYS).await;
        let load = history.load(&simulation, (&one, &two), 0..KEYS, 20..250);
        let events = async {
            for n in [3, 2, 5, 1] {
                commit_change(&cluster, 1, set_copies(n)).await;
                wait_until_stable(&cluster).await;
                converged(&cluster).await;
            }
            history.stop();
        };
        tokio::join!(load, events);
        history.verify(&one).await;
    });
}
