//! Compares paged collections with the same collections in one value or in a map.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};

use dynamomini_model::hash::ClusterHash;
use dynamomini_model::internal_key::InternalKey;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

const KEY: Bytes = Bytes::from_static(b"key");

#[derive(Debug, Default)]
struct Memory {
    pages: Mutex<BTreeMap<Bytes, Bytes>>,
    reads: AtomicUsize,
    unusable: AtomicUsize,
}

impl PageSource for Memory {
    fn page(&self, key: &[u8]) -> Option<Bytes> {
        self.reads.fetch_add(1, Ordering::Relaxed);
        self.pages.lock().get(key).cloned()
    }

    fn report_unusable_page(&self) {
        self.unusable.fetch_add(1, Ordering::Relaxed);
    }
}

impl Memory {
    fn write(&self, pages: &[(Bytes, Option<Bytes>)]) {
        for (key, page) in pages {
            match page {
                Some(page) => self.pages.lock().insert(key.clone(), page.clone()),
                None => self.pages.lock().remove(key),
            };
        }
    }

    fn store(self: &Arc<Self>, value: &EncodedValue) -> EncodedValue {
        self.write(value.unsaved_pages());
        EncodedValue::open(Header::decode(value.stored()).unwrap(), KEY, self.clone())
    }

    fn create(value: &Value) -> (Arc<Self>, EncodedValue) {
        let memory = Arc::new(Self::default());
        let paged = memory.store(&EncodedValue::paged(value, 7, KEY, memory.clone()));
        (memory, paged)
    }

    fn root(&self) -> Option<Root> {
        Some(Root::decode(&self.page(&InternalKey::Root.key(&[7]))?).unwrap())
    }

    /// Takes up to this many steps of the cleanup, and opens the collection again.
    fn clean(self: &Arc<Self>, value: &EncodedValue, steps: usize) -> EncodedValue {
        for _ in 0..steps {
            let Some(root) = self.root().filter(Root::has_backlog) else { break };
            let pages = root.clean_some(7, &**self).unwrap().pages;
            assert!(pages.len() < 400, "a step has changed {} pages", pages.len());
            self.write(&pages);
        }
        EncodedValue::open(Header::decode(value.stored()).unwrap(), KEY, self.clone())
    }

    /// Checks that the collection has all of its pages, and that there are no others.
    fn assert_complete(&self, value: &EncodedValue) {
        let mut inventory = Inventory::default();
        inventory.set(&KEY, Some(value.stored()));
        for (key, page) in self.pages.lock().iter() {
            inventory.set(key, Some(page));
        }
        assert_eq!(inventory.audit(), Audit::default());
        assert_eq!(self.unusable.load(Ordering::Relaxed), 0);
    }
}

fn name(number: u32) -> Bytes {
    format!("{number:0width$}", width = 5 + number as usize % 400).into()
}

fn value_of(kind: ValueKind, count: u32) -> Value {
    match kind {
        ValueKind::Hash => Value::Hash((0..count).map(|number| (name(number), name(1))).collect()),
        ValueKind::Set => Value::Set((0..count).map(name).collect()),
        ValueKind::SortedSet => Value::SortedSet((0..count).map(|number| (f64::from(number), name(number))).collect()),
        ValueKind::String | ValueKind::List | ValueKind::Stream => Value::List((0..count).map(name).collect()),
    }
}

/// Applies the same random change to either form of a collection.
fn change(value: &EncodedValue, seed: u64) -> EncodedValue {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut names: Vec<Bytes> = (0..rng.random_range(1..200)).map(|_| name(rng.random_range(0..4_000))).collect();
    names.sort();
    names.dedup();
    let (first, is_removal) = (rng.random_range(1..=value.len()), rng.random_bool(0.3));
    let mut edit = value.edit();
    match value.kind() {
        ValueKind::List | ValueKind::SortedSet if is_removal => edit.remove(value.span(first..first + names.len())),
        ValueKind::List => names.iter().for_each(|name| edit.insert(value.position(first - 1), Member::named(name))),
        kind => {
            value.find_all(names.iter()).into_values().for_each(|entry| edit.remove(entry.span));
            let new = names.iter().filter(|_| !is_removal);
            let mut score = || f64::from(rng.random_range(-50..50));
            match kind {
                ValueKind::SortedSet => edit.insert_sorted(new.map(|name| Member::scored(name, score())).collect()),
                ValueKind::Hash => new.for_each(|name| edit.insert(value.end(), Member::field(name, &name[1..]))),
                _ => new.for_each(|name| edit.insert(value.end(), Member::named(name))),
            }
        }
    }
    edit.apply()
}

