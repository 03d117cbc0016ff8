//! The client's routing state: the latest cluster view, a link to each member, and probing of suspect nodes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::BytesMut;
use dynamomini_common::env::Env;
use dynamomini_common::meter::micros;
use dynamomini_model::types::{Namespace, NodeName};
use dynamomini_placement::view::ClusterView;
use dynamomini_transport::link::{Link, LinkSettings};
use dynamomini_transport::pool::Pool;
use dynamomini_transport::{Endpoint, Expect};
use dynamomini_wire::rpc::{ClientCatalog, ClusterInfo, GetRequest, Request, Traced};
use parking_lot::{Mutex, RwLock};
use rand::{Rng, RngExt};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::ClientError;
use crate::metrics::ClientCounters;
use crate::table::{Location, RoutingTable};
use crate::target::Target;

const LOG_TARGET: &str = "dynamomini::client::route";

/// Timeout of a probe to a suspect node.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The nodes that a client knows, and its links to them.
#[derive(Debug)]
pub(crate) struct Routes {
    endpoint: Endpoint,
    link_settings: LinkSettings,
    pool: Pool,
    /// The scope of this client's background tasks.
    scope: Env,
    seed_addresses: Vec<String>,
    location: Location,
    seeds: Mutex<Vec<Arc<Target>>>,
    table: RwLock<Option<Arc<RoutingTable>>>,
    /// Notified when the cluster view changes, or when a node becomes suspect or recovers.
    pub(crate) changed: Notify,
    next_target_id: AtomicU64,
    random: AtomicU64,
    started: Instant,
    pub(crate) meter: Arc<ClientCounters>,
}

impl Routes {
    pub(crate) fn new(
        endpoint: Endpoint,
        seed_addresses: Vec<String>,
        location: Location,
        link_settings: LinkSettings,
        scope: &Env,
    ) -> Self {
        let routes = Self {
            pool: Pool::new(&endpoint, link_settings.clone(), scope),
            endpoint,
            link_settings,
            scope: scope.clone(),
            seed_addresses,
            location,
            seeds: Mutex::default(),
            table: RwLock::default(),
            changed: Notify::new(),
            next_target_id: AtomicU64::new(0),
            random: AtomicU64::new(scope.rng("client-dice").next_u64()),
            started: Instant::now(),
            meter: Arc::default(),
        };

        routes.reset_seeds();
        routes
    }

    pub(crate) fn endpoint(&self) -> &Endpoint {
        &self.endpoint
    }

    /// Returns the client's clock: microseconds since the client was created.
    pub(crate) fn now_us(&self) -> u64 {
        micros(self.started.elapsed())
    }

