//! Batches of keys that succeed or fail independently. A retry contains only the items without a final result.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use dynamomini_model::types::{Condition, Consistency, Namespace, NamespacePolicy};
use dynamomini_placement::view::ClusterView;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::rpc;
use dynamomini_wire::rpc::{GetRequest, PutItem, PutRequest, Reply, Request, WriteMode};
use futures_util::{StreamExt, stream};
use tokio::time::Instant;

use crate::call::{AttemptOrder, Operation, unexpected};
use crate::choose::Strategy;
use crate::hedge::RequestShape;
use crate::metrics::OperationKind;
use crate::order::{NodeOrder, Targets};
use crate::race::SentItems;
use crate::{CausalContext, Client, ClientError, Found, GetOptions, Unreachable, Written, limits};

/// Maximum number of concurrent requests for one batch.
pub(super) const CONCURRENT_REQUESTS_MAX: usize = 16;
/// Estimated encoding overhead of one item in bytes, excluding its context.
const ITEM_OVERHEAD: usize = 64;
/// When the values of a group of keys do not fit in one reply, the keys are requested again in smaller groups. The
/// maximum group size is divided by this factor each time.
const SHRINK_FACTOR: usize = 8;

/// One write of a batch.
#[derive(Debug, Clone)]
pub struct BatchPut {
    /// The key, of 1 to [`limits::KEY_MAX`] bytes. An invalid length fails only this item.
    pub key: Bytes,
    /// The value; `None` deletes.
    pub value: Option<Bytes>,
    /// The context of an earlier read of this key.
    pub context: CausalContext,
    /// The TTL of the value, counted from the call. `None` uses the namespace's TTL.
    pub ttl: Option<Duration>,
    /// A precondition for the write.
    pub condition: Option<Condition>,
}

/// An operation that applies to several keys in one request.
pub(crate) trait Batch {
    /// The request data for one key.
    type Item: Clone;
    /// The successful result for one key.
    type Output: Clone;
    /// Whether the operation modifies data.
    const WRITES: bool;
    /// Returns the namespace of the keys.
    fn namespace(&self) -> &Namespace;
    /// Builds the request for `items`. `retry` is set if an earlier attempt may already have executed some of the
    /// items.
    fn request(&self, items: Vec<Self::Item>, retry: bool) -> Request;
    /// Returns the consistency level of the operation in a namespace with this policy.
    fn level(&self, policy: &NamespacePolicy) -> Consistency;

    /// Returns the size of an item in bytes.
    fn size_of_item(item: &Self::Item) -> usize;
    /// Returns whether a request with this item must not be hedged.
    fn is_exclusive(_item: &Self::Item) -> bool {
        false
    }
    /// Extracts the per-item outcomes, or returns `None` if the reply has the wrong type.
    fn outcomes(reply: Reply) -> Option<Vec<Result<Self::Output, ServeError>>>;
    /// Records in the result that the item was sent more than once.
    fn mark_retried(_item: &Self::Item, _done: &mut Self::Output) {}
}

/// Writes.
pub(crate) struct Puts {
    pub(crate) namespace: Namespace,
    pub(crate) w: Option<Consistency>,
    pub(crate) sloppy: Option<bool>,
    pub(crate) mode: WriteMode,
}

impl Batch for Puts {
    type Item = PutItem;
    type Output = Written;
    const WRITES: bool = true;

    fn namespace(&self) -> &Namespace {
        &self.namespace
    }

    fn request(&self, items: Vec<PutItem>, retry: bool) -> Request {
        let Self { namespace, w, sloppy, mode } = self;
        let put = PutRequest { namespace: namespace.clone(), items, w: *w, sloppy: *sloppy, retry, attempt: None };
        mode.request(put)
    }

    fn level(&self, policy: &NamespacePolicy) -> Consistency {
        self.w.unwrap_or(policy.w)
    }

    fn size_of_item(item: &PutItem) -> usize {
        item.key.len() + item.value.as_ref().map_or(0, |value| value.len())
    }

