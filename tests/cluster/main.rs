//! Tests of whole clusters over real QUIC on loopback.
//!
//! There are two harnesses: `inprocess` runs the nodes inside the test process, and `processes` runs the real binary.
//! The everyday suite runs the tests in `everyday`, and some of those in `manual`.

#![allow(clippy::unwrap_used, reason = "this crate is tests only")]

mod atomic_cluster;
mod browser;
#[path = "../support/cargo.rs"]
mod cargo;
#[path = "../support/certs.rs"]
mod certs;
mod exposition;
#[path = "../support/gossip.rs"]
mod gossip;
mod http;
mod inprocess;
#[path = "../support/linearizability/mod.rs"]
mod linearizability;
mod processes;
mod ranges;
mod raw_resp;
mod redis;
#[path = "../support/resp.rs"]
mod resp_client;
#[path = "../support/steady.rs"]
mod steady;

mod admin;
mod anti_entropy;
mod atomic;
mod backup;
mod bench;
mod capacity;
mod catalog;
mod client;
mod client_examples;
mod client_runtime;
mod corruption;
#[cfg(target_os = "linux")]
mod demo;
mod dev;
mod doctor;
mod everyday;
mod faults;
mod init;
mod limits;
mod linearizable;
mod load_balancer;
mod manual;
mod membership;
#[cfg(target_os = "linux")]
mod memory;
mod migration;
mod ownership;
mod package;
mod protocol;
mod pubsub;
mod quotas;
mod recovery;
mod redis_clients;
mod redis_defaults;
mod redis_port;
mod rejections;
mod remedies;
mod renewal;
mod replication_factor;
mod resp;
mod revocation;
mod scripts;
mod secrets;
mod split;
mod standby;
mod startup;
mod status_page;
mod storage;
mod tombstones;
mod transfers;
mod users;
mod watch;
