//! Runs a tombstone reaping round against the real cluster, by implementing `Members` over the network.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout};

use crate::common::limits;
use crate::membership::members::peers::{CallOptions, PeerError, unexpected};
use crate::model::types::NodeId;
use crate::placement::view::ClusterView;
use crate::replication::repair::Repairer;
use crate::replication::repair::reap::obey::obey;
use crate::replication::repair::reap::round::{Members, propose};
use crate::replication::replica::places::Owners;
use crate::storage::StorageKey;
use crate::wire::reap::{DeadRecord, ProcessEpoch, ReapAnswer, ReapOrder};
use crate::wire::recovery::Checkpoint;
use crate::wire::rpc::{Reply, Request};

/// The timeout for one message of records.
const PATIENCE: Duration = Duration::from_secs(20);

/// The members of the view in which a round started.
struct Cluster<'a> {
    repairer: &'a Arc<Repairer>,
    view: Arc<ClusterView>,
    began: Instant,
}

/// Runs one round that tries to drop these records.
pub(crate) async fn round(repairer: &Arc<Repairer>, keys: Vec<DeadRecord>) {
    let asked = keys.len();
    let cluster = Cluster { repairer, view: repairer.view(), began: Instant::now() };
    let proposed = match cluster.view.layout().next {
        Some(_) => Err("owners are changing".to_owned()),
        None => propose(&cluster, keys).await,
    };

    match proposed {
        Ok((agreed, dropped)) => {
            repairer.meters.reap_disagreed.count(asked - agreed);
            tracing::debug!(asked, agreed, dropped, "dead records were proposed for dropping");
        }
        Err(why) => {
            repairer.meters.reap_broken_off.increment();
            tracing::debug!(asked, why, "no dead records are dropped now");
        }
    }
}

impl Cluster<'_> {
    fn name(&self, member: NodeId) -> String {
        self.view.name_of(member).to_string()
    }
}

impl Members for Cluster<'_> {
    fn all(&self) -> Vec<NodeId> {
        self.view.members().keys().copied().collect()
    }

    fn owners(&self, key: &DeadRecord) -> Vec<NodeId> {
        let storage_key = StorageKey { bucket: key.slot.bucket, key: key.slot.key.0.clone() };
        let tree = self.repairer.places.tree_of(&self.view, &storage_key);
        tree.map(|tree| Owners::of(&self.view, tree).read.to_vec()).unwrap_or_default()
    }

    fn counts(&self) -> Result<(), String> {
        if self.began.elapsed() > limits::REAP_ROUND_MAX || self.repairer.view().digest() != self.view.digest() {
            return Err("it took too long, or the cluster has changed meanwhile".to_owned());
        }
        Ok(())
    }

    async fn order(
        &self,
        member: NodeId,
        process_epoch: Option<ProcessEpoch>,
        keys: &[DeadRecord],
        checkpoints: &[(NodeId, Checkpoint)],
    ) -> Result<ReapAnswer, String> {
        let view = self.repairer.view().digest();
        let order = ReapOrder { view, process_epoch, keys: keys.to_vec(), checkpoints: checkpoints.to_vec() };
        let answer = if member == self.repairer.id {
            obey(self.repairer, order).await.map_err(PeerError::from)
        } else {
            match self.repairer.peers.request(member, Request::Reap(order), CallOptions::internal(PATIENCE)).await {
                Ok(Reply::Reap(answer)) => Ok(answer),
                Ok(other) => Err(unexpected(other)),
                Err(error) => Err(error),
            }
        };

        let answer = answer.map_err(|error| format!("{}: {}", self.name(member), error.reason))?;
        if answer.agreed.len() == keys.len() {
            Ok(answer)
        } else {
            Err("a member answered for other records".to_owned())
        }
    }

    async fn drain(&self, member: NodeId) -> Result<(), String> {
        if member == self.repairer.id {
            let drained = timeout(limits::REAP_DRAIN_MAX, self.repairer.in_flight.drained()).await;
            return drained.map_err(|_| "this node does not finish its work".to_owned());
        }

        let by = CallOptions::internal(limits::REAP_DRAIN_MAX);
        match self.repairer.peers.request(member, Request::Drain, by).await {
            Ok(Reply::Done) => Ok(()),
            Ok(other) => Err(unexpected(other).reason),
            Err(error) => Err(format!("{}: {}", self.name(member), error.reason)),
        }
    }
}