    /// Disables early hedging for conditional writes, because two concurrent attempts would compete for the key.
    fn is_exclusive(item: &PutItem) -> bool {
        item.condition.is_some()
    }

    fn outcomes(reply: Reply) -> Option<Vec<Result<Written, ServeError>>> {
        let Reply::Put(outcomes) = reply else { return None };
        Some(outcomes.into_iter().map(|outcome| outcome.map(Written::from)).collect())
    }

    /// Records in the returned causal context that this write's request ID was sent more than once. The client must
    /// record this itself, because the node that responded may not know about the retry: that node may have received
    /// only the first attempt, while the retry went to another node.
    fn mark_retried(item: &PutItem, written: &mut Written) {
        written.context.0.record_write(item.request.sent_twice());
    }
}

/// Reads.
pub(crate) struct Gets {
    pub(crate) namespace: Namespace,
    pub(crate) r: Option<Consistency>,
    pub(crate) strict: bool,
    pub(crate) sloppy: bool,
}

impl Batch for Gets {
    type Item = Blob;
    type Output = Found;
    const WRITES: bool = false;

    fn namespace(&self) -> &Namespace {
        &self.namespace
    }

    fn request(&self, keys: Vec<Blob>, _retry: bool) -> Request {
        Request::Get(GetRequest {
            namespace: self.namespace.clone(),
            keys,
            r: self.r,
            strict: self.strict,
            sloppy: self.sloppy,
            headers_only: false,
        })
    }

    fn level(&self, policy: &NamespacePolicy) -> Consistency {
        self.r.unwrap_or(policy.r)
    }

    fn size_of_item(key: &Blob) -> usize {
        key.len()
    }

    fn outcomes(reply: Reply) -> Option<Vec<Result<Found, ServeError>>> {
        let Reply::Get(outcomes) = reply else { return None };
        Some(outcomes.into_iter().map(|outcome| outcome.map(Found::from)).collect())
    }
}

/// A batch in progress, with the state of each item.
pub(crate) struct BatchOperation<B: Batch> {
    batch: B,
    items: Vec<ItemState<B>>,
    retry: bool,
}

struct ItemState<B: Batch> {
    request: B::Item,
    result: Option<Result<B::Output, ClientError>>,
    /// The most recent retryable error for this item.
    last_error: Option<ServeError>,
    /// Whether the item is a write that may have been applied.
    may_have_applied: bool,
}

impl<B: Batch> BatchOperation<B> {
    pub(crate) fn new(batch: B, items: impl IntoIterator<Item = B::Item>) -> Self {
        let to_state = |request| ItemState { request, result: None, last_error: None, may_have_applied: false };
        Self { batch, items: items.into_iter().map(to_state).collect(), retry: false }
    }

    /// Returns one outcome per item, in order. Items without a final result get an error derived from `error`.
    pub(crate) fn finish(self, error: Result<(), ClientError>) -> Vec<Result<B::Output, ClientError>> {
        let error = error.err().unwrap_or_else(unexpected);
        let outcome = |item: ItemState<B>| {
            item.result.unwrap_or_else(|| Err(item_error(&error, item.last_error, item.may_have_applied)))
        };
        self.items.into_iter().map(outcome).collect()
    }

    /// Checks whether the coordinator must wait for another site.
    fn crosses_sites(&self, view: &ClusterView) -> bool {
        let namespace = self.batch.namespace();
        let is_local = |policy| matches!(self.batch.level(policy), Consistency::One | Consistency::LOCAL_QUORUM);
        let is_conditional = || self.items.iter().any(|item| B::is_exclusive(&item.request));
        view.ring_of(namespace).is_some_and(|ring| ring.spans_sites())
            && (!view.policy(namespace).is_some_and(is_local) || is_conditional())
    }

    fn pending(&mut self) -> impl Iterator<Item = &mut ItemState<B>> {
        self.items.iter_mut().filter(|item| item.result.is_none())
    }
}

