//! The encoding of log files. A file starts with a file head, which is followed by frames. Each frame holds one batch
//! of writes.
//!
//! This module does no I/O. Decoding terminates without a panic on any input.
//!
//! Each stored key starts with its keyspace and a zero byte. Numbers are little-endian, and checksums are 64-bit XXH3
//! unless stated otherwise.
//!
//! A log file starts with two copies of its head, at offsets 0 and 4096:
//!
//! | Offset | Size | Field |
//! |--:|--:|---|
//! | 0 | 7 | `DMSTORE` |
//! | 7 | 1 | Format version, 3 |
//! | 8 | 8 | Checksum of the rest of the head |
//! | 16 | 8 | File number. A reused file gets a new one. |
//! | 24 | 8 | Number of the oldest file that is part of the log |
//! | 32 | 8 | Number of the last valid frame before this file |
//! | 40 | 2 | Length of the owner |
//! | 42 | 2 | Number of gaps |
//! | 44 | 16 | Random salt |
//! | 60 | | Owner: node, cluster and partition count, as text |
//! | | 16 each | Gaps: the numbers of the frames before and after a range of missing frames |
//!
//! Frames follow from offset 8192, each aligned to 8 bytes. A frame consists of a head, its entries, and their values
//! in the same order. The head is:
//!
//! | Offset | Size | Field |
//! |--:|--:|---|
//! | 0 | 8 | SipHash-1-3, keyed with the salt, of the frame's offset and the XXH3 of the rest of the head and the entries |
//! | 8 | 4 | Marker: the first 4 bytes of the salt |
//! | 12 | 4 | Total length of the entries |
//! | 16 | 8 | Frame number |
//! | 24 | 8 | Number of the previous frame |
//! | 32 | 8 | Number of the last frame that is known to be on disk |
//! | 40 | 8 | Storage epoch |
//! | 48 | 8 | Number of times that the store has been opened |
//! | 56 | 4 | Total length of the values |
//! | 60 | 4 | Flags: 1 for a clean shutdown, 2 if every batch is synced |
//!
//! Each entry is:
//!
//! | Offset | Size | Field |
//! |--:|--:|---|
//! | 0 | 8 | Checksum of the value |
//! | 8 | 4 | Bucket |
//! | 12 | 4 | Length of the value |
//! | 16 | 2 | Length of the key |
//! | 18 | 1 | Type: 1 for a value, 2 for a deletion, 3 if the value was unreadable during cleaning |
//! | 19 | 1 | Length of the record's header in units of 16 bytes, rounded up, or 0. It includes 4 bytes of values that exceed 4 KiB. |
//! | 20 | | Key |
//!
//! Files are reused, so old values lie beyond the end of the log, and recovery has to search through values to get past
//! a corrupt frame. The salt ensures that bytes from a client never pass as a frame, even if they are a copy of a log.
//!
//! # Format 2
//!
//! Format 2 has no salt. Its file heads are at offsets 0 and 2048, with the owner at offset 44 and ending in
//! `, storage format 2`. Frames start at 4096, their marker is `DMF2`, and their checksum is a plain XXH3.
//!
//! A client that knows the epoch and the frame numbers can forge such a frame in two cases: the file is corrupt, or its
//! writer has crashed exactly at the forged frame's offset. A clean shutdown before the upgrade rules out the second
//! case.

use dynamomini_model::types::{Bucket, Epoch};
use siphasher::sip::SipHasher13;
use xxhash_rust::xxh3::xxh3_64;

use crate::epoch::{BatchTrailer, StoragePosition};

/// The offset of the first frame in a file of the current format. The two blocks before it each hold a copy of the file
/// head.
pub(crate) const FIRST_FRAME_OFFSET: u64 = 2 * BLOCK as u64;
/// The size of a block in bytes. A disk or page cache error affects whole blocks.
pub(crate) const BLOCK: usize = 4096;
/// The length of a frame's head.
pub(crate) const FRAME_HEAD_LEN: usize = 64;
/// The length of an entry, excluding its key and value.
pub(crate) const ENTRY_LEN: usize = 20;
/// Frames start at multiples of this value, which speeds up the search for a frame.
pub(crate) const ALIGNMENT: u64 = ALIGNMENT_USIZE as u64;
const ALIGNMENT_USIZE: usize = 8;
/// Header lengths are rounded up to a multiple of this size. The length then fits in one byte, and an updated header
/// usually fits in the same index row.
const HEADER_STEP: usize = 16;

