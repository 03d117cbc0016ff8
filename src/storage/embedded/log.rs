//! The log writer. Each batch is appended as one frame to the newest file. An older file is reused once it has been
//! cleaned, which means that its live records have been copied to a newer file.
//!
//! A file is never appended to after a failed write or sync, because the kernel may have marked pages as clean although
//! they never reached the disk. The file's unsynced frames are still in memory, and the next file starts with a copy of
//! them. After a crash, the store likewise starts a new file with a copy of the frames that may not have been synced.

use std::collections::BTreeSet;
use std::io;
use std::io::ErrorKind;
use std::sync::Arc;

use bytes::Bytes;
use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_model::types::Bucket;
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::Instant;

use crate::embedded::disk::{Disk, DiskFile};
use crate::embedded::format::{Entry, EntryCursor, FIRST_FRAME_OFFSET, FileHead, FrameHead, Framing, Gap, Salt};
use crate::embedded::index::{Index, IndexCursor, LogFile, Payload, UnsyncedFrame};
use crate::embedded::key_file::KeyFile;
use crate::embedded::read_errors::ReadErrors;
use crate::embedded::survivor_file::{Opening, SurvivorFile};
use crate::embedded::sync_mark::SyncMark;
use crate::embedded::table::Key;
use crate::embedded::{format, loss};
use crate::epoch::BatchTrailer;
use crate::{BeforeSync, WriteOptions, limits};

/// The state that readers and the writer share: the index behind a read-write lock, and the failing values.
pub(crate) struct SharedIndex {
    index: RwLock<Index>,
    pub(super) read_errors: ReadErrors,
}

impl SharedIndex {
    pub(super) fn new(index: Index) -> Self {
        Self { index: RwLock::new(index), read_errors: ReadErrors::default() }
    }

    pub(crate) fn read(&self) -> RwLockReadGuard<'_, Index> {
        self.index.read()
    }

    pub(super) fn write(&self) -> RwLockWriteGuard<'_, Index> {
        self.index.write()
    }
}

/// The purpose of an append, which determines the space that it may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// New records, which must not use the [reserve](super::space).
    Records,
    /// The engine's own frames, and cleaning and deletes on a full disk.
    Maintenance,
}

/// The time at which a written frame is synced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FrameSync {
    Immediate,
    /// After the batch's [`BeforeSync`] callback.
    AfterCallback,
    /// Together with later frames.
    Deferred,
}

/// The state of the single log writer.
pub(crate) struct Log {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) owner: String,
    /// The minimum length of a file.
    pub(super) file_min: u64,
    /// The maximum length of a file, unless a single frame is longer.
    pub(super) file_max: u64,
    /// The file that frames are appended to. `None` at startup and after a failed write.
    pub(super) current: Option<CurrentFile>,
    /// The highest file number used so far.
    pub(super) file_number: u32,
    /// The number of the last frame.
    pub(super) last_frame: u64,
    /// The number of the last frame that is known to be on disk.
    pub(super) durable_frame: u64,
    /// The files that are no longer needed once all frames are durable, and wait to be [released](super::release).
    pub(super) cleaned: BTreeSet<u32>,
    /// The files up to this number must be cleaned oldest first. See [`Self::require_order`].
    pub(super) in_order_through: u32,
    /// Whether a burst of cleaning is in progress. See [`Self::needs_cleaning`].
    pub(super) is_cleaning: bool,
    /// The last file of a [compaction](Self::start_compaction). It stays set until the next burst of cleaning.
    pub(super) compaction_end: Option<u32>,
    /// The known ranges of missing frames.
    pub(super) gaps: Vec<Gap>,
    pub(super) spares: Vec<SpareFile>,
    /// The highest number that occurs in a file name.
    pub(super) name_counter: u32,
    pub(super) cleaner: Cleaner,
    /// The place for the next [survivor file](super::survivors).
    pub(super) opening: Option<Opening>,
    /// The survivor file that is being written.
    pub(super) survivors: Option<SurvivorFile>,
    /// The position in the survivor file that the index is adopting.
    pub(super) adoption: Option<Cleaner>,
    /// The victims whose records are in one of those two survivor files.
    pub(super) copied: Vec<u32>,
    /// The files up to this number take survivors together with new records, because a survivor file has failed.
    pub(super) mixed_through: u32,
    /// The heads that recovery has read, until [`Self::confirm_recovered_heads`] has succeeded.
    pub(super) unconfirmed_heads: Vec<FileHead>,
    pub(super) sync_mark: SyncMark,
    /// Whether the [loss marker](super::loss) has yet to be created.
    pub(super) must_mark_loss: bool,
    /// The salt of the next file. It changes only after a file has been started successfully. A failed attempt may have
    /// left a file head with this salt on disk. If a retry writes frames to the same file, they must use the salt in
    /// that head.
    pub(super) next_salt: Salt,
    pub(super) rng: StdRng,
}

