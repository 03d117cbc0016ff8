//! The in-process entry point for listeners of other protocols, such as Redis. Their requests go through the same
//! admission control, permission checks and metrics as QUIC requests, but need no connection.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use dynamomini_common::env::{ClusterClock, millis};
use dynamomini_common::headroom::Headroom;
use dynamomini_coordinator::consensus;
use dynamomini_coordinator::scope::StageTimings;
use dynamomini_membership::members::outages::OutageLog;
use dynamomini_membership::members::peer::PeerState;
use dynamomini_membership::members::peers::CallOptions;
use dynamomini_model::event_flags::EventFlags;
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::types::{Bucket, Consistency, Namespace, NamespaceUsage, NodeId, NodeName, TraceId};
use dynamomini_model::version::RequestId;
use dynamomini_placement::catalog::{CatalogChange, CatalogError};
use dynamomini_placement::redis_databases;
use dynamomini_placement::view::ClusterView;
use dynamomini_repair::recovery::ClusterMapping;
use dynamomini_replica::stats::Stage;
use dynamomini_replica::{stopped_midway, storage_error};
use dynamomini_transport::trust::Verdict;
use dynamomini_transport::{Endpoint, Identity};
use dynamomini_wire::atomic::{Output, Transaction};
use dynamomini_wire::blob::Blob;
use dynamomini_wire::client_list::{ClientQuery, KillFilter};
use dynamomini_wire::command::{CommandRequest, Inputs, Interpreter};
use dynamomini_wire::consensus::Applied;
use dynamomini_wire::error::{ErrorCode, ServeError, Verb};
use dynamomini_wire::examine::{ExamineReply, ExamineRequest};
use dynamomini_wire::properties::{PAGE_COST, RequestKind};
use dynamomini_wire::rpc::{
    CountReply, CountRequest, GetRequest, KeyRead, PutAck, PutRequest, Reply, Request, ScanReply, ScanRequest, Traced,
    WriteMode,
};
use dynamomini_wire::script::ScriptRequest;
use dynamomini_wire::status::ProcessUsage;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use rand::Rng;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::audit::{Action, AuditOutcome};
use crate::client_list::ClientDirectory;
use crate::core::Core;
use crate::exclusion::Exclusion;
use crate::key_count::KeyCount;
use crate::pubsub::Relay;
use crate::rate_limit::{Receipt, Usage};
use crate::redis_limitations::RedisLimitations;
use crate::redis_meters::RedisMeters;
use crate::request::{Caller, RequestTracker};
use crate::serve::Serve;
use crate::{key_count, limits, readiness, status};

/// An authenticated client of another protocol's listener.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Principal {
    /// The client's identity and grants.
    pub identity: Identity,
    /// The client's name and address, for the log.
    pub label: String,
    /// Whether the client's TLS certificate is still trusted. Only relevant if the client presented a certificate.
    pub verdict: Verdict,
}

impl Principal {
    /// Creates a principal for a client at this address.
    pub fn new(identity: Identity, address: SocketAddr) -> Self {
        let label = format!("{identity} at {address}");
        Self { identity, label, verdict: Verdict::default() }
    }

    /// Describes the client as the caller of a request of this size that arrives now.
    fn caller(&self, bytes: usize, deadline: Instant) -> Caller<'_> {
        Caller {
            identity: &self.identity,
            label: &self.label,
            peer: None,
            verdict: &self.verdict,
            arrived: Instant::now(),
            sent: None,
            deadline,
            bytes,
        }
    }
}

/// The address at which a member serves Redis clients.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RedisAddress {
    /// The member listens at this `host:port`.
    At(String),
    /// The member does not serve Redis clients.
    Disabled,
}

/// A member's part in the choice of the master for Sentinel clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SentinelVote {
    /// Whether the member is ready.
    pub is_ready: bool,
    /// The master that the member names.
    pub master: Option<NodeId>,
}

/// The resources that the node's process uses.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Resources {
    /// The resource usage as reported by the operating system, if it is available.
    pub process: Option<ProcessUsage>,
    /// Further figures from the operating system.
    pub details: Option<crate::UsageDetails>,
    /// The memory limit in bytes, if the storage engine enforces one.
    pub memory_limit: Option<u64>,
}

