//! Dropping what this node owns no more: only what was handed over, never what somebody waits for, and no dot twice.

use proptest::prelude::*;

use super::*;
use crate::replication::replica::op::Cleanup;

/// For whom there may be hints.
const OTHERS: [NodeId; 2] = [NodeId(2), NodeId(3)];

impl Bench {
    fn clean_up(&mut self, storage_key: &StorageKey, digest: u64) -> bool {
        let cleaned_up = clean_up(storage_key, digest);
        self.run(&[cleaned_up]).pop().unwrap().unwrap();
        self.agreed
    }

    fn digest(&self, storage_key: &StorageKey) -> u64 {
        record::digest(&self.stored[storage_key]).unwrap()
    }

    fn floor(&self) -> Option<u64> {
        self.stored.get(&system::floor_key(self.node)).map(|floor| system::decode_floor(&self.hash, floor).unwrap())
    }
}

fn clean_up(storage_key: &StorageKey, digest: u64) -> Op {
    let cleanup = Cleanup { storage_key: storage_key.clone(), digest, hint_targets: OTHERS.to_vec() };
    Op::Cleanup(cleanup, oneshot::channel().0)
}

#[test]
fn only_the_record_that_was_handed_over_goes_and_the_floor_rises_with_it() {
    let mut bench = Bench::new(1);
    let storage_key = key("a");
    assert!(!bench.clean_up(&storage_key, 0), "nothing is here");
    bench.mint(&storage_key, &[]);
    let handed_over = bench.digest(&storage_key);
    let second = bench.mint(&storage_key, &[]);
    assert!(!bench.clean_up(&storage_key, handed_over), "it was written since");
    assert_eq!((bench.stored.contains_key(&storage_key), bench.floor()), (true, None));
    let digest = bench.digest(&storage_key);
    assert!(bench.clean_up(&storage_key, digest) && !bench.stored.contains_key(&storage_key));
    assert_eq!(bench.floor(), Some(second.dot.counter));
    let later = bench.mint(&storage_key, &[]);
    assert!(later.dot.counter > second.dot.counter, "one name for two values");
}

#[test]
fn a_record_that_somebody_is_to_be_given_stays_until_it_was_delivered() {
    let mut bench = Bench::new(1);
    let storage_key = key("a");
    bench.mint(&storage_key, &[]);
    bench.run(&[Op::Hint(storage_key.clone(), bench.places(&storage_key, &OTHERS[1..]), oneshot::channel().0)]);
    let digest = bench.digest(&storage_key);
    assert!(!bench.clean_up(&storage_key, digest));
    let hint = Op::Hint(storage_key.clone(), bench.places(&storage_key, &OTHERS[..1]), oneshot::channel().0);
    bench.stored.remove(&hint_record::storage_key(OTHERS[1], &storage_key));
    bench.run(&[hint, clean_up(&storage_key, digest)]);
    // All owners have been given it by then, so the hint may go with the record, but not be left without it.
    assert_eq!(
        bench.stored.contains_key(&storage_key),
        bench.stored.contains_key(&hint_record::storage_key(OTHERS[0], &storage_key))
    );
}

#[test]
fn a_write_in_the_same_batch_stays_on_whichever_side_of_the_shedding_it_is() {
    for first in [true, false] {
        let mut bench = Bench::new(1);
        let storage_key = key("a");
        bench.mint(&storage_key, &[]);
        let digest = bench.digest(&storage_key);
        let put = bench.mint_op(&storage_key, Some(Context::new()), &[]);
        let cleaned_up = clean_up(&storage_key, digest);
        bench.run(&if first { [put, cleaned_up] } else { [cleaned_up, put] });
        assert!(bench.stored.contains_key(&storage_key), "a write was lost");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

    /// A key that is owned and cleaned up in turns, over restarts too: no dot is given twice, whatever comes back from
    /// others.
    #[test]
    fn shedding_again_and_again_names_no_two_values_alike(steps in prop::collection::vec(0_u8..5, 1..30)) {
        let mut bench = Bench::new(1);
        let storage_key = key("a");
        let mut named = std::collections::BTreeSet::new();
        let mut elsewhere = Vec::new();
        for step in steps {
            match step {
                0 | 1 => {
                    let minted = bench.mint(&storage_key, &[]);
                    prop_assert!(named.insert(minted.dot), "{:?} was given twice", minted.dot);
                    elsewhere.push(minted.record);
                }
                2 if bench.stored.contains_key(&storage_key) => {
                    let digest = bench.digest(&storage_key);
                    prop_assert!(bench.clean_up(&storage_key, digest));
                }
                3 => bench.restart(),
                _ => {
                    if let Some(record) = elsewhere.first().cloned() {
                        bench.apply(&storage_key, &record, &[]).unwrap();
                    }
                }
            }
        }
    }
}
