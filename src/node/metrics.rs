//! Collects a node's metrics as plain values with names and help texts. `admin` renders them.
//!
//! Label cardinality is bounded: kinds, outcomes and stages are fixed, peers are cluster members, and all clients count
//! as one peer. Keys, client names and namespaces are never used as label values.

use std::sync::Arc;

use dynamomini_common::env::Env;
use dynamomini_common::limits;
use dynamomini_common::meter::{Counter, Family, Value};
use dynamomini_common::renewal::renewal_deadline;
use dynamomini_doctor::Kind as FindingKind;
use dynamomini_handles::NodeHandles;
use dynamomini_membership::members::gossip::Gossip;
use dynamomini_membership::members::peers::Peers;
use dynamomini_model::storage_health::StorageHealth;
use dynamomini_model::types::{Namespace, Quota};
use dynamomini_placement::layout::Stage as LayoutStage;
use dynamomini_repair::gc;
use dynamomini_repair::gc::Blocker;
use dynamomini_replica::stats::{Meters, RequestOutcome, Stage, StorageCall};
use dynamomini_storage::MemoryReport;
use dynamomini_transport::NetCounters;
use dynamomini_transport::counters::HandshakeFailure;
use dynamomini_transport::trust::Distrust;
use dynamomini_wire::gossip::MemberState;
use dynamomini_wire::properties::RequestKind;
use dynamomini_wire::status::ProcessUsage;

use crate::admission::Overload;
use crate::audit::AuditOutcome;
use crate::core::Core;
use crate::rate_limit::{RateLimiter, Resource, Scope};
use crate::{examine, readiness};

/// Reads all metrics.
pub(crate) async fn read(core: &Arc<Core>) -> Vec<Family> {
    let mut families = node_info(core);
    families.push(findings(core).await);
    families.extend(requests(&core.meters));
    families.extend(
        core.meters
            .counters()
            .map(|(name, help, count)| Family::counter(format!("dynamomini_{name}_total"), help, count.get())),
    );
    families.extend(storage(core).await);
    families.extend(queues(core));
    families.push(rate_limited(&core.rate_limiter));
    families.extend(jobs(&core.env));
    families.extend(layout(core));
    families.push(last_backup(core));
    families.extend(tombstones(core));
    families.extend(quotas(core).into_iter().filter(|family| !family.samples.is_empty()));
    families.extend(site_lag(core));
    families.extend(core.redis_meters.families());
    families.extend(core.pubsub.families());
    families.extend(peers(core));
    families.extend(gossip(&core.gossip).await);
    families.extend(network(&core.peers));
    families.extend(access(core));
    families.extend(core.process.host.usage().iter().flat_map(process));
    families
}

/// Returns the metrics for the version, readiness and certificates.
fn node_info(core: &Core) -> Vec<Family> {
    let build = Family::new("dynamomini_build_info", "Always 1; the labels give the version and the storage engine.");
    let labels = [("version", env!("CARGO_PKG_VERSION")), ("engine", core.replica.engine_name())];
    let ready = u64::from(readiness::not_ready(core).is_empty());

    let mut families = vec![
        build.with(labels, Value::Gauge(1.0)),
        Family::gauge("dynamomini_ready", "1 if the node is ready, as reported by /health/ready.", ready),
        Family::gauge(
            "dynamomini_uptime_seconds",
            "Time since the node started serving.",
            core.started.elapsed().as_secs(),
        ),
        Family::gauge(
            "dynamomini_members",
            "Members of the cluster, including this node.",
            to_u64(core.view().members().len()),
        ),
        Family::gauge(
            "dynamomini_watch_polls",
            "Polls of watches that wait for changes.",
            to_u64(core.coordinator.watch_polls.waiting()),
        ),
    ];

    let help = "Expiry time of this node's certificate.";
    let timestamp_s = u64::try_from(core.peers.endpoint().certificate().not_after_ms / 1_000).unwrap_or(0);
    families.push(Family::gauge("dynamomini_certificate_expiry_timestamp_seconds", help, timestamp_s));

    let help = "Time by which this node's certificates should be renewed.";
    let chain = core.peers.endpoint().chain();
    let redis = core.redis_certificate.lock().clone();
    let links = chain.iter().chain(redis.iter().flat_map(|certificate| certificate.chain_links()));
    let timestamp_s = links.map(|link| renewal_deadline(link.not_before_s, link.not_after_s)).min().unwrap_or(0);
    let timestamp_s = u64::try_from(timestamp_s).unwrap_or(0);
    families.push(Family::gauge("dynamomini_certificate_renewal_timestamp_seconds", help, timestamp_s));

    let help = "Certificates and users files whose latest reload has failed.";
    let rejected = to_u64(core.process.host.rejected_reloads().len());
    families.push(Family::gauge("dynamomini_rejected_reloads", help, rejected));
    families
}

