//! Stream commands on pages. `tests/resp` compares the replies on small streams with those of Redis.

use super::collections::run_cold;
use super::*;
use crate::model::collection::stream::{Consumer, Group, PendingEntry, Stream, StreamEntry, StreamId};
use crate::model::collection::{Audit, EncodedValue, Header, Inventory};

fn id(ms: u64) -> StreamId {
    StreamId { ms, seq: 0 }
}

/// Returns a stream with the IDs from 1 to `len`. The first half is pending for the consumer `c` of the group `g`.
fn half_read(len: u64) -> Stream {
    let entry = |ms| StreamEntry { id: id(ms), fields: vec![("field".into(), "value".into())] };
    let pending = |ms| PendingEntry { id: id(ms), consumer: "c".into(), delivered_ms: 1, deliveries: 1 };
    let group = Group {
        name: "g".into(),
        last_id: id(len / 2),
        entries_read: Some(len / 2),
        consumers: vec![Consumer { name: "c".into(), seen_ms: 1 }],
        pending: (1..=len / 2).map(pending).collect(),
    };
    let entries = (1..=len).map(entry).collect();
    Stream { entries, last_id: id(len), max_deleted_id: StreamId::MIN, entries_added: len, groups: vec![group] }
}

/// Stores a stream in pages under the key `s`.
fn paged(stream: &Stream) -> Arc<Map> {
    let map = Arc::<Map>::default();
    let value = EncodedValue::paged(&stream.to_value().unwrap(), 7, "s".into(), map.clone());
    for (key, page) in value.unsaved_pages() {
        map.replace(key.clone(), page.clone().map(|value| LiveValue { value, expires_at: None }));
    }
    map.replace("s".into(), Some(LiveValue { value: value.stored().clone(), expires_at: None }));
    map
}

fn assert_complete(map: &Map) {
    let mut inventory = Inventory::default();
    for (key, live) in map.entries.lock().iter() {
        inventory.set(key, Some(&live.value));
    }
    assert_eq!(inventory.audit(), Audit::default());
}

#[test]
fn ids_do_not_follow_a_clock_that_is_behind() {
    let replies = run(&Arc::default(), "xadd s * f v; xadd s 2000000-5 f v; xtrim s maxlen 0; xadd s * f v");
    assert_eq!(replies, "$9 1000000-0 $9 2000000-5 :2 $9 2000000-6");
}

#[test]
fn stream_is_a_key_like_any_other() {
    for len in [0, 1_000] {
        let map = paged(&half_read(len));
        let copies = "expire s 5; rename s a; copy a b; eval redis.call('restore','c',0,redis.call('dump','b')) 0";
        assert_eq!(run(&map, copies), ":1 +OK :1 $-1");
        assert_eq!(run(&map, "xinfo stream c full count 0"), run(&map, "xinfo stream a full count 0"));
        assert_eq!(
            run(&map, "xtrim a maxlen 0; ttl a; type a; object encoding c; scan 0 match b type stream"),
            format!(":{len} :5 +stream $6 stream *2 $1 0 *1 $1 b")
        );
    }
}

#[test]
fn only_commands_that_create_something_need_room() {
    let map = paged(&half_read(10));
    for (line, is_exempt) in [
        ("xadd s * f v", false),
        ("xgroup create s new 0", false),
        ("xgroup createconsumer s g new", false),
        ("xreadgroup group g c streams s >", true),
        ("xautoclaim s g new 0 0", true),
        ("xack s g 1", true),
        ("xdel s 1", true),
        ("xtrim s maxlen 1", true),
        ("xgroup delconsumer s g c", true),
        ("xgroup destroy s g", true),
    ] {
        run(&map, line);
        assert!(map.savepoint() > 0, "{line}");
        assert_eq!(*map.exempt_writes.lock() > 0, is_exempt, "{line}");
    }
}