/// The format that this program writes. It also reads format 2; format 1 was a fjall database.
pub(crate) const VERSION: u8 = 3;
const UNSALTED_VERSION: u8 = 2;
const FILE_MAGIC: &[u8; 7] = b"DMSTORE";
const UNSALTED_MARKER: [u8; 4] = *b"DMF2";
/// Format 2 appends this text to the store identity (`owner`) in a file head.
pub(crate) const UNSALTED_OWNER_SUFFIX: &str = ", storage format 2";
/// The length of the fixed fields at the start of a file head. In format 3 these fields are followed by the salt. In
/// format 2 they are followed by the store identity (`owner`).
const FILE_HEAD_LEN: usize = 44;
const SALT_LEN: usize = 16;
/// `GAPS_MAX` and `OWNER_MAX` keep a file head within one 512-byte sector, which a disk writes atomically.
const GAPS_MAX: usize = 8;
const OWNER_MAX: usize = 512 - FILE_HEAD_LEN - SALT_LEN - GAPS_MAX * GAP_LEN;
const GAP_LEN: usize = 16;
const FLAG_CLEAN: u32 = 1;
const FLAG_SYNCED: u32 = 2;

/// A range of missing frames, given as the numbers of the frames before and after it. Both numbers are kept so that
/// recovery can detect when a known gap has grown.
pub(crate) type Gap = (u64, u64);

/// A random secret that is generated for each new log file. It never leaves the node.
pub(crate) type Salt = [u8; SALT_LEN];

/// The way in which a file's frames are told apart from other bytes, such as stale frames or the contents of a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Framing {
    /// Format 2: a plain checksum. A value can contain bytes that pass as a frame.
    Unsalted,
    /// Format 3: a checksum that is keyed with the file's salt and covers the frame's offset.
    Salted(Salt),
}

impl Framing {
    /// Returns the offset of the file's first frame.
    pub(crate) fn first_frame(self) -> u64 {
        match self {
            Self::Unsalted => BLOCK as u64,
            Self::Salted(_) => FIRST_FRAME_OFFSET,
        }
    }

    /// Returns the offsets of the two copies of the file head.
    pub(crate) fn head_offsets(self) -> [usize; 2] {
        match self {
            Self::Unsalted => [0, BLOCK / 2],
            Self::Salted(_) => [0, BLOCK],
        }
    }

    /// Sets the marker and the checksum of an encoded frame, for storing the frame at `offset` in this file.
    pub(crate) fn seal(self, frame: &mut [u8], offset: u64) {
        let Some(head) = FrameHead::decode(frame) else { return };
        frame[8..12].copy_from_slice(&self.marker());
        let checksum = self.checksum(offset, &frame[8..FRAME_HEAD_LEN + head.entries_len as usize]);
        frame[..8].copy_from_slice(&checksum.to_le_bytes());
    }

    /// Decodes a frame head if the bytes contain this file's marker. The head may still be corrupt or forged until
    /// [`Self::verify`] has accepted it.
    pub(crate) fn frame_head(self, bytes: &[u8]) -> Option<FrameHead> {
        if array(bytes, 8)? == self.marker() { FrameHead::decode(bytes) } else { None }
    }

    /// Checks whether a frame's head and entries were sealed for this file and offset. Values have their own checksums.
    pub(crate) fn verify(self, offset: u64, head_and_entries: &[u8]) -> bool {
        let stored = array(head_and_entries, 0).map(u64::from_le_bytes);
        head_and_entries.len() >= FRAME_HEAD_LEN && stored == Some(self.checksum(offset, &head_and_entries[8..]))
    }

    /// Returns the marker that identifies a frame head. In format 3 the marker is secret, so that a client cannot store
    /// a value that contains a fake frame head. Such a fake head could make recovery compute a checksum over a large
    /// range.
    fn marker(self) -> [u8; 4] {
        match self {
            Self::Unsalted => UNSALTED_MARKER,
            Self::Salted([a, b, c, d, ..]) => [a, b, c, d],
        }
    }

    fn checksum(self, offset: u64, bytes: &[u8]) -> u64 {
        let digest = xxh3_64(bytes);
        match self {
            Self::Unsalted => digest,
            // XXH3 is not collision-resistant against an adversary, even with a seed, so use SipHash with the salt as
            // its key.
            Self::Salted(salt) => {
                SipHasher13::new_with_key(&salt).hash([offset.to_le_bytes(), digest.to_le_bytes()].as_flattened())
            }
        }
    }
}

