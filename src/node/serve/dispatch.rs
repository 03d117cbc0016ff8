//! Passes an admitted request to its handler.

use dynamomini_common::limits;
use dynamomini_coordinator::scan::checksums::partition_checksums;
use dynamomini_coordinator::scope::{OwnedScope, RequestScope, Respond};
use dynamomini_coordinator::{ClientPut, consensus, direct_get, find_duplicates, pass_on};
use dynamomini_membership::members::gossip;
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::types::Namespace;
use dynamomini_placement::layout::Change;
use dynamomini_placement::view::Atomicity;
use dynamomini_repair::{gc, recovery, sync};
use dynamomini_replica::fetch::FetchOptions;
use dynamomini_replica::stats::Stage;
use dynamomini_transport::Identity;
use dynamomini_wire::atomic::Bundle;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::layout::{LayoutRequest, SafetyOverride};
use dynamomini_wire::normalize::{ClientWrite, Normalized};
use dynamomini_wire::rpc::{Reply, Request};
use dynamomini_wire::script::ScriptRequest;
use futures_util::FutureExt;
use tokio::time::Instant;

use crate::request::Caller;
use crate::serve::Serve;
use crate::{backup, catalog, conversion, examine, merge, status, tasks};

impl Serve {
    /// Starts a read, a write or a command.
    pub(super) fn start(
        &self,
        caller: Caller<'_>,
        request: Normalized,
        scope: OwnedScope,
        respond: impl Respond<Reply>,
    ) {
        let coordinator = &self.0.coordinator;
        let sender = if let Identity::Node(name) = caller.identity { Some(ClusterHash::node_id(name)) } else { None };
        let view = self.0.view();
        let namespace = match &request {
            Normalized::Write(write) => Some(&write.put.namespace),
            Normalized::Other(request @ (Request::Get(_) | Request::Transact(_) | Request::Modify(_))) => {
                request.namespace()
            }
            Normalized::Other(Request::Submit(submission)) if sender.is_none() => Some(&submission.namespace),
            _ => None,
        };
        // A conversion waits for the requests that began under an earlier layout, here or at their sender. They must not
        // wait for it in turn.
        if let Some(namespace) = namespace
            && (sender.is_some() || scope.layout < view.version())
            && view.atomicity(namespace) == Atomicity::Converting
        {
            return respond(Err(conversion::in_progress(namespace)), &scope);
        }

        let atomic = |namespace: &Namespace| Some(&self.0.atomic).filter(|atomic| atomic.serves(&view, namespace));
        match request {
            Normalized::Write(ClientWrite { put, mode, age }) => {
                let put =
                    ClientPut { request: put, mode, is_forwarded: sender.is_some(), age, resolves_duplicates: true };
                match atomic(&put.request.namespace) {
                    Some(atomic) => atomic.put(put, scope, timed(Stage::PutQuorum, reply_with(Reply::Put, respond))),
                    None if view.awaits_sibling_count(&put.request.namespace) && conversion::may_add_sibling(&put) => {
                        respond(Err(conversion::in_progress(&put.request.namespace)), &scope);
                    }
                    None => dynamomini_coordinator::put(coordinator, put, scope, reply_with(Reply::Put, respond)),
                }
            }
            Normalized::Other(Request::Get(get)) => match atomic(&get.namespace) {
                Some(atomic) => atomic.get(get, scope, timed(Stage::GetQuorum, reply_with(Reply::Get, respond))),
                None => dynamomini_coordinator::get(coordinator, get, scope, reply_with(Reply::Get, respond)),
            },
            Normalized::Other(Request::Transact(request)) => {
                let stage = if request.is_write() { Stage::PutQuorum } else { Stage::GetQuorum };
                self.0.atomic.transact(request, scope, timed(stage, reply_with(Reply::Transact, respond)));
            }
            Normalized::Other(Request::Modify(request)) => {
                self.modify(request, scope, timed(Stage::PutQuorum, reply_with(Reply::Modify, respond)));
            }
            // An operation from another node bypasses the sequencer. It began before the namespace became atomic.
            Normalized::Other(Request::Submit(submission)) => {
                let respond = timed(Stage::PutQuorum, reply_with(Reply::Applied, respond));
                match atomic(&submission.namespace).filter(|_| sender.is_none()) {
                    Some(atomic) => atomic.command(submission, scope, respond),
                    None => {
                        let submitter = sender.map_or(consensus::Submitter::Local, consensus::Submitter::Peer);
                        consensus::run(coordinator, submission, submitter, scope, respond);
                    }
                }
            }
            _ => {
                respond(Err(ServeError::Internal("the coordinator has no handler for the request".to_owned())), &scope)
            }
        }
    }

