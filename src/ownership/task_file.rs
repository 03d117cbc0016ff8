//! The paused and recently finished tasks, cached in memory and persisted in a file.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::path::Path;
use std::sync::Arc;

use dynamomini_common::env::Env;
use dynamomini_common::state_file::StateFile;
use dynamomini_handles::NodeHandles;
use dynamomini_model::types::NodeName;
use dynamomini_placement::view::ClusterView;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::tasks::Task;
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};

use crate::limits;
use crate::state_file::save;

/// The contents of the task file.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct SavedTasks {
    /// The IDs of the paused tasks.
    paused: BTreeSet<String>,
    /// The finished tasks, oldest first.
    ended: VecDeque<Task>,
}

/// The tasks of one node.
#[derive(Debug)]
pub(crate) struct Tasks {
    saved: Mutex<SavedTasks>,
    file: StateFile,
    /// Serializes writes of the file.
    write_lock: Arc<tokio::sync::Mutex<()>>,
}

impl Tasks {
    pub(super) fn open(data_dir: Option<&Path>) -> io::Result<Self> {
        let file = StateFile::new(data_dir, "tasks", b"DMTASKS1");
        // Losing the file is harmless: paused tasks simply resume.
        let saved = Mutex::new(file.load_value()?.unwrap_or_default());
        Ok(Self { saved, file, write_lock: Arc::default() })
    }

    fn saved(&self) -> MutexGuard<'_, SavedTasks> {
        self.saved.lock()
    }

    pub(super) fn is_paused(&self, id: &str) -> bool {
        self.saved().paused.contains(id)
    }

    /// Returns the finished tasks, oldest first.
    pub(super) fn ended(&self) -> Vec<Task> {
        self.saved().ended.iter().cloned().collect()
    }

    pub(super) async fn write(&self, env: &Env) -> Result<(), ServeError> {
        let guard = self.write_lock.clone().lock_owned().await;
        let saved = self.saved().clone();
        save(&self.file, &saved, guard, env).await.map(drop)
    }

    /// Pauses or resumes a task. The change is durable when this returns.
    pub(super) async fn set_paused(&self, base: &NodeHandles, id: &str, paused: bool) -> Result<(), ServeError> {
        let set =
            |saved: &mut SavedTasks| if paused { saved.paused.insert(id.to_owned()) } else { saved.paused.remove(id) };
        let guard = self.write_lock.clone().lock_owned().await;
        let mut next = self.saved().clone();
        if paused && next.paused.len() >= limits::TASKS_PAUSED_MAX {
            let text = format!("{} tasks are already paused: resume one first", limits::TASKS_PAUSED_MAX);
            return Err(ServeError::Limit(text.into()));
        }
        if !set(&mut next) {
            return Ok(());
        }

        // The change takes effect only once it is durable. The lock excludes other writes until then.
        let _guard = save(&self.file, &next, guard, &base.env).await?;
        set(&mut self.saved());
        tracing::warn!(
            task = id,
            "{}",
            if paused { "task paused by an administrator" } else { "task resumed by an administrator" }
        );
        Ok(())
    }

    /// Adds tasks to the history of finished tasks in memory.
    pub(super) fn end(&self, tasks: Vec<Task>) {
        let mut saved = self.saved();
        for task in tasks {
            saved.paused.remove(&task.id);
            saved.ended.retain(|ended| ended.id != task.id);
            saved.ended.push_back(task);
        }
        let excess = saved.ended.len().saturating_sub(limits::FINISHED_TASKS_MAX);
        saved.ended.drain(..excess);
    }

    /// Returns whether this node's copy task for the current change is paused.
    pub(super) fn is_copy_paused(&self, view: &ClusterView) -> bool {
        let next = view.layout().next.as_ref();
        next.is_some_and(|next| self.is_paused(&copy_id(next.since, &view.info().node)))
    }
}

pub(super) fn change_id(since: u64) -> String {
    format!("layout-{since}")
}

pub(super) fn copy_id(since: u64, node: &NodeName) -> String {
    format!("copy-{since}-{node}")
}

pub(super) fn cleanup_id(version: u64, node: &NodeName) -> String {
    format!("shed-{version}-{node}")
}
