//! `dynamomini user`: manages the Redis users in the cluster's catalog.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::ensure;
use dynamomini_backup::reader::{BackupReader, ReadOptions};
use dynamomini_common::escape::{escape, join};
use dynamomini_model::types::Invalid;
use dynamomini_placement::catalog::CatalogChange;
use dynamomini_placement::catalog::password::{PasswordDigest, PasswordHash};
use dynamomini_placement::catalog::users::{User, UserChange};
use dynamomini_transport::certs::subject::parse_grant;
use dynamomini_transport::{Grants, Identity};
use dynamomini_wire::catalog::CatalogOutcome;
use serde_json::{Value, json};

use crate::cluster::run_with_consensus_timeout;
use crate::connect::Connect;
use crate::table::{row, table};
use crate::{Context, out_file, output, password};

/// Arguments of `user`.
#[derive(Debug, clap::Args)]
#[command(arg_required_else_help = true, after_help = HELP)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

const HELP: &str =
    "The cluster stores the users, so a change applies to all nodes, to hosts that are added later, and to \
open connections. These users take precedence over those in a node's redis.users file. The commands require an \
administrator certificate, and a change needs a majority of the nodes.

Examples:
  dynamomini user add app --grant 'redis-db0:*+script' > app.password
  dynamomini user rotate app > new.password
  dynamomini user retire app
  dynamomini user import /etc/dynamomini/redis.users";

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Add a user, and print its password.
    Add(Add),
    /// List the users and their grants.
    List(List),
    /// Replace the grants of a user.
    Grants(SetGrants),
    /// Give a user a new password, and print it. The previous password works until `user retire`.
    Rotate(Rotate),
    /// Stop accepting the previous password of a user, and close the connections that have used it.
    Retire(Target),
    /// Remove a user, and close its connections.
    Remove(Target),
    /// Add the users of a redis.users file or of a backup, with their passwords.
    Import(Import),
}

impl Args {
    pub(crate) fn run(self, context: &Context) -> anyhow::Result<()> {
        match self.command {
            Command::Add(args) => args.run(context),
            Command::List(args) => args.run(context),
            Command::Grants(args) => args.run(context),
            Command::Rotate(args) => args.run(context),
            Command::Retire(target) => {
                let change = UserChange::RetirePassword { name: target.name.clone() };
                target.change(context, change, "has only one password now", None)
            }
            Command::Remove(target) => {
                let change = UserChange::Remove { name: target.name.clone() };
                target.change(context, change, "is removed", None)
            }
            Command::Import(args) => args.run(context),
        }
    }
}

/// A user of a cluster.
#[derive(Debug, clap::Args)]
struct Target {
    /// The user's name. Clients that send only a password are the user `default`.
    #[arg(value_parser = parse_name)]
    name: String,
    #[command(flatten)]
    connect: Connect,
}

impl Target {
    /// Makes a change, and reports that the user now has `state`. `generated` is a password that the change sets.
    fn change(
        self,
        context: &Context,
        change: UserChange,
        state: &str,
        generated: Option<String>,
    ) -> anyhow::Result<()> {
        let Self { name, connect } = self;
        run_with_consensus_timeout(context, connect, async |client| {
            let is_retirement = matches!(change, UserChange::RetirePassword { .. });
            let outcome = client.change_catalog(CatalogChange::User(change)).await?;
            // After a rotation that has failed, the only password is the one that was to be retired.
            ensure!(
                outcome.changed || !is_retirement,
                "user {name} has only one password, which still works; to replace it, run `dynamomini user rotate {name}`"
            );
            let message = format!("user {name} {state}{}", lagging_text(&outcome));
            let object =
                json!({"name": name, "changed": outcome.changed, "password": generated, "lagging": outcome.lagging});
            context.output.print(&object, |_| match generated {
                // Standard output has only the password, so that it can be redirected to a file.
                Some(password) => {
                    output::note(&message);
                    password
                }
                None => message,
            })
        })
    }
}

#[derive(Debug, clap::Args)]
struct GrantFlags {
    /// The permissions in one namespace (repeatable). PERMISSIONS joins get, put, delete, scan and script with +. A *
    /// stands for every namespace, or for every permission except script.
    #[arg(long = "grant", required = true, value_name = "NAMESPACE:PERMISSIONS[:PREFIX]", value_parser = check_grant)]
    grants: Vec<String>,
}

impl GrantFlags {
    /// Returns the grants, unless there are too many.
    fn checked(self) -> Result<Vec<String>, Invalid> {
        Grants::new(self.grants.iter().map(|grant| parse_grant(grant)).collect::<Result<_, _>>()?)?;
        Ok(self.grants)
    }
}

#[derive(Debug, clap::Args)]
struct PasswordFlags {
    /// Read the password from standard input instead of generating it. It should be long and random.
    #[arg(long)]
    password_stdin: bool,
}

impl PasswordFlags {
    /// Returns the hash of the new password, and the password itself if it was generated.
    fn obtain(&self) -> anyhow::Result<(PasswordHash, Option<String>)> {
        if self.password_stdin {
            return Ok((password::hash(&password::read_stdin()?)?, None));
        }
        out_file::make_stdout_private()?;
        let generated = password::generate()?;
        Ok((password::hash(&PasswordDigest::of(generated.as_bytes()))?, Some(generated)))
    }
}

