//! The audit log: one line for each administrative action, with the caller's identity and the outcome.
//!
//! `serve` passes every request to [`Action::of`]. By default, a request that only administrators may send is logged as
//! a change; read-only requests have to be listed here explicitly. A newly added request type is therefore audited even
//! if nobody updates this module.

use std::collections::BTreeMap;
use std::time::Duration;

use dynamomini_common::labels;
use dynamomini_common::log_limiter::LogLimiter;
use dynamomini_common::meter::Counter;
use dynamomini_membership::seal::KeyId;
use dynamomini_transport::Identity;
use dynamomini_wire::backup::BackupRequest;
use dynamomini_wire::catalog::{CatalogReply, CatalogRequest};
use dynamomini_wire::error::ServeError;
use dynamomini_wire::examine::ExamineRequest;
use dynamomini_wire::gossip::KeyringCommand;
use dynamomini_wire::layout::{ChangeRequest, LayoutReply, LayoutRequest, SafetyOverride};
use dynamomini_wire::load::LoadStep;
use dynamomini_wire::properties::Callers;
use dynamomini_wire::rpc::{Reply, Request};
use dynamomini_wire::tasks::{TaskOrder, TasksRequest};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::limits;

/// The log target of audit lines.
pub const AUDIT_TARGET: &str = "dynamomini::audit";
/// The minimum time between two log lines for the same repeated action by the same identity.
const REPEAT_INTERVAL: Duration = Duration::from_secs(60);
/// The maximum number of denied actions that are logged per second. Without this limit, any client could flood the log.
const DENIALS_PER_SECOND: u32 = 20;

labels! {
    /// The outcome of an administrative action.
    pub AuditOutcome {
        Ok => "ok",
        Denied => "denied",
        Failed => "failed",
    }
}

/// An administrative action.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Action {
    description: String,
    /// Whether a single CLI command may send this request many times, for example to poll or to page through data.
    is_repeated: bool,
}

impl Action {
    /// Returns an action that is logged every time.
    pub(crate) fn change(description: impl Into<String>) -> Self {
        Self { description: description.into(), is_repeated: false }
    }

    fn repeated(description: impl Into<String>) -> Self {
        Self { description: description.into(), is_repeated: true }
    }

    /// Returns the action that a request performs, or `None` if the request is not administrative.
    pub(crate) fn of(from: &Identity, callers: Callers, request: &Request) -> Option<Self> {
        let is_node = matches!(from, Identity::Node(_));
        match callers {
            Callers::All | Callers::Granted => None,
            // Nodes collect each other's health reports and Redis addresses continuously.
            Callers::Admins
                if is_node
                    && matches!(
                        request,
                        Request::Examine(
                            ExamineRequest::Node
                                | ExamineRequest::Hour
                                | ExamineRequest::Sizes
                                | ExamineRequest::Tombstones
                                | ExamineRequest::Load
                                | ExamineRequest::RedisAddress
                                | ExamineRequest::Details
                                | ExamineRequest::Report(_)
                        )
                    ) =>
            {
                None
            }
            Callers::Admins => Some(Self::describe(request)),
            // `Submit` is not administrative: the Redis listener uses it to run the ordinary commands of its clients.
            Callers::Members if is_node || matches!(request, Request::Submit(_)) => None,
            Callers::Members => Some(Self::repeated(format!("send the internal request {}", request.label()))),
        }
    }

