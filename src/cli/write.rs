//! What `set`, `put` and `delete` share: the value, who must have it, and what is said of it.

use std::ffi::OsString;
use std::fs::File;
use std::io::{IsTerminal, Read};
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail};
use bytes::Bytes;
use serde_json::json;

use crate::cli::connect::KeyForm;
use crate::cli::{Context, Usage};
use crate::client::{Client, Written};
use crate::common::limits;
use crate::config::ClientConfig;
use crate::model::types::{Invalid, parse_span};

/// What is written, or the file that says it.
#[derive(Debug, clap::Args)]
pub(crate) struct What {
    /// The key.
    #[arg(required_unless_present = "batch")]
    key: Option<String>,
    /// The value; - reads it from standard input.
    #[arg(allow_negative_numbers = true)]
    value: Option<OsString>,
    /// Read the value from this file.
    #[arg(long, value_name = "FILE", conflicts_with = "value")]
    file: Option<PathBuf>,
    /// Write what the lines of this file say; - for standard input.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["key", "value", "file", "if_absent", "key_base64", "key_hex"])]
    pub(crate) batch: Option<PathBuf>,
    /// Life of the value from now on, such as 30s or 7d; by default the namespace's.
    #[arg(long, value_name = "SPAN", value_parser = ttl)]
    pub(crate) ttl: Option<Duration>,
    #[command(flatten)]
    pub(crate) quorum: Quorum,
    #[command(flatten)]
    form: KeyForm,
}

/// A single write.
pub(crate) struct One {
    /// The key as it was typed.
    pub(crate) name: String,
    pub(crate) key: Bytes,
    pub(crate) value: Bytes,
}

impl What {
    /// The write that the arguments name.
    pub(crate) fn one(self) -> anyhow::Result<One> {
        let name = self.key.ok_or_else(|| Usage("name a key".to_owned()))?;
        let key = self.form.read(&name)?;
        Ok(One { name, key, value: read_value(self.value, self.file)? })
    }
}

/// Whether stand-ins may count.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct Quorum {
    /// Only owners of the key count for W.
    #[arg(long, conflicts_with = "sloppy")]
    strict: bool,
    /// Stand-ins for owners that do not answer count for W, too.
    #[arg(long)]
    sloppy: bool,
}

impl Quorum {
    /// What was said; `None` when the namespace's rule holds.
    pub(crate) fn sloppy(self) -> Option<bool> {
        match self {
            Self { sloppy: true, .. } => Some(true),
            Self { strict: true, .. } => Some(false),
            Self { .. } => None,
        }
    }
}

/// A time to live: a span that is not 0.
pub(crate) fn ttl(text: &str) -> Result<Duration, Invalid> {
    match parse_span(text)? {
        Duration::ZERO => Err(Invalid::new("time to live", text, "more than 0; leave it out for no expiry")),
        span => Ok(span),
    }
}

/// How much is said of a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Detail {
    /// How many replicas have it.
    Brief,
    /// Its name, and the context for the next write, too.
    Full,
}

impl Detail {
    /// Of a new verb: brief unless more was asked for.
    pub(crate) fn asked(context: &Context) -> Self {
        if context.verbose > 0 { Self::Full } else { Self::Brief }
    }

    /// Of a verb whose text programs may read as it has always been: brief on a terminal only.
    pub(crate) fn for_programs_too(context: &Context) -> Self {
        if std::io::stdout().is_terminal() { Self::asked(context) } else { Self::Full }
    }
}

/// Says what became of a write.
pub(crate) fn print(
    context: &Context,
    detail: Detail,
    verb: &str,
    key: &str,
    written: &Written,
    of: usize,
) -> anyhow::Result<()> {
    let Written { context: token, dot, acks } = written;
    let value = json!({"key": key, "dot": dot.to_string(), "acks": acks, "context": token.to_string()});
    context.output.print(&value, |_| match detail {
        Detail::Full => {
            let replicas = if *acks == 1 { "replica" } else { "replicas" };
            format!("{verb} on {acks} {replicas}, dot {dot}\ncontext {token}\n")
        }
        Detail::Brief => brief(verb, usize::from(*acks), of),
    })
}

fn brief(verb: &str, acks: usize, of: usize) -> String {
    match of.saturating_sub(acks) {
        0 if acks == 1 => format!("{verb} on 1 replica, all there are\n"),
        0 => format!("{verb} on all {acks} replicas\n"),
        _ => format!("{verb} on {acks} of {of} replicas so far\n"),
    }
}

/// How many replicas a key has.
pub(crate) fn replicas(client: &Client, config: &ClientConfig) -> usize {
    let view = client.view();
    let wanted = view.policy(&config.namespace).map_or(0, |policy| usize::from(policy.n));
    wanted.min(view.members().len())
}

fn read_value(value: Option<OsString>, file: Option<PathBuf>) -> anyhow::Result<Bytes> {
    match (value, file) {
        (Some(dash), None) if dash == "-" => bounded(std::io::stdin().lock(), Path::new("standard input")),
        (Some(value), None) => Ok(value.into_vec().into()),
        (None, Some(dash)) if dash == Path::new("-") => bounded(std::io::stdin().lock(), Path::new("standard input")),
        (None, Some(file)) => {
            let open = File::open(&file).with_context(|| format!("{} cannot be read", file.display()))?;
            bounded(open, &file)
        }
        _ => Err(Usage("give a value, --file FILE, or - to read it from standard input".to_owned()).into()),
    }
}

/// Reads a value without taking in more than one may hold.
fn bounded(from: impl Read, name: &Path) -> anyhow::Result<Bytes> {
    let mut value = Vec::new();
    let most = u64::try_from(limits::VALUE_MAX).unwrap_or(u64::MAX);
    from.take(most + 1).read_to_end(&mut value).with_context(|| format!("{} cannot be read", name.display()))?;
    if value.len() > limits::VALUE_MAX {
        bail!(
            "{} holds more than {} bytes, the most that a value may have: split it",
            name.display(),
            limits::VALUE_MAX
        );
    }
    Ok(value.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_read_up_to_its_limit_and_no_further() {
        let name = Path::new("input");
        let longest = vec![7; limits::VALUE_MAX];
        assert_eq!(bounded(&longest[..], name).unwrap().len(), limits::VALUE_MAX);
        let error = bounded(std::io::repeat(7), name).unwrap_err().to_string();
        assert!(error.starts_with("input holds more than 8388608 bytes"), "{error}");
    }

    #[test]
    fn a_time_to_live_is_more_than_nothing() {
        assert_eq!(ttl("30s").unwrap(), Duration::from_secs(30));
        assert!(ttl("0s").is_err() && ttl("30").is_err());
    }

    #[test]
    fn people_are_told_that_the_other_replicas_get_it_too() {
        assert_eq!(brief("written", 2, 3), "written on 2 of 3 replicas so far\n");
        assert_eq!(brief("deleted", 3, 3), "deleted on all 3 replicas\n");
        assert_eq!(brief("written", 1, 1), "written on 1 replica, all there are\n");
    }
}
