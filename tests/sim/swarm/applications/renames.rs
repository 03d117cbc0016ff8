//! One Redis client appends to a key while another renames it to a new name each time. No acknowledged append may be lost.
//! The same holds for a key onto which a result is stored.

use std::collections::BTreeSet;

use rand::RngExt;
use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::listeners::Listeners;
use crate::resp_client::Reply;
use crate::swarm::applications::{Application, Round, RoundResult, Verdict, call, ensure};
use crate::swarm::plan::{Plan, SHARED};

pub(super) struct Renames {
    listeners: Listeners,
    nodes: usize,
    /// The number of steps so far. Step `n` appends `n`, and renames the source to `key(n)`.
    steps: usize,
    acknowledged: Vec<usize>,
    /// The members that were added to the destination of the unions.
    added: Vec<usize>,
}

/// Returns the destination of a step, or the source for zero.
fn key(step: usize) -> String {
    format!("{SHARED}:renamed{step}")
}

impl Renames {
    pub(super) fn new(plan: &Plan, cluster: &Cluster) -> Self {
        Self {
            listeners: cluster.listeners.clone(),
            nodes: plan.nodes(),
            steps: 0,
            acknowledged: Vec::new(),
            added: Vec::new(),
        }
    }
}

impl Application for Renames {
    fn run<'a>(&'a mut self, round: &'a Round) -> Verdict<'a> {
        Box::pin(async move {
            let mut rng = round.rng("renames");
            while round.next_burst(&mut rng).await {
                self.steps += 1;
                let [renamer, writer] = [(); 2].map(|()| rng.random_range(1..=self.nodes));
                let rename = format!("RENAME {} {}", key(0), key(self.steps));
                let (append, delay) = (format!("APPEND {} {},", key(0), self.steps), round.width.mul_f64(rng.random()));
                let (_, appended) = tokio::join!(call(&self.listeners, renamer, &rename), async {
                    sleep(delay).await;
                    call(&self.listeners, writer, &append).await
                });
                self.acknowledged.extend(matches!(appended, Some(Reply::Integer(_))).then_some(self.steps));

                let store = format!("SUNIONSTORE {SHARED}:union {SHARED}:union {SHARED}:empty");
                let add = format!("SADD {SHARED}:union {}", self.steps);
                let (_, added) = tokio::join!(call(&self.listeners, renamer, &store), async {
                    sleep(delay).await;
                    call(&self.listeners, writer, &add).await
                });
                self.added.extend(matches!(added, Some(Reply::Integer(_))).then_some(self.steps));
            }
            Ok(())
        })
    }

    fn verify<'a>(&'a mut self, round: &'a Round, _: RoundResult) -> Verdict<'a> {
        Box::pin(async move {
            let read = async || match call(&self.listeners, 1, &format!("SMEMBERS {SHARED}:union")).await {
                Some(Reply::Array(members)) => Ok(members),
                failure => Err(failure),
            };
            let members = round.retry("read a union", read).await?;
            for step in &self.added {
                ensure(members.contains(&Reply::bulk(step.to_string())), || format!("a union has lost member {step}"))?;
            }

            let mut found = BTreeSet::new();
            for step in 0..=self.steps {
                let read = async || match call(&self.listeners, 1, &format!("GET {}", key(step))).await {
                    Some(Reply::Bulk(value)) => Ok(String::from_utf8(value).unwrap()),
                    Some(Reply::Nil) => Ok(String::new()),
                    failure => Err(failure),
                };
                let value = round.retry("read a renamed key", read).await?;
                found.extend(value.split_terminator(',').map(|number| number.parse::<usize>().unwrap()));
            }
            let lost: Vec<&usize> = self.acknowledged.iter().filter(|step| !found.contains(step)).collect();
            ensure(lost.is_empty(), || format!("renames have lost the appends {lost:?}"))
        })
    }
}