/// Sends requests to the node on behalf of clients. Clones share one sequence of request IDs.
#[derive(Clone)]
pub struct LocalClient(Arc<Inner>);

struct Inner {
    serve: Serve,
    session: u64,
    sequence: AtomicU64,
}

impl std::fmt::Debug for LocalClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LocalClient").field("node", &self.core().id).finish()
    }
}

impl LocalClient {
    pub(crate) fn new(core: Arc<Core>) -> Self {
        let session = core.env.rng("local").next_u64();
        Self(Arc::new(Inner { serve: Serve(core), session, sequence: AtomicU64::new(0) }))
    }

    fn core(&self) -> &Arc<Core> {
        &self.0.serve.0
    }

    /// Returns the ID of this node.
    pub fn node_id(&self) -> NodeId {
        self.core().id
    }

    /// Returns a new request ID.
    pub fn next_request(&self) -> RequestId {
        let sequence = self.0.sequence.fetch_add(1, Ordering::Relaxed);
        RequestId { client: self.0.session, sequence }
    }

    /// Returns whether the node has any rate limit. If it has none, the caller can skip [`LocalClient::admit`].
    pub fn has_rate_limits(&self) -> bool {
        self.core().rate_limiter.is_enabled()
    }

    /// Checks a command against the rate limits, and charges one request for each item of `namespaces`. The command's
    /// size, `bytes`, is charged to the first namespace. Once a command is admitted, the requests that it makes are not
    /// checked again. A rate limit error therefore always means that no part of the command was applied.
    ///
    /// # Errors
    /// Fails if the client or one of the namespaces has exceeded its limit.
    pub fn admit(
        &self,
        principal: &Principal,
        namespaces: &[&Namespace],
        mut bytes: usize,
    ) -> Result<Receipt, ServeError> {
        let mut demands: Vec<(&Namespace, Usage)> = Vec::new();
        for &namespace in namespaces {
            match demands.iter_mut().find(|(known, _)| *known == namespace) {
                Some((_, usage)) => usage.requests += 1,
                None => demands.push((namespace, Usage { requests: 1, bytes: std::mem::take(&mut bytes) })),
            }
        }
        self.core().rate_limiter.admit(&principal.identity, &demands)
    }

    /// Reads keys, and returns one outcome per key, in order. If a key has siblings, only the newest is returned.
    ///
    /// # Errors
    /// Fails if the request as a whole was rejected or failed.
    pub async fn get(
        &self,
        principal: &Principal,
        request: GetRequest,
        deadline: Instant,
    ) -> Result<Vec<Result<KeyRead, ServeError>>, ServeError> {
        match self.serve(principal, Request::Get(request), 0, deadline).await {
            Reply::Get(outcomes) => Ok(outcomes),
            other => Err(into_error(other)),
        }
    }

    /// Writes several keys, each of which succeeds or fails independently. Returns one outcome per key, in order. If
    /// the request is a retry, `first_sent` is the time at which its first attempt was sent.
    ///
    /// # Errors
    /// Fails in the same cases as [`LocalClient::get`].
    pub async fn put(
        &self,
        principal: &Principal,
        put: PutRequest,
        mode: WriteMode,
        first_sent: Instant,
        deadline: Instant,
    ) -> Result<Vec<Result<PutAck, ServeError>>, ServeError> {
        let size = put.items.iter().map(|item| item.key.len() + item.value.as_ref().map_or(0, |value| value.len()));
        let bytes = size.sum();
        let request =
            if put.retry { mode.request(put).into_retry(millis(first_sent.elapsed())) } else { mode.request(put) };
        match self.serve(principal, request, bytes, deadline).await {
            Reply::Put(outcomes) => Ok(outcomes),
            other => Err(into_error(other)),
        }
    }

    /// Checks whether a read or a write of a key that has failed with `error` would fail again, because too many of the
    /// key's owners are known to be down or full.
    pub fn is_hopeless(
        &self,
        key: (&Namespace, &[u8]),
        level: (Verb, Option<Consistency>),
        needs_consensus: bool,
        error: &ServeError,
    ) -> bool {
        dynamomini_coordinator::is_hopeless(self.core(), key, level, needs_consensus, error)
    }

