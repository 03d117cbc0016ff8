//! Writes a result to a file, keeping the old contents until the new contents are complete and synced.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use rustix::fs::{AtFlags, CWD, linkat};

/// An output file. If it is dropped before [`OutFile::finish`], the temporary file is deleted.
pub(crate) struct OutFile {
    file: File,
    target: PathBuf,
    /// The temporary file, or `None` if the target can only be written in place.
    temp: Option<PathBuf>,
    /// Whether the temporary file was created with `O_TMPFILE`. Such a file has no name until it is finished, so a
    /// killed process leaves no file behind.
    is_unnamed: bool,
}

/// The permissions of an output file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Access {
    /// The permissions of the replaced file, or the default permissions under the umask if the file is new.
    Inherited,
    OwnerOnly,
}

/// Replaces the contents of a file.
pub(crate) fn replace(path: &Path, bytes: &[u8]) -> anyhow::Result<()> {
    let mut out = match OutFile::open(path, Access::Inherited, create_unnamed) {
        // The file may be writable even though its directory is not.
        Err(error) if matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem) => {
            return overwrite(path, bytes, bytes.len() as u64).with_context(|| write_error(path));
        }
        out => out.with_context(|| write_error(path))?,
    };
    out.file().write_all(bytes).with_context(|| write_error(path))?;
    out.finish()
}

/// Makes standard output accessible only to its owner if it is a regular file, which a shell creates for everyone to
/// read. Commands that write data in bulk call this first.
///
/// # Errors
/// Fails if every user can read the file and its mode cannot be changed.
pub(crate) fn make_stdout_private() -> anyhow::Result<()> {
    let stdout = io::stdout().as_fd().try_clone_to_owned().context("failed to use standard output")?;
    make_private(&File::from(stdout)).context("failed to write to standard output")
}

fn make_private(file: &File) -> io::Result<()> {
    let metadata = file.metadata()?;
    if !metadata.is_file() || metadata.mode() & 0o077 == 0 {
        return Ok(());
    }
    match file.set_permissions(fs::Permissions::from_mode(metadata.mode() & 0o700)) {
        Err(error) if metadata.mode() & 0o004 != 0 => Err(io::Error::other(format!(
            "every user can read the file, and its mode cannot be changed: {error}; set `umask 077` before you create \
             the file, or write it through `| cat`"
        ))),
        // The file belongs to another user, who has shared it only with a group.
        Err(_) | Ok(()) => Ok(()),
    }
}

impl OutFile {
    /// Creates a file that only its owner can read and write.
    pub(crate) fn create_private(path: &Path) -> anyhow::Result<Self> {
        Self::open(path, Access::OwnerOnly, create_unnamed).with_context(|| write_error(path))
    }

    /// Opens the output. If `create_unnamed` returns no file, the temporary file gets a name next to the target.
    fn open(path: &Path, access: Access, create_unnamed: fn(&Path, u32) -> Option<File>) -> io::Result<Self> {
        let existing = fs::metadata(path).ok();
        let mode = if access == Access::OwnerOnly { 0o600 } else { 0o666 };
        // These paths may refer to a file that the shell opened for appending (`>>`). Such a file must be appended to,
        // not replaced.
        let is_descriptor = ["/dev/stdout", "/dev/stderr", "/dev/fd"].iter().any(|name| path.starts_with(name));
        if is_descriptor || existing.as_ref().map_or(path.is_symlink(), |existing| !existing.is_file()) {
            let file = File::options().append(true).create(true).mode(mode).open(path)?;
            if access == Access::OwnerOnly {
                make_private(&file)?;
            }
            return Ok(Self { file, target: path.to_owned(), temp: None, is_unnamed: false });
        }

        // Resolve symbolic links, so that the rename replaces the link's target.
        let target = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
        let temp = target.with_added_extension(format!("draft-{}", std::process::id()));
        // Process IDs repeat in containers, so a killed process may have left a file with this name. A failure to
        // remove it can be ignored here, because creating the new file then fails and reports the error.
        drop(fs::remove_file(&temp));
        let mode = if existing.is_some() { 0o600 } else { mode };
        let (file, is_unnamed) = match create_unnamed(&temp, mode) {
            Some(file) => (file, true),
            None => (File::options().write(true).create_new(true).mode(mode).open(&temp)?, false),
        };
        let out = Self { file, target, temp: Some(temp), is_unnamed };

        if let Some(existing) = existing {
            // Keep the owner and group of the replaced file if possible. Only root can set the owner, so fall back to
            // setting only the group. If that fails too, clear the group's permission bits, so that the old group's
            // access does not pass to a different group.
            let set_owner = |owner| fchown(&out.file, owner, Some(existing.gid())).is_ok();
            let mask = if set_owner(Some(existing.uid())) || set_owner(None) { 0o777 } else { 0o707 };
            if access == Access::Inherited {
                out.file.set_permissions(fs::Permissions::from_mode(existing.mode() & mask))?;
            }
        }
        Ok(out)
    }

