//! An immutable snapshot of the cluster: its members, its namespaces, and a ring for each replication factor in use.
//!
//! Nodes and clients compute the view from the same [`ClusterInfo`], so they route identically. A view describes
//! ownership only, not liveness.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use dynamomini_model::group::hash_tag;
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::keyspace::Keyspace;
use dynamomini_model::types::{
    ConflictPolicy, Consistency, Copies, Invalid, Namespace, NamespacePolicy, NodeId, NodeName, PartitionId,
    Partitions, Site,
};

use crate::catalog::Catalog;
use crate::cluster_info::{ClusterInfo, MemberInfo, ring_member};
use crate::layout::{Change, ChangeError, Layout, Placement, Stage};
use crate::limits;
use crate::quorum::Quorum;
use crate::ring::{PartitionCounts, Ring, RingError, RingMember};
use crate::site_copies::{SiteCopies, ring_ids};

/// The error for an inconsistent cluster description.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ViewError {
    /// Two members have the same name, or names with the same hash.
    #[error("members {0} and {1} are the same node or have the same identifier: rename one")]
    SameNode(NodeName, NodeName),
    /// No ring can be built from the members.
    #[error(transparent)]
    Ring(#[from] RingError),
    /// A namespace has an invalid N, R or W.
    #[error("namespace {0}: {1}")]
    Namespace(Namespace, Invalid),
    /// The layout has fewer partitions than the cluster was created with.
    #[error(
        "the layout has {now} partitions, but cluster.partitions is {founded}; the setting must be the same on all \
         nodes"
    )]
    Partitions {
        /// The partition count in the layout.
        now: u32,
        /// The initial partition count in the configuration.
        founded: u32,
    },
    /// The member list does not match the layout.
    #[error("the member list does not match layout version {0}")]
    Layout(u64),
    /// The number of members exceeds the limit.
    #[error("{0} members exceed the limit of {max}", max = limits::MEMBERS_MAX)]
    TooManyMembers(usize),
    /// The number of namespaces exceeds the limit.
    #[error("{0} namespaces exceed the limit of {max}", max = limits::NAMESPACES_MAX)]
    TooManyNamespaces(usize),
}

/// The way in which requests to a namespace are served.
///
/// A namespace becomes atomic in an ownership change. The last stage of that change ends only when all coordinators have
/// finished their earlier requests, so ordinary and atomic requests never overlap.
#[doc(hidden)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Atomicity {
    /// Each key is replicated on its own.
    Ordinary,
    /// Requests wait, because the namespace is about to become atomic.
    Converting,
    /// All requests are ordered by one register.
    Atomic,
}

/// A snapshot of the cluster with its rings computed, ready for routing.
#[derive(Debug, Clone)]
pub struct ClusterView {
    info: ClusterInfo,
    /// The catalog, which is empty in a client's view.
    catalog: Arc<Catalog>,
    hash: ClusterHash,
    members: BTreeMap<NodeId, MemberInfo>,
    namespaces: BTreeMap<Namespace, NamespacePolicy>,
    keyspaces: BTreeMap<Namespace, Keyspace>,
    /// The namespaces with key groups. A client receives them with the description.
    grouped: BTreeSet<Namespace>,
    copies: BTreeMap<Namespace, Copies>,
    /// The distinct values of `copies`.
    all_copies: BTreeSet<Copies>,
    /// The namespaces that are not [`Atomicity::Ordinary`].
    atomic: BTreeMap<Namespace, Atomicity>,
    /// The rings that serve reads, by replication factor.
    rings: BTreeMap<u8, Ring>,
    /// The rings of the *other* placement. During an ownership change, both the old and the new placement receive
    /// writes, but only one serves reads. The other placement is the one that does not serve reads.
    other: BTreeMap<u8, Ring>,
    /// The site of the node that supplied the description, if that node is a member.
    local_site: Option<Site>,
    /// The members outside `local_site`, with their sites.
    remote: BTreeMap<NodeId, Site>,
    digest: u64,
}

impl ClusterView {
    /// Validates a cluster description and computes its rings.
    ///
    /// # Errors
    /// Returns [`ViewError`] if the description is inconsistent.
    pub fn new(info: ClusterInfo) -> Result<Self, ViewError> {
        Self::with_catalog(info, Arc::default())
    }

