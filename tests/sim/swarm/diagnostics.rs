//! Compares readiness, the findings of `doctor`, key counts and the replication lag with the timeline and the stores.

use std::collections::BTreeSet;
use std::time::Duration;

use dynamomini::client::Client;
use dynamomini::types::{Bucket, Consistency, Namespace};
use dynamomini_doctor as doctor;
use dynamomini_doctor::{Diagnosis, Finding, Kind, QueryResult};
use dynamomini_model::record;
use dynamomini_replica::limits::STORE_SIZE_CACHE_TTL;
use dynamomini_storage::Health;
use dynamomini_storage::limits::{STORE_ERRORS_MIN, STORE_ERRORS_WINDOW};
use dynamomini_wire::examine::ReportScope;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, NODES_MAX, address, node};
use crate::replicas::records;
use crate::resp_client::Reply;
use crate::swarm::applications::registers::Registers;
use crate::swarm::faults::{Fault, Injector, Layer};
use crate::swarm::plan::{Feature, LOGINS, Plan, namespace};
use crate::swarm::resources::{SWEEP_TIME_MAX, idle_value};
use crate::swarm::summary::{Situation, encountered};
use crate::swarm::timeline::{Impairment, Scope, Window, component, has_healthy_group, is_quorum, number, numbers};
use crate::swarm::violation::{Symptom, Violation};

/// The longest latency of a disk from which its average is sure to count as slow.
const NOTICEABLE_DELAY: Duration = Duration::from_secs(2);
/// The loss from which even an idle link, with about one packet per second, has the four recent losses that `doctor` needs.
const NOTICEABLE_LOSS: f64 = 0.25;
/// The error of a clock that no delay of a report can hide.
const NOTICEABLE_SKEW: Duration = Duration::from_secs(5);

/// A look at the cluster at one moment.
pub(super) struct Inspection<'a> {
    plan: &'a Plan,
    cluster: &'a Cluster,
    injector: &'a Injector,
    members: Vec<usize>,
    /// The impairments that the cluster may still be reacting to.
    recent: Vec<&'a Impairment>,
    /// The impairments that the cluster must have noticed.
    lasting: Vec<&'a Impairment>,
    is_layout_changing: bool,
}

impl<'a> Inspection<'a> {
    pub(super) fn new(plan: &'a Plan, cluster: &'a Cluster, injector: &'a Injector) -> Self {
        let (now, timeline) = (cluster.simulation.elapsed(), &injector.timeline);
        let (window, view) = (Window::new(now, now), timeline.view());
        let members = numbers(view, view.members().keys());
        let [mut recent, mut lasting] = [timeline.overlapping(window), timeline.spanning(window)];
        for impairments in [&mut recent, &mut lasting] {
            impairments.retain(|impairment| impairment.affects(&members));
        }
        let is_layout_changing = timeline.views(window).len() > 1 || view.layout().next.is_some();
        Self { plan, cluster, injector, members, recent, lasting, is_layout_changing }
    }

    /// Returns the running members whose process, disk and memory have no fault.
    pub(super) fn intact_members(&self) -> Vec<usize> {
        let is_intact = |member: &usize| {
            self.cluster.running().contains(member)
                && !self.recent.iter().any(|one| one.affects(&[*member]) && one.fault != Fault::ClockJump)
        };
        self.members.iter().copied().filter(is_intact).collect()
    }

