//! The in-memory index: the key, location and header of every record, in key order. It also holds the value cache and
//! the unsynced frames.
//!
//! The index is built by applying frames in log order, first during recovery and then for each batch. A
//! [survivor file](super::survivors) changes only the locations of records.

use std::collections::BTreeMap;
use std::io;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use dynamomini_model::record;
use dynamomini_model::types::{Bucket, Partitions};

use crate::cache::Cache;
use crate::embedded::disk::{DiskFile, read_with_retries};
use crate::embedded::format;
use crate::embedded::format::{
    DecodedEntry, ENTRY_LEN, EntryCursor, EntryKind, FRAME_HEAD_LEN, FileHead, FrameHead, Framing,
};
use crate::embedded::key_file::KeyFile;
use crate::embedded::table::{EncodedLocation, Key, Row, Table};
use crate::epoch::BatchTrailer;
use crate::prefetch::Extent;
use crate::{KeyListing, ScanFilter, ScanRange, StoreSize, StoredValue, limits};

/// The position and checksum of a record's value in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Location {
    pub(crate) file: u32,
    pub(crate) offset: u32,
    pub(crate) length: u32,
    pub(super) checksum: u64,
}

/// The record data that is available when a frame is applied to the index. The frame's head and entries are always
/// available.
#[derive(Clone, Copy)]
pub(super) enum Payload<'a> {
    /// The frame includes its values. See [`StoredValue`] for `is_checked`.
    Values { is_checked: bool },
    /// Only the concatenated headers are available. They are empty if they could not be read.
    Headers(&'a [u8]),
}

/// A special value of `Location::length`. It marks a value as lost, which means that the value was unreadable when the
/// cleaner tried to relocate it.
const LOST: u32 = u32::MAX;

/// Replaces the header of a dead record while memory is tight. The record is then read from disk when it is needed.
const DEAD: &[u8] = &[0xff];
/// The time for which an expired record keeps its header. Scans judge expiry by a time that may be slightly in the past.
const COMPACTION_DELAY_MS: u64 = 10_000;
/// The number of rows that one step of compaction visits, and that a scan skips at most between two results.
const STEP_ROWS: usize = 4096;

/// The result of an index lookup.
pub(super) enum Lookup {
    Absent,
    /// The value, and whether it has been validated. See [`StoredValue`].
    InMemory(Bytes, bool),
    Lost,
    /// The value must be read from this file.
    OnDisk(Location, Arc<dyn DiskFile>),
}

/// A file that is part of the log.
pub(crate) struct LogFile {
    pub(crate) name: String,
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) framing: Framing,
    /// The offset of the end of the last frame.
    pub(super) end: u64,
    /// The bytes of live records.
    live_bytes: u64,
    /// The bytes of deletion entries.
    deletion_bytes: u64,
    /// The number of the last valid frame before this file.
    pub(super) follows: u64,
    /// The trailer of the last frame, or `None` if the file has never had a frame.
    pub(super) last_trailer: Option<BatchTrailer>,
    /// `None` if the file must be read back to build its key file.
    pub(super) key_file: Option<KeyFile>,
}

/// A frame that has been written but not yet synced.
#[derive(Clone)]
pub(super) struct UnsyncedFrame {
    pub(super) file: u32,
    pub(super) offset: u64,
    pub(super) frame: Bytes,
}

pub(crate) struct Index {
    /// One table per bucket, with the system bucket last. The tables hold each record's header, so a record can be
    /// overwritten without reading it from disk.
    buckets: Vec<Table>,
    pub(crate) files: BTreeMap<u32, LogFile>,
    /// The unsynced frames, in order. They all belong to the newest file.
    pub(super) unsynced: Vec<UnsyncedFrame>,
    pub(super) cache: Cache,
    keys: u64,
    live_bytes: u64,
    /// The estimated memory of all tables.
    memory_bytes: u64,
    /// Only every `stride`th bucket is indexed. This is 1 unless recovery has run out of memory.
    stride: usize,
    /// If set, the records that are deleted or have expired well before this time need not keep their headers.
    pub(super) compact_at: Option<u64>,
    /// The time by which all records without their headers are dead.
    compacted_until: u64,
    compaction: IndexCursor,
}

