//! The validated settings of one put request, which all of its keys share.

use std::sync::Arc;
use std::time::Duration;

use dynamomini_common::env::{Env, millis};
use dynamomini_model::types::{ConflictPolicy, Copies, NamespacePolicy};
use dynamomini_model::version::RequestId;
use dynamomini_placement::quorum::{Quorum, SiteMajorities};
use dynamomini_placement::view::ClusterView;
use dynamomini_replica::{OverwriteCutoff, stopped_midway};
use dynamomini_wire::error::{ServeError, Verb};
use dynamomini_wire::rpc::{PutAck, PutItem, PutRequest, WriteMode};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::scope::{OwnedScope, RequestScope, Respond};
use crate::shared::Shared;
use crate::{level, limits, policy, quorums};

/// The maximum number of keys that one request reads from the other owners at the same time.
const PEER_READ_CONCURRENCY: usize = 16;

/// A put request with its options.
pub struct ClientPut {
    pub request: PutRequest,
    pub mode: WriteMode,
    /// Whether another node forwarded the request. A request is forwarded at most once.
    pub is_forwarded: bool,
    /// For a retry, the time since the first attempt was sent, if the client reports it.
    pub age: Option<Duration>,
    /// See [`Write::resolves_duplicates`](dynamomini_wire::consensus::Write::resolves_duplicates).
    pub resolves_duplicates: bool,
}

/// The validated settings that apply to all items of a request.
pub struct PutSettings {
    pub(crate) view: Arc<ClusterView>,
    pub(crate) copies: Copies,
    /// Two write quorums. The first applies to the owners that serve reads. The second applies to the other set of
    /// owners during an ownership change.
    pub(crate) needed: [Quorum; 2],
    /// The per-site part of `needed`, in the form in which it is sent to a proposer.
    pub(crate) sites: SiteMajorities,
    pub(crate) sloppy: bool,
    pub policy: NamespacePolicy,
    /// The time limit that keeps a delayed overwrite from replacing versions written after the overwrite was sent.
    pub(crate) cutoff: OverwriteCutoff,
    /// The time from which TTLs count, or `None` if no item has one.
    ttl_start_ms: Option<u64>,
}

impl PutSettings {
    pub fn new(shared: &Shared, put: &ClientPut, scope: RequestScope<'_>) -> Result<Self, ServeError> {
        let request = &put.request;
        let bytes = check_size(&request.items)?;

        let view = shared.view();
        let policy = policy(&view, &request.namespace)?.clone();
        super::check_not_recreated(shared, &view, &request.namespace, scope)?;
        let sites_of = |verb, requested| SiteMajorities::of_level(level(&policy, verb, requested), view.local_site());
        let mut needed = quorums(&view, &request.namespace, Verb::Write, request.w)?;
        let mut sites = sites_of(Verb::Write, request.w);
        if request.w.is_none() && request.items.iter().any(|item| replaces_all(put.mode, item)) {
            // An overwrite must reach at least R replicas. With fewer, it could miss an acknowledged write that is
            // stored only on the remaining replicas.
            let read = quorums(&view, &request.namespace, Verb::Read, None)?;
            needed = [needed[0].and(read[0]), needed[1].and(read[1])];
            sites = sites.max(sites_of(Verb::Read, None));
        }

        let has_ttl = |item: &PutItem| item.value.is_some() && item.ttl.or(policy.ttl).is_some();
        let needs_time = put.mode.expires_at.is_none() && request.items.iter().any(has_ttl);
        let ttl_start_ms = needs_time.then(|| ttl_start_ms(&shared.env, scope)).transpose()?;

        Ok(Self {
            ttl_start_ms,
            copies: view.copies(&request.namespace).unwrap_or(Copies::settled(policy.n)),
            needed,
            sites,
            sloppy: request.sloppy.unwrap_or(policy.sloppy),
            cutoff: overwrite_cutoff(&shared.env, scope, max_overwrite_delay(request.items.len(), bytes)),
            policy,
            view,
        })
    }

    /// Checks whether the namespace uses last-write-wins.
    pub(crate) fn last_wins(&self) -> bool {
        self.policy.conflict == ConflictPolicy::LastWriteWins
    }
}

/// Returns the time at which the client sent the request, so that transit time does not extend a TTL.
fn ttl_start_ms(env: &Env, scope: RequestScope<'_>) -> Result<u64, ServeError> {
    let time = env.time_bounds().ok_or_else(ServeError::unknown_time)?;
    let waited = scope.sent.map_or(Duration::ZERO, |sent| sent.elapsed());
    Ok(time.latest_ms.saturating_sub(millis(waited)))
}

/// Rejects a request that is too large. Returns the total size of its keys and values.
fn check_size(items: &[PutItem]) -> Result<usize, ServeError> {
    if items.len() > limits::BATCH_KEYS_MAX {
        let text = format!("{} keys in one request, the limit is {}", items.len(), limits::BATCH_KEYS_MAX);
        return Err(ServeError::Limit(text.into()));
    }

    let bytes = |item: &PutItem| item.key.len() + item.value.as_ref().map_or(0, |value| value.len());
    let total: usize = items.iter().map(bytes).sum();
    // A single write is checked against its own limits, which give more specific errors.
    if items.len() > 1 && total > limits::BATCH_BYTES_MAX {
        let max = limits::BATCH_BYTES_MAX;
        let text =
            format!("the keys and values of this request total {total} bytes, the limit is {max}: send fewer keys");
        return Err(ServeError::Limit(text.into()));
    }
    Ok(total)
}

