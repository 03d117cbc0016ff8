//! Serves a node's metrics, health and status over HTTP, for Prometheus, orchestrators and operators.
//!
//! The endpoints are read-only because they are unauthenticated. Administrative changes go through the QUIC listener
//! and require an administrator certificate. This module only renders metrics; it neither collects nor interprets them.

mod listener;
mod overview;
mod process;
mod render;
mod report;
mod routes;
mod state;

pub use listener::{Admin, AdminError};
pub use process::{disk, usage, usage_details};
pub use render::text;
pub use report::{health, hints_for, report, stop_verdict, sync};
pub use state::AdminState;
