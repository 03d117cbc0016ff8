//! The gossip service: runs the SWIM state machine and connects it to the network, the disk and the rest of the node.
//!
//! - `driver` is the single task that owns the state machine and the socket. Other tasks send it commands
//!   (`DriverCommand`).
//! - `handshake` exchanges keys and certificates over QUIC connections.
//! - `clocks` derives the cluster's time from the members' clocks.
//! - `upkeep` keeps the local member's record up to date.
//! - `report` describes the membership for status requests.
//!
//! Membership decisions are made in [`crate::swim`]. Data ownership is decided elsewhere.

mod address;
mod bootstrap;
mod clocks;
mod command;
mod counters;
mod driver;
#[cfg(test)]
mod fixture;
mod handshake;
mod jobs;
mod keys;
mod members;
mod name_conflict;
mod report;
mod serve;
mod signer;
mod snapshot;
mod upkeep;
mod warn;

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

pub use bootstrap::{Bootstrap, BootstrapError};
pub use command::DriverCommand;
use dynamomini_common::env::Env;
use dynamomini_common::state_file::StateFile;
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::storage_health::StorageHealth;
use dynamomini_model::types::{ClusterName, NodeId, NodeName, Zone};
use dynamomini_transport::tls::TlsError;
use dynamomini_transport::{Datagrams, TlsMaterial};
use futures_util::future::BoxFuture;
pub use jobs::start;
use parking_lot::Mutex;
use rand::RngExt;
pub use report::{GossipSummary, PeerSummary, ownership_phase};
use rustls::crypto::CryptoProvider;
pub use serve::{keys as serve_keys, serve};
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{Notify, Semaphore, mpsc, oneshot};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::limits;
use crate::members::expiring_flag::ExpiringFlag;
use crate::members::gossip::clocks::Clocks;
use crate::members::gossip::counters::TrafficCounters;
use crate::members::gossip::keys::KeyringStore;
use crate::members::gossip::members::SavedMembers;
use crate::members::gossip::signer::CertificateSigner;
use crate::members::outages::OutageLog;
use crate::members::pauses::PauseDetector;
use crate::members::peers::Peers;
use crate::members::views::Views;
use crate::seal::ProcessId;
use crate::swim::{ClusterState, Config};

/// If a wakeup is late by at least this much, the process was paused or severely starved of CPU time.
const PAUSE_THRESHOLD: Duration = Duration::from_secs(1);
/// How long `recently_paused` stays set after a pause. This gives the node time to process the input that queued up
/// during the pause.
const PAUSE_DRAIN_TIME: Duration = Duration::from_secs(5);

/// If a member's clock is ahead of the local clock by at most this much, the flag `Gossip::clock_behind` is not set.
/// Small offsets are ignored because each overwrite needs an extra read while the flag is set.
const CLOCK_TOLERANCE_MS: i64 = 100;
/// How long `clock_behind` stays set once this node is no longer connected to any member whose clock is ahead. This is
/// long enough for the writes with such a member's timestamps to be replicated.
const CLOCK_SKEW_TTL: Duration = Duration::from_secs(600);

