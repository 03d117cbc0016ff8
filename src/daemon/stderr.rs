//! Standard error, and the output of `dev`, for a process that must not stop when nobody reads it: a pager, a terminal
//! held by ^S, a stuck log shipper.

use std::io;
use std::io::Write;
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::retry_on_intr;

/// How long a reader that kept up until now may take: a moment's delay costs no line.
const PATIENCE: Timespec = Timespec { tv_sec: 0, tv_nsec: 100_000_000 };
/// A pipe with room has room for this much, as POSIX has it (PIPE_BUF).
const CHUNK: usize = if cfg!(target_os = "linux") { 4_096 } else { 512 };

/// What is known of one reader.
#[derive(Debug)]
pub(crate) struct Reader {
    /// Whether it does not read now.
    stalls: AtomicBool,
    /// Lines that it has missed since.
    missed: AtomicU64,
}

impl Reader {
    /// One that has missed nothing yet.
    pub(crate) const fn new() -> Self {
        Self { stalls: AtomicBool::new(false), missed: AtomicU64::new(0) }
    }
}

/// Writes lines for a reader, and drops those that it does not read in time. It is told how many when it reads again.
pub(crate) struct Lines<'a, W>(pub(crate) &'a Reader, pub(crate) W);

impl<W: Write + AsFd> Lines<'_, W> {
    /// Whether the reader takes something now, or soon if it did until now.
    fn has_room(&self) -> bool {
        let patience = if self.0.stalls.load(Ordering::Relaxed) { Timespec::default() } else { PATIENCE };
        let mut fds = [PollFd::new(&self.1, PollFlags::OUT)];
        // A signal makes no room: whoever is told to end would wait for the reader. What cannot be polled says by
        // itself what is wrong.
        let room = retry_on_intr(|| poll(&mut fds, Some(&patience))).map_or(true, |ready| ready > 0);
        self.0.stalls.store(!room, Ordering::Relaxed);
        room
    }

    /// Writes all of it, or as much as there is room for.
    fn write_chunks(&mut self, text: &[u8]) -> io::Result<bool> {
        for chunk in text.chunks(CHUNK) {
            if !self.has_room() {
                return Ok(false);
            }
            self.1.write_all(chunk)?;
        }
        Ok(true)
    }
}

impl<W: Write + AsFd> Write for Lines<'_, W> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let missed = self.0.missed.load(Ordering::Relaxed);
        let told = missed == 0 || self.write_chunks(format!("({missed} lines were not read in time)\n").as_bytes())?;
        if told {
            self.0.missed.fetch_sub(missed, Ordering::Relaxed);
        }
        if !told || !self.write_chunks(line)? {
            self.0.missed.fetch_add(1, Ordering::Relaxed);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.1.flush()
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    #[test]
    fn who_does_not_read_misses_lines_and_holds_nobody_up() {
        let (mut reader, mut writer) = std::io::pipe().unwrap();
        let known = Reader::new();
        let line = [&[b'x'; 99][..], b"\n"].concat();
        for _ in 0..2_000 {
            Lines(&known, &mut writer).write_all(&line).unwrap();
        }
        let missed = known.missed.load(Ordering::Relaxed);
        assert!((1..2_000).contains(&missed), "{missed}");

        // Reading everything that is there makes room again.
        let mut read = vec![0; (2_000 - usize::try_from(missed).unwrap()) * line.len()];
        reader.read_exact(&mut read).unwrap();
        Lines(&known, &mut writer).write_all(b"again\n").unwrap();
        drop(writer);
        let mut rest = String::new();
        reader.read_to_string(&mut rest).unwrap();
        assert!(rest.ends_with(&format!("({missed} lines were not read in time)\nagain\n")), "{rest}");
    }
}