    /// Like [`ClusterView::new`], but applies a catalog to the namespaces of the description.
    ///
    /// # Errors
    /// As [`ClusterView::new`].
    #[doc(hidden)]
    pub fn with_catalog(info: ClusterInfo, catalog: Arc<Catalog>) -> Result<Self, ViewError> {
        Self::build(info, catalog, &[])
    }

    /// Computes the view for a new description of the same cluster. Unchanged rings are reused, so a new address or the
    /// next stage of an ownership change is cheap to apply.
    ///
    /// # Errors
    /// As [`ClusterView::new`].
    pub fn becoming(&self, info: ClusterInfo) -> Result<Self, ViewError> {
        self.becoming_with_catalog(info, self.catalog.clone())
    }

    /// Like [`ClusterView::becoming`], but also switches to another catalog.
    #[doc(hidden)]
    pub fn becoming_with_catalog(&self, mut info: ClusterInfo, catalog: Arc<Catalog>) -> Result<Self, ViewError> {
        // `info` may include namespaces that came from the previous catalog. Remove them, because `build` would mistake
        // them for namespaces from a configuration file.
        info.namespaces.retain(|(name, _)| self.keyspace(name).is_none_or(Keyspace::is_configured));
        let reusable: Vec<&Ring> = self.rings.values().chain(self.other.values()).collect();
        Self::build(info, catalog, &reusable)
    }

    fn build(mut info: ClusterInfo, catalog: Arc<Catalog>, reusable: &[&Ring]) -> Result<Self, ViewError> {
        info.namespaces = catalog.resolve(info.namespaces, &info.layout);
        if info.members.len() > limits::MEMBERS_MAX {
            return Err(ViewError::TooManyMembers(info.members.len()));
        }

        let mut members = BTreeMap::<NodeId, MemberInfo>::new();
        for member in &info.members {
            if let Some(duplicate) = members.insert(ClusterHash::node_id(&member.name), member.clone()) {
                return Err(ViewError::SameNode(duplicate.name, member.name.clone()));
            }
        }

        let expected = info.layout.members();
        if expected.len() != members.len() || info.members.iter().any(|member| !expected.contains_key(&member.name)) {
            return Err(ViewError::Layout(info.layout.version));
        }
        if info.namespaces.len() > limits::NAMESPACES_MAX {
            return Err(ViewError::TooManyNamespaces(info.namespaces.len()));
        }

        let partitions = info.layout.partitions();
        let min_partitions = info.layout.current.partitions.min(info.layout.last_placement().partitions);
        if min_partitions < info.partitions {
            return Err(ViewError::Partitions { now: min_partitions.count(), founded: info.partitions.count() });
        }

        let hash = ClusterHash::new(&info.cluster);
        let (copies, site_copies) = ring_ids_by_namespace(&hash, &info)?;
        let all_copies: BTreeSet<Copies> = copies.values().copied().collect();
        let rings = |placement: &Placement, factor_of: fn(&Layout, Copies) -> u8| -> Result<_, RingError> {
            let ids: BTreeSet<u8> = all_copies.iter().map(|copies| factor_of(&info.layout, *copies)).collect();
            let counts = PartitionCounts { founded: info.partitions, placed: placement.partitions };
            let members: Vec<RingMember> = placement.roles.iter().map(ring_member).collect();
            let ring = |id: u8| {
                let copies = &site_copies[&id];
                let same = |ring: &&&Ring| {
                    ring.partitions() == partitions && ring.was_built_from(&hash, counts, copies, &members)
                };
                let ring = match reusable.iter().find(same) {
                    Some(ring) => Ring::clone(ring),
                    None => Ring::with_site_copies(hash, counts, copies.clone(), members.clone())?.cut_into(partitions),
                };
                Ok((id, ring))
            };
            ids.into_iter().map(ring).collect()
        };
        let other = info.layout.other_placement().map(|other| rings(other, other_factor));
        let other = other.transpose()?.unwrap_or_default();
        let rings: BTreeMap<u8, Ring> = rings(info.layout.read_placement(), read_factor)?;

        let converting = info.layout.read_placement().anchors().map(|(name, _)| (name, Atomicity::Converting));
        let converted = info.layout.current.anchors().map(|(name, _)| (name, Atomicity::Atomic));
        let atomic: BTreeMap<Namespace, Atomicity> = converting.chain(converted).collect();
        let policies = |count: fn(&Ring) -> u8| -> BTreeMap<Namespace, NamespacePolicy> {
            let with_count = |(name, policy): &(Namespace, NamespacePolicy)| {
                let policy = policy.with_copies(count(&rings[&read_factor(&info.layout, copies[name])]));
                (name.clone(), if atomic.get(name) == Some(&Atomicity::Atomic) { policy.as_atomic() } else { policy })
            };
            info.namespaces.iter().map(with_count).collect()
        };
        let namespaces = policies(Ring::replicas);
        let local_site = members.get(&ClusterHash::node_id(&info.node)).map(|member| member.zone.site());
        let sites = members.iter().map(|(node, member)| (*node, member.zone.site()));
        Ok(Self {
            // Clients compare their digest with that of a node, and 0.5.0 hashes the configured counts.
            digest: digest(&hash, &info, &members, &policies(Ring::target_replicas)),
            keyspaces: namespaces.keys().map(|name| (name.clone(), catalog.keyspace(name))).collect(),
            grouped: catalog.grouped().cloned().collect(),
            remote: sites.filter(|(_, site)| local_site.as_ref().is_some_and(|local| local != site)).collect(),
            local_site,
            info,
            catalog,
            hash,
            members,
            namespaces,
            copies,
            all_copies,
            atomic,
            rings,
            other,
        })
    }

