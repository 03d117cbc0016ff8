//! The door for clients that this process serves by itself, through a listener of another protocol: what they ask
//! passes the same admission, rights and meters as what comes over QUIC, without a connection of the node to itself.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering;

use futures_util::future::BoxFuture;
use rand::Rng;
use tokio::time::Instant;

use crate::net::Identity;
use crate::node::core::Core;
use crate::node::serve::Serve;
use crate::node::served::Asker;
use crate::types::{Bucket, Namespace, NodeId, TraceId};
use crate::version::RequestId;
use crate::view::ClusterView;
use crate::wire::rpc::{
    GetDone, GetRequest, PutDone, PutRequest, Reply, Request, ScanDone, ScanRequest, ServeError, Traced, WriteMode,
};

/// A client of such a listener.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Party {
    /// Who it is, and what it may do.
    pub identity: Identity,
    /// Who and where it is, for the log.
    pub label: String,
}

impl Party {
    /// A client at an address.
    pub fn new(identity: Identity, address: SocketAddr) -> Self {
        let label = format!("{identity} at {address}");
        Self { identity, label }
    }
}

/// Asks a node on behalf of clients. Clones share the names of their writes.
#[derive(Clone)]
pub struct Local(Arc<Inner>);

struct Inner {
    serve: Serve,
    session: u64,
    sequence: AtomicU64,
}

impl std::fmt::Debug for Local {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Local").field("node", &self.core().id).finish()
    }
}

impl Local {
    pub(crate) fn new(core: Arc<Core>) -> Self {
        let session = core.env.rng("local").next_u64();
        Self(Arc::new(Inner { serve: Serve(core), session, sequence: AtomicU64::new(0) }))
    }

    fn core(&self) -> &Arc<Core> {
        &self.0.serve.0
    }

    /// The name of the next write.
    pub fn next_request(&self) -> RequestId {
        let sequence = self.0.sequence.fetch_add(1, Ordering::Relaxed);
        RequestId { client: self.0.session, sequence }
    }

    /// Reads keys; one outcome each, in order. Such clients are shown one value of a key: where there are several, that
    /// is counted.
    ///
    /// # Errors
    /// When the request as a whole was refused or failed.
    pub async fn get(
        &self,
        party: &Party,
        request: GetRequest,
        deadline: Instant,
    ) -> Result<Vec<Result<GetDone, ServeError>>, ServeError> {
        match self.serve(party, Request::Get(request), 0, deadline).await {
            Reply::Get(outcomes) => {
                let several = outcomes.iter().flatten().filter(|found| found.siblings.len() > 1).count();
                self.core().meters.siblings_left_out.count(several);
                Ok(outcomes)
            }
            other => Err(refused(other)),
        }
    }

    /// Writes keys; one outcome each, in order. Each stands and fails alone.
    ///
    /// # Errors
    /// As [`Local::get`].
    pub async fn put(
        &self,
        party: &Party,
        put: PutRequest,
        mode: WriteMode,
        deadline: Instant,
    ) -> Result<Vec<Result<PutDone, ServeError>>, ServeError> {
        let size = put.items.iter().map(|item| item.key.len() + item.value.as_ref().map_or(0, |value| value.len()));
        let bytes = size.sum();
        match self.serve(party, mode.request(put), bytes, deadline).await {
            Reply::Put(outcomes) => Ok(outcomes),
            other => Err(refused(other)),
        }
    }

    /// Reads a page of a namespace.
    ///
    /// # Errors
    /// As [`Local::get`].
    pub async fn scan(&self, party: &Party, request: ScanRequest, deadline: Instant) -> Result<ScanDone, ServeError> {
        match self.serve(party, Request::Scan(request), 0, deadline).await {
            Reply::Scan(page) => Ok(page),
            other => Err(refused(other)),
        }
    }

    // Boxed, or the compiler looks through all that a node does for each command of the listener: a fifth of its checks.
    fn serve<'a>(
        &'a self,
        party: &'a Party,
        request: Request,
        bytes: usize,
        deadline: Instant,
    ) -> BoxFuture<'a, Reply> {
        let trace = TraceId(self.0.session.wrapping_add(self.0.sequence.fetch_add(1, Ordering::Relaxed)));
        let asker = Asker {
            identity: &party.identity,
            label: &party.label,
            peer: None,
            arrived: Instant::now(),
            sent: None,
            deadline,
            bytes,
        };
        Box::pin(self.0.serve.answer(asker, Ok(Traced { trace, layout: None, request })))
    }

    /// The cluster as the node knows it now.
    pub fn view(&self) -> Arc<ClusterView> {
        self.core().view()
    }

    /// The part of the hash space that a key lies in, by which scans go.
    pub fn bucket(&self, namespace: &Namespace, key: &[u8]) -> Bucket {
        self.core().places.of(namespace, key).storage_key.bucket
    }

    /// How many such parts there are.
    pub fn buckets(&self) -> u32 {
        self.core().places.buckets().count()
    }

    /// Whether a node is connected and answered in time of late.
    pub fn is_up(&self, node: NodeId) -> bool {
        self.core().peer(node).is_prompt()
    }
}

fn refused(reply: Reply) -> ServeError {
    match reply {
        Reply::Error(error) => error,
        _ => ServeError::Internal("a reply of the wrong kind".to_owned()),
    }
}
