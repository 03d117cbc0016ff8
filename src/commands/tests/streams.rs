//! Stream commands on pages. `tests/resp` compares the replies on small streams with those of Redis.

use dynamomini_collections::stream::{Consumer, Group, PendingEntry, Stream, StreamEntry, StreamId};
use dynamomini_collections::{Audit, DECODED_MEMBERS, EncodedValue, Header, Inventory};

use super::collections::run_cold;
use super::*;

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

/// Returns a stream without entries. The IDs from 1 to `len` are pending in the group `g`, for the consumer `c` if
/// `is_own` holds and for `d` otherwise.
fn shared(len: u64, is_own: &dyn Fn(u64) -> bool) -> Stream {
    let mut stream = half_read(0);
    let group = &mut stream.groups[0];
    group.consumers.push(Consumer { name: "d".into(), seen_ms: 1 });
    for ms in 1..=len {
        let consumer = if is_own(ms) { "c" } else { "d" };
        group.pending.push(PendingEntry { id: id(ms), consumer: consumer.into(), delivered_ms: 1, deliveries: 1 });
    }
    stream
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
fn surplus_consumers_need_room() {
    let mut stream = half_read(10);
    stream.groups[0].consumers.extend((1..1_009).map(|name| Consumer { name: name.to_string().into(), seen_ms: 1 }));
    let map = paged(&stream);
    for (line, is_exempt) in [
        ("xreadgroup group g last count 1 streams s >", true),
        ("xreadgroup group g new count 1 streams s >", false),
        ("xreadgroup group g history streams s 0", false),
        ("xclaim s g claim 0 1", false),
        ("xautoclaim s g auto 0 0", false),
        ("xreadgroup group g c count 1 streams s >", true),
    ] {
        run(&map, line);
        assert!(map.savepoint() > 0, "{line}");
        assert_eq!(*map.exempt_writes.lock() > 0, is_exempt, "{line}");
    }
}

// A leaf has about 100 members, which a search must not decode again for each entry.
#[test]
fn bulk_commands_work_per_page() {
    const COUNT: usize = 2_000;
    let map = paged(&half_read(3 * COUNT as u64));
    let ids: Vec<String> = (1..=COUNT).map(|ms| ms.to_string()).collect();
    let ids = ids.join(" ");
    for line in [
        format!("xreadgroup group g c count {COUNT} streams s >"),
        format!("xreadgroup group g c count {COUNT} streams s 0"),
        format!("xautoclaim s g d 0 0 count {COUNT}"),
        format!("xpending s g - + {COUNT} d"),
        format!("xclaim s g e 0 {ids}"),
        format!("xack s g {ids}"),
        format!("xdel s {ids}"),
    ] {
        DECODED_MEMBERS.set(0);
        let (reply, cost) = run_cold(&map, &line);
        let decoded = DECODED_MEMBERS.get() / cost.runs / COUNT;
        assert!(reply.contains(&COUNT.to_string()) && !reply.starts_with('-'), "{line:.40}: {reply:.80}");
        assert!(decoded <= 50, "{line:.40}: {decoded} members for each entry");
        assert!(cost.runs <= 12 && cost.loaded + cost.written <= COUNT / 5, "{line:.40}: {cost:?}");
    }
}

#[test]
fn large_claim_continues_at_its_cursor() {
    let map = paged(&half_read(5_000));
    let first = run(&map, "xautoclaim s g d 0 0 count 10000 justid");
    assert!(first.starts_with("*3 $6 2001-0 *2000 "), "{first:.80}");
    let rest = run(&map, "xautoclaim s g d 0 2001-0 count 10000 justid");
    assert!(rest.starts_with("*3 $3 0-0 *500 "), "{rest:.80}");
}

#[test]
fn search_for_idle_entries_copies_none_of_the_others() {
    let map = paged(&shared(20_000, &|_| true));
    let (reply, cost) = run_cold(&map, &format!("xpending s g idle {NOW_MS} - + 10"));
    assert!(reply == "*0" && cost.runs <= 16, "{reply} {cost:?}");
    assert!(*map.reserved_bytes.lock() < 100_000);
    assert!(run(&map, &format!("xpending s g idle {} - + 10", NOW_MS - 1)).starts_with("*10 "));
}

#[test]
fn search_for_idle_entries_of_a_consumer_reads_one_list() {
    for period in [2_u64, 20] {
        let map = paged(&shared(6_000, &|ms| ms.is_multiple_of(period)));
        for count in [100, 6_000] {
            let all = run_cold(&map, &format!("xpending s g 50 + {count} c")).0;
            assert_eq!(run_cold(&map, &format!("xpending s g idle 1 50 + {count} c")).0, all);
        }
    }

    let map = paged(&shared(6_000, &|_| true));
    let (_, of_group) = run_cold(&map, &format!("xpending s g idle {NOW_MS} - + 100"));
    let (reply, cost) = run_cold(&map, &format!("xpending s g idle {NOW_MS} - + 100 c"));
    assert!(reply == "*0" && cost.loaded <= of_group.loaded + 12, "{reply} {cost:?} {of_group:?}");
}

#[test]
fn deleting_a_consumer_reads_only_the_ends_of_its_runs() {
    let map = paged(&shared(30_000, &|ms| ms % 10_000 != 5_000));
    let (reply, cost) = run_cold(&map, "xgroup delconsumer s g c");
    assert!(reply == ":29997" && cost.loaded <= map.entries.lock().len() / 3 + 100, "{reply} {cost:?}");
    assert_eq!(run_cold(&map, "xpending s g").0, "*4 :3 $6 5000-0 $7 25000-0 *1 *2 $1 d $1 3");
    assert_complete(&map);

    let map = paged(&shared(30_000, &|ms| ms > 3));
    let (reply, cost) = run_cold(&map, "xgroup delconsumer s g c");
    assert!(reply == ":29997" && cost.loaded <= 16 && cost.written <= 200, "{reply} {cost:?}");
    assert_complete(&map);
}

#[test]
fn deleting_a_consumer_keeps_the_entries_of_others() {
    for run_len in [1_u64, 7, 300] {
        let stream = shared(2_000, &|ms| (ms / run_len).is_multiple_of(2));
        let map = paged(&stream);
        let others = run(&map, "xpending s g - + 2000 d");
        run_cold(&map, "xgroup delconsumer s g c");
        assert_eq!(run_cold(&map, "xpending s g - + 2000").0, others);
        assert_complete(&map);
    }
}

#[test]
fn commands_on_too_many_entries_fail_without_reading_them() {
    let len = limits::STREAM_COMMAND_ENTRIES_MAX as u64 + 1;
    let entry = |ms| StreamEntry { id: id(ms), fields: vec![("f".into(), "v".into())] };
    let entries = (1..=len).map(entry).collect();
    let map = paged(&Stream { entries, last_id: id(len), entries_added: len, ..half_read(0) });
    for line in ["xrange s - +", "xrevrange s + -", "xinfo stream s full count 0", "copy s t"] {
        let (reply, cost) = run_cold(&map, line);
        assert!(reply.contains("limit of 100000") && cost.loaded <= 16, "{line}: {reply:.80} {cost:?}");
    }

    *map.cache.lock() = None;
    assert!(run(&map, "xread streams s 0").starts_with("*1 *2 $1 s *100000 "));
    assert!(run(&map, "xreadgroup group g c count 99999 streams s >").starts_with("*1 *2 $1 s *10000 "));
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
        let reply = run(&map, &line);
        assert!(reply.starts_with('*') && reply.len() < limits::REDIS_TRANSACTION_REPLY_MAX, "{line}: {reply:.80}");
    }
}