fn normalized(value: &EncodedValue) -> Value {
    let mut value = value.read();
    match &mut value {
        Value::Hash(fields) => fields.sort(),
        Value::Set(members) => members.sort(),
        _ => {}
    }
    value
}

/// Returns the size that the members of a collection have in pages.
fn member_bytes(value: &EncodedValue) -> usize {
    let trees = if value.kind() == ValueKind::SortedSet { 2 } else { 1 };
    trees * value.members().map(|member| member.encoded_len(value.kind())).sum::<usize>()
}

#[test]
fn paged_collection_equals_inline_collection() {
    for kind in [ValueKind::Hash, ValueKind::Set, ValueKind::List, ValueKind::SortedSet] {
        let initial = value_of(kind, 1_500);
        let (memory, mut paged) = Memory::create(&initial);
        let mut inline = EncodedValue::new(&initial.encode().unwrap()).unwrap();
        for seed in 0..40 {
            (paged, inline) = (memory.store(&change(&paged, seed)), change(&inline, seed));
            assert_eq!(normalized(&paged), normalized(&inline), "{kind:?}, step {seed}");
            assert_eq!(paged.estimate_page_bytes(1), member_bytes(&inline), "{kind:?}, step {seed}");
        }
        if kind == ValueKind::SortedSet {
            let between =
                |value: &EncodedValue| value.indices_between(|low| low.score < -3.0, |high| high.score <= 9.0);
            assert_eq!(between(&paged), between(&inline));
        }

        // Freeing the collection leaves no page behind.
        let root_key = Header::decode(paged.stored()).unwrap().root_key();
        while let Some(root) = memory.page(&root_key) {
            memory.write(&Root::decode(&root).unwrap().free_some(7, &*memory).unwrap());
        }
        assert_eq!((memory.pages.lock().len(), memory.unusable.load(Ordering::Relaxed)), (0, 0), "{kind:?}");
    }
}

fn without(value: &EncodedValue, indices: Range<usize>) -> EncodedValue {
    let mut edit = value.edit();
    edit.remove(value.span(indices));
    edit.apply()
}

/// Checks a sorted set in the order of its scores, by a scan, and by looking up each of `names`.
fn assert_equals_map(paged: &EncodedValue, map: &BTreeMap<Bytes, f64>, names: &[Bytes]) {
    let mut expected: Vec<(f64, Bytes)> = map.iter().map(|(name, score)| (*score, name.clone())).collect();
    expected.sort_by(by_score);
    assert!(paged.read() == Value::SortedSet(expected));

    let mut scanned = BTreeMap::new();
    let mut cursor = 0;
    loop {
        let (members, next) = paged.scan(cursor, 300);
        for member in members {
            assert_eq!(scanned.insert(paged.part(member.name), member.score), None);
        }
        cursor = next;
        if cursor == 0 {
            break;
        }
    }
    assert!(scanned == *map);

    for name in names {
        assert_eq!(paged.member(name).map(|member| member.score), map.get(name).copied());
    }
    let found = paged.members_named(&names.iter().map(|name| &name[..]).collect());
    assert_eq!(found.len(), names.iter().filter(|name| map.contains_key(*name)).count());
}

