//! The rule that a transaction uses one key, unless `redis.transactions` is `per-key` and no key is watched.
//!
//! The rule is checked as each command is queued. Some clients hang if only `EXEC` fails. Where the rule does not
//! apply, the common key is still tracked, because it tells which of its declared keys a script is likely to use.

use bytes::Bytes;
use dynamomini_commands::command::{Command, KeyAccess, Run, SessionCommand};
use dynamomini_commands::reply::CommandError;
use dynamomini_commands::script;
use dynamomini_common::limits;
use dynamomini_transport::{Identity, Permission};

use crate::limitation;
use crate::server::TransactionMode;
use crate::session::ClientSession;
use crate::transaction::watch;
use crate::transaction::watch::Watched;

/// The number of a script's declared keys that are considered as the key of its transaction.
const CANDIDATES_MAX: usize = 16;

/// The key of a transaction, as far as the queued commands determine it.
#[derive(Debug)]
pub(super) struct SingleKey {
    /// The keys that suit all commands so far, or none if no command has a key. There are several only if all those
    /// commands are scripts, which may declare keys that they do not use.
    candidates: Vec<Bytes>,
    /// The database of the candidates.
    database: usize,
    /// The database that the queued `SELECT` commands will have selected.
    pub(super) selected: usize,
    is_watched: bool,
    /// Whether a second key is rejected.
    pub(super) is_required: bool,
    /// Whether the commands have no key in common.
    is_split: bool,
}

impl SingleKey {
    pub(super) fn new(session: &ClientSession, watched: Option<&Watched>) -> Self {
        let selected = session.state.database;
        Self {
            candidates: watched.iter().map(|watched| watched.key.clone()).collect(),
            database: watched.map_or(selected, |watched| watched.state.database),
            selected,
            is_watched: watched.is_some(),
            is_required: watched.is_some() || session.server.settings.transactions == TransactionMode::SingleKey,
            is_split: false,
        }
    }

    /// Narrows the candidates to those that suit a command. Fails if none remains and a single key is required.
    pub(super) fn admit(
        &mut self,
        session: &ClientSession,
        command: &Command,
        args: &[Bytes],
    ) -> Result<(), CommandError> {
        let server = &session.server;
        if matches!(command.run, Run::Immediate(SessionCommand::Select)) {
            // An invalid `SELECT` fails when it runs, and leaves the database as it is.
            self.selected = server.databases.parse_number(&args[1]).unwrap_or(self.selected);
        }
        let is_script = command.is_script();
        let keys = || command.keys_of(args).filter(|key| !is_script || script::is_usable_key(key));
        if command.access == KeyAccess::Nothing || command.keys_of(args).next().is_none() {
            return Ok(());
        }
        // A script whose declared keys are all unusable takes the key of the commands before it.
        let takes_any_key = keys().next().is_none();
        if takes_any_key && self.candidates.is_empty() {
            return Err(CommandError::err(format!(
                "every key that the script declares is empty or longer than {} bytes; declare the key that it uses",
                limits::KEY_MAX
            )));
        }

        if self.candidates.is_empty() && !self.is_split {
            self.candidates.extend(keys().take(if is_script { CANDIDATES_MAX } else { 1 }).cloned());
            self.database = self.selected;
        }
        let database = self.database;
        let selected = self.selected;
        self.candidates.retain(|candidate| {
            let is_named =
                if is_script { keys().any(|key| key == candidate) } else { keys().all(|key| key == candidate) };
            (is_named || takes_any_key)
                && (database == selected
                    || server.namespace(database, candidate) == server.namespace(selected, candidate))
        });
        self.is_split = self.candidates.is_empty();

        if !self.is_split || !self.is_required {
            Ok(())
        } else if self.is_watched {
            Err(watch::reject_second_key(session))
        } else {
            session.report_limitation("MULTI on several keys", limitation::TRANSACTION_KEYS);
            Err(CommandError::cross_slot(format!(
                "the transaction uses several keys; {}",
                limitation::TRANSACTION_KEYS
            )))
        }
    }

    /// Checks whether a key has been watched or used.
    pub(super) fn has_keys(&self) -> bool {
        self.is_split || !self.candidates.is_empty()
    }

    /// Returns the key that suits all commands, if there is one.
    pub(super) fn key(&self, session: &ClientSession) -> Option<&Bytes> {
        choose(session, self.database, self.candidates.iter())
    }

    /// Returns the key of the unit for a script, or `None` if the script declares no key.
    pub(super) fn key_for_script(&self, session: &ClientSession, command: &Command, args: &[Bytes]) -> Option<Bytes> {
        let first = command.keys_of(args).next()?;
        let usable = command.keys_of(args).filter(|key| script::is_usable_key(key));
        let own = if self.is_required { None } else { choose(session, session.state.database, usable) };
        // If `first` is chosen, it is unusable, and `EXEC` fails before it writes anything.
        Some(own.or_else(|| self.key(session)).unwrap_or(first).clone())
    }
}

/// Returns the first key on which the client may run a script. If there is no such key, returns the first key.
fn choose<'a>(session: &ClientSession, database: usize, keys: impl Iterator<Item = &'a Bytes>) -> Option<&'a Bytes> {
    let mut keys = keys.peekable();
    let first = keys.peek().copied();
    let Some(Identity::Client { grants, .. }) = session.state.principal.as_ref().map(|principal| &principal.identity)
    else {
        return first;
    };
    let is_granted = |key: &&Bytes| {
        let namespace = session.server.namespace(database, key);
        grants.allows(Permission::Script, namespace, key) && grants.allows(Permission::Get, namespace, key)
    };
    keys.find(is_granted).or(first)
}
