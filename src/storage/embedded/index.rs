//! Where each record lies: all keys in memory, in order, with their headers, and of the values those that were used
//! lately or are not on disk yet.
//!
//! It learns what it knows from frames alone, in the order in which they were written: at the start those that are read
//! back, later each batch. It reads no file.

use std::collections::BTreeMap;
use std::io;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;

use crate::model::types::{Bucket, Partitions};
use crate::storage::cache::Cache;
use crate::storage::embedded::disk::{DiskFile, is_media_error, read_with_retries};
use crate::storage::embedded::format;
use crate::storage::embedded::format::{ENTRY, Entries, FileHead, FrameHead, Framing, HEAD, Kind, Listed};
use crate::storage::embedded::table::{Key, Location, Row, Table};
use crate::storage::{Held, ScanRange, StoreSize};

/// Where a record's value is, and what it must be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Place {
    pub(crate) file: u32,
    pub(crate) offset: u32,
    pub(crate) length: u32,
    pub(super) checksum: u64,
}

/// What a frame comes with beside its head and entries.
#[derive(Clone, Copy)]
pub(super) enum Beside<'a> {
    /// Its values, and as [`Held`] says whether they were checked.
    Values { is_checked: bool },
    /// The headers of its values, one behind the other; none if they could not be read.
    Headers(&'a [u8]),
}

/// The length of a value that could not be read when its file was used again.
const LOST: u32 = u32::MAX;

/// What is known of a record without asking the disk.
pub(super) enum Found {
    Nothing,
    /// With whether it need not be checked, see [`Held`].
    Value(Bytes, bool),
    Lost,
    /// It has to be read.
    Stored(Place, Arc<dyn DiskFile>),
}

/// A file of the log.
pub(crate) struct Stored {
    pub(crate) name: String,
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) framing: Framing,
    /// Where its last frame ends.
    pub(super) end: u64,
    /// Bytes of its records that count.
    live: u64,
    /// Number of the last frame before it that counts.
    pub(super) follows: u64,
    /// Whether its keys are in a file of their own.
    pub(super) listed: bool,
}

/// A frame that a power cut may take.
#[derive(Clone)]
pub(super) struct Unsynced {
    pub(super) file: u32,
    pub(super) at: u64,
    pub(super) frame: Bytes,
}

pub(crate) struct Index {
    /// One table per bucket, with the system bucket last. The headers in them let a record be overwritten without being
    /// read.
    buckets: Vec<Table>,
    pub(crate) files: BTreeMap<u32, Stored>,
    /// All of them are in the newest file, or were to be.
    pub(super) unsynced: Vec<Unsynced>,
    cache: Cache,
    keys: u64,
    live: u64,
}

impl Stored {
    pub(super) fn new(name: String, file: Arc<dyn DiskFile>, head: &FileHead) -> Self {
        let FileHead { framing, follows, .. } = *head;
        Self { name, file, framing, end: framing.first_frame(), live: 0, follows, listed: false }
    }

    pub(super) fn live(&self) -> u64 {
        self.live
    }

    /// Returns the bytes of its frames that are not live records.
    pub(super) fn garbage(&self) -> u64 {
        (self.end - self.framing.first_frame()).saturating_sub(self.live)
    }

    /// Whether any record in it counts.
    pub(super) fn is_needed(&self) -> bool {
        self.live > 0
    }
}

impl Index {
    pub(super) fn new(buckets: Partitions, cache_bytes: usize) -> Self {
        Self {
            buckets: vec![Table::default(); buckets.count() as usize + 1],
            files: BTreeMap::new(),
            unsynced: Vec::new(),
            cache: Cache::new(cache_bytes),
            keys: 0,
            live: 0,
        }
    }

    /// Learns what a frame says that lies at this place.
    pub(super) fn learn(&mut self, file: u32, at: u64, head: &FrameHead, frame: &[u8], mut beside: Beside<'_>) {
        let Some(listed) = frame.get(..HEAD + head.entries as usize) else { return };
        let mut entries = Entries::new(head);
        while let Some(entry) = entries.next(listed) {
            let (value, header) = match &mut beside {
                Beside::Values { is_checked } => {
                    let value = entry.value(frame).filter(|value| !value.is_empty());
                    (value.zip(Some(*is_checked)), value.map(|value| &value[..entry.header_bytes()]))
                }
                Beside::Headers(headers) => (None, headers.split_off(..entry.header_bytes())),
            };

            match entry.kind {
                Kind::Deleted => self.remove(entry.bucket, entry.key),
                Kind::Value => self.put((file, at), &entry, value, header.unwrap_or_default()),
                Kind::Lost => self.put((file, at), &entry, None, &[]),
            }
        }

        if let Some(stored) = self.files.get_mut(&file) {
            stored.end = stored.end.max(at + head.length());
        }
    }

