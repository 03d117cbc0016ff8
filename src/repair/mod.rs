//! Replicas that differ are brought together again, in the background and without being asked.
//!
//! `hints` hands over what owners missed, `sync` compares what they hold, `reap` and `names` drop what is not needed
//! any more, `recovery` notices a storage that went back in time. What clients ask is not known here, nor who is to own
//! data.

pub(crate) mod hints;
mod jobs;
mod names;
mod packing;
pub(crate) mod reap;
pub(crate) mod recovery;
pub(crate) mod sync;

pub(crate) use jobs::start;

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use rand::Rng;
use tokio::time::Instant;

use crate::base::Base;
use crate::env::Env;
use crate::repair::recovery::Recovery;
use crate::repair::sync::SyncState;
use crate::view::ClusterView;

/// What repair asks, and tells, of changes of owners.
pub(crate) trait OwnerChanges: Send + Sync {
    /// Whether an administrator holds the fetching of what this node is to own.
    fn holds_copying(&self, view: &ClusterView) -> bool;

    /// Adds to how much of that has come.
    fn copied(&self, records: u64, bytes: u64);

    /// Whether this node holds nothing any more that it owned before this layout and does not own by it.
    fn has_cleaned_up(&self, version: u64) -> bool;
}

/// What repair needs of a node.
pub(crate) struct Repairer {
    base: Base,
    pub(crate) owner_changes: Arc<dyn OwnerChanges>,
    pub(crate) sync: Arc<SyncState>,
    /// What is known of how storages were seen.
    pub(crate) recovery: Recovery,
    /// How long the answer of one replica is waited for.
    pub(crate) patience: Duration,
    /// Drawn at random: tells this life of the process from any other.
    pub(crate) nonce: u64,
    pub(crate) started: Instant,
}

impl Deref for Repairer {
    type Target = Base;

    fn deref(&self) -> &Base {
        &self.base
    }
}

impl Repairer {
    pub(crate) fn new(base: Base, owner_changes: Arc<dyn OwnerChanges>, patience: Duration, env: &Env) -> Arc<Self> {
        Arc::new(Self {
            base,
            owner_changes,
            sync: Arc::new(SyncState::new(env.rng("sync"))),
            recovery: Recovery::default(),
            patience,
            nonce: env.rng("life").next_u64(),
            started: Instant::now(),
        })
    }
}
