//! `dynamomini namespace`: creates, changes, lists and drops namespaces while the cluster runs.

use std::time::Duration;

use anyhow::{Context as _, bail};
use clap::{ArgAction, Subcommand};
use dynamomini_client::{Client, ClientError};
use dynamomini_common::env::millis;
use dynamomini_common::meter::quantity;
use dynamomini_model::types::{
    ConflictPolicy, EvictionPolicy, Invalid, Namespace, NamespacePolicy, NodeName, Quota, RateLimit, parse_duration,
};
use dynamomini_placement::catalog::{CatalogChange, CatalogError, NamespaceSettings};
use dynamomini_wire::catalog::{CatalogOutcome, NamespaceInfo};
use futures_util::future::join_all;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::cluster::{StartedChange, confirm_copies, run_with_consensus_timeout, sibling_objection};
use crate::connect::Connect;
use crate::table::{row, table};
use crate::waiting::WaitFlags;
use crate::{AlreadyReported, Context, Usage, confirm, output};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long to wait for a node to learn of a change after a majority has agreed on it.
const LEARN_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for a node's report on its progress in deleting data.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// Arguments of `namespace`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "A namespace is a separate set of keys with its own replication settings, like a keyspace in Cassandra.

Changes take effect on all nodes within seconds, without a restart. They require an administrator certificate, and a \
majority of the members must be reachable. Namespaces can also be defined under [namespaces] in the configuration \
files. Once you create, change or drop a namespace with this command, nodes ignore its definition in those files.

Examples:
  dynamomini namespace list
  dynamomini namespace create orders -n 3 -w all
  dynamomini namespace create sessions --ttl 1d --conflict last-write-wins
  dynamomini namespace create pages --max-bytes 2GiB --eviction allkeys-lru
  dynamomini namespace create jobs --atomic
  dynamomini namespace set sessions --ttl never
  dynamomini namespace set orders -n 5 --wait
  dynamomini namespace drop sessions"
)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List the namespaces with their settings, and the usage of those that have a quota or an eviction policy.
    #[command(visible_alias = "ls")]
    List {
        #[command(flatten)]
        connect: Connect,
    },
    /// Create an empty namespace. Any setting that you omit is copied from the default namespace, except for
    /// the quota, the eviction policy and key groups.
    Create(CreateArgs),
    /// Change the settings of a namespace. Any setting that you omit stays unchanged.
    Set(SetArgs),
    /// Drop a namespace. Its data becomes unreachable at once, and is deleted in the background.
    Drop(DropArgs),
}

#[derive(Debug, clap::Args)]
struct CreateArgs {
    /// The name of the namespace: 1 to 64 characters from a-z, 0-9, '-' and '_'.
    name: Namespace,
    /// Copy the settings from NAMESPACE instead of from the default namespace.
    #[arg(long, value_name = "NAMESPACE")]
    like: Option<Namespace>,
    /// Succeed without any change if the namespace exists.
    #[arg(long)]
    if_not_exists: bool,
    /// Reuse the name of a dropped namespace although several members have not confirmed the drop. If they are cut off
    /// and still running, the writes that they acknowledge are deleted.
    #[arg(long)]
    force: bool,
    /// Whether keys with the same hash tag, as in order:{ann}:0042, have the same owners, which makes their ranges
    /// cheap. This cannot be changed later. The default is true, except for the namespaces of Redis databases.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    groups: Option<bool>,
    #[command(flatten)]
    flags: SettingFlags,
}

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Changing the number of replicas (-n) works like `dynamomini cluster copies`: the command prints a \
plan and asks for confirmation, and the cluster then moves the data in the background. Making a namespace atomic also \
prints a plan, but does not ask. Both are rejected if the plan is unsafe, for example because the data would not fit.

An atomic or last-write-wins namespace keeps one value per key, so a change to either is rejected while keys have siblings."
)]
struct SetArgs {
    /// The namespace.
    name: Namespace,
    /// Change the number of replicas (-n) without asking for confirmation.
    #[arg(long)]
    yes: bool,
    /// Change the number of replicas (-n), or make the namespace atomic, even if the plan is unsafe. Also make it atomic
    /// or last-write-wins although keys have siblings, of which only the latest remains.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    waiting: WaitFlags,
    #[command(flatten)]
    flags: SettingFlags,
}

