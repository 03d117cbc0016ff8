//! `dynamomini watch`: prints what changes, as it changes.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

use crate::cli::connect::{Connect, KeyForm, escape};
use crate::cli::{Context, Usage, out_file, output, scan};
use crate::client::{Change, Client, Resume, Watch, WatchOptions};

/// When a change is kept once more: by then all nodes have told of it, and it need not be told again.
const SETTLED: Duration = Duration::from_secs(1);
/// How often it is kept that nothing has changed.
const KEEP: Duration = Duration::from_secs(60);

/// Arguments of `watch`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Goes on until ^C, whatever becomes of nodes. Each key that changes is told at least once with what it holds \
last: values that are replaced at once may be left out, and the same may come twice, such as the last one before an interruption. What ends because its time is over is not told.
Text: a line set<TAB>KEY or deleted<TAB>KEY, with what is not printable escaped; with --values set<TAB>KEY<TAB>VALUE, a line for \
each sibling. With --json one object a line, as scan prints it, with \"found\", which is false once the key is gone, and \
\"resume\", for --from. A first line has nothing but \"resume\": what is written from then on is told.

Examples:
  dynamomini watch users/
  dynamomini watch cart: --values --state carts.watch
  dynamomini watch --json cart: | jq -r 'select(.found == false) | .key'"
)]
pub(crate) struct Args {
    /// Only keys that begin with this.
    #[arg(default_value = "", hide_default_value = true)]
    prefix: String,
    /// Values as well.
    #[arg(long)]
    values: bool,
    /// Go on where an earlier watch was: what has changed since comes first.
    #[arg(long, value_name = "RESUME", conflicts_with = "state")]
    from: Option<Resume>,
    /// Keep in this file how far this has come, and go on from there if there is one.
    #[arg(long, value_name = "FILE")]
    state: Option<PathBuf>,
    /// Stop after so many changes.
    #[arg(long, value_name = "NUMBER")]
    limit: Option<u64>,
    #[command(flatten)]
    form: KeyForm,
    #[command(flatten)]
    connect: Connect,
}

impl Args {
    /// Prints until ^C.
    pub(crate) fn run(self, context: &Context) -> anyhow::Result<()> {
        let Self { prefix, values, from, state, limit, form, connect } = self;
        let prefix = form.read(&prefix)?;
        let kept = state.as_deref().map(load).transpose()?.flatten();
        let options = WatchOptions { keys_only: !values, resume: from.or(kept) };
        connect.run(context, async |client: &Client, _| {
            let mut watch = client.watch(prefix, options);
            let mut printer = Printer { context, values, state, left: limit.unwrap_or(u64::MAX), reached: None };
            let done = printer.run(&mut watch).await;
            if let Some(reached) = printer.reached.filter(|_| done.is_err() || !context.output.is_json()) {
                output::note(&format!("to go on from here: --from {reached}"));
            }
            done
        })
    }
}

/// What an earlier watch has kept; nothing if there was none.
fn load(file: &Path) -> anyhow::Result<Option<Resume>> {
    let text = match std::fs::read_to_string(file) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        text => text.with_context(|| format!("{} cannot be read", file.display()))?,
    };
    let resume = text.trim().parse();
    resume.map(Some).map_err(|error| Usage(format!("{}: {error}; remove it to begin anew", file.display())).into())
}

/// Prints changes, and keeps how far that has come.
struct Printer<'a> {
    context: &'a Context,
    values: bool,
    state: Option<PathBuf>,
    left: u64,
    /// What comes after all that was printed.
    reached: Option<Resume>,
}

impl Printer<'_> {
    async fn run(&mut self, watch: &mut Watch) -> anyhow::Result<()> {
        let mut interrupt = signal(SignalKind::interrupt())?;
        let is_json = self.context.output.is_json();
        let begun = watch.begin().await?;
        let first = if is_json { format!("{}\n", json!({"resume": begun.to_string()})) } else { String::new() };
        if !self.print(&first, begun)? {
            return Ok(());
        }

        let mut text = String::new();
        let mut warned = false;
        let mut pause = SETTLED;
        while self.left > 0 {
            let change = tokio::select! {
                biased;
                _ = interrupt.recv() => {
                    // What was not printed yet comes again.
                    watch.resume().filter(|_| text.is_empty()).map_or(Ok(true), |resume| self.print("", resume))?;
                    return Ok(());
                }
                change = watch.next() => change,
                () = sleep(pause) => {
                    watch.resume().map_or(Ok(true), |resume| self.print("", resume))?;
                    pause = KEEP;
                    continue;
                }
            };
            if watch.lacks_deletes() && !std::mem::replace(&mut warned, true) {
                output::note(
                    "the last watch was so long ago that keys deleted since may be missing: compare with scan",
                );
            }
            let change = match change {
                Ok(Some(change)) => change,
                Ok(None) => return Ok(()),
                Err(error) if error.is_retryable() => {
                    output::note(&format!("{error}; the watch goes on when they answer"));
                    continue;
                }
                Err(error) => return Err(error.into()),
            };

            self.left -= 1;
            pause = SETTLED;
            text.push_str(&lines(is_json, self.values, &change));
            // What is there goes out before more is waited for.
            if text.len() >= scan::FLUSH || self.left == 0 || !watch.is_ready() {
                if !self.print(&text, change.resume)? {
                    return Ok(());
                }
                text.clear();
            }
        }
        Ok(())
    }

    /// Prints, and then notes that it was. False when nobody reads any more.
    fn print(&mut self, text: &str, resume: Resume) -> anyhow::Result<bool> {
        if !self.context.output.stream(text)? {
            return Ok(false);
        }
        if let Some(state) = &self.state {
            out_file::replace(state, format!("{resume}\n").as_bytes())?;
        }
        self.reached = Some(resume);
        Ok(true)
    }
}

/// What is printed of one change.
fn lines(is_json: bool, values: bool, change: &Change) -> String {
    let Change { key, found, resume } = change;
    if is_json {
        let mut object = scan::object(values, key, found);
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
