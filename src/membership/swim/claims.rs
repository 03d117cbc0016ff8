//! State transitions caused by records, suspicions and death claims.
//!
//! A record is accepted only if it is newer than the known one and is signed by its member. An accusation applies only
//! to the record version (`Edition`) that it names, so any newer record refutes it.

use std::time::Duration;

use crate::common::limits;
use crate::membership::swim::Swim;
use crate::membership::swim::event::{Event, Standing};
use crate::membership::swim::member::{Death, Member, State, Suspicion};
use crate::membership::swim::message::{Accusation, Accuser, Part};
use crate::membership::swim::probe::REFUSAL_COUNTS;
use crate::membership::swim::record::{Envelope, RecordError, Signed};
use crate::membership::swim::timers::Timer;
use crate::model::types::NodeId;

/// Maximum age, in tenths of a second, of a death claim that can apply to a reachable member. An older claim may come
/// from the side of a network partition that was itself cut off.
const FRESH: u32 = 100;
/// Number of a suspect's predecessors in ID order that probe it immediately to confirm a suspicion.
const WATCHERS: usize = 3;
/// Number of accusers that must have found the port closed for the short suspicion timeout to apply. Hosts rate-limit
/// ICMP errors, so not every accuser receives one.
const REFUSALS_ENOUGH: usize = 2;
/// Time after a failed probe or relayed ping during which a peer's accusation triggers a new local probe.
const FAILURE_COUNTS: Duration = Duration::from_secs(3);

impl Swim {
    /// Applies a record if it is newer than the known one and correctly signed, and returns whether it was applied.
    /// `dead` means that the sender considers this version of the record dead.
    pub(super) fn on_record(&mut self, now: Duration, envelope: &Envelope<'_>, dead: bool) -> bool {
        let record = match envelope.open(self.own.record().cluster) {
            Ok(record) => record,
            Err(error) => {
                self.refuse(error);
                return false;
            }
        };

        let node = record.node();
        if node == self.me {
            self.on_own_record(now, envelope, record);
            return false;
        }

        if let Some(held) = self.table.get(node)
            && held.edition() >= record.edition()
        {
            return false;
        }

        match envelope.take(record, &*self.notary) {
            Ok(signed) => self.on_newer_record(now, node, signed, dead),
            Err(error) => {
                self.refuse(error);
                false
            }
        }
    }

    fn refuse(&mut self, error: RecordError) {
        match error {
            RecordError::Forged => self.counters.records_forged += 1,
            RecordError::OtherCluster => self.counters.records_other_cluster += 1,
            RecordError::Malformed | RecordError::TooLarge => self.counters.records_malformed += 1,
        }
    }

    fn on_newer_record(&mut self, now: Duration, node: NodeId, signed: Signed, dead: bool) -> bool {
        let Some(held) = self.table.get(node) else {
            return self.on_stranger(now, node, signed, dead);
        };
        let before = held.state.clone();
        let old = held.signed.clone();
        let shown = held.standing();

        self.look_for_conflict(node, &old, &signed);
        let left = signed.record().left;
        let same_instance = old.record().process_id == signed.record().process_id;
        let changed = !old.record().same_content(signed.record());

        self.table.change(node, |member| {
            member.signed = signed;
            member.failed_probe = None;
            member.state = if left { State::Left } else { State::Up };
            if !same_instance {
                member.forgive();
            }
        });

        if dead && !left {
            self.declare_dead(now, node, Vec::new());
            return true;
        }
        self.tell(now, node);
        if left {
            self.departed(now, node, shown);
            return true;
        }

        match before {
            State::Down(_) | State::Left | State::Unverified => {
                self.returned(now, node, same_instance && matches!(before, State::Down(_)));
                return true;
            }
            State::Suspect(_) if shown == Standing::Suspect => {
                self.stands(now, node);
                self.events.push(Event::Refuted(node));
            }
            State::Up | State::Suspect(_) => {}
        }

        if changed && let Some(member) = self.table.get(node) {
            self.events.push(Event::Updated(member.signed.shared().clone()));
        }
        true
    }

    fn on_stranger(&mut self, now: Duration, node: NodeId, signed: Signed, dead: bool) -> bool {
        if !self.make_room() {
            self.counters.records_crowded += 1;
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
            self.enter_round(node);
            self.announce_joined(node);
            self.tell(now, node);
        } else {
            self.retry_by(now);
        }
        true
    }

    /// Ensures that the table has space for another member, evicting the longest-absent member if necessary. Returns
    /// `false` if the limit on reachable members is reached or no member can be evicted.
    fn make_room(&mut self) -> bool {
        if self.table.reachable().len() + 1 >= limits::MEMBERS_MAX {
            return false;
        }
        if self.table.len() < limits::MEMBERS_REMEMBERED_MAX {
            return true;
        }

        let gone = self.table.iter().filter(|(_, member)| !member.is_reachable());
        let longest = gone.min_by_key(|(_, member)| member.since).map(|(node, _)| node);
        if let Some(node) = longest {
            self.table.remove(node);
            self.events.push(Event::Forgotten(node));
        }
        longest.is_some()
    }

