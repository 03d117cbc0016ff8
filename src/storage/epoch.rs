//! Decides whether a store keeps its epoch when it is opened.
//!
//! A dot (node, epoch, counter) must never identify two different writes. The counters are stored in the records, so a
//! store may keep its epoch only if it certainly holds everything that it ever acknowledged or returned. The evidence
//! is a [`StoragePosition`] inside the store, updated with every commit, and a [`SavedPosition`] in the position file
//! next to it. If either is replaced by an older copy, the two no longer match. When in doubt the epoch is renewed,
//! which costs one more entry in causal contexts.
//!
//! This module does no I/O. The engines read and write the positions.
//!
//! A store starts a new epoch in these cases:
//!
//! | Case | Evidence |
//! |---|---|
//! | The store is new, empty, replaced or rolled back. | The position file, or the peers |
//! | The process has crashed with durability `off` or `interval`. | The log has no clean shutdown. |
//! | The machine has crashed. Disks may lie about syncs, so this applies to every durability. | The log has no clean shutdown, and the boot ID has changed. |
//! | A part of the log is missing, or a corrupt record is about to be overwritten. | Checksums, and the chain of frame numbers |
//! | A Redis server was flushed, has evicted records, or has failed over to a standby that lags. | An ownership marker, and the server's counts of evictions and writes |
//! | The node has crashed, and a Redis standby may have been promoted. | The server's run ID or replication ID has changed, unless it syncs every write and has no standby. |
//!
//! Each start also raises the node's counters by 2^32, which protects the dots against an undetected loss.

use dynamomini_common::env::Env;
use dynamomini_model::types::Epoch;
use rand::RngExt;
use serde::{Deserialize, Serialize};

use crate::Warning;

/// The progress of a store, as recorded in the store itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoragePosition {
    pub(crate) epoch: Epoch,
    /// The number of times that the store has been opened.
    pub(crate) opens: u64,
    /// A number that increases with every commit.
    pub(crate) commits: u64,
}

/// The content of the position file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SavedPosition {
    /// The store's position when the file was written. The store may have made more commits since then.
    pub(crate) position: StoragePosition,
    /// Whether the store was closed cleanly at this position.
    pub(crate) clean: bool,
    /// Whether each write was durable before it was acknowledged. False for a Redis server that a standby could replace.
    pub(crate) synced: bool,
    /// The boot ID of the machine, or the history ID of the Redis server. Empty if unknown.
    pub(crate) run_id: String,
    /// Appended to the other fields. The position file may lack it.
    #[serde(skip)]
    pub(crate) lineage: Option<EpochLineage>,
}

/// The earlier epochs whose writes a store still has. Epochs only increase, so each field is a lower bound.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct EpochLineage {
    /// The store has lost nothing since this epoch. The later epochs were started only to keep dots unique.
    pub complete_since: Epoch,
    /// The store has lost nothing since this epoch, unless the disk lied about a sync before a crash of the machine.
    pub synced_since: Epoch,
}

impl EpochLineage {
    /// Returns the lineage of a store that may lack writes of any earlier epoch.
    pub fn starting_at(epoch: Epoch) -> Self {
        Self { complete_since: epoch, synced_since: epoch }
    }

    /// Returns the lineage of a store that has been opened in `epoch`. `synced` is the store's last position if all
    /// writes up to it were synced, and recovery found them intact.
    pub(crate) fn after_open(epoch: Epoch, synced: Option<&StoragePosition>, saved: Option<&SavedPosition>) -> Self {
        let Some(saved) = saved else { return Self::starting_at(epoch) };
        let before = saved.lineage.unwrap_or(Self::starting_at(saved.position.epoch));
        match decide(synced, Some(saved), true) {
            _ if epoch == saved.position.epoch => before,
            EpochDecision::Keep(_) => Self { complete_since: epoch, ..before },
            EpochDecision::Renew(_) => Self::starting_at(epoch),
        }
    }
}

