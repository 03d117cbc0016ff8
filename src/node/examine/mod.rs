//! Diagnostics: the reports that a node gives about itself, and the collection of those reports from all members.
//!
//! This module only gathers facts. [`dynamomini_doctor`] turns them into findings.

mod collect;
mod details;
mod explain;
mod key;
mod report;
mod sizes;

use std::sync::Arc;

pub use collect::query_report;
pub(crate) use collect::{activity, cached_examination, examination, namespace_sizes, stop_verdict};
pub(crate) use details::site_lag;
use dynamomini_repair::gc;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::examine::{ExamineReply, ExamineRequest, ReportScope, v5};
use dynamomini_wire::named::Named;
use dynamomini_wire::rpc::Request;
pub(crate) use explain::{ExplainGuard, unwrap_explain};
pub(crate) use report::{layout, report};

use crate::activity;
use crate::core::Core;

/// Serves a diagnostic request. The caller must already have authorized it.
pub(crate) async fn serve(core: &Arc<Core>, request: ExamineRequest) -> Result<ExamineReply, ServeError> {
    match request {
        ExamineRequest::Report(scope) => Ok(ExamineReply::Report(Named(Box::new(report(core, scope).await)))),
        ExamineRequest::Node => Ok(v5::node_reply(report(core, ReportScope::Health).await)),
        ExamineRequest::Details => Ok(v5::details_reply(report(core, ReportScope::Health).await)),
        ExamineRequest::Tombstones => Ok(ExamineReply::Tombstones(gc::status(&core.repairer).into())),
        ExamineRequest::Load => Ok(ExamineReply::Load(details::load(core))),
        ExamineRequest::RedisAddress => Ok(ExamineReply::RedisAddress(core.redis_address.get().cloned())),
        ExamineRequest::Hour => Ok(ExamineReply::Hour(core.activity.intervals())),
        ExamineRequest::Sizes => Ok(ExamineReply::Sizes(Named(sizes::local_samples(core).await))),
        ExamineRequest::Key { namespace, key } => key::state(core, &namespace, &key).await.map(ExamineReply::Key),
        // An `Explain` request from an administrator never gets here. It is unwrapped on arrival, so that admission
        // control sees the inner request.
        ExamineRequest::Explain(inner) => {
            let kind = Request::from(inner).label();
            Err(ServeError::Invalid(format!("a {kind} request cannot be explained here")))
        }
    }
}

/// Runs the job that records the activity history.
pub(crate) async fn record_activity(core: Arc<Core>) {
    loop {
        core.env.tick(activity::INTERVAL).await;
        core.activity.end_interval(&core.meters);
    }
}
