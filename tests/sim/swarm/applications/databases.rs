//! Clients add and remove the keys of an atomic database, list them in a set, and flush the database. In every transaction,
//! `SCAN`, `DBSIZE` and `EXISTS` must agree with that set.

use futures_util::future::try_join_all;
use rand::RngExt;
use rand::rngs::StdRng;

use crate::cluster::Cluster;
use crate::listeners::Listeners;
use crate::resp_client::Reply;
use crate::swarm::applications::{Application, Round, RoundResult, Verdict, ensure, pipeline};
use crate::swarm::plan::Plan;
use crate::swarm::summary::{Situation, encountered};
use crate::swarm::violation::Violation;

const CLIENTS: usize = 2;
const KEYS: usize = 24;

/// Runs the commands in `ARGV`, and then returns the number of keys in the set, and the differences of three other
/// counts from that number. `ARGV[1]` is the number of keys that may exist.
const SCRIPT: &str = "for index=2,#ARGV do local command={} \
                      for word in string.gmatch(ARGV[index],'[^,]+') do table.insert(command,word) end \
                      redis.call(unpack(command)) end \
                      local cursor,scanned,existing='0',0,0 \
                      repeat local page=redis.call('scan',cursor,'match','k*','count',5) \
                      cursor=page[1] scanned=scanned+#page[2] until cursor=='0' \
                      for key=1,tonumber(ARGV[1]) do existing=existing+redis.call('exists','k'..key) end \
                      local listed=redis.call('scard','set') \
                      local counted=redis.call('dbsize')-redis.call('exists','set') \
                      return {listed,scanned-listed,existing-listed,counted-listed}";

pub(super) struct Databases {
    listeners: Listeners,
    nodes: usize,
}

impl Databases {
    pub(super) fn new(plan: &Plan, cluster: &Cluster) -> Self {
        Self { listeners: cluster.listeners.clone(), nodes: plan.nodes() }
    }

    /// Applies changes and checks the result, in one script. Returns whether the script has succeeded.
    async fn change(&self, node: usize, changes: &[String]) -> Result<bool, Violation> {
        let script = format!("EVAL {} 0 {KEYS} {}", SCRIPT.replace(' ', "\t"), changes.join(" "));
        let reply = pipeline(&self.listeners, node, &["SELECT 1", script.trim_end()]).await;
        let Some(Reply::Array(counts)) = reply else { return Ok(false) };
        let agree = counts[1..].iter().all(|difference| *difference == Reply::Integer(0));
        ensure(agree, || {
            format!("after {changes:?}, the set's size and the excess of SCAN, EXISTS and DBSIZE are {counts:?}")
        })?;
        Ok(true)
    }

    async fn use_database(&self, round: &Round, mut rng: StdRng) -> Result<(), Violation> {
        while round.next_burst(&mut rng).await {
            let node = rng.random_range(1..=self.nodes);
            if rng.random_bool(0.1) {
                if pipeline(&self.listeners, node, &["SELECT 1", "FLUSHDB"]).await == Some(Reply::ok()) {
                    encountered(Situation::FlushedDatabase);
                }
                continue;
            }
            let mut changes = Vec::new();
            for _ in 0..rng.random_range(0..8) {
                let key = rng.random_range(1..=KEYS);
                match rng.random_range(0..30) {
                    0 => changes.push("flushdb".to_owned()),
                    1..6 => changes.extend([format!("del,k{key}"), format!("srem,set,k{key}")]),
                    // Only the header of such a value is loaded.
                    6 => changes.extend([format!("setrange,k{key},4200,v"), format!("sadd,set,k{key}")]),
                    _ => changes.extend([format!("set,k{key},v"), format!("sadd,set,k{key}")]),
                }
            }
            self.change(node, &changes).await?;
        }
        Ok(())
    }
}

impl Application for Databases {
    fn run<'a>(&'a mut self, round: &'a Round) -> Verdict<'a> {
        Box::pin(async move {
            let clients = (0..CLIENTS).map(|client| self.use_database(round, round.rng(&format!("database {client}"))));
            try_join_all(clients).await.map(drop)
        })
    }

    fn verify<'a>(&'a mut self, round: &'a Round, _: RoundResult) -> Verdict<'a> {
        Box::pin(async move {
            let check = async || match self.change(1, &[]).await {
                Ok(false) => Err("the script has failed"),
                result => Ok(result),
            };
            round.retry("count the keys of a database", check).await?.map(drop)
        })
    }
}
