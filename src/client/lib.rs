//! The client library: partition-aware access to a cluster over mutually authenticated QUIC.
//!
//! A [`Client`] caches the cluster's ring and connects to nodes as needed. It sends each request to an owner of the
//! key, and tries other nodes until the deadline if the owner does not respond. Retries are marked as such, so a write
//! whose reply was lost is not applied twice. The client needs a tokio runtime, but none of the server code.
//!
//! Most programs use a [`Typed`] handle, which takes borrowed keys, and converts and merges values:
//!
//! ```no_run
//! use dynamomini::client::Client;
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     // `dynamomini dev` writes this file.
//!     let client = Client::from_config(".dynamomini/client.toml").await?;
//!     let strings = client.strings();
//!
//!     strings.set("greeting", "hello").await?;
//!     if let Some(greeting) = strings.get("greeting").await? {
//!         println!("{greeting}");
//!     }
//!     strings.remove("greeting").await?;
//!     client.close().await;
//!     Ok(())
//! }
//! ```
//!
//! | Type | Use it for |
//! |---|---|
//! | [`Typed`] | Reads, writes, [updates](Typed::update), batches, [ranges](Typed::range), scans and watches of values of one type |
//! | [`Client`] | Connecting, [counters](Client::incr), administration, and siblings, contexts and [conditions](Client::put) |
//! | [`Transaction`], [`AtomicWrite`] | Reading and changing [several keys together](Client::transaction) in an atomic namespace |
//! | [`Lease`] | Locks and leader election |
//! | [`Session`] | Read-your-writes and monotonic reads where quorums do not provide them |
//!
//! A client is cheap to clone, and any of its futures may be dropped at any time.
//!
//! # Observability
//!
//! [`Client::metrics`] returns a snapshot of the client's counters and latency histograms. Subtract two snapshots to
//! measure an interval. [`Client::member_events`] reports when nodes join, leave, stop responding and recover.
//!
//! The client emits `tracing` spans at debug level. Each operation has an `operation` span with its trace ID, request
//! type and namespace. Each request to a node has a nested `attempt` span with the node and the reason for the attempt,
//! and events explain why further attempts were needed. Nodes log the request under the same trace ID. The spans cost
//! nothing unless a subscriber enables them.
//!
//! ```no_run
//! # async fn example(client: dynamomini::client::Client) -> Result<(), Box<dyn std::error::Error>> {
//! use tracing_subscriber::fmt::format::FmtSpan;
//!
//! // Log the duration of each operation and attempt when it ends.
//! tracing_subscriber::fmt()
//!     .with_max_level(tracing::Level::DEBUG)
//!     .with_span_events(FmtSpan::CLOSE)
//!     .init();
//!
//! let before = client.metrics();
//! client.get("cart:7").await?;
//! let after = client.metrics();
//! println!(
//!     "{} reads, p99 {:?}, {} hedged, {} sent to other nodes, {} rejected as overloaded",
//!     after.reads.done - before.reads.done,
//!     after.reads.latency.per_mille(990),
//!     after.hedges - before.hedges,
//!     after.failovers - before.failovers,
//!     after.overloads - before.overloads,
//! );
//! # Ok(())
//! # }
//! ```

#![deny(missing_docs, rustdoc::private_intra_doc_links)]

mod admin;
mod backup;
mod batch;
mod builder;
mod call;
mod catalog;
mod choose;
mod config;
mod direct;
mod discovery;
mod error;
mod explain;
mod hedge;
mod lease;
#[doc(hidden)]
pub mod limits;
mod load;
mod members;
mod merge;
mod metrics;
mod modify;
mod once;
mod order;
mod race;
mod range;
mod renewal;
mod route;
mod runtime;
mod scan;
mod session;
mod set;
mod table;
mod target;
mod ttl;
mod typed;
mod value;
mod watch;
mod window;
mod write;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

