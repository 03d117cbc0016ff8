//! Current nodes serve the clients of the previous release, and send them only replies that they can decode.
//!
//! The requests are encoded with the current types, or replayed as the release recorded them. `messages` checks that
//! both encodings are the same.

use std::collections::BTreeSet;

use dynamomini::types::Condition;
use dynamomini_model::version::RequestId;
use dynamomini_wire::blob;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::catalog::CatalogRequest;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::layout::LayoutRequest;
use dynamomini_wire::properties::Callers;
use dynamomini_wire::rpc::{
    ClusterInfo, ExpiringPutRequest, GetRequest, KeyContext, KeyRead, PutAck, PutItem, PutRequest, Reply, Request,
    ScanRequest, Traced,
};
use serde_json::Value;

use crate::messages::recorded;
use crate::processes::{Cluster, program_path};
use crate::raw::Lane;
use crate::released::{PREVIOUS_PROTOCOL, run};

/// Collects the names of the enum variants in a message. In JSON, they are the keys and strings that are one
/// capitalized word.
fn collect_variants(value: &Value, found: &mut BTreeSet<String>) {
    let is_variant = |word: &&String| word.starts_with(char::is_uppercase) && word.chars().all(char::is_alphabetic);
    match value {
        Value::String(text) => found.extend(Some(text).filter(is_variant).cloned()),
        Value::Array(values) => values.iter().for_each(|value| collect_variants(value, found)),
        Value::Object(fields) => {
            found.extend(fields.keys().filter(is_variant).cloned());
            fields.values().for_each(|value| collect_variants(value, found));
        }
        _ => {}
    }
}

fn variants(reply: &Reply) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    collect_variants(&serde_json::to_value(reply).unwrap(), &mut found);
    found
}

/// A connection to one node that speaks the protocol of the previous release.
pub(crate) struct ReleasedClient {
    lane: Lane,
    /// The enum variants that the release can decode.
    known_variants: BTreeSet<String>,
    last_request: RequestId,
}

impl ReleasedClient {
    pub(crate) async fn connect(cluster: &Cluster, node: usize) -> Self {
        let replies = recorded("reply");
        Self {
            lane: Lane::open(cluster, node).await,
            known_variants: replies.iter().flat_map(|reply| variants(&blob::decode(reply).unwrap())).collect(),
            last_request: RequestId { client: 500 + node as u64, sequence: 0 },
        }
    }

    /// Sends an encoded request, and asserts that the release could decode the reply.
    async fn send_encoded(&mut self, request: &[u8]) -> Reply {
        let frame = self.lane.request(request).await;
        // The release ignores the optional fields that it does not know.
        let reply = Reply::decode(&frame).unwrap();
        let unknown = &variants(&reply) - &self.known_variants;
        assert!(unknown.is_empty(), "the release cannot decode {unknown:?} in {reply:?}");
        reply
    }

    async fn send(&mut self, request: Request) -> Reply {
        assert!(request.protocol() <= PREVIOUS_PROTOCOL, "{request:?}");
        self.send_encoded(&postcard::to_stdvec(&Traced::untraced(request)).unwrap()).await
    }

    pub(crate) async fn view(&mut self) -> ClusterInfo {
        match self.send(Request::View).await {
            Reply::View(info, _) => info,
            other => panic!("{other:?}"),
        }
    }

    async fn write(&mut self, request: Request) -> Result<PutAck, ServeError> {
        match self.send(request).await {
            Reply::Put(mut outcomes) => outcomes.remove(0),
            other => panic!("{other:?}"),
        }
    }

    /// Reads a key, and asserts that it has exactly the expected values.
    async fn read(&mut self, get: &GetRequest, expected: &[&str]) -> KeyRead {
        let read = match self.send(Request::Get(get.clone())).await {
            Reply::Get(mut outcomes) => outcomes.remove(0).unwrap(),
            other => panic!("{other:?}"),
        };
        let mut values: Vec<&str> =
            read.siblings.iter().map(|sibling| str::from_utf8(&sibling.value).unwrap()).collect();
        values.sort_unstable();
        assert_eq!(values, expected);
        read
    }

    /// Builds a write of the key that `get` reads, with a new request ID.
    fn put(
        &mut self,
        get: &GetRequest,
        value: Option<&str>,
        context: &KeyContext,
        condition: Option<Condition>,
    ) -> PutRequest {
        self.last_request.sequence += 1;
        let item = PutItem {
            key: get.keys[0].clone(),
            value: value.map(|value| Blob::copy(value.as_bytes())),
            context: context.clone(),
            request: self.last_request,
            ttl: None,
            condition,
        };
        PutRequest {
            namespace: get.namespace.clone(),
            items: vec![item],
            w: None,
            sloppy: None,
            retry: false,
            attempt: None,
        }
    }

