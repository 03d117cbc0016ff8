//! The causes of a failure to connect to a peer, which `net` determines and `doctor` reports.

use serde::{Deserialize, Serialize};

/// A cause that needs its own remedy. Variants may only be appended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConnectFailureCause {
    /// Any other cause.
    Other,
    /// One side has rejected the other's certificate.
    Certificate,
    /// The peer runs a release that is too old.
    OldRelease,
}
