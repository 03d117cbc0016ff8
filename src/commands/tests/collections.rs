//! Commands on paged collections, with a cache that starts empty.

use std::ops::Range;

use dynamomini_collections::{Header, Inventory};
use dynamomini_model::internal_key::first_number;

use super::*;
use crate::envelope::Caller;
use crate::executor::Executor;
use crate::reply::Reply;
use crate::storage::OneKey;
use crate::table;
use crate::update::UpdateContext;

/// The work of one transaction.
#[derive(Debug)]
pub(super) struct Cost {
    pub(super) runs: usize,
    pub(super) loaded: usize,
    pub(super) written: usize,
}

/// Runs a transaction until it has no miss, as a sequencer does. Returns its replies and its cost.
pub(super) fn run_cold(map: &Arc<Map>, lines: &str) -> (String, Cost) {
    *map.cache.lock() = Some(Cache::default());
    finish_cold(map, lines)
}

/// Like [`run_cold`], but keeps the keys that the previous transaction has loaded.
fn finish_cold(map: &Arc<Map>, lines: &str) -> (String, Cost) {
    let mut runs = 0;
    loop {
        runs += 1;
        let reply = run(map, lines);
        let mut cache = map.cache.lock();
        let Cache { loaded, missed } = cache.as_mut().unwrap();
        if missed.is_empty() {
            return (reply, Cost { runs, loaded: loaded.len(), written: map.savepoint() });
        }
        loaded.extend(missed.drain(..));
        map.roll_back(0);
    }
}

/// Runs a command that gets an argument list for each number.
fn fill(map: &Arc<Map>, command: &str, numbers: Range<usize>, arguments: impl Fn(usize) -> String) -> String {
    let arguments: Vec<String> = numbers.map(arguments).collect();
    run_cold(map, &format!("{command} {}", arguments.join(" "))).0
}

#[test]
fn new_collection_may_exceed_the_limits_of_a_value() {
    let map = Arc::default();
    let count = limits::COLLECTION_MEMBERS_MAX + 1;
    assert_eq!(fill(&map, "rpush many", 0..count, |number| number.to_string()), format!(":{count}"));
    assert_eq!(run_cold(&map, "lindex many -1").0, format!("$6 {}", count - 1));
    let (reply, cost) = run_cold(&map, "dump many");
    assert!(reply.contains("for DUMP") && cost.loaded == 1, "{reply} {cost:?}");

    let large = "x".repeat(limits::VALUE_MAX / 4);
    run_cold(&map, "hset large small 1");
    assert_eq!(fill(&map, "hset large", 0..5, |number| format!("{number} {large}")), ":5");
    assert_eq!(run_cold(&map, "hlen large; hstrlen large 4").0, format!(":6 :{}", large.len()));
}

#[test]
fn large_update_waits_for_its_key() {
    let map = Arc::<Map>::default();
    *map.cache.lock() = Some(Cache::default());
    run(&map, &format!("rpush k{}", " x".repeat(2_000)));
    assert_eq!((map.misses(), map.savepoint()), (1, 0));
}

/// Returns a name of 100 bytes, so that a few thousand members need inner pages.
fn name(number: usize) -> String {
    format!("{number:0100}")
}

fn scored(number: usize) -> String {
    format!("{number} {}", name(number))
}

/// Runs a command, and checks its reply and the number of keys that it loads.
fn assert_loads(map: &Arc<Map>, line: &str, expected: &str, loaded_max: usize) {
    let (reply, cost) = run_cold(map, line);
    assert_eq!(reply, expected, "{line}");
    assert!(cost.loaded <= loaded_max && cost.runs <= 16, "{line}: {cost:?}");
}

