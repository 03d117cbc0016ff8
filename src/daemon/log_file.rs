//! Writes the log on a thread of its own if standard error is a regular file. Such a file always polls as writable, so
//! a disk that hangs would otherwise block every thread that logs.

use std::fs::File;
use std::io;
use std::io::Write;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

/// The time that a caller waits for its line to be written, so that a crash loses no lines while the disk works.
const WRITE_TIMEOUT: Duration = Duration::from_millis(100);
/// The time that a flush waits for the queued lines.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of lines that can wait for the disk. Further lines are dropped and counted.
const QUEUED_LINES_MAX: usize = 1_024;

struct Line {
    text: Vec<u8>,
    written: SyncSender<io::Result<()>>,
}

#[derive(Default)]
struct Backlog {
    /// Set from a timeout until the queue is empty. Callers do not wait meanwhile.
    is_stalled: AtomicBool,
    /// The number of dropped lines that have not been reported yet.
    dropped: AtomicU64,
}

/// A writer that passes lines to the thread.
pub(super) struct LogFile {
    lines: SyncSender<Line>,
    backlog: Arc<Backlog>,
}

impl LogFile {
    /// Returns a writer for standard error, if that is a regular file.
    pub(super) fn of_stderr() -> io::Result<Option<Self>> {
        let file = File::from(io::stderr().as_fd().try_clone_to_owned()?);
        file.metadata()?.is_file().then(|| Self::start(file)).transpose()
    }

    fn start(mut output: impl Write + Send + 'static) -> io::Result<Self> {
        let (lines, queue) = sync_channel(QUEUED_LINES_MAX);
        let backlog = Arc::new(Backlog::default());
        let shared = backlog.clone();
        std::thread::Builder::new().name("log".to_owned()).spawn(move || write_lines(&queue, &shared, &mut output))?;
        Ok(Self { lines, backlog })
    }
}

fn write_lines(queue: &Receiver<Line>, backlog: &Backlog, output: &mut impl Write) {
    let mut next = queue.recv().ok();
    while let Some(Line { mut text, written }) = next {
        let dropped = backlog.dropped.swap(0, Ordering::Relaxed);
        if dropped > 0 {
            text.extend(format!("({dropped} lines dropped because the disk was too slow)\n").bytes());
        }
        // The caller may have stopped waiting.
        written.send(output.write_all(&text)).ok();
        next = queue.try_recv().ok().or_else(|| {
            backlog.is_stalled.store(false, Ordering::Relaxed);
            queue.recv().ok()
        });
    }
}

impl Write for &LogFile {
    fn write(&mut self, text: &[u8]) -> io::Result<usize> {
        let (written, result) = sync_channel(1);
        if self.lines.try_send(Line { text: text.to_vec(), written }).is_err() {
            self.backlog.dropped.fetch_add(1, Ordering::Relaxed);
        } else if !self.backlog.is_stalled.load(Ordering::Relaxed) {
            match result.recv_timeout(WRITE_TIMEOUT) {
                Ok(result) => result?,
                Err(_) => self.backlog.is_stalled.store(true, Ordering::Relaxed),
            }
        }
        Ok(text.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        let (written, result) = sync_channel(1);
        self.lines.try_send(Line { text: Vec::new(), written }).map_err(|_| io::ErrorKind::WouldBlock)?;
        result.recv_timeout(FLUSH_TIMEOUT).map_err(|_| io::ErrorKind::TimedOut)?
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    #[test]
    fn flush_fails_until_the_queued_lines_are_written() {
        let (mut reader, writer) = io::pipe().unwrap();
        let log = LogFile::start(writer).unwrap();
        let mut line = vec![b'-'; 4 << 20];
        (&log).write_all(&line).unwrap();
        assert_eq!((&log).flush().unwrap_err().kind(), io::ErrorKind::TimedOut);

        reader.read_exact(&mut line).unwrap();
        (&log).flush().unwrap();
    }

    #[test]
    fn hung_file_loses_lines_without_blocking() {
        // The first line is longer than the buffer of the pipe, so the thread hangs until the test reads.
        let (mut reader, writer) = io::pipe().unwrap();
        let log = LogFile::start(writer).unwrap();
        (&log).write_all(&vec![b'-'; 4 << 20]).unwrap();
        let count = 2 * QUEUED_LINES_MAX;
        for _ in 0..count {
            (&log).write_all(b"#\n").unwrap();
        }
        drop(log);

        let mut text = String::new();
        reader.read_to_string(&mut text).unwrap();
        assert!((QUEUED_LINES_MAX - 1..count).contains(&text.matches('#').count()));
        assert!(text.contains("lines dropped because the disk was too slow"));
    }
}
