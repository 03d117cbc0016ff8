//! Waits for hinted handoff before a backup or an export.
//!
//! Both read a majority of each key's owners, whereas fallback nodes alone can acknowledge a `put`. Each owner that has
//! missed such a write is the target of a hint.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::ensure;
use dynamomini_client::Client;
use dynamomini_common::escape::join;
use dynamomini_common::meter::quantity::span;
use dynamomini_config::ClientConfig;
use dynamomini_model::storage_health::StorageHealth;
use dynamomini_model::types::{Consistency, Namespace, NodeName};
use dynamomini_wire::examine::NodeReport;
use tokio::time::{Instant, sleep};

use crate::{collect, hints};

/// The maximum duration of the wait.
const TIMEOUT: Duration = Duration::from_secs(120);
/// The time after which a single node that lacks writes no longer delays the job. By then, the coordinators of earlier
/// writes have stored hints for all owners that did not respond.
const SINGLE_TARGET_DELAY: Duration = Duration::from_secs(10);
/// The time before the first message about the wait.
const FIRST_WARNING: Duration = Duration::from_secs(5);
/// The interval between later messages.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Waits until a majority read of `namespaces` finds every write that was acknowledged before this call.
///
/// # Errors
/// Fails after [`TIMEOUT`], unless `force` is set.
pub(crate) async fn wait(
    client: &Client,
    config: &ClientConfig,
    namespaces: &[Namespace],
    force: bool,
) -> anyhow::Result<()> {
    let view = client.view();
    // Only owners acknowledge the writes of an atomic namespace. A user who chooses a weak level accepts old data.
    let is_weak = matches!(config.r, Some(Consistency::One | Consistency::LOCAL_QUORUM));
    if is_weak || namespaces.iter().all(|name| view.is_atomic(name)) {
        return Ok(());
    }
    let is_replicated = namespaces.iter().filter_map(|name| view.policy(name)).all(|policy| policy.n > 1);

    let started = Instant::now();
    let mut next_warning = FIRST_WARNING;
    loop {
        // Each node measures the age of its hints after this moment, however long its response takes.
        let age = started.elapsed();
        let (view, responses) = Box::pin(collect::statuses(client, config.timeout)).await;
        let mut up = Vec::new();
        let mut down = Vec::new();
        for (member, response) in responses {
            match response {
                Ok(report) if report.storage.health != StorageHealth::Down => up.push(report),
                // The operator has given up the data of a dead member.
                _ if view.layout().is_dead(&member.name) => {}
                _ => down.push(member.name),
            }
        }
        let Some(reason) = reason_to_wait(&up, &down, age, is_replicated) else { return Ok(()) };

        let waited = started.elapsed();
        if waited >= TIMEOUT {
            let problem = format!("acknowledged writes may be only on fallback nodes: {reason}");
            ensure!(
                force,
                "timed out after {}; {problem}; see `dynamomini hints` and `dynamomini doctor`, and repeat the command, or \
                 pass --force to go without those writes",
                span(TIMEOUT)
            );
            tracing::warn!("{problem}; will continue without those writes because of --force");
            return Ok(());
        }
        if waited >= next_warning {
            tracing::warn!("still waiting for hinted handoff after {}; {reason}", span(waited));
            next_warning = waited + WARNING_INTERVAL;
        }
        sleep(hints::POLL_INTERVAL).await;
    }
}

/// Returns the reason why a majority read may miss a write that is at least `age` old, or `None` if there is no such
/// reason. `is_replicated` says whether each key has several owners.
fn reason_to_wait(up: &[NodeReport], down: &[NodeName], age: Duration, is_replicated: bool) -> Option<String> {
    // Two nodes that seem to be down may be acknowledging writes on the other side of a partition. One node cannot.
    if down.len() > 1 {
        return Some(format!("no response from {} or their stores", join(down)));
    }
    if let Some(report) = up.iter().find(|report| !report.stats.hints_counted) {
        return Some(format!("{} is still counting its hints", report.node));
    }

    let mut pending = 0;
    let mut targets = BTreeSet::new();
    for held in up.iter().flat_map(|report| &report.stats.hints_for) {
        if up.iter().any(|report| report.node == held.name) {
            pending += hints::count_older(held, age);
            targets.insert(&held.name);
        }
    }
    // If only one node lacks writes, every majority has another owner. A full disk, a slow node whose hints are renewed
    // all the time, or the backlog of a long outage therefore does not prevent a backup.
    let is_covered = is_replicated && down.is_empty() && targets.len() == 1 && age >= SINGLE_TARGET_DELAY;
    (pending > 0 && !is_covered).then(|| format!("hints are pending for {} ({pending} in total)", join(targets)))
}

#[cfg(test)]
mod tests {
    use dynamomini_wire::hints::HintsFor;

    use super::*;

    const HINT_AGE: Duration = Duration::from_secs(60);

    fn names(text: &str) -> Vec<NodeName> {
        text.split_whitespace().map(|name| name.parse().unwrap()).collect()
    }

    /// Returns the reports of n1, n2 and n3. n1 holds one hint for each of `targets`.
    fn reports(targets: &str) -> Vec<NodeReport> {
        let mut reports: Vec<NodeReport> = names("n1 n2 n3").into_iter().map(NodeReport::new).collect();
        for report in &mut reports {
            report.stats.hints_counted = true;
        }
        let oldest_ms = u64::try_from(HINT_AGE.as_millis()).unwrap();
        let hint = |name| HintsFor { name, count: 1, bytes: 0, oldest_ms, marked: 0 };
        reports[0].stats.hints_for = names(targets).into_iter().map(hint).collect();
        reports
    }

    #[test]
    fn waits_only_for_hints_that_existed_at_the_start() {
        let up = reports("n2 n3");
        assert_eq!(reason_to_wait(&up, &[], HINT_AGE, true).unwrap(), "hints are pending for n2, n3 (2 in total)");
        assert_eq!(reason_to_wait(&up, &[], 2 * HINT_AGE, true), None);
    }

    #[test]
    fn waits_for_uncounted_hints() {
        let mut up = reports("");
        up[1].stats.hints_counted = false;
        assert_eq!(reason_to_wait(&up, &[], HINT_AGE, true).unwrap(), "n2 is still counting its hints");
    }

    #[test]
    fn tolerates_one_node_that_is_down() {
        assert_eq!(reason_to_wait(&reports("n4"), &names("n4"), Duration::ZERO, true), None);
        assert!(reason_to_wait(&reports("n2 n4"), &names("n4"), HINT_AGE, true).is_some());
        assert!(reason_to_wait(&reports(""), &names("n4 n5"), HINT_AGE, true).unwrap().contains("n4, n5"));
    }

    #[test]
    fn tolerates_one_node_that_accepts_no_hints() {
        let up = reports("n2");
        assert!(reason_to_wait(&up, &[], Duration::ZERO, true).is_some());
        assert_eq!(reason_to_wait(&up, &[], SINGLE_TARGET_DELAY, true), None);
        assert!(reason_to_wait(&up, &[], SINGLE_TARGET_DELAY, false).is_some(), "n2 may be the only owner");
    }
}
