//! The `WATCH` command. It reads the key linearizably and remembers the causal context. The next `EXEC` uses that
//! context to check that the key is unchanged. In an atomic namespace, it remembers the versions of any number of keys.
//!
//! If `WATCH` fails, the next `EXEC` fails too, unless the client first sends `UNWATCH` or a `WATCH` that succeeds. The
//! watch of a missing key can end in a false conflict, for example after two minutes.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use dynamomini_commands::access;
use dynamomini_commands::reply::{CommandError, Reply};
use dynamomini_common::limits;
use dynamomini_model::types::Namespace;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::command::Watch;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::atomic::listener;
use crate::budget::Reservation;
use crate::session::ClientSession;
use crate::state::ConnectionState;
use crate::transaction::{Action, Task};
use crate::{limitation, rate_limit};

/// The size of the keys that a connection may watch in an atomic namespace.
const WATCHED_BYTES_MAX: usize = 1024 * 1024;
/// The memory of a watched key beyond its size in the limit: its version, its share of the map, and its allocations.
const WATCHED_KEY_OVERHEAD: usize = 96;

/// Reports to the operator that a client needs a key besides the watched one, and returns the error for the client.
pub(super) fn reject_second_key(session: &ClientSession) -> CommandError {
    session.report_limitation("WATCH with several keys", limitation::WATCH_KEYS);
    second_key()
}

fn second_key() -> CommandError {
    CommandError::cross_slot(format!("WATCH supports one key in an ordinary namespace; {}", limitation::WATCH_KEYS))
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

/// The watched keys in an atomic namespace.
#[derive(Debug, Default)]
pub(super) struct WatchedVersions {
    pub(super) versions: BTreeMap<Blob, u64>,
    /// See [`Watched::valid_until`].
    pub(super) valid_until: Option<Instant>,
    /// The size of the keys.
    bytes: usize,
    /// The number of `WATCH` commands that have started and not succeeded.
    failures: usize,
    /// The charge for the keys, which lasts until their transaction has ended.
    memory: Option<Reservation>,
}

impl WatchedVersions {
    /// Charges the watched keys and `new_keys` further ones, whose size is `new_bytes`.
    fn charge(&mut self, new_keys: usize, new_bytes: usize) -> Result<(), CommandError> {
        let bytes = self.bytes + new_bytes + (self.versions.len() + new_keys) * WATCHED_KEY_OVERHEAD;
        self.memory.as_mut().map_or(Ok(()), |memory| memory.set(bytes))
    }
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
    /// Keys of an atomic namespace are being watched.
    Atomic(Namespace, Arc<Mutex<WatchedVersions>>),
}

impl WatchState {
    /// Runs `WATCH`.
    pub(super) fn add(&mut self, session: &ClientSession, keys: &[Bytes], atomic: Option<&Namespace>) -> Action {
        if let (Self::Nothing, Some(namespace)) = (&*self, atomic) {
            let watched = WatchedVersions { memory: Some(session.budget.reservation()), ..WatchedVersions::default() };
            *self = Self::Atomic(namespace.clone(), Arc::new(Mutex::new(watched)));
        }
        if let Self::Atomic(namespace, watched) = self {
            watched.lock().failures += 1;
            let added = if atomic == Some(namespace) {
                add_versions(session, namespace, watched, keys)
            } else {
                Err(access::other_namespace())
            };
            return added.unwrap_or_else(|error| Action::Reply(Reply::Error(error)));
        }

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

    /// Returns the atomic namespace whose keys are watched.
    pub(super) fn atomic_namespace(&self) -> Option<&Namespace> {
        if let Self::Atomic(namespace, _) = self { Some(namespace) } else { None }
    }

    /// Takes the watched keys of an atomic namespace. Their `WATCH` commands are checked by [`Self::into_watched`].
    pub(super) fn take_versions(&self) -> WatchedVersions {
        let Self::Atomic(_, watched) = self else { return WatchedVersions::default() };
        let watched = &mut *watched.lock();
        WatchedVersions { versions: std::mem::take(&mut watched.versions), memory: watched.memory.take(), ..*watched }
    }

    /// Returns the watched key, if any. Fails if `WATCH` has failed, because the transaction must not run unguarded. A
    /// pipelining client sends `EXEC` before it sees the error from `WATCH`.
    pub(super) fn into_watched(self) -> Result<Option<Watched>, CommandError> {
        let failed = CommandError::from_static("ERR the preceding WATCH failed");
        match self {
            Self::Nothing => Ok(None),
            Self::Started(cell) => cell.get().cloned().map(Some).ok_or(failed),
            Self::SeveralKeys => Err(second_key()),
            Self::Atomic(_, watched) => {
                if watched.lock().failures == 0 {
                    Ok(None)
                } else {
                    Err(failed)
                }
            }
        }
    }
}

/// Runs `WATCH` in an atomic namespace.
fn add_versions(
    session: &ClientSession,
    namespace: &Namespace,
    watched: &Arc<Mutex<WatchedVersions>>,
    keys: &[Bytes],
) -> Result<Action, CommandError> {
    let bytes: usize = keys.iter().map(|key| size_of::<Bytes>() + key.len()).sum();
    if watched.lock().bytes + bytes > WATCHED_BYTES_MAX {
        return Err(CommandError::err(format!("the watched keys are limited to {WATCHED_BYTES_MAX} bytes")));
    }
    let receipt = rate_limit::admit(&session.server, &session.state, keys.iter(), bytes)?;
    watched.lock().charge(keys.len(), bytes)?;

    let keys: Vec<Bytes> = keys.iter().map(|key| Bytes::copy_from_slice(key)).collect();
    let namespace = namespace.clone();
    let watched = watched.clone();
    let task: Task = Box::new(move |scope| {
        Box::pin(async move {
            let started = Instant::now();
            let versions = listener::versions(&scope, &namespace, &keys).await?;
            let watched = &mut *watched.lock();
            for (key, version) in keys.into_iter().zip(versions) {
                // As in Redis, watching the same key again has no effect.
                if let Entry::Vacant(entry) = watched.versions.entry(Blob(key)) {
                    watched.bytes += size_of::<Bytes>() + entry.key().len();
                    watched.valid_until =
                        watched.valid_until.or((version == 0).then(|| started + limits::REDIS_WATCH_ABSENT_MAX));
                    entry.insert(version);
                }
            }
            // Release the charge for the keys that were already watched.
            watched.charge(0, 0)?;
            watched.failures -= 1;
            Ok(Reply::OK)
        })
    });
    Ok(Action::Submit(task, receipt))
}
