//! The write of one key: its owners and quorums, the protocol that it needs, and the operations that carry it out.
//! [`put`](super::put) runs the steps.

use std::sync::Arc;

use tokio::time::Instant;

use crate::common::env::millis;
use crate::model::types::NodeId;
use crate::placement::quorum::Quorum;
use crate::replication::coordinate::consensus::{self, Availability};
use crate::replication::coordinate::consensus_queue::Key;
use crate::replication::coordinate::fanout::{Fallbacks, Replication, ReplicationOptions};
use crate::replication::coordinate::put_context::PutContext;
use crate::replication::coordinate::{ClientKind, has_quorums, joint_quorums};
use crate::replication::quorum::PutQuorum;
use crate::replication::replica::locator::{KeyLocation, Owners};
use crate::replication::replica::{Mint, Minted};
use crate::replication::stats::Stage;
use crate::wire::consensus::{Operation, Submission, Write};
use crate::wire::rpc::{self, KeyContext, PutItem, ServeError};
use crate::wire::sync::TreeId;

/// The coordinator's state for writing one key.
pub(super) struct KeyWrite<'a> {
    pub(super) request: &'a PutContext<'a>,
    pub(super) location: KeyLocation,
    tree: TreeId,
    /// Whether the write replaces all versions that a quorum holds.
    pub(super) replaces: bool,
    is_delete: bool,
    /// The start time of the current stage.
    started: Instant,
}

impl<'a> KeyWrite<'a> {
    /// Validates an item and locates its key.
    pub(super) fn new(request: &'a PutContext<'a>, item: &PutItem) -> Result<Self, ServeError> {
        rpc::check_key(&item.key)?;
        rpc::check_value(item.value.as_ref().map_or(0, |value| value.len()))?;
        let keyspace = super::keyspace(&request.settings.view, &request.header.namespace)?;
        let location = request.coordinator.locator.locate(keyspace, &item.key);
        check_context(&item.context, &location)?;

        let settings = &request.settings;
        Ok(Self {
            request,
            tree: TreeId { partition: settings.view.partitions().of(location.position), copies: settings.copies },
            location,
            replaces: request.replaces_all(item) || settings.last_wins() && item.condition.is_none(),
            is_delete: item.value.is_none(),
            started: request.scope.arrived,
        })
    }

