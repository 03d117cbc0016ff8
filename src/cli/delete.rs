//! `dynamomini delete`: deletes keys.

use bytes::Bytes;

use crate::cli::connect::{Connect, KeyForm};
use crate::cli::write::Detail;
use crate::cli::{Context, Said, Usage, batch, write};
use crate::client::{BatchSet, CausalContext, PutOptions, SetOptions};
use crate::model::types::Condition;

/// Arguments of `delete`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "A delete is a write: it succeeds whether or not there was a value. Without --context it deletes whatever the \
key holds; with --context only what was read, so that a value written since then remains. Several keys give a result of their \
own each, as with `set --batch`.

Examples:
  dynamomini delete cart:7
  dynamomini delete cart:7 cart:8
  dynamomini delete cart:7 --context \"$(dynamomini get cart:7 --context)\" -w all"
)]
pub(crate) struct Args {
    /// The key, or several.
    #[arg(required = true, value_name = "KEY")]
    keys: Vec<String>,
    /// What was read: a context that get or put printed.
    #[arg(long, value_name = "TOKEN", allow_hyphen_values = true)]
    context: Option<CausalContext>,
    /// Delete only if nothing was written since --context was read.
    #[arg(long, requires = "context")]
    if_current: bool,
    #[command(flatten)]
    quorum: write::Quorum,
    #[command(flatten)]
    form: KeyForm,
    #[command(flatten)]
    connect: Connect,
}

impl Args {
    /// Deletes.
    pub(crate) fn run(self, context: &Context) -> anyhow::Result<()> {
        let Self { keys: names, context: seen, if_current, quorum, form, connect } = self;
        if names.len() > 1 && seen.is_some() {
            return Err(Usage("--context goes with one key".to_owned()).into());
        }
        let keys = names.iter().map(|name| form.read(name)).collect::<Result<Vec<Bytes>, _>>()?;
        let detail = Detail::for_programs_too(context);
        let sloppy = quorum.sloppy();
        connect.run(context, async |client, config| {
            if let ([name], [key]) = (&names[..], &keys[..]) {
                let seen = seen.unwrap_or_default();
                let condition = if_current.then_some(Condition::IfCurrent);
                let options = PutOptions { context: seen, condition, w: config.w, sloppy, ..PutOptions::default() };
                let written = client.delete(key.clone(), options).await?;
                return write::print(context, detail, "deleted", name, &written, write::replicas(client, config));
            }

            let options = SetOptions::default().w(config.w).sloppy(sloppy);
            let deleted = client.multi_set_with(keys.into_iter().map(BatchSet::remove), options).await;
            let mut text = String::new();
            let mut all = true;
            for ((name, outcome), number) in names.iter().zip(deleted).zip(1..) {
                let outcome = outcome.map(Some).map_err(|error| error.to_string());
                all &= outcome.is_ok();
                text.push_str(&batch::result(context.output.is_json(), detail, number, name, &outcome));
            }
            context.output.stream(&text)?;
            if all { Ok(()) } else { Err(Said.into()) }
        })
    }
}
