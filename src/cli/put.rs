//! `dynamomini put`: writes a key with a causal context or a condition. A put that has neither adds a sibling.

use dynamomini_backup::batch::WriteMode;
use dynamomini_client::{CausalContext, PutOptions};
use dynamomini_model::types::Condition;

use crate::connect::Connect;
use crate::write::{Detail, WriteArgs};
use crate::{Context, batch, write};

/// Arguments of `put`.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct Args {
    #[command(flatten)]
    input: WriteArgs,
    /// Replace exactly the values that were read by an earlier `get` or written by an earlier `put`. TOKEN is the
    /// causal context (a version token) that the earlier command printed.
    #[arg(long, value_name = "TOKEN", allow_hyphen_values = true, conflicts_with = "batch")]
    context: Option<CausalContext>,
    #[command(flatten)]
    conditions: ConditionFlags,
    #[command(flatten)]
    connect: Connect,
}

const HELP: &str = "To simply overwrite a key, use `set`. A put replaces only the values that you have already seen. \
First run `get --context`, which prints a token that identifies the key's current values. Then pass that token to \
`put --context`. Any value that the token does not cover is kept next to the new value. The key then has several \
values, which are called siblings. Without --context, a put replaces nothing and adds a sibling. A key can have up to \
32 siblings. In a last-write-wins namespace, there are no siblings and every put overwrites.

--if-absent and --if-current make the write conditional. If the condition does not hold, nothing is written and the \
exit status is 1. If several conditional writes to one key race, at most one succeeds. For a conditional write, a \
majority of the key's replicas must be reachable.

Prints how many replicas acknowledged the write. With -v, the command also prints the write's unique ID (called a dot) \
and a new token. You can pass that token to the next `put --context`. With --json, the command prints {\"key\", \"dot\", \
\"acks\", \"context\"}.

--batch reads one JSON object per line: {\"key\" or \"key_base64\", \"value\" or \"value_base64\", \"ttl\", \
\"context\"}, where \"ttl\" and \"context\" are optional. It also accepts the output of `scan --values --json`. Each \
line succeeds or fails on its own. The exit status is 1 if any line failed.

Examples:
  dynamomini set cart:7 '2 apples'
  dynamomini put cart:7 '3 apples' --context \"$(dynamomini get cart:7 --context)\"
  dynamomini put lock:7 worker-3 --if-absent --ttl 1m
  dynamomini put photo:1 --file photo.jpg -w all
  dynamomini put --key-hex 00ff value
  echo '{\"key\":\"a\",\"value\":\"1\",\"ttl\":\"1h\"}' | dynamomini put --batch -";

/// The flags that make a write conditional.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct ConditionFlags {
    /// Write only if the key has no value.
    #[arg(long, conflicts_with_all = ["if_current", "context"])]
    if_absent: bool,
    /// Write only if the key has not been written since you got the --context token.
    #[arg(long, requires = "context")]
    if_current: bool,
}

impl ConditionFlags {
    /// Returns the selected condition.
    pub(crate) fn condition(self) -> Option<Condition> {
        match self {
            Self { if_absent: true, .. } => Some(Condition::IfAbsent),
            Self { if_current: true, .. } => Some(Condition::IfCurrent),
            Self { .. } => None,
        }
    }
}

impl Args {
    pub(crate) fn run(self, context: &Context) -> anyhow::Result<()> {
        let Self { input, context: causal_context, conditions, connect } = self;
        let detail = Detail::from_verbosity(context);
        let ttl = input.ttl;
        let sloppy = input.quorum.sloppy();
        if let Some(file) = &input.batch {
            let lines = batch::open_lines(file, ttl)?;
            return connect.run(context, async |client, config| {
                let mode = WriteMode::Put(PutOptions { w: config.w, sloppy, ..PutOptions::default() });
                batch::run(context, client, lines, &mode, detail).await
            });
        }

        let write::SingleWrite { name, key, value } = input.into_single()?;
        connect.run(context, async |client, config| {
            let causal_context = causal_context.unwrap_or_default();
            let condition = conditions.condition();
            let options = PutOptions { context: causal_context, ttl, condition, w: config.w, sloppy, timeout: None };
            let written = client.put(key, value, options).await?;
            write::print(context, detail, "written", &name, &written, client, config)
        })
    }
}
