//! For each type of collection, one client adds, removes, reads and scans members, and compares every reply with a
//! model. Only a command that adds data may be rejected for its size.
//!
//! An uncertain write may take effect at any later time. Its client therefore continues with a new key, and the old key
//! must in the end hold the members from before or after that write.

use std::collections::{BTreeMap, BTreeSet};

use dynamomini::client::Client;
use dynamomini::cluster::NamespaceSettings;
use futures_util::future::try_join_all;
use rand::RngExt;
use rand::rngs::StdRng;

use crate::cluster::Cluster;
use crate::listeners::Listeners;
use crate::resp_client::Reply;
use crate::swarm::applications::{Application, Round, RoundResult, Verdict, call, ensure, heavy_tailed};
use crate::swarm::change::LEAVING_NODE;
use crate::swarm::plan::{COLLECTIONS, Feature, Plan, namespace};
use crate::swarm::summary::{Situation, encountered};
use crate::swarm::violation::{Symptom, Violation};

/// The most members that one command adds. A collection of this size gets no further members.
const MEMBERS_MAX: usize = 600;
const QUOTA_BYTES: u64 = 30_000;
/// The number of digits at the start of a member, which hold its ID.
const ID_DIGITS: usize = 8;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Type {
    Hash,
    List,
    Set,
    SortedSet,
}

/// The members of a collection. New members have higher IDs, so this is also the order of a list and a sorted set.
type Members = BTreeSet<String>;

/// A command that changes a collection.
struct Write {
    command: String,
    reply: Reply,
    result: Members,
    adds_data: bool,
}

/// A scan that has not returned its last page yet.
struct Scan {
    cursor: String,
    /// The members that have been present since the scan began, and that it has not returned yet.
    outstanding: Members,
    /// The names of the commands that have changed the collection meanwhile.
    writes: BTreeSet<String>,
}

/// The client of one type.
struct Writer {
    kind: Type,
    listeners: Listeners,
    nodes: usize,
    is_atomic: bool,
    last_id: usize,
    members: Members,
    scan: Option<Scan>,
    /// The earlier keys, each with the contents that it may have.
    abandoned: BTreeMap<String, Vec<Members>>,
}

fn id(member: &str) -> usize {
    member[..ID_DIGITS].parse().unwrap()
}

fn count(number: usize) -> Reply {
    Reply::Integer(i64::try_from(number).unwrap())
}

fn text(reply: &Reply) -> String {
    let Reply::Bulk(bytes) = reply else { panic!("{reply} is not a string") };
    String::from_utf8(bytes.clone()).unwrap()
}

impl Writer {
    fn key(&self) -> String {
        format!("{COLLECTIONS}:{:?}{}", self.kind, self.abandoned.len())
    }

    async fn step(&mut self, round: &Round, rng: &mut StdRng) -> Result<(), Violation> {
        let node = rng.random_range(1..=self.nodes);
        let choice = if self.members.is_empty() { 0 } else { rng.random_range(0..16) };
        let write = match choice {
            0..4 if self.members.len() < MEMBERS_MAX => self.add(rng),
            0..6 => self.remove_oldest(rng),
            6..8 => self.remove_one(rng),
            8..10 if self.is_atomic => self.rewrite(),
            10..15 if self.kind != Type::List => return self.continue_scan(round, node).await,
            _ => {
                let Ok(found) = self.read(node, &self.key()).await else { return Ok(()) };
                return ensure(found.iter().eq(&self.members), || self.describe_mismatch(&self.key(), &found));
            }
        };
        self.write(round, node, write).await
    }

    fn add(&mut self, rng: &mut StdRng) -> Write {
        let name = match self.kind {
            Type::Hash => "HSET",
            Type::List => "RPUSH",
            Type::Set => "SADD",
            Type::SortedSet => "ZADD",
        };
        let mut command = format!("{name} {}", self.key());
        let mut result = self.members.clone();
        let added = heavy_tailed(rng, 4, MEMBERS_MAX);
        for _ in 0..added {
            self.last_id += 1;
            let member = format!("{:0ID_DIGITS$}{}", self.last_id, "x".repeat(heavy_tailed(rng, 1, 200)));
            command += &match self.kind {
                Type::Hash => format!(" {member} {}", self.last_id),
                Type::List | Type::Set => format!(" {member}"),
                Type::SortedSet => format!(" {} {member}", self.last_id),
            };
            result.insert(member);
        }
        let reply = count(if self.kind == Type::List { result.len() } else { added });
        Write { command, reply, result, adds_data: true }
    }

