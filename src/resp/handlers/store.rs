//! The commands that store a result in another key, such as `SUNIONSTORE`, with `redis.multi_key = "per-key"`.

use std::sync::Arc;

use bytes::Bytes;
use dynamomini_commands::command::Command;
use dynamomini_commands::executor;
use dynamomini_commands::reply::{CommandError, CommandResult, Reply};
use dynamomini_commands::update::{KeyState, Write};
use dynamomini_common::env::millis;
use dynamomini_wire::command::LiveValue;

use crate::handlers::conditional::{Attempts, replace_if_unchanged};
use crate::scope::{CommandScope, KeyWrite};

/// Reads the sources, and writes the result to the destination, which is the first key.
pub(crate) async fn store(scope: CommandScope, command: &Command, args: &[Bytes]) -> CommandResult {
    let destination = command.keys_of(args).next().ok_or(CommandError::SYNTAX)?;
    let keys: Vec<Bytes> = command.sources_of(args).cloned().collect();
    if keys.contains(destination) {
        return store_onto_source(scope, command, args, destination, &keys).await;
    }

    let (write, reply) = combine(&scope, command, args, scope.read_all(&keys).await?)?;
    match write {
        Write::Replace(value, expiry) => scope.set(destination, value, expiry).await?,
        _ => scope.write_all(vec![KeyWrite { key: destination.clone(), value: None }]).await?,
    }
    Ok(reply)
}

/// Like [`store`], if the destination is also a source. The result replaces only the version that it was computed from,
/// because it would otherwise undo a concurrent write.
async fn store_onto_source(
    mut scope: CommandScope,
    command: &Command,
    args: &[Bytes],
    destination: &Bytes,
    keys: &[Bytes],
) -> CommandResult {
    Arc::make_mut(&mut scope.state).is_watching = true;
    let mut attempts = Attempts::new();
    while attempts.next(&scope).await {
        // The sources are read after the watch has begun, so any later write to the destination fails the attempt.
        let watch = scope.watch(destination).await?;
        let (write, reply) = combine(&scope, command, args, scope.read_all(keys).await?)?;
        let result = match write {
            Write::Replace(value, expiry) => {
                let expires_at = expiry.resolve(default_expiry(&scope, destination).await?);
                Some(LiveValue { value: value.encode()?, expires_at })
            }
            _ => None,
        };
        if replace_if_unchanged(&scope, destination, &KeyState::new(result)?, watch).await? {
            return Ok(reply);
        }
    }
    Err(Attempts::exhausted("nothing was stored"))
}

/// Returns the time at which a value expires under the TTL of its namespace, if that has one.
async fn default_expiry(scope: &CommandScope, key: &[u8]) -> Result<Option<u64>, CommandError> {
    let ttl = scope.server.local.view().policy(scope.namespace(key)).and_then(|policy| policy.ttl);
    let Some(ttl) = ttl else { return Ok(None) };
    Ok(Some(scope.time_bounds().await?.latest_ms.saturating_add(millis(ttl))))
}

fn combine(
    scope: &CommandScope,
    command: &Command,
    args: &[Bytes],
    sources: Vec<KeyState>,
) -> Result<(Write, Reply), CommandError> {
    scope.budget.check_memory_limit(command.result_memory(&sources))?;
    executor::combine_sources(command, args, sources)
}
