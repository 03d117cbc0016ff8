//! `RENAME` and `RENAMENX`. The two keys have different owners, so the value is copied and the source is then deleted.
//!
//! The source is deleted only if no client has written it meanwhile, so no linearizable write to it is lost. If two
//! clients rename one key, at most one gets `OK`.

use std::sync::Arc;

use bytes::Bytes;
use dynamomini_commands::args::Args;
use dynamomini_commands::reply::{CommandError, CommandResult, Reply};
use dynamomini_commands::update::KeyState;
use dynamomini_transport::Permission;

use crate::handlers::conditional::{Attempts, replace_if_unchanged};
use crate::scope::CommandScope;

pub(crate) async fn rename(scope: CommandScope, args: Args) -> CommandResult {
    rename_key(scope, &args[1], &args[2], true).await.map(|_| Reply::OK)
}

pub(crate) async fn renamenx(scope: CommandScope, args: Args) -> CommandResult {
    rename_key(scope, &args[1], &args[2], false).await.map(Reply::boolean)
}

/// Renames a key. Returns whether its value has moved.
async fn rename_key(mut scope: CommandScope, from: &Bytes, to: &Bytes, replaces: bool) -> Result<bool, CommandError> {
    if from == to {
        if !scope.exists(from).await? {
            return Err(CommandError::NO_SUCH_KEY);
        }
        return Ok(false);
    }
    scope.validate(from, &[Permission::Get, Permission::Delete])?;
    scope.validate(to, &[Permission::Get, Permission::Put])?;
    // As after `WATCH`, the reads must be linearizable whatever R is.
    Arc::make_mut(&mut scope.state).is_watching = true;

    let mut copy = None;
    let renamed = move_value(&scope, from, to, replaces, &mut copy).await;
    renamed.map_err(|error| error.uncertain_if(copy.is_some()))
}

/// Moves the value and its expiry. Returns false if the destination exists and must not be replaced. `copy` is set to
/// the state that was last written to the destination.
///
/// Both writes are conditional on their key being unchanged since it was read. The source is therefore deleted only in
/// the version that was copied.
async fn move_value(
    scope: &CommandScope,
    from: &Bytes,
    to: &Bytes,
    replaces: bool,
    copy: &mut Option<KeyState>,
) -> Result<bool, CommandError> {
    let mut attempts = Attempts::new();
    while attempts.next(scope).await {
        // Read the destination first. If another `RENAME` of the same keys copies a newer value than the one that is
        // read below, it does so after this read. The write below then fails instead of replacing the newer value.
        let (destination, destination_watch) = scope.read_and_watch(to).await?;
        let (source, source_watch) = scope.read_and_watch(from).await?;
        if source.value.is_none() {
            // A copy is not removed, because another `RENAME` may have deleted the source and rely on the same value.
            let vanished = CommandError::from_static("ERR the source was deleted after it had been copied");
            return Err(if copy.is_some() { vanished } else { CommandError::NO_SUCH_KEY });
        }
        if !replaces && destination.value.is_some() {
            match copy {
                None => return Ok(false),
                Some(copy) if is_same(copy, &destination) => {}
                Some(_) => return Err(CommandError::err("another client has changed both keys")),
            }
        }

        if !replace_if_unchanged(scope, to, &source, destination_watch).await? {
            continue;
        }
        *copy = Some(source);
        if replace_if_unchanged(scope, from, &KeyState::default(), source_watch).await? {
            return Ok(true);
        }
    }
    Err(Attempts::exhausted("the source was not deleted"))
}

fn is_same(one: &KeyState, other: &KeyState) -> bool {
    let stored = |state: &KeyState| state.value.as_ref().map(|value| value.stored().clone());
    one.expires_at == other.expires_at && stored(one) == stored(other)
}
