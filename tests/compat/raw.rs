//! QUIC connections that offer only the protocols of an earlier release. The framing is written out here, so that it
//! cannot change together with the code under test.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use dynamomini_transport::tls::ring_provider;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{Connection, Endpoint, RecvStream, SendStream};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::io::AsyncReadExt;
use tokio::time::Instant;

use crate::processes::Cluster;
use crate::released::PREVIOUS_PROTOCOL;

/// The first byte of a stream that carries many requests.
const LANE: u8 = 1;
const DEADLINE_MS: u32 = 20_000;

/// Returns the protocols that a release offers if its newest one is `protocol`, newest first.
fn alpn(protocol: u8, is_node: bool) -> Vec<Vec<u8>> {
    let duplex = (2..=protocol).rev().filter(|_| is_node).map(|number| format!("dynamomini-duplex/{number}"));
    let plain = (1..=protocol).rev().map(|number| format!("dynamomini/{number}"));
    duplex.chain(plain).map(String::into_bytes).collect()
}

fn certificate(cluster: &Cluster, name: &str) -> CertificateDer<'static> {
    CertificateDer::from_pem_file(cluster.dir().join(format!("certs/{name}.crt"))).unwrap()
}

fn key(cluster: &Cluster, name: &str) -> PrivateKeyDer<'static> {
    PrivateKeyDer::from_pem_file(cluster.dir().join(format!("certs/{name}.key"))).unwrap()
}

fn address(cluster: &Cluster, node: usize) -> SocketAddr {
    cluster.field(node, "quic").parse().unwrap()
}

/// Connects to a node with the protocols up to `protocol`, and the certificate of `name`, which is `admin` or a node.
pub(crate) async fn connect(
    protocol: u8,
    name: &str,
    cluster: &Cluster,
    node: usize,
) -> Result<Connection, quinn::ConnectionError> {
    let mut roots = rustls::RootCertStore::empty();
    roots.add(certificate(cluster, "ca")).unwrap();
    let mut tls = rustls::ClientConfig::builder_with_provider(ring_provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_root_certificates(roots)
        .with_client_auth_cert(vec![certificate(cluster, name)], key(cluster, name))
        .unwrap();
    tls.alpn_protocols = alpn(protocol, name != "admin");

    let config = quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls).unwrap()));
    let endpoint = Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
    endpoint.connect_with(config, address(cluster, node), "localhost").unwrap().await
}

/// Listens at the address of a stopped node, with that node's certificate and the protocols up to `protocol`.
pub(crate) fn listen(protocol: u8, cluster: &Cluster, node: usize) -> Endpoint {
    let name = cluster.name(node);
    let mut tls = rustls::ServerConfig::builder_with_provider(ring_provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![certificate(cluster, name.as_str())], key(cluster, name.as_str()))
        .unwrap();
    tls.alpn_protocols = alpn(protocol, true);

    let config = quinn::ServerConfig::with_crypto(Arc::new(QuicServerConfig::try_from(tls).unwrap()));
    Endpoint::server(config, address(cluster, node)).unwrap()
}

/// A stream that carries one request at a time.
pub(crate) struct Lane {
    send: SendStream,
    receive: RecvStream,
    /// The start of the connection. Request IDs carry their send time relative to it.
    started: Instant,
    sequence: u64,
}

impl Lane {
    /// Connects to a node as an administrator's client of the previous release.
    pub(crate) async fn open(cluster: &Cluster, node: usize) -> Self {
        let started = Instant::now();
        let connection = connect(PREVIOUS_PROTOCOL, "admin", cluster, node).await.unwrap();
        let (mut send, receive) = connection.open_bi().await.unwrap();
        send.write_all(&[LANE]).await.unwrap();
        Self { send, receive, started, sequence: 0 }
    }

    /// Sends an encoded request, and returns the encoded reply.
    pub(crate) async fn request(&mut self, body: &[u8]) -> Bytes {
        self.sequence += 1;
        let sent_ms = u64::try_from(self.started.elapsed().as_millis()).unwrap().max(1);
        let id = (sent_ms << 32) | self.sequence;
        let mut frame = Vec::new();
        frame.put_u32_le(u32::try_from(12 + body.len()).unwrap());
        frame.put_u64_le(id);
        frame.put_u32_le(DEADLINE_MS);
        frame.put_slice(body);
        self.send.write_all(&frame).await.unwrap();

        let mut reply = vec![0; usize::try_from(self.receive.read_u32_le().await.unwrap()).unwrap()];
        self.receive.read_exact(&mut reply).await.unwrap();
        let mut reply = Bytes::from(reply);
        assert_eq!((reply.get_u64_le(), reply.get_u8()), (id, 0), "the ID and status of the reply");
        reply
    }
}