#[test]
fn list_search_reads_up_to_its_match() {
    let map = Arc::default();
    // The list has 1,000 leaves.
    fill(&map, "rpush list", 0..20_000, name);
    assert_loads(&map, &format!("lpos list {}", name(5)), ":5", 4);
    assert_loads(&map, &format!("lpos list {}", name(1_000)), ":1000", 220);
    assert_loads(&map, &format!("lpos list {} rank -1", name(19_990)), ":19990", 5);
    assert_loads(&map, "lpos list absent", "$-1", 1_020);
    assert_loads(&map, "lpos list absent maxlen 100", "$-1", 10);
    assert_loads(&map, &format!("linsert list after {} new", name(5)), ":20001", 4);
    assert_loads(&map, "lrem list 1 new", ":1", 5);
    assert_loads(&map, &format!("lrem list -1 {}", name(19_999)), ":1", 4);
}

// The pages of the upper bound are cached, and those of the lower bound are not.
#[test]
fn range_with_one_cached_bound_reads_only_its_pages() {
    let map = Arc::default();
    fill(&map, "zadd zset", 0..5_000, scored);
    run_cold(&map, "zrange zset -1 -1");
    let (reply, cost) = finish_cold(&map, "zrangebyscore zset 4900 +inf");
    assert!(reply.starts_with("*100 ") && cost.loaded < 20, "{cost:?}");
}

#[test]
fn set_operation_reads_what_its_small_operand_needs() {
    let map = Arc::default();
    fill(&map, "sadd set", 0..10_000, name);
    fill(&map, "zadd zset", 0..10_000, scored);
    fill(&map, "sadd few", 9_998..10_001, name);
    for (line, expected) in [
        ("sintercard 2 set few", ":2"),
        ("sinterstore out few set", ":2"),
        ("sdiffstore out few set", ":1"),
        ("sinter set absent", "*0"),
        ("sdiff absent set", "*0"),
        ("zintercard 3 zset set few", ":2"),
        ("zinterstore out 2 zset few", ":2"),
        ("zdiffstore out 2 few zset", ":1"),
    ] {
        assert_loads(&map, line, expected, 24);
    }

    // Only the members that are read count towards the limit.
    let sets = " set".repeat(300);
    assert_loads(&map, &format!("sintercard 301 few{sets}"), ":2", 24);
    assert!(run_cold(&map, &format!("sunion{sets}")).0.starts_with("-ERR the values exceed"));
}

#[test]
fn set_operations_equal_a_model() {
    let mut rng = StdRng::seed_from_u64(1);
    let map = Arc::default();
    let mut sets: Vec<BTreeSet<usize>> = Vec::new();
    for (key, size) in [0, 3, 30, 60, 400, 1_500].into_iter().enumerate() {
        let members = rand::seq::index::sample(&mut rng, 2_000, size).into_vec();
        if size > 0 {
            fill(&map, &format!("sadd s{key}"), 0..size, |index| name(members[index]));
            fill(&map, &format!("zadd z{key}"), 0..size, |index| scored(members[index]));
        }
        sets.push(members.into_iter().collect());
    }

    for _ in 0..60 {
        let keys: Vec<usize> = (0..rng.random_range(1..4)).map(|_| rng.random_range(0..sets.len())).collect();
        let operation = *["inter", "inter", "diff", "union"].choose(&mut rng).unwrap();
        let mut expected = Vec::new();
        for number in 0..2_000 {
            let count = keys.iter().filter(|key| sets[**key].contains(&number)).count();
            let is_member = match operation {
                "inter" => count == keys.len(),
                "diff" => count == 1 && sets[keys[0]].contains(&number),
                _ => count > 0,
            };
            if is_member {
                expected.push((name(number), (count * number).to_string()));
            }
        }

        let run_on = |command: String, prefix: &str, options: &str| -> Vec<String> {
            let keys: Vec<String> = keys.iter().map(|key| format!("{prefix}{key}")).collect();
            let reply = run_cold(&map, &format!("{command} {}{options}", keys.join(" "))).0;
            reply.split(' ').filter(|word| !word.starts_with(['*', '$'])).map(str::to_owned).collect()
        };
        let mut names = run_on(format!("s{operation}"), "s", "");
        names.sort();
        assert!(names.iter().eq(expected.iter().map(|(name, _)| name)), "s{operation} {keys:?}");

        let words = run_on(format!("z{operation} {}", keys.len()), "z", " withscores");
        let mut pairs: Vec<(String, String)> = words.chunks(2).map(|pair| (pair[0].clone(), pair[1].clone())).collect();
        pairs.sort();
        assert!(pairs == expected, "z{operation} {keys:?}");
    }
}

