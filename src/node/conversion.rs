//! Checks the keys of a namespace before it becomes atomic or last-write-wins.
//!
//! Both kinds keep one value per key, so the change is rejected while keys have siblings, unless it is forced. A
//! conversion to atomic takes time and cannot be undone. Its siblings are therefore counted twice: briefly when it is
//! requested, and completely before its last stage, while no new ones can arise.
//!
//! A conversion is also rejected while there are keys with the reserved prefix. A store may hold such keys from before the
//! prefix was reserved, and an atomic namespace would take them for its own records.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use dynamomini_common::escape::join;
use dynamomini_coordinator::ClientPut;
use dynamomini_coordinator::scan::PageEnd;
use dynamomini_coordinator::scope::{RequestScope, StageTimings};
use dynamomini_membership::members::peers::{CallOptions, unexpected};
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::internal_key;
use dynamomini_model::types::{Consistency, Namespace, NodeId, NodeName, TraceId};
use dynamomini_placement::view::{Atomicity, ClusterView};
use dynamomini_wire::blob::Blob;
use dynamomini_wire::catalog::SiblingCount;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::hints::HintsFor;
use dynamomini_wire::rpc::{Reply, Request, ScanCursor, ScanReply, ScanRequest};
use futures_util::future::{BoxFuture, try_join_all};
use tokio::time::{Instant, sleep, timeout};

use crate::conflict_changes::keeps_siblings;
use crate::core::Core;

/// The time for which a request for a conversion counts siblings.
const FIRST_COUNT_TIME: Duration = Duration::from_secs(5);
/// The timeout for each step of the final count: the delivery of the hints, or one page of keys.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// The interval at which the members are asked for their hints.
const HINT_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Fails if the keys of an ordinary namespace prevent its conversion, or if that cannot be determined.
pub(crate) fn check_keys(
    core: Arc<Core>,
    namespace: Namespace,
    force: bool,
    deadline: Instant,
) -> BoxFuture<'static, Result<(), ServeError>> {
    Box::pin(async move {
        check_reserved_keys(&core, &namespace, deadline).await?;
        if force || !keeps_siblings(&core.view(), &namespace) {
            return Ok(());
        }
        let time = FIRST_COUNT_TIME.min(deadline.saturating_duration_since(Instant::now()) / 4);
        // This count only rejects the request early. If it fails, the final count decides.
        match timeout(2 * time, count_siblings(&core, &namespace, Some(Instant::now() + time))).await {
            Ok(Ok(count)) => return reject(&count, &namespace),
            Ok(Err(error)) => tracing::info!(%namespace, %error, "failed to count the siblings; will retry later"),
            Err(_) => tracing::info!(%namespace, "timed out counting the siblings; will retry later"),
        }
        Ok(())
    })
}

/// Counts all siblings of a namespace, however long that takes. The error is [`ServeError::Invalid`] only if there are any.
pub(crate) fn check_final(core: Arc<Core>, namespace: Namespace) -> BoxFuture<'static, Result<(), ServeError>> {
    Box::pin(async move {
        wait_for_hints(&core).await?;
        let count = count_siblings(&core, &namespace, None).await;
        reject(&count.map_err(|error| ServeError::Unavailable(error.to_string().into()))?, &namespace)
    })
}

/// Fails unless a namespace is known to have no siblings that last-write-wins would hide.
pub(crate) fn check_last_write_wins<'a>(
    core: &'a Core,
    namespace: &'a Namespace,
    deadline: Instant,
) -> BoxFuture<'a, Result<(), ServeError>> {
    Box::pin(async move {
        if !keeps_siblings(&core.view(), namespace) {
            return Ok(());
        }
        // The rest of the time is for the change itself.
        let until = deadline - deadline.saturating_duration_since(Instant::now()) / 4;
        wait_for_hints(core).await?;
        let count = count_siblings(core, namespace, Some(until)).await?;
        reject(&count, namespace)?;
        if count.is_partial {
            return Err(ServeError::Limit(format!(
                "namespace {namespace} is too large to count its siblings within the timeout; raise the timeout, or \
                 discard any siblings by repeating the command with --force"
            ).into()));
        }
        Ok(())
    })
}

/// Checks whether a write can leave a key with more values than it had.
pub(crate) fn may_add_sibling(put: &ClientPut) -> bool {
    !put.mode.replaces && put.request.items.iter().any(|item| item.value.is_some() && item.condition.is_none())
}

/// Returns the error for a request that can be repeated once a conversion has ended.
pub(crate) fn in_progress(namespace: &Namespace) -> ServeError {
    ServeError::Unavailable(format!("namespace {namespace} is becoming atomic").into())
}

fn reject(count: &SiblingCount, namespace: &Namespace) -> Result<(), ServeError> {
    count.objection(namespace).map_or(Ok(()), |text| Err(ServeError::Invalid(text)))
}