    fn put(&mut self, (file, at): (u32, u64), entry: &Listed<'_>, value: Option<(&[u8], bool)>, header: &[u8]) {
        // Frames are no longer than places are wide.
        let offset = u32::try_from(at + entry.offset).unwrap_or(u32::MAX);
        let length = if entry.kind == Kind::Lost { LOST } else { entry.length };
        let place = Place { file, offset, length, checksum: entry.checksum };
        let Some(bucket) = list_index(&self.buckets, entry.bucket) else { return };
        let row = Row { key: entry.key, location: &place.encode(), header };
        let old = self.buckets[bucket].insert(row).map(|old| Place::decode(&old));
        let same = old.is_some_and(|old| (old.length, old.checksum) == (length, place.checksum));

        // What was only moved, or written again, is not remembered for longer than before.
        if !same {
            match value {
                Some((value, is_checked)) => self.cache.put(entry.bucket, entry.key, value, is_checked),
                None if old.is_some() => self.cache.forget(entry.bucket, entry.key),
                None => {}
            }
        }

        let size = place.size(entry.key);
        match old {
            Some(old) => drop_live(&mut self.files, &mut self.live, &old, entry.key),
            None => self.keys += 1,
        }

        self.live += size;
        if let Some(stored) = self.files.get_mut(&file) {
            stored.live += size;
        }
    }

    fn remove(&mut self, bucket: Bucket, key: &[u8]) {
        self.cache.forget(bucket, key);
        let Some(bucket) = list_index(&self.buckets, bucket) else { return };
        let Some(old) = self.buckets[bucket].remove(key) else { return };
        self.keys -= 1;
        drop_live(&mut self.files, &mut self.live, &Place::decode(&old), key);
    }

    /// The header of a record in place of its value; of a short one that is all of it.
    pub(super) fn header(&self, bucket: Bucket, key: &[u8]) -> Option<Held> {
        let Row { location, header, .. } = self.row(bucket, key)?;
        (!header.is_empty()).then(|| Held {
            value: Some(Bytes::copy_from_slice(header)),
            is_checked: true,
            is_header: header.len() < Place::decode(location).bytes(),
        })
    }

    /// How long a record's header is; 0 where it has none.
    pub(super) fn header_bytes(&self, bucket: Bucket, key: &[u8]) -> usize {
        self.row(bucket, key).map_or(0, |row| row.header.len())
    }

    fn row(&self, bucket: Bucket, key: &[u8]) -> Option<Row<'_>> {
        self.buckets[list_index(&self.buckets, bucket)?].get(key)
    }

    /// What is known of a record.
    pub(super) fn find(&self, bucket: Bucket, key: &[u8]) -> Found {
        if let Some(Held { value: Some(value), is_checked, .. }) = self.cache.get(bucket, key) {
            return Found::Value(value, is_checked);
        }
        match self.place(bucket, key) {
            None => Found::Nothing,
            Some(place) if place.length == 0 => Found::Value(Bytes::new(), false),
            Some(place) => self.stored(&place),
        }
    }

    fn stored(&self, place: &Place) -> Found {
        if place.length == LOST {
            return Found::Lost;
        }
        if let Some(value) = self.not_on_disk(place) {
            return Found::Value(value, false);
        }

        match self.files.get(&place.file) {
            Some(stored) => Found::Stored(*place, stored.file.clone()),
            None => Found::Lost,
        }
    }

    /// What is known of a record without asking the memory for recent values.
    pub(super) fn find_stored(&self, bucket: Bucket, key: &[u8]) -> Found {
        self.place(bucket, key).map_or(Found::Nothing, |place| self.stored(&place))
    }

    /// The value of a record that may not be on disk yet: of that, memory alone is believed.
    pub(crate) fn not_on_disk(&self, place: &Place) -> Option<Bytes> {
        let offset = u64::from(place.offset);
        let behind = self.unsynced.partition_point(|unsynced| unsynced.at <= offset);
        let unsynced = &self.unsynced[behind.checked_sub(1)?];
        let from = usize::try_from(offset - unsynced.at).ok()?;
        let value = from..from + place.length as usize;
        (unsynced.file == place.file && value.end <= unsynced.frame.len()).then(|| unsynced.frame.slice(value))
    }

    /// Keeps the value of a record that was read, if the record still has this place.
    pub(super) fn keep(&mut self, bucket: Bucket, key: &[u8], read: &Place, value: &[u8]) {
        if self.place(bucket, key) == Some(*read) {
            self.cache.put(bucket, key, value, false);
        }
    }

    /// Forgets what memory knows of a value that the disk has lost, so that whoever writes the record anew repairs it.
    /// Returns whether the record still has this place.
    pub(super) fn forget(&mut self, bucket: Bucket, key: &[u8], read: &Place) -> bool {
        let is_unchanged = self.place(bucket, key) == Some(*read);
        let Some(table) = list_index(&self.buckets, bucket).filter(|_| is_unchanged) else { return false };
        self.buckets[table].insert(Row { key, location: &read.encode(), header: &[] });
        self.cache.forget(bucket, key);
        true
    }

    /// Forgets everything, and closes the files.
    pub(super) fn clear(&mut self) {
        self.buckets.fill(Table::default());
        self.files = BTreeMap::new();
        self.unsynced = Vec::new();
        self.cache.clear();
        self.keys = 0;
        self.live = 0;
    }

    /// Where a record lies.
    pub(super) fn place(&self, bucket: Bucket, key: &[u8]) -> Option<Place> {
        self.row(bucket, key).map(|row| Place::decode(row.location))
    }

    /// The records of a page, and whether there are more behind it.
    pub(crate) fn page(&self, range: &ScanRange) -> (Vec<(Bytes, Place)>, bool) {
        let Some(bucket) = list_index(&self.buckets, range.bucket) else { return (Vec::new(), false) };
        let lower = match &range.after {
            Some(after) => Bound::Excluded(&after[..]),
            None => Bound::Included(&range.prefix[..]),
        };

        let mut found = Vec::new();
        let mut bytes = 0;
        let rows = self.buckets[bucket].rows_from(lower).take_while(|row| row.key.starts_with(&range.prefix));
        for Row { key, location, .. } in rows {
            let place = Place::decode(location);
            if found.len() == range.limit || bytes >= range.bytes.max(1) {
                return (found, true);
            }
            bytes += key.len() + place.bytes();
            found.push((Bytes::copy_from_slice(key), place));
        }
        (found, false)
    }

    /// The records that still are in this file.
    pub(super) fn left_in(&self, file: u32) -> Vec<(Bucket, Key)> {
        let hints = self.buckets.len() - 1;
        let bucket =
            |at: usize| if at == hints { Bucket::SYSTEM } else { Bucket(u32::try_from(at).unwrap_or(u32::MAX)) };
        let of = |(at, table): (usize, &Table)| {
            let here = table.rows_from(Bound::Unbounded).filter(|row| Place::decode(row.location).file == file);
            here.map(|row| (bucket(at), Key::from_slice(row.key))).collect::<Vec<_>>()
        };
        self.buckets.iter().enumerate().flat_map(of).collect()
    }

    /// How many records there are, and the bytes of the files that hold them.
    pub(super) fn size(&self) -> StoreSize {
        let system = self.buckets.last().map_or(0, Table::len) as u64;
        StoreSize { keys: self.keys, system, bytes: self.used() }
    }

    /// Bytes of records that count.
    pub(super) fn live(&self) -> u64 {
        self.live
    }

    /// Bytes of all frames.
    pub(super) fn used(&self) -> u64 {
        self.files.values().map(|stored| stored.end).sum()
    }

    /// Bytes of frames that are in memory because a power cut may take them.
    pub(super) fn unsynced_bytes(&self) -> usize {
        // They lie one behind the other.
        let ends = self.unsynced.first().zip(self.unsynced.last());
        ends.map_or(0, |(first, last)| usize::try_from(last.at - first.at).unwrap_or(0) + last.frame.len())
    }
}

