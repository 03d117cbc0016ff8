//! Batches of keys that succeed or fail independently. A retry contains only the items without a final result.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use tokio::time::Instant;

use crate::client::call::{Operation, unexpected};
use crate::client::choose::Pick;
use crate::client::hedge::Size;
use crate::client::metrics::Kind;
use crate::client::order::{Order, Targets};
use crate::client::race::Sent;
use crate::client::{CausalContext, Client, ClientError, Found, GetOptions, Unreachable, Written, resolve};
use crate::common::limits;
use crate::model::types::{Condition, Consistency, Namespace};
use crate::wire::blob::Blob;
use crate::wire::rpc::{self, GetRequest, PutItem, PutRequest, Reply, Request, ServeError};

/// Maximum number of concurrent requests for one batch.
pub(super) const AT_ONCE: usize = 16;
/// Estimated encoding overhead of one item in bytes, excluding its context.
const ITEM_OVERHEAD: usize = 64;
/// Factor by which the group size is reduced when the values do not fit in one reply.
const SHRINK: usize = 8;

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
    type Done: Clone;
    /// Whether the operation modifies data.
    const WRITES: bool;
    /// Returns the namespace of the keys.
    fn namespace(&self) -> &Namespace;
    /// Builds the request for `items`. `retry` is set if some of them may already have been executed.
    fn request(&self, items: Vec<Self::Item>, retry: bool) -> Request;
    /// Returns the size of an item in bytes.
    fn bytes(item: &Self::Item) -> usize;
    /// Returns whether a request with this item must not be hedged.
    fn alone(_item: &Self::Item) -> bool {
        false
    }
    /// Extracts the per-item outcomes, or returns `None` if the reply has the wrong type.
    fn outcomes(reply: Reply) -> Option<Vec<Result<Self::Done, ServeError>>>;
    /// Records in the result that the item was sent more than once.
    fn sent_twice(_item: &Self::Item, _done: &mut Self::Done) {}
}

/// Writes.
pub(crate) struct Puts {
    pub(crate) namespace: Namespace,
    pub(crate) w: Option<Consistency>,
    pub(crate) sloppy: Option<bool>,
    /// Whether each write overwrites all versions that a quorum of the key's owners holds.
    pub(crate) replaces: bool,
}

impl Batch for Puts {
    type Item = PutItem;
    type Done = Written;
    const WRITES: bool = true;

    fn namespace(&self) -> &Namespace {
        &self.namespace
    }

    fn request(&self, items: Vec<PutItem>, retry: bool) -> Request {
        let Self { namespace, w, sloppy, replaces } = self;
        let put = PutRequest { namespace: namespace.clone(), items, w: *w, sloppy: *sloppy, retry };
        if *replaces { Request::Set(put) } else { Request::Put(put) }
    }

    fn bytes(item: &PutItem) -> usize {
        item.key.len() + item.value.as_ref().map_or(0, |value| value.len())
    }

    /// Concurrent attempts at a conditional write would compete for the key, and the loser could report a failed
    /// condition.
    fn alone(item: &PutItem) -> bool {
        item.condition.is_some()
    }

    fn outcomes(reply: Reply) -> Option<Vec<Result<Written, ServeError>>> {
        let Reply::Put(outcomes) = reply else { return None };
        Some(outcomes.into_iter().map(|outcome| outcome.map(Written::from)).collect())
    }

    /// The responding node may not know about the retry, if it got the first attempt and another node got the second.
    fn sent_twice(item: &PutItem, done: &mut Written) {
        done.context.0.record_write(item.request.sent_twice());
    }
}

/// Reads.
pub(crate) struct Gets {
    pub(crate) namespace: Namespace,
    pub(crate) r: Option<Consistency>,
    pub(crate) strict: bool,
}

impl Batch for Gets {
    type Item = Blob;
    type Done = Found;
    const WRITES: bool = false;

    fn namespace(&self) -> &Namespace {
        &self.namespace
    }

    fn request(&self, keys: Vec<Blob>, _retry: bool) -> Request {
        Request::Get(GetRequest { namespace: self.namespace.clone(), keys, r: self.r, strict: self.strict })
    }

