//! Decides whether this node coordinates a write, and forwards the write to another owner if it does not.

use tokio::time::Instant;

use crate::common::coverage::{self, Branch};
use crate::membership::members::peers::PeerError;
use crate::model::types::{Consistency, NodeId};
use crate::placement::cluster_info::MemberInfo;
use crate::placement::ring::Ring;
use crate::replication::coordinate::put_context::PutContext;
use crate::replication::coordinate::quorum_error;
use crate::replication::quorum::ReplicaFailure;
use crate::replication::stats::Stage;
use crate::storage::Health;
use crate::wire::rpc::{PutAck, PutItem, PutRequest, Reply, ServeError, Verb, WriteMode};

impl PutContext<'_> {
    /// Checks whether another node should coordinate the write. Before it returns `false`, this function waits for the
    /// startup check of the local store. The caller can then coordinate the write immediately.
    pub(super) async fn should_forward(&self, owners: &[NodeId]) -> Result<bool, ServeError> {
        let coordinator = self.coordinator;
        if owners.contains(&coordinator.id) {
            coordinator.replica.wait_for_startup_check(self.scope.deadline).await?;
            // A store that is catching up may hold stale versions, which a write would replicate to the other owners.
            let is_stale = !coordinator.replica.is_caught_up() && self.has_caught_up_owner(owners);
            return Ok(is_stale || self.has_healthier_owner(owners));
        }

        if owners.iter().any(|owner| coordinator.peer(*owner).is_connected()) || !self.may_act_as_fallback() {
            return Ok(true);
        }

        coordinator.replica.wait_for_startup_check(self.scope.deadline).await?;
        coverage::reached(Branch::FallbackCoordinator);
        coordinator.meters.fallback_writes.increment();
        Ok(false)
    }

    /// Checks whether another owner is connected and caught up.
    pub(super) fn has_caught_up_owner(&self, owners: &[NodeId]) -> bool {
        let mut others = owners.iter().filter(|owner| **owner != self.coordinator.id);
        others.any(|owner| {
            let state = self.coordinator.peer(*owner);
            state.is_connected() && !state.is_catching_up()
        })
    }

    /// Checks whether this node may coordinate as a fallback node. A node stores no data if its weight is zero or its
    /// site holds no copies.
    fn may_act_as_fallback(&self) -> bool {
        let view = &self.settings.view;
        let (member, ring) = (view.members().get(&self.coordinator.id), view.ring(self.settings.copies));
        let stores_data =
            |(member, ring): (&MemberInfo, &Ring)| member.weight > 0 && ring.has_copies_in(&member.zone.site());
        self.settings.sloppy && member.zip(ring).is_some_and(stores_data)
    }

    /// Returns the level for a forwarded write. A per-site level that means a plain majority here is sent as a count,
    /// because it would mean something else in another site, and nothing in an older release.
    fn forwarded_level(&self) -> Option<Consistency> {
        let (view, [needed, other]) = (&self.settings.view, self.settings.needed);
        let level = self.header.w.unwrap_or(self.settings.policy.w);
        if !level.is_per_site() || needed.is_per_site() {
            return self.header.w;
        }
        if !other.is_per_site() {
            return Some(Consistency::Count(needed.count()));
        }
        // A site is being added or removed. If the write may go to an owner in another site, only `each-quorum` makes
        // that owner wait for this site.
        let ring = view.ring(self.settings.copies);
        let stays_in_site = view.local_site().zip(ring).is_some_and(|(site, ring)| ring.has_copies_in(site));
        Some(if stays_in_site { level } else { Consistency::EACH_QUORUM })
    }

    /// Checks whether this owner's store is unwritable while another owner accepts writes.
    fn has_healthier_owner(&self, owners: &[NodeId]) -> bool {
        let is_unwritable =
            !matches!(self.coordinator.replica.health(), Health::Ok | Health::Slow { .. } | Health::LosingData { .. });
        is_unwritable
            && !self.is_forwarded
            && owners
                .iter()
                .any(|owner| *owner != self.coordinator.id && self.coordinator.peer(*owner).accepts_writes())
    }

    /// Forwards the write to another owner. After a failure, the next owner is tried only if the write was certainly
    /// not applied. If the write may have been applied, only the client may retry it, because this node cannot know
    /// whether the client has written a newer value in the meantime.
    pub(super) async fn forward(&self, item: PutItem, replaces: bool, owners: &[NodeId]) -> Result<PutAck, ServeError> {
        let coordinator = self.coordinator;
        let scope = self.scope;
        if self.is_forwarded {
            let text = "this node cannot coordinate the forwarded write: it is catching up, or the two nodes disagree about \
             the owners of the key";
            return Err(ServeError::Unavailable(text.to_owned()));
        }

        coordinator.meters.forwarded.increment();
        let expires_at = self.mode.expires_at.or_else(|| self.expires_at(&item).map(Some));
        let request = PutRequest {
            items: vec![item],
            w: self.forwarded_level(),
            retry: self.header.retry || coordinator.env.wall_ms() > self.settings.cutoff.until_ms,
            ..self.header.clone()
        };

        let build_request = |owner, mut put: PutRequest| {
            let is_old = coordinator.peer(owner).uses_first_protocol();
            let expires_at = expires_at.filter(|_| !is_old);
            if is_old {
                put.items
                    .iter_mut()
                    .for_each(|item| item.context = std::mem::take(&mut item.context).without_retry_flags());
            }
            WriteMode { replaces, expires_at }.request(put)
        };

        let mut failures = Vec::new();
        let mut others: Vec<NodeId> = owners.iter().copied().filter(|owner| *owner != coordinator.id).collect();
        let is_healthy = |owner: &NodeId| {
            let state = coordinator.peer(*owner);
            state.is_responsive() && state.accepts_writes() && !state.is_catching_up()
        };
        others.sort_by_key(|owner| (!is_healthy(owner), self.settings.view.is_remote(*owner)));
        for owner in others {
            let started = Instant::now();
            // Use only half of the remaining time, so that the client can still try another node.
            let options = scope.call_options(started + scope.deadline.saturating_duration_since(started) / 2);
            let response = coordinator.peers.request(owner, build_request(owner, request.clone()), options).await;
            coordinator.record_stage(scope.stages, Stage::PutForward, started);

            let PeerError { reason, maybe_executed } = match response {
                Ok(Reply::Put(mut outcomes)) if outcomes.len() == 1 => match outcomes.remove(0) {
                    Err(ServeError::Unavailable(reason) | ServeError::Overloaded(reason)) => {
                        PeerError { reason, maybe_executed: false }
                    }
                    outcome => return outcome,
                },
                Ok(Reply::Error(ServeError::Unavailable(reason) | ServeError::Overloaded(reason))) => {
                    PeerError { reason, maybe_executed: false }
                }
                Ok(Reply::Error(error)) => return Err(error),
                Ok(_) => PeerError { reason: "sent an unexpected response".to_owned(), maybe_executed: true },
                Err(error) => error,
            };

            coverage::reached(Branch::PutForwardFailed);
            failures.push(ReplicaFailure { node: owner, reason, maybe_applied: maybe_executed });
            if maybe_executed {
                break;
            }
        }

        let may_appear = failures.iter().any(|failure| failure.maybe_applied);
        Err(quorum_error(coordinator, Verb::Write, self.settings.needed[0], [], &failures, may_appear))
    }
}
