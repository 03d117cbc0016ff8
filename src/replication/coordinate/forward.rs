//! Whether this node coordinates a write, and handing it to another owner if not.

use tokio::time::Instant;

use crate::membership::members::peers::PeerError;
use crate::model::types::NodeId;
use crate::replication::coordinate::coordination::Coordination;
use crate::replication::coordinate::quorum_error;
use crate::replication::quorum::Miss;
use crate::replication::stats::Stage;
use crate::storage::Health;
use crate::wire::rpc::{PutAck, PutItem, PutRequest, Reply, ServeError, Verb, WriteMode};

impl Coordination {
    /// Whether another node is to coordinate a write. Otherwise this one is ready to.
    pub(super) async fn belongs_elsewhere(&self, owners: &[NodeId]) -> Result<bool, ServeError> {
        let coordinator = &self.coordinator;
        if owners.contains(&coordinator.id) {
            coordinator.replica.decided(self.scope().deadline).await?;
            // What it has may be old, and what it names would take that along to the others.
            let is_stale = !coordinator.replica.is_whole() && self.has_trusted(owners);
            return Ok(is_stale || self.is_better_elsewhere(owners));
        }

        if owners.iter().any(|owner| coordinator.peer(*owner).is_connected()) || !self.may_stand_in() {
            return Ok(true);
        }

        coordinator.replica.decided(self.scope().deadline).await?;
        coordinator.meters.stand_ins.increment();
        Ok(false)
    }

    /// Whether there are other owners that can be relied on for what they hold.
    pub(super) fn has_trusted(&self, owners: &[NodeId]) -> bool {
        let mut others = owners.iter().filter(|owner| **owner != self.coordinator.id);
        others.any(|owner| {
            let state = self.coordinator.peer(*owner);
            state.is_connected() && !state.is_catching_up()
        })
    }

    /// Whether this node, which does not own the key, may take it by itself. One without weight keeps nothing.
    fn may_stand_in(&self) -> bool {
        self.terms.sloppy && self.terms.view.members().get(&self.coordinator.id).is_some_and(|member| member.weight > 0)
    }

    /// Whether the storage of this owner is known to take no writes, and that of another to take them.
    pub(super) fn is_better_elsewhere(&self, owners: &[NodeId]) -> bool {
        let sick =
            !matches!(self.coordinator.replica.health(), Health::Ok | Health::Slow { .. } | Health::LosingData { .. });
        sick && !self.is_forwarded
            && owners
                .iter()
                .any(|owner| *owner != self.coordinator.id && self.coordinator.peer(*owner).accepts_writes())
    }

    /// Hands the write to another owner, and to the next where it certainly was not executed. Where it may have been,
    /// only the client goes on elsewhere: it knows whether it still waits, and this node could bring a write that the
    /// client has replaced since.
    pub(super) async fn forward(&self, item: PutItem, replaces: bool, owners: &[NodeId]) -> Result<PutAck, ServeError> {
        let coordinator = &self.coordinator;
        let scope = self.scope();
        if self.is_forwarded {
            let text = "this node coordinates no writes of the key now: it catches up, or is no owner and the sender \
                        thought so, since their configurations differ";
            return Err(ServeError::Unavailable(text.to_owned()));
        }

        coordinator.meters.forwarded.increment();
        let until = self.mode.until.or_else(|| self.expires_at(&item).map(Some));
        let request = PutRequest {
            items: vec![item],
            retry: self.head.retry || coordinator.env.wall_ms() > self.terms.extent.until_ms,
            ..self.head.clone()
        };

        let ask = |owner, mut put: PutRequest| {
            let is_old = coordinator.peer(owner).uses_first_protocol();
            let until = until.filter(|_| !is_old);
            if is_old {
                put.items
                    .iter_mut()
                    .for_each(|item| item.context = std::mem::take(&mut item.context).without_retry_flags());
            }
            WriteMode { replaces, until }.request(put)
        };

        let mut misses = Vec::new();
        let others = owners.iter().filter(|owner| **owner != coordinator.id);
        let well = |owner: &&NodeId| {
            let state = coordinator.peer(**owner);
            state.is_responsive() && state.accepts_writes() && !state.is_catching_up()
        };
        let (well, rest): (Vec<NodeId>, Vec<NodeId>) = others.partition(well);

        for owner in well.into_iter().chain(rest) {
            let began = Instant::now();
            // Silence must leave the client time for others.
            let options = scope.until(began + scope.deadline.saturating_duration_since(began) / 2);
            let answer = coordinator.peers.request(owner, ask(owner, request.clone()), options).await;
            coordinator.passed(scope.stages, Stage::PutForward, began);

            let PeerError { reason: why, maybe_executed: maybe } = match answer {
                Ok(Reply::Put(mut outcomes)) if outcomes.len() == 1 => match outcomes.remove(0) {
                    Err(ServeError::Unavailable(why) | ServeError::Overloaded(why)) => {
                        PeerError { reason: why, maybe_executed: false }
                    }
                    outcome => return outcome,
                },
                Ok(Reply::Error(ServeError::Unavailable(why) | ServeError::Overloaded(why))) => {
                    PeerError { reason: why, maybe_executed: false }
                }
                Ok(Reply::Error(error)) => return Err(error),
                Ok(_) => PeerError { reason: "sent a reply of the wrong kind".to_owned(), maybe_executed: true },
                Err(error) => error,
            };

            misses.push(Miss { node: owner, why, maybe });
            if maybe {
                break;
            }
        }

        let maybe = misses.iter().any(|miss| miss.maybe);
        Err(quorum_error(coordinator, Verb::Write, self.terms.needed[0], [], &misses, maybe))
    }
}
