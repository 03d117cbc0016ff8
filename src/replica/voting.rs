//! The replica's side of per-key consensus. Votes go through the write loop. Confirming a read bypasses the loop,
//! because it is only a check: this replica must not have promised a ballot higher than the ballot of the stored
//! record.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_common::env::millis;
use dynamomini_common::knobs::Knob;
use dynamomini_model::record;
use dynamomini_model::types::{Bucket, PartitionId, TraceId};
use dynamomini_model::version::{Ballot, Siblings};
use dynamomini_storage::{StorageKey, StoredValue};
use dynamomini_wire::blob::Blob;
use dynamomini_wire::consensus::{Accept, Fenced, Prepare, Prepared, Promise, Unprepared, Vote};
use dynamomini_wire::error::ServeError;
use tokio::time::{Instant, timeout_at};

use crate::acceptor::{Acceptor, Ticket, TreeSet};
use crate::locator::key_ref;
use crate::op::{Op, PrepareVote, Proposal};
use crate::read_gate::ReadScope;
use crate::stored::decode_one;
use crate::{Apply, Replica, delta, limits, storage_error};

/// A [`LocalRecord`] that has been read, but not decoded yet.
pub struct StoredBase {
    ticket: Ticket,
    stored: StoredValue,
}

/// This replica's record of a key, as read by the proposer on the same node.
pub struct LocalRecord {
    /// The key's change counter from before the read, used to detect concurrent changes.
    pub ticket: Ticket,
    /// The encoded record, or its header.
    pub bytes: Option<Bytes>,
    /// The decoded record. If only the header was read, all values are empty.
    pub state: Siblings,
}

impl Replica {
    /// Returns the acceptor.
    pub fn acceptor(&self) -> &Acceptor {
        &self.acceptor
    }

    /// Checks whether this replica is known to have a record that is too large to be sent to it needlessly.
    pub fn has_large_record(&self, key: &StorageKey) -> bool {
        self.engine.bytes_to_read(key) > Knob::BulkThreshold.size(limits::RESENT_BYTES_MAX)
    }

    /// Reads a record that other nodes then need not send. Returns `None` if it is absent or corrupt.
    pub async fn read_known(&self, key: StorageKey) -> Result<Option<Bytes>, ServeError> {
        let record = self.fetch_for_peer(vec![key.clone()]).await?.pop().flatten();
        Ok(record.filter(|record| self.verify(&key.key, record).is_ok()))
    }

    /// Reads a record for a proposal. If `header_only` is set, the engine may leave out the values.
    pub async fn read_base(&self, key: &StorageKey, header_only: bool) -> Result<StoredBase, ServeError> {
        self.gate.check_may_vote(&self.trees, key)?;
        let epoch = self.check_readable(ReadScope::Key(&key.key))?;
        let ticket = self.acceptor.ticket(key);
        let stored = if self.engine.needs_round_trip(key) {
            // The read loop lets concurrent proposers share the round trip.
            Box::pin(self.fetch_stored(vec![key.clone()], None)).await?.pop()
        } else {
            let _memory = self.reserve_for_read(std::slice::from_ref(key), None).await?;
            let read = self.engine.get_for_update(std::slice::from_ref(key), |_| header_only).await;
            read.map_err(|error| storage_error(&error))?.0.pop()
        };
        self.check_still_readable(ReadScope::Key(&key.key), epoch)?;
        Ok(StoredBase { ticket, stored: stored.unwrap_or_default() })
    }

    /// Like [`Self::read_base`], but returns `None` if the read would have to wait.
    pub fn read_cached_base(&self, key: &StorageKey, header_only: bool) -> Option<Result<StoredBase, ServeError>> {
        self.gate.check_may_vote(&self.trees, key).ok()?;
        let (epoch, ticket) = (self.epoch(), self.acceptor.ticket(key));
        let stored = self.engine.get_cached_for_update(key, header_only)?;
        Some(self.check_still_readable(ReadScope::Key(&key.key), epoch).map(|()| StoredBase { ticket, stored }))
    }

