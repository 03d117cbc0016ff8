//! Hash trees over a node's records, which anti-entropy compares instead of the records themselves.
//!
//! There is one [`Tree`] per partition and replica count. Each leaf is the sum of its records' hashes, so a write costs
//! one subtraction and one addition. A [`Forest`] holds all trees of a node. It mirrors every change to the store, and
//! verifies itself against pages read from the store. A [`Descent`] compares a tree between two nodes level by level,
//! and [`PeerDigests`] compares a page of records.
//!
//! This module is pure. It handles only digests, never values, and does no I/O or scheduling.

mod check;
mod compare;
mod forest;
mod tree;

#[cfg(test)]
mod tests;

pub use check::Item;
pub use check::Page;
pub use check::Window;
pub use compare::Descent;
pub use compare::Leaves;
pub use compare::PeerDigests;
pub use compare::Step;
pub use forest::Change;
pub use forest::Flight;
pub use forest::Forest;
pub use tree::Shape;
pub use tree::Tree;
