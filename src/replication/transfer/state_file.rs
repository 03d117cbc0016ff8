//! Persistence of the layout and of this node's vote.

use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::common::env::Env;
use crate::model::types::Epoch;
use crate::placement::layout::{Layout, Vote};
use crate::storage::StateFile;
use crate::wire::rpc::ServeError;

/// The contents of the layout file.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct SavedLayout {
    /// The latest known layout.
    pub(super) layout: Layout,
    /// Whether this node has ever had a role.
    pub(super) was_member: bool,
    /// The layout version for which this node has copied all data that it gains.
    pub(super) copied: u64,
    /// The store epoch for which `copied` is valid.
    pub(super) copied_in: Option<Epoch>,
}

/// The write lock. It moves into each write and is held until the write finishes, even if the caller is cancelled.
/// Otherwise an older vote could overwrite a newer one on disk and break a promise.
pub(super) type WriteGuard = tokio::sync::OwnedMutexGuard<()>;

/// The layout and vote files. The layout file keeps its previous version as a fallback, because a node with a stale
/// layout catches up. The vote file has no fallback, because a stale vote would break a promise.
#[derive(Debug)]
pub(super) struct Files {
    pub(super) layout: StateFile,
    pub(super) vote: StateFile,
}

impl Files {
    pub(super) fn open(data_dir: Option<&Path>) -> io::Result<(Self, Option<SavedLayout>, Option<Vote>)> {
        let layout = StateFile::new(data_dir, "layout", b"DMLAYOU2");
        // Ignoring a file in another format would reset the node to the initial layout and its outdated ownership.
        layout.check_version()?;
        let vote = StateFile::secret(data_dir, "vote", b"DMVOTE02");
        let last_layout = layout.load_value()?;
        let last_vote = vote.load_value()?;
        Ok((Self { layout, vote }, last_layout, last_vote))
    }
}

/// Writes one of the files and returns the write lock.
pub(super) async fn save<T: Serialize>(
    file: &StateFile,
    value: &T,
    guard: WriteGuard,
    env: &Env,
) -> Result<WriteGuard, ServeError> {
    let failed = |error| ServeError::Unavailable(format!("failed to write {}: {error}", file.path().display()));
    file.save_value(value, guard, env).await.map_err(failed)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn layout_in_another_format_is_rejected_and_kept() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("layout");
        std::fs::write(&path, b"DMLAYOU1 and so on").unwrap();
        let error = Files::open(Some(dir.path())).unwrap_err();
        assert!(error.to_string().contains("another version"), "{error}");
        assert!(path.exists());
        std::fs::write(&path, b"junk").unwrap();
        Files::open(Some(dir.path())).unwrap();
    }

    #[tokio::test]
    async fn undecodable_layout_falls_back_to_the_previous_one() {
        let dir = tempfile::tempdir().unwrap();
        let env = Env::real();
        let (files, ..) = Files::open(Some(dir.path())).unwrap();
        let saved = SavedLayout { layout: Layout::default(), was_member: true, copied: 3, copied_in: None };
        let guard = Arc::new(tokio::sync::Mutex::default()).lock_owned().await;
        drop(save(&files.layout, &saved, guard, &env).await.unwrap());
        StateFile::new(dir.path(), "layout", b"DMLAYOU2").save(&[0xff; 30]).unwrap();
        let (_, found, _) = Files::open(Some(dir.path())).unwrap();
        assert_eq!(found, Some(saved));
    }

    #[tokio::test]
    async fn cancelled_write_holds_the_lock_until_it_finishes() {
        let dir = tempfile::tempdir().unwrap();
        let (files, ..) = Files::open(Some(dir.path())).unwrap();
        let writing = Arc::new(tokio::sync::Mutex::default());
        let env = Env::real();
        let guard = writing.clone().lock_owned().await;
        assert!(
            save(&files.vote, &Vote::default(), guard, &env).now_or_never().is_none(),
            "the write was started and then cancelled"
        );
        let _guard = writing.lock_owned().await;
        let (_, _, saved) = Files::open(Some(dir.path())).unwrap();
        assert_eq!(saved, Some(Vote::default()), "the cancelled write finished before the lock was released");
    }
}