/// The store metadata that is written with every batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BatchTrailer {
    /// The position after the batch.
    pub(crate) position: StoragePosition,
    /// Whether this batch marks a clean shutdown.
    pub(crate) clean: bool,
    /// Whether each write of the session was durable before it was acknowledged.
    pub(crate) synced: bool,
}

/// The decision about a store's epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EpochDecision {
    /// Keep the current epoch.
    Keep(Epoch),
    /// Start a new epoch, for the given reason.
    Renew(&'static str),
}

/// Decides whether the epoch can be kept. `position` comes from the store, and `saved` from the position file.
/// `is_complete` is true if the engine's own checks rule out any data loss since the store was last opened.
pub(crate) fn decide(
    position: Option<&StoragePosition>,
    saved: Option<&SavedPosition>,
    is_complete: bool,
) -> EpochDecision {
    let Some(position) = position else {
        return EpochDecision::Renew("the store is empty");
    };
    let Some(saved) = saved else {
        return EpochDecision::Renew("the position file is missing or corrupt");
    };

    if (position.epoch, position.opens) != (saved.position.epoch, saved.position.opens) {
        EpochDecision::Renew(
            "the store does not match the node's position file, so it may have been replaced or restored",
        )
    } else if position.commits < saved.position.commits {
        EpochDecision::Renew("the store was rolled back")
    } else if !is_complete {
        EpochDecision::Renew("the store may have lost writes in a crash or a failover")
    } else {
        EpochDecision::Keep(position.epoch)
    }
}

/// Returns the initial position of a new session and the decision about the epoch. See [`decide`] for the arguments.
pub(crate) fn next_position(
    env: &Env,
    position: Option<StoragePosition>,
    saved: Option<&SavedPosition>,
    is_complete: bool,
) -> (StoragePosition, EpochDecision) {
    let decision = decide(position.as_ref(), saved, is_complete);
    let known_positions = [position, saved.map(|saved| saved.position)];
    let epoch = match decision {
        EpochDecision::Keep(epoch) => epoch,
        EpochDecision::Renew(_) => {
            generate(env, &known_positions.map(|position| position.map(|position| position.epoch)))
        }
    };

    let next_value =
        |part: fn(StoragePosition) -> u64| known_positions.into_iter().flatten().map(part).max().unwrap_or(0) + 1;
    (
        StoragePosition {
            epoch,
            opens: next_value(|position| position.opens),
            commits: next_value(|position| position.commits),
        },
        decision,
    )
}

/// Like [`next_position`], for a store on a local disk. `intact` is true if recovery found no lost frames.
///
/// `run_id` is the machine's boot ID. If only the process crashed, every synced write is still there. If the machine
/// rebooted, even synced writes may be lost, because disks may acknowledge syncs that they have not completed.
pub(crate) fn next_position_on_disk(
    env: &Env,
    trailer: Option<BatchTrailer>,
    saved: Option<&SavedPosition>,
    run_id: &str,
    intact: bool,
) -> (StoragePosition, EpochDecision) {
    // If the boot ID is unknown, assume that the machine may have rebooted.
    let same_boot = saved.is_some_and(|saved| saved.run_id == run_id && !run_id.is_empty());
    let is_complete = intact && trailer.is_some_and(|trailer| trailer.clean || (trailer.synced && same_boot));
    next_position(env, trailer.map(|trailer| trailer.position), saved, is_complete)
}

impl EpochDecision {
    /// Returns the warning for the operator if the epoch was renewed.
    pub(crate) fn warning(self) -> Option<Warning> {
        let Self::Renew(reason) = self else { return None };
        let remedy = "the node recovers any missing writes from the other replicas";
        Some(Warning::new(format!("the storage epoch was renewed: {reason}"), remedy))
    }
}

/// Generates an epoch from the wall clock in milliseconds and 16 random bits. It is greater than all `known` epochs.
pub(crate) fn generate(env: &Env, known: &[Option<Epoch>]) -> Epoch {
    let random: u16 = env.rng("store.epoch").random();
    let by_clock = (env.wall_ms() << 16) | u64::from(random);
    let minimum = known.iter().flatten().map(|epoch| epoch.0.saturating_add(1)).max().unwrap_or(1);
    Epoch(by_clock.max(minimum))
}

