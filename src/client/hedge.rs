//! Hedging delays, and the budgets that limit extra requests.
//!
//! There are two reasons to try a second node. If the first node is alive but slow, the request is *hedged*. That adds
//! load, so hedging is limited to a fraction of all operations (the hedge budget). If the first node has sent nothing
//! at all, the request *fails over*. A failover only moves load to another node and does not increase the total, so it
//! is charged to the retry budget instead.

use std::time::Duration;

use dynamomini_common::meter::{Budget, BudgetConfig, RecentLatency};

use crate::limits;
use crate::metrics::OperationKind;

/// The percentile of recent latencies from which the hedging delay is derived.
const PERCENTILE: f64 = 0.99;
/// Extra delay for each additional item of a batch.
const ITEM_DELAY: Duration = Duration::from_micros(500);
/// Extra delay per request byte, in nanoseconds.
const BYTE_NS: u64 = 50;
/// The base delay for requests whose latencies vary too much to predict: scan pages, metadata requests, and requests
/// that are too large for a lane (a shared QUIC stream). The large requests are expensive to duplicate, so they can
/// fail over but are never hedged.
const DEFAULT_DELAY: Duration = Duration::from_secs(1);
/// Extra delay per byte of a large request, in nanoseconds.
const LARGE_BYTE_NS: u64 = 1_000;
/// The failover delay of requests that must not be hedged, as a multiple of `Hedging::max`.
const EXCLUSIVE_FACTOR: u32 = 4;
/// The burst size of the hedge budget.
const HEDGE_BURST: u64 = 50;
/// The size of the hedge budget as a multiple of its reserve.
const RESERVE_DIVISOR: u64 = 10;
/// The budget for retries and failovers. It allows one retry per ten operations, plus 50 retries per second, with a
/// burst of 2,000. The two rates are given in thousandths of a retry.
const RETRIES: BudgetConfig = BudgetConfig { per_operation: 100, per_second: 50_000, burst: 2_000 };

/// Settings that control when a client sends a pending request to a second node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hedging {
    /// The minimum delay before a second node is tried, however low the recent latency is.
    pub min: Duration,
    /// The maximum delay before failing over from an unresponsive node, however high the recent latency is. As an
    /// exception, the client always waits for at least two round trips to the node. This maximum does not limit the
    /// hedging delay, which is used when the node is alive but slow. The hedging delay grows with the recent latency.
    pub max: Duration,
    /// The number of hedged requests allowed per 100 operations, in addition to a small burst. Failovers from
    /// unresponsive nodes do not count. A further tenth of this number is reserved for requests that have used a quarter
    /// of their timeout.
    pub percent: u8,
}

impl Default for Hedging {
    fn default() -> Self {
        Self { min: Duration::from_millis(15), max: Duration::from_millis(60), percent: 10 }
    }
}

/// The properties of a request that determine its hedging delay.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RequestShape {
    pub(crate) kind: OperationKind,
    pub(crate) items: usize,
    /// The total size of the keys and values.
    pub(crate) bytes: usize,
    /// Whether early hedging is disabled because a second attempt would compete with the first. Failover still applies.
    pub(crate) exclusive: bool,
}

impl RequestShape {
    pub(crate) fn is_write_batch(self) -> bool {
        self.kind == OperationKind::Write && self.items > 1
    }

    /// Returns the cost of a hedge.
    fn tokens(self) -> u64 {
        u64::try_from(self.items.max(1)).unwrap_or(u64::MAX)
    }
}

/// The latency estimates and the hedge and retry budgets of one client.
#[derive(Debug)]
pub(crate) struct HedgePolicy {
    hedging: Option<Hedging>,
    reads: RecentLatency,
    writes: RecentLatency,
    hedges: Budget,
    /// The hedges for overdue requests. Without them, requests that no node can complete could use up the budget, and leave
    /// the others waiting at a node that is cut off from its peers.
    reserve: Budget,
    retries: Budget,
}

impl HedgePolicy {
    pub(crate) fn new(hedging: Option<Hedging>) -> Self {
        let percent = hedging.as_ref().map_or(0, |hedging| u64::from(hedging.percent));
        let burst = if percent > 0 { HEDGE_BURST } else { 0 };
        let budget = |divisor: u64| {
            Budget::new(BudgetConfig { per_operation: percent * 10 / divisor, per_second: 0, burst: burst / divisor })
        };
        Self {
            hedging,
            reads: RecentLatency::new(PERCENTILE),
            writes: RecentLatency::new(PERCENTILE),
            hedges: budget(1),
            reserve: budget(RESERVE_DIVISOR),
            retries: Budget::new(RETRIES),
        }
    }

    /// Credits the budgets for a new operation.
    pub(crate) fn on_operation(&self) {
        self.hedges.earn();
        self.reserve.earn();
        self.retries.earn();
    }

    /// Records the latency of a successful attempt.
    pub(crate) fn record_latency(&self, shape: RequestShape, latency: Duration) {
        // Batches and large values would distort the estimate for ordinary requests.
        match shape.kind {
            _ if shape.items > 1 || shape.bytes > limits::LANE_FRAME_MAX => {}
            OperationKind::Read => self.reads.record(latency),
            OperationKind::Write => self.writes.record(latency),
            OperationKind::Other => {}
        }
    }