    fn bytes(key: &Blob) -> usize {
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
    items: Vec<Item<B>>,
    retry: bool,
}

struct Item<B: Batch> {
    ask: B::Item,
    settled: Option<Result<B::Done, ClientError>>,
    /// The most recent retryable error for this item.
    said: Option<ServeError>,
    /// Whether the item is a write that may have been applied.
    maybe: bool,
}

impl<B: Batch> BatchOperation<B> {
    pub(crate) fn new(batch: B, items: impl IntoIterator<Item = B::Item>) -> Self {
        let item = |ask| Item { ask, settled: None, said: None, maybe: false };
        Self { batch, items: items.into_iter().map(item).collect(), retry: false }
    }

    /// Returns one outcome per item, in order. Items without a final result get an error derived from `error`.
    pub(crate) fn finish(self, error: Result<(), ClientError>) -> Vec<Result<B::Done, ClientError>> {
        let error = error.err().unwrap_or_else(unexpected);
        let outcome = |item: Item<B>| item.settled.unwrap_or_else(|| Err(left(&error, item.said, item.maybe)));
        self.items.into_iter().map(outcome).collect()
    }

    fn pending(&mut self) -> impl Iterator<Item = &mut Item<B>> {
        self.items.iter_mut().filter(|item| item.settled.is_none())
    }
}

/// Chooses the error for an item without a final result. If the operation ran out of retries, the item's own last error
/// is preferred to the general one, as long as that does not hide that the write may have been applied.
fn left(general: &ClientError, said: Option<ServeError>, maybe: bool) -> ClientError {
    match (said, general) {
        (Some(ServeError::Quorum(mut quorum)), general) if general.is_retryable() => {
            quorum.may_appear |= maybe;
            ClientError::Quorum(quorum)
        }
        (Some(said), ClientError::Rejected(error)) if !maybe && error.is_retryable() => ClientError::Rejected(said),
        (_, ClientError::Unreachable(unreachable)) => {
            ClientError::Unreachable(Unreachable { maybe, ..unreachable.clone() })
        }
        (_, general) => general.clone().after(maybe),
    }
}

impl<B: Batch> Operation for BatchOperation<B> {
    fn size(&self) -> Size {
        let kind = if B::WRITES { Kind::Write } else { Kind::Read };
        let bytes = self.items.iter().map(|item| B::bytes(&item.ask)).sum();
        Size { kind, items: self.items.len(), bytes, alone: self.items.iter().any(|item| B::alone(&item.ask)) }
    }

    fn about(&self) -> (&'static str, Option<&Namespace>) {
        (if B::WRITES { "put" } else { "get" }, Some(self.batch.namespace()))
    }

    fn request(&self) -> (Request, Sent) {
        let open = || self.items.iter().enumerate().filter(|(_, item)| item.settled.is_none());
        let asks: Vec<B::Item> = open().map(|(_, item)| item.ask.clone()).collect();
        let sent = (asks.len() < self.items.len()).then(|| open().map(|(at, _)| at).collect());
        (self.batch.request(asks, self.retry), sent)
    }

    fn on_reply(&mut self, sent: &Sent, reply: Reply) -> Result<Option<ServeError>, ClientError> {
        let outcomes = match reply {
            Reply::Error(error) if error.is_retryable() => {
                let maybe = B::WRITES && ClientError::from(error.clone()).may_have_applied();
                self.retry |= maybe;
                for item in self.pending() {
                    item.maybe |= maybe;
                    item.said = Some(error.clone());
                }
                return Ok(Some(error));
            }
            Reply::Error(error) => return Err(error.into()),
            reply => B::outcomes(reply).ok_or_else(unexpected)?,
        };

        if outcomes.len() != sent.as_ref().map_or(self.items.len(), Vec::len) {
            return Err(unexpected());
        }

        let mut again = None;
        let sent_twice = self.retry;
        for (at, outcome) in outcomes.into_iter().enumerate() {
            let place = sent.as_ref().map_or(at, |sent| sent[at]);
            // Another attempt may already have settled the item.
            let Some(item) = self.items.get_mut(place).filter(|item| item.settled.is_none()) else { continue };

            match outcome {
                Err(error) if error.is_retryable() => {
                    item.maybe |= B::WRITES && ClientError::from(error.clone()).may_have_applied();
                    self.retry |= item.maybe;
                    item.said = Some(error.clone());
                    again = Some(error);
                }
                Ok(mut done) => {
                    if sent_twice {
                        B::sent_twice(&item.ask, &mut done);
                    }
                    item.settled = Some(Ok(done));
                }
                Err(error) => item.settled = Some(Err(ClientError::from(error).after(item.maybe))),
            }
        }

        // Items that this attempt did not include were already settled when it was sent, so `again` covers them all.
        Ok(again)
    }