/// Returns the number of health findings by kind.
async fn findings(core: &Arc<Core>) -> Family {
    let diagnosis = &examine::cached_examination(core).await.diagnosis;
    let help = "Findings of `doctor`, by kind, including those that it shows as part of another.";
    FindingKind::ALL.into_iter().fold(Family::new("dynamomini_findings", help), |family, kind| {
        let count = diagnosis.findings.iter().chain(&diagnosis.merged).filter(|finding| finding.kind == kind).count();
        family.with([("finding", kind.as_str())], Value::Gauge(to_u64(count) as f64))
    })
}

fn last_backup(base: &NodeHandles) -> Family {
    let help = "Start of the last successful backup of all namespaces, or 0 if there has been none.";
    let started_s = base.views.catalog().last_backup.map_or(0, |backup| backup.started_ms / 1_000);
    Family::gauge("dynamomini_last_backup_timestamp_seconds", help, started_s)
}

/// Returns the request counts and latencies. Every label combination is exported from the start, with a value of zero,
/// because Prometheus's `rate()` misses the first increase of a series that appears later.
fn requests(meters: &Meters) -> Vec<Family> {
    let help = "Completed requests, by kind and outcome. A request with several keys is counted once, with the outcome \
        of its first failed key if there is one. Reads and writes that other nodes pass on to this one have the kind \
        `forwarded`.";
    let mut completed = Family::new("dynamomini_requests_total", help);
    let help = "Time from a request's arrival to its response.";
    let mut durations = Family::new("dynamomini_request_duration_seconds", help);
    let help = "Duration of request stages, at the coordinator and in the replica's queues.";
    let mut stages = Family::new("dynamomini_stage_duration_seconds", help);

    for kind in RequestKind::ALL {
        for outcome in RequestOutcome::ALL {
            let labels = [("kind", kind.label()), ("outcome", outcome.label())];
            completed = completed.with(labels, Value::Counter(meters.outcomes(kind, outcome) as f64));
        }
        durations = durations.with([("kind", kind.label())], Value::Durations(meters.requests(kind).read()));
    }

    for stage in Stage::ALL {
        stages = stages.with([("stage", stage.label())], Value::Durations(meters.stages(stage).read()));
    }
    vec![completed, durations, stages]
}

/// Returns the latency, health and size of the store. The size is omitted if measuring it times out.
async fn storage(base: &NodeHandles) -> Vec<Family> {
    let help = "Duration of storage calls. One call can serve many requests.";
    let mut durations = Family::new("dynamomini_storage_duration_seconds", help);
    let mut errors = Family::new("dynamomini_storage_errors_total", "Failed storage calls.");
    for call in StorageCall::ALL {
        let labels = [("call", call.label())];
        durations = durations.with(labels, Value::Durations(base.meters.storage(call).read()));
        errors = errors.with(labels, Value::Counter(base.meters.storage_errors(call) as f64));
    }

    let current = base.replica.health_status();
    let help = "1 for the current storage health, 0 for the other states.";
    let health = StorageHealth::ALL.iter().fold(Family::new("dynamomini_storage_health", help), |family, state| {
        family.with([("state", state.as_str())], Value::Gauge(f64::from(u8::from(*state == current))))
    });

    let mut families = vec![durations, errors, health];

    let help = "1 if the store has lost records. Returns to 0 once they are repaired or an operator runs accept-loss.";
    families.push(Family::gauge("dynamomini_storage_records_lost", help, u64::from(base.replica.has_lost_records())));
    families.extend(base.replica.memory_report().into_iter().flat_map(memory));

    if let Some(size) = base.replica.size(&base.env).await {
        let help = "Records in the store, including tombstones and hints. An estimate for large stores.";
        families.push(Family::gauge("dynamomini_storage_keys", help, size.keys));
        families.push(Family::gauge(
            "dynamomini_storage_bytes",
            "Size of the store, as reported by the storage engine.",
            size.footprint,
        ));
    }
    families
}

