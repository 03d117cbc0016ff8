//! `dynamomini dev add`: asks the running `dev` process to start another node, and waits until that node has its share
//! of the data.

use std::fs;
use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use dynamomini_client::Client;
use dynamomini_common::limits;
use dynamomini_config::document::DEV_CLIENT_FILE;
use dynamomini_model::types::Zone;
use dynamomini_placement::layout::{Change, Role};
use dynamomini_storage::lock::{Lock, LockError};
use dynamomini_wire::gossip::{MemberState, MemberStatus};
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::dev::add_request::AddResponse;
use crate::dev::directory::AddedNode;
use crate::dev::files::{ClusterFile, NodeEntry};
use crate::dev::paths::ClusterPaths;
use crate::dev::{add_request, directory, files, ready};
use crate::{Context, cluster, output, program};

/// The timeout for the running `dev` to respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout for the new node to appear in the cluster.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout for each request to a node.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Arguments of `dev add`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "The `dynamomini dev` process that is already running manages the new node. The new node is stopped \
and restarted together with the other nodes. The node joins the cluster automatically, and this command waits until \
the node has received its share of the data. With --approve, the node gets no data until you run \
`dynamomini cluster join` or `dynamomini cluster replace`.

Examples:
  dynamomini dev add
  dynamomini dev add --zone z2 --weight 200
  dynamomini dev add --approve && dynamomini cluster replace n2 n4"
)]
pub(super) struct Args {
    /// The directory of the running cluster.
    #[arg(long, value_name = "DIR", default_value = ".dynamomini")]
    dir: PathBuf,
    /// The node's failure zone. By default, zones are assigned round-robin.
    #[arg(long)]
    zone: Option<Zone>,
    /// The node's weight, which determines its share of the data. Defaults to 100.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=i64::from(limits::WEIGHT_MAX)))]
    weight: Option<u32>,
    /// Start the node, but give it no data until you run `cluster join` or `cluster replace`.
    #[arg(long)]
    approve: bool,
    /// Return as soon as the node is running, without waiting for it to join.
    #[arg(long)]
    no_wait: bool,
}

impl Args {
    pub(super) fn run(self, context: &Context) -> anyhow::Result<()> {
        context.init_logging()?;
        let path_text = self.dir.display().to_string();
        let root = fs::canonicalize(&self.dir).with_context(|| format!("no cluster in {path_text}"))?;
        let paths = ClusterPaths { root };
        context.block_on(Some(1), self.add(context, &paths))
    }

    async fn add(&self, context: &Context, paths: &ClusterPaths) -> anyhow::Result<()> {
        check_running(paths)?;
        let entry = self.request_node(paths).await?;
        let text = fs::read_to_string(paths.cluster_json()).context("cluster.json")?;
        let file: ClusterFile = serde_json::from_str(&text).context("cluster.json")?;
        let identity = files::admin(paths);
        let client =
            ready::client(&identity, file.nodes.iter().map(|node| node.quic.as_str()), REQUEST_TIMEOUT).await?;
        let owns = self.wait(&client, &entry).await;
        client.close().await;
        let owns = owns?;
        context.output.print(&json!({"node": entry, "owns": owns}), |_| self.text(&entry, paths, owns))
    }

    /// Asks the running `dev` to start the node.
    async fn request_node(&self, paths: &ClusterPaths) -> anyhow::Result<NodeEntry> {
        let _lock = Lock::acquire(&paths.add_lock()).map_err(|lock_error| match lock_error {
            LockError::Held(pid) => {
                anyhow!("another `dynamomini dev add` is in progress (pid {pid}); wait for it to finish")
            }
            LockError::Io(error) => anyhow!("failed to lock the cluster directory: {error}"),
        })?;
        directory::remove(&paths.add_response())?;
        let zone = self.zone.as_ref().map(ToString::to_string);
        let request = AddedNode { zone, weight: self.weight, approve: self.approve };
        directory::write_atomically(&paths.add_request(), &serde_json::to_string(&request)?)?;
        let deadline = Instant::now() + RESPONSE_TIMEOUT;
        while Instant::now() < deadline {
            if let Ok(text) = fs::read_to_string(paths.add_response()) {
                directory::remove(&paths.add_response())?;
                return match serde_json::from_str(&text)? {
                    AddResponse::Started(entry) => Ok(entry),
                    AddResponse::Refused(reason) => bail!("{reason}"),
                };
            }
            check_running(paths)?;
            sleep(add_request::POLL_INTERVAL).await;
        }
        // Withdraw the request, so that it is not carried out unexpectedly later.
        directory::remove(&paths.add_request())?;
        bail!("the running `dynamomini dev` did not respond within {} s", RESPONSE_TIMEOUT.as_secs())
    }

