//! Backups, exports and imports: the file formats, and the jobs that move data between files and a cluster.
//!
//! The jobs use the client library and print nothing. They report progress through callbacks, which the command line
//! turns into output. Start reading at `create`, then `restore`. `docs/operations/backup.md` describes them for
//! operators.
//!
//! | Modules | Purpose |
//! |---|---|
//! | `block`, `manifest`, `order` | The backup format. These modules do no I/O. |
//! | `directory`, `writer`, `data_file` | Backups on disk. |
//! | `choose`, `reader` | The backups that a restore reads, merged into one sequence of keys. |
//! | `create`, `plan`, `incremental`, `previous`, `restore`, `recreate`, `verify`, `lineage`, `retention` | The backup jobs. |
//! | `snapshot`, `load` | Reading one state of an atomic namespace, and writing to it under a lease. |
//! | `source`, `format`, `json_objects` | Opening an input file and detecting its format. |
//! | `jsonl`, `dump` | The export formats: JSON, and the Redis dumps that [`rdb`] encodes. |
//! | `export`, `import`, `batch`, `paged`, `chunk_timeout` | The export and import jobs. |
//! | `progress`, `waiting`, `namespaces` | Progress reports, explanations of long waits, and checks of namespaces. |

pub mod batch;
mod block;
pub(crate) mod choose;
pub mod chunk_timeout;
mod clock;
pub mod create;
pub mod data_file;
pub mod directory;
pub mod dump;
pub mod export;
mod format;
pub mod import;
mod incremental;
mod json_objects;
pub mod jsonl;
pub mod limits;
mod lineage;
pub mod load;
mod manifest;
pub mod namespaces;
mod order;
mod paged;
mod plan;
mod previous;
pub mod progress;
pub mod reader;
pub mod recreate;
pub mod redis_mapping;
pub mod restore;
pub mod retention;
mod snapshot;
pub mod source;
#[cfg(test)]
mod tests;
pub mod verify;
mod waiting;
pub(crate) mod writer;

pub use block::{
    BLOCK_HEADER_LEN, BlockHeader, BlockKind, Entry, EntryCounts, FILE_HEADER_LEN, FileDigest, FormatError,
    check_file_header, decode_entries, encode_block, file_header,
};
pub use dynamomini_collections::rdb;
pub use manifest::{BackupMetadata, DataFile, MANIFEST_FILE, Manifest, ManifestError, ResumePoint, Scope};
pub use order::{KeyPosition, merge_step};
