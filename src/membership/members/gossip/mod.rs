//! The gossip service: runs the SWIM state machine and connects it to the network, the disk and the rest of the node.
//!
//! - `driver` is the single task that owns the state machine and the socket. Other tasks send it commands (`Order`).
//! - `greet` exchanges keys and certificates over QUIC connections.
//! - `upkeep` keeps the local member's record up to date.
//! - `report` describes the membership for status requests.
//!
//! Membership decisions are made in [`crate::membership::swim`]. Data ownership is decided elsewhere.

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

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

pub use founding::{Founding, FoundingError};
use futures_util::future::BoxFuture;
pub(crate) use jobs::start;
pub(crate) use orders::Order;
use parking_lot::Mutex;
use rand::RngExt;
pub(crate) use report::{Sight, Sights, part};
use rustls::crypto::CryptoProvider;
pub(crate) use serve::{keys as serve_keys, serve};
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{Notify, Semaphore, mpsc, oneshot};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::common::env::Env;
use crate::common::limits;
use crate::membership::members::gossip::keys::Keys;
use crate::membership::members::gossip::members::SavedMembers;
use crate::membership::members::gossip::notary::CertificateNotary;
use crate::membership::members::gossip::tally::Tally;
use crate::membership::members::lately::Lately;
use crate::membership::members::peers::Peers;
use crate::membership::members::views::Views;
use crate::membership::seal::ProcessId;
use crate::membership::swim::{ClusterState, Config, StorageHealth};
use crate::model::hash::ClusterHash;
use crate::model::types::{ClusterName, NodeId, NodeName, Zone};
use crate::net::tls::TlsError;
use crate::net::{Datagrams, TlsMaterial};
use crate::storage::StateFile;

/// A wakeup that is this late indicates that the process was paused or severely starved.
const STOOD_STILL: Duration = Duration::from_secs(1);
/// Time allowed after a pause for draining the input that queued up during it.
const QUEUES_LAST: Duration = Duration::from_secs(5);

/// Clock offsets up to this size are ignored, because compensating for them costs a read before each overwrite.
const CLOCKS_AGREE_MS: i64 = 100;
/// Time for which a member's fast clock is still taken into account after the member was last connected. Its writes
/// have been replicated by then.
const CLOCKS_DOUBTED: Duration = Duration::from_secs(600);

/// The configuration and resources that gossip needs.
#[derive(Debug)]
pub struct GossipParts {
    /// The protocol's timing parameters.
    pub config: Config,
    /// The seeds' QUIC addresses, as `HOST:PORT`. A host name may resolve to several addresses.
    pub seeds: Vec<String>,
    /// The socket for gossip datagrams.
    pub socket: Arc<dyn Datagrams>,
    /// The advertised address of the data plane.
    pub quic: String,
    /// The advertised address for gossip datagrams, as `HOST:PORT`.
    pub gossip: String,
    /// The advertised address of the admin listener, if other hosts can reach it.
    pub admin: Option<String>,
    /// The failure zone to advertise if the cluster view does not list this node.
    pub zone: Zone,
    /// The weight to advertise if the cluster view does not list this node.
    pub weight: u32,
    /// The node's certificate, private key and trusted CAs.
    pub material: TlsMaterial,
    /// The crypto provider that verifies certificates.
    pub provider: Arc<CryptoProvider>,
    /// The directory in which membership and keys are saved. `None` disables persistence, as in simulations.
    pub data_dir: Option<PathBuf>,
}

