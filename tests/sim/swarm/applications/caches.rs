//! Watches feed two caches while a client overwrites, deletes and merges keys, and lets others expire. The watches are
//! dropped and resumed at random. No key may return to an older version, and in the end each cache must equal the store.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use dynamomini::client::{
    CausalContext, Client, ClientError, Found, PutOptions, Resume, ScanOptions, SetOptions, Watch, WatchEvent,
    WatchOptions,
};
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::{Instant, sleep, timeout};

use crate::swarm::applications::watches::{REPORT_TIMEOUT, RETRY_DELAY};
use crate::swarm::applications::{Application, Round, RoundResult, Verdict, ensure};
use crate::swarm::plan::{WATCHED, namespace};
use crate::swarm::violation::Violation;

pub(super) const PREFIX: &str = "cached:";
/// The keys that are written through consensus.
const SET_PREFIX: &str = "cached:set:";
/// The keys that are written with causal contexts.
const PUT_PREFIX: &str = "cached:put:";
/// The number of keys of each kind.
const KEYS: usize = 3;
/// The time between two comparisons of a cache with the store.
const COMPARE_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct Caches {
    client: Client,
    caches: [Cache; 2],
}

struct Cache {
    client: Client,
    prefix: &'static str,
    resume: Option<Resume>,
    values: BTreeMap<Bytes, Found>,
    /// The last version of each key, which outlasts its delete and a reload of the cache.
    versions: BTreeMap<Bytes, CausalContext>,
    /// The keys that have returned to an older version.
    regressions: Vec<String>,
    is_loaded: bool,
    is_degraded: bool,
}

impl Caches {
    pub(super) fn new(client: &Client) -> Self {
        let client = client.in_namespace(namespace(WATCHED));
        let caches = [PREFIX, SET_PREFIX].map(|prefix| Cache {
            client: client.clone(),
            prefix,
            resume: None,
            values: BTreeMap::new(),
            versions: BTreeMap::new(),
            regressions: Vec::new(),
            is_loaded: false,
            is_degraded: false,
        });
        Self { client, caches }
    }
}

/// Changes a random key. The outcome does not matter, because the caches are compared with the store.
async fn write(client: &Client, rng: &mut StdRng) -> Result<(), ClientError> {
    let number = rng.random_range(0..KEYS);
    let value = rng.random::<u32>().to_string();
    let key = format!("{SET_PREFIX}{number}");
    match rng.random_range(0..7) {
        0 | 1 => client.set(key, value).await.map(drop),
        2 => client.remove(key).await.map(drop),
        3 => {
            let ttl = Duration::from_millis(rng.random_range(1..400));
            client.set_with(key, value, SetOptions::default().ttl(ttl)).await.map(drop)
        }
        kind => {
            let key = format!("{PUT_PREFIX}{number}");
            let options = PutOptions::after(&client.with_sloppy_reads().get(key.clone()).await?.context);
            if kind == 4 { client.delete(key, options).await } else { client.put(key, value, options).await }.map(drop)
        }
    }
}

fn values(found: &Found) -> Vec<&Bytes> {
    let mut values: Vec<&Bytes> = found.siblings.iter().map(|sibling| &sibling.value).collect();
    values.sort();
    values
}

impl Cache {
    fn watch(&mut self) -> Watch {
        self.is_degraded = false;
        self.client.watch(self.prefix, WatchOptions::default().current_values(true).resume(self.resume.clone()))
    }

    /// Applies events until the future is dropped.
    async fn follow(&mut self, watch: &mut Watch) {
        loop {
            match watch.next_event().await {
                Ok(Some(WatchEvent::Loading)) => {
                    self.values.clear();
                    self.is_loaded = false;
                }
                Ok(Some(WatchEvent::Loaded)) => self.is_loaded = true,
                Ok(Some(WatchEvent::Change(change))) => {
                    let version = change.version();
                    if let Some(last) = self.versions.insert(change.key.clone(), version.clone())
                        && !version.covers(&last)
                        && last.covers(version)
                    {
                        self.regressions.push(format!("{:?} from {last:?} to {version:?}", change.key));
                    }
                    if change.found.exists() {
                        self.values.insert(change.key, change.found);
                    } else {
                        self.values.remove(&change.key);
                    }
                }
                Ok(Some(WatchEvent::Degraded(_))) => self.is_degraded = true,
                Ok(Some(WatchEvent::Recovered)) => self.is_degraded = false,
                Ok(None) | Err(_) => sleep(RETRY_DELAY).await,
            }
            self.resume = watch.resume();
        }
    }

