//! Tests that incomplete collections are found in backups of atomic namespaces.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use dynamomini_collections::{Audit, EncodedValue, Inventory, Pages, Value};
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::internal_key::InternalKey;
use dynamomini_model::record;
use dynamomini_model::types::Namespace;
use dynamomini_model::version::{RequestId, Siblings, Stamp};
use dynamomini_wire::blob::Blob;

use crate::directory::Backup;
use crate::paged::PageMap;
use crate::reader::{BackupReader, ReadOptions};
use crate::tests::metadata;
use crate::verify::verify;
use crate::writer::{BackupWriter, DirWriter};
use crate::{BackupMetadata, Entry, Manifest, Scope};

/// Returns the pages of a list that is large enough to have inner pages, followed by its header.
fn list(key: &'static str, id: u64) -> Pages {
    let value = Value::List((0..120).map(|index| format!("{index:02048}").into()).collect());
    let paged = EncodedValue::paged(&value, id, key.into(), Arc::new(PageMap::default()));
    [paged.unsaved_pages(), &[(key.into(), Some(paged.stored().clone()))]].concat()
}

fn write_backup(dir: &Path, number: u32, parent: Option<u32>, name: &str, records: &[(Bytes, Option<Bytes>)]) {
    let name = Namespace::new(name).unwrap();
    let metadata = BackupMetadata {
        namespaces: vec![name.clone()],
        atomic: [name.clone()].into(),
        begun_ms: number.into(),
        ..metadata()
    };
    let hash = ClusterHash::new(&metadata.cluster);
    let mut entries = Vec::new();
    for (key, value) in records {
        let key = record::namespaced_key(&name, key);
        let state = Siblings::atomic(1, Stamp::default(), RequestId { client: 0, sequence: 0 }, value.clone(), None);
        let record = value.is_some().then(|| Blob(record::encode(&hash, &key, &state)));
        entries.push(Entry { key: Blob(key), record });
    }
    entries.sort_by_key(|entry| metadata.position_of(&hash, &entry.key.0));

    let manifest = Manifest::new(metadata, Scope::Namespace(name), parent);
    let mut writer = BackupWriter::Files(Box::new(DirWriter::new(Backup::path_for(dir, number), manifest).unwrap()));
    for entry in entries {
        writer.push(entry).unwrap();
    }
    writer.finish(9).unwrap();
}

#[test]
fn any_missing_or_truncated_page_breaks_its_collection() {
    let records = list("a", 1);
    let mut inventory = Inventory::default();
    for (key, value) in records.iter().chain(&list("b", 2)) {
        inventory.set(key, value.as_deref());
    }
    let pages = &records[..records.len() - 1];
    for (key, page) in pages {
        let page = page.as_deref().unwrap();
        for replacement in [None, Some(&page[..page.len() - 1])] {
            inventory.set(key, replacement);
            let audit = inventory.audit();
            assert_eq!(audit.broken, ["a"]);
            assert_eq!(audit.unreferenced.len(), pages.len() - usize::from(replacement.is_none()));
        }
        inventory.set(key, Some(page));
    }
    assert_eq!(inventory.audit(), Audit::default());

    let stray = InternalKey::Page.key(&[1, 999]);
    inventory.set(&stray, Some(b"stray"));
    inventory.set(b"not the owner", records.last().unwrap().1.as_deref());
    assert_eq!(inventory.audit(), Audit { broken: vec!["not the owner".into()], unreferenced: vec![stray] });
}

#[test]
fn verify_names_broken_keys_in_each_backup_of_a_series() {
    let dir = tempfile::tempdir().unwrap();
    let records = [list("a", 1), list("b", 2)].concat();
    write_backup(dir.path(), 1, None, "jobs", &records);
    write_backup(dir.path(), 2, Some(1), "jobs", &[(records[0].0.clone(), None)]);
    write_backup(dir.path(), 3, Some(2), "jobs", &records[..1]);
    write_backup(dir.path(), 4, Some(2), "jobs", &[]);

    let first = verify(dir.path(), Some(1)).unwrap();
    assert_eq!((first.keys, first.problems.len()), (2, 0));
    let problems = verify(dir.path(), None).unwrap().problems;
    assert_eq!(problems.len(), 2, "{problems:?}");
    for (problem, backup) in problems.iter().zip(["0002", "0004"]) {
        assert!(problem.file.ends_with(backup) && problem.reason.starts_with("key a in namespace jobs"), "{problem}");
    }
}

#[test]
fn namespace_from_an_older_backup_stays_atomic() {
    let dir = tempfile::tempdir().unwrap();
    write_backup(dir.path(), 1, None, "jobs", &[]);
    write_backup(dir.path(), 2, None, "mail", &[]);
    assert_eq!(BackupReader::open(dir.path(), ReadOptions::default()).unwrap().metadata.atomic.len(), 2);
}
