//! A client writes more keys than the quota of their namespace allows. A key may vanish only if the eviction policy allows
//! it, and a value that has been replaced or has vanished never returns. On a healthy cluster, a cache shrinks to its
//! quota, and a full namespace without eviction rejects new keys until keys are deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use dynamomini::client::{Client, ClientError, ErrorKind, GetOptions, SetOptions};
use dynamomini::cluster::NamespaceSettings;
use dynamomini::types::EvictionPolicy;
use rand::RngExt;
use rand::seq::IndexedRandom;

use crate::swarm::applications::{Application, CLIENT_TIMEOUT, Round, RoundResult, Verdict, ensure, tolerate};
use crate::swarm::faults::CLIENT_HOSTS;
use crate::swarm::journal::{Entry, Journal};
use crate::swarm::plan::{Feature, Plan, namespace};
use crate::swarm::violation::Violation;

const NAME: &str = "limited";
const KEYS: usize = 24;
const MAX_KEYS: usize = 6;
/// The first keys have no TTL, so a volatile policy must keep them.
const PERSISTENT_KEYS: usize = 2;
/// A TTL that outlasts a run and its clock jumps.
const TTL: Duration = Duration::from_secs(86_400);

/// The values that a key may have.
#[derive(Debug, Default)]
struct Candidates {
    /// The value that was last acknowledged or read.
    current: Option<Bytes>,
    /// The values of the uncertain writes that have not been read yet.
    uncertain: BTreeSet<Bytes>,
}

pub(super) struct Quotas {
    client: Client,
    journal: Journal,
    policy: EvictionPolicy,
    is_atomic: bool,
    keys: BTreeMap<usize, Candidates>,
    writes: u64,
    /// The number of keys that a cache may keep.
    live_max: usize,
}

impl Quotas {
    pub(super) fn new(plan: &Plan, client: &Client, journal: &Journal) -> Self {
        let policies = ["noeviction", "allkeys-lru", "allkeys-lru", "volatile-lru", "volatile-ttl"];
        let policy = policies.choose(&mut plan.rng("eviction policy")).unwrap().parse().unwrap();
        // A node that does not own every key estimates the usage, here from only a few keys.
        let is_estimated =
            [Feature::MoreNodes, Feature::Sites, Feature::OwnershipChange].into_iter().any(|feature| plan.has(feature));
        let live_max = if is_estimated { 2 * MAX_KEYS } else { MAX_KEYS };
        // Creating an atomic namespace is an ownership change, of which the timeline can follow only one.
        let is_atomic = plan.has(Feature::AtomicQuota) && !plan.has(Feature::OwnershipChange);
        Self {
            client: client.in_namespace(namespace(NAME)),
            journal: journal.clone(),
            policy,
            is_atomic,
            keys: BTreeMap::new(),
            writes: 0,
            live_max,
        }
    }

    async fn read(&self, key: usize) -> Result<Vec<Bytes>, ClientError> {
        let strict = GetOptions { strict: true, timeout: Some(CLIENT_TIMEOUT), r: None };
        let invoked = self.journal.now();
        let result = self.client.get_with(key.to_string(), strict).await;
        self.journal.record(Entry {
            is_mergeable: false,
            namespace: namespace(NAME),
            keys: vec![key.to_string()],
            node: None,
            client_host: Some(CLIENT_HOSTS[0]),
            invoked,
            completed: self.journal.now(),
            blocking_time: Duration::ZERO,
            error: result.as_ref().err().map(ClientError::to_string),
            description: format!("get {key}"),
        });
        Ok(result?.siblings.into_iter().map(|sibling| sibling.value).collect())
    }

