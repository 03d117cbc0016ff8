//! Errors that nodes return, and validation of key and value sizes.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::common::limits;
use crate::model::types::{NodeName, TraceId};

/// The message prefix that marks a [`ServeError::Overloaded`] as a rate limit error. The cause and the retry delay are
/// part of the message text because a new enum variant would break existing clients: released binaries could not decode
/// it, and code that matches on the enum would no longer compile.
const RATE_LIMITED: &str = "rate limit exceeded: ";
/// The text before the delay in such a message.
const RETRY_AFTER: &str = "; retry after ";
/// The text that marks the rejection of a write by a store that is out of memory or disk space. It is part of the
/// message for the same reason, and because a [`QuorumError`] holds only the messages of the replicas.
pub(crate) const STORE_FULL: &str = "the store is full";
/// The text that marks the rejection of a read or a vote by a node that has been recovering for longer than a restart takes.
#[cfg(feature = "server")]
pub(crate) const RECOVERY_DELAYED: &str = "its recovery is delayed";
/// The start of the message with which a namespace at its quota rejects a write.
pub(crate) const OVER_QUOTA: &str = "quota exceeded";
/// The message with which an atomic namespace rejects requests during a restore.
const LOADING: &str = "the namespace is being restored from a backup";

/// The error of a request, or of one key in a request. The variants differ in how the client can react.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, thiserror::Error)]
pub enum ServeError {
    /// The request is invalid and will never succeed unchanged.
    #[error("{0}")]
    Invalid(String),
    /// A limit was exceeded. The message names the limit.
    #[error("{0}")]
    Limit(String),
    /// The certificate does not permit the request.
    #[error("not permitted: {0}")]
    Forbidden(String),
    /// Too few replicas responded.
    #[error(transparent)]
    Quorum(#[from] Box<QuorumError>),
    /// The node cannot serve the request now, but another node may.
    #[error("{0}; try another node")]
    Unavailable(String),
    /// The deadline passed; a write may have been applied.
    #[error("deadline exceeded: {0}")]
    Deadline(String),
    /// An internal error, which indicates a bug in the server. A write may have been applied.
    #[error("internal error, please report: {0}")]
    Internal(String),
    /// A write failed partway and may have been applied.
    #[error("{0}; the write may still appear")]
    Uncertain(String),
    /// The condition of a write did not hold, and nothing was written.
    #[error("{0}")]
    Condition(String),
    /// The node is overloaded and did not execute the request. Retry later or on another node. If the cause is a rate
    /// limit, [`ServeError::retry_after`] returns a delay.
    #[error("{}", describe_overload(.0))]
    Overloaded(String),
    /// The request was not executed, because the sender's layout is older than the given version.
    #[error("the coordinator's layout is older than version {0}; retry the request")]
    OldLayout(u64),
}

impl ServeError {
    /// Creates the error for a rate-limited request. `limit` describes the limit that was exceeded.
    #[cfg(feature = "server")]
    pub(crate) fn rate_limited(limit: &str, retry_after: Duration) -> Self {
        let delay_ms = retry_after.as_nanos().div_ceil(1_000_000);
        Self::Overloaded(format!("{RATE_LIMITED}{limit}{RETRY_AFTER}{delay_ms} ms"))
    }

    /// Returns the time to wait before a retry if the request exceeded a rate limit, and `None` for any other error.
    pub fn retry_after(&self) -> Option<Duration> {
        let Self::Overloaded(message) = self else { return None };
        let (_, delay) = message.strip_prefix(RATE_LIMITED)?.rsplit_once(RETRY_AFTER)?;
        let (delay_ms, _) = delay.split_once(" ms")?;
        delay_ms.parse::<u32>().ok().map(|delay_ms| Duration::from_millis(delay_ms.into()))
    }

