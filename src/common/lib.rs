//! Building blocks that know nothing about keys or clusters.
//!
//! [`limits`] has the maxima that several crates share, and [`meter`] has the counters and histograms. Start with
//! [`mod@env`]: all other crates get their clock, random numbers and tasks from it, which makes simulations
//! deterministic.

#[cfg(feature = "server")]
pub mod clock_skew;
pub mod coverage;
#[cfg(feature = "server")]
pub mod disk_wait;
pub mod env;
#[cfg(feature = "server")]
pub mod envelope;
pub mod escape;
#[cfg(feature = "server")]
pub mod files;
pub mod hash_map;
#[cfg(feature = "server")]
pub mod headroom;
pub mod knobs;
pub mod limits;
#[cfg(feature = "server")]
pub mod log_limiter;
pub mod meter;
#[cfg(feature = "server")]
pub mod renewal;
#[cfg(feature = "server")]
pub mod state_file;
#[cfg(feature = "server")]
pub mod stored_fields;
pub mod text;
pub mod time_bounds;
