//! Everything that one node counts and times, in one place: whoever meets something adds to it here, and
//! `metrics` and `status` read it.

pub(crate) mod crowds;

use std::time::Duration;

use crate::common::meter::{Counter, Gauge, Histogram, labels};
use crate::replication::stats::crowds::Crowds;
use crate::wire::properties::RequestKind;
use crate::wire::rpc::{Reply, ServeError};

labels! {
    /// What became of a request: of one with several keys, the first failure.
    pub(crate) Outcome {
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
        Error => "error",
    }
}

labels! {
    /// A part of a request's way.
    pub(crate) Stage {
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
    /// A call of the storage.
    pub(crate) Call {
        Read => "read",
        Write => "write",
        Scan => "scan",
    }
}

impl Outcome {
    /// The outcome of a reply.
    pub(crate) fn of(reply: &Reply) -> Self {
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
            Some(ServeError::Overloaded(_)) => Self::Overloaded,
            Some(ServeError::Internal(_)) => Self::Error,
        }
    }
}

/// The meters of one node.
#[derive(Debug, Default)]
pub(crate) struct Meters {
    /// Keys written by requests to this node, forwarded ones among them.
    pub(crate) puts: Counter,
    /// Keys read.
    pub(crate) gets: Counter,
    /// Pages scanned.
    pub(crate) scans: Counter,
    pub(crate) forwarded: Counter,
    pub(crate) quorum_failures: Counter,
    pub(crate) digest_mismatches: Counter,
    /// Writes that replace, and were written again since replicas held more than the coordinator.
    pub(crate) replaced_again: Counter,
    pub(crate) consensus_operations: Counter,
    pub(crate) consensus_fast_rounds: Counter,
    pub(crate) consensus_full_rounds: Counter,
    pub(crate) consensus_conflicts: Counter,
    pub(crate) read_repairs: Counter,
    pub(crate) hedges: Counter,
    pub(crate) stand_ins: Counter,
    /// Late copies of writes that had been replaced.
    pub(crate) late_twins: Counter,
    pub(crate) hints_kept: Counter,
    pub(crate) hints_delivered: Counter,
    pub(crate) hints_collapsed: Counter,
    pub(crate) hints_refused: Counter,
    /// Batches written to the storage.
    pub(crate) store_batches: Counter,
    /// Operations in them.
    pub(crate) store_operations: Counter,
    /// Records that failed their checksum.
    pub(crate) records_damaged: Counter,
    /// Records that one of two owners did not take over from the other.
    pub(crate) sync_refused: Counter,
    /// Batches tried anew because the storage's epoch had changed.
    pub(crate) epoch_retries: Counter,
    /// Partitions that were read for their trees because nothing was known of them.
    pub(crate) trees_built: Counter,
    /// Those that were read again, and whose trees were right.
    pub(crate) trees_checked: Counter,
    /// Those whose trees were wrong.
    pub(crate) trees_corrected: Counter,
    /// Dead records that this node has dropped.
    pub(crate) reaped: Counter,
    /// Expired records whose values this node has stripped.
    pub(crate) values_stripped: Counter,
    /// Hash trees that a round of garbage collection skipped.
    pub(crate) reap_disagreed: Counter,
    /// Rounds that broke off because a member was away, restarted, or busy for too long.
    pub(crate) reap_broken_off: Counter,
    /// Reads that nobody waited for any more when their turn came.
    pub(crate) reads_dropped: Counter,
    /// Times that this node began to catch up.
    pub(crate) catch_ups: Counter,
    /// Records, or parts of them, that a storage which had gone back held and the other owners had dropped.
    pub(crate) went_back_dropped: Counter,
    /// Records that this node fetched since it is to own them.
    pub(crate) copied: Counter,
    /// Bytes of these.
    pub(crate) copied_bytes: Counter,
    /// Records that this node dropped since it owns them no more.
    pub(crate) cleaned_up: Counter,
    /// Reads of clients whose protocol has no siblings that found some.
    pub(crate) siblings_left_out: Counter,
    /// Keys with many siblings that were written here.
    pub(crate) crowds: Crowds,
    /// Slow requests, logged or not.
    pub(crate) slow_requests: Counter,
    /// Requests that are being worked on.
    pub(crate) requests_open: Gauge,
    outcomes: [[Counter; Outcome::ALL.len()]; RequestKind::ALL.len()],
    requests: [Histogram; RequestKind::ALL.len()],
    stages: [Histogram; Stage::ALL.len()],
    storage: [Histogram; Call::ALL.len()],
    storage_errors: [Counter; Call::ALL.len()],
}

impl Meters {
    /// Counts an answered request.
    pub(crate) fn answered(&self, kind: RequestKind, outcome: Outcome, took: Duration) {
        self.outcomes[kind as usize][outcome as usize].increment();
        self.requests[kind as usize].record(took);
    }

    /// Counts a stage of a request.
    pub(crate) fn passed(&self, stage: Stage, took: Duration) {
        self.stages[stage as usize].record(took);
    }

