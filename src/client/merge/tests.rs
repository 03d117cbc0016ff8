//! Compares the mergeable types with a model, and checks their stored forms.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

use proptest::prelude::*;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::merge::{Counter, Merge, OrMap, UpdateId};

const REPLICAS: usize = 3;
const KEYS: u8 = 3;

type Map = OrMap<u8, i64>;
type Counters = OrMap<u8, Counter>;

#[derive(Debug, Clone, Copy)]
enum Step {
    Add(u8),
    Insert(u8),
    Remove(u8),
    Clear,
    /// Ends the update in progress, and merges another replica.
    MergeFrom(usize),
    /// Ends the update in progress.
    Finish,
    /// Ends the update in progress, and continues as a new writer.
    Restart,
}

/// The specification: an observed-remove set with tombstones. An element is a key and a unique amount.
#[derive(Clone, Default)]
struct Model {
    added: BTreeSet<(u8, i64)>,
    removed: BTreeSet<(u8, i64)>,
}

impl Model {
    fn remove(&mut self, is_removed: impl Fn(u8) -> bool) {
        self.removed.extend(self.added.iter().filter(|(key, _)| is_removed(*key)));
    }

    fn live(&self) -> BTreeSet<(u8, i64)> {
        &self.added - &self.removed
    }
}

trait Subject: Merge + Default + Clone + Debug + PartialEq + Serialize + DeserializeOwned {
    /// Returns the step that this type takes in place of one that it does not support.
    fn adapt(step: Step) -> Step {
        step
    }

    fn apply(&mut self, step: Step, amount: i64);
}

impl Subject for Map {
    fn adapt(step: Step) -> Step {
        if let Step::Add(key) = step { Step::Insert(key) } else { step }
    }

    fn apply(&mut self, step: Step, amount: i64) {
        match step {
            Step::Insert(key) => self.insert(key, amount),
            Step::Remove(key) => self.remove(&key),
            _ => self.clear(),
        }
    }
}

impl Subject for Counters {
    fn apply(&mut self, step: Step, amount: i64) {
        match step {
            Step::Add(key) => self.add(key, amount),
            Step::Insert(key) => self.insert(key, amount.into()),
            Step::Remove(key) => self.remove(&key),
            _ => self.clear(),
        }
    }
}

impl Subject for Counter {
    fn adapt(step: Step) -> Step {
        match step {
            Step::Insert(key) => Step::Add(key),
            Step::Remove(_) => Step::Clear,
            _ => step,
        }
    }

    fn apply(&mut self, step: Step, amount: i64) {
        if let Step::Add(_) = step { self.add(amount) } else { self.reset() }
    }
}

fn histories() -> impl Strategy<Value = Vec<(usize, Step)>> {
    let step = prop_oneof![
        12 => (0..KEYS).prop_map(Step::Add),
        1 => (0..KEYS).prop_map(Step::Insert),
        4 => (0..KEYS).prop_map(Step::Remove),
        1 => Just(Step::Clear),
        10 => (0..REPLICAS).prop_map(Step::MergeFrom),
        6 => Just(Step::Finish),
        1 => Just(Step::Restart),
    ];
    prop::collection::vec((0..REPLICAS, step), 0..62)
}

/// Runs each step at its replica. Returns the state after every update, starting with an empty one.
fn run<T: Subject>(history: Vec<(usize, Step)>) -> Vec<(T, Model)> {
    let mut replicas: [(T, Model); REPLICAS] = Default::default();
    let mut stored = replicas.clone();
    let mut ids = [100, 101, 102].map(|writer| UpdateId { writer, counter: 1 });
    let mut versions = vec![Default::default()];
    for (index, (replica, step)) in (1..).zip(history) {
        let (value, model) = &mut replicas[replica];
        // The amounts are powers of -2, so no two sets of them have the same sum.
        let amount = (-2_i64).pow(index);
        let step = T::adapt(step);
        match step {
            Step::Add(key) => drop(model.added.insert((key, amount))),
            Step::Insert(key) => {
                model.remove(|other| other == key);
                model.added.insert((key, amount));
            }
            Step::Remove(key) => model.remove(|other| other == key),
            Step::Clear => model.remove(|_| true),
            Step::MergeFrom(_) | Step::Finish | Step::Restart => {
                value.finish_update(ids[replica]);
                ids[replica] = match step {
                    Step::Restart => UpdateId { writer: index.into(), counter: 1 },
                    _ => ids[replica].next(),
                };
                if let Step::MergeFrom(source) = step {
                    let (their_value, their_model) = stored[source].clone();
                    value.merge(their_value);
                    model.added.extend(their_model.added);
                    model.removed.extend(their_model.removed);
                }
                stored[replica] = replicas[replica].clone();
                versions.push(replicas[replica].clone());
                continue;
            }
        }
        value.apply(step, amount);
    }
    versions
}

fn merged<T: Merge + Clone>(one: &T, other: &T) -> T {
    let mut merged = one.clone();
    merged.merge(other.clone());
    merged
}