    /// Returns the site of the node that supplied the description, or `None` if that node is not a member.
    #[doc(hidden)]
    pub fn local_site(&self) -> Option<&Site> {
        self.local_site.as_ref()
    }

    /// Returns the site of a member, unless it is the [local site](Self::local_site).
    #[doc(hidden)]
    pub fn remote_site(&self, node: NodeId) -> Option<&Site> {
        self.remote.get(&node)
    }

    /// Returns whether a member is outside the [local site](Self::local_site).
    #[doc(hidden)]
    pub fn is_remote(&self, node: NodeId) -> bool {
        self.remote.contains_key(&node)
    }

    /// Returns the way in which requests to a namespace are served.
    #[doc(hidden)]
    pub fn atomicity(&self, namespace: &Namespace) -> Atomicity {
        self.atomic.get(namespace).copied().unwrap_or(Atomicity::Ordinary)
    }

    /// Checks whether a namespace is in the stage of its conversion at whose end its siblings are counted. Writes that
    /// could add a sibling are rejected in this stage, so that the count is final.
    #[doc(hidden)]
    pub fn awaits_sibling_count(&self, namespace: &Namespace) -> bool {
        let layout = self.layout();
        layout.stage() == Some(Stage::Copying)
            && layout.is_converting(namespace)
            && self.policy(namespace).is_some_and(|policy| policy.conflict == ConflictPolicy::Siblings)
            && !self.catalog.choices.is_forced(namespace, layout)
    }

    /// Returns whether a namespace is atomic.
    pub fn is_atomic(&self, namespace: &Namespace) -> bool {
        self.atomicity(namespace) == Atomicity::Atomic
    }

    /// Returns whether keys with the same hash tag have the same partition in a namespace.
    pub fn has_groups(&self, namespace: &Namespace) -> bool {
        self.grouped.contains(namespace)
    }

