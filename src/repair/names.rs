//! Dropping the names of requests that were sent twice (`replica::replaced`), once it is proven that no copy of them is
//! left.
//!
//! A copy is a request on its way, or a version that only some other node has. So, for the names that are here at the
//! beginning:
//!
//! 1. the longest deadline passes: no client sends another copy;
//! 2. every member answers, so none stands still with a copy in its queue, and the longest deadline passes again:
//!    whatever it had is a version by now, or nothing;
//! 3. no member keeps a hint from that time, or records that it owned before: each version is at an owner;
//! 4. this node takes in all that each other owner has. It leaves the twins out, and from then on its records say so
//!    themselves.
//!
//! A single member that is away holds this up, as it holds up the dropping of tombstones.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::base::Base;
use crate::env::{millis, pause};
use crate::limits;
use crate::members::peers::{CallOptions, Peers, unexpected};
use crate::repair::sync::SyncState;
use crate::types::NodeId;
use crate::wire::rpc::{Reply, Request};
use crate::wire::tasks::{TaskKind, TaskOrder, TasksRequest};

/// How long a member may take to say how it is.
const PATIENCE: Duration = Duration::from_secs(20);
/// Hints younger than this may stay: under load there always are some.
const HINT_AGE: Duration = Duration::from_secs(60);
/// How long comparisons are waited for. One record that an owner refuses would hold them up for ever, and the warning,
/// too.
const COMPARING_MAX: Duration = Duration::from_secs(6 * 60 * 60);

/// Drops names, over and over.
pub(crate) async fn run(base: Base, sync: Arc<SyncState>) {
    let replaced = base.replica.replaced();
    loop {
        let needed = replaced.lock().needed_until();
        pause(limits::DEADLINE_MAX).await;
        let Some(until) = needed else { continue };

        let proof = prove(&base, &sync).await;
        let names = replaced.lock().sent_twice.len();
        match proof {
            Ok(()) => replaced.lock().release(until),
            Err(why) if names >= limits::SENT_TWICE_WARNED => {
                tracing::warn!(
                    names,
                    why,
                    "names of repeated writes pile up: start or remove the members that are away"
                );
            }
            Err(why) => tracing::debug!(names, why, "names of repeated writes are not dropped now"),
        }
    }
}

/// Steps 2 to 4.
async fn prove(base: &Base, sync: &SyncState) -> Result<(), String> {
    let view = base.view();
    all_have_delivered(base).await?;
    pause(limits::DEADLINE_MAX + HINT_AGE).await;
    all_have_delivered(base).await?;

    let delivered = Instant::now();
    while delivered.elapsed() < COMPARING_MAX {
        pause(limits::SYNC_INTERVAL).await;
        if view.layout().next.is_some() || base.view().version() != view.version() {
            return Err("owners are changing".to_owned());
        }
        if sync.has_taken_all_since(delivered) {
            return Ok(());
        }
        if let Some(away) = view.others().find(|member| !base.peer(*member).is_connected()) {
            return Err(format!("{} is away", view.name_of(away)));
        }
    }
    Err("replicas still differ: see `dynamomini repair`".to_owned())
}

/// Whether every other member answers, and has delivered what it kept. What this node keeps has met its names already.
async fn all_have_delivered(base: &Base) -> Result<(), String> {
    let view = base.view();
    for member in view.others() {
        has_delivered(&base.peers, member).await.map_err(|why| format!("{}: {why}", view.name_of(member)))?;
    }
    Ok(())
}

async fn has_delivered(peers: &Peers, member: NodeId) -> Result<(), String> {
    let ask =
        async |request| peers.request(member, request, CallOptions::itself(PATIENCE)).await.map_err(|error| error.why);

    let status = match ask(Request::Status).await? {
        Reply::Status(status) => status,
        other => return Err(unexpected(other).why),
    };
    if !status.hints_counted || status.hints_for.iter().any(|hints| hints.oldest_ms >= millis(HINT_AGE)) {
        return Err("still keeps hints".to_owned());
    }

    let report = match ask(Request::Tasks(TasksRequest { order: TaskOrder::List, everywhere: false })).await? {
        Reply::Tasks(report) => report,
        other => return Err(unexpected(other).why),
    };
    if report.tasks.iter().any(|task| task.kind == TaskKind::Shed && !task.state.has_ended()) {
        return Err("has not cleaned up after a change of owners".to_owned());
    }
    Ok(())
}
