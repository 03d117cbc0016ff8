//! TLS for the Redis listener, with its own certificate or the node's. Client certificates are optional, because clients
//! may authenticate with a password instead. They must always come from the cluster's CA.

use std::sync::Arc;

use dynamomini_node::LocalClient;
use dynamomini_transport::tls::ServerCertificate;
use dynamomini_transport::{TlsError, TlsMaterial};
use parking_lot::Mutex;
use rustls::ServerConfig;
use tokio_rustls::TlsAcceptor;

/// The cached TLS server configuration.
#[derive(Debug, Default)]
pub(super) struct TlsConfig(Mutex<Option<Cached>>);

/// A configuration, with the certificates that it was built from.
#[derive(Debug)]
struct Cached {
    material: Arc<TlsMaterial>,
    own: Option<Arc<ServerCertificate>>,
    config: Arc<ServerConfig>,
}

impl TlsConfig {
    /// Returns the acceptor for a new connection. The cached configuration is rebuilt after the node has reloaded a
    /// certificate.
    pub(super) fn acceptor(&self, node: &LocalClient) -> Result<TlsAcceptor, TlsError> {
        let material = node.endpoint().trust().material();
        let own = node.redis_certificate();
        let is_current = |cached: &&Cached| {
            Arc::ptr_eq(&cached.material, &material)
                && cached.own.as_ref().map(Arc::as_ptr) == own.as_ref().map(Arc::as_ptr)
        };

        let mut cached = self.0.lock();
        if let Some(cached) = cached.as_ref().filter(is_current) {
            return Ok(TlsAcceptor::from(cached.config.clone()));
        }
        let config = Arc::new(material.tcp_server(own.as_deref())?);
        *cached = Some(Cached { material, own, config: config.clone() });
        Ok(TlsAcceptor::from(config))
    }
}
