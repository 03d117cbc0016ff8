//! One run of a plan. It has up to four rounds. Each round injects faults while the applications work, heals them, waits
//! for the cluster to recover by itself, and then runs the checkers.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::Duration;

use dynamomini::client::Client;
use dynamomini_common::coverage::Branch;
use dynamomini_common::{coverage, limits};
use dynamomini_node::RedisMapping;
use dynamomini_placement::layout::Change;
use dynamomini_wire::layout::SafetyOverride;
use futures_util::future::join_all;
use rand::RngExt;

use crate::cluster::Cluster;
use crate::linearizability::history::Tally;
use crate::linearizability::model::Command;
use crate::swarm::applications::counters::Counters;
use crate::swarm::applications::leases::Leases;
use crate::swarm::applications::logins::Logins;
use crate::swarm::applications::registers::{self, Registers};
use crate::swarm::applications::updates::Updates;
use crate::swarm::applications::{self, Application, Round, RoundResult};
use crate::swarm::change::OwnershipChange;
use crate::swarm::director::Director;
use crate::swarm::faults::{CLIENT_HOSTS, Fault};
use crate::swarm::journal::Journal;
use crate::swarm::liveness;
use crate::swarm::plan::{Feature, Plan};
use crate::swarm::summary::{SITUATIONS, Situation};
use crate::swarm::violation::{Symptom, Violation};
use crate::world::Simulation;

/// The number of the administrator's client. No fault affects its links.
const ADMIN: usize = 3;
/// The time from the start of a run until garbage collection first removes tombstones. It is the sum of the collector's
/// startup delay and the grace period.
const FIRST_PURGE: Duration = Duration::from_secs(limits::GC_GRACE.as_secs() * 3 / 2);
/// A step of all clocks that makes every tombstone old enough to be removed, even one from a clock that was an hour ahead.
const TOMBSTONE_AGE_MS: i64 = 2 * 3_600_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RoundKind {
    First,
    ColdStart,
    GarbageCollection,
    Absence,
}

/// The results of a run.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Report {
    /// The first violation of each symptom.
    pub(super) violations: Vec<Violation>,
    /// The outcomes of the requests in the default namespace.
    pub(super) reads: Tally,
    pub(super) writes: Tally,
    /// The outcomes of the transactions and scripts, which are also counted in `reads` or `writes`.
    pub(super) atomic: Tally,
    pub(super) situations: BTreeSet<Situation>,
    /// The number of small requests in all namespaces.
    pub(super) requests: usize,
    /// The number of those requests that had a healthy quorum.
    pub(super) judged: usize,
    pub(super) faults: Vec<Fault>,
    pub(super) branches: Vec<(Branch, u64)>,
    pub(super) trace: u64,
}

struct Run {
    director: Director,
    admin: Client,
    registers: Registers,
    logins: Logins,
    others: Vec<Box<dyn Application>>,
}

pub(super) async fn run(plan: Plan, simulation: Simulation) -> Report {
    for (knob, divisor) in &plan.knobs {
        knob.shrink(*divisor);
    }
    let journal = Journal::new(simulation.clone());
    let workload = registers::workload(&plan);
    let mut cluster = Cluster::start_with(simulation, plan.conditions(), plan.setup()).await;
    // A node that joins or loses its disk must not fall back on its own choice.
    cluster.set_redis_mapping(if plan.has(Feature::SeparateRedis) {
        RedisMapping::Shared
    } else {
        RedisMapping::Separate
    });
    let log_file = std::env::var_os("SIM_LOG").inspect(|_| cluster.network.enable_log());
    let (client, admin) = (cluster.client(CLIENT_HOSTS[0] - 100).await, cluster.client(ADMIN).await);
    let mut others = applications::select(&plan, &cluster, &client, &journal);
    if plan.has(Feature::Updates) {
        others.push(Box::new(Updates::new(&plan, &cluster, &client, &journal).await));
    }
    if plan.has(Feature::Counters) {
        others.push(Box::new(Counters::new(&plan, &cluster, &client).await));
    }
    if plan.has(Feature::Leases) {
        others.push(Box::new(Leases::new(&plan, &cluster, &client).await));
    }
    let mut run = Run {
        registers: Registers::new(&plan, workload, &cluster, &client).await,
        logins: Logins::new(&plan, &cluster),
        others,
        director: Director::new(&plan, cluster, admin.clone()),
        admin,
    };

    let rounds = [
        Some(RoundKind::First),
        plan.has(Feature::GarbageCollection).then_some(RoundKind::GarbageCollection),
        plan.has(Feature::ColdStart).then_some(RoundKind::ColdStart),
        plan.has(Feature::Absence).then_some(RoundKind::Absence),
    ];
    let mut fatal = None;
    for (index, kind) in rounds.into_iter().flatten().enumerate() {
        let round = Round::new(index, &plan, run.director.cluster.simulation.clone());
        fatal = Box::pin(run.round(&plan, &round, kind)).await.err();
        run.director.violations.extend(round.violations.take());
        if fatal.is_some() {
            break;
        }
    }

    let Director { cluster, injector, violations, .. } = run.director;
    if let Some(path) = log_file {
        std::fs::write(path, cluster.network.log().join("\n")).unwrap();
    }
    let history = run.registers.history();
    let requests = [liveness::entries(&history), journal.take()].concat();
    let liveness = liveness::check(&plan, &injector.timeline, &requests);
    let linearizability = history.check().err().map(|report| Symptom::NotLinearizable.with(report));
    let all = linearizability.into_iter().chain(fatal).chain(violations).chain(liveness.violations);
    let mut violations: Vec<Violation> = Vec::new();
    for violation in all {
        if violations.iter().all(|earlier| earlier.symptom != violation.symptom) {
            violations.push(violation);
        }
    }
    Report {
        violations,
        requests: requests.len(),
        reads: history.tally(Command::is_read),
        writes: history.tally(|command| !command.is_read()),
        atomic: history.tally(|command| matches!(command, Command::Atomic { .. })),
        situations: SITUATIONS.take(),
        judged: liveness.judged,
        faults: injector.timeline.impairments.iter().map(|impairment| impairment.fault).collect(),
        branches: coverage::take(),
        trace: cluster.network.trace(),
    }
}

