//! The error of a request, and validation of key and value sizes.
//!
//! Decisions depend on the variant of a [`ServeError`] and on its [`ErrorCode`], never on its message. The variant alone
//! says whether a retry is safe. The positional encoding has only the variant and the message, and the codes follow in an
//! [optional field](crate::fields).

use std::fmt;
use std::time::Duration;

use dynamomini_common::limits;
use dynamomini_model::types::{NodeName, TraceId};
use serde::{Deserialize, Serialize};

pub use crate::error_code::{ErrorCode, Reason};
use crate::error_phrases::{
    self, LOADING, OVER_QUOTA, RATE_LIMITED, RECOVERY_DELAYED, RETRY_AFTER, STORE_FULL, TRANSACTION_LIMIT,
};

/// The error of a request, or of one key in a request. The variants differ in how the caller can react.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, thiserror::Error)]
pub enum ServeError {
    /// The request is invalid and will never succeed unchanged.
    #[error("{0}")]
    Invalid(String),
    /// A limit was exceeded. The message names the limit.
    #[error("{0}")]
    Limit(#[serde(deserialize_with = "error_phrases::limit")] Reason),
    /// The certificate does not permit the request.
    #[error("not permitted: {0}")]
    Forbidden(String),
    /// Too few replicas responded.
    #[error(transparent)]
    Quorum(#[from] Box<QuorumError>),
    /// The node cannot serve the request now, but another node may.
    #[error("{}", describe_unavailable(.0))]
    Unavailable(#[serde(deserialize_with = "error_phrases::unavailable")] Reason),
    /// The deadline passed; a write may have been applied.
    #[error("deadline exceeded: {0}")]
    Deadline(String),
    /// An internal error, which indicates a bug in the server. A write may have been applied.
    #[error("internal error, please report: {0}")]
    Internal(String),
    /// A write failed partway and may have been applied.
    #[error("{0}; the write may still appear")]
    Uncertain(#[serde(deserialize_with = "error_phrases::replica_failure")] Reason),
    /// The condition of a write did not hold, and nothing was written.
    #[error("{0}")]
    Condition(String),
    /// The node is overloaded and did not execute the request. Retry later or on another node. If the cause is a rate
    /// limit, [`ServeError::retry_after`] returns a delay.
    #[error("{}", describe_overload(.0))]
    Overloaded(#[serde(deserialize_with = "error_phrases::overloaded")] Reason),
    /// The request was not executed, because the sender's layout is older than the given version.
    #[error("the coordinator's layout is older than version {0}; retry the request")]
    OldLayout(u64),
}

fn describe_unavailable(reason: &Reason) -> String {
    match reason.code {
        // Any other node would send the request to the same owners.
        Some(ErrorCode::StoreFull | ErrorCode::OldRelease) => reason.to_string(),
        _ => format!("{reason}; try another node"),
    }
}

fn describe_overload(reason: &Reason) -> String {
    match reason.code {
        Some(ErrorCode::RateLimited { .. }) => reason.to_string(),
        _ => format!("overloaded: {reason}; try another node, or later"),
    }
}

impl ServeError {
    /// Returns the code, if the cause has one. The nodes in a quorum failure have their own codes.
    pub fn code(&self) -> Option<ErrorCode> {
        match self {
            Self::Limit(reason) | Self::Unavailable(reason) | Self::Uncertain(reason) | Self::Overloaded(reason) => {
                reason.code
            }
            _ => None,
        }
    }

    /// Returns the time to wait before a retry if the request exceeded a rate limit, and `None` for any other error.
    pub fn retry_after(&self) -> Option<Duration> {
        self.code()?.retry_after()
    }

    /// Returns whether a write failed only because stores are out of memory or disk space. Other nodes may have space, but
    /// repeating the write at the same nodes does not help until data is deleted.
    pub fn is_full(&self) -> bool {
        match self {
            Self::Quorum(quorum) => {
                !quorum.missing.is_empty() && quorum.nodes_with(ErrorCode::StoreFull).count() == quorum.missing.len()
            }
            _ => self.code() == Some(ErrorCode::StoreFull),
        }
    }

    /// Returns whether a write was rejected because its namespace has reached its quota.
    pub fn is_over_quota(&self) -> bool {
        self.code() == Some(ErrorCode::OverQuota)
    }

    /// Returns whether a request was rejected because its atomic namespace is being restored.
    pub fn is_loading(&self) -> bool {
        self.code() == Some(ErrorCode::Loading)
    }

    /// Returns whether a write may have been applied despite this error.
    pub fn may_have_applied(&self) -> bool {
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

#[doc(hidden)]
impl ServeError {
    /// Returns the error for a request that depends on the time, at a node that has read no other member's clock.
    pub fn unknown_time() -> Self {
        Self::Unavailable("this node has not reached another member to check its clock".into())
    }

    /// Creates the error for a write that a store has no memory or disk space for.
    pub fn store_full(detail: &str) -> Self {
        Self::Unavailable(Reason::coded(ErrorCode::StoreFull, format!("storage: {STORE_FULL}: {detail}")))
    }

    /// Creates the error of a node that has been recovering for longer than a restart takes.
    pub fn recovery_delayed(rejection: &str) -> Self {
        Self::Unavailable(Reason::coded(ErrorCode::RecoveryDelayed, format!("{rejection}, and {RECOVERY_DELAYED}")))
    }

    /// Creates the error for a request to an atomic namespace that is being restored.
    pub fn loading() -> Self {
        Self::Unavailable(Reason::coded(ErrorCode::Loading, LOADING.to_owned()))
    }

    /// Creates the error for a write to a namespace that has reached its quota.
    pub fn over_quota(detail: &str) -> Self {
        Self::Limit(Reason::coded(ErrorCode::OverQuota, format!("{OVER_QUOTA}: {detail}")))
    }

    /// Creates the error for a transaction that is too large. `excess` continues the sentence "the transaction would".
    pub fn transaction_too_large(excess: &str) -> Self {
        Self::Limit(Reason::coded(ErrorCode::TransactionTooLarge, format!("{TRANSACTION_LIMIT} {excess}")))
    }

    /// Creates the error for a transaction that needs more memory than its sequencer has free.
    pub fn transaction_out_of_memory() -> Self {
        let excess = "need more memory than the node can spare; split it, or raise the memory limit";
        Self::Limit(Reason::coded(ErrorCode::TransactionOutOfMemory, format!("{TRANSACTION_LIMIT} {excess}")))
    }

    /// Creates the error for a request that an owner with the previous release could not run.
    pub fn old_release(owner: &str) -> Self {
        let text = format!("{owner} runs a release that does not have this request yet, so upgrade it first");
        Self::Unavailable(Reason::coded(ErrorCode::OldRelease, text))
    }

    /// Creates the error for a request that is meant for the other kind of namespace.
    pub fn other_namespace_kind(is_atomic: bool) -> Self {
        let text = if is_atomic { "the namespace has become atomic" } else { "the namespace is not atomic" };
        Self::Unavailable(Reason::coded(ErrorCode::OtherNamespaceKind, text.to_owned()))
    }

    /// Creates the error for a rate-limited request. `limit` describes the limit that was exceeded.
    pub fn rate_limited(limit: &str, retry_after: Duration) -> Self {
        let delay_ms = u32::try_from(retry_after.as_nanos().div_ceil(1_000_000)).unwrap_or(u32::MAX);
        let text = format!("{RATE_LIMITED}{limit}{RETRY_AFTER}{delay_ms} ms");
        Self::Overloaded(Reason::coded(ErrorCode::RateLimited { delay_ms }, text))
    }

    /// Describes this error as the reason for another failure.
    pub fn reason(&self) -> Reason {
        let code = match self {
            Self::Quorum(quorum) => [ErrorCode::StoreFull, ErrorCode::RecoveryDelayed, ErrorCode::OldLayout]
                .into_iter()
                .find(|code| quorum.nodes_with(*code).next().is_some()),
            Self::OldLayout(_) => Some(ErrorCode::OldLayout),
            _ => self.code().filter(|code| code.describes_replica()),
        };
        Reason { text: self.to_string(), code }
    }

    /// Like [`Self::reason`], but omits the advice to try another node and says nothing about the outcome of a write.
    pub fn bare_reason(&self) -> Reason {
        match self {
            Self::Limit(reason) | Self::Unavailable(reason) | Self::Uncertain(reason) | Self::Overloaded(reason) => {
                Reason { text: reason.text.clone(), code: reason.code.filter(|code| code.describes_replica()) }
            }
            Self::Quorum(quorum) => Reason { text: quorum.responses(), ..self.reason() },
            _ => self.reason(),
        }
    }

    /// Checks whether the node has rejected the request because of its own load, and not because of a rate limit.
    pub fn is_node_overloaded(&self) -> bool {
        matches!(self, Self::Overloaded(Reason { code: None, .. }))
    }

    /// Returns the owners that are down, if they are the reason why the request was not attempted.
    pub fn down_owners(&self) -> Vec<&NodeName> {
        match self {
            Self::Quorum(quorum) => quorum.nodes_with(ErrorCode::OwnerDown).collect(),
            _ => Vec::new(),
        }
    }

    /// Checks whether a full store is among the reasons for this error.
    pub fn has_full_owner(&self) -> bool {
        match self {
            Self::Quorum(quorum) => quorum.nodes_with(ErrorCode::StoreFull).next().is_some(),
            _ => self.is_full(),
        }
    }

    /// Checks whether the request, or one that it has caused, was rejected for its old layout.
    pub fn has_old_layout(&self) -> bool {
        match self {
            Self::OldLayout(_) => true,
            Self::Quorum(quorum) => quorum.nodes_with(ErrorCode::OldLayout).next().is_some(),
            _ => self.code() == Some(ErrorCode::OldLayout),
        }
    }

    /// Returns the reasons, whose codes travel in the optional field.
    fn reasons_mut(&mut self) -> Vec<&mut Reason> {
        match self {
            Self::Quorum(quorum) => quorum.missing.iter_mut().map(|(_, reason)| reason).collect(),
            Self::Limit(reason) | Self::Unavailable(reason) | Self::Uncertain(reason) | Self::Overloaded(reason) => {
                vec![reason]
            }
            Self::Invalid(_)
            | Self::Forbidden(_)
            | Self::Deadline(_)
            | Self::Internal(_)
            | Self::Condition(_)
            | Self::OldLayout(_) => Vec::new(),
        }
    }

    /// Returns the value of the optional field: one entry for each reason.
    pub(super) fn codes(&mut self) -> Vec<Option<ErrorCode>> {
        self.reasons_mut().into_iter().map(|reason| reason.code).collect()
    }

    /// Sets the codes that the sender's [`Self::codes`] has returned.
    pub(super) fn set_codes(&mut self, codes: &[Option<ErrorCode>]) {
        for (reason, code) in self.reasons_mut().into_iter().zip(codes) {
            reason.code = *code;
        }
    }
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
    #[serde(deserialize_with = "error_phrases::replica_failures")]
    pub missing: Vec<(NodeName, Reason)>,
    /// Whether a write may still become visible, because some replica has or may have stored it.
    pub may_appear: bool,
    /// The trace ID of the failed request. The client fills it in; it is not sent on the wire.
    #[serde(skip)]
    pub trace: Option<TraceId>,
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

impl QuorumError {
    /// Returns the nodes that have failed with this code.
    pub fn nodes_with(&self, code: ErrorCode) -> impl Iterator<Item = &NodeName> {
        self.missing.iter().filter(move |(_, reason)| reason.code == Some(code)).map(|(node, _)| node)
    }

    /// Describes the responses, but not whether a write was applied.
    fn responses(&self) -> String {
        let verb = match self.verb {
            Verb::Read => "read",
            Verb::Write => "write",
        };

        let mut text = format!("{verb} quorum not met: needed {}, got {}", self.needed, self.got.len());
        for (index, node) in self.got.iter().enumerate() {
            text += &format!("{}{node}", if index == 0 { " from " } else { ", " });
        }
        for (index, (node, reason)) in self.missing.iter().enumerate() {
            text += &format!("{}{node} ({reason})", if index == 0 { "; not from " } else { ", " });
        }
        text
    }
}

impl fmt::Display for QuorumError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.responses())?;
        match (self.verb, self.may_appear) {
            (Verb::Write, true) => f.write_str("; the write may still appear")?,
            (Verb::Write, false) => f.write_str("; the write was not applied anywhere")?,
            (Verb::Read, _) => {}
        }
        self.trace.iter().try_for_each(|trace| write!(f, " (request {trace})"))
    }
}

impl Reason {
    /// Returns the reason why a write is not sent to a node that has reported that its store rejects writes.
    #[doc(hidden)]
    pub fn read_only() -> Self {
        Self { text: format!("{STORE_FULL} or read-only"), code: Some(ErrorCode::StoreFull) }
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
            Err(ServeError::Limit(format!("the key has {len} bytes, the limit is {}", limits::KEY_MAX).into()))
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
        return Err(ServeError::Limit(format!("the value has {len} bytes, the limit is {}", limits::VALUE_MAX).into()));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn quorum(reasons: Vec<Reason>) -> ServeError {
        let missing = reasons.into_iter().map(|reason| (NodeName::new("n").unwrap(), reason)).collect();
        ServeError::Quorum(Box::new(QuorumError {
            verb: Verb::Write,
            needed: 2,
            got: vec![],
            missing,
            may_appear: false,
            trace: None,
        }))
    }

    /// Returns the error as it is read from a stored record.
    fn without_optional_field(error: &ServeError) -> ServeError {
        postcard::from_bytes(&postcard::to_stdvec(error).unwrap()).unwrap()
    }

    #[test]
    fn old_layout_is_found_among_the_reasons() {
        let error = quorum(vec!["is down".into(), ServeError::OldLayout(2).reason()]);
        for error in [ServeError::Uncertain(error.bare_reason()), ServeError::Unavailable(error.reason()), error] {
            assert!(error.has_old_layout() && error.is_retryable(), "{error}");
            assert_eq!(without_optional_field(&error), error);
        }
        assert!(!quorum(vec![ServeError::OldLayout(2).to_string().into()]).has_old_layout());
    }

    #[test]
    fn uncertain_write_is_not_described_as_unapplied() {
        let failure =
            QuorumError { verb: Verb::Write, needed: 2, got: vec![], missing: vec![], may_appear: false, trace: None };
        let error = ServeError::Uncertain(ServeError::Quorum(Box::new(failure)).bare_reason());
        assert_eq!(error.to_string(), "write quorum not met: needed 2, got 0; the write may still appear");
    }

    #[test]
    fn codes_are_recovered_from_stored_messages() {
        // The numbers are the positions of the variants.
        for (error, stored) in [
            (ServeError::store_full("x"), (4_u8, "storage: the store is full: x")),
            (ServeError::Uncertain(ServeError::store_full("x").bare_reason()), (7, "storage: the store is full: x")),
            (ServeError::recovery_delayed("x"), (4, "x, and its recovery is delayed")),
            (ServeError::loading(), (4, "the namespace is being restored from a backup")),
            (ServeError::over_quota("x"), (1, "quota exceeded: x")),
            (ServeError::transaction_too_large("x"), (1, "the transaction would x")),
            (
                ServeError::rate_limited("x", Duration::from_micros(1_001)),
                (9, "rate limit exceeded: x; retry after 2 ms"),
            ),
            (ServeError::Overloaded("busy; retry after 2 ms".into()), (9, "busy; retry after 2 ms")),
            (ServeError::Limit("the store is full".into()), (1, "the store is full")),
        ] {
            assert_eq!(postcard::to_stdvec(&error).unwrap(), postcard::to_stdvec(&stored).unwrap(), "{error}");
            assert_eq!(without_optional_field(&error), error);
        }
        let overflow = ServeError::Overloaded("rate limit exceeded: ; retry after 99999999999999999999 ms".into());
        assert_eq!(without_optional_field(&overflow).retry_after(), None);
    }

    #[test]
    fn full_store_does_not_advise_another_node() {
        assert_eq!(ServeError::store_full("x").to_string(), "storage: the store is full: x");
        let stopping = ServeError::Unavailable("the node is stopping".into());
        assert_eq!(stopping.to_string(), "the node is stopping; try another node");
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

    #[test]
    fn replica_codes_survive_nesting() {
        let mixed = quorum(vec![Reason::read_only(), "is down".into()]);
        assert!(mixed.has_full_owner() && !mixed.is_full());
        assert_eq!(without_optional_field(&mixed), mixed);
        assert!(quorum(vec![mixed.reason().prefixed("failed: ")]).is_full());
        assert!(!quorum(Vec::new()).is_full());
        assert_eq!(ServeError::over_quota("x").reason().code, None);
    }

    #[test]
    fn code_cannot_make_an_uncertain_error_definite() {
        for code in [ErrorCode::StoreFull, ErrorCode::Loading, ErrorCode::OverQuota] {
            let mut error = ServeError::Uncertain("x".into());
            error.set_codes(&[Some(code)]);
            assert!(error.may_have_applied() && error.is_retryable());
        }
    }
}
