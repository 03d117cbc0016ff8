//! TLS for the Redis listener, with the node's current certificates. Client certificates are optional, because clients
//! may authenticate with a password instead.

use std::sync::Arc;

use dynamomini_transport::{Endpoint, TlsError, TlsMaterial};
use parking_lot::Mutex;
use rustls::ServerConfig;
use tokio_rustls::TlsAcceptor;

/// The TLS server configuration, with the material that it was built from.
#[derive(Debug, Default)]
pub(super) struct TlsConfig(Mutex<Option<(Arc<TlsMaterial>, Arc<ServerConfig>)>>);

impl TlsConfig {
    /// Returns the acceptor for a new connection. The cached configuration is rebuilt after the node has reloaded its
    /// certificates.
    pub(super) fn acceptor(&self, endpoint: &Endpoint) -> Result<TlsAcceptor, TlsError> {
        let material = endpoint.trust().material();
        let mut cached = self.0.lock();
        let config = match &*cached {
            Some((source, config)) if Arc::ptr_eq(source, &material) => config.clone(),
            _ => Arc::new(material.tcp_server()?),
        };
        *cached = Some((material, config.clone()));
        Ok(TlsAcceptor::from(config))
    }
}
