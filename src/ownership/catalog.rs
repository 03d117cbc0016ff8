//! Proposes a catalog change to the voters, and waits until the members have adopted it.
//!
//! A voter that may have lost its data directory does not count for a catalog change until it has caught up. It does
//! count for a layout change, so that an operator can remove the lost member for which that voter is waiting.

use std::sync::Arc;
use std::time::Duration;

use dynamomini_common::escape::join;
use dynamomini_membership::members::peer::PeerState;
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::types::{Namespace, NodeId, NodeName};
use dynamomini_placement::anchor;
use dynamomini_placement::catalog::{CatalogChange, CatalogError, Proposal};
use dynamomini_placement::layout::{Ballot, Change, ChangeError, VoteRejection};
use dynamomini_placement::plan::Shortage;
use dynamomini_placement::view::ClusterView;
use dynamomini_transport::release::{is_too_old, too_old_message};
use dynamomini_wire::catalog::CatalogOutcome;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::layout::{LayoutReply, LayoutRequest};
use dynamomini_wire::properties::GROUPS_PROTOCOL;
use futures_util::StreamExt;
use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, sleep, timeout_at};

use crate::exchange::EXCHANGE_TIMEOUT;
use crate::propose::{ProposeError, Rejection, VOTE_TIMEOUT};
use crate::{PROBE_VERSION, Rebalancer, capacity, propose, request_by_name};

/// The timeout for catching up with a majority of the voters before proposing a change.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);
/// The delay before a voter that has failed a probe is probed again.
const PROBE_RETRY_DELAY: Duration = Duration::from_millis(100);
/// The interval at which members are asked whether they have saved a change.
const SAVE_POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Rejection for CatalogError {
    fn may_mean_already_applied(&self) -> bool {
        matches!(
            self,
            Self::NoChange(_) | Self::Exists { is_identical: true, .. } | Self::Unknown(_) | Self::Recreated(_)
        )
    }
}

