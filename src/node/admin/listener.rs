//! The admin TCP listener. It limits the number of connections, the request size and the time per connection.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use http_body_util::Full;
use hyper::Request;
use hyper::body::{Bytes, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use crate::common::env::Env;
use crate::common::limits;
use crate::node::admin::answer;
use crate::node::admin::desk::Desk;

/// The delay after a failed `accept`, for example when the process has run out of file descriptors.
const REFUSED_PAUSE: Duration = Duration::from_millis(200);

/// An error from binding the admin listener.
#[derive(Debug, thiserror::Error)]
pub enum AdminError {
    /// The address is already in use.
    #[error("TCP port {0} is in use: stop what listens there, or set listen.admin to another address")]
    InUse(SocketAddr),
    /// Binding failed for another reason.
    #[error("listen.admin {address}: {source}")]
    Socket {
        address: SocketAddr,
        /// The operating system's error.
        source: io::Error,
    },
}

/// A bound listener that is not serving requests yet.
#[derive(Debug)]
pub struct Admin {
    listener: TcpListener,
}

impl Admin {
    /// Binds the address. Incoming connections are queued until [`Admin::serve`] is called.
    ///
    /// # Errors
    /// Returns an [`AdminError`] if the address cannot be bound.
    pub async fn bind(address: SocketAddr) -> Result<Self, AdminError> {
        let listener = TcpListener::bind(address).await.map_err(|source| match source.kind() {
            io::ErrorKind::AddrInUse => AdminError::InUse(address),
            _ => AdminError::Socket { address, source },
        })?;
        Ok(Self { listener })
    }

    /// Returns the bound address.
    ///
    /// # Errors
    /// Fails if the operating system cannot report the address.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    /// Serves requests until `env` is stopped. Until `Desk::open` is called, the node is reported as live but not
    /// ready.
    pub fn serve(self, env: &Env) -> Desk {
        let desk = Desk::default();
        env.spawn("admin/accept", accept(self.listener, desk.clone(), env.clone()));
        desk
    }
}

/// Runs the accept loop, limiting the number of concurrent connections.
async fn accept(listener: TcpListener, desk: Desk, env: Env) {
    let room = Arc::new(Semaphore::new(limits::ADMIN_CONNECTIONS_MAX));
    loop {
        let next = async {
            let permit = room.clone().acquire_owned().await;
            (permit, listener.accept().await)
        };
        let (permit, accepted) = tokio::select! {
            biased;
            () = env.stopped() => return,
            next = next => next,
        };
        match accepted {
            Ok((stream, _)) => {
                let desk = desk.clone();
                env.spawn("admin/connection", async move {
                    // The timeout keeps a slow client from holding a connection slot indefinitely.
                    if timeout(limits::ADMIN_CONNECTION_TIMEOUT, serve(stream, desk)).await.is_err() {
                        tracing::debug!("a connection to the admin listener took too long");
                    }
                    drop(permit);
                });
            }
            Err(error) => {
                tracing::warn!(%error, "the admin listener cannot accept a connection");
                sleep(REFUSED_PAUSE).await;
            }
        }
    }
}

/// Serves a single request on a connection.
async fn serve(stream: TcpStream, desk: Desk) {
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new())
        .header_read_timeout(limits::ADMIN_HEADERS_TIMEOUT)
        .max_buf_size(limits::ADMIN_REQUEST_MAX)
        .max_headers(limits::ADMIN_HEADERS_MAX)
        // Scrapes are infrequent, so idle connections are not worth the limited connection slots.
        .keep_alive(false);
    let service = service_fn(|request: Request<Incoming>| {
        let desk = desk.clone();
        async move {
            let shows_pages = answer::shows_pages(request.headers());
            let answer = answer::answer(request.method(), request.uri().path(), shows_pages, &desk).await;
            Ok::<_, Infallible>(answer.map(body))
        }
    });
    if let Err(error) = http.serve_connection(TokioIo::new(stream), service).await {
        tracing::debug!(%error, "a connection to the admin listener ended early");
    }
}

fn body(text: String) -> Full<Bytes> {
    Full::new(Bytes::from(text))
}
