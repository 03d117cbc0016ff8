//! The progress of a long import or export.

use std::io::IsTerminal;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::timeout;

use crate::backup::interruption;
use crate::{Context, output};

/// The time between two lines of progress if standard error is not a terminal.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The latest line of progress.
pub(crate) struct StatusLine(Arc<Mutex<String>>);

impl StatusLine {
    /// Starts a task that prints the line regularly if no terminal shows it. When a signal ends the program, the task prints
    /// the line together with `advice`.
    pub(crate) fn start(context: &Context, first_line: &str, advice: &'static str) -> anyhow::Result<Self> {
        let line = Arc::new(Mutex::new(first_line.to_owned()));
        let status = Self(line.clone());
        let interruption = interruption()?;
        let is_logged = !std::io::stderr().is_terminal() && !context.output.is_json();
        context.env.spawn("signals", async move {
            let mut interruption = pin!(interruption);
            while timeout(LOG_INTERVAL, &mut interruption).await.is_err() {
                if is_logged {
                    output::note(&line.lock());
                }
            }
            Self::clear();
            output::note(&format!("interrupted ({}); {advice}", line.lock()));
            std::process::exit(1);
        });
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
