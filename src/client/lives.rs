//! TTL adjustment. TTLs count from the original call, so retries and queueing in the client do not extend them.

use std::time::Duration;

use tokio::time::Instant;

use crate::placement::view::ClusterView;
use crate::wire::rpc::Request;

/// The data needed to compute the remaining TTLs of a request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Lives {
    asked: Instant,
    /// The namespace's default TTL, for values without their own.
    standard: Option<Duration>,
}

impl Lives {
    /// Returns `None` if no value in the request has a TTL.
    pub(crate) fn of(request: &Request, asked: Instant, view: Option<&ClusterView>) -> Option<Self> {
        let (Request::Put(put) | Request::Set(put)) = request else { return None };
        let standard = view.and_then(|view| view.policy(&put.namespace)?.ttl);
        (standard.is_some() || put.items.iter().any(|item| item.ttl.is_some())).then_some(Self { asked, standard })
    }

    /// Subtracts the time since the call from each TTL, leaving at least 1 ms. The node accounts for the time after the
    /// request is sent.
    pub(crate) fn shorten(self, request: &mut Request) {
        let (Request::Put(put) | Request::Set(put)) = request else { return };
        let passed = self.asked.elapsed();
        if passed < Duration::from_millis(1) {
            return;
        }

        for item in &mut put.items {
            let life = item.ttl.or(self.standard.filter(|_| item.value.is_some()));
            item.ttl = life.map(|life| life.saturating_sub(passed).max(Duration::from_millis(1)));
        }
    }
}
