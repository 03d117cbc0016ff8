//! Network errors, classified by how the caller can react. Also defines the close codes that tell a peer why its
//! connection was closed.

use std::sync::Arc;

use dynamomini_model::connect_failure::ConnectFailureCause;
use quinn::{ConnectionError, VarInt};

use crate::counters::HandshakeFailure;
use crate::release::no_common_protocol_message;
use crate::trust::Distrust;

/// The reason why a request got no reply. Cheap to clone, since all pending requests of a connection share one error.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NetError {
    /// The request was not executed: it was not delivered, or was rejected before it started. It is safe to retry on
    /// any node.
    #[error("{peer} is unreachable: {reason}")]
    NotSent {
        /// The destination.
        peer: Arc<str>,
        /// The cause of the failure.
        reason: Arc<str>,
    },
    /// The request was sent, but no reply arrived. It may or may not have been executed.
    #[error("{peer} did not respond: {reason}; the request may have been executed")]
    Unanswered {
        /// The destination.
        peer: Arc<str>,
        /// The cause of the failure.
        reason: Arc<str>,
    },
    /// One side rejects the other's CA, role or protocol version. The request was not executed, and retrying does not
    /// help until certificates or versions change.
    #[error("the connection with {peer} was rejected: {reason}")]
    Refused {
        /// The destination.
        peer: Arc<str>,
        /// The side that rejected the other, and its reason.
        reason: Arc<str>,
        /// The kind of that reason.
        cause: ConnectFailureCause,
    },
    /// The request exceeds the maximum frame size and was not sent. An oversized reply is reported as `Unanswered`.
    #[error("a message of {size} bytes exceeds the limit of {max}")]
    TooLarge {
        /// Size of the request in bytes.
        size: usize,
        /// Maximum size in bytes.
        max: usize,
    },
    /// This process is shutting down. The request was not sent.
    #[error("this process is shutting down")]
    Closed,
}

impl NetError {
    pub(crate) fn not_sent(peer: &str, reason: impl AsRef<str>) -> Self {
        Self::NotSent { peer: peer.into(), reason: reason.as_ref().into() }
    }

    pub(crate) fn unanswered(peer: &str, reason: impl AsRef<str>) -> Self {
        Self::Unanswered { peer: peer.into(), reason: reason.as_ref().into() }
    }

    pub(crate) fn refused(peer: &str, reason: impl AsRef<str>, cause: ConnectFailureCause) -> Self {
        Self::Refused { peer: peer.into(), reason: reason.as_ref().into(), cause }
    }

    /// Returns whether the request was definitely not executed, so that a retry cannot execute it twice.
    pub fn surely_not_executed(&self) -> bool {
        !matches!(self, Self::Unanswered { .. })
    }

    /// Converts `Unanswered` to `NotSent`, for a request that had not been written when this error occurred.
    pub(crate) fn before_sending(self) -> Self {
        match self {
            Self::Unanswered { peer, reason } => Self::NotSent { peer, reason },
            other => other,
        }
    }
}

/// The application error code that tells the peer why a connection was closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum CloseCode {
    /// Normal close: this side is shutting down or no longer needs the connection.
    Done = 0,
    /// The peer's certificate has no valid role or is not trusted. None of its requests were executed.
    Rejected = 1,
    /// The peer violated the protocol.
    Protocol = 2,
    /// The peer stopped reading.
    SlowReader = 3,
    /// An internal error occurred on this side.
    Internal = 4,
    /// The peer's certificate stopped being trusted while the connection was open.
    Distrusted = 5,
}

impl CloseCode {
    pub(crate) fn code(self) -> VarInt {
        VarInt::from_u32(self as u32)
    }

    fn from_code(code: VarInt) -> Option<Self> {
        [Self::Done, Self::Rejected, Self::Protocol, Self::SlowReader, Self::Internal, Self::Distrusted]
            .into_iter()
            .find(|candidate| candidate.code() == code)
    }
}

/// Extracts the TLS alert from a connection error: its number, its text, and whether the peer raised it.
fn alert(error: &ConnectionError) -> Option<(u8, String, bool)> {
    let (code, reason, from_peer) = match error {
        ConnectionError::TransportError(error) => (error.code, error.reason.clone(), false),
        ConnectionError::ConnectionClosed(close) => {
            (close.error_code, String::from_utf8_lossy(&close.reason).into_owned(), true)
        }
        _ => return None,
    };

    // Strip the wrapper that rustls puts around the errors of our own verifier.
    let unwrapped = reason.strip_prefix("invalid peer certificate: Other(OtherError(");
    let reason = unwrapped.and_then(|text| text.strip_suffix("))")).unwrap_or(&reason).to_owned();

    // RFC 9001 section 4.8: a TLS alert is encoded as 0x100 plus the alert number.
    let number = u64::from(code).checked_sub(0x100).and_then(|alert| u8::try_from(alert).ok())?;
    Some((number, reason, from_peer))
}

