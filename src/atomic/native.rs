//! Serves the requests of native clients, and those that ordinary namespaces have too, by turning them into transactions.

use std::sync::Arc;
use std::time::Duration;

use dynamomini_coordinator::get::{collect_within_limit, to_get_result};
use dynamomini_coordinator::key_write::KeyWrite;
use dynamomini_coordinator::put_context::{ClientPut, PutContext, PutSettings};
use dynamomini_coordinator::scope::{OwnedScope, Respond};
use dynamomini_coordinator::{check_not_recreated, check_owners_are_upgraded, keyspace};
use dynamomini_model::types::{ConflictPolicy, Namespace};
use dynamomini_model::version::{Actor, Context, Dot};
use dynamomini_wire::atomic::{Output, Transaction, check_unreserved};
use dynamomini_wire::blob;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::consensus::{Applied, Operation, Submission};
use dynamomini_wire::error::ServeError;
use dynamomini_wire::rpc::{GetRequest, KeyContext, KeyRead, PutAck};
use dynamomini_wire::transact::{TransactReply, TransactRequest, not_atomic};
use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use tokio::time::Instant;

use crate::limits;
use crate::sessions::AtomicNamespaces;
use crate::storage::{state_of, unapplied};

/// The number of a request's keys that are read concurrently.
const CONCURRENT_READS: usize = 64;

impl AtomicNamespaces {
    /// Reads each key linearizably. `respond` receives one outcome for each key, in order.
    pub fn get(
        self: &Arc<Self>,
        request: GetRequest,
        scope: OwnedScope,
        respond: impl Respond<Vec<Result<KeyRead, ServeError>>>,
    ) {
        let atomic = self.clone();
        let GetRequest { namespace, keys, .. } = request;
        let client = scope.trace.0;
        let read_all = async move |deadline: Instant| {
            let coordinator = atomic.coordinator();
            if keys.len() > limits::BATCH_KEYS_MAX {
                let text = format!("{} keys in one request, the limit is {}", keys.len(), limits::BATCH_KEYS_MAX);
                return Err(ServeError::Limit(text.into()));
            }
            let keyspace = keyspace(&coordinator.view(), &namespace)?.clone();
            coordinator.meters.gets.count(keys.len());
            let read = |key: &Blob| {
                let location = coordinator.locator.locate(&keyspace, key);
                let outcome =
                    atomic.submit_for(client, &namespace, Transaction::Get(key.clone()), deadline, Duration::ZERO);
                async move {
                    let Output::Entry(entry) = outcome.await? else { return Err(unexpected_output()) };
                    // The sequencer has decided that the value has not expired.
                    Ok(to_get_result(ConflictPolicy::LastWriteWins, location.position, &state_of(&entry), 0))
                }
            };
            let reads = stream::iter(keys.clone()).map(|key| read(&key));
            Ok(collect_within_limit(reads.buffered(CONCURRENT_READS), keys.len()).await)
        };
        self.coordinator().env.spawn("get", async move { respond(read_all(scope.deadline).await, &scope) });
    }

    /// Writes the items of a request in order. Each of them replaces the value of its key.
    pub fn put(
        self: &Arc<Self>,
        put: ClientPut,
        scope: OwnedScope,
        respond: impl Respond<Vec<Result<PutAck, ServeError>>>,
    ) {
        let coordinator = self.coordinator();
        let settings = match PutSettings::new(coordinator, &put, scope.borrow()) {
            Ok(_) if put.request.items.is_empty() => return respond(Ok(Vec::new()), &scope),
            Ok(settings) => settings,
            Err(error) => return respond(Err(error), &scope),
        };
        let acks = settings.policy.n / 2 + 1;
        let deadline = scope.deadline;
        let client = scope.trace.0;
        let (request, items) = PutContext::new(&coordinator.shared, settings, put, scope, Box::new(respond));

        let mut writes = Vec::with_capacity(items.len());
        for (index, item) in items.into_iter().enumerate() {
            let submitted = KeyWrite::new(&request, index, &item).and_then(|write| {
                let context = KeyContext { context: Context::new(), ..write.context_after(&item) };
                let Submission { namespace, key, operation: Operation::Write(write), .. } = write.submission(item)
                else {
                    return Err(unexpected_output());
                };
                Ok((
                    context,
                    self.submit_for(
                        client,
                        &namespace,
                        Transaction::Put(key, Box::new(write)),
                        deadline,
                        Duration::ZERO,
                    ),
                ))
            });
            writes.push(async move {
                let (mut context, outcome) = submitted?;
                let Output::Number(counter) = outcome.await? else { return Err(unexpected_output()) };
                let dot = Dot { actor: Actor::ATOMIC, counter };
                if counter > 0 {
                    context.context.add(dot);
                }
                Ok(PutAck { context, dot, acks })
            });
        }
        coordinator.env.spawn("put", async move {
            for (index, ack) in join_all(writes).await.into_iter().enumerate() {
                request.finish(index, ack);
            }
        });
    }

