//! `dynamomini watch`: prints changes to the keys with a prefix as they happen.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use dynamomini_backup::jsonl;
use dynamomini_client::{Change, Client, Resume, Watch, WatchEvent, WatchOptions};
use dynamomini_common::escape::escape;
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

use crate::connect::{Connect, KeyEncoding};
use crate::{Context, Usage, out_file, output, scan};

/// How long after the last change the resume token is saved once more. Every replica of a key reports the same change,
/// and the token that was saved first may not include all of those reports. The later token includes them all, so a
/// watch that resumes from it does not repeat the change.
const SAVE_AFTER_CHANGE: Duration = Duration::from_secs(1);
/// How often the resume token is saved while nothing changes.
const SAVE_WHEN_IDLE: Duration = Duration::from_secs(60);
/// The time between two attempts to start the watch.
const START_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Arguments of `watch`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Runs until Ctrl-C, and continues if a node goes down. Every changed key is reported at least once \
with its latest value. Intermediate values may be skipped, and a change may be reported twice. An expired key is \
reported as deleted. A note on standard error says when too few nodes respond to see all changes, and when that has ended.

Each change is printed as set<TAB>KEY or deleted<TAB>KEY, with unprintable bytes escaped. With --values, a write is \
printed as set<TAB>KEY<TAB>VALUE. If the key has several concurrent values (siblings), each value gets its own line. \
With --json, each line has the same fields as in `scan --json`, and two more. \"found\" is false if the key was \
deleted. \"resume\" is a token that you can pass to --from. The first JSON line marks the start of the watch, and \
contains only \"resume\".

With --current, the line loading precedes the current values, and the line loaded follows them. With --json, these lines \
have the fields \"event\" and \"resume\". If the watch may have missed deletes, it loads the values again.

Examples:
  dynamomini watch users/
  dynamomini watch cart: --values --state carts.watch
  dynamomini watch price: --values --current
  dynamomini watch --json cart: | jq -r 'select(.found == false) | .key'"
)]
pub(crate) struct Args {
    /// Watch only the keys with this prefix.
    #[arg(default_value = "", hide_default_value = true)]
    prefix: String,
    /// Also print values.
    #[arg(long)]
    values: bool,
    /// Print the existing keys first, unless the watch resumes.
    #[arg(long)]
    current: bool,
    /// Resume an earlier watch. RESUME is the token that the earlier watch printed to mark its position. The changes
    /// made since that position are printed first.
    #[arg(long, value_name = "RESUME", conflicts_with = "state")]
    from: Option<Resume>,
    /// Save the position of the watch in this file. If the file already exists, resume from the saved position. Each
    /// watch needs its own file. FILE.lock records the namespace and the prefix.
    #[arg(long, value_name = "FILE")]
    state: Option<PathBuf>,
    /// Stop after this many changes.
    #[arg(long, value_name = "NUMBER")]
    limit: Option<u64>,
    #[command(flatten)]
    encoding: KeyEncoding,
    #[command(flatten)]
    connect: Connect,
}

impl Args {
    pub(crate) fn run(self, context: &Context) -> anyhow::Result<()> {
        let Self { prefix, values, current, from, state, limit, encoding, connect } = self;
        let prefix = encoding.decode(&prefix)?;
        out_file::make_stdout_private()?;
        let _lock = match &state {
            Some(file) => Some(lock(file, &format!("{} {}", connect.configured_namespace()?, escape(&prefix)))?),
            None => None,
        };
        let saved = state.as_deref().map(load).transpose()?.flatten();
        let options = WatchOptions { keys_only: !values, current_values: current, resume: from.or(saved) };
        connect.run(context, async |client: &Client, _| {
            let mut watch = client.watch(prefix, options);
            let mut printer =
                Printer { context, values, state, remaining: limit.unwrap_or(u64::MAX), last_token: None };
            let result = printer.run(&mut watch).await;
            if let Some(last_token) = printer.last_token.filter(|_| result.is_err() || !context.output.is_json()) {
                output::note(&format!("to resume: --from {last_token}"));
            }
            result
        })
    }
}

/// Reserves a state file for one watch until the returned file is closed. `watched` names the namespace and the prefix.
/// A position covers the whole cluster, so any other watch would move it past changes that this one has not reported.
fn lock(state: &Path, watched: &str) -> anyhow::Result<File> {
    let mut path = state.as_os_str().to_owned();
    path.push(".lock");
    let path = PathBuf::from(path);
    let failed = || format!("failed to use {}", path.display());
    let mut file =
        OpenOptions::new().create(true).truncate(false).read(true).write(true).open(&path).with_context(failed)?;
    match file.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => {
            anyhow::bail!("another watch is using {}; give each watch its own --state file", state.display());
        }
        Err(TryLockError::Error(error)) => return Err(error).with_context(failed),
    }

    let earlier = fs::read_to_string(&path).with_context(failed)?;
    if state.exists() && !earlier.is_empty() && earlier != watched {
        anyhow::bail!(
            "{} belongs to a watch of another namespace or prefix; give each watch its own --state file",
            state.display()
        );
    }
    file.set_len(0).and_then(|()| file.write_all(watched.as_bytes())).with_context(failed)?;
    Ok(file)
}

