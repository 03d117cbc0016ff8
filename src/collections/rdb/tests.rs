//! Tests that dumps round-trip, that compact encodings decode as Redis documents them, and that no input panics.

use bytes::Bytes;
use dynamomini_model::limits;
use proptest::prelude::*;

use super::packed::{decompress_lzf, intset, listpack, ziplist, zipmap};
use super::testing::{AOF_BASE, OLD_STREAM, REDIS_8, VALKEY_9, payload, read, read_chunks};
use super::*;
use crate::stream::{Consumer, Group, PendingEntry, Stream, StreamEntry, StreamId};
use crate::{Value, by_score};

/// The checksum field of a dump whose server did not compute a checksum.
const NO_CHECKSUM: &[u8] = &[0; 8];

fn values(items: Vec<Item>) -> Vec<DumpValue> {
    items.into_iter().filter_map(|item| if let Item::Key(key) = item { Some(key.value) } else { None }).collect()
}

fn string(text: &'static str) -> DumpValue {
    DumpValue::Value(Value::String(text.into()))
}

fn texts(members: Option<Vec<Bytes>>) -> Vec<String> {
    members.unwrap().iter().map(|member| String::from_utf8_lossy(member).into_owned()).collect()
}

#[test]
fn checksum_matches_redis() {
    let mut crc = CRC_64.digest();
    crc.update(b"1234");
    crc.update(b"56789");
    assert_eq!(crc.finalize(), 0xe9c6_d914_c4b8_d9ca);
}

#[test]
fn decodes_compact_encodings() {
    // The example from Redis's description of ziplists: 2 and 5, encoded as immediate integers.
    let zip = b"\x0f\0\0\0\x0c\0\0\0\x02\0\0\xf3\x02\xf6\xff";
    assert_eq!(texts(ziplist(&Bytes::from_static(zip), 100)), ["2", "5"]);
    let zip = b"\0\0\0\0\0\0\0\0\0\0\0\xfe\xff\0\xc0\x00\x80\0\xf0\xff\xff\x7f\0\x02hi\xfe\0\0\0\0\x40\x01x\xff";
    assert_eq!(texts(ziplist(&Bytes::from_static(zip), 100)), ["-1", "-32768", "8388607", "hi", "x"]);
    let pack = b"\0\0\0\0\0\0\x7f\x01\xdf\xff\x02\x82hi\x03\xf1\x00\x80\x03\xf2\xa0\x86\x01\x04\xe0\x01x\x03\xff";
    assert_eq!(texts(listpack(&Bytes::from_static(pack), 100)), ["127", "-1", "hi", "-32768", "100000", "x"]);
    let set = b"\x02\0\0\0\x02\0\0\0\xff\xff\x01\0";
    assert_eq!(texts(intset(&Bytes::from_static(set), 100)), ["-1", "1"]);
    let map = b"\x02\x01a\x02\x01hi?\x01b\x00\x00\xff";
    assert_eq!(texts(zipmap(&Bytes::from_static(map), 100)), ["a", "hi", "b", ""]);
    assert_eq!(decompress_lzf(b"\x00a\xe0\x01\x00", 11).unwrap(), "aaaaaaaaaaa");
    assert_eq!(decompress_lzf(b"\x00a\xe0\x01\x00", 10), None);
    assert_eq!(decompress_lzf(b"\x00a\x20\x05", 4), None, "the back-reference points before the start");
}

#[test]
fn listpack_accepts_both_widths_of_a_boundary_length() {
    // With its five-byte header, the entry is 16,383 bytes long.
    let element = "x".repeat(16_378);
    for trailer in [&b"\x7f\xff"[..], b"\x00\xff\xff"] {
        let pack = [b"\0\0\0\0\0\0\xf0\xfa\x3f\0\0", element.as_bytes(), trailer, b"\x07\x01\xff"].concat();
        assert_eq!(texts(listpack(&pack.into(), 100)), [&element, "7"]);
    }
}

#[test]
fn skips_unsupported_values() {
    let module = b"\x07\x01m\x81\x45\xe2\x52\x38\xdf\x91\x2c\x03\x02\x07\x05\x01x\x00";
    let array = b"\x1c\x01a\x01\x00\x05\x00\x01x";
    let dump = [b"REDIS0011\xfa\x01a\x01b\xfe\x03", &module[..], array, b"\x00\x01k\xc0\xfe\xff", NO_CHECKSUM].concat();
    let items = read(&dump, 7).unwrap();
    assert!(items.iter().all(|item| matches!(item, Item::Key(DumpKey { database: 3, .. }))));
    let unsupported = |description: &str| DumpValue::Unsupported(description.to_owned());
    assert_eq!(values(items), [unsupported("of the module type ReJSON-RL"), unsupported("an array"), string("-2")]);
    assert_eq!(read(b"RADIS0011", 100), Err(RdbError::NotADump));
    assert_eq!(read(&dump[..dump.len() - 1], 100), Err(RdbError::Truncated));
}