    fn look_for_conflict(&mut self, node: NodeId, old: &Signed, new: &Signed) {
        let old = old.record();
        let new = new.record();
        let mutual = new.rival == Some(old.process_id) && old.rival == Some(new.process_id);
        if mutual && old.process_id != new.process_id {
            self.events.push(Event::Conflict { node, addresses: [old.gossip, new.gossip], yields: false });
        }
    }

    /// Handles a newer record from a member that was dead, had left or was unverified. `refuted` means that the same
    /// process refuted its death, which is the only case in which flap damping applies.
    fn returned(&mut self, now: Duration, node: NodeId, refuted: bool) {
        self.enter_round(node);
        let Some(member) = self.table.get_mut(node) else { return };

        match member.damping(now) {
            Some(wait) if refuted => {
                member.probation = Some(now + wait);
                self.counters.damped += 1;
                self.timers.at(now + wait, Timer::Probation(node));
            }
            _ => {
                member.since = now;
                self.announce_alive(node);
                if refuted {
                    self.hurry_retries(now);
                }
            }
        }
    }

    fn departed(&mut self, now: Duration, node: NodeId, shown: Standing) {
        self.drop_probes(node);
        self.stands(now, node);
        if shown != Standing::Left {
            self.events.push(Event::Left(node));
        }
    }

