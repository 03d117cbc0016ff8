//! Paces a round: begins the bursts, injects and heals the faults, and inspects the cluster in between.

use std::cell::{Cell, RefCell};
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use dynamomini::client::{Client, GetOptions};
use dynamomini::cluster::NamespaceSettings;
use dynamomini::types::Consistency;
use dynamomini_common::limits;
use dynamomini_model::record;
use dynamomini_placement::view::ClusterView;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::examine::ExamineRequest;
use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};
use tokio::time::{Instant, sleep};

use crate::cluster::Cluster;
use crate::layouts::instability;
use crate::replicas::{CONVERGENCE_TIMEOUT, corrupt_records, difference_for_view, records};
use crate::swarm::applications::registers::Registers;
use crate::swarm::applications::{CLIENT_TIMEOUT, Round, tolerate};
use crate::swarm::change::{LEAVING_NODE, OwnershipChange};
use crate::swarm::diagnostics::Inspection;
use crate::swarm::faults::{Fault, Injector};
use crate::swarm::plan::{Feature, Plan, namespace};
use crate::swarm::resources;
use crate::swarm::summary::{Situation, encountered};
use crate::swarm::timeline::{SETTLE_TIME, Scope, numbers};
use crate::swarm::violation::{Symptom, Violation};

/// The time between the starts of two bursts while faults come and go, and while the cluster is left alone.
const FAST: Duration = Duration::from_millis(250);
const SLOW: Duration = Duration::from_secs(2);
/// The number of bursts in which faults begin. The first two have no faults.
const FAULTY_BURSTS: usize = 24;
/// The time within which all members must be ready once the faults have ended.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(180);
/// The client number of the first run of `doctor`. Each run has a host of its own.
const FIRST_DOCTOR: usize = 10;
/// The time for which `doctor` may still report a problem that has ended.
const FINDINGS_CLEAR_WITHIN: Duration = Duration::from_secs(60);
/// A delay that outlasts every timeout of catching up.
const LONG_DELAY: Duration = Duration::from_secs(65);

pub(super) struct Director {
    plan: Plan,
    pub(super) cluster: Cluster,
    pub(super) injector: Injector,
    admin: Client,
    /// The member that [`Feature::DeadMember`] keeps down.
    dead_member: Option<usize>,
    /// The violations after which the run has continued.
    pub(super) violations: Vec<Violation>,
}

/// One step of a cold start.
#[derive(Debug, Clone, Copy)]
enum ColdStep {
    Start(usize),
    /// The link between two nodes comes up.
    Link(usize, usize),
}

impl Director {
    pub(super) fn new(plan: &Plan, cluster: Cluster, admin: Client) -> Self {
        let mut injector = Injector::new(plan, OwnershipChange::of(plan).is_some_and(OwnershipChange::loses_node));
        injector.timeline.views.push((Duration::ZERO, ClusterView::new(cluster.info.clone()).unwrap()));
        injector.update_links(&cluster);
        Self { plan: plan.clone(), cluster, injector, admin, dead_member: None, violations: Vec::new() }
    }

    /// Lets the applications run for `count` bursts without starting a fault.
    async fn bursts(&mut self, round: &Round, count: u64, period: Duration) {
        for _ in 0..count {
            round.begin_burst();
            self.wait(period).await;
        }
    }

    /// Sleeps, ends the faults that are due, and records a new layout in the timeline.
    async fn wait(&mut self, duration: Duration) {
        sleep(duration).await;
        let now = self.cluster.simulation.elapsed();
        self.injector.end_due_faults(&mut self.cluster, now).await;

        self.injector.timeline.samples.push(now);
        let layouts = self.cluster.running().into_iter().map(|node| self.cluster.layout_of(node).layout);
        let newest = layouts.max_by_key(|layout| layout.version);
        if let Some(layout) = newest.filter(|layout| layout.version > self.injector.timeline.view().version()) {
            self.cluster.log(&format!("layout {} in stage {:?}", layout.version, layout.stage()));
            let view = self.injector.timeline.view().becoming(self.cluster.info.with_layout(layout)).unwrap();
            self.injector.timeline.views.push((now, view));
        }
    }

