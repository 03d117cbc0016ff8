//! The cost test. It measures each case in `cases.txt` on a small cluster, multiplies one dimension after the other by ten,
//! and fails if a cost follows a dimension that the case has not declared.
//!
//! `COST_CASES=lpos,lrem` and `COST_DIMENSIONS=Members` limit a run to some cases and dimensions.
//!
//! A count fails if it more than triples. The test cannot see CPU time that neither allocates nor performs I/O.

mod case;
mod fixture;
mod measure;
mod scripts;

use std::collections::BTreeMap;

use self::case::{Case, first_word};
use self::fixture::{Dimension, Fixture};
use self::measure::{Counts, Metric, measure};
use crate::cluster::Cluster;
use crate::fixtures::both_kinds::Kind;
use crate::network::Conditions;
use crate::resp_client::Reply;
use crate::world::simulate;

/// The cost of a case is the minimum of this many samples. Gossip and other periodic work add to some of them, and a
/// one-time allocation can add to several in a row, because each node may make it at another write.
const SAMPLES: usize = 8;
/// The factor by which a cost may grow when a dimension grows by ten. It allows for one more level of a tree.
const GROWTH_MAX: u64 = 3;

/// Returns the growth that is too small to count, such as one more page.
fn tolerance(metric: Metric) -> u64 {
    match metric {
        Metric::RoundTrips => 1,
        Metric::NetworkBytes | Metric::BytesRead | Metric::BytesWritten | Metric::PeakBytes => 8_192,
        Metric::Allocations => 100,
    }
}

/// Describes each metric that has followed a dimension.
fn growth(dimension: Dimension, usual: &Counts, multiplied: &Counts) -> Vec<String> {
    let mut grown = Vec::new();
    for (metric, count) in multiplied {
        let is_judged = dimension != Dimension::PipelineLength || *metric == Metric::RoundTrips;
        if is_judged && *count > GROWTH_MAX * usual[metric] + tolerance(*metric) {
            grown.push(format!("{metric:?} from {} to {count}", usual[metric]));
        }
    }
    grown
}

/// Returns the lowest counts of all samples, but the second lowest peak. The peak is the net growth of a node's heap, so
/// it is too low if periodic work happens to free memory during the sample.
async fn usual_counts(fixture: &Fixture, case: &Case) -> Counts {
    let mut samples: BTreeMap<Metric, Vec<u64>> = BTreeMap::new();
    for _ in 0..SAMPLES {
        for (metric, count) in measure(fixture, case).await {
            samples.entry(metric).or_default().push(count);
        }
    }
    let usual = |(metric, mut counts): (Metric, Vec<u64>)| {
        counts.sort_unstable();
        (metric, counts[usize::from(metric == Metric::PeakBytes)])
    };
    samples.into_iter().map(usual).collect()
}

/// Returns the lowest counts of all samples. Stops early if they are low enough, because more samples cannot raise them.
async fn lowest_counts(fixture: &Fixture, case: &Case, is_low_enough: impl Fn(&Counts) -> bool) -> Counts {
    let mut lowest = measure(fixture, case).await;
    for _ in 1..SAMPLES {
        if is_low_enough(&lowest) {
            break;
        }
        for (metric, count) in measure(fixture, case).await {
            lowest.insert(metric, count.min(lowest[&metric]));
        }
    }
    lowest
}

/// Returns the failures, such as `Atomic Members lpos`, each with the metrics that have grown.
fn find_failures(kind: Kind, cases: Vec<Case>, dimensions: &[Dimension]) -> BTreeMap<String, Vec<String>> {
    let baseline = simulate(1, 0.0, move |simulation| async move {
        let fixture = Fixture::start(simulation, kind, None).await;
        let mut baseline = Vec::new();
        for case in cases {
            let counts = usual_counts(&fixture, &case).await;
            println!("{kind:?} {}: {counts:?}", case.name);
            baseline.push((case, counts));
        }
        baseline
    });

    let mut failures = BTreeMap::new();
    for &dimension in dimensions {
        let mut selected = baseline.clone();
        selected.retain(|(case, _)| {
            !case.grows_with.contains(&dimension) && (dimension != Dimension::PipelineLength || case.is_pipeline)
        });
        failures.extend(simulate(1, 0.0, move |simulation| async move {
            let fixture = Fixture::start(simulation, kind, Some(dimension)).await;
            let mut failures = Vec::new();
            for (case, usual) in selected {
                let counts =
                    lowest_counts(&fixture, &case, |counts| growth(dimension, &usual, counts).is_empty()).await;
                let grown = growth(dimension, &usual, &counts);
                if !grown.is_empty() {
                    failures.push((format!("{kind:?} {dimension:?} {}", case.name), grown));
                }
            }
            failures
        }));
    }
    failures
}

/// Checks whether the list in an environment variable has this name. Without the variable, every name is selected.
fn is_selected(variable: &str, name: &str) -> bool {
    std::env::var(variable).ok().is_none_or(|list| list.split(',').any(|listed| listed == name))
}

fn check(kind: Kind) {
    let mut cases = case::read_all();
    cases.retain(|case| is_selected("COST_CASES", &case.name));
    let mut dimensions = Dimension::ALL.to_vec();
    dimensions.retain(|dimension| is_selected("COST_DIMENSIONS", &format!("{dimension:?}")));
    if kind == Kind::Ordinary {
        cases.retain(|case| !case.is_atomic_only);
        // An ordinary namespace stores a collection as one value, so the manual allows this growth for every command.
        dimensions.retain(|dimension| *dimension != Dimension::Members);
    }

    assert!(!cases.is_empty() && !dimensions.is_empty(), "nothing is selected for a namespace of the kind {kind:?}");
    let failures = find_failures(kind, cases, &dimensions);
    assert!(failures.is_empty(), "costs that grow with an undeclared dimension: {failures:#?}");
}

#[test]
fn ordinary_costs_grow_as_declared() {
    check(Kind::Ordinary);
}

#[test]
fn atomic_costs_grow_as_declared() {
    check(Kind::Atomic);
}

#[test]
fn undeclared_growth_is_detected() {
    let cases = ["get large | name: undeclared", "get large | grows: OwnValue", "get text"].map(case::parse);
    let failures = find_failures(Kind::Ordinary, cases.into(), &[Dimension::OwnValue]);
    assert_eq!(Vec::from_iter(failures.keys()), ["Ordinary OwnValue undeclared"]);
}

#[test]
fn every_command_has_a_declaration() {
    let table = simulate(1, 0.0, |simulation| async move {
        let cluster = Cluster::start(simulation, Conditions::default(), 3).await;
        cluster.listeners.connection(1).call("command list").await
    });
    let Reply::Array(mut missing) = table else { panic!("{table}") };
    for command in case::read_all().iter().flat_map(|case| &case.commands) {
        missing.retain(|name| *name != Reply::bulk(first_word(command)));
    }
    assert!(missing.is_empty(), "add these commands to tests/sim/cost/cases.txt: {}", Reply::Array(missing));
}
