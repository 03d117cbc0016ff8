//! The disk space policy: when to clean and which file, how many spare files to keep, and which batches a full disk still accepts.
//!
//! It takes free space to reclaim disk space: a delete appends a tombstone, and the cleaner copies the live records of
//! a file before it can release that file. Writes of new records therefore may not use the *reserve*, a set of
//! preallocated spare files. The reserve covers the cleaner's needs plus some *headroom* for deletes. Once the disk is
//! full, the reserve is divided as follows:
//!
//! | write | must leave free |
//! |---|---|
//! | new records | rejected |
//! | deletes whose tombstones are larger than the deleted records, and removals that store values | what the cleaner needs, and half of the headroom |
//! | other deletes, and updates of system records | what the cleaner needs, and a quarter of the headroom; nothing if cleaning cannot help |
//! | the cleaner, which then starts with the oldest file | nothing |
//!
//! On a full disk, freeing recently written records therefore takes one pass over the log. Preallocation reserves
//! nothing on a copy-on-write file system or a thinly provisioned volume, where a full disk may reject deletes too.

use std::cmp::Reverse;

use crate::embedded::format::{ALIGNMENT, FIRST_FRAME_OFFSET, FRAME_HEAD_LEN};
use crate::embedded::index::{Index, LogFile};
use crate::embedded::key_file;
use crate::embedded::log::{CurrentFile, Log, SpareFile};
use crate::embedded::survivor_file::SurvivorFile;
use crate::limits;

/// The maximum size of a frame beyond its entries and values.
const FRAME_OVERHEAD: u64 = FRAME_HEAD_LEN as u64 + ALIGNMENT;
/// The current file is replaced when it is this many times longer than a new file would be.
const OVERSIZE_FACTOR: u64 = 4;
/// A file is tiny if a new file would be this many times longer.
const TINY_FILE_DIVISOR: u64 = 8;

/// The effect of a batch on the amount of live data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BatchEffect {
    /// The batch stores values, or deletes nothing.
    Stores,
    /// The batch only deletes, but its tombstones and bookkeeping are larger than the deleted records.
    DeletesAndGrows,
    /// The batch only deletes, and does not add to the live data.
    DeletesAndShrinks,
    /// The batch only updates system records, such as the checkpoint, without which a node cannot serve deletes.
    Bookkeeping,
}

/// One step of background space reclamation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReclaimStep {
    /// Turn cleaned files into spare files.
    Release,
    /// Start a new file, so that the current one can be cleaned or truncated.
    Rotate,
    /// Start a new file after an opening for survivors.
    LeaveOpening,
    /// Copy some live records out of a file.
    Clean,
}

impl Log {
    /// Returns the next step that reclaims space, or `None` if no step is worthwhile.
    pub(super) fn next_reclaim_step(&mut self, index: &Index, disk_is_full: bool) -> Option<ReclaimStep> {
        if !self.cleaned.is_empty() {
            return Some(ReclaimStep::Release);
        }

        if self.has_survivor_file() {
            return Some(ReclaimStep::Clean);
        }

        let should_clean = if disk_is_full { self.cleaning_can_help(index) } else { self.needs_cleaning(index) };
        let lacks_opening = !disk_is_full && self.opening.is_none() && self.separates_survivors(index);
        if should_clean && !lacks_opening {
            return Some(if index.files.len() > 1 { ReclaimStep::Clean } else { ReclaimStep::Rotate });
        }
        // Below the high watermark, the rest of a burst can wait until the current file is full.
        if should_clean && (self.bytes_until_cleaning(index).is_none() || self.is_compacting(index)) {
            return Some(ReclaimStep::LeaveOpening);
        }
        (!disk_is_full && self.current_is_oversized(index)).then_some(ReclaimStep::Rotate)
    }