// Removed members often return with the same score, while their stale entries still exist.
#[test]
fn sorted_set_with_deferred_removals_equals_a_map() {
    const NAMES: u32 = 2_500;
    for (seed, scores) in [(1, 1), (2, 5), (3, 100_000)] {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut map: BTreeMap<Bytes, f64> =
            (0..NAMES).map(|number| (name(number), f64::from(number % scores))).collect();
        let mut initial: Vec<(f64, Bytes)> = map.iter().map(|(name, score)| (*score, name.clone())).collect();
        initial.sort_by(by_score);
        let (memory, mut paged) = Memory::create(&Value::SortedSet(initial));

        let mut backlogs = 0;
        for _ in 0..80 {
            let amount = if map.len() < 1_200 { 1_000 } else { rng.random_range(1..60) };
            let numbers: BTreeSet<u32> = (0..amount).map(|_| rng.random_range(0..NAMES)).collect();
            let names: Vec<Bytes> = numbers.iter().map(|number| name(*number)).collect();
            paged = match if map.len() < 1_200 { 0 } else { rng.random_range(0..10) } {
                choice @ 0..3 => {
                    let mut edit = paged.edit();
                    for entry in paged.find_all(names.iter()).into_values() {
                        edit.remove(entry.span);
                        map.remove(entry.member.name);
                    }
                    let mut added = Vec::new();
                    for (number, name) in numbers.iter().zip(&names).filter(|_| choice < 2) {
                        let score = f64::from(if rng.random() { *number } else { rng.random_range(0..NAMES) } % scores);
                        map.insert(name.clone(), score);
                        added.push(Member::scored(name, score));
                    }
                    edit.insert_sorted(added);
                    memory.store(&edit.apply())
                }
                3..6 => {
                    let len = rng.random_range(100..400);
                    let last = map.len() - len;
                    let start = [0, last, rng.random_range(0..last)][rng.random_range(0..3)];
                    for member in paged.members_at(start..start + len) {
                        map.remove(member.name);
                    }
                    memory.store(&without(&paged, start..start + len))
                }
                _ => memory.clean(&paged, rng.random_range(1..8)),
            };
            backlogs += usize::from(memory.root().unwrap().has_backlog());
            assert_equals_map(&paged, &map, &names);
            memory.assert_complete(&paged);
        }
        assert!(backlogs > 20, "only {backlogs} states had a backlog");

        paged = memory.clean(&paged, 100);
        assert_equals_map(&paged, &map, &[]);
        memory.assert_complete(&paged);
        let root = memory.root().unwrap();
        assert!(!root.has_backlog());
        assert_eq!(root.by_name.len(), Some(map.len()));
    }
}

// The removal detaches pages without reading them.
#[test]
fn size_is_read_from_the_root_page() {
    for kind in [ValueKind::List, ValueKind::SortedSet] {
        let (memory, paged) = Memory::create(&value_of(kind, 3_000));
        let paged = memory.store(&without(&paged, 500..2_000));
        assert!(!memory.root().unwrap().backlog.detached.is_empty());
        memory.reads.store(0, Ordering::Relaxed);
        let bytes = paged.estimate_page_bytes(0);
        assert_eq!(memory.reads.load(Ordering::Relaxed), 1);
        assert_eq!(bytes, member_bytes(&paged));
        assert_eq!(memory.clean(&paged, 100).estimate_page_bytes(1), bytes);
    }
}

#[test]
fn size_is_sampled_if_release_0_3_has_dropped_it() {
    let (memory, paged) = Memory::create(&value_of(ValueKind::List, 1_500));
    let root: Root = postcard::from_bytes(&memory.page(&InternalKey::Root.key(&[7])).unwrap()).unwrap();
    memory.write(&[(InternalKey::Root.key(&[7]), Some(postcard::to_stdvec(&root).unwrap().into()))]);

    // The change restores the size of only the first child.
    let paged = memory.store(&without(&paged, 0..1));
    let root = memory.root().unwrap();
    assert!(root.primary.has_sizes() && root.primary.bytes().is_none());
    assert_eq!(paged.estimate_page_bytes(0), member_bytes(&paged));
    assert!(paged.estimate_page_bytes(100).abs_diff(member_bytes(&paged)) < member_bytes(&paged) / 10);
    memory.assert_complete(&paged);
}

