//! A view on a running node from outside its requests: for the admin listener.

use std::sync::Arc;

use crate::common::meter::Family;
use crate::model::types::NodeName;
use crate::node::core::Core;
use crate::node::examine::{Activity, Examination};
use crate::node::{examine, metrics, readiness, status};
use crate::wire::gossip::MembersReport;
use crate::wire::status::NodeStatus;

/// Looks at a node. It changes nothing, and may outlive the node's shutdown.
#[derive(Clone)]
pub struct Observer(pub(crate) Arc<Core>);

/// The cluster as a node sees it, for people.
#[derive(Debug)]
pub struct Overview {
    /// The cluster's name.
    pub cluster: String,
    /// Partitions there are now; at the founding there may have been fewer.
    pub partitions: u32,
    /// The members, as gossip has them.
    pub members: MembersReport,
    /// What each of those who own data owns of it.
    pub shares: Vec<Share>,
    /// What all of them say of themselves, and what is wrong.
    pub examination: Arc<Examination>,
    /// What clients had them do in the last hour.
    pub activity: Arc<Activity>,
}

/// What a member owns.
#[derive(Debug, Clone, PartialEq)]
pub struct Share {
    pub node: NodeName,
    /// Partitions that it owns a copy of.
    pub partitions: u32,
    /// The same as a part of what it ought to own; 1.0 where that is nothing, and it owns nothing.
    pub ratio: f64,
}

impl std::fmt::Debug for Observer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Observer").field("node", &self.0.id).finish()
    }
}

impl Observer {
    /// Why the node is not ready to serve; empty when it is.
    pub fn obstacles(&self) -> Vec<String> {
        readiness::obstacles(&self.0)
    }

    pub async fn status(&self) -> NodeStatus {
        status::status(&self.0).await
    }

    /// Everything that the node counts and times.
    pub async fn metrics(&self) -> Vec<Family> {
        metrics::read(&self.0).await
    }

    /// What all members say of themselves, now or a moment ago, and what is wrong by that.
    pub async fn examination(&self) -> Arc<Examination> {
        examine::examination(&self.0).await
    }

    /// The cluster.
    ///
    /// # Errors
    /// While the node cannot tell who the members are; the text says why.
    pub async fn overview(&self) -> Result<Overview, String> {
        let core = &self.0;
        let (examination, activity, members) =
            tokio::join!(examine::examination(core), examine::activity(core), status::members(core));

        let view = core.view();
        // Where namespaces have different numbers of copies, the ring with most of them says most.
        let balance = view.rings().last().map(crate::placement::ring::Ring::balance);
        let shares = balance.iter().flat_map(|balance| &balance.nodes).map(|load| Share {
            node: view.name_of(load.node),
            partitions: load.owned,
            ratio: load.ratio,
        });

        Ok(Overview {
            cluster: view.info().cluster.to_string(),
            partitions: view.partitions().count(),
            members: members.map_err(|error| error.to_string())?,
            shares: shares.collect(),
            examination,
            activity,
        })
    }

    /// The filters of the node's log that are in force.
    ///
    /// # Errors
    /// When there is no log to be changed; the text says so.
    pub fn log_filters(&self) -> Result<String, String> {
        self.0.process.host.log_filters()
    }
}
