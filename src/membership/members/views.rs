//! The local view of the cluster: an immutable value that is replaced atomically.

use std::collections::BTreeMap;
use std::sync::Arc;

use dynamomini_model::hash::ClusterHash;
use dynamomini_model::types::{Namespace, NamespacePolicy, NodeId, NodeName};
use dynamomini_placement::catalog::Catalog;
use dynamomini_placement::layout::Layout;
use dynamomini_placement::view::{ClusterView, ViewError};
use dynamomini_wire::rpc::{ClusterInfo, MemberInfo};
use parking_lot::{Mutex, RwLock};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::members::peers::Peers;

/// A callback that receives each new view before the view is published.
type ViewListener = Box<dyn Fn(&ClusterView) + Send + Sync>;

/// A callback that receives the previous view, if there is one, and the new view before it is published.
type ChangeListener = Box<dyn Fn(Option<&ClusterView>, &ClusterView) + Send + Sync>;

/// Holds the current cluster view. The view is replaced atomically, and a request keeps the view that it started with.
pub struct Views {
    latest: RwLock<Arc<ClusterView>>,
    /// The change listeners. The lock also serializes updates: it is held while a view is computed and published.
    changing: Mutex<Vec<ChangeListener>>,
    changed: Notify,
    /// The namespaces that were dropped and then recreated, each with the time at which this node learned of the new
    /// namespace.
    recreated: RwLock<BTreeMap<Namespace, Instant>>,
    peers: Arc<Peers>,
    listener: ViewListener,
}

impl Views {
    /// Creates a `Views` whose current view is `first`. This function does not pass `first` to `peers` or `listener`,
    /// so the caller must do that.
    pub fn new(first: ClusterView, peers: Arc<Peers>, listener: impl Fn(&ClusterView) + Send + Sync + 'static) -> Self {
        let latest = RwLock::new(Arc::new(first));
        let listener = Box::new(listener);
        Self {
            latest,
            changing: Mutex::default(),
            changed: Notify::new(),
            recreated: RwLock::default(),
            peers,
            listener,
        }
    }

    /// Returns the current view.
    pub fn latest(&self) -> Arc<ClusterView> {
        self.latest.read().clone()
    }

    /// Returns the number of members in the current view.
    #[inline]
    pub fn member_count(&self) -> usize {
        self.latest.read().members().len()
    }

    /// Returns the current catalog.
    pub fn catalog(&self) -> Arc<Catalog> {
        self.latest.read().catalog().clone()
    }

    /// Calls `listener` now with the current view, and later with the previous and the new view of each change. The
    /// listener sees a new view before this node acknowledges it or uses it to serve a request. The listener must not
    /// block or change the view.
    pub fn on_change(&self, listener: impl Fn(Option<&ClusterView>, &ClusterView) + Send + Sync + 'static) {
        let mut listeners = self.changing.lock();
        listener(None, &self.latest());
        listeners.push(Box::new(listener));
    }

    /// Like [`Self::on_change`], for changes of the catalog.
    pub fn on_catalog(&self, listener: impl Fn(&Arc<Catalog>) + Send + Sync + 'static) {
        self.on_change(move |previous, view| {
            if previous.is_none_or(|previous| previous.catalog().version != view.catalog().version) {
                listener(view.catalog());
            }
        });
    }

    /// Returns a member's name from gossip or, failing that, from the view.
    pub fn name_of(&self, node: NodeId) -> NodeName {
        self.peers.name_of(node).unwrap_or_else(|| self.latest().name_of(node))
    }

    fn replace(&self, next: Arc<ClusterView>) {
        *self.latest.write() = next;
        self.changed.notify_waiters();
    }

    /// Waits for a view whose digest differs from `known`, and returns it.
    pub async fn wait_for_change(&self, known: u64) -> Arc<ClusterView> {
        self.wait_until(|view| view.digest() != known).await
    }

    /// Waits for a view that satisfies a condition, and returns it.
    pub async fn wait_until(&self, condition: impl Fn(&ClusterView) -> bool) -> Arc<ClusterView> {
        loop {
            let mut changed = std::pin::pin!(self.changed.notified());
            // Register before reading the view, so that no change is missed.
            changed.as_mut().enable();

            let latest = self.latest();
            if condition(&latest) {
                return latest;
            }
            changed.await;
        }
    }

