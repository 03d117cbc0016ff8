//! The background jobs for changes of the layout and the catalog.

use std::sync::Arc;

use crate::replication::transfer::{JoinRole, Rebalancer, cleanup, copy, discard, exchange, join, lead, out_of_date};

/// Starts the jobs. The join job runs only if `joining` is given.
pub(crate) fn start(rebalancer: &Arc<Rebalancer>, joining: Option<JoinRole>) {
    rebalancer.env.job("lead", lead::run(rebalancer.clone()));
    rebalancer.env.job("copy", copy::run(rebalancer.clone()));
    rebalancer.env.job("cleanup", cleanup::run(rebalancer.clone()));
    rebalancer.env.job("catalog", exchange::spread(rebalancer.clone()));
    rebalancer.env.job("discard", discard::run(rebalancer.clone()));
    rebalancer.env.job("absence", out_of_date::run(rebalancer.clone()));
    if let Some(joining) = joining {
        rebalancer.env.job("join", join::run(rebalancer.clone(), joining));
    }
}
