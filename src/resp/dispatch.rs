//! Runs a command against the store, in the way that its row in the command table prescribes.
//!
//! A command whose keys are all the same key is atomic: it is one read, one write, or one update at an owner.

use bytes::Bytes;
use futures_util::future::BoxFuture;

use crate::resp::parse::Args;
use crate::resp::reply::{CommandError, CommandResult, ErrorKind, Reply};
use crate::resp::scope::CommandScope;
use crate::resp::server::Server;
use crate::resp::state::ConnectionState;
use crate::resp::table::{Command, Run};
use crate::resp::update::{KeyState, Put};
use crate::resp::{eval, limits, unsupported};
use crate::wire::command::Expiry;

/// Starts a command whose number of arguments has been checked. Commands that need the connection's session cannot run
/// here; the caller must handle them.
pub(super) fn run(command: &'static Command, scope: CommandScope, args: Args) -> BoxFuture<'static, CommandResult> {
    match command.run {
        Run::Async(run) | Run::Composite(run, _) => run(scope, args),
        Run::Script => Box::pin(eval::eval(scope, args)),
        Run::Keyless(run) => Box::pin(async move { run(&args, keyless_time(&scope.server, command)) }),
        Run::Read(read) => Box::pin(async move {
            let current = scope.read(&args[1]).await?;
            scope.server.stats.record_lookup(current.value.is_some());
            read(&args, scope.context(), current)
        }),
        Run::ReadAll(read) => Box::pin(async move {
            let states = read_keys(&scope, command, &args).await?;
            for state in &states {
                scope.server.stats.record_lookup(state.value.is_some());
            }
            read(&args, states)
        }),
        Run::Store(compute) => Box::pin(async move {
            if let Some(key) = command.only_key(&args) {
                return scope.update(key, &args).await;
            }
            let sources: Vec<Bytes> = command.keys_of(&args).skip(1).cloned().collect();
            let value = compute(&args, scope.read_all(&sources).await?)?;
            let size = Reply::count(value.len());
            scope.set(&args[1], value, Expiry::NamespaceDefault).await?;
            Ok(size)
        }),
        Run::Put(parse) => Box::pin(async move {
            let parsed = parse(&args, scope.now_ms()).inspect_err(|error| report_several_keys(&scope, command, error));
            put(&scope, &args[1], parsed?).await
        }),
        Run::Update(parse) => Box::pin(async move {
            // Argument errors are reported without contacting an owner.
            parse(&args).map(drop).inspect_err(|error| report_several_keys(&scope, command, error))?;
            scope.update(&args[1], &args).await
        }),
        Run::Atomic => Box::pin(async move { Err(reject_in_ordinary_namespace(&scope.server, &scope.state, command)) }),
        Run::Immediate(_) | Run::Transaction(_) => Box::pin(async move {
            Err(CommandError::err(format!("'{}' can only run directly on a client connection", command.name)))
        }),
    }
}

/// Reports to the operator that a command needs an atomic namespace, and returns the error for the client.
pub(super) fn reject_in_ordinary_namespace(
    server: &Server,
    client: &ConnectionState,
    command: &Command,
) -> CommandError {
    let name = command.name.as_bytes();
    server.report_limitation(client, &command.name.to_uppercase(), unsupported::reason_for(name).unwrap_or_default());
    unsupported::error(name)
}

/// Reports to the operator that a command such as `LMOVE` was rejected, if the cause is that it has several keys.
fn report_several_keys(scope: &CommandScope, command: &Command, error: &CommandError) {
    if error.kind == ErrorKind::CrossSlot
        && let Some(remedy) = unsupported::reason_for(command.name.as_bytes())
    {
        let subject = format!("{} on several keys", command.name.to_uppercase());
        scope.server.report_limitation(&scope.state, &subject, remedy);
    }
}

/// Returns the time in microseconds for a command without a key. Only `TIME` uses it, and reading the clock takes a lock.
pub(super) fn keyless_time(server: &Server, command: &Command) -> u64 {
    if command.name == "time" { server.scripts.clock.next_us() } else { 0 }
}

/// Returns the state of each key argument. If they all name the same key, they all get the same state.
async fn read_keys(scope: &CommandScope, command: &Command, args: &[Bytes]) -> Result<Vec<KeyState>, CommandError> {
    let Some(key) = command.only_key(args) else {
        let keys: Vec<Bytes> = command.keys_of(args).cloned().collect();
        return scope.read_all(&keys).await;
    };
    let (state, count) = (scope.read(key).await?, command.keys_of(args).count());
    if count.saturating_mul(state.size()) > limits::REDIS_REPLY_MAX {
        return Err(CommandError::values_too_large());
    }
    Ok(vec![state; count])
}

async fn put(scope: &CommandScope, key: &Bytes, put: Put) -> CommandResult {
    let Put { value, expiry, reply, if_exists } = put;
    match if_exists {
        None => scope.set(key, value, expiry).await.map(|()| reply),
        Some(_) if scope.create(key, value, expiry).await? => Ok(reply),
        Some(rejection) => rejection,
    }
}