/// Returns the memory metrics of the embedded engine.
fn memory(report: MemoryReport) -> Vec<Family> {
    let help = "0 if memory suffices, 1 if usage is close to the limit, 2 if new keys are rejected.";
    let mut families = vec![
        Family::gauge("dynamomini_memory_pressure", help, report.pressure as u64),
        Family::gauge("dynamomini_storage_index_bytes", "Estimated memory of the key index.", report.index_bytes),
        Family::gauge("dynamomini_storage_cache_bytes", "Memory of the value cache.", report.cache_bytes),
    ];
    if let Some(usage) = report.usage {
        let help = "Anonymous resident memory of the process, at the last measurement.";
        families.push(Family::gauge("dynamomini_memory_used_bytes", help, usage.used));
        let help = "The smallest of storage.memory_limit_mib, the cgroup limit and the physical memory.";
        families.push(Family::gauge("dynamomini_memory_limit_bytes", help, usage.limit));
    }
    families
}

/// Returns the usage and the limits of the namespaces that have a quota or an eviction policy.
fn quotas(base: &NodeHandles) -> [Family; 4] {
    let view = base.view();
    let usage = |namespace: &Namespace| base.replica.usage().estimate(view.keyspace(namespace)?);
    let family = |name: &'static str, help, value: &dyn Fn(&Namespace, &Quota) -> Option<u64>| {
        let values =
            view.catalog().quotas.iter().filter_map(|(namespace, quota)| Some((namespace, value(namespace, quota)?)));
        values.fold(Family::new(name, help), |family, (namespace, value)| {
            family.with([("namespace", namespace.as_str())], Value::Gauge(value as f64))
        })
    };
    [
        family(
            "dynamomini_namespace_keys",
            "Estimated live keys of the namespace in the whole cluster.",
            &|name, _| Some(usage(name)?.keys),
        ),
        family("dynamomini_namespace_bytes", "Estimated size of those keys and their values.", &|name, _| {
            Some(usage(name)?.bytes)
        }),
        family("dynamomini_namespace_max_keys", "The namespace's quota of keys.", &|_, quota| quota.max_keys),
        family("dynamomini_namespace_max_bytes", "The namespace's quota of bytes.", &|_, quota| quota.max_bytes),
    ]
}

/// Returns the metrics for the layout and any ownership change in progress.
fn layout(core: &Core) -> Vec<Family> {
    let layout_status = examine::layout(core);
    let current_stage = layout_status.change.as_ref().map_or("settled", |change| change.stage.as_str());
    let help = "1 for the current stage of the ownership change, 0 for the other stages.";
    let stages = std::iter::once("settled").chain(LayoutStage::ALL.map(LayoutStage::as_str));
    let stages = stages.fold(Family::new("dynamomini_layout_stage", help), |family, stage| {
        family.with([("stage", stage)], Value::Gauge(f64::from(u8::from(stage == current_stage))))
    });

    let copies_left = layout_status.change.map_or(0, |change| change.copies_left);
    let help = "Fraction of the time that background work may use.";
    let share = Family::new("dynamomini_background_share", help);
    let share = share.with([], Value::Gauge(f64::from(core.pace.share()) / 1000.0));

    vec![
        share,
        Family::gauge("dynamomini_layout_version", "Version of the layout that the node uses.", layout_status.version),
        stages,
        Family::gauge(
            "dynamomini_copies_left",
            "Partitions that this node still has to fetch in the ownership change.",
            copies_left,
        ),
    ]
}

