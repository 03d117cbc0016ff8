//! Recovers the catalog of a node that may have lost its data directory. Such a node does not know which member is out of
//! date, and that member may not know either. The node therefore exchanges no records until it has the catalog of another
//! member.
//!
//! More precisely, it exchanges neither records nor ballots until it has adopted the catalogs of two members that have
//! not lost theirs, because at most one of those is out of date. The catalogs of all members also suffice, except for
//! those that were given up and the one that these catalogs name as out of date.
//!
//! In a cluster of three with one member down but not out of date, a new disk thus stays empty until that member
//! returns or is given up. With `storage.out_of_date_after_ms = 0`, the node does not wait for a catalog.

use std::sync::Arc;
use std::time::Duration;

use dynamomini_common::env::{pause, track, wait_idle};
use dynamomini_model::types::NodeId;
use dynamomini_repair::recovery::is_given_up;
use dynamomini_replica::read_gate::RecoveryPhase;
use futures_util::future::join_all;

use crate::exchange::EXCHANGE_TIMEOUT;
use crate::state_file::save;
use crate::{ABSTAIN_PERIOD, Rebalancer};

/// The number of members with a catalog of their own that include one which is not out of date.
const SOURCES_MIN: usize = 2;
/// The delay before the members are asked again.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The delay before a failed write of the file is repeated.
const SAVE_RETRY_DELAY: Duration = Duration::from_secs(5);

/// Waits until this node knows which member is out of date, and then lets it exchange records.
pub(super) async fn recover(rebalancer: Arc<Rebalancer>) {
    let gate = rebalancer.replica.gate();
    wait_idle(
        gate.wait_until(|gate| !matches!(gate.phase(), RecoveryPhase::Checking | RecoveryPhase::AwaitingMembers)),
    )
    .await;
    // Otherwise this is the node's first start, or its directory is intact although it lacks the file.
    if rebalancer.peers.is_catalog_lost() {
        fetch_catalog(&rebalancer).await;
        rebalancer.peers.set_catalog_lost(false);
        // The file also tells the next process that no ballot in progress has a lost vote of this node.
        pause(ABSTAIN_PERIOD.saturating_sub(rebalancer.repairer.started.elapsed())).await;
    }

    loop {
        let saved = match rebalancer.lock_saved().await {
            Ok((guard, _)) => save(&rebalancer.ownership.files.informed, &true, guard, &rebalancer.env).await.map(drop),
            Err(error) => Err(error),
        };
        track("record that this node has the catalog", "", &saved);
        if saved.is_ok() {
            return;
        }
        pause(SAVE_RETRY_DELAY).await;
    }
}

/// Adopts the catalogs of two members that have not lost theirs, or else of all members that are neither given up nor
/// out of date.
async fn fetch_catalog(rebalancer: &Rebalancer) {
    let mut responded: Vec<NodeId> = Vec::new();
    let mut sources: Vec<NodeId> = Vec::new();
    // A node catches up without any exchange only if no member that is left shares a partition with it.
    while rebalancer.replica.gate().catching_up().is_some() {
        let is_pending = |member: &NodeId| !sources.contains(member) && rebalancer.peer(*member).is_connected();
        let pending: Vec<NodeId> = rebalancer.view().others().filter(is_pending).collect();
        let responses = join_all(pending.iter().map(|member| pull_from(rebalancer, *member))).await;
        for (member, response) in pending.into_iter().zip(responses) {
            let Some(is_source) = response else { continue };
            if is_source {
                sources.push(member);
            }
            if !responded.contains(&member) {
                responded.push(member);
            }
        }

        // The responses may have brought a layout with more members.
        let view = rebalancer.view();
        // A peer that has an entry has not been left out since. The member in the entry would have had to catch up first,
        // and the peer rejects its requests for as long as it has the entry.
        let out_of_date = view.catalog().out_of_date.map(|entry| entry.member);
        let is_accounted_for = |member: NodeId| {
            responded.contains(&member) || Some(member) == out_of_date || is_given_up(&rebalancer.repairer, member)
        };
        if sources.len() >= SOURCES_MIN || view.others().all(is_accounted_for) {
            return;
        }
        pause(RETRY_DELAY).await;
    }
}

/// Adopts a member's catalog. Returns whether that member has not lost its own, or `None` if a request or the
/// disk has failed.
async fn pull_from(rebalancer: &Rebalancer, member: NodeId) -> Option<bool> {
    let pulled = match rebalancer.peers.has_catalog(member, EXCHANGE_TIMEOUT).await {
        Ok(has_catalog) => rebalancer.pull(member).await.map(|_| has_catalog),
        Err(error) => Err(error),
    };
    if let Err(error) = &pulled {
        tracing::debug!(%member, %error, "failed to fetch a member's catalog; will retry");
    }
    // A store that has caught up counts as evidence that the catalog was saved.
    pulled.ok().filter(|_| rebalancer.ownership.check_saved().is_ok())
}
