//! An acceptor's memory of forwarded operations, which lets a node repeat one at another owner. See "Deduplication" in
//! `docs/design/requests.md`.
//!
//! Owners keep the IDs of applied requests in memory for ten minutes, or for the latest 1.6 million requests.
//!
//! An operation that changes nothing, such as a failed `SET NX`, leaves no ID, so a delayed attempt could change the
//! key after the client has its reply. Attempts are therefore numbered, and a later attempt always runs a full round.
//! Each owner remembers the highest number in a prepare, and every majority includes one of those owners. The later
//! attempt also sends a proposal, which overrides whatever an earlier one has left at a minority.
//!
//! A node that forwards a command repeats it at the next owner in the same way. Acceptors keep the replies of forwarded
//! commands for 30 seconds. Replies above 16 KiB are not kept, so such a repeated command ends as uncertain.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use dynamomini_model::version::RequestId;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::consensus::{Attempt, AttemptInfo, ProposedReplies};
use tokio::time::Instant;

use crate::limits;

/// The maximum number of repeated operations that are remembered.
const ATTEMPTS_MAX: usize = 64 * 1024;

/// The time for which a repeated operation is remembered, which is twice the longest deadline.
const ATTEMPT_RETENTION: Duration = limits::DEADLINE_MAX.saturating_mul(2);

/// The limits on the replies that are kept. An operation is repeated within seconds, or not at all.
const REPLIES_BYTES_MAX: usize = 8 * 1024 * 1024;
const REPLY_RETENTION: Duration = Duration::from_secs(30);

/// The memory that an entry of replies uses in addition to their encoding.
const REPLIES_OVERHEAD: usize = 128;

/// The latest attempts of repeated operations, and the replies of forwarded commands.
#[derive(Debug, Default)]
pub(super) struct AttemptTable {
    /// The highest attempt number of each operation that was repeated, and the time at which it was last seen.
    attempts: BTreeMap<RequestId, (u8, Instant)>,
    /// The replies in the proposals that were accepted, oldest first. They are searched only after a failure.
    replies: VecDeque<(Instant, ProposedReplies)>,
    replies_bytes: usize,
}

impl AttemptTable {
    /// Records the attempts in a prepare. Returns `false` if earlier attempts had to be forgotten for lack of space.
    #[must_use]
    pub(super) fn register(&mut self, attempts: &[Attempt], now: Instant) -> bool {
        let mut is_complete = true;
        for attempt in attempts.iter().filter(|attempt| attempt.number > 0) {
            if self.attempts.len() >= ATTEMPTS_MAX {
                self.attempts.retain(|_, (_, seen)| now.saturating_duration_since(*seen) < ATTEMPT_RETENTION);
                // Freeing only a few entries would repeat this search for every attempt.
                if self.attempts.len() > ATTEMPTS_MAX / 2 {
                    self.attempts.clear();
                    is_complete = false;
                }
            }
            let (number, seen) = self.attempts.entry(attempt.id).or_insert((0, now));
            (*number, *seen) = (attempt.number.max(*number), now);
        }
        is_complete
    }

    fn latest(&self, id: RequestId) -> Option<Attempt> {
        self.attempts.get(&id).map(|(number, _)| Attempt { id, number: *number })
    }

    /// Checks whether a later attempt of the same operation has reached this acceptor.
    pub(super) fn is_superseded(&self, attempt: Attempt) -> bool {
        self.latest(attempt.id).is_some_and(|latest| latest.supersedes(attempt))
    }

    /// Keeps the replies in an accepted proposal, and drops the oldest ones beyond the limits.
    pub(super) fn keep(&mut self, replies: &[ProposedReplies], now: Instant) {
        for replies in replies {
            // A copy does not keep the whole received frame in memory.
            self.replies.push_back((now, ProposedReplies { encoded: Blob::copy(&replies.encoded), ..*replies }));
            self.replies_bytes += REPLIES_OVERHEAD + replies.encoded.len();
        }
        while let Some((_, dropped)) = self.replies.pop_front_if(|(kept, _)| {
            self.replies_bytes > REPLIES_BYTES_MAX || now.saturating_duration_since(*kept) > REPLY_RETENTION
        }) {
            self.replies_bytes -= REPLIES_OVERHEAD + dropped.encoded.len();
        }
    }

    /// Returns what this acceptor knows about the operations of the given attempts.
    pub(super) fn report(&self, attempts: &[Attempt]) -> Option<Box<AttemptInfo>> {
        let mut info = AttemptInfo::default();
        for attempt in attempts {
            info.attempts.extend(self.latest(attempt.id).filter(|latest| latest.supersedes(*attempt)));
            if attempt.number > 0 {
                info.replies.extend(
                    self.replies.iter().map(|(_, replies)| replies).filter(|replies| replies.id == attempt.id).cloned(),
                );
            }
        }
        (info != AttemptInfo::default()).then(|| Box::new(info))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn attempt(sequence: u64, number: u8) -> Attempt {
        Attempt { id: RequestId { client: 1, sequence }, number }
    }

    fn replies(sequence: u64, bytes: usize) -> ProposedReplies {
        let proposal = RequestId { client: 2, sequence };
        ProposedReplies { id: attempt(sequence, 0).id, proposal, encoded: Blob::copy(&vec![0; bytes]) }
    }

    #[test]
    fn later_attempt_supersedes_earlier_ones() {
        let mut table = AttemptTable::default();
        assert!(table.register(&[attempt(1, 2), attempt(1, 1), attempt(2, 0)], Instant::now()));
        let superseded = [attempt(1, 0), attempt(1, 1), attempt(1, 2), attempt(2, 0)].map(|it| table.is_superseded(it));
        assert_eq!(superseded, [true, true, false, false]);
        assert_eq!(table.report(&[attempt(1, 1)]).unwrap().attempts, [attempt(1, 2)]);
        assert_eq!(table.report(&[attempt(1, 2), attempt(2, 0)]), None);
    }

    #[test]
    fn full_table_reports_forgotten_attempts() {
        let (start, filling): (_, Vec<_>) =
            (Instant::now(), (0..ATTEMPTS_MAX as u64).map(|it| attempt(it, 1)).collect());
        for (elapsed, is_complete) in [(Duration::ZERO, false), (ATTEMPT_RETENTION, true)] {
            let mut table = AttemptTable::default();
            assert!(table.register(&filling, start));
            assert_eq!(table.register(&[attempt(u64::MAX, 1)], start + elapsed), is_complete);
            assert_eq!(table.attempts.len(), 1);
        }
    }

    #[test]
    fn oldest_replies_are_dropped() {
        let (mut table, start) = (AttemptTable::default(), Instant::now());
        let is_kept = |table: &AttemptTable| [1, 2, 3, 4].map(|it| table.report(&[attempt(it, 1)]).is_some());
        table.keep(&[1, 2, 3].map(|it| replies(it, REPLIES_BYTES_MAX / 3)), start);
        assert_eq!(is_kept(&table), [false, true, true, false]);
        table.keep(&[replies(4, 1)], start + 2 * REPLY_RETENTION);
        assert_eq!(is_kept(&table), [false, false, false, true]);
    }
}
