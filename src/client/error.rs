//! Client errors, classified by how the caller can react to them.

use std::fmt;
use std::time::Duration;

use dynamomini_model::types::{Invalid, TraceId};
use dynamomini_placement::view::ViewError;
use dynamomini_transport::NetError;
use dynamomini_transport::tls::TlsError;
use dynamomini_wire::error::{QuorumError, Reason, ServeError};

/// The error of a failed operation. [`ClientError::is_retryable`] indicates whether a retry may succeed, and
/// [`ClientError::may_have_applied`] whether a failed write may still take effect.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ClientError {
    /// The client's configuration or an argument is invalid. The operation was not executed.
    #[error("{0}")]
    Config(String),
    /// The request was rejected, typically because it is invalid, exceeds a limit or is not permitted by the client's
    /// certificate. Some causes, such as overload, are temporary: check `is_retryable`.
    #[error("{0}")]
    Rejected(ServeError),
    /// Too few replicas responded.
    #[error(transparent)]
    Quorum(Box<QuorumError>),
    /// A write was rejected as with [`ClientError::Rejected`], but an earlier attempt got no response and may have been
    /// applied.
    #[error("an earlier attempt got no response and may have been applied; the retry was rejected: {0}")]
    Uncertain(ServeError),
    /// The condition of a write did not hold, and nothing was written.
    #[error("{0}")]
    Condition(String),
    /// No node could be reached, or no node responded before the deadline.
    #[error("{0}")]
    Unreachable(Unreachable),
    /// The connection was rejected, by the nodes or by this client, because of the CA, a certificate's role or expiry,
    /// or the protocol version. Nothing was executed, and retries fail until the certificates or versions change. The
    /// list holds each node and the reason why the connection to that node was rejected.
    #[error("the connection was rejected by the nodes or by this client{}", Tried(.0))]
    Refused(Vec<(String, String)>),
    /// None of the available replicas has a version that the session has already seen. Other replicas may have that
    /// version, but they are unavailable.
    #[error("no available replica has the version that this session has already seen; try again")]
    Behind,
    /// The client is closed. The operation was not started.
    #[error("the client is closed")]
    Closed,
    /// A node sent a reply that this client does not understand. Upgrade the node or the client.
    #[error("{0}")]
    Protocol(String),
}

/// The category of an error, for programmatic handling. Future releases may add kinds, whereas the variants of
/// [`ClientError`] are fixed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The client's configuration or an argument is invalid.
    Config,
    /// The request is invalid.
    Invalid,
    /// The request exceeds a limit, such as the maximum value size.
    Limit,
    /// The certificate does not permit the request, or the connection was rejected by the nodes or by this client.
    Forbidden,
    /// The condition of the write does not hold.
    Condition,
    /// Too few replicas responded.
    Quorum,
    /// The nodes are overloaded.
    Overloaded,
    /// No node could be reached or could serve the request before the deadline.
    Unreachable,
    /// The write may or may not have been applied.
    Uncertain,
    /// The available replicas lack a version that the session has already seen.
    Behind,
    /// The client is closed.
    Closed,
    /// The client and the node are incompatible, or one of them has a bug.
    Protocol,
    /// The client or the namespace has exceeded its rate limit. [`ClientError::retry_after`] returns the time to wait.
    RateLimited,
}

/// Details of an operation that no node served.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unreachable {
    /// Whether the client gave up because the deadline passed.
    pub timed_out: bool,
    /// Whether the request was a write that some node may have applied.
    pub maybe: bool,
    /// The nodes that were tried, each with its most recent error.
    pub tried: Vec<(String, String)>,
    /// The request's trace ID. Use it to find the request in the nodes' logs.
    pub trace: Option<TraceId>,
}

impl fmt::Display for Unreachable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.timed_out { "no response before the deadline" } else { "no node could be reached" })?;
        Tried(&self.tried).fmt(f)?;
        f.write_str(if self.maybe { "; the write may have been applied" } else { "" })?;
        self.trace.iter().try_for_each(|trace| write!(f, " (request {trace})"))
    }
}

