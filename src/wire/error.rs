//! The errors of requests as nodes and clients handle them, and validation of key and value sizes.
//!
//! Decisions depend on the variant of a [`ServeError`] and on its [`ErrorCode`], never on its message. An error is
//! encoded in its [public form](ServeError::into_public), and its codes follow in an
//! [optional field](crate::fields). Without that field, as from a stored record, the public form
//! derives the codes.

use std::fmt;
use std::time::Duration;

use dynamomini_common::limits;
use dynamomini_model::types::NodeName;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

pub use crate::error_code::{ErrorCode, Reason};
use crate::public_error::{
    LOADING, OVER_QUOTA, QuorumError, RATE_LIMITED, RECOVERY_DELAYED, RETRY_AFTER, STORE_FULL,
    ServeError as PublicError, TRANSACTION_LIMIT, Verb, replica_code,
};

/// The error of a request, or of one key in a request. The variants differ in how the caller can react.
#[derive(Debug, Clone, PartialEq)]
pub enum ServeError {
    /// The request is invalid and will never succeed unchanged.
    Invalid(String),
    /// A limit was exceeded. The message names the limit.
    Limit(String),
    /// The certificate does not permit the request.
    Forbidden(String),
    /// Too few replicas responded.
    Quorum(Box<QuorumFailure>),
    /// The node cannot serve the request now, but another node may.
    Unavailable(String),
    /// The deadline passed; a write may have been applied.
    Deadline(String),
    /// An internal error, which indicates a bug in the server. A write may have been applied.
    Internal(String),
    /// A write failed partway and may have been applied.
    Uncertain(String),
    /// The condition of a write did not hold, and nothing was written.
    Condition(String),
    /// The node is overloaded and did not execute the request. Retry later or on another node.
    Overloaded(String),
    /// The request was not executed, because the sender's layout is older than the given version.
    OldLayout(u64),
    /// The cause has an [`ErrorCode`]. Each code has a constructor, such as [`ServeError::store_full`].
    Coded(Box<CodedError>),
}

/// An error whose cause has a code.
#[derive(Debug, Clone, PartialEq)]
pub struct CodedError {
    /// The cause.
    pub code: ErrorCode,
    message: String,
    may_have_applied: bool,
}

/// Details of a failure to reach a quorum.
#[derive(Debug, Clone, PartialEq)]
pub struct QuorumFailure {
    /// Whether the operation was a read or a write.
    pub verb: Verb,
    /// The number of responses required.
    pub needed: u8,
    /// The nodes that responded successfully.
    pub got: Vec<NodeName>,
    /// The nodes that failed or did not respond, each with the reason.
    pub missing: Vec<(NodeName, Reason)>,
    /// Whether a write may still become visible, because some replica has or may have stored it.
    pub may_appear: bool,
}

impl QuorumFailure {
    fn into_public(self) -> QuorumError {
        let Self { verb, needed, got, missing, may_appear } = self;
        let missing = missing.into_iter().map(|(node, reason)| (node, reason.text)).collect();
        QuorumError { verb, needed, got, missing, may_appear, trace: None }
    }

    /// Returns the nodes that have failed with this code.
    pub fn nodes_with(&self, code: ErrorCode) -> impl Iterator<Item = &NodeName> {
        self.missing.iter().filter(move |(_, reason)| reason.code == Some(code)).map(|(node, _)| node)
    }
}

impl Reason {
    /// Returns the reason why a write is not sent to a node that has reported that its store rejects writes.
    pub fn read_only() -> Self {
        Self { text: format!("{STORE_FULL} or read-only"), code: Some(ErrorCode::StoreFull) }
    }
}

impl ServeError {
    /// Returns the error for a request that depends on the time, at a node that has read no other member's clock.
    #[doc(hidden)]
    pub fn unknown_time() -> Self {
        Self::Unavailable("this node has not reached another member to check its clock".to_owned())
    }

    fn coded(code: ErrorCode, message: String) -> Self {
        Self::Coded(Box::new(CodedError { code, message, may_have_applied: false }))
    }

    /// Creates the error for a write that a store has no memory or disk space for.
    pub fn store_full(detail: &str) -> Self {
        Self::coded(ErrorCode::StoreFull, format!("storage: {STORE_FULL}: {detail}"))
    }

