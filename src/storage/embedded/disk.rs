//! What the embedded engine asks of a disk: files that are read and written by place, and synced.
//!
//! A trait, so that the same engine runs in simulations on a disk that fails from a seed. Nothing here knows what the
//! files hold.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use crate::common::limits;
use crate::storage::embedded::format::BLOCK;
use crate::storage::files::{create_directory, remove_file, replace_file};
use crate::storage::position_file::PositionFile;

/// The error number of "Input/output error", which is the same on every Unix.
pub(crate) const EIO: i32 = 5;

/// A folder on a disk, with a small note beside it.
pub(crate) trait Disk: Send + Sync + 'static {
    /// The names of its files.
    fn names(&self) -> io::Result<Vec<String>>;
    /// Opens a file that is there, to read and write it.
    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>>;
    /// Makes an empty file in place of whatever has this name; a power cut leaves it there.
    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>>;
    /// Removes a file for good.
    fn remove(&self, name: &str) -> io::Result<()>;
    /// The note beside the folder; empty when there is none.
    fn read_note(&self) -> io::Result<Vec<u8>>;
    /// Replaces the note as a whole; it is on disk when this returns.
    fn write_note(&self, note: &[u8]) -> io::Result<()>;
    /// How long the next call is to take, where time is simulated.
    fn delay(&self) -> Duration {
        Duration::ZERO
    }
}

/// An open file.
pub(crate) trait DiskFile: Send + Sync {
    /// Its length in bytes.
    fn length(&self) -> io::Result<u64>;
    /// Returns the bytes that the disk has allocated to it, at most its length. A copy of a store may have holes in place
    /// of the preallocated zeros, and a full disk cannot write to those.
    fn allocated(&self) -> io::Result<u64> {
        self.length()
    }
    /// Fills the buffer from this place on. [`io::ErrorKind::UnexpectedEof`] says that the file ends before.
    fn read(&self, at: u64, into: &mut [u8]) -> io::Result<()>;
    /// Writes from this place on. Only a sync that succeeds makes it safe from a power cut.
    fn write(&self, at: u64, bytes: &[u8]) -> io::Result<()>;
    /// Makes what was written safe. After a failure nobody knows what of it is, and a later success says nothing about
    /// it.
    fn sync(&self) -> io::Result<()>;
    /// Gives back its room behind this length.
    fn truncate(&self, length: u64) -> io::Result<()>;
}

/// Checks whether a read failed because the stored data is bad. Disks report a bad sector as EIO, and so do btrfs and
/// ZFS when their own checksum fails.
pub(crate) fn is_media_error(error: &io::Error) -> bool {
    error.raw_os_error() == Some(EIO)
}

/// Reads like [`DiskFile::read`], and retries a few times after a media error.
pub(crate) fn read_with_retries(file: &dyn DiskFile, at: u64, into: &mut [u8]) -> io::Result<()> {
    for _ in 0..limits::STORE_MEDIA_ERROR_RETRIES {
        match file.read(at, into) {
            Err(error) if is_media_error(&error) => {}
            result => return result,
        }
    }
    file.read(at, into)
}

/// Reads a range and fills unreadable blocks with zeros, so that only the checksums that cover those blocks fail.
/// Returns the number of unreadable blocks.
pub(crate) fn read_salvaging(file: &dyn DiskFile, mut at: u64, mut into: &mut [u8]) -> io::Result<usize> {
    match file.read(at, into) {
        Err(error) if is_media_error(&error) => {}
        result => return result.map(|()| 0),
    }

    let mut unreadable = 0;
    while !into.is_empty() {
        let rest_of_block = BLOCK - usize::try_from(at % BLOCK as u64).map_err(io::Error::other)?;
        let (block, rest) = into.split_at_mut(rest_of_block.min(into.len()));
        match read_with_retries(file, at, block) {
            Err(error) if is_media_error(&error) => {
                block.fill(0);
                unreadable += 1;
            }
            result => result?,
        }
        at += block.len() as u64;
        into = rest;
    }
    Ok(unreadable)
}

/// A folder of the system's.
pub(crate) struct Folder {
    path: PathBuf,
    note: PositionFile,
}

impl Folder {
    /// The folder at this path, which is made when it is not there, and the note at the other one.
    pub(crate) fn open(path: PathBuf, note: PositionFile) -> io::Result<Self> {
        create_directory(&path)?;
        if let Some(parent) = path.parent() {
            File::open(parent)?.sync_all()?;
        }
        Ok(Self { path, note })
    }
}

impl Disk for Folder {
    fn names(&self) -> io::Result<Vec<String>> {
        fs::read_dir(&self.path)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(OpenOptions::new().read(true).write(true).open(self.path.join(name))?))
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let mut options = OpenOptions::new();
        let file = options.read(true).write(true).create(true).truncate(true).mode(0o600).open(self.path.join(name))?;
        File::open(&self.path)?.sync_all()?;
        Ok(Arc::new(file))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        remove_file(&self.path.join(name))
    }

    fn read_note(&self) -> io::Result<Vec<u8>> {
        self.note.read()
    }

    fn write_note(&self, note: &[u8]) -> io::Result<()> {
        replace_file(self.note.path(), note)
    }
}

impl DiskFile for File {
    fn length(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn allocated(&self) -> io::Result<u64> {
        // `stat` counts blocks of 512 bytes, whatever the file system's block size.
        let metadata = self.metadata()?;
        Ok(metadata.len().min(metadata.blocks().saturating_mul(512)))
    }

    fn read(&self, at: u64, into: &mut [u8]) -> io::Result<()> {
        self.read_exact_at(into, at)
    }

    fn write(&self, at: u64, bytes: &[u8]) -> io::Result<()> {
        self.write_all_at(bytes, at)
    }

    fn sync(&self) -> io::Result<()> {
        self.sync_data()
    }

    fn truncate(&self, length: u64) -> io::Result<()> {
        self.set_len(length)
    }
}