    /// Registers the interpreter that evaluates read-modify-write commands, such as Redis's `INCR`. Only the first call
    /// has an effect.
    pub fn set_interpreter(&self, interpreter: Arc<dyn Interpreter>) {
        self.core().coordinator.interpreter.get_or_init(|| interpreter);
    }

    /// Runs a job that compiles or evaluates scripts, outside the network threads. The job must have no side effects.
    ///
    /// # Errors
    /// Fails if the deadline passes while the node is still running its maximum number of scripts.
    pub async fn run_scripts<T: Send + 'static>(
        &self,
        deadline: Instant,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ServeError> {
        self.core().coordinator.run_scripts(deadline, job).await
    }

    /// Runs a script that does not access any key, and returns its reply. The script runs on this node.
    ///
    /// # Errors
    /// Fails in the same case as [`LocalClient::run_scripts`].
    pub async fn execute_without_key(&self, command: Bytes, deadline: Instant) -> Result<Bytes, ServeError> {
        let (interpreter, env) = (self.interpreter()?.clone(), &self.core().env);
        let (now_ms, seed) = (env.wall_ms(), env.rng("command").next_u64());
        let run = move || {
            interpreter
                .interpret(Inputs {
                    command: &command,
                    current: None,
                    has_siblings: false,
                    now_ms,
                    ttl_start_ms: now_ms,
                    seed,
                    default_expiry: None,
                })
                .reply
        };
        self.run_scripts(deadline, run).await
    }

    fn interpreter(&self) -> Result<&Arc<dyn Interpreter>, ServeError> {
        let interpreter = self.core().coordinator.interpreter.get();
        interpreter.ok_or_else(|| ServeError::Unavailable("the node cannot run commands".into()))
    }

    /// Sends a request to the script cache of every other responsive member. Returns the first script source that a
    /// member sends back, or `None` if no member sends a source.
    pub async fn send_to_script_caches(&self, request: ScriptRequest) -> Option<Bytes> {
        let (core, view) = (self.core(), self.view());
        let options = CallOptions::internal(limits::SCRIPT_PEER_TIMEOUT);
        let peers = view.members().keys().filter(|node| **node != core.id && self.is_up(**node));
        let mut calls: FuturesUnordered<_> =
            peers.map(|node| core.peers.request(*node, Request::Script(request.clone()), options)).collect();
        while let Some(response) = calls.next().await {
            match response {
                Ok(Reply::Script(Some(source))) => return Some(source.0),
                Ok(_) => {}
                Err(error) => tracing::debug!(%error, "failed to reach the script cache of a member"),
            }
        }
        None
    }

    /// Runs a read-modify-write command atomically and returns its reply.
    ///
    /// # Errors
    /// Fails if the command failed or its outcome is unknown. The caller may resend the command only if the error
    /// guarantees that the command was not applied.
    pub async fn execute(
        &self,
        principal: &Principal,
        request: CommandRequest,
        deadline: Instant,
    ) -> Result<Bytes, ServeError> {
        // The request that is built below depends on the namespace's settings, so wait until this node's catalog is up
        // to date.
        if !self.core().is_current(Instant::now()) {
            Box::pin(self.core().wait_until_current()).await;
        }
        let bytes = request.key.len() + request.command.len();
        let submission = consensus::command(self.core(), request)?;
        self.core().meters.puts.increment();
        match self.serve(principal, Request::Submit(submission), bytes, deadline).await {
            Reply::Applied(Applied::Replied(reply)) => Ok(reply.0),
            other => Err(into_error(other)),
        }
    }

    /// Checks whether the commands of a namespace must be sent with [`LocalClient::transact`], because it is atomic.
    pub fn is_atomic(&self, view: &ClusterView, namespace: &Namespace) -> bool {
        self.core().atomic.serves(view, namespace)
    }

    /// Checks whether an atomic namespace rejects clients because of a restore. Returns false if its sequencer does not
    /// say so before the deadline.
    pub async fn is_being_restored(&self, namespace: &Namespace, deadline: Instant) -> bool {
        if !self.is_atomic(&self.view(), namespace) {
            return false;
        }
        // No key is empty, so this read fails in any case, and loads nothing.
        let outcome = self.core().atomic.submit(namespace, Transaction::Get(Blob::default()), deadline).await;
        outcome.is_err_and(|error| error.code() == Some(ErrorCode::Loading))
    }

