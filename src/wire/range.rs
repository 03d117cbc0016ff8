//! The messages of ordered ranges (see `coordinator::range`).

use bytes::Bytes;
use dynamomini_common::limits;
use dynamomini_model::key_range::KeyRange;
use dynamomini_model::keyspace::Keyspace;
use dynamomini_model::types::{Consistency, Namespace, PartitionId};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::atomic::{Entry, RegisterHeader};
use crate::blob::{self, Blob};
use crate::data::KeyRead;
use crate::error::ServeError;
use crate::replica::LivePage;

/// A request for the first keys of a range.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RangeRequest {
    pub namespace: Namespace,
    #[serde(serialize_with = "serialize_keys", deserialize_with = "deserialize_keys")]
    pub keys: KeyRange,
    /// Whether the keys are read in descending order.
    pub reverse: bool,
    /// The maximum number of keys to return.
    pub limit: u32,
    /// The number of replicas that must respond for each partition. Defaults to the namespace's R.
    pub r: Option<Consistency>,
    /// Whether to omit values.
    pub keys_only: bool,
}

impl RangeRequest {
    /// Checks the limit and the lengths of the bounds.
    ///
    /// # Errors
    /// Returns an error that names the limit.
    pub fn check(&self) -> Result<(), ServeError> {
        if !(1..=limits::SCAN_PAGE_MAX).contains(&(self.limit as usize)) {
            let text =
                format!("a page of {} keys was requested, the limit is 1 to {}", self.limit, limits::SCAN_PAGE_MAX);
            return Err(ServeError::Limit(text.into()));
        }
        // The bound that follows the longest key has one more byte.
        let longest = self.keys.start.len().max(self.keys.end.as_ref().map_or(0, Bytes::len));
        if longest > limits::KEY_MAX + 1 {
            let text = format!("a bound of the range has {longest} bytes, the limit for keys is {}", limits::KEY_MAX);
            return Err(ServeError::Limit(text.into()));
        }
        Ok(())
    }
}

/// The first keys of a range. There may be fewer than requested although the range continues.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RangeReply {
    /// The keys in the requested order, with their values and contexts.
    pub items: Vec<(Blob, KeyRead)>,
    /// The last key that was examined, or `None` at the end of the range.
    pub resume: Option<Blob>,
}

/// A request for a replica's first live records of a range, across several partitions.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ReplicaRangeRequest {
    pub keyspace: Keyspace,
    pub partitions: Vec<PartitionId>,
    /// The range of the user's keys.
    #[serde(serialize_with = "serialize_keys", deserialize_with = "deserialize_keys")]
    pub keys: KeyRange,
    pub reverse: bool,
    /// The maximum number of records.
    pub limit: u32,
    /// The size after which the page ends.
    pub bytes: u32,
    /// The coordinator's wall clock, in milliseconds since the Unix epoch, which decides whether a value has expired.
    pub wall_ms: u64,
    /// Whether the headers of the records are enough.
    pub keys_only: bool,
    /// Whether the replica reads the register of the atomic namespace before it reads the records.
    pub with_register: bool,
}

/// A replica's response to a [`ReplicaRangeRequest`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ReplicaRange {
    /// The records in the requested order.
    pub page: LivePage,
    /// The replica's register, if it was requested and can be used.
    pub register: Option<RegisterExcerpt>,
}

/// The part of an atomic namespace's register that concerns a range.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct RegisterExcerpt {
    /// The digest of the register's record, or `None` if the register has never been written.
    pub digest: Option<u64>,
    /// See [`RegisterHeader::flush_number`].
    pub flush_number: Option<u64>,
    /// The changes within the range that may not be stored as records yet.
    pub changes: Vec<(Blob, Entry)>,
}

impl RegisterExcerpt {
    /// Extracts the changes within a range. Returns `None` if only the sequencer can tell the state of the namespace,
    /// because some changes are in a staged record or a restore has locked it.
    ///
    /// # Errors
    /// Fails if the register has an unknown format.
    pub fn new(digest: u64, register: &Bytes, keys: &KeyRange) -> Result<Option<Self>, ServeError> {
        let (header, reference, changes) = RegisterHeader::split(register)?;
        if reference.is_some() || header.restore().is_some() {
            return Ok(None);
        }
        let mut changes: Vec<(Blob, Entry)> = blob::decode(&changes).map_err(|_| RegisterHeader::unknown_format())?;
        changes.retain(|(key, _)| keys.contains(key) && !dynamomini_model::internal_key::is_internal(key));
        Ok(Some(Self { digest: Some(digest), flush_number: header.flush_number(), changes }))
    }

    /// Returns the number of records that the changes may remove from a page.
    pub fn deletes(&self) -> usize {
        self.changes.iter().filter(|(_, entry)| entry.value.is_none()).count()
    }
}

fn serialize_keys<S: Serializer>(keys: &KeyRange, serializer: S) -> Result<S::Ok, S::Error> {
    (Blob(keys.start.clone()), keys.end.clone().map(Blob)).serialize(serializer)
}

fn deserialize_keys<'de, D: Deserializer<'de>>(deserializer: D) -> Result<KeyRange, D::Error> {
    let (start, end): (Blob, Option<Blob>) = Deserialize::deserialize(deserializer)?;
    Ok(KeyRange { start: start.0, end: end.map(|end| end.0) })
}