    /// Decodes the result of [`Self::read_base`].
    pub fn decode_base(&self, key: &StorageKey, base: StoredBase) -> Result<LocalRecord, ServeError> {
        let StoredBase { ticket, stored } = base;
        let state = match &stored.value {
            None => Ok(Siblings::new()),
            Some(header) if stored.is_header => record::decode_header(header),
            Some(record) => decode_one(self.locator.hash(), &key.key, record, stored.is_checked),
        };
        let state = state.map_err(|error| self.unreadable(&key.key, &error))?;
        Ok(LocalRecord { ticket, bytes: stored.value, state })
    }

    /// Checks that the record is unchanged since `ticket` was taken, and that no ballot higher than the record's ballot
    /// has been promised. The caller must have verified the record.
    pub(crate) fn confirms(&self, key: &StorageKey, ticket: Ticket, record: Option<&Bytes>) -> bool {
        let ballot = record.map_or(Ballot::NONE, |record| record::ballot(record));
        self.gate.check_may_vote(&self.trees, key).is_ok() && self.acceptor.confirm(key, ticket, ballot).is_ok()
    }

    /// Ensures that the ballot ceiling is at least `ballot`. The ceiling is a persisted upper bound on the ballots that
    /// this node has promised. It is raised in large steps, so this call rarely needs a write.
    pub async fn raise_ceiling(&self, ballot: Ballot) -> Result<(), ServeError> {
        match self.acceptor.ceiling_for(ballot, self.epoch()) {
            Some(_) => Box::pin(self.barrier_with_ceiling(ballot)).await,
            None => Ok(()),
        }
    }

    /// Votes on a prepare request, the first phase of Paxos.
    pub async fn prepare(&self, prepare: Prepare, deadline: Instant) -> Result<Prepared, ServeError> {
        let Prepare { key, ballot, requests, known, known_values, attempts } = prepare;
        let key = self.locator.storage_key_of(key)?;
        let epoch = self.wait_until_readable(ReadScope::Key(&key.key), deadline).await?;
        // Register the attempts before the promise, so that every later vote sees them.
        {
            let mut dedup = self.dedup.lock();
            if !self.acceptor.with_forwarded(|table| table.register(&attempts, Instant::now())) {
                dedup.restart_dedup_window();
            }
        }
        let vote = self.writes.of(key.bucket).submit(|reply| Op::Prepare(key.clone(), ballot, reply)).await??;
        let (record, confirmed) = match vote {
            PrepareVote::Promised { record, confirmed } => (record.map(Blob), confirmed),
            PrepareVote::Rejected(to_exceed) => return Ok(Prepared::Rejected(to_exceed)),
        };

        // Read the deduplication table after the vote, so that it includes every proposal stored before the promise.
        let forwarded = self.acceptor.with_forwarded(|table| table.report(&attempts));
        let proposals = forwarded.iter().flat_map(|info| &info.replies).map(|replies| replies.proposal);
        let mut applied = Vec::new();
        for request in requests.into_iter().chain(proposals) {
            if self.was_replaced(&key, request)? {
                applied.push(request.without_retry_flag());
            }
        }
        let history_ms = millis(self.dedup_window(key.bucket));
        self.check_still_readable(ReadScope::Key(&key.key), epoch)?;
        let mut promise = Promise { record, confirmed, applied, history_ms, forwarded };
        if known.is_some() && known == promise.record.as_ref().and_then(|record| record::digest(record)) {
            return Ok(Prepared::PromisedKnown(Promise { record: None, ..promise }));
        }
        if let Some(known) = known_values {
            let omit = |found: Blob| Blob(record::without_known_values(self.locator.hash(), found.0, known));
            promise.record = promise.record.map(omit);
        }
        Ok(Prepared::Promised(promise))
    }

