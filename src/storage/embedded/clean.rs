//! Making room: what still counts of the oldest file is written again with the newest, a little with each batch.
//!
//! Always the oldest file, so that a deletion that is met there can be left out: nothing older is left that it could
//! hide.

use std::io;

use bytes::Bytes;

use crate::common::limits;
use crate::model::types::Bucket;
use crate::storage::embedded::disk::{DiskFile, is_media_error};
use crate::storage::embedded::format;
use crate::storage::embedded::format::{Content, Entries, Entry, FrameHead, Framing, HEAD, HeaderLength};
use crate::storage::embedded::index::Found;
use crate::storage::embedded::log::{Cleaner, Current, Log, Shared};
use crate::storage::embedded::table::Key;

/// Read at once: the head of a frame, and mostly all of its entries.
const GLANCE: u64 = 4096;

/// A record that is to be written again. `None` stands for a value that cannot be read.
pub(super) struct Moved {
    bucket: Bucket,
    key: Key,
    value: Option<Bytes>,
    header: HeaderLength,
}

impl Moved {
    pub(super) fn entry(&self) -> Entry<'_> {
        let content = self.value.as_ref().map_or(Content::Lost, |value| Content::Value(value));
        Entry { bucket: self.bucket, key: &self.key, content, header: self.header }
    }
}

/// The records that the cleaner has collected for one frame.
struct Piece {
    moved: Vec<Moved>,
    /// Bytes that the frame can still take.
    room: u64,
    /// Whether a record has been left for the next frame.
    is_full: bool,
}

impl Piece {
    /// Claims room for a record. The first record always fits, because it can start a new file.
    fn claim(&mut self, bytes: u64) -> bool {
        self.is_full = bytes > self.room && !self.moved.is_empty();
        self.room = self.room.saturating_sub(bytes);
        !self.is_full
    }
}

impl Log {
    /// Scans the next `bytes` of the oldest file and returns its live records, as many as fit in `room`. The caller
    /// writes them with the next frame. If that fails, they are found again at the end of the file.
    pub(super) fn clean(&mut self, shared: &Shared, bytes: u64, room: u64) -> Vec<Moved> {
        let mut piece = Piece { moved: Vec::new(), room, is_full: false };
        let mut seen = 0;
        while seen < bytes && !piece.is_full {
            let index = shared.read();
            let newest = self.current.as_ref().map_or(self.number, Current::number);
            let Some((&file, stored)) = index.files.range(self.cleaned + 1..newest).next() else { break };

            if !stored.is_needed() {
                self.cleaned = file;
                continue;
            }
            if self.cleaner.file != file {
                self.cleaner = Cleaner { file, at: stored.framing.first_frame(), ..Cleaner::default() };
            }

            let (end, framing) = (stored.end, stored.framing);
            let disk = stored.file.clone();
            drop(index);

            if self.cleaner.entries.is_none() && self.cleaner.at >= end {
                if piece.moved.is_empty() {
                    self.cleaner.rest(shared, bytes - seen, &mut piece);
                }
                break;
            }

            let read = match self.cleaner.entries {
                None => self.cleaner.next_frame(&*disk, framing, end).map(|()| HEAD as u64),
                Some(_) => self.cleaner.next_record(shared, &mut piece),
            };
            match read {
                Ok(bytes) => seen += bytes,
                Err(error) => {
                    tracing::warn!(%error, "reading the oldest file of the storage, to use it again");
                    if self.cleaner.entries.is_none() {
                        self.cleaner.pass_over(end, &error);
                    }
                    break;
                }
            }
        }
        piece.moved
    }
}

