//! Invariants that a [`History`] must satisfy under any faults. Each check returns its violations.

use std::collections::{BTreeMap, BTreeSet};

use dynamomini::client::CausalContext;
use dynamomini_model::version::Dot;

use crate::swarm::applications::carts::history::{FinalState, History, Outcome, Write};

/// A check of the client history against the final state and the wall-clock time at the end.
type Check = fn(&History, &FinalState, u64) -> Vec<String>;

pub(super) const MONOTONIC_CONTEXTS: &str = "contexts are monotonic";

const CHECKS: [(&str, Check); 7] = [
    ("acknowledged writes survive", acknowledged_writes_survive),
    ("replaced values stay gone", replaced_values_stay_gone),
    ("expired values stay gone", expired_values_stay_gone),
    ("only written values appear", only_written_values_appear),
    ("rejected writes have no effect", rejected_writes_have_no_effect),
    (MONOTONIC_CONTEXTS, contexts_are_monotonic),
    ("dots are unique", dots_are_unique),
];

/// Runs all checks and returns the violations, each prefixed with its check's name. `wall_ms` is the time at the end.
pub(crate) fn find_violations(history: &History, final_state: &FinalState, wall_ms: u64) -> Vec<String> {
    let violation = |(name, check): (&'static str, Check)| {
        check(history, final_state, wall_ms).into_iter().map(move |violation| format!("{name}: {violation}"))
    };
    CHECKS.into_iter().flat_map(violation).collect()
}

fn contains(final_state: &FinalState, key: &str, value: &str) -> bool {
    final_state.get(key).is_some_and(|values| values.iter().any(|(stored, _)| stored == value))
}

/// An acknowledged value without a TTL must survive, unless another write may have replaced it. That other write need
/// not have been acknowledged.
fn acknowledged_writes_survive(history: &History, final_state: &FinalState, _: u64) -> Vec<String> {
    let is_overwritten = |write: &Write| {
        let others = history.writes.iter().filter(|other| other.key == write.key && other.time != write.time);
        let mut others = others.filter(|other| other.replaces_all && other.outcome != Outcome::Rejected);
        others.any(|other| write.time.0 < other.time.1)
    };
    let replaced: BTreeSet<&String> =
        history.writes.iter().flat_map(|write| write.seen.iter().chain(&write.unread_writes)).collect();
    let must_survive = history.writes.iter().filter(|write| write.outcome == Outcome::Acknowledged && !write.expires);
    let must_survive = must_survive.filter(|write| !is_overwritten(write));
    let lost = must_survive.filter_map(|write| Some((&write.key, write.value.as_ref()?)));
    let lost = lost.filter(|(key, value)| !replaced.contains(value) && !contains(final_state, key, value));
    lost.map(|(_, value)| format!("{value:?} was lost")).collect()
}

/// Once a client's write is acknowledged, the values that it replaced must appear neither in the final state nor in
/// that client's later reads.
fn replaced_values_stay_gone(history: &History, final_state: &FinalState, _: u64) -> Vec<String> {
    let acknowledged = history.writes.iter().filter(|write| write.outcome == Outcome::Acknowledged);
    let replaced = acknowledged.flat_map(|write| write.seen.iter().map(move |value| (&write.key, value)));
    let in_final_state = replaced
        .filter(|(key, value)| contains(final_state, key, value))
        .map(|(_, value)| format!("{value:?} was resurrected"));
    let returned = history.reads.iter().flat_map(|read| read.siblings.iter().map(move |(_, value)| (read, value)));
    let in_reads = returned.filter(|(read, value)| read.replaced.contains(*value));
    let in_reads = in_reads.map(|(read, value)| format!("client {} read {value:?} again", read.client));
    in_final_state.chain(in_reads).collect()
}

fn expired_values_stay_gone(_: &History, final_state: &FinalState, wall_ms: u64) -> Vec<String> {
    let values = final_state.values().flatten();
    let expired = values.filter(|(_, expires_at)| expires_at.is_some_and(|expires_at| expires_at <= wall_ms));
    expired.map(|(value, _)| format!("{value:?} had expired")).collect()
}

