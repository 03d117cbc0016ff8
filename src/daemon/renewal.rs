//! Reloads the node's certificates, CRLs and Redis users on SIGHUP, and when polling finds that the files have changed.
//!
//! If the new files are unusable, the node keeps what it has loaded before. It logs the error once, and reports it
//! to `doctor` until a reload succeeds.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use dynamomini_common::env::Env;
use dynamomini_common::meter::quantity::span;
use dynamomini_config::NodeConfig;
use dynamomini_config::listener::CertificateFiles;
use dynamomini_node::{Node, RenewError};
use dynamomini_resp::Users;
use dynamomini_transport::tls::ServerCertificate;
use dynamomini_transport::{TlsFiles, TlsMaterial};
use parking_lot::Mutex;
use tokio::signal::unix::Signal;

use crate::crl::CrlFile;

/// The interval between checks of the files.
const POLL_INTERVAL: Duration = Duration::from_secs(30);

/// A file's inode, modification time and length, or `None` if the file is missing. The time and length alone could miss
/// a change, because some installers give all files the same modification time, and certificates from one CA often have
/// the same length.
type FileStamp = Option<(u64, SystemTime, u64)>;

/// The subjects of reloads, as the log and the findings name them.
const CERTIFICATES: &str = "certificates";
const REDIS_CERTIFICATE: &str = "Redis certificates";
const REDIS_USERS: &str = "Redis users";

