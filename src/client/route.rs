//! The client's routing state: the latest cluster view, a link to each member, and probing of suspect nodes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::{BufMut, BytesMut};
use parking_lot::{Mutex, RwLock};
use rand::{Rng, RngExt};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::client::ClientError;
use crate::client::metrics::Meter;
use crate::client::table::Table;
use crate::client::target::Target;
use crate::common::env::Env;
use crate::common::meter::micros;
use crate::model::types::{Namespace, NodeName, Zone};
use crate::net::link::{Link, LinkSettings};
use crate::net::pool::Pool;
use crate::net::{Endpoint, Expect, FIRST_PROTOCOL};
use crate::placement::view::ClusterView;
use crate::wire::rpc::{ClusterInfo, GetRequest, Request, Traced};

/// Timeout of a probe to a suspect node.
const PROBE_PATIENCE: Duration = Duration::from_secs(1);

/// The nodes that a client knows, and its links to them.
#[derive(Debug)]
pub(crate) struct Routes {
    endpoint: Endpoint,
    links: LinkSettings,
    pool: Pool,
    /// The scope of this client's background tasks.
    scope: Env,
    addresses: Vec<String>,
    zone: Option<Zone>,
    seeds: Mutex<Vec<Arc<Target>>>,
    table: RwLock<Option<Arc<Table>>>,
    /// Notified when the cluster view changes, or when a node becomes suspect or recovers.
    pub(crate) news: Notify,
    targets_made: AtomicU64,
    dice: AtomicU64,
    started: Instant,
    pub(crate) meter: Arc<Meter>,
}