/// Checks whether a write replaces all versions. A delete without a context always replaces all versions, because its
/// tombstone would otherwise become a sibling of the existing values and delete nothing.
fn replaces_all(mode: WriteMode, item: &PutItem) -> bool {
    let deletes_all = item.value.is_none() && item.context.is_empty();
    (mode.replaces || deletes_all) && item.condition.is_none()
}

/// Returns the cutoff that limits which versions an overwrite replaces. The overwrite replaces all versions only if it
/// gets its dot within `max_delay` of being sent.
fn overwrite_cutoff(env: &Env, scope: RequestScope<'_>, max_delay: Duration) -> OverwriteCutoff {
    let Some(sent) = scope.sent else { return OverwriteCutoff::NONE };
    let until_ms = (env.wall_ms() + millis(max_delay)).saturating_sub(millis(sent.elapsed()));
    OverwriteCutoff { until_ms, arrived_late: scope.arrived.saturating_duration_since(sent) > max_delay }
}

/// Returns how long an overwrite may be delayed and still replace all versions. A client may complete a retry on
/// another node and then write the key again. The limit is meant to expire before that later write, so that a delayed
/// first attempt cannot replace the newer value. A client retries after 15 to 60 ms, or after a second for a large
/// request.
fn max_overwrite_delay(items: usize, bytes: usize) -> Duration {
    let base = if bytes > limits::LANE_FRAME_MAX { Duration::from_secs(1) } else { Duration::from_millis(100) };
    let scaled = |count: usize, each: Duration| each * u32::try_from(count).unwrap_or(u32::MAX);
    base + scaled(items, Duration::from_millis(1)) + scaled(bytes, Duration::from_nanos(1_000))
}

/// The state shared by the keys of one request.
pub struct PutContext {
    pub(crate) shared: Arc<Shared>,
    pub(crate) settings: PutSettings,
    pub(crate) is_forwarded: bool,
    /// Whether the sender flagged the request as a retry.
    pub(crate) is_retry: bool,
    /// The time between the first attempt and this one.
    pub(crate) age: Duration,
    pub(crate) resolves_duplicates: bool,
    pub(crate) mode: WriteMode,
    pub(crate) scope: OwnedScope,
    /// The request without its items.
    pub(crate) header: PutRequest,
    /// Limits the number of keys that are read from the other owners concurrently.
    pub(crate) peer_read_permits: Semaphore,
    results: Mutex<Results>,
}

/// The outcome of each item of a request, in order.
type Outcomes = Vec<Result<PutAck, ServeError>>;

/// The outcomes that are known so far.
struct Results {
    outcomes: Vec<Option<Result<PutAck, ServeError>>>,
    missing: usize,
    respond: Option<Box<dyn Respond<Outcomes>>>,
}

impl PutContext {
    /// Takes the items out of a request. `respond` is called when each of them has been passed to [`Self::finish`].
    pub fn new(
        shared: &Arc<Shared>,
        settings: PutSettings,
        mut put: ClientPut,
        scope: OwnedScope,
        respond: Box<dyn Respond<Outcomes>>,
    ) -> (Arc<Self>, Vec<PutItem>) {
        let items = std::mem::take(&mut put.request.items);
        shared.meters.puts.count(items.len());
        let is_retry = put.request.retry;
        // If this process was paused, the client may have retried on another node in the meantime.
        put.request.retry |= shared.gossip.recently_paused.is_set();
        put.request.sloppy = Some(settings.sloppy);

        let results = Results { outcomes: vec![None; items.len()], missing: items.len(), respond: Some(respond) };
        let request = Self {
            shared: shared.clone(),
            results: Mutex::new(results),
            settings,
            is_forwarded: put.is_forwarded,
            is_retry,
            age: put.age.unwrap_or(if is_retry { limits::RETRY_AGE_ASSUMED } else { Duration::ZERO }),
            resolves_duplicates: put.resolves_duplicates && !put.is_forwarded,
            mode: put.mode,
            scope,
            header: put.request,
            peer_read_permits: Semaphore::new(PEER_READ_CONCURRENCY),
        };
        (Arc::new(request), items)
    }

    /// Records the outcome of an item, and responds if it was the last one.
    pub fn finish(&self, index: usize, outcome: Result<PutAck, ServeError>) {
        let mut results = self.results.lock();
        debug_assert!(results.outcomes[index].is_none(), "an item has one outcome");
        results.outcomes[index] = Some(outcome);
        results.missing -= 1;
        if results.missing == 0
            && let Some(respond) = results.respond.take()
        {
            let outcomes = std::mem::take(&mut results.outcomes);
            drop(results);
            let known = |outcome: Option<_>| outcome.unwrap_or_else(|| Err(stopped_midway()));
            respond(Ok(outcomes.into_iter().map(known).collect()), &self.scope);
        }
    }

    /// Checks whether the client asked for an item to replace all versions.
    pub(crate) fn replaces_all(&self, item: &PutItem) -> bool {
        replaces_all(self.mode, item)
    }

    /// Returns the request ID of an item, with the retry flag if another attempt may exist.
    pub(crate) fn request_id(&self, item: &PutItem) -> RequestId {
        if self.header.retry { item.request.sent_twice() } else { item.request.without_retry_flag() }
    }

    /// Returns the expiry time of an item.
    pub(crate) fn expires_at(&self, item: &PutItem) -> Option<u64> {
        // A tombstone has no expiry. With one, it would look like an expired value that was stripped.
        item.value.as_ref()?;
        self.mode.expires_at.unwrap_or_else(|| {
            let ttl = item.ttl.or(self.settings.policy.ttl)?;
            Some(self.settings.ttl_start_ms?.saturating_add(millis(ttl)))
        })
    }
}
