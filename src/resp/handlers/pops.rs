//! The pops that name several keys.

use dynamomini_collections::ValueKind;
use dynamomini_commands::args::Args;
use dynamomini_commands::reply::{CommandResult, Reply};
use dynamomini_commands::types::{joins, lists};
use dynamomini_transport::Permission;

use crate::handlers::reject_several_keys;
use crate::scope::CommandScope;

/// Runs `LMOVE` or `RPOPLPUSH` on one list. Two different keys are rejected, because that would need two writes.
pub(crate) async fn lmove(scope: CommandScope, args: Args) -> CommandResult {
    lists::move_ends(&args)?;
    if args[1] != args[2] {
        return Err(reject_several_keys(&scope, &args[0]));
    }
    scope.update(&args[1], &args).await
}

pub(crate) async fn lmpop(scope: CommandScope, args: Args) -> CommandResult {
    pop_first(scope, args, ValueKind::List).await
}

pub(crate) async fn zmpop(scope: CommandScope, args: Args) -> CommandResult {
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
