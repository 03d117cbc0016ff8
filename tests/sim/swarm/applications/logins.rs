//! Web sessions over the Redis protocol, at `local-quorum` if the first site has several nodes. A user logs in, and one
//! node then refreshes the session while another ends or replaces it. The refresh must not undo that overwrite.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::listeners::Listeners;
use crate::resp_client::Reply;
use crate::swarm::applications::{Application, Round, RoundResult, Verdict, call, ensure};
use crate::swarm::plan::{LOGINS, Plan};

/// Commands that depend on the session's value and keep it. Their TTL outlasts the run.
const REFRESHES: [&str; 3] =
    ["EXPIRE $k 10000000", "GETEX $k EX 10000000", "EVAL return(redis.call('PERSIST',KEYS[1])) 1 $k"];

/// A session whose login was acknowledged.
struct Login {
    key: String,
    /// The replies that `GET` may return in the end.
    allowed: Vec<Reply>,
    /// The commands and their replies, for the report of a violation.
    log: String,
}

pub(crate) struct Logins {
    listeners: Listeners,
    /// The nodes of the first site.
    nodes: Vec<usize>,
    /// The longest time between the starts of a refresh and of an overwrite.
    race: Duration,
    attempts: usize,
    acknowledged: Vec<Login>,
    keys: Rc<RefCell<Vec<String>>>,
}

impl Logins {
    pub(crate) fn new(plan: &Plan, cluster: &Cluster) -> Self {
        let nodes = (1..=plan.site_size().unwrap_or(plan.nodes())).collect();
        let race = 6 * plan.conditions().latency + 2 * plan.distance();
        Self {
            listeners: cluster.listeners.clone(),
            nodes,
            race,
            attempts: 0,
            acknowledged: Vec::new(),
            keys: Rc::default(),
        }
    }

    /// Returns a list to which the key of each acknowledged login is added.
    pub(crate) fn acknowledged_keys(&self) -> Rc<RefCell<Vec<String>>> {
        self.keys.clone()
    }

    async fn step(&mut self, rng: &mut StdRng) {
        self.attempts += 1;
        let key = format!("{LOGINS}:{}", self.attempts);
        let [first, second, third] = [(); 3].map(|()| *self.nodes.choose(rng).unwrap());
        if call(&self.listeners, first, &format!("SET {key} old EX 9000000")).await != Some(Reply::ok()) {
            return;
        }

        let refresh = REFRESHES.choose(rng).unwrap().replace("$k", &key);
        let (overwrite, result) = if rng.random() {
            (format!("DEL {key}"), Reply::Nil)
        } else {
            (format!("SET {key} new"), Reply::bulk("new"))
        };
        let delay = self.race.mul_f64(rng.random());
        let (refreshed, overwritten) = tokio::join!(call(&self.listeners, second, &refresh), async {
            sleep(delay).await;
            call(&self.listeners, third, &overwrite).await
        });

        let allowed = match &overwritten {
            Some(reply) if !reply.is_error() => vec![result],
            Some(reply) if !reply.is_error_with("UNCERTAIN") => vec![Reply::bulk("old")],
            _ => vec![result, Reply::bulk("old")],
        };
        let log =
            format!("{refresh} at n{second} returned {refreshed:?}, {overwrite} at n{third} returned {overwritten:?}");
        self.keys.borrow_mut().push(key.clone());
        self.acknowledged.push(Login { key, allowed, log });
    }
}

impl Application for Logins {
    fn run<'a>(&'a mut self, round: &'a Round) -> Verdict<'a> {
        Box::pin(async move {
            let mut rng = round.rng("logins");
            while round.next_burst(&mut rng).await {
                self.step(&mut rng).await;
            }
            Ok(())
        })
    }

    fn verify<'a>(&'a mut self, round: &'a Round, _: RoundResult) -> Verdict<'a> {
        Box::pin(async move {
            for Login { key, allowed, log } in &self.acknowledged {
                let read = async || match call(&self.listeners, 1, &format!("GET {key}")).await {
                    Some(reply) if !reply.is_error() => Ok(reply),
                    failure => Err(failure),
                };
                let found = round.retry("read a login", read).await?;
                ensure(allowed.contains(&found), || format!("{key} holds {found} after {log}"))?;
            }
            Ok(())
        })
    }
}
