//! The client library: partition-aware access to a cluster over mutually authenticated QUIC.
//!
//! A [`Client`] holds the cluster's ring and a connection to each node it needs. It sends each request to an owner of
//! its key, tries other nodes until the deadline when one does not answer, and marks what it repeats, so that a write
//! whose reply was lost is not applied twice. It needs a tokio runtime and nothing of a server.
//!
//! ```no_run
//! use dynamomini::client::Client;
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     // `dynamomini dev` writes this file.
//!     let client = Client::from_config(".dynamomini/client.toml").await?;
//!
//!     client.set("greeting", "hello").await?;
//!     if let Some(greeting) = client.get("greeting").await?.value()? {
//!         println!("{}", String::from_utf8_lossy(&greeting));
//!     }
//!     client.remove("greeting").await?;
//!     client.close().await;
//!     Ok(())
//! }
//! ```
//!
//! | to | see |
//! |---|---|
//! | connect without a file | [`Client::builder`] |
//! | say `put(key, value)` and `put_with`, as with other stores | [`Client::kv`] |
//! | write a value that ends | [`Client::set_with`] |
//! | write only if nothing was written since, or if there is nothing | [`Client::put`] |
//! | read and write many keys at once | [`Client::multi_get`], [`Client::multi_set`] |
//! | read all keys with a prefix | [`Client::scan`] |
//! | be told what changes under a prefix | [`Client::watch`] |
//! | never read less than was read or written before | [`Client::session`] |
//! | make one value of several that were written at the same time | [`Client::with_resolver`] |
//! | do something about an error | [`ClientError::kind`] |
//!
//! A client is cheap to clone, and any of its futures may be dropped at any time.
//!
//! # Watching it
//!
//! [`Client::metrics`] is a snapshot of everything the client counts and times; what grew between two of them is what
//! it did meanwhile. [`Client::member_events`] tells which nodes come, go, fall silent and answer again.
//!
//! With any subscriber of `tracing`, at debug level, each operation is a span `operation` with the number of the
//! request, its verb and its namespace, and each request to a node an `attempt` inside it, with the node and the
//! reason. Events say why there was more than one. The number is the one under which nodes trace and log the request.
//! Without a subscriber that asks for them, spans cost nothing.
//!
//! ```no_run
//! # async fn example(client: dynamomini::client::Client) -> Result<(), Box<dyn std::error::Error>> {
//! use tracing_subscriber::fmt::format::FmtSpan;
//!
//! // A line for each operation and attempt that ends, with how long it took.
//! tracing_subscriber::fmt()
//!     .with_max_level(tracing::Level::DEBUG)
//!     .with_span_events(FmtSpan::CLOSE)
//!     .init();
//!
//! let before = client.metrics();
//! client.get("cart:7").await?;
//! let after = client.metrics();
//! println!(
//!     "{} reads, p99 {:?}, {} hedged, {} sent to other nodes, {} turned away",
//!     after.reads.done - before.reads.done,
//!     after.reads.latency.per_mille(990),
//!     after.hedges - before.hedges,
//!     after.failovers - before.failovers,
//!     after.overloads - before.overloads,
//! );
//! # Ok(())
//! # }
//! ```

mod admin;
mod backup;
mod batch;
mod builder;
mod call;
mod changes;
mod choose;
mod config;
mod error;
mod explain;
mod hedge;
mod kv;
mod lives;
mod load;
mod metrics;
mod order;
mod race;
mod resolve;
mod route;
mod scan;
mod session;
mod set;
mod table;
mod target;
mod value;
mod watch;
mod write;

pub use batch::BatchPut;
pub use builder::ClientBuilder;
pub use changes::{Change, Resume, Watch, WatchOptions};
pub use error::{ClientError, ErrorKind, Unreachable};
#[doc(hidden)]
pub use explain::Told;
pub use hedge::Hedging;
pub use kv::Kv;
pub use metrics::{ClientMetrics, OperationMetrics};
pub use resolve::{KeepAll, LastWriteWins, Resolve, UnionOfSets};
pub use scan::{Scan, ScanOptions};
pub use session::Session;
pub use set::{BatchSet, SetOptions};
pub use value::{CausalContext, Found, GetOptions, PutOptions, Several, Sibling, Written};
pub use watch::{MemberEvent, MemberEvents};

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use crate::client::batch::{BatchOperation, Gets};
use crate::client::call::{Call, Calls, unexpected};
use crate::client::choose::Pick;
use crate::client::order::{Order, Targets};
use crate::client::route::Routes;
use crate::env::Env;
use crate::limits;
use crate::net::TlsMaterial;
use crate::net::tls::TlsError;
use crate::types::{ClusterName, Consistency, Namespace, NodeName, TraceId};
use crate::view::ClusterView;
use crate::wire::blob::Blob;
use crate::wire::rpc::{self, Reply, Request};

