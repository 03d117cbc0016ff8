//! The background jobs for ownership changes.

use std::sync::Arc;

use crate::replication::transfer::{Joining, Mover, cleanup, copy, join, lead};

/// Starts the jobs. The join job runs only if `joining` is given.
pub(crate) fn start(mover: &Arc<Mover>, joining: Option<Joining>) {
    mover.env.job("lead", lead::run(mover.clone()));
    mover.env.job("copy", copy::run(mover.clone()));
    mover.env.job("cleanup", cleanup::run(mover.clone()));
    if let Some(joining) = joining {
        mover.env.job("join", join::run(mover.clone(), joining));
    }
}
