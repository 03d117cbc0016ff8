//! The lives of values count from when their write was asked for: whichever attempt is answered, and however long it
//! waited in the client, they end at the same moment.

use std::time::Duration;

use tokio::time::Instant;

use crate::view::ClusterView;
use crate::wire::rpc::Request;

/// What it takes to tell how much is left of the lives in a request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Lives {
    asked: Instant,
    /// Of values that have none of their own: the namespace's.
    standard: Option<Duration>,
}

impl Lives {
    /// `None` where nothing in the request ends.
    pub(crate) fn of(request: &Request, asked: Instant, view: Option<&ClusterView>) -> Option<Self> {
        let (Request::Put(put) | Request::Set(put)) = request else { return None };
        let standard = view.and_then(|view| view.policy(&put.namespace)?.ttl);
        (standard.is_some() || put.items.iter().any(|item| item.ttl.is_some())).then_some(Self { asked, standard })
    }

    /// Takes off what has passed. From when a request is sent, its node counts.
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