impl Cleaner {
    /// Takes so many bytes of what the frames of the file did not tell, because some are damaged or a batch failed.
    fn rest(&mut self, shared: &Shared, bytes: u64, piece: &mut Piece) {
        if self.left.is_empty() {
            self.left = shared.read().left_in(self.file);
        }

        let mut seen = 0;
        while seen < bytes
            && let Some((bucket, key)) = self.left.pop()
        {
            seen += (format::ENTRY + key.len()) as u64;
            let index = shared.read();
            let Some(place) = index.place(bucket, &key).filter(|place| place.file == self.file) else { continue };
            let header = HeaderLength::of(index.header_bytes(bucket, &key));
            drop(index);

            if !piece.claim(place.size(&key)) {
                self.left.push((bucket, key));
                return;
            }
            seen += place.bytes() as u64;
            match read(shared, bucket, &key, &mut self.failures) {
                Ok(Some(value)) => piece.moved.push(Moved { bucket, key, value, header }),
                Ok(None) => {}
                Err(error) => tracing::warn!(%error, "reading a record of the storage's oldest file"),
            }
        }
    }

    fn next_frame(&mut self, disk: &dyn DiskFile, framing: Framing, end: u64) -> io::Result<()> {
        self.frame.resize(usize::try_from(GLANCE.min(end - self.at)).unwrap_or(HEAD), 0);
        disk.read(self.at, &mut self.frame)?;
        // What a damaged frame holds is found when all others are done.
        let head = framing.frame_head(&self.frame).filter(|head| self.at + head.length() <= end);
        let Some(head) = head else {
            self.at = end;
            return Ok(());
        };

        let seen = self.frame.len();
        let listed = HEAD + head.entries as usize;
        self.frame.resize(listed, 0);
        if listed > seen {
            disk.read(self.at + seen as u64, &mut self.frame[seen..])?;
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

    /// After a failure to read the next frame: what it holds is found without it when that goes on.
    fn pass_over(&mut self, end: u64, error: &io::Error) {
        self.failures += 1;
        if is_media_error(error) || self.failures > limits::STORE_READ_TRIES {
            self.at = end;
            self.failures = 0;
        }
    }

    /// Goes to the next record. Returns how many bytes it has.
    fn next_record(&mut self, shared: &Shared, piece: &mut Piece) -> io::Result<u64> {
        let Some(mut entries) = self.entries else { return Ok(0) };
        let Some(listed) = entries.next(&self.frame) else {
            self.entries = None;
            return Ok(0);
        };

        let head = FrameHead::decode(&self.frame).map_or(0, |head| head.length());
        let offset = self.at - head + listed.offset;
        let place = shared.read().place(listed.bucket, listed.key);
        if let Some(place) = place.filter(|place| (place.file, u64::from(place.offset)) == (self.file, offset)) {
            if !piece.claim(place.size(listed.key)) {
                return Ok(0);
            }
            let bucket = listed.bucket;
            let key = Key::from_slice(listed.key);
            if let Some(value) = read(shared, bucket, &key, &mut self.failures)? {
                piece.moved.push(Moved { bucket, key, value, header: listed.header });
            }
        }

        self.entries = Some(entries);
        Ok(format::ENTRY as u64 + listed.key.len() as u64 + u64::from(listed.length))
    }
}

/// Reads a record as it is to be written again: `None` when there is none any more, `Some(None)` when its value is
/// lost. A disk that fails to read may do better later; but one that never does must not hold up everything.
fn read(shared: &Shared, bucket: Bucket, key: &[u8], failures: &mut u32) -> io::Result<Option<Option<Bytes>>> {
    let found = shared.read().find(bucket, key);
    let read = match found {
        Found::Nothing => return Ok(None),
        Found::Value(value, _) => Ok(Some(value)),
        Found::Lost => Ok(None),
        // Giving up here is permanent, unlike in a read, so even a media error gets all its retries.
        Found::Stored(place, file) => place.read_strictly(&*file),
    };

    if read.is_err() && *failures < limits::STORE_READ_TRIES {
        *failures += 1;
        return read.map(Some);
    }
    *failures = 0;
    Ok(Some(read.unwrap_or(None)))
}
