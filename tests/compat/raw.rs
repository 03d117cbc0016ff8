//! QUIC connections that offer only the protocol of the previous release. The framing is written out here, so that it
//! cannot change together with the code under test.

use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use dynamomini_transport::tls::ring_provider;
use quinn::crypto::rustls::QuicClientConfig;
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

fn certificate(cluster: &Cluster, name: &str) -> CertificateDer<'static> {
    CertificateDer::from_pem_file(cluster.dir().join(format!("certs/{name}.crt"))).unwrap()
}

/// Connects to a node as an administrator.
async fn connect(cluster: &Cluster, node: usize) -> Connection {
    let key = PrivateKeyDer::from_pem_file(cluster.dir().join("certs/admin.key")).unwrap();
    let mut roots = rustls::RootCertStore::empty();
    roots.add(certificate(cluster, "ca")).unwrap();
    let mut tls = rustls::ClientConfig::builder_with_provider(ring_provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_root_certificates(roots)
        .with_client_auth_cert(vec![certificate(cluster, "admin")], key)
        .unwrap();
    tls.alpn_protocols = vec![format!("dynamomini/{PREVIOUS_PROTOCOL}").into_bytes()];

    let config = quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls).unwrap()));
    let endpoint = Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
    endpoint.connect_with(config, cluster.field(node, "quic").parse().unwrap(), "localhost").unwrap().await.unwrap()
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
        let connection = connect(cluster, node).await;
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
