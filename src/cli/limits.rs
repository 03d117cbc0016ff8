//! The limits of the subcommands, together with the [limits of the load generator](dynamomini_bench::limits).

pub use dynamomini_bench::limits::*;

/// Maximum number of nodes that `dynamomini dev` runs.
pub const DEV_NODES_MAX: u16 = 32;
/// Bytes at the end of a log file that are searched for its last lines.
pub const LOG_TAIL_MAX: u64 = 16 * 1024;
/// Maximum size of a reply that `dynamomini dev` reads from its Redis servers.
pub const DEV_REDIS_REPLY_MAX: u64 = 64 * 1024;
/// Minimum length of a password that an operator chooses. Hashes are fast to compute, so a short one could be guessed.
pub const PASSWORD_BYTES_MIN: usize = 16;
/// Maximum length of a password that an operator chooses.
pub const PASSWORD_BYTES_MAX: usize = 512;
