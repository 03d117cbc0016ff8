//! The log cleaner. It copies the live records of the oldest log file to the newest, so that the oldest file can be
//! released. Each write batch carries a few of these copies.
//!
//! A deletion entry exists only to hide older versions of its record. The cleaner always works on the oldest file, so
//! no earlier file can still hold such a version. The cleaner can therefore drop the deletion entries that it finds.

use std::io;

use bytes::Bytes;
use tokio::time::Instant;

use crate::common::coverage::{self, Branch};
use crate::model::types::Bucket;
use crate::storage::embedded::disk::{DiskFile, is_reachable};
use crate::storage::embedded::format;
use crate::storage::embedded::format::{
    Content, Entry, EntryCursor, EntryKind, FRAME_HEAD_LEN, FrameHead, Framing, HeaderLength,
};
use crate::storage::embedded::index::Lookup;
use crate::storage::embedded::log::{Cleaner, CurrentFile, Log, SharedIndex};
use crate::storage::embedded::table::Key;
use crate::storage::limits;

/// The size of the first read of a frame. It covers the head and usually all entries.
const READ_AHEAD: u64 = 4096;
/// `collect_remaining` searches the index for leftover live records. Each step visits this many index rows.
const SEARCH_ROWS: usize = 16_384;

/// A live record that is to be copied to the newest log file. Its value is `None` if the value is lost.
pub(super) struct Relocated {
    bucket: Bucket,
    key: Key,
    value: Option<Bytes>,
    header: HeaderLength,
}

impl Relocated {
    pub(super) fn entry(&self) -> Entry<'_> {
        let content = self.value.as_ref().map_or(Content::Lost, |value| Content::Value(value));
        Entry { bucket: self.bucket, key: &self.key, content, header: self.header }
    }
}

/// The records that the cleaner has collected for one frame.
struct CleanBatch {
    relocated: Vec<Relocated>,
    /// The remaining capacity of the frame, in bytes.
    space: u64,
    /// Whether a record did not fit in this frame and must wait for the next frame.
    is_full: bool,
}

impl CleanBatch {
    /// Reserves space for a record and returns whether it fits. The first record of a batch is always accepted, because
    /// a new log file is started if the current file has no room for it.
    fn try_reserve(&mut self, bytes: u64) -> bool {
        self.is_full = bytes > self.space && !self.relocated.is_empty();
        self.space = self.space.saturating_sub(bytes);
        !self.is_full
    }
}

impl Log {
    /// Scans the next `bytes` of the oldest file and returns the live records that it finds, up to a total size of
    /// `space`. The caller writes those records with the next frame. If that write fails, `collect_remaining` finds
    /// them again.
    pub(super) fn clean(&mut self, shared: &SharedIndex, bytes: u64, space: u64) -> Vec<Relocated> {
        if self.cleaner.paused_until.is_some_and(|until| Instant::now() < until) {
            return Vec::new();
        }

        let mut batch = CleanBatch { relocated: Vec::new(), space, is_full: false };
        let mut scanned = 0;
        while scanned < bytes && !batch.is_full {
            let index = shared.read();
            let newest = self.current.as_ref().map_or(self.file_number, CurrentFile::number);
            let Some((&file, log_file)) = index.files.range(self.cleaned_through + 1..newest).next() else { break };

            if !log_file.has_live_records() {
                self.cleaned_through = file;
                continue;
            }
            if self.cleaner.file != file {
                shared.read_errors.forget_before(file);
                self.cleaner = Cleaner { file, offset: log_file.framing.first_frame(), ..Cleaner::default() };
            }

            let (end, framing) = (log_file.end, log_file.framing);
            let disk_file = log_file.file.clone();
            drop(index);

            if self.cleaner.entries.is_none() && self.cleaner.offset >= end {
                if batch.relocated.is_empty()
                    && let Err(error) = self.cleaner.collect_remaining(shared, bytes - scanned, &mut batch)
                {
                    self.cleaner.pause(&error);
                }
                break;
            }

            let read = match self.cleaner.entries {
                None => self.cleaner.next_frame(&*disk_file, framing, end).map(|()| FRAME_HEAD_LEN as u64),
                Some(_) => self.cleaner.next_record(shared, &mut batch),
            };
            match read {
                Ok(bytes) => scanned += bytes,
                Err(error) => {
                    // If only this frame is unreadable, `collect_remaining` finds the rest of the file's records.
                    if self.cleaner.entries.is_none() && is_reachable(&*disk_file) {
                        self.cleaner.offset = end;
                    }
                    self.cleaner.pause(&error);
                    break;
                }
            }
        }
        coverage::reached_if(!batch.relocated.is_empty(), Branch::LogRecordsRelocated);
        batch.relocated
    }
}

