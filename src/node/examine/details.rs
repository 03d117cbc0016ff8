//! Builds the part of this node's report that only administrators and members may read.

use std::collections::BTreeMap;
use std::time::Duration;

use dynamomini_common::env::{Env, PersistentFailure, millis};
use dynamomini_common::meter::{micros, quantity};
use dynamomini_common::renewal::renewal_deadline;
use dynamomini_handles::NodeHandles;
use dynamomini_membership::members::views;
use dynamomini_model::capacity::{Resource, ResourceUsage};
use dynamomini_model::storage_health::StorageHealth;
use dynamomini_model::types::{NodeId, Site};
use dynamomini_repair::{gc, sync};
use dynamomini_storage::{LossCause, MemoryPressure, MemoryReport};
use dynamomini_transport::trust::ExpiringPeer;
use dynamomini_transport::{ChainLink, Identity, TlsMaterial};
use dynamomini_wire::examine::{
    AlertKind, BackupAge, CertificateExpiry, DiskSpace, FailingJob, NodeDetails, NodeLoad, OpenFiles, QuotaUsage,
    StorageAlert,
};
use dynamomini_wire::relay::SiteLag;
use tokio::time::{Instant, timeout};

use crate::core::Core;
use crate::{limits, tasks};

/// The share of `maxmemory` from which a Redis server is reported. Caches stay below it.
const REDIS_MEMORY_PERCENT_WARNING: u64 = 88;
/// The time for which a report waits for the figures of a Redis server.
const REDIS_QUERY_TIMEOUT: Duration = Duration::from_millis(500);

pub(super) async fn details(core: &Core) -> NodeDetails {
    let storage_alerts = storage_alerts(core).await;
    let (disk, start_problems) = tokio::join!(disk_space(core), start_problems(core));
    let restores = core.atomic.unfinished_restores().await;
    let view = core.view();
    let mut site_rtts_us: BTreeMap<Site, u64> = BTreeMap::new();
    for node in view.others().filter(|node| core.peer(*node).is_connected()) {
        if let Some((site, rtt)) = view.remote_site(node).zip(core.peer(node).rtt()) {
            let shortest = site_rtts_us.entry(site.clone()).or_insert(u64::MAX);
            *shortest = micros(rtt).min(*shortest);
        }
    }

    let gc = gc::status(&core.repairer);
    let load = load(core);
    let redis_certificate = core.redis_certificate.lock().clone();
    let redis_chain = redis_certificate.as_ref().map_or(&[][..], |certificate| certificate.chain_links());
    NodeDetails {
        wall_ms: core.env.host_ms(),
        corrupt_records: core.activity.corrupt_records(&core.meters),
        storage_alerts,
        disk,
        files: core.process.host.usage().map(|usage| OpenFiles { open: usage.open_files, limit: usage.open_files_max }),
        settings: settings(core),
        route_conflicts: core.route_check.conflict().map(|conflict| conflict.settings()).unwrap_or_default(),
        last_backup: view.catalog().last_backup.map(|backup| BackupAge {
            age_ms: core.env.wall_ms().saturating_sub(backup.started_ms),
            overdue_after_ms: backup.overdue_after_ms,
        }),
        certificates: certificates(&core.peers.endpoint().chain(), core.env.host_ms()),
        redis_certificates: certificates(redis_chain, core.env.host_ms()),
        redis_connections: core.redis_meters.connection_report(),
        rejected_reloads: core.process.host.rejected_reloads(),
        start_problems,
        repair: sync::repair_state(&core.repairer),
        siblings: core.meters.sibling_peak.read(),
        tasks: tasks::local_tasks(core).into_iter().filter(|task| !task.state.has_ended()).collect(),
        memory_lasts_ms: gc.memory_lasts.map(millis),
        gc: gc.into(),
        requests: load.traffic.requests,
        load: Some(load),
        failing_jobs: failing_jobs(&core.env),
        redis_limitations: core.redis_limitations.report(),
        restores,
        tight_quotas: tight_quotas(core),
        cache_keys_in_shortage: core.replica.usage().cache_keys_in_shortage(),
        links: core.peers.links(&view),
        client_certificates: client_certificates(core),
        held_joins: core.rebalancer.held_joins(),
        unchosen_copies: view.catalog().choices.unchosen_copies(view.info(), &core.founding_layout),
        largest_group: core.replica.summaries().largest_group(&view),
        crl_problems: crl_problems(&core.peers.endpoint().trust().material(), core.env.host_ms()),
        site_rtts_us: site_rtts_us.into_iter().collect(),
    }
}