    /// Returns the group of a key, or of all keys with a prefix.
    #[doc(hidden)]
    pub fn group<'a>(&self, namespace: &Namespace, key: &'a [u8]) -> Option<&'a [u8]> {
        if self.has_groups(namespace) { hash_tag(key) } else { None }
    }

    /// Sets the namespaces with key groups in a view without a catalog.
    #[doc(hidden)]
    #[must_use]
    pub fn with_groups(self, grouped: BTreeSet<Namespace>) -> Self {
        Self { grouped, ..self }
    }

    /// Returns the catalog. It is empty in a client's view.
    #[doc(hidden)]
    pub fn catalog(&self) -> &Arc<Catalog> {
        &self.catalog
    }

    /// Returns the prefix of a namespace's stored keys, or `None` if the namespace is unknown. The result is reliable
    /// only on nodes, because a client's view has no catalog.
    #[doc(hidden)]
    pub fn keyspace(&self, namespace: &Namespace) -> Option<&Keyspace> {
        self.keyspaces.get(namespace)
    }

    /// Iterates over the keyspaces of all namespaces, with their replication factors.
    #[doc(hidden)]
    pub fn keyspaces(&self) -> impl Iterator<Item = (&Keyspace, Copies)> {
        self.keyspaces.values().zip(self.copies.values().copied())
    }

    /// Returns the description from which the view was computed.
    pub fn info(&self) -> &ClusterInfo {
        &self.info
    }

    /// Returns a hash of the members, namespaces, partition count and layout. It does not depend on the order of the
    /// members or on which node supplied the description.
    pub fn digest(&self) -> u64 {
        self.digest
    }

    /// Returns the cluster's hash functions.
    pub fn hash(&self) -> &ClusterHash {
        &self.hash
    }

    /// Returns all members by node ID.
    pub fn members(&self) -> &BTreeMap<NodeId, MemberInfo> {
        &self.members
    }

    /// Iterates over all members except the node that supplied the description.
    pub fn others(&self) -> impl Iterator<Item = NodeId> {
        self.members.iter().filter(|(_, member)| member.name != self.info.node).map(|(node, _)| *node)
    }

    /// Returns the name of a member. For an unknown node, returns its ID in hexadecimal, which is a valid name.
    pub fn name_of(&self, node: NodeId) -> NodeName {
        match self.members.get(&node) {
            Some(member) => member.name.clone(),
            None => NodeName::new(node.to_string()).expect("hexadecimal digits are a label"),
        }
    }

    /// Returns a namespace's policy, or `None` if the namespace is unknown. The policy has the number of copies that
    /// serve reads, summed over all sites. It is below the replication factor while there are too few nodes.
    pub fn policy(&self, namespace: &Namespace) -> Option<&NamespacePolicy> {
        self.namespaces.get(namespace)
    }

    /// Returns a namespace's policy for the other placement. During an ownership change, that placement receives writes
    /// but serves no reads. The result differs from the usual policy only while the replication factor is being
    /// changed.
    pub fn other_policy(&self, namespace: &Namespace) -> Option<NamespacePolicy> {
        let policy = self.policy(namespace)?;
        Some(policy.with_copies(self.other_ring(self.copies(namespace)?).map_or(policy.n, Ring::replicas)))
    }

    /// Iterates over all namespaces in name order.
    pub fn namespaces(&self) -> impl Iterator<Item = (&Namespace, &NamespacePolicy)> {
        self.namespaces.iter()
    }

    /// Returns a namespace's current and next replication factors, or `None` if the namespace is unknown.
    pub fn copies(&self, namespace: &Namespace) -> Option<Copies> {
        self.copies.get(namespace).copied()
    }

    /// Iterates over the replication factors of all namespaces in name order.
    pub fn copies_of_each(&self) -> impl Iterator<Item = (&Namespace, Copies)> {
        self.copies.iter().map(|(namespace, copies)| (namespace, *copies))
    }

    /// Iterates over the distinct replication factors in use.
    pub fn all_copies(&self) -> impl Iterator<Item = Copies> {
        self.all_copies.iter().copied()
    }

    /// Checks that a change is compatible with the configured namespaces.
    ///
    /// # Errors
    /// Returns [`ChangeError`] if the change sets the replication factor of an unknown namespace, or sets it below the
    /// namespace's R or W.
    pub fn check_change(&self, change: &Change) -> Result<(), ChangeError> {
        let Change::Copies { namespace, n } = change else { return Ok(()) };
        let (namespace, site) = namespace.split_site();
        let configured = self.info.namespaces.iter().find(|(name, _)| *name == namespace);
        let (_, policy) = configured.ok_or_else(|| ChangeError::NotANamespace(namespace.clone()))?;

        for (letter, level) in [('R', policy.r), ('W', policy.w)] {
            if site.is_none() && level.within(*n) != level {
                return Err(ChangeError::Above { namespace: namespace.clone(), letter, level, n: *n });
            }
        }
        Ok(())
    }

    /// Returns the ring that selects coordinators and serves reads for the given replication factors, or `None` if no
    /// namespace uses them.
    pub fn ring(&self, copies: Copies) -> Option<&Ring> {
        self.ring_in(&self.rings, copies, read_factor)
    }

    /// During an ownership change, returns the second ring that receives writes. This is the ring of the new owners
    /// until reads switch over to them, and the ring of the old owners afterwards.
    pub fn other_ring(&self, copies: Copies) -> Option<&Ring> {
        self.ring_in(&self.other, copies, other_factor)
    }

    fn ring_in<'a>(
        &self,
        rings: &'a BTreeMap<u8, Ring>,
        copies: Copies,
        factor_of: fn(&Layout, Copies) -> u8,
    ) -> Option<&'a Ring> {
        rings.get(&factor_of(self.layout(), copies)).filter(|_| self.all_copies.contains(&copies))
    }

    /// Returns the ring that serves the reads of a namespace, or `None` if the namespace is unknown.
    pub fn ring_of(&self, namespace: &Namespace) -> Option<&Ring> {
        self.ring(self.copies(namespace)?)
    }

    /// Returns the ring of the current placement. During an ownership change, this is the ring of the old owners. It
    /// differs from [`ClusterView::ring`] once the change has switched reads to the new owners.
    pub fn ring_before(&self, copies: Copies) -> Option<&Ring> {
        if self.layout().reads_next() { self.other_ring(copies) } else { self.ring(copies) }
    }

    /// Iterates over the rings that serve reads, one per replication factor.
    pub fn rings(&self) -> impl Iterator<Item = &Ring> {
        self.rings.values()
    }

    /// During an ownership change, returns a partition's owners in the placement that does not serve reads. A write
    /// needs two quorums: one among these nodes, and one among the owners in [`ClusterView::ring`]. The slice is empty
    /// if the partition's owners are not changing.
    pub fn other_owners(&self, copies: Copies, partition: PartitionId) -> &[NodeId] {
        let Some(other) = self.other_ring(copies).map(|ring| ring.preference_list(partition)) else { return &[] };
        let same = self.ring(copies).is_some_and(|ring| same_set(ring.preference_list(partition), other));
        if same { &[] } else { other }
    }

    /// Checks whether the owners for which `counts` returns true are a majority of a partition's owners in `ring`, and
    /// meet the read and write levels of all namespaces with these replica counts, in every site.
    #[doc(hidden)]
    pub fn has_all_quorums(
        &self,
        copies: Copies,
        ring: &Ring,
        partition: PartitionId,
        counts: &dyn Fn(&NodeId) -> bool,
    ) -> bool {
        let policies = self.namespaces().filter(|(name, _)| self.copies(name) == Some(copies));
        let levels = policies.flat_map(|(_, policy)| [policy.r, policy.w]).chain([Consistency::Quorum]);
        let mut quorums = levels.flat_map(|level| Quorum::in_every_site(ring, level));
        quorums.all(|quorum| quorum.is_met(ring.preference_list(partition), counts))
    }

    /// Returns the version of the layout.
    pub fn version(&self) -> u64 {
        self.info.layout.version
    }

    /// Returns the layout, which holds the current and the next placement.
    pub fn layout(&self) -> &Layout {
        &self.info.layout
    }

    /// Returns the partition count. During an ownership change, the old and the new ring have the same count.
    pub fn partitions(&self) -> Partitions {
        self.info.layout.partitions()
    }

    /// Returns a key's position in the hash space and its partition.
    pub fn place(&self, namespace: &Namespace, key: &[u8]) -> (u64, PartitionId) {
        let position = self.hash.position_of(namespace.as_str(), key, self.group(namespace, key));
        (position, self.partitions().of(position))
    }
}