    /// Counts a call of the storage.
    pub(crate) fn stored<T, E>(&self, call: Call, took: Duration, result: &Result<T, E>) {
        self.storage[call as usize].record(took);
        if result.is_err() {
            self.storage_errors[call as usize].increment();
        }
    }

    /// Requests answered, by kind and outcome.
    pub(crate) fn outcomes(&self, kind: RequestKind, outcome: Outcome) -> u64 {
        self.outcomes[kind as usize][outcome as usize].get()
    }

    /// How long requests of a kind took.
    pub(crate) fn requests(&self, kind: RequestKind) -> &Histogram {
        &self.requests[kind as usize]
    }

    /// How long a stage took.
    pub(crate) fn stages(&self, stage: Stage) -> &Histogram {
        &self.stages[stage as usize]
    }

    /// How long calls of the storage took.
    pub(crate) fn storage(&self, call: Call) -> &Histogram {
        &self.storage[call as usize]
    }

    /// Calls of the storage that failed.
    pub(crate) fn storage_errors(&self, call: Call) -> u64 {
        self.storage_errors[call as usize].get()
    }

    /// The plain counters, each with the name it has in the status report and what it means.
    pub(crate) fn counters(&self) -> [(&'static str, &'static str, &Counter); 40] {
        [
            ("puts", "Keys written or deleted through this node, or forwarded by it.", &self.puts),
            ("gets", "Keys read through this node.", &self.gets),
            ("scans", "Pages scanned through this node.", &self.scans),
            ("forwarded", "Writes handed to another owner, since this node could not take them.", &self.forwarded),
            ("quorum_failures", "Reads and writes whose quorum was not met.", &self.quorum_failures),
            (
                "replaced_again",
                "Overwrites written twice, since the coordinator had missed versions.",
                &self.replaced_again,
            ),
            ("consensus_operations", "Operations decided by this node's proposer.", &self.consensus_operations),
            ("consensus_fast_rounds", "Proposals sent without a prepare phase.", &self.consensus_fast_rounds),
            ("consensus_full_rounds", "Consensus rounds that needed a prepare phase.", &self.consensus_full_rounds),
            ("consensus_conflicts", "Rounds lost to another proposer or a stale replica.", &self.consensus_conflicts),
            ("digest_mismatches", "Reads that met replicas in different states.", &self.digest_mismatches),
            ("read_repairs", "Replicas that reads brought up to date.", &self.read_repairs),
            ("hedges", "Reads sent to one more replica because another was slow.", &self.hedges),
            ("stand_ins", "Writes taken to a stand-in for an owner.", &self.stand_ins),
            ("late_writes", "Late copies of replaced writes, left out.", &self.late_twins),
            ("hints_kept", "Hints made by this node as coordinator.", &self.hints_kept),
            ("hints_delivered", "Hints that reached their owner.", &self.hints_delivered),
            (
                "hints_collapsed",
                "Hints beyond storage.hints_max, for which the partition was marked.",
                &self.hints_collapsed,
            ),
            ("hints_refused", "Hints that could not be stored.", &self.hints_refused),
            ("store_batches", "Batches of writes given to the storage.", &self.store_batches),
            ("store_operations", "Writes in these batches.", &self.store_operations),
            ("records_damaged", "Records that failed their checksum.", &self.records_damaged),
            ("sync_refused", "Records that anti-entropy could not bring over.", &self.sync_refused),
            ("epoch_retries", "Batches decided anew because the storage epoch had changed.", &self.epoch_retries),
            ("trees_built", "Partitions read to build their hash trees.", &self.trees_built),
            ("trees_checked", "Partitions read again whose hash trees were right.", &self.trees_checked),
            ("trees_corrected", "Partitions read again whose hash trees were wrong.", &self.trees_corrected),
            ("reaped", "Deleted and expired records that this node dropped.", &self.reaped),
            (
                "values_stripped",
                "Expired records whose values this node freed before removing them.",
                &self.values_stripped,
            ),
            (
                "reap_disagreed",
                "Partitions that a garbage collection round skipped because their replicas were not in sync.",
                &self.reap_disagreed,
            ),
            (
                "reap_broken_off",
                "Rounds of dropping ended because a member was away, restarted or busy.",
                &self.reap_broken_off,
            ),
            ("reads_dropped", "Reads that nobody waited for any more at their turn.", &self.reads_dropped),
            ("catch_ups", "Times that this node answered no reads until it had caught up.", &self.catch_ups),
            (
                "went_back_dropped",
                "Records of a rolled-back storage that the other owners had dropped.",
                &self.went_back_dropped,
            ),
            ("copied", "Records fetched in changes of owners.", &self.copied),
            ("copied_bytes", "Bytes of records fetched in changes of owners.", &self.copied_bytes),
            ("shed", "Deprecated name of cleaned_up.", &self.cleaned_up),
            ("cleaned_up", "Records dropped after a change of owners, once the owners have them.", &self.cleaned_up),
            ("siblings_left_out", "Reads of Redis clients that left siblings out.", &self.siblings_left_out),
            ("slow_requests", "Requests that took longer than log.slow_ms.", &self.slow_requests),
        ]
    }
}
