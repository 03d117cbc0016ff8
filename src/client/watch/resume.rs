//! Resume tokens and their text form.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use dynamomini_model::types::{ClusterName, Invalid};
use dynamomini_wire::changes::WatchPosition;
use serde::{Deserialize, Serialize};

use crate::limits;

/// The byte that follows the position in the token of a watch that is loading.
const LOADING: u8 = 1;

/// A resume token: a position in a cluster's stream of changes. Tokens do not expire. Use `Display` and `FromStr` to
/// store them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Resume(pub(super) Arc<ResumeState>);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ResumeState {
    pub(super) cluster: ClusterName,
    pub(super) position: WatchPosition,
    /// Whether the watch has yet to return some of the current values.
    #[serde(skip)]
    pub(super) is_loading: bool,
}

impl fmt::Display for Resume {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut bytes = postcard::to_stdvec(&*self.0).map_err(|_| fmt::Error)?;
        if self.0.is_loading {
            bytes.push(LOADING);
        }
        f.write_str(&URL_SAFE_NO_PAD.encode(bytes))
    }
}

impl FromStr for Resume {
    type Err = Invalid;
    fn from_str(text: &str) -> Result<Self, Invalid> {
        let invalid = || {
            let start: String = text.chars().take(64).collect();
            Invalid::new("resume token", start, "use a token that an earlier watch has returned")
        };
        if text.len() > limits::RESUME_TOKEN_MAX {
            return Err(invalid());
        }
        let bytes = URL_SAFE_NO_PAD.decode(text).map_err(|_| invalid())?;
        let (state, rest) = postcard::take_from_bytes::<ResumeState>(&bytes).map_err(|_| invalid())?;
        if !state.position.is_valid() || !matches!(rest, [] | [LOADING]) {
            return Err(invalid());
        }
        Ok(Self(Arc::new(ResumeState { is_loading: !rest.is_empty(), ..state })))
    }
}

#[cfg(test)]
mod tests {
    use dynamomini_model::types::{Epoch, NodeId};
    use dynamomini_model::version::Stamp;
    use dynamomini_wire::changes::{JournalOffset, NodeCursor, Watermark};

    use super::*;

    #[test]
    fn resume_token_round_trips_as_short_text() {
        let node_cursor = |node: u64| NodeCursor {
            node: NodeId(node << 50),
            watermark: Some(Watermark { epoch: Epoch(u64::MAX >> 2), restarts: 3, stamp: Stamp::at(1 << 41) }),
            offset: JournalOffset { journal_id: u64::MAX, number: 1_000 },
            needs_scan: false,
        };
        for is_loading in [false, true] {
            let position = WatchPosition::new(Stamp::at(1 << 41), [node_cursor(1), node_cursor(2), node_cursor(3)]);
            let resume = Resume(Arc::new(ResumeState { cluster: "demo".parse().unwrap(), position, is_loading }));
            let text = resume.to_string();
            assert!(text.len() < 250, "{}", text.len());
            assert_eq!(text.parse(), Ok(resume));
            for bad in ["", "junk", &text[1..], &"A".repeat(limits::RESUME_TOKEN_MAX + 4)] {
                assert!(bad.parse::<Resume>().is_err(), "{bad:.20}");
            }
        }
    }
}
