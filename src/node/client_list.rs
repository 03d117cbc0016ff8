//! Runs Redis's `CLIENT LIST` and `CLIENT KILL` on all nodes. Each node's listener handles its own connections.

use std::sync::Arc;

use dynamomini_common::headroom::Reservation;
use dynamomini_handles::NodeHandles;
use dynamomini_membership::members::peer::PeerState;
use dynamomini_membership::members::peers::{CallOptions, PeerError};
use dynamomini_wire::client_list::{ClientQuery, KillFilter};
use dynamomini_wire::error::ServeError;
use dynamomini_wire::rpc::{Reply, Request};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

use crate::limits;

/// The connections of a node's Redis listener.
pub trait ClientDirectory: Send + Sync {
    /// Appends a line for each connection that the query selects.
    ///
    /// # Errors
    /// Fails if [`ClientList::push`] does.
    fn append(&self, query: &ClientQuery, list: &mut ClientList) -> Result<(), ServeError>;

    /// Closes the connections that the filter selects, and returns their number.
    fn kill(&self, filter: &KillFilter) -> usize;
}

/// The text of a reply while it is being collected.
#[derive(Debug)]
pub struct ClientList {
    text: String,
    memory: Reservation,
}

impl ClientList {
    /// Appends complete lines.
    ///
    /// # Errors
    /// Fails if the list would exceed its size limit or the node's memory limit.
    pub fn push(&mut self, lines: &str) -> Result<(), ServeError> {
        let bytes = self.text.len() + lines.len();
        let limit = limits::CLIENT_LIST_BYTES_MAX;
        if bytes > limit {
            return Err(ServeError::Limit(
                format!("the list of clients exceeds {limit} bytes; filter it by TYPE or ID").into(),
            ));
        }
        // The string doubles its capacity when it grows.
        if !self.memory.grow_to(2 * bytes) {
            return Err(ServeError::Overloaded("the list of clients would exceed this node's memory limit".into()));
        }
        self.text.push_str(lines);
        Ok(())
    }
}

/// Answers queries about Redis connections.
pub(crate) struct ClientLister {
    /// `None` if the node has no Redis listener.
    directory: Mutex<Option<Arc<dyn ClientDirectory>>>,
    /// Limits the lists that are being collected, because the responses of peers arrive before their size is known.
    permits: Semaphore,
}

impl ClientLister {
    pub(super) fn new() -> Self {
        Self { directory: Mutex::new(None), permits: Semaphore::new(limits::CLIENT_LISTS_MAX) }
    }

    pub(super) fn set_directory(&self, directory: Arc<dyn ClientDirectory>) {
        *self.directory.lock() = Some(directory);
    }

    /// Answers the query of another node.
    pub(super) fn serve(&self, base: &NodeHandles, query: &ClientQuery) -> Result<String, ServeError> {
        self.list_node(base, query).map(|list| list.text)
    }

    fn list_node(&self, base: &NodeHandles, query: &ClientQuery) -> Result<ClientList, ServeError> {
        let mut list = ClientList { text: String::new(), memory: Reservation::new(base.replica.headroom.clone()) };
        let directory = self.directory.lock().clone();
        if let Some(directory) = directory {
            directory.append(query, &mut list)?;
        }
        Ok(list)
    }

    /// Lists the connections of this node, and of the peers that respond in time and support the request.
    pub(super) async fn list_cluster(
        &self,
        base: &NodeHandles,
        query: ClientQuery,
        deadline: Instant,
    ) -> Result<String, ServeError> {
        let Ok(Ok(_permit)) = timeout_at(deadline, self.permits.acquire()).await else {
            let limit = limits::CLIENT_LISTS_MAX;
            return Err(ServeError::Overloaded(
                format!("this node collects at most {limit} lists of clients at once").into(),
            ));
        };
        let mut list = self.list_node(base, &query)?;

        // A request that times out makes its peer unresponsive, so the callers that wait for a permit will skip that peer.
        let mut calls = send_to_peers(base, &Request::ClientList(query));
        while let Some(response) = calls.next().await {
            match response {
                Ok(Reply::ClientList(lines)) => list.push(&lines)?,
                Ok(Reply::Error(error @ ServeError::Limit(_))) => return Err(error),
                response => tracing::debug!(?response, "failed to list the Redis clients of a peer; leaving them out"),
            }
        }
        Ok(list.text)
    }

    /// Closes connections of this node, and returns their number.
    pub(super) fn kill_on_node(&self, filter: &KillFilter) -> usize {
        let directory = self.directory.lock().clone();
        directory.map_or(0, |directory| directory.kill(filter))
    }

    /// Closes connections of this node, and of the peers that respond in time and support the request.
    pub(super) async fn kill_in_cluster(&self, base: &NodeHandles, filter: KillFilter) -> usize {
        let mut count = self.kill_on_node(&filter);
        let mut calls = send_to_peers(base, &Request::ClientKill(Box::new(filter)));
        while let Some(response) = calls.next().await {
            match response {
                Ok(Reply::ClientKill(closed)) => count = count.saturating_add(closed),
                response => tracing::warn!(?response, "failed to run CLIENT KILL on a peer; its connections stay open"),
            }
        }
        count
    }
}

/// Sends a request to every responsive peer.
fn send_to_peers<'a>(
    base: &'a NodeHandles,
    request: &Request,
) -> FuturesUnordered<impl Future<Output = Result<Reply, PeerError>> + use<'a>> {
    let options = CallOptions::internal(limits::CLIENT_LIST_PEER_TIMEOUT);
    let calls = FuturesUnordered::new();
    for node in base.peers.linked() {
        let peer = base.peer(node);
        if peer.state() == PeerState::Responsive && peer.is_link_up() {
            calls.push(base.peers.request(node, request.clone(), options));
        }
    }
    calls
}