    /// Passes a request to its handler. The futures of rare requests are boxed, because this function's future would
    /// otherwise be as large as the largest of them.
    pub(super) async fn reply(
        &self,
        caller: Caller<'_>,
        request: Request,
        scope: RequestScope<'_>,
    ) -> Result<Reply, ServeError> {
        let core = &self.0;
        let from = caller.identity;
        let request = match request.normalize() {
            Normalized::Other(request) if !request.is_coordinated() => request,
            request @ (Normalized::Write(_) | Normalized::Other(_)) => {
                return scope.wait_for(|scope, respond| self.start(caller, request, scope, respond)).await;
            }
            Normalized::Merge { writes, traces, reports_uncovered } => {
                let _spans = merge::spans(caller.label, traces);
                let outcomes = Box::pin(merge::merge(&core.coordinator, from, writes)).await;
                return Ok(match reports_uncovered {
                    true => Reply::Replaced(outcomes),
                    false => Reply::Apply(outcomes.into_iter().map(|outcome| outcome.map(drop)).collect()),
                });
            }
            Normalized::Fetch { keys, digest_only, confirmed, header_only } => {
                return self.fetch(keys, FetchOptions { digest_only, confirmed, header_only }, scope.deadline).await;
            }
        };

        match request {
            Request::FetchSmall { key, confirmed } => self.fetch_small(key, confirmed, scope.deadline).await,
            Request::Scan(scan) => Box::pin(self.scan(caller, scan, scope)).await,
            Request::Range(range) => Box::pin(self.range(range, scope)).await,
            Request::Count(count) => Box::pin(self.count(count, scope)).await,
            Request::PartitionCounts(request) => Box::pin(self.partition_counts(request, scope.deadline)).await,
            Request::PartitionChecksums(namespace, partitions) => {
                partition_checksums(core, &namespace, &partitions, scope.deadline).await.map(Reply::PartitionChecksums)
            }
            Request::DirectGet(get) => Box::pin(direct_get(&core.coordinator, get, scope)).await.map(Reply::DirectRead),
            Request::Duplicates(request) => {
                Box::pin(find_duplicates(&core.coordinator, request, scope)).await.map(Reply::Duplicates)
            }
            Request::Relay(relay) => Box::pin(pass_on(&core.coordinator, relay, scope)).await.map(Reply::Relayed),
            Request::View => Ok(crate::watch::view_reply(&core.view())),
            Request::Watch { digest } => Box::pin(self.watch_view(caller, digest, scope.deadline)).await,
            Request::Changes(changes) => Box::pin(self.changes(caller, changes, scope)).await,
            Request::SharedPoll(poll) => Box::pin(self.shared_poll(caller, *poll, scope)).await,
            Request::EndPoll(id) => self.end_poll(caller, id),
            Request::Status => Ok(Reply::Status(Box::new(Box::pin(status::status_for(core, caller.identity)).await))),
            Request::WasReplaced { storage_key, request } => {
                core.replica.was_replaced(&core.locator.storage_key_of(storage_key)?, request).map(Reply::WasReplaced)
            }

            Request::Prepare(prepare) => {
                Box::pin(merge::prepare(&core.coordinator, caller, prepare, scope.deadline)).await.map(Reply::Prepared)
            }
            Request::Accept(proposals) => {
                Box::pin(merge::accept(core, caller, proposals, scope)).await.map(Reply::Votes)
            }
            Request::Fence(ballot) => Box::pin(core.replica.fence(ballot)).await.map(Reply::Fenced),
            Request::OpenPromises => Box::pin(core.replica.open_promises()).await.map(Reply::Fenced),
            Request::Reserve | Request::Release | Request::Reap | Request::Replace | Request::IsProgressing => {
                Err(ServeError::Invalid("this request is no longer supported".to_owned()))
            }
            request @ (Request::FetchPage(_)
            | Request::FetchLivePage(_)
            | Request::FetchPages(_)
            | Request::FetchRange(_)) => Box::pin(self.replica_page(request, scope.deadline)).await,
            Request::Gossip(request) => match from {
                Identity::Node(name) => Box::pin(gossip::serve(&core.gossip, name, request)).await.map(Reply::Gossip),
                other => Err(ServeError::Forbidden(format!("{other} is not a node"))),
            },
            Request::Members => Box::pin(status::members(core)).await.map(|report| Reply::Members(Box::new(report))),
            Request::Keys(order) => Box::pin(gossip::serve_keys(&core.gossip, order)).await.map(Reply::Keys),
            Request::Log(filters) => self.log(filters.as_deref()).map(Reply::Log),
            Request::Pubsub(request) => {
                Box::pin(core.pubsub.serve(from, request, scope.deadline)).await.map(Reply::Pubsub)
            }
            Request::Script(request) => Ok(Reply::Script(self.script(request))),
            Request::ClientList(query) => core.client_lister.serve(core, &query).map(Reply::ClientList),
            Request::ClientKill(filter) => Ok(Reply::ClientKill(core.client_lister.kill_on_node(&filter))),
            Request::Bundle(bundle) => Box::pin(self.bundle(caller, bundle, scope.deadline)).await,
            Request::Staged(request) => {
                Box::pin(dynamomini_atomic::serve_staged(&core.coordinator, request, scope)).await.map(|()| Reply::Done)
            }
            Request::PartitionRoots(namespace, partitions) => {
                dynamomini_atomic::serve_roots(core, &namespace, &partitions)
            }
            Request::Owner(query) => Box::pin(core.atomic.serve_query(query)).await.map(Reply::Owner),
            Request::IsFull => Ok(Reply::IsFull(core.replica.is_full())),
            Request::OpenStoreReserve(name) => Box::pin(core.open_reserve(&name)).await.map(Reply::StoreReserve),
            Request::MemoryLow => dynamomini_eviction::on_memory_low(core, from).map(|()| Reply::Done),
            Request::Clock if matches!(from, Identity::Node(_)) => Ok(Reply::Clock(core.env.host_ms())),
            Request::Clock => {
                core.env.time_bounds().map(|time| Reply::Clock(time.earliest_ms)).ok_or_else(ServeError::unknown_time)
            }
            Request::Drain => Box::pin(core.in_flight.drained()).map(|()| Ok(Reply::Done)).await,
            Request::IdleTimes(hashes) => core.replica.idle_times(&hashes).map(Reply::IdleTimes),
            Request::Layout(order) => Box::pin(self.layout(order, scope.deadline)).await,
            Request::Catalog(request) => {
                Box::pin(catalog::serve(core, from, request, scope.deadline)).await.map(Reply::Catalog)
            }
            Request::Tasks(request) => {
                Box::pin(tasks::serve(core, request, scope.deadline)).await.map(|report| Reply::Tasks(Box::new(report)))
            }
            Request::Examine(request) => Box::pin(examine::serve(core, request)).await.map(Reply::Examined),
            Request::Backup(request) => Box::pin(backup::serve(core, request, scope)).await.map(Reply::Backup),
            other => Box::pin(self.reply_for_repair(from, other)).await,
        }
    }

