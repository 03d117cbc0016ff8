//! The cluster as this node knows it: one immutable value, replaced as a whole.

use std::sync::{Arc, Mutex, PoisonError, RwLock};

use tokio::sync::Notify;

use crate::hash::ClusterHash;
use crate::layout::Layout;
use crate::members::peers::Peers;
use crate::types::{Namespace, NamespacePolicy, NodeId, NodeName};
use crate::view::{ClusterView, ViewError};
use crate::wire::rpc::{ClusterInfo, MemberInfo};

/// Somebody who hears of each view before anything works by it.
type Follower = Box<dyn Fn(&ClusterView) + Send + Sync>;

/// The cluster as this node knows it now. It is replaced as a whole; a request works with the one it began with.
pub(crate) struct Views {
    latest: RwLock<Arc<ClusterView>>,
    /// Held while the next view is worked out.
    changing: Mutex<()>,
    changed: Notify,
    peers: Arc<Peers>,
    follower: Follower,
}

impl Views {
    /// Begins with a view that `peers` and `follower` know already, or hear of elsewhere.
    pub(crate) fn new(
        first: ClusterView,
        peers: Arc<Peers>,
        follower: impl Fn(&ClusterView) + Send + Sync + 'static,
    ) -> Self {
        let latest = RwLock::new(Arc::new(first));
        let follower = Box::new(follower);
        Self { latest, changing: Mutex::default(), changed: Notify::new(), peers, follower }
    }

    /// The cluster as known now.
    pub(crate) fn latest(&self) -> Arc<ClusterView> {
        self.latest.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// The name of a member, as gossip or the view knows it.
    pub(crate) fn name_of(&self, node: NodeId) -> NodeName {
        self.peers.name_of(node).unwrap_or_else(|| self.latest().name_of(node))
    }

    fn replace(&self, next: Arc<ClusterView>) {
        *self.latest.write().unwrap_or_else(PoisonError::into_inner) = next;
        self.changed.notify_waiters();
    }

    /// Waits until the view is another than the one with this digest.
    pub(crate) async fn other_than(&self, known: u64) -> Arc<ClusterView> {
        loop {
            let mut changed = std::pin::pin!(self.changed.notified());
            // From here on no change is missed.
            changed.as_mut().enable();

            let latest = self.latest();
            if latest.digest() != known {
                return latest;
            }
            changed.await;
        }
    }

    /// Goes on with another description of the cluster, made from the present one: whoever is new is connected to.
    /// `None` leaves it as it is. Returns whether it is another now.
    pub(crate) fn change(&self, change: impl FnOnce(&ClusterInfo) -> Option<ClusterInfo>) -> Result<bool, ViewError> {
        let _changing = self.changing.lock().unwrap_or_else(PoisonError::into_inner);
        let present = self.latest();
        let Some(info) = change(present.info()) else { return Ok(false) };
        let next = Arc::new(present.becoming(info)?);

        let known = overruled(&present);
        for text in overruled(&next).into_iter().filter(|text| !known.contains(text)) {
            tracing::warn!("{text}");
        }

        self.peers.follow(&next);
        (self.follower)(&next);
        self.replace(next);
        Ok(true)
    }

    /// Goes on with another layout, if it is later than the present one.
    pub(crate) fn adopt(&self, layout: Layout) -> Result<bool, ViewError> {
        self.change(|info| (layout.version > info.layout.version).then(|| info.by(layout)))
    }

    /// A member says where its data plane is. Returns whether that changed the view.
    pub(crate) fn moved(&self, node: NodeId, quic: &str) -> bool {
        let changed = self.change(|info| {
            let is_elsewhere = |member: &MemberInfo| ClusterHash::node_id(&member.name) == node && member.quic != quic;
            let at = info.members.iter().position(is_elsewhere)?;

            let mut info = info.clone();
            let member = &mut info.members[at];
            tracing::info!(member = %member.name, from = member.quic, to = quic, "a member has moved");
            member.quic = quic.to_owned();
            Some(info)
        });

        changed.unwrap_or_else(|error| {
            tracing::warn!(%error, "the cluster cannot be described with a member's new address");
            false
        })
    }
}

/// What this node's configuration says of copies, and the layout says otherwise.
pub(crate) fn overruled(view: &ClusterView) -> Vec<String> {
    let tell = |(namespace, configured, n)| {
        format!(
            "the configuration says namespaces.{namespace}.n = {configured}; the cluster goes by {n}, so write that there"
        )
    };
    view.overruled().map(tell).collect()
}

/// The namespaces as they must be configured on all nodes.
pub(crate) fn agreed(view: &ClusterView) -> Vec<(&Namespace, NamespacePolicy)> {
    // Of the copies, the configuration is right only about those that the layout does not know.
    let settled = |name| view.copies(name).map(|copies| copies.next);
    let namespaces = view.info().namespaces.iter();
    namespaces.map(|(name, policy)| (name, policy.with_copies(settled(name).unwrap_or(policy.n)))).collect()
}

/// A hash of the settings that must be equal on all nodes.
pub(crate) fn settings_hash(view: &ClusterView) -> u64 {
    let settings = (view.info().partitions, agreed(view));
    let bytes = postcard::to_stdvec(&settings).expect("numbers and names always encode into memory");
    view.hash().checksum(b"settings", &bytes)
}
