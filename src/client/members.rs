//! Keeps the cluster view up to date by long-polling one node at a time, and reports membership events to applications.
//!
//! Events about joins, leaves and changed members come from the cluster view that the nodes send. Events about whether
//! a node responds come from this client's own requests.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use dynamomini_common::env::{Backoff, Env};
use dynamomini_model::types::NodeName;
use dynamomini_wire::rpc::{MemberInfo, Reply, Request, Traced};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use rand::RngExt;
use tokio::time::{Instant, sleep};

use crate::choose::{NodeState, Strategy};
use crate::discovery::{Discovery, SEED_TIMEOUT};
use crate::order::{NodeOrder, Targets};
use crate::route::{Routes, encode};
use crate::target::Target;
use crate::{Client, limits};

const LOG_TARGET: &str = "dynamomini::client::members";

/// Initial backoff after a failed poll. The first poll is also delayed, so that short-lived clients never poll.
const BACKOFF: Duration = Duration::from_millis(500);
/// Maximum backoff after failed polls.
const BACKOFF_MAX: Duration = Duration::from_secs(10);
/// Extra time to wait for the response to a long poll, in addition to the time for which the node may hold the request.
const GRACE: Duration = Duration::from_secs(1);

/// Keeps the routes up to date until the scope stops. If there is no view yet, `discovery` fetches the first one.
pub(crate) async fn poll_view(routes: Arc<Routes>, discovery: Option<Arc<Discovery>>, scope: Env) {
    let work = async {
        if let Some(discovery) = discovery {
            discovery.run(&routes, &scope).await;
        }
        poll_view_forever(&routes, &scope).await;
    };
    scope.until_stopped(work).await;
}

async fn poll_view_forever(routes: &Routes, scope: &Env) {
    let mut rng = scope.rng("client-watch");
    let mut current: Option<Arc<Target>> = None;
    let mut backoff = Backoff::new(BACKOFF, BACKOFF_MAX);
    sleep(BACKOFF.mul_f64(rng.random_range(0.5..1.0))).await;

    loop {
        let node = current.take().filter(|target| target.state() == NodeState::Ready);
        let Some(node) = node.or_else(|| NodeOrder::new(routes, Targets::Any, Strategy::Cheapest).next()) else {
            return;
        };
        let started = Instant::now();
        let changed_view = tokio::select! {
            biased;
            changed_view = poll_once(routes, &node) => changed_view,
            () = until_suspect(routes, &node) => None,
        };

        // If the poll failed or immediately reported no change, back off and choose a node again. An immediate "no
        // change" means that the node is shutting down or at capacity. After any other result, keep polling the same
        // node.
        if changed_view.is_some_and(|changed| changed || started.elapsed() > BACKOFF) {
            current = Some(node);
            backoff.reset();
            continue;
        }

        // One failure is usually that of a single node. After several, all members may have moved to new addresses.
        if backoff.has_failed() && ask_seeds(routes).await {
            backoff.reset();
        }
        sleep(backoff.next(&mut rng)).await;
    }
}

/// Long-polls a node for a new cluster view. Returns whether the view changed, or `None` if the poll failed or returned
/// an unusable view.
async fn poll_once(routes: &Routes, node: &Target) -> Option<bool> {
    let digest = routes.table()?.view.digest();
    fetch_view(routes, node, Request::Watch { digest }, limits::WATCH_MAX + GRACE).await
}

/// Requests the cluster view from all seeds at once, and returns whether one of them had a new view.
async fn ask_seeds(routes: &Routes) -> bool {
    let seeds = routes.seeds();
    let mut responses: FuturesUnordered<_> =
        seeds.iter().map(|seed| fetch_view(routes, seed, Request::View, SEED_TIMEOUT)).collect();
    let mut has_changed = false;
    while !has_changed && let Some(response) = responses.next().await {
        has_changed = response == Some(true);
    }
    // Close the links, so that the next attempt resolves the seeds' names again.
    routes.reset_seeds();
    has_changed
}

/// Sends a request for the cluster view, and installs the result. Returns the same as [`poll_once`].
async fn fetch_view(routes: &Routes, node: &Target, request: Request, timeout: Duration) -> Option<bool> {
    let known = routes.table()?.view.clone();
    let request = Traced::untraced(request);
    let response = node.link.request(timeout, |frame| encode(&request, frame)).await.ok()?;
    let (info, catalog) = match Reply::decode(&response).ok()? {
        Reply::View(info, catalog) => (info, catalog),
        Reply::Unchanged => return Some(false),
        _ => return None,
    };

    if info.cluster != known.info().cluster {
        tracing::warn!(
            target: LOG_TARGET, node = %node.label, cluster = %info.cluster,
            "ignoring a view from a node of another cluster"
        );
        return None;
    }

    if info.layout.version < known.version() {
        // The node's view is older than the client's. Treat that as a failure and back off, because the node would
        // respond to every further poll immediately with the same old view.
        return None;
    }

    match routes.install_view(info, catalog).await {
        Ok(view) => Some(view.digest() != known.digest()),
        Err(error) => {
            tracing::warn!(
                target: LOG_TARGET, node = %node.label, %error,
                "failed to install cluster view; will retry"
            );
            None
        }
    }
}

