//! Rejects nodes whose release is too old to run next to this one.
//!
//! The protocol negotiation rejects most of them, but 0.4.0 offers the same protocol as 0.5.0. Before a node uses a
//! connection of that protocol to another node, it therefore sends a request that only 0.5.0 can decode. No request of
//! the peer is read until the reply has arrived. The check belongs to the connection, because a member record may
//! describe an earlier process.
//!
//! No request can be sent on an incoming connection that is not duplex. A node opens such connections to contact its
//! seeds and while it shuts down. They get the [`Release`] that the latest check of the same node has found.
//!
//! Before its first check, such a node may gossip, but not use the replica. Members of 0.5.0 accept a node of 0.4.0 and
//! spread its gossip record. This release treats such a member as failed.

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes, BytesMut};
use dynamomini_model::types::NodeName;
use parking_lot::Mutex;

use crate::frame::{FrameReader, RequestHead, Status};
use crate::{frame, limits};

const LOG_TARGET: &str = "dynamomini::net::release";

/// The oldest release that may run next to this one.
const OLDEST_RELEASE: &str = "0.5.0";
/// The protocol that [`OLDEST_RELEASE`] shares with its predecessor.
pub(crate) const SHARED_PROTOCOL: u8 = 5;

/// An encoded request without any effect: a query for the sequencer of the namespace `release-check`.
pub const PROBE: &[u8] = b"\x00\x00\x42\x0drelease-check\x00\x00\x00";
/// The text in the reply of a node that cannot decode [`PROBE`].
const UNDECODABLE: &[u8] = b"failed to decode the request";

/// This node's knowledge of a peer's release.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Release {
    /// The release may run next to this one, or one side of the connection is not a node.
    Supported,
    /// The release is too old.
    TooOld,
    /// The node has not been checked yet.
    Unknown,
}

/// Checks whether a version such as `0.4.0` is too old to run next to this one.
pub fn is_too_old(version: &str) -> bool {
    let parse = |version: &str| -> Option<(u32, u32)> {
        let mut numbers = version.split('.');
        Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
    };
    parse(version).is_some_and(|version| Some(version) < parse(OLDEST_RELEASE))
}

/// Returns the message that rejects a node. The rejected node shows the message too, and its `doctor` recognizes the
/// beginning.
pub fn too_old_message(node: &NodeName) -> String {
    let version = env!("CARGO_PKG_VERSION");
    format!("node {node} is too old to run next to version {version}; upgrade it to {OLDEST_RELEASE} first")
}

/// Returns the advice for a peer that has no protocol in common with this process.
pub(crate) fn no_common_protocol_message() -> String {
    let version = env!("CARGO_PKG_VERSION");
    format!(
        "there is no common protocol version; version {version} needs {OLDEST_RELEASE} or later, so upgrade the older \
         side one release at a time"
    )
}

/// Sends [`PROBE`]. Returns [`Release::Unknown`] if the peer does not reply.
pub(crate) async fn probe(quic: &quinn::Connection) -> Release {
    match tokio::time::timeout(limits::HANDSHAKE_TIMEOUT, request_probe(quic)).await {
        Ok(Some(reply)) if reply.windows(UNDECODABLE.len()).any(|text| text == UNDECODABLE) => Release::TooOld,
        Ok(Some(_)) => Release::Supported,
        Ok(None) | Err(_) => Release::Unknown,
    }
}

async fn request_probe(quic: &quinn::Connection) -> Option<Bytes> {
    let deadline_ms = u32::try_from(limits::HANDSHAKE_TIMEOUT.as_millis()).unwrap_or(u32::MAX);
    let write_head = |buffer: &mut BytesMut| frame::put_request_head(buffer, RequestHead { id: 0, deadline_ms });
    let mut request = frame::bulk_prefix(frame::BULK, PROBE.len(), write_head).to_vec();
    request.put_slice(PROBE);

    let (mut send, receive) = quic.open_bi().await.ok()?;
    send.write_all(&request).await.ok()?;
    // The peer may already have replied and closed the stream.
    send.finish().ok();

    let mut reply = FrameReader::bulk(receive).read_frame().await.ok()?;
    let (_, status) = frame::take_reply(&mut reply).ok()?;
    (status == Status::Done).then_some(reply)
}

/// The result of the latest check of each node.
#[derive(Default)]
pub(crate) struct Releases(Mutex<BTreeMap<NodeName, Release>>);

impl Releases {
    pub(crate) fn get(&self, node: &NodeName) -> Release {
        self.0.lock().get(node).copied().unwrap_or(Release::Unknown)
    }

    /// Records the result of a check, and logs a rejection once. Returns whether the result differs from the last one.
    pub(crate) fn set(&self, node: &NodeName, release: Release) -> bool {
        let mut releases = self.0.lock();
        if releases.len() >= limits::CHECKED_NODES_MAX && !releases.contains_key(node) {
            releases.pop_first();
        }
        let is_new = releases.insert(node.clone(), release) != Some(release);
        drop(releases);

        if is_new && release == Release::TooOld {
            tracing::warn!(target: LOG_TARGET, "{}", too_old_message(node));
        }
        is_new
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_compared_as_numbers() {
        for version in ["0.1.0", "0.4.0", "0.4.12"] {
            assert!(is_too_old(version), "{version}");
        }
        for version in ["0.5.0", "0.10.0", "1.0.0", env!("CARGO_PKG_VERSION"), "", "unknown"] {
            assert!(!is_too_old(version), "{version}");
        }
    }
}