impl Rebalancer {
    /// Changes the catalog. On success, the change is in effect on a majority of the voters, and also on every other
    /// member that responded. The inner error is the reason why the change is not possible.
    pub fn change_catalog<'a>(
        self: &'a Arc<Self>,
        change: &'a CatalogChange,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Result<CatalogOutcome, CatalogError>, ServeError>> {
        Box::pin(async move {
            // Catch up first, because a node with an outdated catalog would reject valid changes. If catching up fails,
            // nothing has been proposed yet, so the change cannot take effect later.
            if !self.catch_up(deadline.min(Instant::now() + CATCH_UP_TIMEOUT)).await {
                return Err(self.no_majority());
            }
            self.await_intact_majority(deadline).await?;

            if let CatalogChange::AlterNamespace { namespace, settings } = change
                && settings.atomic == Some(true)
            {
                let view = self.view();
                let conversion = anchor::make_atomic(view.info(), view.layout(), namespace);
                let shortages = capacity::shortages(self, &conversion, deadline).await;
                if !shortages.is_empty() {
                    return Ok(Err(CatalogError::Limit(format!(
                        "{}; `dynamomini namespace set {namespace} --atomic true --force` converts the namespace anyway",
                        Shortage::describe_all(&shortages)
                    ))));
                }
            }

            let mut change = change.clone();
            // A retry must not drop a namespace that was created again after the first attempt succeeded.
            if let CatalogChange::DropNamespace { namespace, keyspace: keyspace @ None } = &mut change {
                *keyspace = self.view().keyspace(namespace).cloned();
            }

            if let CatalogChange::CreateNamespace { settings, .. } = &mut change
                && settings.groups != Some(false)
                && let Some(member) = self.member_of_0_5().await?
            {
                if settings.groups == Some(true) {
                    let text = format!("key groups need release 0.6.0 on all members; upgrade {member} first");
                    return Ok(Err(CatalogError::Invalid(text)));
                }
                settings.groups = Some(false);
            }

            if matches!(change, CatalogChange::User(_))
                && let Some(member) = self.member_of_0_5().await?
            {
                let text = format!("users in the catalog need release 0.6.0 on all members; upgrade {member} first");
                return Ok(Err(CatalogError::Invalid(text)));
            }

            let new_name = match &change {
                CatalogChange::CreateNamespace { namespace, settings, .. } if !settings.force => Some(namespace),
                _ => None,
            };
            if let Some(namespace) = new_name {
                self.send_drop(namespace, deadline).await;
            }

            let make = |view: &ClusterView| -> Result<Proposal, CatalogError> {
                let proposal = change.apply(view.info(), view.catalog())?;
                if let Some(namespace) = new_name {
                    self.check_name_reuse(view, namespace)?;
                }
                Ok(proposal)
            };
            let changed = match propose::agree(self, make, deadline).await {
                Ok(_) => true,
                Err(ProposeError::Impossible(CatalogError::NoChange(_))) => false,
                Err(ProposeError::Impossible(error)) => return Ok(Err(error)),
                Err(ProposeError::Undecided(reason)) => {
                    return Err(ServeError::Unavailable(format!("{reason}; the change may still take effect").into()));
                }
            };
            // After a retry, `agree` treats an unknown-namespace error as a sign that the change was already applied. That
            // is wrong for `AlterNamespace`, where the error means that the namespace was dropped concurrently.
            if let CatalogChange::AlterNamespace { namespace, .. } = &change
                && self.view().policy(namespace).is_none()
            {
                return Ok(Err(CatalogError::Unknown(namespace.clone())));
            }

            let catalog = self.views.catalog();
            let lagging = self.send_to_members(deadline).await?;
            Ok(Ok(CatalogOutcome::new(catalog, changed, lagging)))
        })
    }

    /// Returns a member that is known to run 0.5.0, and therefore stands in the way of key groups and users. A member whose
    /// release is unknown does no harm: if it returns with 0.5.0, it is rejected and never gets the catalog.
    async fn member_of_0_5(&self) -> Result<Option<NodeName>, ServeError> {
        let view = self.view();
        let gossiped = self.gossip.report().await?.members;
        let is_old = |node: &NodeId| match self.peer(*node).protocol() {
            Some(protocol) => protocol < GROUPS_PROTOCOL,
            None => {
                let name = view.name_of(*node);
                gossiped.iter().any(|member| member.name == name && member.software.starts_with("0.5."))
            }
        };
        Ok(view.others().find(is_old).map(|node| view.name_of(node)))
    }

    /// Returns the members that have not confirmed the last drop of a namespace with this name.
    fn unaware_of_drop(&self, view: &ClusterView, namespace: &Namespace) -> Vec<NodeId> {
        let Some(dropped_in) = view.catalog().last_drop(namespace.as_str()) else { return Vec::new() };
        let state = self.ownership.state();
        view.others()
            .filter(|node| !view.layout().is_dead(&view.name_of(*node)))
            .filter(|node| state.member_catalogs.get(node).is_none_or(|known| *known < dropped_in))
            .collect()
    }

    /// Sends the catalog to the connected members that have not confirmed the last drop of a namespace with this name.
    async fn send_drop(&self, namespace: &Namespace, deadline: Instant) {
        let mut members = self.unaware_of_drop(&self.view(), namespace);
        members.retain(|node| self.peer(*node).is_connected());
        let deadline = deadline.min(Instant::now() + EXCHANGE_TIMEOUT);
        let mut pushes = Vec::new();
        for node in members {
            pushes.push(timeout_at(deadline, self.push(node, EXCHANGE_TIMEOUT)));
        }
        // A member that does not respond stays unconfirmed, which `check_name_reuse` reports.
        join_all(pushes).await;
    }

    /// Rejects the name of a dropped namespace while several members may still serve that namespace. A client could not
    /// tell it from the new one, and the writes that they acknowledge would be deleted. One member alone has no quorum.
    fn check_name_reuse(&self, view: &ClusterView, namespace: &Namespace) -> Result<(), CatalogError> {
        let members = self.unaware_of_drop(view, namespace);
        if members.len() <= 1 {
            return Ok(());
        }
        Err(CatalogError::Invalid(format!(
            "{} did not confirm the drop of namespace {namespace}, and could acknowledge writes that are deleted later; \
             wait until they are reachable, or use `dynamomini namespace create {namespace} --force` if they are \
             down and not just cut off",
            join(members.into_iter().map(|node| view.name_of(node)))
        )))
    }

    /// Waits until this node has every change that a majority of the voters has, not counting voters that may have
    /// forgotten changes.
    ///
    /// A voter that has lost its data directory and a voter that has missed a change can form a majority. Their
    /// outdated catalog would reject valid changes, or become the base of a second catalog with the same version.
    /// Layout changes do not wait like this, because an operator must be able to remove a lost member that keeps the
    /// first voter from catching up.
    pub(super) async fn await_intact_majority(&self, deadline: Instant) -> Result<(), ServeError> {
        let view = self.view();
        let majority = view.layout().voters().count() / 2 + 1;
        let probe_until_intact = async |name: &NodeName| {
            while !self.probe(name).await {
                sleep(PROBE_RETRY_DELAY).await;
            }
        };
        let probes: FuturesUnordered<_> =
            view.layout().voters().map(|name| Box::pin(probe_until_intact(name))).collect();
        timeout_at(deadline, probes.take(majority).count()).await.map(drop).map_err(|_| {
            ServeError::Unavailable(format!(
                "no majority of the {} voting members is up to date (a member that has lost its data directory counts \
                 once it has caught up); nothing was changed",
                view.layout().voters().count()
            ).into())
        })
    }

    /// Checks whether a voter remembers every change that it has adopted. If so, adopts those changes too.
    async fn probe(&self, name: &NodeName) -> bool {
        let (node, version, ballot) = (ClusterHash::node_id(name), PROBE_VERSION, Ballot::default());
        let reply = if node == self.id {
            self.prepare(version, ballot).await.ok()
        } else {
            request_by_name(self, name, LayoutRequest::Prepare { version, ballot }, VOTE_TIMEOUT).await.ok()
        };
        let Some(LayoutReply::Rejected(VoteRejection::Decided(layout))) = reply else { return false };
        layout.version <= self.view().version() || self.pull(node).await.is_ok()
    }

    fn no_majority(&self) -> ServeError {
        let view = self.view();
        let is_silent = |name: &&NodeName| self.peer(ClusterHash::node_id(name)).state() != PeerState::Responsive;
        let silent: Vec<&str> = view.layout().voters().filter(is_silent).map(NodeName::as_str).collect();
        ServeError::Unavailable(
            format!(
                "failed to reach a majority of the {} voting members (no response from: {}); nothing was changed",
                view.layout().voters().count(),
                silent.join(", ")
            )
            .into(),
        )
    }

    /// Checks whether the change involves a node whose release is too old. If so, returns the error with which the
    /// change must be rejected.
    pub(super) async fn check_new_member(&self, change: &Change) -> Result<Option<ChangeError>, ServeError> {
        let Some(name) = change.newcomer() else { return Ok(None) };
        // A node that is too old cannot connect to this node. Gossip may still have its record.
        if self.peer(ClusterHash::node_id(name)).is_connected() {
            return Ok(None);
        }

        let gossiped = self.gossip.report().await?.members;
        let is_rejected = gossiped.iter().any(|member| member.name == *name && is_too_old(&member.software));
        Ok(is_rejected.then(|| ChangeError::Limit(too_old_message(name))))
    }

    /// Sends the catalog to the connected members, and returns the members that have not adopted it.
    ///
    /// Fails unless a majority of the voters has adopted the catalog. A lagging node catches up by asking a majority of
    /// the voters. Until a majority has the new catalog, that node might ask only voters that lack it.
    pub(super) async fn send_to_members(&self, deadline: Instant) -> Result<Vec<NodeName>, ServeError> {
        let view = self.view();
        let layout = view.layout();
        // Returns the layout version that a member has saved, if it responds.
        let push = async |name: &NodeName| {
            let node = ClusterHash::node_id(name);
            if node == self.id {
                return Some(self.report().adopted);
            }
            if !self.peer(node).is_connected() {
                return None;
            }
            let deadline = deadline.min(Instant::now() + EXCHANGE_TIMEOUT);
            let pushed = timeout_at(deadline, self.push(node, EXCHANGE_TIMEOUT)).await;
            Some(pushed.ok()?.ok()?.adopted)
        };
        let has_majority_without = |missing: &[NodeName]| {
            layout.voters().filter(|name| !missing.contains(name)).count() * 2 > layout.voters().count()
        };

        let members: Vec<&NodeName> = layout.members().into_keys().filter(|name| !layout.is_dead(name)).collect();
        loop {
            let versions = join_all(members.iter().map(|name| push(name))).await;
            let mut silent = Vec::new();
            let mut lagging = Vec::new();
            for (name, version) in members.iter().copied().zip(versions) {
                if version.is_none() {
                    silent.push(name.clone());
                }
                if version.is_none_or(|version| version < layout.version) {
                    lagging.push(name.clone());
                }
            }
            if has_majority_without(&lagging) {
                return Ok(lagging);
            }

            // A member with a slow disk responds before it has saved the change.
            if !has_majority_without(&silent) || deadline <= Instant::now() + SAVE_POLL_INTERVAL {
                let text = "the change was agreed, but no majority of the members has adopted it yet; they will do so \
                            as soon as they are reachable and their disks work";
                return Err(ServeError::Unavailable(text.into()));
            }
            sleep(SAVE_POLL_INTERVAL).await;
        }
    }
}