/// Returns how far each other site is behind this node, or nothing in a cluster with one site.
fn site_lag(core: &Core) -> impl Iterator<Item = Family> {
    let mut writes =
        Family::new("dynamomini_site_lag_writes", "Writes that this node has not yet delivered to another site.");
    let help = "Age of the oldest write that another site may lack, or 0 if there is none.";
    let mut seconds = Family::new("dynamomini_site_lag_seconds", help);
    for lag in examine::site_lag(core) {
        let labels = [("site", lag.site.as_str())];
        writes = writes.with(labels, Value::Gauge(lag.writes as f64));
        seconds = seconds.with(labels, Value::Gauge(lag.oldest_ms as f64 / 1e3));
    }
    [writes, seconds].into_iter().filter(|family| !family.samples.is_empty())
}

/// Returns the activity and the failures of the background jobs.
fn jobs(env: &Env) -> [Family; 4] {
    let mut failures = Family::new("dynamomini_job_failures_total", "Steps of each background job that have failed.");
    let mut failing = Family::new("dynamomini_job_failing", "1 while a step of a background job keeps failing.");
    let mut running = Family::new("dynamomini_job_working", "1 while a background job is running, 0 while it is idle.");
    let mut busy_seconds =
        Family::new("dynamomini_job_working_seconds_total", "Time that each background job has spent running.");
    for job in env.jobs() {
        let labels = [("job", job.name)];
        running = running.with(labels, Value::Gauge(f64::from(u8::from(job.is_busy))));
        busy_seconds = busy_seconds.with(labels, Value::Counter(job.busy_time.as_secs_f64()));
        failures = failures.with(labels, Value::Counter(job.failures as f64));
        failing = failing.with(labels, Value::Gauge(f64::from(u8::from(job.failing.is_some()))));
    }
    [running, busy_seconds, failures, failing]
}

/// Returns the lengths and capacities of the queues, and the hint totals.
fn queues(core: &Core) -> Vec<Family> {
    let (hints, _) = core.replica.hint_budget().report(core.id, &core.view(), core.env.wall_ms());
    let hint_bytes = hints.iter().map(|hints| hints.bytes).sum();
    let oldest = hints.iter().map(|hints| hints.oldest_ms).max().unwrap_or(0);

    let [writes, reads] = core.replica.queue_lengths();
    let background =
        limits::BACKGROUND_MAX - core.coordinator.background.available_permits().min(limits::BACKGROUND_MAX);
    let queues = [
        ("replica_writes", writes, limits::REPLICA_QUEUE_MAX),
        ("replica_reads", reads, limits::REPLICA_QUEUE_MAX),
        ("background", background, limits::BACKGROUND_MAX),
        ("client_work", core.client_admission.in_progress(), core.client_admission.limits().work),
        ("client_work_waiting", core.client_admission.waiting(), core.client_admission.limits().waiting),
        ("node_work", core.node_admission.in_progress(), core.node_admission.limits().work),
    ];

    let mut length = Family::new("dynamomini_queue_length", "Work that is queued or in progress, by queue.");
    let mut capacity = Family::new("dynamomini_queue_capacity", "Capacity of each queue.");
    for (queue, waiting, max) in queues {
        length = length.with([("queue", queue)], Value::Gauge(to_u64(waiting) as f64));
        capacity = capacity.with([("queue", queue)], Value::Gauge(to_u64(max) as f64));
    }

    let help = "Requests rejected because of overload, by source and reason.";
    let mut shed = Family::new("dynamomini_requests_shed_total", help);
    let mut bytes =
        Family::new("dynamomini_request_bytes", "Bytes of requests that are in progress or queued, by source.");
    for (from, admission) in [("clients", &core.client_admission), ("nodes", &core.node_admission)] {
        bytes = bytes.with([("from", from)], Value::Gauge(to_u64(admission.bytes()) as f64));
        for reason in Overload::ALL {
            shed = shed
                .with([("from", from), ("reason", reason.label())], Value::Counter(admission.rejected(reason) as f64));
        }
    }

    vec![
        length,
        capacity,
        shed,
        bytes,
        Family::gauge(
            "dynamomini_requests_in_flight",
            "Requests in progress.",
            to_u64(core.meters.requests_in_flight.get()),
        ),
        Family::gauge(
            "dynamomini_hints",
            "Hints that this node stores for other nodes.",
            core.replica.hint_budget().total(),
        ),
        Family::gauge(
            "dynamomini_hints_marked",
            "Bucket hints, which replace individual hints for a node that has too many.",
            core.replica.hint_budget().hinted_buckets(),
        ),
        Family::gauge(
            "dynamomini_repeated_write_names",
            "Request IDs stored for deduplication.",
            to_u64(core.replica.dedup().lock().persisted.len()),
        ),
        Family::gauge("dynamomini_hints_bytes", "Size of the hints that this node stores.", hint_bytes),
        Family::new("dynamomini_hints_oldest_seconds", "Age of the oldest hint on this node, or 0 if there is none.")
            .with([], Value::Gauge(oldest as f64 / 1e3)),
    ]
}