#[test]
fn commands_use_few_pages_of_a_long_stream() {
    let map = paged(&half_read(40_000));
    for line in [
        "xadd s maxlen 40000 * field value",
        "xreadgroup group g c count 10 streams s >",
        "xack s g 10000",
        "xautoclaim s g d 0 5000 count 5",
        "xpending s g - + 5 d",
        "xrevrange s + - count 10",
        "xinfo stream s",
    ] {
        let (reply, cost) = run_cold(&map, line);
        assert!(!reply.starts_with('-') && cost.loaded <= 16 && cost.written <= 12, "{line}: {reply} {cost:?}");
    }

    // These rewrite one inner page at each end of their range, and leave the pages between them to the cleanup.
    for line in ["xadd s maxlen 10 * field value", "xgroup destroy s g"] {
        let (reply, cost) = run_cold(&map, line);
        assert!(!reply.starts_with('-') && cost.loaded <= 16 && cost.written <= 200, "{line}: {reply} {cost:?}");
    }
    assert_eq!(run_cold(&map, "xlen s; xinfo groups s").0, ":10 *0");
    assert_complete(&map);
}

#[test]
fn large_entry_is_written_once() {
    let map = Arc::<Map>::default();
    run(&map, &format!("xadd s * f {}", "x".repeat(100_000)));
    run(&map, "xadd s * f v; xgroup create s g 0; xreadgroup group g c streams s >");
    let history = map.history.lock();
    assert!(history.iter().all(|(_, old)| old.as_ref().is_none_or(|old| old.value.len() < 100_000)));
}

#[test]
fn repeated_keys_and_ids_are_limited() {
    let map = Arc::<Map>::default();
    run(&map, &format!("xadd s 1 f {}; xgroup create s g 0", "x".repeat(1_000_000)));
    let count = limits::REDIS_REPLY_MAX / 1_000_000 + 2;
    for line in [
        format!("xread streams{}{}", " s".repeat(count), " 0".repeat(count)),
        format!("xclaim s g c 0{} force", " 1".repeat(count)),
    ] {
        assert!(run(&map, &line).starts_with("-ERR the values exceed"), "{line}");
    }
}

// Before each command, the second map gets its stream as one value again.
#[test]
fn pages_do_not_change_replies() {
    let mut rng = StdRng::seed_from_u64(1);
    for _ in 0..4 {
        let stream = half_read(300);
        let with_pages = paged(&stream);
        let without_pages = Arc::<Map>::default();
        let mut stored = stream.to_value().unwrap().encode().unwrap();
        for step in 0..40 {
            let [a, b] = [(); 2].map(|()| rng.random_range(1..320));
            let consumer = ["c", "d", "e"].choose(&mut rng).unwrap();
            let line = match rng.random_range(0..11) {
                0 => format!("xadd s maxlen {} {} f v", 150 + a, 301 + step),
                1 => format!("xdel s {a} {b} {a}"),
                2 => format!("xtrim s minid {}", a / 4),
                3 => format!("xreadgroup group g {consumer} count {} streams s >", a / 4 + 1),
                4 => format!("xreadgroup group g {consumer} count 9 streams s {a}"),
                5 => format!("xack s g {a} {b} {a}"),
                6 => format!("xclaim s g {consumer} 0 {a} {b} {a} force"),
                7 => format!("xautoclaim s g {consumer} 0 {a} count {b}"),
                8 => format!("xgroup delconsumer s g {consumer}"),
                9 => format!("xgroup setid s g {a}"),
                _ => format!("xrevrange s {a} {b} count 70"),
            };
            let lines = format!("{line}; xinfo stream s full count 0");

            without_pages.replace("s".into(), Some(LiveValue { value: stored, expires_at: None }));
            assert_eq!(run_cold(&with_pages, &lines).0, run(&without_pages, &lines), "{line}");
            stored = without_pages.get(b"s").unwrap().value;
            if let Some(header) = Header::decode(&stored) {
                stored = EncodedValue::open(header, "s".into(), without_pages.clone()).read().encode().unwrap();
            }
        }
        assert_complete(&with_pages);
    }
}
