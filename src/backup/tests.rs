//! Tests that the format is stable, round-trips, and detects corruption at any offset.

use bytes::Bytes;
use proptest::prelude::*;

use super::*;
use crate::model::hash::ClusterHash;
use crate::model::record;
use crate::model::types::{Bucket, ClusterName, Namespace, Partitions};
use crate::wire::blob::Blob;

fn entry(key: &str, record: Option<&[u8]>) -> Entry {
    Entry { key: Blob::copy(key.as_bytes()), record: record.map(Blob::copy) }
}

fn about() -> About {
    About {
        cluster: ClusterName::new("demo").unwrap(),
        lineages: vec!["ff".to_owned()],
        partitions: Partitions::new(16).unwrap(),
        namespaces: vec![Namespace::default()],
        begun_ms: 7,
    }
}

fn open(block: &[u8]) -> Result<(Kind, Bytes), Fault> {
    let head: &[u8; HEAD] = block.first_chunk().ok_or(Fault::Short)?;
    let head = Head::read(head)?;
    head.open(Bytes::copy_from_slice(&block[HEAD..])).map(|plain| (head.kind, plain))
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[test]
fn the_form_is_pinned_because_backups_are_kept() {
    assert_eq!(hex(&file_head()), "444d4241434b555001000000");
    let plain = postcard::to_stdvec(&vec![entry("a\0k", Some(b"r")), entry("a\0l", None)]).unwrap();
    assert_eq!(hex(&plain), "020361006b0101720361006c00");
    let block = seal(Kind::Records, &plain);
    assert_eq!(hex(&block[..12]), "020000000d0000000d000000");
    assert_eq!(hex(&block[HEAD..]), hex(&plain), "what is not shorter packed is left as it is");
    let manifest = Manifest::new(about(), Scope::All, Some(3));
    let text = String::from_utf8(manifest.encode()).unwrap();
    let compact: String = text.split_whitespace().collect();
    let pinned = "{\"form\":1,\"cluster\":\"demo\",\"lineages\":[\"ff\"],\"partitions\":16,\"namespaces\":[\"default\"],\
                  \"begun_ms\":7,\"scope\":\"all\",\"after\":3,\"ended_ms\":null,\"next\":null,\"files\":[]}";
    assert_eq!(compact, pinned);
}

#[test]
fn later_forms_are_named_not_guessed() {
    let mut head = file_head();
    assert_eq!(check_file_head(&head), Ok(()));
    head[8] = 2;
    assert_eq!(check_file_head(&head), Err(Fault::Newer(2)));
    head[0] = b'x';
    assert_eq!(check_file_head(&head), Err(Fault::Foreign));
    let text = Manifest::new(about(), Scope::All, None).encode();
    let later = String::from_utf8(text).unwrap().replace("\"form\": 1", "\"form\": 2");
    assert!(matches!(Manifest::decode(later.as_bytes()), Err(ManifestError::Newer(2))));
}

#[test]
fn a_block_that_packs_well_is_packed_and_its_head_is_damaged_apart_from_it() {
    let plain = vec![7; 100_000];
    let block = seal(Kind::Records, &plain);
    assert!(block.len() < 1_000, "{} bytes", block.len());
    assert_eq!(open(&block).unwrap(), (Kind::Records, plain.into()));
    for at in 0..block.len() {
        let mut bent = block.clone();
        bent[at] ^= 1;
        assert_eq!(open(&bent), Err(if at < HEAD { Fault::Lost } else { Fault::Block }), "byte {at}");
    }
}

#[test]
fn the_latest_backup_of_a_key_counts_and_all_that_have_it_move_on() {
    let at = |bucket, key: &'static str| Position { namespace: "a".into(), bucket: Bucket(bucket), key: key.into() };
    let (first, second) = (at(1, "z"), at(2, "a"));
    assert_eq!(newest(&[Some(&second), Some(&first), None, Some(&first)]), [1, 3]);
    assert_eq!(newest(&[Some(&second), None]), [0]);
    assert!(newest(&[None, None]).is_empty() && newest(&[]).is_empty());
}

#[test]
fn keys_are_in_the_order_in_which_clusters_are_read() {
    let hash = ClusterHash::new(&about().cluster);
    let partitions = about().partitions;
    let namespace = Namespace::default();
    let position = |key: &[u8]| Position::of(&hash, partitions, &record::namespaced_key(&namespace, key)).unwrap();
    let one = position(b"one");
    assert_eq!(one.bucket, partitions.bucket_of(hash.position(&namespace, b"one")));
    assert_eq!((&*one.namespace, &one.key[..]), ("default", &b"one"[..]));
    assert_eq!(Position::of(&hash, partitions, &Bytes::from_static(b"no zero")), None);
}

#[test]
fn a_place_includes_what_was_saved_up_to_it() {
    let position =
        |bucket, key: &'static str| Position { namespace: "default".into(), bucket: Bucket(bucket), key: key.into() };
    let place = Place { namespace: Namespace::default(), bucket: 5, after: Some(b"k".to_vec()) };
    assert!(place.includes(&position(4, "z")) && place.includes(&position(5, "k")));
    assert!(!place.includes(&position(5, "l")) && !place.includes(&position(6, "a")));
    let whole = Place { after: None, ..place };
    assert!(whole.includes(&position(4, "z")) && !whole.includes(&position(5, "a")));
    assert!(whole.includes(&Position { namespace: "a".into(), ..position(9, "z") }));
}

proptest! {
    #[test]
    fn records_survive_a_round_trip(
        all in prop::collection::vec((prop::collection::vec(any::<u8>(), 1..40), prop::option::of(prop::collection::vec(any::<u8>(), 0..200))), 0..40)
    ) {
        let all: Vec<Entry> =
            all.iter().map(|(key, record)| Entry { key: Blob::copy(key), record: record.as_deref().map(Blob::copy) }).collect();
        let block = seal(Kind::Records, &postcard::to_stdvec(&all).unwrap());
        let (kind, plain) = open(&block).unwrap();
        prop_assert_eq!((kind, entries(&plain).unwrap()), (Kind::Records, all));
    }

    #[test]
    fn whatever_is_read_there_is_no_panic(bytes in prop::collection::vec(any::<u8>(), 0..400), text in "\\PC{0,200}") {
        drop(open(&bytes));
        drop(entries(&bytes.clone().into()));
        drop(Manifest::decode(&bytes));
        drop(Manifest::decode(text.as_bytes()));
        // Also decode arbitrary bytes inside a block with valid checksums.
        let block = seal(Kind::Records, &bytes);
        drop(open(&block).map(|(_, plain)| entries(&plain)));
    }
}
