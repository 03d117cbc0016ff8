//! The reasons for which the draft fails a transaction.

use dynamomini_common::meter::quantity;
use dynamomini_wire::error::ServeError;

use crate::limits;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Failure {
    TooLarge,
    TooManyRewrites,
    TooManyCopies,
    TooManyNotifications,
    OutOfMemory,
    CorruptPage,
}

impl From<Failure> for ServeError {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::TooLarge => Self::transaction_too_large(&format!(
                "change more than {} in an atomic namespace; split it",
                quantity::bytes(limits::ATOMIC_CHANGED_BYTES_MAX as u64)
            )),
            Failure::TooManyRewrites => Self::transaction_too_large(&format!(
                "write more than {} in total; a change to a string counts as a write of the \
                 whole string; split the transaction",
                quantity::bytes(limits::ATOMIC_WRITTEN_BYTES_MAX)
            )),
            Failure::TooManyCopies => Self::transaction_too_large(&format!(
                "return more than {} of members; request fewer",
                quantity::bytes(limits::ATOMIC_LOADED_BYTES_MAX as u64)
            )),
            Failure::TooManyNotifications => Self::transaction_too_large(&format!(
                "publish more than {} of messages and keyspace events; split it",
                quantity::bytes(limits::ATOMIC_PUBLISHED_BYTES_MAX as u64)
            )),
            Failure::OutOfMemory => Self::transaction_out_of_memory(),
            Failure::CorruptPage => {
                Self::Invalid("a page of the collection is missing or corrupt; delete the key".to_owned())
            }
        }
    }
}