    /// Passes a request of anti-entropy, garbage collection or recovery to its handler.
    async fn reply_for_repair(&self, from: &Identity, request: Request) -> Result<Reply, ServeError> {
        let core = &self.0;
        match request {
            Request::SyncRoots(roots) => sync::responder::roots(&core.repairer, from, &roots).map(Reply::SyncRoots),
            Request::SyncSums(sums) => sync::responder::sums(&core.repairer, from, &sums).map(Reply::SyncSums),
            Request::SyncRecords(records) => {
                sync::responder::records(&core.repairer, from, records).await.map(Reply::SyncRecords)
            }
            Request::Gc(request) => gc::serve(&core.repairer, request).await.map(Reply::Gc),
            Request::Checkpoint(checkpoint) => {
                recovery::serve_checkpoint(&core.repairer, from, checkpoint).await.map(Reply::Checkpoint)
            }
            Request::ServedTrees(trees) => recovery::store_served_trees(core, from, trees).map(|()| Reply::Done),
            Request::Dropped(dropped) => core.replica.dropped(&core.view(), dropped).await.map(Reply::Dropped),
            Request::Repair(repair) => sync::repair(&core.repairer, repair).map(|done| Reply::Repair(Box::new(done))),
            other => Err(ServeError::Internal(format!("no handler for a {} request", other.label()))),
        }
    }

