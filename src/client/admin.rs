//! Administrative requests: node status and cluster management.

use std::time::Duration;

use dynamomini_model::capacity::NodeCapacity;
use dynamomini_model::types::NodeName;
use dynamomini_placement::layout::{Change, Layout};
use dynamomini_wire::error::ServeError;
use dynamomini_wire::examine::{ExamineReply, ExamineRequest, NodeReport, ReportScope, v5};
use dynamomini_wire::gossip::{KeyringCommand, KeysReport, MembersReport};
use dynamomini_wire::layout::{ChangeRequest, LayoutReply, LayoutReport, LayoutRequest, SafetyOverride};
use dynamomini_wire::rpc::{Reply, Request};
use dynamomini_wire::status::NodeStatus;
use dynamomini_wire::sync::{RepairProgress, RepairRequest};
use dynamomini_wire::tasks::{TaskOrder, TasksReport, TasksRequest};
use futures_util::future::{BoxFuture, join, join_all};
use tokio::time::Instant;

use crate::call::{Call, unexpected};
use crate::choose::Strategy;
use crate::order::{NodeOrder, Targets};
use crate::{Client, ClientError};

/// Administration.
/// The time for which the request for a report is repeated after its connection was lost.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(1);

impl Client {
    /// Returns the status of a node.
    ///
    /// # Errors
    /// Fails if the node is unknown or does not respond.
    pub async fn status(&self, node: &NodeName) -> Result<NodeStatus, ClientError> {
        match self.request_node(node, Request::Status).await? {
            Reply::Status(status) => Ok(*status),
            _ => Err(unexpected()),
        }
    }

    /// Returns the report of a node. Used by the command line.
    ///
    /// # Errors
    /// Fails if the node is unknown or does not respond, or if the certificate does not permit the scope.
    #[doc(hidden)]
    pub async fn report(&self, node: &NodeName, scope: ReportScope) -> Result<NodeReport, ClientError> {
        let deadline = self.deadline(None);
        let target = self.routes().table().and_then(|table| table.target_by_name(node).cloned());
        // The protocol version is known only once the node is connected. If that fails, the request reports the cause.
        let mut connected = None;
        if let Some(target) = target
            && let Ok(connection) = target.link.connection(deadline).await
        {
            if v5::is_needed(connection.peer().protocol()) {
                return Box::pin(self.report_v5(node, scope)).await;
            }
            connected = Some(target);
        }

        let request = Request::Examine(ExamineRequest::Report(scope));
        let mut reply = self.request_node_until(node, request.clone(), deadline).await;
        // A connection is given up if the last packet of its handshake is lost, which says nothing about the node.
        if let Some(target) = connected
            && matches!(&reply, Err(ClientError::Unreachable(unreachable)) if !unreachable.timed_out)
        {
            target.link.retry_now();
            let call = self.call(deadline.min(Instant::now() + RECONNECT_TIMEOUT));
            reply = call.send(NodeOrder::new(self.routes(), Targets::One(node), Strategy::Cheapest), request).await;
        }
        match reply? {
            Reply::Examined(ExamineReply::Report(report)) => Ok(*report.0),
            _ => Err(unexpected()),
        }
    }

    /// Like [`Self::report`], for a node of 0.5.0. An incomplete report is more useful than none.
    async fn report_v5(&self, node: &NodeName, scope: ReportScope) -> Result<NodeReport, ClientError> {
        if scope == ReportScope::Health {
            let send = |request| self.examine(node, request);
            let (first, supplements) = join(send(ExamineRequest::Node), join_all(v5::SUPPLEMENTS.map(send))).await;
            return v5::health_report(first?, supplements.into_iter().flatten()).ok_or_else(unexpected);
        }
        let (status, members) = join(self.status(node), self.members_seen_by(node)).await;
        Ok(v5::status_report(status?, &members.map(|report| report.members).unwrap_or_default()))
    }

