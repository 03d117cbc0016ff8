//! Gossip of this node: the one task that owns the membership state machine, its socket, and what it needs of the
//! world.
//!
//! `driver` moves datagrams and time, `greet` exchanges keys and certificates over connections, `upkeep` keeps this
//! member's record true, `report` tells about it. What follows from membership is decided in [`crate::swim`]; who owns
//! data, nowhere here.

mod driver;
#[cfg(test)]
mod fixture;
mod founding;
mod greet;
mod jobs;
mod keys;
mod members;
mod namesake;
mod notary;
mod orders;
mod portrait;
mod report;
mod serve;
mod tally;
mod upkeep;
mod warn;

pub use founding::Founding;
pub use founding::FoundingError;
pub(crate) use jobs::start;
pub(crate) use orders::Order;
pub(crate) use report::{Sight, Sights, part};
pub(crate) use serve::keys as serve_keys;
pub(crate) use serve::serve;

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::BoxFuture;
use rand::RngExt;
use rustls::crypto::CryptoProvider;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{Notify, Semaphore, mpsc, oneshot};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::env::Env;
use crate::hash::ClusterHash;
use crate::limits;
use crate::members::gossip::keys::Keys;
use crate::members::gossip::members::SavedMembers;
use crate::members::gossip::notary::CertificateNotary;
use crate::members::gossip::tally::Tally;
use crate::members::lately::Lately;
use crate::members::peers::Peers;
use crate::members::views::Views;
use crate::net::tls::TlsError;
use crate::net::{Datagrams, TlsMaterial};
use crate::seal::ProcessId;
use crate::store::StateFile;
use crate::swim::{ClusterState, Config, StorageHealth};
use crate::types::{ClusterName, NodeId, NodeName, Zone};

/// How late a task is woken only in a process that was stopped, or in as much need.
const STOOD_STILL: Duration = Duration::from_secs(1);
/// How long it may take afterwards until all queues were read.
const QUEUES_LAST: Duration = Duration::from_secs(5);

/// Clocks that differ by less count as equal: to ask others first takes time.
const CLOCKS_AGREE_MS: i64 = 100;
/// How long a member whose clock was ahead is reckoned with after it was connected last: its writes are here by then.
const CLOCKS_DOUBTED: Duration = Duration::from_secs(600);

/// What gossip is made of.
#[derive(Debug)]
pub struct GossipParts {
    /// Its pace.
    pub config: Config,
    /// Where to find the cluster: `HOST:PORT` of QUIC; a name may stand for several.
    pub seeds: Vec<String>,
    /// Moves the datagrams.
    pub socket: Arc<dyn Datagrams>,
    /// Where others reach this node's data plane.
    pub quic: String,
    /// Where others send this node's datagrams: `HOST:PORT`.
    pub gossip: String,
    /// Where its admin listener is, if others can reach it.
    pub admin: Option<String>,
    /// Its failure zone, for a node that is not among the founding members.
    pub zone: Zone,
    /// Its share of the data, for the same.
    pub weight: u32,
    /// Its certificate, and whom it trusts.
    pub material: TlsMaterial,
    /// The cryptography that the certificates are checked with.
    pub provider: Arc<CryptoProvider>,
    /// Where membership and keys are kept. `None` keeps nothing, as in a simulation.
    pub data_dir: Option<PathBuf>,
}

