//! Tests that the format is stable, round-trips, and detects corruption at any offset.

use bytes::Bytes;
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::record;
use dynamomini_model::types::{Bucket, Namespace};
use dynamomini_wire::blob::Blob;
use proptest::prelude::*;

use crate::tests::metadata;
use crate::*;

fn entry(key: &str, record: Option<&[u8]>) -> Entry {
    Entry { key: Blob::copy(key.as_bytes()), record: record.map(Blob::copy) }
}

fn decode_block(block: &[u8]) -> Result<(BlockKind, Bytes), FormatError> {
    let header: &[u8; BLOCK_HEADER_LEN] = block.first_chunk().ok_or(FormatError::Truncated)?;
    let header = BlockHeader::decode(header)?;
    header.decode_body(Bytes::copy_from_slice(&block[BLOCK_HEADER_LEN..])).map(|raw| (header.kind, raw))
}

fn hex(bytes: &[u8]) -> String {
    data_encoding::HEXLOWER.encode(bytes)
}

#[test]
fn format_is_pinned() {
    assert_eq!(hex(&file_header()), "444d4241434b555001000000");
    let raw = postcard::to_stdvec(&vec![entry("a\0k", Some(b"r")), entry("a\0l", None)]).unwrap();
    assert_eq!(hex(&raw), "020361006b0101720361006c00");
    let block = encode_block(BlockKind::Records, &raw);
    assert_eq!(hex(&block[..12]), "020000000d0000000d000000");
    assert_eq!(hex(&block[BLOCK_HEADER_LEN..]), hex(&raw), "incompressible data is stored uncompressed");
    let manifest = Manifest::new(metadata(), Scope::All, Some(3));
    let text = String::from_utf8(manifest.encode()).unwrap();
    let compact: String = text.split_whitespace().collect();
    let pinned = "{\"form\":1,\"cluster\":\"demo\",\"lineages\":[\"ff\"],\"partitions\":16,\"namespaces\":[\"default\"],\
                  \"begun_ms\":7,\"scope\":\"all\",\"after\":3,\"ended_ms\":null,\"next\":null,\"files\":[],\
                  \"checksum\":\"89ea7e5b3b9a8cd0fbbfa696b0ec3c3201d6a76dce29fd8cf632deb94abf76ff\"}";
    assert_eq!(compact, pinned);
}

#[test]
fn no_bit_flip_changes_a_manifest_unnoticed() {
    let mut manifest = Manifest::new(metadata(), Scope::All, Some(3));
    manifest.files.push(DataFile {
        name: "000001.dmb".into(),
        bytes: 99,
        sha256: "ab".into(),
        keys: 5,
        removed: 1,
        pages: None,
    });
    let encoded = manifest.encode();
    for bit in 0..8 * encoded.len() {
        let mut corrupt = encoded.clone();
        corrupt[bit / 8] ^= 1 << (bit % 8);
        assert!(!Manifest::decode(&corrupt).is_ok_and(|decoded| decoded != manifest), "bit {bit}");
    }
    let with_crlf = String::from_utf8(encoded).unwrap().replace('\n', "\r\n");
    assert_eq!(Manifest::decode(with_crlf.as_bytes()).unwrap(), manifest);
}

#[test]
fn rejects_newer_format_versions() {
    let mut header = file_header();
    assert_eq!(check_file_header(&header), Ok(()));
    header[8] = 2;
    assert_eq!(check_file_header(&header), Err(FormatError::NewerVersion(2)));
    header[0] = b'x';
    assert_eq!(check_file_header(&header), Err(FormatError::NotABackup));
    let text = Manifest::new(metadata(), Scope::All, None).encode();
    let later = String::from_utf8(text).unwrap().replace("\"form\": 1", "\"form\": 2");
    assert!(matches!(Manifest::decode(later.as_bytes()), Err(ManifestError::NewerVersion(2))));
}

