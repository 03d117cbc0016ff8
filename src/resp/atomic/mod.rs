//! Commands, transactions and scripts in an atomic namespace, where they may use any keys.
//!
//! [`route`] recognizes such a command. [`listener`] sends it as a [request](super::atomic_request) to the namespace's
//! sequencer. [`blocking`] does the same for the commands that may wait.

pub(super) mod blocking;
pub(super) mod listener;
pub(super) mod route;