    fn repeated(&mut self) {
        self.retry |= B::WRITES;
    }

    fn unanswered(&mut self) -> bool {
        self.retry |= B::WRITES;
        self.pending().for_each(|item| item.maybe |= B::WRITES);
        B::WRITES
    }
}

impl Client {
    /// Reads several keys, grouped into one request per owner, and returns one result per key, in order. A request is
    /// split if it has too many keys or if its values do not fit in one reply.
    pub async fn multi_get(&self, keys: &[Bytes], options: GetOptions) -> Vec<Result<Found, ClientError>> {
        let deadline = self.deadline(options.timeout);
        let mut outcomes: BTreeMap<usize, Result<Found, ClientError>> = BTreeMap::new();
        let mut left: Vec<usize> = Vec::new();
        for (at, key) in keys.iter().enumerate() {
            match rpc::check_key(key) {
                Ok(()) => left.push(at),
                Err(error) => drop(outcomes.insert(at, Err(error.into()))),
            }
        }

        let mut most = limits::BATCH_KEYS_MAX;
        while !left.is_empty() {
            let groups = self.by_owner(left.drain(..).map(|at| (at, &keys[at], 0)), most);
            let asks = groups.into_iter().map(|group| async move {
                let gets =
                    Gets { namespace: self.namespace.clone(), r: options.r.or(self.inner.r), strict: options.strict };
                let operation = BatchOperation::new(gets, group.iter().map(|at| Blob(keys[*at].clone())));
                let found = self.run_batch(operation, &keys[group[0]], Pick::Same, deadline).await;
                (group, found)
            });

            let mut answers = stream::iter(asks).buffer_unordered(AT_ONCE);
            while let Some((group, found)) = answers.next().await {
                let several = group.len() > 1;
                for (at, outcome) in group.into_iter().zip(found) {
                    match outcome {
                        Err(ClientError::Rejected(ServeError::Limit(_))) if several => left.push(at),
                        outcome => {
                            let resolve = |found| resolve::apply(self.resolver.as_deref(), &keys[at], found);
                            outcomes.insert(at, outcome.map(resolve));
                        }
                    }
                }
            }

            most = (most / SHRINK).max(1);
        }

        outcomes.into_values().collect()
    }