/// Chooses the error for an item without a final result. `general` is the error of the whole operation. If the
/// operation ran out of retries, the item's own `last_error` is preferred because it is more specific. Whichever error
/// is chosen, it reports whether the write may have been applied.
fn item_error(general: &ClientError, last_error: Option<ServeError>, may_have_applied: bool) -> ClientError {
    match (last_error, general) {
        (Some(ServeError::Quorum(mut quorum)), general) if general.is_retryable() => {
            quorum.may_appear |= may_have_applied;
            ServeError::Quorum(quorum).into()
        }
        (Some(last_error), ClientError::Rejected(error)) if !may_have_applied && error.is_retryable() => {
            ClientError::Rejected(last_error)
        }
        (_, ClientError::Unreachable(unreachable)) => {
            ClientError::Unreachable(Unreachable { maybe: may_have_applied, ..unreachable.clone() })
        }
        (_, general) => general.clone().uncertain_if(may_have_applied),
    }
}

impl<B: Batch> Operation for BatchOperation<B> {
    fn shape(&self) -> RequestShape {
        let kind = if B::WRITES { OperationKind::Write } else { OperationKind::Read };
        let bytes = self.items.iter().map(|item| B::size_of_item(&item.request)).sum();
        RequestShape {
            kind,
            items: self.items.len(),
            bytes,
            exclusive: self.items.iter().any(|item| B::is_exclusive(&item.request)),
        }
    }

    fn describe(&self) -> (&'static str, Option<&Namespace>) {
        (if B::WRITES { "put" } else { "get" }, Some(self.batch.namespace()))
    }

    fn request(&self) -> (Request, SentItems) {
        let unfinished = || self.items.iter().enumerate().filter(|(_, item)| item.result.is_none());
        let requests: Vec<B::Item> = unfinished().map(|(_, item)| item.request.clone()).collect();
        let sent = (requests.len() < self.items.len()).then(|| unfinished().map(|(index, _)| index).collect());
        (self.batch.request(requests, self.retry), sent)
    }

    fn on_reply(
        &mut self,
        sent: &SentItems,
        order: AttemptOrder,
        reply: Reply,
    ) -> Result<Option<ServeError>, ClientError> {
        let outcomes = match reply {
            Reply::Error(error) if error.is_retryable() => {
                let may_have_applied = B::WRITES && error.may_have_applied();
                self.retry |= may_have_applied;
                for item in self.pending() {
                    item.may_have_applied |= may_have_applied;
                    item.last_error = Some(error.clone());
                }
                return Ok(Some(error));
            }
            Reply::Error(error) => return Err(error.into()),
            reply => B::outcomes(reply).ok_or_else(unexpected)?,
        };

        if outcomes.len() != sent.as_ref().map_or(self.items.len(), Vec::len) {
            return Err(unexpected());
        }

        let mut retry_error = None;
        let was_retried = self.retry;
        for (index, outcome) in outcomes.into_iter().enumerate() {
            let item_index = sent.as_ref().map_or(index, |sent| sent[index]);
            // Another attempt may already have produced the item's result.
            let Some(item) = self.items.get_mut(item_index).filter(|item| item.result.is_none()) else { continue };

            match outcome {
                Err(ServeError::Condition(text)) if order == AttemptOrder::Latest => {
                    item.result = Some(Err(ClientError::Condition(text)));
                }
                Err(ServeError::Condition(_)) if order == AttemptOrder::Superseded => {
                    let text = "the condition failed in an attempt that has since been repeated";
                    retry_error = Some(ServeError::Unavailable(text.into()));
                }
                Err(error) if error.is_retryable() => {
                    item.may_have_applied |= B::WRITES && error.may_have_applied();
                    self.retry |= item.may_have_applied;
                    item.last_error = Some(error.clone());
                    // An item that does not fit or whose owners are down must not end the retries of the other items.
                    if retry_error.is_none() || !error.is_full() && error.down_owners().is_empty() {
                        retry_error = Some(error);
                    }
                }
                Ok(mut output) => {
                    if was_retried {
                        B::mark_retried(&item.request, &mut output);
                    }
                    item.result = Some(Ok(output));
                }
                Err(error) => item.result = Some(Err(ClientError::from(error).uncertain_if(item.may_have_applied))),
            }
        }

        // If `retry_error` is `None`, the whole batch is complete. Every item in this reply now has a result. Any other
        // item was omitted from the request because it already had a result.
        Ok(retry_error)
    }