async fn until_suspect(routes: &Routes, node: &Target) {
    loop {
        let mut notified = std::pin::pin!(routes.changed.notified());
        notified.as_mut().enable();
        if node.is_suspect() {
            return;
        }
        notified.await;
    }
}

/// A change in a member's state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MemberEvent {
    /// The node joined the cluster.
    Joined(NodeName),
    /// The node is no longer a member.
    Left(NodeName),
    /// The node's address, zone or weight changed.
    Changed(NodeName),
    /// The node failed to respond to this client, which now prefers other nodes.
    Silent(NodeName),
    /// The node responds to this client again.
    Answers(NodeName),
}

/// A subscription to membership events, created by [`Client::member_events`]. Events are not queued as they happen, but
/// are computed by comparing the current state with the previous state. Memory use is therefore bounded, but two
/// changes between calls to `next` may produce only one event, or no event if they cancel out.
#[derive(Debug)]
pub struct MemberEvents {
    client: Client,
    snapshot: BTreeMap<NodeName, (MemberInfo, bool)>,
    ready: VecDeque<MemberEvent>,
}

impl MemberEvents {
    pub(crate) fn new(client: Client) -> Self {
        let snapshot = member_states(&client);
        Self { client, snapshot, ready: VecDeque::new() }
    }

    /// Returns the next event, or `None` once the client is closed. This method is cancel-safe.
    pub async fn next(&mut self) -> Option<MemberEvent> {
        let routes = self.client.routes().clone();
        let scope = self.client.inner.scope.clone();

        loop {
            let mut notified = std::pin::pin!(routes.changed.notified());
            // Register for notifications before reading the state, so that no change is missed.
            notified.as_mut().enable();
            if let Some(event) = self.ready.pop_front() {
                return Some(event);
            }

            let current = member_states(&self.client);
            self.ready = difference(&self.snapshot, &current);
            self.snapshot = current;
            if self.ready.is_empty() {
                tokio::select! {
                    biased;
                    () = scope.stopped() => return None,
                    () = notified => {}
                }
            }
        }
    }
}

/// Returns the current members, each with whether it is suspect.
fn member_states(client: &Client) -> BTreeMap<NodeName, (MemberInfo, bool)> {
    let Some(table) = client.routes().table() else { return BTreeMap::new() };
    let suspect = |name| table.target_by_name(name).is_some_and(|target| target.is_suspect());
    let members = table.view.members().values();
    members.map(|member| (member.name.clone(), (member.clone(), suspect(&member.name)))).collect()
}

fn difference(
    before: &BTreeMap<NodeName, (MemberInfo, bool)>,
    after: &BTreeMap<NodeName, (MemberInfo, bool)>,
) -> VecDeque<MemberEvent> {
    let mut events = VecDeque::new();
    let removed = before.keys().filter(|name| !after.contains_key(*name));
    events.extend(removed.cloned().map(MemberEvent::Left));

    for (name, (info, suspect)) in after {
        match before.get(name) {
            None => events.push_back(MemberEvent::Joined(name.clone())),
            Some((previous, _)) if previous != info => events.push_back(MemberEvent::Changed(name.clone())),
            Some(_) => {}
        }

        match (before.get(name).is_some_and(|(_, suspect)| *suspect), suspect) {
            (false, true) => events.push_back(MemberEvent::Silent(name.clone())),
            (true, false) => events.push_back(MemberEvent::Answers(name.clone())),
            _ => {}
        }
    }
    events
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn difference_yields_member_events() {
        let name = |name: &str| NodeName::new(name).unwrap();
        let info = |node: &str, quic: &str| MemberInfo {
            name: name(node),
            quic: quic.to_owned(),
            zone: "z".parse().unwrap(),
            weight: 1,
        };
        let state = |members: &[(&str, &str, bool)]| -> BTreeMap<NodeName, (MemberInfo, bool)> {
            members.iter().map(|(node, quic, suspect)| (name(node), (info(node, quic), *suspect))).collect()
        };
        let before = state(&[("a", "1", false), ("b", "1", true), ("c", "1", false)]);
        let after = state(&[("b", "2", false), ("c", "1", true), ("d", "1", false)]);
        let events: Vec<MemberEvent> = difference(&before, &after).into();
        use MemberEvent::{Answers, Changed, Joined, Left, Silent};
        let expected = [Left(name("a")), Changed(name("b")), Answers(name("b")), Silent(name("c")), Joined(name("d"))];
        assert_eq!(events, expected);
        assert!(difference(&after, &after).is_empty());
    }
}
