//! A Redis client pipelines a job and then its announcement, while a worker at another node waits for the announcement.
//! With the default order, the worker finds every job whose write was acknowledged.

use rand::RngExt;
use tokio::time::{sleep, timeout};

use crate::cluster::Cluster;
use crate::listeners::Listeners;
use crate::resp_client::Reply;
use crate::swarm::applications::{Application, CLIENT_TIMEOUT, Round, Verdict, call, ensure};
use crate::swarm::plan::{Plan, SHARED};

/// The number of times that the worker looks for an announcement.
const POLLS: u32 = 4;

pub(super) struct Pipelines {
    listeners: Listeners,
    nodes: usize,
    jobs: usize,
}

impl Pipelines {
    pub(super) fn new(plan: &Plan, cluster: &Cluster) -> Self {
        Self { listeners: cluster.listeners.clone(), nodes: plan.nodes(), jobs: 0 }
    }

    /// Writes both keys in one pipeline. Returns whether the write of the job was acknowledged.
    async fn produce(&self, node: usize, job: &str, flag: &str) -> Option<bool> {
        let mut connection = self.listeners.is_open(node).then(|| self.listeners.connection(node))?;
        connection.send(&[format!("HSET {job} text hello"), format!("SET {flag} 1")]).await.ok()?;
        let reply = timeout(CLIENT_TIMEOUT, connection.receive()).await.ok()?.ok()?;
        // The connection stays open until the announcement has had its turn.
        timeout(CLIENT_TIMEOUT, connection.receive()).await.ok();
        Some(!reply.is_error())
    }

    /// Returns whether the job was missing after its announcement had been seen.
    async fn misses_job(&self, round: &Round, node: usize, job: &str, flag: &str) -> bool {
        for _ in 0..POLLS {
            if call(&self.listeners, node, &format!("EXISTS {flag}")).await == Some(Reply::Integer(1)) {
                return call(&self.listeners, node, &format!("EXISTS {job}")).await == Some(Reply::Integer(0));
            }
            sleep(round.width / POLLS).await;
        }
        false
    }
}

impl Application for Pipelines {
    fn run<'a>(&'a mut self, round: &'a Round) -> Verdict<'a> {
        Box::pin(async move {
            let mut rng = round.rng("pipelines");
            while round.next_burst(&mut rng).await {
                self.jobs += 1;
                let job = format!("{SHARED}:job{}", self.jobs);
                let flag = format!("{job}:ready");
                let [producer, worker] = [(); 2].map(|()| rng.random_range(1..=self.nodes));
                let (is_acknowledged, is_missed) =
                    tokio::join!(self.produce(producer, &job, &flag), self.misses_job(round, worker, &job, &flag));
                ensure(!is_missed || is_acknowledged != Some(true), || format!("{flag} has overtaken {job}"))?;
            }
            Ok(())
        })
    }
}
