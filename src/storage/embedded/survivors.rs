//! Keeps the records that survive cleaning in files of their own, apart from new writes.
//!
//! Recovery applies the files in order, so a survivor must come after its victim, and before any write that follows the
//! copying. The writer therefore leaves an [`Opening`] when it starts a file shortly before a burst of cleaning. The cleaner
//! fills that opening with a *survivor file*, while new writes go to the files after it:
//!
//! 1. It copies the live records of its victims to a file without a head. A crash leaves a spare file.
//! 2. It writes the head. Recovery now reads the survivor file in place of the opening's placeholder.
//! 3. It erases the placeholder, which would otherwise hide the loss of the survivor file.
//! 4. The index *adopts* the copies of the records that have not changed since.
//! 5. The victims are [released](super::release).
//!
//! Nothing depends on the survivor file before step 4, so a failure only abandons it. The log is valid at every step.

use std::io;

use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use rand::RngExt;

use crate::embedded::disk::DiskFile;
use crate::embedded::format::{FIRST_FRAME_OFFSET, FRAME_HEAD_LEN, FileHead, FrameHead, Framing};
use crate::embedded::index::{Index, LogFile};
use crate::embedded::log::{Cleaner, CurrentFile, Log, Purpose, SharedIndex};
use crate::embedded::release::rewrite_head;
use crate::embedded::survivor_file::{Opening, Relocated, SurvivorFile};
use crate::embedded::{format, key_file};
use crate::epoch::BatchTrailer;
use crate::{WriteOptions, limits};

/// The space that a placeholder needs in the current file.
const PLACEHOLDER_BYTES: u64 = FRAME_HEAD_LEN as u64 + format::ALIGNMENT;

impl Log {
    /// Checks whether survivors get files of their own, provided that the disk is not full.
    pub(super) fn separates_survivors(&self, index: &Index) -> bool {
        !self.must_clean_in_order(index) && self.file_number > self.mixed_through
    }

    /// Checks whether the cleaner has a survivor file to finish.
    pub(super) fn has_survivor_file(&self) -> bool {
        self.survivors.is_some() || self.adoption.is_some()
    }

    /// Checks whether a batch of `bytes` should start a new file after an opening.
    pub(super) fn should_leave_opening(&self, shared: &SharedIndex, bytes: u64) -> bool {
        let remaining = self.current.as_ref().map_or(0, CurrentFile::remaining);
        if !(PLACEHOLDER_BYTES..PLACEHOLDER_BYTES + bytes).contains(&remaining) {
            return false;
        }
        let index = shared.read();
        !self.must_clean_in_order(&index) && self.is_near_cleaning(&index, bytes)
    }

    /// Ends the current file with a placeholder that has this trailer, and starts a file with space for `bytes`.
    pub(super) fn leave_opening(&mut self, shared: &SharedIndex, trailer: &BatchTrailer, bytes: u64) -> io::Result<()> {
        let follows = self.last_frame;
        self.append(shared, trailer, std::iter::empty(), (WriteOptions::SYNCED, Purpose::Records), None)?;
        let previous_file = self.current.as_ref().map_or(self.file_number, CurrentFile::number);
        let number = self.file_number + 1;
        self.file_number += limits::STORE_OPENING_FILES;
        let last_number = self.file_number;

        self.start_file(shared, bytes + PLACEHOLDER_BYTES, Purpose::Records)?;
        self.opening = Some(Opening { previous_file, number, last_number, follows, trailer: *trailer });
        Ok(())
    }

    /// Does as much cleaning as copying `bytes`. If survivors cannot get a file of their own, returns them as
    /// [`Self::clean`] does.
    pub(super) fn advance_cleaning(
        &mut self,
        shared: &SharedIndex,
        bytes: u64,
        space: u64,
        disk_is_full: bool,
    ) -> Vec<Relocated> {
        if disk_is_full || !self.separates_survivors(&shared.read()) {
            self.abandon_survivors();
            return self.clean(shared, bytes, space, disk_is_full);
        }

        // A step ends with its survivor file, so the share of a large batch takes several steps.
        let step_max = self.survivor_file_length(&shared.read()) / 2;
        let mut remaining = bytes;
        while remaining > 0 && (self.has_survivor_file() || self.needs_cleaning(&shared.read())) {
            let step = remaining.min(step_max);
            remaining -= step;
            let result = if self.adoption.is_some() {
                self.adopt_survivors(shared, step).map(|()| Vec::new())
            } else {
                self.copy_survivors(shared, step)
            };
            match result {
                Ok(relocated) if relocated.is_empty() => {}
                Ok(relocated) => return relocated,
                Err(error) => {
                    tracing::warn!(%error, "failed to build a file for cleaned records; will copy them to the newest log file");
                    self.abandon_survivors();
                    self.mixed_through = self.file_number;
                }
            }
        }
        Vec::new()
    }

