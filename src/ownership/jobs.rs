//! The background jobs for changes of the layout and the catalog.

use std::sync::Arc;

use dynamomini_common::env::track;
use dynamomini_repair::recovery::{MISSED_COPY, looks_intact};

use crate::convert::FinalCheck;
use crate::{
    JoinRole, Rebalancer, absent, cleanup, copy, discard, exchange, handover, join, lead, lost_catalog, out_of_date,
    second_cluster, unsaved,
};

/// Applies the restrictions that follow from the data directory. This must precede all requests and jobs that use records.
pub async fn restrict(rebalancer: &Rebalancer) {
    rebalancer.update_handover(rebalancer.view().layout());
    second_cluster::record_founding(rebalancer).await;
    if may_have_lost_catalog(rebalancer) {
        // A directory in an older format lacks the file too. If the store cannot be read, the startup check decides.
        let is_intact = looks_intact(rebalancer).await;
        track("read the store's checkpoint", "", &is_intact);
        rebalancer.peers.set_catalog_lost(!matches!(is_intact, Ok(true)));
    }
    if rebalancer.ownership.state().has_missed_copy {
        rebalancer.replica.gate().request_catch_up(MISSED_COPY);
    }
}

/// Checks whether this node may have started without the catalog's entry for a member that is out of date.
fn may_have_lost_catalog(rebalancer: &Rebalancer) -> bool {
    rebalancer.out_of_date_after.is_some() && !rebalancer.ownership.was_informed
}

/// Starts the jobs. The join job runs only if `joining` is given.
pub fn start(rebalancer: &Arc<Rebalancer>, joining: Option<JoinRole>, check_siblings: FinalCheck) {
    rebalancer.env.job("lead", lead::run(rebalancer.clone(), check_siblings));
    rebalancer.env.job("copy", copy::run(rebalancer.clone()));
    rebalancer.env.job("cleanup", cleanup::run(rebalancer.clone()));
    rebalancer.env.job("handover", handover::run(rebalancer.clone()));
    rebalancer.env.job("catalog", exchange::spread(rebalancer.clone()));
    rebalancer.env.job("discard", discard::run(rebalancer.clone()));
    rebalancer.env.job("save_layout", unsaved::run(rebalancer.clone()));
    rebalancer.env.job("absence", out_of_date::run(rebalancer.clone()));
    rebalancer.env.job("absence", absent::clear_missed_copy(rebalancer.clone()));
    if may_have_lost_catalog(rebalancer) {
        rebalancer.env.job("absence", lost_catalog::recover(rebalancer.clone()));
    }
    if let Some(joining) = joining {
        rebalancer.env.job("join", join::run(rebalancer.clone(), joining));
    }
}