/// Returns the number of requests that exceeded each kind of rate limit.
fn rate_limited(limiter: &RateLimiter) -> Family {
    let help = "Requests and Redis commands rejected because of a rate limit, by the kind of limit.";
    let mut family = Family::new("dynamomini_rate_limited_total", help);
    for scope in Scope::ALL {
        for resource in Resource::ALL {
            let labels = [("scope", scope.label()), ("resource", resource.label())];
            family = family.with(labels, Value::Counter(limiter.rejected(scope, resource) as f64));
        }
    }
    family
}

/// Returns the metrics of garbage collection.
fn tombstones(core: &Core) -> Vec<Family> {
    let status = gc::status(&core.repairer);
    let blocker = status.blocked.map(|(blocker, _)| blocker);
    let mut blocked = Family::new(
        "dynamomini_tombstones_blocked",
        "Tombstones that this node is unable to collect at the moment, by reason.",
    );
    for reason in Blocker::ALL {
        let count = if blocker == Some(reason) { status.tombstones } else { 0 };
        blocked = blocked.with([("reason", reason.label())], Value::Gauge(count as f64));
    }

    let view = core.view();
    let is_out_of_date = view.catalog().out_of_date.is_some_and(|entry| view.members().contains_key(&entry.member));
    let help = "1 while a member is out of date after a long absence.";
    let out_of_date = Family::gauge("dynamomini_member_out_of_date", help, u64::from(is_out_of_date));

    let help = "Deleted and expired records that this node holds, counted every few minutes.";
    vec![Family::gauge("dynamomini_tombstones", help, status.tombstones), blocked, out_of_date]
}

/// Returns the state of the connections to the other members.
fn peers(base: &NodeHandles) -> Vec<Family> {
    let view = base.view();
    let mut up = Family::new("dynamomini_peer_up", "1 when this node has a connection to the peer.");
    let mut rtt = Family::new("dynamomini_peer_rtt_seconds", "Round-trip time to a peer, while connected.");
    for peer in base.peers.status(&view) {
        let labels = [("peer", peer.name.as_str())];
        up = up.with(labels, Value::Gauge(f64::from(u8::from(peer.is_up()))));
        if let Some(micros) = peer.rtt_us {
            rtt = rtt.with(labels, Value::Gauge(micros as f64 / 1e6));
        }
    }

    let mut loss = Family::new("dynamomini_peer_loss_ratio", "Share of the recent packets to a peer that were lost.");
    let mut window = Family::new("dynamomini_peer_congestion_window_bytes", "Bytes that may be in flight to a peer.");
    for link in base.peers.links(&view) {
        let labels = [("peer", link.peer.as_str())];
        loss = loss.with(labels, Value::Gauge(link.loss()));
        window = window.with(labels, Value::Gauge(link.window as f64));
    }

    let help = "Requests to a peer that are waiting for a response.";
    let mut pending = Family::new("dynamomini_peer_requests_pending", help);
    for (node, waiting) in base.peers.pending() {
        let name = base.views.name_of(node);
        pending = pending.with([("peer", name.as_str())], Value::Gauge(to_u64(waiting) as f64));
    }

    [up, rtt, loss, window, pending].into_iter().filter(|family| !family.samples.is_empty()).collect()
}

