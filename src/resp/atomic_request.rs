//! Sends commands to the sequencer of an atomic namespace.

use std::time::Duration;

use bytes::Bytes;
use dynamomini_collections::Value;
use dynamomini_commands::abbreviation::OmittedScripts;
use dynamomini_commands::access::Access;
use dynamomini_commands::command::Command;
use dynamomini_commands::message::{Body, Message, to_blobs};
use dynamomini_commands::reply::{CommandError, CommandResult, ErrorKind, Reply};
use dynamomini_commands::script::ScriptRuntime;
use dynamomini_commands::storage::TOO_MANY_KEYS;
use dynamomini_commands::{envelope, table};
use dynamomini_model::types::Namespace;
use dynamomini_placement::redis_databases::is_unused;
use dynamomini_transport::{Identity, Permission};
use dynamomini_wire::blob::Blob;

use crate::scope::CommandScope;
use crate::server::Server;

/// Checks whether a namespace is atomic, or will be when its database is first used.
pub(super) fn is_atomic(server: &Server, namespace: &Namespace) -> bool {
    let view = server.local.view();
    if !is_unused(&view, namespace) {
        return server.local.is_atomic(&view, namespace);
    }
    let first = server.database(0);
    is_unused(&view, first) || server.local.is_atomic(&view, first)
}

/// Checks whether any key of a database is in an atomic namespace.
pub(super) fn reaches_atomic(server: &Server, database: usize) -> bool {
    is_atomic(server, server.database(database))
        || server.settings.prefixes.iter().any(|(_, namespace)| is_atomic(server, namespace))
}

/// Checks that the namespace of a key can hold a value of this type.
pub(super) fn check_type(scope: &CommandScope, key: &Bytes, value: &Value) -> Result<(), CommandError> {
    if matches!(value, Value::Stream(_)) && !is_atomic(&scope.server, scope.namespace(key)) {
        return Err(CommandError::STREAM_NEEDS_ATOMIC);
    }
    Ok(())
}

/// Runs `KEYS`, `DBSIZE`, `RANDOMKEY` or `FLUSHDB`. Returns `None` if the namespace is not atomic, or is too large for one
/// transaction.
pub(super) async fn run_on_all_keys(
    scope: &CommandScope,
    namespace: &Namespace,
    args: &[Bytes],
) -> Option<CommandResult> {
    if scope.server.is_unused(namespace) || !is_atomic(&scope.server, namespace) {
        return None;
    }
    let may_write = table::find(&args[0]).is_some_and(Command::has_effects);
    let encoded = send(scope, namespace, Body::Command(to_blobs(args)), may_write, true).await;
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
    let is_script = |args: &Vec<Blob>| args.first().and_then(|name| table::find(name)).is_some_and(Command::is_script);
    let has_script = matches!(&body, Body::Transaction { commands, .. } if commands.iter().any(is_script));
    // Loading a script's keys and storing its changes do not count towards its time limit, and may take as long again.
    let overtime = if has_script { 2 * scope.server.scripts.limits(true).timeout } else { Duration::ZERO };
    let encoded = prepare(scope, namespace, body, is_expensive).await?;
    let reply = scope
        .server
        .local
        .transact(scope.principal()?, scope.state.id, namespace, (encoded, may_write), scope.deadline, overtime)
        .await;
    reply.map_err(|error| CommandError::from_write(&error))
}

/// Makes sure that the namespace exists, and encodes a message for it.
pub(super) async fn prepare(
    scope: &CommandScope,
    namespace: &Namespace,
    body: Body,
    is_expensive: bool,
) -> Result<Bytes, CommandError> {
    let server = &scope.server;
    let principal = scope.principal()?;
    if !server.local.is_current() {
        Box::pin(server.local.wait_until_current()).await;
    }
    let opened = scope.open(principal, namespace, Permission::Get).await;
    opened.and_then(|()| scope.check_not_paused()).map_err(|error| CommandError::from_read(&error))?;

    let prefixes = server.settings.prefixes.iter().map(|(prefix, namespace)| (prefix.as_bytes(), namespace));
    let routes = prefixes.chain([(&b""[..], server.database(scope.state.database))]);
    let mut access = Access::new(namespace, routes);
    if let Identity::Client { grants, .. } = &principal.identity {
        let grants = grants.iter().filter(|grant| grant.namespace.as_ref().is_none_or(|granted| granted == namespace));
        access.restrict(grants.map(|grant| (&grant.prefix[..], |permission| grant.permissions.contains(permission))));
    }
    let omitted = match &body {
        Body::Transaction { commands, .. } => OmittedScripts::of(commands, &*server.scripts),
        _ => OmittedScripts::default(),
    };
    let message = Message { resp3: scope.state.resp3, access, body };
    let encode = || omitted.encode(&envelope::atomic(&message, is_expensive));
    if omitted.included_bytes == 0 {
        return Ok(encode());
    }
    // An `EVALSHA` is much shorter than its script, so the size of the arguments does not cover the sources.
    let mut memory = scope.budget.reservation();
    memory.set(omitted.included_bytes)?;
    Ok(memory.attach_to(encode()))
}
