//! `dynamomini scan`: lists keys.

use bytes::Bytes;
use dynamomini_backup::jsonl;
use dynamomini_client::{Found, ScanOptions};
use dynamomini_collections::{Header, Value, ValueKind};
use dynamomini_common::escape::escape;

use crate::connect::{Connect, KeyEncoding};
use crate::{Context, out_file};

/// The number of buffered output bytes that triggers a flush.
pub(crate) const FLUSH_BYTES: usize = 64 * 1024;

/// Arguments of `scan`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Keys are listed partition by partition, and are sorted only within each partition; `range` sorts them. \
A scan is not a snapshot: writes made during the scan may or may not appear.

Each key is printed on one line, with unprintable bytes escaped (\\t \\n \\\\ \\u{7f} \\xff). With --values, each line \
is KEY<TAB>VALUE, and a key with several concurrent values (siblings) gets one line per value. With --json, each line \
is {\"key\"}, or {\"key_base64\"} if the key is not UTF-8. With both --values and --json, each line has the same \
format as the output of `get --json`. `set --batch` accepts that format as input.

Examples:
  dynamomini scan
  dynamomini scan cart: --values --limit 10
  dynamomini scan --values --json > all.jsonl
  dynamomini scan --json user/ | jq -r .key"
)]
pub(crate) struct Args {
    /// List only the keys with this prefix.
    #[arg(default_value = "", hide_default_value = true)]
    prefix: String,
    /// Print only keys (the default).
    #[arg(long, conflicts_with = "values")]
    keys_only: bool,
    /// Also print values.
    #[arg(long)]
    values: bool,
    /// Stop after this many keys.
    #[arg(long, value_name = "NUMBER")]
    limit: Option<u64>,
    #[command(flatten)]
    encoding: KeyEncoding,
    #[command(flatten)]
    connect: Connect,
}

impl Args {
    pub(crate) fn run(self, context: &Context) -> anyhow::Result<()> {
        let prefix = self.encoding.decode(&self.prefix)?;
        out_file::make_stdout_private()?;
        let values = self.values;
        let limit = self.limit.unwrap_or(u64::MAX);
        self.connect.run(context, async |client, config| {
            let page = u32::try_from(limit).unwrap_or(0);
            let options = ScanOptions { r: config.r, keys_only: !values, page, timeout: None };
            let mut scan = client.scan(prefix, options);
            let mut text = String::new();
            let mut count = 0;
            while count < limit
                && let Some((key, found)) = scan.next().await?
            {
                count += 1;
                text.push_str(&lines(context.output.is_json(), values, &key, &found));
                // Flush before waiting for the next page.
                if text.len() >= FLUSH_BYTES || scan.buffered() == 0 {
                    if !context.output.stream(&text)? {
                        return Ok(());
                    }
                    text.clear();
                }
            }
            context.output.stream(&text).map(drop)
        })
    }
}

/// Lists the members of an encoded Redis collection on one line. Returns `None` for any other value.
pub(crate) fn collection_text(value: &Bytes) -> Option<String> {
    match Value::decode(value) {
        Ok(Value::String(_)) | Err(_) => {
            Header::decode(value).map(|header| match header.kind {
                // The members of a stream are not only its entries.
                ValueKind::Stream => "stream (stored in pages)".to_owned(),
                kind => format!("{} of {} (stored in pages)", kind.name(), header.count),
            })
        }
        Ok(collection) => Some(collection.to_string()),
    }
}

/// Formats one key as text or JSON.
pub(crate) fn lines(is_json: bool, values: bool, key: &[u8], found: &Found) -> String {
    if !is_json {
        let key = escape(key);
        let text = |value: &Bytes| collection_text(value).unwrap_or_else(|| escape(value));
        return match values {
            true => found.siblings.iter().map(|sibling| format!("{key}\t{}\n", text(&sibling.value))).collect(),
            false => format!("{key}\n"),
        };
    }
    format!("{}\n", jsonl::scan_object(values, key, found))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn collections_are_shown_as_their_members() {
        let hash = Value::Hash(vec![("a".into(), "1\n".into())]).encode().unwrap();
        assert_eq!(collection_text(&hash).unwrap(), "hash of 1: a: 1\\n");
        assert_eq!(collection_text(&"text".into()), None);
    }

    #[test]
    fn binary_keys_use_key_base64() {
        let found = Found::default();
        assert_eq!(lines(true, false, b"a\"b", &found), "{\"key\":\"a\\\"b\"}\n");
        assert_eq!(lines(true, false, &[0, 255], &found), "{\"key_base64\":\"AP8=\"}\n");
        let full: serde_json::Value = serde_json::from_str(&lines(true, true, &[255], &found)).unwrap();
        assert_eq!((full.get("key"), &full["key_base64"]), (None, &json!("/w==")));
        assert_eq!(lines(false, false, b"a\nb", &found), "a\\nb\n");
    }
}