impl Cleaner {
    /// Searches the index for live records that are still in the oldest file, and collects up to `bytes` of them. The
    /// earlier scan of the file's frames can leave records behind: a frame may be corrupt, a value may have been
    /// unreadable, or the write that carried the copied records may have failed.
    fn collect_remaining(&mut self, shared: &SharedIndex, bytes: u64, batch: &mut CleanBatch) -> io::Result<()> {
        if self.missed.is_empty() {
            self.missed = shared.read().keys_in(self.file, &mut self.search, SEARCH_ROWS);
        }

        let mut scanned = 0;
        while scanned < bytes
            && let Some((bucket, key)) = self.missed.pop()
        {
            scanned += (format::ENTRY_LEN + key.len()) as u64;
            let index = shared.read();
            let Some(location) = index.location(bucket, &key).filter(|location| location.file == self.file) else {
                continue;
            };
            let header = HeaderLength::of(index.header_bytes(bucket, &key));
            drop(index);

            if !batch.try_reserve(location.size(&key)) {
                self.missed.push((bucket, key));
                break;
            }
            scanned += location.bytes() as u64;
            batch.relocated.extend(read_for_relocation(shared, bucket, key, header)?);
        }
        Ok(())
    }

    fn next_frame(&mut self, disk_file: &dyn DiskFile, framing: Framing, end: u64) -> io::Result<()> {
        self.frame.resize(usize::try_from(READ_AHEAD.min(end - self.offset)).unwrap_or(FRAME_HEAD_LEN), 0);
        disk_file.read(self.offset, &mut self.frame)?;
        // Skip the rest of the file after a corrupt frame. `collect_remaining` finds the skipped records through the
        // index.
        let head = framing.frame_head(&self.frame).filter(|head| self.offset + head.length() <= end);
        let Some(head) = head else {
            self.offset = end;
            return Ok(());
        };

        let scanned = self.frame.len();
        let metadata_end = FRAME_HEAD_LEN + head.entries_len as usize;
        self.frame.resize(metadata_end, 0);
        if metadata_end > scanned {
            disk_file.read(self.offset + scanned as u64, &mut self.frame[scanned..])?;
        }

        if framing.verify(self.offset, &self.frame) {
            self.entries = Some(EntryCursor::new(&head));
            self.offset += head.length();
        } else {
            // The length in a corrupt head cannot be trusted either.
            self.offset = end;
        }
        Ok(())
    }

    /// Pauses cleaning after a failed read, so that the following batches do not all wait for a failing device.
    fn pause(&mut self, error: &io::Error) {
        tracing::warn!(%error, "failed to read the oldest log file for cleaning; will retry");
        self.paused_until = Some(Instant::now() + limits::STORE_MAINTENANCE_INTERVAL);
    }

    /// Advances by one entry and collects the record if it is live. Returns the length of the entry and its value.
    fn next_record(&mut self, shared: &SharedIndex, batch: &mut CleanBatch) -> io::Result<u64> {
        let Some(mut entries) = self.entries else { return Ok(0) };
        let Some(entry) = entries.next(&self.frame) else {
            self.entries = None;
            return Ok(0);
        };

        let frame_length = FrameHead::decode(&self.frame).map_or(0, |frame_length| frame_length.length());
        let offset = self.offset - frame_length + entry.offset;
        // A deletion entry is never live, so it needs no index lookup.
        let location =
            if entry.kind == EntryKind::Deleted { None } else { shared.read().location(entry.bucket, entry.key) };
        if let Some(location) =
            location.filter(|location| (location.file, u64::from(location.offset)) == (self.file, offset))
        {
            if !batch.try_reserve(location.size(entry.key)) {
                return Ok(0);
            }
            batch.relocated.extend(read_for_relocation(
                shared,
                entry.bucket,
                Key::from_slice(entry.key),
                entry.header,
            )?);
        }

        self.entries = Some(entries);
        Ok(format::ENTRY_LEN as u64 + entry.key.len() as u64 + u64::from(entry.length))
    }
}

/// Reads a record for relocation. Returns `None` if the record has been deleted, or if its value is unreadable but does
/// not count as lost yet. The file then stays in the log, while maintenance retries the value.
fn read_for_relocation(
    shared: &SharedIndex,
    bucket: Bucket,
    key: Key,
    header: HeaderLength,
) -> io::Result<Option<Relocated>> {
    let lookup = shared.read().find(bucket, &key);
    let value = match lookup {
        Lookup::Absent => return Ok(None),
        Lookup::InMemory(value, _) => Some(value),
        Lookup::Lost => None,
        Lookup::OnDisk(location, _) if shared.read_errors.is_undecided(&location) => return Ok(None),
        Lookup::OnDisk(location, file) => match shared.read_errors.read(&location, &*file) {
            Err(_) if shared.read_errors.is_undecided(&location) => return Ok(None),
            read => {
                shared.read_errors.forget(&location);
                read?
            }
        },
    };
    Ok(Some(Relocated { bucket, key, value, header }))
}
