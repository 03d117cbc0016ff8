//! Sessions of the native client write with causal contexts to a namespace with sloppy quorums. No acknowledged write may
//! be lost, and no replaced value may return. `updates` checks the same for a mergeable cart.

mod checker;
mod history;
mod updates;

use std::cell::RefCell;
use std::rc::Rc;

use dynamomini::client::{Client, GetOptions};
use dynamomini::types::Consistency;
use futures_util::future::join_all;

use self::checker::{MONOTONIC_CONTEXTS, find_violations};
pub(super) use self::history::Outcome;
use self::history::{FinalState, History, Worker, keys, values};
use self::updates::Shoppers;
pub(super) use self::updates::outcome;
use crate::cluster::Cluster;
use crate::swarm::applications::{Application, Round, RoundResult, Verdict, ensure};
use crate::swarm::plan::{CARTS, Feature, Plan, namespace};
use crate::world::simulate;

pub(super) struct Carts {
    client: Client,
    history: Rc<RefCell<History>>,
    workers: Vec<Worker>,
    shoppers: Shoppers,
    collects_garbage: bool,
}

impl Carts {
    pub(super) fn new(plan: &Plan, cluster: &Cluster, client: &Client) -> Self {
        let (client, history) = (client.in_namespace(namespace(CARTS)), Rc::<RefCell<History>>::default());
        let worker = |number| {
            let (rng, network) = (plan.rng(&format!("cart {number}")), cluster.network.clone());
            Worker::new(number, &client, plan.has(Feature::LastWriteWins), rng, network, history.clone())
        };
        let workers = (1..=2).map(worker).collect();
        Self { shoppers: Shoppers::new(&client), client, history, workers, collects_garbage: plan.collects_garbage() }
    }
}

impl Application for Carts {
    fn run<'a>(&'a mut self, round: &'a Round) -> Verdict<'a> {
        // The checker assumes that a context never shrinks, but it does when a tombstone is removed. Later rounds then
        // only verify that the results of the first still hold.
        let is_active = round.index == 0 || !self.collects_garbage;
        let workers = self.workers.iter_mut().zip(1..).filter(move |_| is_active);
        let drive = async |(worker, number): (&mut Worker, usize)| {
            round.drive(&format!("cart {number}"), async || worker.step().await).await;
        };
        let shoppers = &self.shoppers;
        Box::pin(async move {
            tokio::join!(join_all(workers.map(drive)), shoppers.run(round));
            Ok(())
        })
    }

    fn verify<'a>(&'a mut self, round: &'a Round, outcome: RoundResult) -> Verdict<'a> {
        Box::pin(async move {
            self.history.borrow_mut().close_pending_writes();
            let mut found = FinalState::new();
            for key in keys() {
                let all = || GetOptions { r: Some(Consistency::All), ..GetOptions::default() };
                let read = round.retry("read a cart", async || self.client.get_with(key.clone(), all()).await).await?;
                let expiry = read.siblings.iter().map(|sibling| sibling.expires_at);
                found.insert(key, values(&read).into_iter().map(|(_, value)| value).zip(expiry).collect());
            }

            let mut violations = find_violations(&self.history.borrow(), &found, outcome.wall_ms);
            // A session may have read a write whose only copy was then lost. It continues without that write.
            violations.retain(|violation| !(outcome.has_lost_data && violation.starts_with(MONOTONIC_CONTEXTS)));
            ensure(violations.is_empty(), || format!("carts: {violations:#?}, final state {found:?}"))?;
            self.shoppers.verify(round).await
        })
    }
}

/// A write is only durable while fewer than W nodes lose it. This test erases W disks, which the checker must notice.
#[test]
fn checker_detects_loss_of_w_disks() {
    let violation = simulate(1, 0.1, |simulation| async move {
        let mut plan = Plan::new(1).only(|_| false);
        plan.features.insert(Feature::Carts);
        let mut cluster = Cluster::start_with(simulation.clone(), plan.conditions(), plan.setup()).await;
        let mut carts = Carts::new(&plan, &cluster, &cluster.client(1).await);
        cluster.crash(3);
        for _ in 0..50 {
            carts.workers[0].step().await;
        }
        for node in [1, 2] {
            cluster.crash(node);
            cluster.lose_disk(node);
        }
        for node in 1..=3 {
            cluster.restart_node(node).await;
        }

        let round = Round::new(0, &plan, simulation);
        round.finish();
        carts.verify(&round, RoundResult { wall_ms: 0, has_lost_data: true }).await.unwrap_err()
    });
    assert!(violation.details.contains("acknowledged writes survive"), "{violation}");
}