#[test]
fn compresses_and_distinguishes_header_from_body_corruption() {
    let raw = vec![7; 100_000];
    let block = encode_block(BlockKind::Records, &raw);
    assert!(block.len() < 1_000, "{} bytes", block.len());
    assert_eq!(decode_block(&block).unwrap(), (BlockKind::Records, raw.into()));
    for offset in 0..block.len() {
        let mut corrupt = block.clone();
        corrupt[offset] ^= 1;
        assert_eq!(
            decode_block(&corrupt),
            Err(if offset < BLOCK_HEADER_LEN { FormatError::CorruptHeader } else { FormatError::CorruptBlock }),
            "byte {offset}"
        );
    }
}

#[test]
fn merge_step_returns_all_backups_with_the_smallest_key() {
    let position =
        |bucket, key: &'static str| KeyPosition { namespace: "a".into(), bucket: Bucket(bucket), key: key.into() };
    let (first, second) = (position(1, "z"), position(2, "a"));
    assert_eq!(merge_step(&[Some(&second), Some(&first), None, Some(&first)]), [1, 3]);
    assert_eq!(merge_step(&[Some(&second), None]), [0]);
    assert!(merge_step(&[None, None]).is_empty() && merge_step(&[]).is_empty());
}

#[test]
fn positions_follow_scan_order() {
    let hash = ClusterHash::new(&metadata().cluster);
    let partitions = metadata().partitions;
    let namespace = Namespace::default();
    let position = |key: &[u8]| metadata().position_of(&hash, &record::namespaced_key(&namespace, key)).unwrap();
    let one = position(b"one");
    assert_eq!(one.bucket, partitions.bucket_of(hash.position(&namespace, b"one")));
    assert_eq!((&*one.namespace, &one.key[..]), ("default", &b"one"[..]));
    assert_eq!(metadata().position_of(&hash, &Bytes::from_static(b"no zero")), None);
}

#[test]
fn resume_point_includes_earlier_keys() {
    let position = |bucket, key: &'static str| KeyPosition {
        namespace: "default".into(),
        bucket: Bucket(bucket),
        key: key.into(),
    };
    let point = ResumePoint { namespace: Namespace::default(), bucket: 5, after: Some(b"k".to_vec()) };
    assert!(point.includes(&position(4, "z")) && point.includes(&position(5, "k")));
    assert!(!point.includes(&position(5, "l")) && !point.includes(&position(6, "a")));
    let bucket_start = ResumePoint { after: None, ..point };
    assert!(bucket_start.includes(&position(4, "z")) && !bucket_start.includes(&position(5, "a")));
    assert!(bucket_start.includes(&KeyPosition { namespace: "a".into(), ..position(9, "z") }));
}

proptest! {
    #[test]
    fn records_survive_a_round_trip(
        entries in prop::collection::vec((prop::collection::vec(any::<u8>(), 1..40), prop::option::of(prop::collection::vec(any::<u8>(), 0..200))), 0..40)
    ) {
        let entries: Vec<Entry> =
            entries.iter().map(|(key, record)| Entry { key: Blob::copy(key), record: record.as_deref().map(Blob::copy) }).collect();
        let block = encode_block(BlockKind::Records, &postcard::to_stdvec(&entries).unwrap());
        let (kind, raw) = decode_block(&block).unwrap();
        prop_assert_eq!((kind, decode_entries(&raw).unwrap()), (BlockKind::Records, entries));
    }

    #[test]
    fn arbitrary_input_does_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..400), text in "\\PC{0,200}") {
        drop(decode_block(&bytes));
        drop(decode_entries(&bytes.clone().into()));
        drop(Manifest::decode(&bytes));
        drop(Manifest::decode(text.as_bytes()));
        // Also decode arbitrary bytes inside a block with valid checksums.
        let block = encode_block(BlockKind::Records, &bytes);
        drop(decode_block(&block).map(|(_, raw)| decode_entries(&raw)));
    }
}