/// Returns the membership metrics, or nothing if gossip does not respond.
async fn gossip(gossip: &Gossip) -> Vec<Family> {
    const SENT_BYTES: &str = "datagrams_sent_bytes";
    let Ok(report) = gossip.counted_report().await else { return Vec::new() };

    let states = [MemberState::Alive, MemberState::Suspect, MemberState::Failed, MemberState::Left];
    let members = Family::new("dynamomini_gossip_members", "Members by state, as this node sees them.");
    let members = states.into_iter().fold(members, |family, state| {
        let count = report.members.iter().filter(|member| member.state == state).count();
        family.with([("state", state.as_str())], Value::Gauge(to_u64(count) as f64))
    });

    let help = "Gossip events by kind, including rejected forgeries.";
    let events = report.counters.iter().filter(|(name, _)| name != SENT_BYTES);
    let events = events.fold(Family::new("dynamomini_gossip_events_total", help), |family, (name, count)| {
        family.with([("event", name.as_str())], Value::Counter(*count as f64))
    });

    let sent = report.counters.iter().find(|(name, _)| name == SENT_BYTES).map_or(0, |(_, count)| *count);
    let help = "Factor by which this node has slowed its probes because of its own health.";
    vec![
        members,
        events,
        Family::counter("dynamomini_gossip_sent_bytes_total", "Bytes of gossip sent.", sent),
        Family::gauge("dynamomini_gossip_health_factor", help, u64::from(report.health_factor)),
    ]
}

/// Returns the metrics of the QUIC endpoint and its connections.
fn network(peers: &Peers) -> Vec<Family> {
    let endpoint = peers.endpoint();
    let net = endpoint.counters();
    let help = "Handshakes that failed, by reason.";
    let failed = HandshakeFailure::ALL
        .iter()
        .fold(Family::new("dynamomini_net_handshakes_failed_total", help), |family, kind| {
            family.with([("reason", kind.label())], Value::Counter(net.handshakes_failed(*kind) as f64))
        });

    let mut families = vec![
        Family::gauge(
            "dynamomini_connections",
            "Open connections, inbound and outbound.",
            to_u64(endpoint.open_connections()),
        ),
        Family::gauge(
            "dynamomini_connections_served",
            "Inbound QUIC connections from peers and native clients.",
            to_u64(net.open_connections.get()),
        ),
        failed,
    ];

    families.extend(per_peer(net));
    let named = |(name, help, count): (&str, &'static str, &Counter)| {
        Family::counter(format!("dynamomini_net_{name}_total"), help, count.get())
    };
    families.extend(net_counters(net).map(named));
    families
}

/// Returns the metrics for revocations and the audit log.
fn access(core: &Core) -> Vec<Family> {
    let endpoint = core.peers.endpoint();
    let help = "Open QUIC and Redis connections that were closed because of their certificate, by reason.";
    let closed = Distrust::ALL.into_iter().fold(
        Family::new("dynamomini_connections_distrusted_total", help),
        |family, reason| {
            family.with(
                [("reason", reason.label())],
                Value::Counter(endpoint.counters().connections_distrusted(reason) as f64),
            )
        },
    );
    let help = "Administrative actions, by outcome.";
    let actions =
        AuditOutcome::ALL.into_iter().fold(Family::new("dynamomini_admin_actions_total", help), |family, outcome| {
            family.with([("outcome", outcome.label())], Value::Counter(core.audit.count(outcome) as f64))
        });

    let material = endpoint.trust().material();
    let in_crls: usize = material.crls().iter().map(|crl| crl.entries()).sum();
    let help = "Revoked keys and certificates that this node rejects, by source.";
    let revocations = Family::new("dynamomini_revocations", help)
        .with([("source", "cluster")], Value::Gauge(to_u64(endpoint.trust().revoked_keys()) as f64))
        .with([("source", "crl")], Value::Gauge(to_u64(in_crls) as f64));

    let next_update_s = material.crls().iter().filter_map(|crl| u64::try_from(crl.next_update_s?).ok()).min();
    let help = "Time by which a CRL in tls.crl should be replaced, or 0 if there is none.";
    let next_update = Family::gauge("dynamomini_crl_next_update_timestamp_seconds", help, next_update_s.unwrap_or(0));
    vec![closed, actions, revocations, next_update]
}

