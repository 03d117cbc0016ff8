//! `dynamomini set`: writes one key, or many from a file, in place of what they hold.

use crate::cli::connect::Connect;
use crate::cli::write::{Detail, What};
use crate::cli::{Context, batch, explain, write};
use crate::client::{PutOptions, SetOptions};
use crate::model::types::Condition;

/// Arguments of `set`.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct Args {
    #[command(flatten)]
    what: What,
    /// Write only if the key has no value.
    #[arg(long)]
    if_absent: bool,
    /// Tell on standard error which nodes were asked, and who answered when; for administrators.
    #[arg(long, conflicts_with_all = ["batch", "if_absent"])]
    explain: bool,
    #[command(flatten)]
    connect: Connect,
}

const HELP: &str = "The value takes the place of whatever the key holds. Prints how many replicas had it when it was \
acknowledged; the others get it in a moment. With -v also the write's name (dot) and the context that a `put` can carry. \
With --json: {\"key\", \"dot\", \"acks\", \"context\"}.
Two writes at the same time, of which neither knows of the other, leave two values: see `get`.
--batch reads one JSON object per line: {\"key\" or \"key_base64\", \"value\" or \"value_base64\", \"ttl\"?}, or what `scan \
--values --json` prints, from this cluster or another. Each line stands and fails alone and gives a result of its own; the \
exit status is 1 if any failed.

Examples:
  dynamomini set greeting hello
  dynamomini set photo:1 --file photo.jpg -w all
  echo -n hello | dynamomini set greeting - --ttl 30s
  dynamomini set lock:7 worker-3 --if-absent --ttl 1m
  echo '{\"key\":\"a\",\"value\":\"1\",\"ttl\":\"1h\"}' | dynamomini set --batch -
  dynamomini scan --values --json > all.jsonl; dynamomini set --batch all.jsonl";

impl Args {
    /// Writes.
    pub(crate) fn run(self, context: &Context) -> anyhow::Result<()> {
        let Self { what, if_absent, explain, connect } = self;
        let detail = Detail::asked(context);
        let ttl = what.ttl;
        let sloppy = what.quorum.sloppy();
        if let Some(file) = &what.batch {
            let lines = batch::Lines::open(file, ttl, context.env.wall_ms())?;
            return connect.run(context, async |client, config| {
                let way = batch::Way::Set(SetOptions::default().w(config.w).sloppy(sloppy));
                batch::run(context, client, lines, &way, detail).await
            });
        }

        let write::One { name, key, value } = what.one()?;
        connect.run(context, async |client, config| {
            let written = if if_absent {
                let condition = Some(Condition::IfAbsent);
                let options = PutOptions { ttl, condition, w: config.w, sloppy, ..PutOptions::default() };
                client.put(key, value, options).await?
            } else {
                let options = SetOptions::default().ttl(ttl).w(config.w).sloppy(sloppy);
                match explain {
                    true => explain::tell(context, client.explain_set(key, value, options).await?)?,
                    false => client.set_with(key, value, options).await?,
                }
            };
            write::print(context, detail, "written", &name, &written, write::replicas(client, config))
        })
    }
}
