//! A sandboxed Lua 5.1 with the libraries and type conversions of Redis. This module knows nothing about keys or
//! commands. Scripts run commands through a [`Host`], which the caller provides.
//!
//! `sandbox` creates and reuses Lua states, `sandbox.lua` builds the read-only globals, and `budget` enforces the
//! limits on time and memory. Lua's own pattern matcher can neither be interrupted nor limited in depth, so `strings`
//! replaces it. `redis`, `cjson`, `cmsgpack`, `packing` (the `struct` library) and `bit` are the libraries that Redis
//! adds. `full_hash.h` changes how Lua hashes strings.
//!
//! Scripts can observe these minor differences from Redis, besides those in `docs/reference/redis.md`:
//!
//! - `redis.replicate_commands`, `redis.set_repl`, and the flags of a `#!lua` line other than `no-writes` have no
//!   effect.
//! - `redis.call` takes up to about 7,900 arguments.
//! - `cjson` options and `math.randomseed` last until the end of the script.
//! - `TIME` returns the same value throughout a script. Scripts on one key can run on nodes with different clocks.
//! - `redis.log` may repeat a message, because a script may run more than once.

mod bit;
mod budget;
mod cjson;
mod cmsgpack;
mod convert;
mod errors;
mod library;
mod packing;
mod pattern;
mod random;
mod redis;
mod sandbox;
mod strings;
#[cfg(test)]
mod tests;

pub(crate) use budget::Stopwatch;
pub use budget::{Abort, ScriptLimits};
pub(crate) use redis::Host;
pub use redis::{hex, sha1};
pub use sandbox::{COMPILE_ERROR, check_syntax};
pub(crate) use sandbox::{Invocation, run};
