//! What a coordinator asks the other owners of a key before it writes, where it may lack something: an earlier attempt
//! at the same write, what replaced that, or what its writer has seen.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, timeout_at};

use crate::membership::members::peers::{CallOptions, Peers};
use crate::model::types::NodeId;
use crate::model::version::RequestId;
use crate::replication::coordinate::scope::RequestScope;
use crate::replication::coordinate::{Coordinator, Fetch, are_enough, get};
use crate::replication::replica::Apply;
use crate::replication::replica::places::{Owners, key_ref};
use crate::replication::stats::Stage;
use crate::storage::StorageKey;
use crate::wire::rpc::{Fetched, Reply, Request};

/// Share of the time left that is spent on it.
const SHARE: u32 = 3;
/// How many times as long as enough answers took further ones are waited for.
const STRAGGLER_FACTOR: u32 = 3;
/// How long they are waited for at least; at most the time after which reads are hedged.
const STRAGGLER_GRACE: Duration = Duration::from_millis(5);

/// Merges into this replica what the other owners hold of a key, as far as they answer. Returns whether one of them
/// knows that this write of it was replaced. If its name says that it was sent twice, the question is their notice of
/// that.
pub(super) async fn learn(
    coordinator: &Arc<Coordinator>,
    storage_key: &StorageKey,
    request: Option<RequestId>,
    owners: Owners<'_>,
    needed: [u8; 2],
    scope: RequestScope<'_>,
) -> bool {
    // One that is silent, perhaps the reason for the retry, must leave time for the write itself.
    let now = Instant::now();
    let patience = (scope.deadline.saturating_duration_since(now) / SHARE).min(coordinator.patience.replica / 2);
    let until = scope.until(now + patience);

    let is_asked = |node: &NodeId| *node != coordinator.id && coordinator.peer(*node).is_connected();
    let asked = owners.all().into_iter().filter(is_asked).map(async |node| {
        let record = get::ask_replica(coordinator.clone(), node, storage_key.clone(), Fetch::RECORD, until);
        join(record, was_replaced(&coordinator.peers, node, storage_key, request, until)).await
    });
    let mut answers: FuturesUnordered<_> = asked.collect();

    let mut heard = vec![coordinator.id];
    let mut is_replaced = false;
    let mut give_up = now + patience;
    // What is missed is recognised later, by its request id: better a version too many for a while than a long wait.
    while let Ok(Some(((node, record), told))) = timeout_at(give_up, answers.next()).await {
        let why = match record.map(|found| found.fetched) {
            Ok(Fetched::Record(record)) => {
                let apply =
                    Apply { storage_key: storage_key.clone(), record: record.0, hints: Vec::new(), unsynced: false };
                match timeout_at(scope.deadline, coordinator.replica.apply(apply)).await {
                    Ok(applied) => applied.err().map(|error| error.to_string()),
                    Err(_) => Some("the storage is slow".to_owned()),
                }
            }
            Ok(_) => None,
            Err(error) => Some(error.reason),
        };
        if let Some(error) = &why {
            tracing::debug!(request = %scope.trace, %node, error, "could not learn what an owner holds before a write");
        }

        is_replaced |= told == Some(true);
        if why.is_none() && told.is_some() {
            heard.push(node);
        }

        if are_enough(owners, needed, |owner| heard.contains(owner)) {
            let grace = (now.elapsed() * STRAGGLER_FACTOR).max(STRAGGLER_GRACE);
            give_up = (now + patience).min(Instant::now() + grace.min(coordinator.patience.hedge));
        }
    }

    coordinator.passed(scope.stages, Stage::PutLearn, now);
    is_replaced
}

/// Whether a write was replaced, as this owner knows. One that speaks the first protocol only remembers nothing of
/// that.
async fn was_replaced(
    peers: &Peers,
    node: NodeId,
    storage_key: &StorageKey,
    request: Option<RequestId>,
    options: CallOptions,
) -> Option<bool> {
    let Some(request) = request.filter(|_| !peers.state(node).uses_first_protocol()) else { return Some(false) };
    let asked = Request::WasReplaced { slot: key_ref(storage_key), request };
    match peers.request(node, asked, options).await {
        Ok(Reply::WasReplaced(was_replaced)) => Some(was_replaced),
        _ => None,
    }
}
