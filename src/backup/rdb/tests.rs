//! Tests that dumps round-trip, that compact encodings decode as Redis documents them, and that no input panics.

use bytes::Bytes;
use proptest::prelude::*;

use super::packed::{decompress_lzf, intset, listpack, ziplist};
use super::*;
use crate::model::collection::{Value, by_score};

/// Parses all keys and the end marker of a dump, supplying the input in chunks of `chunk_len` bytes.
fn read(dump: &[u8], chunk_len: usize) -> Result<Vec<Item>, RdbError> {
    let mut reader = Parser::default();
    let mut items = Vec::new();
    let mut from = 0;
    let mut available = chunk_len;
    loop {
        match reader.next(&Bytes::copy_from_slice(&dump[from..dump.len().min(available)])) {
            Ok((item @ Item::End(_), _)) => {
                items.push(item);
                return Ok(items);
            }
            Ok((item, consumed)) => {
                from += consumed;
                items.extend(Some(item).filter(|item| *item != Item::Metadata));
            }
            Err(RdbError::Truncated) if available < dump.len() => available += chunk_len,
            Err(error) => return Err(error),
        }
    }
}

fn texts(members: Option<Vec<Bytes>>) -> Vec<String> {
    members.unwrap().iter().map(|member| String::from_utf8_lossy(member).into_owned()).collect()
}

#[test]
fn checksum_matches_redis() {
    let mut crc = Crc::default();
    crc.add(b"1234");
    crc.add(b"56789");
    assert_eq!(crc.value(), 0xe9c6_d914_c4b8_d9ca);
}

#[test]
fn decodes_compact_encodings() {
    // The example from Redis's description of ziplists: 2 and 5, encoded as immediate integers.
    let zip = b"\x0f\0\0\0\x0c\0\0\0\x02\0\0\xf3\x02\xf6\xff";
    assert_eq!(texts(ziplist(&Bytes::from_static(zip))), ["2", "5"]);
    let zip = b"\0\0\0\0\0\0\0\0\0\0\0\xfe\xff\0\xc0\x00\x80\0\xf0\xff\xff\x7f\0\x02hi\xfe\0\0\0\0\x40\x01x\xff";
    assert_eq!(texts(ziplist(&Bytes::from_static(zip))), ["-1", "-32768", "8388607", "hi", "x"]);
    let pack = b"\0\0\0\0\0\0\x7f\x01\xdf\xff\x02\x82hi\x03\xf1\x00\x80\x03\xf2\xa0\x86\x01\x04\xe0\x01x\x03\xff";
    assert_eq!(texts(listpack(&Bytes::from_static(pack))), ["127", "-1", "hi", "-32768", "100000", "x"]);
    let set = b"\x02\0\0\0\x02\0\0\0\xff\xff\x01\0";
    assert_eq!(texts(intset(&Bytes::from_static(set))), ["-1", "1"]);
    assert_eq!(decompress_lzf(b"\x00a\xe0\x01\x00", 11).unwrap(), "aaaaaaaaaaa");
    assert_eq!(decompress_lzf(b"\x00a\xe0\x01\x00", 10), None);
    assert_eq!(decompress_lzf(b"\x00a\x20\x05", 4), None, "the back-reference points before the start");
}

#[test]
fn skips_unsupported_values() {
    let module = b"\x07\x01m\x05\x02\x07\x05\x01x\x00";
    let stream = b"\x0f\x01s\x01\x01k\x01p\x01\x02\x03\x01\x01g\x04\x05\x00\x01\x01c12345678\x01abcdefghijklmnop";
    let dump = [b"REDIS0011\xfa\x01a\x01b\xfe\x03", &module[..], stream, b"\x00\x01k\xc0\xfe\xff12345678"].concat();
    let items = read(&dump, 7).unwrap();
    let value_of = |item: &Item| match item {
        Item::Key { database: 3, value, .. } => Some(value.clone()),
        _ => None,
    };
    let values: Vec<DumpValue> = items.iter().filter_map(value_of).collect();
    let last = DumpValue::Value(Value::String("-2".into()));
    assert_eq!(values, [DumpValue::Unsupported("module value"), DumpValue::Unsupported("stream"), last]);
    let hash = read(b"VALKEY080\x16\x01h\x01\x01f\x01v\xff\xff\xff\xff\xff\xff\xff\xff\xff12345678", 100).unwrap();
    let value = DumpValue::Value(Value::Hash(vec![("f".into(), "v".into())]));
    assert!(matches!(&hash[0], Item::Key { value: found, .. } if *found == value), "{hash:?}");
    assert_eq!(read(b"REDIS0011\x63\x01k", 100), Err(RdbError::UnknownType(0x63)));
    assert_eq!(read(b"RADIS0011", 100), Err(RdbError::NotADump));
    assert_eq!(read(&dump[..dump.len() - 1], 100), Err(RdbError::Truncated));
}

fn bytes() -> impl Strategy<Value = Bytes> {
    prop::collection::vec(any::<u8>(), 0..100).prop_map(Bytes::from)
}

fn value() -> impl Strategy<Value = Value> {
    let members = || prop::collection::vec(bytes(), 1..80);
    prop_oneof![
        bytes().prop_map(Value::String),
        prop::collection::vec((bytes(), bytes()), 1..20).prop_map(Value::Hash),
        members().prop_map(Value::Set),
        members().prop_map(Value::List),
        prop::collection::vec((-1e9..1e9, bytes()), 1..20).prop_map(|mut members| {
            members.sort_by(by_score);
            Value::SortedSet(members)
        }),
    ]
}

proptest! {
    #[test]
    fn dumps_round_trip(keys in prop::collection::vec((bytes(), value(), any::<Option<u64>>()), 0..8), chunk_len in 1..500_usize) {
        let mut writer = Writer::default();
        let mut dump = Vec::new();
        for (key, value, expires_at) in &keys {
            writer.key(key, value, *expires_at);
            dump.extend(writer.take());
        }
        dump.extend(writer.end());
        let mut crc = Crc::default();
        crc.add(&dump[..dump.len() - 8]);
        let key = |(key, value, expires_at)| Item::Key { database: 0, key, value: DumpValue::Value(value), expires_at };
        let mut expected: Vec<Item> = keys.into_iter().map(key).collect();
        expected.push(Item::End(crc.value()));
        prop_assert_eq!(read(&dump, chunk_len).unwrap(), expected);
    }

    #[test]
    fn arbitrary_input_does_not_panic(type_byte in any::<u8>(), rest in prop::collection::vec(any::<u8>(), 0..300)) {
        let dump = [&b"REDIS0009"[..], &[type_byte, 1, b'k'], &rest].concat();
        drop(read(&dump, 1_000));
        let packed = Bytes::from(rest);
        drop((ziplist(&packed), listpack(&packed), intset(&packed), decompress_lzf(&packed, 1_000)));
    }
}