/// The cleaner's position in the file that it is cleaning.
#[derive(Default)]
pub(super) struct Cleaner {
    pub(super) file: u32,
    /// The offset of the next frame.
    pub(super) offset: u64,
    /// The head and entries of the frame being cleaned. The `entries` field is the cleaner's position in these bytes.
    pub(super) frame: Vec<u8>,
    pub(super) entries: Option<EntryCursor>,
    /// The end of the pause after a failed read.
    pub(super) paused_until: Option<Instant>,
    /// Whether a frame was corrupt or a read has failed, so that the scan may have missed deletion entries.
    pub(super) is_scan_incomplete: bool,
    /// Whether the scan has collected deletion entries that are not in the log yet.
    pub(super) has_unwritten_deletions: bool,
    /// Live records that the scan of the file's frames left behind. Either their frame is corrupt, or reading or
    /// copying them failed.
    pub(super) missed: Vec<(Bucket, Key)>,
    /// The cursor of the index scan that finds the records for `missed`.
    pub(super) search: IndexCursor,
}

/// The newest file.
pub(super) struct CurrentFile {
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) head: FileHead,
    end: u64,
    pub(super) capacity: u64,
    /// Whether the disk has already allocated the whole capacity.
    pub(super) is_preallocated: bool,
    /// The length of the part that is known to be [initialized](super::preallocation).
    pub(super) initialized: u64,
}

/// A file without live records that is ready for reuse.
pub(super) struct SpareFile {
    pub(super) name: String,
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) capacity: u64,
    /// Whether the disk has already allocated the whole capacity.
    pub(super) is_preallocated: bool,
    /// The length of the part that is known to be [initialized](super::preallocation).
    pub(super) initialized: u64,
}

impl CurrentFile {
    pub(super) fn number(&self) -> u32 {
        self.head.number
    }

    pub(super) fn remaining(&self) -> u64 {
        self.capacity.saturating_sub(self.end)
    }
}

