//! The part of the simulation that the everyday suite compiles. `main.rs` declares these modules too, and all others.

#![allow(clippy::unwrap_used, clippy::print_stdout, reason = "this crate is tests only")]
#![allow(dead_code, reason = "the other scenarios use more of the harness; `main.rs` reports unused code")]

#[path = "../support/certs.rs"]
mod certs;
mod cluster;
mod fixtures;
mod layouts;
#[path = "../support/linearizability/mod.rs"]
mod linearizability;
mod listeners;
mod multiplexed;
mod network;
mod provider;
mod replicas;
#[path = "../support/resp.rs"]
mod resp_client;
mod serializability;
mod world;

mod cost;
mod everyday;
mod swarm;
