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
pub(super) type Turn = tokio::sync::OwnedMutexGuard<()>;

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
pub(super) async fn save<T: Serialize>(file: &StateFile, value: &T, turn: Turn, env: &Env) -> Result<Turn, ServeError> {
    let failed = |error| ServeError::Unavailable(format!("cannot write {}: {error}", file.path().display()));
    file.save_value(value, turn, env).await.map_err(failed)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn a_layout_of_another_version_of_the_program_is_refused_and_left_where_it_is() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("layout");
        std::fs::write(&path, b"DMLAYOU1 and so on").unwrap();
        let refused = Files::open(Some(dir.path())).unwrap_err();
        assert!(refused.to_string().contains("another version"), "{refused}");
        assert!(path.exists());
        std::fs::write(&path, b"junk").unwrap();
        Files::open(Some(dir.path())).unwrap();
    }

    #[tokio::test]
    async fn a_layout_that_is_whole_and_not_understood_gives_way_to_the_one_before() {
        let dir = tempfile::tempdir().unwrap();
        let env = Env::real();
        let (files, ..) = Files::open(Some(dir.path())).unwrap();
        let kept = SavedLayout { layout: Layout::default(), was_member: true, copied: 3, copied_in: None };
        let turn = Arc::new(tokio::sync::Mutex::default()).lock_owned().await;
        drop(save(&files.layout, &kept, turn, &env).await.unwrap());
        StateFile::new(dir.path(), "layout", b"DMLAYOU2").save(&[0xff; 30]).unwrap();
        let (_, found, _) = Files::open(Some(dir.path())).unwrap();
        assert_eq!(found, Some(kept));
    }

    #[tokio::test]
    async fn whoever_writes_next_waits_for_a_write_that_nobody_waits_for_any_more() {
        let dir = tempfile::tempdir().unwrap();
        let (files, ..) = Files::open(Some(dir.path())).unwrap();
        let writing = Arc::new(tokio::sync::Mutex::default());
        let env = Env::real();
        let turn = writing.clone().lock_owned().await;
        assert!(save(&files.vote, &Vote::default(), turn, &env).now_or_never().is_none(), "begun, and given up");
        let _turn = writing.lock_owned().await;
        let (_, _, kept) = Files::open(Some(dir.path())).unwrap();
        assert_eq!(kept, Some(Vote::default()), "it had ended before the next began");
    }
}