    /// Checks that a node is ready if all of its partitions have a quorum, and is not ready if it is alone or its clock
    /// is outvoted.
    pub(super) fn check_readiness(&self) -> Vec<Violation> {
        if self.is_layout_changing {
            return Vec::new();
        }
        let view = self.injector.timeline.view();
        let check = |member: usize| {
            let observer = self.cluster.node(member).observer();
            let mut reasons = observer.not_ready_reasons();
            let is_jump = |one: &&&Impairment| one.fault == Fault::ClockJump;
            let jumped: Vec<usize> = self.recent.iter().filter(is_jump).map(|one| one.node).collect();
            let is_only_fault = self.recent.len() == 1 && jumped == [member] && self.members.len() >= 3;
            if is_only_fault && self.injector.clock_error(self.cluster, member) >= NOTICEABLE_SKEW {
                return reasons
                    .is_empty()
                    .then(|| Symptom::UselessNodeIsReady.with(format!("n{member} has a wrong clock")));
            }
            let may_be_outvoted =
                jumped.contains(&member) || jumped.len() > 1 && self.plan.has(Feature::SeveralWrongClocks);
            let is_excused = |reason: &String| may_be_outvoted && reason.starts_with("the clock of this node");
            let has_quorums = |name: &Namespace, level| {
                let ring = view.ring_of(name).unwrap();
                let lists = view.partitions().iter().map(|partition| numbers(view, ring.preference_list(partition)));
                lists.collect::<BTreeSet<_>>().iter().all(|owners| {
                    let is_enough = |group: &[usize]| is_quorum(self.plan, level, member, owners, group);
                    has_healthy_group(&self.recent, &[member], owners, is_enough)
                })
            };

            let reachable = component(&self.lasting, member, &self.members);
            let symptom = if reasons.is_empty() {
                (reachable == [member]).then_some(Symptom::UselessNodeIsReady)
            } else {
                // A minority can include the quorum of an atomic namespace. It is then ready only for that namespace.
                let is_minority = 2 * reachable.len() < self.members.len() && !self.plan.has(Feature::Sites);
                if is_minority && view.is_atomic(&Namespace::default()) {
                    reasons = observer.namespace_not_ready_reasons(&Namespace::default()).unwrap();
                }
                let is_useful = has_quorums(&Namespace::default(), Consistency::Quorum);
                (is_useful && !reasons.iter().all(is_excused)).then_some(Symptom::UsefulNodeIsUnready)
            };
            symptom.map(|symptom| symptom.with(format!("n{member} reports {reasons:?}")))
        };
        self.intact_members().into_iter().filter_map(check).collect()
    }

    /// Checks that each ready node sends Sentinel clients to a node that it can reach.
    pub(super) async fn check_sentinel(&self) -> Vec<Violation> {
        let mut violations = Vec::new();
        for member in self.intact_members().into_iter().filter(|_| self.plan.has(Feature::Sentinel)) {
            let command = "SENTINEL get-master-addr-by-name swarm";
            let reply = self.cluster.listeners.connection(member).call(command).await;
            let is_named = |master: &usize| match &reply {
                Reply::Array(named) => named.first() == Some(&Reply::bulk(address(*master).ip().to_string())),
                _ => false,
            };
            let is_right = match (1..=NODES_MAX).find(is_named) {
                Some(master) => !self.lasting.iter().any(|one| one.separates(member, master)),
                None => !reply.is_error() && !self.recent.is_empty(),
            };
            violations
                .extend((!is_right).then(|| Symptom::WrongSentinelMaster.with(format!("n{member} names {reply}"))));
        }
        violations
    }

