//! The in-process entry point for listeners of other protocols, such as Redis. Their requests go through the same
//! admission control, permission checks and metrics as QUIC requests, but need no connection.

mod catalog;
mod clients;
mod discovery;
mod health;
mod principal;
mod requests;
mod scripts;
mod transactions;
mod usage;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

pub use discovery::{RedisAddress, SentinelVote};
use dynamomini_common::env::ClusterClock;
use dynamomini_common::headroom::Headroom;
use dynamomini_model::types::{NodeId, TraceId};
use dynamomini_model::version::RequestId;
use dynamomini_placement::view::ClusterView;
use dynamomini_transport::Endpoint;
use dynamomini_transport::tls::ServerCertificate;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::rpc::Reply;
pub use principal::Principal;
use rand::Rng;
pub use usage::Resources;

use crate::core::Core;
use crate::pubsub::Relay;
use crate::serve::Serve;

/// Sends requests to the node on behalf of clients. Clones share one sequence of request IDs.
#[derive(Clone)]
pub struct LocalClient(Arc<Inner>);

struct Inner {
    serve: Serve,
    session: u64,
    sequence: AtomicU64,
}

impl std::fmt::Debug for LocalClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LocalClient").field("node", &self.core().id).finish()
    }
}

impl LocalClient {
    pub(crate) fn new(core: Arc<Core>) -> Self {
        let session = core.env.rng("local").next_u64();
        Self(Arc::new(Inner { serve: Serve(core), session, sequence: AtomicU64::new(0) }))
    }

    fn core(&self) -> &Arc<Core> {
        &self.0.serve.0
    }

    /// Returns the ID of this node.
    pub fn node_id(&self) -> NodeId {
        self.core().id
    }

    /// Returns a new request ID.
    pub fn next_request(&self) -> RequestId {
        let sequence = self.0.sequence.fetch_add(1, Ordering::Relaxed);
        RequestId { client: self.0.session, sequence }
    }

    /// Returns the node's view of the cluster's time.
    pub fn clock(&self) -> Arc<ClusterClock> {
        self.core().env.clock().clone()
    }

    fn next_trace(&self) -> TraceId {
        TraceId(self.0.session.wrapping_add(self.0.sequence.fetch_add(1, Ordering::Relaxed)))
    }

    /// Returns the service that carries pub/sub messages between the nodes.
    pub fn pubsub(&self) -> &Arc<Relay> {
        &self.core().pubsub
    }

    /// Returns the node's QUIC endpoint, whose certificates and trust store other listeners share.
    pub fn endpoint(&self) -> &Endpoint {
        self.core().peers.endpoint()
    }

    /// Returns the certificate that the Redis listener presents instead of the node's, if it has one.
    pub fn redis_certificate(&self) -> Option<Arc<ServerCertificate>> {
        self.core().redis_certificate.lock().clone()
    }

    /// Returns the memory that buffers and scripts may still take.
    pub fn headroom(&self) -> &Arc<Headroom> {
        &self.core().headroom
    }

    /// Returns the node's current cluster view.
    pub fn view(&self) -> Arc<ClusterView> {
        self.core().view()
    }
}

fn into_error(reply: Reply) -> ServeError {
    match reply {
        Reply::Error(error) => error,
        _ => ServeError::Internal("unexpected response".to_owned()),
    }
}
