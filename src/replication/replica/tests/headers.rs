//! Batches that are decided by the headers of records, without their values.

use proptest::prelude::*;

use super::*;

fn by_headers(node: u64) -> Bench {
    Bench { headers: Some(BTreeMap::new()), ..Bench::new(node) }
}

#[test]
fn an_overwrite_reads_no_value_and_a_sibling_reads_the_one_that_stays() {
    let (mut coordinator, mut replica) = (by_headers(1), by_headers(2));
    let storage_key = key("a");
    let mut write = |seen| {
        let op = coordinator.mint_op(&storage_key, seen, &[]);
        let minted = coordinator.run(&[op]).pop().unwrap().unwrap().unwrap();
        replica.apply(&storage_key, &minted.record, &[]).unwrap();
        (coordinator.state(&storage_key), coordinator.read_whole + replica.read_whole)
    };

    write(None);
    let (overwritten, _) = write(None);
    assert_eq!(write(Some(overwritten.context().clone())).1, 0);

    let (state, read_whole) = write(Some(Context::new()));
    let values: Vec<_> = state.versions().iter().map(|version| version.value.clone().unwrap()).collect();
    assert_eq!((values, read_whole), (vec![Bytes::from("1003"), Bytes::from("1004")], 2));
}

/// What one of two replicas is asked for one of two keys.
#[derive(Debug, Clone, Copy)]
enum Asked {
    Overwrite,
    Sibling,
    Delete,
    /// The last write once more.
    Repeat,
    /// To merge what the other holds.
    Merge,
}

fn op(bench: &mut Bench, other: &Bench, storage_key: &StorageKey, asked: Asked) -> Option<Op> {
    let version = match asked {
        Asked::Overwrite => bench.version(storage_key, None, &[]),
        Asked::Sibling => bench.version(storage_key, Some(Context::new()), &[NodeId(9)]),
        Asked::Delete => Mint { value: None, ..bench.version(storage_key, None, &[]) },
        Asked::Repeat => {
            bench.sequence -= 1;
            bench.version(storage_key, None, &[])
        }
        Asked::Merge => {
            let record = other.stored.get(storage_key)?.clone();
            let apply = Apply { storage_key: storage_key.clone(), record, hints: Vec::new(), unsynced: false };
            return Some(Op::Apply(vec![apply], oneshot::channel().0));
        }
    };
    Some(alone(version))
}

fn batches() -> impl Strategy<Value = Vec<(bool, Vec<(bool, Asked)>)>> {
    let asked = prop::sample::select(&[Asked::Overwrite, Asked::Sibling, Asked::Delete, Asked::Repeat, Asked::Merge]);
    prop::collection::vec((any::<bool>(), prop::collection::vec((any::<bool>(), asked), 1..4)), 1..12)
}

proptest! {
    #[test]
    fn headers_change_nothing_of_what_is_stored_and_answered(batches in batches()) {
        let run = |[mut one, mut other]: [Bench; 2]| {
            let mut seen = Vec::new();
            for (number, (swaps, asked)) in (1..).zip(&batches) {
                if *swaps {
                    std::mem::swap(&mut one, &mut other);
                }
                // A batch that is decided twice has later stamps, but none as late as the next batch's.
                one.wall_ms = 10 * number;
                let ops = asked.iter().filter_map(|(is_a, asked)| op(&mut one, &other, &key(if *is_a { "a" } else { "b" }), *asked));
                let ops: Vec<Op> = ops.collect();

                let dots: Vec<_> = one.run(&ops).into_iter().map(|minted| minted.map(|minted| Some(minted?.dot))).collect();
                let values = |state: Siblings| -> Vec<_> { state.versions().iter().map(|version| (version.dot, version.value.clone())).collect() };
                seen.push((dots, one.merged.clone(), ["a", "b"].map(|name| one.found(&key(name)).map(values))));
            }
            seen
        };
        prop_assert_eq!(run([by_headers(1), by_headers(2)]), run([Bench::new(1), Bench::new(2)]));
    }
}
