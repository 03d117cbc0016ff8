//! Redis clients and native clients contend for a few keys of the default namespace. Each key's history must be
//! linearizable, and the liveness checker judges every request.

use std::cell::Ref;
use std::time::Duration;

use dynamomini::client::Client;
use futures_util::future::join_all;
use rand::RngExt;
use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::linearizability::history::History;
use crate::linearizability::workload::{NativeClient, Options, RedisClient, Workload};
use crate::listeners::Listeners;
use crate::swarm::applications::{Application, CLIENT_TIMEOUT, Round, RoundResult, START_TIMEOUT, Verdict};
use crate::swarm::faults::CLIENT_HOSTS;
use crate::swarm::plan::{Feature, Plan};
use crate::swarm::violation::Symptom;

const REDIS_CLIENTS: usize = 5;

pub(crate) struct Registers {
    workload: Workload,
    listeners: Listeners,
    redis_clients: usize,
    /// The native clients, with the names under which the history lists them.
    native_clients: Vec<(Client, String)>,
    verifier: Client,
}

/// Creates the workload. The times in its history count from this call.
pub(crate) fn workload(plan: &Plan) -> Workload {
    let mut rng = plan.rng("registers");
    let options = Options {
        hot_keys: rng.random_range(2..=3),
        expiry: plan.has(Feature::Expiry),
        transactions: plan.has(Feature::Transactions),
        scripts: plan.has(Feature::Scripts),
        sketch_counts: true,
        tombstones_removable: plan.collects_garbage(),
        reconnect_probability: 0.05,
        timeout: CLIENT_TIMEOUT,
        start_timeout: START_TIMEOUT,
    };
    Workload::new(options, &mut rng)
}

impl Registers {
    pub(crate) async fn new(plan: &Plan, workload: Workload, cluster: &Cluster, client: &Client) -> Self {
        let mut native_clients = Vec::new();
        if plan.has(Feature::NativeClients) {
            let pin = plan.rng("pin").random_range(1..=2);
            let pinned = cluster.pinned(CLIENT_HOSTS[1] - 100, pin).await;
            native_clients = ["native1", "native2"].map(|name| (client.clone(), name.to_owned())).into();
            native_clients.push((pinned, format!("native3@n{pin}")));
        }
        let redis_clients = if plan.has(Feature::RedisClients) { REDIS_CLIENTS } else { 0 };
        Self { workload, listeners: cluster.listeners.clone(), redis_clients, native_clients, verifier: client.clone() }
    }

    pub(crate) fn history(&self) -> Ref<'_, History> {
        self.workload.history()
    }

    /// Returns the number of keys that exist at `wall_ms`, which must be after `verify`. Even a short TTL can outlast
    /// `verify`, if the clock that set it was ahead.
    pub(crate) fn live_keys(&self, wall_ms: u64) -> usize {
        self.workload.live_keys(wall_ms)
    }

    /// Deletes the contended keys, so that later requests meet their tombstones.
    pub(crate) async fn delete_hot_keys(&self, round: &Round) {
        RedisClient::new(&self.workload, &self.listeners, 0, round.rng("deleter")).delete_hot_keys().await;
    }
}

impl Application for Registers {
    fn run<'a>(&'a mut self, round: &'a Round) -> Verdict<'a> {
        let Self { workload, listeners, redis_clients, native_clients, .. } = &*self;
        let redis = (1..=*redis_clients).map(async |number| {
            let mut client = RedisClient::new(workload, listeners, number, round.rng(&format!("redis {number}")));
            round.drive(&format!("bursts of redis {number}"), async || client.step().await).await;
        });
        let native = native_clients.iter().map(async |(client, name)| {
            let mut client = NativeClient::new(workload, client.clone(), name, round.rng(name));
            round.drive(&format!("bursts of {name}"), async || client.step().await).await;
        });
        Box::pin(async move {
            tokio::join!(join_all(redis), join_all(native));
            Ok(())
        })
    }

    /// Reads every key, which reveals lost and late writes.
    fn verify<'a>(&'a mut self, round: &'a Round, _: RoundResult) -> Verdict<'a> {
        Box::pin(async move {
            let failed = |error| Symptom::NoRecovery.with(error);
            // Sending every kind of command takes longer than the rest of a round, so only some rounds do it.
            if round.rng("every command").random_bool(0.05) {
                let mut client = RedisClient::new(&self.workload, &self.listeners, 0, round.rng("redis verifier"));
                client.run_every_command().await.map_err(failed)?;
            }
            // Let the short TTLs run out, so that the reads would reveal a key that fails to expire.
            sleep(Duration::from_secs(1)).await;
            let mut client = NativeClient::new(&self.workload, self.verifier.clone(), "native0", round.rng("verifier"));
            client.run_every_command().await.map_err(failed)
        })
    }
}
