//! Bootstraps the cluster description on a node whose configuration has no member list. The description is fetched from
//! the seeds and cached on disk.
//!
//! The description lists the data owners. A node that is not listed takes part in gossip, but owns no data.

use std::io;
use std::path::Path;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::common::env::{Backoff, Env};
use crate::common::limits;
use crate::membership::members::peers::encode;
use crate::model::types::{ClusterName, NodeName};
use crate::net::{Endpoint, Expect, link};
use crate::storage::StateFile;
use crate::wire::blob;
use crate::wire::rpc::{ClusterInfo, Reply, Request, Traced};

/// Timeout for connecting to one address, and for the request that follows.
const PATIENCE: Duration = Duration::from_secs(3);
/// Time to wait for the seeds before falling back to the cached description.
const NEWER: Duration = Duration::from_secs(3);
/// Initial and maximum backoff between rounds of attempts.
const PAUSE: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(5));
/// Backoff at which the failure to reach any seed is first reported.
const NEWS: Duration = Duration::from_millis(800);

/// A failure to obtain the cluster description.
#[derive(Debug, thiserror::Error)]
pub enum FoundingError {
    /// The cache file cannot be read or written.
    #[error("the description of the cluster in the data directory: {0}")]
    Kept(#[from] io::Error),
    /// No seeds are configured and nothing is cached, or the node shut down before a seed responded.
    #[error("neither [[members]] nor cluster.seeds is given: list the members, or name a node to learn them from")]
    NoSeeds,
    /// A seed belongs to another cluster.
    #[error("the node at {0} is of cluster {1}, not {2}: correct cluster.seeds or cluster.name")]
    Another(String, ClusterName, ClusterName),
}

/// The on-disk cache of the cluster description.
#[derive(Debug)]
pub struct Founding {
    file: StateFile,
    cluster: ClusterName,
    node: NodeName,
}

impl Founding {
    /// Creates a handle to the cache of `node` in `data_dir`.
    pub fn at(data_dir: &Path, cluster: &ClusterName, node: &NodeName) -> Self {
        let file = StateFile::new(data_dir, "founding", b"DMFOUND1");
        Self { file, cluster: cluster.clone(), node: node.clone() }
    }

    /// Saves a description. If the same description is already cached, nothing is written, so that a full disk does not
    /// cause a failure.
    ///
    /// # Errors
    /// Fails if the file cannot be read or written.
    pub fn keep(&self, info: &ClusterInfo) -> Result<(), FoundingError> {
        let body = postcard::to_stdvec(info).map_err(io::Error::other)?;
        if self.file.load()?.is_some_and(|kept| kept == body) {
            return Ok(());
        }
        Ok(self.file.save(&body)?)
    }

    fn kept(&self) -> Result<Option<ClusterInfo>, FoundingError> {
        let info: Option<ClusterInfo> = self.file.load_value()?;
        Ok(info.filter(|info| info.cluster == self.cluster && info.node == self.node))
    }

    /// Fetches the description from the seeds. Falls back to the cached description if they do not respond soon, and
    /// retries indefinitely if there is none. Sends the reason for the delay to `reasons` whenever it changes.
    ///
    /// # Errors
    /// Fails if there are no seeds and no cached description, if a seed belongs to another cluster, or if the cache
    /// file cannot be read.
    pub async fn learn_and_tell(
        &self,
        endpoint: &Endpoint,
        seeds: &[String],
        env: &Env,
        reasons: mpsc::Sender<String>,
    ) -> Result<ClusterInfo, FoundingError> {
        let kept = self.kept()?;
        if seeds.is_empty() {
            return kept.ok_or(FoundingError::NoSeeds);
        }

        let asking = self.ask_for_ever(endpoint, seeds, env, &reasons);
        let learnt = match kept {
            Some(kept) => match timeout(NEWER, asking).await {
                Ok(learnt) => learnt?,
                Err(_) => {
                    tracing::warn!("no seed answers: the cluster is taken to be as it was last known");
                    return Ok(kept);
                }
            },
            None => asking.await?,
        };

        if let Err(error) = self.keep(&learnt) {
            tracing::warn!(%error, "what the seeds say is not kept: the next start needs one of them, too");
        }
        Ok(learnt)
    }

    async fn ask_for_ever(
        &self,
        endpoint: &Endpoint,
        seeds: &[String],
        env: &Env,
        reasons: &mpsc::Sender<String>,
    ) -> Result<ClusterInfo, FoundingError> {
        let mut backoff = Backoff::new(PAUSE.0, PAUSE.1);
        let mut rng = env.rng("founding");
        let mut told = String::new();

        loop {
            let mut failures = Vec::new();
            for seed in seeds.iter().take(limits::SEEDS_MAX) {
                let found = link::resolve(seed).await.unwrap_or_else(|error| {
                    failures.push(format!("{seed}: {error}"));
                    Vec::new()
                });

                for address in found.into_iter().take(limits::ADDRESSES_MAX) {
                    match ask_for_cluster(endpoint, address).await {
                        Ok(info) if info.cluster != self.cluster => {
                            return Err(FoundingError::Another(seed.clone(), info.cluster, self.cluster.clone()));
                        }
                        Ok(info) => return Ok(ClusterInfo { node: self.node.clone(), ..info }),
                        Err(why) => failures.push(format!("{seed}: {why}")),
                    }
                }
            }

            failures.dedup();
            let why = format!("no seed describes the cluster yet; asked for ever: {}", failures.join("; "));
            // Early failures are normal when nodes start together, so they are not reported.
            if backoff.max_delay() >= NEWS && why != told && reasons.try_send(why.clone()).is_ok() {
                told = why;
            }

            if env.is_stopping() {
                return Err(FoundingError::NoSeeds);
            }
            sleep(backoff.next(&mut rng)).await;
        }
    }
}

async fn ask_for_cluster(endpoint: &Endpoint, address: std::net::SocketAddr) -> Result<ClusterInfo, String> {
    let until = Instant::now() + PATIENCE;
    let connecting = timeout_at(until, endpoint.connect(address, &Expect::AnyNode, 1)).await;
    let connection = connecting.map_err(|_| "nobody answered".to_owned())?.map_err(|error| error.to_string())?;

    let answer = connection.request(PATIENCE, |frame| encode(&Traced::untraced(Request::View), frame)).await;
    connection.close();
    match blob::decode(&answer.map_err(|error| error.to_string())?) {
        Ok(Reply::View(info)) => Ok(info),
        Ok(Reply::Error(error)) => Err(error.to_string()),
        Ok(_) => Err("it sent a reply of the wrong kind".to_owned()),
        Err(error) => Err(error.to_string()),
    }
}
