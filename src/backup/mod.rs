//! The backup format: file contents, corruption detection, and the merge order of incremental backups.
//!
//! This module does no I/O; it only encodes and decodes bytes. `docs/backup.md` documents the format.

mod block;
pub(crate) mod incremental;
pub(crate) mod directory;
pub(crate) mod reader;
pub(crate) mod writer;
pub(crate) mod create;
pub(crate) mod restore;
pub(crate) mod verify;
pub(crate) mod export;
pub(crate) mod import;
pub(crate) mod batch;
pub(crate) mod chunk_timeout;
mod manifest;
mod order;
pub mod rdb;
#[cfg(test)]
mod tests;

pub use block::{FileDigest, EntryCounts, Entry, FILE_HEADER_LEN, FormatError, BLOCK_HEADER_LEN, BlockHeader, BlockKind, check_file_header, decode_entries, file_header, encode_block};
pub use manifest::{BackupMetadata, DataFile, MANIFEST_FILE, Manifest, ManifestError, ResumePoint, Scope};
pub use order::{KeyPosition, merge_step};
