//! The write of one key: assign a dot and store the version locally, replicate it, and acknowledge at W.
//!
//! [`KeyWrite::run_from`] shows the whole flow. Most writes need no preparation, so `put_batcher` runs them in batches,
//! using the same steps: [`KeyWrite::build_mint`], [`KeyWrite::on_stored`] and [`KeyWrite::on_decided`]. A write
//! continues in a task of its own if the coordinator must first read from the other owners, or must store the version a
//! second time.

use std::sync::Arc;

use tokio::time::{Instant, timeout_at};
use tracing::{Instrument, Span};

use crate::common::env::millis;
use crate::model::types::NodeId;
use crate::model::version::{Context, RequestId};
use crate::placement::quorum::Quorum;
use crate::replication::coordinate::consensus::{self, Availability};
use crate::replication::coordinate::consensus_queue::{Key, Pending};
use crate::replication::coordinate::fanout::{Fallbacks, Replication, ReplicationOptions};
use crate::replication::coordinate::put_context::{PutContext, replaces_all};
use crate::replication::coordinate::scope::RequestScope;
use crate::replication::coordinate::{ClientKind, has_quorums, joint_quorums, overwrite, peer_read};
use crate::replication::quorum::PutQuorum;
use crate::replication::replica::locator::{KeyLocation, Owners};
use crate::replication::replica::{Mint, MintResult, Minted};
use crate::replication::stats::Stage;
use crate::wire::consensus::{Applied, Operation, Submission, Write};
use crate::wire::rpc::{self, KeyContext, PutAck, PutItem, ServeError};
use crate::wire::sync::TreeId;

/// The coordinator's state for writing one key.
pub(super) struct KeyWrite {
    request: Arc<PutContext>,
    /// The index of this item in the request.
    index: usize,
    location: KeyLocation,
    tree: TreeId,
    /// Whether the write replaces all versions that a quorum holds.
    replaces: bool,
    is_delete: bool,
    /// The context to return: the client's own context plus this write. It excludes versions that only the coordinator
    /// has seen.
    client_context: KeyContext,
    /// The start time of the current stage.
    started: Instant,
}

/// The step at which a write continues in a task of its own.
pub(super) enum WriteStep {
    /// Start from the beginning.
    Prepare(Box<PutItem>),
    /// The local replica lacks versions that the client has seen. Read from the other owners before assigning a dot.
    ReadPeersFirst(Box<Mint>),
    /// Wait for the replication to finish.
    Finish(Arc<Replication>),
}

impl KeyWrite {
    pub(super) fn new(request: &Arc<PutContext>, index: usize, item: &PutItem) -> Result<Self, ServeError> {
        rpc::check_key(&item.key)?;
        rpc::check_value(item.value.as_ref().map_or(0, |value| value.len()))?;
        let keyspace = super::keyspace(&request.settings.view, &request.header.namespace)?;
        let location = request.coordinator.locator.locate(keyspace, &item.key);
        check_context(&item.context, &location)?;

        let settings = &request.settings;
        Ok(Self {
            request: request.clone(),
            index,
            tree: TreeId { partition: settings.view.partitions().of(location.position), copies: settings.copies },
            location,
            replaces: replaces_all(request.mode, item) || settings.last_wins() && item.condition.is_none(),
            is_delete: item.value.is_none(),
            client_context: KeyContext::default(),
            started: request.scope().arrived,
        })
    }

