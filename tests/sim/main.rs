//! Deterministic simulation: the production code runs on a virtual network and clock, and all randomness comes from one
//! seed.
//!
//! Start with `world` (clock and tasks), `network` and `cluster`, which make up the harness. `swarm` combines features and
//! faults at random, and judges each run with general checkers. `cost` checks what the cost of each command grows
//! with. The remaining modules are hand-written scenarios, of which the everyday suite runs those in `everyday`.
//!
//! These filters print figures in virtual time. Run them with
//! `cargo test --release --test sim FILTER -- --include-ignored --nocapture`.
//!
//! | Filter | Prints |
//! |---|---|
//! | `costs_grow` | The counts of the cost test |
//! | `round_trips` | The round trips of each operation, and the rate of a contended counter |
//! | `figures` | The detection times and traffic of gossip, for each `gossip.preset` |
//! | `measure_slow_nodes` | The latency of reads from slow nodes, with and without hedging |
//! | `measure_throughput` | The throughput and loss on lossy links |
//! | `sites::` | The latency of `local-quorum` requests, and the bytes that a write sends between sites |
//!
//! Put a test into `everyday` only if it is fast without optimization. The same holds for `tests/cluster/everyday`. The
//! targets `sim-everyday` and `cluster-everyday` compile only those tests, as in
//! `cargo test --test sim-everyday everyday::`.

#![allow(clippy::unwrap_used, clippy::print_stdout, reason = "this crate is tests only")]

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
#[path = "../support/steady.rs"]
mod steady;
mod world;

mod absence;
mod anti_entropy;
mod arriving_replies;
mod atomic;
mod atomic_latency;
mod atomic_reads;
mod atomic_restore;
mod atomic_traffic;
mod availability;
mod client;
mod clocks;
mod cold_start;
mod congestion;
mod consistency;
mod conversion;
mod cost;
mod dedup;
mod duplex;
mod duplicate_names;
mod everyday;
mod forwarding;
mod gc;
mod gossip;
mod headers;
mod hints;
mod jobs;
mod library;
mod lossy_links;
mod membership;
mod memory;
mod outages;
mod overdue;
mod overload;
mod overview;
mod overwrite;
mod ownership;
mod partitions;
mod pubsub;
mod quorum;
mod quotas;
mod rate_limits;
mod recovery;
mod redis_connections;
mod redis_defaults;
mod redis_equivalence;
mod redis_limitations;
mod redis_namespaces;
mod redis_routes;
mod redis_server;
mod refill;
mod rename;
mod reserved_keys;
mod restore;
mod revocation;
mod round_trips;
mod scale;
mod scripts;
mod sentinel;
mod sequencer;
mod server_eviction;
mod shared_work;
mod sites;
mod slow_links;
mod stream_operations;
mod streams;
mod swarm;
mod tombstones;
mod traces;
mod transport;
mod trims;
mod undecided_writes;
mod users;
mod watch;
mod workers;
