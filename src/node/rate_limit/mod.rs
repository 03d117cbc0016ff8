//! Rate limits for clients and namespaces.
//!
//! Each node enforces the limits on the requests that it receives from clients, without coordination. Requests between
//! nodes are never charged. `buckets` has the algorithm, and this module selects the buckets of a request.

mod buckets;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

pub(crate) use buckets::{Resource, Usage};
use dynamomini_common::labels;
use dynamomini_common::log_limiter::LogLimiter;
use dynamomini_common::meter::{Counter, quantity};
use dynamomini_model::rate_limits::RateLimits;
use dynamomini_model::types::{Namespace, RateLimit};
use dynamomini_transport::Identity;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::rpc::{KeyRead, Reply};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::rate_limit::buckets::{Buckets, Exhausted};

/// The minimum time between two warnings about rejected requests.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

labels! {
    /// Whether a limit applies to a client or to a namespace.
    pub(crate) Scope {
        Client => "client",
        Namespace => "namespace",
    }
}

/// The rate limits of one node.
#[derive(Debug)]
pub(crate) struct RateLimiter {
    /// Whether any limit is set. Without limits, a request reads only this flag.
    is_enabled: AtomicBool,
    state: Mutex<LimiterState>,
    started: Instant,
    warnings: LogLimiter,
    rejected: [[Counter; Resource::ALL.len()]; Scope::ALL.len()],
}

#[derive(Debug, Default)]
struct LimiterState {
    configured: RateLimits,
    /// The limits from the cluster catalog, which take precedence over the configured ones.
    catalog: BTreeMap<Namespace, RateLimit>,
    clients: Buckets,
    namespaces: Buckets,
}

impl LimiterState {
    fn namespace_limit(&self, namespace: &Namespace) -> RateLimit {
        let configured = self.configured.namespaces.get(namespace.as_str());
        self.catalog.get(namespace).copied().unwrap_or_default().or(configured)
    }

    fn has_limits(&self) -> bool {
        let RateLimits { clients, namespaces } = &self.configured;
        !(clients.is_unlimited() && namespaces.is_unlimited() && self.catalog.is_empty())
    }

    fn charge(&mut self, client: &str, namespace: Option<&Namespace>, usage: Usage, now: Duration) {
        self.clients.charge(client, self.configured.clients.get(client), usage, now);
        if let Some(namespace) = namespace {
            self.namespaces.charge(namespace.as_str(), self.namespace_limit(namespace), usage, now);
        }
    }
}

/// The proof that a request was admitted. It is used afterwards to charge the size of the response.
#[derive(Debug)]
pub struct Receipt {
    limiter: Arc<RateLimiter>,
    client: Box<str>,
    namespace: Option<Namespace>,
}

impl Receipt {
    /// Charges the size of the response.
    pub fn charge_bytes(self, bytes: usize) {
        if bytes > 0 {
            let Self { limiter, client, namespace } = self;
            let usage = Usage { requests: 0, bytes };
            limiter.state.lock().charge(&client, namespace.as_ref(), usage, limiter.started.elapsed());
        }
    }

    /// Charges the keys and values in a reply.
    pub(super) fn charge_reply(self, reply: &Reply) {
        let values = |read: &KeyRead| read.siblings.iter().map(|sibling| sibling.value.len()).sum::<usize>();
        let items = |items: &[(Blob, KeyRead)]| items.iter().map(|(key, read)| key.len() + values(read)).sum();
        self.charge_bytes(match reply {
            Reply::Get(outcomes) => outcomes.iter().flatten().map(values).sum(),
            Reply::DirectRead(direct) => direct.read.as_ref().map_or(0, values),
            Reply::Duplicates(duplicates) => duplicates.read.as_ref().map_or(0, values),
            Reply::Transact(reply) => reply.size(),
            Reply::Scan(page) => items(&page.items),
            Reply::Range(page) => items(&page.items),
            Reply::Changes(changes) => items(&changes.items),
            Reply::SharedChanges(Some(changes)) => {
                changes.items.iter().map(|item| item.key.len() + values(&item.read)).sum()
            }
            _ => 0,
        });
    }
}