    /// Starts a *compaction*, which cleans every sealed file once, oldest first. The watermarks tolerate garbage of half the
    /// live data, because overwrites would soon bring that garbage back. They do not suit a store that has shrunk for good.
    pub(super) fn start_compaction(&mut self, index: &Index) {
        self.compaction_end = index.files.keys().nth_back(1).copied();
        // Survivors in an earlier opening would be cleaned a second time.
        self.opening = None;
    }

    fn is_compacting(&self, index: &Index) -> bool {
        self.compaction_end.is_some_and(|end| self.uncleaned(index).next().is_some_and(|(oldest, _)| oldest <= end))
    }

    /// Checks whether the files hold enough garbage to be cleaned, or a compaction is in progress.
    ///
    /// As in LFS, cleaning runs in bursts between two watermarks.
    pub(super) fn needs_cleaning(&mut self, index: &Index) -> bool {
        if self.is_compacting(index) {
            self.is_cleaning = false;
            return true;
        }

        let burst_bytes = limits::STORE_BURST_FILES * self.file_length(index);
        // File heads and deletion entries may keep a log of tiny files above the low watermark.
        let has_garbage = || {
            let garbage: u64 = self.uncleaned(index).map(|(_, log_file)| log_file.garbage_bytes()).sum();
            garbage > index.live_bytes() / 4 + burst_bytes
        };
        self.is_cleaning = match self.bytes_until_cleaning(index) {
            None => true,
            Some(bytes) => self.is_cleaning && bytes < burst_bytes && has_garbage(),
        };
        if self.is_cleaning {
            self.compaction_end = None;
        }
        self.is_cleaning
    }

    /// Checks whether a burst of cleaning may be due before the next file, which starts with a batch of `bytes`, is full.
    pub(super) fn is_near_cleaning(&self, index: &Index, bytes: u64) -> bool {
        self.is_cleaning
            || self.is_compacting(index)
            || self.bytes_until_cleaning(index).is_none_or(|left| left < bytes + 2 * self.file_length(index))
    }

    /// Returns the distance to the high watermark, or `None` if the log is beyond it.
    fn bytes_until_cleaning(&self, index: &Index) -> Option<u64> {
        let survivors = self.survivors.as_ref().filter(|survivors| !survivors.is_empty());
        let used: u64 = self.uncleaned(index).map(|(_, log_file)| log_file.end).sum();
        let used = used + survivors.map_or(0, SurvivorFile::length);
        let slack = index.live_bytes() / 2 + limits::STORE_FILES_SLACK * self.file_length(index);
        (index.live_bytes() + slack).checked_sub(used)
    }

