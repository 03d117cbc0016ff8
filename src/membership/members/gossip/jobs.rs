//! Starts the background tasks of gossip.

use std::sync::Arc;

use dynamomini_common::limits;

use crate::members::gossip::{Gossip, LocalState, Prepared, clocks, driver, handshake, upkeep};

/// Starts the background jobs and the driver task, which owns the state machine.
pub fn start(local_state: Arc<dyn LocalState>, gossip: &Arc<Gossip>, prepared: Prepared) {
    let seeds = &prepared.parts.seeds;
    for seed in seeds.iter().take(limits::SEEDS_MAX) {
        gossip.env.job("seek", handshake::contact_seed(gossip.clone(), seed.clone()));
    }

    let no_seeds = seeds.is_empty();
    gossip.env.job(handshake::JOB, handshake::run(gossip.clone()));
    gossip.env.job(clocks::JOB, clocks::run(gossip.clone()));
    gossip.env.job("first_key", upkeep::generate_first_key(gossip.clone(), no_seeds));
    gossip.env.job("upkeep", upkeep::run(local_state.clone(), gossip.clone()));
    // Jobs are cancelled at shutdown. The driver is spawned as a task instead, because it must save its state before it
    // exits.
    gossip.env.spawn("gossip/driver", driver::run(local_state, gossip.clone(), prepared));
}
