//! The `WATCH` command. It reads the key linearizably and remembers the causal context. The next `EXEC` uses that
//! context to check that the key is unchanged.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use tokio::time::Instant;

use crate::common::limits;
use crate::resp::reply::{CommandError, Reply};
use crate::resp::session::Session;
use crate::resp::state::ConnectionState;
use crate::resp::transaction::{Action, Task};
use crate::resp::{limitation, rate_limit};
use crate::wire::command::Watch;

/// Reports to the operator that a client needs a key besides the watched one, and returns the error for the client.
pub(super) fn reject_second_key(session: &Session) -> CommandError {
    session.report_limitation("WATCH with several keys", limitation::WATCH_KEYS);
    second_key()
}

fn second_key() -> CommandError {
    CommandError::cross_slot(format!(
        "WATCH supports one key, because different keys have different owners; {}",
        limitation::WATCH_KEYS
    ))
}

/// A key with the state in which `WATCH` found it.
#[derive(Debug, Clone)]
pub(super) struct Watched {
    /// The state of the connection at the time of `WATCH`, which determines the key's namespace.
    pub(super) state: Arc<ConnectionState>,
    pub(super) key: Bytes,
    pub(super) watch: Watch,
    /// The time after which `EXEC` can no longer tell whether the key has changed. It is `None` if the watch does not
    /// expire.
    pub(super) valid_until: Option<Instant>,
}

/// The effect of a connection's `WATCH` commands on its next `EXEC`.
#[derive(Debug, Default)]
pub(super) enum WatchState {
    #[default]
    Nothing,
    /// `WATCH` has started. It fills the cell when its read succeeds. Later commands wait for `WATCH` to finish, so
    /// they find the cell empty only if the read has failed.
    Started(Arc<OnceLock<Watched>>),
    /// `WATCH` was given a second key.
    SeveralKeys,
}

impl WatchState {
    /// Runs `WATCH`.
    pub(super) fn add(&mut self, session: &Session, keys: &[Bytes]) -> Action {
        let key = keys[0].clone();
        let namespace = |state: &ConnectionState| session.server.namespace(state.database, &key);
        let watched = self.watched();
        let is_other = |watched: &Watched| watched.key != key || namespace(&watched.state) != namespace(&session.state);

        if matches!(self, Self::SeveralKeys) || watched.is_some_and(is_other) || keys.iter().any(|other| *other != key)
        {
            *self = Self::SeveralKeys;
            return Action::Reply(Reply::Error(reject_second_key(session)));
        }
        if watched.is_some() {
            // As in Redis, watching the same key again has no effect.
            return Action::Reply(Reply::OK);
        }

        let cell = Arc::new(OnceLock::new());
        *self = Self::Started(cell.clone());
        let receipt = match rate_limit::admit(&session.server, &session.state, keys.iter(), key.len()) {
            Ok(receipt) => receipt,
            Err(error) => return Action::Reply(Reply::Error(error)),
        };
        let task: Task = Box::new(move |scope| {
            Box::pin(async move {
                let started = Instant::now();
                let watch = scope.watch(&key).await?;
                // If the key has no record, it could be created and deleted again before `EXEC`. Once its tombstone has
                // been garbage collected, the key would look unchanged. A watch on such a key therefore expires before
                // that can happen: tombstones are kept for at least the garbage collection grace period, which is
                // longer than the watch's lifetime.
                let valid_until =
                    watch.context.request_ids.is_empty().then(|| started + limits::REDIS_WATCH_ABSENT_MAX);
                cell.get_or_init(|| Watched { state: scope.state, key, watch, valid_until });
                Ok(Reply::OK)
            })
        });
        Action::Submit(task, receipt)
    }

    /// Returns the watched key, if `WATCH` has succeeded.
    pub(super) fn watched(&self) -> Option<&Watched> {
        if let Self::Started(cell) = self { cell.get() } else { None }
    }

    /// Returns the watched key, if any. Fails if `WATCH` has failed, because the transaction must not run unguarded. A
    /// pipelining client sends `EXEC` before it sees the error from `WATCH`.
    pub(super) fn into_watched(self) -> Result<Option<Watched>, CommandError> {
        let failed = CommandError::from_static("ERR the preceding WATCH failed");
        match self {
            Self::Nothing => Ok(None),
            Self::Started(cell) => cell.get().cloned().map(Some).ok_or(failed),
            Self::SeveralKeys => Err(second_key()),
        }
    }
}