/// The head of a log file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FileHead {
    /// The file's sequence number. A reused file gets a new, higher number.
    pub(crate) number: u32,
    /// The number of the oldest file that is still part of the log.
    pub(crate) oldest: u32,
    /// The number of the last valid frame before this file.
    pub(crate) follows: u64,
    /// The known ranges of missing frames.
    pub(crate) gaps: Vec<Gap>,
    /// The identity of the store.
    pub(crate) owner: String,
    pub(crate) framing: Framing,
}

/// The result of decoding the start of a file.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum FileStart {
    /// A valid file head.
    Head(FileHead),
    /// A file head with a newer format version.
    NewerFormat(u8),
    /// The file is preallocated but has never been used as a log file.
    Unused,
    /// Neither copy of the head is valid.
    Corrupt,
}

impl FileHead {
    /// Encodes the bytes that precede the file's first frame.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let (version, salt, owner) = match &self.framing {
            Framing::Unsalted => (UNSALTED_VERSION, &[][..], format!("{}{UNSALTED_OWNER_SUFFIX}", self.owner)),
            Framing::Salted(salt) => (VERSION, &salt[..], self.owner.clone()),
        };
        let owner = &owner.as_bytes()[..owner.len().min(OWNER_MAX)];
        let gaps = &self.gaps[self.gaps.len().saturating_sub(GAPS_MAX)..];

        let mut head = Vec::with_capacity(512);
        head.extend_from_slice(FILE_MAGIC);
        head.push(version);
        head.extend_from_slice(&[0; 8]);
        head.extend_from_slice(&u64::from(self.number).to_le_bytes());
        head.extend_from_slice(&u64::from(self.oldest).to_le_bytes());
        head.extend_from_slice(&self.follows.to_le_bytes());
        for length in [owner.len(), gaps.len()] {
            head.extend_from_slice(&u16::try_from(length).unwrap_or(0).to_le_bytes());
        }

        head.extend_from_slice(salt);
        head.extend_from_slice(owner);
        for (before, after) in gaps {
            head.extend_from_slice(&before.to_le_bytes());
            head.extend_from_slice(&after.to_le_bytes());
        }
        let checksum = xxh3_64(&head[16..]).to_le_bytes();
        head[8..16].copy_from_slice(&checksum);

        let offsets = self.framing.head_offsets();
        let mut block = vec![0; 2 * offsets[1]];
        for offset in offsets {
            block[offset..offset + head.len()].copy_from_slice(&head);
        }
        block
    }
}

impl FileStart {
    /// Decodes the first [`FIRST_FRAME_OFFSET`] bytes of a file.
    pub(crate) fn decode(bytes: &[u8]) -> Self {
        let copy_at = |offset: usize| {
            file_head(bytes.get(offset..)?).filter(|head| head.framing.head_offsets().contains(&offset))
        };
        if let Some(head) = [0, BLOCK, BLOCK / 2].into_iter().find_map(copy_at) {
            return Self::Head(head);
        }
        // Check only the first block. In format 2, frames may have reached the second block before the file head was
        // written.
        if bytes.iter().take(BLOCK).all(|byte| *byte == 0) {
            return Self::Unused;
        }

        let version = bytes.strip_prefix(FILE_MAGIC).and_then(|rest| rest.first().copied());
        if let Some(version) = version.filter(|version| *version > VERSION) {
            return Self::NewerFormat(version);
        }

        // A file joins the log only after both copies of its head were written. If the place of the second copy is still
        // empty in both formats, a failed write has left part of the first copy in a spare file.
        let is_torn = bytes.get(BLOCK / 2..2 * BLOCK).is_some_and(|rest| rest.iter().all(|byte| *byte == 0));
        if is_torn { Self::Unused } else { Self::Corrupt }
    }
}

