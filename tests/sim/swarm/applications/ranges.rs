//! Clients write and delete the keys of a few groups, while another one pages through random ranges. A page must be sorted,
//! and show each key that it covers in a state that the key can have had during the read.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use dynamomini::client::{Client, ClientError, Cursor, KeyRange, RangeOptions};
use dynamomini::cluster::NamespaceSettings;
use dynamomini::types::{ConflictPolicy, Consistency};
use dynamomini_common::knobs::Knob;
use futures_util::future::join_all;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

use crate::swarm::applications::{Application, CLIENT_TIMEOUT, Round, RoundResult, Verdict, ensure, tolerate};
use crate::swarm::faults::CLIENT_HOSTS;
use crate::swarm::journal::{Entry, Journal};
use crate::swarm::plan::{Feature, Plan, namespace};
use crate::swarm::violation::Violation;

const NAME: &str = "sorted";
/// Each prefix has its own writer. The keys of the last one belong to no group.
const PREFIXES: [&str; 3] = ["{ann}:", "{bob}:", "plain:"];
const KEYS_PER_PREFIX: usize = 8;

/// A write that has been applied, or that may be.
#[derive(Debug)]
struct Write {
    /// `None` for a delete.
    value: Option<Bytes>,
    invoked: Duration,
    /// `Duration::MAX` unless the write was acknowledged.
    completed: Duration,
}

#[derive(Debug)]
struct ReadPage {
    /// The part of the requested range that the page claims to cover.
    covered: KeyRange,
    items: BTreeMap<Bytes, Bytes>,
    invoked: Duration,
    completed: Duration,
}

/// A range that is being read page by page.
struct Reader {
    keys: KeyRange,
    reverse: bool,
    cursor: Option<Cursor>,
    /// The part of the range that the earlier pages have not covered.
    rest: KeyRange,
}

pub(super) struct Ranges {
    client: Client,
    journal: Journal,
    settings: NamespaceSettings,
    /// Whether a page takes one request, so that the liveness checker can judge it like other small requests.
    is_small: bool,
    writes: RefCell<BTreeMap<Bytes, Vec<Write>>>,
    pages: RefCell<Vec<ReadPage>>,
}

fn key(prefix: &str, number: usize) -> Bytes {
    Bytes::from(format!("{prefix}{number}"))
}

impl Reader {
    fn new(keys: KeyRange, reverse: bool) -> Self {
        Self { rest: keys.clone(), keys, reverse, cursor: None }
    }

    fn random(rng: &mut StdRng) -> Self {
        let mut any_key = || key(PREFIXES.choose(rng).unwrap(), rng.random_range(0..KEYS_PER_PREFIX));
        let mut bounds = [any_key(), any_key()];
        bounds.sort();
        let keys = match rng.random_range(0..4) {
            0 => KeyRange::all(),
            1 => KeyRange::between(&bounds[0], &bounds[1]),
            _ => KeyRange::prefix(PREFIXES.choose(rng).unwrap()),
        };
        Self::new(keys, rng.random())
    }
}

impl Ranges {
    pub(super) fn new(plan: &Plan, client: &Client, journal: &Journal) -> Self {
        let mut settings = NamespaceSettings::default();
        settings.r = Some(Consistency::Quorum);
        settings.w = Some(Consistency::Quorum);
        settings.conflict = Some(ConflictPolicy::Siblings);
        settings.atomic = Some(plan.has(Feature::AtomicRanges));
        settings.groups = Some(plan.has(Feature::KeyGroups));
        Self {
            client: client.in_namespace(namespace(NAME)),
            journal: journal.clone(),
            settings,
            is_small: !plan.knobs.contains_key(&Knob::ListingSize),
            writes: RefCell::default(),
            pages: RefCell::default(),
        }
    }

    async fn write(&self, key: Bytes, is_delete: bool) -> Result<(), ClientError> {
        let invoked = self.journal.now();
        // A key has one writer, so the time makes the value unique.
        let value = (!is_delete).then(|| Bytes::from(format!("{invoked:?}")));
        let result = match &value {
            Some(value) => self.client.set(key.clone(), value.clone()).await,
            None => self.client.remove(key.clone()).await,
        };
        if result.as_ref().err().is_none_or(ClientError::may_have_applied) {
            let completed = if result.is_ok() { self.journal.now() } else { Duration::MAX };
            self.writes.borrow_mut().entry(key).or_default().push(Write { value, invoked, completed });
        }
        result.map(drop)
    }

