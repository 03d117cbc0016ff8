//! Periodic gossip maintenance. It keeps the ownership phase, storage health and clock offset in the local member
//! record up to date, saves the keyring, and generates a cluster's first key.

use std::sync::Arc;
use std::time::Duration;

use dynamomini_common::clock_skew::describe_clock_skew;
use dynamomini_common::env::{pause, wait_idle};
use dynamomini_model::storage_health::StorageHealth;
use dynamomini_model::types::{NodeId, Zone};
use dynamomini_placement::view::ClusterView;
use tokio::time::Instant;

use crate::limits;
use crate::members::gossip::command::DriverCommand;
use crate::members::gossip::{Gossip, LocalState};
use crate::members::views::settings_hash;
use crate::swim::{ClusterState, Record};

/// Interval between checks for an empty keyring.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// A recovery of the storage engine is published only after it has lasted this long.
const RECOVERY_DELAY: Duration = Duration::from_secs(3);
/// A new clock offset is published only if it differs from the published offset by at least this much.
const CLOCK_STEP_MS: i32 = 100;
/// Before a member generates a gossip key, it waits to receive a key from a peer. This is the waiting time of the first
/// member in the member list.
const FIRST_KEY_DELAY: Duration = Duration::from_millis(400);
/// Each further member in the member list waits this much longer than the member before it.
const KEY_DELAY_PER_RANK: Duration = Duration::from_millis(600);
/// The maximum rank. A member's rank is its position in the order in which members may generate a key, and its
/// additional wait is its rank times `KEY_DELAY_PER_RANK`. A node that is not in the member list gets the maximum rank.
const KEY_RANKS: usize = 30;

/// Generates a gossip key whenever the keyring is empty. That is the case in a new cluster and after a node was
/// revoked. Members wait for staggered delays first, so that usually only one of them generates a key.
pub(crate) async fn generate_first_key(gossip: Arc<Gossip>, no_seeds: bool) {
    let mut after_revocation = false;
    loop {
        // Start the delay only if the keyring is empty. A revocation calls for a shorter delay, but a delay that is
        // already running cannot be shortened.
        if gossip.keys.ring().is_empty() {
            if let Some(delay) = key_delay(&gossip, no_seeds, after_revocation) {
                pause(delay).await;
            }
            generate_missing_key(&gossip).await;
        }

        // Keep checking, because the keyring can become empty again: two nodes may each remove one of the last two keys
        // at the same time.
        after_revocation = tokio::select! {
            biased;
            () = wait_idle(gossip.keys_discarded.notified()) => true,
            () = pause(CHECK_INTERVAL) => false,
        };
    }
}

/// Returns how long this node waits to receive a key from a peer before it generates a key. Returns `None` if the node
/// has no peers.
fn key_delay(gossip: &Gossip, no_seeds: bool, after_revocation: bool) -> Option<Duration> {
    let view = gossip.views.latest();
    let rank = match after_revocation {
        // No gossip datagrams can be sent until there is a new key. Rank only the connected members, so that members
        // that are down or revoked do not add to the delay.
        true => Some(gossip.peers.linked().into_iter().filter(|peer| *peer < gossip.id).count()),
        false => view.info().members.iter().position(|member| member.name == gossip.name),
    };
    let rank = u32::try_from(rank.unwrap_or(KEY_RANKS).min(KEY_RANKS)).unwrap_or(u32::MAX);
    let alone = no_seeds && view.members().keys().all(|node| *node == gossip.id);
    (!alone).then(|| FIRST_KEY_DELAY + KEY_DELAY_PER_RANK * rank)
}

/// Generates and announces a key, unless a peer has sent one in the meantime.
async fn generate_missing_key(gossip: &Gossip) {
    let keys = gossip.keys.current();
    if !keys.ring.is_empty() {
        return;
    }

    match gossip.keys.generate(&gossip.env) {
        Ok(key) if keys.epoch > 0 => tracing::info!(%key, "generated a new gossip key"),
        Ok(key) => tracing::info!(%key, "generated the cluster's first gossip key"),
        Err(error) => tracing::error!(%error, "failed to generate a gossip key"),
    }
    gossip.keys.save(&gossip.env).await;
    gossip.handshake_due.notify_one();
    gossip.send_command(DriverCommand::KeysChanged).await;
}

