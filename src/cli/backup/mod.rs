//! `dynamomini backup`: saves a cluster's records in files, and brings them back, here or elsewhere.

mod list;
pub(crate) mod progress;

use std::collections::BTreeSet;

use anyhow::bail;
use futures_util::future::join_all;
use rand::RngExt;
pub(crate) use crate::backup::reader::BackupReader;

use crate::backup::{create, restore, verify};
use crate::cli::Context;
use crate::client::Client;
use crate::wire::backup::{BackupReply, BackupRequest};

/// Arguments of `backup`.
#[derive(Debug, clap::Args)]
#[command(arg_required_else_help = true)]
pub(crate) struct Args {
    #[command(subcommand)]
    what: What,
}

#[derive(Debug, clap::Subcommand)]
enum What {
    /// Save what a cluster holds, or what has changed since the backup before.
    Create(create::Args),
    /// List the backups in a folder.
    List(list::Args),
    /// Check that backups are whole.
    Verify(verify::Args),
    /// Bring a backup back, into the same cluster or another one.
    Restore(restore::Args),
}

impl Args {
    /// Does what was asked for.
    pub(crate) fn run(self, context: &Context) -> anyhow::Result<()> {
        match self.what {
            What::Create(args) => args.run(context),
            What::List(args) => args.run(context),
            What::Verify(args) => args.run(context),
            What::Restore(args) => args.run(context),
        }
    }
}

/// The numbers by which a cluster's storages know it, in hexadecimal; those that know none are given one.
pub(crate) async fn lineages(context: &Context, client: &Client) -> anyhow::Result<Vec<String>> {
    let view = client.view();
    let ask = async |number: Option<u128>| {
        let asked = view.info().members.iter();
        let asked = asked.map(|member| client.backup_at(&member.name, BackupRequest::Lineage(number)));
        join_all(asked).await
    };
    let known = |answers: &[Result<BackupReply, _>]| -> BTreeSet<u128> {
        let number = |answer: &Result<BackupReply, _>| match answer {
            Ok(BackupReply::Lineage(number)) => *number,
            _ => None,
        };
        answers.iter().filter_map(number).collect()
    };
    let first = ask(None).await;
    let number = known(&first).first().copied().unwrap_or_else(|| context.env.rng("backup").random());
    let answers = ask(Some(number)).await;
    let all = known(&answers);
    if all.is_empty()
        && let Some(Err(error)) = answers.into_iter().find(Result::is_err)
    {
        bail!(error);
    }
    Ok(all.into_iter().map(|number| format!("{number:032x}")).collect())
}
