//! Backups, exports and imports: the file formats, and the jobs that move data between files and a cluster.
//!
//! The jobs use the client library and print nothing. They report progress through callbacks, which the command line
//! turns into output. Start reading at `create`, then `restore`. `docs/backup.md` describes them for operators.
//!
//! | Modules | Purpose |
//! |---|---|
//! | `block`, `manifest`, `order` | The backup format. These modules do no I/O. |
//! | `directory`, `writer`, `reader` | Backups on disk, including chains of incremental backups. |
//! | `create`, `incremental`, `restore`, `verify`, `lineage` | The backup jobs. |
//! | `jsonl`, [`rdb`] | The export formats: JSON lines and Redis dumps. |
//! | `export`, `import`, `batch`, `chunk_timeout` | The export and import jobs. |

pub(crate) mod batch;
mod block;
pub(crate) mod chunk_timeout;
pub(crate) mod create;
pub(crate) mod directory;
pub(crate) mod export;
pub(crate) mod import;
mod incremental;
pub(crate) mod jsonl;
mod lineage;
mod manifest;
mod order;
pub(crate) mod progress;
pub mod rdb;
pub(crate) mod reader;
pub(crate) mod restore;
#[cfg(test)]
mod tests;
pub(crate) mod verify;
pub(crate) mod writer;

pub use block::{
    BLOCK_HEADER_LEN, BlockHeader, BlockKind, Entry, EntryCounts, FILE_HEADER_LEN, FileDigest, FormatError,
    check_file_header, decode_entries, encode_block, file_header,
};
pub use manifest::{BackupMetadata, DataFile, MANIFEST_FILE, Manifest, ManifestError, ResumePoint, Scope};
pub use order::{KeyPosition, merge_step};
