//! Tests the parsing of import files. Every supported JSON layout, compression and text encoding must yield the same
//! keys. An unsupported format must be rejected as a whole, and no input may cause a panic.

use std::io::{Cursor, Read, Write};

use bytes::Bytes;
use dynamomini_collections::rdb::testing::{AOF_BASE, REDIS_8};
use dynamomini_common::text::encodings;
use flate2::Compression;
use flate2::write::GzEncoder;
use proptest::prelude::*;
use serde_json::json;

use super::*;

/// The key and first value of an entry, or its error.
type Outcome = Result<(Bytes, Bytes), String>;

/// Returns one byte per read, like a slow pipe.
struct Trickle(Cursor<Vec<u8>>);

impl Read for Trickle {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        (&mut self.0).take(1).read(buffer)
    }
}

fn open(input: impl Read + 'static) -> anyhow::Result<ImportEntries> {
    ImportEntries::new(Source::new(Box::new(input), "input".to_owned())?, None)
}

fn read(bytes: impl AsRef<[u8]>) -> anyhow::Result<Vec<Outcome>> {
    let mut entries = open(Trickle(Cursor::new(bytes.as_ref().to_vec())))?;
    let mut outcomes = Vec::new();
    while let Some(entry) = entries.source().next(0)? {
        outcomes.push(
            entry
                .writes
                .map(|writes| (writes.key, writes.values.first().map(|first| first.value.clone()).unwrap_or_default())),
        );
    }
    Ok(outcomes)
}

