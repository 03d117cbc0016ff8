//! The catalog changes that can be requested, and the proposals that they produce.

use std::sync::Arc;

use dynamomini_model::event_flags::EventFlags;
use dynamomini_model::keyspace::Keyspace;
use dynamomini_model::types::{Namespace, NamespacePolicy, Quota, Site};
use serde::{Deserialize, Serialize};

use crate::catalog::error::CatalogError;
use crate::catalog::revocations::RevocationChange;
use crate::catalog::settings::NamespaceSettings;
use crate::catalog::users::UserChange;
use crate::catalog::{Catalog, LastBackup, NamespaceEntry, Proposal};
use crate::cluster_info::ClusterInfo;
use crate::layout::Layout;
use crate::redis_mapping::RedisMapping;
use crate::redis_routes::RedisRoutes;
use crate::site_copies::SiteCopies;
use crate::{anchor, limits};

/// A requested change of the catalog.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CatalogChange {
    /// Creates an empty namespace.
    CreateNamespace {
        /// The new namespace.
        namespace: Namespace,
        /// The namespace whose settings are copied, or `None` for the default namespace.
        like: Option<Namespace>,
        /// The replication factor in every site. `None` copies the factors of `like`, including those for single sites.
        n: Option<u8>,
        /// The settings that differ from those of `like`.
        settings: NamespaceSettings,
    },
    /// Changes the settings of a namespace. If the namespace was defined only in the configuration files, it is added
    /// to the catalog and keeps its data.
    AlterNamespace {
        /// The namespace.
        namespace: Namespace,
        /// The settings to change.
        settings: NamespaceSettings,
    },
    /// Drops a namespace and all its data.
    DropNamespace {
        /// The namespace.
        namespace: Namespace,
        /// The keyspace that the namespace is expected to have. If the namespace has meanwhile been dropped and created
        /// again, its keyspace differs and the change is rejected. `None` skips this check.
        keyspace: Option<Keyspace>,
    },
    /// Changes the revoked certificates.
    Revocation(RevocationChange),
    /// Selects the keyspace events. Only the Redis listener makes this change.
    KeyspaceEvents(EventFlags),
    /// Selects the namespace of Redis database 0. Only a restore makes this change.
    #[doc(hidden)]
    RedisMapping(RedisMapping),
    /// Changes the users.
    User(UserChange),
    /// Records the cluster's mapping of Redis keys. Only nodes make this change.
    RedisRoutes(RedisRoutes),
    /// Records a successful backup.
    Backup(LastBackup),
}

impl CatalogChange {
    /// Returns the proposal for the next layout version, with this change applied to `catalog`. `cluster.namespaces`
    /// must be the result of [`Catalog::resolve`], so that the namespaces already reflect `catalog`.
    ///
    /// If an ownership change is in progress, the proposal leaves its stage unchanged. The exception is a namespace
    /// that becomes atomic, which starts or extends an ownership change.
    ///
    /// # Errors
    /// Returns a [`CatalogError`] if the change is not possible.
    pub fn apply(&self, cluster: &ClusterInfo, catalog: &Catalog) -> Result<Proposal, CatalogError> {
        let version = cluster.layout.version + 1;
        let mut draft = Draft {
            cluster,
            layout: Layout { version, ..cluster.layout.clone() },
            catalog: Catalog { version, ..catalog.clone() },
        };
        match self {
            Self::CreateNamespace { namespace, like, n, settings } => {
                draft.create(namespace, &like.clone().unwrap_or_default(), *n, settings)?;
            }
            Self::AlterNamespace { namespace, settings } => draft.alter(namespace, settings)?,
            Self::DropNamespace { namespace, keyspace } => draft.drop_namespace(namespace, keyspace.as_ref())?,
            Self::Revocation(change) => change.apply(&mut draft.catalog.revocations)?,
            Self::KeyspaceEvents(flags) if *flags == catalog.keyspace_events => {
                return Err(CatalogError::NoChange(format!("the keyspace events are already '{flags}'")));
            }
            Self::KeyspaceEvents(flags) => draft.catalog.keyspace_events = *flags,
            Self::RedisMapping(mapping) if Some(*mapping) == catalog.choices.redis_mapping => {
                return Err(CatalogError::NoChange(format!("Redis database 0 is already {}", mapping.namespace())));
            }
            Self::RedisMapping(mapping) => draft.catalog.choices.redis_mapping = Some(*mapping),
            Self::User(change) => draft.catalog.users = change.apply(&catalog.users)?,
            Self::RedisRoutes(routes) if Some(routes) == catalog.redis_routes.as_ref() => {
                return Err(CatalogError::NoChange("the cluster already has this mapping of Redis keys".to_owned()));
            }
            Self::RedisRoutes(routes) => draft.catalog.redis_routes = Some(routes.clone()),
            Self::Backup(backup) => draft.catalog.last_backup = Some(backup.after(catalog.last_backup)),
        }

        let Draft { layout, catalog, .. } = draft;
        let size = catalog.encoded_size();
        if size > limits::CATALOG_BYTES_MAX {
            let text = format!("the catalog would have {size} bytes, the limit is {}", limits::CATALOG_BYTES_MAX);
            return Err(CatalogError::Limit(text));
        }
        Ok(Proposal { layout, catalog: Some(Arc::new(catalog)) })
    }

