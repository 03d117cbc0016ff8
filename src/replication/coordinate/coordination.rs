//! What the keys of one put have in common at its coordinator: its terms, checked once, and its answer.
//!
//! The last [`Entry`](crate::replication::coordinate::entry::Entry) that ends answers the request, so nothing has to wait for them.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tracing::Span;

use crate::common::env::{Env, millis};
use crate::common::limits;
use crate::model::types::{ConflictPolicy, Copies, NamespacePolicy};
use crate::model::version::RequestId;
use crate::placement::view::ClusterView;
use crate::replication::coordinate::scope::{OwnedScope, RequestScope, Stages};
use crate::replication::coordinate::{Coordinator, Reader, needed, needed_to_write, policy};
use crate::replication::replica::Extent;
use crate::wire::rpc::{PutAck, PutItem, PutRequest, ServeError, Verb, WriteMode};

/// Items of one request of which the other owners are asked first at the same time.
const ASKING_AT_ONCE: usize = 16;

/// One outcome for each item, in order.
pub(crate) type Outcomes = Result<Vec<Result<PutAck, ServeError>>, ServeError>;

/// Takes the outcomes of a request, and how long its stages took. It is dropped instead if the node ends first.
pub(crate) type Answer = Box<dyn FnOnce(Outcomes, &Stages) + Send + Sync>;

/// What is to be written.
pub(crate) struct Put {
    pub(crate) request: PutRequest,
    pub(crate) mode: WriteMode,
    /// Whether another node sent the request here; it is not sent on again then.
    pub(crate) is_forwarded: bool,
    /// The time since the first copy of a retry was sent, if the client reports it.
    pub(crate) age: Option<Duration>,
    /// See [`Write::resolves_duplicates`](crate::wire::consensus::Write::resolves_duplicates).
    pub(crate) resolves_duplicates: bool,
    /// The kind of client.
    pub(crate) reader: Reader,
}

/// How the items of one request are to be written.
pub(super) struct Terms {
    pub(super) view: Arc<ClusterView>,
    pub(super) copies: Copies,
    /// Of those whom reads ask, and of the other owners while ownership changes.
    pub(super) needed: [u8; 2],
    pub(super) sloppy: bool,
    pub(super) policy: NamespacePolicy,
    /// What overwrites replace.
    pub(super) extent: Extent,
}

impl Terms {
    fn of(coordinator: &Coordinator, put: &Put, scope: RequestScope<'_>) -> Result<Self, ServeError> {
        let request = &put.request;
        let bytes = check_size(&request.items)?;

        let view = coordinator.view();
        let policy = policy(&view, &request.namespace)?.clone();
        let mut enough = needed_to_write(&view, &request.namespace, &policy, request.w)?;
        if request.w.is_none() && request.items.iter().any(|item| replaces_all(put.mode, item)) {
            // As many as reads ask: else there could be acknowledged writes that none of them has seen.
            let read = needed(&view, &policy, Verb::Read, None)?;
            enough = enough.map(|needed| needed.max(read));
        }

        Ok(Self {
            copies: view.copies(&request.namespace).unwrap_or(Copies::settled(policy.n)),
            needed: enough,
            sloppy: request.sloppy.unwrap_or(policy.sloppy),
            extent: extent(&coordinator.env, scope, longest_way(request.items.len(), bytes)),
            policy,
            view,
        })
    }

    /// Whether the last write wins over all that was there before it.
    pub(super) fn last_wins(&self) -> bool {
        self.policy.conflict == ConflictPolicy::LastWriteWins
    }
}

/// Refuses a request that is too large. Returns the bytes of its keys and values.
fn check_size(items: &[PutItem]) -> Result<usize, ServeError> {
    if items.len() > limits::BATCH_KEYS_MAX {
        let text = format!("{} keys in one request, the limit is {}", items.len(), limits::BATCH_KEYS_MAX);
        return Err(ServeError::Limit(text));
    }

    let bytes = |item: &PutItem| item.key.len() + item.value.as_ref().map_or(0, |value| value.len());
    let total: usize = items.iter().map(bytes).sum();
    // A single write has limits of its own, with errors that say more.
    if items.len() > 1 && total > limits::BATCH_BYTES_MAX {
        let most = limits::BATCH_BYTES_MAX;
        let text = format!("the keys and values of one request hold {total} bytes, the limit is {most}: send fewer");
        return Err(ServeError::Limit(text));
    }
    Ok(total)
}

/// Whether a write replaces all that there is. A delete that names nothing does, too: a tombstone beside the values
/// would delete none of them.
pub(super) fn replaces_all(mode: WriteMode, item: &PutItem) -> bool {
    let deletes_all = item.value.is_none() && item.context.is_empty();
    (mode.replaces || deletes_all) && item.condition.is_none()
}

/// What an overwrite replaces that may take this long until it is named here.
fn extent(env: &Env, scope: RequestScope<'_>, patience: Duration) -> Extent {
    let Some(sent) = scope.sent else { return Extent::ALL };
    let until_ms = (env.wall_ms() + millis(patience)).saturating_sub(millis(sent.elapsed()));
    Extent { until_ms, came_late: scope.arrived.saturating_duration_since(sent) > patience }
}

