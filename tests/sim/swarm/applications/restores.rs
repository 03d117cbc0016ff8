//! Administrators restore, import and back up an atomic namespace, and are interrupted or stalled at random points. A
//! client appends to a log meanwhile. It must never see part of a restore, and only a later restore may remove its
//! entries. No backup may lack a page, and each round ends without unreferenced pages.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use dynamomini::client::{Client, ClientError};
use dynamomini_backup::load::Loader;
use dynamomini_collections::Audit;
use dynamomini_wire::backup::BackupRequest;
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::Cluster;
use crate::fixtures::snapshots::{ELEMENTS, audit, element, list, list_records, read_snapshot, start_snapshot};
use crate::listeners::Listeners;
use crate::resp_client::Reply;
use crate::swarm::applications::{Application, CLIENT_TIMEOUT, Round, RoundResult, Verdict, call, ensure, pipeline};
use crate::swarm::plan::{Plan, RESTORED, namespace};
use crate::swarm::summary::{Situation, encountered};
use crate::swarm::violation::Violation;

/// The time within which unreferenced pages must be freed. It covers two sweeps.
const FREEING_TIME: Duration = Duration::from_secs(140);

/// Returns a key that the Redis listener routes to the namespace. The prefix stays part of the key.
fn routed(name: &str) -> String {
    format!("{RESTORED}:{name}")
}

pub(super) struct Restores {
    admin: Client,
    listeners: Listeners,
    nodes: usize,
    /// The last number that was given to a restore, an import or an entry of the log.
    number: Cell<u64>,
    /// The leases and snapshots of this round. They are ended afterwards, because their expiry takes ten minutes.
    loaders: RefCell<Vec<Loader>>,
    snapshots: RefCell<Vec<u64>>,
    /// The acknowledged entries of the log, each after the element that identifies the restore that it has followed.
    entries: RefCell<Vec<(Reply, Reply)>>,
}

impl Restores {
    pub(super) fn new(plan: &Plan, cluster: &Cluster, client: &Client) -> Self {
        Self {
            admin: client.clone(),
            listeners: cluster.listeners.clone(),
            nodes: plan.nodes(),
            number: Cell::new(10),
            loaders: RefCell::default(),
            snapshots: RefCell::default(),
            entries: RefCell::default(),
        }
    }

    fn next_number(&self) -> u64 {
        self.number.set(self.number.get() + 1);
        self.number.get()
    }

    async fn acquire(&self) -> anyhow::Result<Loader> {
        let loader = Loader::acquire(&self.admin, &namespace(RESTORED)).await?;
        self.loaders.borrow_mut().push(loader.clone());
        Ok(loader)
    }

    /// All restores use the same collection IDs, as the backups of one namespace do.
    async fn restore(&self) -> anyhow::Result<()> {
        let number = self.next_number();
        let records = [("a", 1), ("b", 2), ("log", 3)].map(|(key, id)| list_records(&routed(key), id, number)).concat();
        let loader = self.acquire().await?;
        loader.lock(b"", true).await?;
        loader.replace_records(records.into_iter().map(Ok)).await?;
        loader.commit_restore().await
    }

    async fn import(&self) -> anyhow::Result<()> {
        let number = self.next_number();
        let key = routed("imported");
        self.acquire().await?.import(&key.clone().into(), &list(&key, number, number), None).await
    }

    async fn abandon(&self) -> anyhow::Result<()> {
        match self.acquire().await?.abandon_restore().await {
            Err(error) if error.to_string().contains("no unfinished restore") => Ok(()),
            result => result,
        }
    }

    async fn back_up(&self) -> Result<Audit, ClientError> {
        let snapshot = start_snapshot(&self.admin, &namespace(RESTORED)).await?;
        self.snapshots.borrow_mut().push(snapshot);
        Ok(audit(&read_snapshot(&self.admin, &namespace(RESTORED), snapshot).await?))
    }

