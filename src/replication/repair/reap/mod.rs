//! Drops dead records, whose versions are all deleted or expired, once nothing that they supersede can reappear.
//!
//! The first owner of a partition scans for dead records, and has the owners drop those that pass these steps:
//!
//! 1. Every owner has exactly this record on disk, no other member has the key, and no member has a hint for it.
//!    Members without the record commit to ignoring any version that the record supersedes.
//! 2. Every member finishes the work that it had started ([`in_flight`](crate::replication::replica::in_flight)). After that, no
//!    member has an older state of the record in memory, and none can have read one since.
//! 3. The conditions of step 1 still hold, and no member has restarted or changed its store epoch.
//!
//! A single unreachable member blocks reaping, because it may hold an older version. Safety does not depend on time:
//! the minimum age of a record only avoids futile rounds. If an owner fails to drop a record, anti-entropy copies the
//! dead record back to the others, which is harmless. This protocol does not cover a store that is restored from an
//! older copy after the drop; the `recovery` module handles that case.

mod cluster;
mod obey;
pub(crate) mod round;
mod seek;
#[cfg(test)]
mod tests;

use std::sync::Arc;

pub(crate) use obey::obey;

use crate::common::env::pause;
use crate::replication::repair::Repairer;
use crate::replication::repair::reap::obey::keeps;
use crate::replication::repair::reap::seek::seek;

/// The number of scans per `reap_after` period.
const PASSES: u32 = 4;

/// Runs the reaping loop, or returns immediately if reaping is disabled.
pub(crate) async fn run(repairer: Arc<Repairer>) {
    let Some(after) = repairer.reap_after else { return };
    loop {
        pause(after / PASSES).await;
        if !keeps(&repairer) || !repairer.replica.is_whole() {
            continue;
        }
        if let Err(error) = seek(&repairer).await {
            tracing::debug!(%error, "dead records cannot be looked for now");
        }
    }
}