    fn on_duplicate(&mut self) {
        self.retry |= B::WRITES;
    }

    fn on_missing_reply(&mut self) -> bool {
        self.retry |= B::WRITES;
        self.pending().for_each(|item| item.may_have_applied |= B::WRITES);
        B::WRITES
    }
}

impl Client {
    /// Reads several keys, grouped into one request per owner, and returns one result per key, in order. A request is
    /// split if it has too many keys or if its values do not fit in one reply.
    pub async fn multi_get(&self, keys: &[Bytes], options: GetOptions) -> Vec<Result<Found, ClientError>> {
        let deadline = self.deadline(options.timeout);
        let mut outcomes: BTreeMap<usize, Result<Found, ClientError>> = BTreeMap::new();
        let mut remaining: Vec<usize> = Vec::new();
        for (index, key) in keys.iter().enumerate() {
            match rpc::check_key(key) {
                Ok(()) => remaining.push(index),
                Err(error) => drop(outcomes.insert(index, Err(error.into()))),
            }
        }

        let mut group_max = limits::BATCH_KEYS_MAX;
        while !remaining.is_empty() {
            // Use each key's first owner even if another owner is nearer. A coordinator reads only a few keys of a
            // request at a time, so a large batch finishes sooner if it is spread over the nodes.
            let items = remaining.drain(..).map(|index| (index, &keys[index], 0));
            let groups = self.group_by_owner(items, Strategy::Sticky, group_max);
            let options = &options;
            let requests = groups.into_iter().map(|group| async move {
                let operation =
                    BatchOperation::new(self.gets(options), group.iter().map(|index| Blob(keys[*index].clone())));
                let found = self.run_batch(operation, &keys[group[0]], Strategy::Sticky, deadline).await;
                (group, found)
            });

            let mut responses = stream::iter(requests).buffer_unordered(CONCURRENT_REQUESTS_MAX);
            while let Some((group, found)) = responses.next().await {
                let can_split = group.len() > 1;
                for (index, outcome) in group.into_iter().zip(found) {
                    match outcome {
                        Err(ClientError::Rejected(ServeError::Limit(_))) if can_split => remaining.push(index),
                        outcome => {
                            outcomes.insert(index, outcome);
                        }
                    }
                }
            }

            group_max = (group_max / SHRINK_FACTOR).max(1);
        }

        outcomes.into_values().collect()
    }

