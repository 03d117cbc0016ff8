//! The log cleaner. It copies the live records of the oldest file to the newest, a few with each batch.
//!
//! The cleaner always works on the oldest file. It can therefore drop the deletion entries that it finds there: no
//! older file remains whose records they would have to hide.

use std::io;

use bytes::Bytes;

use crate::common::limits;
use crate::model::types::Bucket;
use crate::storage::embedded::disk::{DiskFile, is_media_error};
use crate::storage::embedded::format;
use crate::storage::embedded::format::{Content, Entries, Entry, FrameHead, Framing, HEAD, HeaderLength};
use crate::storage::embedded::index::Lookup;
use crate::storage::embedded::log::{Cleaner, Current, Log, SharedIndex};
use crate::storage::embedded::table::Key;

/// The size of the first read of a frame. It covers the head and usually all entries.
const READ_AHEAD: u64 = 4096;
/// The index rows that one step visits in search of records that the frames did not reveal.
const SEARCH_ROWS: usize = 16_384;

/// A live record to be copied forward. Its value is `None` if it is unreadable.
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
    /// Bytes that the frame can still take.
    space: u64,
    /// Whether a record has been left for the next frame.
    is_full: bool,
}

impl CleanBatch {
    /// Claims space for a record. The first record always fits, because it can start a new file.
    fn claim(&mut self, bytes: u64) -> bool {
        self.is_full = bytes > self.space && !self.relocated.is_empty();
        self.space = self.space.saturating_sub(bytes);
        !self.is_full
    }
}

impl Log {
    /// Scans the next `bytes` of the oldest file and returns its live records, as many as fit in `space`. The caller
    /// writes them with the next frame. If that fails, they are found again at the end of the file.
    pub(super) fn clean(&mut self, shared: &SharedIndex, bytes: u64, space: u64) -> Vec<Relocated> {
        let mut batch = CleanBatch { relocated: Vec::new(), space, is_full: false };
        let mut scanned = 0;
        while scanned < bytes && !batch.is_full {
            let index = shared.read();
            let newest = self.current.as_ref().map_or(self.number, Current::number);
            let Some((&file, log_file)) = index.files.range(self.cleaned + 1..newest).next() else { break };

            if !log_file.is_needed() {
                self.cleaned = file;
                continue;
            }
            if self.cleaner.file != file {
                self.cleaner = Cleaner { file, at: log_file.framing.first_frame(), ..Cleaner::default() };
            }

            let (end, framing) = (log_file.end, log_file.framing);
            let disk = log_file.file.clone();
            drop(index);

            if self.cleaner.entries.is_none() && self.cleaner.at >= end {
                if batch.relocated.is_empty() {
                    self.cleaner.collect_remaining(shared, bytes - scanned, &mut batch);
                }
                break;
            }

            let read = match self.cleaner.entries {
                None => self.cleaner.next_frame(&*disk, framing, end).map(|()| HEAD as u64),
                Some(_) => self.cleaner.next_record(shared, &mut batch),
            };
            match read {
                Ok(bytes) => scanned += bytes,
                Err(error) => {
                    tracing::warn!(%error, "failed to read the oldest log file for cleaning; will retry");
                    if self.cleaner.entries.is_none() {
                        self.cleaner.on_read_error(end, &error);
                    }
                    break;
                }
            }
        }
        batch.relocated
    }
}

impl Cleaner {
    /// Collects up to `bytes` of the live records that the pass over the frames missed, because a frame is corrupt or a
    /// batch failed.
    fn collect_remaining(&mut self, shared: &SharedIndex, bytes: u64, batch: &mut CleanBatch) {
        if self.missed.is_empty() {
            self.missed = shared.read().keys_in(self.file, &mut self.search, SEARCH_ROWS);
        }

        let mut scanned = 0;
        while scanned < bytes
            && let Some((bucket, key)) = self.missed.pop()
        {
            scanned += (format::ENTRY + key.len()) as u64;
            let index = shared.read();
            let Some(location) = index.location(bucket, &key).filter(|location| location.file == self.file) else {
                continue;
            };
            let header = HeaderLength::of(index.header_bytes(bucket, &key));
            drop(index);

            if !batch.claim(location.size(&key)) {
                self.missed.push((bucket, key));
                return;
            }
            scanned += location.bytes() as u64;
            match read(shared, bucket, &key, &mut self.failures) {
                Ok(Some(value)) => batch.relocated.push(Relocated { bucket, key, value, header }),
                Ok(None) => {}
                Err(error) => tracing::warn!(%error, "failed to read a record for cleaning; will retry"),
            }
        }
    }

