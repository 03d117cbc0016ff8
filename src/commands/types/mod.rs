//! The functions of the commands, grouped by data type. `strings` is the simplest place to start.

pub(crate) mod bitfield;
pub(crate) mod bits;
pub(crate) mod blocking;
pub(crate) mod database;
pub(crate) mod dump;
pub(crate) mod expiry;
pub(crate) mod hashes;
pub(crate) mod hyperloglog;
pub(crate) mod joins;
pub(crate) mod keyless;
pub(crate) mod keys;
pub(crate) mod lcs;
pub(crate) mod lists;
pub(crate) mod members;
pub(crate) mod ranges;
pub(crate) mod scores;
pub(crate) mod sets;
pub(crate) mod sort;
pub(crate) mod streams;
pub(crate) mod strings;
