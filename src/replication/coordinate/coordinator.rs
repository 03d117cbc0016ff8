//! What coordinating needs of a node: its replica, its peers, and patience with both.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tracing::Instrument;

use crate::common::limits;
use crate::model::types::NodeId;
use crate::replication::base::Base;
use crate::replication::coordinate::consensus::{OutgoingAccept, Queues};
use crate::replication::coordinate::digests::Question;
use crate::replication::coordinate::hedge::ReadHedge;
use crate::replication::coordinate::outbox::Outbox;
use crate::replication::coordinate::scope::Stages;
use crate::replication::coordinate::spread::Spreader;
use crate::replication::replica::grade;
use crate::replication::replica::in_flight::Work;
use crate::replication::stats::Stage;

/// How long replicas are waited for.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Patience {
    /// The answer of one replica.
    pub(crate) replica: Duration,
    /// The answer of one to a read before another one is asked beside it, at most.
    pub(crate) hedge: Duration,
}

/// Runs the requests of clients against the replicas of their keys.
pub(crate) struct Coordinator {
    base: Base,
    pub(super) patience: Patience,
    /// When reads ask one replica more.
    pub(super) read_hedge: ReadHedge,
    pub(super) spreader: Arc<Spreader>,
    /// What reads ask the peers.
    questions: Arc<Outbox<Question>>,
    /// The same for reads that need confirmed records.
    confirmations: Arc<Outbox<Question>>,
    /// Proposals on their way to the peers.
    pub(super) accepts: Arc<Outbox<OutgoingAccept>>,
    /// The operations that wait for consensus.
    pub(crate) queues: Queues,
    /// Room for work in the background.
    pub(crate) background: Arc<Semaphore>,
}

impl Deref for Coordinator {
    type Target = Base;

    fn deref(&self) -> &Base {
        &self.base
    }
}

impl Coordinator {
    pub(crate) fn new(base: Base, patience: Patience) -> Arc<Self> {
        let background = Arc::new(Semaphore::new(limits::BACKGROUND_MAX));
        Arc::new(Self {
            spreader: Spreader::new(base.clone(), patience.replica, background.clone()),
            questions: Outbox::new(base.peers.clone(), base.env.clone()),
            confirmations: Outbox::new(base.peers.clone(), base.env.clone()),
            accepts: Outbox::new(base.peers.clone(), base.env.clone()),
            queues: Queues::new(&base.env),
            base,
            patience,
            read_hedge: ReadHedge::new(patience.hedge),
            background,
        })
    }

    /// Returns the outbox for digest requests. One message holds requests of one kind.
    pub(super) fn digests(&self, confirmed: bool) -> &Arc<Outbox<Question>> {
        if confirmed { &self.confirmations } else { &self.questions }
    }

    /// Finishes work in the background. It is handed back when too much is under way there.
    pub(super) fn finish_later<T: Future<Output = ()> + Send + 'static>(
        &self,
        name: &'static str,
        part_of: &Work,
        work: T,
    ) -> Option<T> {
        let Ok(permit) = self.background.clone().try_acquire_owned() else { return Some(work) };
        let part_of = part_of.clone();
        let span = tracing::debug_span!("rest", work = name);
        self.env.spawn(name, work.map(move |()| drop((permit, part_of))).instrument(span));
        None
    }

    /// Notes that a stage of a request has ended, and returns when.
    pub(super) fn passed(&self, stages: &Stages, stage: Stage, began: Instant) -> Instant {
        let now = Instant::now();
        let took = now.saturating_duration_since(began);
        self.meters.passed(stage, took);
        stages.note(stage, took);
        now
    }

    /// These replicas in the order in which they are read, best first, and those that cannot be read from now.
    pub(super) fn ranked(&self, replicas: &[NodeId]) -> (Vec<(ReadRank, NodeId)>, Vec<NodeId>) {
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

    /// The place of a replica in the order in which they are read, best first: sound storages, this node, those that
    /// answered in time of late, the nearest. A storage that takes no writes reads well. `None` for a node that cannot
    /// be read from now; this one finds out by trying.
    fn read_rank(&self, node: NodeId) -> Option<ReadRank> {
        if node == self.id {
            let rank = (grade(&self.replica.health()).read_rank(), false, false, None);
            return self.replica.gate().catching_up().is_none().then_some(rank);
        }
        let state = self.peer(node);
        state.accepts_reads().then(|| (state.storage().read_rank(), true, !state.is_responsive(), state.rtt()))
    }
}

/// See [`Coordinator::read_rank`]: the storage, whether it is another node, whether it was silent of late, the round
/// trip.
pub(super) type ReadRank = (u8, bool, bool, Option<Duration>);