    /// Checks the result of a read, and rules out the values that it contradicts.
    fn observe(&mut self, key: usize, mut values: Vec<Bytes>) -> Result<(), Violation> {
        let is_evictable = match self.policy {
            EvictionPolicy::NoEviction => false,
            EvictionPolicy::AllKeysLru => true,
            _ => key >= PERSISTENT_KEYS,
        };
        let candidates = self.keys.entry(key).or_default();
        let is_allowed = match &values[..] {
            [] => is_evictable || candidates.current.is_none(),
            [value] => candidates.current.as_ref() == Some(value) || candidates.uncertain.remove(value),
            _ => false,
        };
        ensure(is_allowed, || format!("key {key} has {values:?} with {}, but expected {candidates:?}", self.policy))?;
        candidates.current = values.pop();
        Ok(())
    }

    async fn write(&mut self, key: usize) {
        self.writes += 1;
        let (value, options) = (Bytes::from(self.writes.to_string()), SetOptions::default().timeout(CLIENT_TIMEOUT));
        let options = if key < PERSISTENT_KEYS { options } else { options.ttl(TTL) };
        let candidates = self.keys.entry(key).or_default();
        match self.client.set_with(key.to_string(), value.clone(), options).await {
            Ok(_) => candidates.current = Some(value),
            Err(error) if error.may_have_applied() => drop(candidates.uncertain.insert(value)),
            Err(_) => {}
        }
    }

    /// Returns the keys that have a value.
    async fn live_keys(&self) -> Result<Vec<usize>, String> {
        let mut live = Vec::new();
        for key in self.keys.keys() {
            let values = self.read(*key).await.map_err(|error| error.to_string())?;
            live.extend(values.first().map(|_| *key));
        }
        Ok(live)
    }
}

impl Application for Quotas {
    fn run<'a>(&'a mut self, round: &'a Round) -> Verdict<'a> {
        Box::pin(async move {
            let mut settings = NamespaceSettings::default();
            (settings.max_keys, settings.eviction) = (Some(MAX_KEYS as u64), Some(self.policy));
            (settings.sloppy, settings.atomic) = (Some(false), self.is_atomic.then_some(true));
            let create = async || self.client.create_namespace(namespace(NAME), None, settings.clone()).await;
            round.retry("create a namespace", async || tolerate(create().await, "already exists")).await?;

            let mut rng = round.rng("quotas");
            while round.next_burst(&mut rng).await {
                for key in [(); 3].map(|()| rng.random_range(0..KEYS)) {
                    if rng.random_bool(0.5)
                        && let Ok(values) = self.read(key).await
                    {
                        self.observe(key, values)?;
                    }
                    self.write(key).await;
                }
            }
            Ok(())
        })
    }

    fn verify<'a>(&'a mut self, round: &'a Round, _: RoundResult) -> Verdict<'a> {
        Box::pin(async move {
            if self.policy != EvictionPolicy::NoEviction {
                let shrink = async || match self.live_keys().await? {
                    live if live.len() > self.live_max => Err(format!("the keys {live:?} are live")),
                    _ => Ok(()),
                };
                round.retry("evict down to the quota", shrink).await?;
            }
            for key in 0..KEYS {
                let values = round.retry("read a key", async || self.read(key).await).await?;
                self.observe(key, values)?;
            }
            if self.policy != EvictionPolicy::NoEviction {
                return Ok(());
            }

            // Each attempt adds a key, so the namespace becomes full even if few writes have succeeded so far.
            let (client, added) = (&self.client, std::cell::Cell::new(0));
            let add = async || client.set(format!("extra{}", added.replace(added.get() + 1)), "v").await;
            let reach_quota = async || match add().await {
                Err(error) if error.kind() == ErrorKind::Limit && !error.may_have_applied() => Ok(()),
                result => Err(result),
            };
            round.retry("reach the quota", reach_quota).await?;

            let keys = (0..KEYS).map(|key| key.to_string()).chain((0..added.get()).map(|key| format!("extra{key}")));
            for key in keys {
                round.retry("delete from a full namespace", async || client.remove(key.clone()).await).await?;
            }
            self.keys.values_mut().for_each(|candidates| candidates.current = None);
            round.retry("write after deleting", async || client.set("extra", "v").await).await?;
            round.retry("delete a key", async || client.remove("extra").await).await.map(drop)
        })
    }
}
