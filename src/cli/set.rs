//! `dynamomini set`: overwrites one key, or many from a file.

use dynamomini_backup::batch::WriteMode;
use dynamomini_client::{PutOptions, SetOptions};
use dynamomini_model::types::Condition;

use crate::connect::Connect;
use crate::write::{Detail, WriteArgs};
use crate::{Context, batch, explain, write};

/// Arguments of `set`.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct Args {
    #[command(flatten)]
    input: WriteArgs,
    /// Write only if the key has no value.
    #[arg(long)]
    if_absent: bool,
    /// Show on standard error which nodes were contacted and how long each took to respond. Requires an administrator
    /// certificate.
    #[arg(long, conflicts_with_all = ["batch", "if_absent"])]
    explain: bool,
    #[command(flatten)]
    connect: Connect,
}

const HELP: &str = "Replaces whatever the key holds, like SET in Redis. If the key has several concurrent values \
(siblings), all of them are replaced. If several clients set the key concurrently, only one value survives.

Prints how many replicas acknowledged the write. The remaining replicas receive the write in the background. With -v, \
the command also prints the write's unique ID (called a dot) and a token that you can pass to a later `put --context`. \
With --json, the command prints {\"key\", \"dot\", \"acks\", \"context\"}.

--batch reads one JSON object per line: {\"key\" or \"key_base64\", \"value\" or \"value_base64\", \"ttl\"}, where \
\"ttl\" is optional. It also accepts the output of `scan --values --json` from any cluster. Each line succeeds or \
fails on its own. The exit status is 1 if any line failed.

Examples:
  dynamomini set greeting hello
  dynamomini set photo:1 --file photo.jpg -w all
  echo -n hello | dynamomini set greeting - --ttl 30s
  dynamomini set lock:7 worker-3 --if-absent --ttl 1m
  echo '{\"key\":\"a\",\"value\":\"1\",\"ttl\":\"1h\"}' | dynamomini set --batch -
  dynamomini scan --values --json > all.jsonl; dynamomini set --batch all.jsonl";

impl Args {
    pub(crate) fn run(self, context: &Context) -> anyhow::Result<()> {
        let Self { input, if_absent, explain, connect } = self;
        let detail = Detail::from_verbosity(context);
        let ttl = input.ttl;
        let sloppy = input.quorum.sloppy();
        if let Some(file) = &input.batch {
            let lines = batch::open_lines(file, ttl)?;
            return connect.run(context, async |client, config| {
                let mode = WriteMode::Set(SetOptions::default().w(config.w).sloppy(sloppy));
                batch::run(context, client, lines, &mode, detail).await
            });
        }

        let write::SingleWrite { name, key, value } = input.into_single()?;
        connect.run(context, async |client, config| {
            let written = if if_absent {
                let condition = Some(Condition::IfAbsent);
                let options = PutOptions { ttl, condition, w: config.w, sloppy, ..PutOptions::default() };
                client.put(key, value, options).await?
            } else {
                let options = SetOptions::default().ttl(ttl).w(config.w).sloppy(sloppy);
                match explain {
                    true => explain::print(context, client.explain_set(key, value, options).await?)?,
                    false => client.set_with(key, value, options).await?,
                }
            };
            write::print(context, detail, "written", &name, &written, client, config)
        })
    }
}
