//! The layout and this node's votes on disk.

use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::env::Env;
use crate::layout::{Layout, Vote};
use crate::store::StateFile;
use crate::types::Epoch;
use crate::wire::rpc::ServeError;

/// What is kept of the layout.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct SavedLayout {
    /// The latest layout that is known.
    pub(super) layout: Layout,
    /// Whether this node has had a role in some layout.
    pub(super) was_member: bool,
    /// The version for which all that this node is to own is here.
    pub(super) copied: u64,
    /// The life of the storage that it is in.
    pub(super) copied_in: Option<Epoch>,
}

/// The right to write. It goes along with each write to its end, also when nobody waits for that any more: an earlier
/// vote that reached the disk after a later one would take back what was told.
pub(super) type Turn = tokio::sync::OwnedMutexGuard<()>;

/// The two files. Of the layout the one before is kept, too: an earlier layout is learnt again. An earlier vote would
/// be a lie, so of votes there is only the last.
#[derive(Debug)]
pub(super) struct Files {
    pub(super) layout: StateFile,
    pub(super) vote: StateFile,
}

impl Files {
    pub(super) fn open(data_dir: Option<&Path>) -> io::Result<(Self, Option<SavedLayout>, Option<Vote>)> {
        let layout = StateFile::new(data_dir, "layout", b"DMLAYOU2");
        // Founded anew, the node would own what it owned before all changes.
        layout.check_version()?;
        let vote = StateFile::secret(data_dir, "vote", b"DMVOTE02");
        let last_layout = layout.load_value()?;
        let last_vote = vote.load_value()?;
        Ok((Self { layout, vote }, last_layout, last_vote))
    }
}

/// Writes one of the files, and gives the right to write back.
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
