//! Runs the transaction of a native client on the draft: its conditions, and then its reads or its writes.

use dynamomini_common::env::millis;
use dynamomini_model::version::RequestId;
use dynamomini_wire::atomic::{Outcome, Output};
use dynamomini_wire::blob;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::command::LiveValue;
use dynamomini_wire::transact::{
    Action, Expected, KeyCondition, Mutation, TransactReply, TransactRequest, Versioned, check_size,
};

use crate::client_replies::ReplySlot;
use crate::draft::DraftState;
use crate::execute::{Environment, check_not_header, replace};

impl Environment {
    /// Runs a request that the client's node has validated. The output is an encoded [`TransactReply`].
    pub(super) fn transact(&self, request: &TransactRequest) -> Outcome {
        match &request.action {
            Action::Read(keys) => self.read_if(&request.conditions, keys),
            Action::Write { changes, id, is_retry } => self.write_if(&request.conditions, changes, *id, *is_retry),
        }
    }

    fn read_if(&self, conditions: &[KeyCondition], keys: &[Blob]) -> Outcome {
        if let Some(index) = first_failure(&mut self.draft.lock(), conditions) {
            return Ok(Output::Reply(blob::encode(&TransactReply::Failed(index))));
        }

        let mut values = Vec::with_capacity(keys.len());
        let mut bytes = 0;
        for key in keys {
            let entry = self.get(key)?;
            bytes += entry.value.as_ref().map_or(0, |value| value.len());
            check_size("read", bytes)?;
            values.push(entry.value.map(|value| Versioned { value, version: entry.version }));
        }
        Ok(Output::Reply(blob::encode(&TransactReply::Read(values))))
    }

    fn write_if(&self, conditions: &[KeyCondition], changes: &[Mutation], id: RequestId, is_retry: bool) -> Outcome {
        let draft = &mut *self.draft.lock();
        let slot = ReplySlot::load(draft, id);
        if let Some(reply) = slot.reply()? {
            return Ok(Output::Reply(reply));
        }

        if let Some(index) = first_failure(draft, conditions) {
            let reply = blob::encode(&TransactReply::Failed(index));
            // An earlier attempt may still be in flight, and must not commit after the client has got this reply.
            if is_retry {
                slot.store(draft, &reply);
            }
            return Ok(Output::Reply(reply));
        }

        for Mutation { key, value, ttl } in changes {
            check_not_header(value.as_ref())?;
            let expires_at = ttl.map(|ttl| self.ttl_start_ms.saturating_add(millis(ttl))).or(self.default_expiry);
            let value = value.as_ref().map(|value| LiveValue { value: value.0.clone(), expires_at });
            replace(draft, key, value, Some(id));
        }
        let reply = blob::encode(&TransactReply::Committed);
        slot.store(draft, &reply);
        Ok(Output::Reply(reply))
    }
}

/// Returns the index of the first condition that is known to fail. A key that is not in memory fails no condition: the
/// transaction runs again anyway, and continuing lets one load fetch all of its keys.
fn first_failure(draft: &mut DraftState, conditions: &[KeyCondition]) -> Option<usize> {
    let misses = draft.batch.needs.count();
    let mut failed = None;
    for (index, KeyCondition { key, expected }) in conditions.iter().enumerate() {
        let current = draft.header(key);
        let holds = match expected {
            Expected::Absent => current.value.is_none(),
            Expected::Present => current.value.is_some(),
            Expected::Version(version) => current.version == *version,
        };
        if !holds {
            failed.get_or_insert(index);
        }
    }
    failed.filter(|_| draft.batch.needs.count() == misses)
}
