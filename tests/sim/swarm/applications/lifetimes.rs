//! A client writes keys with a TTL through random nodes, and looks for them through others. While at most one clock is
//! wrong at a time, every key must outlive its TTL.

use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use tokio::time::Instant;

use crate::cluster::Cluster;
use crate::listeners::Listeners;
use crate::resp_client::Reply;
use crate::swarm::applications::{Application, Round, RoundResult, Verdict, call, ensure};
use crate::swarm::plan::{Feature, LIFETIMES, Plan};
use crate::swarm::violation::Violation;

const TTLS_S: [u64; 5] = [3, 6, 30, 600, 600];
/// Commands that give `$k` a TTL of `$t` seconds, and reply with `OK`.
const WRITES: [&str; 4] =
    ["SET $k v EX $t", "SET $k v NX EX $t", "SETEX $k $t v", "EVAL return(redis.call('SET',KEYS[1],'v','EX',$t)) 1 $k"];
/// Commands that reply with 1 if `$k` exists. They take the path of a read, and that of a write.
const PROBES: [&str; 2] = ["EXISTS $k", "EVAL return(redis.call('EXISTS',KEYS[1])) 1 $k"];
/// A reading of a clock is only as precise as its round trip, so a slow link can hide a jump of half a second. That can
/// happen once for the write and once for the read. Every larger jump exceeds the timeout of a reading.
const MEASUREMENT_ERROR: Duration = Duration::from_millis(1_050);

struct Written {
    key: String,
    /// The time until which the key must exist.
    live_until: Instant,
    /// The write, for the report of a violation.
    log: String,
}

pub(super) struct Lifetimes {
    listeners: Listeners,
    nodes: usize,
    has_several_wrong_clocks: bool,
    attempts: usize,
    /// The acknowledged writes of this round. All clocks may advance between rounds.
    written: Vec<Written>,
}

impl Lifetimes {
    pub(super) fn new(plan: &Plan, cluster: &Cluster) -> Self {
        Self {
            listeners: cluster.listeners.clone(),
            nodes: plan.nodes(),
            has_several_wrong_clocks: plan.has(Feature::SeveralWrongClocks),
            attempts: 0,
            written: Vec::new(),
        }
    }

    async fn write(&mut self, rng: &mut StdRng) {
        self.attempts += 1;
        let key = format!("{LIFETIMES}:{}", self.attempts);
        let node = rng.random_range(1..=self.nodes);
        let ttl_s = *TTLS_S.choose(rng).unwrap();
        let command = WRITES.choose(rng).unwrap().replace("$k", &key).replace("$t", &ttl_s.to_string());
        let live_until = Instant::now() + Duration::from_secs(ttl_s) - MEASUREMENT_ERROR;
        if call(&self.listeners, node, &command).await == Some(Reply::ok()) {
            self.written.push(Written { key, live_until, log: format!("{command} at n{node}") });
        }
    }

    async fn probe(&self, written: &Written, rng: &mut StdRng) -> Result<(), Violation> {
        let node = rng.random_range(1..=self.nodes);
        let command = PROBES.choose(rng).unwrap().replace("$k", &written.key);
        let is_gone = call(&self.listeners, node, &command).await == Some(Reply::Integer(0));
        let remaining = written.live_until.saturating_duration_since(Instant::now());
        ensure(!is_gone || remaining.is_zero() || self.has_several_wrong_clocks, || {
            format!("{command} at n{node} found no key {remaining:?} before the expiry of {}", written.log)
        })
    }
}

impl Application for Lifetimes {
    fn run<'a>(&'a mut self, round: &'a Round) -> Verdict<'a> {
        Box::pin(async move {
            let mut rng = round.rng("lifetimes");
            while round.next_burst(&mut rng).await {
                self.write(&mut rng).await;
                self.written.retain(|written| Instant::now() < written.live_until);
                for written in self.written.last().into_iter().chain(self.written.choose(&mut rng)) {
                    self.probe(written, &mut rng).await?;
                }
            }
            Ok(())
        })
    }

    fn verify<'a>(&'a mut self, round: &'a Round, _: RoundResult) -> Verdict<'a> {
        Box::pin(async move {
            let mut rng = round.rng("final lifetimes");
            for written in std::mem::take(&mut self.written) {
                self.probe(&written, &mut rng).await?;
            }
            Ok(())
        })
    }
}