    pub(crate) fn file(&mut self) -> &mut File {
        &mut self.file
    }

    pub(crate) fn finish(self) -> anyhow::Result<()> {
        let Some(temp) = &self.temp else { return Ok(()) };
        let install = || {
            self.file.sync_all()?;
            if self.is_unnamed {
                linkat(CWD, descriptor_path(&self.file), CWD, temp, AtFlags::SYMLINK_FOLLOW)?;
            }
            fs::rename(temp, &self.target)
        };
        let result = match install() {
            // A rename cannot replace a file that is a mount point, such as a file mounted into a container. Overwrite
            // it in place instead.
            Err(error) if error.kind() == ErrorKind::ResourceBusy => {
                File::open(temp).and_then(|temp| overwrite(&self.target, &temp, temp.metadata()?.len()))
            }
            result => result,
        };
        result.with_context(|| write_error(&self.target))
    }
}

impl Drop for OutFile {
    fn drop(&mut self) {
        if let Some(temp) = &self.temp {
            // This fails harmlessly after a successful `finish`, which has renamed the temporary file.
            drop(fs::remove_file(temp));
        }
    }
}

/// Creates a file without a name in the directory of `path`. Returns `None` if that is not possible, as on NFS.
#[cfg(target_os = "linux")]
fn create_unnamed(path: &Path, mode: u32) -> Option<File> {
    use rustix::fs::{Mode, OFlags};

    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let flags = OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::open(dir, flags, Mode::from_raw_mode(mode)).ok()?);
    // `finish` gives the file a name by linking its path under /proc, so the file is usable only if that path exists.
    descriptor_path(&file).exists().then_some(file)
}

#[cfg(not(target_os = "linux"))]
fn create_unnamed(_path: &Path, _mode: u32) -> Option<File> {
    None
}

fn descriptor_path(file: &File) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

/// Overwrites a file in place. Space is allocated first, so that a full disk leaves the old contents intact.
fn overwrite(path: &Path, mut content: impl Read, length: u64) -> io::Result<()> {
    let mut file = File::options().write(true).create(true).truncate(false).open(path)?;
    allocate(&file, length)?;
    io::copy(&mut content, &mut file)?;
    file.set_len(length)?;
    file.sync_all()
}

/// Allocates space for the first `length` bytes of a file. Keeps its position and its existing bytes.
fn allocate(file: &File, length: u64) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    match rustix::fs::fallocate(file, rustix::fs::FallocateFlags::KEEP_SIZE, 0, length.max(1)) {
        Err(rustix::io::Errno::OPNOTSUPP) => {}
        result => return Ok(result?),
    }
    pad(file, length, io::repeat(0))
}

/// Appends bytes from `padding` until a file has at least `length` bytes. If that fails, restores the old length.
fn pad(mut file: &File, length: u64, padding: impl Read) -> io::Result<()> {
    let position = file.stream_position()?;
    let old_length = file.seek(SeekFrom::End(0))?;
    let mut padding = padding.take(length.saturating_sub(old_length));
    // Network file systems may report a full disk only when the file is synced.
    let result = io::copy(&mut padding, &mut file).and_then(|_| file.sync_data());
    if result.is_err() {
        file.set_len(old_length)?;
    }
    file.seek(SeekFrom::Start(position))?;
    result
}

