//! Sessions of the native client write with causal contexts to a namespace with sloppy quorums. No acknowledged write may
//! be lost, and no replaced value may return.

mod checker;
mod history;

use std::cell::RefCell;
use std::rc::Rc;

use dynamomini::client::{Client, GetOptions};
use dynamomini::types::Consistency;
use futures_util::future::join_all;

use self::checker::{MONOTONIC_CONTEXTS, find_violations};
use self::history::{FinalState, History, Worker, keys, values};
use crate::cluster::Cluster;
use crate::swarm::applications::{Aftermath, Application, Round, Verdict, ensure};
use crate::swarm::plan::{CARTS, Feature, Plan, namespace};

pub(super) struct Carts {
    client: Client,
    history: Rc<RefCell<History>>,
    workers: Vec<Worker>,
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
        Self { client, history, workers, collects_garbage: plan.has(Feature::GarbageCollection) }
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
        Box::pin(async move {
            join_all(workers.map(drive)).await;
            Ok(())
        })
    }

    fn verify<'a>(&'a mut self, round: &'a Round, aftermath: Aftermath) -> Verdict<'a> {
        Box::pin(async move {
            self.history.borrow_mut().close_pending_writes();
            let mut found = FinalState::new();
            for key in keys() {
                let all = || GetOptions { r: Some(Consistency::All), ..GetOptions::default() };
                let read = round.retry("read a cart", async || self.client.get_with(key.clone(), all()).await).await?;
                let expiry = read.siblings.iter().map(|sibling| sibling.expires_at);
                found.insert(key, values(&read).into_iter().map(|(_, value)| value).zip(expiry).collect());
            }

            let mut violations = find_violations(&self.history.borrow(), &found, aftermath.wall_ms);
            // A session may have read a write whose only copy was then lost. It continues without that write.
            violations.retain(|violation| !(aftermath.has_lost_data && violation.starts_with(MONOTONIC_CONTEXTS)));
            ensure(violations.is_empty(), || format!("carts: {violations:#?}, final state {found:?}"))
        })
    }
}