pub use batch::BatchPut;
pub use builder::ClientBuilder;
use bytes::Bytes;
use dynamomini_common::env::Env;
#[doc(inline)]
pub use dynamomini_model::key_range::KeyRange;
use dynamomini_model::types::{ClusterName, Consistency, Namespace, NodeName, TraceId};
use dynamomini_placement::view::ClusterView;
use dynamomini_transport::TlsMaterial;
use dynamomini_transport::tls::TlsError;
use dynamomini_wire::rpc;
use dynamomini_wire::rpc::{Reply, Request};
pub use error::{ClientError, ErrorKind, Unreachable};
#[doc(hidden)]
pub use explain::WithExplanation;
pub use hedge::Hedging;
pub use lease::{Lease, LeaseLost};
pub use members::{MemberEvent, MemberEvents};
pub use merge::{Counter, Merge, OrMap, UpdateId};
pub use metrics::{ClientMetrics, OperationMetrics};
pub use range::{Cursor, Page, RangeOptions};
pub use scan::{Scan, ScanOptions};
pub use session::{Session, SessionToken};
pub use set::{BatchSet, SetOptions};
use tokio::time::Instant;
#[cfg(feature = "json")]
pub use typed::Json;
pub use typed::{
    AtomicWrite, BoxError, Codec, Raw, Transaction, Typed, TypedChange, TypedError, TypedScan, TypedWatch, Utf8,
};
pub use value::{CausalContext, Found, GetOptions, PutOptions, Several, Sibling, Written};
pub use watch::{Change, Resume, Watch, WatchEvent, WatchOptions};

use crate::batch::Gets;
use crate::call::{Call, Calls, unexpected};
use crate::choose::Strategy;
use crate::direct::ReadRoutes;
use crate::modify::ModifyQueues;
use crate::order::{NodeOrder, Targets};
use crate::route::Routes;
use crate::typed::UpdateQueues;
use crate::watch::SharedPolls;

/// Timeout for each step of stopping the background tasks when the client closes.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// A handle to one cluster. Clones share their connections, and operations may run concurrently.
#[derive(Debug, Clone)]
pub struct Client {
    inner: Arc<Inner>,
    namespace: Namespace,
    has_sloppy_reads: bool,
    /// Whether a request waits until its timeout for owners that are down.
    waits_for_owners: bool,
    /// The timeout of this handle, if it differs from the configured one.
    timeout: Option<Duration>,
}

#[derive(Debug)]
struct Inner {
    calls: Calls,
    read_routes: ReadRoutes,
    update_queues: UpdateQueues,
    modify_queues: ModifyQueues,
    watches: Arc<SharedPolls>,
    /// The environment that runs the endpoint's tasks.
    pub(crate) env: Env,
    /// The scope of this client's own background tasks.
    scope: Env,
    /// The scope of the tasks that renew and release leases.
    leases: Env,
    /// Random client ID. Together with `sequence`, it forms the unique request ID of each write.
    client_id: u64,
    sequence: AtomicU64,
    /// Number of requests so far, from which trace IDs are derived.
    trace_counter: AtomicU64,
    timeout: Duration,
    /// Default R and W for operations whose options do not set them.
    r: Option<Consistency>,
    w: Option<Consistency>,
    pinned: Option<NodeName>,
    /// The expected cluster name, if any.
    cluster: Option<ClusterName>,
}

/// Stops the background tasks of a client that is dropped without being closed.
impl Drop for Inner {
    fn drop(&mut self) {
        self.scope.stop();
    }
}

