//! The first contact with the cluster: the checks of its view against the client's settings, and the background search of
//! a client that was built without waiting for a node.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use dynamomini_common::env::{Backoff, Env};
use dynamomini_model::types::{ClusterName, NodeName, Partitions, Site};
use dynamomini_placement::layout::Layout;
use dynamomini_placement::view::ClusterView;
use dynamomini_transport::NetError;
use dynamomini_wire::rpc::{ClusterInfo, Reply, Request, Traced};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until};

use crate::error::{ClientError, Unreachable, failure_reason};
use crate::route::{Routes, encode};

const LOG_TARGET: &str = "dynamomini::client::discovery";

/// Timeout for connecting to a seed and fetching its view.
pub(crate) const SEED_TIMEOUT: Duration = Duration::from_secs(3);
/// The bounds of the delay after an attempt at which no seed has supplied a view.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(1));

/// The settings that name parts of the cluster.
#[derive(Debug, Clone)]
pub(crate) struct Expected {
    pub(crate) cluster: Option<ClusterName>,
    pub(crate) pinned: Option<NodeName>,
    pub(crate) site: Option<Site>,
}

impl Expected {
    /// Rejects a cluster in which one of these names does not exist, because it is probably mistyped.
    pub(crate) fn check(&self, view: &ClusterView) -> Result<(), ClientError> {
        check_cluster(self.cluster.as_ref(), view.info())?;

        let members: BTreeSet<&str> = view.members().values().map(|member| member.name.as_str()).collect();
        if let Some(name) = self.pinned.as_ref().filter(|name| !members.contains(name.as_str())) {
            let members = Vec::from_iter(members).join(", ");
            return Err(ClientError::Config(format!("unknown node {name}; the cluster's members are {members}")));
        }

        let sites: BTreeSet<Site> = view.members().values().map(|member| member.zone.site()).collect();
        if let Some(site) = self.site.as_ref().filter(|site| !sites.contains(site)) {
            let sites = Vec::from_iter(sites.iter().map(Site::as_str)).join(", ");
            return Err(ClientError::Config(format!("unknown site {site}; the cluster's sites are {sites}")));
        }
        Ok(())
    }
}

/// Rejects the description of a cluster with another name.
pub(crate) fn check_cluster(expected: Option<&ClusterName>, info: &ClusterInfo) -> Result<(), ClientError> {
    match expected {
        Some(expected) if *expected != info.cluster => Err(ClientError::Config(format!(
            "node {} belongs to cluster {}, not {expected}; check the cluster name and the node addresses",
            info.node, info.cluster
        ))),
        _ => Ok(()),
    }
}

/// The search for the first view. Operations wait for it, so nothing is sent to a cluster that has not been checked.
#[derive(Debug)]
pub(crate) struct Discovery {
    expected: Expected,
    /// The view until then, which has the cluster's name but no members or namespaces.
    pub(crate) empty_view: Arc<ClusterView>,
    /// The result of the last attempt.
    error: Mutex<ClientError>,
}

impl Discovery {
    pub(crate) fn new(expected: Expected, seeds: &[String]) -> Result<Self, ClientError> {
        let Some(cluster) = expected.cluster.clone() else {
            let message = "connect_lazy needs the cluster's name; set it with ClientBuilder::cluster";
            return Err(ClientError::Config(message.to_owned()));
        };
        let info = ClusterInfo {
            cluster,
            partitions: Partitions::default(),
            members: Vec::new(),
            namespaces: Vec::new(),
            node: NodeName::new("unknown")?,
            layout: Layout::default(),
        };
        let empty_view = Arc::new(ClusterView::new(info.with_initial_layout())?);
        let tried = seeds.iter().map(|seed| (seed.clone(), "no response yet".to_owned())).collect();
        Ok(Self { expected, empty_view, error: Mutex::new(unreachable(tried)) })
    }

    /// Asks the seeds until one of them has supplied a view. Even a rejection is retried, because certificates are
    /// reloaded and names are resolved again.
    pub(crate) async fn run(&self, routes: &Routes, scope: &Env) {
        let mut rng = scope.rng("client-discovery");
        let mut backoff = Backoff::new(BACKOFF.0, BACKOFF.1);
        while let Err(error) = self.ask_seeds(routes, scope).await {
            let previous = std::mem::replace(&mut *self.error.lock(), error.clone());
            if !backoff.has_failed() || previous.kind() != error.kind() {
                tracing::warn!(target: LOG_TARGET, %error, "failed to connect to the cluster; will retry");
            }
            routes.changed.notify_waiters();
            routes.reset_seeds();
            sleep(backoff.next(&mut rng)).await;
        }
    }

    /// Asks all seeds at once, and installs the first view that passes the checks.
    async fn ask_seeds(&self, routes: &Routes, scope: &Env) -> Result<(), ClientError> {
        let request = &Traced::untraced(Request::View);
        let mut responses = FuturesUnordered::new();
        for seed in routes.seeds() {
            responses.push(async move {
                let response = seed.link.request(SEED_TIMEOUT, |frame| encode(request, frame)).await;
                (seed.label.clone(), response)
            });
        }

        let mut tried = Vec::new();
        let mut have_all_refused = true;
        let mut permanent_error = None;
        while let Some((seed, response)) = responses.next().await {
            have_all_refused &= matches!(response, Err(NetError::Refused { .. }));
            let installed = match response {
                Ok(response) => self.install(routes, scope, Reply::decode(&response).ok()).await,
                Err(error) => {
                    tried.push((seed, failure_reason(error)));
                    continue;
                }
            };
            match installed {
                Ok(()) => return Ok(()),
                Err(error) if error.is_retryable() => tried.push((seed, error.to_string())),
                Err(error) => permanent_error = Some(error),
            }
        }
        match permanent_error {
            Some(error) => Err(error),
            None if have_all_refused => Err(ClientError::Refused(tried)),
            None => Err(unreachable(tried)),
        }
    }

    async fn install(&self, routes: &Routes, scope: &Env, reply: Option<Reply>) -> Result<(), ClientError> {
        let (info, catalog) = match reply {
            Some(Reply::View(info, catalog)) => (info, catalog),
            Some(Reply::Error(error)) => return Err(error.into()),
            _ => {
                return Err(ClientError::Protocol("a seed sent no cluster view; upgrade it or this client".to_owned()));
            }
        };
        let view = scope.blocking(move || ClusterView::new(info)).await.ok_or(ClientError::Closed)??;
        self.expected.check(&view)?;
        routes.install_view(view.info().clone(), catalog).await.map(drop)
    }

    /// Waits until the client has a view. Fails at once if the last attempt has shown that waiting cannot help.
    pub(crate) async fn wait(&self, routes: &Routes, scope: &Env, deadline: Instant) -> Result<(), ClientError> {
        loop {
            // Register for notifications before reading the state, so that no change is missed.
            let mut changed = pin!(routes.changed.notified());
            changed.as_mut().enable();
            if routes.table().is_some() {
                return Ok(());
            }
            if scope.is_stopping() {
                return Err(ClientError::Closed);
            }
            let error = self.error.lock().clone();
            if !error.is_retryable() || Instant::now() >= deadline {
                return Err(error);
            }
            tokio::select! {
                biased;
                () = scope.stopped() => {}
                () = changed => {}
                () = sleep_until(deadline) => {}
            }
        }
    }
}

/// Returns the error of an operation that has waited for a view in vain, and has therefore sent nothing.
fn unreachable(tried: Vec<(String, String)>) -> ClientError {
    ClientError::Unreachable(Unreachable { timed_out: true, maybe: false, tried, trace: None })
}