    /// Returns whether a write failed only because stores are out of memory or disk space. Other nodes may have space, but
    /// repeating the write at the same nodes does not help until data is deleted.
    pub fn is_full(&self) -> bool {
        match self {
            Self::Unavailable(message) | Self::Uncertain(message) => message.contains(STORE_FULL),
            Self::Quorum(quorum) => !quorum.missing.is_empty() && quorum.full_nodes().count() == quorum.missing.len(),
            _ => false,
        }
    }

    /// Returns whether a full store is among the reasons for this error.
    #[cfg(feature = "server")]
    pub(crate) fn has_full_owner(&self) -> bool {
        self.is_full() || matches!(self, Self::Quorum(quorum) if quorum.full_nodes().next().is_some())
    }

    /// Returns whether a write was rejected because its namespace has reached its quota.
    pub fn is_over_quota(&self) -> bool {
        matches!(self, Self::Limit(message) if message.starts_with(OVER_QUOTA))
    }

    /// Returns the error of a request to an atomic namespace that is being restored.
    #[cfg(feature = "server")]
    pub(crate) fn loading() -> Self {
        Self::Unavailable(LOADING.to_owned())
    }

    /// Returns whether a request was rejected because its atomic namespace is being restored.
    pub fn is_loading(&self) -> bool {
        matches!(self, Self::Unavailable(message) if message.starts_with(LOADING))
    }

    /// Returns whether a write may have been applied despite this error. Nodes and clients share this definition.
    #[cfg(feature = "client")]
    pub(crate) fn may_have_applied(&self) -> bool {
        match self {
            Self::Quorum(quorum) => quorum.may_appear,
            Self::Deadline(_) | Self::Uncertain(_) | Self::Internal(_) => true,
            Self::Invalid(_)
            | Self::Limit(_)
            | Self::Forbidden(_)
            | Self::Unavailable(_)
            | Self::Condition(_)
            | Self::Overloaded(_)
            | Self::OldLayout(_) => false,
        }
    }

    /// Returns whether the same request may succeed later or on another node.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Quorum(_)
            | Self::Unavailable(_)
            | Self::Deadline(_)
            | Self::Uncertain(_)
            | Self::Overloaded(_)
            | Self::OldLayout(_) => true,
            Self::Invalid(_) | Self::Limit(_) | Self::Forbidden(_) | Self::Internal(_) | Self::Condition(_) => false,
        }
    }
}

fn describe_overload(message: &str) -> String {
    if message.starts_with(RATE_LIMITED) {
        message.to_owned()
    } else {
        format!("overloaded: {message}; try another node, or later")
    }
}

/// Validates the length of a key.
///
/// # Errors
/// Returns [`ServeError::Invalid`] if the key is empty, and [`ServeError::Limit`] if it is longer than
/// [`limits::KEY_MAX`].
pub fn check_key(key: &[u8]) -> Result<(), ServeError> {
    match key.len() {
        0 => Err(ServeError::Invalid("the key is empty; keys must have at least 1 byte".to_owned())),
        len if len > limits::KEY_MAX => {
            Err(ServeError::Limit(format!("the key has {len} bytes, the limit is {}", limits::KEY_MAX)))
        }
        _ => Ok(()),
    }
}

/// Checks that a value has at most [`limits::VALUE_MAX`] bytes.
///
/// # Errors
/// Returns [`ServeError::Limit`] with the actual and the maximum length.
pub fn check_value(len: usize) -> Result<(), ServeError> {
    if len > limits::VALUE_MAX {
        return Err(ServeError::Limit(format!("the value has {len} bytes, the limit is {}", limits::VALUE_MAX)));
    }
    Ok(())
}

/// Details of a failure to reach a quorum.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct QuorumError {
    /// Whether the operation was a read or a write.
    pub verb: Verb,
    /// The number of responses required.
    pub needed: u8,
    /// The nodes that responded successfully.
    pub got: Vec<NodeName>,
    /// The nodes that failed or did not respond, each with the reason.
    pub missing: Vec<(NodeName, String)>,
    /// Whether a write may still become visible, because some replica has or may have stored it.
    pub may_appear: bool,
    /// The trace ID of the failed request. The client fills it in; it is not sent on the wire.
    #[serde(skip)]
    pub trace: Option<TraceId>,
}

