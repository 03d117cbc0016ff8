//! The rule that a transaction uses one key, unless `redis.transactions` is `per-key` and no key is watched.
//!
//! The rule is checked as each command is queued. Some clients hang if only `EXEC` fails.

use bytes::Bytes;

use crate::resp::reply::CommandError;
use crate::resp::server::TransactionMode;
use crate::resp::session::Session;
use crate::resp::table::{Command, KeyAccess, Run};
use crate::resp::transaction::watch::{self, Watched};
use crate::resp::{databases, limitation, script};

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
    selected: usize,
    is_watched: bool,
}

impl SingleKey {
    /// Returns the rule for a new transaction, or `None` if the transaction may use several keys.
    pub(super) fn new(session: &Session, watched: Option<&Watched>) -> Option<Self> {
        let selected = session.state.database;
        (watched.is_some() || session.server.settings.transactions == TransactionMode::SingleKey).then(|| Self {
            candidates: watched.iter().map(|watched| watched.key.clone()).collect(),
            database: watched.map_or(selected, |watched| watched.state.database),
            selected,
            is_watched: watched.is_some(),
        })
    }

    /// Checks that a command needs no second key.
    pub(super) fn admit(&mut self, session: &Session, command: &Command, args: &[Bytes]) -> Result<(), CommandError> {
        let server = &session.server;
        if command.name == "select" {
            // An invalid `SELECT` fails when it runs, and leaves the database as it is.
            self.selected = databases::parse_number(&args[1], &server.settings.databases).unwrap_or(self.selected);
        }
        let is_script = matches!(command.run, Run::Script);
        let keys = || command.keys_of(args).filter(|key| !is_script || script::is_usable_key(key));
        if command.access == KeyAccess::Nothing || keys().next().is_none() {
            return Ok(());
        }

        if self.candidates.is_empty() {
            self.candidates.extend(keys().take(if is_script { CANDIDATES_MAX } else { 1 }).cloned());
            self.database = self.selected;
        }
        let (database, selected) = (self.database, self.selected);
        self.candidates.retain(|candidate| {
            let is_named =
                if is_script { keys().any(|key| key == candidate) } else { keys().all(|key| key == candidate) };
            is_named
                && (database == selected
                    || server.namespace(database, candidate) == server.namespace(selected, candidate))
        });

        if !self.candidates.is_empty() {
            Ok(())
        } else if self.is_watched {
            Err(watch::reject_second_key(session))
        } else {
            session.report_limitation("MULTI on several keys", limitation::TRANSACTION_KEYS);
            Err(CommandError::cross_slot(format!(
                "the transaction uses several keys, which have different owners and cannot change atomically; {}",
                limitation::TRANSACTION_KEYS
            )))
        }
    }

    /// Returns the key, or `None` if no command has one.
    pub(super) fn key(&self) -> Option<&Bytes> {
        self.candidates.first()
    }
}
