//! Takes the time from the cluster, so that a wrong clock on this host does not drop or shorten keys with a TTL.

use std::sync::Arc;

use anyhow::Context;
use dynamomini_client::{Client, ErrorKind};
use dynamomini_common::env::{ClockVote, ClusterClock, Env, millis};
use tokio::time::Instant;

/// Returns a handle to `env` whose wall clock shows the cluster's time.
pub(super) async fn with_cluster_time(env: &Env, client: &Client) -> anyhow::Result<Env> {
    let sent = Instant::now();
    let cluster_ms = match client.cluster_time_ms().await {
        Ok(cluster_ms) => cluster_ms,
        // Nodes of release 0.5.0 report the time only to other nodes.
        Err(error) if error.kind() == ErrorKind::Forbidden => return Ok(env.clone()),
        Err(error) => return Err(error).context("failed to read the cluster's time"),
    };

    let clock = ClusterClock::default();
    let now = Instant::now();
    let host = clock.offset(env.host_ms(), now);
    let earliest = clock.offset(cluster_ms, now);
    let latest = earliest.saturating_add_unsigned(millis(now - sent));
    clock.publish(host, ClockVote::Between { earliest, estimate: host.clamp(earliest, latest), latest });
    Ok(env.with_clock(Arc::new(clock)))
}