/// How long an overwrite may take until it is named, and still replace all there is. Clients that hear nothing send it
/// again after 15 to 60 ms, or after a second if it is large. That the key is then written anew, of which this node
/// does not hear, takes longer.
fn longest_way(items: usize, bytes: usize) -> Duration {
    let one = if bytes > limits::LANE_FRAME_MAX { Duration::from_secs(1) } else { Duration::from_millis(100) };
    let more = |count: usize, each: Duration| each * u32::try_from(count).unwrap_or(u32::MAX);
    one + more(items, Duration::from_millis(1)) + more(bytes, Duration::from_nanos(1_000))
}

/// What the entries of one request share.
pub(super) struct Coordination {
    pub(super) coordinator: Arc<Coordinator>,
    pub(super) terms: Terms,
    pub(super) is_forwarded: bool,
    /// Whether its sender says that there may be another copy of it.
    pub(super) is_repeated: bool,
    /// The time between the first copy of the request and this one.
    pub(super) age: Duration,
    pub(super) reader: Reader,
    pub(super) resolves_duplicates: bool,
    pub(super) mode: WriteMode,
    scope: OwnedScope,
    /// The request without its items.
    pub(super) head: PutRequest,
    /// Room for items of which the other owners are asked first.
    pub(super) asking: Semaphore,
    pub(super) span: Span,
    outcomes: Mutex<Vec<Option<Result<PutAck, ServeError>>>>,
    answer: Answer,
}

impl Coordination {
    /// Takes the items out of a request. `None` when it is refused as a whole, and answered so.
    pub(super) fn begin(
        coordinator: &Arc<Coordinator>,
        mut put: Put,
        scope: OwnedScope,
        answer: Answer,
    ) -> Option<(Arc<Self>, Vec<PutItem>)> {
        let terms = match Terms::of(coordinator, &put, scope.borrow()) {
            Ok(terms) => terms,
            Err(error) => {
                answer(Err(error), scope.borrow().stages);
                return None;
            }
        };

        let items = std::mem::take(&mut put.request.items);
        coordinator.meters.puts.count(items.len());
        let is_repeated = put.request.retry;
        // Its client may have sent it again, to another node.
        put.request.retry |= coordinator.gossip.recently_paused.is_set();
        put.request.sloppy = Some(terms.sloppy);

        let request = Arc::new(Self {
            coordinator: coordinator.clone(),
            terms,
            is_forwarded: put.is_forwarded,
            is_repeated,
            age: put.age.unwrap_or(if is_repeated { limits::RETRY_AGE_ASSUMED } else { Duration::ZERO }),
            reader: put.reader,
            resolves_duplicates: put.resolves_duplicates && !put.is_forwarded,
            mode: put.mode,
            scope,
            head: put.request,
            asking: Semaphore::new(ASKING_AT_ONCE),
            span: tracing::debug_span!("coordinate_put", keys = items.len()),
            outcomes: Mutex::new(items.iter().map(|_| None).collect()),
            answer,
        });
        Some((request, items))
    }

    pub(super) fn scope(&self) -> RequestScope<'_> {
        self.scope.borrow()
    }

    /// Keeps the outcome of an item for the answer.
    pub(super) fn note(&self, at: usize, outcome: Result<PutAck, ServeError>) {
        self.outcomes.lock()[at] = Some(outcome);
    }

    /// Answers, unless another entry is still under way.
    pub(super) fn release(self: Arc<Self>) {
        let Some(request) = Arc::into_inner(self) else { return };
        let outcomes = request.outcomes.into_inner();

        let broken = || Err(ServeError::Uncertain("the coordinator broke off in the middle of the write".to_owned()));
        let outcomes = outcomes.into_iter().map(|outcome| outcome.unwrap_or_else(broken)).collect();
        (request.answer)(Ok(outcomes), request.scope.borrow().stages);
    }

    /// The name of a write, with a note if another attempt may be under way: it may turn up late.
    pub(super) fn name(&self, item: &PutItem) -> RequestId {
        if self.head.retry { item.request.sent_twice() } else { item.request.plain() }
    }

    /// From when on a value is gone. That is one moment, fixed when the write was asked for, however long it was on its
    /// way. If it seems to have been longer than anybody waits for an answer, and this process did not stand still, its
    /// sender did: then its clock says nothing.
    pub(super) fn expires_at(&self, item: &PutItem) -> Option<u64> {
        self.mode.until.unwrap_or_else(|| {
            let ttl = item.ttl.or(self.terms.policy.ttl)?;
            let scope = self.scope();
            let patience = scope.deadline.saturating_duration_since(scope.arrived);
            let stood_still = &self.coordinator.gossip.recently_paused;
            let waited = scope.sent.map(|sent| sent.elapsed());
            let waited = waited.filter(|waited| *waited <= patience || stood_still.is_set());
            let asked_ms = self.coordinator.env.wall_ms().saturating_sub(millis(waited.unwrap_or_default()));
            Some(asked_ms.saturating_add(millis(ttl)))
        })
    }
}
