//! Checks the example bytes in `docs/reference/protocol.md`, with a QUIC client that uses none of our transport.

use std::sync::Arc;

use bytes::{Buf, Bytes};
use dynamomini::types::{Epoch, NodeId};
use dynamomini_model::version::{Actor, Context, Dot, RequestId, Stamp};
use dynamomini_transport::tls::ring_provider;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::fields;
use dynamomini_wire::range::RangeReply;
use dynamomini_wire::rpc::{KeyContext, KeyRead, PutAck, Reply, SiblingInfo};
use dynamomini_wire::transact::{TransactReply, Versioned};
use quinn::crypto::rustls::QuicClientConfig;
use quinn::{Connection, Endpoint};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use crate::atomic_cluster;
use crate::processes::{Cluster, eventually};

const PAGE: &str = include_str!("../../docs/reference/protocol.md");
const ALPN: &str = "dynamomini/5";

/// Returns the bytes of each `hex` block in the section with this heading. A comment starts with `#`.
fn examples<const N: usize>(heading: &str) -> [Bytes; N] {
    let section = PAGE.split("\n## ").find(|section| section.starts_with(heading)).unwrap();
    let parse = |block: &str| -> Bytes {
        let lines = block.split("```").next().unwrap().lines();
        let digits = lines.flat_map(|line| line.split('#').next().unwrap().split_whitespace());
        digits.map(|byte| u8::from_str_radix(byte, 16).unwrap()).collect()
    };
    section.split("```hex").skip(1).map(parse).collect::<Vec<_>>().try_into().unwrap()
}

/// Checks the header of a reply, and decodes its body.
fn decode(mut frame: Bytes, id: u64) -> Reply {
    assert_eq!(frame.get_u32_le() as usize, frame.len());
    assert_eq!((frame.get_u64_le(), frame.get_u8()), (id, 0));
    fields::decode(&frame).unwrap()
}

async fn connect(cluster: &Cluster, alpn: &str) -> Connection {
    let files = cluster.admin_tls_files();
    let mut roots = rustls::RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(files.ca).unwrap()).unwrap();
    let chain = vec![CertificateDer::from_pem_file(files.cert).unwrap()];
    let mut tls = rustls::ClientConfig::builder_with_provider(ring_provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_root_certificates(roots)
        .with_client_auth_cert(chain, PrivateKeyDer::from_pem_file(files.key).unwrap())
        .unwrap();
    tls.alpn_protocols = vec![alpn.into()];

    let config = quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls).unwrap()));
    let endpoint = Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
    endpoint.connect_with(config, cluster.field(0, "quic").parse().unwrap(), "n1").unwrap().await.unwrap()
}

async fn exchange(connection: &Connection, request: &[u8], id: u64) -> Reply {
    let (mut send, mut receive) = connection.open_bi().await.unwrap();
    send.write_all(request).await.unwrap();
    send.finish().unwrap();
    decode(receive.read_to_end(1024).await.unwrap().into(), id)
}

#[test]
fn example_replies_decode() {
    let [_, put_reply, _, get_reply, _] = examples("Examples");
    let dot = Dot { actor: Actor { node: NodeId(5), epoch: Epoch(6) }, counter: 1 };
    let context = KeyContext {
        position: 99,
        context: Context::from_entries(vec![(dot.actor, 1)]).unwrap(),
        request_ids: vec![RequestId { client: 42, sequence: 1 }],
    };
    assert_eq!(decode(put_reply, 1), Reply::Put(vec![Ok(PutAck { context: context.clone(), dot, acks: 2 })]));
    let sibling = SiblingInfo { value: Blob::copy(b"tea"), expires_at: None, dot, stamp: Stamp(9), omitted_bytes: 0 };
    assert_eq!(decode(get_reply, 2), Reply::Get(vec![Ok(KeyRead { siblings: vec![sibling], context })]));
}

#[tokio::test]
async fn example_requests_are_served() {
    assert!(PAGE.contains(&format!("`{ALPN}`")));
    let [put, _, get, _, delete] = examples("Examples");
    let cluster = Cluster::start(&["--storage", "memory"]).await;
    let library = cluster.client().await.strings();
    let connection = connect(&cluster, ALPN).await;
    eventually("the cluster accepts writes", async || library.set("ready", "yes").await.is_ok()).await;

    let reply = exchange(&connection, &put, 1).await;
    assert!(matches!(&reply, Reply::Put(results) if matches!(results[..], [Ok(_)])), "{reply:?}");
    assert_eq!(library.get("cart").await.unwrap().as_deref(), Some("tea"));

    let Reply::Get(results) = exchange(&connection, &get, 2).await else { panic!("not the reply to a get") };
    assert_eq!(results[0].as_ref().unwrap().siblings[0].value, Blob::copy(b"tea"));

    let reply = exchange(&connection, &delete, 3).await;
    assert!(matches!(&reply, Reply::Put(results) if matches!(results[..], [Ok(_)])), "{reply:?}");
    assert_eq!(library.get("cart").await.unwrap(), None);
}

#[tokio::test]
async fn example_range_is_served() {
    let [request, example_reply] = examples("Ranges");
    let cluster = Cluster::start(&["--storage", "memory"]).await;
    let library = cluster.client().await.strings();
    let connection = connect(&cluster, "dynamomini/6").await;
    eventually("the cluster accepts writes", async || library.set("o:{a}:1", "milk").await.is_ok()).await;
    library.set("o:{a}:2", "tea").await.unwrap();
    library.set("o:{b}:3", "bread").await.unwrap();

    for reply in [decode(example_reply, 6), exchange(&connection, &request, 6).await] {
        let Reply::Range(RangeReply { items, resume }) = reply else { panic!("{reply:?}") };
        let [(key, found)] = &items[..] else { panic!("{items:?}") };
        assert_eq!((&key[..], &found.siblings[0].value[..]), (&b"o:{a}:2"[..], &b"tea"[..]));
        assert_eq!(resume.as_ref(), Some(key));
    }
}

#[tokio::test]
async fn example_transactions_are_served() {
    let [write, write_reply, read, read_reply] = examples("Transactions");
    let cluster = atomic_cluster::start("memory", "1", &[]).await;
    let library = cluster.client().await;
    let connection = connect(&cluster, "dynamomini/6").await;
    eventually("the cluster accepts writes", async || library.set("cart", "tea").await.is_ok()).await;

    assert_eq!(decode(write_reply, 4), Reply::Transact(TransactReply::Committed));
    for _ in 0..2 {
        assert_eq!(exchange(&connection, &write, 4).await, Reply::Transact(TransactReply::Committed));
    }

    let found = |version| {
        Reply::Transact(TransactReply::Read(vec![Some(Versioned { value: Blob::copy(b"tea"), version }), None]))
    };
    assert_eq!(decode(read_reply, 5), found(9));
    let version = library.get("order").await.unwrap().siblings[0].dot.counter;
    assert_eq!(exchange(&connection, &read, 5).await, found(version));
}
