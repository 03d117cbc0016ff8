//! State transitions caused by member records, suspicions and death claims. A death claim is a message that declares a
//! member dead. Suspicions and death claims are both called accusations, and a member whose own probe of the suspect
//! failed is called an accuser.
//!
//! A record is accepted only if it is newer than the stored record and is signed by its member. An accusation applies
//! only to the record version (`RecordVersion`) that it names, so any newer record refutes the accusation.

use std::time::Duration;

use dynamomini_model::types::NodeId;

use crate::limits;
use crate::swim::Swim;
use crate::swim::event::{Event, Liveness};
use crate::swim::member::{Death, Member, State, Suspicion};
use crate::swim::message::{Accusation, Accuser, Part};
use crate::swim::probe::CLOSED_PORT_TTL;
use crate::swim::record::{Envelope, RecordError, Signed};
use crate::swim::timers::Timer;

/// Maximum age of a death claim, in tenths of a second. An older claim does not mark a reachable member as dead,
/// because its accusers may themselves have been cut off by a network partition.
const DEATH_CLAIM_MAX_AGE: u32 = 100;
/// The number of members that probe a suspect immediately to confirm the suspicion. They are the members that directly
/// precede the suspect in node ID order.
const CONFIRMING_PREDECESSORS: usize = 3;
/// The short timeout `Config::suspicion_port_closed` requires this many accusers to have found the suspect's port
/// closed. Hosts rate-limit their ICMP port-unreachable errors, so not every accuser receives such an error.
const CLOSED_PORT_ACCUSERS: usize = 2;
/// A failed ping is remembered for this long, whether the local member sent it for its own probe or as a relay. If a
/// peer accuses the ping's target within this time, the local member probes the target again immediately.
const FAILED_PROBE_TTL: Duration = Duration::from_secs(3);

impl Swim {
    /// Applies a record if it is newer than the stored record and correctly signed, and returns whether it was applied.
    /// `dead` means that the sender considers the member dead at this version of the record.
    pub(super) fn on_record(&mut self, now: Duration, envelope: &Envelope<'_>, dead: bool) -> bool {
        let record = match envelope.open(self.own.record().cluster) {
            Ok(record) => record,
            Err(error) => {
                self.count_rejected_record(error);
                return false;
            }
        };

        let node = record.node();
        if node == self.me {
            self.on_own_record(now, envelope, record);
            return false;
        }

        if let Some(known) = self.table.get(node)
            && known.version() >= record.version()
        {
            return false;
        }

        match envelope.verify(record, &*self.signer) {
            Ok(signed) => self.on_newer_record(now, node, signed, dead),
            Err(error) => {
                self.count_rejected_record(error);
                false
            }
        }
    }

    fn count_rejected_record(&mut self, error: RecordError) {
        match error {
            RecordError::Forged => self.counters.records_forged += 1,
            RecordError::OtherCluster => self.counters.records_other_cluster += 1,
            RecordError::Malformed | RecordError::TooLarge => self.counters.records_malformed += 1,
        }
    }

    fn on_newer_record(&mut self, now: Duration, node: NodeId, signed: Signed, dead: bool) -> bool {
        let Some(known) = self.table.get(node) else {
            return self.on_new_member(now, node, signed, dead);
        };
        let before = known.state.clone();
        let old = known.signed.clone();
        let reported = known.liveness();

        self.detect_name_conflict(node, &old, &signed);
        let left = signed.record().left;
        let same_process = old.record().process_id == signed.record().process_id;
        let changed = !old.record().same_content(signed.record());

        self.table.change(node, |member| {
            member.signed = signed;
            member.failed_probe = None;
            member.state = if left { State::Left } else { State::Up };
            if !same_process {
                member.reset_flapping();
            }
        });

        if dead && !left {
            self.declare_dead(now, node, Vec::new());
            return true;
        }
        self.broadcast(now, node);
        if left {
            self.on_departure(now, node, reported);
            return true;
        }

        match before {
            State::Down(_) | State::Left | State::Unverified => {
                self.on_return(now, node, same_process && matches!(before, State::Down(_)));
                return true;
            }
            State::Suspect(_) if reported == Liveness::Suspect => {
                self.mark_status_change(now, node);
                self.events.push(Event::Refuted(node));
            }
            State::Up | State::Suspect(_) => {}
        }

        if changed && let Some(member) = self.table.get(node) {
            self.events.push(Event::Updated(member.signed.shared().clone()));
        }
        true
    }

