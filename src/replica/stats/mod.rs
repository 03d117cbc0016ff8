//! The counters and histograms of one node. The metrics endpoint and the status report read them.

pub(crate) mod siblings;

use std::time::Duration;

use dynamomini_common::labels;
use dynamomini_common::meter::{Counter, Gauge, Histogram};
use dynamomini_wire::error::ServeError;
use dynamomini_wire::examine::RequestCounts;
use dynamomini_wire::properties::RequestKind;
use dynamomini_wire::rpc::Reply;

use crate::stats::siblings::SiblingPeak;

labels! {
    /// The outcome of a request. For a request with several keys, this is the outcome of the first key that failed, if
    /// any did.
    pub RequestOutcome {
        Ok => "ok",
        QuorumNotMet => "quorum_not_met",
        Deadline => "deadline",
        Unavailable => "unavailable",
        Uncertain => "uncertain",
        ConditionNotMet => "condition_not_met",
        Refused => "refused",
        Invalid => "invalid",
        Limit => "limit",
        Overloaded => "overloaded",
        RateLimited => "rate_limited",
        Error => "error",
    }
}

labels! {
    /// A timed stage of a request.
    pub Stage {
        PutLearn => "put_learn",
        PutReserve => "put_reserve",
        PutLocal => "put_local",
        PutQuorum => "put_quorum",
        PutForward => "put_forward",
        PutRest => "put_rest",
        GetQuorum => "get_quorum",
        GetMerge => "get_merge",
        WriteQueue => "replica_write_queue",
        ReadQueue => "replica_read_queue",
    }
}

labels! {
    /// A kind of storage call.
    pub StorageCall {
        Read => "read",
        Write => "write",
        Scan => "scan",
    }
}

impl RequestOutcome {
    /// Returns the outcome of a reply.
    pub fn of(reply: &Reply) -> Self {
        match reply.error() {
            None => Self::Ok,
            Some(ServeError::Quorum(_)) => Self::QuorumNotMet,
            Some(ServeError::Deadline(_)) => Self::Deadline,
            Some(ServeError::Unavailable(_) | ServeError::OldLayout(_)) => Self::Unavailable,
            Some(ServeError::Uncertain(_)) => Self::Uncertain,
            Some(ServeError::Condition(_)) => Self::ConditionNotMet,
            Some(ServeError::Forbidden(_)) => Self::Refused,
            Some(ServeError::Invalid(_)) => Self::Invalid,
            Some(ServeError::Limit(_)) => Self::Limit,
            Some(error @ ServeError::Overloaded(_)) if error.retry_after().is_some() => Self::RateLimited,
            Some(ServeError::Overloaded(_)) => Self::Overloaded,
            Some(ServeError::Internal(_)) => Self::Error,
        }
    }
}

/// The meters of one node.
#[derive(Debug, Default)]
pub struct Meters {
    /// Keys written through this node, including forwarded writes.
    pub puts: Counter,
    /// Keys read.
    pub gets: Counter,
    /// Pages scanned.
    pub scans: Counter,
    pub forwarded: Counter,
    pub quorum_failures: Counter,
    pub digest_mismatches: Counter,
    /// Overwrites that were written a second time because the coordinator had missed versions.
    pub replaced_again: Counter,
    pub consensus_operations: Counter,
    pub consensus_fast_rounds: Counter,
    pub consensus_full_rounds: Counter,
    pub consensus_conflicts: Counter,
    pub overdue_writes: Counter,
    pub read_repairs: Counter,
    pub hedges: Counter,
    pub fallback_writes: Counter,
    pub relayed: Counter,
    pub direct_gets: Counter,
    /// Delayed duplicates of writes that had already been overwritten.
    pub late_duplicates: Counter,
    pub(crate) hints_created: Counter,
    pub hints_delivered: Counter,
    pub(crate) hints_collapsed: Counter,
    pub(crate) hints_failed: Counter,
    /// Batches written to the store.
    pub store_batches: Counter,
    /// Operations in those batches.
    pub(crate) store_operations: Counter,
    /// Records that failed their checksum.
    pub records_corrupt: Counter,
    /// Records that anti-entropy failed to copy between two owners.
    pub sync_rejected: Counter,
    /// Batches retried because the storage epoch had changed.
    pub(crate) epoch_retries: Counter,
    /// Partitions scanned to build their hash trees.
    pub trees_built: Counter,
    /// Rescanned partitions whose hash trees turned out to be correct.
    pub trees_checked: Counter,
    /// Rescanned partitions whose hash trees turned out to be wrong.
    pub trees_corrected: Counter,
    /// Deleted and expired records that garbage collection removed from this node.
    pub gc_removed: Counter,
    /// Expired records from which this node removed the values, keeping only the metadata.
    pub values_stripped: Counter,
    /// Hash trees that a round of garbage collection skipped.
    pub gc_trees_skipped: Counter,
    /// Rounds of garbage collection that were aborted because a member was down, restarted or was busy for too long.
    pub gc_rounds_aborted: Counter,
    /// Reads dropped from the queue because their caller had given up.
    pub(crate) reads_dropped: Counter,
    /// The number of times this node started to catch up.
    pub catch_ups: Counter,
    /// Records or versions that were removed from a rolled-back store because the other owners had already
    /// garbage-collected them.
    pub rollback_removed: Counter,
    /// Records fetched in ownership changes.
    pub copied: Counter,
    /// The size of those records.
    pub copied_bytes: Counter,
    /// Records deleted because this node no longer owns them.
    pub cleaned_up: Counter,
    /// Records deleted because their namespace was dropped.
    pub discarded: Counter,
    /// Keys that this node has evicted from caches.
    pub evicted_keys: Counter,
    /// Transactions that this node has run as the sequencer of an atomic namespace.
    pub atomic_transactions: Counter,
    /// The batches in which those transactions ran.
    pub atomic_batches: Counter,
    /// Batches that had to run again, because another sequencer had changed the namespace.
    pub atomic_conflicts: Counter,
    /// The times that this node has become the sequencer of an atomic namespace.
    pub atomic_terms: Counter,
    /// Reads by Redis clients that found siblings and returned only one.
    pub siblings_left_out: Counter,
    /// The highest recent sibling count.
    pub sibling_peak: SiblingPeak,
    /// Slow requests, whether or not they were logged.
    pub slow_requests: Counter,
    /// Commands of Redis clients that a rate limit has rejected before they became requests.
    pub rate_limited_commands: Counter,
    /// Requests in flight.
    pub requests_in_flight: Gauge,
    outcomes: [[Counter; RequestOutcome::ALL.len()]; RequestKind::ALL.len()],
    requests: [Histogram; RequestKind::ALL.len()],
    stages: [Histogram; Stage::ALL.len()],
    storage: [Histogram; StorageCall::ALL.len()],
    storage_errors: [Counter; StorageCall::ALL.len()],
}