    /// Waits until the node has joined or, with `--approve`, is alive. Returns whether it owns data.
    async fn wait(&self, client: &Client, entry: &NodeEntry) -> anyhow::Result<bool> {
        if self.no_wait {
            return Ok(false);
        }
        let log = entry.dir.join("node.log");
        let deadline = Instant::now() + START_TIMEOUT;
        let show_progress = std::io::stderr().is_terminal();
        loop {
            if Instant::now() >= deadline {
                bail!("{} was started but has not appeared in the cluster; see {}", entry.id, log.display());
            }
            if show_progress {
                output::progress(&format!("waiting for {} to find the cluster", entry.id));
            }
            if self.approve {
                let report = client.members().await?;
                let is_new = |member: &MemberStatus| member.name == entry.id && member.state == MemberState::Alive;
                if report.members.iter().any(is_new) {
                    return Ok(false);
                }
            } else if let Some((change, version)) = self.find_join(client, entry).await? {
                return cluster::wait(client, &change, version, None).await?.text().map(|_| true);
            }
            sleep(add_request::POLL_INTERVAL).await;
        }
    }

    /// Returns the `Change::Join` that describes the new node, and the current layout version. Returns `None` if the
    /// node is not in the layout yet.
    async fn find_join(&self, client: &Client, entry: &NodeEntry) -> anyhow::Result<Option<(Change, u64)>> {
        let view = client.refresh().await?;
        let layout = view.layout();
        let role: Option<&Role> = layout.members().remove(&entry.id);
        let join = |role: &Role| Change::Join {
            name: entry.id.clone(),
            quic: role.quic.clone(),
            zone: role.zone.clone(),
            weight: role.weight,
        };
        Ok(role.map(|role| (join(role), layout.version)))
    }

    fn text(&self, entry: &NodeEntry, paths: &ClusterPaths, owns: bool) -> String {
        let NodeEntry { id, pid, quic, config, .. } = entry;
        let is_default = Some(self.dir.as_path()) == Path::new(DEV_CLIENT_FILE).parent();
        let client = if is_default {
            String::new()
        } else {
            format!(" --config {}", program::shell_quote(paths.client_config()))
        };
        let program = program::name();
        let pid = pid.unwrap_or_default();
        let mut text = format!("added {id}: pid {pid}, {quic}, {}\n", config.display());
        text.push_str(match (owns, self.approve) {
            (true, _) => "the node has joined and has its share of the data\n\n",
            (false, true) => "the node owns no data yet\n\n",
            (false, false) => "the node will join automatically\n\n",
        });
        if self.approve {
            text.push_str(&format!("  {program} cluster join {id}{client}           # give it a share of the data\n"));
            text.push_str(&format!("  {program} cluster replace OLD {id}{client}    # replace a node that is down\n"));
        } else {
            text.push_str(&format!("  {program} ring{client}                # show the new distribution\n"));
            text.push_str(&format!("  {program} tasks list{client}          # show background tasks\n"));
            text.push_str(&format!("  {program} cluster leave {id}{client}  # decommission it\n"));
        }
        text
    }
}

/// Fails unless `dev` is running in the cluster directory.
fn check_running(paths: &ClusterPaths) -> anyhow::Result<()> {
    if !paths.cluster_json().exists() {
        bail!("no cluster is running in {}; start one with `{} dev`", paths.root.display(), program::name());
    }
    match Lock::acquire(&paths.dev_lock()) {
        Err(LockError::Held(_)) => Ok(()),
        Err(LockError::Io(error)) => bail!("{}: {error}", paths.dev_lock().display()),
        Ok(_) => bail!("`{} dev` is not running in {}; start it first", program::name(), paths.root.display()),
    }
}