    /// Runs `doctor` on a host that reaches every node. Each finding needs a cause, and each lasting fault needs a
    /// finding that names its node or an end of its link.
    pub(super) async fn check_doctor(&self, client_number: usize) -> Vec<Violation> {
        // Like the command, use new connections.
        let admin = match self.cluster.builder(client_number).connect().await {
            Ok(admin) => admin,
            Err(_) if self.intact_members().is_empty() => return Vec::new(),
            Err(error) => return vec![Symptom::MissingFinding.with(format!("doctor failed to connect: {error}"))],
        };
        let noticeable: Vec<&Impairment> = self.lasting.iter().copied().filter(|one| self.is_noticeable(one)).collect();
        let queries = join_all(self.members.iter().map(|member| self.query(&admin, *member))).await;
        admin.close().await;
        let Diagnosis { mut findings, merged, availability, .. } =
            doctor::diagnose(self.injector.timeline.view(), &queries);
        findings.extend(merged);
        findings.retain(|finding| finding.kind != Kind::SiteHoldsMajority);

        let violation = |finding: &Finding| Symptom::FalseFinding.with(format!("{finding:?}"));
        let mut violations: Vec<Violation> =
            findings.iter().filter(|finding| !self.has_cause(finding)).map(violation).collect();

        let is_named = |member: &usize| findings.iter().any(|finding| finding.nodes.contains(&node(*member)));
        for impairment in noticeable {
            let (suspects, symptom) = match &impairment.scope {
                Scope::Links(links) => {
                    let ends = links.iter().map(|(from, to)| [*from, *to]);
                    let ends = ends.filter(|ends| ends.iter().all(|end| self.members.contains(end)));
                    (ends.flatten().collect(), Symptom::MissingFindingAboutLink)
                }
                _ => (vec![impairment.node], Symptom::MissingFinding),
            };
            if impairment.fault.layer() == Layer::Disk {
                encountered(Situation::LastingDiskFault);
            }
            if !suspects.iter().any(is_named) {
                violations.push(symptom.with(format!("{:?} at n{}: {findings:?}", impairment.fault, impairment.node)));
            }
        }

        if self.lacks_replicas() {
            encountered(Situation::MissingReplicas);
            let is_degraded = availability.iter().all(|entry| entry.all_replicas == 0);
            if !is_degraded || findings.iter().all(|finding| finding.kind != Kind::ReplicasMissing) {
                violations
                    .push(Symptom::MissingFinding.with(format!("replicas are missing: {availability:?} {findings:?}")));
            }
        }
        violations
    }

    /// Checks whether a lasting fault has an effect that the nodes can observe.
    fn is_noticeable(&self, impairment: &Impairment) -> bool {
        if impairment.scope == Scope::Recovery {
            return false;
        }
        let disk = &self.cluster.host(impairment.node).disk;
        // Another fault of the same process may hide this one, and has a finding itself.
        let is_other_process_fault = |other: &&Impairment| {
            other.node == impairment.node && other.fault.layer() == Layer::Process && other.fault != impairment.fault
        };
        let is_undisturbed = !self.recent.iter().any(is_other_process_fault);
        match impairment.fault {
            Fault::Isolate | Fault::Partition | Fault::CutLink | Fault::CutOutbound | Fault::CutInbound => true,
            Fault::Stall | Fault::Pause | Fault::Stop | Fault::Kill | Fault::PowerCut | Fault::LoseDisk => true,
            Fault::LowMemory | Fault::HungDisk => true,
            Fault::Loss => {
                let peer = impairment.node % NODES_MAX + 1;
                self.cluster.network.conditions(address(impairment.node).ip(), address(peer).ip()).loss
                    >= NOTICEABLE_LOSS
            }
            // A node notices a full disk only when a file has to grow.
            Fault::FullDisk | Fault::SmallDisk => self.is_read_only(impairment.node),
            Fault::SlowDisk => is_undisturbed && disk.faults().slow.is_some_and(|(_, max)| max >= NOTICEABLE_DELAY),
            Fault::FailingReads | Fault::FailingWrites => {
                is_undisturbed && disk.recent_failures(STORE_ERRORS_WINDOW / 2) >= STORE_ERRORS_MIN
            }
            Fault::ClockJump => {
                is_undisturbed && self.injector.clock_error(self.cluster, impairment.node) >= NOTICEABLE_SKEW
            }
            // A node reports that it is catching up rather than its server's policy.
            Fault::EvictRecords => is_undisturbed && self.cluster.is_ready(impairment.node),
            // A long round trip is normal between sites, and only the clients notice that they are cut off.
            Fault::Delay | Fault::CutClients => false,
            // These faults take effect at one moment, after which the node repairs itself.
            Fault::RollBack | Fault::LyingSyncs | Fault::Corrupt => false,
            Fault::FlushServer | Fault::RollBackServer | Fault::FailOverServer => false,
        }
    }

    fn lacks_replicas(&self) -> bool {
        let target = self.injector.timeline.view().ring_of(&Namespace::default()).unwrap().target_replicas();
        self.members.len() < usize::from(target)
    }

