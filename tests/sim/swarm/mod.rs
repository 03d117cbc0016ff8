//! The swarm simulation (Groce et al., "Swarm Testing", ISSTA 2012). Each seed selects a random subset of features,
//! settings and faults, and general checkers judge the run. `docs/design/testing.md` says what they check.
//!
//! | Modules | Purpose |
//! |---|---|
//! | `plan`, `change` | The choices of a seed. |
//! | `run`, `director`, `faults` | The course of a run. Start reading at `run`. |
//! | `applications` | The clients, and the safety checks of their results. |
//! | `timeline`, `journal` | The simulation's own records of faults and layouts, and of small requests. |
//! | `liveness`, `diagnostics`, `resources` | The other checkers. |
//! | `histories`, `planned` | Seeds without faults: long histories of the membership, and slow planned operations. |
//! | `directed` | Plans that stage combinations of storage faults which few seeds select. |
//! | `violation` | The kinds of failure. |
//! | `summary` | The totals of many runs. |
//!
//! A run has up to four rounds, in which up to three faults overlap while clients send requests. The faults are then
//! healed, and the cluster must recover without an operator, unless no node has an intact copy of a corrupt record.
//! Only one node loses data at a time. Only its peers can notice an outdated disk, so a rollback or a lying disk is
//! combined with no other fault except clock jumps.
//!
//! Errors cannot make a set of runs pass: 70% each of the reads, writes and transactions must have a definite outcome,
//! and 30% of all small requests must have been required to succeed. The summary also lists the rare branches that no
//! seed has reached.
//!
//! # What is not checked
//!
//! - The Redis storage engine's own code, real sockets, TLS on the Redis listener, backup files, the command line and
//!   the admin listener. `tests/cluster` covers those.
//! - Real memory use and CPU time, and the lengths of queues while clients are sending. Time stands still while code
//!   runs.
//! - Races between threads. Tasks are reordered only at their `await` points.
//! - Delays of Redis connections, which are in-memory pipes outside the simulated network.
//! - Contended keys with R or W below a majority, and wrong clocks where concurrent writes are ordered by time.
//! - The growth of a session's contexts after a node has lost data, and the exceptions to the guarantees.
//! - Grants, rate limits, certificate changes, most uses of `accept-loss`, and mixed protocol versions. These have
//!   hand-written scenarios, like other sequences that random faults would rarely produce.
//!
//! # Variables
//!
//! | Variable | Meaning |
//! |---|---|
//! | `SIM_FIRST`, `SIM_SEEDS` | The first seed and the number of seeds. The hand-written scenarios use them too. |
//! | `SIM_THREADS`, `SIM_REDUCTIONS` | The number of threads, and of failures that are reduced (3 by default) |
//! | `SIM_SEED` | The one seed to replay |
//! | `SIM_ONLY` | The features, knobs and faults of that seed to keep, such as `RedisClients,Pause` |
//! | `SIM_WITH` | Features and knobs that every seed gets in addition to its own, such as `Ledger,Queue` |
//! | `SIM_TRACE` | A filter for the nodes' log records to print, such as `info` |
//! | `SIM_LOG` | A file for every packet and event of the run |
//! | `LINEARIZABLE_FULL_HISTORY` | If set, a failure prints the key's whole history. |

mod applications;
mod change;
mod diagnostics;
mod directed;
mod director;
mod faults;
mod histories;
mod journal;
mod liveness;
mod plan;
mod planned;
mod resources;
mod run;
mod summary;
mod timeline;
mod violation;

use std::ops::Range;
use std::panic::catch_unwind;
use std::sync::Mutex;
use std::thread;

use dynamomini_common::coverage::Branch;

use self::faults::Fault;
use self::plan::{Feature, Plan};
use self::run::Report;
use self::summary::{Situation, Summary};
use self::violation::{Symptom, Violation};
use crate::world::{env_or, for_each_seed, panic_message, seeds, simulate};