impl RateLimiter {
    pub(crate) fn new(configured: RateLimits) -> Arc<Self> {
        let state = LimiterState { configured, ..LimiterState::default() };
        Arc::new(Self {
            is_enabled: AtomicBool::new(state.has_limits()),
            state: Mutex::new(state),
            started: Instant::now(),
            warnings: LogLimiter::new(1, WARNING_INTERVAL),
            rejected: Default::default(),
        })
    }

    /// Replaces the limits from the cluster catalog.
    pub(crate) fn set_catalog_limits<'a>(&self, limits: impl Iterator<Item = (&'a Namespace, RateLimit)>) {
        let limits = limits.filter(|(_, limit)| !limit.is_unlimited());
        let state = &mut *self.state.lock();
        let previous =
            std::mem::replace(&mut state.catalog, limits.map(|(name, limit)| (name.clone(), limit)).collect());

        // Reset the buckets whose limit has changed. A bucket stores its debt as the time needed to refill at the old
        // rate, so old debt would delay the effect of a raised limit.
        for namespace in previous.keys().chain(state.catalog.keys()) {
            if previous.get(namespace) != state.catalog.get(namespace) {
                state.namespaces.reset(namespace.as_str());
            }
        }
        self.is_enabled.store(state.has_limits(), Ordering::Relaxed);
    }

    /// Returns whether any limit is set.
    pub(crate) fn is_enabled(&self) -> bool {
        self.is_enabled.load(Ordering::Relaxed)
    }

    /// Admits a client's request and charges its usage in each namespace of `demands`. The caller later uses the
    /// returned receipt to charge the size of the response. That size counts against the limits of the client and of
    /// the first namespace in `demands`.
    ///
    /// # Errors
    /// Fails without charging anything if the client or one of the namespaces has no tokens left.
    pub(crate) fn admit(
        self: &Arc<Self>,
        identity: &Identity,
        demands: &[(&Namespace, Usage)],
    ) -> Result<Receipt, ServeError> {
        let client = identity.name();
        let now = self.started.elapsed();
        let mut guard = self.state.lock();
        let state = &mut *guard;

        let by_client = state.clients.check(client, state.configured.clients.get(client), now);
        let by_namespace = demands.iter().filter_map(|(namespace, _)| {
            let limit = state.namespace_limit(chargeable(identity, namespace)?);
            Some((Scope::Namespace, namespace.as_str(), state.namespaces.check(namespace.as_str(), limit, now)?))
        });
        let exhausted = by_namespace.chain(by_client.map(|exhausted| (Scope::Client, client, exhausted)));

        if let Some((scope, name, exhausted)) = exhausted.max_by_key(|(.., exhausted)| exhausted.wait) {
            drop(guard);
            self.rejected[scope as usize][exhausted.resource as usize].increment();
            let limit = describe(scope, name, exhausted);
            if let Some(suppressed) = self.warnings.may_log() {
                tracing::warn!(client, limit, suppressed, "rejected a request that exceeds a rate limit");
            }
            return Err(ServeError::rate_limited(&limit, exhausted.wait));
        }

        demands
            .iter()
            .for_each(|(namespace, usage)| state.charge(client, chargeable(identity, namespace), *usage, now));
        drop(guard);
        let namespace = demands.first().and_then(|(namespace, _)| chargeable(identity, namespace)).cloned();
        Ok(Receipt { limiter: self.clone(), client: client.into(), namespace })
    }

    /// Charges further usage of a request that has been admitted.
    pub(crate) fn charge(&self, identity: &Identity, namespace: &Namespace, usage: Usage) {
        if self.is_enabled() {
            self.state.lock().charge(identity.name(), chargeable(identity, namespace), usage, self.started.elapsed());
        }
    }

    /// Returns the limit that applies to a namespace.
    pub(crate) fn namespace_limit(&self, namespace: &Namespace) -> RateLimit {
        self.state.lock().namespace_limit(namespace)
    }

    /// Returns the number of requests that were rejected because of this kind of limit.
    pub(crate) fn rejected(&self, scope: Scope, resource: Resource) -> u64 {
        self.rejected[scope as usize][resource as usize].get()
    }
}

