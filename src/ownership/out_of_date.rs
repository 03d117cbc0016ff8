//! Changes the catalog's entry for the member that is out of date. See `docs/design/tombstones.md`.
//!
//! 1. The other members record that a member is *absent*, and collect garbage without it.
//! 2. The member learns of that when it is back. It stops serving reads, and records that it is *returning* as soon
//!    as its storage works.
//! 3. It discards its outdated records, and removes the entry. It then catches up like a store that was rolled back.
//!
//! In detail, the return has these steps. The entry is the only state, so after a restart the member begins again.
//!
//! 1. It starts a new storage epoch and stops serving reads.
//! 2. It changes the entry to *returning*. That ends any round, and the following ones wait for the member.
//! 3. It finishes its work in flight and deletes its frontiers.
//! 4. It fetches the digest of each of its records from another owner, and deletes the record unless the digests are
//!    equal.
//! 5. It flushes its store and removes the entry. The others still reject the records and ballots that it has sent
//!    before that moment.
//! 6. It catches up, which fences its old ballots and copies the missing records.
//!
//! Step 4 keeps a record that has no other owner. If all other owners have lost their copy, the record may be either a
//! deleted one or the last copy, so the member waits for an operator.

use std::sync::Arc;
use std::time::Duration;

use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_common::env::{pause, track, wait_idle};
use dynamomini_membership::members::peer::Access;
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::types::{Epoch, NodeId};
use dynamomini_placement::catalog::{Catalog, CatalogError, OutOfDate, Proposal};
use dynamomini_placement::layout::Layout;
use dynamomini_placement::view::ClusterView;
use dynamomini_repair::gc;
use dynamomini_repair::recovery::out_of_date::{discard_records, stop_serving};
use dynamomini_repair::recovery::{become_witness, find_witnesses, is_given_up, is_witness, mark_absent};
use dynamomini_replica::read_gate::RecoveryPhase;
use dynamomini_wire::layout::LayoutRequest;
use futures_util::future::try_join_all;
use tokio::time::Instant;

use crate::{Rebalancer, poll_interval, propose, request_node, wait_for_change};

/// The timeout for each step of a change of the catalog.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay before a returning member repeats a step that has failed.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The steps of its return that this process has completed.
#[derive(Default)]
struct ReturnSteps {
    /// The epoch in which the node has stopped serving reads.
    stopped_in: Option<Epoch>,
    /// The entry under which the node has discarded its outdated records in that epoch.
    discarded_under: Option<OutOfDate>,
}

/// Runs the loop that records an absent member, and that lets this node return if it is out of date itself.
pub(super) async fn run(rebalancer: Arc<Rebalancer>) {
    let rebalancer = &rebalancer;
    let mut progress = ReturnSteps::default();
    loop {
        if rebalancer.replica.gate().phase() == RecoveryPhase::Serving {
            rebalancer.ownership.state().has_been_serving = true;
        }
        let view = rebalancer.view();
        if let Some(entry) = view.catalog().out_of_date.filter(|entry| entry.member == rebalancer.id) {
            let stepped = step_of_return(rebalancer, entry, &mut progress).await;
            track("return from a long absence", "", &stepped);
            if stepped.is_err() {
                pause(RETRY_DELAY).await;
            }
            continue;
        }

        progress = ReturnSteps::default();
        if let Some(entry) = view.catalog().out_of_date.filter(|entry| !view.members().contains_key(&entry.member)) {
            let is_connected = |member: &NodeId| rebalancer.peer(*member).is_connected();
            if view.members().keys().copied().find(is_connected) == Some(rebalancer.id) {
                track("remove the entry of a former member", "", &remove_entry(rebalancer, &view, entry).await);
            }
        } else if let Some(member) = view.catalog().absent_member() {
            track("record the absence of a member in the store", "", &mark_absent(&rebalancer.repairer, member).await);
            track("confirm the absence of a member", "", &witness_absence(rebalancer, &view).await);
        }
        let Some(out_of_date_after) = rebalancer.out_of_date_after else {
            wait_idle(
                rebalancer
                    .views
                    .wait_until(|view| view.catalog().out_of_date.is_some_and(|entry| entry.member == rebalancer.id)),
            )
            .await;
            continue;
        };
        if view.layout().next.is_none()
            && let Ok(member) = gc::absence::candidate(rebalancer, &view)
            && view.catalog().absent_member() != Some(member)
            && gc::is_exclusion_due(&rebalancer.repairer, &view, member).await
        {
            track("record that a member is out of date", "", &record_absence(rebalancer, &view, member).await);
        }
        wait_for_change(rebalancer, &view, poll_interval(rebalancer).min(out_of_date_after / 2)).await;
    }
}

/// Records that a member is absent, unless the view in which the other members have agreed to that is outdated.
async fn record_absence(rebalancer: &Arc<Rebalancer>, agreed: &ClusterView, member: NodeId) -> Result<(), String> {
    let entry = |since| Some(OutOfDate { member, since, is_returning: false });
    change(rebalancer, &|view| view.version() == agreed.version(), &entry).await?;
    coverage::reached(Branch::MemberOutOfDate);
    tracing::warn!(
        member = %agreed.name_of(member),
        "a member is out of date; tombstone collection continues without it, and it catches up when it returns"
    );
    Ok(())
}

