//! `dynamomini get`: reads keys.

use std::io::IsTerminal;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, bail};
use bytes::Bytes;
use dynamomini_backup::jsonl;
use dynamomini_client::{Client, ClientError, Found, GetOptions, Sibling};
use dynamomini_common::escape::escape;
use dynamomini_common::meter::quantity;
use dynamomini_model::types::Namespace;
use serde_json::json;

use crate::connect::{Connect, KeyEncoding};
use crate::versions::VersionFormat;
use crate::{AlreadyReported, Context, explain, out_file, program, scan};

/// The number of characters of each value that the sibling list shows.
const PREVIEW_CHARS: usize = 60;

/// Arguments of `get`.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct Args {
    /// The keys to read.
    #[arg(required = true, value_name = "KEY")]
    keys: Vec<String>,
    /// Write the value byte for byte to this file. Use - for standard output.
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// If the key has several concurrent values (siblings), select one of them by number, counting from 1.
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(1..))]
    sibling: Option<u32>,
    /// With -r below a majority, repair the replicas that were read before returning. A read of a majority, which is the
    /// default, is always linearizable.
    #[arg(long)]
    strict: bool,
    /// If no majority of the key's owners responds, print what the reachable nodes hold instead of failing. That may be an
    /// old value, or none. Use it to merge the value and write it back with `put --context`.
    #[arg(long, conflicts_with_all = ["strict", "explain"])]
    sloppy: bool,
    /// Show on standard error which nodes were contacted and how long each took to respond. Requires an administrator
    /// certificate.
    #[arg(long, conflicts_with = "context")]
    explain: bool,
    /// Print only the causal context, which is a token that identifies the values that were read. Pass the token to
    /// `put --context` or `delete --context`.
    #[arg(long, conflicts_with_all = ["out", "sibling"])]
    context: bool,
    #[command(flatten)]
    encoding: KeyEncoding,
    #[command(flatten)]
    connect: Connect,
}

const HELP: &str =
    "With one key, the value is printed byte for byte. On a terminal, a newline is added. If the key is \
not found, the exit status is 1.

Concurrent puts can leave a key with several values, called siblings. If standard output is a terminal, the siblings \
are listed there. If standard output is a file or a pipe, the list goes to standard error instead, and the exit status \
is 1.

With several keys, each value is printed as KEY<TAB>VALUE, with unprintable bytes escaped (\\t \\n \\\\ \\u{7f} \
\\xff). If a key is missing, it is reported on standard error and the exit status is 1.

