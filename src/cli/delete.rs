//! `dynamomini delete`: deletes keys.

use bytes::Bytes;
use dynamomini_client::{BatchSet, CausalContext, PutOptions, SetOptions};
use dynamomini_model::types::Condition;

use crate::connect::{Connect, KeyEncoding};
use crate::versions::VersionFormat;
use crate::write::Detail;
use crate::{AlreadyReported, Context, Usage, batch, write};

/// Arguments of `delete`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "A delete succeeds whether or not the key had a value. Without --context, all values of the key are \
deleted. To delete only the values that you have read, get a token with `get --context` and pass it to --context. If \
another value is written after you get the token, that value is kept. If you give several keys, the command prints one \
result line per key, as `set --batch` does.

Examples:
  dynamomini delete cart:7
  dynamomini delete cart:7 cart:8
  dynamomini delete cart:7 --context \"$(dynamomini get cart:7 --context)\" -w all"
)]
pub(crate) struct Args {
    /// The keys to delete.
    #[arg(required = true, value_name = "KEY")]
    keys: Vec<String>,
    /// Delete only the values that were read by an earlier `get` or written by an earlier `put`. TOKEN is the causal
    /// context (a version token) that the earlier command printed.
    #[arg(long, value_name = "TOKEN", allow_hyphen_values = true)]
    context: Option<CausalContext>,
    /// Delete only if the key has not been written since you got the --context token.
    #[arg(long, requires = "context")]
    if_current: bool,
    #[command(flatten)]
    quorum: write::QuorumFlags,
    #[command(flatten)]
    encoding: KeyEncoding,
    #[command(flatten)]
    connect: Connect,
}

impl Args {
    pub(crate) fn run(self, context: &Context) -> anyhow::Result<()> {
        let Self { keys: names, context: causal_context, if_current, quorum, encoding, connect } = self;
        if names.len() > 1 && causal_context.is_some() {
            return Err(Usage("--context requires a single key".to_owned()).into());
        }
        let keys = names.iter().map(|name| encoding.decode(name)).collect::<Result<Vec<Bytes>, _>>()?;
        let detail = Detail::from_verbosity(context);
        let sloppy = quorum.sloppy();
        connect.run(context, async |client, config| {
            if let ([name], [key]) = (&names[..], &keys[..]) {
                let causal_context = causal_context.unwrap_or_default();
                let condition = if_current.then_some(Condition::IfCurrent);
                let options =
                    PutOptions { context: causal_context, condition, w: config.w, sloppy, ..PutOptions::default() };
                let written = client.delete(key.clone(), options).await?;
                return write::print(context, detail, "deleted", name, &written, client, config);
            }

            let options = SetOptions::default().w(config.w).sloppy(sloppy);
            let deleted = client.multi_set_with(keys.into_iter().map(BatchSet::remove), options).await;
            let mut text = String::new();
            let mut all_ok = true;
            let versions = VersionFormat::of_cluster(&client.view());
            for ((name, outcome), number) in names.iter().zip(deleted).zip(1..) {
                let outcome = outcome.map(Some).map_err(|error| error.to_string());
                all_ok &= outcome.is_ok();
                text.push_str(&batch::format_result(
                    context.output.is_json(),
                    detail,
                    &versions,
                    number,
                    name,
                    &outcome,
                ));
            }
            context.output.stream(&text)?;
            if all_ok { Ok(()) } else { Err(AlreadyReported.into()) }
        })
    }
}