#[derive(Debug, clap::Args)]
#[command(
    after_help = "With --wait, the command returns once every member has deleted the data. If a member is down, \
the command waits for it to come back."
)]
struct DropArgs {
    /// The namespace.
    name: Namespace,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
    /// Succeed without any change if the namespace does not exist.
    #[arg(long)]
    if_exists: bool,
    #[command(flatten)]
    waiting: WaitFlags,
    #[command(flatten)]
    connect: Connect,
}

/// The flags for a namespace's settings. `-r` and `-w` are not declared here, because they are already part of
/// `Connect`. Only their help texts are replaced.
#[derive(Debug, clap::Args)]
#[command(
    mut_arg("r", |arg| arg.help("Default number of replicas that must respond to a read: one, quorum, local-quorum, each-quorum, all or 1 to N").help_heading(None)),
    mut_arg("w", |arg| arg.help("Default number of replicas that must store a write: one, quorum, local-quorum, each-quorum, all or 1 to N").help_heading(None)),
)]
struct SettingFlags {
    /// Number of replicas of each key in each site.
    #[arg(short = 'n', long = "copies", value_name = "N")]
    n: Option<u8>,
    /// How concurrent writes to a key are resolved: siblings (keep all values) or last-write-wins (keep the latest).
    #[arg(long, value_name = "POLICY")]
    conflict: Option<ConflictPolicy>,
    /// The TTL for writes that do not specify their own. Give a duration such as 30m or 7d, or `never` for no expiry.
    /// Existing values keep their expiry.
    #[arg(long, value_name = "DURATION", value_parser = parse_ttl)]
    ttl: Option<Duration>,
    /// Whether to use sloppy quorums. If owners of a key do not respond, other nodes then take their place for a put that
    /// keeps siblings, and for a reader that merges them.
    #[arg(long, value_name = "BOOL", action = ArgAction::Set)]
    sloppy: Option<bool>,
    /// The maximum number of requests per second that each node accepts for the namespace. Give a number or
    /// `unlimited`.
    #[arg(long, value_name = "COUNT", value_parser = |text: &str| RateLimit::parse_requests(text).map(or_unlimited))]
    requests_per_second: Option<u64>,
    /// The maximum number of bytes per second that each node accepts for the namespace. Give a size such as 10MiB, or
    /// `unlimited`.
    #[arg(long, value_name = "SIZE", value_parser = |text: &str| RateLimit::parse_bytes(text).map(or_unlimited))]
    bytes_per_second: Option<u64>,
    /// The maximum number of keys in the namespace. Give a number or `unlimited`.
    #[arg(long, value_name = "COUNT", value_parser = |text: &str| Quota::parse_keys(text).map(or_unlimited))]
    max_keys: Option<u64>,
    /// The maximum total size of the keys and values, counting one replica of each. Give a size such as 10GiB, or
    /// `unlimited`.
    #[arg(long, value_name = "SIZE", value_parser = |text: &str| Quota::parse_bytes(text).map(or_unlimited))]
    max_bytes: Option<u64>,
    /// The keys that are deleted when the namespace reaches its quota, or a node runs short of memory or disk space:
    /// noeviction (none), allkeys-lru, volatile-lru or volatile-ttl. The volatile policies delete only keys with a TTL.
    #[arg(long, value_name = "POLICY")]
    eviction: Option<EvictionPolicy>,
    /// Whether commands, transactions and scripts are atomic across keys. Such a namespace lives on one set of N nodes
    /// and needs a majority of them. It keeps no siblings, and cannot become ordinary again.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    atomic: Option<bool>,
    #[command(flatten)]
    connect: Connect,
}

fn parse_ttl(text: &str) -> Result<Duration, Invalid> {
    match text {
        "never" => Ok(NamespaceSettings::NO_TTL),
        _ => match parse_duration(text)? {
            Duration::ZERO => Err(Invalid::new("TTL", text, "more than 0, or never")),
            ttl => Ok(ttl),
        },
    }
}

fn or_unlimited(rate: Option<u64>) -> u64 {
    rate.unwrap_or(NamespaceSettings::UNLIMITED)
}