async fn check_reserved_keys(core: &Core, namespace: &Namespace, deadline: Instant) -> Result<(), ServeError> {
    let mut cursor = None;
    loop {
        let view = core.view();
        if view.policy(namespace).is_none() || view.atomicity(namespace) != Atomicity::Ordinary {
            return Ok(());
        }

        let page = list_keys(core, namespace, internal_key::PREFIX, cursor, Consistency::Quorum, deadline).await?;
        if let Some((key, _)) = page.items.first() {
            return Err(ServeError::Invalid(format!(
                "namespace {namespace} cannot become atomic while it has keys that start with '{}', such as '{}'; \
                 delete them first",
                internal_key::PREFIX.escape_ascii(),
                key.escape_ascii()
            )));
        }
        cursor = page.next;
        if cursor.is_none() {
            return Ok(());
        }
    }
}

/// Counts the keys with siblings, and stops early at `until`.
async fn count_siblings(
    core: &Core,
    namespace: &Namespace,
    until: Option<Instant>,
) -> Result<SiblingCount, ServeError> {
    let mut count = SiblingCount::default();
    let mut cursor = None;
    loop {
        // Each sibling may be on another owner, so the records of all owners are merged, except for those that are down.
        // While a member is down, a scan also asks the owners that this level does not require.
        let view = core.view();
        let replicas = view.policy(namespace).map_or(1, |policy| policy.n);
        let down = view.others().filter(|member| !is_up(core, &view, *member)).count();
        let up = replicas.saturating_sub(u8::try_from(down).unwrap_or(u8::MAX));
        let level = Consistency::Count(up.max(replicas / 2 + 1));

        let page = list_keys(core, namespace, b"", cursor, level, Instant::now() + STEP_TIMEOUT).await?;
        for (key, found) in &page.items {
            count.add(key, found.siblings.len());
        }
        cursor = page.next;
        if cursor.is_none() || until.is_some_and(|until| Instant::now() >= until) {
            count.is_partial = cursor.is_some();
            return Ok(count);
        }
    }
}

async fn list_keys(
    core: &Core,
    namespace: &Namespace,
    prefix: &'static [u8],
    cursor: Option<ScanCursor>,
    level: Consistency,
    deadline: Instant,
) -> Result<ScanReply, ServeError> {
    let request = ScanRequest {
        namespace: namespace.clone(),
        prefix: Blob(Bytes::from_static(prefix)),
        cursor,
        limit: u32::MAX,
        r: Some(level),
        keys_only: true,
    };
    let stages = StageTimings::default();
    let work = core.in_flight.begin();
    let scope = RequestScope {
        trace: TraceId::NONE,
        arrived: Instant::now(),
        sent: None,
        deadline,
        layout: core.view().version(),
        stages: &stages,
        work: &work,
    };
    let wall_ms = core.env.expiry_ms();
    dynamomini_coordinator::scan(&core.coordinator, request, PageEnd::AtLimit, wall_ms, &|_| false, scope).await
}

fn is_up(core: &Core, view: &ClusterView, member: NodeId) -> bool {
    let peer = core.peer(member);
    member == core.id
        || !peer.state().is_absent() && !peer.is_storage_down() && !view.layout().is_dead(&view.name_of(member))
}

/// Waits until the members that are up have delivered their current hints to each other. Until then, a sibling may exist
/// only on fallback nodes, which a scan does not read. It also waits while several members are down, because those may be
/// acknowledging writes on the other side of a partition.
async fn wait_for_hints(core: &Core) -> Result<(), ServeError> {
    let began = Instant::now();
    loop {
        let view = core.view();
        let is_pending = |hints: &HintsFor| {
            let target = ClusterHash::node_id(&hints.name);
            hints.count + hints.marked > 0
                && Duration::from_millis(hints.oldest_ms) >= began.elapsed()
                && view.members().contains_key(&target)
                && is_up(core, &view, target)
        };
        let members: Vec<NodeId> = view.members().keys().copied().filter(|node| is_up(core, &view, *node)).collect();
        let reports = try_join_all(members.iter().map(|member| hints_of(core, *member))).await?;
        let has_pending = |(hints, is_counted): &(Vec<HintsFor>, bool)| !is_counted || hints.iter().any(is_pending);
        let down = view.others().filter(|node| !members.contains(node)).map(|node| view.name_of(node));
        let down: Vec<NodeName> = down.filter(|name| !view.layout().is_dead(name)).collect();
        let reason = match reports.iter().position(has_pending) {
            Some(holder) => format!("{} has undelivered hints, which may hold siblings", view.name_of(members[holder])),
            None if down.len() > 1 => format!("{} are down, and may hold siblings", join(down)),
            None => return Ok(()),
        };

        if began.elapsed() >= STEP_TIMEOUT {
            return Err(ServeError::Unavailable(reason.into()));
        }
        sleep(HINT_POLL_INTERVAL).await;
    }
}

/// Returns the hints that a member holds, and whether it has finished counting them.
async fn hints_of(core: &Core, member: NodeId) -> Result<(Vec<HintsFor>, bool), ServeError> {
    if member == core.id {
        return Ok(core.replica.hint_budget().report(core.id, &core.view(), core.env.wall_ms()));
    }
    let error = match core.peers.request(member, Request::Status, CallOptions::internal(STEP_TIMEOUT)).await {
        Ok(Reply::Status(status)) => return Ok((status.hints_for, status.hints_counted)),
        Ok(other) => unexpected(other),
        Err(error) => error,
    };
    let name = core.view().name_of(member);
    Err(ServeError::Unavailable(format!("failed to ask {name} for its hints: {}", error.reason.text).into()))
}