fn only_written_values_appear(history: &History, final_state: &FinalState, _: u64) -> Vec<String> {
    let written: BTreeSet<_> = history.writes.iter().map(|write| (&write.key, write.value.as_ref())).collect();
    let stored = final_state.iter().flat_map(|(key, values)| values.iter().map(move |(value, _)| (key, value)));
    let returned = history.reads.iter().flat_map(|read| read.siblings.iter().map(move |(_, value)| (&read.key, value)));
    // A read may return a value before its writer gets a response, but by the end every write is in the history.
    let invented = stored.chain(returned).filter(|(key, value)| !written.contains(&(*key, Some(value))));
    invented.map(|(key, value)| format!("{key} has {value:?}")).collect()
}

fn rejected_writes_have_no_effect(history: &History, final_state: &FinalState, _: u64) -> Vec<String> {
    let rejected = history.writes.iter().filter(|write| write.outcome == Outcome::Rejected);
    let rejected: Vec<_> = rejected.filter_map(|write| Some((&write.key, write.value.as_ref()?))).collect();
    let seen: BTreeSet<&String> =
        history.reads.iter().flat_map(|read| read.siblings.iter()).map(|(_, value)| value).collect();
    let applied = rejected.into_iter().filter(|(key, value)| seen.contains(value) || contains(final_state, key, value));
    applied.map(|(_, value)| format!("{value:?}")).collect()
}

/// The context of each read must cover the context of the same client's previous read of the key.
fn contexts_are_monotonic(history: &History, _: &FinalState, _: u64) -> Vec<String> {
    let mut last: BTreeMap<(usize, &String), &CausalContext> = BTreeMap::new();
    let mut violations = Vec::new();
    for read in &history.reads {
        if let Some(before) = last.insert((read.client, &read.key), &read.context)
            && !read.context.covers(before)
        {
            violations.push(format!("client {} read {} at {before}, then at {}", read.client, read.key, read.context));
        }
    }
    violations
}

fn dots_are_unique(history: &History, _: &FinalState, _: u64) -> Vec<String> {
    let mut values_by_dot: BTreeMap<(&String, Dot), &String> = BTreeMap::new();
    let mut violations = Vec::new();
    for read in &history.reads {
        for (dot, value) in &read.siblings {
            let first = *values_by_dot.entry((&read.key, *dot)).or_insert(value);
            if first != value {
                violations.push(format!("{dot:?} of {} identifies both {first:?} and {value:?}", read.key));
            }
        }
    }
    violations
}

mod tests {
    use std::collections::BTreeSet;

    use base64::Engine;
    use base64::engine::general_purpose::URL_SAFE_NO_PAD;
    use dynamomini::client::CausalContext;
    use dynamomini::types::{Epoch, NodeId};
    use dynamomini_model::version::{Actor, Context, Dot};
    use dynamomini_wire::rpc::KeyContext;

    use super::find_violations;
    use crate::swarm::applications::carts::history::{FinalState, History, Outcome, Read, Write};

    const NOW_MS: u64 = 1_000;

    fn dot(counter: u64) -> Dot {
        Dot { actor: Actor { node: NodeId(1), epoch: Epoch(1) }, counter }
    }

    /// Returns the context of a read that has seen `count` writes.
    fn context(count: u64) -> CausalContext {
        let context = Context::from_entries(vec![(dot(count).actor, count)]).unwrap();
        let bytes = postcard::to_stdvec(&KeyContext { position: 1, context, request_ids: Vec::new() }).unwrap();
        URL_SAFE_NO_PAD.encode(bytes).parse().unwrap()
    }

    fn set(values: &[&str]) -> BTreeSet<String> {
        values.iter().map(|value| (*value).to_owned()).collect()
    }