    /// Reads the next page, and returns whether the range continues.
    async fn read(&self, reader: &mut Reader, limit: u32) -> Result<Result<bool, ClientError>, Violation> {
        let options = RangeOptions::default().limit(limit).reverse(reader.reverse).timeout(CLIENT_TIMEOUT);
        let invoked = self.journal.now();
        let result = self.client.range(reader.keys.clone(), options.cursor(reader.cursor.clone())).await;
        self.record_request(reader, invoked, result.as_ref().err());
        let page = match result {
            Ok(page) => page,
            Err(error) => return Ok(Err(error)),
        };

        let keys: Vec<&Bytes> = page.items.iter().map(|(key, _)| key).collect();
        let is_valid = keys.is_sorted_by(|one, next| if reader.reverse { one > next } else { one < next })
            && keys.iter().all(|key| reader.rest.contains(key))
            && (keys.len() == limit as usize || keys.len() < limit as usize && page.next.is_none())
            && page.items.iter().all(|(_, found)| found.siblings.len() == 1);
        ensure(is_valid, || format!("{page:?} is not a page of {limit} keys of {:?}", reader.rest))?;

        let mut covered = reader.rest.clone();
        if let Some(last) = keys.last().filter(|_| page.next.is_some()) {
            covered = if reader.reverse {
                covered.starting_at(last)
            } else {
                covered.ending_before([last, &[0][..]].concat())
            };
            reader.rest = reader.rest.clone().beyond(last, reader.reverse);
        }
        let items = page.items.into_iter().map(|(key, mut found)| (key, found.siblings.remove(0).value)).collect();
        self.pages.borrow_mut().push(ReadPage { covered, items, invoked, completed: self.journal.now() });
        // A cursor must survive the way through a browser.
        reader.cursor = page.next.map(|cursor| cursor.to_string().parse().unwrap());
        Ok(Ok(reader.cursor.is_some()))
    }

    /// Lets the liveness checker judge a page that needs only one set of owners.
    fn record_request(&self, reader: &Reader, invoked: Duration, error: Option<&ClientError>) {
        let prefix = String::from_utf8_lossy(reader.keys.common_prefix());
        let is_group = self.settings.groups == Some(true) && prefix.contains('}');
        if self.is_small && (is_group || self.settings.atomic == Some(true)) {
            self.journal.record(Entry {
                is_mergeable: false,
                namespace: namespace(NAME),
                keys: vec![format!("{prefix}0")],
                node: None,
                client_host: Some(CLIENT_HOSTS[0]),
                invoked,
                completed: self.journal.now(),
                blocking_time: Duration::ZERO,
                error: error.map(ClientError::to_string),
                description: format!("range {:?}", reader.rest),
            });
        }
    }

    /// Checks a page against all writes, including those that have ended after it.
    fn check(&self, page: &ReadPage) -> Result<(), Violation> {
        let all_writes = self.writes.borrow();
        let initial = Write { value: None, invoked: Duration::ZERO, completed: Duration::ZERO };
        for key in all_writes.keys().filter(|key| page.covered.contains(key)).chain(page.items.keys()) {
            let writes = all_writes.get(key).map_or(&[][..], Vec::as_slice);
            let is_replaced = |write: &Write| {
                writes.iter().any(|later| write.completed <= later.invoked && later.completed <= page.invoked)
            };
            let explains = |write: &Write| {
                write.value.as_ref() == page.items.get(key) && write.invoked <= page.completed && !is_replaced(write)
            };
            let is_explained = writes.iter().chain([&initial]).any(explains);
            ensure(is_explained, || format!("{page:?} is wrong about {key:?}, whose writes are {writes:?}"))?;
        }
        Ok(())
    }
}

impl Application for Ranges {
    fn run<'a>(&'a mut self, round: &'a Round) -> Verdict<'a> {
        Box::pin(async move {
            let this = &*self;
            let create = async || this.client.create_namespace(namespace(NAME), None, this.settings.clone()).await;
            round.retry("create a namespace", async || tolerate(create().await, "already exists")).await?;

            let write = async |prefix: &&str| {
                let mut rng = round.rng(prefix);
                while round.next_burst(&mut rng).await {
                    // The model allows for a failed write.
                    drop(this.write(key(prefix, rng.random_range(0..KEYS_PER_PREFIX)), rng.random_bool(0.3)).await);
                }
            };
            let read = async {
                let mut rng = round.rng("ranges");
                let mut reader = Reader::random(&mut rng);
                while round.next_burst(&mut rng).await {
                    for _ in 0..2 {
                        if let Ok(false) = this.read(&mut reader, rng.random_range(1..8)).await? {
                            reader = Reader::random(&mut rng);
                        }
                    }
                }
                Ok(())
            };
            tokio::join!(biased; join_all(PREFIXES.iter().map(write)), read).1
        })
    }

    fn verify<'a>(&'a mut self, round: &'a Round, _: RoundResult) -> Verdict<'a> {
        Box::pin(async move {
            round.retry("write a key of a range", async || self.write(key(PREFIXES[0], 0), false).await).await?;
            let read_all = async || match self.read(&mut Reader::new(KeyRange::all(), false), 100).await {
                Ok(result) => result.map(|_| Ok(())),
                Err(violation) => Ok(Err(violation)),
            };
            round.retry("read a range", read_all).await??;
            self.pages.take().iter().try_for_each(|page| self.check(page))
        })
    }
}
