//! Decides which commands run at the sequencer of an atomic namespace.

use bytes::Bytes;
use dynamomini_commands::args::Args;
use dynamomini_commands::command::{Command, Control, Handler, KeyAccess, Run};
use dynamomini_commands::types::keys::CopyOptions;
use dynamomini_model::types::Namespace;

use crate::atomic_request::is_atomic;
use crate::server::Server;

/// Returns the atomic namespace in which a command can run as a whole, if there is one.
pub(crate) fn namespace_of<'a>(
    server: &'a Server,
    database: usize,
    command: &Command,
    args: &[Bytes],
) -> Option<&'a Namespace> {
    if command.access == KeyAccess::Nothing && !matches!(command.run, Run::Transaction(Control::Watch)) {
        return None;
    }
    let mut namespaces = command.keys_of(args).map(|key| server.namespace(database, key));
    let namespace = namespaces.next().unwrap_or_else(|| server.database(database));
    if !is_atomic(server, namespace) {
        return None;
    }
    let is_routed = match command.run {
        // A script may declare keys that it does not use.
        Run::Script(_) => true,
        Run::Transaction(_) => namespaces.all(|other| other == namespace),
        _ => command.runs_on_all_keys(args) && namespaces.all(|other| other == namespace),
    };
    is_routed.then_some(namespace)
}

/// Removes the `DB` option of a `COPY` if it names the selected database, so that a sequencer can run the command.
pub(crate) fn omit_selected_database(server: &Server, selected: usize, command: &Command, args: &mut Args) {
    if command.handler == Some(Handler::Copy)
        && let Ok(CopyOptions { replaces, database: Some(number) }) = CopyOptions::parse(args)
        && server.databases.parse_number(number) == Ok(selected)
    {
        args.truncate(3);
        if replaces {
            args.push(Bytes::from_static(b"replace"));
        }
    }
}