impl Log {
    /// Appends one frame and applies it to the index. If `options.synced` is set, the frame is durable on return.
    ///
    /// A frame that could not be made durable is normally not applied. The exception is a frame that `before_sync` has
    /// announced: it is applied as an unsynced frame, because other nodes may have its records by then.
    pub(super) fn append<'a>(
        &mut self,
        shared: &SharedIndex,
        trailer: &BatchTrailer,
        entries: impl Iterator<Item = Entry<'a>> + Clone,
        (options, purpose): (WriteOptions, Purpose),
        before_sync: Option<BeforeSync>,
    ) -> io::Result<()> {
        let bytes = format::length(entries.clone());
        if bytes > format::FRAME_MAX {
            let reason = format!("a batch of {bytes} bytes exceeds the limit of {}", format::FRAME_MAX);
            return Err(io::Error::new(ErrorKind::InvalidInput, reason));
        }

        let synced = options.synced || shared.read().unsynced_bytes() as u64 + bytes > limits::STORE_UNSYNCED_BYTES_MAX;
        if self.current.as_ref().is_none_or(|current| bytes > current.remaining()) {
            self.start_file(shared, bytes, purpose)?;
        }

        let mut frame = format::frame(trailer, self.last_frame, self.durable_frame, entries);
        let before_sync = before_sync.filter(|_| synced);
        let sync = match (synced, &before_sync) {
            (false, _) => FrameSync::Deferred,
            (true, None) => FrameSync::Immediate,
            (true, Some(_)) => FrameSync::AfterCallback,
        };
        if let Err(error) = self.write(&mut frame, sync) {
            coverage::reached(Branch::LogWriteRetried);
            tracing::warn!(%error, "failed to write to the log; retrying in a new file");
            self.current = None;
            self.start_file(shared, bytes, purpose)?;
            self.write(&mut frame, sync).inspect_err(|_| self.current = None)?;
        }
        let Some(before_sync) = before_sync else {
            self.publish(shared, trailer, frame, WriteOptions { synced, ..options });
            return Ok(());
        };

        before_sync();
        let result = self.current_file()?.file.sync();
        self.publish(shared, trailer, frame, WriteOptions { synced: result.is_ok(), ..options });
        result.or_else(|error| {
            self.abandon_after_failed_sync(&error);
            self.start_file(shared, 0, Purpose::Maintenance)
        })
    }

    fn current_file(&mut self) -> io::Result<&mut CurrentFile> {
        self.current.as_mut().ok_or_else(|| io::Error::other("no file is open"))
    }

    fn abandon_after_failed_sync(&mut self, error: &io::Error) {
        tracing::warn!(%error, "failed to sync the log; rewriting the unsynced frames in a new file");
        self.current = None;
    }

    fn write(&mut self, frame: &mut [u8], sync: FrameSync) -> io::Result<()> {
        let current = self.current_file()?;
        debug_assert!(frame.len() as u64 <= current.remaining(), "a frame never extends beyond its file");
        current.head.framing.seal(frame, current.end);
        current.file.write(current.end, frame)?;
        if sync != FrameSync::Deferred {
            current.initialize_after(current.end..current.end + frame.len() as u64)?;
        }
        if sync == FrameSync::Immediate { current.file.sync() } else { Ok(()) }
    }

    /// Applies a written frame to the index, which makes it visible to readers.
    fn publish(&mut self, shared: &SharedIndex, trailer: &BatchTrailer, frame: Vec<u8>, options: WriteOptions) {
        let Some((current, head)) = self.current.as_mut().zip(FrameHead::decode(&frame)) else { return };
        let (file, offset) = (current.head.number, current.end);
        current.end += frame.len() as u64;
        self.last_frame = trailer.position.commits;

        if options.synced {
            self.mark_durable();
        }

        let index = &mut *shared.write();
        index.apply_frame(file, offset, &head, &frame, Payload::Values { is_checked: options.is_checked });
        index.collect_keys(file, offset, &head, &frame);
        if options.synced {
            index.unsynced = Vec::new();
        } else {
            debug_assert!(
                index.unsynced.last().is_none_or(|last| last.file == file && last.offset < offset),
                "the unsynced frames are in order, and all in the newest file"
            );
            index.unsynced.push(UnsyncedFrame { file, offset, frame: Bytes::from(frame) });
        }
    }

    fn mark_durable(&mut self) {
        self.durable_frame = self.last_frame;
        self.sync_mark.advance(self.durable_frame);
    }

    /// Makes all frames durable.
    pub(super) fn sync(&mut self, shared: &SharedIndex) -> io::Result<()> {
        if self.sync_newest(shared) { Ok(()) } else { self.start_file(shared, 0, Purpose::Maintenance) }
    }

    /// Syncs the newest file, and abandons it if the sync fails. Returns whether all frames are durable.
    pub(super) fn sync_newest(&mut self, shared: &SharedIndex) -> bool {
        if shared.read().unsynced.is_empty() {
            return true;
        }

        let Some(current) = &self.current else { return false };
        if let Err(error) = current.file.sync() {
            self.abandon_after_failed_sync(&error);
            return false;
        }

        self.mark_durable();
        shared.write().unsynced = Vec::new();
        true
    }

    /// Starts a new file with a copy of the unsynced frames and space for another `bytes`.
    pub(super) fn start_file(&mut self, shared: &SharedIndex, bytes: u64, purpose: Purpose) -> io::Result<()> {
        // A session appends no frame and releases no file before it has started a file.
        self.confirm_recovered_heads(shared)?;

        // Create the loss marker before the new file. The head of the new file lists the ranges of missing frames, and
        // recovery does not report a loss for a range that is already listed there.
        if self.must_mark_loss {
            self.disk.create(loss::FILE_NAME)?;
            self.must_mark_loss = false;
        }

        // Only the newest file may contain unsynced frames.
        self.sync_newest(shared);
        let unsynced = shared.read().unsynced.clone();
        let length: u64 = unsynced.iter().map(|unsynced| unsynced.frame.len() as u64).sum();
        let spare = self.take_spare(shared, FIRST_FRAME_OFFSET + length + bytes, purpose)?;

        // Consume the file number even if this attempt fails, because a file head with this number may still reach the
        // disk.
        self.file_number += 1;
        let head = FileHead {
            number: self.file_number,
            oldest: self.oldest_needed(shared),
            follows: self.durable_frame,
            gaps: self.gaps.clone(),
            owner: self.owner.clone(),
            framing: Framing::Salted(self.next_salt),
        };

        if let Err(error) = initialize_file(&spare, &head, &unsynced) {
            // The new file's head may be on disk despite the error. Recovery would then ignore later frames in the
            // previous file, so stop appending to that file.
            self.current = None;
            self.return_spare(spare);
            // Recovery may also find that file in the log, although the index does not list it.
            self.require_order();
            return Err(error);
        }

        self.next_salt = self.rng.random();
        self.sync_mark.open(&*self.disk);
        self.mark_durable();

        let SpareFile { name, file, capacity, is_preallocated, initialized } = spare;
        let mut index = shared.write();
        if let Some(first) = unsynced.first()
            && let Some(previous) = index.files.get_mut(&first.file)
        {
            previous.end_at(first.offset, head.follows);
        }
        let mut log_file = LogFile::new(name, file.clone(), &head);
        // The frames in memory are sealed for the previous file, so they cannot be copied to this file's key file.
        log_file.key_file = unsynced.is_empty().then(KeyFile::empty);
        index.files.insert(head.number, log_file);
        index.unsynced = Vec::new();

        let mut end = FIRST_FRAME_OFFSET;
        for UnsyncedFrame { frame, .. } in &unsynced {
            if let Some(frame_head) = FrameHead::decode(frame) {
                index.apply_frame(head.number, end, &frame_head, frame, Payload::Values { is_checked: false });
            }
            end += frame.len() as u64;
        }
        self.current = Some(CurrentFile { file, head, end, capacity, is_preallocated, initialized });
        drop(index);
        self.retire_cleaned(shared);
        Ok(())
    }

    /// Handles a file that could not be initialized: puts it back among the spares, or removes it if it was not
    /// preallocated.
    fn return_spare(&mut self, spare: SpareFile) {
        if spare.is_preallocated {
            self.spares.insert(0, spare);
        } else if let Err(error) = self.disk.remove(&spare.name) {
            tracing::warn!(%error, name = spare.name, "failed to remove an unused log file");
        }
    }

    /// Takes a spare file with a capacity of at least `bytes`, or creates a new file.
    fn take_spare(&mut self, shared: &SharedIndex, bytes: u64, purpose: Purpose) -> io::Result<SpareFile> {
        let index = shared.read();
        let is_usable = |spare: &SpareFile| {
            spare.capacity >= bytes && (purpose == Purpose::Maintenance || self.can_use_spare(&index, spare))
        };
        // Search from the back, because spare files that could not be initialized are put at the front.
        if let Some(position) = self.spares.iter().rposition(is_usable) {
            return Ok(self.spares.remove(position));
        }

        let length =
            if purpose == Purpose::Records { self.max_cleanable_file_length(&index) } else { self.file_length(&index) };
        drop(index);
        let capacity = length.max(bytes.next_multiple_of(FIRST_FRAME_OFFSET));
        let name = self.next_name();
        let file = self.disk.create(&name)?;
        Ok(SpareFile { name, file, capacity, is_preallocated: false, initialized: 0 })
    }

    pub(super) fn next_name(&mut self) -> String {
        self.name_counter += 1;
        format!("{:06}.log", self.name_counter)
    }
}

/// Writes the unsynced frames and the head to a new file. The head is written last: once it is on disk, recovery
/// ignores the original unsynced frames in the previous file, so their copies must already be durable.
fn initialize_file(spare: &SpareFile, head: &FileHead, unsynced: &[UnsyncedFrame]) -> io::Result<()> {
    let mut offset = FIRST_FRAME_OFFSET;
    for UnsyncedFrame { frame, .. } in unsynced {
        let mut frame = frame.to_vec();
        head.framing.seal(&mut frame, offset);
        spare.file.write(offset, &frame)?;
        offset += frame.len() as u64;
    }
    if !unsynced.is_empty() {
        spare.file.sync()?;
    }

    spare.file.write(0, &head.encode())?;
    spare.file.sync()
}
