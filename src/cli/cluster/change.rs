//! Ownership changes: shows the plan, asks for confirmation, submits the change and optionally waits for it.

use std::time::Duration;

use anyhow::{anyhow, bail};
use dynamomini_client::{Client, ClientError, ScanOptions};
use dynamomini_model::types::{ConflictPolicy, Consistency, Namespace};
use dynamomini_placement::layout::{Change, ChangeError, Layout};
use dynamomini_placement::plan::Plan;
use dynamomini_wire::catalog::SiblingCount;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::layout::SafetyOverride;
use serde_json::{Value, json};

use crate::cluster::command::{ApplyFlags, ChangeCommand, ChangeRequest, PlanFlags};
use crate::cluster::snapshot::ClusterSnapshot;
use crate::cluster::wait::WaitOutcome;
use crate::cluster::{plan_output, wait};
use crate::connect::Connect;
use crate::waiting::WaitFlags;
use crate::{AlreadyReported, Context, confirm};

/// The maximum number of attempts to submit a change. If a node is unreachable, the next attempt uses another node.
const MAX_ATTEMPTS: u32 = 3;
/// The timeout for each node's status request.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for consensus on a change. It is long because the previous change may have to be completed first, and
/// because concurrent proposals preempt each other, which is slow on busy machines.
const CONSENSUS_TIMEOUT: Duration = Duration::from_secs(30);

/// The error for a change that no majority can agree on.
const NO_MAJORITY: &str = "a change needs a majority of the members, even with --force; start more of them, or see \
     --without-majority if they are permanently lost";

/// Prints the plan for a change without applying it.
pub(super) fn plan(context: &Context, command: ChangeCommand<PlanFlags>) -> anyhow::Result<()> {
    let (request, PlanFlags { connect }) = command.split();
    connect.run(context, async |client, config| {
        let (snapshot, _, plan) = build_plan(client, config.timeout, &request).await?;
        context.output.print(&plan_output::object(&plan, &snapshot), |_| plan_output::text(&plan, &snapshot))?;
        reject_if_unsafe(&plan, &snapshot, context)
    })
}

/// Applies a change.
pub(super) fn run(context: &Context, command: ChangeCommand<ApplyFlags>) -> anyhow::Result<()> {
    let (request, ApplyFlags { options: flags, connect }) = command.split();
    confirm::check(
        context,
        flags.yes,
        "this command changes data ownership (preview it with `dynamomini cluster plan`)",
    )?;
    run_with_consensus_timeout(context, connect, async |client| {
        if let ChangeRequest::Copies(namespace, n) = &request
            && confirm_copies(client, namespace, *n).await?
        {
            let object = json!({"namespace": namespace, "n": n, "confirmed": true});
            return context.output.print(&object, |_| format!("namespace {namespace} keeps N = {n}"));
        }
        let started = StartedChange::start(context, client, &request, flags.yes, flags.force_level()).await?;
        started.finish(context, client, flags.waiting, json!({})).await
    })
}

