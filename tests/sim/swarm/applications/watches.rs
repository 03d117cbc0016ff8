//! One client creates keys while another watches them. Every acknowledged key must be reported, whatever the clocks do. A
//! key whose write has definitely failed must be neither reported nor found by a scan, and every reported key must exist.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use dynamomini::client::{Client, ClientError, Resume, ScanOptions, Watch, WatchOptions};
use tokio::time::{Instant, sleep, timeout_at};

use crate::swarm::applications::{Application, Round, RoundResult, Verdict, caches, ensure};
use crate::swarm::plan::{WATCHED, namespace};

/// The time within which a healthy cluster must report a key. An idle poll lasts for half of it.
pub(super) const REPORT_TIMEOUT: Duration = Duration::from_secs(75);
/// The delay after an error of the watch.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(100);

pub(super) struct Watches {
    client: Client,
    /// The position at which the previous round has ended.
    resume: Option<Resume>,
    attempts: usize,
    acknowledged: BTreeSet<Bytes>,
    /// The keys whose write was reported as not applied.
    rejected: BTreeSet<Bytes>,
    reported: RefCell<BTreeSet<Bytes>>,
}

impl Watches {
    pub(super) fn new(client: &Client) -> Self {
        let client = client.in_namespace(namespace(WATCHED));
        Self {
            client,
            resume: None,
            attempts: 0,
            acknowledged: BTreeSet::new(),
            rejected: BTreeSet::new(),
            reported: RefCell::default(),
        }
    }
}

/// Waits for the next change or error.
async fn receive(watch: &mut Watch, reported: &RefCell<BTreeSet<Bytes>>) {
    match watch.next().await {
        // The bystanders create and delete a key of their own in every namespace.
        Ok(Some(change)) if change.key.ends_with(b":bystander") => {}
        Ok(Some(change)) if change.key.starts_with(caches::PREFIX.as_bytes()) => {}
        Ok(Some(change)) if change.found.exists() => drop(reported.borrow_mut().insert(change.key)),
        // A consensus round that has decided against a write can leave a record without a value.
        Ok(Some(_)) => {}
        Ok(None) | Err(_) => sleep(RETRY_DELAY).await,
    }
}

async fn keys(client: &Client) -> Result<BTreeSet<Bytes>, ClientError> {
    let mut scan = client.scan("", ScanOptions::default().keys_only(true));
    let mut keys = BTreeSet::new();
    while let Some((key, _)) = scan.next().await? {
        keys.insert(key);
    }
    Ok(keys)
}

impl Application for Watches {
    fn run<'a>(&'a mut self, round: &'a Round) -> Verdict<'a> {
        Box::pin(async move {
            let Self { client, resume, attempts, acknowledged, rejected, reported } = self;
            let mut watch = client.watch("", WatchOptions::default().resume(resume.clone()));
            while watch.begin().await.is_err() {
                sleep(RETRY_DELAY).await;
            }

            let write = async {
                let mut rng = round.rng("watched keys");
                while round.next_burst(&mut rng).await {
                    *attempts += 1;
                    let key = Bytes::from(attempts.to_string());
                    match client.set(key.clone(), "value").await {
                        Ok(_) => drop(acknowledged.insert(key)),
                        Err(error) if !error.may_have_applied() => drop(rejected.insert(key)),
                        Err(_) => {}
                    }
                }
            };
            let follow = async {
                loop {
                    receive(&mut watch, reported).await;
                }
            };
            tokio::select! {
                biased;
                () = write => {}
                () = follow => {}
            }

            let deadline = Instant::now() + REPORT_TIMEOUT;
            let missing = || acknowledged.difference(&reported.borrow()).cloned().collect::<Vec<_>>();
            while !missing().is_empty() && timeout_at(deadline, receive(&mut watch, reported)).await.is_ok() {}
            *resume = watch.resume();
            ensure(missing().is_empty(), || format!("the watch has not reported the keys {:?}", missing()))
        })
    }

    fn verify<'a>(&'a mut self, round: &'a Round, _: RoundResult) -> Verdict<'a> {
        Box::pin(async move {
            let scanned = round.retry("scan the watched keys", async || keys(&self.client).await).await?;
            let reported = self.reported.borrow();
            let failed: Vec<&Bytes> = reported.union(&scanned).filter(|key| self.rejected.contains(*key)).collect();
            ensure(failed.is_empty(), || format!("a watch or a scan shows the failed writes of {failed:?}"))?;
            let lost: Vec<&Bytes> = reported.difference(&scanned).collect();
            ensure(lost.is_empty(), || format!("the watch has reported the keys {lost:?}, which do not exist"))
        })
    }
}