    pub(super) fn scope(&self) -> RequestScope<'_> {
        self.request.scope()
    }

    fn owners(&self) -> Owners<'_> {
        Owners::of(&self.request.settings.view, self.tree)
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
        match consensus::availability(&self.request.coordinator, self.owners(), majority) {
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
        let coordinator = &self.request.coordinator;
        let owners = self.owners().read;
        let is_up = |owner: &NodeId| coordinator.peer(*owner).accepts_writes();
        let coverable = owners.iter().filter(|owner| !is_up(owner) && !self.request.settings.view.is_remote(**owner));
        let covered: Vec<&NodeId> = coverable.take(self.fallbacks().reachable(coordinator).len()).collect();
        self.needed()[0].is_met(owners, |owner| is_up(owner) || covered.contains(&owner))
    }

    /// Returns the owners that may coordinate the write. A `local-quorum` write never leaves its site for that.
    fn coordinators(&self) -> &[NodeId] {
        self.request.settings.needed[0].eligible(self.owners().read)
    }

    /// Submits the write to consensus, and completes it with the result.
    pub(super) fn propose(mut self, item: PutItem) {
        let request = self.request.clone();
        let (id, mut context) = (item.request.without_retry_flag(), item.context.clone());
        let write = Write {
            request: id,
            retry: request.header.retry,
            resolves_duplicates: request.resolves_duplicates,
            expires_at: request.expires_at(&item),
            value: item.value,
            condition: item.condition,
            context: item.context,
            sees_newest_only: request.client_kind == ClientKind::SingleValue,
        };
        let submission = Submission {
            namespace: request.header.namespace.clone(),
            key: item.key,
            replicas: consensus::extra_replicas(self.needed()[0], self.majority()[0]),
            sites: request.settings.sites.clone(),
            sloppy: request.settings.sloppy && write.condition.is_none(),
            age_ms: millis(request.age),
            operation: Operation::Write(write),
        };
        let key = Key { namespace: request.header.namespace.clone(), location: self.location.clone() };

        let respond = move |result| {
            self.record_stage(Stage::PutQuorum);
            let outcome = match result {
                Ok(Applied::Written { ballot, is_current, acks }) => {
                    context.position = self.location.position;
                    context.record_write(id);
                    // Add the ballot to the returned context only if this write's value is the chosen value. If a later
                    // write has replaced the value, the ballot would let the client overwrite a value that it has not
                    // seen.
                    if is_current {
                        context.context.add(ballot.dot());
                    }
                    Ok(PutAck { context, dot: ballot.dot(), acks })
                }
                Ok(_) => Err(ServeError::Internal("a write returned an unexpected result type".to_owned())),
                Err(error) => Err(error),
            };
            self.complete(outcome);
        };
        let _entered = request.span.enter();
        consensus::submit(&request.coordinator, key, Pending::new(submission, request.scope(), Box::new(respond)));
    }

    /// Checks whether this node can assign a dot immediately, without forwarding or reading first.
    pub(super) fn is_plain(&self, item: &PutItem) -> bool {
        let coordinator = &self.request.coordinator;
        let owners = self.coordinators();
        let is_ready = coordinator.replica.is_caught_up() && !coordinator.replica.gate().is_startup_check_pending();
        let coordinates = is_ready && owners.contains(&coordinator.id) && !self.request.has_healthier_owner(owners);
        coordinates && item.condition.is_none() && !self.must_read_first(item) && !self.must_read_peers()
    }

    fn must_read_first(&self, item: &PutItem) -> bool {
        replaces_all(self.request.mode, item) && overwrite::has_old_owner(&self.request.coordinator, self.owners().read)
    }

    /// Checks whether this node must read from the other owners before writing. There are two cases. If the request is
    /// a retry, an owner may hold an earlier attempt of the write. If the request is an overwrite and the local clock
    /// is behind, an owner may hold a version with a later timestamp, which the overwrite must still replace.
    fn must_read_peers(&self) -> bool {
        self.request.header.retry || self.replaces && self.request.coordinator.gossip.clock_behind.is_set()
    }

    /// Builds the operation that assigns the dot. On a fallback node, it includes hints for the owners.
    pub(super) fn build_mint(&mut self, item: PutItem) -> Mint {
        let request = &*self.request;
        let coordinator = &request.coordinator;
        let request_id = request.request_id(&item);
        self.started = Instant::now();
        self.client_context = KeyContext { position: self.location.position, ..item.context.clone() };
        self.client_context.record_write(request_id);

        let owners = self.owners();
        // If this node does not serve reads for the key, it acts as a fallback node and stores a hint for every owner.
        // During an ownership change, this node may itself be an old or new owner, so leave it out.
        let mut fallback_for = if owners.read.contains(&coordinator.id) { Vec::new() } else { owners.all() };
        fallback_for.retain(|node| *node != coordinator.id);

        let expires_at = request.expires_at(&item);

        Mint {
            storage_key: self.location.storage_key.clone(),
            seen: item.context.context,
            replaces_all: self.replaces,
            request: request_id,
            replaced_requests: item.context.request_ids,
            expires_at,
            value: item.value.map(|value| value.0),
            was_replaced: false,
            has_read_peers: false,
            needs_caught_up: request.has_caught_up_owner(self.coordinators()),
            cutoff: request.settings.cutoff,
            hints: coordinator.replica.hint_keys(&self.location.storage_key, &fallback_for),
        }
    }

    /// Returns the span for this write's share of a batched storage operation.
    pub(super) fn storage_span(&self) -> Span {
        tracing::debug_span!(parent: &self.request.span, "storage_write", op = "mint")
    }

    /// Starts replicating a version that was stored locally.
    pub(super) fn on_stored(&mut self, minted: Minted) -> Arc<Replication> {
        self.replaces &= minted.may_replace;
        self.record_stage(Stage::PutLocal);
        self.replicate(minted)
    }

    fn replicate(&self, minted: Minted) -> Arc<Replication> {
        let request = &*self.request;
        let coordinator = &request.coordinator;
        let owners = self.owners();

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
        let _entered = request.span.enter();
        Replication::start(
            &coordinator.replicator,
            request.scope(),
            &self.location.storage_key,
            minted,
            options,
            fallbacks,
            quorum,
        )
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

    /// Returns two write quorums: one for the owners that serve reads, and one for the other set of owners during an
    /// ownership change.
    fn needed(&self) -> [Quorum; 2] {
        joint_quorums(self.request.settings.needed, self.owners())
    }

    /// Completes the write once its quorum is met or can no longer be met.
    pub(super) fn on_decided(mut self, replication: Arc<Replication>) {
        if replication.missed().is_some() || !replication.try_detach() {
            return self.spawn_from(WriteStep::Finish(replication));
        }

        let outcome = self.outcome(&replication);
        self.record_stage(Stage::PutRest);
        self.complete(outcome);
    }

    /// Returns the result for the client, given the responses so far.
    fn outcome(&mut self, replication: &Replication) -> Result<PutAck, ServeError> {
        self.record_stage(Stage::PutQuorum);
        let acks = replication.acks(self.needed()[0])?;
        Ok(PutAck { context: std::mem::take(&mut self.client_context), dot: replication.minted.dot, acks })
    }

    fn record_stage(&mut self, stage: Stage) {
        self.started = self.request.coordinator.record_stage(self.scope().stages, stage, self.started);
    }

    pub(super) fn complete(self, outcome: Result<PutAck, ServeError>) {
        self.request.set_outcome(self.index, outcome);
        self.request.release();
    }

    /// Continues the write in a task of its own.
    pub(super) fn spawn_from(mut self, step: WriteStep) {
        let env = self.request.coordinator.env.clone();
        let span = self.request.span.clone();
        let task = async move {
            let outcome = self.run_from(step).await;
            self.complete(outcome);
        };
        env.spawn("put", task.instrument(span));
    }

    /// Runs the write to completion, starting at `step`.
    async fn run_from(&mut self, step: WriteStep) -> Result<PutAck, ServeError> {
        let mint = match step {
            WriteStep::Prepare(mut item) => {
                if item.condition.is_some() {
                    return self.forward_to_old_owner(*item).await;
                }
                let replaces_all = self.read_first(&mut item).await;
                let owners = self.coordinators();
                if self.request.should_forward(owners).await? {
                    return self.request.forward(*item, replaces_all, owners).await;
                }
                self.prepare(*item).await?
            }
            WriteStep::ReadPeersFirst(stale_mint) => self.refresh_from_peers(*stale_mint).await?,
            WriteStep::Finish(replication) => return self.finish(replication).await,
        };

        let minted = self.mint(mint).await?;
        let replication = self.on_stored(minted);
        self.finish(replication).await
    }

    /// Forwards a conditional write to the owners whose release predates consensus. As long as those owners are a
    /// majority, they can decide the write among themselves.
    async fn forward_to_old_owner(&self, item: PutItem) -> Result<PutAck, ServeError> {
        let mut owners = self.owners().read.to_vec();
        owners.retain(|owner| self.request.coordinator.peer(*owner).predates_consensus());
        self.request.forward(item, false, &owners).await
    }

    /// Prepares an overwrite if any owner runs an old release. Such an owner cannot report the versions that a write
    /// failed to replace, so this method reads the key and adds the key's current versions to the write's context.
    /// Returns whether the write must still replace all versions, rather than only those in its context.
    async fn read_first(&mut self, item: &mut PutItem) -> bool {
        if !self.must_read_first(item) {
            return replaces_all(self.request.mode, item);
        }

        let request = &*self.request;
        overwrite::read_first(&request.coordinator, &request.header.namespace, item, request.scope()).await;
        self.replaces = item.context.is_empty() || request.settings.last_wins();
        item.context.is_empty()
    }

    /// Builds the operation that assigns the dot, after reading from the other owners if the write requires it.
    async fn prepare(&mut self, item: PutItem) -> Result<Mint, ServeError> {
        let has_read_peers = self.must_read_peers();
        let was_replaced = has_read_peers && self.read_peers(item.request).await?;
        Ok(Mint { was_replaced, has_read_peers, ..self.build_mint(item) })
    }

    async fn refresh_from_peers(&self, mint: Mint) -> Result<Mint, ServeError> {
        let was_replaced = self.read_peers(mint.request).await?;
        Ok(Mint { was_replaced, has_read_peers: true, ..mint })
    }

    /// Merges the other owners' records of the key into the local replica. Returns whether any owner reports that an
    /// earlier attempt of this write was stored and has since been overwritten.
    async fn read_peers(&self, request_id: RequestId) -> Result<bool, ServeError> {
        let request = &*self.request;
        let storage_key = &self.location.storage_key;
        let _permit = request.peer_read_permits.acquire().await;

        let request_id = if request.is_retry { request_id.sent_twice() } else { request_id.without_retry_flag() };
        // This call is made for its side effect: the local replica stores a retry marker, which records that the
        // request was retried. The result is not needed, because minting checks the local deduplication table again.
        request.coordinator.replica.was_replaced(storage_key, request_id)?;
        Ok(peer_read::read_peers(
            &request.coordinator,
            storage_key,
            Some(request_id),
            self.owners(),
            request.settings.needed,
            self.scope(),
        )
        .await)
    }

    /// Assigns a dot and stores the version locally. If this replica is behind, reads from the other owners first.
    async fn mint(&self, mut mint: Mint) -> Result<Minted, ServeError> {
        let coordinator = &self.request.coordinator;
        loop {
            let minted = timeout_at(self.scope().deadline, coordinator.replica.mint(vec![mint])).await;
            let missing = || ServeError::Internal("the local replica returned no result for the write".to_owned());
            match minted.map_err(|_| slow_storage())??.pop().ok_or_else(missing)?? {
                MintResult::Behind(stale_mint) => mint = self.refresh_from_peers(*stale_mint).await?,
                MintResult::Done(minted) => return Ok(minted),
            }
        }
    }

    /// Waits for the quorum, and lets replication to the remaining replicas finish in the background. If the replicas
    /// report versions that an overwrite failed to replace, the overwrite is written a second time.
    async fn finish(&mut self, mut replication: Arc<Replication>) -> Result<PutAck, ServeError> {
        let deadline = self.scope().deadline;
        replication.decide(deadline).await;

        if let Some(missed) = replication.missed() {
            replication.detach().await;
            replication = self.replicate(self.rewrite(&missed, &replication.minted).await?);
            replication.decide(deadline).await;
        }

        let outcome = self.outcome(&replication);
        replication.detach().await;
        self.record_stage(Stage::PutRest);
        outcome
    }

    /// Stores the version again, with a context that also covers the versions that the coordinator had missed.
    async fn rewrite(&self, missed: &Context, minted: &Minted) -> Result<Minted, ServeError> {
        let coordinator = &self.request.coordinator;
        let scope = self.scope();
        coordinator.meters.replaced_again.increment();
        // Read the missed versions from the other owners. This node thereby learns their request IDs, and can recognize
        // delayed duplicates of those writes.
        peer_read::read_peers(
            coordinator,
            &self.location.storage_key,
            None,
            self.owners(),
            self.request.settings.needed,
            scope,
        )
        .await;

        let written = timeout_at(scope.deadline, overwrite::supersede(coordinator, &self.location, minted, missed));
        let slow = |_| Err(ServeError::Deadline("the storage is slow".to_owned()));
        let written = written.await.unwrap_or_else(slow);
        // A quorum already stores the write, as a sibling of the versions that it should have replaced.
        written.map_err(|error| {
            ServeError::Uncertain(format!("the write was stored but did not replace all existing versions: {error}"))
        })
    }
}

/// Returns the error for a version that was not stored locally before its deadline.
pub(super) fn slow_storage() -> ServeError {
    ServeError::Deadline("the coordinator's storage is slow; the write may still be applied".to_owned())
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
