//! A node's public status and its view of the members.

use dynamomini_handles::NodeHandles;
use dynamomini_transport::Identity;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::examine::{ReportScope, v5};
use dynamomini_wire::gossip::MembersReport;
use dynamomini_wire::status::NodeStatus;

use crate::core::Core;
use crate::examine;

/// Returns the status for the sender of a request.
pub(crate) async fn status_for(core: &Core, caller: &Identity) -> NodeStatus {
    let report = examine::report(core, ReportScope::Status).await;
    if matches!(caller, Identity::Node(_)) { v5::status_with_vote(report) } else { report.into() }
}

/// Returns this node's current status.
pub(crate) async fn status(core: &Core) -> NodeStatus {
    examine::report(core, ReportScope::Status).await.into()
}

/// Returns the members as this node sees them.
pub(crate) async fn members(base: &NodeHandles) -> Result<MembersReport, ServeError> {
    base.gossip.full_report().await
}
