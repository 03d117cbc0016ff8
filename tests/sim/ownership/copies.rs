//! The replication factor of one namespace changes, while the replication factor of a second namespace stays the same.

use std::time::Duration;

use dynamomini::client::Client;
use dynamomini::types::Namespace;
use dynamomini_model::version::RequestId;
use dynamomini_placement::layout::Change;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::rpc::{KeyContext, PutItem, PutRequest, Reply, Request};
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, Setup, second_namespace};
use crate::layouts::{converged, wait_until_stable};
use crate::network::Conditions;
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

/// Overwrites the key `k` with the sequence number of the request. The request is a retry if `first_sent` is given.
async fn overwrite(cluster: &Cluster, sequence: u64, first_sent: Option<Instant>) -> Result<(), ServeError> {
    let item = PutItem {
        key: Blob::copy(b"k"),
        value: Some(Blob::copy(sequence.to_string().as_bytes())),
        context: KeyContext::default(),
        request: RequestId { client: 42, sequence },
        ttl: None,
        condition: None,
    };
    let mut request = Request::Set(PutRequest {
        namespace: Namespace::default(),
        items: vec![item],
        w: None,
        sloppy: None,
        retry: first_sent.is_some(),
        attempt: None,
    });
    if let Some(first_sent) = first_sent {
        request = request.into_retry(u64::try_from(first_sent.elapsed().as_millis()).unwrap());
    }
    match cluster.request_as("admin/writer", 1, request).await.unwrap() {
        Reply::Put(mut outcomes) => outcomes.remove(0).map(drop),
        other => panic!("{other:?}"),
    }
}

/// Three writes are retried after the replication factor has changed. Only the first attempt of write 1 has arrived.
#[test]
fn owners_remember_requests_unless_copies_are_removed() {
    simulate(1, 0.0, |simulation| async move {
        let setup = Setup { nodes: 4, ..durable_setup(false) };
        let cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
        let client = cluster.client(1).await;
        let value = async || client.get("k").await.unwrap().siblings[0].value.clone();
        // A node's history begins when its startup check has ended.
        sleep(Duration::from_secs(10)).await;

        let first_sent = Some(Instant::now());
        overwrite(&cluster, 1, None).await.unwrap();
        // These writes displace the first one from the list of requests in the record.
        for _ in 0..12 {
            client.set("k", "later").await.unwrap();
        }

        commit_change(&cluster, 1, set_copies(4)).await;
        wait_until_stable(&cluster).await;
        overwrite(&cluster, 1, first_sent).await.unwrap();
        assert_eq!(value().await, "later");
        overwrite(&cluster, 2, first_sent).await.unwrap();
        assert_eq!(value().await, "2");

        // The remaining owner may have missed a write that the others have applied.
        let first_sent = Some(Instant::now());
        commit_change(&cluster, 1, set_copies(1)).await;
        wait_until_stable(&cluster).await;
        let error = overwrite(&cluster, 3, first_sent).await.unwrap_err();
        assert!(format!("{error:?}").contains("cannot tell whether an earlier attempt"), "{error}");
        assert_eq!(value().await, "2");
    });
}
