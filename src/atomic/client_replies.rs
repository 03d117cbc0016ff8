//! The replies that the namespace keeps for the retries of native clients.
//!
//! A client retries at other nodes itself, so the session of a bundle does not identify its request. The batch that
//! decides the request therefore stores the reply under the request's ID, like a completion record in RIFL (Lee et al.,
//! SOSP 2015). Consecutive IDs share a record, which the sweep deletes once no retry can arrive.
//!
//! A retry whose condition fails stores its reply too, which stops a first attempt that is still in flight.

use bytes::Bytes;
use dynamomini_model::internal_key::InternalKey;
use dynamomini_model::version::RequestId;
use dynamomini_wire::blob;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::command::LiveValue;
use dynamomini_wire::error::ServeError;

use crate::draft::DraftState;

/// The number of a client's consecutive request IDs that one record covers.
const IDS_PER_RECORD: u64 = 128;

/// The place of one request in its record. The record is a sequence of offsets, each followed by a reply.
pub(super) struct ReplySlot {
    key: Bytes,
    offset: u64,
    record: Bytes,
}

impl ReplySlot {
    /// Reads the record of a request. This may count as a miss.
    pub(super) fn load(draft: &mut DraftState, id: RequestId) -> Self {
        // The third number keeps these keys apart from those of single writes.
        let key = InternalKey::ClientWrites.key(&[id.client, id.sequence / IDS_PER_RECORD, 0]);
        let record = draft.entry(&key).value.unwrap_or_default().0;
        Self { key, offset: id.sequence % IDS_PER_RECORD, record }
    }

    /// Returns the reply that another attempt of the request has stored.
    pub(super) fn reply(&self) -> Result<Option<Blob>, ServeError> {
        let mut rest = self.record.clone();
        while !rest.is_empty() {
            let ((offset, reply), tail) = blob::decode_prefix::<(u64, Blob)>(&rest).map_err(|error| {
                ServeError::Uncertain(format!("the record of the client's requests is unreadable: {error}").into())
            })?;
            if offset == self.offset {
                return Ok(Some(reply));
            }
            rest = tail;
        }
        Ok(None)
    }

    /// Stores the reply, so that no other attempt of the request runs.
    pub(super) fn store(self, draft: &mut DraftState, reply: &Blob) {
        let value = [&self.record[..], &blob::encode(&(self.offset, reply))[..]].concat();
        draft.put(self.key, Some(LiveValue { value: value.into(), expires_at: None }), None);
    }
}
