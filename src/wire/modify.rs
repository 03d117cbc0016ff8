//! The increments and expiry changes of native clients, which run at an owner of their key.

use std::time::Duration;

use dynamomini_common::limits;
use dynamomini_model::types::{Consistency, Namespace};
use dynamomini_model::version::RequestId;
use serde::{Deserialize, Serialize};

use crate::blob::{self, Blob};
use crate::error::{ServeError, check_key};

/// The first byte of encoded outcomes, which tells them from the RESP error of an owner that cannot decode the command.
const OUTCOMES_TAG: u8 = 0;

/// A request to apply modifications to one key, in order and at most once.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ModifyRequest {
    pub namespace: Namespace,
    pub key: Blob,
    /// At most [`limits::MODIFICATIONS_MAX`]. Each succeeds or fails on its own.
    pub modifications: Vec<Modification>,
    /// The number of replicas that must store the change. Defaults to the namespace's W, and is at least a majority.
    pub w: Option<Consistency>,
    /// The kind of namespace for which all attempts are meant. Each kind has its own record of request IDs, so a request
    /// could otherwise be applied both before and after a conversion.
    pub is_atomic: bool,
    /// The ID that all attempts share.
    pub id: RequestId,
    /// The [number](crate::consensus::Attempt::number) of this attempt.
    pub attempt: u8,
    /// The time since the first attempt was sent.
    pub age_ms: u64,
}

/// A change that depends on the state of its key. TTLs count from the time at which it is applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Modification {
    /// Adds to the integer in the key, like `INCRBY`.
    Add(i64, CounterTtl),
    /// Sets the TTL of the key if it exists, like `PEXPIRE`.
    Expire(Duration),
}

/// The effect of an increment on the expiry of its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum CounterTtl {
    /// An existing key keeps its expiry, and a new one gets the namespace's TTL.
    Keep,
    /// The key gets this TTL.
    Replace(Duration),
    /// An existing key keeps its expiry, and a new one gets this TTL.
    IfNew(Duration),
}

/// The outcome of a [`Modification`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Modified {
    /// The integer in the key after an increment.
    Sum(i64),
    /// The key has the new TTL.
    TtlSet,
    /// The key does not exist, so it has got no TTL.
    Missing,
    /// The key holds a string that is not a 64-bit integer.
    NotAnInteger,
    /// The key holds a Redis collection.
    Collection,
    /// The sum would not fit into 64 bits.
    Overflow,
    /// The key has several values, which a new TTL would reduce to one.
    Siblings,
    /// The modification has failed for this other reason.
    Failed(String),
}

impl ModifyRequest {
    /// Checks the key and the number of modifications.
    ///
    /// # Errors
    /// Fails if the key is empty, or if a limit is exceeded.
    pub fn validate(&self) -> Result<(), ServeError> {
        let count = self.modifications.len();
        if count > limits::MODIFICATIONS_MAX {
            let text = format!("{count} modifications in one request, the limit is {}", limits::MODIFICATIONS_MAX);
            return Err(ServeError::Limit(text.into()));
        }
        check_key(&self.key)
    }
}

impl Modified {
    /// Checks whether the key was written.
    pub fn is_change(&self) -> bool {
        matches!(self, Self::Sum(_) | Self::TtlSet)
    }

    /// Encodes outcomes as the reply of an [interpreter](crate::command::Interpreter).
    pub fn encode_all(outcomes: &[Self]) -> Blob {
        blob::encode(&(OUTCOMES_TAG, outcomes))
    }

    /// Reverses [`Self::encode_all`]. Returns `None` for any other reply.
    pub fn decode_all(reply: &Blob) -> Option<Vec<Self>> {
        let (OUTCOMES_TAG, outcomes) = blob::decode(&reply.0).ok()? else { return None };
        Some(outcomes)
    }
}
