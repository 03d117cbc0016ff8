//! Deletes the expired keys that no client reads, for as long as keyspace events or watches report expiries.
//!
//! An owner finds them in its own replica, with the help of the [summaries](dynamomini_replica::summary). That replica may
//! be outdated, so the sequencer decides, or in an ordinary namespace the key's consensus.
//!
//! Keyspace events need only the preferred owner. A watch may not reach that owner, so every owner that it polls takes part,
//! but leaves the first attempt to the preferred one.

use std::sync::Arc;
use std::time::Duration;

use dynamomini_common::env::{pause, track, wait_idle};
use dynamomini_coordinator::consensus::{preferred_owner, prefers_another};
use dynamomini_coordinator::{Coordinator, delete_if_expired, ring};
use dynamomini_model::event_flags::EventFlag;
use dynamomini_model::keyspace::Keyspace;
use dynamomini_model::record;
use dynamomini_model::types::Namespace;
use dynamomini_placement::view::{Atomicity, ClusterView};
use dynamomini_storage::StorageKey;
use dynamomini_wire::atomic::Transaction;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::error::ServeError;
use futures_util::future::join_all;
use tokio::time::Instant;

use crate::delivery::has_failed_store;
use crate::sessions::AtomicNamespaces;
use crate::storage::Place;

/// The time between two checks of the expiry queues.
const INTERVAL: Duration = Duration::from_millis(200);
/// The number of keys that are deleted together.
const STEP_KEYS: usize = 128;
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// The time after which the replica should have the delete of a key. Otherwise the key is deleted again, which covers
/// errors, full owners and a sequencer whose clock is behind.
const RECHECK_MS: u64 = 2_000;
/// The time after an expiry for which the other owners leave the delete to the preferred owner.
const DEFERRAL_MS: u64 = 2_000;
/// The longest time for which a namespace is skipped after a bundle has failed while the store of an owner is down.
const POSTPONEMENT_MAX: Duration = Duration::from_secs(20);

/// An atomic namespace whose expired keys this node deletes.
struct Watched {
    place: Place,
    /// Whether the changes that an earlier sequencer has left in the register have been stored as records.
    is_flushed: bool,
}

/// The namespaces that wait for the store of an owner. Each attempt transfers the register, and a store can be down for hours.
#[derive(Default)]
struct Postponed(Vec<(Keyspace, Instant)>);

impl Postponed {
    fn add(&mut self, keyspace: &Keyspace, now: Instant) {
        self.0.push((keyspace.clone(), now + POSTPONEMENT_MAX));
    }

    /// Ends the waits that are over, and returns whether the namespace must still wait. Its wait ends early once no store
    /// is down.
    fn poll(&mut self, keyspace: &Keyspace, now: Instant, is_store_down: impl Fn() -> bool) -> bool {
        self.0.retain(|(other, until)| now < *until && (other != keyspace || is_store_down()));
        self.0.iter().any(|(other, _)| other == keyspace)
    }
}