impl Meters {
    /// Records a completed request.
    pub fn record_request(&self, kind: RequestKind, outcome: RequestOutcome, elapsed: Duration) {
        self.outcomes[kind as usize][outcome as usize].increment();
        self.requests[kind as usize].record(elapsed);
    }

    /// Records the duration of a request stage.
    pub fn record_stage(&self, stage: Stage, elapsed: Duration) {
        self.stages[stage as usize].record(elapsed);
    }

    /// Records a storage call.
    pub fn record_storage_call<T, E>(&self, call: StorageCall, elapsed: Duration, result: &Result<T, E>) {
        self.storage[call as usize].record(elapsed);
        if result.is_err() {
            self.storage_errors[call as usize].increment();
        }
    }

    /// Returns the number of completed requests with this kind and outcome.
    pub fn outcomes(&self, kind: RequestKind, outcome: RequestOutcome) -> u64 {
        self.outcomes[kind as usize][outcome as usize].get()
    }

    /// Returns the number of reads, writes and scans that this node has completed for its own clients.
    pub fn client_requests(&self) -> RequestCounts {
        use RequestOutcome::*;
        let mut counts = RequestCounts { rejected: self.rate_limited_commands.get(), ..RequestCounts::default() };
        for kind in [RequestKind::Put, RequestKind::Get, RequestKind::Scan] {
            for outcome in RequestOutcome::ALL {
                let count = match outcome {
                    Ok | ConditionNotMet | Refused | Invalid => &mut counts.served,
                    QuorumNotMet | Deadline | Unavailable | Uncertain | Error => &mut counts.failed,
                    Limit | Overloaded | RateLimited => &mut counts.rejected,
                };
                *count += self.outcomes(kind, outcome);
            }
        }
        counts
    }

    /// Returns the latency histogram of a request kind.
    pub fn requests(&self, kind: RequestKind) -> &Histogram {
        &self.requests[kind as usize]
    }

    /// Returns the latency histogram of a stage.
    pub fn stages(&self, stage: Stage) -> &Histogram {
        &self.stages[stage as usize]
    }

    /// Returns the latency histogram of a storage call.
    pub fn storage(&self, call: StorageCall) -> &Histogram {
        &self.storage[call as usize]
    }

    /// Returns the number of failed storage calls.
    pub fn storage_errors(&self, call: StorageCall) -> u64 {
        self.storage_errors[call as usize].get()
    }

