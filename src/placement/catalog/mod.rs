//! The cluster catalog: the cluster-wide state that administrators change at run time, apart from data ownership.
//!
//! The catalog has no agreement protocol of its own, and reuses the protocol of the layout. A [`CatalogChange`] yields
//! a [`Proposal`], which consists of the next layout version and the new catalog. The members vote on this proposal as
//! they do on any other layout change. `docs/design/ownership.md` describes the design.
//!
//! A revocation names a public key, because the renewals of a certificate have the same key. A node closes the affected
//! connections before it acknowledges the catalog. A node keeps every revocation that has not expired by its own clock,
//! even if a newer catalog omits it. Neither pruning with a wrong clock nor a removal without a majority can therefore
//! readmit a certificate at that node.

mod change;
mod choices;
mod error;
mod last_backup;
pub mod password;
pub mod revocations;
mod settings;
pub mod users;

use std::collections::BTreeMap;
use std::sync::Arc;

pub use change::CatalogChange;
pub use choices::Choices;
use dynamomini_model::event_flags::EventFlags;
use dynamomini_model::keyspace;
use dynamomini_model::keyspace::Keyspace;
use dynamomini_model::types::{Namespace, NamespacePolicy, NodeId, Quota, RateLimit};
pub use error::CatalogError;
pub use last_backup::LastBackup;
use revocations::Revocations;
use serde::{Deserialize, Serialize};
pub use settings::NamespaceSettings;
use users::Users;

use crate::layout::Layout;
use crate::limits;
use crate::redis_routes::RedisRoutes;

/// The namespaces, users and revocations that a majority of the members has agreed on. It contains password hashes, so only
/// nodes and administrators may read it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Catalog {
    /// The layout version with which this catalog was decided, or 0 if the catalog has never changed.
    pub version: u64,
    /// The namespaces that were created or altered at run time. They override the configuration files.
    pub namespaces: BTreeMap<Namespace, NamespaceEntry>,
    /// The dropped keyspaces, each with the version that dropped it. Every replica deletes their records.
    pub dropped: BTreeMap<Keyspace, u64>,
    /// The certificates that the cluster no longer accepts.
    pub revocations: Revocations,
    /// The namespaces that have a quota or an eviction policy. Messages and files carry this field
    /// after the rest of the catalog.
    #[serde(skip)]
    pub quotas: BTreeMap<Namespace, Quota>,
    /// The keyspace events that atomic namespaces publish. This field follows the quotas.
    #[serde(skip)]
    pub keyspace_events: EventFlags,
    /// The member whose records the others do not accept. This field follows the keyspace events.
    #[serde(skip)]
    pub out_of_date: Option<OutOfDate>,
    /// The choices of an operator. This field follows the out-of-date member.
    #[serde(skip)]
    pub choices: Choices,
    /// The users of the Redis listeners. This field follows the choices.
    #[serde(skip)]
    pub users: Users,
    /// The cluster's mapping of Redis keys, if a node has ever had another than the default. This field follows the users.
    #[serde(skip)]
    pub redis_routes: Option<RedisRoutes>,
    /// The last successful backup. This field follows the routes.
    #[serde(skip)]
    pub last_backup: Option<LastBackup>,
}

/// A member that may have missed a garbage collection (see `docs/design/tombstones.md`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutOfDate {
    /// The member.
    pub member: NodeId,
    /// The catalog version that recorded the absence. It distinguishes this absence from all others.
    pub since: u64,
    /// Whether the member is back and has stopped serving reads. Garbage collection then waits for it again.
    pub is_returning: bool,
}

/// A namespace in the catalog.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamespaceEntry {
    /// The prefix of the namespace's stored keys.
    pub keyspace: Keyspace,
    /// The namespace's settings. The replication factor normally comes from the layout. `policy.n` applies only if the
    /// layout does not list the namespace.
    pub policy: NamespacePolicy,
    /// The traffic that each node accepts for the namespace.
    pub rate_limit: RateLimit,
}

/// A proposed layout version, optionally with a new catalog. The members vote on both together.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Proposal {
    /// The next layout.
    pub layout: Layout,
    /// The next catalog, or `None` if the catalog stays the same.
    pub catalog: Option<Arc<Catalog>>,
}

impl From<Layout> for Proposal {
    fn from(layout: Layout) -> Self {
        Self { layout, catalog: None }
    }
}

impl Catalog {
    /// Returns the keyspace of a namespace that exists.
    pub fn keyspace(&self, namespace: &Namespace) -> Keyspace {
        self.namespaces.get(namespace).map_or_else(|| Keyspace::configured(namespace), |entry| entry.keyspace.clone())
    }

    /// Iterates over the namespaces with key groups.
    pub fn grouped(&self) -> impl Iterator<Item = &Namespace> {
        self.namespaces.iter().filter(|(_, entry)| entry.keyspace.has_groups()).map(|(name, _)| name)
    }

    /// Describes a feature in use with which a node of 0.5.0 cannot run. That release would place the keys of a group in the
    /// wrong partitions. It would also accept old passwords, and drop the users from the next catalog that it proposes.
    pub fn feature_of_0_6(&self) -> Option<String> {
        match self.grouped().next() {
            Some(namespace) => Some(format!("namespace {namespace} has key groups")),
            None => (!self.users.active.is_empty()).then(|| "the catalog has users".to_owned()),
        }
    }

    /// Returns the member that garbage collection and hinted handoff do without.
    pub fn absent_member(&self) -> Option<NodeId> {
        self.out_of_date.filter(|entry| !entry.is_returning).map(|entry| entry.member)
    }