    fn on_new_member(&mut self, now: Duration, node: NodeId, signed: Signed, dead: bool) -> bool {
        if !self.ensure_capacity() {
            self.counters.records_table_full += 1;
            return false;
        }

        let state = match (signed.record().left, dead) {
            (true, _) => State::Left,
            (false, true) => State::Down(Death { at: now, accusers: Vec::new() }),
            (false, false) => State::Up,
        };
        let up = state == State::Up;
        self.table.insert(node, Member::new(signed, state, now));

        if up {
            self.add_to_probe_list(node);
            self.announce_joined(node);
            self.broadcast(now, node);
        } else {
            self.schedule_retry(now);
        }
        true
    }

    /// Ensures that the table has space for another member. If the table is full, evicts the member that has been
    /// absent longest. Returns `false` if the number of reachable members is at its limit, or if no member can be
    /// evicted.
    fn ensure_capacity(&mut self) -> bool {
        if self.table.reachable().len() + 1 >= limits::MEMBERS_MAX {
            return false;
        }
        if self.table.len() < limits::MEMBERS_REMEMBERED_MAX {
            return true;
        }

        let gone = self.table.iter().filter(|(_, member)| !member.is_reachable());
        let oldest = gone.min_by_key(|(_, member)| member.since).map(|(node, _)| node);
        if let Some(node) = oldest {
            self.table.remove(node);
            self.events.push(Event::Forgotten(node));
        }
        oldest.is_some()
    }

    fn detect_name_conflict(&mut self, node: NodeId, old: &Signed, new: &Signed) {
        let old = old.record();
        let new = new.record();
        let mutual = new.rival == Some(old.process_id) && old.rival == Some(new.process_id);
        if mutual && old.process_id != new.process_id {
            self.events.push(Event::Conflict { node, addresses: [old.gossip, new.gossip], yields: false });
        }
    }

    /// Handles a newer record from a member that was dead, had left or was unverified. `refuted` means that the member
    /// was declared dead without having restarted, and has now refuted the death claim. Only such a member can be put
    /// on probation for flapping. During its probation, a member is still reported as dead.
    fn on_return(&mut self, now: Duration, node: NodeId, refuted: bool) {
        self.add_to_probe_list(node);
        let Some(member) = self.table.get_mut(node) else { return };

        match member.flap_probation(now) {
            Some(wait) if refuted => {
                member.probation = Some(now + wait);
                self.counters.damped += 1;
                self.timers.schedule(now + wait, Timer::Probation(node));
            }
            _ => {
                member.since = now;
                self.announce_alive(node);
                if refuted {
                    self.retry_dead_early(now);
                }
            }
        }
    }

    fn on_departure(&mut self, now: Duration, node: NodeId, reported: Liveness) {
        self.start_retries(now, node);
        self.drop_probes(node);
        self.mark_status_change(now, node);
        if reported != Liveness::Left {
            self.events.push(Event::Left(node));
        }
    }

    fn mark_status_change(&mut self, now: Duration, node: NodeId) {
        if let Some(member) = self.table.get_mut(node) {
            member.since = now;
        }
    }

    pub(super) fn announce_joined(&mut self, node: NodeId) {
        if let Some(member) = self.table.get(node) {
            self.events.push(Event::Joined(member.signed.shared().clone()));
        }
    }

    pub(super) fn announce_alive(&mut self, node: NodeId) {
        if let Some(member) = self.table.get(node) {
            self.events.push(Event::Alive(member.signed.shared().clone()));
        }
    }

    /// Applies an accusation received from `from`. If `age` is set, the accusation is a death claim of that age. If
    /// `age` is `None`, it is a suspicion.
    pub(super) fn on_accusation(&mut self, now: Duration, from: NodeId, accusation: Accusation, age: Option<u32>) {
        let Accusation { node, record_version: version, accusers } = accusation;
        if node == self.me {
            if version == self.own.record().version() {
                self.refute(now);
            }
            return;
        }

        let is_known = |accuser: &Accuser| {
            accuser.node != node && (accuser.node == self.me || self.table.get(accuser.node).is_some())
        };
        let accusers: Vec<Accuser> = accusers.into_iter().filter(is_known).collect();

        let Some(member) = self.table.get(node).filter(|_| self.table.get(from).is_some() && !accusers.is_empty())
        else {
            self.counters.unknown += 1;
            return;
        };
        if member.version() != version {
            self.counters.stale += 1;
            return;
        }

        let mut all_accusers = match &member.state {
            State::Down(_) | State::Left => return,
            State::Suspect(suspicion) => suspicion.accusers.clone(),
            State::Up | State::Unverified => Vec::new(),
        };
        let unverified = member.state == State::Unverified;
        merge(&mut all_accusers, &accusers);

        match age {
            Some(_) if unverified => self.declare_dead(now, node, all_accusers),
            Some(age) if age <= DEATH_CLAIM_MAX_AGE && all_accusers.len() >= self.required_accusers() => {
                self.declare_dead(now, node, all_accusers)
            }
            Some(age) if age > DEATH_CLAIM_MAX_AGE => self.notify_accused(now, node, from),
            _ if unverified => {}
            _ => self.suspect(now, node, &accusers),
        }
    }