    fn describe(request: &Request) -> Self {
        match request {
            Request::Layout(LayoutRequest::Change(ChangeRequest { change, safety_override })) => {
                let flag = match safety_override {
                    SafetyOverride::Nothing => "",
                    SafetyOverride::Danger => " (--force)",
                    SafetyOverride::NoMajority => " (--without-majority)",
                };
                Self::change(format!("change the layout: {}{flag}", change.describe()))
            }
            Request::Layout(LayoutRequest::Capacities { .. }) => Self::repeated("measure the capacity of the nodes"),
            Request::Catalog(CatalogRequest::Change(change)) => Self::change(change.describe()),
            Request::Catalog(CatalogRequest::Show) => Self::repeated("read the catalog"),
            Request::Keys(KeyringCommand::List) => Self::repeated("list the gossip keys"),
            Request::Keys(KeyringCommand::Add) => Self::change("add a gossip key"),
            Request::Keys(KeyringCommand::Use { id, .. }) => Self::change(format!("use gossip key {}", KeyId(*id))),
            Request::Keys(KeyringCommand::Remove { id }) => Self::change(format!("remove gossip key {}", KeyId(*id))),
            Request::Log(None) => Self::repeated("read the log filters"),
            Request::Log(Some(filters)) => Self::change(format!("set the log filters to {filters}")),
            Request::Tasks(TasksRequest { order: TaskOrder::Pause(id), .. }) => {
                Self::change(format!("pause task {id}"))
            }
            Request::Tasks(TasksRequest { order: TaskOrder::Resume(id), .. }) => {
                Self::change(format!("resume task {id}"))
            }
            Request::Repair(repair) if repair.since_ms.is_some() => Self::repeated("read the progress of a repair"),
            Request::Repair(_) => Self::change("start a repair"),
            Request::Examine(ExamineRequest::Key { namespace, .. }) => {
                Self::repeated(format!("inspect a key of namespace {namespace}"))
            }
            Request::Examine(_) => Self::repeated("read diagnostics"),
            Request::Backup(BackupRequest::Lineage(_)) => {
                Self::repeated("identify the cluster for a backup or restore")
            }
            Request::Backup(BackupRequest::Page(page) | BackupRequest::SnapshotPage(_, page)) => {
                Self::repeated(format!("back up namespace {}", page.namespace))
            }
            Request::Backup(BackupRequest::Read(read) | BackupRequest::SnapshotRead(_, read)) => {
                Self::repeated(format!("back up namespace {}", read.namespace))
            }
            Request::Backup(BackupRequest::Checksums(checksums)) => {
                Self::repeated(format!("back up namespace {}", checksums.namespace))
            }
            Request::Backup(BackupRequest::Merge(merge)) => {
                Self::repeated(format!("restore namespace {}", merge.namespace))
            }
            Request::Backup(BackupRequest::Load(namespace, _, LoadStep::BeginRestore { replace, .. })) => {
                Self::change(format!("begin a restore of namespace {namespace} replace={replace}"))
            }
            Request::Backup(BackupRequest::Load(namespace, _, LoadStep::BeginAbandon)) => {
                Self::change(format!("abandon the restore of namespace {namespace}"))
            }
            Request::Backup(
                BackupRequest::AcquireLease(namespace)
                | BackupRequest::Load(namespace, ..)
                | BackupRequest::Clear(namespace, ..),
            ) => Self::repeated(format!("load data into namespace {namespace}")),
            other => Self::change(other.label()),
        }
    }
}

/// Writes the audit log and counts its actions.
#[derive(Debug)]
pub(crate) struct AuditLog {
    actions: [Counter; AuditOutcome::ALL.len()],
    /// The time at which each repeated action was last logged, by identity, description and outcome.
    last_logged: Mutex<BTreeMap<(String, String, &'static str), Instant>>,
    denials: LogLimiter,
}

impl Default for AuditLog {
    fn default() -> Self {
        let denials = LogLimiter::new(DENIALS_PER_SECOND, Duration::from_secs(1));
        Self { actions: Default::default(), last_logged: Mutex::default(), denials }
    }
}

impl AuditLog {
    /// Returns the number of actions with this outcome.
    pub(crate) fn count(&self, outcome: AuditOutcome) -> u64 {
        self.actions[outcome as usize].get()
    }

