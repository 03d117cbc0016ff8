//! Releases cleaned files, which takes them out of the log and turns them into spare files.
//!
//! The oldest files leave the log when the head of the newest file names a later file as the oldest.
//!
//! Any other file holds a part of the chain of frames, and recovery reports a break in that chain as a loss. The file
//! before it therefore gets a *bridge*: an empty frame that has the number of the cleaned file's last frame. Recovery reads
//! a file only up to the frame that the next file follows, so it ignores the bridge until the cleaned file's head is
//! erased. The log is thus valid at every step.

use std::io;

use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;

use crate::embedded::disk::DiskFile;
use crate::embedded::format::{FileHead, FrameHead};
use crate::embedded::index::{Index, LogFile, Payload};
use crate::embedded::log::{Log, Purpose, SharedIndex, SpareFile};
use crate::embedded::{format, key_file};
use crate::limits;

impl Log {
    /// Releases cleaned files. Unlike [`Self::start_file`], this normally needs no free space.
    pub(super) fn release(&mut self, shared: &SharedIndex) -> io::Result<()> {
        // The cleaned files may be reused only after the newer copies of their records are durable.
        let is_durable = self.sync_newest(shared);
        let oldest = self.oldest_needed(shared);
        if let Some(current) = self.current.as_mut().filter(|_| is_durable) {
            let is_unchanged = std::mem::replace(&mut current.head.oldest, oldest) == oldest;
            match if is_unchanged { Ok(()) } else { rewrite_head(&*current.file, &current.head) } {
                Ok(()) => {
                    self.retire_cleaned(shared);
                    return Ok(());
                }
                Err(error) => tracing::warn!(%error, "failed to update the header of a log file; starting a new file"),
            }
        }
        self.current = None;
        self.start_file(shared, 0, Purpose::Maintenance)
    }

    /// Returns the number of the oldest file that has not been cleaned.
    pub(super) fn oldest_needed(&self, shared: &SharedIndex) -> u32 {
        shared.read().files.keys().copied().find(|number| !self.cleaned.contains(number)).unwrap_or(self.file_number)
    }

    /// Makes all existing files leave the log oldest first, which needs no bridges and no copies of deletion entries. This
    /// is the fallback whenever the content of a file, or its place in the chain, is uncertain.
    pub(super) fn require_order(&mut self) {
        self.in_order_through = self.file_number;
        self.cleaned.clear();
        self.abandon_survivors();
    }

    /// Checks whether [`Self::require_order`] still applies.
    pub(super) fn must_clean_in_order(&self, index: &Index) -> bool {
        self.uncleaned(index).next().is_some_and(|(oldest, _)| oldest <= self.in_order_through)
    }

    /// Moves cleaned files to the spares. All frames must be durable, and the `oldest` field in the newest file's head
    /// must already be updated on disk.
    pub(super) fn retire_cleaned(&mut self, shared: &SharedIndex) {
        debug_assert_eq!(self.durable_frame, self.last_frame, "the copies of the cleaned records are durable");
        let mut index = shared.write();
        while let Some(first) = index.files.first_entry().filter(|first| self.cleaned.contains(first.key())) {
            self.cleaned.remove(first.key());
            self.add_to_spares(first.remove());
            debug_assert!(index.files.values().any(|file| file.last_trailer.is_some()), "the log keeps its last frame");
        }
        drop(index);

        for _ in 0..limits::STORE_BRIDGES_PER_STEP {
            let Some(number) = self.cleaned.pop_first() else { break };
            if let Err(error) = self.bypass(shared, number) {
                tracing::warn!(%error, "failed to release a log file; will clean the log from its oldest file");
                self.require_order();
            }
        }
    }

    /// Releases a cleaned file that is neither the oldest nor the newest.
    fn bypass(&mut self, shared: &SharedIndex, number: u32) -> io::Result<()> {
        let broken_chain = || io::Error::other("frames are missing next to it");
        let index = shared.read();
        let (&previous_number, previous) = index.files.range(..number).next_back().ok_or_else(broken_chain)?;
        let cleaned = index.files.get(&number).ok_or_else(broken_chain)?;
        let (_, next) = index.files.range(number + 1..).next().ok_or_else(broken_chain)?;
        if previous.last_frame() != cleaned.follows || cleaned.last_frame() != next.follows {
            return Err(broken_chain());
        }

        // An empty file holds no part of the chain, and needs no bridge.
        let offset = previous.end;
        let bridge = cleaned.last_trailer.filter(|_| cleaned.follows != next.follows).map(|mut trailer| {
            trailer.clean = false;
            let mut bridge = format::frame(&trailer, cleaned.follows, cleaned.follows, std::iter::empty());
            previous.framing.seal(&mut bridge, offset);
            bridge
        });
        let stale_key_file = previous.key_file.is_none().then(|| key_file::name(&previous.name));
        let previous_file = previous.file.clone();
        let cleaned_file = cleaned.file.clone();
        drop(index);

        if let Some(bridge) = &bridge {
            // A stale key file may list unsynced frames at the place of the bridge.
            if let Some(name) = stale_key_file {
                self.disk.remove(&name)?;
            }
            previous_file.write(offset, bridge)?;
            previous_file.sync()?;
        }
        let erased = cleaned_file.write(0, &[0; 2 * format::BLOCK]).and_then(|()| cleaned_file.sync());

        // Even if erasing has failed, the head may be gone, so nothing may rely on the file any longer.
        let mut index = shared.write();
        if let Some(bridge) = &bridge
            && let Some(head) = FrameHead::decode(bridge)
        {
            index.apply_frame(previous_number, offset, &head, bridge, Payload::Headers(&[]));
            index.collect_keys(previous_number, offset, &head, bridge);
        }
        let cleaned = index.files.remove(&number).ok_or_else(broken_chain)?;
        drop(index);

        if erased.is_err() {
            self.disk.remove(&cleaned.name)?;
            return self.disk.remove(&key_file::name(&cleaned.name));
        }
        coverage::reached(Branch::LogFileBypassed);
        self.add_to_spares(cleaned);
        Ok(())
    }

    fn add_to_spares(&mut self, log_file: LogFile) {
        debug_assert!(!log_file.has_live_records(), "a file is reused only after its records were copied");
        let LogFile { name, file, end, .. } = log_file;
        let capacity = file.allocated().unwrap_or(0);
        self.spares.push(SpareFile { name, file, capacity, is_preallocated: true, initialized: end });
    }

    /// Syncs the spare files that recovery has found. The previous process may have died after it erased the head of one,
    /// and a power cut must not bring that file back once its neighbors have been bypassed.
    pub(super) fn sync_spares(&mut self) {
        if let Err(error) = self.spares.iter().try_for_each(|spare| spare.file.sync()) {
            tracing::warn!(%error, "failed to sync a spare file; will clean the log from its oldest file");
            self.require_order();
        }
    }
}

/// Overwrites the two copies of a file's head one at a time, so that a crash leaves at least one of them intact.
pub(super) fn rewrite_head(file: &dyn DiskFile, head: &FileHead) -> io::Result<()> {
    let encoded = head.encode();
    for (offset, copy) in (0..).step_by(format::BLOCK).zip(encoded.chunks(format::BLOCK)) {
        file.write(offset, copy)?;
        file.sync()?;
    }
    Ok(())
}
