//! The patterns of `SORT`, which read keys that the command does not name.

use super::*;

#[test]
fn patterns_need_the_grant_for_each_key() {
    let map = Arc::default();
    run(&map, "rpush app:ids 1 2; mset app:1 20 app:2 10 secret:1 5");
    let run_restricted = |line| {
        let mut access = Access::default();
        access.restrict([(&b"app:"[..], |_| true)].into_iter());
        run_as(&map, access, line)
    };
    assert_eq!(run_restricted("sort app:ids by app:* get app:*"), "*2 $2 10 $2 20");
    for line in [
        "sort app:ids by secret:*",
        "sort_ro app:ids get secret:*",
        "sort app:ids get absent:*->field store app:out",
        "sort app:ids store secret:out",
    ] {
        assert!(run_restricted(line).starts_with("NOPERM"), "{line}");
    }
}

#[test]
fn patterns_load_their_keys_together() {
    let map = Arc::<Map>::default();
    run(&map, "rpush ids 1 2 3");
    *map.cache.lock() = Some(Cache { loaded: ["ids".into()].into(), missed: Vec::new() });
    run(&map, "sort ids by weight:* get name:*");
    assert_eq!(map.misses(), 6);
}

#[test]
fn pattern_for_an_impossible_key_has_no_value() {
    let line = format!("rpush ids  {}; sort ids alpha get *", "x".repeat(limits::KEY_MAX + 1));
    assert_eq!(run(&Arc::default(), &line), ":2 *2 $-1 $-1");
}

#[test]
fn repeated_values_are_limited() {
    let map = Arc::default();
    run(&map, &format!("setrange large:1 1000000 x; rpush ids{}", " 1".repeat(1_001)));
    for line in ["sort ids get large:*", "sort ids alpha by large:*", "sort ids get large:* store out"] {
        assert!(run(&map, line).starts_with("-ERR the values exceed"), "{line}");
    }
    let line = format!("sort ids{}", " get #".repeat(limits::REDIS_LISTED_MAX / 1_000));
    assert!(run(&map, &line).starts_with("-ERR the result would have more than"));
}

#[test]
fn results_reserve_their_memory() {
    let map = Arc::<Map>::default();
    run(&map, "setrange large:1 100000 x; rpush ids 1 1 1");
    for (line, bytes) in [("sort ids get large:* store out", 300_000), ("bitop not out large:1", 100_000)] {
        *map.reserved_bytes.lock() = 0;
        run(&map, line);
        assert!(*map.reserved_bytes.lock() > bytes, "{line}");
    }
}