    /// Records an action with the response to its request.
    pub(crate) fn record_reply(&self, by: &Identity, label: &str, action: Action, reply: &Result<Reply, ServeError>) {
        let (outcome, error) = match reply {
            Err(error @ ServeError::Forbidden(_)) => (AuditOutcome::Denied, Some(error.to_string())),
            Err(error) => (AuditOutcome::Failed, Some(error.to_string())),
            Ok(Reply::Layout(LayoutReply::Impossible(error))) => (AuditOutcome::Failed, Some(error.to_string())),
            Ok(Reply::Catalog(CatalogReply::Impossible(error))) => (AuditOutcome::Failed, Some(error.to_string())),
            Ok(reply) => match reply.error() {
                Some(error) => (AuditOutcome::Failed, Some(error.to_string())),
                None => (AuditOutcome::Ok, None),
            },
        };
        self.record(by, label, action, outcome, error.as_deref());
    }

    /// Records an action. `label` describes the caller in the log line, and consists of the caller's identity and
    /// address.
    pub(crate) fn record(
        &self,
        by: &Identity,
        label: &str,
        action: Action,
        outcome: AuditOutcome,
        error: Option<&str>,
    ) {
        self.actions[outcome as usize].increment();
        let description: String = action.description.chars().take(limits::AUDIT_ACTION_MAX).collect();
        if action.is_repeated && !self.is_due((by.to_string(), description.clone(), outcome.label())) {
            return;
        }

        let action = description.as_str();
        if outcome != AuditOutcome::Denied {
            tracing::info!(target: AUDIT_TARGET, by = label, action, outcome = outcome.label(), error, "administrative action");
        } else if let Some(suppressed) = self.denials.may_log() {
            let suppressed = (suppressed > 0).then_some(suppressed);
            tracing::warn!(target: AUDIT_TARGET, by = label, action, outcome = outcome.label(), error, suppressed, "administrative action");
        }
    }

    /// Returns whether a repeated action should be logged now, which is the case unless it was logged within the last
    /// `REPEAT_INTERVAL`. When it returns true, it records the current time for the action.
    fn is_due(&self, action: (String, String, &'static str)) -> bool {
        let mut last_logged = self.last_logged.lock();
        if last_logged.get(&action).is_some_and(|at| at.elapsed() < REPEAT_INTERVAL) {
            return false;
        }
        if last_logged.len() >= limits::AUDIT_REPEATS_MAX {
            last_logged.clear();
        }
        last_logged.insert(action, Instant::now());
        true
    }
}

#[cfg(test)]
mod tests {
    use dynamomini_wire::examine::ReportScope;

    use super::*;

    fn action(from: &Identity, request: &Request) -> Option<Action> {
        Action::of(from, request.properties().callers, request)
    }

    #[test]
    fn only_administrative_requests_are_actions() {
        let (admin, node) = (Identity::admin("alice").unwrap(), Identity::Node("n1".parse().unwrap()));
        let diagnostics = Request::Examine(ExamineRequest::Node);
        for (from, request) in [(&admin, &Request::Status), (&node, &Request::Drain), (&node, &diagnostics)] {
            assert_eq!(action(from, request), None);
        }
        for polled in [ExamineRequest::Load, ExamineRequest::RedisAddress, ExamineRequest::Report(ReportScope::Health)]
        {
            assert_eq!(action(&node, &Request::Examine(polled)), None);
        }
        assert!(action(&admin, &diagnostics).unwrap().is_repeated && action(&admin, &Request::Drain).is_some());
        // An operator can also run the CLI with a node's certificate, so a change that a node requests is audited too.
        assert_eq!(action(&node, &Request::Keys(KeyringCommand::Add)), Some(Action::change("add a gossip key")));
    }

    #[test]
    fn request_without_a_description_is_a_change() {
        assert_eq!(
            Action::of(&Identity::admin("a").unwrap(), Callers::Admins, &Request::View),
            Some(Action::change("view"))
        );
    }

    #[tokio::test(start_paused = true)]
    async fn repeated_action_is_logged_once_per_interval() {
        let log = AuditLog::default();
        let is_due = |name: &str| log.is_due((name.to_owned(), "back up".to_owned(), "ok"));
        assert_eq!([is_due("alice"), is_due("alice"), is_due("bob")], [true, false, true]);
        tokio::time::advance(REPEAT_INTERVAL).await;
        assert!(is_due("alice"));
    }
}