pub(super) async fn run(atomic: Arc<AtomicNamespaces>) {
    let coordinator = atomic.coordinator();
    let is_store_down = |place: &Place| has_failed_store(coordinator, place.owners(&coordinator.view()).read);
    let mut namespaces = Vec::new();
    let mut postponed = Postponed::default();
    loop {
        let view = coordinator.view();
        let polled = coordinator.watch_polls.watched_keyspaces();
        namespaces = select(coordinator, namespaces, &polled);
        let ordinary: Vec<(&Namespace, &Keyspace)> = view
            .namespaces()
            .filter_map(|(namespace, _)| Some((namespace, view.keyspace(namespace)?)))
            .filter(|(namespace, keyspace)| {
                polled.contains(keyspace) && view.atomicity(namespace) == Atomicity::Ordinary
            })
            .collect();
        let keyspaces = namespaces.iter().map(|watched| &watched.place.keyspace);
        let keyspaces = keyspaces.chain(ordinary.iter().map(|(_, keyspace)| *keyspace));
        coordinator.replica.summaries().watch(&keyspaces.cloned().collect::<Vec<_>>());
        if polled.is_empty() && !has_expiry_events(&view) {
            let needed = async {
                tokio::select! {
                    biased;
                    _ = coordinator.views.wait_until(has_expiry_events) => {}
                    () = coordinator.watch_polls.keyspace_added() => {}
                }
            };
            wait_idle(needed).await;
            continue;
        }

        let mut has_more = false;
        for (namespace, keyspace) in ordinary {
            let deleted = delete_some_ordinary(coordinator, namespace, keyspace).await;
            track("delete expired keys", namespace, &deleted);
            has_more |= deleted == Ok(true);
        }
        for watched in &mut namespaces {
            if postponed.poll(&watched.place.keyspace, Instant::now(), || is_store_down(&watched.place)) {
                continue;
            }
            if !watched.is_flushed {
                let flushed = atomic.flush(&watched.place.namespace, Instant::now() + STEP_TIMEOUT).await;
                track("store the changes of an atomic namespace", &watched.place.namespace, &flushed);
                watched.is_flushed = flushed.is_ok();
            }
            let deleted = delete_some(&atomic, &watched.place).await;
            track("delete expired keys", &watched.place.namespace, &deleted);
            has_more |= deleted == Ok(true);
            if (!watched.is_flushed || deleted.is_err()) && is_store_down(&watched.place) {
                postponed.add(&watched.place.keyspace, Instant::now());
            }
        }
        if has_more {
            tokio::task::yield_now().await;
        } else {
            pause(INTERVAL).await;
        }
    }
}

fn has_expiry_events(view: &ClusterView) -> bool {
    view.catalog().keyspace_events.publishes(EventFlag::Expired)
}

/// Returns the atomic namespaces that this node must watch now. `polled` lists the keyspaces that clients watch.
fn select(coordinator: &Coordinator, earlier: Vec<Watched>, polled: &[Keyspace]) -> Vec<Watched> {
    let view = coordinator.view();
    let is_own = |place: &Place| {
        let owners = place.owners(&view).read;
        let is_preferred = preferred_owner(coordinator, owners).is_some_and(|(_, node)| node == coordinator.id);
        is_preferred && has_expiry_events(&view) || owners.contains(&coordinator.id) && polled.contains(&place.keyspace)
    };
    let mut namespaces = earlier;
    namespaces.retain(|watched| watched.place.check(&view).is_ok() && is_own(&watched.place));
    for (namespace, _) in view.namespaces().filter(|(namespace, _)| view.is_atomic(namespace)) {
        if namespaces.iter().all(|watched| watched.place.namespace != *namespace)
            && let Ok(place) = Place::new(coordinator, &view, namespace)
            && is_own(&place)
        {
            namespaces.push(Watched { place, is_flushed: false });
        }
    }
    namespaces
}

/// Returns the keys whose local records have expired, each with its time of expiry. Large records are read one at a time.
async fn expired_keys(
    coordinator: &Coordinator,
    mut keys: &[StorageKey],
    now_ms: u64,
) -> Result<Vec<(StorageKey, u64)>, ServeError> {
    let deadline = Instant::now() + STEP_TIMEOUT;
    let mut expired = Vec::new();
    while !keys.is_empty() {
        let records = coordinator.replica.fetch_some(keys, deadline).await?;
        for (key, stored) in keys.iter().zip(&records) {
            if let Some(lifetime) = stored.value.as_deref().and_then(record::lifetime)
                && lifetime.is_expired(now_ms)
            {
                expired.push((key.clone(), lifetime.live_until));
            }
        }
        keys = &keys[records.len()..];
    }
    Ok(expired)
}

