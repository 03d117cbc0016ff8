//! Tests how a backup directory is restored, verified and extended with an incremental backup. The directories include
//! backups of a single namespace, unfinished backups and corrupt backups.

use std::fs;
use std::path::{Path, PathBuf};

use dynamomini_model::hash::ClusterHash;
use dynamomini_model::keyspace::Keyspace;
use dynamomini_model::record;
use dynamomini_model::types::Namespace;
use dynamomini_model::version::Siblings;
use dynamomini_wire::blob::Blob;
use tempfile::TempDir;

use crate::directory::{Backup, BackupDirectory};
use crate::plan::plan;
use crate::reader::{BackupReader, ReadOptions};
use crate::retention::{needs_new_series, prune};
use crate::tests::metadata;
use crate::verify::verify;
use crate::writer::{BackupWriter, DirWriter};
use crate::{BackupMetadata, Entry, KeyPosition, MANIFEST_FILE, Manifest, ResumePoint, Scope, limits};

fn namespace(name: &str) -> Namespace {
    Namespace::new(name).unwrap()
}

/// Returns the manifest of a backup of all namespaces.
fn all(names: &[&str], parent: Option<u32>) -> Manifest {
    let namespaces = names.iter().map(|name| namespace(name)).collect();
    Manifest::new(BackupMetadata { namespaces, ..metadata() }, Scope::All, parent)
}

/// Returns the manifest of a full backup of one namespace.
fn only(name: &str) -> Manifest {
    Manifest::new(all(&[name], None).metadata, Scope::Namespace(namespace(name)), None)
}

struct Fixture(TempDir);

impl Fixture {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    /// Creates a directory with one full backup and two incremental backups of the namespace `a`.
    fn series() -> Self {
        let fixture = Self::new();
        for (number, parent) in [(1, None), (2, Some(1)), (3, Some(2))] {
            fixture.add(number, all(&["a"], parent));
        }
        fixture
    }

    fn path(&self) -> &Path {
        self.0.path()
    }

    fn file(&self, number: u32, name: &str) -> PathBuf {
        Backup::path_for(self.path(), number).join(name)
    }

    /// Starts a backup in which each namespace has one key, whose name is the backup's number.
    fn start(&self, number: u32, mut manifest: Manifest) -> BackupWriter {
        manifest.metadata.begun_ms = number.into();
        let BackupMetadata { cluster, namespaces, .. } = manifest.metadata.clone();
        let files = DirWriter::new(Backup::path_for(self.path(), number), manifest).unwrap();
        let mut writer = BackupWriter::Files(Box::new(files));
        for namespace in &namespaces {
            let key = record::namespaced_key(namespace, number.to_string().as_bytes());
            let record = record::encode(&ClusterHash::new(&cluster), &key, &Siblings::default());
            writer.push(Entry { key: Blob(key), record: Some(Blob(record)) }).unwrap();
        }
        writer
    }

    fn add(&self, number: u32, manifest: Manifest) {
        self.start(number, manifest).finish(9).unwrap();
    }

    fn add_unfinished(&self, number: u32, manifest: Manifest) {
        let BackupWriter::Files(mut files) = self.start(number, manifest) else { unreachable!() };
        files.checkpoint(&ResumePoint::new(&namespace("z"), None)).unwrap();
    }

    fn edit_manifest(&self, number: u32, edit: impl FnOnce(String) -> String) {
        let path = self.file(number, MANIFEST_FILE);
        fs::write(&path, edit(fs::read_to_string(&path).unwrap())).unwrap();
    }

    /// Converts a manifest to the format of release b06a88b, which had no checksum.
    fn remove_checksum(&self, number: u32) {
        self.edit_manifest(number, |text| format!("{}\n}}\n", text.split_once(",\n  \"checksum\"").unwrap().0));
    }

    /// Returns the keys that a restore would write, as sorted `namespace/key` pairs.
    fn keys(&self, options: ReadOptions<'_>) -> Result<String, String> {
        read_keys(self.path(), options).map_err(|error| format!("{error:#}"))
    }

    fn problems(&self, number: Option<u32>) -> Vec<String> {
        verify(self.path(), number).unwrap().problems.iter().map(ToString::to_string).collect()
    }