impl Client {
    /// Returns a builder for a new client. To read the settings from a file, use [`Client::from_config`].
    ///
    /// ```no_run
    /// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// use dynamomini::client::Client;
    /// use dynamomini::net::{TlsFiles, TlsMaterial};
    ///
    /// let files = TlsFiles { ca: "ca.crt".into(), cert: "app.crt".into(), key: "app.key".into() };
    /// let client = Client::builder(TlsMaterial::load(&files)?).node("db1.example.org:7400").connect().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn builder(tls: TlsMaterial) -> ClientBuilder {
        ClientBuilder::new(tls)
    }

    /// Replaces the client certificate and the trusted CA certificates, so that a long-running program can rotate them
    /// before they expire. The client moves to new connections without interrupting requests. A client that was
    /// created by [`Client::from_config`] or [`ClientBuilder::from_files`] does this whenever its files change.
    ///
    /// # Errors
    /// Fails if the new material is unusable. The old certificates then stay in use.
    pub fn renew(&self, tls: &TlsMaterial) -> Result<(), TlsError> {
        self.inner.calls.routes.endpoint().reload(tls)
    }

    /// Returns the namespace on which this client operates.
    #[doc(hidden)]
    pub fn namespace(&self) -> &Namespace {
        &self.namespace
    }

    /// Returns a clone of this client that operates on another namespace.
    #[must_use]
    pub fn in_namespace(&self, namespace: Namespace) -> Self {
        Self { namespace, ..self.clone() }
    }

    /// Returns a clone of this client whose operations have another default timeout. Use it for the calls that take no
    /// options, such as [`Self::transaction`] and [`Self::expire`].
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { timeout: Some(timeout), ..self.clone() }
    }

    /// Returns a clone of this client for code that merges siblings and writes them back with [`Self::put`].
    ///
    /// If no majority of a key's owners responds, the clone's reads return what the reachable owners and fallback nodes
    /// hold, instead of failing. **That may be an old value, or none.** The `put` then becomes a sibling of the values that
    /// the read has missed, so nothing is lost.
    ///
    /// A read is never sloppy if it is [strict](GetOptions::strict), if its R is more than a majority, or if its namespace
    /// keeps no siblings or has `sloppy = false`.
    #[must_use]
    pub fn with_sloppy_reads(&self) -> Self {
        Self { has_sloppy_reads: true, ..self.clone() }
    }

    /// Returns a clone whose requests outlast an outage until their timeout, instead of failing as soon as too many owners
    /// are known to be down. Long jobs such as imports use it.
    #[doc(hidden)]
    #[must_use]
    pub fn waiting_for_owners(&self) -> Self {
        Self { waits_for_owners: true, ..self.clone() }
    }

    /// Creates a session, which tracks causal contexts to provide read-your-writes and monotonic reads, even at R=1.
    ///
    /// ```no_run
    /// # async fn example(client: dynamomini::client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let session = client.session();
    /// session.set("profile:7", "alice").await?;
    /// // The read sees the write, regardless of which node serves it.
    /// assert_eq!(session.get("profile:7").await?.value()?, Some("alice".into()));
    /// # Ok(())
    /// # }
    /// ```
    pub fn session(&self) -> Session {
        Session::new(self.clone())
    }

    /// Subscribes to membership events, starting from the current state.
    pub fn member_events(&self) -> MemberEvents {
        MemberEvents::new(self.clone())
    }

    /// Returns a snapshot of the metrics since the client was created. Clones share their metrics.
    pub fn metrics(&self) -> ClientMetrics {
        let routes = self.routes();
        let net = routes.endpoint().counters();
        let mut metrics = routes.meter.snapshot(self.inner.calls.in_flight());
        metrics.bytes_sent = net.bytes_sent.get();
        metrics.bytes_received = net.bytes_received.get();

        for stats in routes.table().iter().flat_map(|table| &table.targets).filter_map(|target| target.link.stats()) {
            metrics.connections += 1;
            metrics.packets_sent += stats.udp_tx.datagrams;
            metrics.packets_received += stats.udp_rx.datagrams;
        }
        metrics
    }

    /// Reads a key with the default options. At the default R, the read is linearizable, and fails without a majority of
    /// the key's owners, unless this handle has [sloppy reads](Self::with_sloppy_reads).
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the read fails. A missing key is not an error: the result has no siblings.
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Found, ClientError> {
        self.get_with(key, GetOptions::default()).await
    }

    /// Reads a key with the given options.
    ///
    /// # Errors
    /// As [`Client::get`].
    pub async fn get_with(&self, key: impl Into<Bytes>, options: GetOptions) -> Result<Found, ClientError> {
        let key = key.into();
        rpc::check_key(&key)?;
        self.read(&key, self.gets(&options), self.deadline(options.timeout)).await
    }

    /// Combines the options of a read with the settings of this handle.
    fn gets(&self, options: &GetOptions) -> Gets {
        Gets {
            namespace: self.namespace.clone(),
            r: options.r.or(self.inner.r),
            strict: options.strict,
            sloppy: self.has_sloppy_reads && !options.strict,
        }
    }

    /// Reads all keys with a prefix, page by page.
    ///
    /// ```no_run
    /// # async fn example(client: dynamomini::client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use dynamomini::client::ScanOptions;
    ///
    /// let mut carts = client.scan("cart:", ScanOptions::default());
    /// while let Some((key, found)) = carts.next().await? {
    ///     println!("{}: {:?}", String::from_utf8_lossy(&key), found.value()?);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn scan(&self, prefix: impl Into<Bytes>, options: ScanOptions) -> Scan {
        Scan::new(self.clone(), prefix.into(), options)
    }

    /// Streams changes to keys with a prefix, starting now, with their current values or from the resume token of an
    /// earlier watch.
    pub fn watch(&self, prefix: impl Into<Bytes>, options: WatchOptions) -> Watch {
        Watch::new(self.clone(), prefix.into(), options)
    }

    /// Returns the cached view of the cluster: members, namespaces and key ownership. A background task keeps the view
    /// up to date. Until a client from [`ClientBuilder::connect_lazy`] has reached a node, its view is empty.
    pub fn view(&self) -> Arc<ClusterView> {
        let known = self.routes().table().map(|table| table.view.clone());
        let empty = || Some(self.inner.calls.discovery.as_ref()?.empty_view.clone());
        known.or_else(empty).expect("`connect` returns a client only after it has a cluster view")
    }

    /// Fetches the cluster view from any available node, without waiting for the background update.
    ///
    /// # Errors
    /// Fails if no node responds, or if the responding node belongs to a different cluster than the configured one.
    pub async fn refresh(&self) -> Result<Arc<ClusterView>, ClientError> {
        let order = NodeOrder::new(self.routes(), Targets::Any, Strategy::Cheapest);
        let reply = self.call(self.deadline(None)).send(order, Request::View).await?;
        let Reply::View(info, catalog) = reply else { return Err(unexpected()) };
        discovery::check_cluster(self.inner.cluster.as_ref(), &info)?;
        self.routes().install_view(info, catalog).await
    }

    /// Waits for the in-flight operations of all clones to finish, for at most the client's operation timeout, and then
    /// closes all connections. Later operations fail with [`ClientError::Closed`]. A [`Lease`] that was dropped is released
    /// first, and one that is still held is lost.
    pub async fn close(self) {
        let timeout = self.inner.timeout;
        self.close_within(timeout).await;
    }

    /// Like [`Client::close`], with an explicit timeout. Returns whether all operations finished in time. The remaining
    /// operations are aborted and fail as if no response had arrived.
    pub async fn close_within(self, timeout: Duration) -> bool {
        let start = Instant::now();
        let has_released = self.inner.leases.shutdown(timeout).await == 0;
        let timeout = timeout.saturating_sub(start.elapsed());

        let all_permits = u32::try_from(limits::CLIENT_OPERATIONS_MAX).unwrap_or(u32::MAX);
        let permits = &self.inner.calls.permits;
        // Holding every permit means that no operation is in flight. If another clone has already closed the client,
        // acquiring the permits fails immediately. That failure also counts as "all operations finished", because the
        // other clone has already waited for them.
        let acquired = tokio::time::timeout(timeout, permits.acquire_many(all_permits)).await;
        let drained = has_released && acquired.is_ok();
        permits.close();
        self.inner.calls.window.close();
        drop(acquired);

        self.inner.scope.stop();
        self.routes().endpoint().close(CLOSE_TIMEOUT).await;
        self.inner.scope.shutdown(CLOSE_TIMEOUT).await;
        self.inner.env.shutdown(CLOSE_TIMEOUT).await;
        drained
    }

    fn routes(&self) -> &Arc<Routes> {
        &self.inner.calls.routes
    }

    fn deadline(&self, timeout: Option<Duration>) -> Instant {
        Instant::now() + timeout.or(self.timeout).unwrap_or(self.inner.timeout).min(limits::DEADLINE_MAX)
    }

    fn call(&self, deadline: Instant) -> Call<'_> {
        Call {
            calls: &self.inner.calls,
            deadline,
            trace: self.next_trace_id(),
            once: false,
            waits_for_owners: self.waits_for_owners,
        }
    }

    /// Returns the next trace ID. The sequence starts at a random value, which makes collisions between clients
    /// unlikely. Because `STEP` is odd, adding it repeatedly produces every `u64` value before any ID repeats.
    fn next_trace_id(&self) -> TraceId {
        const STEP: u64 = 0x9e37_79b9_7f4a_7c15;
        let count = self.inner.trace_counter.fetch_add(1, Ordering::Relaxed);
        TraceId(self.inner.client_id.wrapping_add(count.wrapping_mul(STEP)))
    }

    /// Returns the order in which to try nodes for a request that any node can serve.
    fn any_node(&self) -> NodeOrder<'_> {
        let targets = self.inner.pinned.as_ref().map_or(Targets::Any, Targets::One);
        NodeOrder::new(self.routes(), targets, Strategy::Cheapest)
    }
}
