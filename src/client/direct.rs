//! Direct reads, in which the client asks the owners of a key itself instead of using a coordinator.
//!
//! A coordinated read takes one round trip to the coordinator, and another from there to the other owners. A client
//! that is far from all owners saves the second one by asking R + 1 owners at once. If the first R responses have the
//! same digest and confirm it, they are the result that a coordinator would have returned. In every other case, the client repeats the
//! read through a coordinator, which merges the records and repairs the stale owner.
//!
//! The client measures both kinds of read, and uses direct reads only while they are faster. They count more
//! towards rate limits.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use dynamomini_common::meter::micros;
use dynamomini_transport::transfer::TransferTime;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::direct::{DirectGet, DirectRead};
use dynamomini_wire::rpc::{Reply, Request, Traced};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, timeout_at};

use crate::batch::{BatchOperation, Gets};
use crate::call::unexpected;
use crate::choose::{NodeState, Strategy};
use crate::hedge::RequestShape;
use crate::metrics::OperationKind;
use crate::route::encode;
use crate::target::Target;
use crate::{Client, ClientError, Found};

/// The round-trip time to the nearest owner below which reads always use a coordinator, in microseconds.
const DISTANT_US: u64 = 10_000;
/// One read in this many takes the route that seems slower, to keep its measurement current.
const PROBE_ONE_IN: u64 = 128;
/// The number of round trips after which a direct read is abandoned, unless its value is arriving. It allows for one
/// retransmission.
const ROUND_TRIPS_MAX: u64 = 4;
/// The value of an [`Overhead`] without samples.
const UNKNOWN: u64 = u64::MAX;

/// The measurements from which a client chooses how to read.
#[derive(Debug)]
pub(super) struct ReadRoutes {
    allows_direct: bool,
    /// The latency of the last read in microseconds. While it is short, no read needs to be planned.
    last_latency_us: AtomicU64,
    /// The time that a coordinated read takes beyond the round trip to the nearest owner.
    coordinated: Overhead,
    /// The time that a direct read takes beyond the round trip to the R nearest owners, including any repetition.
    direct: Overhead,
}

/// A moving average in microseconds.
#[derive(Debug)]
struct Overhead(AtomicU64);

impl Overhead {
    fn get(&self) -> u64 {
        Some(self.0.load(Ordering::Relaxed)).filter(|average| *average != UNKNOWN).unwrap_or(0)
    }

    fn record(&self, latency_us: u64, rtt_us: u64) {
        // Cap the sample, so that an outage does not decide the route long after it has ended.
        let sample = latency_us.saturating_sub(rtt_us).min(ROUND_TRIPS_MAX * rtt_us);
        let average = self.0.load(Ordering::Relaxed);
        // Concurrent updates may overwrite each other, which only loses a sample.
        self.0.store(if average == UNKNOWN { sample } else { (7 * average + sample) / 8 }, Ordering::Relaxed);
    }
}

impl ReadRoutes {
    pub(super) fn new(allows_direct: bool) -> Self {
        let unknown = || Overhead(AtomicU64::new(UNKNOWN));
        Self { allows_direct, last_latency_us: AtomicU64::new(0), coordinated: unknown(), direct: unknown() }
    }

    /// Decides whether to read directly, given the round-trip times to the nearest owner and to the R-th nearest.
    fn prefers_direct(&self, nearest_us: u64, quorum_us: u64, random: u64) -> bool {
        // A direct read sends more requests, so it must save at least a tenth of the time.
        let threshold_us = (nearest_us + self.coordinated.get()) * 9 / 10;
        let is_faster = quorum_us + self.direct.get() < threshold_us;
        let is_probe = random.is_multiple_of(PROBE_ONE_IN) && quorum_us < threshold_us;
        is_faster != is_probe
    }
}

/// The owners that a direct read would ask.
struct DirectPlan {
    /// Up to R + 1 owners with their round-trip times in microseconds, nearest first.
    owners: Vec<(u64, Arc<Target>)>,
    needed: usize,
    layout: u64,
}