    /// Injects overlapping faults. With `has_outage`, one or two of them last until the faults are healed.
    pub(super) async fn inject_faults(&mut self, round: &Round, change: Option<OwnershipChange>, has_outage: bool) {
        if let Some(change) = change {
            self.cluster.log(&format!("the ownership change is {change:?}"));
            if change.adds_node() {
                self.cluster.start_node(self.plan.nodes() + 1).await;
            }
        }
        let mut rng = round.rng("storm");
        let lasting: Vec<usize> = (0..rng.random_range(1..=2)).map(|_| rng.random_range(2..FAULTY_BURSTS)).collect();

        for burst in 0..FAULTY_BURSTS {
            round.begin_burst();
            sleep(round.width.mul_f64(1.5 * rng.random::<f64>())).await;
            if burst == 1
                && round.index == 0
                && self.plan.has(Feature::DeadMember)
                && !change.is_some_and(OwnershipChange::loses_node)
            {
                let mut rng = round.rng("dead member");
                let candidates: Vec<usize> = (1..=self.plan.nodes()).filter(|node| *node != LEAVING_NODE).collect();
                let node = *candidates.choose(&mut rng).unwrap();
                let fault = if self.plan.has(Feature::HungMember) { Fault::HungDisk } else { Fault::Kill };
                self.injector.begin(&mut self.cluster, fault, node, Duration::MAX, &mut rng).await;
                self.dead_member = Some(node);
            } else if burst == 2 && change.is_some_and(OwnershipChange::loses_node) {
                self.injector.lose_node(&mut self.cluster, LEAVING_NODE);
            } else if burst >= 2 {
                let is_lasting = has_outage && lasting.contains(&burst);
                self.injector.step(&mut self.cluster, round.rng(&format!("burst {burst}")), is_lasting).await;
            }
            self.wait(FAST).await;
        }
    }

    /// Makes one node miss some writes, stops all nodes, and erases the disk of another node. The nodes and some of their
    /// links then come up in a random order, with random delays.
    pub(super) async fn cold_start(&mut self, round: &Round) {
        let mut rng = round.rng("cold start");
        let mut nodes = self.cluster.running();
        nodes.shuffle(&mut rng);
        let (stale, empty) = (nodes[0], nodes[1]);
        self.injector.begin(&mut self.cluster, Fault::Stop, stale, Duration::MAX, &mut rng).await;
        self.bursts(round, 4, FAST).await;

        // With weak durability, a power cut would lose data on a second node.
        let is_synced = !self.plan.has(Feature::WeakDurability);
        let stops =
            if is_synced { &[Fault::Stop, Fault::Stop, Fault::Kill, Fault::PowerCut][..] } else { &[Fault::Stop] };
        for node in &nodes[1..] {
            let fault = if *node == empty { Fault::LoseDisk } else { *stops.choose(&mut rng).unwrap() };
            self.injector.begin(&mut self.cluster, fault, *node, Duration::MAX, &mut rng).await;
        }

        let mut steps: Vec<ColdStep> = nodes.iter().copied().map(ColdStep::Start).collect();
        for (one, other) in nodes.iter().flat_map(|one| nodes.iter().map(move |other| (*one, *other))) {
            if one < other && rng.random_bool(if one == empty || other == empty { 0.5 } else { 0.1 }) {
                self.injector.cut_link(&self.cluster, one, other);
                steps.push(ColdStep::Link(one, other));
            }
        }
        steps.shuffle(&mut rng);
        // The most dangerous orders are those in which the nodes that have the missed writes start last.
        if rng.random_bool(0.6) {
            steps.sort_by_key(|step| matches!(step, ColdStep::Start(node) if ![stale, empty].contains(node)));
        }

        for step in steps {
            match step {
                ColdStep::Start(node) => self.injector.expire(node, &Scope::Node),
                ColdStep::Link(one, other) => {
                    self.injector.expire(one, &Scope::Links(vec![(one, other), (other, one)]))
                }
            }
            self.wait(Duration::ZERO).await;
            // A single node is no majority, and its errors would only use up the keys' histories.
            let bursts = if self.cluster.running().len() > 1 { 3 } else { 0 };
            self.bursts(round, bursts, FAST).await;
            if bursts > 0 && rng.random_bool(0.2) {
                self.wait(LONG_DELAY).await;
                self.bursts(round, bursts, FAST).await;
            } else {
                self.wait(Duration::from_secs(6).mul_f64(rng.random())).await;
            }
        }
    }

