//! The state of the in-memory engine, which a simulated server keeps across restarts of the node.

use std::collections::BTreeSet;

use dynamomini_model::types::{Bucket, Epoch};

use crate::StoreError;
use crate::records::Records;

#[derive(Debug)]
pub(crate) struct State {
    pub(crate) epoch: Epoch,
    pub(crate) closed: bool,
    pub(crate) records: Records,
    /// The buckets that a simulated server has evicted, until the engine notices that.
    pub(crate) evicted: BTreeSet<Bucket>,
}

impl State {
    pub(crate) fn new(epoch: Epoch, records: Records) -> Self {
        Self { epoch, closed: false, records, evicted: BTreeSet::new() }
    }

    /// Fails a read that relies on the absence of records from a bucket, if they may have been evicted.
    pub(crate) fn check_not_evicted(&self, bucket: Bucket) -> Result<(), StoreError> {
        if self.evicted.contains(&bucket) { Err(StoreError::EpochChanged) } else { Ok(()) }
    }
}

/// The effect of a call, which decides whether a fault of a simulated server applies to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    Read,
    Write,
}
