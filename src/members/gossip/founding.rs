//! The description of the cluster for a node that was not given the list of its members: learnt from the seeds, and
//! kept.
//!
//! It says who owns data. A node that is not in it takes part in gossip without owning any.

use std::io;
use std::path::Path;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::env::{Backoff, Env};
use crate::limits;
use crate::members::peers::encode;
use crate::net::{Endpoint, Expect, link};
use crate::store::StateFile;
use crate::types::{ClusterName, NodeName};
use crate::wire::blob;
use crate::wire::rpc::{ClusterInfo, Reply, Request, Traced};

/// Longest wait for one address.
const PATIENCE: Duration = Duration::from_secs(3);
/// How long the seeds get to say something newer than what is kept.
const NEWER: Duration = Duration::from_secs(3);
/// Longest pause after the first round of attempts, and after any.
const PAUSE: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(5));
/// Once a pause may be so long, it is told that no seed answers.
const NEWS: Duration = Duration::from_millis(800);

/// Why there is no description.
#[derive(Debug, thiserror::Error)]
pub enum FoundingError {
    /// The file cannot be read or written.
    #[error("the description of the cluster in the data directory: {0}")]
    Kept(#[from] io::Error),
    /// There is nobody to ask.
    #[error("neither [[members]] nor cluster.seeds is given: list the members, or name a node to learn them from")]
    NoSeeds,
    /// The seeds are of another cluster.
    #[error("the node at {0} is of cluster {1}, not {2}: correct cluster.seeds or cluster.name")]
    Another(String, ClusterName, ClusterName),
}

/// Where the description is kept.
#[derive(Debug)]
pub struct Founding {
    file: StateFile,
    cluster: ClusterName,
    node: NodeName,
}

impl Founding {
    /// The description that the node of this name keeps in its data directory.
    pub fn at(data_dir: &Path, cluster: &ClusterName, node: &NodeName) -> Self {
        let file = StateFile::new(data_dir, "founding", b"DMFOUND1");
        Self { file, cluster: cluster.clone(), node: node.clone() }
    }

    /// Keeps a description. One that is kept already is left as it is, so that a full disk does not matter to it.
    ///
    /// # Errors
    /// When the file cannot be written.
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

    /// Asks the seeds, for ever if nothing is kept from before, and tells why it takes long, whenever the reasons
    /// change.
    ///
    /// # Errors
    /// When there is nobody to ask, a seed is of another cluster, or the file cannot be used.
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
            // That nodes which start together do not find each other at once is no news.
            if backoff.longest() >= NEWS && why != told && reasons.try_send(why.clone()).is_ok() {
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
