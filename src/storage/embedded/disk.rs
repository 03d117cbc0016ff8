//! The file system interface of the embedded engine: positional reads and writes, and syncs.
//!
//! The disk is a trait so that simulations can run the same engine on a disk with injected faults.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use dynamomini_common::files::{create_directory, remove_file};
use rustix::fs::FallocateFlags;
use rustix::io::Errno;

use crate::embedded::format::{BLOCK, checksum};
use crate::error::EIO;
use crate::limits;
use crate::position_file::PositionFile;

/// The log directory, and the position file next to it.
pub(crate) trait Disk: Send + Sync + 'static {
    /// Lists the names of the files.
    fn names(&self) -> io::Result<Vec<String>>;
    /// Opens an existing file for reading and writing.
    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>>;
    /// Durably creates an empty file, replacing any file with the same name.
    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>>;
    /// Durably removes a file.
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Reads the position file. A missing file reads as empty.
    fn read_position_file(&self) -> io::Result<Vec<u8>>;
    /// Durably replaces the position file.
    fn write_position_file(&self, bytes: &[u8]) -> io::Result<()>;
    /// Returns the free space of the disk, if it is known.
    fn free_bytes(&self) -> Option<u64>;
    /// Returns the space that all files take.
    fn allocated_bytes(&self) -> io::Result<u64>;
    /// Returns an ID that is the same for all directories on one file system of one machine, if it is known.
    fn file_system_id(&self) -> Option<u64> {
        None
    }
    /// Returns the simulated latency of the next call.
    fn delay(&self) -> Duration {
        Duration::ZERO
    }
    /// Checks whether a simulated disk completes no writes at the moment.
    fn is_hung(&self) -> bool {
        false
    }
}

/// An open file.
pub(crate) trait DiskFile: Send + Sync {
    /// Returns the length in bytes.
    fn length(&self) -> io::Result<u64>;
    /// Returns the number of bytes that the disk has allocated to the file, at most its length. If a store was copied,
    /// its files may be sparse, with holes in place of the preallocated blocks. Writing to a hole fails on a full disk.
    fn allocated(&self) -> io::Result<u64> {
        self.length()
    }
    /// Extends an empty file to `length`, and allocates its blocks without writing them. They read as zeros. Fails with
    /// [`io::ErrorKind::Unsupported`] if the file system cannot do that.
    fn allocate(&self, length: u64) -> io::Result<()>;
    /// Fills the buffer, starting at `offset`. Fails with [`io::ErrorKind::UnexpectedEof`] if the file is too short.
    fn read(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()>;
    /// Like [`Self::read`], but bypasses the page cache where that is possible.
    fn read_uncached(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.read(offset, buffer)
    }
    /// Writes at `offset`. The bytes are durable only after a successful sync.
    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()>;
    /// Makes earlier writes durable. After a failure their state is unknown, even if a later sync succeeds.
    fn sync(&self) -> io::Result<()>;
    /// Truncates the file to `length`.
    fn truncate(&self, length: u64) -> io::Result<()>;
}

/// Checks whether a read may have failed because the stored data is bad. Disks report a bad sector as EIO, and so do
/// btrfs and ZFS when their own checksum fails. An outage of the device causes the same error.
pub(crate) fn is_media_error(error: &io::Error) -> bool {
    error.raw_os_error() == Some(EIO)
}

/// Checks whether the device can read any part of a log file: one of the two copies of its head, or its end.
pub(crate) fn is_reachable(file: &dyn DiskFile) -> bool {
    let Ok(length) = file.length() else { return false };
    [0, BLOCK as u64, length.saturating_sub(1)].into_iter().any(|offset| file.read_uncached(offset, &mut [0]).is_ok())
}

/// Reads like [`DiskFile::read`], and retries a few times after a media error.
pub(crate) fn read_with_retries(file: &dyn DiskFile, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
    for _ in 0..limits::STORE_MEDIA_ERROR_RETRIES {
        match file.read(offset, buffer) {
            Err(error) if is_media_error(&error) => {}
            result => return result,
        }
    }
    file.read(offset, buffer)
}

/// Reads a range and fills unreadable blocks with zeros. A checksum then fails only if it covers such a block. Returns
/// the number of unreadable blocks.
pub(crate) fn read_salvaging(file: &dyn DiskFile, mut offset: u64, mut buffer: &mut [u8]) -> io::Result<usize> {
    match file.read(offset, buffer) {
        Err(error) if is_media_error(&error) => {}
        result => return result.map(|()| 0),
    }

    let mut unreadable = 0;
    while !buffer.is_empty() {
        let rest_of_block = BLOCK - usize::try_from(offset % BLOCK as u64).map_err(io::Error::other)?;
        let (block, rest) = buffer.split_at_mut(rest_of_block.min(buffer.len()));
        match read_with_retries(file, offset, block) {
            Err(error) if is_media_error(&error) => {
                block.fill(0);
                unreadable += 1;
            }
            result => result?,
        }
        offset += block.len() as u64;
        buffer = rest;
    }
    Ok(unreadable)
}

/// Returns the kernel's boot ID, or an empty string if it is unavailable.
pub(crate) fn boot_id() -> String {
    let name = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    name.trim().to_owned()
}

/// A directory on the real file system.
pub(crate) struct Directory {
    path: PathBuf,
    position_file: PositionFile,
}

impl Directory {
    /// Returns a handle to a directory that may not exist.
    pub(crate) fn at(path: PathBuf, position_file: PositionFile) -> Self {
        Self { path, position_file }
    }

    /// Opens the directory, creating it if necessary.
    pub(crate) fn open(path: PathBuf, position_file: PositionFile) -> io::Result<Self> {
        create_directory(&path)?;
        if let Some(parent) = path.parent() {
            File::open(parent)?.sync_all()?;
        }
        Ok(Self { path, position_file })
    }
}

impl Disk for Directory {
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

