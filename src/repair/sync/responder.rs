//! The responder side of an anti-entropy exchange. All input from the peer is bounded and validated. The responder
//! keeps no state for an exchange, except for the peer's lease on the partition.

use std::sync::Arc;

use bytes::Bytes;
use dynamomini_handles::NodeHandles;
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::storage_health::StorageHealth;
use dynamomini_model::types::NodeId;
use dynamomini_replica::locator::Owners;
use dynamomini_replica::merkle::{Leaves, PeerDigests};
use dynamomini_replica::storage_error;
use dynamomini_transport::Identity;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::sync::{RecordsPage, RecordsRequest, RootVerdict, SumsRequest, TreeId, TreeRoot};
use futures_util::future::BoxFuture;
use rand::RngExt;
use tokio::time::Instant;

use crate::sync::records::{LeafRange, walk};
use crate::{Repairer, limits};

/// Compares a peer's roots with this node's.
pub fn roots(repairer: &Repairer, from: &Identity, roots: &[TreeRoot]) -> Result<Vec<RootVerdict>, ServeError> {
    let peer = peer_id(from)?;
    check_limit(roots.len(), limits::SYNC_ROOTS_MAX)?;
    Ok(roots.iter().map(|root| verdict(repairer, peer, root)).collect())
}

fn verdict(repairer: &Repairer, peer: NodeId, root: &TreeRoot) -> RootVerdict {
    let tree = root.tree;
    repairer.sync.locks.end_lease(tree.partition, peer);
    if check_owned(repairer, tree).is_err() {
        return RootVerdict::NotOwner;
    }
    // A new owner would find the empty tree equal to its own, and go on to report the lost keys as missing.
    if repairer.is_unaccepted_loss(tree) {
        return RootVerdict::NotReady;
    }

    match repairer.replica.current_root(tree) {
        Some(local_root) if local_root == root.root => {
            let jitter = repairer.sync.random(|rng| rng.random_range(super::JITTER));
            repairer.sync.record_equal(peer, tree, Some(local_root), jitter);
            RootVerdict::Equal
        }
        Some(_)
            if repairer.replica.epoch_if_sendable(tree).is_some()
                && !repairer.sync.locks.is_taken(tree.partition, peer)
                && (!repairer.replica.hint_budget().is_delivering(peer)
                    || repairer.peer(peer).storage() == StorageHealth::CatchingUp) =>
        {
            RootVerdict::Differs
        }
        _ => RootVerdict::NotReady,
    }
}

/// Returns the requested sums from one of this node's trees. This needs no lease, because it moves no records, and a
/// peer that is catching up compares sums without starting an exchange.
pub fn sums(repairer: &Repairer, from: &Identity, request: &SumsRequest) -> Result<Vec<u128>, ServeError> {
    peer_id(from)?;
    check_owned(repairer, request.tree)?;
    check_limit(request.nodes.len(), limits::SYNC_SUMS_MAX)?;
    if repairer.replica.current_root(request.tree).is_none() {
        return Err(ServeError::Unavailable("this node has not built the partition's hash tree yet".into()));
    }

    let sums = repairer.replica.trees().sums(request.tree, request.level, &request.nodes);
    sums.ok_or_else(|| ServeError::Invalid("the requested hash tree nodes do not exist".to_owned()))
}

/// Returns a page of records from the requested leaves, containing only records that the peer lacks or holds in a
/// different state. Also returns the key hashes (tree keys) of the records that the peer should send to this node.
pub fn records<'a>(
    repairer: &'a Arc<Repairer>,
    from: &'a Identity,
    request: RecordsRequest,
) -> BoxFuture<'a, Result<RecordsPage, ServeError>> {
    Box::pin(async move {
        let peer = peer_id(from)?;
        begin(repairer, peer, request.tree)?;
        let catching_up = || ServeError::Unavailable("this node is catching up and may hold deleted records".into());
        let epoch = repairer.replica.epoch_if_sendable(request.tree).ok_or_else(catching_up)?;
        check_limit(request.digests.len(), limits::SYNC_DIGESTS_MAX)?;
        check_limit(request.leaves.len(), limits::SYNC_SUMS_MAX)?;

        // This fails only if the semaphore is closed, which never happens.
        let permit = repairer.sync.page_permits.acquire().await;
        let began = Instant::now();

        let bytes = |key: Option<Blob>| key.map(|key| Bytes::copy_from_slice(&key));
        let range = LeafRange {
            tree: request.tree,
            leaves: Leaves::from_list(&request.leaves),
            after: bytes(request.after),
            until: bytes(request.until),
        };
        let mut peer_digests = PeerDigests::new(&request.digests);

        let mut records = Vec::new();
        let mut size = 0;
        let covered = walk(repairer, &range, |found| {
            if peer_digests.lacks(found.tree_key, found.digest) {
                size += found.key.len() + found.record.len();
                records.push((Blob(found.key), Blob(found.record)));
            }
            records.len() < limits::SYNC_RECORDS_MAX && size < limits::SYNC_BYTES
        });
        let covered = covered.await.map_err(|error| storage_error(&error))?;

        if repairer.replica.epoch_if_sendable(request.tree) != Some(epoch) {
            return Err(catching_up());
        }

        // A peer that is catching up does not compare the roots again, and other such peers may be waiting for the partition.
        if covered.is_none() && range.until.is_none() && repairer.peer(peer).storage() == StorageHealth::CatchingUp {
            repairer.sync.locks.end_lease(request.tree.partition, peer);
        }

        // A large page keeps its permit during the pause, because it stays in memory.
        let _permit = permit.ok().filter(|_| size > limits::SCAN_PAGE_BYTES);
        repairer.pace.throttle_with(super::exchange::priority(repairer, peer), &repairer.meters, began.elapsed()).await;
        Ok(RecordsPage { records, covered: covered.map(Blob), wanted: peer_digests.wanted() })
    })
}

/// Validates a request about a tree, and leases the partition to the peer.
fn begin(repairer: &Repairer, peer: NodeId, tree: TreeId) -> Result<(), ServeError> {
    repairer.locator.check_partition(tree.partition)?;
    check_owned(repairer, tree)?;
    if repairer.sync.locks.grant_lease(tree.partition, peer) {
        return Ok(());
    }
    Err(ServeError::Unavailable(format!("partition {} is busy with another exchange", tree.partition).into()))
}

/// Rejects a tree that this node does not own. The peer's ownership is not checked, because the peer may be a future or
/// former owner.
fn check_owned(base: &NodeHandles, tree: TreeId) -> Result<(), ServeError> {
    base.locator.check_partition(tree.partition)?;
    if Owners::of(&base.view(), tree).contains(base.id) {
        return Ok(());
    }
    let TreeId { partition, copies } = tree;
    Err(ServeError::Invalid(format!("this node does not own partition {partition} for replication factor {copies}")))
}

fn peer_id(from: &Identity) -> Result<NodeId, ServeError> {
    match from {
        Identity::Node(name) => Ok(ClusterHash::node_id(name)),
        Identity::Admin(_) | Identity::Client { .. } => {
            Err(ServeError::Forbidden("only nodes can compare hash trees".to_owned()))
        }
    }
}

fn check_limit(count: usize, limit: usize) -> Result<(), ServeError> {
    if count <= limit {
        return Ok(());
    }
    Err(ServeError::Limit(format!("the anti-entropy request has {count} entries, the limit is {limit}").into()))
}