/// Measures the disk that holds the data directory. A network file system that hangs blocks even this call.
async fn disk_space(core: &Core) -> Option<DiskSpace> {
    let host = core.process.host.clone();
    let env = core.env.clone();
    let measuring = async move { env.blocking(move || host.disk()).await.flatten() };
    core.disk.run(&core.env, "report/disk", measuring).await.unwrap_or_else(|error| {
        tracing::debug!(%error, "failed to read the disk size");
        None
    })
}

/// Checks the node's files as they are now, because an operator may have edited them just before a restart.
async fn start_problems(core: &Core) -> Vec<String> {
    let host = core.process.host.clone();
    let env = core.env.clone();
    let now_ms = env.host_ms();
    let checking = async move { env.blocking(move || host.start_problems(now_ms)).await.unwrap_or_default() };
    core.config_disk.run(&core.env, "report/files", checking).await.unwrap_or_else(|error| {
        tracing::debug!(%error, "failed to check the configuration");
        Vec::new()
    })
}

/// Returns the namespaces that reject new data because of their quotas, or that soon will.
fn tight_quotas(base: &NodeHandles) -> Vec<QuotaUsage> {
    let view = base.view();
    let mut tight = Vec::new();
    for (namespace, quota) in &view.catalog().quotas {
        let usage = view.keyspace(namespace).and_then(|keyspace| base.replica.usage().estimate_if_tight(keyspace));
        if let Some(usage) = usage {
            tight.push(QuotaUsage { namespace: namespace.clone(), quota: *quota, usage });
        }
    }
    tight.truncate(limits::REPORTED_NAMESPACES_MAX);
    tight
}

/// Returns the reason why `tls.crl` was not loaded, and a description of each list that is overdue.
fn crl_problems(material: &TlsMaterial, wall_ms: u64) -> Vec<String> {
    let overdue = material.crls().iter().filter_map(|crl| {
        let overdue_s = (wall_ms / 1_000).checked_sub(u64::try_from(crl.next_update_s?).unwrap_or(0))?;
        let overdue = quantity::span(Duration::from_secs(overdue_s));
        Some(format!("the CRL of {} should have been replaced {overdue} ago", crl.issuer_name))
    });
    material.crl_rejection().map(str::to_owned).into_iter().chain(overdue).collect()
}

/// Returns the steps of background jobs that keep failing. A job can have several, of which a cut may explain only some.
fn failing_jobs(env: &Env) -> Vec<FailingJob> {
    let describe = |(job, failure): (&str, PersistentFailure)| {
        let PersistentFailure { step, subject, attempts, duration, error } = failure;
        FailingJob {
            job: job.to_owned(),
            step: step.to_owned(),
            subject,
            attempts,
            duration_ms: millis(duration),
            error,
        }
    };
    env.failing_steps().into_iter().map(describe).collect()
}

/// Returns this node's memory use and recent client traffic.
pub(super) fn load(core: &Core) -> NodeLoad {
    // Report the anonymous (not file-backed) memory if it is known, because the memory limit applies to that memory. If
    // it is unknown, report the resident size.
    let usage = core.replica.memory_report().and_then(|report| report.usage);
    NodeLoad {
        memory: usage.map(|usage| usage.used).or_else(|| Some(core.process.host.usage()?.resident)),
        memory_limit: usage.map(|usage| usage.limit),
        traffic: core.activity.recent(&core.meters),
        site_lag: site_lag(core),
    }
}