    fn script(&self, request: ScriptRequest) -> Option<Blob> {
        self.0.coordinator.interpreter.get()?.serve_script(request).map(Blob)
    }

    async fn bundle(&self, caller: Caller<'_>, bundle: Bundle, deadline: Instant) -> Result<Reply, ServeError> {
        let from = caller.identity;
        let Identity::Node(name) = from else { return Err(ServeError::Forbidden(format!("{from} is not a node"))) };
        // A bundle holds the commands of clients. Among the requests of nodes, it could crowd out the proposals and
        // records on which the bundles of other sequencers depend.
        let is_large = caller.bytes > limits::LANE_FRAME_MAX;
        let _admitted = if is_large { Some(self.0.client_admission.enter_unqueued(caller.bytes)?) } else { None };
        let reply = self.0.atomic.serve(bundle, ClusterHash::node_id(name), deadline).await?;
        Ok(Reply::Bundle(reply))
    }

    async fn layout(&self, request: LayoutRequest, deadline: Instant) -> Result<Reply, ServeError> {
        if let LayoutRequest::Change(requested) = &request
            && let Change::Copies { namespace, .. } = &requested.change
            && let (namespace, Some(site)) = namespace.split_site()
            && site.is_anchor()
        {
            let is_forced = requested.safety_override != SafetyOverride::Nothing;
            conversion::check_keys(self.0.clone(), namespace, is_forced, deadline).await?;
        }
        self.0.rebalancer.serve(request, deadline).await.map(Reply::Layout)
    }

    /// Sets the log filters if any are given, and returns the current ones.
    fn log(&self, filters: Option<&str>) -> Result<String, ServeError> {
        let host = &self.0.process.host;
        if let Some(filters) = filters {
            if filters.len() > limits::LOG_FILTER_MAX {
                let text = format!("log filters of {} bytes, the limit is {}", filters.len(), limits::LOG_FILTER_MAX);
                return Err(ServeError::Limit(text.into()));
            }

            host.set_log_filters(filters).map_err(ServeError::Invalid)?;
        }

        host.log_filters().map_err(ServeError::Invalid)
    }
}

/// Adapts a callback for a reply to one for the contents of that reply.
fn reply_with<T: 'static>(wrap: fn(T) -> Reply, respond: impl Respond<Reply>) -> impl Respond<T> {
    move |result: Result<T, ServeError>, scope: &OwnedScope| respond(result.map(wrap), scope)
}

/// Makes a callback record the time until it is called as a stage of its request.
fn timed<T: 'static>(stage: Stage, respond: impl Respond<T>) -> impl Respond<T> {
    let started = Instant::now();
    move |result: Result<T, ServeError>, scope: &OwnedScope| {
        scope.stages.record(stage, started.elapsed());
        respond(result, scope);
    }
}