impl Routes {
    pub(crate) fn new(
        endpoint: Endpoint,
        addresses: Vec<String>,
        zone: Option<Zone>,
        links: LinkSettings,
        scope: &Env,
    ) -> Self {
        let routes = Self {
            pool: Pool::new(&endpoint, links.clone(), scope),
            endpoint,
            links,
            scope: scope.clone(),
            addresses,
            zone,
            seeds: Mutex::default(),
            table: RwLock::default(),
            news: Notify::new(),
            targets_made: AtomicU64::new(0),
            dice: AtomicU64::new(scope.rng("client-dice").next_u64()),
            started: Instant::now(),
            meter: Arc::default(),
        };

        routes.renew_seeds();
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
    pub(crate) fn roll(&self) -> u64 {
        // SplitMix64: a counter in steps of the golden ratio, mixed.
        let mut roll = self.dice.fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::Relaxed);
        roll = (roll ^ (roll >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        roll = (roll ^ (roll >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        roll ^ (roll >> 31)
    }

    /// Returns the current routing table, or `None` before the first cluster view arrives.
    pub(crate) fn table(&self) -> Option<Arc<Table>> {
        self.table.read().clone()
    }

    /// Returns whether any connected node supports only protocol 1.
    pub(crate) fn meets_old_nodes(&self) -> bool {
        let is_old = |target: &Arc<Target>| target.link.protocol() == Some(FIRST_PROTOCOL);
        self.table().is_some_and(|table| table.targets.iter().any(is_old)) || self.seeds().iter().any(is_old)
    }

    /// Returns the seed nodes.
    pub(crate) fn seeds(&self) -> Vec<Arc<Target>> {
        self.seeds.lock().clone()
    }

    fn target(&self, label: String, link: Link) -> Arc<Target> {
        Arc::new(Target::new(self.targets_made.fetch_add(1, Ordering::Relaxed), label, link))
    }

    /// Replaces the seed links with idle ones, since members have their own connections. Seeds are reconnected only if
    /// no member responds.
    fn renew_seeds(&self) {
        let seed = |address: &String| {
            let link =
                Link::new(&self.endpoint, Expect::AnyNode, vec![address.clone()], self.links.clone(), &self.scope);
            self.target(address.clone(), link)
        };
        let seeds = self.addresses.iter().map(seed).collect();
        *self.seeds.lock() = seeds;
    }

    /// Installs a new cluster view unless it is unchanged or outdated. Connections to remaining members are kept.
    pub(crate) async fn learn(&self, info: ClusterInfo) -> Result<Arc<ClusterView>, ClientError> {
        // Computing the rings of a large cluster takes milliseconds, so do it on a blocking thread.
        let known = self.table().map(|table| table.view.clone());
        let compute = move || match known {
            Some(known) => known.becoming(info),
            None => ClusterView::new(info),
        };
        let view = self.scope.blocking(compute).await.ok_or(ClientError::Closed)??;

        let before = self.table();
        if let Some(before) = &before
            && (before.view.digest() == view.digest() || before.view.version() > view.version())
        {
            return Ok(before.view.clone());
        }

        let view = Arc::new(view);
        let members: BTreeMap<&NodeName, &String> =
            view.members().values().map(|member| (&member.name, &member.quic)).collect();
        self.pool.retain(|name| members.contains_key(name));

        let table = Table::new(view.clone(), self.zone.as_ref(), |name| {
            let addresses: Vec<String> = members.get(name).map(|address| (*address).clone()).into_iter().collect();
            // This also updates the address of an existing link.
            let link = self.pool.link(name, &addresses);
            let kept = before.as_ref().and_then(|before| before.named(name)).cloned();
            kept.unwrap_or_else(|| self.target(name.to_string(), link))
        });

        *self.table.write() = Some(Arc::new(table));
        self.renew_seeds();
        self.meter.views.increment();
        self.news.notify_waiters();
        tracing::debug!(members = view.members().len(), "the client has learnt the cluster");
        Ok(view)
    }

    /// Records that a node responded to a request.
    pub(crate) fn heard(&self, target: &Target, now_us: u64) {
        if target.heard(now_us) {
            self.news.notify_waiters();
        }
    }

    /// Marks a node as suspect and starts probing it. Other nodes are preferred until it responds.
    pub(crate) fn doubt(self: &Arc<Self>, target: &Arc<Target>) {
        let Some(pause) = target.doubt() else { return };
        self.meter.doubts.increment();
        tracing::debug!(node = %target.label, "the client avoids a node that did not answer");
        self.news.notify_waiters();

        let routes = self.clone();
        let target = target.clone();
        let scope = self.scope.clone();
        self.scope.spawn("client/probe", async move {
            scope.until_stopped(routes.probe(&target, pause)).await;
        });
    }

    /// Probes a suspect node with backoff, until it responds to a probe or another request, or leaves the cluster.
    async fn probe(&self, target: &Arc<Target>, mut pause: Duration) {
        let mut rng = self.scope.rng("client-probe");
        for questions in 0_u32.. {
            tokio::time::sleep(pause.mul_f64(rng.random_range(0.5..1.0))).await;
            let member = self.table().is_some_and(|table| table.targets.iter().any(|known| Arc::ptr_eq(known, target)));
            if !target.is_doubted() || !member {
                return;
            }

            target.link.retry_now();
            let answer = target.link.request(PROBE_PATIENCE, encode_nothing).await;

            // Any reply, even an error, shows that the node is alive.
            if answer.is_ok() {
                if target.trust(self.now_us()) {
                    tracing::debug!(node = %target.label, "a node answers again");
                    self.news.notify_waiters();
                }
                return;
            }
            pause = pause.max(Target::pause(questions));
        }
    }
}

/// Appends a no-op request that nodes of every version respond to.
pub(crate) fn encode_nothing(frame: &mut BytesMut) {
    let nothing = GetRequest { namespace: Namespace::default(), keys: Vec::new(), r: None, strict: false };
    encode(&Traced::untraced(Request::Get(nothing)), frame);
}

/// Appends a request to a frame.
pub(crate) fn encode(request: &Traced, frame: &mut BytesMut) {
    postcard::to_io(request, frame.writer()).expect("messages always encode into memory");
}
