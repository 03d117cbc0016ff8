//! Records the errors of a disk. The engine hides many of them by retrying, but the operator must still learn of them.

use std::io;
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use crate::embedded::disk::{Disk, DiskFile};
use crate::error::is_full;
use crate::health::ErrorLog;

/// A disk or a file whose reads, writes and syncs add their errors to a log.
pub(super) struct Monitored<T: ?Sized> {
    inner: Arc<T>,
    errors: Arc<ErrorLog>,
}

impl<T: ?Sized> Monitored<T> {
    pub(super) fn new(inner: Arc<T>, errors: &Arc<ErrorLog>) -> Arc<Self> {
        Arc::new(Self { inner, errors: errors.clone() })
    }

    fn record(&self, result: io::Result<()>) -> io::Result<()> {
        // A full disk, a short file and a missing feature are not faults of the device.
        if let Err(error) = &result
            && !is_full(error)
            && !matches!(error.kind(), ErrorKind::UnexpectedEof | ErrorKind::Unsupported)
        {
            self.errors.record(error);
        }
        result
    }
}

impl Disk for Monitored<dyn Disk> {
    fn names(&self) -> io::Result<Vec<String>> {
        self.inner.names()
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Monitored::new(self.inner.open(name)?, &self.errors))
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Monitored::new(self.inner.create(name)?, &self.errors))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.inner.remove(name)
    }

    fn read_position_file(&self) -> io::Result<Vec<u8>> {
        self.inner.read_position_file()
    }

    fn write_position_file(&self, bytes: &[u8]) -> io::Result<()> {
        self.record(self.inner.write_position_file(bytes))
    }

    fn free_bytes(&self) -> Option<u64> {
        self.inner.free_bytes()
    }

    fn allocated_bytes(&self) -> io::Result<u64> {
        self.inner.allocated_bytes()
    }

    fn file_system_id(&self) -> Option<u64> {
        self.inner.file_system_id()
    }

    fn delay(&self) -> Duration {
        self.inner.delay()
    }

    fn is_hung(&self) -> bool {
        self.inner.is_hung()
    }
}

impl DiskFile for Monitored<dyn DiskFile> {
    fn length(&self) -> io::Result<u64> {
        self.inner.length()
    }

    fn allocated(&self) -> io::Result<u64> {
        self.inner.allocated()
    }

    fn allocate(&self, length: u64) -> io::Result<()> {
        self.record(self.inner.allocate(length))
    }

    fn read(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.record(self.inner.read(offset, buffer))
    }

    fn read_uncached(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.record(self.inner.read_uncached(offset, buffer))
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.record(self.inner.write(offset, bytes))
    }

    fn sync(&self) -> io::Result<()> {
        self.record(self.inner.sync())
    }

    fn truncate(&self, length: u64) -> io::Result<()> {
        self.inner.truncate(length)
    }
}
