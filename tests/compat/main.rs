//! What was released keeps working: programs, scripts, configurations, data and clusters of the version in
//! [`lists::RELEASED`], with today's program.
//!
//! `d87af99` has what that version offered, one thing a line. At a release the lists are written anew, by
//! `DYNAMOMINI_RECORD=1 cargo test --all-features --test compat`; until then nothing on them may go away.

#![allow(clippy::unwrap_used, reason = "this crate is tests only")]

#[path = "../support/cargo.rs"]
mod cargo;
#[allow(dead_code, reason = "shared with other tests")]
#[path = "../cluster/processes.rs"]
mod processes;
#[allow(dead_code, reason = "shared with other tests")]
#[path = "../support/steady.rs"]
mod steady;

mod example;
mod lists;
mod released;

mod api;
mod commands;
mod data;
mod examples;
mod messages;
mod outputs;
mod upgrade;