    fn write(value: Option<&str>, seen: &[&str], outcome: Outcome) -> Write {
        let value = value.map(str::to_owned);
        let (seen, unread_writes) = (set(seen), set(&[]));
        Write {
            key: "k".to_owned(),
            value,
            expires: false,
            seen,
            unread_writes,
            replaces_all: false,
            time: (1, 2),
            outcome,
        }
    }

    fn read(count: u64, values: &[&str], replaced: &[&str]) -> Read {
        let siblings = values.iter().map(|value| (dot(count), (*value).to_owned())).collect();
        Read { client: 1, key: "k".to_owned(), context: context(count), siblings, replaced: set(replaced) }
    }

    fn state_with(values: &[(&str, Option<u64>)]) -> FinalState {
        let values = values.iter().map(|(value, expiry)| ((*value).to_owned(), *expiry)).collect();
        FinalState::from([("k".to_owned(), values)])
    }

    /// Returns a history in which "b" replaced "a", the outcome of "c" is unknown, and "d" was rejected.
    fn history() -> History {
        let writes = vec![
            write(Some("a"), &[], Outcome::Acknowledged),
            write(Some("b"), &["a"], Outcome::Acknowledged),
            write(Some("c"), &["a"], Outcome::Unknown),
            write(Some("d"), &["a"], Outcome::Rejected),
        ];
        History { writes, reads: vec![read(1, &["a"], &[]), read(2, &["b"], &["a"])], clock: 0 }
    }

    fn assert_violates(name: &str, history: &History, final_state: &FinalState) {
        let violations = find_violations(history, final_state, NOW_MS);
        assert!(
            !violations.is_empty() && violations.iter().all(|violation| violation.starts_with(name)),
            "{name}: {violations:?}"
        );
    }

    #[test]
    fn valid_histories_pass() {
        for values in [&[("b", None)][..], &[("b", None), ("c", None)], &[("b", None), ("c", Some(NOW_MS + 1))]] {
            assert_eq!(find_violations(&history(), &state_with(values), NOW_MS), Vec::<String>::new());
        }
        // A delete of "b" has an unknown outcome, so "b" may or may not survive.
        let mut history = history();
        history.writes.push(write(None, &["b"], Outcome::Unknown));
        assert_eq!(find_violations(&history, &state_with(&[]), NOW_MS), Vec::<String>::new());
        assert_eq!(find_violations(&history, &state_with(&[("b", None)]), NOW_MS), Vec::<String>::new());
    }

    #[test]
    fn overwrite_only_covers_writes_started_before_it_ended() {
        let overwrite = |time| Write { replaces_all: true, time, ..write(None, &[], Outcome::Acknowledged) };
        let mut history = history();
        history.writes.push(overwrite((0, 1)));
        assert_violates("acknowledged writes survive", &history, &state_with(&[]));
        history.writes.push(overwrite((0, 2)));
        assert_eq!(find_violations(&history, &state_with(&[]), NOW_MS), Vec::<String>::new());
    }

    #[test]
    fn each_check_detects_its_violation() {
        let valid = state_with(&[("b", None)]);
        assert_violates("acknowledged writes survive", &history(), &state_with(&[("c", None)]));
        assert_violates("replaced values stay gone", &history(), &state_with(&[("a", None), ("b", None)]));
        assert_violates("expired values stay gone", &history(), &state_with(&[("b", None), ("c", Some(NOW_MS))]));
        assert_violates("only written values appear", &history(), &state_with(&[("b", None), ("e", None)]));
        assert_violates("rejected writes have no effect", &history(), &state_with(&[("b", None), ("d", None)]));
        let with_read = |read| {
            let mut history = history();
            history.reads.push(read);
            history
        };
        assert_violates("replaced values stay gone", &with_read(read(3, &["a"], &["a"])), &valid);
        assert_violates("contexts are monotonic", &with_read(read(1, &["a"], &[])), &valid);
        assert_violates("dots are unique", &with_read(read(2, &["c"], &[])), &valid);
    }
}
