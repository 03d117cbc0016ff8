//! The commands that access the store, grouped by data type. `strings` is the simplest place to start.

pub(super) mod bitfield;
pub(super) mod bits;
pub(super) mod dump;
pub(super) mod expiry;
pub(super) mod hashes;
pub(super) mod joins;
pub(super) mod keyless;
pub(super) mod keys;
pub(super) mod lcs;
pub(super) mod lists;
pub(super) mod ranges;
pub(super) mod rename;
pub(super) mod scores;
pub(super) mod sets;
pub(super) mod strings;

mod members;
mod pages;