    fn stands(&mut self, now: Duration, node: NodeId) {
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

    /// Applies an accusation received from `from`. It is a death claim if `age` is set, and a suspicion otherwise.
    pub(super) fn on_accusation(&mut self, now: Duration, from: NodeId, accusation: Accusation, age: Option<u32>) {
        let Accusation { node, edition, accusers } = accusation;
        if node == self.me {
            if edition == self.own.record().edition() {
                self.refute(now);
            }
            return;
        }

        let known = |accuser: &Accuser| {
            accuser.node != node && (accuser.node == self.me || self.table.get(accuser.node).is_some())
        };
        let accusers: Vec<Accuser> = accusers.into_iter().filter(known).collect();

        let Some(member) = self.table.get(node).filter(|_| self.table.get(from).is_some() && !accusers.is_empty())
        else {
            self.counters.unknown += 1;
            return;
        };
        if member.edition() != edition {
            self.counters.stale += 1;
            return;
        }

        let mut all = match &member.state {
            State::Down(_) | State::Left => return,
            State::Suspect(suspicion) => suspicion.accusers.clone(),
            State::Up | State::Unverified => Vec::new(),
        };
        let unverified = member.state == State::Unverified;
        merge(&mut all, &accusers);

        match age {
            Some(_) if unverified => self.declare_dead(now, node, all),
            Some(age) if age <= FRESH && all.len() >= self.enough() => self.declare_dead(now, node, all),
            Some(age) if age > FRESH => self.tell_accused(now, node, from),
            _ if unverified => {}
            _ => self.suspect(now, node, &accusers),
        }
    }

    /// Returns the number of accusers needed to confirm a suspicion at the current cluster size.
    fn enough(&self) -> usize {
        // The list includes the suspect but not the local member, so its length is the number of observers.
        self.config.enough(self.table.reachable().len())
    }

    /// Marks a member as suspect, or adds `accusers` to an existing suspicion and recomputes its deadline.
    pub(super) fn suspect(&mut self, now: Duration, node: NodeId, accusers: &[Accuser]) {
        let Some(member) = self.table.get(node) else { return };
        let shown = member.standing();
        let (mut suspicion, fresh) = match &member.state {
            State::Up => (Suspicion { began: now, accusers: Vec::new(), deadline: now }, true),
            State::Suspect(suspicion) => (suspicion.clone(), false),
            State::Down(_) | State::Left | State::Unverified => return,
        };

        if !merge(&mut suspicion.accusers, accusers) {
            return;
        }

        let mine = suspicion.accusers.iter().any(|accuser| accuser.node == self.me);
        suspicion.deadline = suspicion.began + self.term(&suspicion, mine);
        self.timers.at(suspicion.deadline, Timer::Suspicion(node));
        self.table.change(node, |member| member.state = State::Suspect(suspicion));
        self.tell(now, node);

        if fresh && shown == Standing::Alive {
            self.stands(now, node);
            self.events.push(Event::Suspect(node));
        }
        if !mine {
            self.confirm(now, node);
        }
    }

    fn term(&self, suspicion: &Suspicion, mine: bool) -> Duration {
        let enough = self.enough();
        let refused = suspicion.accusers.iter().filter(|accuser| accuser.refused).count();

        if !mine {
            self.config.suspicion_max + Duration::from_secs(1)
        } else if suspicion.accusers.len() >= enough && refused >= enough.min(REFUSALS_ENOUGH) {
            self.config.suspicion_refused
        } else {
            self.config.suspicion(suspicion.accusers.len(), enough)
        }
    }

    /// Tries to confirm a peer's accusation. The local member takes part only if it recently failed to reach the
    /// suspect or is one of the suspect's closest predecessors.
    fn confirm(&mut self, now: Duration, node: NodeId) {
        let Some(member) = self.table.get(node) else { return };
        let since_failure = member.failed_probe.map(|(at, refused)| (now.saturating_sub(at), refused));

        match since_failure {
            Some((since, true)) if since < REFUSAL_COUNTS => self.raise_suspicion(now, node, true),
            Some((since, _)) if since < FAILURE_COUNTS => self.recheck(now, node),
            _ => {
                let up = self.table.before(node).filter(|(_, member)| member.is_up() || member.is_reachable());
                // The local member is not in the table, so count the members between it and the suspect.
                let between = up.take(WATCHERS).filter(|(other, _)| closer(*other, self.me, node)).count();
                if between < WATCHERS {
                    self.recheck(now, node);
                }
            }
        }
    }

    /// Accuses a member after a local probe failed. `refused` means that the member's port was closed.
    pub(super) fn raise_suspicion(&mut self, now: Duration, node: NodeId, refused: bool) {
        if !self.left {
            self.counters.accusations += 1;
            self.suspect(now, node, &[Accuser { node: self.me, refused }]);
        }
    }

    /// Withdraws the local member's accusation after the suspect responded.
    pub(super) fn withdraw(&mut self, now: Duration, node: NodeId) {
        let Some(State::Suspect(mut suspicion)) = self.table.get(node).map(|member| member.state.clone()) else {
            return;
        };
        suspicion.accusers.retain(|accuser| accuser.node != self.me);

        if suspicion.accusers.is_empty() {
            let shown = self.table.get(node).map(Member::standing);
            self.table.change(node, |member| member.state = State::Up);
            self.news.forget(node);
            if shown == Some(Standing::Suspect) {
                self.stands(now, node);
                self.events.push(Event::Refuted(node));
            }
        } else {
            suspicion.deadline = now + self.term(&suspicion, false);
            self.timers.at(suspicion.deadline, Timer::Suspicion(node));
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
            // Neither a death claim nor a refutation has arrived. Only accusers may declare a death, so probe.
            let mut suspicion = suspicion.clone();
            suspicion.deadline = now + self.config.suspicion_max;
            self.timers.at(suspicion.deadline, Timer::Suspicion(node));
            self.table.change(node, |member| member.state = State::Suspect(suspicion));
            self.recheck(now, node);
        }
    }

    /// Marks a member as dead, gossips the death and schedules retries.
    fn declare_dead(&mut self, now: Duration, node: NodeId, accusers: Vec<Accuser>) {
        let Some(shown) = self.table.get(node).map(Member::standing) else { return };
        let wait = self.config.retry_interval;
        let retry_at = now + wait + self.chance.up_to(wait);

        self.table.change(node, |member| {
            member.state = State::Down(Death { at: now, accusers });
            member.died(now);
            (member.retry_at, member.retry_wait) = (retry_at, wait);
        });

        self.retry_by(retry_at);
        self.drop_probes(node);
        self.tell(now, node);

        if shown != Standing::Failed {
            self.stands(now, node);
            self.events.push(Event::Failed(node));
        }
    }

    /// Declares a restored member dead because it has not responded since startup.
    pub(super) fn give_up(&mut self, now: Duration, node: NodeId) {
        self.declare_dead(now, node, vec![Accuser { node: self.me, refused: false }]);
        self.events.push(Event::Failed(node));
    }

    /// Tells a member that is reachable from here that `by` considers it dead, so that it can refute the claim.
    pub(super) fn tell_accused(&mut self, now: Duration, node: NodeId, by: NodeId) {
        let Some(member) = self.table.get(node) else { return };
        let accusation =
            Accusation { node, edition: member.edition(), accusers: vec![Accuser { node: by, refused: false }] };
        self.send_parts(now, node, &[Part::Dead { accusation, age: 0 }]);
    }
}

/// Merges `others` into `accusers`, including their closed-port flags. Returns whether anything changed.
fn merge(accusers: &mut Vec<Accuser>, others: &[Accuser]) -> bool {
    let mut changed = false;
    for other in others {
        match accusers.iter().position(|accuser| accuser.node == other.node) {
            Some(at) => {
                changed |= other.refused && !accusers[at].refused;
                accusers[at].refused |= other.refused;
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

/// Returns whether `one` is a closer predecessor of `end` than `other` is, in wrapping ID order.
fn closer(one: NodeId, other: NodeId, end: NodeId) -> bool {
    end.0.wrapping_sub(one.0) < end.0.wrapping_sub(other.0)
}
