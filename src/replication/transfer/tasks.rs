//! Presents ownership changes as tasks that administrators can list, pause and resume.
//!
//! `task_file` stores the paused and recently finished tasks. The progress of running tasks is derived from
//! [`Work`](crate::replication::transfer::progress::Work) and the layout.

use crate::common::env::millis;
use crate::placement::layout::{Change, Layout, Stage};
use crate::replication::base::Base;
use crate::replication::transfer::progress::Progress;
use crate::replication::transfer::task_file::{cleanup_id, copy_id, whole_id};
use crate::replication::transfer::{Mover, copy};
use crate::wire::rpc::ServeError;
use crate::wire::tasks::{Task, TaskKind, TaskState};

/// Returns whether this node's cleanup for this layout version is paused.
pub(super) fn holds_cleanup(mover: &Mover, version: u64) -> bool {
    mover.ownership.tasks.is_paused(&cleanup_id(version, &mover.own_name()))
}

/// Returns this node's current and recently finished tasks.
pub(crate) fn list(mover: &Mover) -> Vec<Task> {
    let view = mover.view();
    let layout = view.layout();
    let mut tasks = mover.ownership.tasks.ended();

    if let Some(next) = &layout.next {
        let copy = copy_task(mover, layout);
        let mut whole = Task { waits_for: obstacles(mover), ..whole_task(mover, layout, next.since) };
        if let Some(copy) = &copy {
            whole.done = copy.done;
            whole.total = copy.total;
            whole.records = copy.records;
            whole.bytes = copy.bytes;
            whole.active_ms = copy.active_ms;
            if copy.state == TaskState::Paused {
                whole.state = TaskState::Paused;
            }
        }
        tasks.push(whole);
        tasks.extend(copy);
    }

    tasks.extend(cleanup_task(mover));
    tasks
}

fn obstacles(mover: &Mover) -> Vec<String> {
    mover.ownership.state().obstacles.iter().map(ToString::to_string).collect()
}

fn task(base: &Base, id: String, kind: TaskKind, change: u64) -> Task {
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

fn progressed(task: Task, progress: Progress) -> Task {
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

fn whole_task(mover: &Mover, layout: &Layout, since: u64) -> Task {
    let what: Vec<String> = layout.differences().iter().map(Change::describe).collect();
    let stage = layout.stage().map_or("settled", Stage::as_str);
    Task {
        what: format!("{} ({stage})", what.join("; ")),
        began_ms: mover.ownership.state().change_began_ms,
        ..task(mover, whole_id(since), TaskKind::Rebalance, since)
    }
}

/// Returns this node's copy task for the current change, or `None` if there is nothing to fetch.
fn copy_task(mover: &Mover, layout: &Layout) -> Option<Task> {
    let next = layout.next.as_ref()?;
    let progress = mover.ownership.copying.progress().filter(|progress| progress.since == next.since);
    let name = mover.own_name();
    let blank = task(mover, copy_id(next.since, &name), TaskKind::Copy, next.since);
    let id = blank.id.clone();
    let blank = Task { what: format!("{name} fetches what it is to own"), ..blank };

    let copied = mover.ownership.state().copied;
    let is_begun = progress.is_some_and(|progress| progress.version == layout.version);
    let state = match next.stage {
        Stage::Reading => TaskState::Done,
        Stage::Copying if copied >= layout.version => TaskState::Done,
        _ if mover.ownership.tasks.is_paused(&id) => TaskState::Paused,
        Stage::Copying if is_begun => TaskState::Running,
        Stage::Copying | Stage::Spreading => TaskState::Pending,
    };

    let told = match progress {
        Some(progress) if is_begun || next.stage == Stage::Reading => progressed(blank, progress),
        earlier => {
            let (records, bytes) = earlier.map_or((0, 0), |progress| (progress.records, progress.bytes));
            Task { total: copy::wanted(mover) as u64, records, bytes, ..blank }
        }
    };
    (told.total > 0).then_some(Task { state, ..told })
}

/// Returns the number of trees that this node has yet to fetch.
pub(crate) fn copies_left(mover: &Mover) -> u64 {
    let task = copy_task(mover, mover.view().layout()).filter(|task| task.state != TaskState::Done);
    task.map_or(0, |task| task.total.saturating_sub(task.done))
}

/// Returns this node's cleanup task, or `None` if there is nothing left to delete.
fn cleanup_task(mover: &Mover) -> Option<Task> {
    let progress = mover.ownership.cleanup.progress()?;
    let name = mover.own_name();
    let id = cleanup_id(progress.since, &name);
    let state = if mover.ownership.tasks.is_paused(&id) { TaskState::Paused } else { TaskState::Running };

    let what = format!("{name} drops what it owns no more");
    let unfinished = progress.done < progress.total;
    let told = Task { what, state, ..task(mover, id, TaskKind::Shed, progress.since) };
    unfinished.then(|| progressed(told, progress))
}

/// Returns the tasks that end when `layout` replaces `before`.
pub(super) fn ended_by(mover: &Mover, before: &Layout, layout: &Layout) -> Vec<Task> {
    let Some(next) = &before.next else { return Vec::new() };
    if layout.next.as_ref().is_some_and(|now| now.since == next.since) {
        return Vec::new();
    }

    // This node may have missed versions, so it infers the outcome from the resulting placement.
    let state = if layout.current == next.placement { TaskState::Done } else { TaskState::Cancelled };
    let ended_ms = mover.env.wall_ms();
    let what: Vec<String> = before.differences().iter().map(Change::describe).collect();

    let copy = copy_task(mover, before);
    let whole = Task { what: what.join("; "), ..whole_task(mover, before, next.since) };
    let whole = match &copy {
        Some(copy) => Task {
            done: copy.done,
            total: copy.total,
            records: copy.records,
            bytes: copy.bytes,
            active_ms: copy.active_ms,
            ..whole
        },
        None => whole,
    };

    let mut tasks = vec![Task { state, ended_ms, ..whole }];
    tasks.extend(copy.map(|copy| {
        // If the change was cancelled, even a finished copy counts as cancelled, because its data is not used.
        Task { state, ended_ms, ..copy }
    }));
    tasks
}

/// Records that this node's cleanup has finished.
pub(super) async fn cleanup_ended(mover: &Mover) {
    let Some(progress) = mover.ownership.cleanup.progress() else { return };
    let name = mover.own_name();
    let what = format!("{name} drops what it owns no more");
    let blank = task(mover, cleanup_id(progress.since, &name), TaskKind::Shed, progress.since);
    let task = Task { what, state: TaskState::Done, ended_ms: mover.env.wall_ms(), ..progressed(blank, progress) };
    mover.ownership.tasks.end(mover, vec![task]).await;
}

/// Pauses or resumes one of this node's tasks. Returns whether the task exists.
pub(crate) async fn hold(mover: &Mover, id: &str, paused: bool) -> Result<bool, ServeError> {
    let name = mover.own_name();
    let own = list(mover).into_iter().find(|task| {
        let is_part = task.kind == TaskKind::Copy && whole_id(task.change) == id;
        (task.id == id || is_part) && matches!(task.kind, TaskKind::Copy | TaskKind::Shed) && task.node == name
    });

    match own {
        Some(task) if task.state.has_ended() => Ok(true),
        Some(task) => {
            mover.ownership.tasks.hold(mover, &task.id, paused).await?;
            mover.ownership.held.notify_waiters();
            Ok(true)
        }
        // A node with nothing to fetch has nothing to pause, but the request succeeds if it knows the change.
        None => Ok(list(mover).iter().any(|task| task.id == id && task.kind == TaskKind::Rebalance)),
    }
}
