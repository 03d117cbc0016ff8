//! The input and output of `set --batch` and `put --batch`.

use std::io::IsTerminal;
use std::path::Path;
use std::time::Duration;

use anyhow::bail;
use dynamomini_backup::batch::{BatchEntry, WriteMode, next_chunk, write_chunk};
use dynamomini_backup::jsonl::JsonEntries;
use dynamomini_backup::source::Source;
use dynamomini_client::{Client, Written};
use dynamomini_common::escape::escape;
use serde_json::json;

use crate::versions::VersionFormat;
use crate::write::Detail;
use crate::{Context, output};

/// Opens a batch file. `ttl` applies to the lines that do not specify a TTL.
pub(crate) fn open_lines(file: &Path, ttl: Option<Duration>) -> anyhow::Result<JsonEntries> {
    JsonEntries::new(Source::open(file)?, ttl)
}

/// Writes the key and value of each input line to the cluster, and prints one result per line.
pub(crate) async fn run(
    context: &Context,
    client: &Client,
    mut lines: JsonEntries,
    mode: &WriteMode,
    detail: Detail,
) -> anyhow::Result<()> {
    let shows_progress = std::io::stderr().is_terminal() && !std::io::stdout().is_terminal();
    let mut succeeded = 0_u64;
    let mut failed = 0_u64;
    loop {
        let chunk = next_chunk(&context.env, &mut lines)?;
        if chunk.is_empty() {
            break;
        }

        let outcomes = write_chunk(client, mode, &chunk).await;
        let versions = VersionFormat::of_cluster(&client.view());
        let mut text = String::new();
        for (BatchEntry { number, name, .. }, outcome) in chunk.iter().zip(outcomes) {
            (succeeded, failed) = if outcome.is_ok() { (succeeded + 1, failed) } else { (succeeded, failed + 1) };
            text.push_str(&format_result(context.output.is_json(), detail, &versions, *number, name, &outcome));
        }
        // If standard output has been closed, ignore that and continue writing the remaining keys to the cluster.
        context.output.stream(&text)?;
        if shows_progress {
            output::progress(&format!("{succeeded} written, {failed} failed"));
        }
    }
    if shows_progress {
        output::progress("");
    }
    if failed > 0 {
        bail!("{failed} of {} lines failed", succeeded + failed);
    }
    Ok(())
}

/// Formats the result for one key of a batch.
pub(crate) fn format_result(
    is_json: bool,
    detail: Detail,
    versions: &VersionFormat,
    number: u64,
    name: &str,
    outcome: &Result<Option<Written>, String>,
) -> String {
    let escaped = escape(name.as_bytes());
    match outcome {
        Ok(Some(Written { context, dot, acks })) if is_json => {
            let value = json!({"key": name, "dot": dot.to_string(), "acks": acks, "context": context.to_string()});
            format!("{value}\n")
        }
        Ok(None) if is_json => format!("{}\n", json!({"key": name, "expired": true})),
        Err(error) if is_json => format!("{}\n", json!({"key": name, "line": number, "error": error})),
        Ok(Some(written)) if detail == Detail::Full => format!("ok\t{escaped}\t{}\n", versions.dot(written.dot)),
        Ok(Some(_)) => format!("ok\t{escaped}\n"),
        Ok(None) => format!("expired\t{escaped}\n"),
        Err(error) => format!("failed\t{escaped}\t{error}\n"),
    }
}