    /// Votes on the proposals of one message. `transit` is the time that the message took to arrive. Returns one vote
    /// per proposal, in order.
    pub async fn accept_all(
        &self,
        accepts: Vec<(TraceId, Accept)>,
        mut transit: Duration,
        deadline: Instant,
    ) -> Result<Vec<Result<Vote, ServeError>>, ServeError> {
        if accepts.len() > limits::PROPOSALS_PER_MESSAGE_MAX {
            let max = limits::PROPOSALS_PER_MESSAGE_MAX;
            return Err(ServeError::Limit(
                format!("{} proposals in one message, the limit is {max}", accepts.len()).into(),
            ));
        }

        self.wait_until_readable(ReadScope::Any, deadline).await?;
        let mut proposals = Vec::with_capacity(accepts.len());
        let mut failures = Vec::new();
        for (index, (_, accept)) in accepts.into_iter().enumerate() {
            let storage_key = self.locator.storage_key_of(accept.key)?;
            let mut encoded = accept.record.0;
            let mut decoded = record::decode(self.locator.hash(), &storage_key.key, &encoded);
            if decoded.is_err() && record::is_header_only(&encoded) {
                let started = Instant::now();
                let delta = accept.delta.map(|delta| (delta, accept.base));
                let completed = Box::pin(self.complete_header(&storage_key, &encoded, delta, deadline)).await;
                transit += started.elapsed();
                match completed {
                    Ok(complete) => {
                        decoded = record::decode_checked(&complete);
                        encoded = complete;
                    }
                    Err(error) => {
                        // The proposer need not send the values of a proposal that would be rejected.
                        let promised = self.acceptor.open_promise(&storage_key).map(|promise| promise.ballot);
                        let higher = promised.filter(|promised| *promised > record::ballot(&encoded));
                        failures.push((index, higher.map(Vote::Rejected).ok_or(error)));
                        continue;
                    }
                }
            }
            let state =
                decoded.map_err(|error| ServeError::Invalid(format!("the proposed record is invalid: {error}")))?;
            let add_transit =
                |sent: Unprepared| Unprepared { age_ms: sent.age_ms.saturating_add(millis(transit)), ..sent };
            proposals.push(Proposal {
                apply: Apply::new(storage_key, encoded),
                state,
                base: accept.base,
                unprepared: accept.unprepared.map(add_transit),
                forwarded: accept.forwarded,
            });
        }

        let mut votes = self.vote(proposals).await;
        self.voted.notify_waiters();
        for (index, failure) in failures {
            votes.insert(index.min(votes.len()), failure);
        }
        Ok(votes)
    }

    /// Returns the record that a proposer has sent without its values, if this replica has those values or the
    /// base of their delta.
    async fn complete_header(
        &self,
        key: &StorageKey,
        header: &[u8],
        delta: Option<(Blob, Ballot)>,
        deadline: Instant,
    ) -> Result<Bytes, ServeError> {
        let complete = match delta {
            Some((delta, base)) => {
                self.wait_for_base(key, base, deadline).await?.and_then(|own| delta::decode(header, &delta, &own))
            }
            None => self.own_record(key, deadline).await?.and_then(|own| record::with_values_of(header, &own)),
        };
        complete
            .filter(|complete| record::check(self.locator.hash(), &key.key, complete).is_ok())
            .ok_or_else(|| ServeError::Unavailable("this replica lacks the proposed value".into()))
    }

    /// Returns the record of a key once it has reached the ballot `base`, or when half of the time is up. A delta can
    /// overtake the proposal on which it is built.
    async fn wait_for_base(
        &self,
        key: &StorageKey,
        base: Ballot,
        deadline: Instant,
    ) -> Result<Option<Bytes>, ServeError> {
        let now = Instant::now();
        let until = now + deadline.saturating_duration_since(now) / 2;
        loop {
            let mut voted = std::pin::pin!(self.voted.notified());
            let ticket = self.acceptor.ticket(key);
            let own = self.own_record(key, deadline).await?;
            if own.as_ref().is_some_and(|own| record::ballot(own) >= base) {
                return Ok(own);
            }
            coverage::reached(Branch::DeltaOvertookBase);
            // Most votes concern other keys.
            loop {
                if timeout_at(until, &mut voted).await.is_err() {
                    return Ok(own);
                }
                voted.set(self.voted.notified());
                if self.acceptor.has_changed(key, ticket) {
                    break;
                }
            }
        }
    }

