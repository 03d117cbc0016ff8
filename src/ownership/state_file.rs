//! Persistence of the layout, the catalog and this node's vote.
//!
//! The layout and the vote each have a file. The catalog is the last field of both, so it is
//! written atomically with the layout that it belongs to. It is an [appended field](StoredFields), as are the
//! fields that the catalog has gained since.

use std::io;
use std::path::Path;
use std::sync::Arc;

use dynamomini_common::env::Env;
use dynamomini_common::state_file::StateFile;
use dynamomini_common::stored_fields::StoredFields;
use dynamomini_model::types::Epoch;
use dynamomini_placement::catalog::Catalog;
use dynamomini_placement::layout::{Layout, Vote};
use dynamomini_wire::error::ServeError;
use serde::{Serialize, Serializer};

/// The contents of the layout file.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(super) struct SavedLayout {
    /// The latest known layout.
    pub(super) layout: Layout,
    /// Whether this node has ever had a role.
    pub(super) was_member: bool,
    /// The last layout version for which this node has finished copying the data of its newly assigned partitions.
    pub(super) copied: u64,
    /// The store epoch for which `copied` is valid.
    pub(super) copied_in: Option<Epoch>,
    /// The latest known catalog.
    #[serde(serialize_with = "serialize_catalog")]
    pub(super) catalog: Arc<Catalog>,
}

impl SavedLayout {
    fn decode(body: &[u8]) -> Option<Self> {
        let mut fields = StoredFields::new(body);
        let (layout, was_member, copied, copied_in) = fields.required().ok()?;
        let catalog = complete_catalog(fields.appended_or_default().ok()?, &mut fields).ok()?;
        Some(Self { layout, was_member, copied, copied_in, catalog })
    }
}

/// The contents of the vote file.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub(super) struct SavedVote {
    pub(super) vote: Vote,
    /// The catalog that came with the accepted layout, if any.
    #[serde(serialize_with = "serialize_optional_catalog")]
    pub(super) catalog: Option<Arc<Catalog>>,
}

impl SavedVote {
    fn decode(body: &[u8]) -> Option<Self> {
        let mut fields = StoredFields::new(body);
        let vote = fields.required().ok()?;
        let catalog: Option<Catalog> = fields.appended_or_default().ok()?;
        let catalog = catalog.map(|catalog| complete_catalog(catalog, &mut fields)).transpose().ok()?;
        Some(Self { vote, catalog })
    }
}

fn serialize_catalog<S: Serializer>(catalog: &Arc<Catalog>, serializer: S) -> Result<S::Ok, S::Error> {
    with_appended_fields(catalog).serialize(serializer)
}

fn serialize_optional_catalog<S: Serializer>(catalog: &Option<Arc<Catalog>>, serializer: S) -> Result<S::Ok, S::Error> {
    catalog.as_deref().map(with_appended_fields).serialize(serializer)
}

/// Returns a catalog and the fields that follow it, in their stored order.
fn with_appended_fields(catalog: &Catalog) -> impl Serialize {
    let Catalog { quotas, keyspace_events, out_of_date, choices, users, redis_routes, last_backup, .. } = catalog;
    (catalog, quotas, keyspace_events, out_of_date, choices, users, redis_routes, last_backup)
}

/// Completes a catalog with the fields that follow it.
fn complete_catalog(mut catalog: Catalog, fields: &mut StoredFields<'_>) -> postcard::Result<Arc<Catalog>> {
    catalog.quotas = fields.appended_or_default()?;
    catalog.keyspace_events = fields.appended_or_default()?;
    catalog.out_of_date = fields.appended_or_default()?;
    catalog.choices = fields.appended_or_default()?;
    catalog.users = fields.appended_or_default()?;
    catalog.redis_routes = fields.appended_or_default()?;
    catalog.last_backup = fields.appended_or_default()?;
    Ok(Arc::new(catalog))
}

/// The guard of the write lock. `save` takes ownership of the guard, and the lock stays held until the file is written,
/// even if the caller is cancelled. If the lock were released earlier, an older vote could overwrite a newer vote on
/// disk and break a Paxos promise.
pub(super) type WriteGuard = tokio::sync::OwnedMutexGuard<()>;

/// The layout and vote files. The previous version of the layout file is kept as a fallback, which is safe because a
/// node with a stale layout fetches the latest layout from its peers. The vote file has no fallback, because using a
/// stale vote could break a Paxos promise.
#[derive(Debug)]
pub(super) struct Files {
    pub(super) layout: StateFile,
    pub(super) vote: StateFile,
    /// Holds `true` once the node knows which member is out of date. A missing layout file does not show a loss, because
    /// the initial layout is never saved.
    pub(super) informed: StateFile,
    /// Holds `true` from before the node saves a layout whose copy it has missed until it has caught up.
    pub(super) missed_copy: StateFile,
    /// Exists if the node has founded a cluster alone.
    pub(super) founder: StateFile,
}

