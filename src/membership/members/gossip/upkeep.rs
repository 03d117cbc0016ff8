//! Periodic gossip maintenance. It keeps the local record's ownership phase, storage health and clock offset up to
//! date, saves the keyring, and generates a cluster's first key. Storage health comes from regular operations and from
//! a periodic check.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::common::env::pause;
use crate::common::limits;
use crate::doctor::describe_clock_skew;
use crate::membership::members::gossip::orders::Order;
use crate::membership::members::gossip::{Gossip, OwnState};
use crate::membership::members::views::settings_hash;
use crate::membership::swim::{ClusterState, Record, StorageHealth};
use crate::model::types::{NodeId, Zone};
use crate::placement::view::ClusterView;

/// Interval between storage checks, and between checks for an empty keyring.
const CHECK: Duration = Duration::from_secs(10);
/// Time for which an improvement in storage health must last before it is published.
const CALM: Duration = Duration::from_secs(3);
/// Minimum change in the clock offset that is published.
const CLOCK_STEP_MS: i32 = 100;
/// Time for which the first founding member waits to receive a key before it generates one.
const FIRST_KEY: Duration = Duration::from_millis(400);
/// Additional delay for each subsequent founding member.
const NEXT_KEY: Duration = Duration::from_millis(600);
/// Maximum rank for staggering that delay. Nodes that are not founding members use this rank.
const KEY_RANKS: usize = 30;

/// Generates a gossip key whenever the keyring is empty. Founding members wait for staggered delays first, so that
/// usually only one of them generates a key.
pub(crate) async fn make_first_key(gossip: Arc<Gossip>, no_seeds: bool) {
    loop {
        let view = gossip.views.latest();
        let rank = view.info().members.iter().position(|member| member.name == gossip.name);
        let alone = no_seeds && view.members().keys().all(|node| *node == gossip.id);
        let rank = u32::try_from(rank.unwrap_or(KEY_RANKS).min(KEY_RANKS)).unwrap_or(u32::MAX);

        if !alone {
            pause(FIRST_KEY + NEXT_KEY * rank).await;
        }

        if gossip.keys.ring().is_empty() {
            match gossip.keys.make(&gossip.env) {
                Ok(key) => tracing::info!(%key, "no member has a key for gossip: one was made"),
                Err(error) => tracing::error!(%error, "no key for gossip can be made"),
            }
            gossip.keys.save(&gossip.env).await;
            gossip.greet.notify_one();
            gossip.order(Order::Learnt).await;
        }

        // Keep checking, because concurrent removals on two nodes can remove the last two keys.
        pause(CHECK).await;
    }
}

/// Runs the loop that keeps the local record up to date.
pub(crate) async fn run(own: Arc<dyn OwnState>, gossip: Arc<Gossip>) {
    let mut checked = StorageHealth::Ok;
    let mut check_at = Instant::now() + CHECK;
    // Start with nothing marked as published, because the initial record may already be outdated.
    let mut told: Option<StorageHealth> = None;
    let mut better_since = None;
    let mut clock: Option<i32> = None;
    let mut part = None;
    let mut followed: Option<(Arc<ClusterView>, u64)> = None;

    loop {
        gossip.env.idle_tick(limits::POLL_INTERVAL).await;
        gossip.keys.save(&gossip.env).await;

        let view = gossip.views.latest();
        let config = match &followed {
            Some((known, config)) if Arc::ptr_eq(known, &view) => *config,
            _ => settings_hash(&view),
        };
        followed = Some((view.clone(), config));

        let owns = owns(own.part(), gossip.id, &view, config);
        if part.as_ref() != Some(&owns) {
            part = Some(owns.clone());
            gossip.order(Order::Change(Box::new(move |record| owns.tell(record)))).await;
        }

        if Instant::now() >= check_at {
            checked = own.try_storage().await;
            check_at = Instant::now() + CHECK;
        }

        let found = worse(own.storage(), checked);
        if found != StorageHealth::Ok || told != Some(found) {
            gossip.env.record_activity();
        }

        let better = told.is_some_and(|told| found.rank() < told.rank());
        if !better {
            better_since = None;
        }

        let worse = told.is_none_or(|told| found.rank() > told.rank());
        if worse || (better && *better_since.get_or_insert_with(Instant::now) + CALM <= Instant::now()) {
            told = Some(found);
            better_since = None;
            gossip.order(Order::Change(Box::new(move |record| record.storage = found))).await;
        }

        let clocks = clocks(&gossip);
        clocks.iter().for_each(|ahead_ms| gossip.met_clock(*ahead_ms));
        // The offset is unknown until there has been a handshake with a connected peer.
        let offset = (!clocks.is_empty()).then(|| offset_among(clocks));

        let moved = match (clock, offset) {
            (Some(before), Some(now)) => before.abs_diff(now) >= CLOCK_STEP_MS.unsigned_abs(),
            (before, now) => before.is_some() != now.is_some(),
        };

        if moved {
            clock = offset;
            if let Some(how) = offset.and_then(describe_clock_skew) {
                tracing::warn!("the clock of this node is {how} the others': synchronise it (NTP)");
            }
            gossip.order(Order::Change(Box::new(move |record| record.clock_offset_ms = offset))).await;
        }
    }
}