fn stream_in(dump: &[u8]) -> Stream {
    let decode = |value| match value {
        DumpValue::Value(Value::Stream(members)) => Stream::from_members(&members).ok(),
        _ => None,
    };
    values(read(dump, 100).unwrap()).into_iter().find_map(decode).unwrap()
}

#[test]
fn reads_streams_of_current_servers() {
    // In the dump of Redis, the first entry was released with `XNACK`.
    for (dump, length, first_owner) in [(REDIS_8, 3, ""), (VALKEY_9, 2, "consumer")] {
        let Stream { entries, entries_added, groups, .. } = stream_in(dump);
        assert_eq!((entries.len() as u64, entries_added), (length, length));
        assert_eq!(entries[1], StreamEntry { id: StreamId { ms: 2, seq: 1 }, fields: vec![("b".into(), "2".into())] });
        assert_eq!((groups[0].last_id, groups[0].entries_read), (entries[1].id, Some(2)));
        let pending: Vec<_> = groups[0].pending.iter().map(|entry| (entry.id.ms, entry.consumer.clone())).collect();
        assert_eq!(pending, [(1, Bytes::from(first_owner)), (2, Bytes::from("consumer"))]);
    }
}

#[test]
fn reads_streams_of_redis_5() {
    let id = StreamId { ms: 1, seq: 2 };
    let group = Group {
        name: "g".into(),
        last_id: id,
        entries_read: Some(1),
        consumers: vec![Consumer { name: "c".into(), seen_ms: 8 }],
        pending: vec![PendingEntry { id, consumer: "c".into(), delivered_ms: 7, deliveries: 3 }],
    };
    let entries = vec![StreamEntry { id, fields: vec![("a".into(), "b".into())] }];
    let expected = Stream { entries, last_id: id, entries_added: 1, groups: vec![group], ..Stream::default() };
    let dump = [&b"REDIS0009\x0f\x01k"[..], &OLD_STREAM[1..], b"\xff", NO_CHECKSUM].concat();
    assert_eq!(stream_in(&dump), expected);
}

/// Redis loads such a stream, so it must cost neither the stream nor the keys after it.
#[test]
fn ignores_the_stored_length_of_a_stream() {
    // The length follows the listpack of the only node, and precedes the last ID.
    let offset = 1 + OLD_STREAM.windows(4).position(|bytes| bytes == b"\xff\x01\x01\x02").unwrap();
    let dump_with_length = |length: u8| {
        let mut stream = OLD_STREAM.to_vec();
        stream[offset] = length;
        [&b"REDIS0009\x0f\x01k"[..], &stream[1..], b"\x00\x01s\x01v\xff", NO_CHECKSUM].concat()
    };
    let expected = stream_in(&dump_with_length(1));
    assert_eq!(expected.entries.len(), 1);

    for length in [0, 3] {
        let dump = dump_with_length(length);
        assert_eq!(stream_in(&dump), expected, "length {length}");
        assert_eq!(values(read(&dump, 100).unwrap())[1..], [string("v")], "length {length}");
    }
}

/// The budget can run out anywhere in a stream, and the parser must still find its end.
#[test]
fn streams_round_trip_or_exceed_the_budget() {
    let mut stream = stream_in(REDIS_8);
    let long_name = Bytes::from("n".repeat(1_000));
    for seq in 0..10 {
        stream.last_id = StreamId { ms: u64::MAX, seq };
        stream.entries.push(StreamEntry { id: stream.last_id, fields: vec![(long_name.clone(), Bytes::new())] });
        stream.entries_added += 1;
    }
    let value = stream.to_value().unwrap();
    let mut writer = Writer::default();
    writer.key(b"k", &value, None).unwrap();
    let dump = Bytes::from(writer.end());
    let read_within = |limit: u64| {
        let mut parser = Parser::new(Box::new(std::iter::once(Ok(dump.clone())))).unwrap();
        parser.set_entry_limit(limit);
        values(std::iter::from_fn(|| parser.next_item().unwrap()).collect()).remove(0)
    };
    let needed = (0..30_000).step_by(16).find(|limit| read_within(*limit) != DumpValue::TooLarge).unwrap();
    assert_eq!(read_within(needed), DumpValue::Value(value));
    assert!(needed > 15_000, "each entry is charged for the name that it shares with others");
}

#[test]
fn payload_is_not_read_beyond_the_budget() {
    // The third element of the list is missing.
    let truncated = Payload::new(&payload(b"\x01\x03\x01a\x01b", 9)).unwrap();
    assert_eq!(truncated.decode(200), Ok((DumpValue::TooLarge, 200)));
    assert_eq!(truncated.decode(1_000), Err(RdbError::Truncated));
}