    /// Takes one node away until the others have collected the tombstones of the first bursts without it. A partition takes
    /// several nodes away, which must not be left out. In half of the runs, further faults interrupt the return.
    pub(super) async fn long_absence(&mut self, round: &Round) {
        let mut rng = round.rng("absence");
        let node = *self.cluster.running().choose(&mut rng).unwrap();
        let faults =
            [Fault::Kill, Fault::Stop, Fault::Pause, Fault::Pause, Fault::Stall, Fault::Isolate, Fault::Isolate];
        let fault = if self.plan.has_long_partition() { Fault::Partition } else { *faults.choose(&mut rng).unwrap() };
        self.bursts(round, 4, FAST).await;
        round.begin_burst();
        sleep(round.width.mul_f64(1.5 * rng.random::<f64>())).await;
        self.injector.begin(&mut self.cluster, fault, node, Duration::MAX, &mut rng).await;
        self.bursts(round, 4, FAST).await;
        self.bursts(round, 8, SLOW).await;

        // Once the member is out of date, a round begins within half of its own length.
        let until = Instant::now() + limits::REAP_AFTER_MIN + limits::GC_GRACE * 3 / 2 + 4 * SETTLE_TIME;
        while Instant::now() < until {
            self.wait(SETTLE_TIME).await;
        }
        self.bursts(round, 4, FAST).await;

        // With sites, the two members may be the only owners of a tree. A partition may leave out another member.
        let may_fail_again =
            self.cluster.has_out_of_date_member() && !self.plan.has(Feature::Sites) && fault != Fault::Partition;
        if may_fail_again && self.plan.has(Feature::SecondFailure) {
            self.return_during_second_failure(round, node).await;
        } else if rng.random_bool(0.5) {
            self.injector.heal(&mut self.cluster).await;
            self.inject_faults(round, None, false).await;
        }
    }

    /// Kills another member, and brings the absent one back. That member must catch up from the remaining owners.
    async fn return_during_second_failure(&mut self, round: &Round, absent: usize) {
        let mut rng = round.rng("second failure");
        let others: Vec<usize> = self.cluster.running().into_iter().filter(|node| *node != absent).collect();
        let failed = *others.choose(&mut rng).unwrap();
        self.injector.begin(&mut self.cluster, Fault::Kill, failed, Duration::MAX, &mut rng).await;
        self.injector.heal_except(&mut self.cluster, failed).await;

        let began = Instant::now();
        let view = |cluster: &Cluster| cluster.node(absent).local().view();
        // The member does not know of its absence at first.
        self.bursts(round, 8, SLOW).await;
        while view(&self.cluster).catalog().out_of_date.is_some()
            || self.cluster.node(absent).observer().is_catching_up()
        {
            if began.elapsed() > RECOVERY_TIMEOUT {
                let problem = format!("n{absent} does not return from its absence while n{failed} is down");
                self.violations.push(Symptom::NoRecovery.with(problem));
                return;
            }
            self.bursts(round, 1, 2 * SLOW).await;
        }
        self.bursts(round, 4, SLOW).await;
    }

