//! Checks that the data of every release opens, that the programs, scripts, configurations and clients of the previous
//! release keep working, and that current nodes run next to nodes of the previous release.
//!
//! Each release has a directory with an archive of data that it wrote. That of the previous release also has its examples,
//! the programs in its manual, and lists of its commands, messages, outputs and settings.
//!
//! # Making a release
//!
//! On the commit to release, before any other change to the code:
//!
//! 1. Create `tests/compat/COMMIT` with a file `commit` that holds the full hash, a copy of `examples`, and the Rust
//!    blocks of the manual as `programs.md`. Point `src/lib.rs` and the `released_*` examples in `Cargo.toml` at them,
//!    and list the output of the examples in `tests/compat/examples.rs`.
//! 2. Delete the lists and the examples of the release before it. Its `commit` and `data.tar.xz` stay.
//! 3. In `tests/compat/released.rs`, add the release to `test_each_release`, and update `TOO_OLD` and the `PREVIOUS`
//!    constants. Name both releases in `tests/compat/released` and `tests/run`, and the new one in the everyday rows of
//!    `tests/runner/parts.txt`.
//! 4. Add its new subcommands and HTTP routes to `tests/compat/outputs.rs`, and new kinds of stored data to
//!    `tests/compat/data_set.rs`.
//! 5. Record what it offers and what it stores. The lists come from the working tree, and the archive from the
//!    release's program:
//!    `DYNAMOMINI_RECORD=1 cargo test --all-features --test compat -- commands:: messages:: outputs:: record_archive`.
//! 6. Add its commit and its formats to `docs/design/file-formats.md`. Then raise the version, give the next release a
//!    protocol number of its own in `ALPN` and `DUPLEX` in `src/transport/tls.rs`, drop the oldest number, and update
//!    `src/transport/release.rs`.
//! 7. In the changelog, cut the previous release to its upgrade steps.
//!
//! The compatibility tests build the previous release from the Git history for a rolling upgrade, and its predecessor,
//! whose nodes must be rejected. The recorded files check that every release's data still opens, and that the previous
//! release's messages, programs, flags, settings and outputs still work. They forbid no addition, and record no
//! default.
//!
//! The archives hold the keys of throwaway certificate authorities. Their certificates and expiring values last
//! until 2036.
//!
//! # Code for the previous release
//!
//! A rolling upgrade from 0.5.0 needs this code. Delete it once 0.6.0 is the previous release.
//!
//! | Code in `src` | Reason |
//! |---|---|
//! | `transport/release.rs`, `check_release` in `node/rights.rs` | 0.4.0 offers the same protocol as 0.5.0, and must be rejected. |
//! | `wire/examine/v5.rs`, the requests that it converts, and the `DETAILS_*` tags | 0.5.0 reports its state in several requests, partly as text. |
//! | `wire/error_phrases.rs`, except for the errors in stored session records | 0.5.0 omits some error codes, and searches for phrases. |
//! | The phrases of `MemberProblem` in `wire/tasks.rs`, and recovery as a `TaskKind::Repair` | A task cannot gain a field or a kind. |
//! | `wire/normalize.rs`, the retired variants, and the fields whose comments name 0.5.0 | The positional encoding of protocol 5 |
//! | Protocol 5 in `transport/tls.rs`, and the check of the release in `membership/members/gossip/snapshot.rs` | 0.5.0 speaks that protocol, and gossip would otherwise count a node of 0.4.0 as alive. |
//! | `GROUPS_PROTOCOL` in `wire/properties.rs`, `Catalog::feature_of_0_6`, and their uses | 0.5.0 knows neither key groups nor the users in the catalog. |
//! | The other branches whose comments name 0.5.0, except those that read stored data | Its nodes send no revoked keys, catalog version, choice of N or Redis mapping, and its clients know fewer obstacles and another digest of the view. |
//! | `check_owners_are_upgraded` in `coordinator/lib.rs`, and `compare_and_add` in `client/typed/incr.rs` with `sees_newest_only` | Its nodes run neither the transactions nor the increments of native clients. |
//! | The branches in `backup/{clock,writer}.rs` that name 0.5.0 | Its nodes do not tell clients the time, and it names unfinished files differently. |

#![allow(clippy::unwrap_used, reason = "this crate is tests only")]

#[path = "../support/cargo.rs"]
mod cargo;
#[allow(dead_code, reason = "shared with other tests")]
#[path = "../cluster/processes.rs"]
mod processes;
#[allow(dead_code, reason = "shared with other tests")]
#[path = "../support/steady.rs"]
mod steady;

mod atomic_data;
mod data_set;
mod founder_data;
mod lists;
mod or_map_data;
mod raw;
mod released;
mod resp;
mod samples;
mod stream_data;
mod workload;

mod clients;
mod commands;
mod data;
mod examples;
mod messages;
mod old_nodes;
mod outputs;
mod sites;
mod upgrade;