    fn read_position_file(&self) -> io::Result<Vec<u8>> {
        self.position_file.read()
    }

    fn write_position_file(&self, bytes: &[u8]) -> io::Result<()> {
        self.position_file.write(bytes)
    }

    fn free_bytes(&self) -> Option<u64> {
        rustix::fs::statvfs(&self.path).ok().map(|stats| stats.f_bavail.saturating_mul(stats.f_frsize))
    }

    fn allocated_bytes(&self) -> io::Result<u64> {
        let mut total = 0;
        for entry in fs::read_dir(&self.path)? {
            match entry?.metadata() {
                Ok(metadata) => total += allocated(&metadata),
                // The cleaner has just removed the file.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
        Ok(total)
    }

    fn file_system_id(&self) -> Option<u64> {
        // Unlike the host name, the boot ID is the same in all containers of a machine.
        let machine = boot_id();
        let device = fs::metadata(&self.path).ok()?.dev();
        (!machine.is_empty()).then(|| checksum(format!("{machine}/{device}").as_bytes()))
    }
}

fn allocated(metadata: &fs::Metadata) -> u64 {
    // `stat` counts blocks of 512 bytes, whatever the file system's block size.
    metadata.len().min(metadata.blocks().saturating_mul(512))
}

impl DiskFile for File {
    fn length(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn allocated(&self) -> io::Result<u64> {
        Ok(allocated(&self.metadata()?))
    }

    fn allocate(&self, length: u64) -> io::Result<()> {
        match rustix::io::retry_on_intr(|| rustix::fs::fallocate(self, FallocateFlags::empty(), 0, length)) {
            // Some file systems report a missing feature as an invalid argument.
            Err(Errno::OPNOTSUPP | Errno::INVAL) => Err(io::ErrorKind::Unsupported.into()),
            result => Ok(result?),
        }
    }

    fn read(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        match self.read_exact_at(buffer, offset) {
            // After a media error, try again without the page cache. If that read also fails, return the original
            // error.
            #[cfg(target_os = "linux")]
            Err(error) if is_media_error(&error) => read_direct(self, offset, buffer).or(Err(error)),
            result => result,
        }
    }

    #[cfg(target_os = "linux")]
    fn read_uncached(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        match read_direct(self, offset, buffer) {
            // The file system does not support direct reads, or `/proc` is not accessible.
            Err(error) if !is_media_error(&error) => self.read_exact_at(buffer, offset),
            result => result,
        }
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.write_all_at(bytes, offset)
    }

    fn sync(&self) -> io::Result<()> {
        self.sync_data()
    }

    fn truncate(&self, length: u64) -> io::Result<()> {
        self.set_len(length)
    }
}

/// Reads a range without the page cache.
///
/// Linux caches files in groups of pages (folios) that span many blocks, and one bad block makes every cached read of
/// its folio fail. A direct read can still recover the neighboring blocks.
#[cfg(target_os = "linux")]
fn read_direct(file: &File, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
    use std::os::fd::AsRawFd;

    // Open the file a second time. `O_DIRECT` must not be set on `file` itself, because other threads use that
    // descriptor for unaligned I/O.
    let flags = rustix::fs::OFlags::DIRECT.bits().cast_signed();
    let direct =
        OpenOptions::new().read(true).custom_flags(flags).open(format!("/proc/self/fd/{}", file.as_raw_fd()))?;

    // The offset, the length and the buffer's address must all be aligned.
    let skipped = usize::try_from(offset % BLOCK as u64).map_err(io::Error::other)?;
    let end = skipped + buffer.len();
    let mut padded = vec![0; end.next_multiple_of(BLOCK) + BLOCK];
    let start = padded.as_ptr().addr().wrapping_neg() % BLOCK;
    let aligned = &mut padded[start..start + end.next_multiple_of(BLOCK)];
    if direct.read_at(aligned, offset - skipped as u64)? < end {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    buffer.copy_from_slice(&aligned[skipped..end]);
    Ok(())
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn directories_of_one_file_system_have_the_same_id() {
        let parent = tempfile::tempdir().unwrap();
        let id = |path: PathBuf| {
            let position_file = PositionFile::new(parent.path());
            Directory { path, position_file }.file_system_id().unwrap()
        };
        fs::create_dir(parent.path().join("log")).unwrap();
        assert_eq!(id(parent.path().join("log")), id(parent.path().to_owned()));
        assert_ne!(id("/proc".into()), id(parent.path().to_owned()));
    }

    #[test]
    fn allocated_file_reads_as_zeros() {
        let file = tempfile::tempfile().unwrap();
        let length = 3 * BLOCK;
        file.allocate(length as u64).unwrap();
        assert_eq!(file.allocated().unwrap(), length as u64);

        let mut content = vec![1; length];
        DiskFile::read(&file, 0, &mut content).unwrap();
        assert_eq!(content, vec![0; length]);
    }

    #[test]
    fn direct_reads_handle_unaligned_ranges() {
        // The default temporary directory may be a tmpfs, which older kernels cannot read directly.
        let file = tempfile::tempfile_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        let content: Vec<u8> = (0..=250).cycle().take(3 * BLOCK + 100).collect();
        file.write_all_at(&content, 0).unwrap();

        for range in [0..BLOCK, 7..20, BLOCK - 1..2 * BLOCK + 1, 3 * BLOCK + 50..content.len()] {
            let mut buffer = vec![0; range.len()];
            read_direct(&file, range.start as u64, &mut buffer).unwrap();
            assert_eq!(buffer, content[range]);
        }
        assert!(read_direct(&file, content.len() as u64 - 1, &mut [0; 2]).is_err());
    }
}