    fn remove_oldest(&self, rng: &mut StdRng) -> Write {
        let key = self.key();
        let removed = rng.random_range(1..=self.members.len());
        let names = self.members.iter().take(removed).cloned().collect::<Vec<_>>().join(" ");
        let command = match self.kind {
            Type::Hash => format!("HDEL {key} {names}"),
            Type::List => format!("LTRIM {key} {removed} -1"),
            Type::Set => format!("SREM {key} {names}"),
            Type::SortedSet => format!("ZREMRANGEBYRANK {key} 0 {}", removed - 1),
        };
        let reply = if self.kind == Type::List { Reply::ok() } else { count(removed) };
        Write { command, reply, result: self.members.iter().skip(removed).cloned().collect(), adds_data: false }
    }

    fn remove_one(&self, rng: &mut StdRng) -> Write {
        let key = self.key();
        let member = self.members.iter().nth(rng.random_range(0..self.members.len())).unwrap();
        let command = match self.kind {
            Type::Hash => format!("HDEL {key} {member}"),
            Type::List => format!("LREM {key} 1 {member}"),
            Type::Set => format!("SREM {key} {member}"),
            Type::SortedSet => format!("ZREM {key} {member}"),
        };
        let mut result = self.members.clone();
        result.remove(member);
        Write { command, reply: count(1), result, adds_data: false }
    }

    /// Returns a command that writes all members again.
    fn rewrite(&self) -> Write {
        let key = self.key();
        let (command, reply) = match self.kind {
            Type::List if self.last_id.is_multiple_of(2) => {
                (format!("SORT {key} ALPHA STORE {key}"), count(self.members.len()))
            }
            Type::Hash | Type::List => (format!("COPY {key} {key}-copy REPLACE"), count(1)),
            Type::Set => (format!("SUNIONSTORE {key} {key}"), count(self.members.len())),
            Type::SortedSet => (format!("ZUNIONSTORE {key} 1 {key}"), count(self.members.len())),
        };
        Write { command, reply, result: self.members.clone(), adds_data: true }
    }

    async fn write(&mut self, round: &Round, node: usize, write: Write) -> Result<(), Violation> {
        if !self.listeners.is_open(node) {
            return Ok(());
        }
        let Write { command, reply: expected, result, adds_data } = write;
        match call(&self.listeners, node, &command).await.filter(|reply| !reply.is_error_with("UNCERTAIN")) {
            None => {
                let key = self.key();
                self.abandoned.insert(key, vec![std::mem::take(&mut self.members), result]);
                self.scan = None;
            }
            Some(Reply::Error(error)) => {
                let is_allowed = if error.contains("the collection would have") {
                    adds_data && !self.is_atomic
                } else if error.contains("quota") || error.contains("the transaction would") {
                    adds_data
                } else if error.contains("was removed from the cluster") {
                    node == LEAVING_NODE
                } else {
                    // Faults cause other errors, but never this generic one.
                    !error.starts_with("ERR")
                };
                if !is_allowed {
                    round.report(Symptom::CommandRejected.with(format!("{command:.60}: {error}")));
                }
            }
            Some(reply) => {
                ensure(reply == expected, || format!("{command:.60} returned {reply} instead of {expected}"))?;
                if self.is_atomic && self.members.len() > result.len() + MEMBERS_MAX / 3 {
                    encountered(Situation::LargeRemoval);
                }
                self.members = result;
                if let Some(scan) = &mut self.scan {
                    scan.outstanding.retain(|member| self.members.contains(member));
                    scan.writes.extend(command.split(' ').next().map(str::to_owned));
                }
            }
        }
        Ok(())
    }

    /// Reads one page. As in Redis, a scan must return every member that is present from its start to its end.
    async fn continue_scan(&mut self, round: &Round, node: usize) -> Result<(), Violation> {
        let name = match self.kind {
            Type::Hash => "HSCAN",
            Type::Set => "SSCAN",
            Type::SortedSet => "ZSCAN",
            Type::List => unreachable!("a list has no cursor"),
        };
        let cursor = self.scan.as_ref().map_or("0", |scan| &scan.cursor);
        let command = format!("{name} {} {cursor} COUNT {}", self.key(), 1 + self.members.len() / 3);
        let Some(Reply::Array(parts)) = call(&self.listeners, node, &command).await else { return Ok(()) };
        let [cursor, Reply::Array(items)] = &parts[..] else { panic!("{command} returned {parts:?}") };

        let mut scan = self.scan.take().unwrap_or_else(|| Scan {
            cursor: String::new(),
            outstanding: self.members.clone(),
            writes: BTreeSet::new(),
        });
        for member in self.parse_members(items) {
            ensure(self.members.contains(&member), || format!("{command} returned the absent member {member}"))?;
            scan.outstanding.remove(&member);
        }
        scan.cursor = text(cursor);
        if scan.cursor != "0" {
            encountered(Situation::ScanOfSeveralPages);
            self.scan = Some(scan);
        } else if !scan.outstanding.is_empty() {
            let details = format!("{name} missed {} members during {:?}", scan.outstanding.len(), scan.writes);
            round.report(Symptom::WrongResult.with(details));
        }
        Ok(())
    }

