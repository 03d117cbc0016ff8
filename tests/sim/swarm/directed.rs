//! Plans that stage combinations of features and faults which few seeds select. The general checkers judge them.

use dynamomini_common::coverage::Branch;
use dynamomini_common::knobs::Knob;

use crate::swarm::change::OwnershipChange;
use crate::swarm::faults::Fault;
use crate::swarm::plan::{Feature, Plan};
use crate::swarm::run;
use crate::swarm::run::Report;
use crate::swarm::summary::Situation;
use crate::world::{for_each_seed, seeds};

fn run_without_violations(plan: &Plan) -> Report {
    let report = run(plan);
    let violations: Vec<String> = report.violations.iter().map(ToString::to_string).collect();
    assert!(violations.is_empty(), "seed {}, {:?}: {}", plan.seed, plan.names(), violations.join("\n"));
    report
}

fn has_reached(reports: &[Report], branch: Branch) -> bool {
    reports.iter().flat_map(|report| &report.branches).any(|(other, count)| *other == branch && *count > 0)
}

#[test]
fn eviction_at_the_sequencer_loses_nothing() {
    let features = [Feature::RedisStorage, Feature::Atomic, Feature::RedisClients, Feature::Ledger];
    let reports = for_each_seed(seeds(1, 10), |seed| {
        let mut plan = Plan::directed(seed, &features, &[Fault::EvictRecords]);
        // Without a cache, the sequencer reads every key from its store.
        plan.knobs.insert(Knob::SequencerCache, 1 << 20);
        run_without_violations(&plan)
    });
    assert!(has_reached(&reports, Branch::AtomicCompletenessLost), "no sequencer has lost a complete store");
}

/// The other faults make an owner miss writes, so that a read may depend on the promoted standby.
#[test]
fn failover_to_a_lagging_standby_loses_nothing() {
    let features = [Feature::RedisStorage, Feature::RedisClients, Feature::NativeClients, Feature::Ledger];
    let reports = for_each_seed(seeds(1, 6), |seed| {
        run_without_violations(&Plan::directed(seed, &features, &[Fault::FailOverServer, Fault::Isolate]))
    });
    assert!(has_reached(&reports, Branch::CaughtUp), "no node has caught up after a failover");
}

#[test]
fn catching_up_on_a_failing_store_loses_nothing() {
    let features = [Feature::Atomic, Feature::RedisClients, Feature::NativeClients, Feature::Ledger];
    let reports = for_each_seed(seeds(1, 6), |seed| {
        let obstacle = [Fault::SmallDisk, Fault::LowMemory, Fault::FailingWrites][usize::try_from(seed % 3).unwrap()];
        run_without_violations(&Plan::directed(seed, &features, &[Fault::LoseDisk, obstacle]))
    });
    assert!(has_reached(&reports, Branch::CaughtUp), "no node has caught up");
}

#[test]
fn hung_member_delays_no_change_and_serves_its_clients() {
    let common = [
        Feature::DeadMember,
        Feature::HungMember,
        Feature::OwnershipChange,
        Feature::RedisClients,
        Feature::NativeClients,
        Feature::Bystanders,
    ];
    let mut candidates = 1..;
    for features in [&[][..], &[Feature::MoreNodes], &[Feature::MoreNodes, Feature::Atomic], &[Feature::RedisStorage]] {
        let mut plans = candidates.by_ref().map(|seed| Plan::directed(seed, &[&common[..], features].concat(), &[]));
        let is_join = |plan: &Plan| OwnershipChange::of(plan) == Some(OwnershipChange::Join);
        let plan = plans.find(is_join).unwrap();
        let report = run_without_violations(&plan);
        for situation in [Situation::ChangesWithHungMember, Situation::RequestAtHungNode] {
            assert!(report.situations.contains(&situation), "seed {} did not encounter {situation:?}", plan.seed);
        }
    }
}

#[test]
fn ranges_are_right_during_partitions_joins_and_splits() {
    let common = [Feature::Ranges, Feature::KeyGroups, Feature::MoreNodes, Feature::OwnershipChange];
    let mut candidates = 1..;
    for change in [OwnershipChange::Join, OwnershipChange::Split] {
        for features in [&[][..], &[Feature::AtomicRanges]] {
            let features = [&common[..], features].concat();
            let mut plans = candidates.by_ref().map(|seed| Plan::directed(seed, &features, &[Fault::Partition]));
            run_without_violations(&plans.find(|plan| OwnershipChange::of(plan) == Some(change)).unwrap());
        }
    }
}