impl SettingFlags {
    fn settings(&self) -> Result<NamespaceSettings, Usage> {
        let mut settings = NamespaceSettings::default();
        settings.r = self.connect.parsed_flag("r")?;
        settings.w = self.connect.parsed_flag("w")?;
        settings.conflict = self.conflict;
        settings.ttl = self.ttl;
        settings.sloppy = self.sloppy;
        settings.requests_per_second = self.requests_per_second;
        settings.bytes_per_second = self.bytes_per_second;
        settings.max_keys = self.max_keys;
        settings.max_bytes = self.max_bytes;
        settings.eviction = self.eviction;
        settings.atomic = self.atomic;
        Ok(settings)
    }
}

impl Args {
    pub(crate) fn run(self, context: &Context) -> anyhow::Result<()> {
        match self.command {
            Command::List { connect } => connect.run(context, async |client, _| list(context, client).await),
            Command::Create(args) => args.run(context),
            Command::Set(args) => args.run(context),
            Command::Drop(args) => args.run(context),
        }
    }
}

fn note_ignored_settings(info: &NamespaceInfo, settings: &NamespaceSettings) {
    let NamespaceSettings { r, w, conflict, sloppy, .. } = settings;
    if info.is_atomic && (r.is_some() || w.is_some() || conflict.is_some() || sloppy.is_some()) {
        output::note(
            "an atomic namespace ignores -r, -w, --conflict and --sloppy; they apply only to ordinary copies of it",
        );
    }
}

async fn list(context: &Context, client: &Client) -> anyhow::Result<()> {
    let report = client.namespaces().await?;
    let namespaces: Vec<Value> = report.namespaces.iter().map(object).collect();
    let first = (!report.lacks_redis_mapping).then(|| report.redis_databases.namespace(0));
    let object =
        json!({"node": report.node, "version": report.version, "namespaces": namespaces, "redis_database_0": first});
    let mapping = first.map(|first| format!("\nRedis database 0 is namespace {first}.\n")).unwrap_or_default();
    context.output.print(&object, |_| text(&report.namespaces) + &mapping)
}

impl CreateArgs {
    fn run(self, context: &Context) -> anyhow::Result<()> {
        let Self { name, like, if_not_exists, force, groups, flags } = self;
        let mut settings = flags.settings()?;
        settings.force = force;
        settings.groups = groups;
        let change =
            CatalogChange::CreateNamespace { namespace: name.clone(), like, n: flags.n, settings: settings.clone() };
        run_with_consensus_timeout(context, flags.connect, async |client| {
            let admin = Admin::new(client).await?;
            let outcome = match admin.change(change).await {
                Ok(outcome) => Some(outcome),
                Err(_) if if_not_exists && admin.find(&name).await.is_ok_and(|found| found.is_some()) => None,
                Err(error) => return Err(error.into()),
            };
            let state = if outcome.is_some() { "created" } else { "already exists" };
            let info = admin.require(&name).await?;
            note_ignored_settings(&info, &settings);
            context
                .output
                .print(&outcome_object(&info, outcome.as_ref()), |_| outcome_text(&info, state, outcome.as_ref()))
        })
    }
}

