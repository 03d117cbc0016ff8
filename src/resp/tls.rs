//! TLS as clients of Redis speak it: they may show a certificate, and may come without one and say who they are by a
//! password.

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

/// After this time the files are read again, since they may have been renewed.
const FRESH: Duration = Duration::from_secs(60);

/// Certificates from files, read again now and then.
#[derive(Debug)]
pub(super) struct Material {
    files: TlsFiles,
    latest: Mutex<(Instant, Arc<ServerConfig>)>,
}

impl Material {
    /// Reads the files.
    pub(super) fn load(files: TlsFiles) -> Result<Self, String> {
        let config = read(&files)?;
        Ok(Self { files, latest: Mutex::new((Instant::now(), config)) })
    }

    /// What new connections are accepted with. Files that cannot be used leave the old ones in use.
    pub(super) fn acceptor(&self) -> TlsAcceptor {
        let mut latest = self.latest.lock();
        if latest.0.elapsed() > FRESH {
            latest.0 = Instant::now();
            match read(&self.files) {
                Ok(config) => latest.1 = config,
                Err(error) => tracing::warn!(error, "the certificates for Redis clients stay as they were"),
            }
        }
        TlsAcceptor::from(latest.1.clone())
    }
}

fn read(files: &TlsFiles) -> Result<Arc<ServerConfig>, String> {
    let certificates = |path: &std::path::Path| {
        let read = CertificateDer::pem_file_iter(path).and_then(Iterator::collect::<Result<Vec<_>, _>>);
        read.map_err(|error| format!("{}: {error}", path.display()))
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

/// Who a client is by its certificate; `None` when it showed none.
pub(super) fn identity(connection: &ServerConnection) -> Result<Option<Identity>, String> {
    let Some(leaf) = connection.peer_certificates().and_then(|chain| chain.first()) else { return Ok(None) };
    Certificate::parse(leaf).map(|certificate| Some(certificate.identity)).map_err(|error| error.to_string())
}