    /// Requests diagnostics from a node. Used by the command line.
    ///
    /// # Errors
    /// Fails if the node is unknown or does not respond.
    #[doc(hidden)]
    pub async fn examine(&self, node: &NodeName, request: ExamineRequest) -> Result<ExamineReply, ClientError> {
        match self.request_node(node, Request::Examine(request)).await? {
            Reply::Examined(examined) => Ok(examined),
            _ => Err(unexpected()),
        }
    }

    /// Returns the time by which the cluster judges expiry, in milliseconds since the Unix epoch.
    ///
    /// # Errors
    /// Fails if no node responds.
    #[doc(hidden)]
    pub async fn cluster_time_ms(&self) -> Result<u64, ClientError> {
        match self.call(self.deadline(None)).send(self.any_node(), Request::Clock).await? {
            Reply::Clock(cluster_ms) => Ok(cluster_ms),
            _ => Err(unexpected()),
        }
    }

    /// Returns the membership as one node sees it. The request goes to the node set with `ClientBuilder::pin`, or to
    /// any available node if the client is not pinned.
    ///
    /// # Errors
    /// Fails if no node responds.
    pub async fn members(&self) -> Result<MembersReport, ClientError> {
        match self.call(self.deadline(None)).send(self.any_node(), Request::Members).await? {
            Reply::Members(report) => Ok(*report),
            _ => Err(unexpected()),
        }
    }

    /// Returns the membership as the given node sees it. Used by the command line.
    ///
    /// # Errors
    /// Fails if the node is unknown or does not respond.
    #[doc(hidden)]
    pub async fn members_seen_by(&self, node: &NodeName) -> Result<MembersReport, ClientError> {
        match self.request_node(node, Request::Members).await? {
            Reply::Members(report) => Ok(*report),
            _ => Err(unexpected()),
        }
    }

    /// Lists or changes the gossip keys through the pinned node or any available node. Requires an administrator
    /// certificate.
    ///
    /// # Errors
    /// Fails if the request is rejected or no node responds. If the response is lost, a key may still have been added.
    pub async fn gossip_keys(&self, order: KeyringCommand) -> Result<KeysReport, ClientError> {
        // Send the request to only one node, without retries. Retrying an `Add` could create a second gossip key. That
        // key would do no harm, but the operator would have to remove it.
        let node = self.responsive_node().await?;
        match self.request_node(&node, Request::Keys(order)).await? {
            Reply::Keys(report) => Ok(report),
            _ => Err(unexpected()),
        }
    }

    /// Starts an anti-entropy repair on a node, or returns the progress of a running repair. Requires an administrator
    /// certificate.
    ///
    /// # Errors
    /// Fails if the node is unknown or does not respond, or if the certificate does not permit the request.
    pub async fn repair(&self, node: &NodeName, request: RepairRequest) -> Result<RepairProgress, ClientError> {
        match self.request_node(node, Request::Repair(request)).await? {
            Reply::Repair(progress) => Ok(*progress),
            _ => Err(unexpected()),
        }
    }

    /// Returns a node's copy of the layout and the node's progress in applying it. If an ownership change is in
    /// progress and `node` is its leader, the result also lists what the change is waiting for.
    ///
    /// # Errors
    /// Fails if the node is unknown or does not respond.
    pub async fn layout(&self, node: &NodeName) -> Result<LayoutReport, ClientError> {
        match self.request_node(node, Request::Layout(LayoutRequest::Show)).await? {
            Reply::Layout(LayoutReply::Show(shown)) => Ok(*shown),
            _ => Err(unexpected()),
        }
    }