    /// Returns the number and the parent of the next backup.
    fn plan(&self, requested: Manifest, full: bool) -> (u32, Option<u32>) {
        let plan =
            plan(&BackupDirectory::read(self.path()).unwrap(), requested.metadata, requested.scope, full).unwrap();
        assert_eq!(plan.previous.is_some(), plan.manifest.parent.is_some());
        (plan.number, plan.manifest.parent)
    }
}

fn read_keys(path: &Path, options: ReadOptions<'_>) -> anyhow::Result<String> {
    let mut reader = BackupReader::open(path, options)?;
    let mut keys = Vec::new();
    while let Some(saved) = reader.next_record(b"")? {
        let KeyPosition { namespace, key, .. } = saved.position;
        keys.push(format!("{namespace}/{}", key.escape_ascii()));
    }
    keys.sort();
    Ok(keys.join(" "))
}

const NEWEST: ReadOptions<'static> = ReadOptions { number: None, namespace: None, force: false };
const FORCED: ReadOptions<'static> = ReadOptions { force: true, ..NEWEST };

fn run(number: u32) -> ReadOptions<'static> {
    ReadOptions { number: Some(number), ..NEWEST }
}

#[test]
fn verify_fails_without_a_complete_backup() {
    let fixture = Fixture::new();
    assert!(verify(fixture.path(), None).err().unwrap().to_string().contains("no complete backup"));
    fixture.add_unfinished(1, all(&["a"], None));
    assert!(fixture.problems(None)[0].contains("unfinished"));
    assert!(fixture.keys(NEWEST).unwrap_err().contains("no complete backup"));
    assert!(fixture.keys(run(1)).unwrap_err().contains("unfinished"));
}

#[test]
fn unfinished_backup_is_reported_but_does_not_block() {
    let fixture = Fixture::series();
    fixture.add_unfinished(4, all(&["a"], Some(3)));
    assert_eq!((fixture.problems(None).len(), fixture.problems(Some(3)).len()), (1, 0));
    assert_eq!(fixture.keys(NEWEST).unwrap(), "a/1 a/2 a/3");
    assert_eq!(BackupReader::open(fixture.path(), NEWEST).unwrap().unfinished, [4]);
}

#[test]
fn subdirectory_selects_its_backup() {
    let fixture = Fixture::series();
    let second = Backup::path_for(fixture.path(), 2);
    assert_eq!(read_keys(&second, NEWEST).unwrap(), "a/1 a/2");
    assert!(read_keys(&second, run(3)).is_err());
    fs::write(fixture.file(1, "000001.dmb"), "").unwrap();
    let report = verify(&second, None).unwrap();
    assert_eq!((report.backups, report.problems.len()), (2, 1));
}

#[test]
fn each_namespace_comes_from_its_newest_backup() {
    let fixture = Fixture::new();
    fixture.add(1, only("dropped"));
    fixture.add(2, all(&["a", "b"], None));
    fixture.add(3, only("b"));
    fixture.add(4, only("c"));
    assert_eq!(fixture.keys(NEWEST).unwrap(), "a/2 b/3 c/4");
    assert_eq!(fixture.keys(run(2)).unwrap(), "a/2 b/2");

    let select = |name| fixture.keys(ReadOptions { namespace: Some(&namespace(name)), ..NEWEST });
    assert_eq!(select("a").unwrap(), "a/2");
    assert_eq!(select("dropped").unwrap(), "dropped/1");
    assert_eq!(select("typo").unwrap_err(), "the backup has no namespace typo; it has a, b, c, dropped");
    let typo = ReadOptions { namespace: Some(&namespace("typo")), ..NEWEST };
    assert!(read_keys(&fixture.file(2, "000001.dmb"), typo).is_err());

    let mut foreign = only("c");
    foreign.metadata.lineages = vec!["00".to_owned()];
    fixture.add(5, foreign);
    assert!(fixture.keys(NEWEST).unwrap_err().contains("another cluster"));
}

#[test]
fn dropped_namespace_is_not_restored_from_an_older_layer() {
    let fixture = Fixture::new();
    fixture.add(1, all(&["a", "b"], None));
    fixture.add(2, all(&["a"], Some(1)));
    assert_eq!(fixture.keys(NEWEST).unwrap(), "a/1 a/2");
}