    /// Returns the order in which to try nodes for a key.
    pub(super) fn order<'a>(&'a self, key: &[u8], strategy: Strategy) -> NodeOrder<'a> {
        if let Some(node) = &self.inner.pinned {
            return NodeOrder::new(self.routes(), Targets::One(node), strategy);
        }
        NodeOrder::for_key(self.routes(), &self.namespace, key, strategy)
    }

    /// Runs a batch, routed by `key`, and returns one outcome per item, in order.
    pub(crate) async fn run_batch<B: Batch>(
        &self,
        operation: BatchOperation<B>,
        key: &[u8],
        strategy: Strategy,
        deadline: Instant,
    ) -> Vec<Result<B::Output, ClientError>> {
        self.run_in_order(operation, self.order(key, strategy), deadline).await
    }

    /// Like [`Self::run_batch`], with a given order of nodes.
    pub(super) async fn run_in_order<B: Batch>(
        &self,
        mut operation: BatchOperation<B>,
        mut order: NodeOrder<'_>,
        deadline: Instant,
    ) -> Vec<Result<B::Output, ClientError>> {
        order.crosses_sites = order.view().is_some_and(|view| operation.crosses_sites(view));
        let call = self.call(deadline);
        let result = call.run(order, &mut operation).await;
        operation
            .finish(result)
            .into_iter()
            .map(|outcome| outcome.map_err(|error| error.with_trace(call.trace)))
            .collect()
    }

    /// Groups `(index, key, size)` items by the node that would be tried first for each key, and returns the indices of
    /// each group. A group has at most `group_max` items and respects the size limit of a request.
    pub(super) fn group_by_owner<'a>(
        &self,
        keys: impl Iterator<Item = (usize, &'a Bytes, usize)>,
        strategy: Strategy,
        group_max: usize,
    ) -> Vec<Vec<usize>> {
        let mut groups: BTreeMap<Option<u64>, Vec<(usize, Vec<usize>)>> = BTreeMap::new();
        for (index, key, bytes) in keys {
            let owner = self.order(key, strategy).next().map(|target| target.id);
            let owner_groups = groups.entry(owner).or_default();
            let bytes = bytes + ITEM_OVERHEAD;

            match owner_groups.last_mut() {
                Some((total, last)) if last.len() < group_max && *total + bytes <= limits::BATCH_BYTES_MAX => {
                    *total += bytes;
                    last.push(index);
                }
                _ => owner_groups.push((bytes, vec![index])),
            }
        }
        groups.into_values().flatten().map(|(_, group)| group).collect()
    }
}

#[cfg(test)]
mod tests {
    use dynamomini_model::types::{Epoch, NodeId};
    use dynamomini_model::version::{Actor, Dot, RequestId};
    use dynamomini_wire::error::{QuorumError, Verb};
    use dynamomini_wire::rpc::{KeyContext, PutAck};

    use super::*;

    fn request_id(sequence: u64) -> RequestId {
        RequestId { client: 1, sequence }
    }

    fn puts(count: u64) -> BatchOperation<Puts> {
        let item = |sequence| PutItem {
            key: Blob::copy(&[0]),
            value: None,
            context: KeyContext::default(),
            request: request_id(sequence),
            ttl: None,
            condition: None,
        };
        let puts = Puts { namespace: Namespace::default(), w: None, sloppy: None, mode: WriteMode::default() };
        BatchOperation::new(puts, (1..=count).map(item))
    }

    fn ack(counter: u64) -> Result<PutAck, ServeError> {
        let dot = Dot { actor: Actor { node: NodeId(1), epoch: Epoch(1) }, counter };
        Ok(PutAck { context: KeyContext::default(), dot, acks: 2 })
    }

    fn sent_sequences(operation: &BatchOperation<Puts>) -> (Vec<u64>, bool) {
        let (Request::Put(put), _) = operation.request() else { panic!("not a put") };
        (put.items.iter().map(|item| item.request.sequence).collect(), put.retry)
    }

    fn quorum_error(may_appear: bool) -> Result<PutAck, ServeError> {
        let error = QuorumError { verb: Verb::Write, needed: 2, got: vec![], missing: vec![], may_appear, trace: None };
        Err(ServeError::Quorum(Box::new(error)))
    }

    #[test]
    fn finished_items_are_not_resent() {
        let mut operation = puts(3);
        let limit = ServeError::Limit("too much".into());
        let retry_error = operation
            .on_reply(&None, AttemptOrder::Unordered, Reply::Put(vec![ack(1), quorum_error(false), Err(limit.clone())]))
            .unwrap();
        assert!(matches!(retry_error, Some(ServeError::Quorum(_))));
        assert_eq!(sent_sequences(&operation), (vec![2], false));
        let general = Unreachable { timed_out: true, maybe: false, tried: Vec::new(), trace: None };
        let outcomes = operation.finish(Err(ClientError::Unreachable(general)));
        assert_eq!(outcomes[0].as_ref().unwrap().dot.counter, 1);
        assert!(matches!(&outcomes[1], Err(ClientError::Quorum(error)) if !error.may_appear));
        assert!(matches!(&outcomes[2], Err(ClientError::Rejected(error)) if *error == limit.clone()));
    }

