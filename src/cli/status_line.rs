//! The progress of a long import or export.

use std::io::IsTerminal;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use dynamomini_common::files;
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::backup::interruption;
use crate::{Context, output};

/// The time between two lines of progress if standard error is not a terminal.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The latest line of progress.
pub(crate) struct StatusLine(Arc<Mutex<String>>);

impl StatusLine {
    /// Starts a thread that prints the line regularly if no terminal shows it. When a signal ends the program, the thread
    /// deletes the `unfinished` file, and prints the line together with `advice`.
    pub(crate) fn start(
        context: &Context,
        first_line: &str,
        advice: &'static str,
        unfinished: Option<PathBuf>,
    ) -> anyhow::Result<Self> {
        let line = Arc::new(Mutex::new(first_line.to_owned()));
        let status = Self(line.clone());
        // The command's own thread may be blocked in a read or a write when the signal arrives.
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let interruption = {
            let _guard = runtime.enter();
            interruption()?
        };
        let is_logged = !std::io::stderr().is_terminal() && !context.output.is_json();
        let report = async move {
            let mut interruption = pin!(interruption);
            while timeout(LOG_INTERVAL, &mut interruption).await.is_err() {
                if is_logged {
                    output::note(&line.lock());
                }
            }
            Self::clear();
            if let Some(path) = unfinished
                && let Err(error) = files::remove_file(&path)
            {
                output::note(&format!("failed to delete {}: {error}", path.display()));
            }
            output::note(&format!("interrupted ({}); {advice}", line.lock()));
            std::process::exit(1);
        };
        std::thread::Builder::new().name("signals".to_owned()).spawn(move || runtime.block_on(report))?;
        Ok(status)
    }

    pub(crate) fn show(&self, text: String) {
        draw(&text);
        *self.0.lock() = text;
    }

    /// Removes the line from the terminal.
    pub(crate) fn clear() {
        draw("");
    }
}

fn draw(text: &str) {
    if std::io::stderr().is_terminal() {
        output::progress(text);
    }
}
