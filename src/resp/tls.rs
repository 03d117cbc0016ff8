//! TLS for the Redis listener. Client certificates are optional, because clients may authenticate with a password
//! instead.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig, ServerConnection};
use tokio::time::Instant;
use tokio_rustls::TlsAcceptor;

use crate::net::identity::Certificate;
use crate::net::{Identity, TlsFiles, tls};

/// The interval after which the files are read again, to pick up renewed certificates.
const RELOAD_INTERVAL: Duration = Duration::from_secs(60);

/// A TLS server configuration that is periodically reloaded from its files.
#[derive(Debug)]
pub(super) struct ReloadingTls {
    files: TlsFiles,
    latest: Mutex<(Instant, Arc<ServerConfig>)>,
}

impl ReloadingTls {
    /// Loads the files.
    pub(super) fn load(files: TlsFiles) -> Result<Self, String> {
        let config = load_config(&files)?;
        Ok(Self { files, latest: Mutex::new((Instant::now(), config)) })
    }

    /// Returns the acceptor for a new connection. If a reload fails, the previous certificates stay in use.
    pub(super) fn acceptor(&self) -> TlsAcceptor {
        let mut latest = self.latest.lock();
        if latest.0.elapsed() > RELOAD_INTERVAL {
            latest.0 = Instant::now();
            match load_config(&self.files) {
                Ok(config) => latest.1 = config,
                Err(error) => tracing::warn!(
                    error,
                    "failed to reload certificates for the Redis listener; keeping the current ones"
                ),
            }
        }
        TlsAcceptor::from(latest.1.clone())
    }
}

fn load_config(files: &TlsFiles) -> Result<Arc<ServerConfig>, String> {
    let certificates = |path: &std::path::Path| {
        let parsed = CertificateDer::pem_file_iter(path).and_then(Iterator::collect::<Result<Vec<_>, _>>);
        parsed.map_err(|error| format!("{}: {error}", path.display()))
    };

    let mut roots = RootCertStore::empty();
    for root in certificates(&files.ca)? {
        roots.add(root).map_err(|error| format!("{}: {error}", files.ca.display()))?;
    }

    let key = PrivateKeyDer::from_pem_file(&files.key).map_err(|error| format!("{}: {error}", files.key.display()))?;
    let chain = certificates(&files.cert)?;

    let provider = tls::ring_provider();
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider.clone())
        .allow_unauthenticated()
        .build()
        .map_err(|error| error.to_string())?;

    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .and_then(|config| config.with_client_cert_verifier(verifier).with_single_cert(chain, key))
        .map_err(|error| error.to_string())?;
    Ok(Arc::new(config))
}

/// Returns the identity in the client's certificate, or `None` if the client presented no certificate.
pub(super) fn identity(connection: &ServerConnection) -> Result<Option<Identity>, String> {
    let Some(leaf) = connection.peer_certificates().and_then(|chain| chain.first()) else { return Ok(None) };
    Certificate::parse(leaf).map(|certificate| Some(certificate.identity)).map_err(|error| error.to_string())
}