/// Records that a replication factor below the default is intended, if the namespace already has that factor. Returns
/// whether this was not yet recorded.
pub(crate) async fn confirm_copies(client: &Client, namespace: &Namespace, n: u8) -> anyhow::Result<bool> {
    let change = Change::Copies { namespace: namespace.clone(), n };
    let view = client.refresh().await?;
    let layout = view.layout().completed().unwrap_or_else(|| view.layout().clone());
    let Err(unchanged @ ChangeError::Nothing(_)) = change.apply(&layout) else { return Ok(false) };
    let choices = client.catalog().await?.choices.clone();
    if choices.after(&change, false, &layout) == choices {
        return Ok(false);
    }
    match client.change_layout(change, SafetyOverride::Nothing).await {
        Ok(_) => Ok(true),
        // Another request was first, or the node runs 0.5.0, which records no choices.
        Err(ClientError::Rejected(ServeError::Invalid(reason))) if reason == unchanged.to_string() => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Returns the reason why a namespace must not become atomic, if some of its keys have siblings.
pub(crate) async fn sibling_objection(client: &Client, namespace: &Namespace) -> Result<Option<String>, ClientError> {
    if client.view().policy(namespace).is_none_or(|policy| policy.conflict != ConflictPolicy::Siblings) {
        return Ok(None);
    }
    let mut count = SiblingCount::default();
    let options = ScanOptions::default().keys_only(true).r(Consistency::Quorum);
    let mut scan = client.in_namespace(namespace.clone()).scan("", options);
    while let Some((key, found)) = scan.next().await? {
        count.add(&key, found.siblings.len());
    }
    Ok(count.objection(namespace))
}

/// Like [`Connect::run`], with a request timeout that leaves a majority enough time to agree.
pub(crate) fn run_with_consensus_timeout(
    context: &Context,
    connect: Connect,
    work: impl AsyncFnOnce(&Client) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut connector = connect.prepare(context)?;
    connector.config.timeout = connector.config.timeout.max(CONSENSUS_TIMEOUT);
    context.block_on(None, async {
        let client = connector.connect().await?;
        let result = work(&client).await;
        client.close().await;
        result
    })
}

/// An ownership change that the members have agreed on.
pub(crate) struct StartedChange {
    change: Change,
    /// The plan as JSON.
    plan: Value,
    /// The ID of the task that carries out the change, or `None` if the request was to cancel the change in progress.
    task: Option<String>,
    /// The layout version that started the change.
    pub(crate) version: u64,
}

impl StartedChange {
    /// Starts changing the replica count of a namespace.
    pub(crate) async fn of_copies(
        context: &Context,
        client: &Client,
        namespace: Namespace,
        n: u8,
        yes: bool,
        force: bool,
    ) -> anyhow::Result<Self> {
        // The plan depends on the namespace's R and W, which the caller may just have changed.
        client.refresh().await?;
        let force_level = if force { SafetyOverride::Danger } else { SafetyOverride::Nothing };
        Self::start(context, client, &ChangeRequest::Copies(namespace, n), yes, force_level).await
    }

    /// Starts making a namespace atomic. This asks for no confirmation.
    pub(crate) async fn of_conversion(
        context: &Context,
        client: &Client,
        namespace: Namespace,
        force: bool,
    ) -> anyhow::Result<Self> {
        let force_level = if force { SafetyOverride::Danger } else { SafetyOverride::Nothing };
        Self::start(context, client, &ChangeRequest::Atomic(namespace), true, force_level).await
    }

    /// Shows the plan, asks for confirmation unless `yes` is set, and submits the change.
    async fn start(
        context: &Context,
        client: &Client,
        request: &ChangeRequest,
        yes: bool,
        force_level: SafetyOverride,
    ) -> anyhow::Result<Self> {
        let (snapshot, change, plan) = build_plan(client, STATUS_TIMEOUT, request).await?;
        let json = context.output.is_json();
        if !json {
            context.output.line(&plan_output::text(&plan, &snapshot))?;
        }
        if force_level == SafetyOverride::Nothing && !plan.dangers.is_empty() {
            if json {
                let object = json!({"plan": plan_output::object(&plan, &snapshot), "refused": plan.dangers});
                context.output.print(&object, |_| String::new())?;
            }
            reject_if_unsafe(&plan, &snapshot, context)?;
        }
        if force_level == SafetyOverride::Danger && !snapshot.has_majority() {
            bail!("{NO_MAJORITY}");
        }
        confirm::prompt(yes)?;
        let layout = submit(client, &change, force_level).await?;
        let task = layout.next.as_ref().map(|next| format!("layout-{}", next.since));
        if !json {
            let text = match &task {
                Some(id) => format!("started task {id}; follow it with `dynamomini tasks show {id}`"),
                None => "the ownership change was cancelled".to_owned(),
            };
            context.output.line(&text)?;
        }
        Ok(Self { change, plan: plan_output::object(&plan, &snapshot), task, version: layout.version })
    }

    /// Waits for the change if `--wait` was given, and prints the outcome. For JSON output, the outcome is added to the
    /// fields that `object` already has.
    pub(crate) async fn finish(
        self,
        context: &Context,
        client: &Client,
        waiting: WaitFlags,
        mut object: Value,
    ) -> anyhow::Result<()> {
        let outcome = match waiting {
            WaitFlags { wait: true, within } => Some(wait::wait(client, &self.change, self.version, within).await?),
            WaitFlags { wait: false, .. } => None,
        };
        if !context.output.is_json() {
            return outcome.map_or(Ok(()), |outcome| context.output.line(&outcome.text()?));
        }

        object["plan"] = self.plan;
        object["task"] = self.task.into();
        object["version"] = self.version.into();
        object["waited"] = outcome.as_ref().map(WaitOutcome::object).into();
        context.output.print(&object, |_| String::new())?;
        if outcome.is_none_or(|outcome| outcome.is_done()) { Ok(()) } else { Err(AlreadyReported.into()) }
    }
}

/// Submits the change for consensus, and retries on another node if a node becomes unreachable. The unreachable node
/// may have committed the change without responding, so each retry first checks whether the layout already contains the
/// change.
async fn submit(client: &Client, change: &Change, force_level: SafetyOverride) -> anyhow::Result<Layout> {
    let mut attempts_left = MAX_ATTEMPTS;
    loop {
        attempts_left -= 1;
        match client.change_layout(change.clone(), force_level).await {
            Err(error @ ClientError::Unreachable(_)) if attempts_left > 0 => {
                tracing::info!(%error, "node is unreachable; retrying on another node");
                let view = client.refresh().await?;
                if wait::is_applied(change, view.layout()) {
                    return Ok(view.layout().clone());
                }
            }
            outcome => return Ok(outcome?),
        }
    }
}

async fn build_plan(
    client: &Client,
    timeout: Duration,
    request: &ChangeRequest,
) -> anyhow::Result<(ClusterSnapshot, Change, Plan)> {
    let mut snapshot = ClusterSnapshot::fetch(client, timeout).await?;
    let change = snapshot.change(request)?;
    let mut note = None;
    if change != Change::Cancel {
        match client.capacities(change.newcomer().cloned()).await {
            Ok(capacities) => snapshot.observations.capacities = capacities,
            Err(error) => note = Some(format!("this plan does not check the memory and disk of the nodes: {error}")),
        }
    }
    let mut plan = Plan::new(&snapshot.view, &change, &snapshot.observations)?;
    plan.notes.extend(note);
    // The nodes count the siblings too. The plan lists them so that `--force` for another danger does not hide them.
    if let ChangeRequest::Atomic(namespace) = request {
        match sibling_objection(client, namespace).await {
            Ok(objection) => plan.dangers.extend(objection),
            Err(error) => plan.dangers.push(format!("failed to count the keys with siblings: {error}")),
        }
    }
    Ok((snapshot, change, plan))
}

/// Fails if the plan is unsafe. The caller has printed the plan, which lists the reasons.
fn reject_if_unsafe(plan: &Plan, snapshot: &ClusterSnapshot, context: &Context) -> anyhow::Result<()> {
    match plan.dangers.as_slice() {
        [] => Ok(()),
        _ if context.output.is_json() => Err(AlreadyReported.into()),
        _ if !snapshot.has_majority() => Err(anyhow!(NO_MAJORITY)),
        _ => Err(anyhow!("the change is unsafe for the reasons in the plan; use --force to apply it anyway")),
    }
}