/// The current and next ring ID of each namespace, and the replica counts that each ID stands for.
type RingIds = (BTreeMap<Namespace, Copies>, BTreeMap<u8, SiteCopies>);

/// Validates the namespaces and assigns their ring IDs.
fn ring_ids_by_namespace(hash: &ClusterHash, info: &ClusterInfo) -> Result<RingIds, ViewError> {
    let mut counts = BTreeMap::new();
    for (name, policy) in &info.namespaces {
        policy.check().map_err(|invalid| ViewError::Namespace(name.clone(), invalid))?;
        let placements = [&info.layout.current, info.layout.last_placement()];
        counts.insert(name.clone(), placements.map(|placement| placement.ring_copies(name, policy.n)));
    }

    let ids = ring_ids(hash, counts.values().flatten().cloned().collect());
    let copies = counts.into_iter().map(|(name, [now, next])| (name, Copies { now: ids[&now], next: ids[&next] }));
    Ok((copies.collect(), ids.into_iter().map(|(counts, id)| (id, counts)).collect()))
}

/// Returns the replication factor that is used for reads.
fn read_factor(layout: &Layout, copies: Copies) -> u8 {
    if layout.reads_next() { copies.next } else { copies.now }
}

/// Returns the replication factor of the placement that receives writes but serves no reads during an ownership change.
fn other_factor(layout: &Layout, copies: Copies) -> u8 {
    if layout.reads_next() { copies.now } else { copies.next }
}

