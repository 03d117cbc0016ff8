//! Takes up certificates that were replaced while the node runs: when it is told to by SIGHUP, and by looking now and
//! then whether the files have changed.
//!
//! What cannot be used is said once, and the node goes on with what it has.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, SystemTime};

use tokio::signal::unix::Signal;

use crate::common::env::Env;
use crate::common::meter::quantity::span;
use crate::net::{TlsFiles, TlsMaterial};
use crate::node::{Node, RenewError};

/// Pause between looks at the files.
const PAUSE: Duration = Duration::from_secs(30);

/// How a file was when it was looked at: which it was, when it was written, and how long it was. `None` when it was not
/// there. Some ways of installing files give all of them the same time, and certificates of one authority are often of
/// one length.
type Look = Option<(u64, SystemTime, u64)>;

/// The files of one node, as they were last.
pub(crate) struct Renewal {
    files: TlsFiles,
    seen: [Look; 3],
}

impl Renewal {
    /// The files as they are now; to be called before they are read.
    pub(crate) fn new(files: &TlsFiles) -> Self {
        Self { files: files.clone(), seen: look(files) }
    }

    /// Has the node take up what is new, for as long as it runs.
    pub(crate) async fn keep_up(mut self, node: &Node, hangup: &mut Signal, env: &Env) {
        loop {
            let told = tokio::select! {
                biased;
                _ = hangup.recv() => true,
                () = env.tick(PAUSE) => false,
            };
            if self.is_due(told, env).await {
                self.take_up(node, env).await;
            }
        }
    }

    /// Whether somebody asks for it, or a file is not what it was.
    async fn is_due(&mut self, told: bool, env: &Env) -> bool {
        let files = self.files.clone();
        let Some(seen) = env.blocking(move || look(&files)).await else { return false };
        std::mem::replace(&mut self.seen, seen) != seen || told
    }

    async fn take_up(&mut self, node: &Node, env: &Env) {
        let file = self.files.cert.display().to_string();
        let files = self.files.clone();
        let Some(loaded) = env.blocking(move || TlsMaterial::load(&files)).await else { return };
        let outcome = match loaded {
            Ok(material) => node.renew(&material).await.map(|()| material),
            Err(error) => Err(error.into()),
        };
        match outcome {
            Ok(material) => {
                let ends = u64::try_from(material.certificate().not_after_ms).unwrap_or(0);
                let left = span(Duration::from_millis(ends.saturating_sub(env.wall_ms())));
                tracing::info!(file, expires_in = left, "certificates taken up");
            }
            Err(error) => {
                if matches!(error, RenewError::Busy) {
                    // So that the next look finds them changed.
                    self.seen = [None; 3];
                }
                tracing::error!(file, %error, "the certificates on disk are not taken up; those in use stay in use");
            }
        }
    }
}

fn look(files: &TlsFiles) -> [Look; 3] {
    let one = |path: &Path| fs::metadata(path).and_then(|found| Ok((found.ino(), found.modified()?, found.len()))).ok();
    [one(&files.ca), one(&files.cert), one(&files.key)]
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    /// A folder as Kubernetes mounts secrets: links lead through `..data`, which is exchanged as a whole.
    #[tokio::test]
    async fn files_that_are_exchanged_behind_links_are_noticed_once() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let provide = |issue: &str| {
            fs::create_dir(path(issue)).unwrap();
            for name in ["ca.crt", "tls.crt", "tls.key"] {
                fs::write(path(issue).join(name), issue).unwrap();
                // As if it came out of an image, in which all files have one time.
                let file = fs::File::options().append(true).open(path(issue).join(name)).unwrap();
                file.set_modified(SystemTime::UNIX_EPOCH).unwrap();
            }
            symlink(issue, path("..new")).unwrap();
            fs::rename(path("..new"), path("..data")).unwrap();
        };
        provide("..1");
        let [ca, cert, key] = ["ca.crt", "tls.crt", "tls.key"].map(|name| {
            symlink(Path::new("..data").join(name), path(name)).unwrap();
            path(name)
        });

        let env = Env::real();
        let mut renewal = Renewal::new(&TlsFiles { ca, cert, key });
        assert!(!renewal.is_due(false, &env).await);
        assert!(renewal.is_due(true, &env).await, "somebody asks for it");
        provide("..2");
        assert!(renewal.is_due(false, &env).await);
        assert!(!renewal.is_due(false, &env).await);
    }
}
