//! Settles the keys that a scan, a backup or a watch has found with a consensus proposal that may not be chosen.
//!
//! An owner stores a proposal when it votes for it, so a record can hold a write that later loses to another one. Such a
//! key is read again as a linearizable get reads it. That read returns a chosen state, and completes the proposal if
//! necessary.
//!
//! A watch sees only one owner's record, and therefore reads every key that it reports. A scan reads a key again if
//! fewer than R replicas have the key's highest ballot. Its pages carry neither confirmations nor tombstones, which
//! leaves two rare exceptions (see "Several failures" in `docs/design/storage-recovery.md`).

use dynamomini_model::record;
use dynamomini_model::version::Siblings;
use dynamomini_placement::quorum::Quorum;
use dynamomini_placement::ring::Ring;
use dynamomini_placement::view::{Atomicity, ClusterView};
use dynamomini_replica::locator::Owners;
use dynamomini_storage::StorageKey;
use dynamomini_wire::error::ServeError;
use futures_util::future::BoxFuture;

use crate::read_level::ReadLevel;
use crate::scope::RequestScope;
use crate::{Coordinator, get};

/// Returns the level at which a key is settled. Returns `None` if the quorum is too weak for a linearizable read, or if
/// the namespace is atomic, because its records are stored only once they are chosen.
pub(crate) fn level(
    coordinator: &Coordinator,
    view: &ClusterView,
    key: &StorageKey,
    needed: Quorum,
) -> Option<ReadLevel> {
    let (namespace, _) = record::split_namespaced_key(&key.key)?;
    if view.atomicity(&namespace) != Atomicity::Ordinary {
        return None;
    }
    let owners = Owners::of(view, coordinator.locator.tree_of(view, key)?);
    Some(ReadLevel::strongest(view.policy(&namespace)?, owners, needed, false)).filter(|level| level.is_linearizable())
}

/// Returns the chosen state of a key. With `header_only`, its values may be cut short.
pub(crate) fn read<'a>(
    coordinator: &'a Coordinator,
    ring: &'a Ring,
    key: &'a StorageKey,
    level: ReadLevel,
    header_only: bool,
    scope: RequestScope<'a>,
) -> BoxFuture<'a, Result<Siblings, ServeError>> {
    debug_assert!(level.is_linearizable(), "only consensus tells whether a proposal is chosen");
    Box::pin(async move {
        if header_only {
            Ok(get::read_header(coordinator, ring, key, level, scope).await?.state)
        } else {
            get::read(coordinator, ring, key, level, scope).await
        }
    })
}
