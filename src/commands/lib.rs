//! The meaning of Redis commands, transactions and scripts. This crate knows no sockets, nodes or quorums.
//!
//! Start with [`table`], which has one row for each command. A row names the command's function in [`types`], which has
//! one of the signatures in [`update`]. The [`executor`] runs that function against a [`storage`], which is either one
//! key of an ordinary namespace or the draft of an atomic one. `transaction` and `series` run sequences of
//! commands, and `script_host` connects a [`lua`] script to the executor. `events` derives keyspace events
//! from the writes of a command. `modify` runs the increments and expiry changes of native clients.
//!
//! A listener encodes its commands as an [`envelope`], and the [`interpreter`] of the node that has the keys decodes
//! and runs them.
//!
//! # Adding a command
//!
//! A command is one function in `src/commands/types` and one row in `src/commands/table.rs`, which is sorted by name.
//! This is all of `GETDEL`:
//!
//! ```text
//! pub(crate) fn getdel(_: &[Bytes]) -> Parsed<'_> {
//!     update(move |_, current| match string(current.value)? {
//!         Some(bytes) => Ok((Write::Delete, Reply::Bulk(bytes))),
//!         None => Ok((Write::Nothing, Reply::Null)),
//!     })
//! }
//!
//! update("getdel", 2, strings::getdel),
//! ```
//!
//! The command then works on its own, in `MULTI` and in scripts, in both kinds of namespace. Grants, limits and metrics
//! apply to it.
//!
//! | Row | The function | Example |
//! |---|---|---|
//! | `read`, `read_all` | Computes a reply from one key, or from several | `GET`, `SINTER` |
//! | `put` | Returns a value that does not depend on the old one | `SETEX` |
//! | `update` | Parses the arguments, and then computes a write from the key | `INCR` |
//! | `store` | Computes a collection from other keys | `SINTERSTORE` |
//! | `on_keys`, `blocks` | Reads and writes any keys, in an atomic namespace | `SMOVE`, `BLPOP` |
//!
//! Declare properties in the row, such as `.with(AddsData)`, instead of testing a command's name elsewhere.
//!
//! A command that needs the connection or the node has its function in `src/resp`. Its row names a `SessionCommand` or
//! a `Handler`, which `src/resp/dispatch.rs` maps to that function. An `on_keys` command also needs a handler to work
//! in ordinary namespaces.
//!
//! Test the function against a map in `src/commands/tests.rs`, add calls to `tests/resp/same.txt` to compare it with
//! Redis, and regenerate the manual as `docs/development.md` describes. `cargo test --test sim redis_equivalence`
//! checks that every command replies alike in all six settings. Add a line to its `FORMS` if the command takes keywords
//! or several keys.

pub mod abbreviation;
pub mod access;
pub mod args;
pub mod command;
mod decimal;
pub mod envelope;
mod events;
pub mod executor;
pub mod interpreter;
pub mod limits;
pub mod lua;
mod member_index;
pub mod message;
mod modify;
pub mod remedy;
pub mod reply;
pub mod script;
mod script_host;
mod series;
pub mod sketch;
pub mod storage;
pub mod subcommands;
pub mod table;
#[cfg(test)]
mod tests;
mod transaction;
pub mod types;
pub mod unsupported;
pub mod update;