    /// Returns a cheap, non-cryptographic random number.
    pub(crate) fn random(&self) -> u64 {
        // SplitMix64: advance a counter by a constant derived from the golden ratio, and then scramble its bits.
        let mut value = self.random.fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::Relaxed);
        value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        value ^ (value >> 31)
    }

    /// Returns the current routing table, or `None` before the first cluster view arrives.
    pub(crate) fn table(&self) -> Option<Arc<RoutingTable>> {
        self.table.read().clone()
    }

    /// Returns the seed nodes.
    pub(crate) fn seeds(&self) -> Vec<Arc<Target>> {
        self.seeds.lock().clone()
    }

    fn new_target(&self, label: String, link: Link) -> Arc<Target> {
        Arc::new(Target::new(self.next_target_id.fetch_add(1, Ordering::Relaxed), label, link))
    }

    /// Replaces the links to the seeds with new, unconnected links. Once the client knows the members, it uses separate
    /// links to those members. It reconnects to a seed only if members fail to respond.
    pub(crate) fn reset_seeds(&self) {
        let seed = |address: &String| {
            let link = Link::new(
                &self.endpoint,
                Expect::AnyNode,
                vec![address.clone()],
                self.link_settings.clone(),
                &self.scope,
            );
            self.new_target(address.clone(), link)
        };
        let seeds = self.seed_addresses.iter().map(seed).collect();
        *self.seeds.lock() = seeds;
    }

    /// Installs a new cluster view unless it is unchanged or outdated. Connections to nodes that are still members are
    /// kept, unless their keys are revoked.
    pub(crate) async fn install_view(
        &self,
        info: ClusterInfo,
        ClientCatalog { revoked_nodes, grouped }: ClientCatalog,
    ) -> Result<Arc<ClusterView>, ClientError> {
        // Computing the rings of a large cluster takes milliseconds, so do it on a blocking thread.
        let current = self.table().map(|table| table.view.clone());
        let compute = move || match current {
            Some(current) => current.becoming(info),
            None => ClusterView::new(info),
        };
        let view = self.scope.blocking(compute).await.ok_or(ClientError::Closed)??.with_groups(grouped);

        let previous = self.table();
        let is_outdated = previous.as_ref().is_some_and(|previous| previous.view.version() > view.version());
        // A node of release 0.5.0 sends no keys. That must not end a revocation, and the keys may follow with the same view.
        if !is_outdated && !revoked_nodes.is_empty() {
            self.endpoint.trust().set_revoked_keys(revoked_nodes.into_iter().collect());
        }
        if let Some(previous) = &previous
            && (is_outdated || previous.view.digest() == view.digest())
        {
            return Ok(previous.view.clone());
        }

        let view = Arc::new(view);
        let members: BTreeMap<&NodeName, &String> =
            view.members().values().map(|member| (&member.name, &member.quic)).collect();
        self.pool.retain(|name| members.contains_key(name));

        let table = RoutingTable::new(view.clone(), &self.location, |name| {
            let addresses: Vec<String> = members.get(name).map(|address| (*address).clone()).into_iter().collect();
            // This also updates the address of an existing link.
            let link = self.pool.link(name, &addresses);
            let kept = previous.as_ref().and_then(|previous| previous.target_by_name(name)).cloned();
            kept.unwrap_or_else(|| self.new_target(name.to_string(), link))
        });

        *self.table.write() = Some(Arc::new(table));
        self.reset_seeds();
        self.meter.views.increment();
        self.changed.notify_waiters();
        tracing::debug!(target: LOG_TARGET, members = view.members().len(), "installed new cluster view");
        Ok(view)
    }

    /// Records that a node responded to a request.
    pub(crate) fn record_response(&self, target: &Target, now_us: u64) {
        if target.record_response(now_us) {
            self.changed.notify_waiters();
        }
    }

    /// Marks a node as suspect and starts probing it. Other nodes are preferred until it responds.
    pub(crate) fn mark_suspect(self: &Arc<Self>, target: &Arc<Target>) {
        let Some(delay) = target.mark_suspect() else { return };
        self.meter.suspicions.increment();
        tracing::debug!(target: LOG_TARGET, node = %target.label, "node did not respond; marking it as suspect");
        self.changed.notify_waiters();

        let routes = self.clone();
        let target = target.clone();
        let scope = self.scope.clone();
        self.scope.spawn("client/probe", async move {
            scope.until_stopped(routes.probe(&target, delay)).await;
        });
    }

    /// Makes a node respond if it is alive. Does nothing if a ping is already in flight.
    pub(crate) fn ping(self: &Arc<Self>, target: Arc<Target>) {
        if target.is_pinged.swap(true, Ordering::Relaxed) {
            return;
        }
        let routes = self.clone();
        let ping = async move {
            if target.link.request(PROBE_TIMEOUT, encode_noop).await.is_ok() {
                routes.record_probe_response(&target);
            }
            target.is_pinged.store(false, Ordering::Relaxed);
        };
        let scope = self.scope.clone();
        self.scope.spawn("client/ping", async move { scope.until_stopped(ping).await });
    }

    fn record_probe_response(&self, target: &Target) {
        if target.record_probe_response(self.now_us()) {
            tracing::debug!(target: LOG_TARGET, node = %target.label, "suspect node is responding again");
            self.changed.notify_waiters();
        }
    }

    /// Probes a suspect node with backoff. Probing stops when the node responds to any request or leaves the cluster.
    async fn probe(&self, target: &Arc<Target>, mut delay: Duration) {
        let mut rng = self.scope.rng("client-probe");
        for failures in 0_u32.. {
            tokio::time::sleep(delay.mul_f64(rng.random_range(0.5..1.0))).await;
            let is_member =
                self.table().is_some_and(|table| table.targets.iter().any(|current| Arc::ptr_eq(current, target)));
            if !target.is_suspect() || !is_member {
                return;
            }

            target.link.retry_now();
            let response = target.link.request(PROBE_TIMEOUT, encode_noop).await;

            // Any reply, even an error, shows that the node is alive.
            if response.is_ok() {
                self.record_probe_response(target);
                return;
            }
            delay = delay.max(Target::probe_delay(failures));
        }
    }
}

/// Appends a no-op request to a frame.
pub(crate) fn encode_noop(frame: &mut BytesMut) {
    let noop = GetRequest {
        namespace: Namespace::default(),
        keys: Vec::new(),
        r: None,
        strict: false,
        sloppy: false,
        headers_only: false,
    };
    encode(&Traced::untraced(Request::Get(noop)), frame);
}

/// Appends a request to a frame.
pub(crate) fn encode(request: &Traced, frame: &mut BytesMut) {
    request.append_to(frame);
}
