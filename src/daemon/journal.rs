//! Standard error where systemd's journal reads it. The journal has a clock of its own, and takes the level of a line
//! from its beginning, so that `journalctl -p warning` finds what somebody should look at.

use std::fmt;

use tracing::{Event, Level, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

/// Whether the journal reads it: systemd names the file that it is then. Processes started from a service may have
/// another.
pub(crate) fn reads_stderr() -> bool {
    let Ok(file) = rustix::fs::fstat(std::io::stderr()) else { return false };
    std::env::var("JOURNAL_STREAM").is_ok_and(|named| named == format!("{}:{}", file.st_dev, file.st_ino))
}

/// A text with the level at the beginning of each line, as syslog numbers them.
pub(crate) fn leveled(level: Level, text: &str) -> String {
    let number = match level {
        Level::ERROR => 3,
        Level::WARN => 4,
        Level::INFO => 6,
        _ => 7,
    };
    text.lines().fold(String::new(), |all, line| format!("{all}<{number}>{line}\n"))
}

/// Events as another format has them, with their level for the journal.
pub(crate) struct Leveled<F>(pub(crate) F);

impl<S, N, F> FormatEvent<S, N> for Leveled<F>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
    F: FormatEvent<S, N>,
{
    fn format_event(&self, context: &FmtContext<'_, S, N>, mut writer: Writer<'_>, event: &Event<'_>) -> fmt::Result {
        let mut text = String::new();
        self.0.format_event(context, Writer::new(&mut text), event)?;
        writer.write_str(&leveled(*event.metadata().level(), &text))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_line_has_its_level() {
        assert_eq!(leveled(Level::WARN, "one\n  two\n"), "<4>one\n<4>  two\n");
        assert_eq!(leveled(Level::TRACE, "three"), "<7>three\n");
    }
}