/// A failure to start gossip.
#[derive(Debug, thiserror::Error)]
pub enum GossipError {
    /// A file in the data directory cannot be read.
    #[error("the state of gossip in the data directory cannot be read: {0}; it must be readable for the node's user")]
    Kept(#[from] io::Error),
    /// The certificate's private key cannot be used for signing.
    #[error(transparent)]
    Certificate(#[from] TlsError),
}

/// Local node state that gossip publishes, but cannot observe itself.
pub(crate) trait OwnState: Send + Sync {
    /// Returns the node's data ownership phase.
    fn part(&self) -> ClusterState;

    /// Returns the storage health observed from regular operations.
    fn storage(&self) -> StorageHealth;

    /// Returns the time since the process started.
    fn uptime(&self) -> Duration;

    /// Waits until the node has determined whether its store was rolled back, or until `deadline`.
    fn storage_is_known(&self, deadline: Instant) -> BoxFuture<'_, ()>;

    /// Checks the storage health with a test write and read.
    fn try_storage(&self) -> BoxFuture<'_, StorageHealth>;
}

/// The handle through which the rest of the node uses gossip.
pub(crate) struct Gossip {
    pub(crate) id: NodeId,
    pub(crate) name: NodeName,
    pub(crate) cluster: ClusterName,
    pub(crate) process_id: ProcessId,
    /// The cluster view, which gossip updates when a member's address changes.
    pub(crate) views: Arc<Views>,
    /// The peer pool, which gossip updates as members join, fail and leave.
    pub(crate) peers: Arc<Peers>,
    pub(crate) keys: Arc<Keys>,
    pub(crate) notary: Arc<CertificateNotary>,
    pub(crate) tally: Tally,
    pub(crate) orders: mpsc::Sender<Order>,
    /// The advertised gossip address, once it has been resolved.
    pub(crate) address: Mutex<Option<SocketAddr>>,
    /// The result of the latest handshake with each connected member.
    pub(crate) met: Mutex<BTreeMap<NodeId, Met>>,
    /// Notified when a handshake may be due.
    pub(crate) greet: Notify,
    /// Set once the local address is resolved and the driver is processing commands.
    pub(crate) begun: CancellationToken,
    /// Set once the startup check has found no older process with this node's name.
    pub(crate) alone: CancellationToken,
    /// Set when this process has lost a name conflict and must exit.
    pub(crate) yielded: CancellationToken,
    /// Limits the number of concurrent stream requests and port checks.
    pub(crate) streams: Arc<Semaphore>,
    pub(crate) started: Instant,
    /// Set briefly after the process was paused. Queued requests have waited as long as the pause, and their senders
    /// may have retried them on another node.
    pub(crate) stood_still: Lately,
    /// Set while some member's clock is ahead. Earlier writes may then have later timestamps than new local writes.
    pub(crate) late_clock: Lately,
    /// The scope of the gossip tasks.
    pub(crate) env: Env,
}

/// The result of a handshake with a member.
#[derive(Debug, Clone)]
pub(crate) struct Met {
    /// The member's gossip address.
    pub(crate) gossip: SocketAddr,
    /// Milliseconds by which the member's clock was ahead of the local clock.
    pub(crate) ahead_ms: i64,
    /// The digest of the member's keyring.
    pub(crate) digest: u64,
    /// The digest of the local keyring when the handshake was sent.
    pub(crate) told: u64,
    pub(crate) at: Instant,
    /// Whether certificates need to be exchanged again, because one is missing or the local one was renewed.
    pub(crate) lacking: bool,
}

/// The state that `Gossip::prepare` hands over to the gossip tasks.
pub(crate) struct Prepared {
    parts: GossipParts,
    file: StateFile,
    kept: SavedMembers,
    inbox: mpsc::Receiver<Order>,
}

impl Gossip {
    /// Loads the persisted state and creates the handle. Sends nothing and starts no tasks.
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

    /// Returns whether this process may act as the member: it passed the duplicate name check, and has not lost a name
    /// conflict since.
    pub(crate) fn is_the_member(&self) -> bool {
        self.alone.is_cancelled() && !self.yielded.is_cancelled()
    }

    /// Returns the current time on the state machine's clock.
    pub(crate) fn now(&self) -> Duration {
        self.started.elapsed()
    }

    /// Records a pause if the driver woke up much later than scheduled.
    fn woken_late(&self, late: Duration) {
        if late >= STOOD_STILL {
            self.stood_still.note(QUEUES_LAST);
        }
    }

    /// Records a member's clock offset, and sets `late_clock` if that clock is significantly ahead.
    fn met_clock(&self, ahead_ms: i64) {
        if ahead_ms > CLOCKS_AGREE_MS {
            self.late_clock.note(CLOCKS_DOUBTED);
        }
    }

    /// Sends a command to the driver, waiting for queue capacity. Intended for gossip's own tasks. If the driver has
    /// exited, the node is shutting down and the command is dropped.
    pub(crate) async fn order(&self, order: Order) {
        if self.orders.send(order).await.is_err() {
            tracing::debug!("gossip has ended");
        }
    }

    /// Sends a command to the driver without waiting. Intended for request handlers. If the queue is full, the command
    /// is dropped and counted.
    pub(crate) fn tell(&self, order: Order) {
        match self.orders.try_send(order) {
            Ok(()) => {}
            Err(TrySendError::Full(_)) => self.tally.orders_crowded.increment(),
            Err(TrySendError::Closed(_)) => tracing::debug!("gossip has ended"),
        }
    }

    /// Sends a command to the driver and waits for its reply. Returns `None` if the driver does not reply in time
    /// because it has not started, is overloaded or is shutting down.
    pub(crate) async fn ask<T>(&self, order: impl FnOnce(oneshot::Sender<T>) -> Order) -> Option<T> {
        let answer = async {
            // The queue is not read until the driver has started, so commands that have timed out would fill it.
            self.begun.cancelled().await;
            let (reply, answer) = oneshot::channel();
            self.order(order(reply)).await;
            answer.await.ok()
        };
        tokio::time::timeout(limits::GOSSIP_QUERY_TIMEOUT, answer).await.ok().flatten()
    }

    /// Announces that this node is leaving, and waits up to `patience` for the announcement to spread.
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