/// The result of a direct read.
enum DirectOutcome {
    Agreed(Found),
    /// The read needs a coordinator. If the owners differ, this is one that is behind.
    Undecided(Option<Arc<Target>>),
}

impl Client {
    /// Reads one key by the faster route.
    pub(super) async fn read(&self, key: &Bytes, gets: Gets, deadline: Instant) -> Result<Found, ClientError> {
        let (routes, started) = (&self.inner.read_routes, Instant::now());
        let plan = self.plan_direct_read(key, &gets);
        let rtts = plan.as_ref().map(|plan| (plan.owners[0].0, plan.owners[plan.needed - 1].0));
        let is_direct =
            rtts.is_some_and(|(nearest, quorum)| routes.prefers_direct(nearest, quorum, self.routes().random()));
        let outcome = match plan.filter(|_| is_direct) {
            Some(plan) => Box::pin(self.read_directly(plan, key, deadline)).await?,
            None => DirectOutcome::Undecided(None),
        };

        let found = match outcome {
            DirectOutcome::Agreed(found) => {
                self.routes().meter.record_operation(OperationKind::Read, started.elapsed(), &Ok(()));
                found
            }
            DirectOutcome::Undecided(stale_owner) => {
                // A coordinator always reads its own replica, so choosing the stale owner gets that owner repaired.
                let order = self.order(key, Strategy::Cheapest).starting_with(stale_owner);
                let operation = BatchOperation::new(gets, [Blob(key.clone())]);
                self.run_in_order(operation, order, deadline).await.pop().unwrap_or_else(|| Err(unexpected()))?
            }
        };

        let latency_us = micros(started.elapsed());
        routes.last_latency_us.store(latency_us, Ordering::Relaxed);
        match rtts {
            Some((_, quorum_us)) if is_direct => routes.direct.record(latency_us, quorum_us),
            Some((nearest_us, _)) => routes.coordinated.record(latency_us, nearest_us),
            None => {}
        }
        Ok(found)
    }

    /// Returns the owners to ask, or `None` if the read must use a coordinator.
    fn plan_direct_read(&self, key: &[u8], gets: &Gets) -> Option<DirectPlan> {
        let routes = &self.inner.read_routes;
        let may_be_distant = routes.last_latency_us.load(Ordering::Relaxed) >= DISTANT_US;
        if !may_be_distant || !routes.allows_direct || self.inner.pinned.is_some() {
            return None;
        }

        let table = self.routes().table().filter(|table| table.view.layout().next.is_none())?;
        let policy = table.view.policy(&gets.namespace)?;
        let level = gets.r.unwrap_or(policy.r);
        let needed = level.needed(policy.n).ok().filter(|needed| *needed > 1)?;
        let depends_on_sites = level.is_per_site() && table.view.ring_of(&gets.namespace)?.spans_sites();
        if depends_on_sites || gets.strict && needed <= policy.n / 2 {
            return None;
        }

        let now_ms = self.routes().now_us() / 1_000;
        let owners = table.owners(&gets.namespace, table.view.place(&gets.namespace, key).1).iter();
        let is_usable = |owner: &&Arc<Target>| owner.state() == NodeState::Ready && owner.link.is_up();
        let owners = owners.map(|owner| &table.targets[usize::from(*owner)]).filter(is_usable);
        let mut owners: Vec<(u64, Arc<Target>)> = owners.map(|owner| (owner.rtt_us(now_ms), owner.clone())).collect();
        owners.sort_by_key(|(rtt_us, _)| *rtt_us);

        let needed = usize::from(needed);
        owners.truncate(needed + 1);
        (owners.len() >= needed && owners[0].0 >= DISTANT_US).then(|| DirectPlan {
            owners,
            needed,
            layout: table.view.version(),
        })
    }

