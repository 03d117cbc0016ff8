//! Determines the cluster's [`RedisMapping`].
//!
//! The mapping is fixed when a cluster is founded, and each store records it with its checkpoint. A node with an empty
//! store adopts that of the other members during its startup check. Only if none of them has one is the cluster new.
//! A restore can replace the mapping later, through the catalog.

use std::sync::atomic::{AtomicU8, Ordering};

use dynamomini_model::types::Namespace;
use dynamomini_placement::redis_mapping::RedisMapping;
use dynamomini_placement::view::ClusterView;
use tokio::sync::SetOnce;

const NOT_REPLACED: u8 = u8::MAX;

/// This node's knowledge of the mapping. Every Redis command reads it, so it needs no lock.
#[derive(Debug)]
pub struct ClusterMapping {
    /// The mapping with which this node would found a cluster.
    proposed: RedisMapping,
    founded: SetOnce<RedisMapping>,
    /// The mapping in the catalog, or [`NOT_REPLACED`].
    replacement: AtomicU8,
}

impl ClusterMapping {
    pub(super) fn new(proposed: RedisMapping) -> Self {
        Self { proposed, founded: SetOnce::new(), replacement: AtomicU8::new(NOT_REPLACED) }
    }

    /// Returns the mapping, or `None` while the node has an empty store and awaits the other members.
    pub fn get(&self) -> Option<RedisMapping> {
        match self.replacement.load(Ordering::Relaxed) {
            NOT_REPLACED => self.founded(),
            value if value == RedisMapping::Separate as u8 => Some(RedisMapping::Separate),
            _ => Some(RedisMapping::Shared),
        }
    }

    /// Waits until the mapping is known.
    pub async fn wait(&self) {
        self.founded.wait().await;
    }

    /// Records the mapping in the current catalog.
    pub fn set_replacement(&self, mapping: Option<RedisMapping>) {
        self.replacement.store(mapping.map_or(NOT_REPLACED, |mapping| mapping as u8), Ordering::Relaxed);
    }

    pub(super) fn founded(&self) -> Option<RedisMapping> {
        self.founded.get().copied()
    }

    /// Records the mapping with which the cluster was founded. Only the first call has an effect.
    pub(super) fn learn(&self, mapping: RedisMapping) {
        self.founded.set(mapping).ok();
    }

    /// Returns the mapping if neither the store nor any member has one. That happens at the first start of a cluster, and
    /// when all copies of it were lost.
    pub(super) fn fallback(&self, view: &ClusterView, has_lost_data: bool) -> RedisMapping {
        if !has_lost_data && view.version() == 0 {
            self.proposed
        } else if view.policy(&Namespace::of_redis_database(0)).is_some() {
            RedisMapping::Separate
        } else {
            RedisMapping::Shared
        }
    }
}