    fn is_read_only(&self, node: usize) -> bool {
        self.cluster.engines().get(&node).is_some_and(|engine| matches!(engine.health(), Health::ReadOnly { .. }))
    }

    async fn query(&self, admin: &Client, member: usize) -> QueryResult {
        let (name, sent_ms) = (node(member), self.injector.wall_ms(self.cluster));
        let report = admin.report(&name, ReportScope::Health).await.map_err(|error| error.to_string());
        let uncertainty_ms = (self.injector.wall_ms(self.cluster) - sent_ms) / 2;
        QueryResult { node: name, report, at_ms: sent_ms + uncertainty_ms, uncertainty_ms, process: None }
    }

    fn has_cause(&self, finding: &Finding) -> bool {
        let named: Vec<usize> = finding.nodes.iter().map(number).collect();
        let has_recent = |layer| self.recent.iter().any(|one| one.fault.layer() == layer && named.contains(&one.node));
        let history = &self.injector.timeline.impairments;
        match finding.kind {
            // These findings stay for up to an hour, or until the key is written.
            Kind::MemberFlaps => history.iter().any(|one| {
                matches!(one.fault.layer(), Layer::Network | Layer::Process) || one.fault == Fault::FailOverServer
            }),
            Kind::RecordsLost => named.iter().all(|node| self.injector.has_lost_data(*node)),
            Kind::RedisLimitation => self.plan.converted_namespace().is_some(),
            Kind::MemberOutOfDate => self.cluster.has_out_of_date_member(),
            Kind::RestoreUnfinished => self.plan.has(Feature::Restores),
            Kind::QuotaFull => self.plan.has(Feature::Quotas) || self.plan.has(Feature::CollectionQuota),
            Kind::TooManySiblings => {
                [Feature::Carts, Feature::Counters, Feature::Locks].into_iter().any(|feature| self.plan.has(feature))
            }
            Kind::StorageUnhealthy if named.iter().all(|node| self.injector.has_lost_data(*node)) => true,
            Kind::StorageUnhealthy | Kind::DiskAlmostFull => has_recent(Layer::Disk) || has_recent(Layer::Memory),
            Kind::RedisLosesData => {
                self.recent.iter().any(|one| one.fault == Fault::EvictRecords && named.contains(&one.node))
            }
            Kind::MemoryLow => has_recent(Layer::Memory),
            Kind::ClockSkew => self.recent.iter().any(|one| one.fault == Fault::ClockJump),
            Kind::MemberDown => named.iter().all(|node| {
                let involves = |one: &&Impairment| {
                    self.members.iter().any(|peer| one.affects(&[*node, *peer]) && !one.affects(&[*peer]))
                };
                self.recent.iter().any(|one| one.affects(&[*node]) || involves(one))
            }),
            Kind::SiteUnreachable => {
                self.recent.iter().any(|one| matches!(one.fault.layer(), Layer::Network | Layer::Process))
            }
            Kind::PacketLoss => {
                self.plan.has(Feature::LossyNetwork)
                    || self.plan.has(Feature::LimitedBandwidth)
                    || self.recent.iter().any(|one| one.fault.layer() == Layer::Network)
            }
            Kind::ReplicasMissing => self.lacks_replicas(),
            Kind::NoQuorum
            | Kind::AddressUnreachable
            | Kind::QueryFailed
            | Kind::NotReady
            | Kind::PortBlocked
            | Kind::ReplicasDiffer
            | Kind::TombstonesBlocked
            | Kind::TaskWaiting
            | Kind::JobFailing => !self.recent.is_empty(),
            _ => false,
        }
    }

    /// Checks that no node has given up a record or reported one as corrupt, unless its disk has lost data.
    pub(super) async fn check_corruption(&self) -> Vec<Violation> {
        let mut violations = Vec::new();
        // An intact node also counts the corrupt records that a peer sends it.
        if !self.members.iter().any(|member| self.injector.has_lost_data(*member)) {
            for member in self.intact_members() {
                let corrupt = self.cluster.metric_sum(member, "dynamomini_records_damaged_total").await;
                let details = format!("n{member} counts {corrupt} corrupt records");
                violations.extend((corrupt > 0.0).then(|| Symptom::FalseFinding.with(details)));
            }
        }
        violations
    }

