//! The initiator side of an anti-entropy exchange, which synchronizes one tree with one peer.
//!
//! 1. Compare sums level by level to find the differing leaves.
//! 2. Send the digests of a page of local records in those leaves.
//! 3. Merge the records that the peer returns, and send the records that it asks for.
//! 4. Repeat from step 2 until the partition is covered.
//!
//! Records use the normal replica write path in both directions. An interrupted exchange needs no saved state: the
//! records that were already transferred are equal on both sides, so the next exchange skips them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_common::env::track;
use dynamomini_handles::NodeHandles;
use dynamomini_membership::members::peers::{PeerError, unexpected};
use dynamomini_model::record;
use dynamomini_model::storage_health::StorageHealth;
use dynamomini_model::types::NodeId;
use dynamomini_replica::Apply;
use dynamomini_replica::locator::key_ref;
use dynamomini_replica::merkle::{Descent, DescentStep, Leaves};
use dynamomini_replica::pace::Priority;
use dynamomini_replica::read_gate::ReadScope;
use dynamomini_storage::{StorageKey, StoreError};
use dynamomini_wire::blob::Blob;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::rpc::{ReplicaWrite, Reply, Request};
use dynamomini_wire::sync::{RecordsPage, RecordsRequest, RootVerdict, SumsRequest, TreeId, TreeRoot};
use tokio::time::{Instant, sleep};

use crate::packing::pack;
use crate::sync::records::{LeafRange, walk};
use crate::{Repairer, limits};

/// The timeout for a page of records. It allows for the peer scanning part of its store.
const PAGE_TIMEOUT: Duration = Duration::from_secs(10);
/// The interval at which a pending write checks whether the peer has reported that its storage is down.
const STORAGE_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The reason why an exchange did not complete.
#[derive(Debug, thiserror::Error)]
pub enum SyncError {
    /// The peer failed or is not ready. A later attempt may succeed.
    #[error("{0}")]
    Peer(String),
    /// The local tree or store is currently unavailable.
    #[error("{0}")]
    Local(String),
    /// One side failed to merge some records. Contains their number and the first error.
    #[error("failed to merge {0} records: {1}")]
    Records(usize, String),
}

impl From<PeerError> for SyncError {
    fn from(error: PeerError) -> Self {
        Self::Peer(error.reason.text)
    }
}

impl From<StoreError> for SyncError {
    fn from(error: StoreError) -> Self {
        Self::Local(error.to_string())
    }
}

/// The number of records that an exchange transferred.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Transferred {
    /// Records received from the peer.
    pub(crate) received: u64,
    /// Records sent to the peer.
    pub(crate) sent: u64,
}

/// An exchange that this node initiates with one peer.
pub(crate) struct Exchange<'a> {
    pub(crate) repairer: &'a Arc<Repairer>,
    pub(crate) peer: NodeId,
    pub(crate) purpose: Purpose,
}

/// The reason for an exchange.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// Each side receives the records that it lacks.
    Repair,
    /// Like `Repair`, but after this node has lost data or promises. Quorums will rely on this node, so the exchange
    /// fails if a temporary error, such as a full disk, keeps it from storing a record. Invalid records, and those that
    /// the peer rejects, are left to later comparisons.
    Refill,
    /// Like `Refill`, but only this node receives records. The tree need not have been checked for deleted keys.
    Prefill,
    /// Like `Repair`, but for data gained in an ownership change. An administrator can pause it between pages.
    Copy,
    /// Only the peer receives the records that it lacks.
    HandOver,
}

impl Purpose {
    pub(super) fn is_refill(self) -> bool {
        matches!(self, Self::Refill | Self::Prefill)
    }
}

/// Returns the priority of an exchange with `peer`. It is urgent while a replica is missing: when either node is
/// catching up, or when the data of a dead member is being restored.
pub(super) fn priority(base: &NodeHandles, peer: NodeId) -> Priority {
    let is_catching_up =
        base.replica.gate().catching_up().is_some() || base.peer(peer).storage() == StorageHealth::CatchingUp;
    Priority::urgent_if(is_catching_up || base.view().layout().dead().next().is_some())
}

/// The metadata of a local record, which is kept in case the peer asks for the record.
struct LocalRecord {
    key: Bytes,
    tree_key: u64,
    digest: u64,
    /// The size of the key and record in bytes at the time of the scan.
    size: usize,
}

