//! A client keeps overwriting a few values of up to a megabyte, so that log files fill up and the cleaner runs. A read
//! must return the last acknowledged value or an uncertain one, intact, and `STRLEN` must return the length of one.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use dynamomini::client::{Client, Found, GetOptions, SetOptions};
use rand::RngExt;

use crate::cluster::Cluster;
use crate::listeners::Listeners;
use crate::resp_client::Reply;
use crate::swarm::applications::{
    Application, CLIENT_TIMEOUT, Round, RoundResult, Verdict, call, ensure, heavy_tailed,
};
use crate::swarm::plan::{Plan, VALUES, namespace};
use crate::swarm::violation::Violation;

const KEYS: usize = 4;
/// A timeout in which the slowest link carries the largest value several times.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(30);

/// The values that a key may have.
#[derive(Default)]
struct Candidates {
    acknowledged: Option<Bytes>,
    uncertain: Vec<Bytes>,
}

pub(super) struct LargeValues {
    client: Client,
    listeners: Listeners,
    nodes: usize,
    keys: BTreeMap<String, Candidates>,
}

impl LargeValues {
    pub(super) fn new(plan: &Plan, cluster: &Cluster, client: &Client) -> Self {
        Self {
            client: client.in_namespace(namespace(VALUES)),
            listeners: cluster.listeners.clone(),
            nodes: plan.nodes(),
            keys: BTreeMap::new(),
        }
    }
}

fn strict() -> GetOptions {
    GetOptions { strict: true, timeout: Some(CLIENT_TIMEOUT), r: None }
}

fn check(key: &str, found: &Found, candidates: &Candidates) -> Result<(), Violation> {
    let is_uncertain = found.single().is_some_and(|value| candidates.uncertain.contains(value));
    ensure(found.siblings.len() <= 1 && found.single() == candidates.acknowledged.as_ref() || is_uncertain, || {
        let lengths: Vec<usize> = found.siblings.iter().map(|sibling| sibling.value.len()).collect();
        format!(
            "{key} has values of {lengths:?} bytes instead of {:?}",
            candidates.acknowledged.as_ref().map(Bytes::len)
        )
    })
}

fn check_length(key: &str, length: i64, candidates: &Candidates) -> Result<(), Violation> {
    let acknowledged = candidates.acknowledged.as_ref().map_or(0, Bytes::len);
    let mut lengths = candidates.uncertain.iter().map(Bytes::len).chain([acknowledged]);
    ensure(lengths.any(|candidate| usize::try_from(length) == Ok(candidate)), || {
        format!("STRLEN {key} returns {length} instead of {acknowledged}")
    })
}

impl Application for LargeValues {
    fn run<'a>(&'a mut self, round: &'a Round) -> Verdict<'a> {
        Box::pin(async move {
            let mut rng = round.rng("large values");
            while round.next_burst(&mut rng).await {
                let key = format!("{VALUES}:large{}", rng.random_range(0..KEYS));
                let candidates = self.keys.entry(key.clone()).or_default();
                let strlen = format!("STRLEN {key}");
                let (found, length) = tokio::join!(
                    self.client.get_with(key.clone(), strict()),
                    call(&self.listeners, rng.random_range(1..=self.nodes), &strlen)
                );
                if let Ok(found) = found {
                    check(&key, &found, candidates)?;
                }
                if let Some(Reply::Integer(length)) = length {
                    check_length(&key, length, candidates)?;
                }

                let mut value = vec![0; heavy_tailed(&mut rng, 300, 1_000_000)];
                rng.fill(&mut value[..]);
                let value = Bytes::from(value);
                match self.client.set_with(key, value.clone(), SetOptions::default().timeout(CLIENT_TIMEOUT)).await {
                    Ok(_) => candidates.acknowledged = Some(value),
                    Err(error) if error.may_have_applied() => candidates.uncertain.push(value),
                    Err(_) => {}
                }
            }
            Ok(())
        })
    }

    fn verify<'a>(&'a mut self, round: &'a Round, _: RoundResult) -> Verdict<'a> {
        Box::pin(async move {
            for (key, candidates) in &self.keys {
                let options = GetOptions { timeout: Some(TRANSFER_TIMEOUT), ..strict() };
                let read = async || self.client.get_with(key.clone(), options.clone()).await;
                let found = round.retry("read a large value", read).await?;
                check(key, &found, candidates)?;
            }
            Ok(())
        })
    }
}
