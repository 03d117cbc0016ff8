//! Checks that the programs, scripts, configurations, data and clusters of every release in [`released::RELEASES`] keep
//! working with the current code.
//!
//! Each release has a directory with lists of the release's client API, commands, messages, outputs and settings.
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

mod lists;
mod released;
mod resp;
mod samples;
mod workload;

mod api;
mod commands;
mod data;
mod examples;
mod messages;
mod outputs;
mod sites;
mod upgrade;
