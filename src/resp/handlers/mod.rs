//! The commands for which the listener chooses among several requests, or makes more than one.
//!
//! In an ordinary namespace, different keys have different owners, so no executor has them all. A handler divides such
//! a command into requests for single keys.

mod conditional;
pub(super) mod keys;
mod pages;
pub(super) mod pops;
pub(super) mod rename;
pub(super) mod sort;
pub(super) mod store;
pub(super) mod strings;

use bytes::Bytes;
use dynamomini_commands::command::{Combine, Command, Handler, Run};
use dynamomini_commands::reply::CommandError;
use dynamomini_commands::unsupported;

use crate::atomic_request::is_atomic;
use crate::limitation;
use crate::scope::CommandScope;

/// Fails if a command would have to be divided among keys of an ordinary namespace, unless the operator allows that.
/// `MGET`, `DEL` and `EXISTS` are always divided, as in any sharding proxy.
pub(super) fn check_split(scope: &CommandScope, command: &Command, args: &[Bytes]) -> Result<(), CommandError> {
    let is_divisible = matches!(command.combine, Some(Combine::Concatenate | Combine::Count));
    // These handlers have their own rules.
    let checks_itself = matches!(command.handler, Some(Handler::Copy | Handler::Lmove | Handler::Msetnx));
    let has_no_handler = command.is_atomic_only() || matches!(command.run, Run::Script(_));
    if scope.server.settings.splits_commands || is_divisible || checks_itself || has_no_handler {
        return Ok(());
    }
    let is_ordinary = |key: &Bytes| !is_atomic(&scope.server, scope.namespace(key));
    if command.only_key(args).is_none() && command.keys_of(args).any(is_ordinary) {
        return Err(reject_split(scope, &args[0]));
    }
    Ok(())
}

/// Reports to the operator that a command needs `redis.multi_key = "per-key"`. Returns the client's error.
fn reject_split(scope: &CommandScope, name: &[u8]) -> CommandError {
    let subject = format!("{} on several keys", limitation::command_name(name));
    scope.server.report_limitation(&scope.state, &subject, limitation::SPLIT_COMMAND);
    CommandError::cross_slot(format!("{subject} needs an atomic namespace; {}", limitation::SPLIT_COMMAND))
}

/// Reports to the operator that a command would have to change several keys atomically. Returns the client's error.
fn reject_several_keys(scope: &CommandScope, name: &[u8]) -> CommandError {
    if let Some(remedy) = unsupported::reason_for(name) {
        let subject = format!("{} on several keys", limitation::command_name(name));
        scope.server.report_limitation(&scope.state, &subject, remedy);
    }
    unsupported::error(name)
}