    /// Runs random jobs. A restore takes many bursts, so it would rarely end if both administrators often started one.
    async fn administer(&self, round: &Round, mut rng: StdRng, is_main: bool) -> Result<(), Violation> {
        let must_repeat = Cell::new(is_main);
        while round.next_burst(&mut rng).await {
            let choice = if must_repeat.take() && rng.random_bool(0.8) {
                0
            } else if is_main || rng.random_bool(0.1) {
                rng.random_range(0..12)
            } else {
                rng.random_range(3..12)
            };
            // Any job may fail, because of a fault or of the other administrator.
            let mut job = Box::pin(async {
                match choice {
                    0..2 => {
                        must_repeat.set(is_main);
                        self.restore().await.ok()?;
                        must_repeat.set(false);
                    }
                    2 => drop(self.abandon().await),
                    3..5 => drop(self.import().await),
                    5..8 => return self.back_up().await.ok(),
                    _ => {}
                }
                None
            });
            let mut outcome = timeout(round.width.mul_f64(rng.random_range(0.0..10.0)), &mut job).await;
            if outcome.is_err() && rng.random_bool(0.7) {
                for _ in 0..rng.random_range(0..3) {
                    round.next_burst(&mut rng).await;
                }
                outcome = timeout(4 * CLIENT_TIMEOUT, job).await;
            }
            if let Ok(Some(Audit { broken, .. })) = outcome {
                ensure(broken.is_empty(), || format!("a backup lacks pages of {broken:?}"))?;
            }
        }
        Ok(())
    }

    /// Reads the lists and appends to the log, in one transaction. Returns `None` if there is no reply in time.
    async fn transact(&self, node: usize, entry: &str) -> Option<Reply> {
        let [a, b, imported] = ["a", "b", "imported"].map(|key| format!("LRANGE {RESTORED}:{key} 0 -1"));
        let commands = ["MULTI", &a, &b, &imported, &format!("RPUSH {RESTORED}:log {entry}"), "EXEC"];
        pipeline(&self.listeners, node, &commands).await
    }

    async fn append(&self, round: &Round, mut rng: StdRng) -> Result<(), Violation> {
        while round.next_burst(&mut rng).await {
            let entry = element(self.next_number());
            let Some(reply) = self.transact(rng.random_range(1..=self.nodes), &entry).await else { continue };
            let Reply::Array(replies) = &reply else {
                ensure(!reply.to_string().contains("page of the collection"), || reply.to_string())?;
                if reply.to_string().contains("LOADING") {
                    encountered(Situation::WriteDuringRestore);
                }
                continue;
            };
            let [Reply::Array(a), Reply::Array(b), Reply::Array(imported), Reply::Integer(_)] = &replies[..] else {
                return ensure(false, || format!("a command has failed: {reply}"));
            };
            let is_complete = |list: &[Reply]| list.first().is_none_or(|first| list == vec![first.clone(); ELEMENTS]);
            ensure(a == b && is_complete(a) && is_complete(imported), || format!("a client saw a mixture: {reply}"))?;
            if let Some(restore) = a.first() {
                encountered(Situation::WriteAfterRestore);
                self.entries.borrow_mut().push((restore.clone(), Reply::bulk(entry)));
            }
        }
        Ok(())
    }

    async fn read_list(&self, round: &Round, key: &str) -> Result<Vec<Reply>, Violation> {
        let read = async || match call(&self.listeners, 1, &format!("LRANGE {RESTORED}:{key} 0 -1")).await {
            Some(Reply::Array(elements)) => Ok(elements),
            failure => Err(failure),
        };
        round.retry("read a restored list", read).await
    }
}

impl Application for Restores {
    fn run<'a>(&'a mut self, round: &'a Round) -> Verdict<'a> {
        Box::pin(async move {
            let first = self.administer(round, round.rng("first administrator"), true);
            let second = self.administer(round, round.rng("second administrator"), false);
            tokio::try_join!(biased; first, second, self.append(round, round.rng("log")))?;

            for loader in self.loaders.take() {
                loader.release().await;
            }
            for snapshot in self.snapshots.take() {
                let end = BackupRequest::EndSnapshot(namespace(RESTORED), snapshot);
                round.retry("end a snapshot", async || self.admin.backup(0, &end).await).await?;
            }
            round.retry("abandon the restore", async || self.abandon().await).await
        })
    }

    fn verify<'a>(&'a mut self, round: &'a Round, _: RoundResult) -> Verdict<'a> {
        Box::pin(async move {
            let restored = self.read_list(round, "a").await?;
            let log = self.read_list(round, "log").await?;
            for (restore, entry) in self.entries.borrow().iter() {
                ensure(!restored.contains(restore) || log.contains(entry), || format!("the entry {entry} is lost"))?;
            }

            let deadline = Instant::now() + FREEING_TIME;
            loop {
                let audit = round.retry("back up", async || self.back_up().await).await?;
                if audit == Audit::default() {
                    return Ok(());
                }
                ensure(audit.broken.is_empty() && Instant::now() < deadline, || format!("the round left {audit:?}"))?;
                sleep(Duration::from_secs(10)).await;
            }
        })
    }
}
