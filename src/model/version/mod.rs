//! Versions of a key: dots, causal contexts, and sets of siblings under one context.
//!
//! This is the dotted version vector set of Almeida, Baquero, Gonçalves, Preguiça and Fonte ("Scalable and Accurate
//! Causality Tracking for Eventually Consistent Stores", DAIS 2014). It is stored as a causal context plus the (dot,
//! version) pairs that have not been superseded. With a plain vector clock, the number of siblings would keep growing
//! when several clients take turns writing a key. Dotted version vectors avoid that.
//!
//! This module reads no clock: timestamps, actors and the current time are arguments.

mod atomic;
mod context;
mod dot;
mod hlc;
mod overwrite;
mod register;
pub mod request_ids;
mod restored;
mod siblings;
#[cfg(test)]
mod tests;

#[cfg(feature = "server")]
pub(super) use context::Entries;
pub use context::{Causality, Context};
pub use dot::{Actor, Dot, RequestId};
pub use hlc::{Clock, Stamp};
#[cfg(feature = "server")]
pub(super) use overwrite::is_overwrite_mark;
pub use register::{Ballot, NewValue};
#[cfg(feature = "server")]
pub(super) use siblings::Versions;
pub use siblings::{NewVersion, PutOutcome, Siblings, Version};
