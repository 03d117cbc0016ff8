//! Runs anti-entropy exchanges for the jobs that need particular trees synchronized now: catching up, recovery from
//! forgotten promises, garbage collection, the copy and cleanup tasks, and bucket hints.
//!
//! A job chooses a [`Purpose`], and decides which trees it needs and when to retry. The driver compares the roots,
//! reserves the partitions, limits the concurrency and records every failure for the job.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_common::env::run_concurrently;
use dynamomini_model::types::NodeId;
use dynamomini_wire::sync::{RootVerdict, TreeId, TreeRoot};
use futures_util::StreamExt;
use futures_util::future::{BoxFuture, join_all};
use rand::RngExt;
use tokio::time::{Instant, sleep};

use crate::sync::exchange::{Exchange, Purpose, SyncError};
use crate::{Repairer, limits};

/// The maximum number of concurrent exchanges for [`Purpose::Refill`] and [`Purpose::Prefill`]. Other passes run one exchange
/// at a time.
const REFILL_CONCURRENCY: usize = 16;
/// The headroom that each of those exchanges needs. Any page may end with a value of the maximum size.
const REFILL_EXCHANGE_BYTES: usize = 4 * limits::VALUE_MAX;
/// The random delay after a peer was busy, in round trips.
const BUSY_BACKOFF: Range<f64> = 0.0..2.0;

/// A hash tree, and one of its owners other than this node.
pub(crate) type Pair = (TreeId, NodeId);

/// Synchronizes one tree with one peer. On success, the peer has merged every record that this node held when the
/// exchange began. Unless the purpose is a handover, this node has also merged every record that the peer held.
pub fn sync_pair(
    repairer: &Arc<Repairer>,
    purpose: Purpose,
    (tree, peer): Pair,
) -> BoxFuture<'_, Result<(), SyncError>> {
    Box::pin(async move {
        let exchange = Exchange { repairer, peer, purpose };
        let mut backoff = None;
        let steps = async {
            let Some(_guard) = repairer.sync.locks.try_lock(tree.partition) else {
                coverage::reached(Branch::ExchangeCollided);
                return Err(SyncError::Local("another exchange of the partition is in progress".to_owned()));
            };
            let _work = repairer.in_flight.begin();

            let began = Instant::now();
            match exchange.compare_root(tree).await? {
                RootVerdict::Equal => Ok(()),
                RootVerdict::Differs => exchange.run(tree).await.map(drop),
                RootVerdict::NotOwner => Err(SyncError::Peer("the peer does not own the partition".to_owned())),
                RootVerdict::NotReady => {
                    backoff = Some(began.elapsed().mul_f64(repairer.sync.random(|rng| rng.random_range(BUSY_BACKOFF))));
                    Err(SyncError::Peer("one side is busy or has not built its hash tree yet".to_owned()))
                }
            }
        };

        let result = steps.await;
        exchange.track(tree, &result);
        // The peer may be busy because it is trying the same exchange. If both retried at a fixed interval, each would keep
        // finding the partition reserved by the other.
        if let Some(backoff) = backoff {
            sleep(backoff).await;
        }
        match result {
            Err(SyncError::Records(..)) if purpose.is_refill() => Ok(()),
            result => result,
        }
    })
}

/// Makes one pass over `pairs`, and returns those that are synchronized afterwards.
///
/// The pass first compares all roots, which takes one message for hundreds of trees. It then goes through the pairs
/// that were not found equal, in order, and runs an exchange for each pair that `select` accepts. `select` is called
/// just before the exchange would start. Its second argument is `true` if the roots are known to differ, and `false` if
/// they could not be compared, for example because a tree is being built.
pub(crate) async fn sync_pairs(
    repairer: &Arc<Repairer>,
    purpose: Purpose,
    pairs: Vec<Pair>,
    mut select: impl FnMut(Pair, bool) -> bool,
) -> BTreeSet<Pair> {
    let mut by_peer: BTreeMap<NodeId, Vec<TreeRoot>> = BTreeMap::new();
    for &(tree, peer) in &pairs {
        by_peer
            .entry(peer)
            .or_default()
            .extend(repairer.replica.current_root(tree).map(|root| TreeRoot { tree, root }));
    }
    let comparisons = by_peer.into_iter().map(|(peer, roots)| async move {
        let mut compared = Vec::new();
        for chunk in roots.chunks(limits::SYNC_ROOTS_MAX) {
            let Some(verdicts) = (Exchange { repairer, peer, purpose }).compare_roots(chunk).await else { break };
            compared.extend(chunk.iter().map(|root| (root.tree, peer)).zip(verdicts));
        }
        compared
    });
    let verdicts: BTreeMap<Pair, RootVerdict> = join_all(comparisons).await.into_iter().flatten().collect();
    let has_verdict = |pair: Pair, verdict: RootVerdict| verdicts.get(&pair) == Some(&verdict);

    let (equal, rest): (Vec<Pair>, Vec<Pair>) =
        pairs.into_iter().partition(|pair| has_verdict(*pair, RootVerdict::Equal));
    let exchanges = rest.into_iter().filter_map(|pair| {
        let exchange = async move { sync_pair(repairer, purpose, pair).await.ok().map(|()| pair) };
        select(pair, has_verdict(pair, RootVerdict::Differs)).then_some(exchange)
    });
    let concurrency = if purpose.is_refill() {
        let fitting = repairer.replica.headroom.spare() / REFILL_EXCHANGE_BYTES;
        fitting.clamp(limits::CONCURRENT_COPIES_MAX, REFILL_CONCURRENCY)
    } else {
        1
    };
    let exchanged: Vec<Option<Pair>> = run_concurrently(exchanges, concurrency).collect().await;
    equal.into_iter().chain(exchanged.into_iter().flatten()).collect()
}