/// The error of each subject whose latest reload has failed. Clones share their state.
#[derive(Debug, Clone, Default)]
pub(crate) struct RejectedReloads(Arc<Mutex<BTreeMap<&'static str, String>>>);

impl RejectedReloads {
    pub(crate) fn errors(&self) -> Vec<String> {
        self.0.lock().iter().map(|(subject, error)| format!("failed to reload {subject}: {error}")).collect()
    }

    fn record(&self, subject: &'static str, file: &str, error: &dyn Display) {
        self.0.lock().insert(subject, error.to_string());
        tracing::error!(file, %error, "failed to reload {subject}; keeping the current ones");
    }

    fn clear(&self, subject: &'static str) {
        self.0.lock().remove(subject);
    }
}

/// Watches and reloads the files that control access to a node: its certificates, CRLs and Redis users.
pub(crate) struct Reloader {
    tls: TlsFiles,
    crl: Option<CrlFile>,
    tls_files: WatchedFiles,
    /// The Redis listener's own certificate, if it has one.
    redis_tls: Option<CertificateFiles>,
    redis_tls_files: WatchedFiles,
    pub(super) rejected: RejectedReloads,
    /// The users file, if the Redis listener has one.
    users_file: WatchedFiles,
    /// The users of the Redis listener, once they are loaded.
    pub(super) users: Option<Users>,
}

impl Reloader {
    /// Records the current state of the files. Call this before loading them, so that no change is missed.
    pub(crate) fn new(config: &NodeConfig) -> Self {
        let TlsFiles { ca, cert, key } = config.tls.clone();
        let redis_tls = config.redis.as_ref().and_then(|redis| redis.certificate.clone());
        let redis_paths = redis_tls.iter().flat_map(|files| [files.cert.clone(), files.key.clone()]);
        Self {
            tls: config.tls.clone(),
            crl: CrlFile::of(config),
            tls_files: WatchedFiles::new([ca, cert, key].into_iter().chain(config.crl.clone()).collect()),
            redis_tls_files: WatchedFiles::new(redis_paths.collect()),
            redis_tls,
            rejected: RejectedReloads::default(),
            users_file: WatchedFiles::new(config.redis.iter().filter_map(|redis| redis.users.clone()).collect()),
            users: None,
        }
    }

    /// Reloads the files whenever they change or SIGHUP arrives. Never returns.
    pub(crate) async fn run(mut self, node: &Node, hangup: &mut Signal, env: &Env) {
        loop {
            let requested = tokio::select! {
                biased;
                _ = hangup.recv() => true,
                () = env.tick(POLL_INTERVAL) => false,
            };
            if self.users.is_some() && self.users_file.is_due(requested, env).await {
                self.reload_users(env).await;
            }
            if self.redis_tls.is_some() && self.redis_tls_files.is_due(requested, env).await {
                self.reload_redis_certificate(node, env).await;
            }
            if self.tls_files.is_due(requested, env).await {
                self.reload_certificates(node, env).await;
            }
        }
    }

    async fn reload_certificates(&mut self, node: &Node, env: &Env) {
        let file = self.tls.cert.display().to_string();
        let (tls, crl, current) = (self.tls.clone(), self.crl.clone(), node.tls_material());
        let add_crls = move |material| crl.iter().fold(material, |material, crl| crl.reload(material, &current));
        let Some(loaded) = env.blocking(move || TlsMaterial::load(&tls).map(add_crls)).await else { return };
        let outcome = match loaded {
            Ok(material) => node.renew(&material).await.map(|()| material),
            Err(error) => Err(error.into()),
        };
        match outcome {
            Ok(material) => {
                let expires_ms = u64::try_from(material.certificate().not_after_ms).unwrap_or(0);
                let remaining = span(Duration::from_millis(expires_ms.saturating_sub(env.wall_ms())));
                self.rejected.clear(CERTIFICATES);
                tracing::info!(file, expires_in = remaining, "reloaded certificates");
            }
            Err(error) => {
                if matches!(error, RenewError::Busy) {
                    // Forget the recorded state, so that the next check retries the reload.
                    self.tls_files.stamps.clear();
                }
                self.rejected.record(CERTIFICATES, &file, &error);
            }
        }
    }

    async fn reload_redis_certificate(&self, node: &Node, env: &Env) {
        let Some(CertificateFiles { cert, key }) = self.redis_tls.clone() else { return };
        let file = cert.display().to_string();
        match env.blocking(move || ServerCertificate::load(&cert, &key)).await {
            Some(Ok(loaded)) => {
                node.set_redis_certificate(loaded);
                self.rejected.clear(REDIS_CERTIFICATE);
                tracing::info!(file, "reloaded Redis certificates");
            }
            Some(Err(error)) => self.rejected.record(REDIS_CERTIFICATE, &file, &error),
            None => {}
        }
    }

    async fn reload_users(&self, env: &Env) {
        let (Some(users), Some(path)) = (&self.users, self.users_file.paths.first().cloned()) else { return };
        let file = path.display().to_string();
        match env.blocking(move || Users::load(&path)).await {
            Some(Ok(loaded)) => {
                users.replace(&loaded);
                self.rejected.clear(REDIS_USERS);
                tracing::info!(file, "reloaded Redis users");
            }
            Some(Err(error)) => self.rejected.record(REDIS_USERS, &file, &error),
            None => {}
        }
    }
}

/// Files that are reloaded together, and their state at the last check.
struct WatchedFiles {
    paths: Vec<PathBuf>,
    stamps: Vec<FileStamp>,
}

impl WatchedFiles {
    fn new(paths: Vec<PathBuf>) -> Self {
        Self { stamps: file_stamps(&paths), paths }
    }

    /// Returns whether a reload was requested or a file has changed since the last check.
    async fn is_due(&mut self, requested: bool, env: &Env) -> bool {
        let paths = self.paths.clone();
        let Some(stamps) = env.blocking(move || file_stamps(&paths)).await else { return false };
        std::mem::replace(&mut self.stamps, stamps) != self.stamps || requested
    }
}

fn file_stamps(paths: &[PathBuf]) -> Vec<FileStamp> {
    let stamp = |path: &PathBuf| {
        fs::metadata(path).and_then(|metadata| Ok((metadata.ino(), metadata.modified()?, metadata.len()))).ok()
    };
    paths.iter().map(stamp).collect()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;
    use std::path::Path;

    use super::*;

    /// Mimics a Kubernetes secret mount: the files are symlinks through `..data`, which is swapped atomically.
    #[tokio::test]
    async fn symlink_swap_is_detected_once() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let install = |revision: &str| {
            fs::create_dir(path(revision)).unwrap();
            for name in ["ca.crt", "tls.crt", "tls.key"] {
                fs::write(path(revision).join(name), revision).unwrap();
                // Container images often give all files the same modification time.
                let file = fs::File::options().append(true).open(path(revision).join(name)).unwrap();
                file.set_modified(SystemTime::UNIX_EPOCH).unwrap();
            }
            symlink(revision, path("..new")).unwrap();
            fs::rename(path("..new"), path("..data")).unwrap();
        };
        install("..1");
        let [ca, cert, key] = ["ca.crt", "tls.crt", "tls.key"].map(|name| {
            symlink(Path::new("..data").join(name), path(name)).unwrap();
            path(name)
        });

        let env = Env::real();
        let mut files = WatchedFiles::new(vec![ca, cert, key]);
        assert!(!files.is_due(false, &env).await);
        assert!(files.is_due(true, &env).await, "an explicit request always reloads");
        install("..2");
        assert!(files.is_due(false, &env).await);
        assert!(!files.is_due(false, &env).await);
    }
}
