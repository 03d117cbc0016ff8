//! Presents recovery as tasks, so that administrators see its progress and the members that it waits for.

use dynamomini_common::env::millis;
use dynamomini_wire::tasks::{Task, TaskKind, TaskState};

use crate::Repairer;
use crate::recovery::awaited::is_given_up;

/// Returns the task of catching up while that is in progress, one for each of its long steps, and the task of settling
/// promises while that is blocked.
pub fn tasks(repairer: &Repairer) -> Vec<Task> {
    let name = repairer.own_name();
    // 0.5.0 cannot decode a new `TaskKind`, so recovery is reported as a repair.
    let task = |id: &str, what: &str, waits_for: Vec<String>| Task {
        id: format!("{id}-{name}"),
        kind: TaskKind::Repair,
        node: name.clone(),
        state: TaskState::Running,
        what: format!("{name} {what}"),
        change: 0,
        done: 0,
        total: 0,
        records: 0,
        bytes: 0,
        active_ms: 0,
        began_ms: 0,
        ended_ms: 0,
        waits_for,
    };

    let mut tasks = Vec::new();
    let progress = repairer.recovery.progress.lock().clone();
    if progress.is_some() || repairer.replica.gate().catching_up().is_some() {
        // There is no progress until the first pass ends, which can take minutes.
        let mut progress = progress.unwrap_or_default();
        progress.needed.retain(|member| !is_given_up(repairer, *member));
        tasks.push(Task {
            done: progress.done as u64,
            total: progress.total as u64,
            began_ms: progress.began_ms,
            ..task("catch-up", "catches up with the other owners", repairer.describe_unavailable(progress.needed))
        });
    }
    for step in repairer.recovery.steps.lasting() {
        let active_ms = millis(step.began.elapsed());
        tasks.push(Task {
            done: step.done(),
            total: step.total,
            active_ms,
            began_ms: repairer.env.wall_ms().saturating_sub(active_ms),
            ..task(step.id, step.what, Vec::new())
        });
    }
    let mut needed = repairer.recovery.settling_needs.lock().clone();
    needed.remove(&repairer.id);
    let waits_for = repairer.describe_not_serving(needed);
    if !waits_for.is_empty() {
        tasks.push(task(
            "restart",
            "completes its recovery from a restart; until then, some requests take extra round trips",
            waits_for,
        ));
    }
    tasks
}