/// A position in a pass over all keys of the index.
#[derive(Default)]
pub(super) struct IndexCursor {
    table: usize,
    /// The next key to visit.
    key: Key,
}

impl LogFile {
    pub(super) fn new(name: String, file: Arc<dyn DiskFile>, head: &FileHead) -> Self {
        let FileHead { framing, follows, .. } = *head;
        let end = framing.first_frame();
        Self { name, file, framing, end, live_bytes: 0, deletion_bytes: 0, follows, last_trailer: None, key_file: None }
    }

    /// Returns the number of the last frame in this file or before it.
    pub(super) fn last_frame(&self) -> u64 {
        self.last_trailer.map_or(self.follows, |trailer| trailer.position.commits)
    }

    /// Drops the frames from offset `end` on, which have been copied to the next file. `last_frame` precedes them.
    pub(super) fn end_at(&mut self, end: u64, last_frame: u64) {
        self.end = end;
        self.deletion_bytes = self.deletion_bytes.min(end - self.framing.first_frame());
        self.key_file = None;
        if let Some(trailer) = &mut self.last_trailer {
            trailer.position.commits = last_frame;
        }
    }

    /// Drops the last frame, which must be empty. `last_frame` precedes it.
    pub(super) fn drop_empty_frame(&mut self, last_frame: u64) {
        let mut key_file = self.key_file.take();
        if let Some(key_file) = &mut key_file {
            key_file.drop_empty_frame();
        }
        self.end_at(self.end - FRAME_HEAD_LEN as u64, last_frame);
        self.key_file = key_file;
    }

    /// Accounts for frames up to the offset `end`, the last of which has this trailer.
    pub(super) fn extend_to(&mut self, end: u64, deletion_bytes: u64, trailer: BatchTrailer) {
        self.end = self.end.max(end);
        self.deletion_bytes += deletion_bytes;
        self.last_trailer = Some(trailer);
    }

    /// Returns an upper bound for the bytes of the file's deletion entries. They count as garbage.
    pub(super) fn deletion_bytes(&self) -> u64 {
        self.deletion_bytes
    }

    pub(super) fn live_bytes(&self) -> u64 {
        self.live_bytes
    }

    /// Returns the total size of the file's frames, minus the size of its live records.
    pub(super) fn garbage_bytes(&self) -> u64 {
        (self.end - self.framing.first_frame()).saturating_sub(self.live_bytes)
    }