fn file_head(copy: &[u8]) -> Option<FileHead> {
    let (framing, owner_at, suffix) = match *copy.strip_prefix(FILE_MAGIC)?.first()? {
        UNSALTED_VERSION => (Framing::Unsalted, FILE_HEAD_LEN, UNSALTED_OWNER_SUFFIX),
        VERSION => (Framing::Salted(array(copy, FILE_HEAD_LEN)?), FILE_HEAD_LEN + SALT_LEN, ""),
        _ => return None,
    };

    let owner = owner_at..owner_at + usize::from(u16::from_le_bytes(array(copy, 40)?));
    let gaps = owner.end..owner.end + GAP_LEN * usize::from(u16::from_le_bytes(array(copy, 42)?));
    let head = copy.get(..gaps.end)?;
    if u64::from_le_bytes(array(copy, 8)?) != xxh3_64(&head[16..]) {
        return None;
    }

    Some(FileHead {
        number: u32::try_from(u64::from_le_bytes(array(head, 16)?)).ok()?,
        oldest: u32::try_from(u64::from_le_bytes(array(head, 24)?)).ok()?,
        follows: u64::from_le_bytes(array(head, 32)?),
        gaps: head[gaps].chunks_exact(GAP_LEN).filter_map(gap).collect(),
        owner: str::from_utf8(&head[owner]).ok()?.strip_suffix(suffix)?.to_owned(),
        framing,
    })
}

fn gap(bytes: &[u8]) -> Option<Gap> {
    Some((u64::from_le_bytes(array(bytes, 0)?), u64::from_le_bytes(array(bytes, 8)?)))
}

/// The head of a frame. The frame's number is `trailer.position.commits`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FrameHead {
    /// The store's position after this frame.
    pub(crate) trailer: BatchTrailer,
    /// The number of the previous frame.
    pub(crate) previous: u64,
    /// The last frame that was known to be on disk when this frame was written.
    pub(crate) durable: u64,
    /// The total length of the entries.
    pub(crate) entries_len: u32,
    /// The total length of the values, which follow the entries.
    pub(crate) values_len: u32,
}

impl FrameHead {
    pub(crate) fn number(&self) -> u64 {
        self.trailer.position.commits
    }

    /// Returns the length of the frame, including padding.
    pub(crate) fn length(&self) -> u64 {
        (FRAME_HEAD_LEN as u64 + u64::from(self.entries_len) + u64::from(self.values_len)).next_multiple_of(ALIGNMENT)
    }

    /// Decodes the head of a frame without checking it. For bytes from disk, use [`Framing::frame_head`].
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let number = |offset| Some(u64::from_le_bytes(array(bytes, offset)?));
        let flags = u32::from_le_bytes(array(bytes, 60)?);
        let position = StoragePosition { epoch: Epoch(number(40)?), opens: number(48)?, commits: number(16)? };

        Some(Self {
            trailer: BatchTrailer { position, clean: flags & FLAG_CLEAN != 0, synced: flags & FLAG_SYNCED != 0 },
            previous: number(24)?,
            durable: number(32)?,
            entries_len: u32::from_le_bytes(array(bytes, 12)?),
            values_len: u32::from_le_bytes(array(bytes, 56)?),
        })
    }
}

/// The content of an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Content<'a> {
    Value(&'a [u8]),
    /// The record was deleted.
    Deleted,
    /// The record exists, but its value was unreadable when the cleaner relocated it.
    Lost,
}

/// A record to be written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Entry<'a> {
    pub(crate) bucket: Bucket,
    pub(crate) key: &'a [u8],
    pub(crate) content: Content<'a>,
    pub(crate) header: HeaderLength,
}

/// The length of a value's *header*. The header is a prefix of the value. It holds all the metadata needed to overwrite
/// the record.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct HeaderLength(u8);

impl HeaderLength {
    /// The value has no header.
    pub(crate) const NONE: Self = Self(0);

    /// Rounds `bytes` up to an encodable length. A header that is too long is treated as absent.
    pub(crate) fn of(bytes: usize) -> Self {
        u8::try_from(bytes.div_ceil(HEADER_STEP)).map_or(Self::NONE, Self)
    }
}

/// An entry decoded from a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DecodedEntry<'a> {
    pub(crate) bucket: Bucket,
    pub(crate) key: &'a [u8],
    pub(crate) kind: EntryKind,
    /// The offset of the value from the start of the frame.
    pub(crate) offset: u64,
    pub(crate) length: u32,
    pub(crate) checksum: u64,
    pub(crate) header: HeaderLength,
}

impl DecodedEntry<'_> {
    /// Returns the length of the value's prefix that contains the header.
    pub(crate) fn header_bytes(&self) -> usize {
        (usize::from(self.header.0) * HEADER_STEP).min(self.length as usize)
    }

    /// Returns the value, if `frame` includes its values.
    pub(crate) fn value<'a>(&self, frame: &'a [u8]) -> Option<&'a [u8]> {
        frame.get(usize::try_from(self.offset).ok()?..)?.get(..self.length as usize)
    }
}

