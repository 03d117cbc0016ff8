//! Keeps the summaries current for the namespaces that have a quota or an eviction policy, or whose expiries are reported
//! as keyspace events or to watches. A summary is rebuilt when that begins, and again before its list of expiries is used up.

use std::time::Duration;

use dynamomini_common::env::{track, wait_idle};
use dynamomini_handles::NodeHandles;
use dynamomini_replica::summary::Pacer;
use tokio::time::sleep;

use crate::revision;

/// The time between two passes.
const INTERVAL: Duration = Duration::from_secs(1);

/// Runs the loop that rebuilds the summaries.
pub(super) async fn run(base: NodeHandles) {
    let usage = base.replica.usage();
    let summaries = base.replica.summaries();
    let mut epoch = base.replica.epoch();
    loop {
        let current = base.replica.epoch();
        summaries.enter_epoch(current);
        if std::mem::replace(&mut epoch, current) != current {
            usage.forget_pressure();
        }
        let view = base.view();
        base.replica.grow_access_times();

        let mut pacer = Pacer::default();
        for (keyspace, partition) in summaries.due(base.env.wall_ms()) {
            pacer.is_urgent = summaries.is_urgent(&keyspace, partition, base.env.wall_ms());
            // A quota is not enforced until all owned partitions have been counted, so those walks do not sleep.
            let pacer = Some(&mut pacer).filter(|_| !summaries.is_first_count_pending(&keyspace));
            let walked = base.replica.summarize(partition, Some(&keyspace), pacer, &mut |_, _| {}).await;
            track("count the keys of a namespace", keyspace.namespace(), &walked);
            usage.report_changes(std::iter::once(keyspace.as_str()));
            if walked.is_err() || revision(&base.view()) != revision(&view) {
                break;
            }
        }

        let next_pass = async {
            tokio::select! {
                biased;
                _ = base.views.wait_until(|latest| revision(latest) != revision(&view)) => {}
                () = summaries.watch_added() => {}
                () = sleep(INTERVAL), if summaries.needs_upkeep() => {}
            }
        };
        wait_idle(next_pass).await;
    }
}
