//! Anti-entropy for membership: a push-pull state sync in size-limited messages over QUIC.
//!
//! 1. Every datagram carries a digest of its sender's view. A member starts a sync when the digests keep differing.
//! 2. The request summarizes the record version and liveness of every member that the requester knows.
//! 3. The response contains the records and deaths that the requester is missing, and lists the records that the
//!    responder needs.
//! 4. If either side is still missing records, the exchange repeats, up to a maximum number of rounds.

use std::collections::BTreeMap;
use std::time::Duration;

use dynamomini_model::types::NodeId;

use crate::limits;
use crate::swim::Swim;
use crate::swim::event::Effect;
use crate::swim::member::State;
use crate::swim::message::{Accusation, Belief, MemberDigest, SyncReply, SyncRequest, VERSION};
use crate::swim::record::{RecordVersion, Signed};
use crate::swim::timers::jitter;

/// Time for which the views of two members may differ before a sync starts. This gives gossip time to resolve recent
/// differences without a sync.
const MISMATCH_GRACE_PERIOD: Duration = Duration::from_millis(700);
/// Timeout for a sync response.
const SYNC_TIMEOUT: Duration = Duration::from_secs(6);
/// Maximum factor by which the sync interval grows while syncs bring no new information.
const BACKOFF_FACTOR_MAX: u32 = 8;

/// Scheduling state for syncs.
#[derive(Debug, Default)]
pub(super) struct SyncState {
    /// Time of the first digest mismatch since the last match.
    mismatch_since: Option<Duration>,
    next: Duration,
    /// The peer, deadline and round number of the sync in progress.
    running: Option<(NodeId, Duration, u32)>,
    /// Number of consecutive syncs that yielded no updates, used as the backoff multiplier.
    empty_syncs: u32,
    has_synced: bool,
}

impl Swim {
    /// Compares a peer's view digest with the local digest, and starts a sync if one is due. Before the first
    /// successful sync, a mismatch triggers a sync without waiting for `MISMATCH_GRACE_PERIOD`, so that a new member
    /// learns the membership quickly.
    pub(super) fn compare_views(&mut self, now: Duration, from: NodeId, view: u32) {
        if self.header(Belief::Unknown).view == view {
            self.sync.mismatch_since = None;
            self.sync.empty_syncs = 0;
            return;
        }

        let since = *self.sync.mismatch_since.get_or_insert(now);
        let is_overdue = now.saturating_sub(since) >= MISMATCH_GRACE_PERIOD || !self.sync.has_synced;
        let running = self.sync.running.is_some_and(|(_, until, _)| now < until);

        if is_overdue && !running && now >= self.sync.next && !self.left {
            self.sync.running = Some((from, now + SYNC_TIMEOUT, 1));
            self.counters.syncs += 1;
            self.send_sync_request(from, &BTreeMap::new());
        }
    }

    fn send_sync_request(&mut self, peer: NodeId, records: &BTreeMap<NodeId, Signed>) {
        let mut included: Vec<&Signed> = vec![&self.own];
        let mut budget = limits::GOSSIP_SYNC_RECORDS;
        for signed in records.values().filter(|signed| signed.record().node() != self.me) {
            if signed.size() > budget {
                break;
            }
            budget -= signed.size();
            included.push(signed);
        }

        let request = SyncRequest {
            version: VERSION,
            cluster: self.own.record().cluster,
            from: self.me,
            records: included.into_iter().map(Signed::envelope).collect(),
            digests: self.member_digests(),
        };
        let bytes = postcard::to_stdvec(&request).expect("numbers and byte strings always encode");
        self.effects.push(Effect::Sync { peer, bytes });
    }

    fn member_digests(&self) -> Vec<MemberDigest> {
        let verified = self.table.iter().filter(|(_, member)| member.state != State::Unverified);
        let others = verified.map(|(node, member)| MemberDigest {
            node,
            record_version: member.version(),
            dead: matches!(member.state, State::Down(_)),
        });
        let own = MemberDigest { node: self.me, record_version: self.own.record().version(), dead: false };
        others.chain([own]).collect()
    }

    /// Handles a peer's sync request and returns the response. Returns `None` if the request is malformed or comes from
    /// another cluster.
    pub fn handle_sync(&mut self, now: Duration, bytes: &[u8]) -> Option<Vec<u8>> {
        if self.lost_name_conflict {
            return None;
        }
        self.detect_pause(now);
        let reply = self.on_sync_request(now, bytes);
        self.run_timers(now);
        reply
    }

    fn on_sync_request(&mut self, now: Duration, bytes: &[u8]) -> Option<Vec<u8>> {
        let request = postcard::take_from_bytes::<SyncRequest<'_>>(bytes);
        let request = match request {
            Ok((request, [])) if bytes.len() <= limits::GOSSIP_SYNC_MAX && request.version == VERSION => request,
            _ => {
                self.counters.syncs_malformed += 1;
                return None;
            }
        };

        if request.cluster != self.own.record().cluster {
            self.counters.other_cluster += 1;
            return None;
        }
        if request.from == self.me || request.digests.len() > limits::MEMBERS_REMEMBERED_MAX {
            self.counters.syncs_malformed += 1;
            return None;
        }

        let digests: BTreeMap<NodeId, MemberDigest> =
            request.digests.iter().map(|entry| (entry.node, *entry)).collect();
        for envelope in &request.records {
            let dead = envelope.open(request.cluster).is_ok_and(|record| {
                digests.get(&record.node()).is_some_and(|entry| entry.dead && entry.record_version == record.version())
            });
            self.on_record(now, envelope, dead);
        }
        Some(self.build_sync_reply(now, request.from, &digests))
    }

