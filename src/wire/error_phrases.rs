//! Recovers the code of an error that arrives without one, from a fixed phrase in its message.
//!
//! The errors in the session records of atomic namespaces are stored without codes, and release 0.5.0 omits the codes
//! in its replies to gets and puts. A code in the [optional field](crate::fields) replaces the recovered one.

use dynamomini_model::types::NodeName;
use serde::{Deserialize, Deserializer};

use crate::error_code::{ErrorCode, Reason};

// Release 0.5.0 searches for these phrases too, so they must not change.
pub(super) const RATE_LIMITED: &str = "rate limit exceeded: ";
pub(super) const RETRY_AFTER: &str = "; retry after ";
pub(super) const STORE_FULL: &str = "the store is full";
pub(super) const RECOVERY_DELAYED: &str = "its recovery is delayed";
pub(super) const OVER_QUOTA: &str = "quota exceeded";
pub(super) const TRANSACTION_LIMIT: &str = "the transaction would";
pub(super) const LOADING: &str = "the namespace is being restored from a backup";
const OLD_LAYOUT: &str = "the coordinator's layout is older than version";

/// Decodes the reason of an exceeded limit.
pub(super) fn limit<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Reason, D::Error> {
    let text = String::deserialize(deserializer)?;
    let code = if text.starts_with(OVER_QUOTA) {
        Some(ErrorCode::OverQuota)
    } else {
        text.starts_with(TRANSACTION_LIMIT).then_some(ErrorCode::TransactionTooLarge)
    };
    Ok(Reason { text, code })
}

/// Decodes the reason why a node is unavailable.
pub(super) fn unavailable<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Reason, D::Error> {
    let text = String::deserialize(deserializer)?;
    let code = if text.starts_with(LOADING) { Some(ErrorCode::Loading) } else { replica_code(&text) };
    Ok(Reason { text, code })
}

/// Decodes the reason of an overload.
pub(super) fn overloaded<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Reason, D::Error> {
    let text = String::deserialize(deserializer)?;
    Ok(Reason { code: rate_limit_code(&text), text })
}

/// Decodes the description of a replica's failure.
pub(super) fn replica_failure<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Reason, D::Error> {
    let text = String::deserialize(deserializer)?;
    Ok(Reason { code: replica_code(&text), text })
}

/// Decodes the failures in a quorum error.
pub(super) fn replica_failures<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<(NodeName, Reason)>, D::Error> {
    let failures = Vec::<(NodeName, String)>::deserialize(deserializer)?;
    Ok(failures.into_iter().map(|(node, text)| (node, Reason { code: replica_code(&text), text })).collect())
}

fn rate_limit_code(text: &str) -> Option<ErrorCode> {
    let (_, delay) = text.strip_prefix(RATE_LIMITED)?.rsplit_once(RETRY_AFTER)?;
    let (delay_ms, _) = delay.split_once(" ms")?;
    Some(ErrorCode::RateLimited { delay_ms: delay_ms.parse().ok()? })
}

/// Derives the code from the description of a replica's failure, which may quote other errors.
fn replica_code(reason: &str) -> Option<ErrorCode> {
    if reason.contains(STORE_FULL) {
        Some(ErrorCode::StoreFull)
    } else if reason.contains(RECOVERY_DELAYED) {
        Some(ErrorCode::RecoveryDelayed)
    } else if reason.contains(OLD_LAYOUT) {
        Some(ErrorCode::OldLayout)
    } else {
        None
    }
}