/// Deletes some of the keys that are due in an atomic namespace. Returns whether further keys may be due.
async fn delete_some(atomic: &AtomicNamespaces, place: &Place) -> Result<bool, ServeError> {
    let coordinator = atomic.coordinator();
    let now_ms = coordinator.env.expiry_ms();
    let summaries = coordinator.replica.summaries();
    let is_deferred = prefers_another(coordinator, place.owners(&coordinator.view()).read);
    let due_ms = if is_deferred { now_ms.saturating_sub(DEFERRAL_MS) } else { now_ms };
    let keys = summaries.take_keys_to_delete(&place.keyspace, due_ms, STEP_KEYS);
    if keys.is_empty() {
        return Ok(false);
    }
    let has_more = keys.len() == STEP_KEYS;

    // A key may have been renewed or deleted since it was queued. If the read fails, the sequencer checks all.
    let expired = expired_keys(coordinator, &keys, now_ms).await;
    track("read the keys that expire", &place.namespace, &expired);
    let keys = expired.map_or(keys, |expired| expired.into_iter().map(|(key, _)| key).collect());

    let user_keys = keys.iter().filter_map(|key| record::split_namespaced_key(&key.key));
    let transactions: Vec<Transaction> = user_keys.map(|(_, key)| Transaction::Expire(Blob(key))).collect();
    let outcomes = atomic.submit_apart(&place.namespace, &transactions, Instant::now() + STEP_TIMEOUT).await;
    let recheck_ms = coordinator.env.expiry_ms().saturating_add(RECHECK_MS);
    summaries.requeue_keys_to_delete(&place.keyspace, keys, recheck_ms);
    outcomes.into_iter().try_for_each(|outcome| outcome.map(drop))?;
    Ok(has_more)
}

/// Like [`delete_some`], for an ordinary namespace, in which each key has its own owners.
async fn delete_some_ordinary(
    coordinator: &Arc<Coordinator>,
    namespace: &Namespace,
    keyspace: &Keyspace,
) -> Result<bool, ServeError> {
    let view = coordinator.view();
    let ring = ring(&view, namespace)?;
    let now_ms = coordinator.env.expiry_ms();
    let summaries = coordinator.replica.summaries();
    let keys = summaries.take_keys_to_delete(keyspace, now_ms, STEP_KEYS);
    let has_more = keys.len() == STEP_KEYS;
    let recheck = |keys| {
        summaries.requeue_keys_to_delete(keyspace, keys, coordinator.env.expiry_ms().saturating_add(RECHECK_MS));
    };
    let expired = expired_keys(coordinator, &keys, now_ms).await.inspect_err(|_| recheck(keys))?;

    let deadline = Instant::now() + STEP_TIMEOUT;
    let delete = async |(key, expired_ms): (StorageKey, u64)| {
        let owners = ring.preference_list(coordinator.locator.partition_in(ring, &key));
        if now_ms.saturating_sub(expired_ms) < DEFERRAL_MS && prefers_another(coordinator, owners) {
            summaries.requeue_keys_to_delete(keyspace, vec![key], expired_ms.saturating_add(DEFERRAL_MS));
            return Ok(());
        }
        let Some((_, user_key)) = record::split_namespaced_key(&key.key) else { return Ok(()) };
        delete_if_expired(coordinator, namespace, &user_key, deadline).await.inspect_err(|_| recheck(vec![key]))
    };
    join_all(expired.into_iter().map(delete)).await.into_iter().collect::<Result<(), _>>()?;
    Ok(has_more)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn postponement_ends_with_its_time_or_the_failure() {
        let [failed, other] = ["failed", "other"].map(|name| Keyspace::configured(&name.parse().unwrap()));
        let now = Instant::now();
        let mut postponed = Postponed::default();
        postponed.add(&failed, now);
        assert!(!postponed.poll(&other, now, || false));
        assert!(postponed.poll(&failed, now + POSTPONEMENT_MAX / 2, || true));
        assert!(!postponed.poll(&failed, now + POSTPONEMENT_MAX, || true));

        postponed.add(&failed, now);
        assert!(!postponed.poll(&failed, now, || false));
        assert!(!postponed.poll(&failed, now, || true));
    }
}