/// Returns the namespace to charge, or `None` if the caller is a client without any grant in the namespace. Such a
/// client must not be able to use up the namespace's rate limit.
fn chargeable<'a>(identity: &Identity, namespace: &'a Namespace) -> Option<&'a Namespace> {
    let Identity::Client { grants, .. } = identity else { return Some(namespace) };
    grants.iter().any(|grant| grant.namespace.as_ref().is_none_or(|granted| granted == namespace)).then_some(namespace)
}

fn describe(scope: Scope, name: &str, Exhausted { resource, rate, .. }: Exhausted) -> String {
    let rate = match resource {
        Resource::Requests if rate == 1 => "1 request".to_owned(),
        Resource::Requests => format!("{rate} requests"),
        Resource::Bytes => quantity::bytes(rate),
    };
    format!("{} {name} is limited to {rate} per second on each node", scope.label())
}

#[cfg(test)]
mod tests {
    use dynamomini_model::rate_limits::{RateTable, Rates};

    use super::*;

    const ONE: Usage = Usage { requests: 1, bytes: 0 };

    fn requests(text: &str) -> RateTable {
        RateTable {
            requests: Rates::parse(text, |_| Ok(()), RateLimit::parse_requests).unwrap(),
            ..RateTable::default()
        }
    }

    fn admitted(limiter: &Arc<RateLimiter>, client: &str, namespace: &str) -> usize {
        let namespace = Namespace::new(namespace).unwrap();
        let client = Identity::admin(client).unwrap();
        (0..100).filter(|_| limiter.admit(&client, &[(&namespace, ONE)]).is_ok()).count()
    }

    #[tokio::test(start_paused = true)]
    async fn rejected_request_is_not_charged() {
        let limiter = RateLimiter::new(RateLimits { clients: requests("*=10"), namespaces: requests("carts=15") });
        assert_eq!([admitted(&limiter, "a", "carts"), admitted(&limiter, "b", "carts")], [10, 5]);
        assert_eq!(admitted(&limiter, "b", "other"), 5);
        assert_eq!(Scope::ALL.map(|scope| limiter.rejected(scope, Resource::Requests)), [185, 95]);

        let error = limiter.admit(&Identity::admin("a").unwrap(), &[(&Namespace::default(), ONE)]).unwrap_err();
        let expected =
            "rate limit exceeded: client a is limited to 10 requests per second on each node; retry after 100 ms";
        assert_eq!(error.to_string(), expected);
    }

    #[tokio::test(start_paused = true)]
    async fn client_without_a_grant_cannot_drain_a_namespace() {
        let limiter = RateLimiter::new(RateLimits { namespaces: requests("*=10"), ..RateLimits::default() });
        let stranger = Identity::from_uris(["dynamomini://client/a", "dynamomini://grant/other/*/"]).unwrap();
        assert!((0..100).all(|_| limiter.admit(&stranger, &[(&Namespace::default(), ONE)]).is_ok()));
        assert_eq!(admitted(&limiter, "b", "default"), 10);
    }

    #[tokio::test(start_paused = true)]
    async fn catalog_overrides_the_configuration() {
        let limiter = RateLimiter::new(RateLimits { namespaces: requests("*=10"), ..RateLimits::default() });
        let carts = Namespace::new("carts").unwrap();
        for (requests, expected) in [(Some(20), 20), (Some(30), 30), (None, 10)] {
            limiter.set_catalog_limits([(&carts, RateLimit { requests, bytes: None })].into_iter());
            assert_eq!(admitted(&limiter, "a", "carts"), expected);
        }
    }

    #[tokio::test]
    async fn limiter_is_enabled_only_while_a_limit_is_set() {
        let limiter = RateLimiter::new(RateLimits { clients: requests("a=unlimited"), ..RateLimits::default() });
        assert!(!limiter.is_enabled());
        for bytes in [Some(1), None] {
            limiter.set_catalog_limits([(&Namespace::default(), RateLimit { requests: None, bytes })].into_iter());
            assert_eq!(limiter.is_enabled(), bytes.is_some());
        }
    }
}
