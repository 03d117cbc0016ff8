//! Checks that nodes stay within their limits, and that nothing accumulates or spins once the clients are quiet.

use std::time::Duration;

use dynamomini::common::meter::{Family, Value};
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, address};
use crate::swarm::violation::{Symptom, Violation};

/// The time over which the activity of a node without clients is measured.
const QUIET_TIME: Duration = Duration::from_secs(4);
/// The number of such periods in a row in which a node may send a lot. It may be repairing a large value, or finishing
/// a restore.
const TRANSFER_PERIODS_MAX: usize = 3;
/// The longest time that a healthy cluster needs for one batch of an atomic namespace, and for a whole sweep.
const BATCH_TIME_MAX: Duration = Duration::from_secs(1);
const SWEEP_TIME_MAX: Duration = Duration::from_secs(10);
/// The most that a node without clients may do per second and peer. A retry loop without a backoff does far more.
const POLLS_MAX: u64 = 1_500;
const BYTES_MAX: u64 = 40_000;
/// The most tasks that an idle node may have for its own jobs. It has three more for each connection, and two for each lane.
const OWN_TASKS_MAX: f64 = 60.0;
/// Gauges that must return to zero on an idle, healthy node.
const IDLE_GAUGES: [&str; 4] =
    ["dynamomini_request_bytes", "dynamomini_hints_bytes", "dynamomini_hints_marked", "dynamomini_pubsub_subscribers"];

fn gauges<'a>(families: &'a [Family], name: &str) -> impl Iterator<Item = f64> + use<'a> {
    let family = families.iter().find(|family| family.name == name).unwrap_or_else(|| panic!("no {name}"));
    family.samples.iter().map(|sample| match sample.value {
        Value::Gauge(value) => value,
        _ => panic!("{} is not a gauge", family.name),
    })
}

/// Checks the queues, the cache and the hints of a node against their limits.
pub(super) async fn check_limits(cluster: &Cluster, node: usize) -> Vec<Violation> {
    let (observer, setup) = (cluster.node(node).observer(), cluster.setup());
    let families = observer.metrics().await;
    let mut excesses = Vec::new();

    let queues = gauges(&families, "dynamomini_queue_length").zip(gauges(&families, "dynamomini_queue_capacity"));
    excesses.extend(
        queues.filter(|(length, max)| length > max).map(|(length, max)| format!("{length} queued items, of {max}")),
    );
    let cached = gauges(&families, "dynamomini_storage_cache_bytes").sum::<f64>();
    if cached > setup.cache_bytes as f64 {
        excesses.push(format!("{cached} cached bytes, of {}", setup.cache_bytes));
    }
    for hints in observer.status().await.hints_for {
        let max = setup.hints_max.filter(|max| hints.count > *max);
        excesses.extend(max.map(|max| format!("{} hints for {}, of {max}", hints.count, hints.name)));
    }
    excesses.into_iter().map(|excess| Symptom::LimitExceeded.with(format!("n{node} has {excess}"))).collect()
}

/// Measures the nodes while no client sends anything.
pub(super) async fn check_activity(cluster: &Cluster, nodes: &[usize]) -> Vec<Violation> {
    let scale = QUIET_TIME.as_secs() * (cluster.setup().nodes as u64 - 1);
    let measure = |node: usize| [cluster.world(node).polls(), cluster.network.sent_by(address(node).ip())];
    let mut violations = Vec::new();
    let mut suspects = nodes.to_vec();
    for period in 0..=TRANSFER_PERIODS_MAX {
        let before: Vec<(usize, [u64; 2])> = suspects.drain(..).map(|node| (node, measure(node))).collect();
        sleep(QUIET_TIME).await;
        for (node, before) in before {
            let [polls, bytes] = [0, 1].map(|index| (measure(node)[index] - before[index]) / scale);
            if polls > POLLS_MAX || bytes > BYTES_MAX && period == TRANSFER_PERIODS_MAX {
                let details = format!("n{node} runs {polls} polls and sends {bytes} bytes per second and peer");
                violations.push(Symptom::BusyLoop.with(details));
            } else if bytes > BYTES_MAX {
                suspects.push(node);
            }
        }
        if suspects.is_empty() {
            break;
        }
    }
    violations
}

/// Checks that an idle node of a healthy cluster holds nothing on behalf of earlier requests or faults.
///
/// `earlier_tasks` is the node's number of tasks before any metrics were read. Reading them can start an examination,
/// which has tasks on every node. A leaked task is part of both counts.
pub(super) async fn check_leaks(cluster: &Cluster, node: usize, earlier_tasks: usize) -> Vec<Violation> {
    let tasks = cluster.world(node).tasks().min(earlier_tasks);
    let families = cluster.node(node).observer().metrics().await;
    let mut leaks = Vec::new();
    let [connections, lanes] =
        ["dynamomini_connections", "dynamomini_lanes"].map(|name| gauges(&families, name).sum::<f64>());
    if tasks as f64 > OWN_TASKS_MAX + 3.0 * connections + 2.0 * lanes {
        leaks.push(format!("{tasks} tasks for {connections} connections and {lanes} lanes"));
    }
    for name in IDLE_GAUGES {
        let total = idle_value(cluster, node, name).await;
        leaks.extend((total > 0.0).then(|| format!("{name} = {total}")));
    }
    leaks.into_iter().map(|leak| Symptom::Leak.with(format!("n{node} is idle, but has {leak}"))).collect()
}

/// Reads a gauge that is zero on an idle node. The sweep of an atomic namespace runs transactions without any client,
/// so this waits for as long as batches keep completing.
pub(super) async fn idle_value(cluster: &Cluster, node: usize, name: &str) -> f64 {
    let (deadline, mut earlier) = (Instant::now() + SWEEP_TIME_MAX, 0.0);
    loop {
        // Reading the metrics of other nodes starts tasks on them, which would count as their leaks.
        let (value, mut batches) = (cluster.metric_sum(node, name).await, 0.0);
        if value == 0.0 {
            return value;
        }
        for member in cluster.running() {
            batches += cluster.metric_sum(member, "dynamomini_atomic_batches_total").await;
        }
        if batches == earlier || Instant::now() >= deadline {
            return value;
        }
        earlier = batches;
        sleep(BATCH_TIME_MAX).await;
    }
}
