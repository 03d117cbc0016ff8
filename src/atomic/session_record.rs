//! The record of a session, which keeps a repeated bundle from running twice.

use bytes::Bytes;
use dynamomini_model::internal_key::InternalKey;
use dynamomini_wire::atomic::Outcome;
use dynamomini_wire::blob;
use dynamomini_wire::command::LiveValue;
use dynamomini_wire::error::ServeError;
use serde::{Deserialize, Serialize};

use crate::draft::DraftState;

/// The size of the largest output that a record keeps.
const OUTPUT_MAX: usize = 1024 * 1024;

/// The results of the session's latest recorded bundle. They are written in the same batch as its changes.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SessionRecord {
    pub(super) sequence: u64,
    /// The outcomes of the bundle's transactions, at least up to the last one that has changed a key.
    pub(super) outcomes: Vec<Outcome>,
}

impl SessionRecord {
    pub(super) fn encode(sequence: u64, outcomes: &[Outcome]) -> Bytes {
        let recorded = |outcome: &Outcome| match outcome {
            Ok(output) if output.size() > OUTPUT_MAX => Err(ServeError::Uncertain(
                "the command was applied, but its reply did not arrive and was too large to be recorded".into(),
            )),
            outcome => outcome.clone(),
        };
        blob::encode(&Self { sequence, outcomes: outcomes.iter().map(recorded).collect() }).0
    }

    /// Reads the record of a session. This may count as a miss.
    pub(super) fn load(draft: &mut DraftState, session: u64) -> Result<Option<Self>, ServeError> {
        let record = draft.entry(&InternalKey::Session.key(&[session])).value;
        record
            .map(|record| blob::decode(&record.0))
            .transpose()
            .map_err(|error| ServeError::Uncertain(format!("the record of the session is unreadable: {error}").into()))
    }

    pub(super) fn store(draft: &mut DraftState, session: u64, encoded: Bytes) {
        draft.put(InternalKey::Session.key(&[session]), Some(LiveValue { value: encoded, expires_at: None }), None);
        // The register has room for this record beyond the limit of a transaction.
        draft.batch.failure = None;
    }
}
