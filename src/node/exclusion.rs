//! Stops this node from serving clients once it is *excluded*, which means that it was removed from the cluster, that its
//! certificate was revoked, or that it has founded a second cluster.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use dynamomini_common::env::wait_idle;
use dynamomini_ownership::Rebalancer;
use dynamomini_transport::trust::Trust;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::properties::RequestKind;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The interval at which the links are checked while a peer rejects this node's certificate.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The reason why a node serves no clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Exclusion {
    /// The node has left the cluster, or was removed or replaced.
    #[error("this node was removed from the cluster and serves no clients")]
    Removed,
    /// The node's certificate is revoked.
    #[error("the certificate of this node has been revoked, so the node serves no clients")]
    Revoked,
    /// The node was removed, and may not hand over its records.
    #[error(
        "this node was removed from the cluster and serves no clients; it keeps its records, because they could bring \
         deleted keys back"
    )]
    RemovedWithRecords,
    /// The node has stored records in a cluster of its own, although it belongs to another one.
    #[error(
        "this node lost its disk and founded a second cluster, so it serves no clients; stop it and empty its storage"
    )]
    SecondCluster,
}

impl Exclusion {
    /// Checks whether clients may still send a request of this kind.
    fn allows(self, kind: RequestKind) -> bool {
        use RequestKind::{Backup, Get, Log, Put, Scan, View, Watch};
        match self {
            // A removed node still communicates with the members. It rejects data requests, but allows all other
            // requests so that administrators can monitor how it cleans up after its removal.
            Self::Removed | Self::RemovedWithRecords | Self::SecondCluster => {
                !matches!(kind, Put | Get | Scan | Watch | Backup)
            }
            // A revoked node's knowledge of the cluster is stale. It still serves its cluster view, from which a new
            // client can learn the addresses of the other nodes.
            Self::Revoked => matches!(kind, View | Log),
        }
    }
}

/// Tracks whether this node is currently excluded from the cluster, and why.
#[derive(Debug, Default)]
pub(crate) struct ExclusionState {
    /// Whether `current` is set. While the node is not excluded, each request costs only this one atomic load.
    is_excluded: AtomicBool,
    current: Mutex<Option<Exclusion>>,
    changed: Notify,
}

impl ExclusionState {
    pub(crate) fn get(&self) -> Option<Exclusion> {
        if self.is_excluded.load(Ordering::Acquire) { *self.current.lock() } else { None }
    }

    /// Rejects a client's request if the node is excluded. The error is retryable, so the client uses another node.
    pub(crate) fn check(&self, kind: RequestKind) -> Result<(), ServeError> {
        match self.get() {
            Some(exclusion) if !exclusion.allows(kind) => Err(ServeError::Unavailable(exclusion.to_string().into())),
            _ => Ok(()),
        }
    }

    /// Waits until `get` returns a value other than `known`.
    pub(crate) async fn changed_from(&self, known: Option<Exclusion>) {
        loop {
            let mut changed = std::pin::pin!(self.changed.notified());
            // Register before reading the state, so that no change is missed.
            changed.as_mut().enable();
            if self.get() != known {
                return;
            }
            changed.await;
        }
    }

    /// Determines again whether this node is excluded. The inputs are the layout, the revocations, and whether the
    /// peers accept this node's connections.
    pub(crate) fn refresh(&self, rebalancer: &Rebalancer) {
        let mut current = self.current.lock();
        let peers = &rebalancer.peers;
        // The members disconnect a revoked node before it can receive the revocation. The node can therefore learn of
        // the revocation only from the reason that peers give when closing its connections. The node considers itself
        // revoked only if no peer accepts its connections, because a single rejecting peer may just have a wrong CRL.
        let is_rejected = peers.any_reports_revocation() && !peers.any_accepts();
        let exclusion = if is_rejected || is_own_certificate_revoked(peers.endpoint().trust()) {
            Some(Exclusion::Revoked)
        } else if rebalancer.has_founded_second_cluster() {
            Some(Exclusion::SecondCluster)
        } else if rebalancer.is_handover_denied() {
            Some(Exclusion::RemovedWithRecords)
        } else {
            rebalancer.is_removed().then_some(Exclusion::Removed)
        };
        if std::mem::replace(&mut *current, exclusion) == exclusion {
            return;
        }

        self.is_excluded.store(exclusion.is_some(), Ordering::Release);
        self.changed.notify_waiters();
        match exclusion {
            Some(exclusion) => tracing::warn!("{exclusion}"),
            None => tracing::info!("this node is part of the cluster again and serves clients"),
        }
    }

    /// Runs the loop that keeps the exclusion up to date.
    pub(crate) async fn run(self: Arc<Self>, rebalancer: Arc<Rebalancer>) {
        let endpoint = rebalancer.peers.endpoint();
        loop {
            let view = rebalancer.view().digest();
            let is_revoked = is_own_certificate_revoked(endpoint.trust());
            self.refresh(&rebalancer);

            let is_polling = rebalancer.peers.any_reports_revocation() || self.get() == Some(Exclusion::Revoked);
            wait_idle(async {
                tokio::select! {
                    biased;
                    _ = rebalancer.views.wait_for_change(view) => {}
                    () = rebalancer.ownership.exclusion_changed.notified() => {}
                    () = endpoint.revocation_reported().notified() => {}
                    () = endpoint.trust().wait_until(|trust| is_own_certificate_revoked(trust) != is_revoked) => {}
                    () = rebalancer.env.tick(POLL_INTERVAL), if is_polling => {}
                }
            })
            .await;
        }
    }
}

fn is_own_certificate_revoked(trust: &Trust) -> bool {
    trust.is_revoked(&trust.material())
}