#[test]
fn repeated_trims_of_one_end_share_a_tombstone() {
    let (memory, mut paged) = Memory::create(&value_of(ValueKind::SortedSet, 4_000));
    for _ in 0..20 {
        paged = memory.store(&without(&paged, 0..128));
    }
    assert!(!memory.root().unwrap().backlog.tombstones.are_many());
    for start in 1..=10 {
        paged = memory.store(&without(&paged, start..start + 128));
    }
    assert!(memory.root().unwrap().backlog.tombstones.are_many());
}

#[test]
fn large_removal_is_deferred_despite_many_tombstones() {
    let members = (0..40_000_u32).map(|number| (f64::from(number), Bytes::from(number.to_string())));
    let (memory, mut paged) = Memory::create(&Value::SortedSet(members.collect()));
    for start in 1..=256 {
        paged = memory.store(&without(&paged, start..start + 128));
    }
    let tombstones = memory.root().unwrap().backlog.tombstones;
    assert!(!tombstones.has_room_for(128));

    let trimmed = without(&paged, 1_000..3_000);
    assert!(trimmed.unsaved_pages().len() < 40, "the removal has changed {} pages", trimmed.unsaved_pages().len());
    paged = memory.store(&trimmed);
    assert!(paged.member(b"35000").is_none() && paged.member(b"39999").is_some());
    memory.assert_complete(&paged);
}

#[test]
fn backlog_is_freed_with_or_without_its_collection() {
    for kind in [ValueKind::List, ValueKind::SortedSet] {
        for is_deleted in [false, true] {
            let (memory, paged) = Memory::create(&value_of(kind, 5_000));
            let before = memory.pages.lock().len();
            let paged = memory.store(&without(&paged, 500..4_000));
            assert!(!memory.root().unwrap().backlog.detached.is_empty());
            if is_deleted {
                while let Some(root) = memory.root() {
                    memory.write(&root.free_some(7, &*memory).unwrap());
                }
                assert!(memory.pages.lock().is_empty(), "{kind:?}");
            } else {
                let paged = memory.clean(&paged, 100);
                memory.assert_complete(&paged);
                assert!(
                    !memory.root().unwrap().has_backlog() && memory.pages.lock().len() < before * 3 / 4,
                    "{kind:?}"
                );
            }
        }
    }
}

#[test]
fn change_of_one_member_touches_few_pages() {
    let (memory, paged) = Memory::create(&value_of(ValueKind::SortedSet, 20_000));
    let mut edit = paged.edit();
    let name = name(777);
    edit.remove(paged.find(&name).unwrap().span);
    edit.insert_sorted(vec![Member::scored(&name, 15_000.5)]);
    let written = edit.apply().unsaved_pages().len();
    let (read, total) = (memory.reads.load(Ordering::Relaxed), memory.pages.lock().len());
    assert!(read < 20 && written < 20 && total > 2_000, "read {read} and wrote {written} of {total} pages");
}

#[test]
fn scan_returns_members_that_stay() {
    let (memory, mut paged) = Memory::create(&Value::Set((10_000..12_000).map(name).collect()));
    let (mut cursor, mut seen) = (0, Vec::new());
    for seed in 0.. {
        let (members, next) = paged.scan(cursor, 200);
        seen.extend(members.iter().map(|member| paged.part(member.name)));
        (paged, cursor) = (memory.store(&change(&paged, seed)), next);
        if cursor == 0 {
            break;
        }
    }
    assert!((10_000..12_000).all(|number| seen.contains(&name(number))));
}

