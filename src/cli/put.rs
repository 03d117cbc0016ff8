//! `dynamomini put`: writes one key, or many from a file, beside what nobody has read.

use crate::cli::connect::Connect;
use crate::cli::write::{Detail, What};
use crate::cli::{Context, batch, write};
use crate::client::{CausalContext, PutOptions};
use crate::model::types::Condition;

/// Arguments of `put`.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct Args {
    #[command(flatten)]
    what: What,
    /// What was read: a context that get or put printed. The write replaces exactly that.
    #[arg(long, value_name = "TOKEN", allow_hyphen_values = true, conflicts_with = "batch")]
    context: Option<CausalContext>,
    #[command(flatten)]
    only: Only,
    #[command(flatten)]
    connect: Connect,
}

const HELP: &str = "To write a value in place of whatever there is, use `set`. A put without --context replaces nothing: its \
value stands beside what is there, as a sibling, up to 32 of them (in namespaces that keep the last write, it replaces all). \
Prints how many replicas had it when it was acknowledged; with -v, or where the output is no terminal, also the write's name \
(dot) and the context that the next write of the key should carry. With --json: {\"key\", \"dot\", \"acks\", \"context\"}.
With --if-absent or --if-current the write is refused (exit status 1) when that does not hold. Of such \
writes at the same time at most one succeeds; they need a majority of the key's owners.
--batch reads one JSON object per line: {\"key\" or \"key_base64\", \"value\" or \"value_base64\", \"ttl\"?, \"context\"?}, or what \
`scan --values --json` prints. Each line stands and fails alone and gives a result of its own; the exit status is 1 if any \
failed.

Examples:
  dynamomini set cart:7 '2 apples'
  dynamomini put cart:7 '3 apples' --context \"$(dynamomini get cart:7 --context)\"
  dynamomini put lock:7 worker-3 --if-absent --ttl 1m
  dynamomini put photo:1 --file photo.jpg -w all
  dynamomini put --key-hex 00ff value
  echo '{\"key\":\"a\",\"value\":\"1\",\"ttl\":\"1h\"}' | dynamomini put --batch -";

/// What must hold for the write to happen.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct Only {
    /// Write only if the key has no value.
    #[arg(long, conflicts_with_all = ["if_current", "context"])]
    if_absent: bool,
    /// Write only if nothing was written since --context was read.
    #[arg(long, requires = "context")]
    if_current: bool,
}

impl Only {
    /// The condition, if there is one.
    pub(crate) fn condition(self) -> Option<Condition> {
        match self {
            Self { if_absent: true, .. } => Some(Condition::IfAbsent),
            Self { if_current: true, .. } => Some(Condition::IfCurrent),
            Self { .. } => None,
        }
    }
}

impl Args {
    /// Writes.
    pub(crate) fn run(self, context: &Context) -> anyhow::Result<()> {
        let Self { what, context: seen, only, connect } = self;
        let detail = Detail::for_programs_too(context);
        let ttl = what.ttl;
        let sloppy = what.quorum.sloppy();
        if let Some(file) = &what.batch {
            let lines = batch::Lines::open(file, ttl, context.env.wall_ms())?;
            return connect.run(context, async |client, config| {
                let way = batch::Way::Put(PutOptions { w: config.w, sloppy, ..PutOptions::default() });
                batch::run(context, client, lines, &way, detail).await
            });
        }

        let write::One { name, key, value } = what.one()?;
        connect.run(context, async |client, config| {
            let seen = seen.unwrap_or_default();
            let condition = only.condition();
            let options = PutOptions { context: seen, ttl, condition, w: config.w, sloppy, timeout: None };
            let written = client.put(key, value, options).await?;
            write::print(context, detail, "written", &name, &written, write::replicas(client, config))
        })
    }
}