    /// Returns the number of accusers needed to confirm a suspicion at the current cluster size.
    fn required_accusers(&self) -> usize {
        // Every member except the suspect can probe the suspect. The list of reachable members includes the suspect but
        // omits the local member, so its length equals the number of members that can probe.
        self.config.required_accusers(self.table.reachable().len())
    }

    /// Marks a member as suspect, or adds `accusers` to an existing suspicion and recomputes its deadline.
    pub(super) fn suspect(&mut self, now: Duration, node: NodeId, accusers: &[Accuser]) {
        let Some(member) = self.table.get(node) else { return };
        let reported = member.liveness();
        let (mut suspicion, is_new) = match &member.state {
            State::Up => (Suspicion { began: now, accusers: Vec::new(), deadline: now }, true),
            State::Suspect(suspicion) => (suspicion.clone(), false),
            State::Down(_) | State::Left | State::Unverified => return,
        };

        if !merge(&mut suspicion.accusers, accusers) {
            return;
        }

        let is_accuser = suspicion.accusers.iter().any(|accuser| accuser.node == self.me);
        suspicion.deadline = suspicion.began + self.suspicion_timeout(&suspicion, is_accuser);
        self.timers.schedule(suspicion.deadline, Timer::Suspicion(node));
        self.table.change(node, |member| member.state = State::Suspect(suspicion));
        self.broadcast(now, node);

        if is_new && reported == Liveness::Alive {
            self.mark_status_change(now, node);
            self.events.push(Event::Suspect(node));
        }
        if !is_accuser {
            self.confirm(now, node);
        }
    }

    fn suspicion_timeout(&self, suspicion: &Suspicion, is_accuser: bool) -> Duration {
        let required = self.required_accusers();
        let closed_port_accusers = suspicion.accusers.iter().filter(|accuser| accuser.port_closed).count();

        if !is_accuser {
            self.config.suspicion_max + Duration::from_secs(1)
        } else if suspicion.accusers.len() >= required && closed_port_accusers >= required.min(CLOSED_PORT_ACCUSERS) {
            self.config.suspicion_port_closed
        } else {
            self.config.suspicion(suspicion.accusers.len(), required)
        }
    }

    /// Tries to confirm a peer's accusation. The local member takes part only if it recently failed to reach the
    /// suspect, or if it is one of the `CONFIRMING_PREDECESSORS` members that directly precede the suspect in node ID
    /// order.
    fn confirm(&mut self, now: Duration, node: NodeId) {
        let Some(member) = self.table.get(node) else { return };
        let since_failure =
            member.failed_probe.map(|(failed_at, port_closed)| (now.saturating_sub(failed_at), port_closed));

        match since_failure {
            Some((since, true)) if since < CLOSED_PORT_TTL => self.raise_suspicion(now, node, true),
            Some((since, _)) if since < FAILED_PROBE_TTL => self.recheck(now, node),
            _ => {
                let predecessors =
                    self.table.before(node).filter(|(_, member)| member.is_up() || member.is_reachable());
                // The local member is not in the table. To find its rank among the suspect's predecessors, count the
                // members whose IDs lie between the local ID and the suspect's ID.
                let between = predecessors
                    .take(CONFIRMING_PREDECESSORS)
                    .filter(|(other, _)| closer(*other, self.me, node))
                    .count();
                if between < CONFIRMING_PREDECESSORS {
                    self.recheck(now, node);
                }
            }
        }
    }

    /// Accuses a member after a local probe failed. `port_closed` means that the probe found the member's port closed.
    pub(super) fn raise_suspicion(&mut self, now: Duration, node: NodeId, port_closed: bool) {
        if !self.left {
            self.counters.accusations += 1;
            self.suspect(now, node, &[Accuser { node: self.me, port_closed }]);
        }
    }