    fn build_sync_reply(&mut self, now: Duration, from: NodeId, digests: &BTreeMap<NodeId, MemberDigest>) -> Vec<u8> {
        let mut wanted = Vec::new();
        let mut accused = Vec::new();
        for (node, theirs) in digests {
            if *node == self.me {
                if theirs.dead && theirs.record_version == self.own.record().version() {
                    self.refute(now);
                } else if theirs.record_version > self.own.record().version() {
                    wanted.push(*theirs);
                }
                continue;
            }

            match self.table.get(*node) {
                None => wanted.push(*theirs),
                Some(ours) if ours.version() < theirs.record_version => wanted.push(*theirs),
                Some(ours) if ours.version() == theirs.record_version && theirs.dead && ours.is_reachable() => {
                    accused.push(*node);
                }
                Some(_) => {}
            }
        }

        for node in accused {
            self.notify_accused(now, node, from);
        }

        let is_newer = |node: NodeId, version: RecordVersion| {
            digests.get(&node).is_none_or(|theirs| theirs.record_version < version)
        };
        let others = self
            .table
            .iter()
            .filter(|(node, member)| member.state != State::Unverified && is_newer(*node, member.version()));
        let own = is_newer(self.me, self.own.record().version()).then_some(&self.own);

        let mut records: Vec<&Signed> = Vec::new();
        let mut budget = limits::GOSSIP_SYNC_RECORDS;
        let mut more = false;
        for signed in own.into_iter().chain(others.map(|(_, entry)| &entry.signed)) {
            if signed.size() > budget {
                more = true;
                break;
            }
            budget -= signed.size();
            records.push(signed);
        }

        let dead: Vec<(Accusation, u32)> = self
            .table
            .iter()
            .filter(|(node, ours)| {
                !digests.get(node).is_some_and(|entry| entry.dead && entry.record_version == ours.version())
            })
            .filter_map(|(node, _)| self.death_claim(now, node))
            .collect();

        let reply = SyncReply {
            version: VERSION,
            cluster: self.own.record().cluster,
            from: self.me,
            records: records.into_iter().map(Signed::envelope).collect(),
            dead,
            wanted,
            more,
        };
        postcard::to_stdvec(&reply).expect("numbers and byte strings always encode")
    }

    pub(super) fn on_sync_reply(&mut self, now: Duration, peer: NodeId, reply: Option<&[u8]>) {
        let Some((_, _, rounds)) = self.sync.running.take_if(|(running, _, _)| *running == peer) else {
            self.counters.unsolicited += u64::from(reply.is_some());
            return;
        };

        let outcome = reply.and_then(|bytes| self.apply_sync_reply(now, peer, bytes));
        let Some((useful, wanted, more)) = outcome else {
            self.schedule_next_sync(now, false);
            return;
        };

        self.sync.has_synced = true;
        if (more || !wanted.is_empty()) && rounds < limits::GOSSIP_SYNC_ROUNDS {
            self.sync.running = Some((peer, now + SYNC_TIMEOUT, rounds + 1));
            self.send_sync_request(peer, &wanted);
        } else {
            self.schedule_next_sync(now, useful || rounds > 1);
        }
    }

    fn schedule_next_sync(&mut self, now: Duration, useful: bool) {
        self.sync.empty_syncs = if useful { 0 } else { (self.sync.empty_syncs + 1).min(BACKOFF_FACTOR_MAX) };
        self.sync.next = now + jitter(&mut self.rng, self.config.sync_interval) * self.sync.empty_syncs.max(1);
    }

    /// Applies a sync response, or returns `None` if the response is invalid. The result has three parts: whether the
    /// response contained new records, the records that the peer requested, and whether the peer has more records to
    /// send.
    fn apply_sync_reply(
        &mut self,
        now: Duration,
        peer: NodeId,
        bytes: &[u8],
    ) -> Option<(bool, BTreeMap<NodeId, Signed>, bool)> {
        let decoded = postcard::take_from_bytes::<SyncReply<'_>>(bytes);
        let reply = match decoded {
            Ok((reply, []))
                if bytes.len() <= limits::GOSSIP_SYNC_MAX
                    && reply.version == VERSION
                    && reply.from == peer
                    && reply.cluster == self.own.record().cluster
                    && reply.wanted.len() <= limits::MEMBERS_REMEMBERED_MAX
                    && reply.dead.len() <= limits::MEMBERS_REMEMBERED_MAX =>
            {
                reply
            }
            _ => {
                self.counters.syncs_malformed += 1;
                return None;
            }
        };

        let dead: BTreeMap<NodeId, RecordVersion> =
            reply.dead.iter().map(|(entry, _)| (entry.node, entry.record_version)).collect();
        let mut useful = false;
        for envelope in &reply.records {
            let is_dead = envelope
                .open(reply.cluster)
                .is_ok_and(|record| dead.get(&record.node()).is_some_and(|version| *version == record.version()));
            useful |= self.on_record(now, envelope, is_dead);
        }

        for (accusation, age) in reply.dead {
            if accusation.accusers.len() <= limits::ACCUSERS_MAX {
                self.on_accusation(now, peer, accusation, Some(age));
            }
        }

        let mut wanted = BTreeMap::new();
        for entry in reply.wanted {
            if let Some(member) = self.table.get(entry.node) {
                wanted.insert(entry.node, member.signed.clone());
            }
        }
        Some((useful, wanted, reply.more))
    }
}