/// Reads the resume token from a state file. Returns `None` if the file does not exist.
fn load(file: &Path) -> anyhow::Result<Option<Resume>> {
    let text = match fs::read_to_string(file) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        text => text.with_context(|| format!("failed to read {}", file.display()))?,
    };
    let resume = text.trim().parse();
    resume
        .map(Some)
        .map_err(|error| Usage(format!("{}: {error}; delete the file to start a new watch", file.display())).into())
}

/// Prints changes and saves the resume token.
struct Printer<'a> {
    context: &'a Context,
    values: bool,
    state: Option<PathBuf>,
    remaining: u64,
    /// The resume token from which a new watch would continue right after the last printed change.
    last_token: Option<Resume>,
}

impl Printer<'_> {
    async fn run(&mut self, watch: &mut Watch) -> anyhow::Result<()> {
        let start = loop {
            match watch.begin().await {
                Err(error) if error.is_retryable() => output::note(&format!("failed to start: {error}; will retry")),
                start => break start?,
            }
            sleep(START_RETRY_DELAY).await;
        };
        let mut interrupt = signal(SignalKind::interrupt())?;
        let is_json = self.context.output.is_json();
        let first = if is_json { format!("{}\n", json!({"resume": start.to_string()})) } else { String::new() };
        if !self.print(&first, start)? {
            return Ok(());
        }

        let mut text = String::new();
        let mut warned = false;
        let mut save_delay = SAVE_AFTER_CHANGE;
        while self.remaining > 0 {
            let event = tokio::select! {
                biased;
                _ = interrupt.recv() => {
                    // Save the newest token only if no changes are waiting in `text`. Those changes have not been
                    // printed, so a resumed watch must deliver them again.
                    watch.resume().filter(|_| text.is_empty()).map_or(Ok(true), |resume| self.print("", resume))?;
                    return Ok(());
                }
                event = watch.next_event() => event?,
                () = sleep(save_delay) => {
                    watch.resume().map_or(Ok(true), |resume| self.print("", resume))?;
                    save_delay = SAVE_WHEN_IDLE;
                    continue;
                }
            };
            if watch.lacks_deletes() && !std::mem::replace(&mut warned, true) {
                output::note("the resume token is old, so some deletes may be missing; use --current to resynchronize");
            }
            match event {
                None => return Ok(()),
                Some(WatchEvent::Change(change)) => {
                    self.remaining -= 1;
                    text.push_str(&lines(is_json, self.values, &change));
                }
                Some(WatchEvent::Loading) => text.push_str(&marker(is_json, "loading", watch)),
                Some(WatchEvent::Loaded) => text.push_str(&marker(is_json, "loaded", watch)),
                Some(WatchEvent::Degraded(cause)) => {
                    output::note(&format!("the watch cannot see all changes: {cause}; will retry"));
                }
                Some(WatchEvent::Recovered) => output::note("the watch sees all changes again"),
            }

            save_delay = SAVE_AFTER_CHANGE;
            // Flush before waiting for the next change.
            if (text.len() >= scan::FLUSH_BYTES || self.remaining == 0 || !watch.is_ready())
                && let Some(resume) = watch.resume()
            {
                if !self.print(&text, resume)? {
                    return Ok(());
                }
                text.clear();
            }
        }
        Ok(())
    }

    /// Prints `text` and then saves `resume`. Returns false if standard output was closed.
    fn print(&mut self, text: &str, resume: Resume) -> anyhow::Result<bool> {
        if !self.context.output.stream(text)? {
            return Ok(false);
        }
        if let Some(state) = &self.state {
            out_file::replace(state, format!("{resume}\n").as_bytes())?;
        }
        self.last_token = Some(resume);
        Ok(true)
    }
}

/// Formats the line that marks the start or the end of the current values.
fn marker(is_json: bool, event: &str, watch: &Watch) -> String {
    if is_json {
        format!("{}\n", json!({"event": event, "resume": watch.resume().map(|resume| resume.to_string())}))
    } else {
        format!("{event}\n")
    }
}

/// Formats one change.
fn lines(is_json: bool, values: bool, change: &Change) -> String {
    let Change { key, found, resume } = change;
    if is_json {
        let mut object = jsonl::scan_object(values, key, found);
        object["found"] = found.exists().into();
        object["resume"] = resume.to_string().into();
        return format!("{object}\n");
    }
    match (found.exists(), values) {
        (false, _) => format!("deleted\t{}\n", escape(key)),
        (true, false) => format!("set\t{}\n", escape(key)),
        (true, true) => {
            let lines = scan::lines(false, true, key, found);
            lines.lines().map(|line| format!("set\t{line}\n")).collect()
        }
    }
}