/// Formats nodes and their errors as a parenthesized list.
struct Tried<'a>(&'a [(String, String)]);

impl fmt::Display for Tried<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, (node, reason)) in self.0.iter().enumerate() {
            write!(f, "{}{node}: {reason}", if index == 0 { " (" } else { "; " })?;
        }
        f.write_str(if self.0.is_empty() { "" } else { ")" })
    }
}

impl ClientError {
    /// Returns the category of the error.
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Config(_) => ErrorKind::Config,
            Self::Rejected(error) => kind(error),
            Self::Quorum(_) => ErrorKind::Quorum,
            Self::Uncertain(_) => ErrorKind::Uncertain,
            Self::Condition(_) => ErrorKind::Condition,
            Self::Unreachable(_) => ErrorKind::Unreachable,
            Self::Refused(_) => ErrorKind::Forbidden,
            Self::Behind => ErrorKind::Behind,
            Self::Closed => ErrorKind::Closed,
            Self::Protocol(_) => ErrorKind::Protocol,
        }
    }

    /// Returns whether the same operation may succeed later. The client's own retries reuse the request ID and are
    /// deduplicated. A new call gets a new request ID, so check `may_have_applied` before repeating a write.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Quorum(_) | Self::Unreachable(_) | Self::Behind => true,
            Self::Rejected(error) => error.is_retryable(),
            Self::Config(_)
            | Self::Protocol(_)
            | Self::Refused(_)
            | Self::Uncertain(_)
            | Self::Condition(_)
            | Self::Closed => false,
        }
    }

    /// Returns the time to wait before a retry if the operation exceeded a rate limit, and `None` for any other error.
    pub fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Rejected(error) => error.retry_after(),
            _ => None,
        }
    }

    /// Returns whether a write failed only because stores are out of memory or disk space.
    pub fn is_full(&self) -> bool {
        match self {
            Self::Rejected(error) => error.is_full(),
            Self::Quorum(error) => ServeError::Quorum(error.clone()).is_full(),
            _ => false,
        }
    }

    /// Returns whether a write that failed with this error may be visible now or become visible later.
    pub fn may_have_applied(&self) -> bool {
        match self {
            Self::Quorum(error) => error.may_appear,
            Self::Unreachable(unreachable) => unreachable.maybe,
            Self::Rejected(error) => error.may_have_applied(),
            Self::Protocol(_) | Self::Uncertain(_) => true,
            Self::Config(_) | Self::Refused(_) | Self::Condition(_) | Self::Behind | Self::Closed => false,
        }
    }

    /// Attaches the trace ID to the error if the nodes' logs may hold more details. If the request itself was at fault,
    /// as with an invalid argument, the error is returned unchanged.
    pub(crate) fn with_trace(self, trace: TraceId) -> Self {
        match self {
            Self::Quorum(mut error) => {
                error.trace = Some(trace);
                Self::Quorum(error)
            }
            Self::Unreachable(unreachable) => Self::Unreachable(Unreachable { trace: Some(trace), ..unreachable }),
            Self::Rejected(error) => Self::Rejected(append_trace(error, trace)),
            Self::Uncertain(error) => Self::Uncertain(append_trace(error, trace)),
            Self::Config(_)
            | Self::Condition(_)
            | Self::Refused(_)
            | Self::Protocol(_)
            | Self::Behind
            | Self::Closed => self,
        }
    }

    /// Turns a rejection into `Uncertain` if an earlier attempt may have been applied.
    pub(crate) fn uncertain_if(self, may_have_applied: bool) -> Self {
        match self {
            Self::Rejected(error) if may_have_applied => Self::Uncertain(error),
            Self::Condition(text) if may_have_applied => Self::Uncertain(ServeError::Condition(text)),
            other => other,
        }
    }
}

/// Returns the error's reason without the node name, which the caller reports separately.
pub(crate) fn failure_reason(error: NetError) -> String {
    match error {
        NetError::NotSent { reason, .. } | NetError::Refused { reason, .. } | NetError::Unanswered { reason, .. } => {
            reason.to_string()
        }
        other => other.to_string(),
    }
}

