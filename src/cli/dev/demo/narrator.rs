//! The output of the demonstration: numbered steps and their observations, as text or as one JSON object per line.

use std::io::IsTerminal;
use std::time::Duration;

use dynamomini_common::env::millis;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::{Output, program};

/// The time that a person at a terminal gets to read a step before the next step starts.
const READING_PAUSE: Duration = Duration::from_secs(6);

/// The error that ends the demonstration early when the reader closes standard output.
#[derive(Debug, thiserror::Error)]
#[error("standard output was closed")]
pub(super) struct OutputClosed;

/// Prints the steps. Event names and keys appear in the JSON output, and must not change.
pub(super) struct Narrator {
    output: Output,
    started: Instant,
    /// The number of the current step, counting from 1.
    step: u32,
    title: &'static str,
}

impl Narrator {
    pub(super) fn new(output: Output) -> Self {
        Self { output, started: Instant::now(), step: 0, title: "" }
    }

    /// Starts the next step. `mechanism` is one sentence that explains it.
    pub(super) async fn step(&mut self, title: &'static str, mechanism: &str) -> anyhow::Result<()> {
        let is_first = self.step == 0;
        if !is_first && !self.output.is_json() && std::io::stdout().is_terminal() {
            sleep(READING_PAUSE).await;
        }
        self.step += 1;
        self.title = title;
        let gap = if is_first { "" } else { "\n" };
        let heading = format!("{gap}{}. {title}\n   {mechanism}", self.step);
        self.print("step", mechanism, json!({"title": title}), &heading)
    }

    /// Prints an observation. `values` is a JSON object with the facts that `text` states.
    pub(super) fn observe(&self, event: &str, text: &str, values: Value) -> anyhow::Result<()> {
        self.print(event, text, values, &format!("   > {text}"))
    }

    /// Prints the closing lines, after the cluster has been removed.
    pub(super) fn finish(&self) -> anyhow::Result<()> {
        let seconds = self.started.elapsed().as_secs();
        let text = format!("Finished in {seconds} s. The nodes are stopped, and their files are deleted.");
        let closing = format!("\n{text}\nTo start a cluster of your own: {} dev", program::name());
        self.print("done", &text, json!({}), &closing)
    }

    /// Returns the start of the error message for a failure in the current step.
    pub(super) fn describe_failure(&self) -> String {
        format!("step {} ({}) did not complete", self.step, self.title)
    }

    fn print(&self, event: &str, text: &str, mut object: Value, plain: &str) -> anyhow::Result<()> {
        object["event"] = event.into();
        object["step"] = self.step.into();
        object["elapsed_ms"] = millis(self.started.elapsed()).into();
        object["text"] = text.into();
        let line = if self.output.is_json() { format!("{object}\n") } else { format!("{plain}\n") };
        if self.output.stream(&line)? { Ok(()) } else { Err(OutputClosed.into()) }
    }
}