    /// Returns the node's view of the cluster's time.
    pub fn clock(&self) -> Arc<ClusterClock> {
        self.core().env.clock().clone()
    }

    /// Checks whether [`LocalClient::wait_until_current`] has nothing to wait for.
    pub fn is_current(&self) -> bool {
        self.core().is_current(Instant::now())
    }

    /// Runs encoded commands in an atomic namespace, and returns their reply. The commands are queued when the future
    /// is first polled, and run after the earlier ones of their connection. The interpreter checks the client's grants.
    ///
    /// # Errors
    /// Fails if the commands failed as a whole, or if their outcome is unknown.
    pub async fn transact(
        &self,
        principal: &Principal,
        connection: u64,
        namespace: &Namespace,
        (encoded, may_write): (Bytes, bool),
        deadline: Instant,
        overtime: Duration,
    ) -> Result<Bytes, ServeError> {
        let caller = principal.caller(encoded.len(), deadline);
        let arrived = caller.arrived;
        let admitted = self.0.serve.admit_transaction(caller, self.next_trace(), may_write)?;
        let transaction = Transaction::Commands { encoded: Blob(encoded), may_write };
        let result = self
            .core()
            .atomic
            .submit_for(connection, namespace, transaction, deadline, overtime)
            .await
            .and_then(into_reply);
        let stages = StageTimings::default();
        stages.record(if may_write { Stage::PutQuorum } else { Stage::GetQuorum }, arrived.elapsed());
        admitted.end(&principal.label, Ok(summary(&result)), &stages);
        result
    }

    /// Like [`LocalClient::transact`], for a command that may wait for one of `keys` to be written. `on_blocked` is
    /// called when it starts to wait. Returns `None` if `until` has completed first.
    ///
    /// # Errors
    /// Fails in the same cases as [`LocalClient::transact`].
    pub async fn block(
        &self,
        principal: &Principal,
        namespace: &Namespace,
        (encoded, keys): (Bytes, Vec<Blob>),
        timeout: Duration,
        on_blocked: impl FnOnce(),
        until: impl Future<Output = ()>,
    ) -> Result<Option<Bytes>, ServeError> {
        let caller = principal.caller(encoded.len(), Instant::now() + timeout);
        let mut admitted = Some(self.0.serve.admit_transaction(caller, self.next_trace(), true)?);
        let stages = StageTimings::default();

        // The first attempt counts as a write. The wait counts as a long poll, so that it does not look like a slow write.
        let mut waiting = None;
        let on_blocked = || {
            if let Some(admitted) = admitted.take() {
                admitted.end(&principal.label, Ok(Reply::Done), &stages);
            }
            waiting = Some(RequestTracker::new(self.core(), RequestKind::Watch, Instant::now()));
            on_blocked();
        };
        let outcome = self.core().atomic.block(namespace, (Blob(encoded), keys), timeout, on_blocked, until).await;
        let result = outcome.map(|outcome| into_reply(outcome?)).transpose();

        if let Some(admitted) = admitted {
            admitted.end(&principal.label, Ok(summary(&result)), &stages);
        } else if let Some(waiting) = waiting {
            waiting.end(&principal.label, &summary(&result), &stages);
        }
        result
    }

    /// Reads one page of a namespace. The page is charged to the rate limits here, because [`LocalClient::admit`]
    /// cannot know in advance how many pages a command will read.
    ///
    /// # Errors
    /// Fails in the same cases as [`LocalClient::get`].
    pub async fn scan(
        &self,
        principal: &Principal,
        request: ScanRequest,
        deadline: Instant,
    ) -> Result<ScanReply, ServeError> {
        let usage = Usage { requests: PAGE_COST, bytes: 0 };
        self.core().rate_limiter.charge(&principal.identity, &request.namespace, usage);
        match self.serve(principal, Request::Scan(request), 0, deadline).await {
            Reply::Scan(page) => Ok(page),
            other => Err(into_error(other)),
        }
    }

