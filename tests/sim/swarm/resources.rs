//! Checks that nodes stay within their limits, and that nothing accumulates or spins once the clients are quiet.

use std::time::Duration;

use dynamomini_common::limits;
use dynamomini_common::meter::{Family, Value};
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, SHARDS_MAX, address};
use crate::swarm::violation::{Symptom, Violation};

/// The time over which the activity of a node without clients is measured.
const QUIET_TIME: Duration = Duration::from_secs(4);
/// The number of such periods in a row in which a node may send a lot. It may be repairing a large value, or finishing
/// a restore.
const TRANSFER_PERIODS_MAX: usize = 3;
/// The longest time that a healthy cluster needs for one batch of an atomic namespace, and for a whole sweep.
const BATCH_TIME_MAX: Duration = Duration::from_secs(1);
pub(super) const SWEEP_TIME_MAX: Duration = Duration::from_secs(10);
/// The most that a node without clients may do per second and peer. A retry loop without a backoff does far more.
const POLLS_MAX: u64 = 1_500;
const BYTES_MAX: u64 = 40_000;
/// The longest time for which a task may outlive the client that caused it. A watch runs until its timeout.
const LINGER_MAX: Duration = limits::WATCH_MAX;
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
    // Only the embedded engine has a cache.
    let cached: f64 = if setup.uses_server { 0.0 } else { gauges(&families, "dynamomini_storage_cache_bytes").sum() };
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
pub(super) async fn check_leaks(cluster: &Cluster, node: usize, idle_since: Instant) -> Vec<Violation> {
    let mut leaks = excess_tasks(cluster, node, idle_since).await;
    // A task that is finishing a request or closing a connection ends soon, whereas a leaked one stays.
    while !leaks.is_empty() && idle_since.elapsed() <= LINGER_MAX {
        sleep(QUIET_TIME).await;
        leaks = excess_tasks(cluster, node, idle_since).await;
    }
    for name in IDLE_GAUGES {
        let total = idle_value(cluster, node, name).await;
        leaks.extend((total > 0.0).then(|| format!("{name} = {total}")));
    }
    leaks.into_iter().map(|leak| Symptom::Leak.with(format!("n{node} is idle, but has {leak}"))).collect()
}

/// Describes the kinds of task of which a node has more than it needs. Tasks that started after `idle_since` do not
/// count, because probes, polls and the inspection itself keep starting short ones.
async fn excess_tasks(cluster: &Cluster, node: usize, idle_since: Instant) -> Vec<String> {
    let families = cluster.node(node).observer().metrics().await;
    let mut tasks = cluster.world(node).tasks_alive_since(idle_since);
    let connections = gauges(&families, "dynamomini_connections").sum::<f64>();
    let lanes = gauges(&families, "dynamomini_lanes").sum::<f64>();
    tracing::debug!(node, connections, lanes, ?tasks, "tasks of an idle node");

    // One node may have joined the founding members, and the setup does not list the default namespace.
    let peers = cluster.setup().nodes as f64;
    let namespaces = cluster.setup().namespaces.len() as f64 + 1.0;
    // The gauge counts the connections on which the node serves requests. Each link can have another one.
    let all_connections = connections + peers;
    let allowances: [(&[&str], f64); 16] = [
        (&["net/lane-reader", "net/lane-writer", "net/reply-writer", "net/serve-stream"], 2.0 * lanes),
        (&["net/connection"], connections),
        // A caller may keep a long poll open.
        (&["net/request"], connections),
        (&["net/large-replies"], all_connections),
        // The endpoint has a driver too.
        (&["net/quic"], all_connections + 1.0),
        (&["net/link"], peers),
        (&["coordinator"], SHARDS_MAX as f64),
        (&["replica-writes"], SHARDS_MAX as f64),
        (&["sequencer"], namespaces),
        (&["atomic-compare"], namespaces),
        (&["atomic-lease"], namespaces),
        (&["atomic-send"], namespaces),
        (&["clear_flushed"], namespaces),
        // A node that joins has two seeds.
        (&["seek"], 2.0),
        // Several jobs share each of these names.
        (&["upkeep"], 2.0),
        (&["absence"], 3.0),
    ];
    let mut excesses = Vec::new();
    for (names, max) in allowances {
        let count: usize = names.iter().filter_map(|name| tasks.remove(*name)).sum();
        if count as f64 > max {
            excesses.push(format!("{count} tasks named {}, of {max}", names.join(" or ")));
        }
    }
    // Every other kind is a job or a service, of which a node has one.
    for (name, count) in tasks {
        if count > 1 {
            excesses.push(format!("{count} tasks named {name}, of 1"));
        }
    }
    excesses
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
