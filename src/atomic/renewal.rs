//! Keeps all blocked commands of this node in a namespace alive with one request per second.
//!
//! A task holds a lease at the sequencer (see [`parking`](super::parking)), and each blocked command is parked under it.
//! Whatever goes wrong with the lease, the commands are released and repeat their bundles, which is always safe.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use dynamomini_common::hash_map::HashMap;
use dynamomini_model::keyspace::Keyspace;
use dynamomini_wire::atomic::{Bundle, BundleReply, EndedWait, Outcome, Transaction, Wait, WaitStep};
use futures_util::FutureExt;
use futures_util::future::Shared;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::delivery::{Delivery, POLL_TIME};
use crate::storage::Place;

/// The leases that this node holds or is acquiring.
pub(super) struct Renewer {
    delivery: Arc<Delivery>,
    leases: Mutex<HashMap<Keyspace, HeldLease>>,
}

/// Identifies a bundle, and thereby its blocking command.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct BundleId {
    session: u64,
    sequence: u64,
}

struct HeldLease {
    id: Shared<oneshot::Receiver<u64>>,
    /// The commands that are parked or about to be. Dropping a sender releases its command.
    waiters: BTreeMap<BundleId, oneshot::Sender<Outcome>>,
    /// Whether the lease must expire, because it may keep an abandoned command alive.
    is_abandoned: bool,
}

/// A blocking command of this node, from its first bundle until its end.
pub(super) struct BlockedCommand<'a> {
    renewer: &'a Arc<Renewer>,
    place: &'a Arc<Place>,
    id: BundleId,
    timeout: Duration,
    /// Whether a sequencer may serve the command for as long as a lease lasts.
    may_be_parked: bool,
}

impl BlockedCommand<'_> {
    /// Parks the command, and waits for its outcome. Returns `None` if its bundle must be repeated.
    pub(super) async fn park(&mut self) -> Option<Outcome> {
        let Self { renewer, place, id, timeout, .. } = *self;
        let (sender, mut outcome) = oneshot::channel();
        let lease = {
            let mut leases = renewer.leases.lock();
            let held = leases.entry(place.keyspace.clone()).or_insert_with(|| {
                let (acquired, lease) = oneshot::channel();
                let task = renewer.clone().hold_lease(place.clone(), acquired, timeout);
                renewer.delivery.coordinator.env.spawn("atomic-lease", task);
                HeldLease { id: lease.shared(), waiters: BTreeMap::new(), is_abandoned: false }
            });
            held.waiters.insert(id, sender);
            held.id.clone()
        };

        let step = WaitStep::Park { lease: lease.await.ok()? };
        self.may_be_parked = true;
        match renewer.send_step(place, id, step, timeout).await {
            Some(BundleReply::Accepted) => outcome.await.ok(),
            _ => outcome.try_recv().ok(),
        }
    }

    /// Removes the command from the sequencer's memory. Returns false if that is not certain.
    pub(super) async fn withdraw(&self) -> bool {
        let reply = self.renewer.send_step(self.place, self.id, WaitStep::Withdraw, self.timeout).await;
        reply == Some(BundleReply::Accepted)
    }

    /// Ends a command that has been served or cancelled. If a parked command is dropped instead, its lease is abandoned.
    pub(super) fn finish(mut self) {
        self.may_be_parked = false;
    }
}

impl Drop for BlockedCommand<'_> {
    fn drop(&mut self) {
        if let Some(lease) = self.renewer.leases.lock().get_mut(&self.place.keyspace) {
            lease.waiters.remove(&self.id);
            lease.is_abandoned |= self.may_be_parked;
        }
    }
}

impl Renewer {
    pub(super) fn new(delivery: Arc<Delivery>) -> Arc<Self> {
        let leases = Mutex::new(delivery.coordinator.env.hash_map());
        Arc::new(Self { delivery, leases })
    }

    /// Returns the handle through which the blocking command in a bundle is parked.
    pub(super) fn command<'a>(
        self: &'a Arc<Self>,
        place: &'a Arc<Place>,
        bundle: &Bundle,
        timeout: Duration,
    ) -> BlockedCommand<'a> {
        let id = BundleId { session: bundle.session, sequence: bundle.sequence };
        BlockedCommand { renewer: self, place, id, timeout, may_be_parked: false }
    }

    /// Holds a lease for as long as possible and necessary, and then releases its commands.
    async fn hold_lease(self: Arc<Self>, place: Arc<Place>, acquired: oneshot::Sender<u64>, timeout: Duration) {
        self.delivery.coordinator.env.until_stopped(Box::pin(self.renew(&place, acquired, timeout))).await;
        self.leases.lock().remove(&place.keyspace);
    }

    /// Acquires a lease, and renews it until that fails or no command is waiting.
    async fn renew(&self, place: &Arc<Place>, acquired: oneshot::Sender<u64>, timeout: Duration) {
        let id = BundleId::default();
        let Some(BundleReply::Leased(lease)) = self.send_step(place, id, WaitStep::AcquireLease, timeout).await else {
            return;
        };
        if acquired.send(lease).is_err() {
            return;
        }
        let mut received = 0;
        loop {
            let id = BundleId { session: lease, sequence: received };
            let reply = self.send_step(place, id, WaitStep::Renew { lease, received }, timeout).await;
            let mut leases = self.leases.lock();
            let Some(HeldLease { waiters, is_abandoned, .. }) = leases.get_mut(&place.keyspace) else { return };
            match reply {
                Some(BundleReply::Waiting) if !waiters.is_empty() => {}
                Some(BundleReply::Ended(ended)) => {
                    received += 1;
                    for EndedWait { session, sequence, outcome } in ended {
                        if let Some((waiter, outcome)) = waiters.remove(&BundleId { session, sequence }).zip(outcome) {
                            drop(waiter.send(outcome));
                        }
                    }
                }
                _ => return,
            }
            if *is_abandoned {
                return;
            }
        }
    }

    /// Sends a step to the sequencer. It is routed like a repetition of a waiting command, and times out like one.
    async fn send_step(
        &self,
        place: &Arc<Place>,
        id: BundleId,
        step: WaitStep,
        timeout: Duration,
    ) -> Option<BundleReply> {
        let transactions = vec![(Transaction::Wait(step), 0)];
        let mut bundle = Bundle::new(place.namespace.clone(), id.session, id.sequence, transactions);
        bundle.wait = Some(Wait { node: self.delivery.coordinator.id, keys: Vec::new(), age_ms: 0, has_blocked: true });
        let result = self.delivery.deliver(place, &mut bundle, Instant::now() + timeout + POLL_TIME).await;
        if let Err(error) = &result {
            let namespace = &place.namespace;
            tracing::debug!(%namespace, ?step, %error, "failed to update blocked commands; will repeat their bundles");
        }
        result.ok()
    }
}
