//! Maps requests to one form per operation.
//!
//! Client writes, replica writes and replica reads each have several variants on the wire. Handlers only see the forms
//! defined here.

use std::time::Duration;

use dynamomini_model::types::TraceId;

use crate::catalog::CatalogRequest;
use crate::data::{ExpiringPutRequest, PutRequest, RetryRequest, WriteMode};
use crate::layout::LayoutRequest;
use crate::modify::ModifyRequest;
use crate::replica::{ReplicaWrite, StorageKeyRef};
use crate::rpc::Request;
use crate::transact::{Action, TransactRequest};

/// A request without the differences between the variants of one operation.
#[derive(Debug, Clone, PartialEq)]
pub enum Normalized {
    /// `Put`, `Set`, `Until` or `Retry`.
    Write(ClientWrite),
    /// `Apply` or `ReplaceBatch`.
    Merge {
        /// The records to merge into the replica.
        writes: Vec<ReplicaWrite>,
        /// The trace IDs of the client requests, if the message batches several.
        traces: Vec<TraceId>,
        /// Whether the sender expects `Reply::Replaced` rather than `Reply::Apply`.
        reports_uncovered: bool,
    },
    /// `Fetch`, `Digests`, `Confirm` or `FetchHeaders`.
    Fetch {
        /// The keys to read from the replica.
        keys: Vec<StorageKeyRef>,
        /// Whether to return digests instead of records.
        digest_only: bool,
        /// Whether to return `Fetched::Unconfirmed` instead of a record that the replica cannot confirm as current.
        confirmed: bool,
        /// Whether to leave out large values.
        header_only: bool,
    },
    /// A request that has only one form.
    Other(Request),
}

/// A client's write.
#[derive(Debug, Clone, PartialEq)]
pub struct ClientWrite {
    /// The keys and values.
    pub put: PutRequest,
    /// The semantics of the write.
    pub mode: WriteMode,
    /// The time since the first attempt. `None` unless the write was sent as `Request::Retry`.
    pub age: Option<Duration>,
}

impl Request {
    /// Converts this request to its normal form.
    pub fn normalize(self) -> Normalized {
        let write = |put, replaces, expires_at, age| {
            Normalized::Write(ClientWrite { put, mode: WriteMode { replaces, expires_at }, age })
        };
        let without_traces = |keys: Vec<(TraceId, StorageKeyRef)>| keys.into_iter().map(|(_, key)| key).collect();
        match self {
            Self::Put(put) => write(put, false, None, None),
            Self::Set(put) => write(put, true, None, None),
            Self::Until(ExpiringPutRequest { put, replaces, expires_at }) => {
                write(put, replaces, Some(expires_at), None)
            }
            Self::Retry(RetryRequest { put, replaces, until, age_ms }) => {
                write(put, replaces, until, Some(Duration::from_millis(age_ms)))
            }
            Self::Apply(writes) => Normalized::Merge { writes, traces: Vec::new(), reports_uncovered: false },
            Self::ReplaceBatch(writes) => {
                let (traces, writes) = writes.into_iter().unzip();
                Normalized::Merge { writes, traces, reports_uncovered: true }
            }
            Self::Fetch { storage_keys: keys, digest_only } => {
                Normalized::Fetch { keys, digest_only, confirmed: false, header_only: false }
            }
            Self::Digests(keys) => Normalized::Fetch {
                keys: without_traces(keys),
                digest_only: true,
                confirmed: false,
                header_only: false,
            },
            Self::Confirm { keys, digest_only } => {
                Normalized::Fetch { keys: without_traces(keys), digest_only, confirmed: true, header_only: false }
            }
            Self::FetchHeaders { keys, digest_only, confirmed } => {
                Normalized::Fetch { keys: without_traces(keys), digest_only, confirmed, header_only: true }
            }
            other => Normalized::Other(other),
        }
    }

    /// Returns the keys and values of a client's write in any of its forms.
    pub fn as_write(&self) -> Option<&PutRequest> {
        match self {
            Self::Put(put)
            | Self::Set(put)
            | Self::Until(ExpiringPutRequest { put, .. })
            | Self::Retry(RetryRequest { put, .. }) => Some(put),
            _ => None,
        }
    }

