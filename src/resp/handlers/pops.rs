//! The pops that name several keys.

use crate::commands::args::Args;
use crate::commands::reply::{CommandResult, Reply};
use crate::commands::types::{joins, lists};
use crate::model::collection::ValueKind;
use crate::net::Permission;
use crate::resp::handlers::reject_several_keys;
use crate::resp::scope::CommandScope;

/// Runs `LMOVE` or `RPOPLPUSH` on one list. Two different keys are rejected, because that would need two writes.
pub(in crate::resp) async fn lmove(scope: CommandScope, args: Args) -> CommandResult {
    lists::move_ends(&args)?;
    if args[1] != args[2] {
        return Err(reject_several_keys(&scope, &args[0]));
    }
    scope.update(&args[1], &args).await
}

pub(in crate::resp) async fn lmpop(scope: CommandScope, args: Args) -> CommandResult {
    pop_first(scope, args, ValueKind::List).await
}

pub(in crate::resp) async fn zmpop(scope: CommandScope, args: Args) -> CommandResult {
    pop_first(scope, args, ValueKind::SortedSet).await
}

/// Runs the command on each key in turn, until a key yields an element. If the command fails on a key, that key's error
/// is the result of the whole command. This is correct because the keys that were tried earlier have not been changed.
async fn pop_first(scope: CommandScope, args: Args, kind: ValueKind) -> CommandResult {
    let pops = joins::single_key_pops(&args, kind)?;
    pops.iter().try_for_each(|(key, _)| scope.validate(key, &[Permission::Get]))?;

    for (key, args) in pops {
        let reply = scope.update(&key, &args).await?;
        if !reply.encodes(&Reply::NullArray) {
            return Ok(reply);
        }
    }
    Ok(Reply::NullArray)
}