    /// Runs the transaction of a native client.
    pub fn transact(
        self: &Arc<Self>,
        request: TransactRequest,
        scope: OwnedScope,
        respond: impl Respond<TransactReply>,
    ) {
        if let Err(error) = self.check_transaction(&request, &scope) {
            return respond(Err(error), &scope);
        }
        let coordinator = self.coordinator();
        coordinator.meters.gets.count(request.reads().len());
        coordinator.meters.puts.count(request.changes().len());

        let namespace = request.namespace.clone();
        let is_write = request.is_write();
        let transaction = Transaction::Native(Arc::new(request));
        let outcome = self.submit_for(scope.trace.0, &namespace, transaction, scope.deadline, Duration::ZERO);
        coordinator.env.spawn("transact", async move {
            let reply = match outcome.await {
                Ok(Output::Reply(reply)) => blob::decode(&reply.0).map_err(|_| unexpected_output()),
                Ok(_) => Err(unexpected_output()),
                Err(error) if is_write => Err(error),
                Err(error) => Err(unapplied(error)),
            };
            respond(reply, &scope);
        });
    }

    fn check_transaction(&self, request: &TransactRequest, scope: &OwnedScope) -> Result<(), ServeError> {
        let coordinator = self.coordinator();
        let view = coordinator.view();
        let namespace = &request.namespace;
        keyspace(&view, namespace)?;
        if !self.serves(&view, namespace) {
            return Err(not_atomic(namespace));
        }
        request.validate()?;
        request.keys().try_for_each(|key| check_unreserved(key))?;
        check_not_recreated(coordinator, &view, namespace, scope.borrow())?;
        // Any owner may become the sequencer. One that cannot decode a bundle would fail the other clients in it too.
        check_owners_are_upgraded(coordinator, &view, namespace, request.keys().next().map_or(&[], |key| key))
    }

    /// Runs a command that was encoded for an ordinary namespace.
    pub fn command(self: &Arc<Self>, submission: Submission, scope: OwnedScope, respond: impl Respond<Applied>) {
        let coordinator = self.coordinator();
        let Submission { namespace, key, operation, forwarded, .. } = submission;
        let (Operation::Command(command), None) = (operation, forwarded) else {
            return respond(
                Err(ServeError::Unavailable(format!("namespace {namespace} has become atomic").into())),
                &scope,
            );
        };
        if let Err(error) = check_not_recreated(coordinator, &coordinator.view(), &namespace, scope.borrow()) {
            return respond(Err(error), &scope);
        }
        let outcome = self.submit(&namespace, Transaction::KeyCommand(key, command), scope.deadline);
        let reply = |output| {
            if let Output::Reply(reply) = output { Ok(Applied::Replied(reply)) } else { Err(unexpected_output()) }
        };
        coordinator.env.spawn("command", async move { respond(outcome.await.and_then(reply), &scope) });
    }

    /// Waits until every acknowledged write of a namespace is stored as a record, so that a scan finds it.
    pub async fn flush(self: &Arc<Self>, namespace: &Namespace, deadline: Instant) -> Result<(), ServeError> {
        self.submit(namespace, Transaction::Flush, deadline).await.map(drop)
    }
}

pub(super) fn unexpected_output() -> ServeError {
    ServeError::Internal("a transaction returned an unexpected result type".to_owned())
}
