//! Sends commands to the sequencer of an atomic namespace, where [`crate::resp::atomic`] runs them.

pub(super) mod access;
pub(super) mod message;

use bytes::Bytes;

use crate::model::types::Namespace;
use crate::net::Permission;
use crate::resp::args::is;
use crate::resp::atomic_request::access::Access;
use crate::resp::atomic_request::message::{Body, Message, to_blobs};
use crate::resp::reply::{CommandError, CommandResult, ErrorKind, Reply};
use crate::resp::scope::CommandScope;
use crate::resp::server::Server;
use crate::resp::{databases, envelope, limits};

/// The error of a command that would have to list more keys than one transaction may.
pub(super) const TOO_MANY_KEYS: CommandError = CommandError::from_static(
    "ERR the command matches more than 20000 keys, which a transaction or script cannot list; use a longer prefix",
);
const _: () = assert!(limits::ATOMIC_LISTED_MAX == 20_000, "the error names the limit");

/// Checks whether a namespace is atomic, or will be when its database is first used.
pub(super) fn is_atomic(server: &Server, namespace: &Namespace) -> bool {
    let view = server.local.view();
    let is_unused = databases::is_created_on_demand(namespace) && view.policy(namespace).is_none();
    server.local.is_atomic(&view, if is_unused { server.database(0) } else { namespace })
}

/// Runs `KEYS`, `DBSIZE` or `FLUSHDB`. Returns `None` if the namespace is not atomic, or is too large for one transaction.
pub(super) async fn run_on_all_keys(
    scope: &CommandScope,
    namespace: &Namespace,
    args: &[Bytes],
) -> Option<CommandResult> {
    if scope.server.is_unused(namespace) || !is_atomic(&scope.server, namespace) {
        return None;
    }
    let encoded = send(scope, namespace, Body::Command(to_blobs(args)), is(&args[0], "flushdb"), true).await;
    let is_too_large = |error: &CommandError| error.text == TOO_MANY_KEYS.text || error.kind == ErrorKind::TooLarge;
    Some(encoded.and_then(Reply::from_encoded)).filter(|result| !result.as_ref().is_err_and(is_too_large))
}

/// Runs a message as one transaction, and returns its encoded reply.
pub(super) async fn send(
    scope: &CommandScope,
    namespace: &Namespace,
    body: Body,
    may_write: bool,
    is_expensive: bool,
) -> Result<Bytes, CommandError> {
    let encoded = prepare(scope, namespace, body, is_expensive).await?;
    let reply = scope.server.local.transact(scope.principal()?, namespace, (encoded, may_write), scope.deadline).await;
    reply.map_err(|error| CommandError::from_write(&error))
}

/// Makes sure that the namespace exists, and encodes a message for it.
pub(super) async fn prepare(
    scope: &CommandScope,
    namespace: &Namespace,
    body: Body,
    is_expensive: bool,
) -> Result<Bytes, CommandError> {
    let (server, principal) = (&scope.server, scope.principal()?);
    if !server.local.is_current() {
        Box::pin(server.local.wait_until_current()).await;
    }
    let opened = scope.open(principal, namespace, Permission::Get).await;
    opened.and_then(|()| scope.check_not_paused()).map_err(|error| CommandError::from_read(&error))?;

    let prefixes = server.settings.prefixes.iter().map(|(prefix, namespace)| (prefix.as_bytes(), namespace));
    let routes = prefixes.chain([(&b""[..], server.database(scope.state.database))]);
    let message =
        Message { resp3: scope.state.resp3, access: Access::new(&principal.identity, namespace, routes), body };
    Ok(envelope::encode_atomic(&message, is_expensive))
}