    /// Creates the error of a node that has been recovering for longer than a restart takes.
    pub fn recovery_delayed(rejection: &str) -> Self {
        Self::coded(ErrorCode::RecoveryDelayed, format!("{rejection}, and {RECOVERY_DELAYED}"))
    }

    /// Creates the error for a request to an atomic namespace that is being restored.
    pub fn loading() -> Self {
        Self::coded(ErrorCode::Loading, LOADING.to_owned())
    }

    /// Creates the error for a write to a namespace that has reached its quota.
    pub fn over_quota(detail: &str) -> Self {
        Self::coded(ErrorCode::OverQuota, format!("{OVER_QUOTA}: {detail}"))
    }

    /// Creates the error for a transaction that is too large. `excess` continues the sentence "the transaction would".
    pub fn transaction_too_large(excess: &str) -> Self {
        Self::coded(ErrorCode::TransactionTooLarge, format!("{TRANSACTION_LIMIT} {excess}"))
    }

    /// Creates the error for a transaction that needs more memory than its sequencer has free.
    pub fn transaction_out_of_memory() -> Self {
        let excess = "need more memory than the node can spare; split it, or raise the memory limit";
        Self::coded(ErrorCode::TransactionOutOfMemory, format!("{TRANSACTION_LIMIT} {excess}"))
    }

    /// Creates the error for a rate-limited request. `limit` describes the limit that was exceeded.
    pub fn rate_limited(limit: &str, retry_after: Duration) -> Self {
        let delay_ms = u32::try_from(retry_after.as_nanos().div_ceil(1_000_000)).unwrap_or(u32::MAX);
        Self::coded(ErrorCode::RateLimited { delay_ms }, format!("{RATE_LIMITED}{limit}{RETRY_AFTER}{delay_ms} ms"))
    }

    /// Like [`Self::Unavailable`], for an error that results from another failure, whose code it keeps.
    pub fn unavailable(reason: Reason) -> Self {
        Self::Unavailable(reason.text).with_code(reason.code)
    }

    /// Like [`Self::Uncertain`], for an error that results from another failure, whose code it keeps.
    pub fn uncertain(reason: Reason) -> Self {
        Self::Uncertain(reason.text).with_code(reason.code)
    }