    /// Returns the order in which to try nodes for a key.
    pub(super) fn order<'a>(&'a self, key: &[u8], pick: Pick) -> Order<'a> {
        if let Some(name) = &self.inner.pinned {
            return Order::new(self.routes(), Targets::One(name), pick);
        }
        Order::of_key(self.routes(), &self.namespace, key, pick)
    }

    /// Runs a batch, routed by `key`, and returns one outcome per item, in order.
    pub(crate) async fn run_batch<B: Batch>(
        &self,
        mut operation: BatchOperation<B>,
        key: &[u8],
        pick: Pick,
        deadline: Instant,
    ) -> Vec<Result<B::Done, ClientError>> {
        let order = self.order(key, pick);
        let call = self.call(deadline);
        let result = call.run(order, &mut operation).await;
        operation.finish(result).into_iter().map(|outcome| outcome.map_err(|error| error.of(call.trace))).collect()
    }

    /// Groups `(index, key, size)` items by preferred node, and returns the indices of each group. A group has at most
    /// `most` items and respects the size limit of a request.
    pub(super) fn by_owner<'a>(
        &self,
        keys: impl Iterator<Item = (usize, &'a Bytes, usize)>,
        most: usize,
    ) -> Vec<Vec<usize>> {
        let mut groups: BTreeMap<Option<u64>, Vec<(usize, Vec<usize>)>> = BTreeMap::new();
        for (at, key, bytes) in keys {
            let owner = self.order(key, Pick::Same).next().map(|target| target.number);
            let group = groups.entry(owner).or_default();
            let bytes = bytes + ITEM_OVERHEAD;

            match group.last_mut() {
                Some((total, last)) if last.len() < most && *total + bytes <= limits::BATCH_BYTES_MAX => {
                    *total += bytes;
                    last.push(at);
                }
                _ => group.push((bytes, vec![at])),
            }
        }
        groups.into_values().flatten().map(|(_, group)| group).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::types::{Epoch, NodeId};
    use crate::model::version::{Actor, Dot, RequestId};
    use crate::wire::rpc::{KeyContext, PutAck, QuorumError, Verb};

    fn name(sequence: u64) -> RequestId {
        RequestId { client: 1, sequence }
    }

    fn puts(count: u64) -> BatchOperation<Puts> {
        let item = |sequence| PutItem {
            key: Blob::copy(&[0]),
            value: None,
            context: KeyContext::default(),
            request: name(sequence),
            ttl: None,
            condition: None,
        };
        let puts = Puts { namespace: Namespace::default(), w: None, sloppy: None, replaces: false };
        BatchOperation::new(puts, (1..=count).map(item))
    }

    fn done(counter: u64) -> Result<PutAck, ServeError> {
        let dot = Dot { actor: Actor { node: NodeId(1), epoch: Epoch(1) }, counter };
        Ok(PutAck { context: KeyContext::default(), dot, acks: 2 })
    }

    fn sent(operation: &BatchOperation<Puts>) -> (Vec<u64>, bool) {
        let (Request::Put(put), _) = operation.request() else { panic!("not a put") };
        (put.items.iter().map(|item| item.request.sequence).collect(), put.retry)
    }

    fn quorum(may_appear: bool) -> Result<PutAck, ServeError> {
        let error = QuorumError { verb: Verb::Write, needed: 2, got: vec![], missing: vec![], may_appear, trace: None };
        Err(ServeError::Quorum(Box::new(error)))
    }

    #[test]
    fn what_is_settled_is_not_sent_again_and_keeps_its_outcome() {
        let mut operation = puts(3);
        let limit = ServeError::Limit("too much".into());
        let again = operation.on_reply(&None, Reply::Put(vec![done(1), quorum(false), Err(limit.clone())])).unwrap();
        assert!(matches!(again, Some(ServeError::Quorum(_))));
        assert_eq!(sent(&operation), (vec![2], false));
        let general = Unreachable { timed_out: true, maybe: false, tried: Vec::new(), trace: None };
        let outcomes = operation.finish(Err(ClientError::Unreachable(general)));
        assert_eq!(outcomes[0].as_ref().unwrap().dot.counter, 1);
        assert!(matches!(&outcomes[1], Err(ClientError::Quorum(error)) if !error.may_appear));
        assert!(matches!(&outcomes[2], Err(ClientError::Rejected(error)) if *error == limit));
    }

    #[test]
    fn what_may_have_been_executed_is_marked_as_a_retry_and_never_called_undone() {
        let mut operation = puts(2);
        operation.unanswered();
        assert_eq!(sent(&operation), (vec![1, 2], true));
        let again =
            operation.on_reply(&None, Reply::Put(vec![done(1), Err(ServeError::Limit("full".into()))])).unwrap();
        assert_eq!(again, None);
        let outcomes = operation.finish(Ok(()));
        assert!(outcomes[0].is_ok());
        let error = outcomes[1].as_ref().unwrap_err();
        assert!(error.may_have_applied(), "{error}");
        assert!(error.to_string().contains("full"), "{error}");
    }

    #[test]
    fn a_context_says_of_a_write_that_it_was_sent_twice_though_the_node_that_answered_did_not_know() {
        let mut operation = puts(2);
        operation.on_reply(&None, Reply::Put(vec![done(1), quorum(false)])).unwrap();
        operation.repeated();
        operation.on_reply(&Some(vec![1]), Reply::Put(vec![done(2)])).unwrap();
        let outcomes = operation.finish(Ok(()));
        let wrote = |at: usize| &outcomes[at].as_ref().unwrap().context.0.wrote;
        assert_eq!((wrote(0).as_slice(), wrote(1).as_slice()), (&[][..], &[name(2).sent_twice()][..]));
    }

    #[test]
    fn a_quorum_that_may_appear_is_remembered_through_later_failures() {
        let mut operation = puts(1);
        operation.on_reply(&None, Reply::Put(vec![quorum(true)])).unwrap();
        assert_eq!(sent(&operation), (vec![1], true));
        operation.on_reply(&None, Reply::Error(ServeError::Unavailable("stopping".into()))).unwrap();
        let general = Unreachable { timed_out: true, maybe: true, tried: Vec::new(), trace: None };
        let outcomes = operation.finish(Err(ClientError::Unreachable(general)));
        assert!(matches!(&outcomes[0], Err(error) if error.may_have_applied()));
    }

    #[test]
    fn a_reply_with_too_few_outcomes_is_not_believed() {
        assert!(matches!(puts(2).on_reply(&None, Reply::Put(vec![done(1)])), Err(ClientError::Protocol(_))));
        assert!(matches!(puts(1).on_reply(&None, Reply::Get(vec![])), Err(ClientError::Protocol(_))));
    }
}