impl Files {
    pub(super) fn open(data_dir: Option<&Path>) -> io::Result<(Self, Option<SavedLayout>, Option<SavedVote>)> {
        let layout = StateFile::new(data_dir, "layout", b"DMLAYOU2");
        // Ignoring a file in another format would reset the node to the initial layout and its outdated ownership.
        layout.check_version()?;
        let vote = StateFile::secret(data_dir, "vote", b"DMVOTE02");
        let last_layout = layout.load_as(SavedLayout::decode)?;
        let last_vote = vote.load_as(SavedVote::decode)?;
        let informed = StateFile::new(data_dir, "informed", b"DMINFOR1");
        let missed_copy = StateFile::new(data_dir, "missed-copy", b"DMMISSE1");
        let founder = StateFile::new(data_dir, "founder", b"DMFOUNR1");
        Ok((Self { layout, vote, informed, missed_copy, founder }, last_layout, last_vote))
    }
}

/// Writes one of the files and returns the write lock.
pub(super) async fn save<T: Serialize>(
    file: &StateFile,
    value: &T,
    guard: WriteGuard,
    env: &Env,
) -> Result<WriteGuard, ServeError> {
    let failed = |error| ServeError::Unavailable(format!("failed to write {}: {error}", file.path().display()).into());
    file.save_value(value, guard, env).await.map_err(failed)
}

#[cfg(test)]
mod tests {
    use dynamomini_model::event_flags::EventFlags;
    use dynamomini_model::types::NodeId;
    use dynamomini_placement::catalog::users::{User, UserChange};
    use dynamomini_placement::catalog::{Choices, LastBackup, OutOfDate};
    use dynamomini_placement::layout::Change;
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

    #[test]
    fn catalog_is_an_appended_field() {
        let keyspace_events = EventFlags::parse(b"Ex").unwrap();
        let out_of_date = Some(OutOfDate { member: NodeId(7), since: 4, is_returning: true });
        let one_copy = Change::Copies { namespace: Default::default(), n: 1 };
        let choices = Choices::default().after(&one_copy, false, &Layout::default());
        let add_user = UserChange::Add { name: "app".to_owned(), user: User::new(None, vec!["*:get".to_owned()]) };
        let catalog = Arc::new(Catalog {
            version: 4,
            keyspace_events,
            out_of_date,
            choices,
            users: add_user.apply(&Default::default()).unwrap(),
            redis_routes: Some(Default::default()),
            last_backup: Some(LastBackup { started_ms: 5, overdue_after_ms: Some(6) }),
            ..Catalog::default()
        });
        let released = (Layout { version: 5, ..Layout::default() }, true, 3_u64, Some(Epoch(2)));
        let saved = SavedLayout::decode(&postcard::to_stdvec(&released).unwrap()).unwrap();
        assert_eq!((saved.layout.version, saved.copied_in, saved.catalog.version), (5, Some(Epoch(2)), 0));
        let saved = SavedLayout { catalog: catalog.clone(), ..saved };
        let body = postcard::to_stdvec(&saved).unwrap();
        assert_eq!(postcard::from_bytes(&body), Ok(released));
        assert_eq!(SavedLayout::decode(&body), Some(saved));

        assert_eq!(SavedVote::decode(&postcard::to_stdvec(&Vote::default()).unwrap()), Some(SavedVote::default()));
        let saved = SavedVote { vote: Vote::default(), catalog: Some(catalog) };
        let body = postcard::to_stdvec(&saved).unwrap();
        assert_eq!(postcard::from_bytes(&body), Ok(Vote::default()));
        assert_eq!(SavedVote::decode(&body), Some(saved));
    }

    #[tokio::test]
    async fn undecodable_layout_falls_back_to_the_previous_one() {
        let dir = tempfile::tempdir().unwrap();
        let env = Env::real();
        let (files, ..) = Files::open(Some(dir.path())).unwrap();
        let saved = SavedLayout {
            layout: Layout::default(),
            was_member: true,
            copied: 3,
            copied_in: None,
            catalog: Arc::default(),
        };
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
            save(&files.vote, &SavedVote::default(), guard, &env).now_or_never().is_none(),
            "the write should still be in progress when it is cancelled"
        );
        let _guard = writing.lock_owned().await;
        let (_, _, saved) = Files::open(Some(dir.path())).unwrap();
        assert_eq!(saved, Some(SavedVote::default()), "the cancelled write should finish before the lock is released");
    }
}
