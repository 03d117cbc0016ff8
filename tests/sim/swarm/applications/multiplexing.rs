//! Redis clients send commands to an atomic namespace without waiting for the replies, while another client writes too.

use futures_util::future::join;
use rand::RngExt;
use rand::seq::IndexedRandom;

use crate::cluster::Cluster;
use crate::listeners::Listeners;
use crate::multiplexed::{Load, check_order};
use crate::swarm::applications::{Application, CLIENT_TIMEOUT, Round, RoundResult, Verdict, call, ensure};
use crate::swarm::plan::{MULTIPLEXED, Plan};

pub(super) struct Multiplexing {
    listeners: Listeners,
    nodes: usize,
    connections: usize,
    disorder: Option<String>,
}

impl Multiplexing {
    pub(super) fn new(plan: &Plan, cluster: &Cluster) -> Self {
        Self { listeners: cluster.listeners.clone(), nodes: plan.nodes(), connections: 0, disorder: None }
    }
}

impl Application for Multiplexing {
    fn run<'a>(&'a mut self, round: &'a Round) -> Verdict<'a> {
        Box::pin(async move {
            let counter = format!("{MULTIPLEXED}:counter");
            let (listeners, nodes) = (self.listeners.clone(), self.nodes);
            let mut rng = round.rng("node of the counter");
            let increment = round.drive("counter", async || {
                call(&listeners, rng.random_range(1..=nodes), &format!("INCR {counter}")).await;
            });
            let multiplex = async {
                let mut rng = round.rng("multiplexing");
                while round.next_burst(&mut rng).await {
                    let node = rng.random_range(1..=nodes);
                    if !listeners.is_open(node) {
                        continue;
                    }
                    self.connections += 1;
                    let load = Load {
                        log: &format!("{MULTIPLEXED}:log{}", self.connections),
                        counter: &counter,
                        commands: 16,
                        interval: round.width / 12,
                        write_share: *[0.0, 0.2, 0.8].choose(&mut rng).unwrap(),
                        patience: CLIENT_TIMEOUT,
                    };
                    let calls = load.run(listeners.connection(node), &mut rng).await;
                    self.disorder = self.disorder.take().or(check_order(&calls).err());
                }
            };
            join(increment, multiplex).await;
            Ok(())
        })
    }

    fn verify<'a>(&'a mut self, _: &'a Round, result: RoundResult) -> Verdict<'a> {
        let disorder = self.disorder.take().filter(|_| !result.has_lost_data);
        Box::pin(async move { ensure(disorder.is_none(), || disorder.unwrap_or_default()) })
    }
}