/// Makes this node a witness for the absent member, unless it already is one or has to wait for another member.
async fn witness_absence(rebalancer: &Arc<Rebalancer>, view: &ClusterView) -> Result<(), String> {
    let Some(entry) = view.catalog().out_of_date else { return Ok(()) };
    let others: Vec<NodeId> = view.others().filter(|member| *member != entry.member).collect();
    let is_ready = view.members().contains_key(&rebalancer.id)
        && rebalancer.replica.is_caught_up()
        && others.iter().all(|member| rebalancer.peer(*member).accepts(Access::Read));
    if !is_ready || is_witness(&rebalancer.repairer, entry).await.map_err(|error| error.to_string())? {
        return Ok(());
    }

    // A member that has not adopted the entry could still acknowledge a write together with the absent member.
    let enforce = async |member: NodeId| {
        rebalancer.push(member, STEP_TIMEOUT).await?;
        request_node(&rebalancer.peers, member, LayoutRequest::Enforce(entry.since), STEP_TIMEOUT).await
    };
    try_join_all(others.into_iter().map(enforce)).await.map_err(|error| error.reason.text)?;
    rebalancer.enforce(entry.since).await.map_err(|error| error.to_string())?;
    become_witness(&rebalancer.repairer, entry).await
}

/// Removes the entry of a node that is no longer a member in `view`. It is then treated like any other former member.
async fn remove_entry(rebalancer: &Arc<Rebalancer>, view: &ClusterView, entry: OutOfDate) -> Result<(), String> {
    let is_current =
        |latest: &ClusterView| latest.version() == view.version() && latest.catalog().out_of_date == Some(entry);
    change(rebalancer, &is_current, &|_| None).await
}

/// Takes this node's next step towards removing its entry.
async fn step_of_return(
    rebalancer: &Arc<Rebalancer>,
    entry: OutOfDate,
    progress: &mut ReturnSteps,
) -> Result<(), String> {
    // In another epoch, the store may have been rolled back.
    if progress.stopped_in != Some(rebalancer.replica.epoch()) {
        stop_serving(&rebalancer.repairer).await?;
        *progress = ReturnSteps { stopped_in: Some(rebalancer.replica.epoch()), discarded_under: None };
    }

    rebalancer.ownership.check_saved().map_err(|error| error.to_string())?;

    // If this node was absent again in the meantime, the catalog has another entry, and the comparison is void.
    let is_current = |view: &ClusterView| view.catalog().out_of_date == Some(entry);
    if !entry.is_returning {
        // The rounds wait for a returning member.
        if rebalancer.is_storage_down(rebalancer.id) {
            return Err("the storage is down".to_owned());
        }
        change(rebalancer, &is_current, &|_| Some(OutOfDate { is_returning: true, ..entry })).await
    } else if progress.discarded_under != Some(entry) {
        discard_records(&rebalancer.repairer, entry).await?;
        progress.discarded_under = Some(entry);
        Ok(())
    } else {
        find_witnesses(&rebalancer.repairer, entry).await.map_err(|error| error.to_string())?;
        change(rebalancer, &is_current, &|_| None).await?;
        tracing::info!("discarded the records that were out of date; catching up");
        Ok(())
    }
}

/// Replaces the catalog's entry with the one that `entry` returns for the new version, provided that the latest view
/// meets a condition.
async fn change(
    rebalancer: &Arc<Rebalancer>,
    condition: &(dyn Fn(&ClusterView) -> bool + Sync),
    entry: &(dyn Fn(u64) -> Option<OutOfDate> + Sync),
) -> Result<(), String> {
    let deadline = || Instant::now() + STEP_TIMEOUT;
    if !rebalancer.catch_up(deadline()).await {
        return Err("failed to reach a majority of the members".to_owned());
    }
    // A voter that has lost its data directory does not count, and may be waiting for this node. No change can be
    // missed if all voters respond, apart from those whose loss an operator has accepted.
    if let Err(error) = rebalancer.await_intact_majority(deadline()).await {
        let voters: Vec<NodeId> = rebalancer.view().layout().voters().map(ClusterHash::node_id).collect();
        let is_needed = |voter: &NodeId| *voter != rebalancer.id && !is_given_up(&rebalancer.repairer, *voter);
        let pulls = voters.into_iter().filter(is_needed).map(|voter| rebalancer.pull(voter));
        try_join_all(pulls).await.map_err(|_| error.to_string())?;
    }

    let make = |view: &ClusterView| {
        if !condition(view) {
            return Err(CatalogError::Invalid("the layout or the catalog has changed".to_owned()));
        }
        let version = view.version() + 1;
        let catalog = Catalog { version, out_of_date: entry(version), ..Catalog::clone(view.catalog()) };
        Ok(Proposal { layout: Layout { version, ..view.layout().clone() }, catalog: Some(Arc::new(catalog)) })
    };
    propose::agree(rebalancer, make, deadline()).await.map_err(|error| error.to_string())?;
    rebalancer.send_to_members(deadline()).await.map(drop).map_err(|error| error.to_string())
}