// Small entries come first, so the average size says nothing about the large ones.
#[test]
fn deliveries_end_at_a_size_and_load_little_more() {
    const SMALL: u64 = 1_000;
    const LEN: u64 = SMALL + 200;
    let large = Bytes::from(vec![b'x'; 1_000_000]);
    let mut stream = half_read(0);
    for ms in 1..=LEN {
        let value = if ms <= SMALL { "v".into() } else { large.clone() };
        stream.entries.push(StreamEntry { id: id(ms), fields: vec![("f".into(), value)] });
        stream.groups[0].pending.push(PendingEntry {
            id: id(ms),
            consumer: "c".into(),
            delivered_ms: 1,
            deliveries: 1,
        });
    }
    let map = paged(&Stream { last_id: id(LEN), entries_added: LEN, ..stream });

    let ids: Vec<String> = (1..=LEN).map(|ms| ms.to_string()).collect();
    for (line, start) in [
        ("xreadgroup group g c streams s 0".to_owned(), "*1 *2 $1 s *1005 "),
        ("xautoclaim s g d 0 0 count 2000".to_owned(), "*3 $6 1006-0 *1005 "),
        (format!("xclaim s g c 0 {}", ids.join(" ")), "*1005 "),
        ("xreadgroup group g c streams s >".to_owned(), "*1 *2 $1 s *1005 "),
        ("xreadgroup group g c streams s s > >".to_owned(), "*1 *2 $1 s *5 *2 $6 1006-0 "),
    ] {
        let (reply, cost) = run_cold(&map, &line);
        assert!(reply.starts_with(start) && cost.loaded <= 100, "{line:.40}: {reply:.80} {cost:?}");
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