fn same_set(one: &[NodeId], other: &[NodeId]) -> bool {
    one.len() == other.len() && one.iter().all(|node| other.contains(node))
}

/// Hashes a description. `info.node` is excluded, so that all nodes with the same view get the same digest.
fn digest(
    hash: &ClusterHash,
    info: &ClusterInfo,
    members: &BTreeMap<NodeId, MemberInfo>,
    namespaces: &BTreeMap<Namespace, NamespacePolicy>,
) -> u64 {
    let description = (info.partitions, members.values().collect::<Vec<_>>(), namespaces, &info.layout);
    hash.view(&postcard::to_stdvec(&description).expect("a description always encodes into memory"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::layout::Next;

    fn info(members: &[&str], node: &str) -> ClusterInfo {
        let member = |name: &&str| MemberInfo {
            name: NodeName::new(*name).unwrap(),
            quic: format!("{name}:7400"),
            zone: "default".parse().unwrap(),
            weight: 100,
        };
        ClusterInfo {
            cluster: "test".parse().unwrap(),
            partitions: dynamomini_model::types::Partitions::new(16).unwrap(),
            members: members.iter().map(member).collect(),
            namespaces: vec![(Namespace::default(), NamespacePolicy::default())],
            node: NodeName::new(node).unwrap(),
            layout: Layout::default(),
        }
        .with_initial_layout()
    }

    #[test]
    fn digest_depends_only_on_the_cluster() {
        let digest = |info| ClusterView::new(info).unwrap().digest();
        let first = digest(info(&["a", "b", "c"], "a"));
        assert_eq!(first, digest(info(&["c", "a", "b"], "b")));
        assert_ne!(first, digest(info(&["a", "b"], "a")));
        let mut moved = info(&["a", "b", "c"], "a");
        moved.members[1].quic = "elsewhere:7400".to_owned();
        assert_ne!(first, digest(moved));
    }

    /// Builds a view of a four-node cluster in which three nodes are being replaced.
    fn changing(stage: Option<Stage>) -> ClusterView {
        let named = |names: [&str; 4]| info(&names, "a").layout.current;
        let mut info = info(&["a", "b", "c", "d"], "a");
        let next =
            stage.map(|stage| Next { since: 1, placement: named(["d", "e", "f", "g"]), stage, dead: BTreeSet::new() });
        info.layout.next = next;
        ClusterView::new(info.with_layout(info.layout.clone())).unwrap()
    }

    #[test]
    fn writes_use_both_rings_during_a_change() {
        let stable = changing(None);
        let now = stable.ring(Copies::settled(3)).unwrap().clone();
        assert_eq!((stable.other_ring(Copies::settled(3)), stable.ring_before(Copies::settled(3))), (None, Some(&now)));
        assert!(now.partitions().iter().all(|partition| stable.other_owners(Copies::settled(3), partition).is_empty()));
        for stage in [Stage::Spreading, Stage::Copying] {
            let view = changing(Some(stage));
            assert_eq!(
                (view.ring(Copies::settled(3)), view.ring_before(Copies::settled(3))),
                (Some(&now), Some(&now)),
                "{stage:?}"
            );
            let next = view.other_ring(Copies::settled(3)).unwrap();
            for partition in now.partitions().iter() {
                assert_eq!(view.other_owners(Copies::settled(3), partition), next.preference_list(partition));
            }
        }
        let reading = changing(Some(Stage::Reading));
        assert_eq!(
            (reading.other_ring(Copies::settled(3)), reading.ring_before(Copies::settled(3))),
            (Some(&now), Some(&now))
        );
        assert_eq!(reading.ring(Copies::settled(3)), changing(Some(Stage::Copying)).other_ring(Copies::settled(3)));
        assert_eq!(reading.members().len(), 7);
        let none = Copies::settled(4);
        let first = now.partitions().nth(0);
        assert!(reading.ring(none).is_none() && reading.other_owners(none, first).is_empty());
    }

    /// Returns all rings of a view, for both placements.
    fn rings(view: &ClusterView) -> Vec<(u8, Ring)> {
        view.rings.iter().chain(&view.other).map(|(n, ring)| (*n, ring.clone())).collect()
    }

    #[test]
    fn reusing_rings_gives_the_same_view() {
        let apply = |layout: &Layout, change: Change| change.apply(layout).unwrap();
        let name = |name: &str| NodeName::new(name).unwrap();
        let founded = info(&["a", "b", "c", "d", "e"], "a");
        let staged = |stage, layout: &Layout| {
            let next = layout.next.clone().map(|next| Next { stage, ..next });
            Layout { next, ..layout.clone() }
        };
        let leave = apply(&founded.layout, Change::Leave { name: name("b") });
        let weight = apply(&founded.layout, Change::Weight { name: name("c"), weight: 50 });
        let split = Partitions::new(32).unwrap();
        let split = apply(&leave, Change::Split { partitions: split });
        let copies = apply(&split, Change::Copies { namespace: Namespace::default(), n: 2 });
        let layouts = [&founded.layout, &leave, &weight, &split, &copies].map(|layout| {
            let stages = [Stage::Spreading, Stage::Reading].map(|stage| staged(stage, layout));
            stages.into_iter().chain(layout.completed())
        });
        let views: Vec<ClusterView> = layouts
            .into_iter()
            .flatten()
            .map(|layout| ClusterView::new(founded.with_layout(layout)).unwrap())
            .collect();
        for (from, to) in views.iter().flat_map(|from| views.iter().map(move |to| (from, to))) {
            let view = from.becoming(to.info().clone()).unwrap();
            assert_eq!((rings(&view), view.digest()), (rings(to), to.digest()));
        }
    }

    #[test]
    fn owners_that_stay_the_same_are_written_to_once() {
        let mut info = info(&["a", "b", "c"], "a");
        let mut placement = info.layout.current.clone();
        placement.roles.get_mut(&NodeName::new("a").unwrap()).unwrap().weight = 90;
        let stage = Stage::Spreading;
        info.layout.next = Some(Next { since: 1, placement, stage, dead: BTreeSet::new() });
        let view = ClusterView::new(info).unwrap();
        let now = view.ring(Copies::settled(3)).unwrap();
        let other = view.other_ring(Copies::settled(3)).unwrap();
        assert_ne!(now, other);
        assert!(now.partitions().iter().all(|partition| view.other_owners(Copies::settled(3), partition).is_empty()));
    }

    #[test]
    fn members_must_match_the_layout() {
        let mut info = info(&["a", "b", "c"], "a");
        info.members.pop();
        assert_eq!(ClusterView::new(info).unwrap_err(), ViewError::Layout(0));
    }

    /// Builds a view of `nodes` nodes whose namespace is changing its replication factor from `now` to `next`.
    fn copying(nodes: usize, now: u8, next: u8, stage: Option<Stage>) -> ClusterView {
        let names: Vec<String> = (0..nodes).map(|factor_of| format!("n{factor_of}")).collect();
        let mut info = info(&names.iter().map(String::as_str).collect::<Vec<_>>(), "n0");
        info.layout.current.copies.insert(Namespace::default(), now);
        let mut placement = info.layout.current.clone();
        placement.copies.insert(Namespace::default(), next);
        info.layout.next = stage.map(|stage| Next { since: 1, placement, stage, dead: BTreeSet::new() });
        ClusterView::new(info).unwrap()
    }

    #[test]
    fn each_placement_has_its_own_factor_and_quorums() {
        let namespace = Namespace::default();
        let needed = |policy: &NamespacePolicy| (policy.n, policy.w.needed(policy.n).unwrap());
        let sides = |stage| {
            let view = copying(6, 2, 5, Some(stage));
            let copies = view.copies(&namespace).unwrap();
            let lists = [view.ring(copies), view.other_ring(copies)].map(|ring| ring.unwrap().replicas());
            assert_eq!(view.ring_before(copies).unwrap().replicas(), 2);
            (needed(view.policy(&namespace).unwrap()), needed(&view.other_policy(&namespace).unwrap()), lists)
        };
        assert_eq!(sides(Stage::Copying), ((2, 2), (5, 3), [2, 5]));
        assert_eq!(sides(Stage::Reading), ((5, 3), (2, 2), [5, 2]));
        let view = copying(6, 2, 5, Some(Stage::Copying));
        assert!(view.ring(Copies::settled(2)).is_none(), "no namespace has this factor");
    }

    #[test]
    fn quorums_count_only_the_copies_that_exist() {
        for (nodes, copies) in [(1, 1), (2, 2), (3, 3), (4, 3)] {
            let view = copying(nodes, 3, 3, None);
            assert_eq!(view.policy(&Namespace::default()).unwrap().n, copies);
            assert_eq!(view.ring_of(&Namespace::default()).unwrap().target_replicas(), 3);

            // This is the digest that a client of release 0.5.0 computes.
            let configured = view.info.namespaces.iter().cloned().collect();
            assert_eq!(view.digest(), digest(&view.hash, &view.info, &view.members, &configured));
        }
    }

    #[test]
    fn factor_below_a_configured_quorum_is_rejected() {
        let mut info = info(&["a", "b", "c"], "a");
        info.namespaces[0].1.w = dynamomini_model::types::Consistency::Count(3);
        let view = ClusterView::new(info).unwrap();
        let copies = |name: &str, n| view.check_change(&Change::Copies { namespace: Namespace::new(name).unwrap(), n });
        assert!(matches!(copies("default", 2), Err(ChangeError::Above { letter: 'W', n: 2, .. })));
        assert!(matches!(copies("elsewhere", 2), Err(ChangeError::NotANamespace(_))));
        assert_eq!(copies("default", 4), Ok(()));
    }

    /// A quorum: the number of responses required, and the nodes that may respond.
    type Quorum<'a> = (usize, &'a [NodeId]);

    fn quorums(view: &ClusterView, partition: PartitionId) -> (Quorum<'_>, Vec<Quorum<'_>>) {
        let namespace = Namespace::default();
        let copies = view.copies(&namespace).unwrap();
        let policy = view.policy(&namespace).unwrap();
        let of =
            |level: dynamomini_model::types::Consistency, n, owners| (usize::from(level.needed(n).unwrap()), owners);
        let owners = view.ring(copies).unwrap().preference_list(partition);
        let other = view.other_policy(&namespace).unwrap();
        let others = view.other_ring(copies).map(|ring| of(other.w, other.n, ring.preference_list(partition)));
        (of(policy.r, policy.n, owners), [of(policy.w, policy.n, owners)].into_iter().chain(others).collect())
    }

    /// During an ownership change, any two coordinators are at most one stage apart. The write quorums of each stage
    /// must therefore overlap the read quorums of the adjacent stages.
    #[test]
    fn quorums_of_adjacent_stages_overlap() {
        for (nodes, pair) in [2, 4, 6].into_iter().flat_map(|nodes| (0..25).map(move |pair| (nodes, pair))) {
            let now = pair / 5 + 1;
            let next = pair % 5 + 1;
            let stable = |n| copying(nodes, n, n, None);
            let at = |stage| copying(nodes, now, next, Some(stage));
            let stages = [stable(now), at(Stage::Spreading), at(Stage::Copying), at(Stage::Reading), stable(next)];
            let pairs = stages.windows(2).flat_map(|pair| [(&pair[0], &pair[1]), (&pair[1], &pair[0])]);
            for (writer, reader) in pairs {
                for partition in writer.info().partitions.iter() {
                    let ((r, read_owners), writes) = (quorums(reader, partition).0, quorums(writer, partition).1);
                    let overlaps =
                        |(w, written): &Quorum<'_>| same_set(written, read_owners) && r + w > read_owners.len();
                    assert!(
                        writes.iter().any(overlaps),
                        "{nodes} nodes, {now} to {next}: {writes:?} {r} of {read_owners:?}"
                    );
                }
            }
        }
    }
}
