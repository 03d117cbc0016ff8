//! The local member's record: updates, refutation, leaving and name conflicts.

use std::time::Duration;

use dynamomini_model::storage_health::StorageHealth;

use crate::limits;
use crate::swim::Swim;
use crate::swim::event::Event;
use crate::swim::member::digest;
use crate::swim::message::Belief;
use crate::swim::record::{Envelope, Record, RecordError, Signed};

/// Time for which a leaving member keeps gossiping, so that peers learn of its departure.
const LEAVE_DURATION: Duration = Duration::from_millis(1_500);

/// Returns whether the local process loses a name conflict with another process. If the store of exactly one process is
/// still catching up, that process loses, because it lacks the member's data. In all other cases, the process with the
/// higher process ID loses. Given the same two records, both processes reach the same decision.
fn yields(own: &Record, other: &Record) -> bool {
    let is_catching_up = |record: &Record| record.storage == StorageHealth::CatchingUp;
    match (is_catching_up(own), is_catching_up(other)) {
        (true, false) => true,
        (false, true) => false,
        _ => own.process_id > other.process_id,
    }
}

impl Swim {
    /// Applies `change` to the local record and gossips the result. Returns whether the record changed. Changes to
    /// `name`, `cluster`, `process_id`, `incarnation`, `rival` and `left` are ignored.
    ///
    /// # Errors
    /// [`RecordError::TooLarge`] if the new record exceeds a limit. The old record then remains in effect.
    pub fn update(&mut self, now: Duration, change: impl FnOnce(&mut Record)) -> Result<bool, RecordError> {
        let before = self.own.record();
        let mut record = before.clone();
        change(&mut record);
        record.name = before.name.clone();
        record.cluster = before.cluster;
        record.process_id = before.process_id;
        record.incarnation = before.incarnation;
        record.rival = before.rival;
        record.left = before.left;

        if record == *before {
            return Ok(false);
        }

        record.incarnation = (record.incarnation + 1).min(limits::INCARNATION_MAX);
        self.own = Signed::new(record, &*self.signer)?;
        self.broadcast(now, self.me);
        Ok(true)
    }

    /// Announces that the local member is leaving, and stops probing and refuting. Returns the time until which the
    /// driver should keep running.
    pub fn leave(&mut self, now: Duration) -> Duration {
        if !self.left {
            self.left = true;
            self.probes.clear();
            self.publish(now, |record| record.left = true);
        }
        now + LEAVE_DURATION
    }

    pub(super) fn own_digest(&self) -> u64 {
        digest(self.me, self.own.record().version(), if self.left { 3 } else { 1 })
    }

    /// Applies `change`, increments the incarnation and gossips the new record.
    fn publish(&mut self, now: Duration, change: impl FnOnce(&mut Record)) {
        let mut record = self.own.record().clone();
        change(&mut record);
        record.incarnation = (record.incarnation + 1).min(limits::INCARNATION_MAX);

        // Signing can fail if the signature has grown beyond the size limit. In that case, keep the old record.
        if let Ok(signed) = Signed::new(record, &*self.signer) {
            self.own = signed;
        }
        self.broadcast(now, self.me);
    }

    /// Handles a peer's belief about the local member's state, and refutes that belief if necessary. Returns two flags:
    /// whether to send the local record to the peer, and whether to request the peer's copy of that record.
    ///
    /// The peer's copy is needed when the peer claims a higher incarnation for the local member than the local record
    /// has. The claim is not signed, so only the signed record can prove it.
    pub(super) fn on_belief(&mut self, now: Duration, belief: Belief) -> (bool, bool) {
        let incarnation = self.own.record().incarnation;
        match belief {
            Belief::Unknown => (true, false),
            Belief::Up(known) => (known < incarnation, known > incarnation),
            Belief::Other(known) => (true, known >= incarnation),
            Belief::Left(known) if self.left => (known < incarnation, false),
            Belief::Suspect(known) | Belief::Dead(known) | Belief::Left(known) => {
                if known == incarnation {
                    self.refute(now);
                }
                (true, known > incarnation)
            }
        }
    }

    /// Refutes a suspicion or death claim by publishing a higher incarnation.
    pub(super) fn refute(&mut self, now: Duration) {
        if !self.left {
            self.counters.refutations += 1;
            self.health.degrade(1);
            self.publish(now, |_| {});
        }
    }

    /// Handles a record with the local member's name, which may come from an earlier run or from a concurrent process.
    pub(super) fn on_own_record(&mut self, now: Duration, envelope: &Envelope<'_>, record: Record) {
        let own = self.own.record();
        let conflict = record.rival == Some(own.process_id) && record.process_id != own.process_id;
        if record.version() == own.version() || (record.incarnation < own.incarnation && !conflict) {
            return;
        }

        let other = match envelope.verify(record, &*self.signer) {
            Ok(signed) => signed,
            Err(_) => {
                self.counters.records_forged += 1;
                return;
            }
        };

        let own = self.own.record();
        let other = other.record();
        if conflict {
            // The other record names this process as its rival. The other process therefore knows this process's ID, so
            // it cannot be an earlier run that ended before this process started.
            let yields = yields(own, other);
            let addresses = [own.gossip, other.gossip];
            self.lost_name_conflict = yields;
            self.events.push(Event::Conflict { node: self.me, addresses, yields });
            if yields {
                return;
            }
        }

        if other.version() >= own.version() || other.incarnation == own.incarnation {
            let (incarnation, process_id) = (other.incarnation, other.process_id);
            let rival = (process_id != own.process_id).then_some(process_id).or(own.rival);
            self.publish(now, |record| {
                record.incarnation = incarnation.max(record.incarnation);
                record.rival = rival;
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn catching_up_process_loses_name_conflict() {
        let record = |process_id, storage| Record { process_id, storage, ..crate::swim::tests::record("a") };
        let outcomes = |one: (u64, StorageHealth), other: (u64, StorageHealth)| {
            let (one, other) = (record(one.0, one.1), record(other.0, other.1));
            (yields(&one, &other), yields(&other, &one))
        };
        use StorageHealth::{CatchingUp, Ok, Slow};
        assert_eq!(outcomes((9, Ok), (1, CatchingUp)), (false, true));
        assert_eq!(outcomes((1, Slow), (9, CatchingUp)), (false, true));
        assert_eq!(outcomes((9, Ok), (1, Slow)), (true, false));
        assert_eq!(outcomes((1, CatchingUp), (9, CatchingUp)), (false, true));
    }
}
