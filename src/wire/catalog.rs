//! Messages with which clients inspect and change the catalog. Nodes agree on the catalog among themselves with the
//! messages in [`layout`](crate::layout).

use std::collections::BTreeMap;
use std::sync::Arc;

use dynamomini_common::escape::escape;
use dynamomini_model::keyspace::Keyspace;
use dynamomini_model::types::{Copies, Namespace, NamespacePolicy, NamespaceUsage, NodeName, Quota, RateLimit, Site};
use dynamomini_placement::catalog::{Catalog, CatalogChange, CatalogError};
use dynamomini_placement::redis_databases::RedisDatabases;
use dynamomini_placement::view::ClusterView;
use serde::{Deserialize, Serialize};

/// A request concerning the catalog.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum CatalogRequest {
    /// Any caller: list the namespaces.
    Namespaces,
    /// Administrators only: return the node's catalog.
    Show,
    /// Administrators only: change the catalog.
    Change(CatalogChange),
}

/// The reply to a catalog request.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum CatalogReply {
    /// The namespaces.
    Namespaces(NamespacesReport),
    /// The node's catalog.
    Show(Arc<Catalog>),
    /// The change is in effect.
    Changed(CatalogOutcome),
    /// The reason why the change is not possible.
    Impossible(CatalogError),
}

/// The result of changing the catalog.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct CatalogOutcome {
    /// A catalog that includes the change.
    #[doc(hidden)]
    pub catalog: Arc<Catalog>,
    /// Whether the request changed anything. It is `false` if the catalog already had the requested state.
    pub changed: bool,
    /// The members that have not adopted the change, usually because they are down. They adopt it when they return.
    pub lagging: Vec<NodeName>,
}

impl CatalogOutcome {
    /// Returns an outcome with these fields.
    #[doc(hidden)]
    pub fn new(catalog: Arc<Catalog>, changed: bool, lagging: Vec<NodeName>) -> Self {
        Self { catalog, changed, lagging }
    }
}

/// The namespaces as one node knows them.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct NamespacesReport {
    /// The node that supplied the report.
    pub node: NodeName,
    /// The version of the node's catalog.
    pub version: u64,
    /// The namespaces, sorted by name.
    pub namespaces: Vec<NamespaceInfo>,
    /// The names of the dropped namespaces whose data the node has not finished deleting.
    pub deleting: Vec<String>,
    /// The namespaces of the Redis databases on this node.
    #[doc(hidden)]
    #[serde(skip)]
    pub redis_databases: RedisDatabases,
    /// Whether the node has an empty store, and has yet to learn the mapping in `redis_databases`.
    #[doc(hidden)]
    #[serde(skip)]
    pub lacks_redis_mapping: bool,
}

impl NamespacesReport {
    /// Describes the namespaces of a view. `usage` estimates the data of a namespace.
    #[doc(hidden)]
    pub fn new(view: &ClusterView, usage: impl Fn(&Keyspace) -> Option<NamespaceUsage>, deleting: Vec<String>) -> Self {
        let catalog = view.catalog();
        let describe = |(name, policy): &(Namespace, NamespacePolicy)| {
            let copies = view.layout().copies(name, policy.n);
            let (policy, is_atomic) = (policy.with_copies(copies.next), view.is_atomic(name));
            NamespaceInfo {
                name: name.clone(),
                is_atomic,
                policy: if is_atomic { policy.as_atomic() } else { policy.clone() },
                copies,
                site_copies: view.layout().last_placement().site_copies(name, policy.n).overrides,
                rate_limit: catalog.rate_limit(name),
                is_in_catalog: catalog.namespaces.contains_key(name),
                keyspace: catalog.keyspace(name),
                quota: catalog.quota(name),
                usage: usage(&catalog.keyspace(name)),
            }
        };

        Self {
            node: view.info().node.clone(),
            version: catalog.version,
            namespaces: view.info().namespaces.iter().map(describe).collect(),
            deleting,
            redis_databases: RedisDatabases::default(),
            lacks_redis_mapping: false,
        }
    }
}

impl NamespaceInfo {
    /// Returns whether keys with the same hash tag have the same owners.
    pub fn has_groups(&self) -> bool {
        self.keyspace.has_groups()
    }
}

/// The description of one namespace.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct NamespaceInfo {
    /// The namespace's name.
    pub name: Namespace,
    /// The namespace's settings. While the replication factor is being changed, the settings already show the new
    /// factor.
    pub policy: NamespacePolicy,
    /// The current and the next replication factor in each site.
    pub copies: Copies,
    /// The sites that have their own replication factor.
    pub site_copies: BTreeMap<Site, u8>,
    /// The rate limit that each node applies to the namespace's traffic.
    pub rate_limit: RateLimit,
    /// Whether the settings come from the catalog, and not from the node's configuration.
    pub is_in_catalog: bool,
    /// The prefix of the namespace's stored keys. A namespace that is dropped and created again gets a new prefix.
    #[doc(hidden)]
    pub keyspace: Keyspace,
    /// The limits on the namespace's data, and its eviction policy.
    #[serde(skip)]
    pub quota: Quota,
    /// The node's estimate of the namespace's data. Only a namespace with a quota or an eviction policy is counted.
    #[serde(skip)]
    pub usage: Option<NamespaceUsage>,
    /// Whether the namespace is atomic.
    #[serde(skip)]
    pub is_atomic: bool,
}

/// A count of the keys that would lose values in a namespace that keeps no siblings.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SiblingCount {
    keys: u64,
    /// The first key, escaped for display.
    example: String,
    /// Whether the count has ended before the last key.
    pub is_partial: bool,
}

impl SiblingCount {
    /// Counts a key if it has several live values.
    pub fn add(&mut self, key: &[u8], values: usize) {
        if values > 1 {
            if self.keys == 0 {
                self.example = escape(key);
            }
            self.keys += 1;
        }
    }

    /// Describes the counted keys, or returns `None` if there are none.
    pub fn describe(&self) -> Option<String> {
        let at_least = if self.is_partial { "at least " } else { "" };
        let noun = if self.keys == 1 { "key" } else { "keys" };
        (self.keys > 0).then(|| format!("{at_least}{} {noun} with siblings, such as '{}'", self.keys, self.example))
    }

    /// Returns the reason why a namespace with these keys must keep its siblings, or `None` if there are no such keys.
    pub fn objection(&self, namespace: &Namespace) -> Option<String> {
        Some(format!(
            "namespace {namespace} has {}, and would keep only the latest value of each; list them with `dynamomini \
             scan --namespace {namespace} --values --json | jq 'select(.siblings | length > 1)'` and write a merged value \
             to each with `dynamomini set`, or discard the other values by making this change with `dynamomini namespace \
             set {namespace}` and --force",
            self.describe()?
        ))
    }
}
