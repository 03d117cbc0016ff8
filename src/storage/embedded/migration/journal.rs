//! The journals of an old database, looked through before it is opened.
//!
//! fjall calls itself broken when a power cut left holes in the batch that was being written, and forgets without a
//! word what lies behind a damaged place. So the newest journal is cut here behind its last whole batch, and the caller
//! is told when that lost more than one.
//!
//! The format is that of fjall's third version: a batch is a start position with a count and a sequence number, that
//! many items, and an end position with a checksum over the items; numbers are little-endian.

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
/// Between an item's position and its key: type, compression, keyspace, and the lengths of key, value and stored value.
const ITEM_HEADER: usize = 1 + 1 + 8 + 2 + 4 + 4;
const ZEROS: [u8; 8 * 1024] = [0; 8 * 1024];

/// What lay behind the last whole batch of the newest journal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Tail {
    /// Nothing.
    Clean,
    /// What may be one batch that was being written.
    OneBatch,
    /// More than that: something that had been written whole is gone.
    Several,
}

/// Cuts the newest journal behind its last whole batch.
///
/// # Errors
/// [`ErrorKind::InvalidData`] when an older journal, which was complete once, is not whole.
pub(super) fn trim(directory: &Path) -> io::Result<Tail> {
    let journals = journals(directory)?;
    let Some((newest, older)) = journals.split_last() else {
        return Ok(Tail::Clean);
    };

    for path in older {
        if tail(path, walk(path)?)? != Tail::Clean {
            let reason = format!("{} has a damaged place", path.display());
            return Err(io::Error::new(ErrorKind::InvalidData, reason));
        }
    }

    let end = walk(newest)?;
    let tail = tail(newest, end)?;
    if tail != Tail::Clean {
        let file = OpenOptions::new().write(true).open(newest)?;
        file.set_len(end)?;
        file.sync_all()?;
    }
    Ok(tail)
}

/// Number of journals. Those that nothing was ever written to may be removed first: a creation that did not get far
/// leaves one.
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

/// The journal files, oldest first.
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

/// Where the last whole batch ends.
fn walk(path: &Path) -> io::Result<u64> {
    let file = File::open(path)?;
    let mut walker = Walker { left: file.metadata()?.len(), reader: BufReader::with_capacity(1 << 18, file), at: 0 };
    let mut end = 0;

    loop {
        match walker.batch() {
            Ok(true) => end = walker.at,
            Ok(false) => return Ok(end),
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(end),
            Err(error) => return Err(error),
        }
    }
}

struct Walker {
    reader: BufReader<File>,
    at: u64,
    left: u64,
}

impl Walker {
    /// Reads one batch. Returns whether there is a whole one.
    fn batch(&mut self) -> io::Result<bool> {
        let [position] = self.take()?;
        let count = u32::from_le_bytes(self.take()?);
        // The sequence number.
        self.take::<8>()?;
        if position != START {
            return Ok(false);
        }

        let mut checksum = Xxh3::new();
        for _ in 0..count {
            let [position] = self.take()?;
            checksum.update(&[position]);
            match position {
                ITEM => self.item(&mut checksum)?,
                CLEAR => checksum.update(&self.take::<8>()?),
                _ => return Ok(false),
            }
        }

        let [position] = self.take()?;
        let sum = u64::from_le_bytes(self.take()?);
        let magic = self.take::<4>()?;
        Ok(position == END && sum == checksum.digest() && magic == *MAGIC)
    }

    /// Reads an item behind its position.
    fn item(&mut self, checksum: &mut Xxh3) -> io::Result<()> {
        let header: [u8; ITEM_HEADER] = self.take()?;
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

    fn take<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.fill(&mut bytes)?;
        Ok(bytes)
    }

    fn fill(&mut self, bytes: &mut [u8]) -> io::Result<()> {
        let size = bytes.len() as u64;
        self.left = self.left.checked_sub(size).ok_or(ErrorKind::UnexpectedEof)?;
        self.reader.read_exact(bytes)?;
        self.at += size;
        Ok(())
    }
}

/// What lies behind `end`; zeros are the room that the database keeps ready.
fn tail(path: &Path, end: u64) -> io::Result<Tail> {
    let mut file = File::open(path)?;
    file.seek(SeekFrom::Start(end))?;
    let mut reader = BufReader::with_capacity(1 << 18, file);

    let mut tail = Tail::Clean;
    let mut ended = false;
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
                tail = if ended { Tail::Several } else { Tail::OneBatch };
            }
            last.rotate_left(1);
            last[MAGIC.len() - 1] = byte;
            ended |= last == *MAGIC;
        }
    }
}