    /// Runs every kind of read and write that the release has on a new key, and checks the results.
    pub(crate) async fn read_and_write(&mut self, namespace: &str) {
        let key = Blob::copy(format!("client/{}/key", self.last_request.client).as_bytes());
        let get = GetRequest {
            namespace: namespace.parse().unwrap(),
            keys: vec![key.clone()],
            r: None,
            strict: false,
            sloppy: false,
            headers_only: false,
        };
        let blind = KeyContext::default();
        assert!(self.view().await.namespaces.iter().any(|(name, _)| *name == get.namespace));

        let first = self.put(&get, Some("first"), &blind, Some(Condition::IfAbsent));
        self.write(Request::Put(first)).await.unwrap();
        let second = self.put(&get, Some("second"), &blind, Some(Condition::IfAbsent));
        let outcome = self.write(Request::Put(second)).await;
        assert!(matches!(outcome, Err(ServeError::Condition(_))), "{outcome:?}");

        // Concurrent writes become siblings, and a retry adds none.
        let seen = self.read(&get, &["first"]).await.context;
        for value in ["left", "right"] {
            let put = self.put(&get, Some(value), &seen, None);
            self.write(Request::Put(put.clone())).await.unwrap();
            self.write(Request::Put(PutRequest { retry: true, ..put })).await.unwrap();
        }
        let seen = self.read(&get, &["left", "right"]).await.context;
        let merged = self.put(&get, Some("merged"), &seen, Some(Condition::IfCurrent));
        self.write(Request::Put(merged)).await.unwrap();
        self.read(&get, &["merged"]).await;

        let set = self.put(&get, Some("set"), &blind, None);
        self.write(Request::Set(set)).await.unwrap();
        self.read(&get, &["set"]).await;

        let (put, expires_at) = (self.put(&get, Some("expiring"), &blind, None), Some(4_000_000_000_000));
        self.write(Request::Until(ExpiringPutRequest { put, replaces: true, expires_at })).await.unwrap();
        let read = self.read(&get, &["expiring"]).await;
        assert_eq!(read.siblings[0].expires_at, expires_at);

        assert_eq!(self.scan(&get).await, [key]);
        let delete = self.put(&get, None, &read.context, None);
        self.write(Request::Put(delete)).await.unwrap();
        self.read(&get, &[]).await;
    }

    /// Lists the keys that start with the key that `get` reads.
    async fn scan(&mut self, get: &GetRequest) -> Vec<Blob> {
        let (namespace, prefix) = (get.namespace.clone(), get.keys[0].clone());
        let mut scan = ScanRequest { namespace, prefix, cursor: None, limit: 100, r: None, keys_only: false };
        let mut keys = Vec::new();
        loop {
            let page = match self.send(Request::Scan(scan.clone())).await {
                Reply::Scan(page) => page,
                other => panic!("{other:?}"),
            };
            keys.extend(page.items.into_iter().map(|(key, _)| key));
            let Some(next) = page.next else { return keys };
            scan.cursor = Some(next);
        }
    }

    /// Replays the release's recorded client requests. Their arguments are arbitrary, so many of them are invalid.
    async fn replay(&mut self) {
        let mut served = 0;
        for encoded in recorded("request") {
            let request = blob::decode::<Traced>(&encoded).unwrap().request;
            // Arbitrary changes would break the cluster, for example by adding nodes with made-up addresses.
            let is_change = matches!(
                request,
                Request::Layout(LayoutRequest::Change(_)) | Request::Catalog(CatalogRequest::Change(_))
            );
            if request.properties().callers == Callers::Members || is_change {
                continue;
            }
            match self.send_encoded(&encoded).await {
                Reply::Error(error @ (ServeError::Forbidden(_) | ServeError::Internal(_))) => {
                    panic!("{request:?}: {error}")
                }
                Reply::Error(error) => assert!(!error.to_string().contains("failed to decode"), "{request:?}: {error}"),
                _ => served += 1,
            }
        }
        assert!(served >= 8, "only {served} requests succeeded");
    }
}

#[tokio::test]
async fn released_client_is_served() {
    // The requests are not retried, so a busy machine must not make them time out.
    let settings =
        ["--set=cluster.partitions=16", "--set=timeouts.replica_ms=10000", "--set=timeouts.request_ms=25000"];
    let cluster = Cluster::start(&[&["--storage", "memory", "--"][..], &settings].concat()).await;
    run(program_path(), &cluster.client_config(), &["namespace", "create", "later"]).await;

    let mut client = ReleasedClient::connect(&cluster, 0).await;
    client.read_and_write("default").await;
    client.read_and_write("later").await;
    client.replay().await;
}