    #[test]
    fn any_uncertain_item_flags_the_retry() {
        let mut operation = puts(2);
        let full = ServeError::store_full("no space");
        let reply = Reply::Put(vec![quorum_error(true), Err(full)]);
        let retry_error = operation.on_reply(&None, AttemptOrder::Latest, reply).unwrap().unwrap();
        assert!(!retry_error.is_full());
        assert_eq!(sent_sequences(&operation), (vec![1, 2], true));
    }

    #[test]
    fn failed_condition_is_final_only_in_latest_attempt() {
        let outcome = |order| {
            let mut operation = puts(1);
            operation.on_missing_reply();
            let reply = Reply::Put(vec![Err(ServeError::Condition("the key exists".into()))]);
            let retry_error = operation.on_reply(&None, order, reply).unwrap();
            retry_error.is_none().then(|| operation.finish(Ok(())).remove(0).unwrap_err())
        };
        assert!(matches!(outcome(AttemptOrder::Latest), Some(ClientError::Condition(_))));
        assert!(matches!(outcome(AttemptOrder::Unordered), Some(ClientError::Uncertain(_))));
        assert!(outcome(AttemptOrder::Superseded).is_none());
    }

    #[test]
    fn unanswered_write_is_flagged_and_uncertain() {
        let mut operation = puts(2);
        operation.on_missing_reply();
        assert_eq!(sent_sequences(&operation), (vec![1, 2], true));
        let retry_error = operation
            .on_reply(&None, AttemptOrder::Unordered, Reply::Put(vec![ack(1), Err(ServeError::Limit("full".into()))]))
            .unwrap();
        assert_eq!(retry_error, None);
        let outcomes = operation.finish(Ok(()));
        assert!(outcomes[0].is_ok());
        let error = outcomes[1].as_ref().unwrap_err();
        assert!(error.may_have_applied(), "{error}");
        assert!(error.to_string().contains("full"), "{error}");
    }

    #[test]
    fn context_records_client_side_retry() {
        let mut operation = puts(2);
        operation.on_reply(&None, AttemptOrder::Unordered, Reply::Put(vec![ack(1), quorum_error(false)])).unwrap();
        operation.on_duplicate();
        operation.on_reply(&Some(vec![1]), AttemptOrder::Unordered, Reply::Put(vec![ack(2)])).unwrap();
        let outcomes = operation.finish(Ok(()));
        let wrote = |index: usize| &outcomes[index].as_ref().unwrap().context.0.request_ids;
        assert_eq!((wrote(0).as_slice(), wrote(1).as_slice()), (&[][..], &[request_id(2).sent_twice()][..]));
    }

    #[test]
    fn uncertainty_survives_later_errors() {
        let mut operation = puts(1);
        operation.on_reply(&None, AttemptOrder::Unordered, Reply::Put(vec![quorum_error(true)])).unwrap();
        assert_eq!(sent_sequences(&operation), (vec![1], true));
        operation
            .on_reply(&None, AttemptOrder::Unordered, Reply::Error(ServeError::Unavailable("stopping".into())))
            .unwrap();
        let general = Unreachable { timed_out: true, maybe: true, tried: Vec::new(), trace: None };
        let outcomes = operation.finish(Err(ClientError::Unreachable(general)));
        assert!(matches!(&outcomes[0], Err(error) if error.may_have_applied()));
    }

    #[test]
    fn short_reply_is_a_protocol_error() {
        assert!(matches!(
            puts(2).on_reply(&None, AttemptOrder::Unordered, Reply::Put(vec![ack(1)])),
            Err(ClientError::Protocol(_))
        ));
        assert!(matches!(
            puts(1).on_reply(&None, AttemptOrder::Unordered, Reply::Get(vec![])),
            Err(ClientError::Protocol(_))
        ));
    }
}