#[test]
fn removal_of_most_members_costs_what_the_rest_needs() {
    for (line, rest, expected) in [
        ("ltrim k -100 -1", "llen k; lindex k 0", 9_900),
        ("ltrim k 5000 5099", "llen k; lindex k 0", 5_000),
        ("zremrangebyscore k -inf (9900", "zcard k; zrange k 0 0", 9_900),
        ("zremrangebyrank k 100 -1", "zcard k; zrange k -1 -1", 99),
    ] {
        let map = Arc::default();
        // Each tree has 500 leaves.
        if line.starts_with('l') {
            fill(&map, "rpush k", 0..10_000, name);
        } else {
            fill(&map, "zadd k", 0..10_000, scored);
        }
        let (_, cost) = run_cold(&map, &format!("expire k 5; {line}"));
        assert!(cost.loaded < 70 && cost.written < 20 && cost.runs <= 16, "{line}: {cost:?}");
        assert_eq!(*map.exempt_writes.lock(), cost.written, "{line}");

        let reply = run_cold(&map, &format!("ttl k; {rest}")).0;
        assert!(reply.starts_with(":5 :100 ") && reply.ends_with(&name(expected)), "{line}: {reply}");
    }
}

// Each tree has 1,000 leaves, and the ranges cover from 200 to 700 of them.
#[test]
fn removal_of_a_range_costs_what_its_ends_need() {
    for (line, count) in [
        ("zremrangebyscore k -inf (4000", 16_000),
        ("zremrangebyrank k 3000 16999", 6_000),
        ("zremrangebyscore k 12000 +inf", 12_000),
        ("ltrim k 7000 12999", 6_000),
    ] {
        let map = Arc::default();
        let is_list = line.starts_with('l');
        if is_list {
            fill(&map, "rpush k", 0..20_000, name);
        } else {
            fill(&map, "zadd k", 0..20_000, scored);
        }
        let (_, cost) = run_cold(&map, line);
        // The leaves next to the ends are freed at once, and an inner page of a list has up to 96 of them.
        assert!(cost.loaded < 12 && cost.written < if is_list { 200 } else { 40 }, "{line}: {cost:?}");
        assert_pages_match(&map);
        assert_loads(&map, if is_list { "llen k" } else { "zcard k" }, &format!(":{count}"), 1);
        if !is_list {
            let removed = if line.contains("+inf") { 15_000 } else { 3_500 };
            assert_loads(&map, &format!("zscore k {}", name(removed)), "$-1", 5);
            // Until its position is known, an insertion also requests the three pages that lead to the first member.
            assert_loads(&map, &format!("zadd k {}", scored(removed)), ":1", 11);
            assert_loads(
                &map,
                &format!("zscore k {}", name(removed)),
                &format!("${} {removed}", removed.to_string().len()),
                5,
            );
            assert!(run_cold(&map, "zscan k 0").1.loaded <= 6, "{line}");
            let reply = run_cold(&map, "rename k moved; copy moved k; zcard k; zintercard 2 k moved").0;
            assert_eq!(reply, format!("+OK :1 :{0} :{0}", count + 1), "{line}");
        }
    }
}

#[test]
fn remainder_of_large_members_is_not_copied() {
    let map = Arc::default();
    fill(&map, "rpush k", 0..4_000, name);
    fill(&map, "rpush k", 0..50, |_| "x".repeat(50_000));
    let id = collection_id(&map);
    let (_, cost) = run_cold(&map, "ltrim k -50 -1");
    assert!(cost.loaded < 10 && collection_id(&map) == id, "{cost:?}");
    assert_eq!(run_cold(&map, "llen k").0, ":50");
}

