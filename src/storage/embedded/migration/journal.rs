//! Validation of fjall's journals before the database is opened.
//!
//! fjall refuses to open if a power cut left holes in the last batch, and silently discards everything after a corrupt
//! region. This module therefore truncates the newest journal after its last complete batch, and reports whether the
//! truncation removed more than one batch.
//!
//! In the format of fjall 3, a batch is a start tag with an item count and a sequence number, the items, and an end tag
//! with a checksum of the items. Numbers are little-endian.

use std::fs::{File, OpenOptions};
use std::io::{BufReader, ErrorKind, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::{fs, io};

use xxhash_rust::xxh3::Xxh3;

const START: u8 = 1;
const ITEM: u8 = 2;
const END: u8 = 3;
const CLEAR: u8 = 4;
const MAGIC: &[u8; 4] = b"FJL\x03";
/// The bytes between an item's tag and its key: type, compression, keyspace, and the lengths of the key, the value and
/// the stored value.
const ITEM_HEADER: usize = 1 + 1 + 8 + 2 + 4 + 4;
const ZEROS: [u8; 8 * 1024] = [0; 8 * 1024];

/// The data after the last complete batch of a journal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Tail {
    /// Nothing, or only zeros.
    Clean,
    /// At most one batch, which may be a torn write.
    OneBatch,
    /// More than one batch, so a complete batch has been lost.
    Several,
}

/// Truncates the newest journal after its last complete batch.
///
/// # Errors
/// [`ErrorKind::InvalidData`] if an older journal is corrupt.
pub(super) fn trim(directory: &Path) -> io::Result<Tail> {
    let journals = journals(directory)?;
    let Some((newest, older)) = journals.split_last() else {
        return Ok(Tail::Clean);
    };

    for path in older {
        if tail(path, end_of_last_batch(path)?)? != Tail::Clean {
            let reason = format!("{} is corrupt", path.display());
            return Err(io::Error::new(ErrorKind::InvalidData, reason));
        }
    }

    let end = end_of_last_batch(newest)?;
    let tail = tail(newest, end)?;
    if tail != Tail::Clean {
        let file = OpenOptions::new().write(true).open(newest)?;
        file.set_len(end)?;
        file.sync_all()?;
    }
    Ok(tail)
}

/// Counts the journals. If `remove_unused` is set, first removes empty journals, which are left behind when the
/// creation of a database is interrupted.
pub(super) fn count(directory: &Path, remove_unused: bool) -> io::Result<usize> {
    let mut count = 0;
    for path in journals(directory)? {
        if remove_unused && tail(&path, 0)? == Tail::Clean {
            fs::remove_file(path)?;
        } else {
            count += 1;
        }
    }
    Ok(count)
}

/// Lists the journal files, oldest first.
fn journals(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "jnl") {
            let number = path.file_stem().and_then(|stem| stem.to_str()?.parse::<u64>().ok());
            found.push((number, path));
        }
    }

    found.sort();
    Ok(found.into_iter().map(|(_, path)| path).collect())
}

/// Returns the offset of the end of the last complete batch.
fn end_of_last_batch(path: &Path) -> io::Result<u64> {
    let file = File::open(path)?;
    let mut reader =
        JournalReader { remaining: file.metadata()?.len(), reader: BufReader::with_capacity(1 << 18, file), offset: 0 };
    let mut end = 0;

    loop {
        match reader.batch() {
            Ok(true) => end = reader.offset,
            Ok(false) => return Ok(end),
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(end),
            Err(error) => return Err(error),
        }
    }
}

struct JournalReader {
    reader: BufReader<File>,
    offset: u64,
    remaining: u64,
}

impl JournalReader {
    /// Reads one batch, and returns whether it is complete.
    fn batch(&mut self) -> io::Result<bool> {
        let [tag] = self.read_array()?;
        let count = u32::from_le_bytes(self.read_array()?);
        // The sequence number.
        self.read_array::<8>()?;
        if tag != START {
            return Ok(false);
        }

        let mut checksum = Xxh3::new();
        for _ in 0..count {
            let [tag] = self.read_array()?;
            checksum.update(&[tag]);
            match tag {
                ITEM => self.item(&mut checksum)?,
                CLEAR => checksum.update(&self.read_array::<8>()?),
                _ => return Ok(false),
            }
        }

        let [tag] = self.read_array()?;
        let sum = u64::from_le_bytes(self.read_array()?);
        let magic = self.read_array::<4>()?;
        Ok(tag == END && sum == checksum.digest() && magic == *MAGIC)
    }

    /// Reads the part of an item that follows its tag.
    fn item(&mut self, checksum: &mut Xxh3) -> io::Result<()> {
        let header: [u8; ITEM_HEADER] = self.read_array()?;
        checksum.update(&header);
        let [.., k0, k1, _, _, _, _, v0, v1, v2, v3] = header;
        let mut rest = u64::from(u16::from_le_bytes([k0, k1])) + u64::from(u32::from_le_bytes([v0, v1, v2, v3]));

        let mut chunk = [0; 8 * 1024];
        while rest > 0 {
            let size = usize::try_from(rest).unwrap_or(usize::MAX).min(chunk.len());
            self.fill(&mut chunk[..size])?;
            checksum.update(&chunk[..size]);
            rest -= size as u64;
        }
        Ok(())
    }

    fn read_array<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.fill(&mut bytes)?;
        Ok(bytes)
    }

    fn fill(&mut self, bytes: &mut [u8]) -> io::Result<()> {
        let size = bytes.len() as u64;
        self.remaining = self.remaining.checked_sub(size).ok_or(ErrorKind::UnexpectedEof)?;
        self.reader.read_exact(bytes)?;
        self.offset += size;
        Ok(())
    }
}

/// Classifies the bytes after `end`. Zeros are preallocated space.
fn tail(path: &Path, end: u64) -> io::Result<Tail> {
    let mut file = File::open(path)?;
    file.seek(SeekFrom::Start(end))?;
    let mut reader = BufReader::with_capacity(1 << 18, file);

    let mut tail = Tail::Clean;
    let mut has_seen_batch_end = false;
    let mut last = [0; MAGIC.len()];
    let mut chunk = ZEROS;

    loop {
        let size = reader.read(&mut chunk)?;
        if size == 0 {
            return Ok(tail);
        }
        if chunk[..size] == ZEROS[..size] {
            last.fill(0);
            continue;
        }

        for byte in chunk[..size].iter().copied() {
            if byte != 0 {
                tail = if has_seen_batch_end { Tail::Several } else { Tail::OneBatch };
            }
            last.rotate_left(1);
            last[MAGIC.len() - 1] = byte;
            has_seen_batch_end |= last == *MAGIC;
        }
    }
}