    /// Returns whether the file contains any live record.
    pub(super) fn has_live_records(&self) -> bool {
        self.live_bytes > 0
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
            live_bytes: 0,
            memory_bytes: 0,
            stride: 1,
            compact_at: None,
            compacted_until: 0,
            compaction: IndexCursor::default(),
        }
    }

    /// Applies the frame that starts at `frame_offset` in a file.
    pub(super) fn apply_frame(
        &mut self,
        file: u32,
        frame_offset: u64,
        head: &FrameHead,
        frame: &[u8],
        mut payload: Payload<'_>,
    ) {
        let Some(metadata) = frame.get(..FRAME_HEAD_LEN + head.entries_len as usize) else { return };
        let (mut entries, mut ahead) = (EntryCursor::new(head), EntryCursor::new(head));
        if matches!(payload, Payload::Values { .. }) {
            let keys = std::iter::from_fn(|| ahead.next(metadata)).map(|entry| (entry.bucket, entry.key));
            self.cache.prefetch(keys, Extent::Header);
        }
        let mut deletion_bytes = 0;
        while let Some(entry) = entries.next(metadata) {
            let (value, header) = match &mut payload {
                Payload::Values { is_checked } => {
                    let value = entry.value(frame).filter(|value| !value.is_empty());
                    (value.zip(Some(*is_checked)), value.map(|value| &value[..entry.header_bytes()]))
                }
                Payload::Headers(headers) => (None, headers.split_off(..entry.header_bytes())),
            };

            match entry.kind {
                EntryKind::Deleted => {
                    deletion_bytes += (ENTRY_LEN + entry.key.len()) as u64;
                    self.remove(entry.bucket, entry.key);
                }
                EntryKind::Value => self.put((file, frame_offset), &entry, value, header.unwrap_or_default()),
                EntryKind::Lost => self.put((file, frame_offset), &entry, None, &[]),
            }
        }

        if let Some(log_file) = self.files.get_mut(&file) {
            log_file.extend_to(frame_offset + head.length(), deletion_bytes, head.trailer);
        }
    }

    /// Points the records in a frame of a survivor file at that frame, unless they have changed since they were copied.
    pub(super) fn adopt_frame(&mut self, file: u32, frame_offset: u64, head: &FrameHead, metadata: &[u8]) {
        let mut header = Vec::new();
        let mut entries = EntryCursor::new(head);
        while let Some(entry) = entries.next(metadata) {
            let row = table_index(&self.buckets, entry.bucket).and_then(|table| self.buckets[table].get(entry.key));
            // Every change since the copying is in a later file.
            let Some(row) = row.filter(|row| Location::decode(row.location).file < file) else { continue };
            debug_assert!(entry.kind != EntryKind::Deleted, "a deletion entry is copied only while its key is absent");
            header.clear();
            if entry.kind == EntryKind::Value {
                debug_assert_eq!(Location::decode(row.location).checksum, entry.checksum, "a copy equals its original");
                header.extend_from_slice(row.header);
            }
            self.put((file, frame_offset), &entry, None, &header);
        }
    }

    /// Adds a frame that has been written at `frame_offset` to the key file of its log file.
    pub(super) fn collect_keys(&mut self, file: u32, frame_offset: u64, head: &FrameHead, frame: &[u8]) {
        let key_files = self.files.values().filter_map(|log_file| log_file.key_file.as_ref());
        let pending_bytes: usize = key_files.map(KeyFile::pending_bytes).sum();
        let Some(log_file) = self.files.get_mut(&file) else { return };
        if pending_bytes > limits::STORE_PENDING_KEYS_MAX {
            log_file.key_file = None;
        } else if let Some(key_file) = &mut log_file.key_file {
            key_file.add(frame_offset, head, frame);
        }
    }

    fn put(
        &mut self,
        (file, frame_offset): (u32, u64),
        entry: &DecodedEntry<'_>,
        value: Option<(&[u8], bool)>,
        header: &[u8],
    ) {
        // `FRAME_MAX` and the maximum file length keep offsets within 32 bits.
        let offset = u32::try_from(frame_offset + entry.offset).unwrap_or(u32::MAX);
        let length = if entry.kind == EntryKind::Lost { LOST } else { entry.length };
        let location = Location { file, offset, length, checksum: entry.checksum };
        let Some(bucket) = table_index(&self.buckets, entry.bucket) else { return };
        let kept = if self.compaction_time().is_some_and(|wall_ms| is_dead(header, wall_ms)) { DEAD } else { header };
        let row = Row { key: entry.key, location: &location.encode(), header: kept };
        if self.stride > 1 && (!bucket.is_multiple_of(self.stride) || entry.bucket == Bucket::SYSTEM) {
            return;
        }
        let old = self.update_table(bucket, |table| table.insert(row)).map(|old| Location::decode(&old));
        let is_unchanged = old.is_some_and(|old| (old.length, old.checksum) == (length, location.checksum));

        // If the same value was only relocated or written again, leave its cache entry alone.
        if !is_unchanged {
            match value.filter(|_| !is_valueless(header, &location)) {
                Some((value, is_checked)) => self.cache.put(entry.bucket, entry.key, value, is_checked),
                None if old.is_some() => self.cache.remove(entry.bucket, entry.key),
                None => {}
            }
        }

        let size = location.size(entry.key);
        match old {
            Some(old) => subtract_live(&mut self.files, &mut self.live_bytes, &old, entry.key),
            None => self.keys += 1,
        }

        self.live_bytes += size;
        if let Some(log_file) = self.files.get_mut(&file) {
            log_file.live_bytes += size;
            debug_assert!(log_file.live_bytes <= self.live_bytes, "the total includes the live bytes of every file");
        }
    }

    fn update_table<T>(&mut self, position: usize, update: impl FnOnce(&mut Table) -> T) -> T {
        let table = &mut self.buckets[position];
        self.memory_bytes -= table.memory_bytes();
        let result = update(table);
        self.memory_bytes += table.memory_bytes();
        result
    }

    /// Returns the estimated memory of the keys, locations and headers.
    pub(super) fn memory_bytes(&self) -> u64 {
        self.memory_bytes
    }

    /// Drops half of the indexed buckets, unless only one is left. Afterwards the index is incomplete, and must be used
    /// only for [`Self::extrapolated_memory_bytes`].
    pub(super) fn halve_sample(&mut self) {
        if self.stride >= self.buckets.len() - 1 {
            return;
        }
        self.stride *= 2;
        // The system bucket is dropped too, because it is not representative of the others.
        let (stride, system) = (self.stride, self.buckets.len() - 1);
        for position in (0..=system).filter(|position| !position.is_multiple_of(stride) || *position == system) {
            self.update_table(position, std::mem::take);
        }
    }

    /// Estimates the memory that the index would take with all buckets.
    pub(super) fn extrapolated_memory_bytes(&self) -> u64 {
        self.memory_bytes.saturating_mul(self.stride as u64)
    }

    fn remove(&mut self, bucket: Bucket, key: &[u8]) {
        self.cache.remove(bucket, key);
        let Some(bucket) = table_index(&self.buckets, bucket) else { return };
        let Some(old) = self.update_table(bucket, |table| table.remove(key)) else { return };
        self.keys -= 1;
        subtract_live(&mut self.files, &mut self.live_bytes, &Location::decode(&old), key);
        debug_assert!(self.keys > 0 || self.live_bytes == 0, "an empty index has no live bytes");
    }

    /// Returns a record's header instead of its value. For a short record, the header is the whole value.
    pub(super) fn header(&self, bucket: Bucket, key: &[u8]) -> Option<StoredValue> {
        let Row { location, header, .. } = self.row(bucket, key)?;
        (!header.is_empty()).then(|| StoredValue {
            value: Some(Bytes::copy_from_slice(header)),
            is_checked: true,
            is_header: header.len() < Location::decode(location).bytes(),
        })
    }

    /// Returns the length of a record's header, or 0 if it has none.
    pub(super) fn header_bytes(&self, bucket: Bucket, key: &[u8]) -> usize {
        self.row(bucket, key).map_or(0, |row| row.header.len())
    }

    fn row(&self, bucket: Bucket, key: &[u8]) -> Option<Row<'_>> {
        let row = self.buckets[table_index(&self.buckets, bucket)?].get(key)?;
        Some(if row.header == DEAD { Row { header: &[], ..row } } else { row })
    }

    /// Returns the time by which a record must be dead to lose its header, or `None` if all headers are kept. Also records
    /// that headers may be dropped by that time.
    fn compaction_time(&mut self) -> Option<u64> {
        let wall_ms = self.compact_at?.saturating_sub(COMPACTION_DELAY_MS);
        self.compacted_until = self.compacted_until.max(wall_ms);
        Some(wall_ms)
    }

    /// Drops the headers of some dead records, if [`Self::compact_at`] is set. Returns whether a pass over the index has
    /// ended.
    pub(super) fn compact_step(&mut self) -> bool {
        let Some(wall_ms) = self.compaction_time() else { return true };
        let mut cursor = std::mem::take(&mut self.compaction);
        for (bucket, key) in
            self.keys_where(&mut cursor, STEP_ROWS, |row| is_worth_compacting(row) && is_dead(row.header, wall_ms))
        {
            if let Some((table, location)) = table_index(&self.buckets, bucket).zip(self.location(bucket, &key)) {
                self.update_table(table, |table| {
                    table.insert(Row { key: &key, location: &location.encode(), header: DEAD })
                });
            }
        }
        self.compaction = cursor;
        self.compaction.table == 0 && self.compaction.key.is_empty()
    }

    /// Looks up a record, using the cache if possible.
    pub(super) fn find(&self, bucket: Bucket, key: &[u8]) -> Lookup {
        if let Some(StoredValue { value: Some(value), is_checked, .. }) = self.cache.get(bucket, key) {
            return Lookup::InMemory(value, is_checked);
        }
        let Some(Row { location, header, .. }) = self.row(bucket, key) else { return Lookup::Absent };
        match Location::decode(location) {
            location if location.length == 0 => Lookup::InMemory(Bytes::new(), false),
            location if is_valueless(header, &location) => Lookup::InMemory(Bytes::copy_from_slice(header), false),
            location => self.lookup_at(&location),
        }
    }

    fn lookup_at(&self, location: &Location) -> Lookup {
        if location.length == LOST {
            return Lookup::Lost;
        }
        if let Some(value) = self.unsynced_value(location) {
            return Lookup::InMemory(value, false);
        }

        match self.files.get(&location.file) {
            Some(log_file) => Lookup::OnDisk(*location, log_file.file.clone()),
            None => Lookup::Lost,
        }
    }

    /// Looks up a record without using the cache.
    pub(super) fn find_stored(&self, bucket: Bucket, key: &[u8]) -> Lookup {
        self.location(bucket, key).map_or(Lookup::Absent, |location| self.lookup_at(&location))
    }

    /// Returns a value from an unsynced frame. After a failed sync, only the copy in memory can be trusted.
    pub(crate) fn unsynced_value(&self, location: &Location) -> Option<Bytes> {
        let offset = u64::from(location.offset);
        let after = self.unsynced.partition_point(|unsynced| unsynced.offset <= offset);
        let unsynced = &self.unsynced[after.checked_sub(1)?];
        let from = usize::try_from(offset - unsynced.offset).ok()?;
        let value = from..from + location.length as usize;
        (unsynced.file == location.file && value.end <= unsynced.frame.len()).then(|| unsynced.frame.slice(value))
    }

    /// Caches a value that was read from disk, unless the record has changed since.
    pub(super) fn cache_value(&mut self, bucket: Bucket, key: &[u8], read: &Location, value: &[u8]) {
        if self.location(bucket, key) == Some(*read) {
            self.cache.put(bucket, key, value, false);
        }
    }

    /// Drops the cached value and header of a corrupt record, so that the next writer notices the corruption and
    /// repairs it. Returns false, and does nothing, if the record has moved.
    pub(super) fn invalidate(&mut self, bucket: Bucket, key: &[u8], read: &Location) -> bool {
        let is_unchanged = self.location(bucket, key) == Some(*read);
        let Some(table) = table_index(&self.buckets, bucket).filter(|_| is_unchanged) else { return false };
        self.update_table(table, |table| table.insert(Row { key, location: &read.encode(), header: &[] }));
        self.cache.remove(bucket, key);
        true
    }

    /// Frees the index and closes the files.
    pub(super) fn clear(&mut self) {
        self.buckets.fill(Table::default());
        self.files = BTreeMap::new();
        self.unsynced = Vec::new();
        self.cache.clear();
        self.keys = 0;
        self.memory_bytes = 0;
        self.live_bytes = 0;
    }

    pub(crate) fn location(&self, bucket: Bucket, key: &[u8]) -> Option<Location> {
        self.row(bucket, key).map(|row| Location::decode(row.location))
    }

    /// Returns the keys of one scan page, whether more keys follow, and the number of dead records that were skipped. If
    /// the scan accepts a record's header in place of its value, the header is returned with the key.
    pub(crate) fn page(&self, range: &ScanRange) -> (Vec<(Bytes, Option<Bytes>)>, bool, usize) {
        let mut found = Vec::new();
        let mut bytes = 0;
        let mut skipped = 0;
        for Row { key, location, header } in self.rows_in(range) {
            let is_unwanted = match range.filter {
                ScanFilter::LiveHeaders(wall_ms) if header == DEAD => wall_ms >= self.compacted_until,
                ScanFilter::LiveHeaders(wall_ms) => is_dead(header, wall_ms),
                _ => false,
            };
            // Return some dead records too, so that the page ends and the caller's cursor advances.
            if is_unwanted && skipped < STEP_ROWS {
                skipped += 1;
                continue;
            }
            let (location, header) = (Location::decode(location), if header == DEAD { &[] } else { header });
            if found.len() == range.limit || bytes >= range.bytes.max(1) {
                return (found, true, skipped);
            }
            let header = range.filter.accepts_header(header, location.bytes()).then(|| Bytes::copy_from_slice(header));
            bytes += key.len() + header.as_ref().map_or(location.bytes(), Bytes::len);
            found.push((Bytes::copy_from_slice(key), header));
            if skipped == STEP_ROWS {
                return (found, true, skipped);
            }
        }
        (found, false, skipped)
    }

    pub(super) fn list_keys(&self, listing: &KeyListing) -> Vec<Bytes> {
        let KeyListing { bucket, keys, reverse, count } = listing;
        let Some(table) = table_index(&self.buckets, *bucket) else { return Vec::new() };
        let table = &self.buckets[table];
        let collect = |rows: &mut dyn Iterator<Item = Row<'_>>| {
            rows.take(*count)
                .take_while(|row| keys.contains(row.key))
                .map(|row| Bytes::copy_from_slice(row.key))
                .collect()
        };
        if *reverse {
            collect(&mut table.rows_before(keys.end.as_deref()))
        } else {
            collect(&mut table.rows_from(Bound::Included(&keys.start)))
        }
    }

    /// Returns the size of a scan page that consists of whole records.
    pub(super) fn page_bytes(&self, range: &ScanRange) -> usize {
        let mut bytes = 0;
        for row in self.rows_in(range).take(range.limit) {
            bytes += row.key.len() + Location::decode(row.location).bytes();
            if bytes >= range.bytes {
                break;
            }
        }
        bytes
    }

    /// Checks whether the keys of a scan cover more than `count` rows, live or dead.
    pub(super) fn has_more_rows(&self, range: &ScanRange, count: usize) -> bool {
        self.rows_in(range).nth(count).is_some()
    }

    fn rows_in<'a>(&'a self, range: &'a ScanRange) -> impl Iterator<Item = Row<'a>> {
        let table = table_index(&self.buckets, range.bucket).map(|position| &self.buckets[position]);
        table.into_iter().flat_map(move |table| {
            range.intervals.iter().flat_map(move |interval| {
                table
                    .rows_from(Bound::Included(&interval.start[..]))
                    .take_while(move |row| interval.ends_after(row.key))
            })
        })
    }

    /// Visits at most `max_rows` rows, starting at `cursor`, and returns the keys of the records that are stored in
    /// `file`. After the last row, the cursor returns to the start.
    pub(super) fn keys_in(&self, file: u32, cursor: &mut IndexCursor, max_rows: usize) -> Vec<(Bucket, Key)> {
        self.keys_where(cursor, max_rows, |row| Location::decode(row.location).file == file)
    }

    fn keys_where(
        &self,
        cursor: &mut IndexCursor,
        max_rows: usize,
        is_wanted: impl Fn(Row<'_>) -> bool,
    ) -> Vec<(Bucket, Key)> {
        let IndexCursor { table: first_table, key: first_key } = std::mem::take(cursor);
        let system = self.buckets.len() - 1;
        let rows = self.buckets.iter().enumerate().skip(first_table).flat_map(|(position, table)| {
            let start = if position == first_table { Bound::Included(&first_key[..]) } else { Bound::Unbounded };
            table.rows_from(start).map(move |row| (position, row))
        });

        let mut keys = Vec::new();
        for (visited, (table, row)) in rows.enumerate() {
            if visited == max_rows {
                *cursor = IndexCursor { table, key: Key::from_slice(row.key) };
                break;
            }
            if is_wanted(row) {
                let bucket = u32::try_from(table).ok().filter(|_| table != system).map_or(Bucket::SYSTEM, Bucket);
                keys.push((bucket, Key::from_slice(row.key)));
            }
        }
        keys
    }

    /// Returns the number of records and the used bytes of the log.
    pub(super) fn size(&self) -> StoreSize {
        let system = self.buckets.last().map_or(0, Table::len) as u64;
        let bytes = self.used_bytes();
        StoreSize { keys: self.keys, system, bytes, footprint: bytes }
    }

    /// Returns the bytes of live records.
    pub(super) fn live_bytes(&self) -> u64 {
        self.live_bytes
    }

    /// Returns the bytes of all frames.
    pub(super) fn used_bytes(&self) -> u64 {
        self.files.values().map(|log_file| log_file.end).sum()
    }

    /// Returns the total length of the unsynced frames.
    pub(super) fn unsynced_bytes(&self) -> usize {
        // The frames are contiguous.
        let ends = self.unsynced.first().zip(self.unsynced.last());
        ends.map_or(0, |(first, last)| usize::try_from(last.offset - first.offset).unwrap_or(0) + last.frame.len())
    }
}