fn write_error(path: &Path) -> String {
    format!("failed to write {}", path.display())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaces_files_and_writes_to_devices() {
        let dir = tempfile::tempdir().unwrap();
        let (file, link) = (dir.path().join("value"), dir.path().join("link"));
        replace(&file, b"one").unwrap();
        std::os::unix::fs::symlink(&file, &link).unwrap();
        replace(&link, b"two").unwrap();
        assert_eq!(fs::read(&file).unwrap(), b"two");
        assert!(link.is_symlink());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2, "a temporary file was left behind");
        replace(Path::new("/dev/null"), b"three").unwrap();
        if cfg!(target_os = "linux") {
            let full = replace(Path::new("/dev/full"), b"four").unwrap_err();
            assert!(format!("{full:#}").contains("failed to write /dev/full: No space"), "{full:#}");
        }
        assert!(replace(&dir.path().join("none/value"), b"").is_err());
    }

    #[test]
    fn works_without_unnamed_files() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("value");
        fs::write(&path, "old").unwrap();
        let write = |bytes: &[u8]| {
            let mut out = OutFile::open(&path, Access::OwnerOnly, |_, _| None).unwrap();
            out.file().write_all(bytes).unwrap();
            assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2, "the temporary file has a name");
            out
        };

        drop(write(b"half"));
        assert_eq!(fs::read(&path).unwrap(), b"old");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "a temporary file was left behind");

        write(b"new").finish().unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"new");
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "a temporary file was left behind");
    }

    #[test]
    fn padding_keeps_old_contents() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("value");
        fs::write(&path, "old").unwrap();
        let mut file = File::options().write(true).open(&path).unwrap();

        // Reading a directory fails, so the padding stops half way, as it would on a full disk.
        let failing = io::repeat(0).take(100_000).chain(File::open(dir.path()).unwrap());
        assert!(pad(&file, 200_000, failing).is_err());
        assert_eq!(fs::read(&path).unwrap(), b"old");

        pad(&file, 2, io::repeat(0)).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"old");
        pad(&file, 5, io::repeat(0)).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"old\0\0");
        assert_eq!(file.stream_position().unwrap(), 0);
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn new_file_appears_only_when_finished() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("all.jsonl");
        drop(OutFile::create_private(&path).unwrap());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0, "a temporary file was left behind");

        let mut out = OutFile::create_private(&path).unwrap();
        out.file().write_all(b"new").unwrap();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0, "a killed process would leave a file behind");
        out.finish().unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"new");
        assert!(OutFile::create_private(&dir.path().join("none/all.jsonl")).is_err());
    }

    #[test]
    fn private_files_are_readable_only_by_their_owner() {
        let dir = tempfile::tempdir().unwrap();
        let (new, old) = (dir.path().join("new"), dir.path().join("old"));
        fs::write(&old, "old").unwrap();
        fs::set_permissions(&old, fs::Permissions::from_mode(0o644)).unwrap();
        for path in [new, old] {
            OutFile::create_private(&path).unwrap().finish().unwrap();
            assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
        }
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn overwrite_keeps_old_contents_when_allocation_fails() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("value");
        fs::write(&path, "the old one").unwrap();

        // This length exceeds any file size limit, so the allocation fails without using space.
        assert!(overwrite(&path, &b"new"[..], u64::MAX).is_err());
        assert_eq!(fs::read(&path).unwrap(), b"the old one");

        overwrite(&path, &b"new"[..], 3).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"new");
    }

    #[test]
    fn keeps_permissions_and_old_contents_until_finished() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("value");
        fs::write(&path, "old").unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();

        let mut abandoned = OutFile::create_private(&path).unwrap();
        abandoned.file().write_all(b"half").unwrap();
        assert_eq!(abandoned.file().metadata().unwrap().permissions().mode() & 0o777, 0o600);
        drop(abandoned);
        assert_eq!(fs::read(&path).unwrap(), b"old");

        replace(&path, b"new").unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    }
}