impl Exchange<'_> {
    /// Compares many roots in one message. Returns the verdicts, or records the failure for the job.
    pub(super) async fn compare_roots(&self, roots: &[TreeRoot]) -> Option<Vec<RootVerdict>> {
        let verdicts = self.send_roots(roots.to_vec()).await;
        track("compare hash trees", self.peer, &verdicts);
        verdicts.ok()
    }

    /// Sends roots to the peer and returns its verdict on each.
    async fn send_roots(&self, roots: Vec<TreeRoot>) -> Result<Vec<RootVerdict>, SyncError> {
        let expected = roots.len();
        match self.call_peer(Request::SyncRoots(roots), self.repairer.replica_timeout).await? {
            Reply::SyncRoots(verdicts) if verdicts.len() == expected => Ok(verdicts),
            other => Err(unexpected(other).into()),
        }
    }

    /// Compares the current root of one tree.
    pub(crate) async fn compare_root(&self, tree: TreeId) -> Result<RootVerdict, SyncError> {
        let Some(root) = self.repairer.replica.current_root(tree) else { return Ok(RootVerdict::NotReady) };
        let verdicts = self.send_roots(vec![TreeRoot { tree, root }]).await?;
        Ok(verdicts.first().copied().unwrap_or(RootVerdict::NotReady))
    }

    /// Records the result of an exchange for the job that runs it.
    pub(super) fn track<T>(&self, tree: TreeId, result: &Result<T, SyncError>) {
        track("synchronize a partition", format_args!("partition {} with {}", tree.partition, self.peer), result);
    }

    /// Synchronizes a tree whose roots differ.
    pub(crate) async fn run(&self, tree: TreeId) -> Result<Transferred, SyncError> {
        if self.is_futile(tree) {
            return Err(SyncError::Local("a store is still full after rejecting records of the partition".to_owned()));
        }
        let Some(leaves) = self.descend(tree).await? else { return Ok(Transferred::default()) };
        let mut range = LeafRange { tree, leaves, after: None, until: None };
        let mut transferred = Transferred::default();
        let mut failed = Failures::default();
        let mut local = Vec::new();

        loop {
            let began = Instant::now();
            // A page often covers only the start of the list. The rest of the list is used for the next page, so that
            // each local record is scanned only once.
            if local.is_empty() {
                range.until = None;
                (local, range.until) = self.list_local_records(&range).await?;
            }
            let read_time = began.elapsed();
            let page = self.request_page(&range, &local).await?;

            // The peer throttles its own work, so the time spent waiting for its page is not counted here.
            let work_started = Instant::now();
            let priority = priority(self.repairer, self.peer);
            let covered = page.covered.as_ref().map(|key| key.0.clone()).or_else(|| range.until.clone());
            if self.purpose != Purpose::HandOver {
                let received = self.merge_received(tree, &page, priority, &mut failed).await;
                transferred.received += received;
                self.record_copy_progress(received, &page);
            }
            let is_covered = |record: &LocalRecord| covered.as_ref().is_none_or(|covered| record.key <= *covered);
            let covered_records = local.drain(..local.partition_point(is_covered)).collect();
            if self.purpose != Purpose::Prefill {
                transferred.sent += self.send(tree, &page, covered_records, &mut failed).await?;
            }

            self.repairer.pace.throttle_with(priority, &self.repairer.meters, read_time + work_started.elapsed()).await;

            match covered {
                Some(covered) if range.after.as_ref().is_none_or(|after| covered > *after) => {
                    range.after = Some(covered)
                }
                Some(_) => return Err(SyncError::Peer("the peer's response made no progress".to_owned())),
                None => break,
            }

            if self.purpose == Purpose::Copy && self.repairer.ownership.is_copy_paused(&self.repairer.view()) {
                return Err(SyncError::Local("the copy task is paused by an administrator".to_owned()));
            }
        }

        self.repairer.sync.add_traffic(self.peer, |traffic| {
            traffic.records_in += transferred.received;
            traffic.records_out += transferred.sent;
        });

        self.repairer.sync.record_exchange(self.peer, tree, failed.count > 0);
        coverage::reached_if(failed.count > 0, Branch::ExchangeRejectedRecords);
        if self.purpose.is_refill()
            && let Some(error) = failed.temporary_local_error
        {
            return Err(SyncError::Local(error.to_string()));
        }
        if failed.count > 0 { Err(SyncError::Records(failed.count, failed.first)) } else { Ok(transferred) }
    }

    /// Checks whether the exchange would send the records again that a full store has recently rejected.
    fn is_futile(&self, tree: TreeId) -> bool {
        let is_peer_full = self.repairer.peer(self.peer).is_read_only();
        let is_receiver_full = match self.purpose {
            Purpose::Repair | Purpose::Copy => is_peer_full || self.repairer.replica.is_full(),
            Purpose::HandOver => is_peer_full,
            Purpose::Refill | Purpose::Prefill => self.repairer.replica.is_full(),
        };
        is_receiver_full && self.repairer.sync.was_recently_rejected(self.peer, tree)
    }

    /// Adds a received page to the copy task's progress and metrics.
    fn record_copy_progress(&self, records: u64, page: &RecordsPage) {
        if self.purpose == Purpose::Copy {
            let bytes: usize = page.records.iter().map(|(key, record)| key.len() + record.len()).sum();
            self.repairer.ownership.copied(records, bytes as u64);
            self.repairer.meters.copied.add(records);
            self.repairer.meters.copied_bytes.count(bytes);
        }
    }

    /// Returns the differing leaves, or `None` if the trees have become equal.
    pub(crate) async fn descend(&self, tree: TreeId) -> Result<Option<Leaves>, SyncError> {
        let mut descent = Descent::new(self.repairer.replica.trees().shape());
        loop {
            let request = SumsRequest { tree, level: descent.level(), nodes: descent.nodes().to_vec() };
            let remote = match self.call_peer(Request::SyncSums(request), self.repairer.replica_timeout).await? {
                Reply::SyncSums(sums) => sums,
                other => return Err(unexpected(other).into()),
            };

            // Read the local sums after the peer's, so that a write replicated during the request is likely to be in
            // both.
            self.repairer.replica.reset_trees_on_new_epoch();
            let local = self.repairer.replica.trees().sums(tree, descent.level(), descent.nodes());
            let local = local.ok_or_else(|| SyncError::Local("the local hash tree is being rebuilt".to_owned()))?;

            match descent.compare(&local, &remote) {
                Some(DescentStep::Deeper) => {}
                Some(DescentStep::Equal) => return Ok(None),
                Some(DescentStep::Differ(leaves)) => return Ok(Some(leaves)),
                None => return Err(SyncError::Peer("the peer sent the wrong number of hashes".to_owned())),
            }
        }
    }

    /// Lists the local records in the range, up to the limit for one message. Also returns the last key scanned if the
    /// list ends before the range does.
    async fn list_local_records(&self, range: &LeafRange) -> Result<(Vec<LocalRecord>, Option<Bytes>), SyncError> {
        let mut records = Vec::new();
        let until = walk(self.repairer, range, |found| {
            let size = found.key.len() + found.record.len();
            records.push(LocalRecord { key: found.key, tree_key: found.tree_key, digest: found.digest, size });
            records.len() < limits::SYNC_DIGESTS_MAX
        });
        let until = until.await?;
        Ok((records, until))
    }

    async fn request_page(&self, range: &LeafRange, local: &[LocalRecord]) -> Result<RecordsPage, SyncError> {
        let request = RecordsRequest {
            tree: range.tree,
            leaves: range.leaves.to_list(),
            after: range.after.clone().map(Blob),
            until: range.until.clone().map(Blob),
            digests: local.iter().map(|local| (local.tree_key, local.digest)).collect(),
        };

        match self.call_peer(Request::SyncRecords(request), PAGE_TIMEOUT).await? {
            Reply::SyncRecords(page) => Ok(page),
            other => Err(unexpected(other).into()),
        }
    }

    /// Merges a received page into the local replica. Returns the number of records merged.
    async fn merge_received(&self, tree: TreeId, page: &RecordsPage, priority: Priority, failed: &mut Failures) -> u64 {
        let repairer = self.repairer;
        // These writes can skip fsync, because the node flushes its store before it reports that it has caught up or
        // finished copying.
        let unsynced = match self.purpose {
            Purpose::Copy => true,
            Purpose::Refill | Purpose::Prefill => !repairer.replica.serves(ReadScope::Tree(tree)),
            Purpose::Repair | Purpose::HandOver => false,
        };

        // Small batches let client requests run in between. However, each batch waits for its turn in the write queue,
        // and on a busy node that wait limits the throughput. Urgent work therefore merges a whole page at once.
        let step = match priority {
            Priority::Normal => limits::BACKGROUND_WRITE_STEP,
            Priority::Urgent => limits::SYNC_RECORDS_MAX,
        };

        let mut received = 0;
        for chunk in page.records.chunks(step) {
            let mut applies = Vec::with_capacity(chunk.len());
            for (key, record) in chunk {
                match repairer.locator.storage_key_in(tree.partition, key.0.clone()) {
                    Some(storage_key) => {
                        applies.push(Apply { storage_key, record: record.0.clone(), hints: Vec::new(), unsynced })
                    }
                    None => failed.add(&"the record does not belong to the partition"),
                }
            }
            let outcomes = repairer.replica.merge(applies).await;
            let mut errors = outcomes.iter().filter_map(|outcome| outcome.as_ref().err());
            if let Some(error) = errors.find(|error| error.is_retryable()) {
                failed.temporary_local_error = Some(error.clone());
            }
            received += failed.count_successes(outcomes);
        }
        received
    }

    /// Sends the current state of each record in `local` that the peer asked for. Returns the number of records that
    /// the peer accepted.
    async fn send(
        &self,
        tree: TreeId,
        page: &RecordsPage,
        local: Vec<LocalRecord>,
        failed: &mut Failures,
    ) -> Result<u64, SyncError> {
        let wanted: std::collections::BTreeSet<u64> = page.wanted.iter().copied().collect();
        let remote: BTreeMap<&[u8], Option<u64>> =
            page.records.iter().map(|(key, record)| (&*key.0, record::digest(record))).collect();

        let local = local.into_iter().filter(|local| wanted.contains(&local.tree_key));
        let local = local
            .filter_map(|local| Some((self.repairer.locator.storage_key_in(tree.partition, local.key)?, local.size)));

        let mut sent = 0;
        // Batch by the sizes seen during the scan, so that only about one message of records is read at a time.
        for found in pack(local, limits::SYNC_RECORDS_MAX, |(_, size)| *size) {
            let storage_keys: Vec<StorageKey> = found.into_iter().map(|(storage_key, _)| storage_key).collect();
            let not_offered = || SyncError::Local("this node is catching up and may hold deleted records".to_owned());
            let epoch = self.repairer.replica.epoch_if_sendable(tree).ok_or_else(not_offered)?;

            let records = self.repairer.replica.fetch(storage_keys.clone()).await;
            let records = records.map_err(|error| SyncError::Local(error.to_string()))?;
            if self.repairer.replica.epoch_if_sendable(tree) != Some(epoch) {
                return Err(not_offered());
            }

            let mut writes = Vec::new();
            let mut bytes = 0;
            for (storage_key, record) in storage_keys.iter().zip(records) {
                let Some(record) = record else { continue };
                // Do not send back a record that came from the peer and superseded the local one.
                let remote_digest = remote.get(&*storage_key.key).copied().flatten();
                let verify = || self.repairer.replica.verify(&storage_key.key, &record);
                if remote_digest == record::digest(&record) || verify().is_err() {
                    continue;
                }

                bytes += storage_key.key.len() + record.len();
                let storage_key = key_ref(storage_key);
                let record = Blob(record);
                writes.push(ReplicaWrite { storage_key, record, hints: Vec::new(), reservation: None });
                if bytes >= limits::SYNC_BYTES {
                    sent += self.apply(std::mem::take(&mut writes), failed).await?;
                    bytes = 0;
                }
            }
            sent += self.apply(writes, failed).await?;
        }
        Ok(sent)
    }

    async fn apply(&self, writes: Vec<ReplicaWrite>, failed: &mut Failures) -> Result<u64, SyncError> {
        if writes.is_empty() {
            return Ok(0);
        }

        // A store whose disk hangs may still serve reads, but each write would take the whole timeout.
        let storage_down = async {
            while !self.repairer.is_storage_down(self.peer) {
                sleep(STORAGE_CHECK_INTERVAL).await;
            }
        };
        let count = writes.len();
        let reply = tokio::select! {
            biased;
            () = storage_down => {
                for _ in 0..count {
                    failed.add(&"the peer's storage is down");
                }
                return Ok(0);
            }
            reply = self.call_peer(Request::Apply(writes), PAGE_TIMEOUT) => reply?,
        };
        match reply {
            Reply::Apply(outcomes) => Ok(failed.count_successes(outcomes)),
            other => Err(unexpected(other).into()),
        }
    }

    async fn call_peer(&self, request: Request, timeout: Duration) -> Result<Reply, SyncError> {
        let response = self.repairer.peers.request_in_bulk(self.peer, request, Instant::now() + timeout).await;
        let (reply, bytes) = response?;
        self.repairer.sync.add_traffic(self.peer, |traffic| {
            traffic.bytes_in += bytes.received;
            traffic.bytes_out += bytes.sent;
        });
        Ok(reply)
    }
}

/// The number of records that failed to merge, and the first error.
#[derive(Default)]
struct Failures {
    count: usize,
    first: String,
    /// The error for a record that this node has failed to store, but may be able to store later.
    temporary_local_error: Option<ServeError>,
}

impl Failures {
    fn add(&mut self, error: &impl ToString) {
        if self.count == 0 {
            self.first = error.to_string();
        }
        self.count += 1;
    }

    /// Records the failures among `outcomes`, and returns the number of successes.
    fn count_successes<T>(&mut self, outcomes: Vec<Result<T, ServeError>>) -> u64 {
        outcomes.iter().filter_map(|outcome| outcome.as_ref().err()).for_each(|error| self.add(error));
        outcomes.iter().flatten().count() as u64
    }
}