With --json, each key is printed on one line as {\"key\", \"found\", \"context\", \"siblings\": [{\"value\", \
\"value_base64\", \"expires_at\", \"dot\", \"hlc\"}]}. \"value\" is present only if the value is valid UTF-8. \
\"expires_at\" is a Unix time in milliseconds, or null. \"dot\" is the unique ID of the write, and \"hlc\" is the \
write's timestamp (from a hybrid logical clock).

Examples:
  dynamomini get cart:7
  dynamomini get photo:1 --out photo.jpg -r all
  dynamomini get cart:7 --explain
  dynamomini get a b c --json | jq -r 'select(.found) | .siblings[0].value'
  dynamomini put cart:7 '3 apples' --context \"$(dynamomini get cart:7 --context)\"";

impl Args {
    pub(crate) fn run(self, context: &Context) -> anyhow::Result<()> {
        let Self { keys, out, sibling, strict, sloppy, explain, context: only_context, encoding, connect } = self;
        if keys.len() > 1 && (out.is_some() || sibling.is_some() || explain || only_context) {
            let text = "--out, --sibling, --explain and --context require a single key";
            return Err(crate::Usage(text.to_owned()).into());
        }
        if context.output.is_json() && out.as_deref() == Some(Path::new("-")) {
            return Err(crate::Usage("--json and --out - cannot both write to standard output".to_owned()).into());
        }
        let bytes = keys.iter().map(|key| encoding.decode(key)).collect::<Result<Vec<Bytes>, _>>()?;
        let flags = format!("{}{}", connect.to_flags(), encoding.to_flag());
        connect.run(context, async |client, config| {
            let client = &if sloppy { client.with_sloppy_reads() } else { client.clone() };
            let options = GetOptions { r: config.r, strict, ..GetOptions::default() };
            match &keys[..] {
                [key] => {
                    let found = match explain {
                        true => explain::print(context, client.explain_get(bytes[0].clone(), options).await?)?,
                        false => client.get_with(bytes[0].clone(), options).await?,
                    };
                    let namespace = config.namespace.clone();
                    let actors = found.siblings.iter().map(|sibling| sibling.dot.actor);
                    let versions = VersionFormat::of_cluster(&client.view()).among(actors);
                    print_single(
                        context,
                        key,
                        &found,
                        &SingleKeyOptions { out, sibling, only_context, is_sloppy: sloppy, flags, namespace, versions },
                    )
                }
                _ => get_many(context, client, &keys, &bytes, options).await,
            }
        })
    }
}

/// Output options for a single key.
struct SingleKeyOptions {
    out: Option<PathBuf>,
    sibling: Option<u32>,
    only_context: bool,
    /// Whether the read may have done without the key's owners.
    is_sloppy: bool,
    /// The flags to include in suggested commands.
    flags: String,
    namespace: Namespace,
    versions: VersionFormat,
}

fn print_single(context: &Context, key: &str, found: &Found, options: &SingleKeyOptions) -> anyhow::Result<()> {
    let output = context.output;
    if output.is_json() {
        output.print(&jsonl::get_object(key, found), |_| String::new())?;
    } else if options.only_context {
        output.line(&found.context.to_string())?;
    }
    if !found.exists() {
        return if output.is_json() {
            Err(AlreadyReported.into())
        } else {
            let scope = if options.is_sloppy { " on the reachable nodes" } else { "" };
            Err(anyhow!("key {key:?} not found in namespace {}{scope}", options.namespace))
        };
    }
    let selected = match (options.sibling, &found.siblings[..]) {
        (Some(number), siblings) => {
            let index = usize::try_from(number - 1).unwrap_or(usize::MAX);
            let out_of_range = || format!("there is no sibling {number}: the key has {}", siblings.len());
            Some(siblings.get(index).with_context(out_of_range)?)
        }
        (None, [single]) => Some(single),
        (None, _) => None,
    };
    match (selected, &options.out) {
        (Some(sibling), Some(file)) if file == Path::new("-") => output.bytes(&sibling.value),
        (Some(sibling), Some(file)) => out_file::replace(file, &sibling.value),
        (None, Some(_)) => bail!("the key has {} siblings: choose one with --sibling", found.siblings.len()),
        _ if output.is_json() || options.only_context => Ok(()),
        (Some(sibling), None) => {
            let value = readable(&sibling.value);
            output.bytes(&value)?;
            let has_newline = value.ends_with(b"\n");
            if std::io::stdout().is_terminal() && !has_newline { output.line("\n") } else { Ok(()) }
        }
        (None, None) => {
            let list = sibling_list(key, found, options, context.verbose > 0);
            // A script would mistake the list on standard output for the value, so report it as an error unless the
            // output is a terminal.
            if std::io::stdout().is_terminal() { output.line(&list) } else { Err(anyhow!(list.trim_end().to_owned())) }
        }
    }
}

/// Returns the bytes to print for a value. An encoded Redis collection is shown as its members on a terminal;
/// everything else is returned unchanged.
fn readable(value: &Bytes) -> Bytes {
    let members = std::io::stdout().is_terminal().then(|| scan::collection_text(value)).flatten();
    members.map_or_else(|| value.clone(), Bytes::from)
}

/// Lists the siblings of a key, followed by suggested commands that replace them with a single value.
fn sibling_list(key: &str, found: &Found, options: &SingleKeyOptions, verbose: bool) -> String {
    let SingleKeyOptions { flags, versions, .. } = options;
    let mut text = format!("{key} has {} siblings from concurrent writes:\n", found.siblings.len());
    for (index, sibling) in found.siblings.iter().enumerate() {
        let Sibling { value, dot, stamp, .. } = sibling;
        let escaped = escape(&readable(value));
        let preview: String = escaped.chars().take(PREVIEW_CHARS).collect();
        let ellipsis = if preview.len() < escaped.len() { "…" } else { "" };
        let length = u64::try_from(value.len()).unwrap_or(u64::MAX);
        let version = if verbose { format!(", dot {}, hlc {stamp}", versions.dot(*dot)) } else { String::new() };
        text.push_str(&format!("  {}  {preview}{ellipsis}  ({}{version})\n", index + 1, quantity::bytes(length)));
    }
    let (program, key) = (program::name(), program::shell_quote(key));
    text.push_str("Select one with --sibling NUMBER. To replace them all:\n");
    text.push_str(&format!("  {program} set{flags} {key} VALUE\n"));
    // Without a majority of the owners, only a put works.
    if verbose || options.is_sloppy {
        text.push_str("To replace only these, keeping any later write:\n");
        text.push_str(&format!("  {program} put{flags} {key} VALUE --context {}\n", found.context));
    }
    text
}

async fn get_many(
    context: &Context,
    client: &Client,
    names: &[String],
    keys: &[Bytes],
    options: GetOptions,
) -> anyhow::Result<()> {
    let outcomes = client.multi_get(keys, options).await;
    let mut missing = 0_usize;
    let mut failed = 0_usize;
    for (name, outcome) in names.iter().zip(outcomes) {
        match &outcome {
            Ok(found) => missing += usize::from(!found.exists()),
            Err(_) => failed += 1,
        }
        if !context.output.stream(&lines(context.output.is_json(), name, &outcome))? {
            return Ok(());
        }
        if !context.output.is_json() {
            report_failure(name, &outcome);
        }
    }
    match (missing, failed) {
        (0, 0) => Ok(()),
        _ if context.output.is_json() => Err(AlreadyReported.into()),
        _ => bail!("{missing} of {} keys not found, {failed} failed", names.len()),
    }
}

/// Formats the result for one of several keys.
fn lines(is_json: bool, name: &str, outcome: &Result<Found, ClientError>) -> String {
    match outcome {
        Ok(found) if is_json => format!("{}\n", jsonl::get_object(name, found)),
        Err(error) if is_json => format!("{}\n", json!({"key": name, "error": error.to_string()})),
        Ok(found) => {
            let line =
                |sibling: &Sibling| format!("{}\t{}\n", escape(name.as_bytes()), escape(&readable(&sibling.value)));
            found.siblings.iter().map(line).collect()
        }
        Err(_) => String::new(),
    }
}

/// Reports a missing key or an error on standard error.
fn report_failure(name: &str, outcome: &Result<Found, ClientError>) {
    match outcome {
        Ok(found) if found.exists() => {}
        Ok(_) => crate::output::note(&format!("{}: not found", escape(name.as_bytes()))),
        Err(error) => crate::output::note(&format!("{}: {error}", escape(name.as_bytes()))),
    }
}
