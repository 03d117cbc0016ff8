//! Requests that run as one atomic step, and that the nodes apply at most once however often they are sent.
//!
//! The driver numbers the attempts. A reply that reports a change is always final, because every other attempt finds the
//! request's ID. A reply that reports none is final only if it comes from the latest attempt, which has stopped the
//! earlier ones.

use dynamomini_model::types::Namespace;
use dynamomini_placement::ring::Ring;
use dynamomini_wire::error::{ErrorCode, ServeError};
use dynamomini_wire::rpc::{Reply, Request};
use tokio::time::Instant;

use crate::call::{AttemptOrder, Operation, unexpected};
use crate::choose::Strategy;
use crate::hedge::RequestShape;
use crate::metrics::OperationKind;
use crate::race::SentItems;
use crate::{Client, ClientError};

struct Once {
    request: Request,
    shape: RequestShape,
    /// Whether an attempt may have been applied, or may still be.
    is_in_doubt: bool,
    reply: Option<Reply>,
}

impl Operation for Once {
    fn shape(&self) -> RequestShape {
        self.shape
    }

    fn describe(&self) -> (&'static str, Option<&Namespace>) {
        (self.request.label(), self.request.namespace())
    }

    fn request(&self) -> (Request, SentItems) {
        (self.request.clone(), None)
    }

    fn on_reply(
        &mut self,
        _: &SentItems,
        order: AttemptOrder,
        reply: Reply,
    ) -> Result<Option<ServeError>, ClientError> {
        match reply {
            // An upgrade takes longer than any request can wait.
            Reply::Error(error) if error.is_retryable() && error.code() != Some(ErrorCode::OldRelease) => {
                self.is_in_doubt |= error.may_have_applied();
                // The client's view may be outdated. A request that has had no effect can still go to the other kind.
                if let Request::Modify(request) = &mut self.request
                    && error.code() == Some(ErrorCode::OtherNamespaceKind)
                    && !self.is_in_doubt
                {
                    request.is_atomic = !request.is_atomic;
                }
                Ok(Some(error))
            }
            Reply::Error(error) => Err(error.into()),
            reply if self.shape.exclusive && reply.depends_on_later_attempts() && order != AttemptOrder::Latest => {
                Ok(Some(ServeError::Unavailable("the attempt changed nothing, but has since been repeated".into())))
            }
            reply => {
                self.reply = Some(reply);
                Ok(None)
            }
        }
    }

    fn on_missing_reply(&mut self) -> bool {
        self.is_in_doubt = self.shape.kind == OperationKind::Write;
        self.is_in_doubt
    }
}

impl Client {
    /// Sends a request to the owners of `key` until it has a final reply. `bytes` is the size of its keys and values.
    pub(crate) async fn send_once(
        &self,
        request: Request,
        key: &[u8],
        bytes: usize,
        deadline: Instant,
    ) -> Result<Reply, ClientError> {
        let is_write = request.starts_write();
        let kind = if is_write { OperationKind::Write } else { OperationKind::Read };
        let shape = RequestShape { kind, items: request.properties().cost, bytes, exclusive: is_write };
        let mut operation = Once { request, shape, is_in_doubt: false, reply: None };

        let mut order = self.order(key, Strategy::Nearest);
        order.crosses_sites =
            order.view().and_then(|view| view.ring_of(&self.namespace)).is_some_and(Ring::spans_sites);
        let call = self.call(deadline);
        call.run(order, &mut operation).await.map_err(|error| error.with_trace(call.trace))?;
        operation.reply.ok_or_else(unexpected)
    }
}
