//! `dynamomini repair`: triggers anti-entropy and shows its progress.
//!
//! Nodes run anti-entropy periodically. This subcommand only starts the comparisons early, and can wait for them.

use std::io::IsTerminal;
use std::time::Duration;

use anyhow::bail;
use dynamomini_client::{Client, ClientError};
use dynamomini_common::env::millis;
use dynamomini_common::meter::quantity::{bytes, span};
use dynamomini_model::types::{NodeName, PartitionId};
use dynamomini_node::admin;
use dynamomini_placement::view::ClusterView;
use dynamomini_wire::sync::{PeerSync, RepairProgress, RepairRequest, TreeAge};
use dynamomini_wire::tasks::{MemberProblem, Task, TaskOrder, TasksReport};
use futures_util::future::join_all;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::connect::Connect;
use crate::table::{row, table};
use crate::waiting::WaitFlags;
use crate::{AlreadyReported, Context, output};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The time for which the command waits for nodes that are down, once nothing else remains.
const ABSENCE_TIMEOUT: Duration = Duration::from_secs(5);

/// Arguments of `repair`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Each node periodically compares its partitions with the other replicas and repairs the differences. \
This command starts those comparisons now, on all nodes or only on the node given with --node. With --wait, the \
command returns once every comparison has ended. A comparison normally ends when the replicas are equal. It also ends \
if a node refuses to store a record from another replica. In that case the replicas still differ, and that node's log \
gives the reason. The command does not wait for comparisons with a node that is down, or that is catching up while \
another node is down; it names those nodes instead.

Each row describes a node and one of its peers. A shared partition is a partition that both of them store. VERIFIED \
shows how many shared partitions have been repaired or found to be equal since the node started. Each shared \
partition has a last verification time, and OLDEST shows how long ago the earliest of these times was. OLDEST is \
\"-\" until all shared partitions have been verified. RECORDS and BYTES show the data received (IN) and sent (OUT) \
since the node started. These columns count only the repairs that the node itself initiated.

The exit status is 1 if a node does not respond, a difference cannot be repaired, or the wait exceeds --within. \
Requires an administrator certificate.

Examples:
  dynamomini repair
  dynamomini repair --wait
  dynamomini repair --partition 17 --node n2 --wait --within 30s --json"
)]
pub(crate) struct Args {
    /// Repair only this partition. `dynamomini ring KEY` shows the partition of a key.
    #[arg(long, value_name = "NUMBER")]
    partition: Option<u32>,
    #[command(flatten)]
    waiting: WaitFlags,
    #[command(flatten)]
    connect: Connect,
}

/// The repair on one node.
struct Job {
    name: NodeName,
    last: Result<RepairProgress, ClientError>,
}

impl Job {
    async fn start(client: &Client, name: NodeName, partition: Option<PartitionId>) -> Self {
        let last = client.repair(&name, RepairRequest { partition, since_ms: None }).await;
        Self { name, last }
    }

    /// Polls the progress, or starts the repair if no earlier request succeeded.
    async fn poll(&mut self, client: &Client, partition: Option<PartitionId>) {
        let since_ms = self.last.as_ref().ok().map(|progress| progress.since_ms);
        let next = client.repair(&self.name, RepairRequest { partition, since_ms }).await;
        // Keep the last progress after an error, so that a brief outage does not restart the repair.
        if next.is_ok() || self.last.is_err() {
            self.last = next;
        }
    }

    /// Returns the number of completed comparisons and the total.
    fn counts(&self) -> (u64, u64) {
        let trees = self.last.iter().flat_map(|progress| &progress.trees);
        trees.fold((0, 0), |(done, total), tree| (done + u64::from(tree.done), total + u64::from(tree.peers)))
    }

    /// Returns the number of comparisons whose differences cannot be repaired.
    fn rejected(&self) -> u64 {
        self.last.iter().flat_map(|progress| &progress.trees).map(|tree| u64::from(tree.refused)).sum()
    }

    /// Returns whether the node has loaded all its partitions, and each comparison has either completed or found
    /// differences that cannot be repaired.
    fn has_ended(&self) -> bool {
        let trees = self.last.iter().flat_map(|progress| &progress.trees);
        let remaining =
            trees.map(|tree| tree.peers.saturating_sub(tree.done).saturating_sub(tree.refused)).sum::<u32>();
        remaining == 0 && self.has_loaded_all_partitions()
    }

