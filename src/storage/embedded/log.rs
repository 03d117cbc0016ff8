//! The log: frames are appended to one file after another, and files whose records all lie elsewhere are used again.
//!
//! A file to which a write or a sync failed is never appended to again: the system may hold as clean what the disk
//! never got. What was in it and not surely on disk is still in memory, and the next file begins with it. That is also
//! how a storage goes on after a sudden end.

use std::io;
use std::io::ErrorKind;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use rand::RngExt;
use rand::rngs::StdRng;

use crate::common::limits;
use crate::model::types::Bucket;
use crate::storage::Terms;
use crate::storage::embedded::disk::{Disk, DiskFile};
use crate::storage::embedded::format;
use crate::storage::embedded::format::{DATA, Entries, Entry, FileHead, FrameHead, Framing, Gap, Salt};
use crate::storage::embedded::index::{Beside, Index, Stored, Unsynced};
use crate::storage::embedded::table::Key;
use crate::storage::embedded::watermark::Watermark;
use crate::storage::epoch::BatchTrailer;

/// The index, which readers share.
pub(crate) struct Shared(RwLock<Index>);

impl Shared {
    pub(super) fn new(index: Index) -> Self {
        Self(RwLock::new(index))
    }

    pub(crate) fn read(&self) -> RwLockReadGuard<'_, Index> {
        self.0.read()
    }

    pub(super) fn write(&self) -> RwLockWriteGuard<'_, Index> {
        self.0.write()
    }
}

/// Who wants room in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Need {
    /// New records, which must not use the [reserve](super::space).
    Records,
    /// Cleaning, the engine's own frames, and deletes on a full disk.
    Upkeep,
}

/// The one writer's view of the log.
pub(crate) struct Log {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) owner: String,
    /// Smallest length of a file.
    pub(super) file_min: u64,
    /// The file that takes the next frame, if that has room in it.
    pub(super) current: Option<Current>,
    /// The highest number that a file has had.
    pub(super) number: u32,
    /// The last frame that counts, and the last that is surely on disk.
    pub(super) last: u64,
    pub(super) durable: u64,
    /// Files up to this one hold nothing any more that is not in later ones, too.
    pub(super) cleaned: u32,
    /// Where frames are known to be missing.
    pub(super) gaps: Vec<Gap>,
    pub(super) spares: Vec<Spare>,
    /// For the name of the next file that is made.
    pub(super) name: u32,
    pub(super) cleaner: Cleaner,
    pub(super) watermark: Watermark,
    /// The salt of the next file. It changes only after a file has been started successfully: the head of a failed
    /// attempt may be on disk, and the frames that a retry writes to the same file must stay valid under that head.
    pub(super) next_salt: Salt,
    pub(super) rng: StdRng,
}

/// How far the oldest file was gone through.
#[derive(Default)]
pub(super) struct Cleaner {
    pub(super) file: u32,
    /// Where the next frame begins.
    pub(super) at: u64,
    /// Head and entries of the one before it, and which of these is next.
    pub(super) frame: Vec<u8>,
    pub(super) entries: Option<Entries>,
    /// How often the next value could not be read.
    pub(super) failures: u32,
    /// Records that were still in the file when its frames had been gone through, and were not taken since.
    pub(super) left: Vec<(Bucket, Key)>,
}

/// The newest file.
pub(super) struct Current {
    file: Arc<dyn DiskFile>,
    head: FileHead,
    end: u64,
    pub(super) capacity: u64,
    /// Whether the disk has already allocated the whole capacity.
    pub(super) is_preallocated: bool,
}

/// A file that holds nothing that counts.
pub(super) struct Spare {
    pub(super) name: String,
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) capacity: u64,
    /// Whether the disk has given it all of its room already.
    pub(super) prepared: bool,
}

impl Current {
    pub(super) fn number(&self) -> u32 {
        self.head.number
    }

    pub(super) fn remaining(&self) -> u64 {
        self.capacity.saturating_sub(self.end)
    }
}

