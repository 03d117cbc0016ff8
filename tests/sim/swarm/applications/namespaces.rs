//! An administrator creates, changes and drops a namespace repeatedly. Each time it must start empty, and keep what is
//! written to it. The run also checks that no node stores a record of it in the end.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use dynamomini::client::{Client, ClientError, ScanOptions};
use dynamomini::cluster::NamespaceSettings;
use rand::RngExt;

use crate::swarm::applications::{Application, Round, Verdict, ensure, tolerate};
use crate::swarm::faults::Fault;
use crate::swarm::plan::{Plan, namespace};

const NAME: &str = "orders";
const KEYS: usize = 3;
const INCARNATIONS_PER_ROUND: usize = 4;

pub(super) struct Namespaces {
    client: Client,
    incarnations: usize,
    /// Whether a minority of the members can be cut off together, and have a quorum for some keys.
    may_outlive_drop: bool,
}

impl Namespaces {
    pub(super) fn new(plan: &Plan, client: &Client) -> Self {
        let has_partition = plan.faults.contains(&Fault::Partition) || plan.has_long_partition();
        let may_outlive_drop = has_partition && plan.nodes() > 3;
        Self { client: client.in_namespace(namespace(NAME)), incarnations: 0, may_outlive_drop }
    }
}

fn settings(ttl_days: u64) -> NamespaceSettings {
    let mut settings = NamespaceSettings::default();
    (settings.ttl, settings.sloppy) = (Some(Duration::from_secs(ttl_days * 86_400)), Some(false));
    settings
}

async fn contents(client: &Client) -> Result<BTreeSet<(Bytes, Bytes)>, ClientError> {
    let (mut scan, mut contents) = (client.scan("", ScanOptions::default()), BTreeSet::new());
    while let Some((key, found)) = scan.next().await? {
        contents.extend(found.siblings.into_iter().map(|sibling| (key.clone(), sibling.value)));
    }
    Ok(contents)
}

impl Application for Namespaces {
    fn run<'a>(&'a mut self, round: &'a Round) -> Verdict<'a> {
        Box::pin(async move {
            let (client, mut rng) = (&self.client, round.rng("namespaces"));
            for _ in 0..INCARNATIONS_PER_ROUND {
                for _ in 0..rng.random_range(1..5) {
                    round.next_burst(&mut rng).await;
                }
                self.incarnations += 1;
                let create = async || client.create_namespace(namespace(NAME), None, settings(1)).await;
                round.retry("create a namespace", async || tolerate(create().await, "already exists")).await?;

                // The keys differ each time, so that the records of a predecessor would show.
                let entry = |index| (Bytes::from(format!("{}/{index}", self.incarnations)), Bytes::from("value"));
                let written: BTreeSet<(Bytes, Bytes)> = (0..KEYS).map(entry).collect();
                for (key, value) in &written {
                    round.retry("fill a namespace", async || client.set(key.clone(), value.clone()).await).await?;
                }

                round.next_burst(&mut rng).await;
                round
                    .retry("change a namespace", async || client.alter_namespace(namespace(NAME), settings(2)).await)
                    .await?;
                let found = round.retry("scan a namespace", async || contents(client).await).await?;
                if found != written && self.may_outlive_drop && round.next_burst(&mut rng).await {
                    // Nodes that are cut off still serve a predecessor, and the writes that they accept are deleted with
                    // it. Its keys must be gone once the cluster is healthy.
                    while round.next_burst(&mut rng).await {}
                    let is_gone = async || match contents(client).await {
                        Ok(found) if found.is_subset(&written) => Ok(()),
                        other => Err(other),
                    };
                    round.retry("delete the keys of a dropped namespace", is_gone).await?;
                } else {
                    ensure(found == written, || format!("{NAME} has {found:?} instead of {written:?}"))?;
                }

                round.next_burst(&mut rng).await;
                let drop = async || tolerate(client.drop_namespace(namespace(NAME)).await, "does not exist");
                round.retry("drop a namespace", drop).await?;
            }
            Ok(())
        })
    }
}