    /// Like [`Self::as_write`], but returns a mutable reference.
    pub fn as_write_mut(&mut self) -> Option<&mut PutRequest> {
        match self {
            Self::Put(put)
            | Self::Set(put)
            | Self::Until(ExpiringPutRequest { put, .. })
            | Self::Retry(RetryRequest { put, .. }) => Some(put),
            _ => None,
        }
    }

    /// Checks whether the request reads or writes keys for a client, in one step of the coordinator or the sequencer.
    pub fn is_coordinated(&self) -> bool {
        self.as_write().is_some()
            || matches!(self, Self::Get(_) | Self::Submit(_) | Self::Transact(_) | Self::Modify(_))
    }

    /// Checks whether the request asks the receiver to coordinate a write, a consensus operation or a change of the
    /// catalog or the layout, as opposed to storing what another node has coordinated.
    pub fn starts_write(&self) -> bool {
        self.as_write().is_some()
            || matches!(
                self,
                Self::Submit(_)
                    | Self::Bundle(_)
                    | Self::Modify(_)
                    | Self::Transact(TransactRequest { action: Action::Write { .. }, .. })
                    | Self::Catalog(CatalogRequest::Change(_))
                    | Self::Layout(LayoutRequest::Change(_))
            )
    }

    /// Sets the [number](crate::consensus::Attempt::number) of a client's attempt, or `None` if the attempts are not
    /// numbered or the numbers have run out.
    pub fn set_attempt(&mut self, number: Option<u8>) {
        match self {
            Self::Transact(TransactRequest { action: Action::Write { is_retry, .. }, .. }) => {
                *is_retry = number != Some(0);
            }
            Self::Modify(request) => request.attempt = number.unwrap_or(u8::MAX),
            request => {
                if let Some(put) = request.as_write_mut() {
                    put.attempt = number;
                }
            }
        }
    }

    /// Checks whether the request is a retry that must report its age through [`Self::into_retry`].
    pub fn needs_age(&self) -> bool {
        matches!(self, Self::Modify(ModifyRequest { attempt: 1.., .. })) || self.as_write().is_some_and(|put| put.retry)
    }

    /// Converts a write into a retry whose first attempt was sent `age_ms` ago. Other requests are returned unchanged.
    #[must_use]
    pub fn into_retry(self, age_ms: u64) -> Self {
        let (put, replaces, until) = match self {
            Self::Put(put) => (put, false, None),
            Self::Set(put) => (put, true, None),
            Self::Until(ExpiringPutRequest { put, replaces, expires_at }) => (put, replaces, Some(expires_at)),
            Self::Modify(request) => return Self::Modify(ModifyRequest { age_ms, ..request }),
            other => return other,
        };
        Self::Retry(RetryRequest { put, replaces, until, age_ms })
    }
}

impl WriteMode {
    /// Wraps `put` in the request variant for this mode.
    pub fn request(self, put: PutRequest) -> Request {
        match self {
            Self { replaces, expires_at: Some(expires_at) } => {
                Request::Until(ExpiringPutRequest { put, replaces, expires_at })
            }
            Self { replaces: true, expires_at: None } => Request::Set(put),
            Self { replaces: false, expires_at: None } => Request::Put(put),
        }
    }
}

#[cfg(test)]
mod tests {
    use dynamomini_model::types::Namespace;

    use super::*;

    #[test]
    fn every_write_mode_survives_encoding_as_a_request() {
        let put = PutRequest {
            namespace: Namespace::default(),
            items: Vec::new(),
            w: None,
            sloppy: None,
            retry: false,
            attempt: None,
        };
        for replaces in [false, true] {
            for expires_at in [None, Some(None), Some(Some(7))] {
                let mode = WriteMode { replaces, expires_at };
                let write = |age| Normalized::Write(ClientWrite { put: put.clone(), mode, age });
                let request = mode.request(put.clone());
                assert_eq!(request.as_write(), Some(&put));
                assert_eq!(request.clone().normalize(), write(None));
                assert_eq!(request.into_retry(5).normalize(), write(Some(Duration::from_millis(5))));
            }
        }
    }
}