impl Location {
    fn encode(&self) -> EncodedLocation {
        let mut location = EncodedLocation::default();
        location[..4].copy_from_slice(&self.file.to_le_bytes());
        location[4..8].copy_from_slice(&self.offset.to_le_bytes());
        location[8..12].copy_from_slice(&self.length.to_le_bytes());
        location[12..].copy_from_slice(&self.checksum.to_le_bytes());
        location
    }

    fn decode(location: &EncodedLocation) -> Self {
        let [f0, f1, f2, f3, o0, o1, o2, o3, l0, l1, l2, l3, checksum @ ..] = *location;
        Self {
            file: u32::from_le_bytes([f0, f1, f2, f3]),
            offset: u32::from_le_bytes([o0, o1, o2, o3]),
            length: u32::from_le_bytes([l0, l1, l2, l3]),
            checksum: u64::from_le_bytes(checksum),
        }
    }

    /// Reads the value from its file. Returns `None` if the value is corrupt.
    pub(super) fn read(&self, file: &dyn DiskFile) -> io::Result<Option<Bytes>> {
        let mut value = vec![0; self.bytes()];
        match read_with_retries(file, u64::from(self.offset), &mut value) {
            // The file has been truncated.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
            read => read.map(|()| (format::checksum(&value) == self.checksum).then(|| value.into())),
        }
    }

