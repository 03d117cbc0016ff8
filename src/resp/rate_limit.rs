//! Applies the node's rate limits to each command as a whole, so that a command is never rejected halfway through.
//!
//! Large reads that start at once can together exceed a limit on bytes, which only a limit on requests prevents.

use bytes::Bytes;
use dynamomini_commands::reply::CommandError;
use dynamomini_model::types::Namespace;
use dynamomini_node::Receipt;

use crate::server::Server;
use crate::state::ConnectionState;

/// Charges a command to the rate limits, and fails if a limit is exceeded. `bytes` is the total size of the command's
/// arguments. A command without keys counts as one request in the selected database.
pub(super) fn admit<'a>(
    server: &Server,
    state: &ConnectionState,
    keys: impl Iterator<Item = &'a Bytes>,
    bytes: usize,
) -> Result<Option<Receipt>, CommandError> {
    admit_requests(server, state, keys.map(|key| server.namespace(state.database, key)), bytes)
}

/// Like [`admit`], given the namespace of each request.
pub(super) fn admit_requests<'a>(
    server: &'a Server,
    state: &ConnectionState,
    namespaces: impl Iterator<Item = &'a Namespace>,
    bytes: usize,
) -> Result<Option<Receipt>, CommandError> {
    let Some(principal) = state.principal.as_ref().filter(|_| server.local.has_rate_limits()) else { return Ok(None) };
    let mut namespaces: Vec<_> = namespaces.collect();
    if namespaces.is_empty() {
        namespaces.push(server.namespace(state.database, b""));
    }
    server.local.admit(principal, &namespaces, bytes).map(Some).map_err(|error| CommandError::from_read(&error))
}