/// How long a closing client waits for what runs for it in the background.
const CLOSE_PATIENCE: Duration = Duration::from_secs(1);

/// Access to one cluster. Clones share connections; any number of operations may be under way at once.
#[derive(Debug, Clone)]
pub struct Client {
    inner: Arc<Inner>,
    namespace: Namespace,
    resolver: Option<Arc<dyn Resolve>>,
}

#[derive(Debug)]
struct Inner {
    calls: Calls,
    /// What the endpoint lives in.
    pub(crate) env: Env,
    /// Of this client's own tasks.
    scope: Env,
    /// Together with the sequence this names each write of this client, for ever.
    session: u64,
    sequence: AtomicU64,
    /// Requests so far, of any kind.
    asked: AtomicU64,
    timeout: Duration,
    /// Replicas for reads and for writes whose options name none.
    r: Option<Consistency>,
    w: Option<Consistency>,
    pinned: Option<NodeName>,
    /// The cluster to talk to, if only one will do.
    cluster: Option<ClusterName>,
}

/// A client that is dropped without being closed leaves no task behind.
impl Drop for Inner {
    fn drop(&mut self) {
        self.scope.stop();
    }
}

impl Client {
    /// Settings of a new client; see [`Client::from_config`] for those of a file.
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

    /// Shows other certificates in new connections from now on, and trusts what they trust: for programs that outlive
    /// theirs. Connections that exist stay as they are.
    ///
    /// # Errors
    /// When they cannot be used; the old ones then stay in use.
    pub fn renew(&self, tls: &TlsMaterial) -> Result<(), TlsError> {
        self.inner.calls.routes.endpoint().reload(tls)
    }

    /// The same client for keys of another namespace.
    #[must_use]
    pub fn in_namespace(&self, namespace: Namespace) -> Self {
        Self { namespace, ..self.clone() }
    }