    /// Like [`Self::has_ended`], but ignores some nodes and the comparisons with them.
    fn has_ended_without(&self, ignored: &[NodeName], view: &ClusterView) -> bool {
        let has_ended = |age: &TreeAge| {
            let owners = view.ring(age.tree.copies).map(|ring| ring.preference_list(age.tree.partition));
            let blocked =
                owners.unwrap_or_default().iter().filter(|owner| ignored.contains(&view.name_of(**owner))).count();
            age.peers.saturating_sub(age.done).saturating_sub(age.refused) as usize <= blocked
        };
        let mut trees = self.last.iter().flat_map(|progress| &progress.trees);
        ignored.contains(&self.name) || self.has_loaded_all_partitions() && trees.all(has_ended)
    }

    fn has_loaded_all_partitions(&self) -> bool {
        self.last.as_ref().is_ok_and(|progress| progress.sync.known == progress.sync.partitions)
    }

    fn is_done(&self) -> bool {
        let (done, total) = self.counts();
        done == total && self.has_loaded_all_partitions()
    }
}

impl Args {
    pub(crate) fn run(self, context: &Context) -> anyhow::Result<()> {
        let Self { partition, waiting: WaitFlags { wait, within }, connect } = self;
        let only = connect.node().cloned();
        let (jobs, waits_for, elapsed) = connect.run(context, async |client, _| {
            let started = Instant::now();
            let view = client.view();
            let count = view.partitions().count();
            if let Some(number) = partition.filter(|number| *number >= count) {
                bail!("there is no partition {number}: the cluster has {count}, numbered from 0");
            }
            let partition = partition.map(|number| view.partitions().nth(number));
            let names = view.info().members.iter().map(|member| member.name.clone());
            let names = names.filter(|name| only.as_ref().is_none_or(|only| only == name));
            let mut jobs = join_all(names.map(|name| Job::start(client, name, partition))).await;
            let deadline = within.map(|within| started + within);
            let waits_for = if wait { wait_for(client, partition, &mut jobs, deadline).await } else { Vec::new() };
            Ok((jobs, waits_for, started.elapsed()))
        })?;
        let done = jobs.iter().all(Job::is_done);
        let nodes: Vec<Value> = jobs.iter().map(object).collect();
        let value = json!({"done": done, "took_ms": millis(elapsed), "nodes": nodes, "waits_for": waits_for});
        context.output.print(&value, |_| text(&jobs))?;
        let unreachable = jobs.iter().filter(|job| job.last.is_err()).count();
        match (unreachable, wait && !done) {
            (0, false) => Ok(()),
            _ if context.output.is_json() => Err(AlreadyReported.into()),
            _ if !waits_for.is_empty() => bail!(
                "the repair is incomplete: {}; the remaining comparisons run once those nodes have recovered",
                waits_for.join(", ")
            ),
            (0, true) if jobs.iter().all(Job::has_ended) => bail!(
                "{} comparisons found differences that cannot be repaired, because a node rejects its peer's \
                 records; see the node logs for the partitions and causes",
                jobs.iter().map(Job::rejected).sum::<u64>()
            ),
            (0, true) => {
                bail!("timed out before all comparisons completed; a node may be down, or there may be much to repair")
            }
            _ => bail!("{unreachable} of {} nodes did not respond", jobs.len()),
        }
    }
}

/// The members that hold up the repair.
#[derive(Default)]
struct Obstacles(Vec<(NodeName, MemberProblem)>);

impl Obstacles {
    /// Finds the members that are silent, and those that the repair tasks of `jobs` wait for.
    fn find(report: &TasksReport, jobs: &[Job], view: &ClusterView) -> Self {
        let is_awaited = |task: &&Task| task.id.starts_with("repair-") && jobs.iter().any(|job| job.name == task.node);
        let reasons: Vec<&String> = report.tasks.iter().filter(is_awaited).flat_map(|task| &task.waits_for).collect();
        let mut obstacles = Vec::new();
        for member in &view.info().members {
            let name = &member.name;
            let problem = if report.silent.iter().any(|(silent, _)| silent == name) {
                Some(MemberProblem::Down)
            } else {
                MemberProblem::ALL.into_iter().find(|problem| reasons.contains(&&problem.describe(name)))
            };
            obstacles.extend(problem.map(|problem| (name.clone(), problem)));
        }
        Self(obstacles)
    }

    fn is_down(&self, name: &NodeName) -> bool {
        self.0.iter().any(|(member, problem)| member == name && *problem == MemberProblem::Down)
    }

    /// Returns the members that may not recover without an operator. Catching up can take as long as another member is
    /// down, and otherwise ends soon enough to wait for it.
    fn blocked_members(&self) -> Vec<NodeName> {
        if self.0.iter().all(|(_, problem)| *problem == MemberProblem::CatchingUp) {
            return Vec::new();
        }
        self.0.iter().map(|(member, _)| member.clone()).collect()
    }

    fn describe(&self) -> Vec<String> {
        self.0.iter().map(|(member, problem)| problem.describe(member)).collect()
    }
}