/// The configuration and resources that gossip needs.
#[derive(Debug)]
pub struct GossipParts {
    /// The protocol's timing parameters.
    pub config: Config,
    /// The seeds' QUIC addresses, as `HOST:PORT`. A host name may resolve to several addresses.
    pub seeds: Vec<String>,
    /// The socket for gossip datagrams.
    pub socket: Arc<dyn Datagrams>,
    /// The advertised QUIC address, which carries data requests.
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
    #[error("failed to read the gossip state in the data directory: {0}; the node's user needs read access")]
    State(#[from] io::Error),
    /// The certificate's private key cannot be used for signing.
    #[error(transparent)]
    Certificate(#[from] TlsError),
}

/// Gives gossip access to the state of the local node. Gossip publishes this state, but cannot observe it directly.
pub trait LocalState: Send + Sync {
    /// Returns the node's data ownership phase: joining, active, leaving or removed.
    fn ownership_phase(&self) -> ClusterState;

    /// Returns the health of the store.
    fn storage(&self) -> StorageHealth;

    /// Waits until the node has determined whether its store was rolled back, or until `deadline`.
    fn wait_for_storage_check(&self, deadline: Instant) -> BoxFuture<'_, ()>;
}

/// The handle through which the rest of the node uses gossip.
pub struct Gossip {
    pub(crate) id: NodeId,
    pub(crate) name: NodeName,
    pub(crate) cluster: ClusterName,
    pub(crate) process_id: ProcessId,
    /// The cluster view, which gossip updates when a member's address changes.
    pub(crate) views: Arc<Views>,
    /// The peer pool, which gossip updates as members join, die and leave.
    pub(crate) peers: Arc<Peers>,
    pub(crate) keys: Arc<KeyringStore>,
    pub(crate) signer: Arc<CertificateSigner>,
    pub(crate) traffic: TrafficCounters,
    pub(crate) commands: mpsc::Sender<DriverCommand>,
    /// The advertised gossip address, once it has been resolved.
    pub(crate) address: Mutex<Option<SocketAddr>>,
    /// The result of the latest handshake with each connected member.
    pub(crate) handshakes: Mutex<BTreeMap<NodeId, Handshake>>,
    clocks: Clocks,
    /// Notified when a handshake may be due.
    pub(crate) handshake_due: Notify,
    /// Notified when the revocation of a node has emptied the keyring.
    keys_discarded: Notify,
    /// Set once the local address is resolved and the driver is processing commands.
    pub running: CancellationToken,
    /// Set once the startup check has found no other process with this node's name.
    pub name_checked: CancellationToken,
    /// Set when this process has lost a name conflict and must exit.
    pub lost_name_conflict: CancellationToken,
    /// Limits the number of concurrent stream requests and port checks.
    pub(crate) streams: Arc<Semaphore>,
    pub(crate) started: Instant,
    /// Set for a short time after the process resumes from a pause. Requests that queued up during the pause may be
    /// stale, and their senders may already have retried them on another node.
    pub recently_paused: ExpiringFlag,
    /// Counts long pauses of the process. A pause is long if this node could have missed a catalog change during it.
    pub pauses: Arc<PauseDetector>,
    pub outages: OutageLog,
    /// Set while some member's clock is ahead of the local clock. An earlier write that was coordinated by that member
    /// may then have a later timestamp than a new local write.
    pub clock_behind: ExpiringFlag,
    /// The scope of the gossip tasks.
    pub env: Env,
}

/// The result of a handshake with a member.
#[derive(Debug, Clone)]
pub(crate) struct Handshake {
    /// The member's gossip address.
    pub(crate) gossip: SocketAddr,
    /// The digest of the member's keyring.
    pub(crate) digest: u64,
    /// The digest of the local keyring when the handshake was sent.
    pub(crate) sent_digest: u64,
    pub(crate) at: Instant,
    /// Whether certificates need to be exchanged again, because this node lacks a certificate or has renewed its own
    /// certificate.
    pub(crate) needs_certificates: bool,
}

/// The state that `Gossip::prepare` hands over to the gossip tasks.
pub struct Prepared {
    parts: GossipParts,
    file: StateFile,
    saved: SavedMembers,
    inbox: mpsc::Receiver<DriverCommand>,
}

impl Gossip {
    /// Loads the files in the data directory that [`Self::prepare`] loads.
    ///
    /// # Errors
    /// Fails if `prepare` would fail because of those files.
    pub fn check_files(data_dir: &std::path::Path) -> Result<(), GossipError> {
        SavedMembers::load(Some(data_dir))?;
        KeyringStore::open(Some(data_dir))?;
        Ok(())
    }

    /// Loads the persisted state and creates the handle. Sends nothing and starts no tasks.
    pub fn prepare(
        views: &Arc<Views>,
        peers: &Arc<Peers>,
        parts: GossipParts,
        env: &Env,
    ) -> Result<(Arc<Self>, Prepared), GossipError> {
        let env = env.child();
        let view = views.latest();
        let name = &view.info().node;
        let cluster = &view.info().cluster;

        let (file, saved) = SavedMembers::load(parts.data_dir.as_deref())?;
        let random = env.rng("gossip/boot").random();
        let process_id = ProcessId::after(saved.process_id.map(ProcessId), env.wall_ms(), random);

        let signer = CertificateSigner::new(cluster, &parts.material, &parts.provider, peers.endpoint().trust(), &env)?;
        signer.add_credentials(&saved.credentials);
        let (commands, inbox) = mpsc::channel(limits::GOSSIP_QUEUE_MAX);

        let gossip = Self {
            id: ClusterHash::node_id(name),
            name: name.clone(),
            cluster: cluster.clone(),
            process_id,
            views: views.clone(),
            peers: peers.clone(),
            keys: Arc::new(KeyringStore::open(parts.data_dir.as_deref())?),
            signer: Arc::new(signer),
            traffic: TrafficCounters::default(),
            commands,
            address: Mutex::default(),
            handshakes: Mutex::default(),
            clocks: Clocks::default(),
            handshake_due: Notify::new(),
            keys_discarded: Notify::new(),
            running: CancellationToken::new(),
            name_checked: CancellationToken::new(),
            lost_name_conflict: CancellationToken::new(),
            streams: Arc::new(Semaphore::new(limits::GOSSIP_STREAMS_MAX)),
            started: Instant::now(),
            recently_paused: ExpiringFlag::unset(),
            pauses: Arc::new(PauseDetector::new()),
            outages: OutageLog::new(parts.config.probe_interval),
            clock_behind: ExpiringFlag::unset(),
            env,
        };
        gossip.poll_clocks();
        Ok((Arc::new(gossip), Prepared { parts, file, saved, inbox }))
    }

    /// Returns whether this process may act as the member: it passed the duplicate name check, and has not lost a name
    /// conflict since.
    pub fn owns_name(&self) -> bool {
        self.name_checked.is_cancelled() && !self.lost_name_conflict.is_cancelled()
    }

    /// Switches to the key epoch `epoch`, and discards the gossip keys of any other epoch. Revoking a node starts a new
    /// key epoch. Before calling this, close the connections to all nodes that were revoked up to that epoch, because
    /// any connected node can request the new keys.
    pub fn set_key_epoch(&self, epoch: u64) {
        if self.keys.set_epoch(epoch) {
            tracing::info!(epoch, "discarded the gossip keys because a node was revoked; will obtain a new key");
            self.try_send_command(DriverCommand::KeysChanged);
            self.handshake_due.notify_one();
            self.keys_discarded.notify_one();
        }
    }

    /// Returns the current time on the state machine's clock.
    pub(crate) fn now(&self) -> Duration {
        self.started.elapsed()
    }

    /// Records a pause if the driver woke up much later than scheduled.
    fn record_wakeup_delay(&self, late: Duration) {
        if late >= PAUSE_THRESHOLD {
            self.recently_paused.set_for(PAUSE_DRAIN_TIME);
        }
    }

    /// Records a member's clock offset, and sets `clock_behind` if that clock is significantly ahead.
    fn record_clock_offset(&self, ahead_ms: i64) {
        if ahead_ms > CLOCK_TOLERANCE_MS {
            self.clock_behind.set_for(CLOCK_SKEW_TTL);
        }
    }

    /// Sends a command to the driver, waiting for queue capacity. Intended for gossip's own tasks. If the driver has
    /// exited, the node is shutting down and the command is dropped.
    pub(crate) async fn send_command(&self, command: DriverCommand) {
        if self.commands.send(command).await.is_err() {
            tracing::debug!("gossip has stopped; dropping command");
        }
    }

    /// Sends a command to the driver without waiting. Intended for request handlers. If the queue is full, the command
    /// is dropped and counted.
    pub(crate) fn try_send_command(&self, command: DriverCommand) {
        match self.commands.try_send(command) {
            Ok(()) => {}
            Err(TrySendError::Full(_)) => self.traffic.commands_dropped.increment(),
            Err(TrySendError::Closed(_)) => tracing::debug!("gossip has stopped; dropping command"),
        }
    }

    /// Sends a command to the driver and waits for its reply. Returns `None` if the driver does not reply in time
    /// because it has not started, is overloaded or is shutting down.
    pub async fn call<T>(&self, command: impl FnOnce(oneshot::Sender<T>) -> DriverCommand) -> Option<T> {
        let response = async {
            // Wait for the driver to start before queuing the command. Nothing reads the queue until then, so it would
            // fill up with commands whose callers have already timed out.
            self.running.cancelled().await;
            let (reply, response) = oneshot::channel();
            self.send_command(command(reply)).await;
            response.await.ok()
        };
        tokio::time::timeout(limits::GOSSIP_QUERY_TIMEOUT, response).await.ok().flatten()
    }

    /// Announces that this node is leaving, and waits up to `timeout` for the announcement to spread.
    pub async fn leave(&self, timeout: Duration) {
        if !self.running.is_cancelled() {
            return;
        }

        let announcement = async {
            if let Some(until) = self.call(DriverCommand::Leave).await {
                tokio::time::sleep(until.saturating_sub(self.now())).await;
            }
        };
        if tokio::time::timeout(timeout, announcement).await.is_err() {
            tracing::debug!("timed out while announcing that this node is leaving");
        }
    }
}
