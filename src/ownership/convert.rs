//! Makes the namespaces atomic that a configuration file declares so.
//!
//! The initial layout is computed from each node's own file, so it cannot list them: after an edit of the files, nodes
//! would disagree on whether a namespace is atomic. The members agree on an ownership change instead.
//!
//! # The conversion
//!
//! Requests wait in the last stage of that change, until every member has finished its ordinary requests. A request
//! that began under an earlier layout is rejected instead, because the change waits for it.
//!
//! Unless the catalog records that the conversion was forced, it must not discard siblings. A count at the time of the
//! request cannot ensure that, so coordinators reject the writes that could add a sibling during the `copying` stage.
//! At the end of that stage, the leader waits for the older hints, and then merges the keys of all owners that are up.
//! If it finds siblings, it takes the conversion out of the change.
//!
//! A record from before the conversion has no change number, so the first transaction that reads it writes it again
//! with one. The new causal context does not cover the earlier versions, so sessions and rollback detection treat every
//! change as newer than any version from before the conversion.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use dynamomini_common::env::{Backoff, pause, track};
use dynamomini_model::types::Namespace;
use dynamomini_placement::anchor;
use dynamomini_placement::catalog::Proposal;
use dynamomini_placement::plan::Shortage;
use dynamomini_placement::view::ClusterView;
use dynamomini_wire::error::ServeError;
use futures_util::future::BoxFuture;
use tokio::time::Instant;

use crate::{Rebalancer, capacity, propose, wait_for_change};

/// The bounds of the delay between two attempts.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(2));
/// The timeout of one attempt, which needs the approval of a majority of the voters.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The interval at which a conversion that does not fit is checked again.
const RECHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Checks before a deadline that the keys of a namespace allow its conversion.
pub type KeyCheck = Box<dyn Fn(Namespace, Instant) -> BoxFuture<'static, Result<(), ServeError>> + Send + Sync>;

/// Counts the siblings of a namespace in which no new ones can arise. Fails with [`ServeError::Invalid`] if there are any.
pub type FinalCheck = Box<dyn Fn(Namespace) -> BoxFuture<'static, Result<(), ServeError>> + Send + Sync>;

/// Proposes the change until the namespaces are atomic, or until the catalog has replaced their configuration.
pub fn run(
    rebalancer: Arc<Rebalancer>,
    namespaces: BTreeSet<Namespace>,
    check_keys: KeyCheck,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let (mut backoff, mut rng) = (Backoff::new(BACKOFF.0, BACKOFF.1), rebalancer.env.rng("ownership/convert"));
        loop {
            pause(backoff.next(&mut rng)).await;
            let view = rebalancer.view();
            let is_ordinary =
                |namespace: &&Namespace| !view.is_atomic(namespace) && !view.catalog().overrides(namespace);
            let mut ordinary = namespaces.iter().filter(is_ordinary).peekable();
            if ordinary.peek().is_none() {
                return;
            }
            let Some(namespace) = ordinary.find(|namespace| !view.layout().last_placement().is_atomic(namespace))
            else {
                continue;
            };

            let checked = check_keys(namespace.clone(), Instant::now() + TIMEOUT).await;
            if let Err(error) = &checked {
                track("make a namespace atomic", namespace.as_str(), &checked);
                if matches!(error, ServeError::Invalid(_)) {
                    tracing::error!(%error, "cannot convert the namespace; remove the setting `atomic` to use it again");
                    wait_for_change(&rebalancer, &view, RECHECK_INTERVAL).await;
                }
                continue;
            }

            let change = anchor::make_atomic(view.info(), view.layout(), namespace);
            let shortages = capacity::shortages(&rebalancer, &change, Instant::now() + TIMEOUT).await;
            if !shortages.is_empty() {
                let reason = Shortage::describe_all(&shortages);
                tracing::warn!(
                    %namespace,
                    reason,
                    "the namespace does not fit on its atomic owners; will retry, or run `dynamomini namespace set \
                     {namespace} --atomic true --force`"
                );
                track("make a namespace atomic", namespace.as_str(), &Err::<(), _>(reason));
                wait_for_change(&rebalancer, &view, RECHECK_INTERVAL).await;
                continue;
            }

            let convert = |view: &ClusterView| {
                anchor::make_atomic(view.info(), view.layout(), namespace).apply(view.layout()).map(Proposal::from)
            };
            // Another node may have made the same change first.
            match propose::change(&rebalancer, &change, convert, Instant::now() + TIMEOUT).await {
                Err(_) if rebalancer.view().layout().last_placement().is_atomic(namespace) => {}
                result => track("make a namespace atomic", namespace.as_str(), &result),
            }
        }
    })
}
