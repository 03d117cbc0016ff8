//! A model of the per-key consensus protocol (`docs/design/requests.md`) for the `stateright` model checker.
//!
//! The model has one key and three owners, and shares no code with the store. It does not cover ownership changes,
//! batches, tombstones or corrupt records. Run `cargo test -p consensus-model -- --nocapture` to see the state counts.
//!
//! `atomic` is a separate model of the protocol that atomic namespaces build on top of one key.

mod atomic;
mod checks;
mod history;
mod owner;
mod protocol;
mod scenario;
