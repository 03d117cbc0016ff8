//! The state that the operations of all shards share.

use std::ops::Deref;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use dynamomini_common::env::{WorkerError, Workers};
use dynamomini_handles::NodeHandles;
use dynamomini_membership::members::expiring_flag::ExpiringFlag;
use dynamomini_membership::members::peer::PeerState;
use dynamomini_model::types::NodeId;
use dynamomini_model::version::RequestId;
use dynamomini_replica::health_status;
use dynamomini_replica::locator::KeyLocation;
use dynamomini_replica::read_gate::ReadScope;
use dynamomini_replica::stats::Stage;
use dynamomini_wire::command::Interpreter;
use dynamomini_wire::consensus::Submission;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::relay::SiteLag;
use rand::Rng;
use smallvec::SmallVec;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use crate::delta_bases::DeltaBases;
use crate::hedge::ReadHedge;
use crate::limits;
use crate::publisher::Publisher;
use crate::record_memory::{READ_COPIES, RecordMemory};
use crate::scope::StageTimings;
use crate::transfer_locks::TransferLocks;
use crate::transit::Transit;

/// After a conflict on a key, the key's operations are forwarded to its preferred owner for this long.
const CONTENDED_FOR: Duration = Duration::from_secs(2);

/// The number of flags that mark keys as contended. Keys are hashed to flags, so several keys share one flag. A
/// collision only causes an operation to be forwarded unnecessarily.
const CONTENTION_FLAGS: usize = 8 * 1024;

/// The recent conflicts of the keys that share a flag.
struct Contention {
    flag: ExpiringFlag,
    /// The number of consecutive conflicts with rounds that this node has not seen.
    unseen: AtomicU8,
}

/// The timeouts for requests to replicas.
#[derive(Debug, Clone, Copy)]
pub struct ReplicaTimeouts {
    /// The timeout for one replica's response.
    pub replica: Duration,
    /// The longest wait before a read is hedged to another replica. A relay waits as long for the owners in its site.
    pub hedge: Duration,
}

/// The handles and settings of a node's coordinator.
pub struct Shared {
    base: NodeHandles,
    pub timeouts: ReplicaTimeouts,
    /// Decides when a read queries an extra replica.
    pub(crate) read_hedge: ReadHedge,
    pub(crate) read_memory: Arc<RecordMemory>,
    pub round_memory: Arc<RecordMemory>,
    /// The permits for the large replies to the bundles of atomic namespaces. They are separate, because the reads and
    /// rounds of a batch must not wait for that batch's replies.
    pub reply_memory: Arc<RecordMemory>,
    pub(crate) transit: Arc<Transit>,
    pub(crate) transfers: TransferLocks,
    pub(crate) delta_bases: DeltaBases,
    /// Limits the work that continues in the background after a response.
    pub background: Arc<Semaphore>,
    /// Runs commands. The Redis listener provides it.
    pub interpreter: OnceLock<Arc<dyn Interpreter>>,
    /// Publishes the messages of transactions. The node provides it.
    pub publisher: OnceLock<Arc<dyn Publisher>>,
    script_workers: Workers,
    contention: Vec<Contention>,
    /// Set while any key is contended. Unlike the flag of a key, it is likely to be in the CPU cache.
    has_contention: ExpiringFlag,
    /// The client ID and the next sequence number of the request IDs that the coordinator assigns.
    client: u64,
    sequence: AtomicU64,
}

impl Deref for Shared {
    type Target = NodeHandles;

    fn deref(&self) -> &NodeHandles {
        &self.base
    }
}

impl Shared {
    pub(crate) fn new(base: NodeHandles, timeouts: ReplicaTimeouts) -> Self {
        Self {
            timeouts,
            read_hedge: ReadHedge::new(timeouts.hedge),
            read_memory: RecordMemory::new(base.replica.headroom.clone(), READ_COPIES),
            round_memory: RecordMemory::for_rounds(base.replica.headroom.clone()),
            reply_memory: RecordMemory::new(base.replica.headroom.clone(), READ_COPIES),
            transit: Arc::default(),
            transfers: TransferLocks::default(),
            delta_bases: DeltaBases::default(),
            background: Arc::new(Semaphore::new(limits::BACKGROUND_MAX)),
            interpreter: OnceLock::new(),
            publisher: OnceLock::new(),
            script_workers: Workers::new(&base.env, limits::SCRIPT_THREADS_MAX),
            contention: std::iter::repeat_with(|| Contention { flag: ExpiringFlag::unset(), unseen: AtomicU8::new(0) })
                .take(CONTENTION_FLAGS)
                .collect(),
            has_contention: ExpiringFlag::unset(),
            client: base.env.rng("proposer").next_u64(),
            sequence: AtomicU64::new(0),
            base,
        }
    }