#[test]
fn opcode_243_depends_on_the_server() {
    let key = [b"\x00\x01k\x01v\xff", NO_CHECKSUM].concat();
    for start in [&b"REDIS0013\xf3\x01name\x05\x02xy\x00"[..], b"VALKEY080\xf3\x03job\x01\x05\x09"] {
        let items = read(&[start, &key].concat(), 3).unwrap();
        assert!(matches!(items[0], Item::Other(_)));
        assert_eq!(values(items), [string("v")]);
    }
}

#[test]
fn unknown_type_error_names_the_server() {
    let error = read(b"REDIS0099\xfa\x09redis-ver\x0599.10\x63", 100).unwrap_err().to_string();
    assert!(error.starts_with("the dump (RDB version 99, written by Redis 99.10) has an entry of unknown type 99"));
    assert!(matches!(read(b"VALKEY080\x18", 100), Err(RdbError::UnknownType(24, _))));
}

#[test]
fn validates_the_end_of_a_dump() {
    let with_tail = |tail: &[u8]| read(&[REDIS_8, tail].concat(), 100).map(drop);
    assert_eq!(with_tail(b""), Ok(()));
    assert_eq!(with_tail(&[b'e'; 40]), Ok(()), "the end marker of a diskless transfer may follow the dump");
    assert_eq!(with_tail(&[b'e'; 41]), Err(RdbError::TrailingData));
    assert_eq!(with_tail(REDIS_8), Err(RdbError::TrailingData));
    assert_eq!(with_tail(b"*2\r\n$3\r\nDEL\r\n$1\r\nk\r\n"), Err(RdbError::AppendOnlyFile));
    assert_eq!(
        values(read(b"REDIS0004\x00\x01k\x01v\xff", 100).unwrap()),
        [string("v")],
        "dumps before format version 5 must be accepted without a checksum"
    );

    let mut corrupt = REDIS_8.to_vec();
    *corrupt.last_mut().unwrap() ^= 1;
    assert_eq!(read(&corrupt, 100), Err(RdbError::ChecksumMismatch));
}

#[test]
fn append_only_files_fail_before_the_first_key() {
    for file in [AOF_BASE, b"REDIS0009\xfa\x0caof-preamble\xc0\x01\x00\x01k\x01v"] {
        let mut parser = Parser::new(Box::new([Ok(Bytes::from_static(file))].into_iter())).unwrap();
        assert_eq!(parser.next_item(), Err(RdbError::AppendOnlyFile));
    }
}

#[test]
fn skips_oversized_values_and_continues() {
    // The value is a list of strings, each of which fits the budget.
    let count = u8::try_from(limits::RDB_ENTRY_MAX / (1 << 20) + 1).unwrap();
    let element = Bytes::from([&b"\x80\x00\x10\x00\x00"[..], &vec![7; 1 << 20]].concat());
    let start = Bytes::from([&b"REDIS0009\x01\x01l"[..], &[count]].concat());
    // This string claims to decompress to 4 GiB.
    let bomb = b"\x00\x01b\xc3\x01\x80\xff\xff\xff\xff\x00";
    let end = Bytes::from([bomb, &b"\x00\x01k\x01v\xff"[..], NO_CHECKSUM].concat());
    let chunks = [start].into_iter().chain(std::iter::repeat_n(element, count.into())).chain([end]);
    assert_eq!(values(read_chunks(chunks).unwrap()), [DumpValue::TooLarge, DumpValue::TooLarge, string("v")]);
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
            writer.key(key, value, *expires_at).unwrap();
            dump.extend(writer.take());
        }
        dump.extend(writer.end());
        let key = |(key, value, expires_at)| Item::Key(DumpKey { database: 0, key, value: DumpValue::Value(value), expires_at });
        let expected: Vec<Item> = keys.into_iter().map(key).collect();
        prop_assert_eq!(read(&dump, chunk_len).unwrap(), expected);
    }

    #[test]
    fn arbitrary_input_does_not_panic(type_byte in any::<u8>(), rest in prop::collection::vec(any::<u8>(), 0..300)) {
        let dump = [&b"REDIS0009"[..], &[type_byte, 1, b'k'], &rest].concat();
        drop(read(&dump, 1_000));
        let packed = Bytes::from(rest);
        drop((ziplist(&packed, 100), listpack(&packed, 100), intset(&packed, 100), zipmap(&packed, 100), decompress_lzf(&packed, 1_000)));
    }

    #[test]
    fn mutated_dumps_are_rejected(is_valkey: bool, index: prop::sample::Index, flip in 1..=u8::MAX) {
        let mut dump = if is_valkey { VALKEY_9 } else { REDIS_8 }.to_vec();
        // Changing a byte of the header may lower the format version below 5, and such versions have no checksum. The
        // dump is rejected in that case too, because its checksum bytes then count as trailing data.
        let index = index.index(dump.len());
        dump[index] ^= flip;
        prop_assert!(read(&dump, 64).is_err());
    }
}