    /// Returns the length of the value.
    pub(crate) fn bytes(&self) -> usize {
        if self.length == LOST { 0 } else { self.length as usize }
    }

    /// Returns the bytes that the record takes in a frame.
    pub(super) fn size(&self, key: &[u8]) -> u64 {
        (ENTRY_LEN + key.len() + self.bytes()) as u64
    }
}

/// Checks whether a record has no values and its header in the index is the whole record. That is true of tombstones
/// and stripped records, which are therefore neither cached nor read from disk.
fn is_valueless(header: &[u8], location: &Location) -> bool {
    header.len() == location.bytes() && record::lifetime(header).is_some_and(|lifetime| lifetime.value_bytes == 0)
}

/// Checks whether a row's header is large enough for compaction to drop it. A page that shrinks may be copied, and the
/// allocator can take seconds to reuse the old copy. For a small saving, that would only raise the peak of memory.
fn is_worth_compacting(row: Row<'_>) -> bool {
    row.header.len() * 8 >= row.key.len()
}

/// Checks whether a header belongs to a record that is deleted or has expired by `wall_ms`.
fn is_dead(header: &[u8], wall_ms: u64) -> bool {
    record::lifetime(header).is_some_and(|lifetime| !lifetime.is_live(wall_ms))
}

fn subtract_live(files: &mut BTreeMap<u32, LogFile>, live: &mut u64, old: &Location, key: &[u8]) {
    *live -= old.size(key);
    if let Some(log_file) = files.get_mut(&old.file) {
        log_file.live_bytes -= old.size(key);
    }
}

