//! The data model: keys, values, versions and their encodings. Nothing here performs I/O.
//!
//! Start with [`version`], which defines dots and causal contexts and merges the versions of a key.

pub mod capacity;
pub mod connect_failure;
pub mod event_flags;
#[cfg(feature = "server")]
pub mod finding_kind;
pub mod group;
pub mod hash;
pub mod internal_key;
pub mod key_range;
pub mod keyspace;
pub mod limits;
pub mod permission;
#[cfg(feature = "server")]
pub mod rate_limits;
#[cfg(feature = "server")]
pub mod record;
pub mod storage_health;
pub mod types;
pub mod version;