    /// Checks that some node reports a lag if another site lacks one of these acknowledged logins.
    pub(super) async fn check_lag(&self, logins: &[String]) -> Option<Violation> {
        // A restart or a failed write can lose the record of what a site has yet to receive.
        let is_harmless = |one: &Impairment| {
            matches!(one.fault.layer(), Layer::Network | Layer::Clock)
                || matches!(one.fault, Fault::Pause | Fault::Stall | Fault::SlowDisk) && one.end != Duration::MAX
        };
        let has_sites = self.plan.has(Feature::Sites) && !self.plan.has(Feature::OwnershipChange);
        if !has_sites || !self.injector.timeline.impairments.iter().all(is_harmless) {
            return None;
        }

        let mut lag = 0.0;
        let mut stored = BTreeSet::new();
        for (member, engine) in self.cluster.engines() {
            lag += self.cluster.metric_sum(member, "dynamomini_site_lag_writes").await;
            let records = records(&engine, self.cluster.info.partitions.buckets()).await;
            stored.extend(records.into_keys().map(|(_, key)| (self.plan.site_of(member), key)));
        }
        let sites: BTreeSet<usize> = self.members.iter().map(|member| self.plan.site_of(*member)).collect();
        let missing = logins.iter().find(|login| {
            let key = record::namespaced_key(&namespace(LOGINS), login.as_bytes());
            sites.iter().any(|site| !stored.contains(&(*site, key.clone())))
        })?;
        encountered(Situation::SiteLacksWrite);
        (lag == 0.0).then(|| Symptom::WrongLag.with(format!("a site lacks {missing}, but no node reports a lag")))
    }

    /// Checks the number of records that a node reports. The node caches that number, and the sweep of an atomic namespace
    /// writes without any client, so a difference counts once the store has kept its size for the lifetime of the cache.
    async fn check_record_count(&self, member: usize) -> Option<Violation> {
        let engine = &self.cluster.engines()[&member];
        let deadline = Instant::now() + SWEEP_TIME_MAX;
        let mut earlier = None;
        loop {
            let status = self.cluster.node(member).observer().status().await;
            let data = records(engine, self.cluster.info.partitions.buckets()).await.len();
            let all = data + records(engine, [Bucket::SYSTEM].into_iter()).await.len();
            if (data..=all).contains(&usize::try_from(status.keys).unwrap()) && status.hints == 0 {
                return None;
            }
            if status.hints > 0 || earlier == Some(data) || Instant::now() >= deadline {
                let details =
                    format!("n{member} has {data} records, but reports {} and {} hints", status.keys, status.hints);
                return Some(Symptom::WrongKeyCount.with(details));
            }
            earlier = Some(data);
            sleep(STORE_SIZE_CACHE_TTL).await;
        }
    }

    /// Checks the counts of a cluster whose replicas agree.
    pub(super) async fn check_counts(&self, registers: &Registers) -> Vec<Violation> {
        let mut violations = Vec::new();
        for member in self.intact_members() {
            violations.extend(self.check_record_count(member).await);
            if self.plan.has(Feature::Sites) {
                let lag = idle_value(self.cluster, member, "dynamomini_site_lag_writes").await;
                violations
                    .extend((lag > 0.0).then(|| Symptom::WrongLag.with(format!("n{member} reports {lag} writes"))));
            }
        }

        // A key that expires during the command may or may not be counted.
        let live_keys = || i64::try_from(registers.live_keys(self.injector.wall_ms(self.cluster))).unwrap();
        let before = live_keys();
        let size = self.cluster.listeners.connection(1).call("DBSIZE").await;
        if !matches!(size, Reply::Integer(size) if (live_keys()..=before).contains(&size)) {
            violations.push(Symptom::WrongKeyCount.with(format!("{before} keys exist, but DBSIZE returns {size}")));
        }
        violations
    }
}
