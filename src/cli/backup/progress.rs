//! How far a backup has come: a bar on a terminal, and now and then an object on a line where JSON was asked for.

use std::io::IsTerminal;
use std::time::Duration;

use serde_json::json;
use tokio::time::Instant;

use crate::backup::KeyPosition;
use crate::cli::{Context, output};
use crate::common::meter::quantity;
use crate::model::types::{Namespace, Partitions};

/// How often a bar moves.
const ON_TERMINAL: Duration = Duration::from_millis(200);
/// How often a line is written elsewhere.
const ELSEWHERE: Duration = Duration::from_secs(5);
/// Characters of the bar.
const WIDTH: usize = 30;

/// Shows how far something has come.
pub(crate) struct Progress {
    context: Context,
    /// Whether standard output is free for lines.
    lines: bool,
    bar: bool,
    began: Instant,
    shown: Instant,
    /// The share when this run began: an interrupted one goes on from there.
    first: Option<f64>,
}

impl Progress {
    /// Begins. `lines` says whether standard output takes them.
    pub(crate) fn new(context: &Context, lines: bool) -> Self {
        let bar = std::io::stderr().is_terminal();
        let now = Instant::now();
        let lines = lines && context.output.is_json();
        Self { context: context.clone(), lines, bar, began: now, shown: now, first: None }
    }

    /// Shows it, if it is time to. `share` is from 0 to 1.
    pub(crate) fn show(&mut self, share: f64, keys: u64, bytes: u64) -> anyhow::Result<()> {
        let first = *self.first.get_or_insert(share);
        let pause = if self.bar { ON_TERMINAL } else { ELSEWHERE };
        if self.shown.elapsed() < pause {
            return Ok(());
        }
        self.shown = Instant::now();
        if self.bar {
            let left = (share > first).then(|| self.began.elapsed().mul_f64((1.0 - share) / (share - first)));
            output::progress(&text(share, keys, bytes, left));
        } else if self.lines {
            let line = json!({"done": false, "share": share, "keys": keys, "bytes": bytes});
            self.context.output.line(&line.to_string())?;
        }
        Ok(())
    }

    /// Takes the bar away, and says how long it took.
    pub(crate) fn end(&self) -> Duration {
        if self.bar {
            output::progress("");
        }
        self.began.elapsed()
    }
}

fn text(share: f64, keys: u64, bytes: u64, left: Option<Duration>) -> String {
    let full = (0..WIDTH).filter(|at| share * WIDTH as f64 > *at as f64).count();
    let left = left.map_or_else(String::new, |left| format!(", {} left", quantity::span(left)));
    let bar = format!("{}{}", "#".repeat(full), "-".repeat(WIDTH - full));
    format!("[{bar}] {:.0}%  {keys} keys, {}{left}", share * 100.0, quantity::bytes(bytes))
}

/// Which share of a cluster's keys lies before a place: hashes spread them evenly.
pub(crate) fn share(namespaces: &[Namespace], partitions: Partitions, namespace: &str, bucket: u32) -> f64 {
    let at = namespaces.iter().filter(|one| one.as_str() < namespace).count();
    let within = f64::from(bucket) / f64::from(partitions.count());
    (at as f64 + within) / namespaces.len().max(1) as f64
}

/// The same of a key.
pub(crate) fn share_of(namespaces: &[Namespace], partitions: Partitions, position: &KeyPosition) -> f64 {
    share(namespaces, partitions, &position.namespace, position.bucket.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bar_says_how_much_is_done_and_how_long_the_rest_takes() {
        let line = text(0.5, 10, 2048, Some(Duration::from_secs(65)));
        assert_eq!(line, "[###############---------------] 50%  10 keys, 2.0 KiB, 1m 5s left");
        assert!(text(0.0, 0, 0, None).starts_with("[------------------------------] 0%"));
        assert!(text(1.0, 0, 0, None).starts_with("[##############################] 100%"));
    }

    #[test]
    fn namespaces_have_equal_shares_and_buckets_within_them() {
        let names = ["a", "b"].map(|name| Namespace::new(name).unwrap());
        let partitions = Partitions::new(16).unwrap();
        assert_eq!(share(&names, partitions, "a", 0), 0.0);
        assert_eq!(share(&names, partitions, "b", 8), 0.75);
    }
}
