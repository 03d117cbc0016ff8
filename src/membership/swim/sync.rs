//! Anti-entropy for membership: a push-pull state sync in size-limited messages over QUIC.
//!
//! 1. Every datagram carries a digest of its sender's view. A member starts a sync when the digests keep differing.
//! 2. The request summarizes the record version and liveness of every member that the requester knows.
//! 3. The response contains the records and deaths that the requester is missing, and lists the records that the
//!    responder needs.
//! 4. If either side is still missing records, the exchange repeats for a bounded number of rounds.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::common::limits;
use crate::membership::swim::Swim;
use crate::membership::swim::event::Effect;
use crate::membership::swim::member::State;
use crate::membership::swim::message::{Accusation, Belief, Holding, SyncReply, SyncRequest, VERSION};
use crate::membership::swim::record::{Edition, Signed};
use crate::model::types::NodeId;

/// Time for which views may differ before a sync starts. Updates that are being gossiped arrive sooner than this.
const TOLERATED: Duration = Duration::from_millis(700);
/// Timeout for a sync response.
const PATIENCE: Duration = Duration::from_secs(6);
/// Maximum backoff multiplier for the sync interval while syncs yield no updates.
const USELESS_MAX: u32 = 8;

/// Scheduling state for syncs.
#[derive(Debug, Default)]
pub(super) struct SyncState {
    /// Time of the first digest mismatch since the last match.
    differs: Option<Duration>,
    next: Duration,
    /// The peer, deadline and round number of the sync in progress.
    running: Option<(NodeId, Duration, u32)>,
    /// Number of consecutive syncs that yielded no updates, used as the backoff multiplier.
    useless: u32,
    ever: bool,
}

impl Swim {
    /// Compares a peer's view digest with the local one, and starts a sync if one is due. Until one sync has succeeded,
    /// a mismatch triggers a sync without the usual delay, so that a new member learns the membership quickly.
    pub(super) fn compare_views(&mut self, now: Duration, from: NodeId, view: u32) {
        if self.header(Belief::Unknown).view == view {
            self.sync.differs = None;
            self.sync.useless = 0;
            return;
        }

        let since = *self.sync.differs.get_or_insert(now);
        let long = now.saturating_sub(since) >= TOLERATED || !self.sync.ever;
        let running = self.sync.running.is_some_and(|(_, until, _)| now < until);

        if long && !running && now >= self.sync.next && !self.left {
            self.sync.running = Some((from, now + PATIENCE, 1));
            self.counters.syncs += 1;
            self.request(from, &BTreeMap::new());
        }
    }

    fn request(&mut self, peer: NodeId, records: &BTreeMap<NodeId, Signed>) {
        let mut all: Vec<&Signed> = vec![&self.own];
        let mut room = limits::GOSSIP_SYNC_RECORDS;
        for signed in records.values().filter(|signed| signed.record().node() != self.me) {
            if signed.size() > room {
                break;
            }
            room -= signed.size();
            all.push(signed);
        }

        let request = SyncRequest {
            version: VERSION,
            cluster: self.own.record().cluster,
            from: self.me,
            records: all.into_iter().map(Signed::envelope).collect(),
            held: self.holdings(),
        };
        let bytes = postcard::to_stdvec(&request).expect("numbers and byte strings always encode");
        self.effects.push(Effect::Sync { peer, bytes });
    }

    fn holdings(&self) -> Vec<Holding> {
        let claimed = self.table.iter().filter(|(_, member)| member.state != State::Unverified);
        let others = claimed.map(|(node, member)| Holding {
            node,
            edition: member.edition(),
            dead: matches!(member.state, State::Down(_)),
        });
        let own = Holding { node: self.me, edition: self.own.record().edition(), dead: false };
        others.chain([own]).collect()
    }

    /// Handles a peer's sync request and returns the response. Returns `None` if the request is malformed or comes from
    /// another cluster.
    pub fn answer_sync(&mut self, now: Duration, bytes: &[u8]) -> Option<Vec<u8>> {
        if self.yielded {
            return None;
        }
        self.notice_pause(now);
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
        if request.from == self.me || request.held.len() > limits::MEMBERS_REMEMBERED_MAX {
            self.counters.syncs_malformed += 1;
            return None;
        }

        let held: BTreeMap<NodeId, Holding> = request.held.iter().map(|one| (one.node, *one)).collect();
        for envelope in &request.records {
            let dead = envelope.open(request.cluster).is_ok_and(|record| {
                held.get(&record.node()).is_some_and(|one| one.dead && one.edition == record.edition())
            });
            self.on_record(now, envelope, dead);
        }
        Some(self.reply(now, request.from, &held))
    }

