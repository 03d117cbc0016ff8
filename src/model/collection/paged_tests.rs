//! Compares paged collections with the same collections in one value.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::model::hash::ClusterHash;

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
}

fn name(number: u32) -> Bytes {
    format!("{number:0width$}", width = 5 + number as usize % 400).into()
}

fn value_of(kind: ValueKind, count: u32) -> Value {
    match kind {
        ValueKind::Hash => Value::Hash((0..count).map(|number| (name(number), name(1))).collect()),
        ValueKind::Set => Value::Set((0..count).map(name).collect()),
        ValueKind::SortedSet => Value::SortedSet((0..count).map(|number| (f64::from(number), name(number))).collect()),
        ValueKind::String | ValueKind::List => Value::List((0..count).map(name).collect()),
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

#[test]
fn paged_collection_equals_inline_collection() {
    for kind in [ValueKind::Hash, ValueKind::Set, ValueKind::List, ValueKind::SortedSet] {
        let initial = value_of(kind, 1_500);
        let (memory, mut paged) = Memory::create(&initial);
        let mut inline = EncodedValue::new(&initial.encode().unwrap()).unwrap();
        for seed in 0..40 {
            (paged, inline) = (memory.store(&change(&paged, seed)), change(&inline, seed));
            assert_eq!(normalized(&paged), normalized(&inline), "{kind:?}, step {seed}");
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

// Release 0.3.0 continues a scan with the first member whose hash is not below the cursor.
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
