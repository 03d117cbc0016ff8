//! Decides which commands run at the sequencer of an atomic namespace.

use bytes::Bytes;

use crate::model::types::Namespace;
use crate::resp::args::is;
use crate::resp::atomic_request::is_atomic;
use crate::resp::server::Server;
use crate::resp::table::{Command, KeyAccess, Run};

/// Returns the atomic namespace in which a command can run as a whole, if there is one.
pub(in crate::resp) fn namespace_of<'a>(
    server: &'a Server,
    database: usize,
    command: &Command,
    args: &[Bytes],
) -> Option<&'a Namespace> {
    if command.access == KeyAccess::Nothing && command.name != "watch" {
        return None;
    }
    let mut namespaces = command.keys_of(args).map(|key| server.namespace(database, key));
    let namespace = namespaces.next().unwrap_or_else(|| server.database(database));
    // A script may declare keys that it does not use.
    let is_routed = is_atomic(server, namespace)
        && is_supported(command, args)
        && (matches!(command.run, Run::Script) || namespaces.all(|other| other == namespace));
    is_routed.then_some(namespace)
}

/// Checks whether a command that uses keys can run on a [`Database`](super::database::Database).
pub(in crate::resp) fn is_supported(command: &Command, args: &[Bytes]) -> bool {
    match command.name {
        "flushall" => false,
        "copy" => !args[3..].iter().any(|arg| is(arg, "db")),
        _ => true,
    }
}

/// Checks whether a command covers a whole database. Outside of transactions and scripts, such a command keeps its
/// usual handler, which can work through any number of keys in steps.
pub(in crate::resp) fn covers_database(command: &Command) -> bool {
    matches!(command.name, "dbsize" | "flushdb" | "keys" | "randomkey" | "scan")
}