/// The encoded type of an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EntryKind {
    Value = 1,
    Deleted = 2,
    Lost = 3,
}

pub(crate) fn checksum(value: &[u8]) -> u64 {
    xxh3_64(value)
}

/// The maximum length of a frame. File offsets must fit in 32 bits.
pub(crate) const FRAME_MAX: u64 = 3 << 30;

/// Returns an upper bound for the length of a frame with these entries.
pub(crate) fn length<'a>(entries: impl Iterator<Item = Entry<'a>>) -> u64 {
    let value = |content| if let Content::Value(value) = content { value.len() } else { 0 };
    let bytes: u64 = entries.map(|entry| (ENTRY_LEN + entry.key.len() + value(entry.content)) as u64).sum();
    FRAME_HEAD_LEN as u64 + bytes + ALIGNMENT
}

/// Encodes a frame: the head, the entries and the values. Its length must not exceed [`FRAME_MAX`]. The frame is not
/// valid until it has been passed to [`Framing::seal`].
pub(crate) fn frame<'a>(
    trailer: &BatchTrailer,
    previous: u64,
    durable: u64,
    entries: impl Iterator<Item = Entry<'a>> + Clone,
) -> Vec<u8> {
    let mut frame = Vec::with_capacity(usize::try_from(length(entries.clone())).unwrap_or(0));
    frame.resize(FRAME_HEAD_LEN, 0);

    for Entry { bucket, key, content, header } in entries.clone() {
        let (kind, checksum, length) = match content {
            Content::Value(value) => (EntryKind::Value, checksum(value), value.len()),
            Content::Deleted => (EntryKind::Deleted, 0, 0),
            Content::Lost => (EntryKind::Lost, 0, 0),
        };
        frame.extend_from_slice(&checksum.to_le_bytes());
        frame.extend_from_slice(&bucket.0.to_le_bytes());
        frame.extend_from_slice(&length_to_u32(length).to_le_bytes());
        frame.extend_from_slice(&u16::try_from(key.len()).unwrap_or(0).to_le_bytes());
        frame.extend_from_slice(&[kind as u8, header.0]);
        frame.extend_from_slice(key);
    }

    let values_at = frame.len();
    for entry in entries {
        if let Content::Value(value) = entry.content {
            frame.extend_from_slice(value);
        }
    }

    let flags = if trailer.clean { FLAG_CLEAN } else { 0 } | if trailer.synced { FLAG_SYNCED } else { 0 };
    let position = trailer.position;
    frame[12..16].copy_from_slice(&length_to_u32(values_at - FRAME_HEAD_LEN).to_le_bytes());
    for (offset, number) in
        [(16, position.commits), (24, previous), (32, durable), (40, position.epoch.0), (48, position.opens)]
    {
        frame[offset..offset + 8].copy_from_slice(&number.to_le_bytes());
    }

    let values = length_to_u32(frame.len() - values_at);
    frame[56..60].copy_from_slice(&values.to_le_bytes());
    frame[60..64].copy_from_slice(&flags.to_le_bytes());
    frame.resize(frame.len().next_multiple_of(ALIGNMENT_USIZE), 0);
    frame
}

/// Converts a length within a frame. [`FRAME_MAX`] ensures that it fits.
fn length_to_u32(length: usize) -> u32 {
    u32::try_from(length).unwrap_or(u32::MAX)
}

/// A resumable cursor over the entries of a frame.
#[derive(Debug, Clone, Copy)]
pub(crate) struct EntryCursor {
    /// The offset of the next entry.
    offset: usize,
    /// The offset of the next entry's value.
    value_offset: u64,
}

impl EntryCursor {
    /// Creates a cursor at the first entry of a frame.
    pub(crate) fn new(head: &FrameHead) -> Self {
        Self { offset: FRAME_HEAD_LEN, value_offset: FRAME_HEAD_LEN as u64 + u64::from(head.entries_len) }
    }