fn kind(error: &ServeError) -> ErrorKind {
    match error {
        ServeError::Invalid(_) => ErrorKind::Invalid,
        ServeError::Limit(_) => ErrorKind::Limit,
        ServeError::Forbidden(_) => ErrorKind::Forbidden,
        ServeError::Quorum(_) => ErrorKind::Quorum,
        ServeError::Unavailable(_) | ServeError::Deadline(_) | ServeError::OldLayout(_) => ErrorKind::Unreachable,
        ServeError::Internal(_) => ErrorKind::Protocol,
        ServeError::Uncertain(_) => ErrorKind::Uncertain,
        ServeError::Condition(_) => ErrorKind::Condition,
        ServeError::Overloaded(_) if error.retry_after().is_some() => ErrorKind::RateLimited,
        ServeError::Overloaded(_) => ErrorKind::Overloaded,
    }
}

fn append_trace(error: ServeError, trace: TraceId) -> ServeError {
    let append = |text: &str| format!("{text} (request {trace})");
    let extend = |reason: Reason| Reason { text: append(&reason.text), ..reason };
    match error {
        ServeError::Unavailable(reason) => ServeError::Unavailable(extend(reason)),
        ServeError::Deadline(text) => ServeError::Deadline(append(&text)),
        ServeError::Internal(text) => ServeError::Internal(append(&text)),
        ServeError::Overloaded(reason) => ServeError::Overloaded(extend(reason)),
        ServeError::Uncertain(reason) => ServeError::Uncertain(extend(reason)),
        ServeError::Invalid(_)
        | ServeError::Limit(_)
        | ServeError::Forbidden(_)
        | ServeError::Condition(_)
        | ServeError::OldLayout(_)
        | ServeError::Quorum(_) => error,
    }
}

impl From<ServeError> for ClientError {
    fn from(error: ServeError) -> Self {
        match error {
            ServeError::Quorum(error) => Self::Quorum(error),
            ServeError::Condition(text) => Self::Condition(text),
            error => Self::Rejected(error),
        }
    }
}

impl From<Invalid> for ClientError {
    fn from(error: Invalid) -> Self {
        Self::Config(error.to_string())
    }
}

impl From<TlsError> for ClientError {
    fn from(error: TlsError) -> Self {
        Self::Config(error.to_string())
    }
}

impl From<ViewError> for ClientError {
    fn from(error: ViewError) -> Self {
        Self::Protocol(format!("a node sent an invalid cluster view: {error}"))
    }
}

#[cfg(test)]
mod tests {
    use dynamomini_wire::error::Verb;

    use super::*;

    #[test]
    fn full_stores_are_recognized_in_rejections_and_quorum_errors() {
        let full = ServeError::store_full("no space");
        let quorum = |reason: Reason| {
            let missing = vec![("n1".parse().unwrap(), reason)];
            let error =
                QuorumError { verb: Verb::Write, needed: 2, got: vec![], missing, may_appear: false, trace: None };
            ClientError::Quorum(Box::new(error))
        };
        assert!(quorum(full.reason()).is_full());
        assert!(!quorum("is down".into()).is_full());
        assert!(ClientError::from(full).is_full());
    }

    #[test]
    fn server_side_errors_include_trace_id() {
        let text = |error: ClientError| error.with_trace(TraceId(0x2a)).to_string();
        let unreachable = Unreachable { timed_out: true, maybe: false, tried: Vec::new(), trace: None };
        for error in [ClientError::Unreachable(unreachable), ServeError::Deadline("late".into()).into()] {
            let text = text(error);
            assert!(text.contains("(request 000000000000002a)"), "{text}");
        }
        // The trace ID must also appear in the `Debug` output, which Rust prints when `main` returns the error.
        let unreachable = Unreachable { timed_out: true, maybe: false, tried: Vec::new(), trace: None };
        let debug = format!("{:?}", ClientError::Unreachable(unreachable).with_trace(TraceId(0x2a)));
        assert!(debug.contains("000000000000002a"), "{debug}");
        let message = text(ServeError::Limit("the key is too long".into()).into());
        assert_eq!(message, "the key is too long");
    }
}
