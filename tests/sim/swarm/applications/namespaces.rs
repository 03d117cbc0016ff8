//! An administrator creates, changes and drops a namespace repeatedly. Each time it must start empty, and keep what is
//! written to it. The run also checks that no node stores a record of it in the end.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use dynamomini::client::{Client, ClientError, ScanOptions};
use dynamomini::cluster::NamespaceSettings;
use rand::RngExt;

use crate::swarm::applications::{Application, Round, Verdict, ensure, tolerate};
use crate::swarm::plan::namespace;

const NAME: &str = "orders";
const KEYS: usize = 3;
const INCARNATIONS_PER_ROUND: usize = 4;

pub(super) struct Namespaces {
    client: Client,
    incarnations: usize,
}

impl Namespaces {
    pub(super) fn new(client: &Client) -> Self {
        Self { client: client.in_namespace(namespace(NAME)), incarnations: 0 }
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
                ensure(found == written, || format!("{NAME} has {found:?} instead of {written:?}"))?;

                round.next_burst(&mut rng).await;
                let drop = async || tolerate(client.drop_namespace(namespace(NAME)).await, "does not exist");
                round.retry("drop a namespace", drop).await?;
            }
            Ok(())
        })
    }
}