fn json(value: &impl Serialize) -> String {
    serde_json::to_string(value).unwrap()
}

/// Checks the laws on any three versions, because a sibling can be arbitrarily old.
fn check_laws<T: Subject>(history: Vec<(usize, Step)>, choices: [prop::sample::Index; 3]) {
    let versions = run::<T>(history);
    let [a, b, c] = choices.map(|choice| &choice.get(&versions).0);
    assert_eq!(merged(a, b), merged(b, a));
    assert_eq!(merged(&merged(a, b), c), merged(a, &merged(b, c)));
    assert_eq!(&merged(a, a), a);
    assert_eq!(&merged(a, &T::default()), a);

    let all = merged(&merged(a, b), c);
    assert_eq!(serde_json::from_str::<T>(&json(&all)).unwrap(), all);
    assert_eq!(postcard::from_bytes::<T>(&postcard::to_stdvec(&all).unwrap()).unwrap(), all);
}

proptest! {
    #[test]
    fn merge_is_commutative_associative_and_idempotent(history in histories(), choices: [prop::sample::Index; 3]) {
        check_laws::<Map>(history.clone(), choices);
        check_laws::<Counters>(history.clone(), choices);
        check_laws::<Counter>(history, choices);
    }

    #[test]
    fn map_matches_the_model(history in histories()) {
        let writers = REPLICAS + history.iter().filter(|(_, step)| matches!(step, Step::Restart)).count();
        for (map, model) in run::<Map>(history) {
            // `get` shows only one of the concurrent insertions.
            let stored = serde_json::to_value(&map).unwrap();
            let mut live = BTreeSet::new();
            for key in map.keys() {
                for insertion in stored["entries"][key.to_string()].as_array().unwrap() {
                    live.insert((*key, insertion["value"].as_i64().unwrap()));
                }
            }
            prop_assert!(map.iter().all(|(key, value)| live.contains(&(*key, *value))));
            prop_assert_eq!(live, model.live());
            prop_assert!(stored["seen"].as_object().unwrap().len() <= writers);
        }
    }

    #[test]
    fn map_of_counters_matches_the_model(history in histories()) {
        for (map, model) in run::<Counters>(history) {
            let mut sums = BTreeMap::new();
            for (key, amount) in model.live() {
                *sums.entry(key).or_default() += amount;
            }
            prop_assert_eq!(map.len(), sums.len());
            prop_assert!((0..KEYS).all(|key| map.contains_key(&key) == sums.contains_key(&key)));
            prop_assert_eq!(BTreeMap::from_iter(map.iter().map(|(key, count)| (*key, count.value()))), sums);
        }
    }

    #[test]
    fn counter_matches_the_model(history in histories()) {
        for (counter, model) in run::<Counter>(history) {
            prop_assert_eq!(counter.value(), model.live().iter().map(|(_, amount)| amount).sum::<i64>());
        }
    }
}

/// Applies a change as an update of writer 7.
fn update<T: Merge>(value: &mut T, counter: u64, change: impl FnOnce(&mut T)) {
    change(value);
    value.finish_update(UpdateId { writer: 7, counter });
}

