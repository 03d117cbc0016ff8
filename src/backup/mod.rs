//! The backup format: file contents, corruption detection, and the merge order of incremental backups.
//!
//! This module does no I/O; it only encodes and decodes bytes. `docs/backup.md` documents the format.

mod block;
mod manifest;
mod order;
pub mod rdb;
#[cfg(test)]
mod tests;

pub use block::{Digest, End, Entry, FILE_HEAD, Fault, HEAD, Head, Kind, check_file_head, entries, file_head, seal};
pub use manifest::{About, Done, FILE, Manifest, ManifestError, Place, Scope};
pub use order::{Position, newest};