/// Returns how far each other site is behind this node's site, as far as this node knows.
///
/// A member that has failed may hold writes that it has not delivered. Their number is unknown, but a site counts as
/// behind from that failure until anti-entropy has compared this node's partitions with that site.
pub(crate) fn site_lag(core: &Core) -> Vec<SiteLag> {
    let view = core.view();
    let local = view.others().filter(|node| !view.is_remote(*node));
    let failures: Vec<Instant> = local.filter_map(|node| core.peers.latest_failure(node)).collect();

    let mut lags = core.coordinator.site_lag();
    for lag in lags.iter_mut().filter(|_| !failures.is_empty()) {
        let peers = view.others().filter(|peer| view.remote_site(*peer) == Some(&lag.site));
        let mut peers: Vec<(NodeId, Instant)> =
            peers.filter_map(|peer| Some((peer, sync::unverified_since(&core.repairer, peer)?))).collect();
        // A node of that site that is down does not make the site lag, as long as others can be compared.
        let is_connected = |(peer, _): &(NodeId, Instant)| core.peer(*peer).is_connected();
        if peers.iter().any(is_connected) {
            peers.retain(is_connected);
        }
        let unverified = failures.iter().filter(|failure| peers.iter().any(|(_, since)| since < *failure));
        lag.oldest_ms = unverified.map(|failure| millis(failure.elapsed())).fold(lag.oldest_ms, u64::max);
    }
    lags
}

async fn storage_alerts(core: &Core) -> Vec<StorageAlert> {
    let mut alerts = replica_alerts(core);
    // A server that is down has no figures, and has a finding of its own.
    if core.replica.engine_name() == "redis"
        && core.replica.health_status() != StorageHealth::Down
        && let Ok(Ok(resources)) = timeout(REDIS_QUERY_TIMEOUT, core.replica.resources()).await
    {
        alerts.extend(redis_alerts(&resources));
    }
    alerts
}

/// Returns the alerts about the node's memory, and about errors and losses of its store.
fn replica_alerts(core: &Core) -> Vec<StorageAlert> {
    let mut alerts = Vec::new();
    if let Some(MemoryReport { usage: Some(usage), pressure, index_bytes, .. }) = core.replica.memory_report()
        && pressure != MemoryPressure::Normal
    {
        let alert = if pressure == MemoryPressure::High { AlertKind::MemoryLow } else { AlertKind::OutOfMemory };
        let [used, limit, index] = [usage.used, usage.limit, index_bytes].map(quantity::bytes);
        let evidence = format!("the process uses {used} of its limit of {limit}, about {index} of it for the index");
        let remedy =
            "raise the memory limit (the cgroup limit and storage.memory_limit_mib), add nodes, or delete keys";
        alerts.push(StorageAlert::new(alert, evidence, remedy));
    }
    if let Some(error) = core.replica.recurring_error() {
        let remedy = match core.replica.engine_name() {
            "redis" => "check the log of the Redis server, and the network between it and the node",
            _ => "check the kernel log for disk errors, and replace the disk",
        };
        alerts.push(StorageAlert::new(AlertKind::RecurringErrors, error, remedy));
    }
    if core.replica.has_lost_records() {
        let (cause, advice) = match core.replica.loss_cause() {
            Some(LossCause::MissingFiles) => {
                ("log files were deleted or moved", "keep cleanup jobs out of that directory")
            }
            Some(LossCause::Corruption) => ("part of its log is corrupt", "check the disk"),
            None => {
                ("part of its log was corrupt or missing at an earlier start", "look for the cause in that start's log")
            }
        };
        let evidence = format!("{cause}, so any of its values may be stale");
        // Name the data directory in the suggested command. The systemd unit and the container image set it outside the
        // configuration file, so `--config` alone would not find it.
        let data_dir = core.process.host.data_dir().map_or_else(|| "DIR".to_owned(), |dir| dir.display().to_string());
        let remedy = format!(
            "the node repairs itself from other replicas; if some data has no other replica, restore a backup or run \
             `dynamomini accept-loss --config FILE --node-data-dir {data_dir}` on the node's host; also {advice}"
        );
        alerts.push(StorageAlert::new(AlertKind::RecordsLost, evidence, remedy));
    }
    alerts
}

