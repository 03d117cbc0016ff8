//! Presents ownership changes as tasks that administrators can list, pause and resume.
//!
//! `task_file` stores the paused and recently finished tasks. The progress of running tasks is derived from
//! [`ProgressTracker`](super::progress::ProgressTracker) and the layout.

use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_common::env::millis;
use dynamomini_handles::NodeHandles;
use dynamomini_placement::layout::{Change, Layout, Stage};
use dynamomini_wire::error::ServeError;
use dynamomini_wire::tasks::{Task, TaskKind, TaskState};

use crate::progress::WorkProgress;
use crate::task_file::{change_id, cleanup_id, copy_id};
use crate::{Rebalancer, copy, recipients};

/// Returns whether this node's cleanup for this layout version is paused.
pub(super) fn is_cleanup_paused(rebalancer: &Rebalancer, version: u64) -> bool {
    rebalancer.ownership.tasks.is_paused(&cleanup_id(version, &rebalancer.own_name()))
}

/// Returns this node's current and recently finished tasks.
pub fn list(rebalancer: &Rebalancer) -> Vec<Task> {
    let view = rebalancer.view();
    let layout = view.layout();
    let mut tasks = rebalancer.ownership.tasks.ended();

    if let Some(next) = &layout.next {
        let copy = copy_task(rebalancer, layout);
        let mut change = Task { waits_for: obstacles(rebalancer), ..change_task(rebalancer, layout, next.since) };
        if let Some(copy) = &copy {
            change.done = copy.done;
            change.total = copy.total;
            change.records = copy.records;
            change.bytes = copy.bytes;
            change.active_ms = copy.active_ms;
            if copy.state == TaskState::Paused {
                change.state = TaskState::Paused;
            }
        }
        tasks.push(change);
        tasks.extend(copy);
    }

    tasks.extend(cleanup_task(rebalancer));
    tasks
}

fn obstacles(rebalancer: &Rebalancer) -> Vec<String> {
    rebalancer.ownership.state().obstacles.iter().map(ToString::to_string).collect()
}

fn task(base: &NodeHandles, id: String, kind: TaskKind, change: u64) -> Task {
    Task {
        id,
        kind,
        node: base.own_name(),
        state: TaskState::Running,
        what: String::new(),
        change,
        done: 0,
        total: 0,
        records: 0,
        bytes: 0,
        active_ms: 0,
        began_ms: 0,
        ended_ms: 0,
        waits_for: Vec::new(),
    }
}

fn with_progress(task: Task, progress: WorkProgress) -> Task {
    Task {
        done: progress.done as u64,
        total: progress.total as u64,
        records: progress.records,
        bytes: progress.bytes,
        active_ms: millis(progress.active),
        began_ms: progress.began_ms,
        ..task
    }
}

fn change_task(rebalancer: &Rebalancer, layout: &Layout, since: u64) -> Task {
    let what: Vec<String> = layout.differences().iter().map(Change::describe).collect();
    let stage = layout.stage().map_or("finished", Stage::describe);
    Task {
        what: format!("{} ({stage})", what.join("; ")),
        began_ms: rebalancer.ownership.state().change_began_ms,
        ..task(rebalancer, change_id(since), TaskKind::Rebalance, since)
    }
}

/// Returns this node's copy task for the current change, or `None` if there is nothing to fetch.
fn copy_task(rebalancer: &Rebalancer, layout: &Layout) -> Option<Task> {
    let next = layout.next.as_ref()?;
    let progress = rebalancer.ownership.copying.progress().filter(|progress| progress.since == next.since);
    let name = rebalancer.own_name();
    let blank = task(rebalancer, copy_id(next.since, &name), TaskKind::Copy, next.since);
    let id = blank.id.clone();
    let blank = Task { what: format!("{name} copies the data that it will own"), ..blank };

    let copied = rebalancer.ownership.state().copied;
    let is_begun = progress.is_some_and(|progress| progress.version == layout.version);
    let state = match next.stage {
        Stage::Reading => TaskState::Done,
        Stage::Copying if copied >= layout.version && rebalancer.pending_copy_for(layout.version).is_none() => {
            TaskState::Done
        }
        _ if rebalancer.ownership.tasks.is_paused(&id) => TaskState::Paused,
        Stage::Copying if is_begun => TaskState::Running,
        Stage::Copying | Stage::Spreading => TaskState::Pending,
    };

    let current = match progress {
        Some(progress) if is_begun || next.stage == Stage::Reading => with_progress(blank, progress),
        earlier => {
            let (records, bytes) = earlier.map_or((0, 0), |progress| (progress.records, progress.bytes));
            Task { total: copy::gained_count(rebalancer) as u64, records, bytes, ..blank }
        }
    };
    let needed = rebalancer.ownership.state().copy_needs.clone();
    let waits_for = if state == TaskState::Running { rebalancer.describe_not_serving(needed) } else { Vec::new() };
    (current.total > 0).then_some(Task { state, waits_for, ..current })
}

