//! Keeps the replicas of each key in agreement.
//!
//! | Module | Purpose |
//! |---|---|
//! | `coordinate` | Runs a client's read or write against the owners of the key. Start here. |
//! | `quorum` | Decides when enough owners have responded. |
//! | `replica` | The local copy of the data, with the write loops that every change goes through. |
//! | `repair` | Background work: hinted handoff, anti-entropy and garbage collection of tombstones. |
//! | `merkle` | The hash trees that anti-entropy compares. |
//! | `transfer` | Moves data during an ownership change. |
//! | `base`, `served_trees`, `stats` | The handles, tables and counters that the modules above share. |

pub(crate) mod base;
pub(crate) mod coordinate;
pub mod limits;
pub mod merkle;
pub mod quorum;
pub(crate) mod quota;
pub(crate) mod repair;
pub(crate) mod replica;
pub(crate) mod served_trees;
pub(crate) mod stats;
pub mod transfer;
