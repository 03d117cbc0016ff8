//! Handles layout requests from other nodes and from administrators.

use std::sync::Arc;

use tokio::time::Instant;

use crate::placement::layout::Layout;
use crate::replication::transfer::propose::ProposeError;
use crate::replication::transfer::{Mover, impose, propose};
use crate::wire::layout::{ChangeRequest, Despite, LayoutReply, LayoutRequest};
use crate::wire::rpc::ServeError;

impl Mover {
    /// Handles a layout request. The caller must already have authorized it.
    pub(crate) async fn serve(
        self: &Arc<Self>,
        request: LayoutRequest,
        until: Instant,
    ) -> Result<LayoutReply, ServeError> {
        let refused = LayoutReply::Refused;
        Ok(match request {
            LayoutRequest::Show => LayoutReply::Show(Box::new(self.show())),
            LayoutRequest::Tell(layout) => {
                self.adopt(*layout).await?;
                LayoutReply::Report(self.report())
            }
            LayoutRequest::Confirm(version) => LayoutReply::Report(self.confirm(version).await?),
            LayoutRequest::Prepare { version, ballot } => {
                self.prepare(version, ballot).await?.map_or_else(refused, LayoutReply::Prepared)
            }
            LayoutRequest::Accept { ballot, layout } => {
                self.accept(ballot, *layout).await?.map_or_else(refused, |()| LayoutReply::Accepted)
            }
            LayoutRequest::Change(order) => match carry_out(self, &order, until).await {
                Ok(layout) => LayoutReply::Changed(Box::new(layout)),
                Err(ProposeError::Impossible(error)) => LayoutReply::Impossible(error),
                Err(ProposeError::Undecided(why)) => return Err(ServeError::Unavailable(why)),
            },
        })
    }
}

/// Executes a requested change. An unsafe change is rejected unless the request overrides the safety checks.
async fn carry_out(mover: &Arc<Mover>, order: &ChangeRequest, until: Instant) -> Result<Layout, ProposeError> {
    let make = |known: &Layout| {
        mover.view().check_change(&order.change)?;
        if order.despite == Despite::Nothing {
            propose::judge(mover, &order.change)?;
        }
        order.change.apply(known)
    };

    if order.despite == Despite::NoMajority {
        return impose::impose(mover, &order.change, make).await;
    }
    propose::change(mover, &order.change, make, until).await
}