    /// Returns the plain counters, each with its name in the status report and its help text.
    #[expect(clippy::too_many_lines, reason = "this is a table with a row for each counter")]
    pub fn counters(&self) -> [(&'static str, &'static str, &Counter); 48] {
        [
            ("puts", "Keys written or deleted through this node, or forwarded by it.", &self.puts),
            ("gets", "Keys read through this node.", &self.gets),
            ("scans", "Pages scanned through this node.", &self.scans),
            (
                "forwarded",
                "Writes forwarded to another owner because this node could not coordinate them.",
                &self.forwarded,
            ),
            ("quorum_failures", "Reads and writes whose quorum was not met.", &self.quorum_failures),
            (
                "replaced_again",
                "Overwrites written a second time because the coordinator had missed versions.",
                &self.replaced_again,
            ),
            ("consensus_operations", "Operations decided by this node's proposer.", &self.consensus_operations),
            ("consensus_fast_rounds", "Proposals sent without a prepare phase.", &self.consensus_fast_rounds),
            ("consensus_full_rounds", "Consensus rounds that needed a prepare phase.", &self.consensus_full_rounds),
            ("consensus_conflicts", "Rounds lost to another proposer or a stale replica.", &self.consensus_conflicts),
            ("overdue_writes", "Writes rejected because they arrived after their timeout.", &self.overdue_writes),
            ("digest_mismatches", "Reads that found replicas in different states.", &self.digest_mismatches),
            ("read_repairs", "Replicas updated by read repair.", &self.read_repairs),
            ("hedges", "Reads sent to an extra replica because another was slow.", &self.hedges),
            ("stand_ins", "Writes sent to a fallback node instead of an owner.", &self.fallback_writes),
            ("relayed", "Records sent to a relay in another site.", &self.relayed),
            ("direct_gets", "Reads of this replica by clients that asked the owners directly.", &self.direct_gets),
            ("late_writes", "Delayed duplicates of replaced writes that deduplication removed.", &self.late_duplicates),
            ("hints_kept", "Hints created by this node as coordinator.", &self.hints_created),
            ("hints_delivered", "Hints delivered to their owner.", &self.hints_delivered),
            (
                "hints_collapsed",
                "Hints above storage.hints_max, which were collapsed into one hint per partition.",
                &self.hints_collapsed,
            ),
            ("hints_refused", "Hints that could not be stored.", &self.hints_failed),
            (
                "store_batches",
                "Batches of the write loops. Batches of different loops may share a storage call.",
                &self.store_batches,
            ),
            ("store_operations", "Operations in write batches.", &self.store_operations),
            ("records_damaged", "Records that failed their checksum.", &self.records_corrupt),
            ("sync_refused", "Records that anti-entropy failed to copy.", &self.sync_rejected),
            ("epoch_retries", "Write batches retried because the storage epoch had changed.", &self.epoch_retries),
            ("trees_built", "Partitions scanned to build their hash trees.", &self.trees_built),
            ("trees_checked", "Partitions rescanned whose hash trees were correct.", &self.trees_checked),
            ("trees_corrected", "Partitions rescanned whose hash trees were wrong.", &self.trees_corrected),
            ("reaped", "Deleted and expired records removed here by tombstone collection.", &self.gc_removed),
            (
                "values_stripped",
                "Expired records whose values this node freed before removing them.",
                &self.values_stripped,
            ),
            (
                "reap_disagreed",
                "Partitions that a tombstone collection round skipped because their replicas were not in sync.",
                &self.gc_trees_skipped,
            ),
            (
                "reap_broken_off",
                "Tombstone collection rounds aborted because a member was down, restarted or was busy.",
                &self.gc_rounds_aborted,
            ),
            ("reads_dropped", "Queued reads dropped because their caller had given up.", &self.reads_dropped),
            ("catch_ups", "Times that this node stopped serving reads in order to catch up.", &self.catch_ups),
            (
                "went_back_dropped",
                "Records removed from a rolled-back store because the other owners had collected them.",
                &self.rollback_removed,
            ),
            ("copied", "Records fetched in ownership changes.", &self.copied),
            ("copied_bytes", "Bytes of records fetched in ownership changes.", &self.copied_bytes),
            ("cleaned_up", "Records deleted after an ownership change moved them to other nodes.", &self.cleaned_up),
            ("discarded", "Records deleted because their namespace was dropped.", &self.discarded),
            (
                "siblings_left_out",
                "Reads by Redis clients that failed because the key has siblings.",
                &self.siblings_left_out,
            ),
            ("evicted_keys", "Keys that this node has evicted from caches.", &self.evicted_keys),
            (
                "atomic_transactions",
                "Transactions that this node has run as the sequencer of an atomic namespace.",
                &self.atomic_transactions,
            ),
            (
                "atomic_batches",
                "Batches of transactions that this node has completed as a sequencer.",
                &self.atomic_batches,
            ),
            (
                "atomic_conflicts",
                "Batches that ran again because another sequencer had changed the namespace.",
                &self.atomic_conflicts,
            ),
            (
                "atomic_terms",
                "Times that this node has become the sequencer of an atomic namespace.",
                &self.atomic_terms,
            ),
            ("slow_requests", "Requests that took longer than log.slow_ms.", &self.slow_requests),
        ]
    }
}