    /// Returns the length at which a survivor file is full. It follows the files for new records, which large batches extend.
    fn survivor_file_length(&self, index: &Index) -> u64 {
        let current = self.current.as_ref().map_or(0, |current| current.capacity);
        self.file_length(index).max(current.min(self.file_max))
    }

    /// Copies records to the survivor file, and adds that file to the log once it is complete. Returns records only if the
    /// cleaner has had to abandon the file.
    fn copy_survivors(&mut self, shared: &SharedIndex, bytes: u64) -> io::Result<Vec<Relocated>> {
        if self.survivors.is_none() {
            let Some(opening) = self.opening.take() else { return Ok(Vec::new()) };
            let framing = Framing::Salted(self.rng.random());
            let name = self.next_name();
            self.survivors = Some(SurvivorFile::new(opening, name, framing));
        }

        let length = self.survivor_file_length(&shared.read());
        let space = length.saturating_sub(self.survivors.as_ref().map_or(0, SurvivorFile::length));
        let relocated = self.clean(shared, bytes, space, false);
        let Some(survivors) = &mut self.survivors else { return Ok(relocated) };
        // If these entries are never written, the cleaner starts its victims again.
        self.cleaner.has_unwritten_deletions = false;
        survivors.add(&*self.disk, relocated)?;
        let opening = survivors.opening;
        let is_empty = survivors.is_empty();
        let is_full = survivors.length() >= length;

        let index = shared.read();
        let is_complete = is_full || !self.needs_cleaning(&index) || self.choose_victim(&index, false).is_none();
        drop(index);
        if is_complete && is_empty {
            // An opening without any victim before it is of no use.
            if !self.copied.is_empty() {
                self.opening.get_or_insert(opening);
            }
            self.survivors = None;
            self.mark_copied_as_cleaned(shared);
        } else if is_complete {
            self.insert_survivor_file(shared)?;
        }
        Ok(Vec::new())
    }

    /// Completes the survivor file, and puts it in place of the placeholder.
    fn insert_survivor_file(&mut self, shared: &SharedIndex) -> io::Result<()> {
        // A copied deletion entry may anticipate an unsynced delete, and must not become durable before that delete.
        if !self.sync_newest(shared) {
            return Err(io::Error::other("the newest log file could not be synced"));
        }
        let oldest = self.oldest_needed(shared);
        let Some(survivors) = &mut self.survivors else { return Ok(()) };
        let Opening { previous_file, number, follows, trailer, .. } = survivors.opening;

        let index = shared.read();
        let mut files = index.files.range(previous_file..).map(|(_, log_file)| log_file);
        let placeholder = trailer.position.commits;
        let is_intact = index.files.contains_key(&previous_file)
            && files.next().is_some_and(|previous| previous.last_frame() == placeholder)
            && files.next().is_some_and(|next| next.follows == placeholder);
        drop(index);
        debug_assert!(is_intact, "the files next to an opening stay in the log");
        debug_assert!(self.copied.iter().all(|victim| *victim < number), "a survivor comes after its victim");
        if !is_intact {
            return Err(io::Error::other("its opening in the log has closed"));
        }

        let framing = survivors.framing();
        let head = FileHead { number, oldest, follows, gaps: self.gaps.clone(), owner: self.owner.clone(), framing };
        let (log_file, rest) = survivors.complete(&*self.disk, &head)?;
        if let Err(error) = log_file.file.write(0, &head.encode()).and_then(|()| log_file.file.sync()) {
            // Recovery may find the file in the log, although the index does not list it.
            self.require_order();
            return Err(error);
        }

        self.survivors = None;
        self.adoption = Some(Cleaner { file: number, offset: FIRST_FRAME_OFFSET, ..Cleaner::default() });
        let mut index = shared.write();
        index.files.insert(number, log_file);
        let previous = index.files.get_mut(&previous_file).map(|previous| {
            previous.drop_empty_frame(follows);
            (previous.file.clone(), previous.end)
        });
        drop(index);

        if let Some((file, offset)) = previous {
            erase_empty_frame(&*file, offset)?;
        }
        coverage::reached(Branch::LogSurvivorFileInserted);
        self.opening = self.opening.or(rest);
        Ok(())
    }

