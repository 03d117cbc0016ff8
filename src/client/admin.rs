//! Administration: how nodes are, and orders to them.

use futures_util::future::BoxFuture;

use crate::client::call::{Call, unexpected};
use crate::client::choose::Pick;
use crate::client::order::{Order, Targets};
use crate::client::{Client, ClientError};
use crate::layout::{Change, Layout};
use crate::types::NodeName;
use crate::wire::examine::{ExamineRequest, Examined};
use crate::wire::gossip::{KeyOrder, KeysReport, MembersReport};
use crate::wire::layout::{ChangeOrder, Despite, LayoutReply, LayoutRequest, Shown};
use crate::wire::rpc::{Reply, Request, ServeError};
use crate::wire::status::NodeStatus;
use crate::wire::sync::{RepairProgress, RepairRequest};
use crate::wire::tasks::{TaskOrder, TasksReport, TasksRequest};

/// Administration.
impl Client {
    /// How a node is.
    ///
    /// # Errors
    /// When it does not answer, or there is no such node.
    pub async fn status(&self, node: &NodeName) -> Result<NodeStatus, ClientError> {
        match self.ask_node(node, Request::Status).await? {
            Reply::Status(status) => Ok(*status),
            _ => Err(unexpected()),
        }
    }

    /// What a node says to whoever looks for what is wrong: for the command line.
    ///
    /// # Errors
    /// When it does not answer, is too old to know, or there is no such node.
    #[doc(hidden)]
    pub async fn examine(&self, node: &NodeName, request: ExamineRequest) -> Result<Examined, ClientError> {
        match self.ask_node(node, Request::Examine(request)).await? {
            Reply::Examined(examined) => Ok(examined),
            _ => Err(unexpected()),
        }
    }

    /// The members, as the pinned node, or else any, sees them.
    ///
    /// # Errors
    /// When no node answers.
    pub async fn members(&self) -> Result<MembersReport, ClientError> {
        match self.call(self.deadline(None)).send(self.anyone(), Request::Members).await? {
            Reply::Members(report) => Ok(*report),
            _ => Err(unexpected()),
        }
    }

    /// Gives an order to the keys of gossip through the pinned node, or else one that answers. For administrators only.
    ///
    /// # Errors
    /// When it is refused or no node answers. An addition that was not answered may have happened.
    pub async fn gossip_keys(&self, order: KeyOrder) -> Result<KeysReport, ClientError> {
        // One node only: a key that was added twice would do no harm, but would have to be removed again.
        let node = self.one_that_answers().await?;
        match self.ask_node(&node, Request::Keys(order)).await? {
            Reply::Keys(report) => Ok(report),
            _ => Err(unexpected()),
        }
    }

    /// Makes a node compare what it owns with the other owners now, or tells how far that has come. Only for
    /// administrators.
    ///
    /// # Errors
    /// When it does not answer, there is no such node, or the certificate does not allow it.
    pub async fn repair(&self, node: &NodeName, request: RepairRequest) -> Result<RepairProgress, ClientError> {
        match self.ask_node(node, Request::Repair(request)).await? {
            Reply::Repair(progress) => Ok(*progress),
            _ => Err(unexpected()),
        }
    }

    /// Who owns data as a node knows it, how far that node has come with it, and what the change under way waits for if
    /// that node leads it.
    ///
    /// # Errors
    /// When it does not answer, or there is no such node.
    pub async fn layout(&self, node: &NodeName) -> Result<Shown, ClientError> {
        match self.ask_node(node, Request::Layout(LayoutRequest::Show)).await? {
            Reply::Layout(LayoutReply::Show(shown)) => Ok(*shown),
            _ => Err(unexpected()),
        }
    }

    /// Has a majority of those who own data agree on a change of owners, through the pinned node, or else one that
    /// answers. Returns the layout with which it begins; [`Client::layout`] says how it gets on. What is not safe is
    /// refused, `despite` which it can be done. For administrators only.
    ///
    /// # Errors
    /// When it cannot be, is not safe, the certificate does not allow it, or there was no agreement; without an answer
    /// it may begin nonetheless.
    pub async fn change_layout(&self, change: Change, despite: Despite) -> Result<Layout, ClientError> {
        let order = Request::Layout(LayoutRequest::Change(ChangeOrder { change, despite }));
        match self.ask_node(&self.one_that_answers().await?, order).await? {
            Reply::Layout(LayoutReply::Changed(layout)) => Ok(*layout),
            Reply::Layout(LayoutReply::Impossible(error)) => {
                Err(ClientError::Rejected(ServeError::Invalid(error.to_string())))
            }
            _ => Err(unexpected()),
        }
    }

    /// The tasks of all nodes, as the pinned node, or else one that answers, gathers them; after it has passed on an
    /// order, for which an administrator's certificate is needed.
    ///
    /// # Errors
    /// When it does not answer, or the certificate does not allow it.
    pub async fn tasks(&self, order: TaskOrder) -> Result<TasksReport, ClientError> {
        let request = Request::Tasks(TasksRequest { order, everywhere: true });
        match self.ask_node(&self.one_that_answers().await?, request).await? {
            Reply::Tasks(report) => Ok(*report),
            _ => Err(unexpected()),
        }
    }

    /// The pinned node, or else one that answers.
    async fn one_that_answers(&self) -> Result<NodeName, ClientError> {
        match &self.inner.pinned {
            Some(pinned) => Ok(pinned.clone()),
            None => Ok(self.members().await?.node),
        }
    }

    /// What a node logs: its filters now, after setting them where `filters` are given. Until its process ends they go
    /// before its configuration. For administrators.
    ///
    /// # Errors
    /// When it does not answer, there is no such node, the filters are malformed, or the certificate does not allow it.
    pub async fn log_filters(&self, node: &NodeName, filters: Option<String>) -> Result<String, ClientError> {
        match self.ask_node(node, Request::Log(filters)).await? {
            Reply::Log(filters) => Ok(filters),
            _ => Err(unexpected()),
        }
    }

    /// Asks one node, once. Boxed, so that it is compiled once for all of these.
    fn ask_node<'a>(&'a self, node: &'a NodeName, request: Request) -> BoxFuture<'a, Result<Reply, ClientError>> {
        Box::pin(self.ask_node_now(node, request))
    }

    async fn ask_node_now(&self, node: &NodeName, request: Request) -> Result<Reply, ClientError> {
        if self.routes().table().is_none_or(|table| table.named(node).is_none()) {
            return Err(ClientError::Config(format!("there is no node {node}")));
        }
        let call = Call { once: true, ..self.call(self.deadline(None)) };
        call.send(Order::new(self.routes(), Targets::One(node), Pick::Cheapest), request).await
    }
}