/// Runs the loop that keeps the local record up to date.
pub(crate) async fn run(local_state: Arc<dyn LocalState>, gossip: Arc<Gossip>) {
    // Start with nothing marked as published, because the initial record may already be outdated.
    let mut published: Option<StorageHealth> = None;
    let mut better_since = None;
    let mut published_offset: Option<i32> = None;
    let mut published_ownership = None;
    let mut hashed_view: Option<(Arc<ClusterView>, u64)> = None;

    loop {
        gossip.env.idle_tick(limits::POLL_INTERVAL).await;
        gossip.keys.save(&gossip.env).await;

        let view = gossip.views.latest();
        let config = match &hashed_view {
            Some((known, config)) if Arc::ptr_eq(known, &view) => *config,
            _ => settings_hash(&view),
        };
        hashed_view = Some((view.clone(), config));

        let ownership = ownership(local_state.ownership_phase(), gossip.id, &view, config);
        if published_ownership.as_ref() != Some(&ownership) {
            published_ownership = Some(ownership.clone());
            gossip.send_command(DriverCommand::UpdateRecord(Box::new(move |record| ownership.apply_to(record)))).await;
        }

        let health = local_state.storage();
        if health != StorageHealth::Ok || published != Some(health) {
            gossip.env.record_activity();
        }

        let better = published.is_some_and(|published| health.rank() < published.rank());
        if !better {
            better_since = None;
        }

        let worse = published.is_none_or(|published| health.rank() > published.rank());
        // Peers avoid this node until they learn that it has caught up, and that state does not flap.
        let has_caught_up = better && published == Some(StorageHealth::CatchingUp);
        if worse
            || has_caught_up
            || (better && *better_since.get_or_insert_with(Instant::now) + RECOVERY_DELAY <= Instant::now())
        {
            published = Some(health);
            better_since = None;
            gossip.send_command(DriverCommand::UpdateRecord(Box::new(move |record| record.storage = health))).await;
        }

        gossip.poll_clocks();
        let clock_offsets = gossip.clock_offsets();
        clock_offsets.iter().for_each(|ahead_ms| gossip.record_clock_offset(*ahead_ms));
        // The offset is unknown until there has been a handshake with a connected peer.
        let offset = (!clock_offsets.is_empty()).then(|| offset_from_median(clock_offsets));

        let has_changed = match (published_offset, offset) {
            (Some(before), Some(current)) => before.abs_diff(current) >= CLOCK_STEP_MS.unsigned_abs(),
            (before, current) => before.is_some() != current.is_some(),
        };

        if has_changed {
            published_offset = offset;
            if let Some(skew) = offset.and_then(describe_clock_skew) {
                tracing::warn!("the clock of this node is {skew} the other members' clocks: synchronize it with NTP");
            }
            gossip
                .send_command(DriverCommand::UpdateRecord(Box::new(move |record| record.clock_offset_ms = offset)))
                .await;
        }
    }
}

/// The fields of the local record that derive from the layout and the settings.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Ownership {
    state: ClusterState,
    /// The node's zone and weight in the cluster view, or `None` if the view does not list the node.
    role: Option<(Zone, u32)>,
    /// The hash of the settings that must match on all nodes. It includes the layout's replication factors.
    config: u64,
}

fn ownership(state: ClusterState, local_node: NodeId, view: &ClusterView, config: u64) -> Ownership {
    let role = view.members().get(&local_node).map(|member| (member.zone.clone(), member.weight));
    Ownership { state, role, config }
}

impl Ownership {
    fn apply_to(self, record: &mut Record) {
        record.state = self.state;
        record.config = self.config;
        if let Some((zone, weight)) = self.role {
            record.zone = zone;
            record.weight = weight;
        }
    }
}

/// Returns how far the local clock is ahead of the median clock, given each peer's offset from the local clock. The
/// local clock is included when the median is computed. In a three-node cluster, two clocks that agree therefore
/// determine the median.
fn offset_from_median(mut ahead: Vec<i64>) -> i32 {
    ahead.push(0);
    ahead.sort_unstable();
    let low = ahead[(ahead.len() - 1) / 2];
    let high = ahead[ahead.len() / 2];
    let bound = i64::from(i32::MAX);
    let offset = -(low.clamp(-bound, bound) + high.clamp(-bound, bound)) / 2;
    i32::try_from(offset).unwrap_or(i32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn median_identifies_the_skewed_clock() {
        const HOUR: i64 = 3_600_000;
        assert_eq!(
            (offset_from_median(vec![3, HOUR]), offset_from_median(vec![-3, HOUR])),
            (-3, 0),
            "the nodes with correct clocks must see only a small offset"
        );
        assert_eq!(offset_from_median(vec![-HOUR, -HOUR + 5]), 3_599_995, "the fast node sees the full offset");
        assert_eq!(offset_from_median(vec![HOUR]), -1_800_000, "each of two nodes sees half of the offset");
        assert_eq!(offset_from_median(vec![i64::MIN, i64::MIN]), i32::MAX);
    }
}
