//! Commands, transactions and scripts in an atomic namespace, where they may use any keys.
//!
//! [`route`] recognizes such a command. [`listener`] sends it as a [request](super::atomic_request) to the namespace's
//! sequencer, where it runs on a [`database`]. [`blocking`] parses the arguments of the commands that may wait.

pub(super) mod blocking;
pub(super) mod database;
pub(super) mod listener;
pub(super) mod route;