    async fn own_record(&self, key: &StorageKey, deadline: Instant) -> Result<Option<Bytes>, ServeError> {
        Ok(self.fetch_stored(vec![key.clone()], Some(deadline)).await?.pop().and_then(|stored| stored.value))
    }

    /// Votes on up to [`limits::PROPOSALS_PER_MESSAGE_MAX`] proposals. Returns one vote per proposal, in order.
    pub async fn vote(&self, proposals: Vec<Proposal>) -> Vec<Result<Vote, ServeError>> {
        let bucket = |proposal: &Proposal| proposal.apply.storage_key.bucket;
        self.writes.scatter(proposals, bucket, |queue, proposals| queue.submit_items(proposals, Op::Accept)).await
    }

    /// Rejects all ballots up to `ballot` from now on. Returns once all previously accepted proposals are stored.
    ///
    /// The caller may have lost records, so every fence voids the acknowledgements that a sequencer is collecting. That
    /// includes a fence at [`Ballot::NONE`], which an owner with a corrupt record sets if it has forgotten no promise.
    pub async fn fence(&self, ballot: Ballot) -> Result<Fenced, ServeError> {
        self.fence_count.fetch_add(1, Ordering::SeqCst);
        self.acceptor.fence(ballot);
        // The fence must survive a restart, or this node could promise one of these ballots afterwards.
        self.barrier_with_ceiling(ballot).await?;
        Ok(self.promises())
    }

    /// Returns the open promises, once all previously accepted proposals are stored.
    pub async fn open_promises(&self) -> Result<Fenced, ServeError> {
        self.barrier_with_ceiling(Ballot::NONE).await?;
        Ok(self.promises())
    }

    fn promises(&self) -> Fenced {
        let open = self.acceptor.open_promises();
        let open = open.map(|open| open.iter().map(|(key, ballot)| (key_ref(key), *ballot)).collect());
        Fenced { highest: self.acceptor.highest(), open }
    }

    /// Returns the number of fences since the start. An owner that has lost data sets one before it catches up.
    pub fn fence_count(&self) -> u64 {
        self.fence_count.load(Ordering::SeqCst)
    }

    /// Takes over the promises that another owner reported, as if this node had made them. If that owner could not list
    /// them, they are assumed for all keys in `scope`, or for all keys if that is `None`.
    pub async fn inherit(&self, fenced: Fenced, scope: Option<&Arc<TreeSet>>) -> Result<(), ServeError> {
        // The other owner may have collected a tombstone that a third owner still holds. This node must propose above
        // that tombstone's ballot, which it learns in no other way.
        self.acceptor.observe(fenced.highest);
        let mut highest = fenced.highest;
        match fenced.open {
            Some(open) => {
                for (key, ballot) in open {
                    self.acceptor.inherit(&self.locator.storage_key_of(key)?, ballot);
                    highest = highest.max(ballot);
                }
            }
            None => self.acceptor.inherit_all(fenced.highest, scope),
        }
        self.raise_ceiling(highest).await
    }

    /// Stops claiming to remember the requests that were applied before now.
    pub fn forget_requests(&self) {
        self.dedup.lock().restart_dedup_window();
    }

    /// Like [`Self::forget_requests`], for a partition whose owners are changing.
    pub fn forget_requests_of(&self, partition: PartitionId) {
        match self.locator.bucket_containing(partition) {
            Ok(bucket) => self.dedup.lock().restart_bucket_window(bucket),
            Err(_) => self.forget_requests(),
        }
    }

    /// Assumes that this node may have promised any ballot up to `highest`, but has lost none of its votes.
    pub async fn forget_promises(&self, highest: Ballot) -> Result<(), ServeError> {
        self.acceptor.forget_up_to(highest);
        self.raise_ceiling(highest).await
    }

    /// Returns the length of the period, ending now, for which this replica remembers the applied requests of a
    /// bucket.
    pub fn dedup_window(&self, bucket: Bucket) -> Duration {
        let dedup = self.dedup.lock();
        if dedup.is_for_epoch(self.epoch()) { dedup.dedup_window(bucket) } else { Duration::ZERO }
    }
}
