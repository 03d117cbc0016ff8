//! Lists, pauses and resumes long-running tasks for administrators, and forwards those requests to the other members.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use dynamomini_handles::NodeHandles;
use dynamomini_membership::members::peers::{CallOptions, unexpected};
use dynamomini_model::types::NodeId;
use dynamomini_ownership::tasks;
use dynamomini_repair::{recovery, sync};
use dynamomini_wire::error::ServeError;
use dynamomini_wire::rpc::{Reply, Request};
use dynamomini_wire::tasks::{Task, TaskOrder, TasksReport, TasksRequest};
use futures_util::future::join_all;
use tokio::time::Instant;

use crate::core::Core;
use crate::limits;

/// How long to wait for the response of each other member.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(2);

/// Serves a task request. The caller must already have authorized it.
pub(crate) async fn serve(
    core: &Arc<Core>,
    request: TasksRequest,
    deadline: Instant,
) -> Result<TasksReport, ServeError> {
    let TasksRequest { order, all_nodes: everywhere } = request;
    if let TaskOrder::Pause(id) | TaskOrder::Resume(id) = &order
        && id.len() > limits::TASK_ID_MAX
    {
        return Err(ServeError::Limit(format!("task IDs are limited to {} bytes", limits::TASK_ID_MAX).into()));
    }

    let found = match &order {
        TaskOrder::List => true,
        TaskOrder::Pause(id) => tasks::set_paused(&core.rebalancer, id, true).await?,
        TaskOrder::Resume(id) => tasks::set_paused(&core.rebalancer, id, false).await?,
    };
    let mut report = TasksReport { tasks: local_tasks(core), found, silent: Vec::new() };
    if everywhere {
        let timeout = MEMBER_TIMEOUT.min(deadline.saturating_duration_since(Instant::now()));
        broadcast(core, order, timeout, &mut report).await;
    }
    Ok(report)
}

/// Returns this node's current and recently finished tasks.
pub(super) fn local_tasks(core: &Core) -> Vec<Task> {
    let mut tasks = tasks::list(&core.rebalancer);
    tasks.extend(sync::repair_task(&core.repairer));
    tasks.extend(recovery::tasks(&core.repairer));
    tasks
}

/// Sends the same request to all other members, and merges their reports.
async fn broadcast(base: &NodeHandles, order: TaskOrder, timeout: Duration, report: &mut TasksReport) {
    let view = base.view();
    let mut others: BTreeSet<NodeId> = base.peers.linked().into_iter().collect();
    others.extend(view.others());

    let query = async |node: NodeId| {
        let request = Request::Tasks(TasksRequest { order: order.clone(), all_nodes: false });
        let result = match base.peers.request(node, request, CallOptions::internal(timeout)).await {
            Ok(Reply::Tasks(peer_report)) => Ok(*peer_report),
            Ok(other) => Err(unexpected(other)),
            Err(error) => Err(error),
        };
        (base.views.name_of(node), result)
    };

    for (name, result) in join_all(others.into_iter().map(query)).await {
        match result {
            Ok(peer_report) => {
                report.found |= peer_report.found;
                report.tasks.extend(peer_report.tasks);
            }
            Err(error) => report.silent.push((name, error.reason.text)),
        }
    }
}
