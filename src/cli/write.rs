//! Arguments and output shared by `set`, `put` and `delete`.

use std::ffi::OsString;
use std::fs::File;
use std::io::Read;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail};
use bytes::Bytes;
use dynamomini_backup::batch::parse_ttl;
use dynamomini_client::{Client, Written};
use dynamomini_config::ClientConfig;
use serde_json::json;

use crate::connect::KeyEncoding;
use crate::versions::VersionFormat;
use crate::{Context, Usage, limits};

/// The key and value to write, or a batch file.
#[derive(Debug, clap::Args)]
pub(crate) struct WriteArgs {
    /// The key.
    #[arg(required_unless_present = "batch")]
    key: Option<String>,
    /// The value, or - to read it from standard input.
    #[arg(allow_negative_numbers = true)]
    value: Option<OsString>,
    /// Read the value from this file.
    #[arg(long, value_name = "FILE", conflicts_with = "value")]
    file: Option<PathBuf>,
    /// Write many keys from a file of JSON lines. Use - for standard input.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["key", "value", "file", "if_absent", "key_base64", "key_hex"])]
    pub(crate) batch: Option<PathBuf>,
    /// Expire the value after this time, such as 30s or 7d. Defaults to the namespace's TTL.
    #[arg(long, value_name = "DURATION", value_parser = parse_ttl)]
    pub(crate) ttl: Option<Duration>,
    #[command(flatten)]
    pub(crate) quorum: QuorumFlags,
    #[command(flatten)]
    encoding: KeyEncoding,
}

/// A single write.
pub(crate) struct SingleWrite {
    /// The key as given on the command line.
    pub(crate) name: String,
    pub(crate) key: Bytes,
    pub(crate) value: Bytes,
}

impl WriteArgs {
    /// Decodes the key and reads the value.
    pub(crate) fn into_single(self) -> anyhow::Result<SingleWrite> {
        let name = self.key.ok_or_else(|| Usage("a key is required".to_owned()))?;
        let key = self.encoding.decode(&name)?;
        Ok(SingleWrite { name, key, value: read_value(self.value, self.file)? })
    }
}

/// The flags that select a strict or sloppy quorum.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct QuorumFlags {
    /// Use a strict quorum: only the key's own replicas count towards the write quorum (-w).
    #[arg(long, conflicts_with = "sloppy")]
    strict: bool,
    /// Use a sloppy quorum: if a replica is down, another node may accept the write in its place. That node counts
    /// towards the write quorum (-w) only for a write that keeps siblings, such as a put.
    #[arg(long)]
    sloppy: bool,
}

impl QuorumFlags {
    /// Returns whether the quorum is sloppy, or `None` to use the namespace's setting.
    pub(crate) fn sloppy(self) -> Option<bool> {
        match self {
            Self { sloppy: true, .. } => Some(true),
            Self { strict: true, .. } => Some(false),
            Self { .. } => None,
        }
    }
}

/// The level of detail in the output of a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Detail {
    /// Only the number of acknowledgements.
    Brief,
    /// Also the dot and the context for the next write.
    Full,
}

impl Detail {
    /// Returns `Full` with `-v`, and `Brief` otherwise.
    pub(crate) fn from_verbosity(context: &Context) -> Self {
        if context.verbose > 0 { Self::Full } else { Self::Brief }
    }
}

/// Prints the result of a write. `action` is the verb to print, such as "written".
pub(crate) fn print(
    context: &Context,
    detail: Detail,
    action: &str,
    key: &str,
    written: &Written,
    client: &Client,
    config: &ClientConfig,
) -> anyhow::Result<()> {
    let Written { context: token, dot, acks } = written;
    let value = json!({"key": key, "dot": dot.to_string(), "acks": acks, "context": token.to_string()});
    context.output.print(&value, |_| match detail {
        Detail::Full => {
            let dot = VersionFormat::of_cluster(&client.view()).dot(*dot);
            let replicas = if *acks == 1 { "replica" } else { "replicas" };
            format!("{action} on {acks} {replicas}, dot {dot}\ncontext {token}\n")
        }
        Detail::Brief => brief(action, usize::from(*acks), replicas(client, config)),
    })
}

fn brief(action: &str, acks: usize, total: usize) -> String {
    let total = total.max(acks);
    let noun = if total == 1 { "replica" } else { "replicas" };
    format!("{action} (confirmed by {acks} of {total} {noun})\n")
}

/// Returns the number of replicas of each key in the configured namespace.
fn replicas(client: &Client, config: &ClientConfig) -> usize {
    client.view().policy(&config.namespace).map_or(0, |policy| usize::from(policy.n))
}

fn read_value(value: Option<OsString>, file: Option<PathBuf>) -> anyhow::Result<Bytes> {
    match (value, file) {
        (Some(dash), None) if dash == "-" => read_limited(std::io::stdin().lock(), Path::new("standard input")),
        (Some(value), None) => Ok(value.into_vec().into()),
        (None, Some(dash)) if dash == Path::new("-") => {
            read_limited(std::io::stdin().lock(), Path::new("standard input"))
        }
        (None, Some(file)) => {
            let handle = File::open(&file).with_context(|| format!("failed to read {}", file.display()))?;
            read_limited(handle, &file)
        }
        _ => Err(Usage("a value is required: give VALUE, --file FILE, or - to read standard input".to_owned()).into()),
    }
}

/// Reads a value, and fails as soon as it exceeds the size limit.
fn read_limited(reader: impl Read, name: &Path) -> anyhow::Result<Bytes> {
    let mut value = Vec::new();
    let limit = u64::try_from(limits::VALUE_MAX).unwrap_or(u64::MAX);
    reader.take(limit + 1).read_to_end(&mut value).with_context(|| format!("failed to read {}", name.display()))?;
    if value.len() > limits::VALUE_MAX {
        bail!("{} is larger than the maximum value size of {} bytes", name.display(), limits::VALUE_MAX);
    }
    Ok(value.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_values_up_to_the_limit() {
        let name = Path::new("input");
        let longest = vec![7; limits::VALUE_MAX];
        assert_eq!(read_limited(&longest[..], name).unwrap().len(), limits::VALUE_MAX);
        let error = read_limited(std::io::repeat(7), name).unwrap_err().to_string();
        assert!(error.starts_with("input is larger than the maximum value size of 8388608 bytes"), "{error}");
    }

    #[test]
    fn ttl_must_be_positive_and_have_a_unit() {
        assert_eq!(parse_ttl("30s").unwrap(), Duration::from_secs(30));
        assert!(parse_ttl("0s").is_err() && parse_ttl("30").is_err());
    }

    #[test]
    fn brief_output_counts_replicas() {
        assert_eq!(brief("written", 2, 3), "written (confirmed by 2 of 3 replicas)\n");
        assert_eq!(brief("deleted", 3, 3), "deleted (confirmed by 3 of 3 replicas)\n");
        assert_eq!(brief("written", 1, 1), "written (confirmed by 1 of 1 replica)\n");
    }
}