impl QuorumError {
    /// Returns the nodes that have rejected the request because their recovery is delayed.
    #[cfg(feature = "server")]
    pub(crate) fn recovering_nodes(&self) -> impl Iterator<Item = &NodeName> {
        self.missing.iter().filter(|(_, reason)| reason.contains(RECOVERY_DELAYED)).map(|(node, _)| node)
    }

    /// Returns the nodes that have rejected the write for lack of memory or disk space.
    pub(crate) fn full_nodes(&self) -> impl Iterator<Item = &NodeName> {
        self.missing.iter().filter(|(_, reason)| reason.contains(STORE_FULL)).map(|(node, _)| node)
    }
}

/// The kind of operation: a read or a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verb {
    /// A read.
    Read,
    /// A write.
    Write,
}

impl std::error::Error for QuorumError {}

impl std::fmt::Display for QuorumError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let verb = match self.verb {
            Verb::Read => "read",
            Verb::Write => "write",
        };

        write!(f, "{verb} quorum not met: needed {}, got {}", self.needed, self.got.len())?;
        for (index, node) in self.got.iter().enumerate() {
            write!(f, "{}{node}", if index == 0 { " from " } else { ", " })?;
        }
        for (index, (node, reason)) in self.missing.iter().enumerate() {
            write!(f, "{}{node} ({reason})", if index == 0 { "; not from " } else { ", " })?;
        }

        match (self.verb, self.may_appear) {
            (Verb::Write, true) => f.write_str("; the write may still appear")?,
            (Verb::Write, false) => f.write_str("; the write was not applied anywhere")?,
            (Verb::Read, _) => {}
        }
        self.trace.iter().try_for_each(|trace| write!(f, " (request {trace})"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_limit_is_an_overload_with_a_delay() {
        let error = ServeError::rate_limited("the limit", Duration::from_micros(1_001));
        // Clients parse this text, so it is part of the protocol.
        assert_eq!(error, ServeError::Overloaded("rate limit exceeded: the limit; retry after 2 ms".to_owned()));
        assert_eq!(error.retry_after(), Some(Duration::from_millis(2)));
        for other in ["busy; retry after 2 ms", "rate limit exceeded: ; retry after 99999999999999999999 ms"] {
            assert_eq!(ServeError::Overloaded(other.to_owned()).retry_after(), None);
        }
    }

    #[test]
    fn quorum_error_is_full_only_without_other_causes() {
        let is_full = |reasons: &[&str]| {
            let missing = reasons.iter().map(|reason| (NodeName::new("n").unwrap(), (*reason).to_owned())).collect();
            let error =
                QuorumError { verb: Verb::Write, needed: 2, got: vec![], missing, may_appear: false, trace: None };
            ServeError::Quorum(Box::new(error)).is_full()
        };
        let full = "storage: the store is full: no space left on device";
        assert_eq!([is_full(&[full, full]), is_full(&[full, "is down"]), is_full(&[])], [true, false, false]);
    }

    #[test]
    fn quorum_error_lists_every_node() {
        let name = |name| NodeName::new(name).unwrap();
        let error = QuorumError {
            verb: Verb::Write,
            needed: 2,
            got: vec![name("n1")],
            missing: vec![(name("n2"), "connection lost".into()), (name("n3"), "timed out".into())],
            may_appear: true,
            trace: Some(TraceId(0xab)),
        };
        assert_eq!(
            error.to_string(),
            "write quorum not met: needed 2, got 1 from n1; not from n2 (connection lost), n3 (timed out); \
             the write may still appear (request 00000000000000ab)"
        );
    }
}