    fn reply(&mut self, now: Duration, from: NodeId, held: &BTreeMap<NodeId, Holding>) -> Vec<u8> {
        let mut wanted = Vec::new();
        let mut accused = Vec::new();
        for (node, theirs) in held {
            if *node == self.me {
                if theirs.dead && theirs.edition == self.own.record().edition() {
                    self.refute(now);
                } else if theirs.edition > self.own.record().edition() {
                    wanted.push(*theirs);
                }
                continue;
            }

            match self.table.get(*node) {
                None => wanted.push(*theirs),
                Some(mine) if mine.edition() < theirs.edition => wanted.push(*theirs),
                Some(mine) if mine.edition() == theirs.edition && theirs.dead && mine.is_reachable() => {
                    accused.push(*node);
                }
                Some(_) => {}
            }
        }

        for node in accused {
            self.tell_accused(now, node, from);
        }

        let better = |node: NodeId, edition: Edition| held.get(&node).is_none_or(|theirs| theirs.edition < edition);
        let others = self
            .table
            .iter()
            .filter(|(node, member)| member.state != State::Unverified && better(*node, member.edition()));
        let own = better(self.me, self.own.record().edition()).then_some(&self.own);

        let mut records: Vec<&Signed> = Vec::new();
        let mut room = limits::GOSSIP_SYNC_RECORDS;
        let mut more = false;
        for signed in own.into_iter().chain(others.map(|(_, one)| &one.signed)) {
            if signed.size() > room {
                more = true;
                break;
            }
            room -= signed.size();
            records.push(signed);
        }

        let dead: Vec<(Accusation, u32)> = self
            .table
            .iter()
            .filter(|(node, mine)| !held.get(node).is_some_and(|one| one.dead && one.edition == mine.edition()))
            .filter_map(|(node, _)| self.death(now, node))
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
            self.counters.unasked += u64::from(reply.is_some());
            return;
        };

        let news = reply.and_then(|bytes| self.take_sync_reply(now, peer, bytes));
        let Some((useful, wanted, more)) = news else {
            self.pace_syncs(now, false);
            return;
        };

        self.sync.ever = true;
        if (more || !wanted.is_empty()) && rounds < limits::GOSSIP_SYNC_ROUNDS {
            self.sync.running = Some((peer, now + PATIENCE, rounds + 1));
            self.request(peer, &wanted);
        } else {
            self.pace_syncs(now, useful || rounds > 1);
        }
    }

    fn pace_syncs(&mut self, now: Duration, useful: bool) {
        self.sync.useless = if useful { 0 } else { (self.sync.useless + 1).min(USELESS_MAX) };
        self.sync.next = now + self.chance.jitter(self.config.sync_interval) * self.sync.useless.max(1);
    }

    /// Applies a sync response. Returns whether it contained new records, the records that the peer requested, and
    /// whether the peer has more to send. Returns `None` if the response is invalid.
    fn take_sync_reply(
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

        let dead: BTreeMap<NodeId, Edition> = reply.dead.iter().map(|(one, _)| (one.node, one.edition)).collect();
        let mut useful = false;
        for envelope in &reply.records {
            let is_dead = envelope
                .open(reply.cluster)
                .is_ok_and(|record| dead.get(&record.node()).is_some_and(|edition| *edition == record.edition()));
            useful |= self.on_record(now, envelope, is_dead);
        }

        for (accusation, age) in reply.dead {
            if accusation.accusers.len() <= limits::ACCUSERS_MAX {
                self.on_accusation(now, peer, accusation, Some(age));
            }
        }

        let mut wanted = BTreeMap::new();
        for one in reply.wanted {
            if let Some(member) = self.table.get(one.node) {
                wanted.insert(one.node, member.signed.clone());
            }
        }
        Some((useful, wanted, reply.more))
    }
}