    /// If some faults are lasting, lets the others end and the cluster settle, and then checks how it copes.
    pub(super) async fn inspect_outage(&mut self, round: &Round, logins: &RefCell<Vec<String>>) {
        if !self.injector.has_lasting_fault() {
            return;
        }
        self.bursts(round, 7 + SETTLE_TIME.as_secs() / SLOW.as_secs(), SLOW).await;
        self.wait(CLIENT_TIMEOUT).await;

        let inspection = Inspection::new(&self.plan, &self.cluster, &self.injector);
        let (nodes, logins) = (inspection.intact_members(), logins.borrow().clone());
        self.violations.extend(inspection.check_readiness());
        self.violations.extend(inspection.check_sentinel().await);
        self.violations.extend(inspection.check_doctor(FIRST_DOCTOR + 3 * round.index).await);
        self.violations.extend(resources::check_activity(&self.cluster, &self.cluster.running()).await);
        self.violations.extend(inspection.check_lag(&logins).await);
        for node in nodes {
            self.violations.extend(resources::check_limits(&self.cluster, node).await);
        }
    }

    /// Heals the other faults while the dead member stays down. The ownership change must then finish. Without one,
    /// another member loses its disk and must become ready. A member with a hung disk gets the same time for an ownership
    /// change, and must then allow a change of the catalog.
    pub(super) async fn work_without_dead_member(
        &mut self,
        round: &Round,
        change: Option<OwnershipChange>,
        is_requesting_change: &Cell<bool>,
    ) -> Result<(), Violation> {
        let Some(dead) = self.dead_member.take() else { return Ok(()) };
        self.injector.heal_except(&mut self.cluster, dead).await;
        self.bursts(round, 4, SLOW).await;
        // Only one node may lose data at a time, and that node may hold up the change.
        if (1..=self.plan.nodes() + 1).any(|node| self.injector.has_lost_data(node)) {
            return Ok(());
        }
        let is_hung = self.plan.has(Feature::HungMember);
        if change.is_none() && is_hung {
            return self.change_catalog(round, dead).await;
        }
        if change.is_none() {
            let mut rng = round.rng("new disk");
            self.injector.begin(&mut self.cluster, Fault::LoseDisk, LEAVING_NODE, Duration::ZERO, &mut rng).await;
            self.bursts(round, 2, FAST).await;
        }

        // Otherwise the dead member may be essential to a quorum, or share all partitions with the new disk.
        let is_dispensable = !self.plan.has(Feature::Sites)
            && if change.is_some() { self.plan.level() == Consistency::Quorum } else { self.plan.nodes() > 3 };
        let began = Instant::now();
        let mut is_finished = true;
        while let Some(problem) = self.find_unfinished_work(dead, change.is_some(), is_requesting_change.get()) {
            if !is_dispensable && began.elapsed() > 2 * SETTLE_TIME {
                is_finished = false;
                break;
            }
            if began.elapsed() > RECOVERY_TIMEOUT {
                return Err(Symptom::NoRecovery.with(format!("while n{dead} is down, {problem}")));
            }
            self.bursts(round, 1, SLOW).await;
        }
        self.bursts(round, 4, FAST).await;
        if is_hung && is_finished && self.injector.timeline.view().layout().next.is_none() {
            self.change_catalog(round, dead).await?;
            encountered(Situation::ChangesWithHungMember);
        }
        Ok(())
    }

    /// Creates a namespace while the disk of a member hangs. The applications then run until well after the other members
    /// have begun to enforce the new version.
    async fn change_catalog(&mut self, round: &Round, hung: usize) -> Result<(), Violation> {
        let began = Instant::now();
        loop {
            let created = self.admin.create_namespace(namespace("unrelated"), None, NamespaceSettings::default()).await;
            let Err(error) = tolerate(created, "already exists") else { break };
            if began.elapsed() > 2 * SETTLE_TIME {
                let problem = format!("while the disk of n{hung} hangs, the catalog does not change: {error}");
                return Err(Symptom::NoRecovery.with(problem));
            }
            self.bursts(round, 1, SLOW).await;
        }
        self.cluster.log("the catalog has changed");
        self.bursts(round, 4, FAST).await;
        self.bursts(round, 5, SLOW).await;
        Ok(())
    }