/// Returns the alerts about the memory and the disk of a Redis server.
fn redis_alerts(resources: &[ResourceUsage]) -> Vec<StorageAlert> {
    let find = |resource| resources.iter().find(|usage| usage.resource == resource);
    let mut alerts = Vec::new();
    match find(Resource::RedisMemory) {
        None => {
            let evidence = "without maxmemory, caches evict nothing and writes continue until the server is killed";
            let remedy = "set maxmemory to about a third of the host's memory, with CONFIG SET and in redis.conf";
            alerts.push(StorageAlert::new(AlertKind::NoMemoryLimit, evidence, remedy));
        }
        Some(usage) if usage.used >= usage.limit / 100 * REDIS_MEMORY_PERCENT_WARNING => {
            let [used, limit] = [usage.used, usage.limit].map(quantity::bytes);
            let evidence = format!("its Redis server uses {used} of its maxmemory of {limit}");
            let alert = if usage.used < usage.limit { AlertKind::MemoryLow } else { AlertKind::OutOfMemory };
            alerts.push(StorageAlert::new(alert, evidence, "raise maxmemory, add nodes, or delete keys"));
        }
        Some(_) => {}
    }
    if find(Resource::Disk).is_some_and(|usage| usage.used >= usage.limit) {
        let evidence = "the data takes more than two thirds of the space that it may use; the rest of the disk is needed for rewrites and snapshots";
        let remedy = "free up space on the disk of the Redis server, use a larger disk, add nodes, or delete keys";
        alerts.push(StorageAlert::new(AlertKind::DiskLow, evidence, remedy));
    }
    alerts
}

/// Returns the certificates that are overdue for renewal.
fn certificates(chain: &[ChainLink], wall_ms: u64) -> Vec<CertificateExpiry> {
    let now_s = i64::try_from(wall_ms / 1_000).unwrap_or(i64::MAX);
    let is_overdue = |link: &&ChainLink| now_s > renewal_deadline(link.not_before_s, link.not_after_s);
    let to_report = |link: &ChainLink| CertificateExpiry {
        subject: link.subject.clone(),
        is_leaf: link.is_leaf,
        not_after_s: link.not_after_s,
    };
    chain.iter().filter(is_overdue).map(to_report).collect()
}

/// Returns the certificates that administrators and clients have recently used although their renewal was overdue.
fn client_certificates(base: &NodeHandles) -> Vec<CertificateExpiry> {
    let mut overdue = Vec::new();
    for ExpiringPeer { certificate, last_seen_ms } in base.peers.endpoint().trust().expiring_peers() {
        let not_after_s = certificate.not_after_ms / 1_000;
        let last_seen_s = i64::try_from(last_seen_ms / 1_000).unwrap_or(i64::MAX);
        // Each member reports its own certificate.
        if !matches!(certificate.identity, Identity::Node(_))
            && last_seen_s > renewal_deadline(certificate.not_before_ms / 1_000, not_after_s)
        {
            overdue.push(CertificateExpiry { subject: certificate.identity.to_string(), is_leaf: true, not_after_s });
        }
    }
    overdue
}

/// Returns the settings that must be the same on all nodes, in configuration syntax.
fn settings(base: &NodeHandles) -> Vec<(String, String)> {
    let view = base.view();
    let mut settings = vec![("cluster.partitions".to_owned(), view.info().partitions.count().to_string())];
    for (name, policy) in views::shared_policies(&view).into_iter().take(limits::REPORTED_NAMESPACES_MAX) {
        let values = [
            ("r", policy.r.to_string()),
            ("w", policy.w.to_string()),
            ("conflict", policy.conflict.to_string()),
            ("ttl", policy.ttl.map_or_else(|| "none".to_owned(), quantity::span)),
            ("sloppy", policy.sloppy.to_string()),
        ];
        settings.extend(values.map(|(setting, value)| (format!("namespaces.{name}.{setting}"), value)));
    }
    settings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overdue_certificates_are_reported() {
        const HOUR: i64 = 3_600;
        let link = |subject: &str, begins_s, ends_s| ChainLink {
            subject: subject.to_owned(),
            is_leaf: true,
            not_before_s: begins_s,
            not_after_s: ends_s,
        };
        let chain = [link("a day", 0, 24 * HOUR), link("ten years", -87_000 * HOUR, 600 * HOUR)];
        let overdue = |hour: u64| {
            let reported = certificates(&chain, hour * 3_600_000);
            reported.into_iter().map(|certificate| certificate.subject).collect::<Vec<_>>()
        };
        assert_eq!(overdue(18), [""; 0]);
        assert_eq!(overdue(19), ["a day"]);
        assert_eq!(overdue(265), ["a day", "ten years"], "renewal is due two weeks before expiry");
    }
}