    /// Returns the next entry, or `None` at the end or if the bytes are malformed.
    pub(crate) fn next<'a>(&mut self, head_and_entries: &'a [u8]) -> Option<DecodedEntry<'a>> {
        let entry = head_and_entries.get(self.offset..)?;
        let length = u32::from_le_bytes(array(entry, 12)?);
        let key = ENTRY_LEN..ENTRY_LEN + usize::from(u16::from_le_bytes(array(entry, 16)?));
        let kind = match entry.get(18)? {
            1 => EntryKind::Value,
            2 => EntryKind::Deleted,
            3 => EntryKind::Lost,
            _ => return None,
        };

        let decoded = DecodedEntry {
            bucket: Bucket(u32::from_le_bytes(array(entry, 8)?)),
            key: entry.get(key.clone())?,
            kind,
            offset: self.value_offset,
            length,
            checksum: u64::from_le_bytes(array(entry, 0)?),
            header: HeaderLength(*entry.get(19)?),
        };

        self.offset += key.end;
        self.value_offset += u64::from(length);
        Some(decoded)
    }
}

fn array<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..offset + N)?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::{any, prop_assert_eq, proptest};

    use super::*;

    const TRAILER: BatchTrailer = BatchTrailer {
        position: StoragePosition { epoch: Epoch(0x0102), opens: 3, commits: 0x0405 },
        clean: false,
        synced: true,
    };

    const SALTED: Framing = Framing::Salted(*b"0123456789abcdef");

    fn entries() -> [Entry<'static>; 3] {
        let header = HeaderLength::NONE;
        [
            Entry { bucket: Bucket(7), key: b"key", content: Content::Value(b"value"), header },
            Entry { bucket: Bucket::SYSTEM, key: b"k", content: Content::Deleted, header },
            Entry { bucket: Bucket(8), key: b"l", content: Content::Lost, header },
        ]
    }

    fn hex(bytes: &[u8]) -> String {
        bytes.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    fn file_head_with(framing: Framing) -> FileHead {
        FileHead { number: 9, oldest: 4, follows: 0x0404, gaps: vec![(5, 7)], owner: "n1".to_owned(), framing }
    }

    #[test]
    fn format_3_bytes_are_stable() {
        let head = file_head_with(SALTED);
        let block = head.encode();
        assert_eq!(
            hex(&block[..78]),
            concat!(
                "444d53544f5245036ef14861aea2ac480900000000000000040000000000000004040000000000000200010030313233",
                "3435363738396162636465666e3105000000000000000700000000000000"
            )
        );
        assert_eq!((block.len(), &block[..512]), (8192, &block[4096..4608]));
        assert_eq!(FileStart::decode(&block), FileStart::Head(head));

        // Only the checksum and the marker differ from format 2.
        let mut frame = frame(&TRAILER, 0x0403, 0x0402, entries().into_iter());
        SALTED.seal(&mut frame, 8192);
        assert_eq!(hex(&frame[..12]), "13dbb027fda92f4e30313233");
    }

    #[test]
    fn frame_is_valid_only_in_its_file_and_at_its_offset() {
        let mut frame = frame(&TRAILER, 1, 0, std::iter::empty());
        SALTED.seal(&mut frame, FIRST_FRAME_OFFSET);
        assert!(SALTED.verify(FIRST_FRAME_OFFSET, &frame));
        assert!(!SALTED.verify(FIRST_FRAME_OFFSET + ALIGNMENT, &frame));
        assert!(!Framing::Salted(*b"0123456789abcdeF").verify(FIRST_FRAME_OFFSET, &frame));
        assert!(!Framing::Unsalted.verify(FIRST_FRAME_OFFSET, &frame));
    }

    #[test]
    fn format_2_bytes_are_stable() {
        let head = file_head_with(Framing::Unsalted);
        let block = head.encode();
        assert_eq!(
            hex(&block[..80]),
            concat!(
                "444d53544f5245027cd4c1c2f612af5c090000000000000004000000000000000404000000000000140001006e312c20",
                "73746f7261676520666f726d6174203205000000000000000700000000000000"
            )
        );
        assert_eq!((block.len(), &block[..512]), (4096, &block[2048..2560]));
        assert_eq!(FileStart::decode(&block), FileStart::Head(head));
        let mut frame = frame(&TRAILER, 0x0403, 0x0402, entries().into_iter());
        Framing::Unsalted.seal(&mut frame, 4096);
        assert_eq!(
            hex(&frame),
            concat!(
                "977b84fff887bc3e444d4632410000000504000000000000030400000000000002040000000000000201000000000000",
                "03000000000000000500000002000000f0f09d9b267ed5870700000005000000030001006b65790000000000000000ff",
                "ffffff00000000010002006b00000000000000000800000000000000010003006c76616c75650000",
            )
        );
    }

    #[test]
    fn header_length_is_rounded_up_and_capped_by_value() {
        for (header, value, byte, kept) in [(0, 99, 0, 0), (17, 99, 2, 32), (17, 20, 2, 20), (4081, 5000, 0, 0)] {
            let content = Content::Value(&vec![7; value]);
            let entry = Entry { bucket: Bucket(7), key: b"key", content, header: HeaderLength::of(header) };
            let frame = frame(&TRAILER, 1, 0, [entry].into_iter());
            let decoded = EntryCursor::new(&FrameHead::decode(&frame).unwrap()).next(&frame).unwrap();
            assert_eq!((frame[FRAME_HEAD_LEN + 19], decoded.header_bytes()), (byte, kept));
        }
    }

    #[test]
    fn torn_head_leaves_spare_file_unused() {
        let head =
            FileHead { number: 2, oldest: 1, follows: 7, gaps: Vec::new(), owner: "n1".to_owned(), framing: SALTED };
        let encoded = head.encode();
        for written in 0..encoded.len() {
            let mut torn = encoded.clone();
            torn[written..].fill(0);
            assert!(matches!(FileStart::decode(&torn), FileStart::Unused | FileStart::Head(_)), "{written} bytes");
        }

        let mut corrupt = encoded;
        [20, BLOCK + 20].into_iter().for_each(|offset| corrupt[offset] ^= 1);
        assert!(matches!(FileStart::decode(&corrupt), FileStart::Corrupt));
    }

    #[test]
    fn frame_round_trips_and_detects_any_corrupt_byte() {
        let mut encoded = frame(&TRAILER, 1, 0, entries().into_iter());
        SALTED.seal(&mut encoded, FIRST_FRAME_OFFSET);
        let head = FrameHead::decode(&encoded).unwrap();
        assert_eq!((head.trailer, head.previous, head.durable, head.length()), (TRAILER, 1, 0, encoded.len() as u64));
        let metadata = &encoded[..FRAME_HEAD_LEN + usize::try_from(head.entries_len).unwrap()];
        assert!(SALTED.verify(FIRST_FRAME_OFFSET, metadata));
        let mut cursor = EntryCursor::new(&head);
        let mut found = Vec::new();
        while let Some(entry) = cursor.next(metadata) {
            let value = &encoded[usize::try_from(entry.offset).unwrap()..][..entry.length as usize];
            found.push((entry.bucket, entry.key, entry.kind, value, entry.checksum));
        }
        let expected = [
            (Bucket(7), &b"key"[..], EntryKind::Value, &b"value"[..], checksum(b"value")),
            (Bucket::SYSTEM, b"k", EntryKind::Deleted, b"", 0),
            (Bucket(8), b"l", EntryKind::Lost, b"", 0),
        ];
        assert_eq!(found, expected);
        for at in 0..metadata.len() {
            let mut corrupted = metadata.to_vec();
            corrupted[at] ^= 1;
            assert!(!SALTED.verify(FIRST_FRAME_OFFSET, &corrupted), "byte {at}");
        }

        for framing in [Framing::Unsalted, SALTED] {
            let head = file_head_with(framing);
            let mut block = head.encode();
            block[20] ^= 1;
            assert_eq!(FileStart::decode(&block), FileStart::Head(head), "the second copy was not used");
            block[framing.head_offsets()[1] + 20] ^= 1;
            assert_eq!(FileStart::decode(&block), FileStart::Corrupt);
        }
    }

    proptest! {
        #[test]
        fn decoding_arbitrary_bytes_terminates(bytes in proptest::collection::vec(any::<u8>(), 0..300), shift in 0..20usize) {
            let mut corrupted = frame(&TRAILER, 1, 0, entries().into_iter());
            for (at, byte) in bytes.iter().enumerate() {
                let at = (at * 7 + shift) % corrupted.len();
                corrupted[at] = *byte;
            }
            for bytes in [&bytes, &corrupted] {
                FileStart::decode(bytes);
                if let Some(head) = FrameHead::decode(bytes) {
                    let mut entries = EntryCursor::new(&head);
                    let count = std::iter::from_fn(|| entries.next(bytes)).count();
                    prop_assert_eq!(count.min(bytes.len() / ENTRY_LEN), count);
                }
            }
        }
    }
}