    /// Replaces the view with one built from the result of `change`, and connects to any new members. If `change`
    /// returns `None`, the view is kept. Returns whether the view was replaced.
    pub fn change(&self, change: impl FnOnce(&ClusterInfo) -> Option<ClusterInfo>) -> Result<bool, ViewError> {
        self.publish(|current| change(current.info()).map(|info| current.becoming(info)).transpose())
    }

    /// Replaces the view with the one that `derive` returns, if any. Returns whether the view was replaced.
    fn publish(
        &self,
        derive: impl FnOnce(&ClusterView) -> Result<Option<ClusterView>, ViewError>,
    ) -> Result<bool, ViewError> {
        let listeners = self.changing.lock();
        let current = self.latest();
        let Some(next) = derive(&current)?.map(Arc::new) else { return Ok(false) };

        self.peers.reconcile(&next);
        (self.listener)(&next);
        if next.catalog().version != current.catalog().version {
            self.record_recreations(&current, &next);
        }
        for listener in listeners.iter() {
            listener(Some(&current), &next);
        }
        self.replace(next);
        Ok(true)
    }

    fn record_recreations(&self, current: &ClusterView, next: &ClusterView) {
        let mut recreated = self.recreated.write();
        recreated.retain(|name, _| next.keyspace(name).is_some());
        for (name, entry) in &next.catalog().namespaces {
            if current.keyspace(name) != Some(&entry.keyspace) && next.catalog().has_dropped(name.as_str()) {
                recreated.insert(name.clone(), Instant::now());
            }
        }
    }

    /// Returns whether `namespace` was dropped and created again, and this node learned of that after `time`.
    pub fn was_recreated_after(&self, namespace: &Namespace, time: Instant) -> bool {
        self.recreated.read().get(namespace).is_some_and(|learned| *learned > time)
    }

    /// Switches to `layout` and `catalog` in one step. A layout or catalog that is not newer than the current one is
    /// ignored. Returns whether the view was replaced.
    pub fn adopt(&self, layout: Option<Layout>, catalog: Arc<Catalog>) -> Result<bool, ViewError> {
        self.publish(|current| {
            let is_new_catalog = catalog.version > current.catalog().version;
            let info = match layout.filter(|layout| layout.version > current.version()) {
                Some(layout) => current.info().with_layout(layout),
                None if is_new_catalog => current.info().clone(),
                None => return Ok(None),
            };
            let catalog = if is_new_catalog { catalog } else { current.catalog().clone() };
            current.becoming_with_catalog(info, catalog).map(Some)
        })
    }

    /// Updates a member's QUIC address, and returns whether the view changed.
    pub(crate) fn update_address(&self, node: NodeId, quic: &str) -> bool {
        // Gossip calls this for every record, and the search below visits all members.
        if self.latest().members().get(&node).is_none_or(|member| member.quic == quic) {
            return false;
        }
        let changed = self.change(|info| {
            let has_moved = |member: &MemberInfo| ClusterHash::node_id(&member.name) == node && member.quic != quic;
            let index = info.members.iter().position(has_moved)?;

            let mut info = info.clone();
            let member = &mut info.members[index];
            tracing::info!(member = %member.name, from = member.quic, to = quic, "member address changed");
            member.quic = quic.to_owned();
            Some(info)
        });

        changed.unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to apply a member's new address to the cluster view");
            false
        })
    }
}

/// Returns the namespace settings that all nodes must agree on.
pub fn shared_policies(view: &ClusterView) -> Vec<(&Namespace, NamespacePolicy)> {
    // The replication factor in the layout takes precedence. The configured factor applies only if the layout has no
    // factor for the namespace.
    let namespaces = view.info().namespaces.iter();
    namespaces.map(|(name, policy)| (name, policy.with_copies(view.layout().copies(name, policy.n).next))).collect()
}

/// Returns a hash of the settings that must be identical on all nodes.
pub(crate) fn settings_hash(view: &ClusterView) -> u64 {
    let settings = (view.info().partitions, shared_policies(view));
    let bytes = postcard::to_stdvec(&settings).expect("numbers and names always encode into memory");
    view.hash().checksum(b"settings", &bytes)
}