    pub(super) fn owners(&self) -> Owners<'a> {
        Owners::of(&self.request.settings.view, self.tree)
    }

    /// Returns the owners that may coordinate the write. A `local-quorum` write never leaves its site for that.
    pub(super) fn coordinators(&self) -> &'a [NodeId] {
        self.request.settings.needed[0].eligible(self.owners().read)
    }

    /// Returns the owners whose release predates consensus. As long as those owners are a majority, they can decide a
    /// conditional write among themselves.
    pub(super) fn owners_without_consensus(&self) -> Vec<NodeId> {
        let owners = self.owners().read.iter().copied();
        owners.filter(|owner| self.request.coordinator.peer(*owner).predates_consensus()).collect()
    }

    /// Returns two write quorums: one for the owners that serve reads, and one for the other set of owners during an
    /// ownership change.
    pub(super) fn needed(&self) -> [Quorum; 2] {
        joint_quorums(self.request.settings.needed, self.owners())
    }

    /// Checks whether the write must be ordered by consensus. If not, the write is replicated like an ordinary `put`.
    pub(super) fn needs_consensus(&self, item: &PutItem) -> bool {
        let is_conditional = item.condition.is_some();
        if !self.replaces && !is_conditional {
            return false;
        }

        let (settings, majority) = (&self.request.settings, self.majority());
        // A `local-quorum` write must not depend on other sites, even if its site holds most of the copies.
        let is_majority = |(needed, majority): (Quorum, Quorum)| needed.size() >= majority.size() && !needed.is_local();
        let is_quorum_write = self.needed().into_iter().zip(majority).all(is_majority);
        match consensus::availability(self.request.coordinator, self.owners(), majority) {
            Availability::OldOwners => false,
            _ if is_conditional => true,
            Availability::Majority => is_quorum_write,
            // If even a sloppy quorum is unavailable, use consensus, which fails the write without storing it anywhere.
            Availability::NoMajority => is_quorum_write && !(settings.sloppy && self.has_sloppy_quorum()),
        }
    }

    fn majority(&self) -> [Quorum; 2] {
        let settings = &self.request.settings;
        consensus::majority(&settings.view, &self.request.header.namespace, &settings.policy, self.owners())
    }

    fn has_sloppy_quorum(&self) -> bool {
        let coordinator = self.request.coordinator;
        let owners = self.owners().read;
        let is_up = |owner: &NodeId| coordinator.peer(*owner).accepts_writes();
        let coverable = owners.iter().filter(|owner| !is_up(owner) && !self.request.settings.view.is_remote(**owner));
        let covered: Vec<&NodeId> = coverable.take(self.fallbacks().reachable(coordinator).len()).collect();
        self.needed()[0].is_met(owners, |owner| is_up(owner) || covered.contains(&owner))
    }

    fn fallbacks(&self) -> Fallbacks {
        let settings = &self.request.settings;
        Fallbacks {
            view: settings.view.clone(),
            copies: settings.sloppy.then_some(self.tree.copies),
            partition: self.tree.partition,
            includes_self: !self.owners().contains(self.request.coordinator.id),
        }
    }

    /// Checks whether this node must read from the other owners before writing. There are two cases. If the request is
    /// a retry, an owner may hold an earlier attempt of the write. If the request is an overwrite and the local clock
    /// is behind, an owner may hold a version with a later timestamp, which the overwrite must still replace.
    pub(super) fn must_read_peers(&self) -> bool {
        self.request.header.retry || self.replaces && self.request.coordinator.gossip.clock_behind.is_set()
    }

    /// Returns the context for the response: the client's own context plus this write. It excludes versions that only
    /// the coordinator has seen.
    pub(super) fn context_after(&self, item: &PutItem) -> KeyContext {
        let mut context = KeyContext { position: self.location.position, ..item.context.clone() };
        context.record_write(self.request.request_id(item));
        context
    }

    pub(super) fn consensus_key(&self) -> Key {
        Key { namespace: self.request.header.namespace.clone(), location: self.location.clone() }
    }

    /// Builds the operation for consensus.
    pub(super) fn submission(&self, item: PutItem) -> Submission {
        let request = self.request;
        let write = Write {
            request: item.request.without_retry_flag(),
            retry: request.header.retry,
            resolves_duplicates: request.resolves_duplicates,
            expires_at: request.expires_at(&item),
            value: item.value,
            condition: item.condition,
            context: item.context,
            sees_newest_only: request.client_kind == ClientKind::SingleValue,
        };
        Submission {
            namespace: request.header.namespace.clone(),
            key: item.key,
            replicas: consensus::extra_replicas(self.needed()[0], self.majority()[0]),
            sites: request.settings.sites.clone(),
            sloppy: request.settings.sloppy && write.condition.is_none(),
            age_ms: millis(request.age),
            operation: Operation::Write(write),
        }
    }

    /// Builds the operation that assigns the dot. On a fallback node, it includes hints for the owners.
    pub(super) fn build_mint(&mut self, item: PutItem) -> Mint {
        let (request, owners) = (self.request, self.owners());
        let coordinator = request.coordinator;
        self.started = Instant::now();

        // If this node does not serve reads for the key, it acts as a fallback node and stores a hint for every owner.
        // During an ownership change, this node may itself be an old or new owner, so leave it out.
        let mut fallback_for = if owners.read.contains(&coordinator.id) { Vec::new() } else { owners.all() };
        fallback_for.retain(|node| *node != coordinator.id);

        Mint {
            storage_key: self.location.storage_key.clone(),
            request: request.request_id(&item),
            expires_at: request.expires_at(&item),
            seen: item.context.context,
            replaces_all: self.replaces,
            replaced_requests: item.context.request_ids,
            value: item.value.map(|value| value.0),
            was_replaced: false,
            has_read_peers: false,
            needs_caught_up: request.has_caught_up_owner(self.coordinators()),
            cutoff: request.settings.cutoff,
            hints: coordinator.replica.hint_keys(&self.location.storage_key, &fallback_for),
        }
    }

    /// Starts sending a version to the other owners.
    pub(super) fn replicate(&self, minted: Minted) -> Arc<Replication> {
        let (request, owners) = (self.request, self.owners());
        let coordinator = request.coordinator;

        let fallbacks = self.fallbacks();
        let is_writable = |node: NodeId| {
            let peer = coordinator.peer(node);
            if self.is_delete { peer.accepts_deletes() } else { peer.accepts_writes() }
        };
        let reachable = || fallbacks.reachable(coordinator);
        let (needed, is_remote) = (self.needed(), |node| request.settings.view.is_remote(node));
        let quorum = PutQuorum::start(needed, [owners.read, owners.other], is_writable, is_remote, reachable);
        let needs_other_sites = !has_quorums(owners, needed, |node| !is_remote(*node));
        let options = ReplicationOptions { holders: Vec::new(), replaces: self.replaces, needs_other_sites };
        let key = &self.location.storage_key;
        Replication::start(&coordinator.replicator, request.scope, key, minted, options, fallbacks, quorum)
    }

    /// Ends the current stage and starts the next one.
    pub(super) fn record_stage(&mut self, stage: Stage) {
        self.started = self.request.coordinator.record_stage(self.request.scope.stages, stage, self.started);
    }
}

/// Rejects a context that was not read from this key, because it would replace versions that the client has not seen.
fn check_context(context: &KeyContext, location: &KeyLocation) -> Result<(), ServeError> {
    if context.is_empty() {
        return Ok(());
    }
    if !context.is_valid() {
        return Err(ServeError::Invalid("the causal context is malformed: use one that a read returned".to_owned()));
    }
    if context.position != location.position {
        return Err(ServeError::Invalid("the causal context belongs to another key: read this key first".to_owned()));
    }
    Ok(())
}
