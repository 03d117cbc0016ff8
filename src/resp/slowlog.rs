//! The log of a listener's most recent slow commands, for `SLOWLOG`.
//!
//! A command's duration is the time from its start to its reply, which includes the round trips to other nodes.
//!
//! `CONFIG SET` changes `slowlog-log-slower-than` and `slowlog-max-len` (at most 1,024) until the node restarts.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use dynamomini_commands::args::{integer, is};
use dynamomini_commands::reply::{CommandError, CommandResult, Reply};
use parking_lot::Mutex;

use crate::state::ConnectionState;

/// The initial capacity, as in Redis.
const DEFAULT_CAPACITY: usize = 128;
/// The number of entries that `SLOWLOG GET` returns without a count.
const DEFAULT_COUNT: i64 = 10;
/// The maximum number of arguments in an entry, and the maximum length of each, as in Redis.
const ARGS_MAX: usize = 32;
const ARG_BYTES_MAX: usize = 128;

#[derive(Debug)]
pub(super) struct Slowlog {
    /// The threshold in microseconds. A negative value disables the log.
    threshold_us: AtomicI64,
    log: Mutex<Log>,
}

#[derive(Debug)]
struct Log {
    /// The entries, newest first.
    entries: VecDeque<Entry>,
    capacity: usize,
    next_id: i64,
}

#[derive(Debug)]
struct Entry {
    id: i64,
    /// The time at which the command completed, in seconds since the Unix epoch.
    time_s: i64,
    duration_us: i64,
    args: Vec<Bytes>,
    user: String,
    address: SocketAddr,
    client_name: Bytes,
}

/// The leading arguments of a command in flight.
#[derive(Debug, Default)]
pub(super) struct Excerpt {
    args: Vec<Bytes>,
    omitted: usize,
}

impl Slowlog {
    pub(super) fn new(threshold: Option<Duration>) -> Self {
        Self {
            threshold_us: AtomicI64::new(threshold.map_or(-1, microseconds)),
            log: Mutex::new(Log { entries: VecDeque::new(), capacity: DEFAULT_CAPACITY, next_id: 0 }),
        }
    }

    pub(super) fn threshold_us(&self) -> i64 {
        self.threshold_us.load(Ordering::Relaxed)
    }

    pub(super) fn set_threshold_us(&self, threshold_us: i64) {
        self.threshold_us.store(threshold_us, Ordering::Relaxed);
    }

    pub(super) fn capacity(&self) -> usize {
        self.log.lock().capacity
    }

    pub(super) fn set_capacity(&self, capacity: usize) {
        let mut log = self.log.lock();
        log.capacity = capacity;
        log.entries.truncate(capacity);
    }

    /// Returns the arguments that a log entry for this command would show. Their bytes are shared and not copied.
    pub(super) fn excerpt(&self, args: &[Bytes]) -> Excerpt {
        if self.threshold_us() < 0 {
            return Excerpt::default();
        }
        let kept = if args.len() > ARGS_MAX { ARGS_MAX - 1 } else { args.len() };
        Excerpt { args: args[..kept].to_vec(), omitted: args.len() - kept }
    }

    /// Adds a completed command if it was slow.
    pub(super) fn record(
        &self,
        excerpt: &Excerpt,
        duration: Duration,
        client: &ConnectionState,
        now_ms: impl Fn() -> u64,
    ) {
        let duration_us = microseconds(duration);
        if !(0..=duration_us).contains(&self.threshold_us()) || excerpt.args.is_empty() {
            return;
        }

        let mut args: Vec<Bytes> = excerpt.args.iter().map(|arg| abbreviate(arg)).collect();
        if excerpt.omitted > 0 {
            args.push(format!("... ({} more arguments)", excerpt.omitted).into());
        }
        let time_s = i64::try_from(now_ms() / 1_000).unwrap_or(i64::MAX);
        let (user, address, client_name) = (client.user().to_owned(), client.address, abbreviate(&client.name));

        let mut log = self.log.lock();
        let Log { entries, capacity, next_id } = &mut *log;
        entries.push_front(Entry { id: *next_id, time_s, duration_us, args, user, address, client_name });
        entries.truncate(*capacity);
        *next_id += 1;
    }

    /// Runs `SLOWLOG` for a client.
    pub(super) fn run(&self, args: &[Bytes], client: &ConnectionState) -> CommandResult {
        match &args[1..] {
            [subcommand, count @ ..] if is(subcommand, "get") && count.len() <= 1 => {
                let count = count.first().map_or(Ok(DEFAULT_COUNT), |count| integer(count)).ok();
                let count = count.filter(|count| *count >= -1);
                let count =
                    count.ok_or(CommandError::from_static("ERR count should be greater than or equal to -1"))?;
                let log = self.log.lock();
                let entries = log.entries.iter().take(usize::try_from(count).unwrap_or(usize::MAX));
                Ok(Reply::Array(entries.map(|entry| entry.describe(client)).collect()))
            }
            [subcommand] if is(subcommand, "len") => Ok(Reply::count(self.log.lock().entries.len())),
            [subcommand] if is(subcommand, "reset") => {
                client.require_full_access("SLOWLOG RESET")?;
                self.log.lock().entries.clear();
                Ok(Reply::OK)
            }
            _ => Err(CommandError::from_static("ERR only SLOWLOG GET [count], LEN and RESET are supported")),
        }
    }
}

impl Entry {
    /// Returns the entry as `reader` may see it. Arguments contain keys and values, so a reader without full access
    /// sees only the command name in the entries of other users.
    fn describe(&self, reader: &ConnectionState) -> Reply {
        let (args, address, client_name) = if reader.user() == self.user || reader.has_full_access() {
            (self.args.clone(), self.address.to_string(), self.client_name.clone())
        } else {
            let name = self.args.iter().take(1).cloned();
            (name.chain([Bytes::from_static(b"(redacted)")]).collect(), String::new(), Bytes::new())
        };
        Reply::Array(vec![
            Reply::Integer(self.id),
            Reply::Integer(self.time_s),
            Reply::Integer(self.duration_us),
            Reply::bulk_array(args),
            Reply::bulk_str(&address),
            Reply::Bulk(client_name),
        ])
    }
}

/// Copies the start of an argument, so that an entry does not keep a connection's buffer alive.
fn abbreviate(arg: &[u8]) -> Bytes {
    match arg.split_at_checked(ARG_BYTES_MAX) {
        Some((start, rest)) if !rest.is_empty() => {
            [start, format!("... ({} more bytes)", rest.len()).as_bytes()].concat().into()
        }
        _ => Bytes::copy_from_slice(arg),
    }
}

fn microseconds(duration: Duration) -> i64 {
    i64::try_from(duration.as_micros()).unwrap_or(i64::MAX)
}
