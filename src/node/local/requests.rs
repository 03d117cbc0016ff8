//! Reads, writes, scans and commands in ordinary namespaces, and their rate limits.

use bytes::Bytes;
use dynamomini_common::env::millis;
use dynamomini_coordinator::consensus;
use dynamomini_model::types::{Bucket, Consistency, Namespace};
use dynamomini_replica::stopped_midway;
use dynamomini_wire::command::CommandRequest;
use dynamomini_wire::consensus::Applied;
use dynamomini_wire::error::{ServeError, Verb};
use dynamomini_wire::properties::PAGE_COST;
use dynamomini_wire::rpc::{
    CountReply, CountRequest, GetRequest, KeyRead, PutAck, PutRequest, Reply, Request, ScanReply, ScanRequest, Traced,
    WriteMode,
};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::local::{LocalClient, Principal, into_error};
use crate::rate_limit::{Receipt, Usage};

impl LocalClient {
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
        let core = self.core();
        let admitted = core.rate_limiter.admit(&principal.identity, &demands);
        admitted.inspect_err(|_| core.meters.rate_limited_commands.increment())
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

    /// Returns the bucket of a key. Scans proceed bucket by bucket.
    pub fn bucket(&self, namespace: &Namespace, key: &[u8]) -> Bucket {
        let core = self.core();
        core.locator.buckets().bucket_of(core.view().place(namespace, key).0)
    }

    /// Returns the number of buckets.
    pub fn buckets(&self) -> u32 {
        self.core().locator.buckets().count()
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
}