#[test]
fn bad_manifest_affects_only_its_descendants() {
    let corruptions: [fn(PathBuf); 2] = [|path| fs::write(path, "").unwrap(), |path| fs::remove_file(path).unwrap()];
    for corrupt in corruptions {
        let fixture = Fixture::series();
        corrupt(fixture.file(2, MANIFEST_FILE));
        assert_eq!((fixture.problems(None).len(), fixture.problems(Some(1)).len()), (2, 0));
        assert_eq!(fixture.keys(run(1)).unwrap(), "a/1");
        assert!(fixture.keys(NEWEST).unwrap_err().contains("builds on backup 2"));
        assert_eq!(fixture.keys(FORCED).unwrap(), "a/2 a/3");
        assert_eq!(fixture.plan(all(&["a"], None), false), (4, None));
        fixture.add(4, all(&["a"], None));
        assert_eq!(fixture.keys(NEWEST).unwrap(), "a/4");
    }
}

#[test]
fn unreadable_newest_backup_is_not_skipped_silently() {
    let fixture = Fixture::series();
    fixture.edit_manifest(3, |_| String::new());
    assert!(fixture.keys(NEWEST).unwrap_err().ends_with("--run 2"));
    assert_eq!(BackupReader::open(fixture.path(), FORCED).unwrap().corruptions.len(), 1);
    assert_eq!(fixture.plan(all(&["a"], None), false), (4, Some(2)), "the number 3 must not be reused");
}

#[test]
fn manifests_without_checksum_are_cross_checked() {
    let edits = [
        ("\"after\": 2", "\"after\": 1"),
        ("\"after\": 2", "\"after\": 3"),
        ("\"after\"", "\"aftes\""),
        ("\"a\"", "\"c\""),
        ("\"keys\": 1", "\"keys\": 3"),
    ];
    for (intact, corrupt) in edits {
        let fixture = Fixture::series();
        (1..=3).for_each(|number| fixture.remove_checksum(number));
        assert_eq!(fixture.problems(None), [""; 0]);
        assert_eq!(fixture.keys(NEWEST).unwrap(), "a/1 a/2 a/3");
        assert_eq!(fixture.plan(all(&["a"], None), false), (4, Some(3)));
        fixture.edit_manifest(3, |text| text.replace(intact, corrupt));
        assert_eq!(fixture.problems(None).len(), 1, "{corrupt}");
        assert!(fixture.keys(NEWEST).is_err(), "{corrupt}");
    }
}

#[test]
fn misplaced_and_extended_data_files_are_rejected() {
    let fixture = Fixture::series();
    let file = |number| fixture.file(number, "000001.dmb");
    fs::copy(file(1), file(2)).unwrap();
    assert!(fixture.keys(NEWEST).unwrap_err().contains("belongs to another backup"));

    fs::write(file(1), fs::read(file(1)).unwrap().repeat(2)).unwrap();
    assert!(read_keys(&file(1), NEWEST).unwrap_err().to_string().contains("follows the file's end marker"));
    assert_eq!(verify(&file(1), None).unwrap().problems.len(), 1);
}

#[test]
fn builds_only_on_backups_of_the_same_cluster_and_scope() {
    let fixture = Fixture::new();
    assert_eq!(fixture.plan(all(&["a"], None), false), (1, None));

    fixture.add(1, all(&["a"], None));
    assert_eq!(fixture.plan(all(&["a"], None), false), (2, Some(1)));
    assert_eq!(fixture.plan(all(&["a"], None), true), (2, None));
    assert_eq!(fixture.plan(only("a"), false), (2, None));
    let mut other_cluster = all(&["a"], None);
    other_cluster.metadata.lineages = vec!["00".to_owned()];
    assert_eq!(fixture.plan(other_cluster, false), (2, None));
}

