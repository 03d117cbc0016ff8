//! A checker for the strict serializability of transactions that append unique elements to lists and read whole lists.
//!
//! Each read reveals the order of a key's writes, so the dependencies between transactions need no search. A history is
//! strictly serializable if they have no cycle (Kingsbury and Alvaro, "Elle", VLDB 2020).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Step {
    /// Appends an element. `length` is the length of the list afterwards, if the client has learned it.
    Append {
        key: usize,
        element: u64,
        length: Option<usize>,
    },
    Read {
        key: usize,
        elements: Vec<u64>,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Status {
    /// The client had the result at this time.
    Committed(Duration),
    Aborted,
    Unknown,
}

#[derive(Debug, Clone)]
pub(crate) struct Transaction {
    pub(crate) invoked: Duration,
    pub(crate) status: Status,
    /// Only a committed transaction has reads.
    pub(crate) steps: Vec<Step>,
    /// The index of a committed transaction that precedes this one in a pipeline.
    pub(crate) after: Option<usize>,
}

/// Checks a history that ends with reads of all keys. The error describes an anomaly.
pub(crate) fn check(history: &[Transaction]) -> Result<(), String> {
    let steps = || history.iter().enumerate().flat_map(|(index, one)| one.steps.iter().map(move |step| (index, step)));
    let mut lists: BTreeMap<usize, &[u64]> = BTreeMap::new();
    let mut writers = BTreeMap::new();
    for (index, step) in steps() {
        match step {
            Step::Append { key, element, .. } => drop(writers.insert((*key, *element), index)),
            Step::Read { key, elements } => {
                let longest = lists.entry(*key).or_default();
                if !longest.starts_with(elements) && !elements.starts_with(longest) {
                    return Err(format!("key {key} was read as {longest:?} and as {elements:?}"));
                }
                *longest = if elements.len() > longest.len() { elements } else { longest };
            }
        }
    }

    // `orders` has the transaction that wrote each position of a list.
    let mut orders: BTreeMap<usize, Vec<usize>> = BTreeMap::new();
    for (key, list) in &lists {
        let writer = |element: &u64| writers.get(&(*key, *element)).copied();
        let order = list.iter().map(writer).collect::<Option<Vec<usize>>>();
        let order = order.filter(|_| BTreeSet::from_iter(*list).len() == list.len());
        orders.insert(*key, order.ok_or_else(|| format!("key {key} has an unknown or repeated element: {list:?}"))?);
    }
    let visible: BTreeSet<usize> = orders.values().flatten().copied().collect();
    let has_run = |index: usize| visible.contains(&index) || matches!(history[index].status, Status::Committed(_));
    if let Some(aborted) = visible.iter().find(|index| history[**index].status == Status::Aborted) {
        return Err(format!("an aborted transaction is visible: {:?}", history[*aborted]));
    }

    let mut edges = vec![BTreeSet::new(); history.len()];
    let mut positions: BTreeMap<(usize, usize), usize> = BTreeMap::new();
    for (index, step) in steps().filter(|(index, _)| has_run(*index)) {
        // The step saw the first `start` elements of its list, and left it with `end` elements.
        let (key, start, end) = match step {
            Step::Read { key, elements } => (key, elements.len(), elements.len()),
            Step::Append { key, element, length } => {
                let position = lists.get(key).and_then(|list| list.iter().position(|other| other == element));
                let position = position.filter(|position| length.is_none_or(|length| length == position + 1));
                let lost = || format!("{element} is lost or misplaced in {:?}: {:?}", lists.get(key), history[index]);
                (key, position.ok_or_else(lost)?, position.unwrap_or_default() + 1)
            }
        };
        let order = &orders[key];
        let previous = start.checked_sub(1).map(|position| order[position]);
        if positions.insert((index, *key), end).map_or(previous == Some(index), |earlier_end| earlier_end != start) {
            return Err(format!("the steps of a transaction disagree about key {key}: {:?}", history[index]));
        }
        if let Some(writer) = previous {
            edges[writer].insert(index);
        }
        edges[index].extend(order.get(end));
    }
    for (index, transaction) in history.iter().enumerate().filter(|(index, _)| has_run(*index)) {
        let Status::Committed(completed) = transaction.status else { continue };
        if let Some(earlier) = transaction.after {
            edges[earlier].insert(index);
        }
        edges[index].extend((0..history.len()).filter(|later| completed < history[*later].invoked && has_run(*later)));
    }

    find_cycle(&edges).map_or(Ok(()), |cycle| {
        let lines: String = cycle.into_iter().map(|index| format!("\n  {:?}", history[index])).collect();
        Err(format!("each of these transactions must precede the next, and the last one the first:{lines}"))
    })
}

/// Returns a cycle of at least two vertices, if the graph has one.
fn find_cycle(edges: &[BTreeSet<usize>]) -> Option<Vec<usize>> {
    // Remove the vertices without a successor until only those that lead to a cycle remain.
    let mut remaining: BTreeSet<usize> = (0..edges.len()).collect();
    let successor = |vertex: usize, remaining: &BTreeSet<usize>| {
        edges[vertex].iter().copied().find(|next| *next != vertex && remaining.contains(next))
    };
    while let Some(sink) = remaining.iter().rev().copied().find(|vertex| successor(*vertex, &remaining).is_none()) {
        remaining.remove(&sink);
    }
    let mut path = vec![*remaining.first()?];
    loop {
        let next = successor(*path.last()?, &remaining)?;
        if let Some(start) = path.iter().position(|vertex| *vertex == next) {
            return Some(path.split_off(start));
        }
        path.push(next);
    }
}

/// Parses transactions such as `0-2 a0:1 r1:`, which runs from time 0 to 2, appends 1 to key 0 and reads key 1 as empty.
/// An end of `x` means aborted, and `?` unknown.
fn parse(text: &str) -> Vec<Transaction> {
    let time = |text: &str| Duration::from_secs(text.parse().unwrap());
    let step = |text: &str| {
        let (key, elements) = text[1..].split_once(':').unwrap();
        let (key, elements) = (key.parse().unwrap(), elements.bytes().map(|digit| u64::from(digit - b'0')));
        match &text[..1] {
            "a" => Step::Append { key, element: elements.sum(), length: None },
            _ => Step::Read { key, elements: elements.collect() },
        }
    };
    let transaction = |text: &str| {
        let mut words = text.split(' ');
        let (start, end) = words.next().unwrap().split_once('-').unwrap();
        let status = match end {
            "x" => Status::Aborted,
            "?" => Status::Unknown,
            end => Status::Committed(time(end)),
        };
        Transaction { invoked: time(start), status, steps: words.map(step).collect(), after: None }
    };
    text.split("; ").map(transaction).collect()
}

#[test]
fn checker_accepts_serializable_histories() {
    for history in [
        "0-1 a0:1 r0:1 a1:2; 2-3 r0:1 r1:2",
        "0-5 a0:1 a1:2; 1-2 r0: r1:; 3-4 r0:1 r1:2",
        "0-? a0:1 a1:2; 1-2 r0: r1:; 3-4 r0:1 r1:2",
        "0-? a0:1; 0-x a0:2; 3-4 r0:",
    ] {
        assert_eq!(check(&parse(history)), Ok(()), "{history}");
    }
}

#[test]
fn checker_rejects_anomalies() {
    for (anomaly, history) in [
        ("lost write", "0-1 a0:1; 2-3 r0:"),
        ("stale read", "0-1 a0:1; 2-3 r0:; 4-5 r0:1"),
        ("read from the future", "0-1 r0:1; 2-3 a0:1"),
        ("read of a later write of the same transaction", "0-1 r1: r0:1 a0:1"),
        ("repeated write", "0-1 a0:1; 2-3 r0:11"),
        ("aborted write", "0-x a0:1; 2-3 r0:1"),
        ("partial transaction", "0-? a0:1 a1:2; 2-3 r0:1 r1:"),
        ("intermediate read", "0-5 a0:1 a0:2; 1-2 r0:1; 6-7 r0:12"),
        ("read skew", "0-5 a0:1 a1:2; 1-2 r0:1 r1:; 6-7 r0:1 r1:2"),
        ("write skew", "0-5 r0: a1:1; 0-5 r1: a0:2; 6-7 r0:2 r1:1"),
        ("write cycle", "0-5 a0:1 a1:2; 0-5 a0:3 a1:4; 6-7 r0:13 r1:42"),
        ("diverging lists", "0-5 a0:1; 0-5 a0:2; 6-7 r0:12; 6-7 r0:21"),
    ] {
        assert!(check(&parse(history)).is_err(), "{anomaly}");
    }
}