    /// Returns how long to wait for a live but slow node before hedging, or `None` if the request is never hedged. The
    /// delay grows with the recent latency. Only the deadline bounds it, because when all requests are slow, another node
    /// would be no faster, and the extra load would make things worse.
    pub(crate) fn hedge_delay(&self, shape: RequestShape) -> Option<Duration> {
        let recent = match shape.kind {
            _ if shape.exclusive || shape.bytes > limits::LANE_FRAME_MAX => return None,
            OperationKind::Read => &self.reads,
            OperationKind::Write => &self.writes,
            OperationKind::Other => return Some(DEFAULT_DELAY),
        };
        let base_delay = recent.hedge_delay(Duration::ZERO);
        self.failover_delay(shape).map(|delay| delay.max(base_delay))
    }

    /// Returns the delay before checking whether a node is unresponsive and failing over, or `None` if hedging is
    /// disabled.
    pub(crate) fn failover_delay(&self, shape: RequestShape) -> Option<Duration> {
        let hedging = self.hedging.as_ref()?;
        let bytes = u64::try_from(shape.bytes).unwrap_or(u64::MAX);
        if shape.bytes > limits::LANE_FRAME_MAX {
            return Some(DEFAULT_DELAY + Duration::from_nanos(bytes.saturating_mul(LARGE_BYTE_NS)));
        }

        let recent = match shape.kind {
            OperationKind::Other => return Some(DEFAULT_DELAY),
            OperationKind::Read => &self.reads,
            OperationKind::Write => &self.writes,
        };
        let base_delay = recent.hedge_delay(hedging.max).min(hedging.max).max(hedging.min);

        // A request that must not be hedged gets a longer delay: `hedging.max` for the coordinator, plus `hedging.max`
        // for each owner that the coordinator may be waiting for.
        let base_delay = if shape.exclusive { hedging.max * EXCLUSIVE_FACTOR } else { base_delay };
        let items = u32::try_from(shape.items.saturating_sub(1)).unwrap_or(u32::MAX);
        Some(base_delay + ITEM_DELAY.saturating_mul(items) + Duration::from_nanos(bytes.saturating_mul(BYTE_NS)))
    }

    /// Tries to take one token per item from the hedge budget.
    pub(crate) fn try_spend_hedge(&self, shape: RequestShape, now_us: u64) -> bool {
        self.hedges.try_spend(shape.tokens(), now_us / 1_000)
    }

    /// Like [`Self::try_spend_hedge`], but takes the tokens from the reserve for overdue requests.
    pub(crate) fn try_spend_reserve(&self, shape: RequestShape, now_us: u64) -> bool {
        self.reserve.try_spend(shape.tokens(), now_us / 1_000)
    }

    /// Puts a token back into the retry budget after a retry succeeded, so that only failed retries use up the budget.
    pub(crate) fn refund_retry(&self) {
        self.retries.refund();
    }

    /// Tries to take a token from the retry budget.
    pub(crate) fn try_spend_retry(&self, now_us: u64) -> bool {
        self.retries.try_spend(1, now_us / 1_000)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: RequestShape = RequestShape { kind: OperationKind::Read, items: 1, bytes: 0, exclusive: false };

    #[test]
    fn delay_tracks_latency_within_bounds() {
        let policy = HedgePolicy::new(Some(Hedging::default()));
        assert_eq!(policy.failover_delay(ONE), Some(Duration::from_millis(30)));
        (0..1_000).for_each(|_| policy.record_latency(ONE, Duration::from_millis(1)));
        assert_eq!(policy.failover_delay(ONE), Some(Duration::from_millis(15)));
        assert_eq!(
            policy.failover_delay(RequestShape { kind: OperationKind::Write, ..ONE }),
            Some(Duration::from_millis(30))
        );
        (0..10_000).for_each(|_| policy.record_latency(ONE, Duration::from_millis(20)));
        let usual = policy.failover_delay(ONE).unwrap();
        assert!(usual >= Duration::from_millis(30) && usual <= Duration::from_millis(40), "{usual:?}");
        (0..10_000).for_each(|_| policy.record_latency(ONE, Duration::from_secs(1)));
        assert_eq!(policy.failover_delay(ONE), Some(Duration::from_millis(60)));
        assert!(policy.hedge_delay(ONE).unwrap() >= Duration::from_millis(1_500));
        assert_eq!(policy.hedge_delay(RequestShape { bytes: limits::VALUE_MAX, ..ONE }), None);
        assert!(policy.failover_delay(RequestShape { items: 1_000, ..ONE }).unwrap() > Duration::from_millis(500));
        assert!(
            policy.failover_delay(RequestShape { bytes: limits::VALUE_MAX, ..ONE }).unwrap() > Duration::from_secs(5)
        );
        let exclusive = RequestShape { exclusive: true, ..ONE };
        assert_eq!(
            (policy.failover_delay(exclusive), policy.hedge_delay(exclusive)),
            (Some(Duration::from_millis(240)), None)
        );
        assert_eq!(HedgePolicy::new(None).failover_delay(ONE), None);
    }

    #[test]
    fn hedge_budget_is_charged_per_item() {
        let policy = HedgePolicy::new(Some(Hedging::default()));
        let mut allowed = 0;
        for _ in 0..10_000 {
            policy.on_operation();
            allowed += u64::from(policy.try_spend_hedge(ONE, 0));
        }
        assert!((1_000..=1_000 + HEDGE_BURST).contains(&allowed), "{allowed}");
        assert!(!policy.try_spend_hedge(RequestShape { items: 1_000, ..ONE }, 1_000_000));
        assert!(policy.try_spend_retry(0));
        assert_eq!((0..100).filter(|_| policy.try_spend_reserve(ONE, 0)).count() as u64, HEDGE_BURST / RESERVE_DIVISOR);
        let disabled = HedgePolicy::new(None);
        (0..1_000).for_each(|_| disabled.on_operation());
        assert!(!disabled.try_spend_hedge(ONE, 0) && !disabled.try_spend_reserve(ONE, 0));
    }
}
