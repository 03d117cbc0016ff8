//! Drops the request IDs of retried writes (`replica::dedup`) once no duplicate of those writes can exist.
//!
//! A duplicate is either a request in flight, or a version that is stored only on another node. Each pass takes the
//! steps below, and then drops the IDs that existed when the pass began:
//!
//! 1. Wait for the longest request deadline, after which no client retries.
//! 2. Check that every member responds, which shows that no member is stalled with a duplicate in its queue. Then wait
//!    for the longest deadline again. Every duplicate has now been stored as a version or discarded.
//! 3. Check that every member has delivered the hints from before the second wait, and has handed over any records it
//!    no longer owns. Every version has now reached an owner.
//! 4. Wait until this node has received every record that the other owners held after step 3. Merging discards the
//!    duplicates, and from then on the records themselves show that the duplicates are superseded.
//!
//! A round of garbage collection would not prove this, because it compares the replicas before it waits. That suffices
//! for a tombstone, which every owner has. Request IDs are not replicated, so an owner without the ID stores a late
//! duplicate, which only a later comparison removes.
//!
//! A member that is down blocks this process for as long as it blocks garbage collection. Once it is out of date, its
//! duplicates no longer matter, because it discards them when it returns.

use std::sync::Arc;
use std::time::Duration;

use dynamomini_common::env::{millis, pause, track};
use dynamomini_handles::NodeHandles;
use dynamomini_membership::members::peers::{CallOptions, Peers, unexpected};
use dynamomini_model::types::NodeId;
use dynamomini_wire::rpc::{Reply, Request};
use dynamomini_wire::tasks::{TaskKind, TaskOrder, TasksRequest};
use tokio::time::Instant;

use crate::gc::other_participants;
use crate::limits;
use crate::sync::SyncState;

/// The timeout for querying a member's status or tasks.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// Hints younger than this do not block a pass, because a cluster under load always has some recent hints.
const HINT_AGE: Duration = Duration::from_secs(60);
/// The timeout for step 4. Without it, a single record that an owner rejects would block the pass forever, and the
/// warning about accumulating IDs would never be logged.
const SYNC_TIMEOUT: Duration = Duration::from_secs(6 * 60 * 60);

/// Runs the loop that drops request IDs.
pub(crate) async fn run(base: NodeHandles, sync: Arc<SyncState>) {
    let dedup = base.replica.dedup();
    loop {
        let needed = dedup.lock().needed_until();
        pause(limits::DEADLINE_MAX).await;
        let Some(until) = needed else { continue };

        let result = rule_out_duplicates(&base, &sync).await;
        track("release the request IDs of retried writes", "", &result);
        let request_ids = dedup.lock().persisted.len();
        match result {
            Ok(()) => dedup.lock().release(until),
            Err(reason) if request_ids >= limits::RETRY_MARKERS_WARNING => {
                tracing::warn!(
                    request_ids,
                    reason,
                    "request IDs of retried writes are accumulating; start or remove the members that are down"
                );
            }
            Err(_) => {}
        }
    }
}

/// Performs steps 2 to 4 of the module documentation.
async fn rule_out_duplicates(base: &NodeHandles, sync: &SyncState) -> Result<(), String> {
    let view = base.view();
    all_have_delivered(base).await?;
    pause(limits::DEADLINE_MAX + HINT_AGE).await;
    all_have_delivered(base).await?;

    let delivered = Instant::now();
    while delivered.elapsed() < SYNC_TIMEOUT {
        pause(limits::SYNC_INTERVAL).await;
        if view.layout().next.is_some() || base.view().version() != view.version() {
            return Err("ownership is changing".to_owned());
        }
        if sync.received_until(view.catalog().absent_member()).is_some_and(|until| until >= delivered) {
            return Ok(());
        }
        if let Some(down) = other_participants(&view).find(|member| !base.peer(*member).is_connected()) {
            return Err(format!("{} is down", view.name_of(down)));
        }
    }
    Err("replicas still differ: see `dynamomini repair`".to_owned())
}

/// Checks that every other member responds, has delivered its hints, and has handed over the records that it no longer
/// owns. This node need not be checked, because it has already deduplicated its own records with the request IDs that
/// it holds.
async fn all_have_delivered(base: &NodeHandles) -> Result<(), String> {
    let view = base.view();
    for member in other_participants(&view) {
        has_delivered(&base.peers, member).await.map_err(|reason| format!("{}: {reason}", view.name_of(member)))?;
    }
    Ok(())
}

async fn has_delivered(peers: &Peers, member: NodeId) -> Result<(), String> {
    let send = async |request| {
        peers.request(member, request, CallOptions::internal(REQUEST_TIMEOUT)).await.map_err(|error| error.reason.text)
    };

    let status = match send(Request::Status).await? {
        Reply::Status(status) => status,
        other => return Err(unexpected(other).reason.text),
    };
    if !status.hints_counted || status.hints_for.iter().any(|hints| hints.oldest_ms >= millis(HINT_AGE)) {
        return Err("still has undelivered hints".to_owned());
    }

    let report = match send(Request::Tasks(TasksRequest { order: TaskOrder::List, all_nodes: false })).await? {
        Reply::Tasks(report) => report,
        other => return Err(unexpected(other).reason.text),
    };
    if report.tasks.iter().any(|task| task.kind == TaskKind::Shed && !task.state.has_ended()) {
        return Err("has not finished the cleanup after an ownership change".to_owned());
    }
    Ok(())
}