// The key gets a collection with another ID after every step, or after some of them.
#[test]
fn scan_of_replaced_collection_ends_and_misses_nothing() {
    let value = value_of(ValueKind::Set, 600);
    for steps_per_id in [1, 7, 40] {
        let memory = Arc::new(Memory::default());
        let create = |id| memory.store(&EncodedValue::paged(&value, id, KEY, memory.clone()));
        let mut paged = create(0);
        let mut cursor = 0;
        let mut seen = Vec::new();
        for step in 1.. {
            let (members, next) = paged.scan(cursor, 10);
            seen.extend(members.iter().map(|member| paged.part(member.name)));
            assert!(next < 1 << 53 && seen.len() < 4 * value.len(), "{} members in {step} steps", seen.len());
            if next == 0 {
                break;
            }
            cursor = next;
            if step % steps_per_id == 0 {
                paged = create(step);
            }
        }
        assert!((0..600).all(|number| seen.contains(&name(number))), "{steps_per_id}");
    }
}

// A step ends exactly at its cursor: the next one starts with the first member whose hash is not below it.
#[test]
fn cursor_separates_the_hashes() {
    let (_, paged) = Memory::create(&Value::Set((0..40_000).map(|number| number.to_string().into()).collect()));
    let mut cursor = 0;
    let mut steps = 0;
    let mut seen = 0;
    loop {
        let (members, next) = paged.scan(cursor, 3);
        let hashes = cursor..if next == 0 { u64::MAX } else { next };
        assert!(members.iter().all(|member| hashes.contains(&ClusterHash::member_order(7, member.name))));
        steps += 1;
        seen += members.len();
        cursor = next;
        if cursor == 0 {
            break;
        }
    }
    assert_eq!(seen, 40_000);
    assert!(3 * steps < seen, "no step had to take further members");
}

#[test]
fn corrupt_page_is_reported_or_harmless() {
    let (memory, paged) = Memory::create(&value_of(ValueKind::SortedSet, 300));
    let (header, pages) = (Header::decode(paged.stored()).unwrap(), memory.pages.lock().clone());
    let mut rng = StdRng::seed_from_u64(1);
    for (seed, (key, page)) in (0..300).zip(pages.iter().cycle()) {
        let mut corrupt = page.to_vec();
        corrupt[rng.random_range(0..page.len().min(64))] = rng.random();
        memory.write(&[(key.clone(), Some(corrupt.into()))]);
        drop(change(&EncodedValue::open(header, KEY, memory.clone()), seed));
        memory.write(&[(key.clone(), Some(page.clone()))]);
    }
    assert!(memory.unusable.swap(0, Ordering::Relaxed) > 0);

    // A header that was copied to another key gives no access to the members.
    assert_eq!(EncodedValue::open(header, "other".into(), memory.clone()).members().count(), 0);
    assert_eq!(memory.unusable.load(Ordering::Relaxed), 1);
}

// A command has up to 17 MiB, and its transaction may then change 40 MiB.
#[test]
fn new_sorted_set_of_long_names_fits_into_a_transaction() {
    const WIDTH: usize = 64 * 1024;
    let member = |number: u32| (f64::from(number), Bytes::from(number.to_be_bytes().repeat(WIDTH / 4)));
    let value = Value::SortedSet((0..17 * 16).map(member).collect());
    let paged = EncodedValue::paged(&value, 7, KEY, Arc::new(Memory::default()));
    let bytes: usize = paged.unsaved_pages().iter().filter_map(|(_, page)| page.as_ref()).map(Bytes::len).sum();
    assert!((34 << 20..38 << 20).contains(&bytes), "the pages have {bytes} bytes");
}

// Only a few long names fit into an inner page, and every insertion splits the leftmost pages.
#[test]
fn tree_of_long_names_stays_shallow() {
    let (memory, mut paged) = Memory::create(&value_of(ValueKind::SortedSet, 30));
    for number in 1..=2_000 {
        let (name, mut edit) = (format!("{number:0600}"), paged.edit());
        edit.insert_sorted(vec![Member::scored(name.as_bytes(), -f64::from(number))]);
        let edited = edit.apply();
        assert!(edited.unsaved_pages().len() < 32, "{} pages for member {number}", edited.unsaved_pages().len());
        paged = memory.store(&edited);
    }
    assert_eq!((paged.members().count(), memory.unusable.load(Ordering::Relaxed)), (2_030, 0));
}