#[cfg(test)]
mod tests {
    use super::*;

    const POSITION: StoragePosition = StoragePosition { epoch: Epoch(7), opens: 3, commits: 10 };

    fn saved(change: impl FnOnce(&mut SavedPosition)) -> SavedPosition {
        let mut saved =
            SavedPosition { position: POSITION, clean: false, synced: true, run_id: String::new(), lineage: None };
        change(&mut saved);
        saved
    }

    #[test]
    fn epoch_is_kept_only_if_all_evidence_matches() {
        let matching = saved(|_| {});
        assert_eq!(decide(Some(&POSITION), Some(&matching), true), EpochDecision::Keep(Epoch(7)));
        let earlier = saved(|saved| saved.position.commits = 9);
        assert_eq!(decide(Some(&POSITION), Some(&earlier), true), EpochDecision::Keep(Epoch(7)));
        let renewed = [
            decide(None, Some(&matching), true),
            decide(Some(&POSITION), None, true),
            decide(Some(&POSITION), Some(&saved(|saved| saved.position.epoch = Epoch(6))), true),
            decide(Some(&POSITION), Some(&saved(|saved| saved.position.opens = 4)), true),
            decide(Some(&POSITION), Some(&saved(|saved| saved.position.commits = 11)), true),
            decide(Some(&POSITION), Some(&matching), false),
        ];
        for (case, decision) in renewed.into_iter().enumerate() {
            assert!(matches!(decision, EpochDecision::Renew(_)), "case {case} kept the epoch");
        }
    }

    #[test]
    fn crash_keeps_epoch_only_with_synced_writes_and_same_boot() {
        let env = Env::real();
        let saved_position = saved(|saved| saved.run_id = "first".to_owned());
        let epoch_of = |clean, synced, run_id: &str| {
            next_position_on_disk(
                &env,
                Some(BatchTrailer { position: POSITION, clean, synced }),
                Some(&saved_position),
                run_id,
                true,
            )
            .0
            .epoch
        };
        assert_eq!(epoch_of(false, true, "first"), POSITION.epoch, "the process was killed");
        assert_eq!(epoch_of(true, false, "second"), POSITION.epoch, "the store was closed cleanly before the reboot");
        assert_ne!(epoch_of(false, true, "second"), POSITION.epoch, "the disk may have lied about a sync");
        assert_ne!(epoch_of(false, false, "first"), POSITION.epoch, "unsynced writes may be lost");
        let unknown_boot = saved(|_| {});
        let trailer = BatchTrailer { position: POSITION, clean: false, synced: true };
        let (position, _) = next_position_on_disk(&env, Some(trailer), Some(&unknown_boot), "", true);
        assert_ne!(position.epoch, POSITION.epoch, "two unknown boot IDs were treated as equal");
    }

    #[test]
    fn new_epoch_exceeds_known_epochs() {
        let ahead = Epoch(u64::MAX / 2);
        assert_eq!(generate(&Env::real(), &[Some(ahead), None, Some(Epoch(1))]), Epoch(ahead.0 + 1));
        assert!(generate(&Env::real(), &[]).0 >> 16 > 1_700_000_000_000);
    }

    #[test]
    fn lineage_survives_only_crashes() {
        let (first, next) = (Epoch(1), Epoch(POSITION.epoch.0 + 1));
        let saved = saved(|saved| saved.lineage = Some(EpochLineage::starting_at(first)));
        let open = |epoch, synced| EpochLineage::after_open(epoch, synced, Some(&saved));
        assert_eq!(open(POSITION.epoch, None), EpochLineage::starting_at(first));
        assert_eq!(open(next, Some(&POSITION)), EpochLineage { complete_since: next, synced_since: first });
        assert_eq!(open(next, None), EpochLineage::starting_at(next));
        let rolled_back = StoragePosition { commits: POSITION.commits - 1, ..POSITION };
        assert_eq!(open(next, Some(&rolled_back)), EpochLineage::starting_at(next));
    }
}
