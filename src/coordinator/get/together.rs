//! Reads many keys with one call to each replica.
//!
//! This is the first step of a [read](crate::read), without the cost of a state machine for each key. It handles only the
//! usual outcome: the values are small, and nearby replicas agree on them at once. Every other key is left to its own read.

use std::time::Duration;

use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_common::knobs::Knob;
use dynamomini_membership::members::peers::{PeerError, unexpected};
use dynamomini_model::record;
use dynamomini_model::record::PartialState;
use dynamomini_model::types::{NodeId, TraceId};
use dynamomini_replica::fetch::FetchOptions;
use dynamomini_replica::locator::{KeyLocation, Owners, key_ref};
use dynamomini_replica::stats::Stage;
use dynamomini_replica::stored::decode_one;
use dynamomini_storage::StorageKey;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::rpc;
use dynamomini_wire::rpc::{Fetched, KeyRead, Reply, Request};
use dynamomini_wire::sync::TreeId;
use futures_util::future::join_all;
use smallvec::SmallVec;
use tokio::time::{Instant, timeout_at};

use crate::get::Get;
use crate::quorum::Role;
use crate::read_level::{ReadLevel, ReadMode, Replicas};
use crate::scope::RequestScope;
use crate::{limits, ring_of};

/// The number of keys from which a request is worth reading in this way. Fewer keys have their own reads, which hedge sooner.
const KEYS_MIN: usize = 16;
/// The number of keys that are requested at a time.
const STEP_KEYS: usize = 512;
/// The size after which a step takes no further key, so that its messages fit into a lane.
const STEP_BYTES: usize = limits::LANE_FRAME_MAX / 2;

/// The keys of a step that one replica is asked for.
struct Call {
    node: NodeId,
    digest_only: bool,
    keys: Vec<StorageKey>,
}

/// The indexes of the calls that read a key. The first one returns the record, and the others return digests.
type CallIndexes = SmallVec<[usize; 2]>;

/// The responses to a call that have not been used yet.
type Responses = std::vec::IntoIter<Result<Fetched, ServeError>>;

impl Get {
    /// Returns one result for each key, which is `None` if the key needs its own read.
    pub(super) async fn read_together(&self, keys: &[Blob], scope: RequestScope<'_>) -> Vec<Option<KeyRead>> {
        let mut results = Vec::with_capacity(keys.len());
        if keys.len() >= Knob::ListingSize.size(KEYS_MIN) && !self.needed.needs_several_sites() {
            while results.len() < keys.len()
                && let Some(step) = self.read_step(&keys[results.len()..], scope).await
            {
                results.extend(step);
            }
        }
        results.resize_with(keys.len(), || None);
        results
    }

    /// Reads the first keys. Returns `None` if a replica is slow or fails.
    async fn read_step(&self, keys: &[Blob], scope: RequestScope<'_>) -> Option<Vec<Option<KeyRead>>> {
        let coordinator = &self.coordinator;
        let ring = ring_of(&self.view, self.copies).ok()?;
        let level_at = |position| {
            let tree = TreeId { partition: ring.partitions().of(position), copies: self.copies };
            ReadLevel::strongest(&self.policy, Owners::of(&self.view, tree), self.needed, self.is_strict)
        };
        let level = level_at(coordinator.locator.locate(&self.keyspace, keys.first()?).position);
        let mut calls: Vec<Call> = Vec::new();
        let mut calls_by_owners: Vec<(&[NodeId], CallIndexes)> = Vec::new();
        let mut planned = Vec::with_capacity(keys.len().min(STEP_KEYS));
        let mut bytes = 0;

        for key in keys.iter().take(STEP_KEYS) {
            rpc::check_key(key).ok()?;
            let location = coordinator.locator.locate(&self.keyspace, key);
            let replicas = Replicas { ring, partition: ring.partitions().of(location.position) };
            // The levels differ while some of the partitions change owners.
            let indexes = if level_at(location.position).mode != level.mode {
                CallIndexes::new()
            } else if let Some((_, indexes)) = calls_by_owners.iter().find(|(known, _)| *known == replicas.owners()) {
                indexes.clone()
            } else {
                let indexes = self.choose_calls(replicas, &location, level, &mut calls);
                calls_by_owners.push((replicas.owners(), indexes.clone()));
                indexes
            };
            for index in &indexes {
                calls[*index].keys.push(location.storage_key.clone());
            }
            bytes += location.storage_key.key.len();
            planned.push((location, indexes));
            if bytes >= STEP_BYTES {
                break;
            }
        }

        let started = Instant::now();
        let nodes: SmallVec<[NodeId; 4]> = calls.iter().map(|call| call.node).collect();
        let responses = join_all(calls.into_iter().map(|call| self.send(call, level, scope)));
        let hedge_at = scope.deadline.min(started + coordinator.read_hedge.max_delay(Duration::ZERO));
        let responses = timeout_at(hedge_at, responses).await.ok()?;
        let mut responses = match responses.into_iter().collect::<Result<Vec<Responses>, PeerError>>() {
            Ok(responses) => responses,
            Err(error) => {
                tracing::debug!(request = %scope.trace, %error, "failed to read keys together; will read each of them");
                return None;
            }
        };
        coordinator.record_stage(scope.stages, Stage::GetQuorum, started.elapsed());

        let wall_ms = coordinator.env.expiry_ms();
        let to_result = |(location, indexes): (KeyLocation, CallIndexes)| {
            let fetched: SmallVec<[Option<Fetched>; 2]> =
                indexes.iter().map(|index| responses[*index].next()?.ok()).collect();
            let found = self.agreed_state(&location, &fetched, nodes[*indexes.first()?])?;
            // A linearizable read must delete an expired key first.
            if level.is_linearizable() && found.state.has_expired(self.policy.conflict, wall_ms) {
                return None;
            }
            coverage::reached(Branch::KeysReadTogether);
            Some(self.to_result(&location, &found, wall_ms))
        };
        Some(planned.into_iter().map(to_result).collect())
    }