    /// Counts the keys of a namespace. Like a page of a scan, the request is charged to the rate limits here.
    ///
    /// # Errors
    /// Fails in the same cases as [`LocalClient::get`].
    pub async fn count(
        &self,
        principal: &Principal,
        request: CountRequest,
        deadline: Instant,
    ) -> Result<CountReply, ServeError> {
        let usage = Usage { requests: PAGE_COST, bytes: 0 };
        self.core().rate_limiter.charge(&principal.identity, &request.namespace, usage);
        match self.serve(principal, Request::Count(request), 0, deadline).await {
            Reply::Count(count) => Ok(count),
            other => Err(into_error(other)),
        }
    }

    async fn serve(&self, principal: &Principal, request: Request, bytes: usize, deadline: Instant) -> Reply {
        let trace = self.next_trace();
        let caller = principal.caller(bytes, deadline);
        let (serve, traced) = (&self.0.serve, Traced { trace, layout: None, request });
        let Some((admitted, scope)) = serve.try_admit(caller, &traced) else {
            return serve.answer_boxed(caller, traced).await;
        };

        // The callback holds the request's admission, because the request continues even if this future is dropped.
        let (sender, response) = oneshot::channel();
        serve.coordinate(caller, traced, scope, |reply, stages| drop(sender.send((admitted, reply, stages.clone()))));
        match response.await {
            Ok((admitted, reply, stages)) => admitted.end(&principal.label, reply, &stages),
            Err(_) => Reply::Error(stopped_midway()),
        }
    }

    fn next_trace(&self) -> TraceId {
        TraceId(self.0.session.wrapping_add(self.0.sequence.fetch_add(1, Ordering::Relaxed)))
    }

    /// Returns the counters of the Redis listener.
    pub fn redis_meters(&self) -> &Arc<RedisMeters> {
        &self.core().redis_meters
    }

    /// Returns the record of the limitations that Redis clients have hit.
    pub fn redis_limitations(&self) -> &Arc<RedisLimitations> {
        &self.core().redis_limitations
    }

    /// Registers the connections of this node's Redis listener.
    pub fn set_client_directory(&self, directory: Arc<dyn ClientDirectory>) {
        self.core().client_lister.set_directory(directory);
    }

