//! A read-only handle to a running node, for the admin listener.

use std::collections::BTreeMap;
use std::sync::Arc;

use dynamomini_common::meter::Family;
use dynamomini_doctor::StopVerdict;
use dynamomini_model::types::{Namespace, NamespacePolicy, NodeName, Quota, RateLimit};
use dynamomini_wire::gossip::MembersReport;
use dynamomini_wire::status::NodeStatus;

use crate::core::Core;
use crate::report_cache::{Activity, Examination, NamespaceSize};
use crate::{examine, metrics, readiness, status};

/// A read-only handle to a node. It may outlive the node's shutdown.
#[derive(Clone)]
pub struct Observer(pub(crate) Arc<Core>);

/// A summary of the cluster as one node sees it.
#[derive(Debug)]
pub struct Overview {
    /// The cluster's name.
    pub cluster: String,
    /// The current number of partitions, which may have grown since the cluster was created.
    pub partitions: u32,
    /// The members, according to gossip.
    pub members: MembersReport,
    /// The share of each member that owns data.
    pub shares: Vec<Share>,
    /// The members' health reports and the findings.
    pub examination: Arc<Examination>,
    /// The client activity of the last hour.
    pub activity: Arc<Activity>,
    /// The namespaces, each with its policy and its rate limit on this node.
    pub namespaces: Vec<(Namespace, NamespacePolicy, RateLimit)>,
    /// The namespaces that are atomic.
    pub atomic: Vec<Namespace>,
    /// The namespaces that have a quota or an eviction policy.
    pub quotas: BTreeMap<Namespace, Quota>,
    /// The sizes of the namespaces that have been counted.
    pub sizes: Arc<BTreeMap<Namespace, NamespaceSize>>,
}

/// A member's share of the data.
#[derive(Debug, Clone, PartialEq)]
pub struct Share {
    pub node: NodeName,
    /// The number of partitions that the member owns a replica of.
    pub partitions: u32,
    /// The ratio of the `partitions` field to the member's ideal partition count, which is based on the member's
    /// weight. The ratio is 1.0 if both numbers are zero.
    pub ratio: f64,
}

impl std::fmt::Debug for Observer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Observer").field("node", &self.0.id).finish()
    }
}

impl Observer {
    /// Returns the reasons why the node is not ready, or nothing if it is ready.
    pub fn not_ready_reasons(&self) -> Vec<String> {
        readiness::not_ready_reasons(&self.0)
    }

    /// Checks whether some partitions have yet to catch up. A node can be ready meanwhile.
    pub fn is_catching_up(&self) -> bool {
        self.0.replica.gate().catching_up().is_some()
    }

    /// Returns the reasons why the node cannot serve all requests of a namespace, or `None` if the namespace does not exist.
    pub fn namespace_not_ready_reasons(&self, namespace: &Namespace) -> Option<Vec<String>> {
        readiness::namespace_not_ready_reasons(&self.0, namespace)
    }

    pub async fn status(&self) -> NodeStatus {
        status::status(&self.0).await
    }

    /// Returns all metrics.
    pub async fn metrics(&self) -> Vec<Family> {
        metrics::read(&self.0).await
    }

    /// Returns recent health reports of all members, with the findings.
    pub async fn examination(&self) -> Arc<Examination> {
        examine::examination(&self.0).await
    }

    /// Checks whether this node can be stopped without making any key unavailable.
    pub async fn stop_verdict(&self) -> StopVerdict {
        examine::stop_verdict(&self.0).await
    }

    /// Returns a summary of the cluster.
    ///
    /// # Errors
    /// Returns an error message if the member list is unavailable.
    pub async fn overview(&self) -> Result<Overview, String> {
        let core = &self.0;
        let (examination, activity, sizes) =
            tokio::join!(examine::examination(core), examine::activity(core), examine::namespace_sizes(core));
        // A silent member delays the reports, so gossip is read after them.
        let members = core.gossip.counted_report().await;

        let view = core.view();
        // The ring with the most replicas is the most informative. That of an atomic namespace has only one set of owners,
        // so it says nothing about the balance.
        let widest = view.namespaces().max_by_key(|(name, policy)| (!view.is_atomic(name), policy.n));
        let balance = widest.and_then(|(name, _)| view.ring_of(name)).map(|ring| ring.balance());
        let atomic = view.namespaces().map(|(name, _)| name).filter(|name| view.is_atomic(name));
        let shares = balance.iter().flat_map(|balance| &balance.nodes).map(|load| Share {
            node: view.name_of(load.node),
            partitions: load.owned,
            ratio: load.ratio,
        });
        let namespaces = view
            .namespaces()
            .map(|(name, policy)| (name.clone(), policy.clone(), core.rate_limiter.namespace_limit(name)));

        Ok(Overview {
            cluster: view.info().cluster.to_string(),
            partitions: view.partitions().count(),
            members: members.map_err(|error| error.to_string())?,
            shares: shares.collect(),
            examination,
            activity,
            namespaces: namespaces.collect(),
            atomic: atomic.cloned().collect(),
            quotas: view.catalog().quotas.clone(),
            sizes,
        })
    }

    /// Returns the current log filters.
    ///
    /// # Errors
    /// Returns an error message if the process has no configurable log.
    pub fn log_filters(&self) -> Result<String, String> {
        self.0.process.host.log_filters()
    }
}
