//! Tests with real endpoints on loopback, covering both well-behaved and misbehaving peers.

mod credential;
mod hostile;
mod lifecycle;
mod links;
mod material;
mod raw;
mod release;
mod traffic;
mod trust;

#[path = "../../../tests/support/certs.rs"]
pub(crate) mod certs;

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::{BufMut, Bytes};
use certs::{Authority, IssuedCert};
use dynamomini_common::env::Env;

use crate::tls::{TlsError, ring_provider};
use crate::{
    BindConfig, Connection, Endpoint, EndpointKeys, Expect, Handler, Incoming, NetError, PemFile, Socket, TlsMaterial,
    TransportSettings,
};

/// A timeout that no passing test reaches.
const TIMEOUT: Duration = Duration::from_secs(20);
const NODE: &str = "dynamomini://node/n1";
const CLIENT: &str = "dynamomini://client/c";

fn authority() -> &'static Authority {
    static AUTHORITY: OnceLock<Authority> = OnceLock::new();
    AUTHORITY.get_or_init(|| Authority::new("cluster"))
}

fn load(issued: &IssuedCert, root: &str) -> Result<TlsMaterial, TlsError> {
    let file = |name, text: &'static str| PemFile { name, bytes: text.as_bytes() };
    let leak = |text: &str| -> &'static str { String::leak(text.to_owned()) };
    let (chain, key) = (file("cert.pem", leak(&issued.chain)), file("key.pem", leak(&issued.key)));
    TlsMaterial::from_pem(chain, key, file("roots.pem", leak(root)), &ring_provider())
}

fn material(uri: &str) -> TlsMaterial {
    load(&authority().issue(&[uri]), &authority().root).unwrap()
}

/// Creates an endpoint on a free port, in its own scope.
fn endpoint(material: TlsMaterial) -> Endpoint {
    endpoint_with(material, TransportSettings::default())
}

fn endpoint_with(material: TlsMaterial, settings: TransportSettings) -> Endpoint {
    let env = Env::real();
    let keys = EndpointKeys::generate(&env);
    let socket = Socket::Address("127.0.0.1:0".parse().unwrap());
    Endpoint::bind(BindConfig { socket, material, provider: ring_provider(), keys, settings }, &env).unwrap()
}

/// Starts a node that echoes requests.
fn echo_server() -> (Endpoint, SocketAddr) {
    let server = endpoint(material(NODE));
    server.serve(Echo);
    let address = server.local_addr().unwrap();
    (server, address)
}

/// Echoes the request body, except for special bodies such as `panic`, `wait` and `large`.
#[derive(Clone)]
struct Echo;

impl Handler for Echo {
    async fn handle(&self, request: Incoming) -> Bytes {
        match &request.body[..] {
            b"panic" => panic!("requested by the test"),
            b"panic later" => {
                tokio::task::yield_now().await;
                panic!("requested by the test")
            }
            b"wait" => {
                tokio::time::sleep_until(request.deadline).await;
                request.body
            }
            b"slow" => {
                tokio::time::sleep(Duration::from_millis(100)).await;
                request.body
            }
            b"large" => Bytes::from(vec![5; 3_000_000]),
            b"chunk" => Bytes::from(vec![6; 60_000]),
            b"who" => Bytes::from(request.peer.identity().to_string()),
            _ => request.body,
        }
    }
}

async fn round_trip(connection: &Connection, body: &[u8]) -> Result<Bytes, NetError> {
    connection.request(TIMEOUT, |buffer| buffer.put_slice(body)).await
}

async fn connect(client: &Endpoint, address: SocketAddr) -> Result<Connection, NetError> {
    client.connect(address, &Expect::AnyNode, 1).await
}

/// Waits until the condition holds.
async fn until(description: &str, condition: impl Fn() -> bool) {
    let wait = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, wait).await.unwrap_or_else(|_| panic!("timed out waiting until {description}"));
}

/// Returns the `Refused` error from connecting, or from the first request if the rejection arrives after the handshake.
async fn rejection_message(client: &Endpoint, address: SocketAddr) -> String {
    let error = match connect(client, address).await {
        Ok(connection) => round_trip(&connection, b"hello").await.unwrap_err(),
        Err(error) => error,
    };
    assert!(matches!(error, NetError::Refused { .. }), "{error:?}");
    error.to_string()
}

/// Asserts that the node still serves other clients.
async fn assert_still_serving(address: SocketAddr) {
    let client = endpoint(material(CLIENT));
    let connection = connect(&client, address).await.unwrap();
    assert_eq!(round_trip(&connection, b"still there?").await.unwrap(), "still there?");
}

/// Spawns a task that runs concurrently with the test.
#[expect(clippy::disallowed_methods, reason = "a test awaits what it starts")]
fn background<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> tokio::task::JoinHandle<T> {
    tokio::spawn(future)
}
