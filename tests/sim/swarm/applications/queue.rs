//! A producer adds jobs to a list of an atomic namespace, and consumers take them with blocking commands. No job may be
//! taken twice, and a job may vanish only with a `BLPOP` whose outcome its client has not learned.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;

use futures_util::future::join_all;
use rand::RngExt;
use rand::rngs::StdRng;

use crate::cluster::Cluster;
use crate::listeners::Listeners;
use crate::resp_client::Reply;
use crate::swarm::applications::{Application, Round, RoundResult, Verdict, call, ensure};
use crate::swarm::plan::{Plan, QUEUE};
use crate::swarm::summary::{Situation, encountered};

const CONSUMERS: usize = 3;

pub(super) struct Queue {
    listeners: Listeners,
    nodes: usize,
    jobs: Cell<usize>,
    acknowledged: RefCell<BTreeSet<Reply>>,
    /// The jobs that `BLPOP` has returned.
    popped: RefCell<Vec<Reply>>,
    /// The jobs that `BLMOVE` has returned.
    moved: RefCell<Vec<Reply>>,
    uncertain_pops: Cell<usize>,
}

impl Queue {
    pub(super) fn new(plan: &Plan, cluster: &Cluster) -> Self {
        let (jobs, acknowledged, popped, moved, uncertain_pops) = Default::default();
        Self {
            listeners: cluster.listeners.clone(),
            nodes: plan.nodes(),
            jobs,
            acknowledged,
            popped,
            moved,
            uncertain_pops,
        }
    }

    async fn produce(&self, rng: &mut StdRng) {
        let job = self.jobs.replace(self.jobs.get() + 1).to_string();
        let reply = call(&self.listeners, rng.random_range(1..=self.nodes), &format!("RPUSH {QUEUE}:todo {job}")).await;
        self.acknowledged.borrow_mut().extend(matches!(reply, Some(Reply::Integer(_))).then(|| Reply::bulk(job)));
    }

    async fn consume(&self, rng: &mut StdRng) {
        // The client gives up on the longest timeout by closing its connection.
        let (node, seconds) = (rng.random_range(1..=self.nodes), ["0.02", "0.3", "0"][rng.random_range(0..3)]);
        if rng.random_bool(0.5) {
            let reply =
                call(&self.listeners, node, &format!("BLMOVE {QUEUE}:todo {QUEUE}:done LEFT RIGHT {seconds}")).await;
            return self.moved.borrow_mut().extend(reply.filter(|reply| matches!(reply, Reply::Bulk(_))));
        }
        match call(&self.listeners, node, &format!("BLPOP {QUEUE}:other {QUEUE}:todo {seconds}")).await {
            Some(Reply::Array(mut items)) => {
                encountered(Situation::BlockingPop);
                self.popped.borrow_mut().extend(items.pop());
            }
            Some(reply) if !reply.is_error_with("UNCERTAIN") => {}
            _ => self.uncertain_pops.set(self.uncertain_pops.get() + 1),
        }
    }
}

impl Application for Queue {
    fn run<'a>(&'a mut self, round: &'a Round) -> Verdict<'a> {
        let this = &*self;
        let clients = (0..=CONSUMERS).map(async move |number| {
            let mut rng = round.rng(&format!("queue {number}"));
            let step = async || if number == 0 { this.produce(&mut rng).await } else { this.consume(&mut rng).await };
            round.drive(&format!("bursts of queue {number}"), step).await;
        });
        Box::pin(async move {
            join_all(clients).await;
            Ok(())
        })
    }

    fn verify<'a>(&'a mut self, round: &'a Round, _: RoundResult) -> Verdict<'a> {
        Box::pin(async move {
            let mut lists = Vec::new();
            for name in ["todo", "done"] {
                let read = async || match call(&self.listeners, 1, &format!("LRANGE {QUEUE}:{name} 0 -1")).await {
                    Some(Reply::Array(jobs)) => Ok(jobs),
                    failure => Err(failure),
                };
                lists.push(round.retry("read the queue", read).await?);
            }
            let (moved, all) = (self.moved.borrow(), [&lists.concat()[..], &self.popped.borrow()].concat());
            let is_unique = |jobs: &[Reply]| BTreeSet::from_iter(jobs).len() == jobs.len();
            ensure(is_unique(&all) && is_unique(&moved), || format!("a job is repeated in {all:?} or {moved:?}"))?;
            ensure(moved.iter().all(|job| lists[1].contains(job)), || {
                format!("{:?} lacks some of {moved:?}", lists[1])
            })?;
            let lost = Vec::from_iter(self.acknowledged.borrow().iter().filter(|job| !all.contains(job)).cloned());
            let uncertain = self.uncertain_pops.get();
            ensure(lost.len() <= uncertain, || format!("the jobs {lost:?} are lost, with {uncertain} uncertain pops"))
        })
    }
}