/// Returns connections and lanes by peer and direction, where `in` means that this node serves the requests. All
/// clients count as one peer.
fn per_peer(net: &NetCounters) -> impl Iterator<Item = Family> {
    let mut connections = Family::new("dynamomini_peer_connections", "Connections with a peer, by direction.");
    let mut lanes = Family::new("dynamomini_lanes", "Open lanes with a peer, by direction.");
    let help = "Bytes queued on the lanes to a peer.";
    let mut queued = Family::new("dynamomini_lane_queue_bytes", help);

    for peer in net.registry.read() {
        let labels = [("direction", peer.direction.label()), ("peer", peer.peer.as_str())];
        connections = connections.with(labels, Value::Gauge(to_u64(peer.connections) as f64));
        lanes = lanes.with(labels, Value::Gauge(to_u64(peer.lanes) as f64));
        queued = queued.with(labels, Value::Gauge(to_u64(peer.queued_bytes) as f64));
    }
    [connections, lanes, queued].into_iter().filter(|family| !family.samples.is_empty())
}

fn net_counters(net: &NetCounters) -> [(&'static str, &'static str, &Counter); 16] {
    [
        ("handshakes_ok", "Successful handshakes, inbound and outbound.", &net.handshakes_ok),
        ("refusals_logged", "Rejected peers that were logged.", &net.rejections_logged),
        (
            "connections_over_limit",
            "Connections rejected because of the connection limit.",
            &net.connections_over_limit,
        ),
        ("frames_sent", "Frames sent.", &net.frames_sent),
        ("frames_received", "Frames received.", &net.frames_received),
        ("sent_bytes", "Bytes of frames sent.", &net.bytes_sent),
        ("received_bytes", "Bytes of frames received.", &net.bytes_received),
        ("duplicated_bytes", "Bytes of packets that were sent twice on lossy links.", &net.bytes_duplicated),
        ("batches_sent", "Batched writes of outgoing frames.", &net.batches_sent),
        ("lane_full_waits", "Times a sender waited because its lane was full.", &net.lane_full_waits),
        ("bulk_streams", "Streams for frames too large for a lane.", &net.bulk_streams),
        ("packing_saved_bytes", "Bytes saved by compression on high-latency links.", &net.compression_saved),
        ("requests_expired", "Requests whose deadline had passed before they could start.", &net.requests_expired),
        ("replies_late", "Responses that arrived after their request had been abandoned.", &net.replies_late),
        ("peers_disconnected", "Peers disconnected for protocol violations.", &net.peers_disconnected),
        ("reconnects", "Reconnections to peers.", &net.reconnects),
    ]
}

/// Returns the standard Prometheus process metrics.
fn process(usage: &ProcessUsage) -> Vec<Family> {
    let cpu = Family::new("process_cpu_seconds_total", "User and system CPU time.");
    vec![
        cpu.with([], Value::Counter(usage.cpu.as_secs_f64())),
        Family::gauge("process_resident_memory_bytes", "Resident memory.", usage.resident),
        Family::gauge("process_virtual_memory_bytes", "Virtual memory size.", usage.virtual_bytes),
        Family::gauge("process_open_fds", "Open file descriptors.", usage.open_files),
        Family::gauge("process_max_fds", "Maximum number of open file descriptors.", usage.open_files_max),
        Family::gauge("process_threads", "Threads of the process.", usage.threads),
        Family::gauge("process_start_time_seconds", "Start time of the process, in Unix seconds.", usage.started_s),
    ]
}

fn to_u64(count: usize) -> u64 {
    u64::try_from(count).unwrap_or(u64::MAX)
}
