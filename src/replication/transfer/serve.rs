//! Handles layout requests from other nodes and from administrators.

use std::sync::Arc;

use tokio::time::Instant;

use crate::placement::layout::Layout;
use crate::replication::transfer::propose::ProposeError;
use crate::replication::transfer::{Rebalancer, impose, propose};
use crate::wire::layout::{ChangeRequest, Despite, LayoutReply, LayoutRequest};
use crate::wire::rpc::ServeError;

impl Rebalancer {
    /// Handles a layout request. The caller must already have authorized it.
    pub(crate) async fn serve(
        self: &Arc<Self>,
        request: LayoutRequest,
        deadline: Instant,
    ) -> Result<LayoutReply, ServeError> {
        let rejected = LayoutReply::Rejected;
        Ok(match request {
            LayoutRequest::Show => LayoutReply::Show(Box::new(self.show())),
            LayoutRequest::Announce(layout) => {
                self.adopt(*layout).await?;
                LayoutReply::Report(self.report())
            }
            LayoutRequest::Confirm(version) => LayoutReply::Report(self.confirm(version).await?),
            LayoutRequest::Prepare { version, ballot } => {
                self.prepare(version, ballot).await?.map_or_else(rejected, LayoutReply::Prepared)
            }
            LayoutRequest::Accept { ballot, layout } => {
                self.accept(ballot, *layout).await?.map_or_else(rejected, |()| LayoutReply::Accepted)
            }
            LayoutRequest::Change(change_request) => match execute_change(self, &change_request, deadline).await {
                Ok(layout) => LayoutReply::Changed(Box::new(layout)),
                Err(ProposeError::Impossible(error)) => LayoutReply::Impossible(error),
                Err(ProposeError::Undecided(reason)) => return Err(ServeError::Unavailable(reason)),
            },
        })
    }
}

/// Executes a requested change. An unsafe change is rejected unless the request overrides the safety checks.
async fn execute_change(
    rebalancer: &Arc<Rebalancer>,
    change_request: &ChangeRequest,
    deadline: Instant,
) -> Result<Layout, ProposeError> {
    let make = |current: &Layout| {
        rebalancer.view().check_change(&change_request.change)?;
        if change_request.despite == Despite::Nothing {
            propose::check_safety(rebalancer, &change_request.change)?;
        }
        change_request.change.apply(current)
    };

    if change_request.despite == Despite::NoMajority {
        return impose::impose(rebalancer, &change_request.change, make).await;
    }
    propose::change(rebalancer, &change_request.change, make, deadline).await
}
