//! A disk may be put back to an older copy. A node that went on with it would serve old values, bring deleted keys
//! back, and give new writes the names of lost ones.
//!
//! Checking the files does not help: an older copy is intact. So each node tells the others how far its
//! storage has come ([`Checkpoint`]), they keep it on their disks, and remember what they saw in it since
//! ([`last_seen_writes`]); a node that starts asks what they last saw of it before it answers reads and names versions
//! ([`decide`]). One that is behind, or that knows by itself that it may have lost writes, takes a new epoch and
//! *catches up* ([`catch_up`]): what the others have dropped since leaves it, what they lack stays, and once its trees
//! were brought together with theirs it answers reads again. Nothing here moves records by itself but for that.

pub(super) mod catch_up;
pub(super) mod decide;
mod last_seen_writes;
mod lost_hints;
mod pairs;
pub(super) mod settle;

use std::collections::BTreeSet;
use std::time::Duration;

pub(crate) use decide::{advance, answer, keep, last_word};
use parking_lot::{Mutex, MutexGuard};

use crate::model::types::NodeId;

/// Pause between looks while something is not as it should be.
const TICK: Duration = Duration::from_millis(500);

/// What this node knows of how its storage was seen, and of the others'.
#[derive(Debug, Default)]
pub(crate) struct Recovery {
    /// Members that have said, since this process started, what they last saw of this node.
    heard: Mutex<BTreeSet<NodeId>>,
    /// Held while what is kept of checkpoints is read and written.
    keeping: tokio::sync::Mutex<()>,
}

impl Recovery {
    fn heard(&self) -> MutexGuard<'_, BTreeSet<NodeId>> {
        self.heard.lock()
    }
}
