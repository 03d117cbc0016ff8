//! The write of one key: its owners and quorums, the protocol that it needs, and the operations that carry it out.
//! [`put`](mod@super::put) chooses the protocol, and [`write`](super::write) runs the steps of a write without consensus.

use std::sync::Arc;

use dynamomini_common::env::millis;
use dynamomini_membership::members::peer::{Access, PeerSnapshot, PeerState};
use dynamomini_model::storage_health::StorageHealth;
use dynamomini_model::types::{Consistency, NodeId};
use dynamomini_placement::cluster_info::MemberInfo;
use dynamomini_placement::quorum::Quorum;
use dynamomini_placement::ring::Ring;
use dynamomini_replica::locator::{KeyLocation, Owners};
use dynamomini_replica::{Mint, Minted};
use dynamomini_storage::Health;
use dynamomini_wire::consensus::{Attempt, Forwarded, Operation, Submission, Write};
use dynamomini_wire::error::ServeError;
use dynamomini_wire::rpc;
use dynamomini_wire::rpc::{KeyContext, PutItem, PutRequest, Request, WriteMode};
use dynamomini_wire::sync::TreeId;
use smallvec::SmallVec;

use crate::fanout::{Fallbacks, Replication, ReplicationOptions};
use crate::key_queue::Key;
use crate::machine::ResponseSender;
use crate::put_context::PutContext;
use crate::quorum::PutQuorum;
use crate::shared::Shared;
use crate::{consensus, has_quorums, joint_quorums, write_obstacle};

/// The coordinator's state for writing one key.
#[derive(Clone)]
pub struct KeyWrite {
    pub(crate) request: Arc<PutContext>,
    /// The index of the item in the request.
    pub(crate) index: usize,
    pub(crate) location: KeyLocation,
    tree: TreeId,
    /// Whether the write replaces all versions that a quorum holds.
    pub(crate) replaces: bool,
    /// Whether fallback nodes may coordinate the write and count towards W. Only a write that keeps the versions that it
    /// has not seen can do without the owners.
    pub(crate) is_sloppy: bool,
    pub(crate) is_delete: bool,
}

impl KeyWrite {
    /// Validates an item and locates its key.
    pub fn new(request: &Arc<PutContext>, index: usize, item: &PutItem) -> Result<Self, ServeError> {
        rpc::check_key(&item.key)?;
        rpc::check_value(item.value.as_ref().map_or(0, |value| value.len()))?;
        // Stored data may contain reserved keys, so they can be deleted.
        if item.value.is_some() && !request.settings.view.is_atomic(&request.header.namespace) {
            dynamomini_wire::atomic::check_unreserved(&item.key)?;
        }
        let keyspace = super::keyspace(&request.settings.view, &request.header.namespace)?;
        let location = request.shared.locator.locate(keyspace, &item.key);
        check_context(&item.context, &location)?;

        let settings = &request.settings;
        let replaces = request.replaces_all(item) || settings.last_wins() && item.condition.is_none();
        Ok(Self {
            request: request.clone(),
            index,
            tree: TreeId { partition: settings.view.partitions().of(location.position), copies: settings.copies },
            location,
            replaces,
            is_sloppy: settings.sloppy && !replaces && item.condition.is_none(),
            is_delete: item.value.is_none(),
        })
    }