impl SetArgs {
    fn run(self, context: &Context) -> anyhow::Result<()> {
        let Self { name, yes, force, waiting, flags } = self;
        let settings = flags.settings()?;
        if settings == NamespaceSettings::default() && flags.n.is_none() {
            return Err(Usage("no setting was given; see `dynamomini namespace set --help`".to_owned()).into());
        }

        run_with_consensus_timeout(context, flags.connect, async |client| {
            let admin = Admin::new(client).await?;
            let current = admin.require(&name).await?.policy;
            let n = flags.n.filter(|n| *n != current.n);
            if n.is_some() {
                confirm::check(context, yes, "changing N moves data")?;
            }
            let target = current.with_copies(n.unwrap_or(current.n));
            settings.applied_to(&target)?;

            // R and W must not exceed N at any time, which determines the order of the two changes. If the new N is
            // smaller than the current R or W, change R and W first. In all other cases change N first, because the new
            // R or W may be larger than the old N.
            let mut altered = settings.clone();
            altered.force = force;
            let converts = flags.atomic == Some(true) && !admin.is_or_becomes_atomic(&name).await?;
            if converts {
                // The conversion is submitted as an ownership change, which has a plan and can be forced.
                altered.atomic = None;
            }
            let alter = CatalogChange::AlterNamespace { namespace: name.clone(), settings: altered };
            let must_lower_first = (target.r, target.w) != (current.r, current.w);
            let lowered = if must_lower_first { Some(admin.change(alter.clone()).await?) } else { None };
            let mut ownership_change = None;
            if let Some(n) = n {
                let started = StartedChange::of_copies(context, client, name.clone(), n, yes, force).await?;
                admin.wait_for_layout(started.version).await?;
                ownership_change = Some(started);
            }
            let is_confirmed = match flags.n {
                Some(same) if n.is_none() => confirm_copies(client, &name, same).await?,
                _ => false,
            };
            if converts {
                let started = Box::pin(StartedChange::of_conversion(context, client, name.clone(), force)).await?;
                admin.wait_for_layout(started.version).await?;
                ownership_change = Some(started);
            }
            let outcome = match lowered {
                Some(outcome) => outcome,
                None => admin.change(alter).await?,
            };

            let info = if flags.atomic == Some(true) {
                admin.wait_until_atomic(&name).await?
            } else {
                admin.require(&name).await?
            };
            note_ignored_settings(&info, &settings);
            let changed = ownership_change.is_some() || is_confirmed || outcome.changed;
            let mut object = outcome_object(&info, Some(&outcome));
            object["changed"] = changed.into();
            let text =
                outcome_text(&info, if changed { "changed" } else { "already has these settings" }, Some(&outcome));
            let Some(ownership_change) = ownership_change else { return context.output.print(&object, |_| text) };
            if !context.output.is_json() {
                context.output.line(&text)?;
            }
            ownership_change.finish(context, client, waiting, object).await
        })
    }
}

impl DropArgs {
    fn run(self, context: &Context) -> anyhow::Result<()> {
        let Self { name, yes, if_exists, waiting, connect } = self;
        confirm::check(context, yes, &format!("this command permanently deletes all data in namespace {name}"))?;
        run_with_consensus_timeout(context, connect, async |client| {
            let admin = Admin::new(client).await?;
            let Some(info) = admin.find(&name).await? else {
                if !if_exists {
                    bail!(CatalogError::Unknown(name));
                }
                let object = json!({"name": name, "changed": false});
                return context.output.print(&object, |_| format!("namespace {name} does not exist"));
            };
            if !yes {
                let cluster = client.view().info().cluster.clone();
                context.output.line(&format!("This permanently deletes namespace {name} of cluster {cluster}."))?;
            }
            confirm::prompt(yes)?;

            // The keyspace differs each time a namespace is created. Passing it makes sure that the request cannot drop
            // a new namespace that someone created under the same name while the user was confirming.
            let change = CatalogChange::DropNamespace { namespace: name.clone(), keyspace: Some(info.keyspace) };
            let outcome = admin.change(change).await?;
            let version = outcome.catalog.version;
            let mut object = json!({"name": name, "changed": true, "version": version, "lagging": outcome.lagging});
            if !context.output.is_json() {
                let lagging = lagging_text(&outcome.lagging);
                context
                    .output
                    .line(&format!("namespace {name} dropped; its data is deleted in the background\n{lagging}"))?;
            }
            if !waiting.wait {
                return context.output.print(&object, |_| String::new());
            }

            let remaining = wait_until_deleted(client, &name, version, waiting.within).await;
            object["deleting"] = json!(remaining);
            if remaining.is_empty() {
                return context.output.print(&object, |_| "all members have deleted the data".to_owned());
            }
            if !context.output.is_json() {
                bail!("timed out; the data has not been deleted yet on {}", join(&remaining));
            }
            context.output.print(&object, |_| String::new())?;
            Err(AlreadyReported.into())
        })
    }
}

