//! Each namespace has a client that sends small commands on a key of its own. The liveness checker requires them to
//! succeed, whatever the other applications send.

use futures_util::future::join_all;
use rand::RngExt;
use rand::seq::IndexedRandom;

use crate::cluster::Cluster;
use crate::listeners::Listeners;
use crate::resp_client::Reply;
use crate::swarm::applications::{Application, Round, Verdict, ensure, pipeline};
use crate::swarm::journal::Journal;
use crate::swarm::plan::{ARCHIVE, CARTS, COLLECTIONS, COPY, DATABASE, Feature, Plan, RESTORED};
use crate::swarm::violation::Violation;

/// The requests, with `K` for the key. Only the first two are read-only.
const REQUESTS: [&[&str]; 6] = [
    &["CLIENT SETNAME K", "CLIENT LIST"],
    &["LLEN K"],
    &["RPUSH K x"],
    &["LPOP K"],
    &["MULTI", "RPUSH K x", "LPOP K", "EXEC"],
    &["EVAL return(redis.call('DEL',KEYS[1])) 1 K"],
];

pub(super) struct Bystanders {
    plan: Plan,
    listeners: Listeners,
    journal: Journal,
}

impl Bystanders {
    pub(super) fn new(plan: &Plan, cluster: &Cluster, journal: &Journal) -> Self {
        Self { plan: plan.clone(), listeners: cluster.listeners.clone(), journal: journal.clone() }
    }

    async fn use_namespace(&self, round: &Round, name: String) -> Result<(), Violation> {
        // The applications of these namespaces account for every key, and a quota may reject a write.
        let is_read_only = [ARCHIVE, COPY, CARTS, DATABASE, RESTORED].contains(&name.as_str())
            || name == COLLECTIONS && self.plan.has(Feature::CollectionQuota);
        let requests = if is_read_only { &REQUESTS[..2] } else { &REQUESTS[..] };
        let key = format!("{name}:bystander");

        let mut rng = round.rng(&key);
        while round.next_burst(&mut rng).await {
            let node = rng.random_range(1..=self.plan.nodes());
            let request = requests.choose(&mut rng).unwrap();
            let commands: Vec<String> = request.iter().map(|line| line.replace(" K", &format!(" {key}"))).collect();
            let entry = self.journal.begin(node, &key, &commands.join("; "));
            let reply = pipeline(&self.listeners, node, &commands).await;
            let is_restoring = name == RESTORED && reply.as_ref().is_some_and(|reply| reply.is_error_with("LOADING"));
            if !is_restoring {
                self.journal.complete(entry, reply.as_ref());
            }
            if let Some(Reply::Bulk(list)) = reply.filter(|_| request.ends_with(&["CLIENT LIST"])) {
                let list = String::from_utf8_lossy(&list);
                ensure(list.contains(&format!(" name={key} ")), || {
                    format!("CLIENT LIST lacks its caller {key}: {list}")
                })?;
            }
        }
        Ok(())
    }
}

impl Application for Bystanders {
    fn run<'a>(&'a mut self, round: &'a Round) -> Verdict<'a> {
        Box::pin(async move {
            let namespaces = self.plan.namespaces();
            let clients = namespaces.iter().map(|(name, _)| self.use_namespace(round, name.to_string()));
            join_all(clients).await.into_iter().collect()
        })
    }
}