    /// Returns the files that have been neither cleaned nor copied, oldest first.
    pub(super) fn uncleaned<'a>(&'a self, index: &'a Index) -> impl Iterator<Item = (u32, &'a LogFile)> {
        let files = index.files.iter().map(|(number, log_file)| (*number, log_file));
        files.filter(|(number, _)| !self.cleaned.contains(number) && !self.copied.contains(number))
    }

    /// Returns the sealed file to clean.
    pub(super) fn choose_victim(&self, index: &Index, disk_is_full: bool) -> Option<u32> {
        let newest = self.current.as_ref().map_or(self.file_number, CurrentFile::number);
        // A survivor file must come after its victims, and the file with its placeholder must stay.
        let end = self.survivors.as_ref().map_or(newest, |survivors| survivors.opening.previous_file);
        // The last frame must stay too, because recovery takes the store's position from it.
        let is_eligible =
            |(number, log_file): &(u32, &LogFile)| *number < end && log_file.last_frame() < self.last_frame;
        let candidates = || self.uncleaned(index).take_while(is_eligible);
        let (oldest, _) = candidates().next()?;
        if disk_is_full || oldest <= self.in_order_through {
            return Some(oldest);
        }
        if candidates().any(|(number, _)| number == self.cleaner.file) {
            return Some(self.cleaner.file);
        }

        // Only the oldest file can drop its deletion entries. They must not take up more than half of the garbage.
        let deletion_bytes: u64 = candidates().map(|(_, log_file)| log_file.deletion_bytes()).sum();
        if deletion_bytes > index.live_bytes() / 4 + self.file_length(index) || self.is_compacting(index) {
            return Some(oldest);
        }

        // This is the cost-benefit rule of LFS and RAMCloud: the freed bytes per unit of work, weighted by age. The garbage
        // of a young file is still growing, so it pays to wait for that file.
        // A tiny file counts as longer than it is, so that such files are merged.
        let length_min = self.file_length(index) / TINY_FILE_DIVISOR;
        let benefit = |(number, log_file): &(u32, &LogFile)| {
            let copied = log_file.live_bytes() + if *number == oldest { 0 } else { log_file.deletion_bytes() };
            let freed = log_file.end.max(length_min).saturating_sub(copied);
            let cost = copied + freed / limits::STORE_SKIP_DISCOUNT;
            let ratio = freed as f64 / cost as f64 * f64::from(newest - number).sqrt();
            // Non-negative floating-point numbers have the same order as their bits.
            (ratio.to_bits(), Reverse(*number))
        };
        candidates().max_by_key(benefit).map(|(number, _)| number)
    }

    /// Returns the amount of cleaning that accompanies a batch of `bytes`.
    pub(super) fn cleaning_budget(&self, index: &Index, bytes: u64) -> u64 {
        let step_max = limits::STORE_CLEAN_PIECE.min(self.file_length(index) / 4);
        let dense = (limits::STORE_CLEAN_SHARE_MAX * bytes).min(step_max);
        dense.max(limits::STORE_CLEAN_SHARE * bytes) + limits::STORE_CLEAN_MIN
    }

    /// Checks whether a full disk can accept a batch of `bytes`.
    pub(super) fn admits_when_full(&self, index: &Index, effect: BatchEffect, bytes: u64) -> bool {
        let leaves = |margin: u64| self.free_bytes() >= bytes + cleaning_demand(index) + margin;
        let headroom = self.headroom(self.max_live_bytes(index));
        match effect {
            BatchEffect::Stores => false,
            BatchEffect::DeletesAndGrows => bytes <= self.removal_bytes(index),
            BatchEffect::DeletesAndShrinks | BatchEffect::Bookkeeping => {
                leaves(headroom / 4) || !self.cleaning_can_help(index)
            }
        }
    }

    /// Returns the size of the largest batch with the effect [`BatchEffect::DeletesAndGrows`] that a full disk accepts.
    pub(super) fn removal_bytes(&self, index: &Index) -> u64 {
        self.free_bytes().saturating_sub(cleaning_demand(index) + self.headroom(self.max_live_bytes(index)) / 2)
    }

    /// Returns the amount of live data that the disk can hold in the long run, or `None` while more than a third of the
    /// space that is available to the log is `free`.
    ///
    /// Garbage takes half as much as the live data, plus the slack and the spare files. Those are about eight files, whose
    /// length grows with the log up to a maximum.
    pub(super) fn live_target(&self, index: &Index, free: u64) -> Option<u64> {
        let available = self.available_bytes(index, free);
        let with_longest_files = (available / 10 * 9).saturating_sub(8 * limits::STORE_FILE_MAX) / 3 * 2;
        (free < available / 3).then_some(with_longest_files.max(available / 5))
    }

    /// Returns the disk space that the log has or can get, if the file system has `free` bytes left.
    pub(super) fn available_bytes(&self, index: &Index, free: u64) -> u64 {
        free.saturating_add(index.used_bytes() + self.free_bytes())
    }

    /// Returns the length of new files. It grows with the store, so that there are a few dozen files.
    pub(super) fn file_length(&self, index: &Index) -> u64 {
        let proportional = (index.used_bytes() / limits::STORE_FILES_SHARE).next_power_of_two();
        proportional.clamp(self.file_min, self.file_max)
    }

    pub(super) fn spare_bytes(&self) -> u64 {
        self.spares.iter().map(|spare| spare.capacity).sum()
    }

    /// Returns the size of the reserve: the total size of the spare files that must exist while new records are being
    /// written to the current file.
    pub(super) fn reserve(&self, index: &Index) -> u64 {
        let current = self.current.as_ref().map_or(0, |current| current.capacity);
        self.reserve_for(index, current.min(self.file_length(index)))
    }

    /// Returns the target for the total size of the spare files. It covers the next file to be written, plus the
    /// reserve that will be needed when that file is full.
    pub(super) fn spare_target(&self, index: &Index) -> u64 {
        let length = self.file_length(index);
        length + self.reserve_for(index, length)
    }

    /// Checks whether `spare` can be used for new records, which requires that the other spare files still cover the
    /// reserve.
    pub(super) fn can_use_spare(&self, index: &Index, spare: &SpareFile) -> bool {
        self.spare_bytes() - spare.capacity >= self.reserve_for(index, spare.capacity)
    }

    /// Returns the length of a file that is created on demand for new records. Cleaning that file later will need space
    /// in the spare files, so the file's length is limited by the total size of the spare files. The limit is never
    /// lower than the live bytes of the fullest existing file, because the cleaner needs that much space anyway.
    pub(super) fn max_cleanable_file_length(&self, index: &Index) -> u64 {
        let spare = self.spare_bytes();
        let covered = spare.saturating_sub(self.file_min.max(spare / 3));
        self.file_length(index).min(covered.max(self.max_live_bytes(index)))
    }

    /// Returns the bytes of entries and values that one more frame in the current file can hold.
    pub(super) fn space_in_current(&self) -> u64 {
        self.current.as_ref().map_or(0, CurrentFile::remaining).saturating_sub(FRAME_OVERHEAD)
    }

    /// Checks whether the spare files that have a suitable length add up to less than `spare_target`.
    pub(super) fn lacks_spares(&self, index: &Index) -> bool {
        let well_sized = self.spares.iter().filter(self.size_filter(index));
        well_sized.map(|spare| spare.capacity).sum::<u64>() < self.spare_target(index)
    }

    /// Drops the spare files that are not needed, and returns the names of the files to remove. A spare file of the
    /// wrong length stays until it has been replaced, because a full disk may not have room for the replacement.
    pub(super) fn take_surplus(&mut self, index: &Index) -> Vec<String> {
        let target = self.spare_target(index);
        // Extra files keep a steady workload from alternately removing and creating files: one, plus those that a burst of
        // cleaning has freed and that the log will fill before the next burst. The files that a compaction frees are not kept.
        let length = self.file_length(index);
        let burst_files = (self.bytes_until_cleaning(index).unwrap_or(0) / length).min(limits::STORE_BURST_FILES);
        let extra_files = if self.compaction_end.is_some() { 0 } else { 1 + burst_files };
        let max_bytes = target + extra_files * length;
        let is_well_sized = self.size_filter(index);
        let mut total = self.spare_bytes();
        let mut well_sized: u64 = self.spares.iter().filter(&is_well_sized).map(|spare| spare.capacity).sum();

        let is_surplus = |spare: &mut SpareFile| {
            let is_surplus = if is_well_sized(&&*spare) {
                let is_surplus = well_sized - spare.capacity >= max_bytes;
                well_sized -= if is_surplus { spare.capacity } else { 0 };
                is_surplus
            } else {
                total - spare.capacity >= target || spare.capacity <= 2 * FIRST_FRAME_OFFSET
            };
            total -= if is_surplus { spare.capacity } else { 0 };
            is_surplus
        };
        self.spares.extract_if(.., is_surplus).flat_map(file_names).collect()
    }

    /// Frees disk space for one long file by dropping several short spare files. Does nothing if the current file or a
    /// spare file can hold a frame of `bytes`, or if all spare files together are too small. Returns the names of the
    /// files to remove.
    pub(super) fn take_spares_to_merge(&mut self, bytes: u64) -> Vec<String> {
        let needed = FIRST_FRAME_OFFSET + bytes;
        let fits = self.current.as_ref().is_some_and(|current| current.remaining() >= bytes)
            || self.spares.iter().any(|spare| spare.capacity >= needed);
        if fits || self.spare_bytes() < needed {
            return Vec::new();
        }

        let mut freed = 0;
        let is_needed = |spare: &mut SpareFile| {
            let is_needed = freed < needed;
            freed += spare.capacity;
            is_needed
        };
        self.spares.extract_if(.., is_needed).flat_map(file_names).collect()
    }

    /// Returns the reserve that is needed once a file of `length` has been filled.
    fn reserve_for(&self, index: &Index, length: u64) -> u64 {
        let largest = self.max_live_bytes(index).max(length);
        largest + self.headroom(largest)
    }

    fn size_filter(&self, index: &Index) -> impl Fn(&&SpareFile) -> bool + use<> {
        let length = self.file_length(index);
        let lengths = length / 2..=2 * length.max(self.max_live_bytes(index));
        move |spare| lengths.contains(&spare.capacity)
    }

    /// Returns the live bytes of the fullest file. The cleaner never needs more free space than this to clean a file.
    fn max_live_bytes(&self, index: &Index) -> u64 {
        index.files.values().map(LogFile::live_bytes).fold(self.file_min, u64::max)
    }

    /// Returns the part of the reserve that is meant for deletes.
    fn headroom(&self, max_live_bytes: u64) -> u64 {
        (max_live_bytes / 2).max(self.file_min)
    }

    /// Returns the bytes that can be appended without allocating disk space.
    fn free_bytes(&self) -> u64 {
        let current = self.current.as_ref().filter(|current| current.is_preallocated).map_or(0, CurrentFile::remaining);
        current + self.spares.iter().map(|spare| spare.capacity.saturating_sub(FIRST_FRAME_OFFSET)).sum::<u64>()
    }

    /// Checks whether cleaning can free space on a full disk. There must be enough garbage to reclaim, and enough free
    /// space to copy the live records of the oldest file.
    fn cleaning_can_help(&self, index: &Index) -> bool {
        // The cleaner writes frames too, and each frame has some overhead. If that overhead counted as reclaimable
        // garbage, the cleaner would run forever.
        let frames = 2 * index.files.len() as u64 + index.live_bytes() / limits::STORE_CLEAN_PIECE;
        let threshold = frames * FRAME_OVERHEAD + self.headroom(self.max_live_bytes(index)) / 8;
        let oldest = index.files.values().next().map_or(0, LogFile::live_bytes);
        index.files.values().map(LogFile::garbage_bytes).sum::<u64>() >= threshold && self.free_bytes() >= oldest
    }

    /// Checks whether the store has shrunk so much that the current file wastes space, and a shorter file is ready.
    fn current_is_oversized(&self, index: &Index) -> bool {
        let Some((current, next)) = self.current.as_ref().zip(self.spares.last()) else { return false };
        current.capacity > OVERSIZE_FACTOR * self.file_length(index).max(next.capacity)
    }
}

/// Returns the free bytes needed to clean all files in order. The space reclaimed from each file is available for
/// cleaning the later files.
fn cleaning_demand(index: &Index) -> u64 {
    let (mut demand, mut reclaimed) = (0, 0);
    for log_file in index.files.values() {
        demand = log_file.live_bytes().saturating_sub(reclaimed).max(demand);
        reclaimed += log_file.garbage_bytes();
    }
    demand
}

fn file_names(spare: SpareFile) -> [String; 2] {
    [key_file::name(&spare.name), spare.name]
}