#[test]
fn stored_form_of_map_is_stable() {
    let mut cart = OrMap::new();
    update(&mut cart, 3, |cart| cart.insert("milk".to_owned(), 2_u8));
    assert_eq!(json(&cart), r#"{"entries":{"milk":[{"writer":7,"counter":3,"value":2}]},"seen":{"7":3}}"#);
    assert_eq!(postcard::to_stdvec(&cart).unwrap(), b"\x01\x04milk\x01\x07\x03\x02\x01\x07\x03");
    cart.remove("milk");
    assert_eq!(json(&cart), r#"{"entries":{},"seen":{"7":3}}"#);
}

#[test]
fn counters_do_not_grow_with_updates() {
    let mut counter = Counter::new();
    let mut cart = Counters::new();
    for number in 1..=100 {
        update(&mut counter, number, |counter| counter.add(2));
        update(&mut cart, number, |cart| cart.add(1, 2));
    }
    assert_eq!(json(&counter), "[[7,1,true,[100,200],[0,0]]]");
    assert_eq!(
        json(&cart),
        r#"{"entries":{"1":[[7,1,false,[1,2],[0,0]],[7,2,true,[100,198],[0,0]]]},"seen":{"7":100}}"#
    );

    // Another writer removes the key. The open share stays until its own writer returns.
    cart.update_locally(Counters::clear);
    assert_eq!(json(&cart), r#"{"entries":{"1":[[7,2,true,[100,198],[100,198]]]},"seen":{"7":100}}"#);
    assert!(cart.is_empty() && format!("{cart:?}") == "{}");
    update(&mut cart, 101, |_| {});
    assert_eq!(json(&cart), r#"{"entries":{},"seen":{"7":100}}"#);
}

#[test]
fn counter_wraps_around() {
    let mut counter = Counter::from(i64::MAX);
    counter.update_locally(|counter| counter.add(1));
    counter.update_locally(|counter| counter.add(-1));
    assert_eq!(counter.value(), i64::MAX);
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "version")]
enum Tagged<T> {
    V1 { items: T },
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Flattened<T> {
    #[serde(flatten)]
    inner: T,
}

/// The derives must compile for a generic value type.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Plain<V> {
    items: OrMap<String, V>,
}

fn check_round_trip<T: Debug + PartialEq + Serialize + DeserializeOwned>(value: T) {
    assert_eq!(serde_json::from_str::<T>(&json(&value)).unwrap(), value);
}

#[test]
fn maps_decode_in_tagged_enums_and_flattened_structs() {
    #[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
    struct ProductId(u64);
    #[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
    enum Size {
        Small,
    }

    fn check<K: Ord + Clone + Debug + Serialize + DeserializeOwned>(key: K) {
        let mut values = OrMap::new();
        values.update_locally(|map| map.insert(key.clone(), 2));
        let mut counters = OrMap::new();
        counters.update_locally(|map| map.add(key, -2));

        check_round_trip(values.clone());
        check_round_trip(Tagged::V1 { items: (values.clone(), counters.clone()) });
        check_round_trip(Flattened { inner: values });
        check_round_trip(Flattened { inner: Tagged::V1 { items: counters } });
    }

    check("17".to_owned());
    check(-17_i32);
    check(u128::MAX);
    check(true);
    check(ProductId(17));
    check(Size::Small);
}

#[test]
fn map_of_release_0_5_0_is_read() {
    let stored =
        r#"{"entries":{"milk":[{"writer":5076437995502549,"counter":1,"value":2}]},"seen":{"5076437995502549":1}}"#;
    let cart: OrMap<String, u32> = serde_json::from_str(stored).unwrap();
    assert_eq!(cart.get("milk"), Some(&2));
    assert_eq!(json(&cart), stored);

    // That release could write these values, but not read them.
    let tagged = serde_json::from_str(&format!(r#"{{"version":"V1","items":{stored}}}"#));
    assert_eq!(Tagged::V1 { items: cart.clone() }, tagged.unwrap());
    let flattened = serde_json::from_str(&format!(r#"{{"items":{stored}}}"#));
    assert_eq!(Flattened { inner: Plain { items: cart } }, flattened.unwrap());
}

#[test]
fn inconsistent_metadata_is_rejected() {
    fn check<T: DeserializeOwned + Debug>(stored: &str) {
        let error = serde_json::from_str::<T>(stored).unwrap_err();
        assert!(error.to_string().contains("inconsistent"), "{stored}: {error}");
    }

    let insertion = r#"{"writer":7,"counter":3,"value":2}"#;
    check::<Map>(r#"{"entries":{"1":[]},"seen":{}}"#);
    check::<Map>(r#"{"entries":{},"seen":{"0":1}}"#);
    check::<Map>(&format!(r#"{{"entries":{{"1":[{insertion}]}},"seen":{{"7":2}}}}"#));
    check::<Map>(&format!(r#"{{"entries":{{"1":[{insertion},{insertion}]}},"seen":{{"7":3}}}}"#));

    let share = "[7,3,true,[3,2],[0,0]]";
    check::<Counters>(r#"{"entries":{"1":[]},"seen":{}}"#);
    check::<Counters>(&format!(r#"{{"entries":{{"1":[{share}]}},"seen":{{"7":2}}}}"#));
    check::<Counter>(&format!("[{share},{share}]"));
    check::<Counter>("[[7,3,true,[2,2],[0,0]]]");
    check::<Counter>("[[7,3,true,[3,2],[4,2]]]");
}

#[test]
fn changes_outside_an_update_are_not_stored() {
    let mut map = Map::new();
    map.insert(1, 1);
    let mut counters = Counters::new();
    counters.add(1, 1);
    for result in
        [serde_json::to_string(&map), serde_json::to_string(&counters), serde_json::to_string(&Counter::from(1))]
    {
        assert!(result.unwrap_err().to_string().contains("a change without an ID"));
    }
}

#[test]
fn closure_can_merge_a_stored_value() {
    let mut guest = Counters::new();
    guest.update_locally(|cart| cart.add(1, 2));
    let mut changed = Counters::new();
    changed.add(1, 3);
    assert_eq!(merged(&changed, &guest), merged(&guest, &changed));

    changed.update_locally(|cart| cart.merge(guest));
    assert_eq!(changed.count(&1), 5);
}

#[test]
#[should_panic(expected = "Merge::update_locally")]
fn merge_of_unfinished_maps_panics() {
    let mut phone = Map::new();
    phone.insert(1, 1);
    let laptop = phone.clone();
    phone.remove(&1);
    phone.merge(laptop);
}

#[test]
#[should_panic(expected = "Merge::update_locally")]
fn merge_of_unfinished_counters_panics() {
    Counter::from(1).merge(Counter::from(2));
}