/// The number of seeds that CI runs.
const CI_SEEDS: u64 = 100;
/// The number of seeds between two progress reports.
const PROGRESS_SEEDS: usize = 100;
/// The number of failures that are reduced. A reduction runs its seed a few dozen times.
const REDUCTIONS_MAX: u64 = 3;

fn run(plan: &Plan) -> Report {
    let owned = plan.clone();
    catch_unwind(|| simulate(plan.seed, 0.1, move |simulation| run::run(owned, simulation))).unwrap_or_else(|panic| {
        Report { violations: vec![Symptom::Panic.with(panic_message(&*panic))], ..Report::default() }
    })
}

/// Leaves out one feature or fault after the other, for as long as `find` still returns a violation. Returns a plan from
/// which nothing more can be left out, with its violation.
fn reduce(mut plan: Plan, mut violation: Violation, find: impl Fn(&Plan) -> Option<Violation>) -> (Plan, Violation) {
    loop {
        let names = plan.names();
        for name in &names {
            let smaller = plan.only(|other| other != name);
            if let Some(found) = find(&smaller) {
                (plan, violation) = (smaller, found);
            }
        }
        if plan.names() == names {
            return (plan, violation);
        }
    }
}

/// Runs one plan, and prints its events and all of its violations.
fn replay(seed: u64) {
    let mut plan = Plan::new(seed);
    if let Ok(only) = std::env::var("SIM_ONLY") {
        let (selected, only) = (plan.names(), only.split_terminator(',').map(str::to_owned).collect::<Vec<_>>());
        assert!(only.iter().all(|name| selected.contains(name)), "SIM_ONLY: seed {seed} selects only {selected:?}");
        plan = plan.only(|name| only.iter().any(|other| other == name));
    }
    println!("{plan}\n{:?}\n{:?}\n{:?}", plan.setup(), plan.conditions(), plan.knobs);
    let report = run(&plan);
    for violation in &report.violations {
        println!("{violation}");
    }
    println!("trace {:016x}", report.trace);
    assert!(report.violations.is_empty(), "seed {seed} failed");
}

/// Runs the seeds that `SIM_FIRST` and `SIM_SEEDS` select on all cores, or replays `SIM_SEED`.
#[test]
fn seeds_pass() {
    if std::env::var_os("SIM_SEED").is_some() {
        return replay(env_or("SIM_SEED", 0));
    }

    let pending = Mutex::new(seeds(1, CI_SEEDS));
    let (summary, failures) = (Mutex::new(Summary::default()), Mutex::new(Vec::new()));
    let next_seed = || pending.lock().unwrap().next();
    let work = || {
        while let Some(seed) = next_seed() {
            let plan = Plan::new(seed);
            let report = run(&plan);
            let finished = summary.lock().unwrap().add(&report);
            if finished.is_multiple_of(PROGRESS_SEEDS) {
                println!("{finished} seeds have finished");
            }
            for violation in &report.violations {
                println!("seed {seed} failed: {violation}\n  plan: {}", plan.names().join(","));
            }
            failures.lock().unwrap().extend(report.violations.into_iter().next().map(|first| (seed, first)));
        }
    };
    let threads = env_or("SIM_THREADS", thread::available_parallelism().map_or(1, |cores| cores.get() as u64));
    thread::scope(|scope| (0..threads).for_each(|_| drop(scope.spawn(work))));

    let (summary, mut failures) = (summary.into_inner().unwrap(), failures.into_inner().unwrap());
    println!("{summary}");
    failures.sort_by_key(|(seed, _)| *seed);
    for ((seed, violation), _) in failures.iter().zip(0..env_or("SIM_REDUCTIONS", REDUCTIONS_MAX)) {
        let find = |plan: &Plan| run(plan).violations.into_iter().find(|found| found.symptom == violation.symptom);
        let (plan, violation) = reduce(Plan::new(*seed), violation.clone(), find);
        println!("seed {seed}, reduced: {violation}\nreplay with: {plan}\n");
    }
    let failed: Vec<u64> = failures.iter().map(|(seed, _)| *seed).collect();
    assert!(failed.is_empty(), "these seeds failed: {failed:?}; replay one with SIM_SEED");
    summary.assert_thorough();
}

