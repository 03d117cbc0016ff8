//! The value of the modeled key, and the linearizability check.
//!
//! The key's value is represented as the log of all writes that were applied to the key. The result of an increment or
//! a read is a function of that log. A history is therefore linearizable if two conditions hold. First, all logs that
//! clients observe are prefixes of a single log that has no duplicates. Second, if an operation completed before a read
//! began, the read observes a log at least as long as that operation's log. A write that never completes can enter the
//! log at any later time, but only once.

use std::fmt;

/// A request ID from 1 to 7.
pub(crate) type RequestId = u8;

/// A set of request IDs or of owner indices.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(crate) struct Set(u8);

impl Set {
    pub(crate) fn contains(self, member: impl Into<usize>) -> bool {
        self.0 & (1 << member.into()) != 0
    }

    pub(crate) fn with(self, member: impl Into<usize>) -> Self {
        Self(self.0 | (1 << member.into()))
    }

    pub(crate) fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    pub(crate) fn intersection(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }

    pub(crate) fn len(self) -> u32 {
        self.0.count_ones()
    }
}

impl FromIterator<RequestId> for Set {
    fn from_iter<I: IntoIterator<Item = RequestId>>(ids: I) -> Self {
        ids.into_iter().fold(Self::default(), Self::with)
    }
}

impl fmt::Debug for Set {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries((0..8u8).filter(|member| self.contains(*member))).finish()
    }
}

/// A sequence of up to ten request IDs. Each is one octal digit, and the newest is the least significant.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Log(u32);

impl Log {
    pub(crate) fn append(self, id: RequestId) -> Self {
        Self(self.0 * 8 + u32::from(id))
    }

    pub(crate) fn newest_first(self) -> impl Iterator<Item = RequestId> {
        (0..self.len()).map(move |index| ((self.0 >> (3 * index)) & 7) as u8)
    }

    fn len(self) -> u32 {
        (u32::BITS - self.0.leading_zeros()).div_ceil(3)
    }

    fn is_prefix_of(self, other: Self) -> bool {
        other.len().checked_sub(self.len()).is_some_and(|extra| other.0 >> (3 * extra) == self.0)
    }
}

impl fmt::Debug for Log {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Log({:o})", self.0)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Violation {
    /// No single order of writes explains the results of two operations, or an acknowledged write is missing.
    LostWrite,
    AppliedTwice,
    StaleRead,
}

/// A summary of the completed operations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct History {
    /// The longest log that a completed operation has observed.
    pub(crate) longest: Log,
    pub(crate) violation: Option<Violation>,
}

impl History {
    /// Records a completed operation whose result was computed from `log`.
    pub(crate) fn observe(&mut self, log: Log) {
        if log.newest_first().collect::<Set>().len() < log.len() {
            self.violation = Some(Violation::AppliedTwice);
        } else if self.longest.is_prefix_of(log) {
            self.longest = log;
        } else if !log.is_prefix_of(self.longest) {
            self.violation = Some(Violation::LostWrite);
        }
    }

    /// Records a completed read. `floor` is the value of `longest` when the read began.
    pub(crate) fn read(&mut self, floor: Log, log: Log) {
        if log.len() < floor.len() {
            self.violation = Some(Violation::StaleRead);
        }
        self.observe(log);
    }

    /// Records that the write `id` was acknowledged after a consensus round chose `log` as the key's value.
    pub(crate) fn acknowledge(&mut self, id: RequestId, log: Log) {
        if !log.newest_first().any(|applied| applied == id) {
            self.violation = Some(Violation::LostWrite);
        }
        self.observe(log);
    }
}
