//! Reads and writes that report which nodes took part. Used by the command line.

use bytes::Bytes;
use dynamomini_model::types::{Consistency, Namespace, NamespacePolicy};
use dynamomini_wire::blob::Blob;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::examine::{ExamineReply, ExamineRequest, ExplainableRequest, Explained, ExplainedOutcome};
use dynamomini_wire::rpc;
use dynamomini_wire::rpc::{Reply, Request, WriteMode};

use crate::batch::{Batch, BatchOperation, BatchPut, Puts};
use crate::call::unexpected;
use crate::choose::Strategy;
use crate::{CausalContext, Client, ClientError, Found, GetOptions, SetOptions, Written};

/// Wraps a batch in an explain request. If the node reports that the operation failed, the failure and its explanation
/// are returned to the caller, and the operation is not retried.
struct Explaining<B>(B);

/// The outcome of an operation, with an explanation of how it was executed.
#[derive(Debug, Clone)]
#[doc(hidden)]
pub struct WithExplanation<T> {
    /// The outcome of the operation.
    pub outcome: Result<T, ClientError>,
    /// The nodes that took part, and their timings.
    pub explained: Explained,
}

impl<B: Batch> Batch for Explaining<B> {
    type Item = B::Item;
    type Output = WithExplanation<B::Output>;
    const WRITES: bool = B::WRITES;

    fn namespace(&self) -> &Namespace {
        self.0.namespace()
    }

    fn request(&self, items: Vec<B::Item>, retry: bool) -> Request {
        let explainable = match self.0.request(items, retry) {
            Request::Get(get) => ExplainableRequest::Get(get),
            Request::Put(put) => ExplainableRequest::Put(put),
            Request::Set(put) => ExplainableRequest::Set(put),
            other => return other,
        };
        Request::Examine(ExamineRequest::Explain(explainable))
    }

    fn level(&self, policy: &NamespacePolicy) -> Consistency {
        self.0.level(policy)
    }

    fn size_of_item(item: &B::Item) -> usize {
        B::size_of_item(item)
    }

    /// Disables hedging, because an explanation would describe only one of the concurrent attempts.
    fn is_exclusive(_item: &B::Item) -> bool {
        true
    }

    fn outcomes(reply: Reply) -> Option<Vec<Result<Self::Output, ServeError>>> {
        let Reply::Examined(ExamineReply::Explained(explained)) = reply else { return None };
        let outcomes = match explained.outcome.clone() {
            ExplainedOutcome::Get(outcomes) => B::outcomes(Reply::Get(outcomes))?,
            ExplainedOutcome::Put(outcomes) => B::outcomes(Reply::Put(outcomes))?,
            ExplainedOutcome::Failed(error) => vec![Err(error)],
        };

        let with_explanation = |outcome: Result<B::Output, ServeError>| {
            Ok(WithExplanation { outcome: outcome.map_err(ClientError::from), explained: Explained::clone(&explained) })
        };
        Some(outcomes.into_iter().map(with_explanation).collect())
    }
}

impl Client {
    /// Reads a key like [`Client::get_with`], and reports which nodes took part.
    ///
    /// # Errors
    /// Fails if no coordinator is available.
    #[doc(hidden)]
    pub async fn explain_get(&self, key: Bytes, options: GetOptions) -> Result<WithExplanation<Found>, ClientError> {
        rpc::check_key(&key)?;
        let gets = self.gets(&options);
        let operation = BatchOperation::new(Explaining(gets), [Blob(key.clone())]);
        let explained_outcome =
            self.run_batch(operation, &key, Strategy::Cheapest, self.deadline(options.timeout)).await.pop();
        explained_outcome.unwrap_or_else(|| Err(unexpected()))
    }

    /// Writes a key like [`Client::set_with`], and reports which nodes took part.
    ///
    /// # Errors
    /// As [`Client::explain_get`].
    #[doc(hidden)]
    pub async fn explain_set(
        &self,
        key: Bytes,
        value: Bytes,
        options: SetOptions,
    ) -> Result<WithExplanation<Written>, ClientError> {
        rpc::check_key(&key)?;
        rpc::check_value(value.len())?;

        let SetOptions { ttl, w, sloppy, timeout } = options;
        let mode = WriteMode { replaces: true, expires_at: None };
        let puts = Puts { namespace: self.namespace.clone(), w: w.or(self.inner.w), sloppy, mode };
        let context = CausalContext::default();
        let put = BatchPut { key: key.clone(), value: Some(value), context, ttl, condition: None };

        let operation = BatchOperation::new(Explaining(puts), [self.new_put_item(put)]);
        let explained_outcome = self.run_batch(operation, &key, Strategy::Sticky, self.deadline(timeout)).await.pop();
        explained_outcome.unwrap_or_else(|| Err(unexpected()))
    }
}