impl Place {
    fn encode(&self) -> Location {
        let mut location = Location::default();
        location[..4].copy_from_slice(&self.file.to_le_bytes());
        location[4..8].copy_from_slice(&self.offset.to_le_bytes());
        location[8..12].copy_from_slice(&self.length.to_le_bytes());
        location[12..].copy_from_slice(&self.checksum.to_le_bytes());
        location
    }

    fn decode(location: &Location) -> Self {
        let [f0, f1, f2, f3, o0, o1, o2, o3, l0, l1, l2, l3, checksum @ ..] = *location;
        Self {
            file: u32::from_le_bytes([f0, f1, f2, f3]),
            offset: u32::from_le_bytes([o0, o1, o2, o3]),
            length: u32::from_le_bytes([l0, l1, l2, l3]),
            checksum: u64::from_le_bytes(checksum),
        }
    }

    /// Reads the value from its file. Returns `None` if the value is corrupt or lies in an unreadable block.
    pub(super) fn read(&self, file: &dyn DiskFile) -> io::Result<Option<Bytes>> {
        match self.read_strictly(file) {
            Err(error) if is_media_error(&error) => Ok(None),
            read => read,
        }
    }

    /// Like [`Self::read`], but returns the error for an unreadable block.
    pub(super) fn read_strictly(&self, file: &dyn DiskFile) -> io::Result<Option<Bytes>> {
        let mut value = vec![0; self.bytes()];
        match read_with_retries(file, u64::from(self.offset), &mut value) {
            // The file is shorter than it was.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
            read => read.map(|()| (format::checksum(&value) == self.checksum).then(|| value.into())),
        }
    }

    /// Bytes of the value.
    pub(crate) fn bytes(&self) -> usize {
        if self.length == LOST { 0 } else { self.length as usize }
    }

    /// Returns the bytes that the record takes in a frame.
    pub(super) fn size(&self, key: &[u8]) -> u64 {
        (ENTRY + key.len() + self.bytes()) as u64
    }
}

fn drop_live(files: &mut BTreeMap<u32, Stored>, live: &mut u64, old: &Place, key: &[u8]) {
    *live -= old.size(key);
    if let Some(stored) = files.get_mut(&old.file) {
        stored.live -= old.size(key);
    }
}

/// Where a bucket is in the list. No cluster has the others.
fn list_index<T>(buckets: &[T], bucket: Bucket) -> Option<usize> {
    let hints = buckets.len() - 1;
    if bucket == Bucket::SYSTEM { Some(hints) } else { Some(bucket.0 as usize).filter(|at| *at < hints) }
}