    async fn read_directly(
        &self,
        DirectPlan { owners, needed, layout }: DirectPlan,
        key: &Bytes,
        deadline: Instant,
    ) -> Result<DirectOutcome, ClientError> {
        let shape = RequestShape { kind: OperationKind::Read, items: 1, bytes: key.len(), exclusive: false };
        let admitted = self.inner.calls.admit(shape, deadline).await?;
        let round_trip = Duration::from_micros(owners[needed - 1].0);
        // Leave at least half of the time for a coordinated read.
        let (now, trace) = (Instant::now(), self.next_trace_id());
        let timeout = Duration::from_micros(ROUND_TRIPS_MAX * owners[needed - 1].0);
        let reply_deadline = now + timeout.min(deadline.saturating_duration_since(now) / 2);

        let ask = |(index, (_, owner)): (usize, (u64, Arc<Target>))| {
            let (namespace, key) = (self.namespace.clone(), Blob(key.clone()));
            let get = DirectGet { namespace, key, layout, strict: true, is_primary: index == 0 };
            self.routes().meter.attempts.increment();
            let request = Traced { trace, layout: None, request: Request::DirectGet(get) };
            async move { (ask_owner(&owner, request, reply_deadline, TransferTime::Excluded).await, owner) }
        };
        let mut responses: FuturesUnordered<_> = owners.into_iter().enumerate().map(ask).collect();

        let mut agreeing: Vec<(Arc<Target>, DirectRead)> = Vec::new();
        while let Ok(Some(response)) = timeout_at(deadline, responses.next()).await {
            // The coordinated read that follows reports the cause of a failure, if it persists.
            let (Some(Reply::DirectRead(read)), owner) = response else { continue };
            if let Some((first, first_read)) = agreeing.first().filter(|(_, first)| first.digest != read.digest) {
                let stale = if is_behind(first_read, &read) { first.clone() } else { owner };
                return Ok(DirectOutcome::Undecided(Some(stale)));
            }

            agreeing.push((owner, read));
            if agreeing.len() >= needed
                && let Some(read) = agreeing.iter_mut().find_map(|(_, direct)| direct.read.take())
            {
                if let Some(mut slot) = admitted.slot {
                    slot.set_round_trip(round_trip);
                    slot.finish();
                }
                return Ok(DirectOutcome::Agreed(read.into()));
            }
        }
        Ok(DirectOutcome::Undecided(None))
    }
}

/// Sends a request to one owner, without retries. Returns `None` if there is no reply.
pub(super) async fn ask_owner(
    owner: &Target,
    request: Traced,
    deadline: Instant,
    transfer_time: TransferTime,
) -> Option<Reply> {
    let connection = owner.link.connection(deadline).await.ok()?;
    let response = connection.request_with(deadline, transfer_time, |frame| encode(&request, frame));
    Reply::decode(&response.await.ok()?).ok()
}

/// Checks whether `one` is known to lack a write that `other` has.
fn is_behind(one: &DirectRead, other: &DirectRead) -> bool {
    match (&one.read, &other.read) {
        (Some(one), Some(other)) => !one.context.context.includes(&other.context.context),
        _ => one.digest.is_none(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RTT_US: u64 = 50_000;

    fn share_of_direct_reads(routes: &ReadRoutes, quorum_us: u64) -> u64 {
        (0..PROBE_ONE_IN).map(|random| u64::from(routes.prefers_direct(RTT_US, quorum_us, random))).sum()
    }

    #[test]
    fn route_follows_measurements() {
        let routes = ReadRoutes::new(true);
        assert_eq!(share_of_direct_reads(&routes, RTT_US), 0, "nothing is measured yet");

        routes.coordinated.record(2 * RTT_US, RTT_US);
        assert_eq!(share_of_direct_reads(&routes, RTT_US), PROBE_ONE_IN - 1);
        assert_eq!(share_of_direct_reads(&routes, 2 * RTT_US), 0, "the second owner is too far away");

        routes.direct.record(3 * RTT_US, RTT_US);
        assert_eq!(share_of_direct_reads(&routes, RTT_US), 1, "direct reads keep having to be repeated");
    }
}