/// Returns the ID of the collection of the key `k`, if it has pages. A copy gets a new ID.
fn collection_id(map: &Map) -> Option<u64> {
    let entries = map.entries.lock();
    Header::decode(&entries.get(&b"k"[..])?.value).map(|header| header.id)
}

/// Checks that the collection of the key `k` has all of its pages, and no others with its ID.
fn assert_pages_match(map: &Map) {
    let id = collection_id(map);
    let entries = map.entries.lock();
    let mut inventory = Inventory::default();
    for (key, live) in entries.iter() {
        inventory.set(key, Some(&live.value));
    }
    let audit = inventory.audit();
    assert!(audit.broken.is_empty() && audit.unreferenced.iter().all(|page| first_number(page) != id));
}

/// Runs random commands on a paged collection and on one without pages. In a template, `#` stands for a number, and `@`
/// for a name. `add` refills the collection, and `read` returns all of it.
fn compare_with_one_value(add: (&str, &str), read: &str, templates: &[&str]) {
    let mut rng = StdRng::seed_from_u64(1);
    let map = Arc::default();
    let storage = OneKey::new(Some("k".into()), None, Caller { resp3: false, may_put: true, may_delete: true });
    let mut model = Executor::new(
        storage.unwrap(),
        UpdateContext { now_ms: NOW_MS, ttl_start_ms: NOW_MS, seed: 0, default_expiry: None },
    );
    let mut compare = |line: &str| {
        let args: Vec<Bytes> = line.split(' ').map(|argument| argument.to_owned().into()).collect();
        let expected = Reply::from(model.run(table::find(&args[0]).unwrap(), &args)).encode(false);
        let reply = run_cold(&map, line).0;
        assert!(reply == String::from_utf8_lossy(&expected).trim_end().replace("\r\n", " "), "{line:.80}");
        reply
    };
    let mut expand = |template: &str| -> String {
        let expand_symbol = |symbol| match symbol {
            '#' => (rng.random_range(0..2_000) >> rng.random_range(0..8)).to_string(),
            '@' => name(rng.random_range(0..2_000)),
            _ => String::from(symbol),
        };
        template.chars().map(expand_symbol).collect()
    };

    let mut copies = 0;
    for template in templates.iter().cycle().take(12 * templates.len()) {
        if compare(read).len() < 100_000 {
            compare(&expand(&format!("{}{}", add.0, add.1.repeat(1_500))));
        }
        let id = collection_id(&map);
        compare(&expand(template));
        copies += usize::from(id.is_some() && collection_id(&map) != id && map.entries.lock().contains_key(&b"k"[..]));
        assert_pages_match(&map);
    }
    compare(read);
    assert!(copies > 3, "only {copies} removals have copied their remainder");
}

#[test]
fn paged_list_equals_one_value() {
    let templates = [
        "lpos k @",
        "lpos k @ rank -2 count 2",
        "lpos k @ count 0 maxlen #",
        "linsert k before @ @",
        "lrem k 0 @",
        "lrem k -1 @",
        "ltrim k # -#",
        "ltrim k -# -1",
        "lpop k #",
        "ltrim k 7 #",
        "rpop k 14#",
    ];
    compare_with_one_value(("rpush k", " @"), "lrange k 0 -1", &templates);
}

#[test]
fn paged_sorted_set_equals_one_value() {
    let templates = [
        "zadd k # @ # @",
        "zrem k @ @ @",
        "zremrangebyscore k # #",
        "zremrangebyscore k # +inf",
        "zmscore k @ @ @ @ @ @",
        "zremrangebyrank k # -#",
        "zrank k @",
        "zpopmin k #",
        "zpopmax k 1#",
        "zrangebyscore k # #",
    ];
    compare_with_one_value(("zadd k", " # @"), "zrange k 0 -1 withscores", &templates);
}