fn error(bytes: impl AsRef<[u8]>) -> String {
    format!("{:#}", read(bytes).unwrap_err())
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

/// Returns the objects as JSON lines, as compact and indented arrays, and as indented objects.
fn layouts(objects: &[serde_json::Value]) -> [String; 4] {
    [
        objects.iter().map(|object| format!("{object}\r\n")).collect(),
        json!(objects).to_string(),
        format!("{:#}\n", json!(objects)),
        objects.iter().map(|object| format!("{object:#}\n")).collect(),
    ]
}

#[test]
fn reads_gzip_with_several_members() {
    let line = br#"{"key":"a","value":"1"}
"#;
    assert_eq!(read([gzip(line), gzip(line)].concat()).unwrap().len(), 2);
    assert_eq!(read(gzip(REDIS_8)).unwrap(), read(REDIS_8).unwrap());

    let compressed = gzip(&line.repeat(1_000));
    assert!(error(&compressed[..compressed.len() - 1]).contains("gzip"));
}

#[test]
fn rejects_unsupported_formats() {
    let tar = [&b"all.jsonl"[..], &[0; 248], b"ustar\n{\"key\":\"a\",\"value\":\"1\"}"].concat();
    let unmarked = |to_bytes: fn(u16) -> [u8; 2]| -> Vec<u8> {
        r#"{"key":"a","value":"1"}"#.encode_utf16().flat_map(to_bytes).collect()
    };
    let cases: [&[u8]; 16] = [
        b"Export of Monday, 9:00\n{\"key\":\"a\",\"value\":\"1\"}",
        b"key,value\na,1\n",
        b"\xef\xbb\xbfREGION;VALUE\r\n",
        b"\xff\xfek\0\t\0v\0",
        b"<?xml version",
        b"[[\"a\",\"1\"]]",
        b"*2\r\n$6\r\nSELECT\r\n$1\r\n0\r\n*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$7\r\n{\"a\":1}\r\n",
        b"#TS:1700000000\r\n*2\r\n",
        b"file appendonly.aof.1.base.rdb seq 1 type b\n",
        b"\x28\xb5\x2f\xfd",
        b"DMBACKUP\x01\0\0\0",
        &tar,
        &[0; 100],
        b"Verbose prose",
        &unmarked(u16::to_le_bytes),
        &unmarked(u16::to_be_bytes),
    ];
    for bytes in cases {
        for error in [error(bytes), error(gzip(bytes))] {
            assert!(error.starts_with("input has an unsupported format; expected JSON"), "{error}");
        }
    }
    for error in [error(AOF_BASE), error(gzip(AOF_BASE))] {
        assert!(error.contains("this is a Redis append-only file"), "{error}");
    }
}

#[test]
fn invalid_utf8_after_byte_order_mark_is_not_replaced() {
    let outcomes = read(b"\xef\xbb\xbf{\"key\":\"gr\xf6\xdfe\",\"value\":\"1\"}").unwrap();
    assert!(outcomes[0].as_ref().unwrap_err().contains("not UTF-8"), "{outcomes:?}");
}

#[test]
fn invalid_elements_fail_on_their_own() {
    let outcomes = read("[\n{\"key\":\"a\",\"value\":1},\n7, {\"key\":\"b\",\"value\":\"]\"}]").unwrap();
    assert!(outcomes[0].as_ref().unwrap_err().starts_with("element 1 (line 2) "), "{outcomes:?}");
    assert_eq!(outcomes[1..], [Err("element 2 (line 3) is not a JSON object".into()), Ok(("b".into(), "]".into()))]);

    let outcomes = read("{\"key\":\n{\"key\":\"a\",\"value\":\"1\"}\nEnd of the export").unwrap();
    assert!(outcomes[0].as_ref().unwrap_err().starts_with("line 1 is invalid"), "{outcomes:?}");
    assert_eq!(outcomes[1..], [Ok(("a".into(), "1".into())), Err("line 3 is not a JSON object".into())]);
}

#[test]
fn truncated_arrays_fail() {
    let array = r#"[{"key":"a","value":"1"},{"key":"b","value":"2"}]"#;
    for length in 1..array.len() {
        assert!(error(&array[..length]).contains("truncated"), "{length}");
    }
    assert!(error(format!("{array} more")).contains("after the end of the array"));
    assert_eq!(read(array.repeat(2)).unwrap().len(), 4);
    for empty in ["", "\n", "[]", "\u{feff}[ ]\n"] {
        assert_eq!(read(empty).unwrap(), []);
    }
}

#[test]
fn arrays_are_streamed() {
    // The input never ends, so a reader that buffered the array would not return.
    let mut entries = open(Cursor::new(r#"[{"key":"a","value":"1"},"#).chain(std::io::repeat(b' '))).unwrap();
    assert_eq!(entries.source().next(0).unwrap().unwrap().name, "a");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn all_layouts_and_encodings_give_the_same_keys(
        pairs in prop::collection::vec(("\\PC{1,8}", r#"[\[\]{}",\\\n é😀]{0,12}"#), 1..4)
    ) {
        let objects: Vec<_> = pairs.iter().map(|(key, value)| json!({"key": key, "value": value})).collect();
        let expected: Vec<Outcome> = pairs.into_iter().map(|(key, value)| Ok((key.into(), value.into()))).collect();
        for bytes in layouts(&objects).iter().flat_map(|text| encodings(text)) {
            prop_assert_eq!(&read(gzip(&bytes)).unwrap(), &expected);
            prop_assert_eq!(&read(bytes).unwrap(), &expected);
        }
    }
}

proptest! {
    #[test]
    fn mutated_input_terminates_without_panicking(
        seed in 0..4_usize,
        compress: bool,
        edits in prop::collection::vec(
            (any::<prop::sample::Index>(), prop_oneof![any::<u8>(), prop::sample::select(&b"[]{}\",\\\n"[..])]),
            1..6,
        ),
    ) {
        let objects = [json!({"key": "a", "value": "1", "ttl": "1h"}), json!({"key": "b", "siblings": [{"value": "x"}]})];
        let text = layouts(&objects)[seed].clone().into_bytes();
        let mut bytes = if compress { gzip(&text) } else { text };
        for (index, byte) in edits {
            *index.get_mut(&mut bytes) = byte;
        }
        drop(read(bytes));
    }
}
