//! The jobs of gossip.

use std::sync::Arc;

use crate::limits;
use crate::members::gossip::{Gossip, OwnState, Prepared, driver, greet, upkeep};

/// Starts them, and the task that owns the state machine.
pub(crate) fn start(own: Arc<dyn OwnState>, gossip: &Arc<Gossip>, prepared: Prepared) {
    let seeds = &prepared.parts.seeds;
    for seed in seeds.iter().take(limits::SEEDS_MAX) {
        gossip.env.job("seek", greet::seek(gossip.clone(), seed.clone()));
    }

    let alone = seeds.is_empty();
    gossip.env.job("greet", greet::greet_all(gossip.clone()));
    gossip.env.job("first_key", upkeep::make_first_key(gossip.clone(), alone));
    gossip.env.job("upkeep", upkeep::run(own.clone(), gossip.clone()));
    // No job, since it keeps what it knows before it ends.
    gossip.env.spawn("gossip/driver", driver::run(own, gossip.clone(), prepared));
}