/// Why gossip cannot begin.
#[derive(Debug, thiserror::Error)]
pub enum GossipError {
    /// A file of the data directory cannot be read.
    #[error("the state of gossip in the data directory cannot be read: {0}; it must be readable for the node's user")]
    Kept(#[from] io::Error),
    /// The certificate's key cannot sign.
    #[error(transparent)]
    Certificate(#[from] TlsError),
}

/// What this node tells the others of itself, and gossip cannot know.
pub(crate) trait OwnState: Send + Sync {
    /// Its part in owning data.
    fn part(&self) -> ClusterState;

    /// How its storage is, as its work shows.
    fn storage(&self) -> StorageHealth;

    /// For how long it has run.
    fn uptime(&self) -> Duration;

    /// Waits until it is known how far its storage had come, but no longer than that.
    fn storage_is_known(&self, deadline: Instant) -> BoxFuture<'_, ()>;

    /// How its storage is, tried out now.
    fn try_storage(&self) -> BoxFuture<'_, StorageHealth>;
}

/// Gossip as the rest of the node sees it.
pub(crate) struct Gossip {
    pub(crate) id: NodeId,
    pub(crate) name: NodeName,
    pub(crate) cluster: ClusterName,
    pub(crate) process_id: ProcessId,
    /// The cluster, which follows members that move.
    pub(crate) views: Arc<Views>,
    /// Those whom it finds, or loses.
    pub(crate) peers: Arc<Peers>,
    pub(crate) keys: Arc<Keys>,
    pub(crate) notary: Arc<CertificateNotary>,
    pub(crate) tally: Tally,
    pub(crate) orders: mpsc::Sender<Order>,
    /// Where this node's datagrams are to be sent, once its name was resolved.
    pub(crate) address: Mutex<Option<SocketAddr>>,
    /// What greetings brought.
    pub(crate) met: Mutex<BTreeMap<NodeId, Met>>,
    /// There is somebody to greet.
    pub(crate) greet: Notify,
    /// Set once this node's own address is known and orders are carried out.
    pub(crate) begun: CancellationToken,
    /// Set once it was looked for another process with this node's name, and none was there first.
    pub(crate) alone: CancellationToken,
    /// Set when another process with this node's name was there first.
    pub(crate) yielded: CancellationToken,
    /// Room for requests over connections.
    pub(crate) streams: Arc<Semaphore>,
    pub(crate) started: Instant,
    /// This process stood still. What it finds in its queues has waited there for as long, and its sender may have gone
    /// on elsewhere.
    pub(crate) stood_still: Lately,
    /// Some member's clock is ahead: what was written before may have later stamps than what this node writes now.
    pub(crate) late_clock: Lately,
    /// The scope of its tasks.
    pub(crate) env: Env,
}

/// What a greeting brought.
#[derive(Debug, Clone)]
pub(crate) struct Met {
    /// Where the member's datagrams go.
    pub(crate) gossip: SocketAddr,
    /// How far its clock was ahead of this node's, in milliseconds.
    pub(crate) ahead_ms: i64,
    /// The digest of its keyring.
    pub(crate) digest: u64,
    /// The digest of this node's keyring when it greeted the member.
    pub(crate) told: u64,
    pub(crate) at: Instant,
    /// Whether it has certificates that this node lacks.
    pub(crate) lacking: bool,
}

/// What only the tasks of gossip need.
pub(crate) struct Prepared {
    parts: GossipParts,
    file: StateFile,
    kept: SavedMembers,
    inbox: mpsc::Receiver<Order>,
}

impl Gossip {
    /// Reads what is on disk. Nothing is sent yet.
    pub(crate) fn prepare(
        views: &Arc<Views>,
        peers: &Arc<Peers>,
        parts: GossipParts,
        env: &Env,
    ) -> Result<(Arc<Self>, Prepared), GossipError> {
        let env = env.child();
        let view = views.latest();
        let name = &view.info().node;
        let cluster = &view.info().cluster;

        let (file, kept) = SavedMembers::load(parts.data_dir.as_deref())?;
        let random = env.rng("gossip/boot").random();
        let process_id = ProcessId::after(kept.process_id.map(ProcessId), env.wall_ms(), random);

        let notary = CertificateNotary::new(cluster, &parts.material, &parts.provider, &env)?;
        notary.learn(&kept.credentials);
        let (orders, inbox) = mpsc::channel(limits::GOSSIP_QUEUE_MAX);

        let gossip = Self {
            id: ClusterHash::node_id(name),
            name: name.clone(),
            cluster: cluster.clone(),
            process_id,
            views: views.clone(),
            peers: peers.clone(),
            keys: Arc::new(Keys::open(parts.data_dir.as_deref())?),
            notary: Arc::new(notary),
            tally: Tally::default(),
            orders,
            address: Mutex::default(),
            met: Mutex::default(),
            greet: Notify::new(),
            begun: CancellationToken::new(),
            alone: CancellationToken::new(),
            yielded: CancellationToken::new(),
            streams: Arc::new(Semaphore::new(limits::GOSSIP_STREAMS_MAX)),
            started: Instant::now(),
            stood_still: Lately::never(),
            late_clock: Lately::never(),
            env,
        };
        Ok((Arc::new(gossip), Prepared { parts, file, kept, inbox }))
    }

    /// Whether this process may speak as the member of its name: no other was there first.
    pub(crate) fn is_the_member(&self) -> bool {
        self.alone.is_cancelled() && !self.yielded.is_cancelled()
    }

    /// Time on the clock of the state machine.
    pub(crate) fn now(&self) -> Duration {
        self.started.elapsed()
    }

    /// Notes how late the task was woken.
    fn woken_late(&self, late: Duration) {
        if late >= STOOD_STILL {
            self.stood_still.note(QUEUES_LAST);
        }
    }

    /// Notes how far a member's clock is ahead.
    fn met_clock(&self, ahead_ms: i64) {
        if ahead_ms > CLOCKS_AGREE_MS {
            self.late_clock.note(CLOCKS_DOUBTED);
        }
    }

    /// Hands something to the task that owns the state machine, and waits for room in its queue: for gossip's own
    /// tasks. Without that task it is lost, as the node is ending.
    pub(crate) async fn order(&self, order: Order) {
        if self.orders.send(order).await.is_err() {
            tracing::debug!("gossip has ended");
        }
    }

    /// Hands something over without waiting, for those who answer a request. Without room it is dropped and counted.
    pub(crate) fn tell(&self, order: Order) {
        match self.orders.try_send(order) {
            Ok(()) => {}
            Err(TrySendError::Full(_)) => self.tally.orders_crowded.one(),
            Err(TrySendError::Closed(_)) => tracing::debug!("gossip has ended"),
        }
    }

    /// Asks the task that owns the state machine. `None` when it does not answer soon: it has not begun, has too much
    /// to do, or is ending.
    pub(crate) async fn ask<T>(&self, order: impl FnOnce(oneshot::Sender<T>) -> Order) -> Option<T> {
        let answer = async {
            // Until then nobody reads the queue, and questions that nobody waits for any more would fill it.
            self.begun.cancelled().await;
            let (reply, answer) = oneshot::channel();
            self.order(order(reply)).await;
            answer.await.ok()
        };
        tokio::time::timeout(limits::GOSSIP_ANSWER_PATIENCE, answer).await.ok().flatten()
    }

    /// Tells the others that this node leaves, and gives them time to hear it.
    pub(crate) async fn leave(&self, patience: Duration) {
        if !self.begun.is_cancelled() {
            return;
        }

        let farewell = async {
            if let Some(until) = self.ask(Order::Leave).await {
                tokio::time::sleep(until.saturating_sub(self.now())).await;
            }
        };
        if tokio::time::timeout(patience, farewell).await.is_err() {
            tracing::debug!("no time to tell everybody of leaving");
        }
    }
}