    /// Returns the rate limit of a namespace.
    pub fn rate_limit(&self, namespace: &Namespace) -> RateLimit {
        self.namespaces.get(namespace).map(|entry| entry.rate_limit).unwrap_or_default()
    }

    /// Returns the quota of a namespace.
    pub fn quota(&self, namespace: &Namespace) -> Quota {
        self.quotas.get(namespace).copied().unwrap_or_default()
    }

    /// Iterates over the namespaces that have a rate limit.
    pub fn rate_limits(&self) -> impl Iterator<Item = (&Namespace, RateLimit)> {
        self.namespaces.iter().map(|(name, entry)| (name, entry.rate_limit)).filter(|(_, limit)| !limit.is_unlimited())
    }

    /// Returns whether a replica may store records in a keyspace. Returns false if the keyspace was dropped, or if it
    /// was created by a newer catalog than this one.
    pub fn accepts(&self, keyspace: &str) -> bool {
        let name = keyspace::namespace_name(keyspace);
        match self.namespaces.get(name) {
            Some(entry) => entry.keyspace.as_str() == keyspace,
            None => name == keyspace && !self.has_dropped(name),
        }
    }

    /// Returns whether the catalog overrides the configuration files for this name.
    pub fn overrides(&self, namespace: &Namespace) -> bool {
        self.namespaces.contains_key(namespace) || self.has_dropped(namespace.as_str())
    }

    /// Returns whether a namespace with this name was ever dropped, even if it has since been created again.
    pub fn has_dropped(&self, name: &str) -> bool {
        self.last_drop(name).is_some()
    }

    /// Returns the latest version that dropped a namespace with this name.
    pub fn last_drop(&self, name: &str) -> Option<u64> {
        use std::ops::Bound::{Included, Unbounded};
        let from_name = self.dropped.range::<str, _>((Included(name), Unbounded));
        from_name
            .take_while(|(keyspace, _)| keyspace.as_str().starts_with(name))
            .filter(|(keyspace, _)| keyspace.namespace() == name)
            .map(|(_, version)| *version)
            .max()
    }

    /// Applies the catalog to a list of configured namespaces, and returns the namespaces that exist, sorted by name.
    /// Applying the same catalog to the result changes nothing.
    pub fn resolve(
        &self,
        mut namespaces: Vec<(Namespace, NamespacePolicy)>,
        layout: &Layout,
    ) -> Vec<(Namespace, NamespacePolicy)> {
        if self.version == 0 {
            return namespaces;
        }

        namespaces.retain(|(name, _)| !self.overrides(name));
        namespaces.extend(self.namespaces.iter().map(|(name, entry)| {
            let is_in_layout = layout.current.copies.contains_key(name);
            let n = if is_in_layout { layout.copies(name, entry.policy.n).next } else { entry.policy.n };
            (name.clone(), entry.policy.with_copies(n))
        }));
        namespaces.sort_by(|(one, _), (other, _)| one.cmp(other));
        namespaces
    }

    /// Returns the keyspaces that were dropped after `version`, in the order in which they were dropped. Each keyspace
    /// is paired with the version that dropped it.
    pub fn dropped_after(&self, version: u64) -> Vec<(u64, &Keyspace)> {
        let later = self.dropped.iter().filter(|(_, dropped_in)| **dropped_in > version);
        let mut later: Vec<_> = later.map(|(keyspace, dropped_in)| (*dropped_in, keyspace)).collect();
        later.sort_unstable();
        later
    }

    /// Copies this catalog, adds the unexpired revocations of `previous` to the copy, and returns the copy. Returns
    /// `None` if this catalog already has all those revocations, with the same or a later expiry.
    ///
    /// If the combined catalog would exceed the size limit, the revocations of `previous` take priority, and some of
    /// this catalog's own revocations are left out.
    pub fn with_revocations_of(&self, previous: &Self, now_ms: u64) -> Option<Self> {
        let unexpired = || previous.revocations.keys.iter().filter(move |(_, known)| !known.has_expired(now_ms));
        let mut missing = unexpired()
            .filter(|(key, known)| self.revocations.keys.get(*key).is_none_or(|new| new.expires_ms < known.expires_ms))
            .peekable();
        missing.peek()?;

        let mut merged = self.clone();
        merged.revocations.keys.extend(missing.map(|(key, known)| (*key, known.clone())));
        if merged.encoded_size() > limits::CATALOG_BYTES_MAX {
            let mut keys: BTreeMap<_, _> = unexpired().map(|(key, known)| (*key, known.clone())).collect();
            for (key, revocation) in merged.revocations.keys {
                if keys.len() < limits::REVOCATIONS_MAX {
                    keys.entry(key).or_insert(revocation);
                }
            }
            merged.revocations.keys = keys;
        }
        Some(merged)
    }

    /// Validates a catalog from an external source.
    pub fn is_sound(&self) -> bool {
        let is_valid = |(name, entry): (&Namespace, &NamespaceEntry)| {
            entry.keyspace.namespace() == name.as_str()
                && entry.policy.check().is_ok()
                && !self.dropped.contains_key(&entry.keyspace)
        };
        self.namespaces.len() <= limits::NAMESPACES_MAX
            && self.namespaces.iter().all(is_valid)
            && self.quotas.keys().all(|name| self.namespaces.contains_key(name))
            && self.dropped.len() <= limits::DROPPED_NAMESPACES_MAX
            && self.revocations.is_sound()
            && self.users.is_sound()
            && self.encoded_size() <= limits::CATALOG_BYTES_MAX
    }

    fn encoded_size(&self) -> usize {
        postcard::to_stdvec(self).map_or(usize::MAX, |encoded| encoded.len())
    }
}

#[cfg(test)]
mod tests;
