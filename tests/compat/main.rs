//! Checks that the data of every release opens, that the programs, scripts, configurations and clients of the previous
//! release keep working, and that current nodes run next to nodes of the previous release.
//!
//! Each release has a directory with an archive of data that it wrote. That of the previous release also has its examples,
//! the programs in its manual, and lists of its commands, messages, outputs and settings.
//! docs/development.md explains how to add a release.

#![allow(clippy::unwrap_used, reason = "this crate is tests only")]

#[path = "../support/cargo.rs"]
mod cargo;
#[allow(dead_code, reason = "shared with other tests")]
#[path = "../cluster/processes.rs"]
mod processes;
#[allow(dead_code, reason = "shared with other tests")]
#[path = "../support/steady.rs"]
mod steady;

mod atomic_data;
mod data_set;
mod founder_data;
mod lists;
mod or_map_data;
mod raw;
mod released;
mod resp;
mod samples;
mod stream_data;
mod workload;

mod clients;
mod commands;
mod data;
mod examples;
mod messages;
mod old_nodes;
mod outputs;
mod sites;
mod upgrade;