/// Runs each cluster size from three to seven with the default settings. `SIM_SEEDS` selects more seeds.
#[test]
fn defaults_are_right_at_every_size() {
    check_defaults(seeds(1, 15), &[]);
}

/// The same with the contended keys in an atomic namespace, as they are for a Redis client of a new cluster.
#[test]
fn redis_defaults_are_right_at_every_size() {
    let features = [Feature::Atomic, Feature::AtomicLifetimes, Feature::Transactions, Feature::OutageDisconnects];
    check_defaults(seeds(1, 5), &features);
}

fn check_defaults(seeds: Range<u64>, features: &[Feature]) {
    let situations = for_each_seed(seeds, |seed| {
        let mut plan = Plan::with_defaults(seed, 3 + usize::try_from(seed % 5).unwrap());
        plan.features.extend(features);
        let report = run(&plan);
        let violations: Vec<String> = report.violations.iter().map(Violation::to_string).collect();
        assert!(violations.is_empty(), "seed {seed}, {} nodes: {}", plan.nodes(), violations.join("\n"));
        report.situations
    });
    let is_encountered = situations.iter().any(|seen| seen.contains(&Situation::UpdateWithoutMajority));
    assert!(is_encountered, "no update was sent to the smaller side of a partition");
}

/// Few seeds have a long absence, so these get one in addition to their other features.
#[test]
fn absent_member_returns_during_a_second_failure() {
    let mut returns = 0;
    for seed in 1..=4 {
        let mut plan = Plan::new(seed).only(|name| name != "Sites");
        plan.features.extend([Feature::Absence, Feature::SecondFailure]);
        let report = run(&plan);
        assert_eq!(report.violations, [], "seed {seed}");
        returns += report
            .branches
            .iter()
            .filter(|(branch, count)| *branch == Branch::ReturnedWithoutOwner && *count > 0)
            .count();
    }
    assert!(returns > 0, "no member has returned while another one was down");
}

/// Few seeds have a disk that hangs for long, so these have no other fault.
#[test]
fn hung_disk_is_reported() {
    let mut reported = 0;
    let has_mostly_hung_disks = |plan: &Plan| plan.faults.contains(&Fault::HungDisk) && plan.faults.len() <= 2;
    for plan in (1..).map(Plan::new).filter(has_mostly_hung_disks).take(5) {
        let seed = plan.seed;
        let kept = ["RedisClients", "NativeClients", "MoreNodes", "Atomic", "RedisStorage", "HungDisk"];
        let mut plan = plan.only(|name| kept.contains(&name));
        plan.features.insert(Feature::Outage);
        let report = run(&plan);
        assert_eq!(report.violations, [], "seed {seed}");
        reported += usize::from(report.situations.contains(&Situation::LastingDiskFault));
    }
    assert!(reported > 0, "no disk has hung until the inspection");
}

#[test]
fn missing_replicas_are_reported() {
    let mut plan = Plan::new(1).only(|name| ["RedisClients", "NativeClients"].contains(&name));
    plan.features.extend([Feature::OwnershipChange, Feature::TooFewNodes]);
    let report = run(&plan);
    assert_eq!(report.violations, []);
    assert!(report.situations.contains(&Situation::MissingReplicas));
}

#[test]
fn runs_are_deterministic() {
    let traces = [3, 7].map(Plan::new).map(|plan| {
        let report = run(&plan);
        assert_eq!(report, run(&plan), "{plan}");
        report.trace
    });
    assert_ne!(traces[0], traces[1], "different seeds gave the same trace");
}

#[test]
fn reduction_keeps_only_the_causes() {
    let plan = Plan::new(1);
    let names = plan.names();
    let causes = [names[1].clone(), names[names.len() - 1].clone()];
    let find = |plan: &Plan| causes.iter().all(|cause| plan.names().contains(cause)).then(|| Symptom::Panic.with(""));
    assert_eq!(reduce(plan, Symptom::Panic.with(""), find).0.names(), causes);
}
