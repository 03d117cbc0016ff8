//! When the writes were asked for that this node named last.
//!
//! An overwrite that asks the other owners first is overtaken by writes that need not. It must not replace those: it
//! may have been acknowledged elsewhere before they were sent. Their stamps do not tell them from writes that waited
//! ahead of it, which it is to replace.

use std::collections::VecDeque;

use crate::common::limits;
use crate::model::version::RequestId;

/// Requests, each with a time of the wall clock by which it had been sent.
#[derive(Debug, Default)]
pub(crate) struct Asked {
    recent: VecDeque<(RequestId, u64)>,
    /// The latest time of all that are not among them any more.
    earlier_ms: u64,
}

impl Asked {
    pub(crate) fn note(&mut self, request: RequestId, by_ms: u64) {
        if self.recent.len() == limits::SEND_TIMES_MAX
            && let Some((_, oldest_ms)) = self.recent.pop_front()
        {
            self.earlier_ms = self.earlier_ms.max(oldest_ms);
        }
        self.recent.push_back((request, by_ms));
    }

    /// Whether a write that this node has named was surely sent by then.
    pub(crate) fn was_sent_by(&self, request: RequestId, ms: u64) -> bool {
        let known = self.recent.iter().rev().find(|(one, _)| *one == request);
        known.map_or(self.earlier_ms, |(_, by_ms)| *by_ms) <= ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_that_is_forgotten_never_seems_earlier_than_it_was() {
        let request = |sequence| RequestId { client: 1, sequence };
        let mut asked = Asked::default();
        asked.note(request(0), 50);
        (1..).take(2 * limits::SEND_TIMES_MAX).for_each(|sequence| asked.note(request(sequence), 10));
        assert_eq!([49, 50].map(|ms| asked.was_sent_by(request(0), ms)), [false, true]);
        assert_eq!(asked.recent.len(), limits::SEND_TIMES_MAX);
    }
}
