//! The counters that `INFO` reports.

use std::sync::OnceLock;
use std::time::Duration;

use dynamomini_commands::table::COMMANDS;
use dynamomini_common::meter::Counter;

/// The activity of one listener since it started.
#[derive(Debug)]
pub(super) struct Stats {
    pub(super) bytes_read: Counter,
    pub(super) bytes_written: Counter,
    pub(super) error_replies: Counter,
    /// The number of keys that read commands found.
    pub(super) hits: Counter,
    /// The number of keys that read commands did not find.
    pub(super) misses: Counter,
    /// The statistics of the commands that have been called, by their index in the command table.
    commands: Vec<OnceLock<CommandStats>>,
}

/// The statistics of all calls of one command.
#[derive(Debug, Default)]
pub(super) struct CommandStats {
    pub(super) name: &'static str,
    pub(super) calls: Counter,
    pub(super) failures: Counter,
    /// The total time from the start of a call to its reply.
    pub(super) microseconds: Counter,
}

impl Default for Stats {
    fn default() -> Self {
        Self {
            bytes_read: Counter::default(),
            bytes_written: Counter::default(),
            error_replies: Counter::default(),
            hits: Counter::default(),
            misses: Counter::default(),
            commands: COMMANDS.iter().map(|_| OnceLock::new()).collect(),
        }
    }
}

impl Stats {
    /// Counts a completed call of the command in row `index` of the command table.
    pub(super) fn record_call(&self, index: usize, name: &'static str, duration: Duration, failed: bool) {
        let Some(slot) = self.commands.get(index) else { return };
        let stats = slot.get_or_init(|| CommandStats { name, ..CommandStats::default() });
        stats.calls.increment();
        stats.microseconds.add(u64::try_from(duration.as_micros()).unwrap_or(u64::MAX));
        if failed {
            stats.failures.increment();
        }
    }

    /// Counts a key that a read command looked up.
    pub(super) fn record_lookup(&self, found: bool) {
        if found { &self.hits } else { &self.misses }.increment();
    }

    /// Iterates over the commands that have been called, in the order of their names.
    pub(super) fn commands(&self) -> impl Iterator<Item = &CommandStats> {
        self.commands.iter().filter_map(OnceLock::get)
    }
}
