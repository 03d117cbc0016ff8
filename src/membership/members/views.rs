//! The local view of the cluster: an immutable value that is replaced atomically.

use std::sync::Arc;

use parking_lot::{Mutex, RwLock};
use tokio::sync::Notify;

use crate::membership::members::peers::Peers;
use crate::model::hash::ClusterHash;
use crate::model::types::{Namespace, NamespacePolicy, NodeId, NodeName};
use crate::placement::layout::Layout;
use crate::placement::view::{ClusterView, ViewError};
use crate::wire::rpc::{ClusterInfo, MemberInfo};

/// A callback that receives each new view before the view is published.
type Follower = Box<dyn Fn(&ClusterView) + Send + Sync>;

/// Holds the current cluster view. The view is replaced atomically, and a request keeps the view that it started with.
pub(crate) struct Views {
    latest: RwLock<Arc<ClusterView>>,
    /// Serializes updates: held while the next view is computed and published.
    changing: Mutex<()>,
    changed: Notify,
    peers: Arc<Peers>,
    follower: Follower,
}

impl Views {
    /// Creates the holder with an initial view. The caller is responsible for passing that view to `peers` and
    /// `follower`.
    pub(crate) fn new(
        first: ClusterView,
        peers: Arc<Peers>,
        follower: impl Fn(&ClusterView) + Send + Sync + 'static,
    ) -> Self {
        let latest = RwLock::new(Arc::new(first));
        let follower = Box::new(follower);
        Self { latest, changing: Mutex::default(), changed: Notify::new(), peers, follower }
    }

    /// Returns the current view.
    pub(crate) fn latest(&self) -> Arc<ClusterView> {
        self.latest.read().clone()
    }

    /// Returns a member's name from gossip or, failing that, from the view.
    pub(crate) fn name_of(&self, node: NodeId) -> NodeName {
        self.peers.name_of(node).unwrap_or_else(|| self.latest().name_of(node))
    }

    fn replace(&self, next: Arc<ClusterView>) {
        *self.latest.write() = next;
        self.changed.notify_waiters();
    }

    /// Waits for a view whose digest differs from `known`, and returns it.
    pub(crate) async fn other_than(&self, known: u64) -> Arc<ClusterView> {
        loop {
            let mut changed = std::pin::pin!(self.changed.notified());
            // Register before reading the view, so that no change is missed.
            changed.as_mut().enable();

            let latest = self.latest();
            if latest.digest() != known {
                return latest;
            }
            changed.await;
        }
    }

    /// Replaces the view with one built from the result of `change`, and connects to any new members. If `change`
    /// returns `None`, the view is kept. Returns whether the view was replaced.
    pub(crate) fn change(&self, change: impl FnOnce(&ClusterInfo) -> Option<ClusterInfo>) -> Result<bool, ViewError> {
        let _changing = self.changing.lock();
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

    /// Adopts `layout` if it is newer than the current one, and returns whether it was adopted.
    pub(crate) fn adopt(&self, layout: Layout) -> Result<bool, ViewError> {
        self.change(|info| (layout.version > info.layout.version).then(|| info.with_layout(layout)))
    }

    /// Updates a member's data plane address, and returns whether the view changed.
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

/// Returns a warning for each namespace whose configured replication factor is overridden by the layout.
pub(crate) fn overruled(view: &ClusterView) -> Vec<String> {
    let tell = |(namespace, configured, n)| {
        format!(
            "the configuration says namespaces.{namespace}.n = {configured}; the cluster goes by {n}, so write that there"
        )
    };
    view.overruled().map(tell).collect()
}

/// Returns the namespace settings that all nodes must agree on.
pub(crate) fn agreed(view: &ClusterView) -> Vec<(&Namespace, NamespacePolicy)> {
    // The layout's replication factor takes precedence. The configured one applies only if the layout has none.
    let settled = |name| view.copies(name).map(|copies| copies.next);
    let namespaces = view.info().namespaces.iter();
    namespaces.map(|(name, policy)| (name, policy.with_copies(settled(name).unwrap_or(policy.n)))).collect()
}

/// Returns a hash of the settings that must be identical on all nodes.
pub(crate) fn settings_hash(view: &ClusterView) -> u64 {
    let settings = (view.info().partitions, agreed(view));
    let bytes = postcard::to_stdvec(&settings).expect("numbers and names always encode into memory");
    view.hash().checksum(b"settings", &bytes)
}
