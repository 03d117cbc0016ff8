//! Hash trees over a node's records, which anti-entropy compares instead of the records themselves.
//!
//! There is one [`Tree`] per partition and replica count. Each leaf is the sum of its records' hashes, so a write costs
//! one subtraction and one addition. A [`Forest`] holds all trees of a node. It mirrors every change to the store, and
//! verifies itself against pages read from the store. A [`Descent`] compares a tree between two nodes level by level,
//! and [`PeerDigests`] compares a page of records.
//!
//! This module is pure. It handles only digests, never values, and does no I/O or scheduling.
//!
//! A record that fails its checksum counts as missing from its tree, so another owner sends it.

mod compare;
mod forest;
mod rescan;
mod tree;

#[cfg(test)]
mod tests;

pub use compare::{Descent, DescentStep, Leaves, PeerDigests};
pub use forest::{Forest, PendingBatch, TreeChange};
pub use rescan::{PageCursor, ScanProgress, ScannedRecord};
pub use tree::{Shape, Tree};