#[derive(Debug, clap::Args)]
struct Add {
    #[command(flatten)]
    grants: GrantFlags,
    #[command(flatten)]
    password: PasswordFlags,
    /// Accept any password. For the user `default`, this admits all clients without authentication.
    #[arg(long, conflicts_with = "password_stdin")]
    no_password: bool,
    #[command(flatten)]
    target: Target,
}

impl Add {
    fn run(self, context: &Context) -> anyhow::Result<()> {
        let mut user = User::new(None, self.grants.checked()?);
        let mut generated = None;
        if !self.no_password {
            let (hash, password) = self.password.obtain()?;
            user.password = Some(hash);
            generated = password;
        }
        let change = UserChange::Add { name: self.target.name.clone(), user };
        self.target.change(context, change, "is added", generated)
    }
}

#[derive(Debug, clap::Args)]
struct SetGrants {
    #[command(flatten)]
    grants: GrantFlags,
    #[command(flatten)]
    target: Target,
}

impl SetGrants {
    fn run(self, context: &Context) -> anyhow::Result<()> {
        let grants = self.grants.checked()?;
        let state = format!("has the grants {}", grants_text(&grants));
        let change = UserChange::SetGrants { name: self.target.name.clone(), grants };
        self.target.change(context, change, &state, None)
    }
}

#[derive(Debug, clap::Args)]
struct Rotate {
    #[command(flatten)]
    password: PasswordFlags,
    /// If the user already has two passwords, replace the newer one.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    target: Target,
}

impl Rotate {
    fn run(self, context: &Context) -> anyhow::Result<()> {
        let name = self.target.name.clone();
        let (password, generated) = self.password.obtain()?;
        let state = format!("has a new password; once the applications use it, run `dynamomini user retire {name}`");
        self.target.change(context, UserChange::Rotate { name, password, force: self.force }, &state, generated)
    }
}

#[derive(Debug, clap::Args)]
#[command(after_help = "PASSWORDS is 2 during a rotation. The users in redis.users files are not listed.")]
struct List {
    #[command(flatten)]
    connect: Connect,
}

impl List {
    fn run(self, context: &Context) -> anyhow::Result<()> {
        let catalog = self.connect.run(context, async |client, _| Ok(client.catalog().await?))?;
        let mut objects: Vec<Value> = Vec::new();
        let mut rows = vec![row(["NAME", "PASSWORDS", "GRANTS"])];
        for (name, user) in &catalog.users.active {
            let passwords = user.password.iter().chain(&user.previous_password).count();
            objects.push(json!({"name": name, "passwords": passwords, "grants": user.grants}));
            rows.push(row([name, &passwords.to_string(), &grants_text(&user.grants)]));
        }
        context.output.print(&json!({"users": objects}), |_| match rows.len() {
            1 => "the cluster has no users; add one with `dynamomini user add`".to_owned(),
            _ => table(&rows),
        })
    }
}

#[derive(Debug, clap::Args)]
#[command(after_help = "Skips each name that the cluster has or has removed, so an old file cannot bring back an old \
password. Open connections of the imported users stay open.")]
struct Import {
    /// The redis.users file.
    #[arg(required_unless_present = "backup")]
    file: Option<PathBuf>,
    /// Import the users that the cluster had at the time of the newest backup in this directory or file.
    #[arg(long, value_name = "PATH", conflicts_with = "file")]
    backup: Option<PathBuf>,
    #[command(flatten)]
    connect: Connect,
}

impl Import {
    fn run(self, context: &Context) -> anyhow::Result<()> {
        let users = match (&self.backup, &self.file) {
            (Some(backup), _) => users_of_backup(backup)?,
            (None, Some(file)) => dynamomini_resp::Users::load(file)?.to_catalog(password::hash)?,
            (None, None) => unreachable!("clap requires one of the arguments"),
        };
        run_with_consensus_timeout(context, self.connect, async |client| {
            let outcome = client.change_catalog(CatalogChange::User(UserChange::Import(users.clone()))).await?;
            let is_imported = |name: &&String| outcome.catalog.users.active.get(*name) == users.get(*name);
            let (imported, skipped): (Vec<_>, Vec<_>) = users.keys().partition(is_imported);

            let mut text = format!("imported {}", output::count(imported.len() as u64, "user"));
            if !skipped.is_empty() {
                text += &format!("; skipped those that the cluster has or has removed: {}", join(&skipped));
            }
            let object = json!({"imported": imported, "skipped": skipped, "lagging": outcome.lagging});
            context.output.print(&object, |_| text + &lagging_text(&outcome))
        })
    }
}

fn users_of_backup(path: &Path) -> anyhow::Result<BTreeMap<String, User>> {
    let users = BackupReader::open(path, ReadOptions::default())?.metadata.users;
    ensure!(!users.is_empty(), "the backup has no users; a backup does not include those of a redis.users file");
    Ok(users)
}

fn parse_name(name: &str) -> Result<String, Invalid> {
    Identity::client(name, Grants::default()).map(|_| name.to_owned())
}

fn check_grant(grant: &str) -> Result<String, Invalid> {
    parse_grant(grant).map(|_| grant.to_owned())
}

fn grants_text(grants: &[String]) -> String {
    escape(grants.join(" ").as_bytes())
}

fn lagging_text(outcome: &CatalogOutcome) -> String {
    match &outcome.lagging[..] {
        [] => String::new(),
        nodes => format!("\n{} did not respond, and will adopt the change after reconnecting", join(nodes)),
    }
}
