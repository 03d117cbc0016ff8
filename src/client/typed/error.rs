//! The errors of typed handles.

use bytes::Bytes;

use crate::ClientError;

/// Any error from a codec or a closure. `?` and `.into()` convert other errors and strings to it.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The error of an operation on a [`Typed`](crate::Typed) handle, or of [`Client::incr`](crate::Client::incr).
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TypedError {
    /// A request failed.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The stored value is not of the handle's type.
    #[error("failed to decode the value of key {:?}: {cause}", String::from_utf8_lossy(.key))]
    Decode {
        /// The key.
        key: Bytes,
        /// The codec's error.
        cause: BoxError,
    },
    /// The codec rejected the value to write.
    #[error("failed to encode the value for key {:?}: {cause}", String::from_utf8_lossy(.key))]
    Encode {
        /// The key.
        key: Bytes,
        /// The codec's error.
        cause: BoxError,
    },
    /// Concurrent writes have left several values, and the handle has no resolver.
    #[error(
        "key {:?} has {count} concurrent values; overwrite it, or read it with a resolver",
        String::from_utf8_lossy(.key)
    )]
    Siblings {
        /// The key.
        key: Bytes,
        /// The number of siblings.
        count: usize,
    },
    /// The handle's resolver failed.
    #[error("failed to merge the values of key {:?}: {cause}", String::from_utf8_lossy(.key))]
    Resolve {
        /// The key.
        key: Bytes,
        /// The resolver's error.
        cause: BoxError,
    },
    /// The closure of an update returned an error, so nothing was written.
    #[error("the update of key {:?} was aborted: {cause}", String::from_utf8_lossy(.key))]
    Aborted {
        /// The key.
        key: Bytes,
        /// The closure's error.
        cause: BoxError,
    },
    /// A condition of a transaction did not hold, so nothing was written.
    #[error("the transaction was not applied, because the condition on key {:?} failed", String::from_utf8_lossy(.key))]
    ConditionFailed {
        /// The key of the first condition that failed.
        key: Bytes,
    },
    /// An update waited for other updates of the key, or conflicted with them, until its deadline. Nothing was written.
    #[error(
        "the update of key {:?} was not applied, because other updates kept the key busy until the deadline",
        String::from_utf8_lossy(.key)
    )]
    Contended {
        /// The key.
        key: Bytes,
    },
}

impl TypedError {
    /// Returns the error with which a closure has [aborted](Self::Aborted) its update, if that error has the type `E`.
    pub fn abort_cause<E: std::error::Error + 'static>(&self) -> Option<&E> {
        match self {
            Self::Aborted { cause, .. } => cause.downcast_ref(),
            _ => None,
        }
    }

    /// Returns whether the same call may succeed later. Check [`Self::may_have_applied`] before repeating a write.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Client(error) => error.is_retryable(),
            Self::Contended { .. } => true,
            Self::Decode { .. }
            | Self::Encode { .. }
            | Self::Siblings { .. }
            | Self::Resolve { .. }
            | Self::ConditionFailed { .. }
            | Self::Aborted { .. } => false,
        }
    }

    /// Returns whether a write that failed with this error may be visible now or become visible later.
    pub fn may_have_applied(&self) -> bool {
        matches!(self, Self::Client(error) if error.may_have_applied())
    }
}