/// Returns the index of a bucket's table, or `None` if the bucket is out of range.
fn table_index<T>(buckets: &[T], bucket: Bucket) -> Option<usize> {
    let system = buckets.len() - 1;
    if bucket == Bucket::SYSTEM { Some(system) } else { Some(bucket.0 as usize).filter(|position| *position < system) }
}

#[cfg(test)]
mod tests {
    use dynamomini_model::hash::ClusterHash;
    use dynamomini_model::types::{ClusterName, Epoch, NodeId};
    use dynamomini_model::version::{Actor, Context, NewVersion, RequestId, Siblings, Stamp};

    use super::*;
    use crate::embedded::format::HeaderLength;

    /// Writes a record with one version to the key "k", and returns the record.
    fn put_record(index: &mut Index, value: Option<&'static str>) -> Bytes {
        put_expiring(index, value, None)
    }

    fn put_expiring(index: &mut Index, value: Option<&'static str>, expires_at: Option<u64>) -> Bytes {
        let (request, stamp) = (RequestId { client: 1, sequence: 1 }, Stamp::at(1));
        let version = NewVersion { request, after: Vec::new(), stamp, expires_at, value: value.map(Bytes::from) };
        let mut state = Siblings::new();
        state.put(&Context::new(), version, Actor { node: NodeId(1), epoch: Epoch(1) }, 0);
        let bytes = record::encode(&ClusterHash::new(&ClusterName::new("demo").unwrap()), b"k", &state);

        let entry = DecodedEntry {
            bucket: Bucket(0),
            key: b"k",
            kind: EntryKind::Value,
            offset: 0,
            length: u32::try_from(bytes.len()).unwrap(),
            checksum: format::checksum(&bytes),
            header: HeaderLength::of(record::header_bytes(&bytes, &state)),
        };
        index.put((1, 0), &entry, Some((&bytes, true)), &bytes[..entry.header_bytes()]);
        bytes
    }