    /// Points the index at some of the records in the survivor file.
    fn adopt_survivors(&mut self, shared: &SharedIndex, bytes: u64) -> io::Result<()> {
        let Some(reader) = &mut self.adoption else { return Ok(()) };
        let index = shared.read();
        let log_file = index.files.get(&reader.file).ok_or_else(|| io::Error::other("it has left the log"))?;
        let file = log_file.file.clone();
        let framing = log_file.framing;
        let end = log_file.end;
        drop(index);

        let mut work = 0;
        while work < bytes && reader.offset < end {
            let offset = reader.offset;
            reader.next_frame(&*file, framing, end)?;
            let head = reader.entries.take().and_then(|_| FrameHead::decode(&reader.frame));
            let head = head.ok_or_else(|| io::Error::other("one of its frames is corrupt"))?;
            shared.write().adopt_frame(reader.file, offset, &head, &reader.frame);
            work += reader.frame.len() as u64;
        }

        if reader.offset >= end {
            self.adoption = None;
            self.mark_copied_as_cleaned(shared);
        }
        Ok(())
    }

    /// Marks either all copied victims as cleaned or none, because a victim drops its deletion entries if all files before
    /// it have been copied.
    fn mark_copied_as_cleaned(&mut self, shared: &SharedIndex) {
        let copied = std::mem::take(&mut self.copied);
        let index = shared.read();
        let has_live_records =
            copied.iter().filter_map(|victim| index.files.get(victim)).any(LogFile::has_live_records);
        drop(index);

        if has_live_records {
            // The scan has left records behind, such as unreadable ones. Only a search of the index finds them.
            self.cleaner = Cleaner::default();
            self.require_order();
            return;
        }
        for victim in copied {
            self.cleaned.insert(victim);
            shared.read_errors.forget_file(victim);
        }
    }

    /// Gives up the opening and the survivor file. The victims then stay in the log.
    pub(super) fn abandon_survivors(&mut self) {
        self.opening = None;
        if !self.has_survivor_file() {
            return;
        }
        self.adoption = None;
        self.copied.clear();
        self.cleaner = Cleaner::default();

        let Some(name) = self.survivors.take().map(|survivors| survivors.name) else { return };
        if let Err(error) = self.disk.remove(&name).and_then(|()| self.disk.remove(&key_file::name(&name))) {
            tracing::warn!(%error, name, "failed to remove an unused log file");
        }
    }

    /// Rewrites the heads that recovery has relied on, but that may not be on disk yet: that of a survivor file whose
    /// insertion a crash has interrupted, and that of an empty newest file. No file may be released or truncated until this
    /// has succeeded.
    pub(super) fn confirm_recovered_heads(&mut self, shared: &SharedIndex) -> io::Result<()> {
        let index = shared.read();
        for head in &self.unconfirmed_heads {
            let Some((_, previous)) = index.files.range(..head.number).next_back() else { continue };
            let Some(next) = index.files.get(&head.number) else { continue };
            let is_regular = previous.framing != Framing::Unsalted && previous.last_frame() == next.follows;
            if is_regular && key_file::empty_frame_at(&*previous.file, previous.framing, previous.end).is_some() {
                // Syncing is not enough, because an earlier sync may have failed and marked the head's pages as clean.
                rewrite_head(&*next.file, head)?;
                erase_empty_frame(&*previous.file, previous.end)?;
            }
        }

        // The same applies to the newest file if the crash came before its first frame. Later heads may name it as the
        // oldest file, so losing its head would look like a loss of records.
        if let Some(head) = self.unconfirmed_heads.last()
            && let Some(newest) = index.files.get(&head.number)
            && newest.framing != Framing::Unsalted
            && newest.last_trailer.is_none()
        {
            rewrite_head(&*newest.file, head)?;
        }
        self.unconfirmed_heads = Vec::new();
        Ok(())
    }
}

fn erase_empty_frame(file: &dyn DiskFile, offset: u64) -> io::Result<()> {
    file.write(offset, &[0; FRAME_HEAD_LEN])?;
    file.sync()
}