    /// Describes why the ownership change, or else the replacement of the disk, has not finished.
    fn find_unfinished_work(&self, dead: usize, has_change: bool, is_requesting_change: bool) -> Option<String> {
        let running = self.cluster.running();
        if !has_change {
            let reasons = self.cluster.node(LEAVING_NODE).observer().not_ready_reasons();
            return (!reasons.is_empty()).then(|| format!("n{LEAVING_NODE} is not ready: {reasons:?}"));
        }
        // A node that may have lost writes in a crash is no source for the partitions that it shares with the dead
        // member.
        if running.iter().any(|node| *node != dead && self.cluster.node(*node).observer().is_catching_up()) {
            return None;
        }
        if is_requesting_change {
            return Some("the ownership change has not been accepted".to_owned());
        }
        let members = self.members();
        let others: Vec<usize> = running.into_iter().filter(|node| *node == dead || !members.contains(node)).collect();
        instability(&self.cluster, &others)
    }

    /// Heals all faults, and waits until the ownership change has finished and all members are ready. The applications
    /// then run on a cluster that has been healthy for long enough that every request must succeed.
    pub(super) async fn recover(&mut self, round: &Round, is_requesting_change: &Cell<bool>) -> Result<(), Violation> {
        // Requests are in flight when the faults end.
        round.begin_burst();
        sleep(round.width).await;
        self.injector.heal(&mut self.cluster).await;
        let healed = Instant::now();
        self.bursts(round, 3, FAST).await;

        while let Some(problem) = self.find_problem(is_requesting_change.get()) {
            if healed.elapsed() > RECOVERY_TIMEOUT {
                return Err(Symptom::NoRecovery.with(problem));
            }
            self.bursts(round, 1, 2 * SLOW).await;
        }
        // An operator stops a node that has left, or whose join was cancelled.
        let members = self.members();
        for node in self.cluster.running().into_iter().filter(|node| !members.contains(node)) {
            self.injector.retire_node(&mut self.cluster, node).await;
        }

        self.bursts(round, 4, SETTLE_TIME / 3).await;
        self.bursts(round, 3, FAST).await;
        Ok(())
    }

    fn members(&self) -> Vec<usize> {
        let view = self.injector.timeline.view();
        numbers(view, view.members().keys())
    }

    /// Describes why the cluster has not recovered yet.
    fn find_problem(&self, is_requesting_change: bool) -> Option<String> {
        let (members, running) = (self.members(), self.cluster.running());
        let others: Vec<usize> = running.iter().copied().filter(|node| !members.contains(node)).collect();
        if is_requesting_change {
            return Some("the ownership change has not been accepted".to_owned());
        }
        if self.cluster.has_out_of_date_member() {
            return Some("a member is still out of date".to_owned());
        }
        let unready = members.iter().filter(|member| running.contains(member)).find_map(|member| {
            let reasons = self.cluster.node(*member).observer().not_ready_reasons();
            (!self.cluster.is_ready(*member)).then(|| format!("n{member} is not ready or is catching up: {reasons:?}"))
        });
        unready.or_else(|| instability(&self.cluster, &others))
    }

