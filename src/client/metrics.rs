//! Client metrics: live counters and their public snapshots.

use std::time::Duration;

use dynamomini_common::meter::{Counter, Distribution, Histogram};

use crate::ClientError;

/// The class of an operation, which selects its metrics and hedging delay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OperationKind {
    Read,
    Write,
    /// A page of a scan or a range, or a cluster metadata request.
    Other,
}

/// Counters for one kind of operation. A batch that is split into several requests counts once per request.
#[derive(Debug, Default)]
struct Operations {
    completed: Counter,
    failed: Counter,
    latency: Histogram,
}

/// The counters of one client.
#[derive(Debug, Default)]
pub(crate) struct ClientCounters {
    kinds: [Operations; 3],
    pub(crate) attempts: Counter,
    pub(crate) hedges: Counter,
    pub(crate) hedges_won: Counter,
    pub(crate) hedges_denied: Counter,
    pub(crate) failovers: Counter,
    pub(crate) retries: Counter,
    pub(crate) retries_denied: Counter,
    pub(crate) overloads: Counter,
    pub(crate) suspicions: Counter,
    pub(crate) views: Counter,
    pub(crate) waits: Counter,
}

impl ClientCounters {
    pub(crate) fn record_operation<T>(&self, kind: OperationKind, latency: Duration, outcome: &Result<T, ClientError>) {
        let operations = &self.kinds[kind as usize];
        match outcome {
            Ok(_) => operations.completed.increment(),
            Err(_) => operations.failed.increment(),
        }
        operations.latency.record(latency);
    }

    fn operations(&self, kind: OperationKind) -> OperationMetrics {
        let operations = &self.kinds[kind as usize];
        OperationMetrics {
            done: operations.completed.get(),
            failed: operations.failed.get(),
            latency: operations.latency.read(),
        }
    }

    pub(crate) fn snapshot(&self, in_flight: usize) -> ClientMetrics {
        ClientMetrics {
            in_flight,
            reads: self.operations(OperationKind::Read),
            writes: self.operations(OperationKind::Write),
            others: self.operations(OperationKind::Other),
            attempts: self.attempts.get(),
            hedges: self.hedges.get(),
            hedges_won: self.hedges_won.get(),
            hedges_denied: self.hedges_denied.get(),
            failovers: self.failovers.get(),
            retries: self.retries.get(),
            retries_denied: self.retries_denied.get(),
            overloads: self.overloads.get(),
            suspicions: self.suspicions.get(),
            views: self.views.get(),
            waits: self.waits.get(),
            ..ClientMetrics::default()
        }
    }
}

/// Metrics for one kind of operation since the client was created. If a batch is split into several requests, each
/// request is counted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OperationMetrics {
    /// Requests that completed. Individual keys in them may still have failed.
    pub done: u64,
    /// Requests that failed as a whole.
    pub failed: u64,
    /// Request latency, including retries.
    pub latency: Distribution,
}

/// A snapshot of a client's cumulative counters and current gauges.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClientMetrics {
    /// Gets.
    pub reads: OperationMetrics,
    /// Puts and deletes.
    pub writes: OperationMetrics,
    /// Pages of scans and ranges, and cluster metadata requests.
    pub others: OperationMetrics,
    /// Requests sent to nodes, including hedges, failovers and retries.
    pub attempts: u64,
    /// Requests sent to a second node because the first was slow.
    pub hedges: u64,
    /// Operations for which the hedged request completed before the original request.
    pub hedges_won: u64,
    /// Hedges that were not sent because the hedge budget was exhausted.
    pub hedges_denied: u64,
    /// Requests sent to another node because the first was unresponsive.
    pub failovers: u64,
    /// Requests that were retried after an error.
    pub retries: u64,
    /// Retries and failovers that were delayed because the retry budget was exhausted.
    pub retries_denied: u64,
    /// Requests that a node rejected because it was overloaded, or because of a rate limit.
    pub overloads: u64,
    /// Times the client marked a node as suspect after it failed to respond.
    pub suspicions: u64,
    /// Cluster views that the client installed.
    pub views: u64,
    /// Operations that had to wait in the client, because it already had as many in flight as the cluster keeps up with.
    pub waits: u64,
    /// Operations currently in flight. An operation with a large request counts as several.
    pub in_flight: usize,
    /// Connections currently open.
    pub connections: usize,
    /// UDP packets sent on the currently open connections.
    pub packets_sent: u64,
    /// UDP packets received on the currently open connections.
    pub packets_received: u64,
    /// Bytes of frames sent.
    pub bytes_sent: u64,
    /// Bytes of frames received.
    pub bytes_received: u64,
}

impl ClientMetrics {
    /// Returns the number of times that the client marked a node as suspect after it failed to respond.
    pub fn suspicions(&self) -> u64 {
        self.suspicions
    }

    /// Returns the number of operations currently in flight. An operation with a large request counts as several.
    pub fn in_flight(&self) -> usize {
        self.in_flight
    }
}