/// The fields of the local record that derive from the layout and the settings.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Owns {
    state: ClusterState,
    /// The zone and weight of the node's role, if it has one.
    role: Option<(Zone, u32)>,
    /// The hash of the settings that must match on all nodes. It includes the layout's replication factors.
    config: u64,
}

fn owns(state: ClusterState, own: NodeId, view: &ClusterView, config: u64) -> Owns {
    let role = view.members().get(&own).map(|member| (member.zone.clone(), member.weight));
    Owns { state, role, config }
}

impl Owns {
    fn tell(self, record: &mut Record) {
        record.state = self.state;
        record.config = self.config;
        if let Some((zone, weight)) = self.role {
            record.zone = zone;
            record.weight = weight;
        }
    }
}

/// Returns how many milliseconds each connected member's clock is ahead of the local clock.
fn clocks(gossip: &Gossip) -> Vec<i64> {
    gossip.met.lock().values().map(|met| met.ahead_ms).collect()
}

/// Returns how far the local clock is ahead of the median clock, given each peer's offset from the local clock. The
/// local clock is part of the median, so among three nodes, two that agree outvote the third.
fn offset_among(mut ahead: Vec<i64>) -> i32 {
    ahead.push(0);
    ahead.sort_unstable();
    let low = ahead[(ahead.len() - 1) / 2];
    let high = ahead[ahead.len() / 2];
    let bound = i64::from(i32::MAX);
    let offset = -(low.clamp(-bound, bound) + high.clamp(-bound, bound)) / 2;
    i32::try_from(offset).unwrap_or(i32::MAX)
}

fn worse(one: StorageHealth, other: StorageHealth) -> StorageHealth {
    if one.rank() >= other.rank() { one } else { other }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_wrong_clock_of_three_is_known_by_all_to_be_the_one() {
        const HOUR: i64 = 3_600_000;
        assert_eq!((offset_among(vec![3, HOUR]), offset_among(vec![-3, HOUR])), (-3, 0), "the healthy ones");
        assert_eq!(offset_among(vec![-HOUR, -HOUR + 5]), 3_599_995, "the one that is ahead");
        assert_eq!(offset_among(vec![HOUR]), -1_800_000, "of two nobody knows");
        assert_eq!(offset_among(vec![i64::MIN, i64::MIN]), i32::MAX);
    }

    #[test]
    fn the_worse_of_two_grades_is_told() {
        for (at, grade) in StorageHealth::ALL.into_iter().enumerate() {
            assert_eq!(usize::from(grade.rank()), at);
            assert_eq!(
                (worse(grade, StorageHealth::Ok), worse(StorageHealth::Down, grade)),
                (grade, StorageHealth::Down)
            );
        }
    }
}