    /// Returns the code, if the cause has one. The nodes in a quorum failure have their own codes.
    pub fn code(&self) -> Option<ErrorCode> {
        match self {
            Self::Coded(coded) => Some(coded.code),
            _ => None,
        }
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
            Self::Unavailable(message) | Self::Overloaded(message) | Self::Uncertain(message) => {
                message.as_str().into()
            }
            Self::Coded(coded) => {
                Reason { text: coded.message.clone(), code: self.code().filter(|code| code.describes_replica()) }
            }
            Self::Quorum(quorum) => Reason { text: quorum.clone().into_public().responses(), ..self.reason() },
            _ => self.reason(),
        }
    }

    /// Returns the time to wait before a retry if the request exceeded a rate limit, and `None` for any other error.
    pub fn retry_after(&self) -> Option<Duration> {
        self.code()?.retry_after()
    }

    /// Checks whether a write failed only because stores are out of memory or disk space.
    pub fn is_full(&self) -> bool {
        match self {
            Self::Quorum(quorum) => {
                !quorum.missing.is_empty() && quorum.nodes_with(ErrorCode::StoreFull).count() == quorum.missing.len()
            }
            _ => self.code() == Some(ErrorCode::StoreFull),
        }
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

    /// Checks whether a write was rejected because its namespace has reached its quota.
    pub fn is_over_quota(&self) -> bool {
        self.code() == Some(ErrorCode::OverQuota)
    }

    /// Checks whether a write may have been applied despite this error.
    pub fn may_have_applied(&self) -> bool {
        match self {
            Self::Quorum(quorum) => quorum.may_appear,
            Self::Coded(coded) => coded.may_have_applied,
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

    /// Checks whether the same request may succeed later or on another node.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Coded(coded) => !matches!(
                coded.code,
                ErrorCode::OverQuota | ErrorCode::TransactionTooLarge | ErrorCode::TransactionOutOfMemory
            ),
            Self::Quorum(_)
            | Self::Unavailable(_)
            | Self::Deadline(_)
            | Self::Uncertain(_)
            | Self::Overloaded(_)
            | Self::OldLayout(_) => true,
            Self::Invalid(_) | Self::Limit(_) | Self::Forbidden(_) | Self::Internal(_) | Self::Condition(_) => false,
        }
    }

    /// Checks whether the node has not executed the request, for a temporary reason other than its load.
    pub fn is_unavailable(&self) -> bool {
        match self {
            Self::Coded(coded) => {
                !coded.may_have_applied && (coded.code.describes_replica() || coded.code == ErrorCode::Loading)
            }
            _ => matches!(self, Self::Unavailable(_)),
        }
    }

    /// Adds a code. A code that does not fit the variant is ignored, so it never changes whether a retry is safe.
    fn with_code(self, code: Option<ErrorCode>) -> Self {
        let Some(code) = code else { return self };
        match (self, code) {
            (Self::Uncertain(message), _) if code.describes_replica() => {
                Self::Coded(Box::new(CodedError { code, message, may_have_applied: true }))
            }
            (
                Self::Unavailable(message),
                ErrorCode::StoreFull | ErrorCode::RecoveryDelayed | ErrorCode::Loading | ErrorCode::OldLayout,
            )
            | (
                Self::Limit(message),
                ErrorCode::OverQuota | ErrorCode::TransactionTooLarge | ErrorCode::TransactionOutOfMemory,
            )
            | (Self::Overloaded(message), ErrorCode::RateLimited { .. }) => Self::coded(code, message),
            (error, _) => error,
        }
    }

    /// Reverses [`Self::with_code`].
    fn without_code(self) -> Self {
        let Self::Coded(coded) = self else { return self };
        match coded.code {
            _ if coded.may_have_applied => Self::Uncertain(coded.message),
            ErrorCode::StoreFull
            | ErrorCode::RecoveryDelayed
            | ErrorCode::Loading
            | ErrorCode::OldLayout
            | ErrorCode::OwnerDown => Self::Unavailable(coded.message),
            ErrorCode::OverQuota | ErrorCode::TransactionTooLarge | ErrorCode::TransactionOutOfMemory => {
                Self::Limit(coded.message)
            }
            ErrorCode::RateLimited { .. } => Self::Overloaded(coded.message),
        }
    }

    /// Returns the value of the optional field: one entry for each message that could have a code.
    pub(super) fn codes(&self) -> Vec<Option<ErrorCode>> {
        match self {
            Self::Quorum(quorum) => quorum.missing.iter().map(|(_, reason)| reason.code).collect(),
            Self::Coded(_) | Self::Limit(_) | Self::Unavailable(_) | Self::Uncertain(_) | Self::Overloaded(_) => {
                vec![self.code()]
            }
            Self::Invalid(_)
            | Self::Forbidden(_)
            | Self::Deadline(_)
            | Self::Internal(_)
            | Self::Condition(_)
            | Self::OldLayout(_) => Vec::new(),
        }
    }

    /// Replaces the derived codes with those that the sender's [`Self::codes`] has returned.
    pub(super) fn set_codes(&mut self, codes: &[Option<ErrorCode>]) {
        if let Self::Quorum(quorum) = self {
            for ((_, reason), code) in quorum.missing.iter_mut().zip(codes) {
                reason.code = *code;
            }
        } else if let [code] = codes
            && *code != self.code()
        {
            *self = self.clone().without_code().with_code(*code);
        }
    }

    /// Converts the error to the type that the client library returns.
    pub fn into_public(self) -> PublicError {
        match self {
            Self::Invalid(message) => PublicError::Invalid(message),
            Self::Limit(message) => PublicError::Limit(message),
            Self::Forbidden(message) => PublicError::Forbidden(message),
            Self::Unavailable(message) => PublicError::Unavailable(message),
            Self::Deadline(message) => PublicError::Deadline(message),
            Self::Internal(message) => PublicError::Internal(message),
            Self::Uncertain(message) => PublicError::Uncertain(message),
            Self::Condition(message) => PublicError::Condition(message),
            Self::Overloaded(message) => PublicError::Overloaded(message),
            Self::OldLayout(version) => PublicError::OldLayout(version),
            Self::Coded(_) => self.without_code().into_public(),
            Self::Quorum(quorum) => PublicError::Quorum(Box::new(quorum.into_public())),
        }
    }

    fn from_public(public: PublicError) -> Self {
        let code = public.code();
        let error = match public {
            PublicError::Invalid(message) => Self::Invalid(message),
            PublicError::Limit(message) => Self::Limit(message),
            PublicError::Forbidden(message) => Self::Forbidden(message),
            PublicError::Unavailable(message) => Self::Unavailable(message),
            PublicError::Deadline(message) => Self::Deadline(message),
            PublicError::Internal(message) => Self::Internal(message),
            PublicError::Uncertain(message) => Self::Uncertain(message),
            PublicError::Condition(message) => Self::Condition(message),
            PublicError::Overloaded(message) => Self::Overloaded(message),
            PublicError::OldLayout(version) => Self::OldLayout(version),
            PublicError::Quorum(quorum) => {
                let QuorumError { verb, needed, got, missing, may_appear, .. } = *quorum;
                let missing = missing
                    .into_iter()
                    .map(|(node, text)| (node, Reason { code: replica_code(&text), text }))
                    .collect();
                Self::Quorum(Box::new(QuorumFailure { verb, needed, got, missing, may_appear }))
            }
        };
        error.with_code(code)
    }
}