    #[test]
    fn compacted_record_is_listed_for_an_earlier_time() {
        let mut index = Index::new(Partitions::new(16).unwrap(), 0);
        put_expiring(&mut index, Some("v"), Some(500));
        index.compact_at = Some(500 + COMPACTION_DELAY_MS);
        while !index.compact_step() {}
        assert_eq!(index.header(Bucket(0), b"k"), None);

        let listed = |wall_ms| {
            let range = ScanRange { filter: ScanFilter::LiveHeaders(wall_ms), ..ScanRange::first(Bucket(0), 9) };
            index.page(&range).0.len()
        };
        assert_eq!([listed(499), listed(500)], [1, 0]);
    }

    #[test]
    fn long_key_keeps_its_header() {
        let row = |key| Row { key, location: &[0; 20], header: &[0; 48] };
        assert!(is_worth_compacting(row(&[0; 100])) && !is_worth_compacting(row(&[0; 2_000])));
    }

    #[test]
    fn deleted_values_leave_the_cache() {
        let mut index = Index::new(Partitions::new(16).unwrap(), 1 << 20);
        put_record(&mut index, Some("v"));
        assert!(index.cache.bytes() > 0);

        // The index has no log files, so the tombstone can only come from its row.
        let tombstone = put_record(&mut index, None);
        assert_eq!(index.cache.bytes(), 0);
        assert!(matches!(index.find(Bucket(0), b"k"), Lookup::InMemory(found, _) if found == tombstone));

        put_record(&mut index, Some("v"));
        index.remove(Bucket(0), b"k");
        assert_eq!(index.cache.bytes(), 0);
    }

    #[test]
    fn keys_in_resumes_and_wraps_around() {
        let mut index = Index::new(Partitions::new(16).unwrap(), 0);
        let mut expected = Vec::new();
        for bucket in [Bucket(0), Bucket(7), Bucket::SYSTEM] {
            for n in 0..100_u8 {
                let (key, header, file) = (&[n][..], HeaderLength::NONE, u32::from(n % 2));
                let entry =
                    DecodedEntry { bucket, key, kind: EntryKind::Value, offset: 0, length: 1, checksum: 0, header };
                index.put((file, 0), &entry, None, &[]);
                expected.extend((file == 1).then(|| (bucket, Key::from_slice(key))));
            }
        }

        let mut cursor = IndexCursor::default();
        for _ in 0..2 {
            let steps: Vec<_> = (0..10).map(|_| index.keys_in(1, &mut cursor, 30)).collect();
            assert!(steps.iter().all(|keys| keys.len() == 15));
            assert_eq!(steps.concat(), expected);
        }
    }
}