/// Classifies a handshake error, mainly by its TLS alert number (RFC 8446 section 6).
pub(crate) fn handshake_failure(error: &ConnectionError) -> HandshakeFailure {
    match (alert(error), error) {
        (Some((45, ..)), _) => HandshakeFailure::Expired,
        (Some((48 | 51, ..)), _) => HandshakeFailure::WrongAuthority,
        (Some((116, ..)), _) => HandshakeFailure::NoCertificate,
        (Some((120, ..)), _) => HandshakeFailure::Protocol,
        (Some((42 | 43 | 46, ..)), _) => HandshakeFailure::Role,
        (None, ConnectionError::ApplicationClosed(close)) if close.error_code == CloseCode::Rejected.code() => {
            reported_distrust(error).map_or(HandshakeFailure::Role, HandshakeFailure::from)
        }
        (None, ConnectionError::TimedOut) => HandshakeFailure::Timeout,
        _ => HandshakeFailure::Other,
    }
}

/// If the peer closed the connection because it does not trust this process's certificate, returns the peer's reason.
pub(super) fn reported_distrust(error: &ConnectionError) -> Option<Distrust> {
    match error {
        ConnectionError::ApplicationClosed(close) => Distrust::from_message(&close.reason),
        _ => None,
    }
}

/// Describes a connection error for users.
pub(crate) fn describe(error: &ConnectionError) -> String {
    let Some((number, reason, from_peer)) = alert(error) else {
        return match error {
            ConnectionError::ApplicationClosed(close) => {
                format!("the peer closed the connection: {}", String::from_utf8_lossy(&close.reason))
            }
            ConnectionError::Reset => "the peer was restarted".to_owned(),
            ConnectionError::TimedOut => "the connection timed out".to_owned(),
            other => other.to_string(),
        };
    };

    let side = if from_peer { "the peer rejected this process" } else { "this process rejected the peer" };
    let no_common_protocol = no_common_protocol_message();
    let cause = match (number, from_peer) {
        (45, true) => {
            "this process's certificate has expired or is not valid yet; issue a new one, or correct the clocks"
        }
        // Alert 51 (`decrypt_error`) indicates a CA with the same name but a different key, such as the CA of another
        // `dynamomini dev` cluster.
        (48 | 51, true) => "this process's certificate was issued by a different CA; use one from this cluster's CA",
        (116, true) => "this process presented no certificate",
        (45, false) => "its certificate has expired or is not valid yet; it needs a new one, or a clock is wrong",
        (48 | 51, false) => "its certificate was issued by a different CA",
        (116, false) => "it presented no certificate",
        (120, _) => &no_common_protocol,
        (46, true) => "this process's certificate has the wrong role",
        _ => "the certificate or handshake is invalid",
    };

    format!("{side}: {cause} ({reason})")
}

/// Returns the error for the requests that were pending when a connection was lost.
pub(crate) fn connection_lost(peer: &str, error: &ConnectionError) -> NetError {
    let reason = describe(error);
    // A client may consider the connection established while the server is still verifying the client's certificate.
    // The server executes nothing until it has accepted the certificate, so a TLS alert guarantees that no request was
    // executed.
    if alert(error).is_some() {
        let cause = match handshake_failure(error) {
            HandshakeFailure::Protocol => ConnectFailureCause::OldRelease,
            _ => ConnectFailureCause::Certificate,
        };
        return NetError::refused(peer, reason, cause);
    }

    match error {
        ConnectionError::VersionMismatch => NetError::refused(peer, reason, ConnectFailureCause::Other),
        ConnectionError::ApplicationClosed(close)
            if CloseCode::from_code(close.error_code) == Some(CloseCode::Rejected) =>
        {
            let cause = match reported_distrust(error) {
                Some(_) => ConnectFailureCause::Certificate,
                None => ConnectFailureCause::Other,
            };
            NetError::refused(peer, reason, cause)
        }
        _ => NetError::unanswered(peer, reason),
    }
}
