//! The per-node state for coordinating requests.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tracing::Instrument;

use crate::common::limits;
use crate::model::types::NodeId;
use crate::replication::base::NodeHandles;
use crate::replication::coordinate::accepts::OutgoingAccept;
use crate::replication::coordinate::consensus_queue::Queues;
use crate::replication::coordinate::digests::DigestRequest;
use crate::replication::coordinate::fanout::Replicator;
use crate::replication::coordinate::hedge::ReadHedge;
use crate::replication::coordinate::outbox::Outbox;
use crate::replication::coordinate::scope::StageTimings;
use crate::replication::replica::health_status;
use crate::replication::replica::in_flight::WorkGuard;
use crate::replication::stats::Stage;
use crate::wire::relay::SiteLag;

/// The timeouts for requests to replicas.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ReplicaTimeouts {
    /// The timeout for one replica's response.
    pub(crate) replica: Duration,
    /// The longest wait before a read is hedged to another replica.
    pub(crate) hedge: Duration,
}

/// Runs the requests of clients against the replicas of their keys.
pub(crate) struct Coordinator {
    base: NodeHandles,
    pub(super) timeouts: ReplicaTimeouts,
    /// Decides when a read queries an extra replica.
    pub(super) read_hedge: ReadHedge,
    pub(super) replicator: Arc<Replicator>,
    /// Outgoing digest requests.
    digest_requests: Arc<Outbox<DigestRequest>>,
    /// Outgoing digest requests that need confirmation: the peer must also confirm that it knows of no newer consensus
    /// proposal.
    confirmations: Arc<Outbox<DigestRequest>>,
    /// Outgoing proposals.
    pub(super) accepts: Arc<Outbox<OutgoingAccept>>,
    /// The operations that wait for consensus.
    pub(crate) queues: Queues,
    /// Limits the work that continues in the background after a response.
    pub(crate) background: Arc<Semaphore>,
}

impl Deref for Coordinator {
    type Target = NodeHandles;

    fn deref(&self) -> &NodeHandles {
        &self.base
    }
}

impl Coordinator {
    pub(crate) fn new(base: NodeHandles, timeouts: ReplicaTimeouts) -> Arc<Self> {
        let background = Arc::new(Semaphore::new(limits::BACKGROUND_MAX));
        Arc::new(Self {
            replicator: Replicator::new(base.clone(), timeouts.replica, timeouts.hedge, background.clone()),
            digest_requests: Outbox::new(base.peers.clone(), base.env.clone()),
            confirmations: Outbox::new(base.peers.clone(), base.env.clone()),
            accepts: Outbox::new(base.peers.clone(), base.env.clone()),
            queues: Queues::new(&base.env),
            base,
            timeouts,
            read_hedge: ReadHedge::new(timeouts.hedge),
            background,
        })
    }

    /// Returns the writes that this node has not yet delivered to each other site.
    pub(crate) fn site_lag(&self) -> Vec<SiteLag> {
        self.replicator.transit.lag(&self.base)
    }

    /// Returns the outbox for digest requests. Requests that need confirmation have a separate outbox, because they
    /// cannot share a message with plain digest requests.
    pub(super) fn digests(&self, confirmed: bool) -> &Arc<Outbox<DigestRequest>> {
        if confirmed { &self.confirmations } else { &self.digest_requests }
    }

    /// Spawns `work` in the background and returns `None`. If the limit on background work is reached, returns `work`
    /// to the caller without running it.
    pub(super) fn spawn_background<T: Future<Output = ()> + Send + 'static>(
        &self,
        name: &'static str,
        guard: &WorkGuard,
        work: T,
    ) -> Option<T> {
        let Ok(permit) = self.background.clone().try_acquire_owned() else { return Some(work) };
        let guard = guard.clone();
        let span = tracing::debug_span!("rest", work = name);
        self.env.spawn(name, work.map(move |()| drop((permit, guard))).instrument(span));
        None
    }

    /// Records the duration of a request stage and returns the current time.
    pub(super) fn record_stage(&self, stages: &StageTimings, stage: Stage, started: Instant) -> Instant {
        let now = Instant::now();
        let elapsed = now.saturating_duration_since(started);
        self.meters.record_stage(stage, elapsed);
        stages.record(stage, elapsed);
        now
    }

    /// Splits replicas into those that can serve reads, best first, and those that cannot.
    pub(super) fn rank_replicas(&self, replicas: &[NodeId]) -> (Vec<(ReadRank, NodeId)>, Vec<NodeId>) {
        let mut up = Vec::with_capacity(replicas.len());
        let mut down = Vec::new();
        for &node in replicas {
            match self.read_rank(node) {
                Some(rank) => up.push((rank, node)),
                None => down.push(node),
            }
        }

        up.sort_by_key(|(rank, _)| *rank);
        (up, down)
    }

    /// Returns a replica's sort key for reads, or `None` if the replica cannot serve reads now. Replicas are sorted by
    /// storage health first, and a read-only store counts as healthy. Among equally healthy replicas, this node comes
    /// first, followed by the responsive peers. Round-trip time breaks the remaining ties. For this node, the result is
    /// `None` only while it is catching up.
    fn read_rank(&self, node: NodeId) -> Option<ReadRank> {
        if node == self.id {
            let rank = (health_status(&self.replica.health()).read_rank(), false, false, None);
            return self.replica.gate().catching_up().is_none().then_some(rank);
        }
        let state = self.peer(node);
        state.accepts_reads().then(|| (state.storage().read_rank(), true, !state.is_responsive(), state.rtt()))
    }
}

/// The storage rank, whether the replica is remote, whether it was recently unresponsive, and its round-trip time. See
/// [`Coordinator::read_rank`].
pub(super) type ReadRank = (u8, bool, bool, Option<Duration>);