    pub(crate) fn owners(&self) -> Owners<'_> {
        Owners::of(&self.request.settings.view, self.tree)
    }

    /// Returns the owners that may coordinate the write. A `local-quorum` write never leaves its site for that.
    pub(crate) fn coordinators(&self) -> &[NodeId] {
        self.request.settings.needed[0].eligible(self.owners().read)
    }

    /// Returns two write quorums: one for the owners that serve reads, and one for the other set of owners during an
    /// ownership change.
    pub(crate) fn needed(&self) -> [Quorum; 2] {
        joint_quorums(self.request.settings.needed, self.owners())
    }

    /// Checks whether the write must be ordered by consensus. If not, the write is replicated like an ordinary `put`.
    pub(crate) fn needs_consensus(&self, item: &PutItem) -> bool {
        let is_conditional = item.condition.is_some();
        if !self.replaces && !is_conditional {
            return false;
        }

        // A `local-quorum` write must not depend on other sites, even if its site holds most of the copies.
        let is_majority = |(needed, majority): (Quorum, Quorum)| needed.size() >= majority.size() && !needed.is_local();
        is_conditional || self.needed().into_iter().zip(self.majority()).all(is_majority)
    }

    fn majority(&self) -> [Quorum; 2] {
        let settings = &self.request.settings;
        consensus::majority(&settings.view, &settings.policy, self.owners())
    }

    fn fallbacks(&self) -> Fallbacks {
        let settings = &self.request.settings;
        Fallbacks {
            view: settings.view.clone(),
            copies: settings.sloppy.then_some(self.tree.copies),
            partition: self.tree.partition,
            includes_self: !self.owners().contains(self.request.shared.id),
        }
    }

    /// Checks whether this node must read from the other owners before writing. There are two cases. If the request is
    /// a retry, an owner may hold an earlier attempt of the write. If the request is an overwrite and the local clock
    /// is behind, an owner may hold a version with a later timestamp, which the overwrite must still replace.
    pub(crate) fn must_read_peers(&self) -> bool {
        self.request.header.retry || self.replaces && self.request.shared.gossip.clock_behind.is_set()
    }

    /// Returns the context for the response: the client's own context plus this write. It excludes versions that only
    /// the coordinator has seen.
    pub fn context_after(&self, item: &PutItem) -> KeyContext {
        let mut context = KeyContext { position: self.location.position, ..item.context.clone() };
        context.record_write(self.request.request_id(item));
        context
    }

    pub(crate) fn consensus_key(&self) -> Key {
        Key { namespace: self.request.header.namespace.clone(), location: self.location.clone() }
    }

    /// Builds the operation for consensus.
    pub fn submission(&self, item: PutItem) -> Submission {
        let request = &self.request;
        let write = Write {
            request: item.request.without_retry_flag(),
            retry: request.header.retry,
            resolves_duplicates: request.resolves_duplicates,
            expires_at: request.expires_at(&item),
            value: item.value,
            condition: item.condition,
            context: item.context,
            sees_newest_only: false,
        };
        let attempt = request.header.attempt.filter(|_| write.condition.is_some());
        let attempt = attempt.map(|number| Attempt { id: write.request, number });
        Submission {
            namespace: request.header.namespace.clone(),
            key: item.key,
            replicas: consensus::extra_replicas(self.needed()[0], self.majority()[0]),
            sites: request.settings.sites.clone(),
            sloppy: request.settings.sloppy && write.condition.is_none(),
            age_ms: millis(request.age),
            operation: Operation::Write(write),
            forwarded: attempt.map(|attempt| Box::new(Forwarded { attempt, age_ms: 0, more: Vec::new() })),
            known_values: None,
        }
    }

    /// Builds the operation that assigns the dot. On a fallback node, it includes hints for the owners.
    pub(crate) fn build_mint(&self, item: PutItem) -> Mint {
        let (request, owners) = (&self.request, self.owners());
        let shared = &request.shared;

        // If this node does not serve reads for the key, it acts as a fallback node and stores a hint for every owner.
        // During an ownership change, this node may itself be an old or new owner, so leave it out.
        let mut fallback_for = if owners.read.contains(&shared.id) { Vec::new() } else { owners.all() };
        fallback_for.retain(|node| *node != shared.id);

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
            needs_caught_up: self.has_caught_up_owner(),
            cutoff: request.settings.cutoff,
            hints: shared.replica.hint_keys(&self.location.storage_key, &fallback_for),
        }
    }

    /// Prepares sending a version to the other owners. The result goes to `sender`.
    pub(crate) fn replication(&self, minted: Minted, sender: ResponseSender) -> Replication {
        let (request, owners) = (&self.request, self.owners());
        let shared = &request.shared;

        let fallbacks = self.fallbacks();
        let obstacle = |node| write_obstacle(shared, node, self.is_delete);
        let reachable = || fallbacks.reachable(shared);
        let (needed, is_remote) = (self.needed(), |node| request.settings.view.is_remote(node));
        let absent = request.settings.view.catalog().absent_member();
        let quorum = PutQuorum::start(needed, [owners.read, owners.other], absent, obstacle, is_remote, reachable);
        let needs_other_sites = !has_quorums(owners, needed, |node| !is_remote(*node));
        let options = ReplicationOptions {
            replaces: self.replaces,
            is_sloppy: self.is_sloppy,
            needs_other_sites,
            ..ReplicationOptions::default()
        };
        let report =
            move |replication: &Replication, shared: &Shared| sender.send(replication.outcome(needed[0], shared));
        let (scope, key) = (request.scope.borrow().detach(), self.location.storage_key.clone());
        Replication::new(scope, key, minted, options, fallbacks, quorum, report)
    }

    /// Returns the other owners that may coordinate the write, best first.
    pub(crate) fn other_coordinators(&self) -> SmallVec<[NodeId; 3]> {
        let PutContext { shared, settings, .. } = &*self.request;
        let mut others: SmallVec<[NodeId; 3]> =
            self.coordinators().iter().copied().filter(|owner| *owner != shared.id).collect();
        others.sort_by_key(|owner| {
            let peer = shared.peer(*owner);
            let is_healthy = peer.state() == PeerState::Responsive
                && peer.accepts(Access::Write)
                && peer.storage() != StorageHealth::CatchingUp;
            (!is_healthy, peer.storage() == StorageHealth::Slow, settings.view.is_remote(*owner))
        });
        others
    }

    /// Checks whether another owner that may coordinate the write satisfies a condition.
    fn has_other_coordinator(&self, condition: impl Fn(PeerSnapshot) -> bool) -> bool {
        let shared = &self.request.shared;
        self.coordinators().iter().any(|owner| *owner != shared.id && condition(shared.peer(*owner)))
    }

    fn has_caught_up_owner(&self) -> bool {
        self.has_other_coordinator(|owner| owner.is_connected() && owner.storage() != StorageHealth::CatchingUp)
    }

    /// Checks whether this owner should leave the write to another one, because of the state of its store.
    pub(crate) fn has_better_coordinator(&self) -> bool {
        let replica = &self.request.shared.replica;
        let is_writable = matches!(replica.health(), Health::Ok | Health::Slow { .. } | Health::LosingData { .. })
            && (self.is_delete || !replica.is_full());
        // A store that is catching up may hold stale versions, which a write would replicate to the other owners.
        !replica.is_caught_up() && self.has_caught_up_owner()
            || !is_writable
                && !self.request.is_forwarded
                && self.has_other_coordinator(|owner| owner.accepts(Access::Write))
    }

    /// Checks whether this node coordinates the write as a fallback node, because no owner is connected. A node stores
    /// no data if its weight is zero or its site holds no copies.
    pub(crate) fn must_act_as_fallback(&self) -> bool {
        let PutContext { shared, settings, .. } = &*self.request;
        let (member, ring) = (settings.view.members().get(&shared.id), settings.view.ring(settings.copies));
        let stores_data =
            |(member, ring): (&MemberInfo, &Ring)| member.weight > 0 && ring.has_copies_in(&member.zone.site());
        self.is_sloppy
            && member.zip(ring).is_some_and(stores_data)
            && !self.has_other_coordinator(|owner| owner.is_connected())
    }

    /// Builds the request that lets another owner coordinate the write.
    pub(crate) fn forwarded_request(&self, item: PutItem) -> Request {
        let request = &self.request;
        let expires_at = request.mode.expires_at.or_else(|| request.expires_at(&item).map(Some));
        let mode = WriteMode { replaces: request.replaces_all(&item), expires_at };
        let retry = request.header.retry || request.shared.env.wall_ms() > request.settings.cutoff.until_ms;
        let (items, w) = (vec![item], self.forwarded_level());
        mode.request(PutRequest { items, w, retry, attempt: None, ..request.header.clone() })
    }

    /// Returns the level for a forwarded write. A per-site level that means a plain majority here is sent as a count,
    /// because it would mean something else in another site.
    fn forwarded_level(&self) -> Option<Consistency> {
        let PutContext { settings, header, .. } = &*self.request;
        let (view, [needed, other]) = (&settings.view, settings.needed);
        let level = header.w.unwrap_or(settings.policy.w);
        if !level.is_per_site() || needed.is_per_site() {
            return header.w;
        }
        if !other.is_per_site() {
            return Some(Consistency::Count(needed.count()));
        }
        // A site is being added or removed. If the write may go to an owner in another site, only `each-quorum` makes
        // that owner wait for this site.
        let ring = view.ring(settings.copies);
        let stays_in_site = view.local_site().zip(ring).is_some_and(|(site, ring)| ring.has_copies_in(site));
        Some(if stays_in_site { level } else { Consistency::EACH_QUORUM })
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
