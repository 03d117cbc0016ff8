//! The causes of errors on which nodes and clients base decisions.

use std::fmt;
use std::ops::Deref;
use std::time::Duration;

use serde::{Deserialize, Serialize, Serializer};

/// A cause that needs other handling than the rest of its kind of error. Variants may only be appended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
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
    /// An owner runs a release that does not have the request yet.
    OldRelease,
    /// A request for an ordinary namespace has reached an atomic one, or the reverse.
    OtherNamespaceKind,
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

/// The reason why a node has failed a request. It dereferences to its text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reason {
    /// The description for error messages.
    pub text: String,
    /// The code for decisions, if the cause has one.
    pub code: Option<ErrorCode>,
}

impl Reason {
    pub(super) fn coded(code: ErrorCode, text: String) -> Self {
        Self { text, code: Some(code) }
    }

    /// Puts `prefix` in front of the text, and keeps the code.
    #[doc(hidden)]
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

impl Deref for Reason {
    type Target = str;

    fn deref(&self) -> &str {
        &self.text
    }
}

/// Writes only the text, because the code has no place in the positional encoding.
impl Serialize for Reason {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.text.serialize(serializer)
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}