    fn next_frame(&mut self, disk: &dyn DiskFile, framing: Framing, end: u64) -> io::Result<()> {
        self.frame.resize(usize::try_from(READ_AHEAD.min(end - self.at)).unwrap_or(HEAD), 0);
        disk.read(self.at, &mut self.frame)?;
        // Skip the rest of the file after a corrupt frame. `collect_remaining` finds its records through the index.
        let head = framing.frame_head(&self.frame).filter(|head| self.at + head.length() <= end);
        let Some(head) = head else {
            self.at = end;
            return Ok(());
        };

        let scanned = self.frame.len();
        let metadata_end = HEAD + head.entries as usize;
        self.frame.resize(metadata_end, 0);
        if metadata_end > scanned {
            disk.read(self.at + scanned as u64, &mut self.frame[scanned..])?;
        }

        if framing.verify(self.at, &self.frame) {
            self.entries = Some(Entries::new(&head));
            self.failures = 0;
            self.at += head.length();
        } else {
            // The length in a corrupt head cannot be trusted either.
            self.at = end;
        }
        Ok(())
    }

    /// Handles a failed read of a frame. If the error persists, the rest of the file is skipped, and
    /// `collect_remaining` finds its records through the index.
    fn on_read_error(&mut self, end: u64, error: &io::Error) {
        self.failures += 1;
        if is_media_error(error) || self.failures > limits::STORE_READ_TRIES {
            self.at = end;
            self.failures = 0;
        }
    }

    /// Advances by one entry and collects the record if it is live. Returns the length of the entry and its value.
    fn next_record(&mut self, shared: &SharedIndex, batch: &mut CleanBatch) -> io::Result<u64> {
        let Some(mut entries) = self.entries else { return Ok(0) };
        let Some(entry) = entries.next(&self.frame) else {
            self.entries = None;
            return Ok(0);
        };

        let head = FrameHead::decode(&self.frame).map_or(0, |head| head.length());
        let offset = self.at - head + entry.offset;
        let location = shared.read().location(entry.bucket, entry.key);
        if let Some(location) =
            location.filter(|location| (location.file, u64::from(location.offset)) == (self.file, offset))
        {
            if !batch.claim(location.size(entry.key)) {
                return Ok(0);
            }
            let bucket = entry.bucket;
            let key = Key::from_slice(entry.key);
            if let Some(value) = read(shared, bucket, &key, &mut self.failures)? {
                batch.relocated.push(Relocated { bucket, key, value, header: entry.header });
            }
        }

        self.entries = Some(entries);
        Ok(format::ENTRY as u64 + entry.key.len() as u64 + u64::from(entry.length))
    }
}

/// Reads a record for relocation. Returns `None` if it has been deleted, and `Some(None)` if its value is lost. A
/// failed read is retried a limited number of times, so that a permanent error cannot block cleaning.
fn read(shared: &SharedIndex, bucket: Bucket, key: &[u8], failures: &mut u32) -> io::Result<Option<Option<Bytes>>> {
    let found = shared.read().find(bucket, key);
    let read = match found {
        Lookup::Absent => return Ok(None),
        Lookup::InMemory(value, _) => Ok(Some(value)),
        Lookup::Lost => Ok(None),
        // Giving up here is permanent, unlike in a read, so even a media error gets all its retries.
        Lookup::OnDisk(location, file) => location.read_strictly(&*file),
    };

    if read.is_err() && *failures < limits::STORE_READ_TRIES {
        *failures += 1;
        return read.map(Some);
    }
    *failures = 0;
    Ok(Some(read.unwrap_or(None)))
}