    /// Withdraws the local member's accusation after the suspect responded.
    pub(super) fn withdraw(&mut self, now: Duration, node: NodeId) {
        let Some(State::Suspect(mut suspicion)) = self.table.get(node).map(|member| member.state.clone()) else {
            return;
        };
        suspicion.accusers.retain(|accuser| accuser.node != self.me);

        if suspicion.accusers.is_empty() {
            let reported = self.table.get(node).map(Member::liveness);
            self.table.change(node, |member| member.state = State::Up);
            self.broadcasts.forget(node);
            if reported == Some(Liveness::Suspect) {
                self.mark_status_change(now, node);
                self.events.push(Event::Refuted(node));
            }
        } else {
            suspicion.deadline = now + self.suspicion_timeout(&suspicion, false);
            self.timers.schedule(suspicion.deadline, Timer::Suspicion(node));
            self.table.change(node, |member| member.state = State::Suspect(suspicion));
        }
    }

    /// Handles a suspicion timer. The timer is ignored if the deadline has since been extended.
    pub(super) fn on_suspicion_timer(&mut self, now: Duration, node: NodeId) {
        let Some(member) = self.table.get(node) else { return };
        let State::Suspect(suspicion) = &member.state else { return };
        if now < suspicion.deadline {
            return;
        }

        let accusers = suspicion.accusers.clone();
        if accusers.iter().any(|accuser| accuser.node == self.me) {
            self.counters.declared += 1;
            self.declare_dead(now, node, accusers);
        } else {
            // Neither a death claim nor a refutation has arrived. Only an accuser may declare the suspect dead. The
            // local member is not an accuser, so it first probes the suspect itself.
            let mut suspicion = suspicion.clone();
            suspicion.deadline = now + self.config.suspicion_max;
            self.timers.schedule(suspicion.deadline, Timer::Suspicion(node));
            self.table.change(node, |member| member.state = State::Suspect(suspicion));
            self.recheck(now, node);
        }
    }

    /// Marks a member as dead, gossips the death and schedules retries.
    fn declare_dead(&mut self, now: Duration, node: NodeId, accusers: Vec<Accuser>) {
        let Some(reported) = self.table.get(node).map(Member::liveness) else { return };
        self.table.change(node, |member| {
            member.state = State::Down(Death { at: now, accusers });
            member.record_death(now);
        });

        self.start_retries(now, node);
        self.drop_probes(node);
        self.broadcast(now, node);

        if reported != Liveness::Dead {
            self.mark_status_change(now, node);
            self.events.push(Event::Dead(node));
        }
    }

    /// Declares an unverified member dead. Such a member was restored from the saved membership and has not responded
    /// since startup.
    pub(super) fn expire_unverified(&mut self, now: Duration, node: NodeId) {
        self.declare_dead(now, node, vec![Accuser { node: self.me, port_closed: false }]);
        self.events.push(Event::Dead(node));
    }

    /// Tells `node`, which the local member can still reach, that member `by` considers it dead, so that `node` can
    /// refute the claim.
    pub(super) fn notify_accused(&mut self, now: Duration, node: NodeId, by: NodeId) {
        let Some(member) = self.table.get(node) else { return };
        let accusation = Accusation {
            node,
            record_version: member.version(),
            accusers: vec![Accuser { node: by, port_closed: false }],
        };
        self.send_parts(now, node, &[Part::Dead { accusation, age: 0 }]);
    }
}

/// Merges `others` into `accusers`, including their closed-port flags. Returns whether anything changed.
fn merge(accusers: &mut Vec<Accuser>, others: &[Accuser]) -> bool {
    let mut changed = false;
    for other in others {
        match accusers.iter().position(|accuser| accuser.node == other.node) {
            Some(index) => {
                changed |= other.port_closed && !accusers[index].port_closed;
                accusers[index].port_closed |= other.port_closed;
            }
            None if accusers.len() < limits::ACCUSERS_MAX => {
                accusers.push(*other);
                changed = true;
            }
            None => {}
        }
    }
    changed
}

/// Returns whether the distance from `one` to `end` is shorter than the distance from `other` to `end`. Distances are
/// measured in ascending ID order, and wrap around from the highest ID to the lowest.
fn closer(one: NodeId, other: NodeId, end: NodeId) -> bool {
    end.0.wrapping_sub(one.0) < end.0.wrapping_sub(other.0)
}