impl std::error::Error for ServeError {}

impl fmt::Display for ServeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.clone().into_public().fmt(f)
    }
}

impl Serialize for ServeError {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.clone().into_public().serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for ServeError {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        PublicError::deserialize(deserializer).map(Self::from_public)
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

#[cfg(test)]
mod tests {
    use super::*;

    fn quorum(reasons: Vec<Reason>) -> ServeError {
        let missing = reasons.into_iter().map(|reason| (NodeName::new("n").unwrap(), reason)).collect();
        ServeError::Quorum(Box::new(QuorumFailure {
            verb: Verb::Write,
            needed: 2,
            got: vec![],
            missing,
            may_appear: false,
        }))
    }

    #[test]
    fn old_layout_is_found_among_the_reasons() {
        let error = quorum(vec!["is down".into(), ServeError::OldLayout(2).reason()]);
        for error in [ServeError::uncertain(error.bare_reason()), ServeError::unavailable(error.reason()), error] {
            assert!(error.has_old_layout() && error.is_retryable(), "{error}");
            // A stored record has only the public form.
            assert_eq!(ServeError::from_public(error.clone().into_public()), error);
        }
        assert!(!quorum(vec![ServeError::OldLayout(2).to_string().into()]).has_old_layout());
    }

    #[test]
    fn uncertain_write_is_not_described_as_unapplied() {
        let failure = QuorumFailure { verb: Verb::Write, needed: 2, got: vec![], missing: vec![], may_appear: false };
        let error = ServeError::uncertain(ServeError::Quorum(Box::new(failure)).bare_reason());
        assert_eq!(error.to_string(), "write quorum not met: needed 2, got 0; the write may still appear");
    }

    #[test]
    fn public_form_has_the_released_phrases() {
        let full = "storage: the store is full: x";
        for (error, public) in [
            (ServeError::store_full("x"), PublicError::Unavailable(full.into())),
            (ServeError::uncertain(ServeError::store_full("x").bare_reason()), PublicError::Uncertain(full.into())),
            (ServeError::recovery_delayed("x"), PublicError::Unavailable("x, and its recovery is delayed".into())),
            (ServeError::loading(), PublicError::Unavailable("the namespace is being restored from a backup".into())),
            (ServeError::over_quota("x"), PublicError::Limit("quota exceeded: x".into())),
            (ServeError::transaction_too_large("x"), PublicError::Limit("the transaction would x".into())),
            (
                ServeError::rate_limited("x", Duration::from_micros(1_001)),
                PublicError::Overloaded("rate limit exceeded: x; retry after 2 ms".into()),
            ),
        ] {
            assert_eq!(error.clone().into_public(), public);
            assert_eq!(error.is_retryable(), public.is_retryable(), "{error}");
            assert_eq!(error.may_have_applied(), public.may_have_applied(), "{error}");
            assert_eq!(error.is_unavailable(), matches!(public, PublicError::Unavailable(_)), "{error}");
            assert_eq!(ServeError::from_public(public), error);
        }
    }

    #[test]
    fn replica_codes_survive_nesting() {
        let mixed = quorum(vec![Reason::read_only(), "is down".into()]);
        assert!(mixed.has_full_owner() && !mixed.is_full());
        assert_eq!(ServeError::from_public(mixed.clone().into_public()), mixed);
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