    /// Returns the writes that this node has not yet delivered to each other site.
    pub fn site_lag(&self) -> Vec<SiteLag> {
        self.transit.lag(&self.base)
    }

    /// Returns a permit to continue after the response, or `None` if the limit on background work is reached.
    pub fn background_permit(&self) -> Option<OwnedSemaphorePermit> {
        self.background.clone().try_acquire_owned().ok()
    }

    /// Runs a job that compiles or evaluates scripts, outside the network threads. The job must have no side effects.
    pub async fn run_scripts<T: Send + 'static>(
        &self,
        deadline: Instant,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ServeError> {
        self.script_workers.run(deadline, job).await.map_err(|error| match error {
            WorkerError::Busy => {
                let limit = limits::SCRIPT_THREADS_MAX;
                ServeError::Overloaded(
                    format!(
                        "timed out waiting to start the script: the node is at its limit of {limit} running scripts"
                    )
                    .into(),
                )
            }
            WorkerError::Failed => ServeError::Unavailable("the thread that ran the script has stopped".into()),
        })
    }

    pub(crate) fn interpreter(&self) -> Option<&dyn Interpreter> {
        self.interpreter.get().map(|interpreter| &**interpreter)
    }

    /// Checks whether an operation has a command that may run for a long time.
    pub(crate) fn has_script(&self, submission: &Submission) -> bool {
        let Some(interpreter) = self.interpreter() else { return false };
        submission.commands().any(|command| interpreter.is_expensive(&command.encoded))
    }

    /// Returns a new request ID.
    pub fn next_id(&self) -> RequestId {
        RequestId { client: self.client, sequence: self.sequence.fetch_add(1, Ordering::Relaxed) }
    }

    pub fn mark_contended(&self, location: &KeyLocation) {
        self.contention(location).flag.set_for(CONTENDED_FOR);
        self.has_contention.set_for(CONTENDED_FOR);
    }

    pub fn is_contended(&self, location: &KeyLocation) -> bool {
        self.has_contention.is_set() && self.contention(location).flag.is_set()
    }

    /// Records whether a conflict was with a round that this node has not seen. Returns the number of such conflicts in
    /// a row.
    pub(crate) fn count_unseen(&self, location: &KeyLocation, is_unseen: bool) -> u8 {
        let unseen = &self.contention(location).unseen;
        let count = if is_unseen { unseen.load(Ordering::Relaxed).saturating_add(1) } else { 0 };
        unseen.store(count, Ordering::Relaxed);
        count
    }

    fn contention(&self, location: &KeyLocation) -> &Contention {
        &self.contention[usize::try_from(location.position % CONTENTION_FLAGS as u64).unwrap_or_default()]
    }

    /// Records the duration of a request stage.
    pub(crate) fn record_stage(&self, stages: &StageTimings, stage: Stage, elapsed: Duration) {
        self.meters.record_stage(stage, elapsed);
        stages.record(stage, elapsed);
    }

    /// Splits replicas into those that can serve the reads of a scope, best first, and those that cannot.
    pub(crate) fn rank_replicas(
        &self,
        replicas: &[NodeId],
        scope: ReadScope<'_>,
    ) -> (SmallVec<[(ReadRank, NodeId); 3]>, Vec<NodeId>) {
        let (mut up, mut down) = (SmallVec::new(), Vec::new());
        for &node in replicas {
            match self.read_rank(node, scope) {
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
    /// `None` only while the scope is catching up.
    fn read_rank(&self, node: NodeId, scope: ReadScope<'_>) -> Option<ReadRank> {
        if node == self.id {
            let rank = (health_status(&self.replica.health()).read_rank(), false, false, None);
            return (self.replica.serves(scope) || self.replica.gate().catching_up().is_none()).then_some(rank);
        }
        let peer = self.peer(node);
        self.peer_serves(&peer, node, scope)
            .then(|| (peer.storage().read_rank(), true, peer.state() != PeerState::Responsive, peer.rtt()))
    }
}

/// The storage rank, whether the replica is remote, whether it was recently unresponsive, and its round-trip time. See
/// [`Shared::read_rank`].
pub(crate) type ReadRank = (u8, bool, bool, Option<Duration>);