    /// Waits until the owners of each partition hold identical records, no other node holds any, and no hints remain.
    pub(super) async fn await_convergence(&mut self) -> Result<(), Violation> {
        let has_corrupt_records = self.injector.has_corrupt_records();
        if has_corrupt_records {
            self.read_everything().await;
        }
        let started = Instant::now();
        let mut may_accept_loss = has_corrupt_records || self.injector.has_lied_about_syncs();
        // The timeline's views lack the namespaces that were created during the run.
        let view = |cluster: &Cluster| {
            cluster
                .node(
                    cluster
                        .running()
                        .into_iter()
                        .min_by_key(|node| Reverse(cluster.layout_of(*node).layout.version))
                        .unwrap(),
                )
                .local()
                .view()
        };
        while let Some(difference) = difference_for_view(&self.cluster, &view(&self.cluster)).await {
            if started.elapsed() > CONVERGENCE_TIMEOUT {
                return Err(Symptom::NoRecovery.with(difference));
            }
            if started.elapsed() > CONVERGENCE_TIMEOUT / 2 && std::mem::take(&mut may_accept_loss) {
                self.accept_irreparable_loss().await;
            }
            self.wait(Duration::from_secs(5)).await;
        }
        self.injector.forget_losses(self.cluster.simulation.elapsed());
        self.cluster.log("the replicas agree");
        if has_corrupt_records {
            self.wait(SETTLE_TIME).await;
        }
        Ok(())
    }

    /// Runs `accept-loss` on the nodes with corrupt records, if a fault explains each record and no node has an intact
    /// copy. The applications still check that no acknowledged write is lost.
    async fn accept_irreparable_loss(&mut self) {
        let corrupt = corrupt_records(&self.cluster).await;
        if corrupt.iter().any(|record| record.has_intact_copy || !self.injector.has_lost_data(record.node)) {
            return;
        }
        for node in corrupt.iter().map(|record| record.node).collect::<BTreeSet<_>>() {
            self.cluster.log(&format!("accept-loss at n{node}"));
            self.cluster.host(node).disk.accept_loss();
        }
    }

    /// Reads every key from all of its owners. Corruption must be detected before it is repaired, and a node scrubs its
    /// store only once a day. Scanning the stores first evicts corrupt values from the caches.
    async fn read_everything(&self) {
        let mut keys = BTreeSet::new();
        for engine in self.cluster.engines().values() {
            let records = records(engine, self.cluster.info.partitions.buckets()).await;
            keys.extend(records.keys().filter_map(|(_, key)| record::split_namespaced_key(key)));
        }
        let view = self.admin.refresh().await.unwrap_or_else(|_| self.admin.view());
        for (namespace, key) in keys {
            // A read of an atomic namespace ignores R, and cannot reach its internal records.
            for number in self.cluster.running().into_iter().filter(|_| view.is_atomic(&namespace)) {
                let request = ExamineRequest::Key { namespace: namespace.clone(), key: Blob(key.clone()) };
                drop(self.admin.examine(&crate::cluster::node(number), request).await);
            }
            // The read of a corrupt record fails, and triggers its repair.
            let all = GetOptions { r: Some(Consistency::All), ..GetOptions::default() };
            drop(self.admin.in_namespace(namespace).get_with(key, all).await);
        }
    }

    /// Checks the reports and the resources of a healthy cluster without clients.
    pub(super) async fn inspect_healthy(&mut self, round: &Round, registers: &Registers) {
        let nodes = self.cluster.running();
        let idle_since = Instant::now();
        self.violations.extend(resources::check_activity(&self.cluster, &nodes).await);
        for node in nodes {
            self.violations.extend(resources::check_limits(&self.cluster, node).await);
            self.violations.extend(resources::check_leaks(&self.cluster, node, idle_since).await);
        }

        let mut inspection = Inspection::new(&self.plan, &self.cluster, &self.injector);
        self.violations.extend(inspection.check_readiness());
        self.violations.extend(inspection.check_sentinel().await);
        // A finding about a background job or a pair of replicas remains until the next attempt.
        if !inspection.check_doctor(FIRST_DOCTOR + 3 * round.index + 1).await.is_empty() {
            sleep(FINDINGS_CLEAR_WITHIN).await;
            inspection = Inspection::new(&self.plan, &self.cluster, &self.injector);
            self.violations.extend(inspection.check_doctor(FIRST_DOCTOR + 3 * round.index + 2).await);
        }
        self.violations.extend(inspection.check_corruption().await);
        self.violations.extend(inspection.check_counts(registers).await);
    }
}