/// Waits until all members have deleted the data of a dropped namespace. `version` is the catalog version in which the
/// namespace was dropped. If `within` expires first, returns the members that have not finished.
async fn wait_until_deleted(
    client: &Client,
    name: &Namespace,
    version: u64,
    within: Option<Duration>,
) -> Vec<NodeName> {
    let started = Instant::now();
    let is_done = async |node: &NodeName| {
        let report = tokio::time::timeout(REPORT_TIMEOUT, client.namespaces_on(node)).await;
        matches!(report, Ok(Ok(report)) if report.version >= version && !report.deleting.contains(&name.to_string()))
    };

    let mut done: Vec<NodeName> = Vec::new();
    let mut reported = Vec::new();
    loop {
        let members = client.view().info().members.clone().into_iter().map(|member| member.name);
        let asked: Vec<NodeName> = members.filter(|node| !done.contains(node)).collect();
        let results = join_all(asked.iter().map(is_done)).await;
        done.extend(asked.iter().zip(results).filter(|(_, is_done)| *is_done).map(|(node, _)| node.clone()));

        let remaining: Vec<NodeName> = asked.into_iter().filter(|node| !done.contains(node)).collect();
        if remaining.is_empty() || within.is_some_and(|within| started.elapsed() >= within) {
            return remaining;
        }
        if remaining != reported && started.elapsed() >= REPORT_TIMEOUT {
            output::note(&format!("waiting for {} to delete the data", join(&remaining)));
            reported = remaining;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Sends all requests of a subcommand to the same node, so that each request sees the effects of the earlier requests.
struct Admin<'a> {
    client: &'a Client,
    node: NodeName,
}

impl<'a> Admin<'a> {
    async fn new(client: &'a Client) -> Result<Self, ClientError> {
        Ok(Self { client, node: client.namespaces().await?.node })
    }

    async fn change(&self, change: CatalogChange) -> Result<CatalogOutcome, ClientError> {
        self.client.change_catalog_on(&self.node, change).await
    }

    async fn find(&self, name: &Namespace) -> Result<Option<NamespaceInfo>, ClientError> {
        Ok(self.client.namespaces_on(&self.node).await?.namespaces.into_iter().find(|info| info.name == *name))
    }

    async fn is_or_becomes_atomic(&self, name: &Namespace) -> Result<bool, ClientError> {
        Ok(self.client.layout(&self.node).await?.layout.last_placement().is_atomic(name))
    }

    /// Waits until `self.node` has adopted a layout version, which may have been decided through another node.
    async fn wait_for_layout(&self, version: u64) -> anyhow::Result<()> {
        let started = Instant::now();
        while self.client.layout(&self.node).await?.layout.version < version {
            if started.elapsed() >= LEARN_TIMEOUT {
                bail!(
                    "{} has not received the ownership change yet; repeat the command to apply any other settings",
                    self.node
                );
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Waits until the ownership change that makes a namespace atomic is complete.
    async fn wait_until_atomic(&self, name: &Namespace) -> anyhow::Result<NamespaceInfo> {
        let (started, mut has_reported) = (Instant::now(), false);
        loop {
            let info = self.require(name).await?;
            if info.is_atomic {
                return Ok(info);
            }
            if !self.is_or_becomes_atomic(name).await? {
                let reason = sibling_objection(self.client, name).await?;
                let reason =
                    reason.unwrap_or_else(|| "unless an operator did that, a node's log has the reason".to_owned());
                bail!("the ownership change that makes namespace {name} atomic was cancelled: {reason}");
            }
            if started.elapsed() >= REPORT_TIMEOUT && !std::mem::replace(&mut has_reported, true) {
                output::note(
                    "waiting for the namespace to move to its owners, which needs every member to be up; `dynamomini cluster show` \
                     has the progress, and `dynamomini cluster cancel` stops the change",
                );
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn require(&self, name: &Namespace) -> anyhow::Result<NamespaceInfo> {
        self.find(name).await?.with_context(|| CatalogError::Unknown(name.clone()))
    }
}

fn source(info: &NamespaceInfo) -> &'static str {
    if info.is_in_catalog { "catalog" } else { "file" }
}

fn object(info: &NamespaceInfo) -> Value {
    let NamespacePolicy { n, r, w, conflict, ttl, sloppy } = &info.policy;
    json!({
        "name": info.name, "n": n, "r": r.to_string(), "w": w.to_string(), "conflict": conflict.to_string(),
        "sloppy": sloppy, "ttl_ms": ttl.map(millis), "requests_per_second": info.rate_limit.requests,
        "bytes_per_second": info.rate_limit.bytes, "previous_n": info.copies.is_changing().then_some(info.copies.now),
        "source": source(info), "site_copies": info.site_copies, "max_keys": info.quota.max_keys,
        "max_bytes": info.quota.max_bytes, "eviction": info.quota.eviction, "keys": info.usage.map(|usage| usage.keys),
        "bytes": info.usage.map(|usage| usage.bytes), "atomic": info.is_atomic, "groups": info.has_groups(),
    })
}

fn text(namespaces: &[NamespaceInfo]) -> String {
    let mut rows =
        vec![row(["NAMESPACE", "N", "R", "W", "CONFLICT", "SLOPPY", "GROUPS", "TTL", "RATE LIMIT", "SOURCE"])];
    rows.extend(namespaces.iter().map(|info| {
        let NamespacePolicy { r, w, conflict, ttl, sloppy, .. } = &info.policy;
        let ttl = ttl.map_or_else(|| "never".to_owned(), quantity::span);
        let rates = [
            info.rate_limit.requests.map(|requests| format!("{requests} requests/s")),
            info.rate_limit.bytes.map(|bytes| format!("{}/s", quantity::bytes(bytes))),
        ];
        let rates = rates.into_iter().flatten().reduce(|one, other| format!("{one}, {other}"));
        row([
            info.name.as_str(),
            &info.site_copies.iter().fold(info.copies.to_string(), |text, (site, n)| format!("{text}, {n} in {site}")),
            &r.to_string(),
            &w.to_string(),
            &if info.is_atomic { "none (atomic)".to_owned() } else { conflict.to_string() },
            if *sloppy { "yes" } else { "no" },
            if info.has_groups() { "yes" } else { "no" },
            &ttl,
            rates.as_deref().unwrap_or("none"),
            source(info),
        ])
    }));
    table(&rows) + &quota_text(namespaces)
}

/// Returns a second table for the namespaces that have a quota or an eviction policy, if there are any.
fn quota_text(namespaces: &[NamespaceInfo]) -> String {
    let mut rows = vec![row(["NAMESPACE", "KEYS", "MAX KEYS", "SIZE", "MAX SIZE", "EVICTION"])];
    rows.extend(namespaces.iter().filter(|info| info.quota != Quota::default()).map(
        |NamespaceInfo { name, quota, usage, .. }| {
            row([
                name.as_str(),
                &usage.map_or_else(|| "-".to_owned(), |usage| usage.keys.to_string()),
                &quota.max_keys.map_or_else(|| "none".to_owned(), |max| max.to_string()),
                &usage.map_or_else(|| "-".to_owned(), |usage| quantity::bytes(usage.bytes)),
                &quota.max_bytes.map_or_else(|| "none".to_owned(), quantity::bytes),
                quota.eviction.as_str(),
            ])
        },
    ));
    if rows.len() == 1 { String::new() } else { format!("\n{}", table(&rows)) }
}

fn outcome_object(info: &NamespaceInfo, outcome: Option<&CatalogOutcome>) -> Value {
    let mut object = object(info);
    object["changed"] = outcome.is_some_and(|outcome| outcome.changed).into();
    object["lagging"] = json!(outcome.map_or(&[][..], |outcome| &outcome.lagging));
    object
}

fn outcome_text(info: &NamespaceInfo, state: &str, outcome: Option<&CatalogOutcome>) -> String {
    let lagging = lagging_text(outcome.map_or(&[][..], |outcome| &outcome.lagging));
    format!("namespace {} {state}\n{}{lagging}", info.name, text(std::slice::from_ref(info)))
}

fn lagging_text(lagging: &[NodeName]) -> String {
    match lagging {
        [] => String::new(),
        nodes => format!("{} did not respond, and will adopt the change after reconnecting\n", join(nodes)),
    }
}

fn join(nodes: &[NodeName]) -> String {
    nodes.iter().map(NodeName::as_str).collect::<Vec<_>>().join(", ")
}
