//! The conformance suite that every engine must pass ([`check`] and [`check_reopening`]), and shared test helpers.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::path::Path;
use std::pin::pin;
use std::time::Duration;
use std::{fs, io};

use bytes::Bytes;
use dynamomini_common::env::Env;
use dynamomini_common::limits;
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::key_range::KeyRange;
use dynamomini_model::record;
use dynamomini_model::types::{Bucket, ClusterName, Epoch, NodeId, NodeName, Partitions};
use dynamomini_model::version::{Actor, Context, NewVersion, RequestId, Siblings, Stamp};

use crate::{
    Engine, Health, KeyCursor, Mutation, ScanFilter, ScanKeys, ScanPage, StorageKey, StoreError, StoreIdentity,
};

/// Returns a store identity for tests.
pub(crate) fn identity(node: &str) -> StoreIdentity {
    StoreIdentity {
        cluster: ClusterName::new("contract").unwrap(),
        node: NodeName::new(node).unwrap(),
        buckets: Partitions::new(64).unwrap(),
    }
}

pub(crate) fn storage_key(bucket: u32, key: impl AsRef<[u8]>) -> StorageKey {
    StorageKey { bucket: Bucket(bucket), key: Bytes::copy_from_slice(key.as_ref()) }
}

pub(crate) fn put(bucket: u32, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Mutation {
    Mutation::Put { slot: storage_key(bucket, key), value: Bytes::copy_from_slice(value.as_ref()) }
}

pub(crate) fn delete(bucket: u32, key: impl AsRef<[u8]>) -> Mutation {
    Mutation::Delete { slot: storage_key(bucket, key) }
}

/// Reads one record.
pub(crate) async fn get(engine: &Engine, bucket: u32, key: impl AsRef<[u8]>) -> Option<Bytes> {
    engine.get_many(&[storage_key(bucket, key)]).await.unwrap().remove(0)
}

/// Polls until the condition holds. Panics after ten seconds on the runtime's clock.
pub(crate) async fn eventually(condition: &str, mut holds: impl AsyncFnMut() -> bool) {
    let waiting = async {
        while !holds().await {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let waited = tokio::time::timeout(Duration::from_secs(10), pin!(waiting)).await;
    assert!(waited.is_ok(), "timed out waiting until {condition}");
}

/// Copies a directory recursively. Starts over if files are created or removed during the copy.
pub(crate) fn copy_directory(from: &Path, to: &Path) {
    while !try_copy(from, to).unwrap() {
        fs::remove_dir_all(to).unwrap();
    }
}

fn try_copy(from: &Path, to: &Path) -> io::Result<bool> {
    let names = || fs::read_dir(from)?.map(|entry| Ok(entry?.file_name())).collect::<io::Result<BTreeSet<_>>>();
    fs::create_dir_all(to)?;
    let before = names()?;
    for name in &before {
        let file = from.join(name);
        let copy = to.join(name);
        if file.is_dir() {
            copy_directory(&file, &copy);
        } else if let Err(error) = fs::copy(file, copy) {
            return if error.kind() == io::ErrorKind::NotFound { Ok(false) } else { Err(error) };
        }
    }
    Ok(names()? == before)
}

/// Runs the suite against an empty engine. Some records remain afterwards.
pub(crate) async fn check(engine: &Engine) {
    // The checks build on each other's records, so their order matters.
    gets_preserve_request_order(engine).await;
    keys_and_values_are_binary_safe(engine).await;
    last_mutation_of_a_key_wins(engine).await;
    unchecked_values_are_not_marked_checked(engine).await;
    writes_with_wrong_epoch_are_rejected(engine).await;
    invalid_calls_are_rejected(engine).await;
    // This runs while the store is small, because an engine may estimate large counts.
    sizes_count_records(engine).await;
    runs_of_deletes_are_applied_in_order(engine).await;
    scans_are_ordered_and_paged(engine).await;
    scans_skip_the_excluded_range(engine).await;
    cursor_merges_buckets(engine).await;
    header_scans_omit_values(engine).await;
    scans_are_stable_under_concurrent_writes(engine).await;
    batches_are_atomic(engine).await;
    delete_bucket_leaves_other_buckets(engine).await;
    renewed_epoch_rejects_old_epoch(engine).await;
    engine.flush().await.unwrap();
    assert!(matches!(engine.health(), Health::Ok | Health::Slow { .. }), "{:?}", engine.health());
}

/// Checks that records and epoch survive a clean close and reopen.
pub(crate) async fn check_reopening<F: Future<Output = Engine>>(open: impl Fn() -> F) {
    let engine = open().await;
    let epoch = engine.epoch();
    engine.write(epoch, vec![put(1, "kept", "value"), put(2, "gone", "x")]).await.unwrap();
    engine.write(epoch, vec![delete(2, "gone")]).await.unwrap();
    let clone = engine.clone();
    engine.close().await.unwrap();
    assert!(matches!(clone.get_many(&[storage_key(1, "kept")]).await, Err(StoreError::Unavailable(_))));
    drop(clone);
    for _ in 0..2 {
        let engine = open().await;
        assert_eq!(engine.epoch(), epoch, "the epoch changed after a clean close");
        assert_eq!(get(&engine, 1, "kept").await.as_deref(), Some(&b"value"[..]));
        assert_eq!(get(&engine, 2, "gone").await, None);
        engine.close().await.unwrap();
    }
}

async fn gets_preserve_request_order(engine: &Engine) {
    let batch = (0..40u32).map(|n| put(n % 3, format!("order-{n}"), n.to_be_bytes())).collect();
    engine.write(engine.epoch(), batch).await.unwrap();
    let storage_keys: Vec<_> = (0..50u32).rev().map(|n| storage_key(n % 3, format!("order-{n}"))).collect();
    let values = engine.get_many(&storage_keys).await.unwrap();
    for (n, value) in (0..50u32).rev().zip(values) {
        assert_eq!(value.as_deref(), (n < 40).then(|| n.to_be_bytes()).as_ref().map(|bytes| &bytes[..]), "{n}");
    }
    assert_eq!(get(engine, 9, "order-1").await, None, "a key was found in another bucket");
    assert_eq!(engine.get_many(&[]).await.unwrap(), Vec::<Option<Bytes>>::new());
    engine.write(engine.epoch(), Vec::new()).await.unwrap();
}

async fn keys_and_values_are_binary_safe(engine: &Engine) {
    let all_bytes: Vec<u8> = (0..=255).collect();
    let long = vec![0xff; limits::STORE_KEY_MAX];
    let keys: [&[u8]; 6] = [b"\x00", b"\x00\x00", b"\xff", b"\xff\xff", &all_bytes, &long];
    let batch = keys.iter().map(|key| put(4, key, [key, &b"\r\n\x00"[..]].concat())).collect();
    engine.write(engine.epoch(), batch).await.unwrap();
    for key in keys {
        assert_eq!(get(engine, 4, key).await.unwrap(), [key, b"\r\n\x00"].concat(), "{key:?}");
    }
    let mut ordered: Vec<_> = keys.to_vec();
    ordered.sort();
    let page = engine.scan(Bucket(4), b"", None, 100, usize::MAX).await.unwrap();
    let found: Vec<_> = page.items.iter().map(|(key, _)| &key[..]).collect();
    assert_eq!(found, ordered);
    let page = engine.scan(Bucket(4), b"\xff", Some(b"\xff"), 100, usize::MAX).await.unwrap();
    assert_eq!(page.items.len(), 2, "expected the keys that start with 0xff and sort after 0xff");

    let large: Vec<u8> = (0..=250).cycle().take(limits::VALUE_MAX).collect();
    engine.write(engine.epoch(), vec![put(5, "large", &large), put(5, "empty", "")]).await.unwrap();
    assert_eq!(get(engine, 5, "large").await.unwrap(), large);
    assert_eq!(get(engine, 5, "empty").await.unwrap(), Bytes::new());
    engine.delete_bucket(Bucket(5)).await.unwrap();
}

async fn last_mutation_of_a_key_wins(engine: &Engine) {
    let batch =
        vec![put(6, "a", "1"), put(6, "a", "2"), delete(6, "b"), put(6, "b", "3"), put(6, "c", "4"), delete(6, "c")];
    engine.write_unsynced(engine.epoch(), batch).await.unwrap();
    assert_eq!(get(engine, 6, "a").await.as_deref(), Some(&b"2"[..]));
    assert_eq!(get(engine, 6, "b").await.as_deref(), Some(&b"3"[..]));
    assert_eq!(get(engine, 6, "c").await, None);
    engine.write(engine.epoch(), vec![delete(6, "a"), delete(6, "never was")]).await.unwrap();
    let page = engine.scan(Bucket(6), b"", None, 10, usize::MAX).await.unwrap();
    let items = vec![(Bytes::from_static(b"b"), Bytes::from_static(b"3"))];
    assert_eq!(page, ScanPage { items, ..ScanPage::default() });
}

async fn unchecked_values_are_not_marked_checked(engine: &Engine) {
    let storage_keys = [storage_key(42, "a"), storage_key(42, "b")];
    let checked = async || {
        let (stored, _) = engine.get_for_update(&storage_keys, |_| false).await.unwrap();
        stored.iter().map(|stored| stored.is_checked).collect::<Vec<_>>()
    };
    engine
        .write_checked(engine.epoch(), vec![put(42, "a", "x"), put(42, "b", "x")], Vec::new(), true, None)
        .await
        .unwrap();
    // The `is_checked` flag is kept only in the cache, so an engine without a cache reports `false` even for the values
    // that were just written as checked.
    let before = checked().await;
    engine.write(engine.epoch(), vec![put(42, "b", "y")]).await.unwrap();
    assert_eq!(checked().await, [before[0], false]);
    engine.delete_bucket(Bucket(42)).await.unwrap();
}

async fn writes_with_wrong_epoch_are_rejected(engine: &Engine) {
    for other in [Epoch(0), Epoch(engine.epoch().0 + 1), Epoch(engine.epoch().0 - 1)] {
        let batch = || vec![put(7, "refused", "x"), delete(6, "b")];
        assert_eq!(engine.write(other, batch()).await, Err(StoreError::EpochChanged));
        assert_eq!(engine.write_unsynced(other, batch()).await, Err(StoreError::EpochChanged));
    }
    assert_eq!(get(engine, 7, "refused").await, None);
    assert!(get(engine, 6, "b").await.is_some());
}

async fn invalid_calls_are_rejected(engine: &Engine) {
    let too_long = vec![1; limits::STORE_KEY_MAX + 1];
    let too_many = vec![put(7, "x", "x"); limits::STORE_CALL_MAX + 1];
    for bad in [vec![put(7, "x", ""), put(7, too_long, "")], vec![put(64, "x", "")], vec![put(7, "", "")], too_many] {
        assert!(matches!(engine.write(engine.epoch(), bad).await, Err(StoreError::Misuse(_))));
    }
    assert_eq!(get(engine, 7, "x").await, None);
    assert!(matches!(engine.delete_bucket(Bucket(64)).await, Err(StoreError::Misuse(_))));
    assert!(matches!(engine.scan(Bucket(1), b"", None, 0, 1).await, Err(StoreError::Misuse(_))));
}

async fn scans_are_ordered_and_paged(engine: &Engine) {
    let key = |n: u32| [b"p/", &n.to_be_bytes()[..]].concat();
    let batch = (0..300).map(|n| put(10, key(n), vec![7; n as usize])).collect();
    engine.write(engine.epoch(), batch).await.unwrap();
    engine.write(engine.epoch(), vec![put(10, "p", "before"), put(10, "q", "after"), put(11, "p/", "")]).await.unwrap();

    for (limit, bytes) in [(7, usize::MAX), (1000, 1), (1000, 900), (300, usize::MAX), (1, 1)] {
        let items = scan_all(engine, 10, b"p/", limit, bytes).await;
        assert_eq!(items.len(), 300, "limit {limit}, bytes {bytes}");
        for (n, (found, value)) in (0..300).zip(&items) {
            assert_eq!((&found[..], value.len()), (&key(n)[..], n as usize));
        }
    }
    let page = engine.scan(Bucket(10), b"p/", None, 1000, 900).await.unwrap();
    let total_bytes =
        |items: &[(Bytes, Bytes)]| items.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>();
    assert!(page.more && total_bytes(&page.items) >= 900, "the page ended before it was full");
    assert!(total_bytes(&page.items[..page.items.len() - 1]) < 900, "the page continued after it was full");
    let page = engine.scan(Bucket(10), b"p/", Some(b"a"), 1, usize::MAX).await.unwrap();
    assert_eq!(page.items[0].0, key(0), "a cursor that sorts before the prefix must start at the first matching key");
    let page = engine.scan(Bucket(10), b"p/", Some(b"q"), 10, usize::MAX).await.unwrap();
    assert_eq!(page, ScanPage::default(), "a cursor that sorts after the prefix must give an empty page");
    assert_eq!(scan_all(engine, 10, b"", 100, usize::MAX).await.len(), 302);
    assert_eq!(engine.scan(Bucket(12), b"", None, 10, 10).await.unwrap(), ScanPage::default());
}

async fn scans_skip_the_excluded_range(engine: &Engine) {
    let batch = ["a", "b", "c", "c1", "d", "e"].map(|key| put(56, key, "x"));
    engine.write(engine.epoch(), batch.into()).await.unwrap();

    let excluded = Bytes::from("c")..Bytes::from("d");
    for (prefix, after, limit, expected, more) in [
        ("", None, 4, &["a", "b", "d", "e"][..], false),
        ("", None, 2, &["a", "b"][..], true),
        ("", Some("a"), 2, &["b", "d"][..], true),
        ("", Some("c"), 9, &["d", "e"][..], false),
        ("", Some("d"), 9, &["e"][..], false),
        ("b", None, 1, &["b"][..], false),
        ("c", None, 9, &[][..], false),
    ] {
        let keys = ScanKeys { prefix: prefix.as_bytes(), after: after.map(str::as_bytes), excluded: Some(&excluded) };
        let page = engine.scan_filtered(Bucket(56), keys, (limit, usize::MAX), ScanFilter::All).await.unwrap();
        let found: Vec<&str> = page.items.iter().map(|(key, _)| std::str::from_utf8(key).unwrap()).collect();
        assert_eq!((&found[..], page.more), (expected, more), "{keys:?}, limit {limit}");
    }
}

/// Bucket 58 has long runs of adjacent keys, 59 and 60 have scattered ones, and 61 has none.
async fn cursor_merges_buckets(engine: &Engine) {
    let bucket_of = |number: u8| if number % 64 < 40 { 58 } else { 59 + u32::from(number % 2) };
    let all: Vec<StorageKey> = (0..=u8::MAX).map(|number| storage_key(bucket_of(number), [b'k', number])).collect();
    let batch = all.iter().map(|key| put(key.bucket.0, &key.key, "x")).collect();
    engine.write(engine.epoch(), batch).await.unwrap();

    let buckets = [58, 59, 60, 61].map(Bucket);
    let excluded = Bytes::from_static(b"k\x30")..Bytes::from_static(b"k\x90");
    for range in [KeyRange::all(), KeyRange::between(b"k\x05", b"k\xf0"), KeyRange::prefix("j")] {
        for (reverse, step) in [(false, 1), (true, 7), (false, 300), (true, 300)] {
            let is_selected = |key: &&StorageKey| range.contains(&key.key) && !excluded.contains(&key.key);
            let mut expected: Vec<StorageKey> = all.iter().filter(is_selected).cloned().collect();
            if reverse {
                expected.reverse();
            }
            let mut cursor = KeyCursor::new(engine, &buckets, &range.clone().without(Some(&excluded)), reverse);
            let mut found = Vec::new();
            while !cursor.is_at_end() {
                found.extend(cursor.next_keys(step).await.unwrap());
            }
            assert_eq!(found, expected, "{range:?}, reverse {reverse}, step {step}");
        }
    }
    assert_eq!(engine.has_keys(&buckets, &KeyRange::prefix(b"k\x29")).await.unwrap(), [false, false, true, false]);
}

/// Returns a record with this many siblings of equal size.
pub(crate) fn record_with_siblings(key: &[u8], count: u64, value_bytes: usize) -> Bytes {
    let mut state = Siblings::new();
    for number in 1..=count {
        let request = RequestId { client: u64::MAX - number, sequence: 1 };
        let value = Some(Bytes::from(vec![7; value_bytes]));
        let version = NewVersion { request, after: Vec::new(), stamp: Stamp::at(number), expires_at: None, value };
        state.put(&Context::new(), version, Actor { node: NodeId(u64::MAX - number), epoch: Epoch(1) }, 0);
    }
    record::encode(&ClusterHash::new(&identity("n1").cluster), key, &state)
}

async fn header_scans_omit_values(engine: &Engine) {
    const VALUE_BYTES: usize = 5_000;
    let usual = record_with_siblings(b"usual", 1, VALUE_BYTES);
    let long_header = record_with_siblings(b"long", 30, 10);
    let header = |record: &[u8]| record::without_values(record).map(<[u8]>::to_vec);
    let header_lengths = vec![header(&usual).unwrap().len(), header(&long_header).unwrap().len()];
    assert!(header_lengths[1] > 800, "the header must be long");
    let batch = vec![put(57, "usual", &usual), put(57, "long", &long_header)];
    engine.write_checked(engine.epoch(), batch, header_lengths, true, None).await.unwrap();

    for filter in [ScanFilter::Headers, ScanFilter::LiveHeaders(0)] {
        let read = async |key: &str| {
            let keys = ScanKeys::new(key.as_bytes(), None);
            engine.scan_filtered(Bucket(57), keys, (9, usize::MAX), filter).await.unwrap().items.remove(0).1
        };
        assert_eq!(header(&read("long").await), header(&long_header));
        let found = read("usual").await;
        assert_eq!(header(&found), header(&usual));
        // The memory engine returns references to its records, which costs nothing.
        assert!(found.len() < VALUE_BYTES / 4 || matches!(engine, Engine::Memory(_)), "{} bytes", found.len());
    }
}

/// Checks that a scan returns every unchanged record exactly once, while other records are inserted and deleted around
/// the cursor.
async fn scans_are_stable_under_concurrent_writes(engine: &Engine) {
    let steady = |n: u32| format!("s{n:04}a");
    let batch = (0..200).map(|n| put(13, steady(n), "steady")).collect();
    engine.write(engine.epoch(), batch).await.unwrap();
    let writer = async {
        for round in 0..40u32 {
            let inserted = (0..20).map(|n| put(13, format!("s{:04}b{round}", n * 10), "passing"));
            let deleted = (0..20).map(|n| delete(13, format!("s{:04}b{}", n * 10, round.wrapping_sub(1))));
            engine.write(engine.epoch(), inserted.chain(deleted).collect()).await.unwrap();
        }
    };
    let reader = async {
        for limit in [3, 17] {
            let items = scan_all(engine, 13, b"s", limit, usize::MAX).await;
            let mut sorted: Vec<_> = items.iter().map(|(key, _)| key.clone()).collect();
            sorted.sort();
            sorted.dedup();
            assert_eq!(sorted.len(), items.len(), "a key was repeated");
            let found: Vec<_> = items.into_iter().filter(|(_, value)| value == "steady").collect();
            assert_eq!(found.len(), 200, "steady keys were skipped");
        }
    };
    tokio::join!(writer, reader);
}

async fn batches_are_atomic(engine: &Engine) {
    let storage_keys: Vec<_> = (0..8).map(|n| storage_key(20 + n, "whole")).collect();
    let writer = async {
        for round in 0..60u32 {
            let batch = (0..8).map(|n| put(20 + n, "whole", round.to_be_bytes())).collect();
            engine.write(engine.epoch(), batch).await.unwrap();
        }
    };
    // A `get_many` call may see only part of a batch, because the batch may be committed between the call's eight
    // reads. But once a call has seen the batch for any key, the next call must see it for all keys.
    let reader = async {
        let mut floor = None;
        for _ in 0..60 {
            let values = engine.get_many(&storage_keys).await.unwrap();
            assert!(
                values.iter().all(|value| *value >= floor),
                "a read returned an older value than an earlier read: {values:?} is below {floor:?}"
            );
            floor = values.into_iter().max().unwrap_or_default();
        }
    };
    tokio::join!(writer, reader);
    let last = Some(Bytes::copy_from_slice(&59u32.to_be_bytes()));
    assert_eq!(engine.get_many(&storage_keys).await.unwrap(), vec![last; 8]);
}

async fn delete_bucket_leaves_other_buckets(engine: &Engine) {
    for step in 0..3 {
        let batch = (0..500).map(|n| put(31, format!("{step}-{n}"), "x")).collect();
        engine.write(engine.epoch(), batch).await.unwrap();
    }
    engine.write(engine.epoch(), vec![put(30, "\u{0}", "below"), put(32, "\u{0}", "above")]).await.unwrap();
    assert_eq!(engine.delete_bucket(Bucket(31)).await.unwrap(), 1500);
    assert_eq!(engine.delete_bucket(Bucket(31)).await.unwrap(), 0);
    assert_eq!(engine.scan(Bucket(31), b"", None, 10, 10).await.unwrap(), ScanPage::default());
    assert_eq!(get(engine, 31, "0-0").await, None);
    assert!(get(engine, 30, "\u{0}").await.is_some() && get(engine, 32, "\u{0}").await.is_some());
    engine.write(engine.epoch(), vec![put(31, "again", "x")]).await.unwrap();
    assert_eq!(scan_all(engine, 31, b"", 10, usize::MAX).await.len(), 1);
}

async fn sizes_count_records(engine: &Engine) {
    let before = engine.size().await.unwrap();
    engine.write(engine.epoch(), vec![put(40, "a", "x"), put(40, "b", "x"), put(40, "a", "y")]).await.unwrap();
    assert_eq!(engine.size().await.unwrap().keys, before.keys + 2);
    engine.write(engine.epoch(), vec![delete(40, "a"), delete(40, "never")]).await.unwrap();
    let after = engine.size().await.unwrap();
    assert_eq!(after.keys, before.keys + 1);
    assert!(after.bytes > 0);
    engine.delete_bucket(Bucket(40)).await.unwrap();
    assert_eq!(engine.size().await.unwrap().keys, before.keys);

    let system = Bucket::SYSTEM.0;
    engine.write(engine.epoch(), vec![put(system, "counted", "x"), put(system, "counted", "y")]).await.unwrap();
    assert_eq!((after.system, engine.size().await.unwrap().system), (before.system, before.system + 1));
    engine.write(engine.epoch(), vec![delete(system, "counted")]).await.unwrap();
}

async fn runs_of_deletes_are_applied_in_order(engine: &Engine) {
    let before = engine.size().await.unwrap().keys;
    let keys = || (0..limits::STORE_CALL_MAX).map(usize::to_be_bytes);
    engine.write(engine.epoch(), keys().map(|key| put(50, key, "x")).collect()).await.unwrap();
    engine.write(engine.epoch(), keys().map(|key| delete(50, key)).collect()).await.unwrap();

    let puts = [put(50, "a", "x"), put(50, "b", "x"), put(50, "c", "x"), put(51, "c", "x")];
    let deletes = [delete(50, "a"), delete(50, "a"), delete(50, "b"), delete(51, "c")];
    engine.write(engine.epoch(), puts.into_iter().chain(deletes).chain([put(50, "b", "y")]).collect()).await.unwrap();

    let page = engine.scan(Bucket(50), b"", None, 2, usize::MAX).await.unwrap();
    assert_eq!(page.items, [("b", "y"), ("c", "x")].map(|(key, value)| (Bytes::from(key), Bytes::from(value))));
    assert_eq!(get(engine, 51, "c").await, None);
    assert_eq!(engine.size().await.unwrap().keys, before + 2);
}

async fn renewed_epoch_rejects_old_epoch(engine: &Engine) {
    engine.write(engine.epoch(), vec![put(41, "old", "x")]).await.unwrap();
    let old = engine.epoch();
    let new = engine.renew_epoch(old, "the contract says so").await.unwrap();
    assert_ne!(old, new);
    let again = engine.renew_epoch(old, "a concurrent caller found the same corruption").await;
    assert_eq!(again, Err(StoreError::EpochChanged), "one epoch was renewed twice");
    assert_eq!(engine.epoch(), new);
    assert_eq!(engine.write(old, vec![put(41, "late", "x")]).await, Err(StoreError::EpochChanged));
    engine.write(new, vec![put(41, "new", "x")]).await.unwrap();
    assert_eq!(get(engine, 41, "late").await, None);
    assert!(get(engine, 41, "old").await.is_some() && get(engine, 41, "new").await.is_some());
}

/// Returns all records with the prefix, reading page by page.
pub(crate) async fn scan_all(
    engine: &Engine,
    bucket: u32,
    prefix: &[u8],
    limit: usize,
    bytes: usize,
) -> Vec<(Bytes, Bytes)> {
    let mut items: Vec<(Bytes, Bytes)> = Vec::new();
    loop {
        let after = items.last().map(|(key, _)| key.clone());
        let page = engine.scan(Bucket(bucket), prefix, after.as_deref(), limit, bytes).await.unwrap();
        assert!(page.items.len() <= limit);
        assert!(!page.items.is_empty() || !page.more, "an empty page had `more` set");
        items.extend(page.items);
        if !page.more {
            return items;
        }
    }
}

/// Returns all records outside the system bucket.
pub(crate) async fn contents(engine: &Engine) -> BTreeMap<(u32, Bytes), Bytes> {
    let mut records = BTreeMap::new();
    for bucket in 0..64 {
        for (key, value) in scan_all(engine, bucket, b"", 1000, usize::MAX).await {
            records.insert((bucket, key), value);
        }
    }
    records
}

#[tokio::test]
async fn memory_engine_passes_contract() {
    let env = Env::real();
    let memory = crate::Memory::new(&identity("n1"), &env);
    let engine = Engine::Memory(memory.clone());
    check(&engine).await;
    let before = engine.epoch();
    assert_ne!(memory.wipe(), before);
    assert_eq!(contents(&engine).await, BTreeMap::new());
    assert_eq!(engine.write(before, vec![put(1, "a", "b")]).await, Err(StoreError::EpochChanged));
}
