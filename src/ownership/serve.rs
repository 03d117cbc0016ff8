//! Handles layout requests from other nodes and from administrators.

use std::sync::Arc;

use dynamomini_placement::catalog::{Catalog, Proposal};
use dynamomini_placement::layout::{Change, ChangeError, Layout};
use dynamomini_placement::view::ClusterView;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::layout::{ChangeRequest, LayoutReply, LayoutRequest, SafetyOverride};
use futures_util::future::BoxFuture;
use tokio::time::Instant;

use crate::propose::ProposeError;
use crate::{Rebalancer, capacity, impose, propose};

impl Rebalancer {
    /// Handles a layout request. The caller must already have authorized it.
    pub fn serve(
        self: &Arc<Self>,
        request: LayoutRequest,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<LayoutReply, ServeError>> {
        Box::pin(async move {
            Ok(match request {
                LayoutRequest::Show => LayoutReply::Show(Box::new(self.show())),
                LayoutRequest::Announce => {
                    return Err(ServeError::Invalid("this request is no longer supported".to_owned()));
                }
                LayoutRequest::Enforce(version) => LayoutReply::Report(self.enforce(version).await?),
                LayoutRequest::Sync(update) => {
                    let sender = update.versions;
                    self.apply_update(update).await?;
                    LayoutReply::Synced { update: self.update_for(sender), report: self.report() }
                }
                LayoutRequest::CopyFor { version, absent } => self.copy_for(version, absent)?,
                LayoutRequest::Prepare { version, ballot } => self.prepare(version, ballot).await?,
                LayoutRequest::Accept { ballot, layout } => self.accept(ballot, Proposal::from(*layout)).await?,
                LayoutRequest::AcceptWithCatalog { ballot, layout, catalog } => {
                    self.accept(ballot, Proposal { layout: *layout, catalog: Some(catalog) }).await?
                }
                LayoutRequest::Capacity => LayoutReply::Capacities(vec![capacity::measure(self, deadline).await]),
                LayoutRequest::Capacities { newcomer } => {
                    LayoutReply::Capacities(capacity::collect(self, newcomer.as_ref(), deadline).await)
                }
                LayoutRequest::JoinHeld { node, reason } => {
                    self.record_held_join(node, &reason);
                    LayoutReply::Report(self.report())
                }
                LayoutRequest::Change(change_request) => match execute_change(self, &change_request, deadline).await {
                    Ok(layout) => LayoutReply::Changed(Box::new(layout)),
                    Err(ProposeError::Impossible(error)) => LayoutReply::Impossible(error),
                    Err(ProposeError::Undecided(reason)) => return Err(ServeError::Unavailable(reason.into())),
                },
            })
        })
    }
}

/// Executes a requested change. An unsafe change is rejected unless the request overrides the safety checks.
async fn execute_change(
    rebalancer: &Arc<Rebalancer>,
    change_request: &ChangeRequest,
    deadline: Instant,
) -> Result<Layout, ProposeError> {
    let checked = rebalancer.check_new_member(&change_request.change).await;
    if let Some(rejection) = checked.map_err(|error| ProposeError::<ChangeError>::Undecided(error.to_string()))? {
        return Err(rejection.into());
    }

    let is_checked = change_request.safety_override == SafetyOverride::Nothing;
    let capacities = if is_checked && change_request.change != Change::Cancel {
        capacity::collect(rebalancer, change_request.change.newcomer(), deadline).await
    } else {
        Vec::new()
    };
    let make = |current: &Layout| {
        rebalancer.view().check_change(&change_request.change)?;
        if is_checked {
            propose::check_safety(rebalancer, &change_request.change, &capacities)?;
        }
        change_request.change.apply(current)
    };

    if change_request.safety_override == SafetyOverride::NoMajority {
        return impose::impose(rebalancer, &change_request.change, make).await;
    }

    let propose = |view: &ClusterView| with_choices(view, &change_request.change, !is_checked, make(view.layout()));
    if matches!(change_request.change, Change::Copies { .. })
        && propose(&rebalancer.view()).is_ok_and(|proposal| proposal.catalog.is_some())
    {
        let intact = rebalancer.await_intact_majority(deadline).await;
        intact.map_err(|error| ProposeError::<ChangeError>::Undecided(error.to_string()))?;
    }
    propose::change(rebalancer, &change_request.change, propose, deadline).await
}

/// Returns the proposal for the result of a change, with a new catalog if the change is a choice that the catalog
/// records. Such a choice counts even if the layout already has the requested state.
fn with_choices(
    view: &ClusterView,
    change: &Change,
    is_forced: bool,
    result: Result<Layout, ChangeError>,
) -> Result<Proposal, ChangeError> {
    let layout = match &result {
        Ok(layout) => layout.clone(),
        Err(ChangeError::Nothing(_)) => Layout { version: view.version() + 1, ..view.layout().clone() },
        Err(error) => return Err(error.clone()),
    };
    let choices = view.catalog().choices.after(change, is_forced, &layout);
    if choices == view.catalog().choices {
        return result.map(Proposal::from);
    }
    let catalog = Catalog { version: layout.version, choices, ..Catalog::clone(view.catalog()) };
    Ok(Proposal { layout, catalog: Some(Arc::new(catalog)) })
}