    /// Returns the members in a reply, and checks their values or scores.
    fn parse_members(&self, items: &[Reply]) -> Vec<String> {
        if matches!(self.kind, Type::List | Type::Set) {
            return items.iter().map(text).collect();
        }
        let mut members = Vec::new();
        for pair in items.chunks(2) {
            let member = text(&pair[0]);
            assert_eq!(text(&pair[1]), id(&member).to_string(), "a member has a wrong value");
            members.push(member);
        }
        members
    }

    async fn read(&self, node: usize, key: &str) -> Result<Vec<String>, Option<Reply>> {
        let command = match self.kind {
            Type::Hash => format!("HGETALL {key}"),
            Type::List => format!("LRANGE {key} 0 -1"),
            Type::Set => format!("SMEMBERS {key}"),
            Type::SortedSet => format!("ZRANGE {key} 0 -1 WITHSCORES"),
        };
        let mut members = match call(&self.listeners, node, &command).await {
            Some(Reply::Array(items)) => self.parse_members(&items),
            failure => return Err(failure),
        };
        if matches!(self.kind, Type::Hash | Type::Set) {
            members.sort();
        }
        Ok(members)
    }

    fn describe_mismatch(&self, key: &str, found: &[String]) -> String {
        let expected = self.abandoned.get(key).map_or(std::slice::from_ref(&self.members), Vec::as_slice);
        let expected: Vec<Vec<usize>> = expected.iter().map(|all| all.iter().map(|one| id(one)).collect()).collect();
        let found: Vec<usize> = found.iter().map(|member| id(member)).collect();
        format!("{key} has the members {found:?} instead of one of {expected:?}")
    }
}

pub(super) struct Collections {
    admin: Client,
    has_quota: bool,
    writers: [Writer; 4],
}

impl Collections {
    pub(super) fn new(plan: &Plan, cluster: &Cluster, client: &Client) -> Self {
        let writers = [Type::Hash, Type::List, Type::Set, Type::SortedSet].map(|kind| Writer {
            kind,
            listeners: cluster.listeners.clone(),
            nodes: plan.nodes(),
            is_atomic: plan.has(Feature::AtomicCollections),
            last_id: 0,
            members: Members::new(),
            scan: None,
            abandoned: BTreeMap::new(),
        });
        Self { admin: client.clone(), has_quota: plan.has(Feature::CollectionQuota), writers }
    }
}

impl Application for Collections {
    fn run<'a>(&'a mut self, round: &'a Round) -> Verdict<'a> {
        Box::pin(async move {
            if self.has_quota && round.index == 0 {
                let mut settings = NamespaceSettings::default();
                settings.max_bytes = Some(QUOTA_BYTES);
                let alter = async || self.admin.alter_namespace(namespace(COLLECTIONS), settings.clone()).await;
                round.retry("set a quota", alter).await?;
            }
            let writers = self.writers.iter_mut().map(async |writer| {
                let mut rng = round.rng(&format!("collection {:?}", writer.kind));
                while round.next_burst(&mut rng).await {
                    writer.step(round, &mut rng).await?;
                }
                Ok(())
            });
            try_join_all(writers).await.map(drop)
        })
    }

    fn verify<'a>(&'a mut self, round: &'a Round, _: RoundResult) -> Verdict<'a> {
        Box::pin(async move {
            for writer in &self.writers {
                let mut keys = writer.abandoned.clone();
                keys.insert(writer.key(), vec![writer.members.clone()]);
                for (key, candidates) in keys {
                    let found = round.retry("read a collection", async || writer.read(1, &key).await).await?;
                    let is_expected = candidates.iter().any(|members| found.iter().eq(members));
                    ensure(is_expected, || writer.describe_mismatch(&key, &found))?;
                }
            }
            Ok(())
        })
    }
}