    /// Returns a short description for logs.
    pub fn describe(&self) -> String {
        match self {
            Self::CreateNamespace { namespace, like, n, settings } => {
                let like = like.as_ref().map(|like| format!(" like={like}")).unwrap_or_default();
                let n = n.map(|n| format!(" n={n}")).unwrap_or_default();
                format!("create namespace {namespace}{like}{n}{settings}")
            }
            Self::AlterNamespace { namespace, settings } => format!("set namespace {namespace}{settings}"),
            Self::DropNamespace { namespace, .. } => format!("drop namespace {namespace}"),
            Self::Revocation(change) => change.describe(),
            Self::KeyspaceEvents(flags) => format!("set the keyspace events to '{flags}'"),
            Self::RedisMapping(mapping) => format!("map Redis database 0 to namespace {}", mapping.namespace()),
            Self::User(change) => change.describe(),
            Self::RedisRoutes(_) => "record the mapping of Redis keys".to_owned(),
            Self::Backup(_) => "record a backup".to_owned(),
        }
    }
}

/// The next layout and catalog while a change is being applied to them.
struct Draft<'a> {
    /// The cluster before the change.
    cluster: &'a ClusterInfo,
    layout: Layout,
    catalog: Catalog,
}

impl Draft<'_> {
    /// Returns the policy of a namespace. During an ownership change, the policy has the replication factor that the
    /// namespace will have afterwards.
    fn policy(&self, namespace: &Namespace) -> Result<NamespacePolicy, CatalogError> {
        let found = self.cluster.namespaces.iter().find(|(name, _)| name == namespace);
        let (_, policy) = found.ok_or_else(|| CatalogError::Unknown(namespace.clone()))?;
        Ok(policy.with_copies(self.layout.copies(namespace, policy.n).next))
    }

    /// Returns the starting policy for a new namespace: the policy of `like`, with the replication factor `n` if one is
    /// given.
    fn defaults(&self, like: &Namespace, n: Option<u8>) -> Result<NamespacePolicy, CatalogError> {
        let defaults = self.policy(like)?;
        let Some(n) = n else { return Ok(defaults) };

        if !(1..=limits::REPLICAS_MAX).contains(&usize::from(n)) {
            let text = format!("invalid replication factor {n}: choose 1 to {}", limits::REPLICAS_MAX);
            return Err(CatalogError::Limit(text));
        }
        let owners = self.layout.last_placement().roles.values().filter(|role| role.weight > 0).count();
        if usize::from(n) > owners && n > limits::REPLICAS_DEFAULT {
            let text = format!("N = {n} exceeds the number of nodes that own data, which is {owners}");
            return Err(CatalogError::Invalid(text));
        }
        Ok(defaults.with_copies(n))
    }

    fn create(
        &mut self,
        namespace: &Namespace,
        like: &Namespace,
        n: Option<u8>,
        settings: &NamespaceSettings,
    ) -> Result<(), CatalogError> {
        let policy = settings.applied_to(&self.defaults(like, n)?)?;
        let rate_limit = settings.applied_to_limit(self.catalog.rate_limit(like))?;
        // A namespace must ask for eviction itself, so nothing is copied from `like`.
        let quota = settings.applied_to_quota(Quota::default())?;
        let is_atomic = settings.atomic.unwrap_or_else(|| self.layout.last_placement().is_atomic(like));
        // A step of Redis's `SCAN` returns whole partitions, so a large group would make its reply too large.
        let has_groups = settings.groups.unwrap_or(!namespace.as_str().starts_with(Namespace::REDIS_DATABASE_PREFIX));
        if let Ok(existing) = self.policy(namespace) {
            let limits = (self.catalog.rate_limit(namespace), self.catalog.quota(namespace));
            let is_identical = existing == policy
                && limits == (rate_limit, quota)
                && settings.groups.is_none_or(|groups| groups == self.catalog.keyspace(namespace).has_groups())
                && self.layout.last_placement().is_atomic(namespace) == is_atomic;
            return Err(CatalogError::Exists { namespace: namespace.clone(), is_identical });
        }

        // The namespace is empty, so its replication factor can be set in both the current and the next placement
        // without moving any data.
        self.remove_copies(namespace);
        let anchor = is_atomic.then(|| {
            let placement = self.layout.last_placement();
            let mut copies = SiteCopies::uniform(policy.n);
            if n.is_none() {
                copies.overrides = placement.site_copies(like, policy.n).overrides;
            }
            anchor::choose(self.cluster, placement, &copies)
        });
        for placement in self.layout.placements_mut() {
            placement.copies.extend(anchor.map(|anchor| (namespace.in_site(&Site::anchor()), anchor)));
            let overrides = placement.site_copies(like, policy.n).overrides.into_iter().filter(|_| n.is_none());
            placement.copies.extend(overrides.map(|(site, n)| (namespace.in_site(&site), n)));
            placement.copies.insert(namespace.clone(), policy.n);
            placement.check_sites().map_err(CatalogError::Limit)?;
        }
        if self.cluster.namespaces.len() >= limits::NAMESPACES_MAX || !self.layout.is_sound() {
            let max = limits::NAMESPACES_MAX;
            return Err(CatalogError::Limit(format!("the cluster has reached the limit of {max} namespaces")));
        }

        if n.is_some() || self.catalog.choices.has_copies(like, policy.n) {
            self.catalog.choices.choose_copies(namespace, policy.n);
        }
        let keyspace = if has_groups {
            Keyspace::created_with_groups(namespace, self.catalog.version)
        } else {
            Keyspace::created(namespace, self.catalog.version)
        };
        self.catalog.namespaces.insert(namespace.clone(), NamespaceEntry { keyspace, policy, rate_limit });
        self.set_quota(namespace, quota);
        Ok(())
    }

    fn alter(&mut self, namespace: &Namespace, settings: &NamespaceSettings) -> Result<(), CatalogError> {
        let before = self.policy(namespace)?;
        if settings.groups.is_some_and(|groups| groups != self.catalog.keyspace(namespace).has_groups()) {
            return Err(CatalogError::Invalid(format!(
                "key groups are fixed when a namespace is created; export namespace {namespace}, and import it into a \
                 new one"
            )));
        }
        let rate_limit = settings.applied_to_limit(self.catalog.rate_limit(namespace))?;
        let entry = NamespaceEntry {
            keyspace: self.catalog.keyspace(namespace),
            policy: settings.applied_to(&before)?,
            rate_limit,
        };
        let quota = settings.applied_to_quota(self.catalog.quota(namespace))?;
        let limits = (self.catalog.rate_limit(namespace), self.catalog.quota(namespace));
        let converts = self.set_atomic(namespace, settings.atomic)?;
        let choices = self.catalog.choices.clone();
        if settings.atomic == Some(true) && settings.force {
            self.catalog.choices.force(namespace, &self.layout);
        }
        let is_unchanged =
            entry.policy == before && limits == (rate_limit, quota) && !converts && choices == self.catalog.choices;
        if is_unchanged && self.catalog.namespaces.contains_key(namespace) {
            return Err(CatalogError::NoChange(format!("namespace {namespace} already has these settings")));
        }

        // If the namespace was added to the configuration files after the cluster was created, the layout does not list
        // its replication factor. The files no longer apply once the namespace is in the catalog, so copy the factor
        // into the layout.
        if let Some((_, configured)) = self.cluster.namespaces.iter().find(|(name, _)| name == namespace) {
            for placement in self.layout.placements_mut() {
                placement.copies.entry(namespace.clone()).or_insert(configured.n);
            }
        }
        self.catalog.namespaces.insert(namespace.clone(), entry);
        self.set_quota(namespace, quota);
        Ok(())
    }

    /// Starts the ownership change that makes a namespace atomic, if that is requested. Returns whether it has started.
    fn set_atomic(&mut self, namespace: &Namespace, atomic: Option<bool>) -> Result<bool, CatalogError> {
        let layout = &self.cluster.layout;
        match atomic.filter(|atomic| *atomic != layout.last_placement().is_atomic(namespace)) {
            None => Ok(false),
            Some(false) => Err(CatalogError::Invalid(format!(
                "namespace {namespace} cannot stop being atomic; export it, and import it into an ordinary namespace"
            ))),
            Some(true) => {
                let converting = anchor::make_atomic(self.cluster, layout, namespace).apply(layout);
                self.layout = converting.map_err(|error| CatalogError::Invalid(error.to_string()))?;
                Ok(true)
            }
        }
    }

    fn set_quota(&mut self, namespace: &Namespace, quota: Quota) {
        self.catalog.quotas.remove(namespace);
        self.catalog.quotas.extend((quota != Quota::default()).then(|| (namespace.clone(), quota)));
    }

    fn drop_namespace(&mut self, namespace: &Namespace, expected: Option<&Keyspace>) -> Result<(), CatalogError> {
        if *namespace == Namespace::default() {
            return Err(CatalogError::Invalid("the default namespace cannot be dropped".to_owned()));
        }
        self.policy(namespace)?;
        let keyspace = self.catalog.keyspace(namespace);
        if expected.is_some_and(|expected| *expected != keyspace) {
            return Err(CatalogError::Recreated(namespace.clone()));
        }

        if self.catalog.dropped.len() >= limits::DROPPED_NAMESPACES_MAX {
            self.forget_oldest_drop()?;
        }
        self.remove_copies(namespace);
        self.catalog.namespaces.remove(namespace);
        self.catalog.quotas.remove(namespace);
        self.catalog.choices.remove(namespace);
        self.catalog.dropped.insert(keyspace, self.catalog.version);
        Ok(())
    }

    /// Removes the oldest entry from the list of dropped keyspaces. Only keyspaces that were created at run time can be
    /// removed from the list. A keyspace from a configuration file must stay listed: without its entry, the dropped
    /// namespace would reappear on any node whose file still defines it.
    fn forget_oldest_drop(&mut self) -> Result<(), CatalogError> {
        let oldest = self.catalog.dropped_after(0).into_iter().find(|(_, keyspace)| !keyspace.is_configured());
        let oldest = oldest.map(|(_, keyspace)| keyspace.clone()).ok_or_else(|| {
            let max = limits::DROPPED_NAMESPACES_MAX;
            CatalogError::Limit(format!(
                "the cluster has reached the limit of {max} dropped namespaces that were defined in configuration files"
            ))
        })?;
        self.catalog.dropped.remove(&oldest);
        Ok(())
    }

    /// Removes all replica counts of a namespace from both placements.
    fn remove_copies(&mut self, namespace: &Namespace) {
        for placement in self.layout.placements_mut() {
            placement.copies.retain(|name, _| name.split_site().0 != *namespace);
        }
    }
}