    /// The same client, whose readers get to see what the resolver makes of siblings.
    ///
    /// ```no_run
    /// # async fn example(client: dynamomini::client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use dynamomini::client::{PutOptions, UnionOfSets};
    ///
    /// // Carts are sets, one thing a line. What was changed at the same time is joined.
    /// let sets = UnionOfSets::default();
    /// let carts = client.with_resolver(sets);
    ///
    /// let found = carts.get("cart:7").await?;
    /// let mut cart = found.value()?.map(|cart| sets.members(&cart)).unwrap_or_default();
    /// cart.insert("milk".into());
    /// // Replaces what was read, and nothing that was written meanwhile.
    /// carts.put("cart:7", sets.value(&cart), PutOptions::after(&found.context)).await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn with_resolver(&self, resolver: impl Resolve) -> Self {
        Self { resolver: Some(Arc::new(resolver)), ..self.clone() }
    }

    /// A session that carries causal contexts: it reads its own writes, and never goes back, even at R=1.
    ///
    /// ```no_run
    /// # async fn example(client: dynamomini::client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let session = client.session();
    /// session.set("profile:7", "alice").await?;
    /// // Whichever node answers.
    /// assert_eq!(session.get("profile:7").await?.value()?, Some("alice".into()));
    /// # Ok(())
    /// # }
    /// ```
    pub fn session(&self) -> Session {
        Session::new(self.clone())
    }

    /// News of the members from now on.
    pub fn member_events(&self) -> MemberEvents {
        MemberEvents::new(self.clone())
    }

    /// What this client did since it began. Clones share it.
    pub fn metrics(&self) -> ClientMetrics {
        let routes = self.routes();
        let net = routes.endpoint().counters();
        let mut metrics = ClientMetrics {
            under_way: self.inner.calls.under_way(),
            bytes_sent: net.bytes_sent.get(),
            bytes_received: net.bytes_received.get(),
            ..routes.meter.snapshot()
        };

        for stats in routes.table().iter().flat_map(|table| &table.targets).filter_map(|target| target.link.stats()) {
            metrics.connections += 1;
            metrics.packets_sent += stats.udp_tx.datagrams;
            metrics.packets_received += stats.udp_rx.datagrams;
        }
        metrics
    }

    /// Reads a key at the namespace's R.
    ///
    /// # Errors
    /// [`ClientError`]; a key that does not exist is no error, it has no siblings.
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Found, ClientError> {
        self.get_with(key, GetOptions::default()).await
    }

    /// Reads a key.
    ///
    /// # Errors
    /// As [`Client::get`].
    pub async fn get_with(&self, key: impl Into<Bytes>, options: GetOptions) -> Result<Found, ClientError> {
        let key = key.into();
        rpc::check_key(&key)?;
        let gets = Gets { namespace: self.namespace.clone(), r: options.r.or(self.inner.r), strict: options.strict };
        let operation = BatchOperation::new(gets, [Blob(key.clone())]);
        let found = self.run_batch(operation, &key, Pick::Cheapest, self.deadline(options.timeout)).await.pop();
        found.unwrap_or_else(|| Err(unexpected())).map(|found| resolve::apply(self.resolver.as_deref(), &key, found))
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

    /// Tells what changes under a prefix, from now on or from where an earlier watch was broken off.
    pub fn watch(&self, prefix: impl Into<Bytes>, options: WatchOptions) -> Watch {
        Watch::new(self.clone(), prefix.into(), options)
    }

    /// The cluster as last learnt: members, namespaces, owners of keys. Nodes tell the client when it changes.
    pub fn view(&self) -> Arc<ClusterView> {
        self.routes().table().expect("a client exists only once it has learnt the cluster").view.clone()
    }

    /// Learns the cluster anew from any node that answers, without waiting to be told.
    ///
    /// # Errors
    /// When none does.
    pub async fn refresh(&self) -> Result<Arc<ClusterView>, ClientError> {
        let order = Order::new(self.routes(), Targets::Anyone, Pick::Cheapest);
        let reply = self.call(self.deadline(None)).send(order, Request::View).await?;
        let Reply::View(info) = reply else { return Err(unexpected()) };

        if let Some(expected) = &self.inner.cluster
            && *expected != info.cluster
        {
            let text = format!(
                "node {} is of cluster {}, not {expected}: correct the one or the other",
                info.node, info.cluster
            );
            return Err(ClientError::Config(text));
        }

        self.routes().learn(info).await
    }

    /// Closes all connections once the operations under way, of all clones, have ended; they have the time of one
    /// operation left. Operations that begin later fail with [`ClientError::Closed`].
    pub async fn close(self) {
        let patience = self.inner.timeout;
        self.close_within(patience).await;
    }

    /// Like [`Client::close`], with as much time as is said. Whether all operations ended in it; those that did not are
    /// cut off, and fail as unanswered.
    pub async fn close_within(self, patience: Duration) -> bool {
        let all = u32::try_from(limits::CLIENT_OPERATIONS_MAX).unwrap_or(u32::MAX);
        let room = &self.inner.calls.room;
        // Fails, too, when another clone has closed the client, and that one waits.
        let held = tokio::time::timeout(patience, room.acquire_many(all)).await;
        let ended = held.is_ok();
        room.close();
        drop(held);

        self.inner.scope.stop();
        self.routes().endpoint().close(CLOSE_PATIENCE).await;
        self.inner.scope.shutdown(CLOSE_PATIENCE).await;
        self.inner.env.shutdown(CLOSE_PATIENCE).await;
        ended
    }

    fn routes(&self) -> &Arc<Routes> {
        &self.inner.calls.routes
    }

    fn deadline(&self, timeout: Option<Duration>) -> Instant {
        Instant::now() + timeout.unwrap_or(self.inner.timeout).min(limits::DEADLINE_MAX)
    }

    fn call(&self, deadline: Instant) -> Call<'_> {
        Call { calls: &self.inner.calls, deadline, trace: self.trace(), once: false }
    }

    /// A number for the next request, which no other of this or another client is likely to have: an odd step visits
    /// all numbers there are, from a random one on.
    fn trace(&self) -> TraceId {
        const STEP: u64 = 0x9e37_79b9_7f4a_7c15;
        let asked = self.inner.asked.fetch_add(1, Ordering::Relaxed);
        TraceId(self.inner.session.wrapping_add(asked.wrapping_mul(STEP)))
    }

    /// Whom to ask for what every node can answer.
    fn anyone(&self) -> Order<'_> {
        let targets = self.inner.pinned.as_ref().map_or(Targets::Anyone, Targets::One);
        Order::new(self.routes(), targets, Pick::Cheapest)
    }
}
