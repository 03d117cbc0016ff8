//! Commands on paged collections, with a cache that starts empty.

use std::ops::Range;

use super::*;

/// The work of one transaction.
#[derive(Debug)]
struct Cost {
    runs: usize,
    loaded: usize,
    written: usize,
}

/// Runs a transaction until it has no miss, as a sequencer does. Returns its replies and its cost.
fn run_cold(map: &Arc<Map>, lines: &str) -> (String, Cost) {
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

    let large = "x".repeat(limits::VALUE_MAX / 4);
    run_cold(&map, "hset large small 1");
    assert_eq!(fill(&map, "hset large", 0..5, |number| format!("{number} {large}")), ":5");
    assert_eq!(run_cold(&map, "hlen large; hstrlen large 4").0, format!(":6 :{}", large.len()));
}