/// Returns the number of trees that this node has yet to fetch.
pub fn copies_left(rebalancer: &Rebalancer) -> u64 {
    let task = copy_task(rebalancer, rebalancer.view().layout()).filter(|task| task.state != TaskState::Done);
    task.map_or(0, |task| task.total.saturating_sub(task.done))
}

/// Returns this node's cleanup task, or `None` if there is nothing left to delete.
fn cleanup_task(rebalancer: &Rebalancer) -> Option<Task> {
    let progress = rebalancer.ownership.cleanup.progress()?;
    let name = rebalancer.own_name();
    let id = cleanup_id(progress.since, &name);
    let state = if rebalancer.ownership.tasks.is_paused(&id) {
        TaskState::Paused
    } else if rebalancer.view().layout().next.is_some() {
        // Nothing is deleted during an ownership change.
        TaskState::Pending
    } else {
        TaskState::Running
    };

    let what = format!("{name} deletes the data that it no longer owns");
    // A later layout may have given the remaining data back to this node.
    let is_superseded = rebalancer.ownership.state().cleaned_up > progress.since;
    if progress.done >= progress.total || is_superseded {
        return None;
    }
    let waits_for = rebalancer.describe_unavailable(recipients::needed_owners(rebalancer));
    let current = Task { what, state, waits_for, ..task(rebalancer, id, TaskKind::Shed, progress.since) };
    Some(with_progress(current, progress))
}

/// Returns the tasks that end when `layout` replaces `before`.
pub(super) fn ended_by(rebalancer: &Rebalancer, before: &Layout, layout: &Layout) -> Vec<Task> {
    let Some(next) = &before.next else { return Vec::new() };
    if layout.next.as_ref().is_some_and(|current| current.since == next.since) {
        return Vec::new();
    }

    // This node may have missed some layout versions. It therefore infers whether the change completed or was cancelled
    // by comparing the new placement with the one that the change aimed for.
    let state = if layout.current.is_equivalent_to(&next.placement) { TaskState::Done } else { TaskState::Cancelled };
    coverage::reached_if(state == TaskState::Cancelled, Branch::ChangeCancelled);
    let ended_ms = rebalancer.env.wall_ms();
    let what: Vec<String> = before.differences().iter().map(Change::describe).collect();

    let copy = copy_task(rebalancer, before);
    let change = Task { what: what.join("; "), ..change_task(rebalancer, before, next.since) };
    let change = match &copy {
        Some(copy) => Task {
            done: copy.done,
            total: copy.total,
            records: copy.records,
            bytes: copy.bytes,
            active_ms: copy.active_ms,
            ..change
        },
        None => change,
    };

    let mut tasks = vec![Task { state, ended_ms, ..change }];
    tasks.extend(copy.map(|copy| {
        // If the change was cancelled, even a finished copy counts as cancelled, because its data is not used.
        Task { state, ended_ms, waits_for: Vec::new(), ..copy }
    }));
    tasks
}

/// Records that this node's cleanup has finished.
pub(super) async fn cleanup_ended(rebalancer: &Rebalancer) {
    let Some(progress) = rebalancer.ownership.cleanup.progress() else { return };
    let name = rebalancer.own_name();
    let what = format!("{name} deletes the data that it no longer owns");
    let blank = task(rebalancer, cleanup_id(progress.since, &name), TaskKind::Shed, progress.since);
    let task =
        Task { what, state: TaskState::Done, ended_ms: rebalancer.env.wall_ms(), ..with_progress(blank, progress) };
    record_ended(rebalancer, vec![task]).await;
}

/// Adds tasks to the history of finished tasks, and saves it.
pub(super) async fn record_ended(rebalancer: &Rebalancer, tasks: Vec<Task>) {
    rebalancer.ownership.tasks.end(tasks);
    let ownership = rebalancer.ownership.clone();
    let env = rebalancer.env.clone();
    let saving = async move { ownership.tasks.write(&env).await.map_err(|error| error.to_string()) };
    let saved = rebalancer.ownership.disk.run(&rebalancer.env, "ownership/tasks", saving).await;
    if let Err(error) = saved.unwrap_or_else(|error| Err(error.to_string())) {
        tracing::warn!(error, "failed to save the list of finished tasks");
    }
}

/// Pauses or resumes one of this node's tasks. Returns whether the task exists.
pub async fn set_paused(rebalancer: &Rebalancer, id: &str, paused: bool) -> Result<bool, ServeError> {
    let name = rebalancer.own_name();
    let local_task = list(rebalancer).into_iter().find(|task| {
        let is_part = task.kind == TaskKind::Copy && change_id(task.change) == id;
        (task.id == id || is_part) && matches!(task.kind, TaskKind::Copy | TaskKind::Shed) && task.node == name
    });

    match local_task {
        Some(task) if task.state.has_ended() => Ok(true),
        Some(task) => {
            rebalancer.ownership.tasks.set_paused(rebalancer, &task.id, paused).await?;
            rebalancer.ownership.pause_changed.notify_waiters();
            Ok(true)
        }
        // A node with nothing to fetch has nothing to pause. The request still succeeds if `id` names an ownership
        // change that this node knows.
        None => Ok(list(rebalancer).iter().any(|task| task.id == id && task.kind == TaskKind::Rebalance)),
    }
}