impl Log {
    /// Appends a frame of these entries, all or none, and tells the index. It is on disk when this returns, if it is to
    /// be synced.
    pub(super) fn append<'a>(
        &mut self,
        shared: &Shared,
        trailer: &BatchTrailer,
        entries: impl Iterator<Item = Entry<'a>> + Clone,
        (terms, need): (Terms, Need),
    ) -> io::Result<()> {
        let room = format::length(entries.clone());
        if room > format::FRAME_MAX {
            let reason = format!("a batch of {room} bytes: at most {}", format::FRAME_MAX);
            return Err(io::Error::new(ErrorKind::InvalidInput, reason));
        }

        let synced = terms.synced || shared.read().unsynced_bytes() as u64 + room > limits::STORE_UNSYNCED_BYTES_MAX;
        if self.current.as_ref().is_none_or(|current| room > current.remaining()) {
            self.begin(shared, room, need)?;
        }

        let mut frame = format::frame(trailer, self.last, self.durable, entries);
        if let Err(error) = self.write(&mut frame, synced) {
            tracing::warn!(%error, "a write to the storage failed: it goes on in another file");
            self.current = None;
            self.begin(shared, room, need)?;
            self.write(&mut frame, synced).inspect_err(|_| self.current = None)?;
        }

        self.tell(shared, trailer, frame, Terms { synced, ..terms });
        Ok(())
    }

    fn write(&self, frame: &mut [u8], synced: bool) -> io::Result<()> {
        let current = self.current.as_ref().ok_or_else(|| io::Error::other("no file is open"))?;
        current.head.framing.seal(frame, current.end);
        current.file.write(current.end, frame)?;
        if synced { current.file.sync() } else { Ok(()) }
    }

    /// The frame is written: now it counts.
    fn tell(&mut self, shared: &Shared, trailer: &BatchTrailer, frame: Vec<u8>, terms: Terms) {
        let Some((current, head)) = self.current.as_mut().zip(FrameHead::decode(&frame)) else { return };
        let (file, at) = (current.head.number, current.end);
        current.end += frame.len() as u64;
        self.last = trailer.position.commits;

        if terms.synced {
            self.mark_durable();
        }

        let index = &mut *shared.write();
        index.learn(file, at, &head, &frame, Beside::Values { is_checked: terms.is_checked });
        if terms.synced {
            index.unsynced = Vec::new();
        } else {
            index.unsynced.push(Unsynced { file, at, frame: Bytes::from(frame) });
        }
    }

    fn mark_durable(&mut self) {
        self.durable = self.last;
        self.watermark.advance(self.durable);
    }

    /// Makes all frames durable.
    pub(super) fn sync(&mut self, shared: &Shared) -> io::Result<()> {
        if self.sync_newest(shared) { Ok(()) } else { self.begin(shared, 0, Need::Upkeep) }
    }

    /// Syncs the newest file, which is done with when that fails. Returns whether all is durable.
    fn sync_newest(&mut self, shared: &Shared) -> bool {
        if shared.read().unsynced.is_empty() {
            return true;
        }

        let Some(current) = &self.current else { return false };
        if let Err(error) = current.file.sync() {
            tracing::warn!(%error, "a sync of the storage failed: what it was for is written anew");
            self.current = None;
            return false;
        }

        self.mark_durable();
        shared.write().unsynced = Vec::new();
        true
    }

    /// Begins the next file, with room for this many bytes behind what is not surely on disk yet.
    pub(super) fn begin(&mut self, shared: &Shared, room: u64, need: Need) -> io::Result<()> {
        // So that only the newest file can have anything that a power cut takes.
        self.sync_newest(shared);
        let unsynced = shared.read().unsynced.clone();
        let length: u64 = unsynced.iter().map(|unsynced| unsynced.frame.len() as u64).sum();
        let spare = self.take(shared, DATA + length + room, need)?;

        // A head that may have reached the disk never has the number of another one.
        self.number += 1;
        let head = FileHead {
            number: self.number,
            oldest: self.oldest_needed(shared),
            follows: self.durable,
            gaps: self.gaps.clone(),
            owner: self.owner.clone(),
            framing: Framing::Salted(self.next_salt),
        };

        if let Err(error) = fill(&spare, &head, &unsynced) {
            // Its head may be on the disk all the same, and what the file before took from now on would not count.
            self.current = None;
            self.give_back(spare);
            return Err(error);
        }

        self.next_salt = self.rng.random();
        self.watermark.open(&*self.disk);
        self.mark_durable();

        let Spare { name, file, capacity, prepared } = spare;
        let index = &mut *shared.write();
        index.files.insert(head.number, Stored::new(name, file.clone(), &head));
        index.unsynced = Vec::new();

        let mut end = DATA;
        for Unsynced { frame, .. } in &unsynced {
            if let Some(frame_head) = FrameHead::decode(frame) {
                index.learn(head.number, end, &frame_head, frame, Beside::Values { is_checked: false });
            }
            end += frame.len() as u64;
        }
        self.current = Some(Current { file, head, end, capacity, is_preallocated: prepared });
        self.retire_cleaned(index);
        Ok(())
    }

    /// Turns cleaned files into spare files. Unlike [`Self::begin`], this normally needs no free space.
    pub(super) fn release(&mut self, shared: &Shared) -> io::Result<()> {
        // The records that replace those in the cleaned files must be durable first.
        let is_durable = self.sync_newest(shared);
        let oldest = self.oldest_needed(shared);
        if let Some(current) = self.current.as_mut().filter(|_| is_durable) {
            current.head.oldest = oldest;
            match rewrite_head(&*current.file, &current.head) {
                Ok(()) => {
                    self.retire_cleaned(&mut shared.write());
                    return Ok(());
                }
                Err(error) => tracing::warn!(%error, "failed to update the head of a log file; starting a new file"),
            }
        }
        self.current = None;
        self.begin(shared, 0, Need::Upkeep)
    }

    fn oldest_needed(&self, shared: &Shared) -> u32 {
        shared.read().files.range(self.cleaned + 1..).next().map_or(self.number, |(oldest, _)| *oldest)
    }

    /// Moves cleaned files to the spares. The newest head on disk must already exclude them.
    fn retire_cleaned(&mut self, index: &mut Index) {
        while let Some(first) = index.files.first_entry().filter(|first| *first.key() <= self.cleaned) {
            let Stored { name, file, .. } = first.remove();
            let capacity = file.allocated().unwrap_or(0);
            self.spares.push(Spare { name, file, capacity, prepared: true });
        }
    }

    /// A file that could not be begun. The room that it has may be needed.
    fn give_back(&mut self, spare: Spare) {
        if spare.prepared {
            self.spares.insert(0, spare);
        } else if let Err(error) = self.disk.remove(&spare.name) {
            tracing::warn!(%error, name = spare.name, "removing a file of the storage that was not begun");
        }
    }

    /// A file with this much room: one that was prepared, or else a new one.
    fn take(&mut self, shared: &Shared, room: u64, need: Need) -> io::Result<Spare> {
        let index = shared.read();
        let is_usable =
            |spare: &Spare| spare.capacity >= room && (need == Need::Upkeep || self.can_spare(&index, spare));
        // The last, since one that has failed goes to the front.
        if let Some(at) = self.spares.iter().rposition(is_usable) {
            return Ok(self.spares.remove(at));
        }

        let length = if need == Need::Records { self.covered_file_length(&index) } else { self.file_length(&index) };
        drop(index);
        let capacity = length.max(room.next_multiple_of(DATA));
        let name = self.next_name();
        let file = self.disk.create(&name)?;
        Ok(Spare { name, file, capacity, prepared: false })
    }

    pub(super) fn next_name(&mut self) -> String {
        self.name += 1;
        format!("{:06}.log", self.name)
    }
}

/// Writes the beginning of a file. Its head comes last: with it, files before this one stop counting.
fn fill(spare: &Spare, head: &FileHead, unsynced: &[Unsynced]) -> io::Result<()> {
    let mut at = DATA;
    for Unsynced { frame, .. } in unsynced {
        let mut frame = frame.to_vec();
        head.framing.seal(&mut frame, at);
        spare.file.write(at, &frame)?;
        at += frame.len() as u64;
    }
    if !unsynced.is_empty() {
        spare.file.sync()?;
    }

    spare.file.write(0, &head.encode())?;
    spare.file.sync()
}

/// Overwrites the two copies of a file's head one at a time, so that a crash leaves at least one of them intact.
fn rewrite_head(file: &dyn DiskFile, head: &FileHead) -> io::Result<()> {
    let encoded = head.encode();
    for (at, copy) in (0..).step_by(format::BLOCK).zip(encoded.chunks(format::BLOCK)) {
        file.write(at, copy)?;
        file.sync()?;
    }
    Ok(())
}
