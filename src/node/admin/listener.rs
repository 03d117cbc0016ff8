//! The admin TCP listener. It limits the number of connections, the request size and the time per connection.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use dynamomini_common::env::Env;
use http_body_util::Full;
use hyper::Request;
use hyper::body::{Bytes, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use crate::admin::routes;
use crate::admin::state::AdminState;
use crate::limits;

/// The delay after a failed `accept`, for example when the process has run out of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(200);

/// An error from binding the admin listener.
#[derive(Debug, thiserror::Error)]
pub enum AdminError {
    /// The address is already in use.
    #[error("TCP port {0} is in use: stop the process that listens on it, or change listen.admin")]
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
    host_name: Option<Arc<str>>,
}

impl Admin {
    /// Binds the address. Incoming connections are queued until [`Admin::serve`] is called. Requests may be addressed to an
    /// IP address, to `localhost` or to `host_name`.
    ///
    /// # Errors
    /// Returns an [`AdminError`] if the address cannot be bound.
    pub async fn bind(address: SocketAddr, host_name: Option<&str>) -> Result<Self, AdminError> {
        let listener = TcpListener::bind(address).await.map_err(|source| match source.kind() {
            io::ErrorKind::AddrInUse => AdminError::InUse(address),
            _ => AdminError::Socket { address, source },
        })?;
        Ok(Self { listener, host_name: host_name.map(Arc::from) })
    }

    /// Returns the bound address.
    ///
    /// # Errors
    /// Fails if the operating system cannot report the address.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    /// Serves requests until `env` is stopped. Until [`AdminState::set_node`] is called, the node is reported as live
    /// but not ready.
    pub fn serve(self, env: &Env) -> AdminState {
        let state = AdminState::default();
        env.spawn("admin/accept", accept(self, state.clone(), env.clone()));
        state
    }
}

/// Runs the accept loop, limiting the number of concurrent connections.
async fn accept(admin: Admin, state: AdminState, env: Env) {
    let Admin { listener, host_name } = admin;
    let permits = Arc::new(Semaphore::new(limits::ADMIN_CONNECTIONS_MAX));
    loop {
        let next = async {
            let permit = permits.clone().acquire_owned().await;
            (permit, listener.accept().await)
        };
        let (permit, accepted) = tokio::select! {
            biased;
            () = env.stopped() => return,
            next = next => next,
        };
        match accepted {
            Ok((stream, _)) => {
                let (state, host_name) = (state.clone(), host_name.clone());
                env.spawn("admin/connection", async move {
                    // The timeout keeps a slow client from holding a connection slot indefinitely.
                    if timeout(limits::ADMIN_CONNECTION_TIMEOUT, serve(stream, state, host_name)).await.is_err() {
                        tracing::debug!("admin connection timed out");
                    }
                    drop(permit);
                });
            }
            Err(error) => {
                tracing::warn!(%error, "failed to accept an admin connection; will retry");
                sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

/// Serves a single request on a connection.
async fn serve(stream: TcpStream, state: AdminState, host_name: Option<Arc<str>>) {
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new())
        .header_read_timeout(limits::ADMIN_HEADERS_TIMEOUT)
        .max_buf_size(limits::ADMIN_REQUEST_MAX)
        .max_headers(limits::ADMIN_HEADERS_MAX)
        // Close each connection after one request. Scrapes are infrequent, and an idle connection would occupy one of
        // the few connection slots.
        .keep_alive(false);
    let service = service_fn(|request: Request<Incoming>| {
        let state = state.clone();
        let is_foreign = routes::has_foreign_host(request.headers(), host_name.as_deref());
        async move {
            let response = if is_foreign {
                routes::handle_foreign(request.method(), request.uri().path(), &state).await
            } else {
                let accepts_html = routes::accepts_html(request.headers());
                routes::handle(request.method(), request.uri().path(), accepts_html, &state).await
            };
            Ok::<_, Infallible>(response.map(body))
        }
    });
    if let Err(error) = http.serve_connection(TokioIo::new(stream), service).await {
        tracing::debug!(%error, "admin connection closed early");
    }
}

fn body(text: String) -> Full<Bytes> {
    Full::new(Bytes::from(text))
}