    /// Follows the changes with a series of watches, each of which lasts for a few bursts.
    async fn run(&mut self, round: &Round) {
        let mut rng = round.rng(self.prefix);
        let mut is_running = true;
        while is_running {
            // A load during a fault can show a `put` that only one node has, so only the other cache starts over.
            if self.prefix == SET_PREFIX && rng.random_bool(0.3) {
                self.resume = None;
                self.is_loaded = false;
            }
            let mut watch = self.watch();
            let bursts = async {
                for _ in 0..rng.random_range(1..8) {
                    is_running = round.next_burst(&mut rng).await;
                }
            };
            tokio::select! {
                biased;
                () = bursts => {}
                () = self.follow(&mut watch) => {}
            }
        }
    }

    /// Returns the keys in which the cache differs from the store. Unlike a `get`, the scan deletes no expired key.
    async fn differences(&self, has_lost_data: bool) -> Result<Vec<String>, ClientError> {
        let mut stored = BTreeMap::new();
        let mut scan = self.client.scan(self.prefix, ScanOptions::default());
        while let Some((key, found)) = scan.next().await? {
            // A key that has expired by wrong clocks is visible again once they are set back.
            if self.values.contains_key(&key) || found.siblings.iter().any(|sibling| sibling.expires_at.is_none()) {
                stored.insert(key, found);
            }
        }

        let mut differences = Vec::new();
        for key in stored.keys().chain(self.values.keys().filter(|key| !stored.contains_key(*key))) {
            // The watch may have reported a `put` whose only copy was lost.
            let is_excused = has_lost_data && key.starts_with(PUT_PREFIX.as_bytes());
            let cached = self.values.get(key).map(values);
            let expected = stored.get(key).map(values);
            if cached != expected && !is_excused {
                differences.push(format!("{key:?} is {expected:?}, but cached as {cached:?}"));
            }
        }
        Ok(differences)
    }

    async fn verify(&mut self, round: &Round, has_lost_data: bool) -> Result<(), Violation> {
        let mut watch = self.watch();
        let deadline = Instant::now() + REPORT_TIMEOUT;
        loop {
            drop(timeout(COMPARE_INTERVAL, self.follow(&mut watch)).await);
            let differences =
                round.retry("scan the cached keys", async || self.differences(has_lost_data).await).await?;
            let Self { prefix, is_loaded, is_degraded, .. } = *self;
            if differences.is_empty() && is_loaded && !is_degraded {
                break;
            }
            ensure(Instant::now() < deadline, || {
                format!(
                    "the cache of {prefix} is wrong (loaded: {is_loaded}, degraded: {is_degraded}): {differences:?}"
                )
            })?;
        }
        let regressions = std::mem::take(&mut self.regressions);
        ensure(regressions.is_empty() || has_lost_data, || format!("a watch has taken keys back: {regressions:?}"))
    }
}

impl Application for Caches {
    fn run<'a>(&'a mut self, round: &'a Round) -> Verdict<'a> {
        Box::pin(async move {
            let Self { client, caches: [one, other] } = self;
            let mut rng = round.rng("cached values");
            let writes = round.drive("cached keys", async || drop(write(client, &mut rng).await));
            tokio::join!(writes, one.run(round), other.run(round));
            Ok(())
        })
    }

    fn verify<'a>(&'a mut self, round: &'a Round, outcome: RoundResult) -> Verdict<'a> {
        Box::pin(async move {
            let [one, other] = &mut self.caches;
            tokio::try_join!(one.verify(round, outcome.has_lost_data), other.verify(round, outcome.has_lost_data))?;
            Ok(())
        })
    }
}