    /// Returns the lines of `CLIENT LIST` from this node and from all other nodes that respond in time.
    ///
    /// # Errors
    /// Fails if the list is too large, or if the node is too busy to start before `deadline`.
    pub fn list_clients(&self, query: ClientQuery, deadline: Instant) -> BoxFuture<'_, Result<String, ServeError>> {
        Box::pin(async move { self.core().client_lister.list_cluster(self.core(), query, deadline).await })
    }

    /// Closes Redis connections of this node and of all other nodes that respond in time. Returns their number.
    pub fn kill_clients(&self, filter: KillFilter) -> BoxFuture<'_, usize> {
        Box::pin(self.core().client_lister.kill_in_cluster(self.core(), filter))
    }

    /// Returns the service that carries pub/sub messages between the nodes.
    pub fn pubsub(&self) -> &Arc<Relay> {
        &self.core().pubsub
    }

    /// Records an administrative action of a client in the audit log.
    pub fn audit(&self, principal: &Principal, action: &str, outcome: AuditOutcome, error: Option<&str>) {
        self.core().audit.record(&principal.identity, &principal.label, Action::change(action), outcome, error);
    }

    /// Returns the node's QUIC endpoint, whose certificates and trust store other listeners share.
    pub fn endpoint(&self) -> &Endpoint {
        self.core().peers.endpoint()
    }

    /// Returns the memory that buffers and scripts may still take.
    pub fn headroom(&self) -> &Arc<Headroom> {
        &self.core().headroom
    }

    /// Returns this node's estimate of a namespace's usage, if the namespace has a quota or an eviction policy.
    pub fn usage(&self, namespace: &Namespace) -> Option<NamespaceUsage> {
        self.core().replica.usage().estimate(self.view().keyspace(namespace)?)
    }

    /// Waits until this node has counted the deletes that it has coordinated, if the namespace still seems to be near its
    /// quota.
    pub async fn wait_for_usage(&self, namespace: &Namespace) {
        let core = self.core();
        let tight =
            self.view().keyspace(namespace).and_then(|keyspace| core.replica.usage().estimate_if_tight(keyspace));
        if tight.is_some() {
            core.replica.wait_for_usage().await;
        }
    }

    /// Returns the number of keys that this node has evicted.
    pub fn evicted_keys(&self) -> u64 {
        self.core().meters.evicted_keys.get()
    }

    /// Returns the number of expired values that this node has removed from its store.
    pub fn expired_values(&self) -> u64 {
        self.core().meters.values_stripped.get()
    }

    /// Counts a read that has found several values for its key.
    pub fn count_siblings_found(&self) {
        self.core().meters.siblings_left_out.increment();
    }

    /// Checks whether this node is connected to too few owners of a namespace.
    pub fn lacks_quorum(&self, namespace: &Namespace) -> bool {
        readiness::quorum_problem(self.core(), &self.view(), namespace).is_some()
    }

    /// Checks whether the node lacks the majority of an atomic namespace, or whether it was paused or cut off from an
    /// owner after `since`.
    pub fn has_had_outage(&self, since: Instant) -> bool {
        self.outages().find(Instant::now(), |outage| outage.end >= since).is_some()
            || self.core().peers.has_had_silence(since)
            || crate::readiness::lacks_atomic_quorum(self.core())
    }

    /// Returns the periods in which the node was paused or cut off.
    pub fn outages(&self) -> &OutageLog {
        &self.core().gossip.outages
    }

    /// Returns the reason why the node serves no clients, or `None` if it serves them.
    pub fn exclusion(&self) -> Option<Exclusion> {
        self.core().exclusion.get()
    }

    /// Waits until [`LocalClient::exclusion`] differs from `known`.
    pub async fn exclusion_changed(&self, known: Option<Exclusion>) {
        self.core().exclusion.changed_from(known).await;
    }

    /// Waits until the node has learned the revocations and the layout that it may have missed while it was down.
    pub async fn wait_until_current(&self) {
        self.core().wait_until_current().await;
    }

    /// Returns this node's knowledge of the cluster's Redis mapping.
    pub fn redis_mapping(&self) -> &Arc<ClusterMapping> {
        self.core().repairer.redis_mapping()
    }

    /// Creates the namespace of a Redis database, unless it already exists. `first` is that of database 0. On success,
    /// this node's cluster view includes the namespace. The caller is responsible for authorization.
    ///
    /// # Errors
    /// Fails with a retryable error if there is no majority.
    pub async fn create_redis_database(
        &self,
        namespace: &Namespace,
        first: &Namespace,
        deadline: Instant,
    ) -> Result<(), ServeError> {
        let view = self.view();
        let is_down = |name: &&NodeName| self.core().peer(ClusterHash::node_id(name)).state().has_failed();
        let (voters, down) = (view.layout().voters().count(), view.layout().voters().filter(is_down).count());
        if down > 0 && 2 * down >= voters {
            return Err(ServeError::Unavailable(format!("{down} of the {voters} voting members are down").into()));
        }

        let change = redis_databases::create_database(&view, namespace, first);
        match self.core().rebalancer.change_catalog(&change, deadline).await? {
            Ok(_) | Err(CatalogError::Exists { .. }) => Ok(()),
            Err(CatalogError::Limit(text)) => Err(ServeError::Limit(text.into())),
            Err(error) => Err(ServeError::Invalid(error.to_string())),
        }
    }

    /// Selects the keyspace events of the whole cluster. The caller is responsible for authorization.
    ///
    /// # Errors
    /// Fails if there is no majority.
    pub async fn set_keyspace_events(&self, flags: EventFlags, deadline: Instant) -> Result<(), ServeError> {
        let change = CatalogChange::KeyspaceEvents(flags);
        let outcome = self.core().rebalancer.change_catalog(&change, deadline).await?;
        outcome.map(drop).map_err(|error| ServeError::Invalid(error.to_string()))
    }

    /// Returns the node's current cluster view.
    pub fn view(&self) -> Arc<ClusterView> {
        self.core().view()
    }

    /// Returns the bucket of a key. Scans proceed bucket by bucket.
    pub fn bucket(&self, namespace: &Namespace, key: &[u8]) -> Bucket {
        let locator = &self.core().locator;
        locator.buckets().bucket_of(locator.hash().position(namespace, key))
    }

    /// Returns the number of buckets.
    pub fn buckets(&self) -> u32 {
        self.core().locator.buckets().count()
    }

    /// Estimates the live keys of a namespace from this node's replica. Returns `None` if the node holds no part of the
    /// namespace.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    pub fn count_keys<'a>(&'a self, namespace: &'a Namespace) -> BoxFuture<'a, Result<Option<KeyCount>, ServeError>> {
        Box::pin(async move {
            let estimate = key_count::estimate(self.core(), namespace).await;
            estimate.map_err(|error| storage_error(&error))
        })
    }

    /// Measures the resources that the process uses. The cost grows with the number of open files.
    pub fn resources(&self) -> Resources {
        let memory = self.core().replica.memory_report().and_then(|report| report.usage);
        let host = &self.core().process.host;
        Resources {
            process: host.usage(),
            details: host.usage_details(),
            memory_limit: memory.map(|usage| usage.limit),
        }
    }

    /// Sets the address that the node reports for its Redis listener. Only the first call has an effect.
    pub fn set_redis_address(&self, address: String) {
        self.core().redis_address.get_or_init(|| address);
    }

    /// Requests the address of a member's Redis listener.
    ///
    /// # Errors
    /// Fails if the member does not respond within `timeout`.
    pub async fn redis_address(&self, node: NodeId, timeout: Duration) -> Result<RedisAddress, ServeError> {
        let core = self.core();
        let request = Request::Examine(ExamineRequest::RedisAddress);
        let address = if node == core.id {
            core.redis_address.get().cloned()
        } else {
            match core.peers.request(node, request, CallOptions::internal(timeout)).await {
                Ok(Reply::Examined(ExamineReply::RedisAddress(address))) => address,
                Ok(other) => return Err(into_error(other)),
                Err(error) => return Err(ServeError::Unavailable(error.reason)),
            }
        };
        Ok(address.map_or(RedisAddress::Disabled, RedisAddress::At))
    }

    /// Sets the Sentinel master that this node reports to the other members.
    pub fn set_sentinel_vote(&self, master: Option<NodeId>) {
        *self.core().sentinel_vote.lock() = master;
    }

    /// Requests the readiness and the Sentinel master of another member.
    ///
    /// # Errors
    /// Fails if the member does not respond within `timeout`.
    pub async fn sentinel_vote(&self, node: NodeId, timeout: Duration) -> Result<SentinelVote, ServeError> {
        match self.core().peers.request(node, Request::Status, CallOptions::internal(timeout)).await {
            Ok(Reply::Status(status)) => {
                let vote = status.counters.iter().find(|(name, _)| name == status::SENTINEL_VOTE);
                Ok(SentinelVote { is_ready: status.not_ready.is_empty(), master: vote.map(|(_, id)| NodeId(*id)) })
            }
            Ok(other) => Err(into_error(other)),
            Err(error) => Err(ServeError::Unavailable(error.reason)),
        }
    }

    /// Checks whether this node lacks quorums because it is cut off from most members.
    pub fn is_isolated(&self) -> bool {
        !readiness::isolation(self.core(), &self.view()).is_empty()
    }

    /// Checks whether gossip considers a node down, and the node has had time to refute that.
    pub fn is_declared_down(&self, node: NodeId) -> bool {
        self.core().peer(node).state() == PeerState::Down
    }

    /// Checks whether this node is a useful place to send requests, as `/health/ready` reports it.
    pub fn is_ready(&self) -> bool {
        readiness::not_ready_reasons(self.core()).is_empty()
    }

    /// Checks whether a node is connected and has recently responded in time.
    pub fn is_up(&self, node: NodeId) -> bool {
        self.core().peer(node).state() == PeerState::Responsive
    }
}

/// Returns a reply with the same outcome as a transaction, for the metrics and the log.
fn summary<T>(result: &Result<T, ServeError>) -> Reply {
    match result {
        Ok(_) => Reply::Done,
        Err(error) => Reply::Error(error.clone()),
    }
}

fn into_reply(output: Output) -> Result<Bytes, ServeError> {
    let Output::Reply(reply) = output else { return Err(ServeError::Internal("unexpected response".to_owned())) };
    Ok(reply.0)
}

fn into_error(reply: Reply) -> ServeError {
    match reply {
        Reply::Error(error) => error,
        _ => ServeError::Internal("unexpected response".to_owned()),
    }
}
