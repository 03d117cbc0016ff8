//! Reloads the node's certificates on SIGHUP, and when periodic polling finds that the files have changed.
//!
//! If the new files are unusable, the error is logged once and the node keeps its current certificates.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, SystemTime};

use tokio::signal::unix::Signal;

use crate::common::env::Env;
use crate::common::meter::quantity::span;
use crate::net::{TlsFiles, TlsMaterial};
use crate::node::{Node, RenewError};

/// The interval between checks of the files.
const POLL_INTERVAL: Duration = Duration::from_secs(30);

/// A file's inode, modification time and length, or `None` if it is missing. The inode is needed because some
/// installers give all files the same time, and certificates from one CA often have the same length.
type FileStamp = Option<(u64, SystemTime, u64)>;

/// Watches a node's TLS files for changes.
pub(crate) struct CertificateReloader {
    files: TlsFiles,
    stamps: [FileStamp; 3],
}

impl CertificateReloader {
    /// Records the current state of the files. Call this before loading them, so that no change is missed.
    pub(crate) fn new(files: &TlsFiles) -> Self {
        Self { files: files.clone(), stamps: file_stamps(files) }
    }

    /// Reloads the certificates whenever they change or SIGHUP arrives. Never returns.
    pub(crate) async fn run(mut self, node: &Node, hangup: &mut Signal, env: &Env) {
        loop {
            let requested = tokio::select! {
                biased;
                _ = hangup.recv() => true,
                () = env.tick(POLL_INTERVAL) => false,
            };
            if self.is_due(requested, env).await {
                self.reload(node, env).await;
            }
        }
    }

    /// Returns whether a reload was requested or a file has changed since the last check.
    async fn is_due(&mut self, requested: bool, env: &Env) -> bool {
        let files = self.files.clone();
        let Some(stamps) = env.blocking(move || file_stamps(&files)).await else { return false };
        std::mem::replace(&mut self.stamps, stamps) != stamps || requested
    }

    async fn reload(&mut self, node: &Node, env: &Env) {
        let file = self.files.cert.display().to_string();
        let files = self.files.clone();
        let Some(loaded) = env.blocking(move || TlsMaterial::load(&files)).await else { return };
        let outcome = match loaded {
            Ok(material) => node.renew(&material).await.map(|()| material),
            Err(error) => Err(error.into()),
        };
        match outcome {
            Ok(material) => {
                let expires_ms = u64::try_from(material.certificate().not_after_ms).unwrap_or(0);
                let remaining = span(Duration::from_millis(expires_ms.saturating_sub(env.wall_ms())));
                tracing::info!(file, expires_in = remaining, "reloaded certificates");
            }
            Err(error) => {
                if matches!(error, RenewError::Busy) {
                    // Forget the recorded state, so that the next check retries the reload.
                    self.stamps = [None; 3];
                }
                tracing::error!(file, %error, "failed to reload certificates; keeping the current ones");
            }
        }
    }
}

fn file_stamps(files: &TlsFiles) -> [FileStamp; 3] {
    let stamp = |path: &Path| {
        fs::metadata(path).and_then(|metadata| Ok((metadata.ino(), metadata.modified()?, metadata.len()))).ok()
    };
    [stamp(&files.ca), stamp(&files.cert), stamp(&files.key)]
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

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
        let mut reloader = CertificateReloader::new(&TlsFiles { ca, cert, key });
        assert!(!reloader.is_due(false, &env).await);
        assert!(reloader.is_due(true, &env).await, "an explicit request always reloads");
        install("..2");
        assert!(reloader.is_due(false, &env).await);
        assert!(!reloader.is_due(false, &env).await);
    }
}