/// Waits until the comparisons among the nodes that are not blocked have ended. Returns the reasons why the other
/// comparisons still wait.
async fn wait_for(
    client: &Client,
    partition: Option<PartitionId>,
    jobs: &mut [Job],
    deadline: Option<Instant>,
) -> Vec<String> {
    let show_progress = std::io::stderr().is_terminal();
    let mut obstacles = Obstacles::default();
    let mut noted: Vec<String> = Vec::new();
    let mut done_before = 0;
    let mut advanced_at = Instant::now();
    while !jobs.iter().all(Job::has_ended) && deadline.is_none_or(|deadline| Instant::now() < deadline) {
        sleep(POLL_INTERVAL).await;
        let polled = jobs.iter_mut().filter(|job| !job.has_ended() && !obstacles.is_down(&job.name));
        join_all(polled.map(|job| job.poll(client, partition))).await;
        let view = client.view();
        match client.tasks(TaskOrder::List).await {
            Ok(report) => obstacles = Obstacles::find(&report, jobs, &view),
            Err(error) => tracing::debug!(%error, "failed to find out which nodes hold up the repair"),
        }

        let (done, total) =
            jobs.iter().map(Job::counts).fold((0, 0), |sum, counts| (sum.0 + counts.0, sum.1 + counts.1));
        let blocked = obstacles.blocked_members();
        if done != done_before || blocked.is_empty() || !jobs.iter().all(|job| job.has_ended_without(&blocked, &view)) {
            advanced_at = Instant::now();
        } else if advanced_at.elapsed() >= ABSENCE_TIMEOUT {
            break;
        }
        done_before = done;

        let reasons = obstacles.describe();
        if show_progress {
            let reasons: String = reasons.into_iter().flat_map(|reason| ["; ".to_owned(), reason]).collect();
            output::progress(&format!("{done} of {total} comparisons completed{reasons}"));
        } else {
            for reason in reasons.iter().filter(|reason| !noted.contains(*reason)) {
                output::note(&format!("waiting: {reason}"));
            }
            noted = reasons;
        }
    }
    if show_progress {
        output::progress("");
    }
    if jobs.iter().all(Job::has_ended) { Vec::new() } else { obstacles.describe() }
}

fn text(jobs: &[Job]) -> String {
    let mut rows = vec![row(["NODE", "PEER", "VERIFIED", "OLDEST", "RECORDS IN", "OUT", "BYTES IN", "OUT"])];
    let mut problems = String::new();
    for job in jobs {
        let progress = match &job.last {
            Ok(progress) => progress,
            Err(error) => {
                problems.push_str(&format!("{}: {error}\n", job.name));
                continue;
            }
        };
        rows.extend(progress.sync.peers.iter().map(|peer| line(&job.name, peer)));
        let (done, total) = job.counts();
        if job.rejected() > 0 {
            let rejected = job.rejected();
            problems
                .push_str(&format!("{}: {rejected} comparisons found differences that cannot be repaired\n", job.name));
        }
        if done < total {
            problems.push_str(&format!("{}: {done} of {total} comparisons completed since the request\n", job.name));
        }
        let loaded = progress.sync.known;
        let total = progress.sync.partitions;
        if loaded < total {
            problems.push_str(&format!("{}: has loaded {loaded} of its {total} partitions so far\n", job.name));
        }
    }
    let verdict = if problems.is_empty() { "all compared replicas are now equal\n" } else { &problems };
    format!("{}\n{verdict}", table(&rows))
}

fn line(node: &NodeName, peer: &PeerSync) -> Vec<String> {
    row([
        node.as_str(),
        peer.name.as_str(),
        &format!("{}/{}", peer.verified, peer.trees),
        &peer.oldest_ms.map_or_else(|| "-".to_owned(), |age| span(Duration::from_millis(age))),
        &peer.records_in.to_string(),
        &peer.records_out.to_string(),
        &bytes(peer.bytes_in),
        &bytes(peer.bytes_out),
    ])
}

fn object(job: &Job) -> Value {
    match &job.last {
        Ok(progress) => json!({
            "id": job.name.as_str(),
            "done": job.is_done(),
            "sync": admin::sync(&progress.sync),
            "partitions": progress.trees.iter().map(tree).collect::<Vec<_>>(),
        }),
        Err(error) => json!({"id": job.name.as_str(), "done": false, "error": error.to_string()}),
    }
}

fn tree(age: &TreeAge) -> Value {
    json!({
        "partition": age.tree.partition.number(), "copies": age.tree.copies.next, "peers": age.peers, "done": age.done, "refused": age.refused,
        "age_ms": age.age_ms,
    })
}