#[test]
fn longest_series_is_followed_by_a_full_backup() {
    let max = u32::try_from(limits::BACKUP_CHAIN_MAX).unwrap();
    let backup = |number: u32| {
        let mut manifest = all(&["a"], Some(number - 1).filter(|parent| *parent > 0));
        manifest.ended_ms = Some(9);
        (number, Backup { number, path: PathBuf::new(), manifest })
    };
    for (length, parent) in [(max - 1, Some(max - 1)), (max, None)] {
        let backups = (1..=length).map(backup).collect();
        let directory = BackupDirectory { path: PathBuf::new(), backups, unreadable: [].into() };
        assert_eq!(plan(&directory, metadata(), Scope::All, false).unwrap().manifest.parent, parent);
    }
}

#[test]
fn resumes_only_the_newest_unfinished_backup() {
    let fixture = Fixture::new();
    let exists = |number| Backup::path_for(fixture.path(), number).exists();
    fixture.add(1, all(&["a"], None));
    fixture.add_unfinished(2, all(&["a"], Some(1)));
    fixture.add_unfinished(3, all(&["a"], Some(1)));
    assert_eq!(fixture.plan(only("a"), false), (4, None));
    assert!(exists(2) && exists(3), "a backup of one namespace must not delete backups of all namespaces");
    assert_eq!(fixture.plan(all(&["a"], None), false), (3, Some(1)));
    assert!(!exists(2));

    // An incremental backup cannot be resumed as a full one.
    assert_eq!(fixture.plan(all(&["a"], None), true), (4, None));
    assert!(!exists(3) && exists(1));
}

#[test]
fn does_not_resume_a_backup_that_would_be_incomplete() {
    let fixture = Fixture::new();
    fixture.add_unfinished(1, all(&["a"], None));
    assert_eq!(fixture.plan(all(&["a", "new"], None), false), (2, None));

    fixture.add_unfinished(1, all(&["a"], None));
    let mut recreated = all(&["a"], None);
    recreated.metadata.keyspaces.insert(namespace("a"), Keyspace::created(&namespace("a"), 2));
    assert_eq!(fixture.plan(recreated, false), (2, None));

    fixture.add_unfinished(1, all(&["a"], None));
    fs::remove_file(fixture.file(1, "000001.dmb")).unwrap();
    assert_eq!(fixture.plan(all(&["a"], None), false), (2, None));
}

/// The start time of each backup equals its number.
#[test]
fn retention_keeps_whole_chains_and_the_state_at_the_cutoff() {
    for (cutoff_ms, expected) in
        [(0, &[][..]), (3, &[]), (4, &[]), (5, &[1, 2, 3]), (6, &[1, 2, 3]), (7, &[1, 2, 3, 4, 5])]
    {
        let fixture = Fixture::series();
        for (number, parent) in [(4, None), (5, Some(4)), (6, None), (7, Some(6))] {
            fixture.add(number, all(&["a"], parent));
        }
        assert_eq!(needs_new_series(fixture.path(), &Scope::All, cutoff_ms).unwrap(), cutoff_ms > 6);
        assert_eq!(prune(fixture.path(), 7, cutoff_ms).unwrap(), expected, "{cutoff_ms}");
        assert_eq!(BackupDirectory::read(fixture.path()).unwrap().backups.len(), 7 - expected.len());
        assert_eq!(fixture.problems(None), [""; 0]);
    }
}

#[test]
fn retention_spares_other_clusters_and_scopes() {
    let fixture = Fixture::new();
    let mut other_cluster = all(&["a"], None);
    other_cluster.metadata.lineages = vec!["ee".to_owned()];
    fixture.add(1, other_cluster);
    fixture.add(2, only("a"));
    fixture.add(3, all(&["a"], None));
    fixture.add(4, all(&["a"], None));
    // An interrupted deletion has left these files.
    fs::create_dir_all(fixture.path().join("deleting/rest")).unwrap();
    assert_eq!(prune(fixture.path(), 4, u64::MAX).unwrap(), [3]);
    assert!(!fixture.path().join("deleting").exists());
}

#[test]
fn broken_series_does_not_replace_an_intact_one() {
    let fixture = Fixture::series();
    for (number, parent) in [(4, None), (5, Some(4)), (6, None)] {
        fixture.add(number, all(&["a"], parent));
    }
    fixture.edit_manifest(4, |_| "corrupt".to_owned());
    assert_eq!(prune(fixture.path(), 6, 6).unwrap(), [0; 0]);
}
