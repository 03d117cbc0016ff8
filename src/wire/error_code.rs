//! The causes of errors on which nodes and clients base decisions.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The first protocol version that sends error codes.
pub(super) const PROTOCOL: u8 = 5;

/// A cause that needs other handling than the rest of its kind of error. Variants may only be appended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ErrorCode {
    /// A store is out of memory or disk space.
    StoreFull,
    /// A node has been recovering for longer than a restart takes.
    RecoveryDelayed,
    /// An atomic namespace is being restored.
    Loading,
    /// A namespace has reached its quota.
    OverQuota,
    /// A transaction reads or writes too much data.
    TransactionTooLarge,
    /// A client or a namespace has exceeded its rate limit.
    RateLimited {
        /// The time to wait before a retry.
        delay_ms: u32,
    },
    /// A replica has rejected a request, because it has a newer layout than the sender.
    OldLayout,
    /// Gossip reports so many owners as down that the request was not attempted. Only the nodes in a quorum failure have
    /// this code.
    OwnerDown,
    /// A transaction needs more memory than its sequencer has free.
    TransactionOutOfMemory,
}

impl ErrorCode {
    /// Returns the delay of a rate limit.
    pub(super) fn retry_after(self) -> Option<Duration> {
        match self {
            Self::RateLimited { delay_ms } => Some(Duration::from_millis(delay_ms.into())),
            _ => None,
        }
    }

    /// Checks whether the code describes a replica, and therefore also applies to the failures that this replica causes.
    pub(super) fn describes_replica(self) -> bool {
        matches!(self, Self::StoreFull | Self::RecoveryDelayed | Self::OldLayout)
    }
}

/// The reason why a node has failed a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reason {
    /// The description for error messages.
    pub text: String,
    /// The code for decisions, if the cause has one.
    pub code: Option<ErrorCode>,
}

impl Reason {
    /// Puts `prefix` in front of the text, and keeps the code.
    pub fn prefixed(self, prefix: &str) -> Self {
        Self { text: format!("{prefix}{}", self.text), code: self.code }
    }
}

impl From<String> for Reason {
    fn from(text: String) -> Self {
        Self { text, code: None }
    }
}

impl From<&str> for Reason {
    fn from(text: &str) -> Self {
        text.to_owned().into()
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}
