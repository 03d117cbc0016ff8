//! Bootstraps the cluster description on a node whose configuration has no member list. The description is fetched from
//! the seeds and cached on disk.
//!
//! The description lists the nodes that own data. A node that is not listed takes part in gossip, but owns no data.

use std::io;
use std::path::Path;
use std::time::Duration;

use dynamomini_common::env::{Backoff, Env};
use dynamomini_common::limits;
use dynamomini_common::state_file::StateFile;
use dynamomini_model::types::{ClusterName, NodeName};
use dynamomini_transport::{Endpoint, Expect, link};
use dynamomini_wire::rpc::{ClusterInfo, Reply, Request, Traced};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// Timeout for connecting to one address. The request that is then sent on the connection has the same timeout.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// Time to wait for the seeds before falling back to the cached description.
const CACHE_FALLBACK_TIMEOUT: Duration = Duration::from_secs(3);
/// Initial and maximum backoff between rounds of attempts.
const RETRY_BACKOFF: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(5));
/// A failure to reach the seeds is not reported until the retry backoff has grown to this length.
const REPORT_AFTER_BACKOFF: Duration = Duration::from_millis(800);

/// A failure to obtain the cluster description.
#[derive(Debug, thiserror::Error)]
pub enum BootstrapError {
    /// The cache file cannot be read or written.
    #[error("failed to access the cached cluster description in the data directory: {0}")]
    Cache(#[from] io::Error),
    /// No seeds are configured and nothing is cached, or the node shut down before a seed responded.
    #[error("neither [[members]] nor cluster.seeds is set: list the members, or set at least one seed")]
    NoSeeds,
    /// A seed belongs to another cluster.
    #[error("the node at {0} belongs to cluster {1}, not {2}: correct cluster.seeds or cluster.name")]
    WrongCluster(String, ClusterName, ClusterName),
}

/// The on-disk cache of the cluster description.
#[derive(Debug)]
pub struct Bootstrap {
    file: StateFile,
    cluster: ClusterName,
    node: NodeName,
}

impl Bootstrap {
    /// Creates a handle to the cache of `node` in `data_dir`.
    pub fn new(data_dir: &Path, cluster: &ClusterName, node: &NodeName) -> Self {
        let file = StateFile::new(data_dir, "founding", b"DMFOUND1");
        Self { file, cluster: cluster.clone(), node: node.clone() }
    }

    /// Saves a description. If the same description is already cached, nothing is written. A node can therefore restart
    /// with an unchanged description even if its disk is full.
    ///
    /// # Errors
    /// Fails if the file cannot be read or written.
    pub fn save(&self, info: &ClusterInfo) -> Result<(), BootstrapError> {
        let body = postcard::to_stdvec(info).map_err(io::Error::other)?;
        if self.file.load()?.is_some_and(|cached| cached == body) {
            return Ok(());
        }
        Ok(self.file.save(&body)?)
    }

    /// Returns the cached description, if there is one for this node.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    pub fn load(&self) -> Result<Option<ClusterInfo>, BootstrapError> {
        let info: Option<ClusterInfo> = self.file.load_value()?;
        Ok(info.filter(|info| info.cluster == self.cluster && info.node == self.node))
    }

    /// Fetches the description from the seeds. If no seed responds within `CACHE_FALLBACK_TIMEOUT`, returns the cached
    /// description. If nothing is cached, retries indefinitely. While it waits, this method sends the reason for the
    /// delay to `reasons` whenever the reason changes.
    ///
    /// # Errors
    /// Fails if there are no seeds and no cached description, if a seed belongs to another cluster, or if the cache
    /// file cannot be read.
    pub async fn fetch(
        &self,
        endpoint: &Endpoint,
        seeds: &[String],
        env: &Env,
        reasons: mpsc::Sender<String>,
    ) -> Result<ClusterInfo, BootstrapError> {
        let cached = self.load()?;
        if seeds.is_empty() {
            return cached.ok_or(BootstrapError::NoSeeds);
        }

        let fetching = self.poll_seeds(endpoint, seeds, env, &reasons);
        let fetched = match cached {
            Some(cached) => match timeout(CACHE_FALLBACK_TIMEOUT, fetching).await {
                Ok(fetched) => fetched?,
                Err(_) => {
                    tracing::warn!("no seed responded; using the cached cluster description");
                    return Ok(cached);
                }
            },
            None => fetching.await?,
        };

        if let Err(error) = self.save(&fetched) {
            tracing::warn!(%error, "failed to cache the cluster description; the next start will need a seed again");
        }
        Ok(fetched)
    }

    async fn poll_seeds(
        &self,
        endpoint: &Endpoint,
        seeds: &[String],
        env: &Env,
        reasons: &mpsc::Sender<String>,
    ) -> Result<ClusterInfo, BootstrapError> {
        let mut backoff = Backoff::new(RETRY_BACKOFF.0, RETRY_BACKOFF.1);
        let mut rng = env.rng("founding");
        let mut reported = String::new();

        loop {
            let mut failures = Vec::new();
            for seed in seeds.iter().take(limits::SEEDS_MAX) {
                let addresses = link::resolve(seed).await.unwrap_or_else(|error| {
                    failures.push(format!("{seed}: {error}"));
                    Vec::new()
                });

                for address in addresses.into_iter().take(limits::ADDRESSES_MAX) {
                    match request_cluster_info(endpoint, address).await {
                        Ok(info) if info.cluster != self.cluster => {
                            return Err(BootstrapError::WrongCluster(seed.clone(), info.cluster, self.cluster.clone()));
                        }
                        Ok(info) => return Ok(ClusterInfo { node: self.node.clone(), ..info }),
                        Err(reason) => failures.push(format!("{seed}: {reason}")),
                    }
                }
            }

            failures.dedup();
            let reason = format!("waiting for a seed to provide the cluster description: {}", failures.join("; "));
            // Early failures are normal when nodes start together, so they are not reported.
            if backoff.max_delay() >= REPORT_AFTER_BACKOFF
                && reason != reported
                && reasons.try_send(reason.clone()).is_ok()
            {
                reported = reason;
            }

            if env.is_stopping() {
                return Err(BootstrapError::NoSeeds);
            }
            sleep(backoff.next(&mut rng)).await;
        }
    }
}

async fn request_cluster_info(endpoint: &Endpoint, address: std::net::SocketAddr) -> Result<ClusterInfo, String> {
    let deadline = Instant::now() + REQUEST_TIMEOUT;
    let connecting = timeout_at(deadline, endpoint.connect(address, &Expect::AnyNode, 1)).await;
    let connection = connecting.map_err(|_| "connection timed out".to_owned())?.map_err(|error| error.to_string())?;

    let response = connection.request(REQUEST_TIMEOUT, |frame| Traced::untraced(Request::View).append_to(frame)).await;
    connection.close();
    match Reply::decode(&response.map_err(|error| error.to_string())?) {
        Ok(Reply::View(info, _)) => Ok(info),
        Ok(Reply::Error(error)) => Err(error.to_string()),
        Ok(_) => Err("unexpected response type".to_owned()),
        Err(error) => Err(error.to_string()),
    }
}