    /// Proposes an ownership change through the pinned node or any available node. A majority of the nodes that own
    /// data must agree. Returns the layout that starts the change; use [`Client::layout`] to follow its progress. An
    /// unsafe change is rejected unless `safety_override` overrides the check. Requires an administrator certificate.
    ///
    /// # Errors
    /// Fails if the change is impossible or unsafe, the certificate does not permit it, or no majority agreed. If the
    /// response is lost, the change may still start.
    pub async fn change_layout(&self, change: Change, safety_override: SafetyOverride) -> Result<Layout, ClientError> {
        let request = Request::Layout(LayoutRequest::Change(ChangeRequest { change, safety_override }));
        match self.request_node(&self.responsive_node().await?, request).await? {
            Reply::Layout(LayoutReply::Changed(layout)) => Ok(*layout),
            Reply::Layout(LayoutReply::Impossible(error)) => {
                Err(ClientError::Rejected(ServeError::Invalid(error.to_string())))
            }
            _ => Err(unexpected()),
        }
    }

    /// Measures the data and limits of the members, and of a node that is about to join. Used by the command line.
    ///
    /// # Errors
    /// Fails without an administrator certificate, or if the node does not respond.
    #[doc(hidden)]
    pub async fn capacities(&self, newcomer: Option<NodeName>) -> Result<Vec<NodeCapacity>, ClientError> {
        let request = Request::Layout(LayoutRequest::Capacities { newcomer });
        match self.request_node(&self.responsive_node().await?, request).await? {
            Reply::Layout(LayoutReply::Capacities(capacities)) => Ok(capacities),
            _ => Err(unexpected()),
        }
    }

    /// Lists, pauses or resumes background tasks on all nodes. The request goes to the pinned node or any available
    /// node. That node forwards the request to the other nodes and returns the tasks that they report. Pausing and
    /// resuming require an administrator certificate.
    ///
    /// # Errors
    /// Fails if the node does not respond or the certificate does not permit the request.
    pub async fn tasks(&self, order: TaskOrder) -> Result<TasksReport, ClientError> {
        let request = Request::Tasks(TasksRequest { order, all_nodes: true });
        match self.request_node(&self.responsive_node().await?, request).await? {
            Reply::Tasks(report) => Ok(*report),
            _ => Err(unexpected()),
        }
    }

    /// Returns the node set with `ClientBuilder::pin`. If the client is not pinned, returns any node that responds.
    pub(super) async fn responsive_node(&self) -> Result<NodeName, ClientError> {
        match &self.inner.pinned {
            Some(pinned) => Ok(pinned.clone()),
            None => Ok(self.members().await?.node),
        }
    }

    /// Returns a node's log filters, after setting them if `filters` is given. Filters set this way override the node's
    /// configuration until its process exits. Requires an administrator certificate.
    ///
    /// # Errors
    /// Fails if the node is unknown or does not respond, the filters are malformed, or the certificate does not permit
    /// the request.
    pub async fn log_filters(&self, node: &NodeName, filters: Option<String>) -> Result<String, ClientError> {
        match self.request_node(node, Request::Log(filters)).await? {
            Reply::Log(filters) => Ok(filters),
            _ => Err(unexpected()),
        }
    }

    /// Sends a request to one node without retries. The future is boxed so that its code is compiled once instead of
    /// being inlined into every caller.
    pub(super) fn request_node<'a>(
        &'a self,
        node: &'a NodeName,
        request: Request,
    ) -> BoxFuture<'a, Result<Reply, ClientError>> {
        self.request_node_until(node, request, self.deadline(None))
    }

    fn request_node_until<'a>(
        &'a self,
        node: &'a NodeName,
        request: Request,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Reply, ClientError>> {
        Box::pin(self.request_node_inner(node, request, deadline))
    }

    async fn request_node_inner(
        &self,
        node: &NodeName,
        request: Request,
        deadline: Instant,
    ) -> Result<Reply, ClientError> {
        self.inner.calls.wait_for_view(deadline).await?;
        if self.routes().table().is_none_or(|table| table.target_by_name(node).is_none()) {
            return Err(ClientError::Config(format!("unknown node {node}")));
        }
        let call = Call { once: true, ..self.call(deadline) };
        call.send(NodeOrder::new(self.routes(), Targets::One(node), Strategy::Cheapest), request).await
    }
}