    /// Returns the calls to the preferred quorum of a key, and adds the missing ones to `calls`. Returns none if a read of
    /// that quorum would be hedged or spread over several lanes.
    fn choose_calls(
        &self,
        replicas: Replicas<'_>,
        location: &KeyLocation,
        level: ReadLevel,
        calls: &mut Vec<Call>,
    ) -> CallIndexes {
        let coordinator = &self.coordinator;
        let (candidates, rtt) = replicas.candidates(coordinator, &location.storage_key.key, level);
        let is_usable =
            |(node, role): &(NodeId, Role)| *role == Role::Owner && coordinator.peer(*node).accepts_batches();
        let quorum = candidates.get(..usize::from(level.needed.size())).unwrap_or_default();
        if level.mode == ReadMode::Joint || coordinator.read_hedge.is_far(rtt) || !quorum.iter().all(is_usable) {
            return CallIndexes::new();
        }

        let call_index = |(rank, (node, _)): (usize, &(NodeId, Role))| {
            let digest_only = rank > 0;
            calls.iter().position(|call| call.node == *node && call.digest_only == digest_only).unwrap_or_else(|| {
                calls.push(Call { node: *node, digest_only, keys: Vec::new() });
                calls.len() - 1
            })
        };
        quorum.iter().enumerate().map(call_index).collect()
    }

    /// Requests digests, or records without large values.
    async fn send(&self, call: Call, level: ReadLevel, scope: RequestScope<'_>) -> Result<Responses, PeerError> {
        let Call { node, digest_only, keys } = call;
        let coordinator = &self.coordinator;
        let confirmed = level.is_confirmed();
        let deadline = Instant::now() + coordinator.timeouts.replica;
        if node == coordinator.id {
            let options = FetchOptions { digest_only, confirmed, header_only: true };
            return Ok(coordinator.replica.fetch_served(keys, options, deadline).await?.into_iter());
        }
        let keys = keys.iter().map(|key| (TraceId::NONE, key_ref(key))).collect();
        let request = Request::FetchHeaders { keys, digest_only, confirmed };
        match coordinator.peers.request(node, request, scope.call_options(deadline)).await? {
            Reply::Fetch(responses) => Ok(responses.into_iter()),
            other => Err(unexpected(other)),
        }
    }

    /// Returns the state of a key if the record from `source` has all that the reader needs, and matches the digests.
    fn agreed_state(
        &self,
        location: &KeyLocation,
        fetched: &[Option<Fetched>],
        source: NodeId,
    ) -> Option<PartialState> {
        let (first, others) = fetched.split_first()?;
        let record = match first.as_ref()? {
            Fetched::Record(record) => record,
            Fetched::Missing => return others.iter().all(|other| other == first).then(PartialState::default),
            Fetched::Digest(_) | Fetched::Unconfirmed => return None,
        };
        let digest = Some(Fetched::Digest(record::digest(record)?));
        if others.iter().any(|other| *other != digest) {
            return None;
        }

        let is_checked = source == self.coordinator.id;
        match decode_one(self.coordinator.locator.hash(), &location.storage_key.key, &record.0, is_checked) {
            Ok(state) => Some(state.into()),
            // The replica has verified the record from which it took the header.
            Err(_) if self.headers_only && record::is_header_only(record) => PartialState::decode(&record.0).ok(),
            Err(_) => None,
        }
    }
}
