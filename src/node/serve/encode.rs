//! Encodes replies, and charges the large ones to the memory of the node.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use dynamomini_common::limits;
use dynamomini_transport::{Incoming, Responder};
use dynamomini_wire::consensus::Applied;
use dynamomini_wire::fields;
use dynamomini_wire::rpc::{Fetched, Reply};

use crate::admission::Admission;
use crate::request::Caller;
use crate::serve::Serve;

/// The size up to which a reply is not charged to the node's memory.
const UNRESERVED_REPLY_MAX: usize = 32 * 1024;

impl Serve {
    /// Sends a reply. The frequent replies of replicas are encoded directly into the lane. Others may be far larger than their
    /// estimated size, and would then be encoded twice.
    pub(super) fn send_reply(&self, responder: Responder, mut reply: Reply, incoming: &Incoming) {
        let size = estimated_size(&reply);
        if size > UNRESERVED_REPLY_MAX || !matches!(reply, Reply::Votes(_) | Reply::Replaced(_) | Reply::Fetch(_)) {
            return responder.send(self.encode(reply, incoming));
        }
        send_in_lane(responder, &mut reply, size);
    }

    /// Like [`encode_within_memory`], but also charges the large reply to a bundle.
    pub(super) fn encode(&self, reply: Reply, incoming: &Incoming) -> Bytes {
        if matches!(&reply, Reply::Bundle(reply) if reply.size() > limits::LANE_FRAME_MAX) {
            return self.0.coordinator.reply_memory.hold_reply(encode_reply(reply));
        }
        encode_within_memory(reply, self.admission(&Caller::of(incoming)))
    }
}

/// Sends the reply to a read, a write or a command that has run on callbacks.
pub(super) fn send_coordinated(responder: Responder, mut reply: Reply, admission: &Arc<Admission>) {
    let size = estimated_size(&reply);
    if size > UNRESERVED_REPLY_MAX || is_large_command_reply(&reply) {
        return responder.send(encode_within_memory(reply, admission));
    }
    send_in_lane(responder, &mut reply, size);
}

/// Encodes a reply of about `size` bytes directly into its lane.
fn send_in_lane(responder: Responder, reply: &mut Reply, size: usize) {
    let trailer = fields::trailer(reply);
    responder.send_with(size, |frame| {
        reply.append_to(frame);
        frame.extend_from_slice(&trailer);
    });
}

/// Encodes a reply. The large result of a read is replaced by an error if the node has no memory to queue it.
fn encode_within_memory(reply: Reply, admission: &Arc<Admission>) -> Bytes {
    if is_large_command_reply(&reply) {
        return admission.hold_command_reply(encode_reply(reply));
    }
    let is_read_result = reply.is_read_result();
    let frame = encode_reply(reply);
    if !is_read_result || frame.len() <= UNRESERVED_REPLY_MAX {
        return frame;
    }
    admission.hold_reply(frame).unwrap_or_else(|error| encode_reply(Reply::Error(error)))
}

/// Checks whether a reply holds the results of commands, and is too large for a lane.
fn is_large_command_reply(reply: &Reply) -> bool {
    let bytes: usize = match reply {
        Reply::Applied(Applied::Replied(result)) => result.len(),
        Reply::Applied(Applied::Replies { replies, .. }) => replies.iter().flatten().map(|result| result.len()).sum(),
        _ => 0,
    };
    bytes > limits::LANE_FRAME_MAX
}

pub(super) fn encode_reply(mut reply: Reply) -> Bytes {
    let mut frame = BytesMut::with_capacity(estimated_size(&reply));
    reply.append_to(&mut frame);
    frame.extend_from_slice(&fields::trailer(&mut reply));
    frame.freeze()
}

/// Estimates the encoded size of a reply, so that its buffer does not have to grow repeatedly.
fn estimated_size(reply: &Reply) -> usize {
    /// The size of a result without its value, including a causal context.
    const OVERHEAD: usize = 192;
    const DIGEST: usize = 12;
    let values = match reply {
        Reply::Get(outcomes) => {
            let siblings = outcomes.iter().flatten().flat_map(|done| &done.siblings);
            siblings.map(|sibling| sibling.value.len() + OVERHEAD).sum()
        }
        Reply::Changes(done) => {
            let siblings = done.items.iter().flat_map(|(_, found)| &found.siblings);
            siblings.map(|sibling| sibling.value.len() + OVERHEAD).sum()
        }
        Reply::SharedChanges(Some(changes)) => {
            let siblings = changes.items.iter().flat_map(|item| &item.read.siblings);
            siblings.map(|sibling| sibling.value.len() + OVERHEAD).sum()
        }
        Reply::Fetch(outcomes) => {
            let size = |fetched: &Fetched| if let Fetched::Record(record) = fetched { record.len() } else { DIGEST };
            outcomes.iter().flatten().map(size).sum()
        }
        Reply::Applied(Applied::Read(Some(record))) => record.len(),
        Reply::Bundle(reply) => reply.size(),
        Reply::Transact(reply) => reply.size(),
        _ => 0,
    };
    OVERHEAD + values
}
