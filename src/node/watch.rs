//! Long polls through which clients learn of changes to the cluster view. The view does not include which nodes are up.

use std::collections::BTreeMap;

use dynamomini_handles::NodeHandles;
use dynamomini_placement::view::ClusterView;
use dynamomini_transport::{ConnectionNumber, Peer};
use dynamomini_wire::error::ServeError;
use dynamomini_wire::rpc::{ClientCatalog, Reply};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use crate::limits;

/// Describes a view to a client. A revocation changes the layout version, and therefore ends the long polls.
pub(crate) fn view_reply(view: &ClusterView) -> Reply {
    let revoked_nodes = view.catalog().revocations.keys.iter().filter(|(_, revocation)| revocation.is_node());
    let catalog = ClientCatalog {
        revoked_nodes: revoked_nodes.map(|(key, _)| *key).collect(),
        grouped: view.catalog().grouped().cloned().collect(),
    };
    Reply::View(view.info().clone(), catalog)
}

/// The long polls that are currently waiting. Their total number is limited, and each waiting poll occupies one *slot*.
/// A connection can occupy only one slot, so that a single client cannot take all of them.
#[derive(Debug, Default)]
pub(crate) struct Watchers(Mutex<Slots>);

#[derive(Debug, Default)]
struct Slots {
    /// The waiting request of each connection: a serial number that identifies the request, and a token that cancels
    /// it.
    taken: BTreeMap<ConnectionNumber, (u64, CancellationToken)>,
    last_number: u64,
}

/// The slot of one waiting request, which is released on drop.
struct SlotGuard<'a> {
    watchers: &'a Watchers,
    connection: ConnectionNumber,
    number: u64,
    replaced: CancellationToken,
}

impl Watchers {
    /// Waits for a view whose digest differs from `known`. The wait also ends at the deadline, when the connection
    /// closes or the node stops, or when the same connection polls again.
    pub(crate) async fn watch(
        &self,
        base: &NodeHandles,
        peer: &Peer,
        known: u64,
        deadline: Instant,
    ) -> Result<Reply, ServeError> {
        let Some(slot) = self.enter(peer.number()) else {
            let text = format!("{} clients are already watching the cluster view on this node", limits::WATCHERS_MAX);
            return Err(ServeError::Unavailable(text.into()));
        };

        tokio::select! {
            biased;
            () = base.env.stopped() => Ok(Reply::Unchanged),
            () = peer.closed() => Ok(Reply::Unchanged),
            () = slot.replaced.cancelled() => Ok(Reply::Unchanged),
            view = base.views.wait_for_change(known) => Ok(view_reply(&view)),
            () = sleep_until(deadline.min(Instant::now() + limits::WATCH_MAX)) => Ok(Reply::Unchanged),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Slots> {
        self.0.lock()
    }

    /// Occupies a slot for a new poll on `connection`. If an earlier poll on that connection is still waiting, it is
    /// cancelled and its slot is reused. Returns `None` if all slots are taken by other connections.
    fn enter(&self, connection: ConnectionNumber) -> Option<SlotGuard<'_>> {
        let mut slots = self.lock();
        if slots.taken.len() >= limits::WATCHERS_MAX && !slots.taken.contains_key(&connection) {
            return None;
        }

        slots.last_number += 1;
        let number = slots.last_number;
        let replaced = CancellationToken::new();
        if let Some((_, previous)) = slots.taken.insert(connection, (number, replaced.clone())) {
            previous.cancel();
        }
        Some(SlotGuard { watchers: self, connection, number, replaced })
    }
}

impl Drop for SlotGuard<'_> {
    fn drop(&mut self) {
        let mut slots = self.watchers.lock();
        if slots.taken.get(&self.connection).is_some_and(|(number, _)| *number == self.number) {
            slots.taken.remove(&self.connection);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_request_replaces_the_previous_one() {
        let watchers = Watchers::default();
        let (one, other) = (ConnectionNumber(1), ConnectionNumber(2));
        let first = watchers.enter(one).unwrap();
        let unrelated = watchers.enter(other).unwrap();
        let second = watchers.enter(one).unwrap();
        assert!(first.replaced.is_cancelled() && !second.replaced.is_cancelled() && !unrelated.replaced.is_cancelled());
        drop(first);
        assert_eq!(watchers.lock().taken.len(), 2, "the older request released the newer request's slot");
        drop((second, unrelated));
        assert!(watchers.lock().taken.is_empty());
    }

    #[test]
    fn limit_applies_only_to_new_connections() {
        let watchers = Watchers::default();
        let slots: Vec<SlotGuard<'_>> =
            (0..limits::WATCHERS_MAX).map(|number| watchers.enter(ConnectionNumber(number)).unwrap()).collect();
        assert!(watchers.enter(ConnectionNumber(slots.len())).is_none());
        assert!(watchers.enter(ConnectionNumber(0)).is_some());
    }
}
