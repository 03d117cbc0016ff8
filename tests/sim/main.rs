//! Deterministic simulation: the production code runs on a virtual network and clock, and all randomness comes from one
//! seed.
//!
//! Start with `world` (clock and tasks), `network` and `cluster`, which make up the harness. `history` records what
//! clients did, and `checks` verifies it. The remaining modules are scenarios; `chaos` combines all faults.

#![allow(clippy::unwrap_used, clippy::print_stdout, reason = "this crate is tests only")]

#[path = "../support/certs.rs"]
mod certs;
mod checks;
mod history;
#[path = "../support/linearizability/mod.rs"]
mod linearizability;
mod listeners;
mod network;
mod provider;
mod replicas;
#[path = "../support/resp.rs"]
mod resp_client;
#[path = "../support/steady.rs"]
mod steady;
mod world;

mod client;
mod cluster;

mod anti_entropy;
mod availability;
mod batching;
mod chaos;
mod cold_start;
mod consistency;
mod dedup;
mod duplex;
mod duplicate_names;
mod expiry;
mod gc;
mod gossip;
mod hints;
mod jobs;
mod kv;
mod library;
mod linearizable;
mod locks;
mod membership;
mod overdue;
mod overload;
mod overwrite;
mod ownership;
mod pubsub;
mod quorum;
mod rate_limits;
mod recovery;
mod redis_connections;
mod redis_errors;
mod redis_limitations;
mod redis_server;
mod refill;
mod rename;
mod restore;
mod revocation;
mod round_trips;
mod scripts;
mod sites;
mod tombstones;
mod traces;
mod transactions;
mod transport;
mod watch;

/// `SIM_SEED=7 cargo test --release --test sim seed_from_environment -- --exact --nocapture` runs one seed of the chaos
/// test. `SIM_LOG=FILE` writes every packet and event to a file, so that diverging runs can be compared.
#[test]
fn seed_from_environment() {
    let seed = std::env::var("SIM_SEED").map_or(1, |text| text.parse().expect("SIM_SEED must be a number"));
    println!("trace {:016x}", chaos::run(seed));
}
