//! Rejects the commands whose keys this node would map to another namespace than the rest of the cluster does.

use bytes::Bytes;
use dynamomini_commands::command::{Command, Handler, KeyAccess};
use dynamomini_commands::reply::CommandError;
use dynamomini_placement::redis_routes::{DATABASES_SETTING, PREFIXES_SETTING};

use crate::server::Server;

/// Checks a command of a client that has selected `database`.
pub(super) fn check(server: &Server, database: usize, command: &Command, args: &[Bytes]) -> Result<(), CommandError> {
    let Some(conflict) = server.local.route_conflict() else { return Ok(()) };

    let uses_database = command.access != KeyAccess::Nothing || command.keys_of(args).next().is_some();
    let may_use_others = matches!(command.handler, Some(Handler::Copy | Handler::Flushall));
    let setting = if uses_database && conflict.affects_database(database as u64)
        || may_use_others && conflict.affects_any_database()
    {
        DATABASES_SETTING
    } else if command.keys_of(args).any(|key| conflict.affects_key(key)) {
        PREFIXES_SETTING
    } else {
        return Ok(());
    };
    Err(CommandError::err(format!(
        "{setting} on node {} differs from the cluster's, so the node does not serve these keys; connect to another \
         node, and run `dynamomini doctor`",
        server.local.view().info().node
    )))
}
