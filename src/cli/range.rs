//! `dynamomini range`: lists keys in order.

use std::num::NonZeroU64;

use dynamomini_client::{Cursor, KeyRange, RangeOptions};
use dynamomini_common::limits;
use serde_json::json;

use crate::connect::{Connect, KeyEncoding};
use crate::{Context, Usage, out_file, output, scan};

/// Arguments of `range`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Keys are compared byte by byte. In a namespace with key groups, a range whose keys all have the same \
hash tag, such as {ann}, needs only the owners of that group. Other ranges ask all nodes. To list a whole namespace, \
`scan` is faster.

The output has the same form as that of `scan`. If --limit ends the listing, the cursor for the next page is printed to \
standard error. With --json, it is a last line {\"cursor\"} on standard output instead.

Examples:
  dynamomini range 'order:{ann}:' --reverse --limit 20 --values
  dynamomini range 'order:{ann}:' --reverse --limit 20 --values --cursor CURSOR
  dynamomini range --from event:2027-01 --before event:2027-02"
)]
pub(crate) struct Args {
    /// List only the keys with this prefix.
    #[arg(default_value = "", hide_default_value = true)]
    prefix: String,
    /// List only this key and those above it.
    #[arg(long, value_name = "KEY")]
    from: Option<String>,
    /// List only the keys below this one.
    #[arg(long, value_name = "KEY")]
    before: Option<String>,
    /// List the keys in descending order.
    #[arg(long)]
    reverse: bool,
    /// Also print values.
    #[arg(long)]
    values: bool,
    /// Stop after this many keys.
    #[arg(long, value_name = "NUMBER")]
    limit: Option<NonZeroU64>,
    /// Continue after the page that printed this cursor. The range and its direction must be the same.
    #[arg(long)]
    cursor: Option<Cursor>,
    #[command(flatten)]
    encoding: KeyEncoding,
    #[command(flatten)]
    connect: Connect,
}

impl Args {
    fn keys(&self) -> Result<KeyRange, Usage> {
        let mut keys = KeyRange::prefix(self.encoding.decode(&self.prefix)?);
        if let Some(from) = &self.from {
            keys = keys.starting_at(self.encoding.decode(from)?);
        }
        if let Some(before) = &self.before {
            keys = keys.ending_before(self.encoding.decode(before)?);
        }
        if keys.is_empty() {
            let text = "no key can be in this range; --from and --before are whole keys, and --from is the lower one \
                        even with --reverse";
            return Err(Usage(text.to_owned()));
        }
        Ok(keys)
    }

    pub(crate) fn run(self, context: &Context) -> anyhow::Result<()> {
        let keys = self.keys()?;
        out_file::make_stdout_private()?;
        let Self { reverse, values, limit, mut cursor, connect, .. } = self;
        let is_json = context.output.is_json();
        connect.run(context, async |client, config| {
            let mut remaining = limit.map_or(u64::MAX, NonZeroU64::get);
            loop {
                let limit = u32::try_from(remaining.min(limits::SCAN_PAGE_MAX as u64))?;
                let options = RangeOptions::default().limit(limit).reverse(reverse).keys_only(!values).r(config.r);
                let page = client.range(keys.clone(), options.cursor(cursor.take())).await?;
                remaining -= page.items.len() as u64;
                let text: String =
                    page.items.iter().map(|(key, found)| scan::lines(is_json, values, key, found)).collect();
                if !context.output.stream(&text)? {
                    return Ok(());
                }
                match page.next {
                    None => return Ok(()),
                    Some(next) if remaining > 0 => cursor = Some(next),
                    Some(next) if is_json => {
                        return context.output.stream(&format!("{}\n", json!({"cursor": next}))).map(drop);
                    }
                    Some(next) => {
                        output::note(&format!("for the next page, add --cursor {next}"));
                        return Ok(());
                    }
                }
            }
        })
    }
}