impl Run {
    /// Runs one round. Returns a violation after which the run cannot continue.
    async fn round(&mut self, plan: &Plan, round: &Round, kind: RoundKind) -> Result<(), Violation> {
        if kind == RoundKind::GarbageCollection {
            self.await_garbage_collection(round).await;
        }

        let Self { director, admin, registers, logins, others } = self;
        let change = OwnershipChange::of(plan).filter(|_| kind == RoundKind::First);
        let request = change.map(|change| (change, change.request(&director.cluster)));
        let is_requesting = Cell::new(change.is_some());
        let acknowledged_logins = logins.acknowledged_keys();
        let mut applications: Vec<&mut dyn Application> = vec![registers];
        applications.extend(plan.has(Feature::Logins).then_some(logins as &mut dyn Application));
        applications.extend(others.iter_mut().map(|application| application.as_mut() as &mut dyn Application));

        let faults = async {
            match kind {
                RoundKind::First => director.inject_faults(round, change, plan.has(Feature::Outage)).await,
                RoundKind::GarbageCollection => director.inject_faults(round, None, false).await,
                RoundKind::ColdStart => director.cold_start(round).await,
                RoundKind::Absence => director.long_absence(round).await,
            }
            director.inspect_outage(round, &acknowledged_logins).await;
            director.work_without_dead_member(round, change, &is_requesting).await?;
            director.recover(round, &is_requesting).await?;
            round.finish();
            Ok(())
        };
        let work = async {
            let results = join_all(applications.iter_mut().map(|application| application.run(round))).await;
            results.into_iter().collect::<Result<(), Violation>>()
        };
        let administer = async {
            if let Some((change, request)) = request {
                request_change(admin, round, change, request).await;
                is_requesting.set(false);
            }
            Ok(())
        };
        tokio::try_join!(biased; Box::pin(faults), work, administer)?;

        director.await_convergence().await?;
        // A member that returns from a long absence discards the failed writes that only it has.
        let has_lost_data =
            kind == RoundKind::Absence || (1..=plan.nodes() + 1).any(|node| director.injector.has_lost_data(node));
        let outcome = RoundResult { wall_ms: director.injector.wall_ms(&director.cluster), has_lost_data };
        for application in applications {
            application.verify(round, outcome).await?;
        }
        for node in director.cluster.running() {
            let mapping = director.cluster.node(node).local().redis_mapping().get();
            if mapping.is_some_and(|mapping| mapping != plan.redis_mapping()) {
                return Err(Symptom::WrongResult.with(format!("n{node} has the Redis mapping {mapping:?}")));
            }
        }
        director.inspect_healthy(round, &self.registers).await;
        Ok(())
    }

    /// Makes all tombstones old enough to be removed, and waits until about the time when the nodes remove them.
    async fn await_garbage_collection(&mut self, round: &Round) {
        self.registers.delete_hot_keys(round).await;
        let Director { cluster, injector, .. } = &mut self.director;
        injector.advance_clocks(cluster, TOMBSTONE_AGE_MS);
        // In some runs, the next requests race with the removal. In others, they start only after it.
        let offset = Duration::from_millis(round.rng("removal").random_range(0..300));
        tokio::time::sleep(
            (FIRST_PURGE + offset - Duration::from_millis(30)).saturating_sub(round.simulation.elapsed()),
        )
        .await;
    }
}

/// Requests an ownership change in a random burst, and repeats the request until the cluster has accepted it.
async fn request_change(admin: &Client, round: &Round, change: OwnershipChange, request: Change) {
    let founders = admin.view().members().len();
    let mut rng = round.rng("ownership change");
    for _ in 0..rng.random_range(3..10) {
        round.next_burst(&mut rng).await;
    }
    // An attempt that returned an error may have been accepted too.
    // The first attempt is subject to the safety and capacity checks, which may reject it during a fault.
    let mut safety_override = SafetyOverride::Nothing;
    while admin.change_layout(request.clone(), safety_override).await.is_err()
        && !admin.refresh().await.is_ok_and(|view| change.has_begun(view.layout(), founders))
    {
        safety_override = SafetyOverride::Danger;
        round.next_burst(&mut rng).await;
    }

    if change == OwnershipChange::CancelJoin {
        for _ in 0..rng.random_range(0..8) {
            round.next_burst(&mut rng).await;
        }
        // The run is valid whether or not the cancellation succeeds.
        drop(admin.change_layout(Change::Cancel, SafetyOverride::Danger).await);
    }
}
