//! Linearizability checking of single keys, shared by the simulation and the tests on real processes.
//!
//! `model` is the sequential specification of one key, `checker` searches for a linearization of a key's history,
//! `history` records operations, and `workload` has the clients that generate them. `stream_model` and
//! `stream_workload` add streams.

#![allow(dead_code, reason = "each test crate uses a different part")]

pub(crate) mod checker;
pub(crate) mod history;
pub(crate) mod model;
pub(crate) mod stream_model;
pub(crate) mod stream_workload;
pub(crate) mod workload;
