//! Decides whether a peer's certificate is trusted, and checks it again for as long as the peer stays connected.
//!
//! TLS verifies a certificate only during the handshake. Everything that outlives a handshake (a QUIC connection, a
//! Redis connection, a gossip credential) therefore registers its certificate chain with `Trust::monitor`. The chain is
//! verified again when the CAs, the CRLs or the revoked keys change, and when one of its certificates expires. If the
//! verification fails, `Trust` calls the callback that was registered with the chain. The callback ends the peer's
//! access.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use dynamomini_common::env::{Env, millis, pause};
use parking_lot::Mutex;
use rustls::CertificateError;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::CertificateDer;
use tokio::sync::Notify;

use crate::identity;
use crate::identity::{Certificate, KeyHash};
use crate::tls::{KeyUsage, TlsMaterial};

/// Maximum interval between checks for expired certificates. The loop never sleeps longer than this, even if no
/// certificate is about to expire, because the wall clock may jump.
const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// A certificate counts as expiring from this long before its end.
const EXPIRING_WITHIN: Duration = Duration::from_secs(14 * 86_400);
/// The time for which an expiring certificate is remembered after its holder has disconnected.
const DEPARTED_RETENTION: Duration = Duration::from_secs(3_600);
/// The maximum number of expiring certificates that are remembered, and that are reported.
const EXPIRING_MAX: usize = 64;

/// The reason why a certificate is not trusted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Distrust {
    /// The certificate's key is revoked in the cluster, or a CRL lists a certificate of the chain.
    Revoked,
    /// A certificate of the chain is outside its validity period.
    Expired,
    /// The chain does not lead to a trusted CA.
    WrongAuthority,
}

impl Distrust {
    /// All variants.
    pub const ALL: [Self; 3] = [Self::Revoked, Self::Expired, Self::WrongAuthority];

    /// Returns the metric label.
    pub fn label(self) -> &'static str {
        match self {
            Self::Revoked => "revoked",
            Self::Expired => "expired",
            Self::WrongAuthority => "wrong_authority",
        }
    }

    /// Returns the message for the holder of the certificate.
    pub fn message(self, holder: &impl fmt::Display) -> String {
        format!("the certificate of {holder} {}", self.explanation())
    }

    /// Recovers the reason from a [`Distrust::message`] that a peer has sent.
    pub(super) fn from_message(message: &[u8]) -> Option<Self> {
        Self::ALL.into_iter().find(|reason| message.ends_with(reason.explanation().as_bytes()))
    }

    /// Returns the end of the message for this reason. Peers parse these texts, so they are part of the protocol.
    fn explanation(self) -> &'static str {
        match self {
            Self::Revoked => "has been revoked; issue a new certificate with a new key",
            Self::Expired => "has expired; renew it, or correct the clocks",
            Self::WrongAuthority => "was issued by a CA that is no longer trusted; issue a new certificate",
        }
    }
}

/// Records that a monitored certificate has stopped being trusted. Clones share the record.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Verdict(Arc<OnceLock<Distrust>>);

impl Verdict {
    /// Returns the reason why the certificate is no longer trusted, or `None` while it is trusted.
    pub fn distrust(&self) -> Option<Distrust> {
        self.0.get().copied()
    }

    pub fn set(&self, reason: Distrust) {
        self.0.get_or_init(|| reason);
    }
}

/// The trusted CAs and the revocations of one endpoint, and the certificate chains that are checked against them.
pub struct Trust {
    state: Mutex<TrustState>,
    /// Held while chains are verified again, so that an update returns only after all distrusted peers have lost
    /// access.
    revalidating: Mutex<()>,
    /// Notified when a newly registered chain will expire before the next periodic check.
    expires_soon: Notify,
    /// Notifies all waiters when the policy has changed.
    changed: Notify,
    provider: Arc<CryptoProvider>,
    env: Env,
}

struct TrustState {
    policy: Arc<Policy>,
    monitored: BTreeMap<u64, Monitored>,
    next_id: u64,
    /// The expiring certificates whose holders have disconnected. A renewed certificate with the same key removes its entry.
    departed: BTreeMap<KeyHash, Sighting>,
}

/// The latest use of a certificate chain.
#[derive(Clone)]
struct Sighting {
    chain: Arc<PeerChain>,
    expires_ms: u64,
    at_ms: u64,
}

/// A peer whose certificate expires within two weeks.
#[derive(Debug, Clone)]
pub struct ExpiringPeer {
    /// The peer's certificate, with the earliest expiry in its chain.
    pub certificate: Certificate,
    /// The latest time at which the peer was connected, in milliseconds since the Unix epoch.
    pub last_seen_ms: u64,
}

impl Monitored {
    /// Returns the use of the chain at `now_ms`, if the chain is expiring.
    fn expiring_sighting(&self, now_ms: u64) -> Option<Sighting> {
        let is_expiring = self.expires_ms.saturating_sub(now_ms) < millis(EXPIRING_WITHIN);
        is_expiring.then(|| Sighting { chain: self.chain.clone(), expires_ms: self.expires_ms, at_ms: now_ms })
    }
}

/// The inputs that decide whether a chain is trusted.
#[derive(Clone)]
struct Policy {
    material: Arc<TlsMaterial>,
    revoked_keys: Arc<BTreeSet<KeyHash>>,
}

struct Monitored {
    chain: Arc<PeerChain>,
    /// The earliest time at which one of the chain's certificates expires, in milliseconds since the Unix epoch.
    expires_ms: u64,
    on_distrust: Box<dyn FnOnce(Distrust) + Send>,
}

/// The certificates that a peer presented, leaf first.
struct PeerChain {
    certificates: Vec<CertificateDer<'static>>,
    usage: KeyUsage,
    /// The hash of the leaf's public key.
    key: KeyHash,
}

/// The registration of a certificate chain. Dropping it ends the monitoring.
pub struct Monitor {
    trust: Arc<Trust>,
    id: u64,
}

impl fmt::Debug for Trust {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Trust").finish_non_exhaustive()
    }
}

impl fmt::Debug for Monitor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Monitor").field("id", &self.id).finish()
    }
}

impl Trust {
    /// Creates a trust store with the CAs and CRLs of `material`, and no revoked keys.
    pub fn new(material: TlsMaterial, provider: Arc<CryptoProvider>, env: &Env) -> Arc<Self> {
        let policy = Arc::new(Policy { material: Arc::new(material), revoked_keys: Arc::default() });
        Arc::new(Self {
            state: Mutex::new(TrustState { policy, monitored: BTreeMap::new(), next_id: 0, departed: BTreeMap::new() }),
            revalidating: Mutex::default(),
            expires_soon: Notify::new(),
            changed: Notify::new(),
            provider,
            env: env.clone(),
        })
    }

    /// Returns the certificates, key, CAs and CRLs in use.
    pub fn material(&self) -> Arc<TlsMaterial> {
        self.policy().material.clone()
    }

    /// Returns the number of keys that are revoked in the cluster.
    pub fn revoked_keys(&self) -> usize {
        self.policy().revoked_keys.len()
    }

    fn policy(&self) -> Arc<Policy> {
        self.state.lock().policy.clone()
    }

    /// Verifies a peer's chain, and monitors it until the returned `Monitor` is dropped. `on_distrust` is called once
    /// if the chain stops being trusted. That callback must not block, and must not update this trust store.
    pub fn monitor(
        self: &Arc<Self>,
        certificates: &[CertificateDer<'_>],
        usage: KeyUsage,
        on_distrust: impl FnOnce(Distrust) + Send + 'static,
    ) -> Result<Monitor, Distrust> {
        let key = certificates.first().and_then(|leaf| identity::key_hash(leaf)).ok_or(Distrust::WrongAuthority)?;
        let certificates = certificates.iter().map(|der| der.clone().into_owned()).collect();
        let chain = Arc::new(PeerChain { certificates, usage, key });

        loop {
            // The TLS handshake has already verified the chain, but that is not enough. The policy may have changed
            // since then, and a resumed TLS session relies on the verification in an earlier handshake.
            let policy = self.policy();
            let now_ms = self.env.wall_ms();
            let expires_ms = policy.verify(&chain, &self.provider, now_ms)?;

            let mut state = self.state.lock();
            if !Arc::ptr_eq(&state.policy, &policy) {
                // The policy was replaced during verification. That update could not check this chain, which is not
                // registered yet, so verify the chain again under the new policy.
                continue;
            }
            if state.departed.get(&key).is_some_and(|earlier| earlier.expires_ms < expires_ms) {
                state.departed.remove(&key);
            }
            let id = state.next_id;
            state.next_id += 1;
            state.monitored.insert(id, Monitored { chain, expires_ms, on_distrust: Box::new(on_distrust) });
            if expires_ms.saturating_sub(now_ms) < millis(EXPIRY_CHECK_INTERVAL) {
                self.expires_soon.notify_one();
            }
            return Ok(Monitor { trust: self.clone(), id });
        }
    }

    /// Returns the peers with expiring certificates that are connected, or that were connected within the last hour.
    pub fn expiring_peers(&self) -> Vec<ExpiringPeer> {
        let now_ms = self.env.wall_ms();
        let mut sightings = {
            let state = self.state.lock();
            let mut sightings = state.departed.clone();
            sightings.retain(|key, sighting| {
                now_ms.saturating_sub(sighting.at_ms) < millis(DEPARTED_RETENTION)
                    && !state.policy.revoked_keys.contains(key)
            });
            for sighting in state.monitored.values().filter_map(|monitored| monitored.expiring_sighting(now_ms)) {
                sightings.insert(sighting.chain.key, sighting);
            }
            Vec::from_iter(sightings.into_values())
        };
        sightings.sort_by_key(|sighting| sighting.expires_ms);

        let describe = |sighting: &Sighting| {
            let mut certificate = Certificate::parse(sighting.chain.certificates.first()?).ok()?;
            certificate.not_after_ms = i64::try_from(sighting.expires_ms - 1_000).ok()?;
            Some(ExpiringPeer { certificate, last_seen_ms: sighting.at_ms })
        };
        sightings.iter().take(EXPIRING_MAX).filter_map(describe).collect()
    }

    /// Checks whether the certificate of `material` is revoked, by the cluster or by the CRLs of `material`.
    pub fn is_revoked(&self, material: &TlsMaterial) -> bool {
        material.key_hash().is_some_and(|key| self.policy().revoked_keys.contains(&key))
            || material.crl_revokes(material.chain(), &self.provider)
    }

    /// Switches to new CAs and CRLs. By the time this returns, all peers that are no longer trusted have lost access.
    pub(super) fn set_material(&self, material: TlsMaterial) {
        self.update(|policy| policy.material = Arc::new(material), |_| true);
    }

    /// Replaces the set of revoked keys. By the time this returns, all peers that use one of these keys have lost
    /// access.
    pub fn set_revoked_keys(&self, keys: BTreeSet<KeyHash>) {
        let keys = Arc::new(keys);
        self.update(|policy| policy.revoked_keys = keys.clone(), |monitored| keys.contains(&monitored.chain.key));
    }

    fn update(&self, change: impl FnOnce(&mut Policy), is_affected: impl Fn(&Monitored) -> bool) {
        let _revalidating = self.revalidating.lock();
        let mut policy = Policy::clone(&self.policy());
        change(&mut policy);
        self.state.lock().policy = Arc::new(policy);
        self.revalidate(is_affected);
        self.changed.notify_waiters();
    }

    /// Waits until `condition` holds. The condition is checked now, and after each change of the policy.
    pub async fn wait_until(&self, condition: impl Fn(&Self) -> bool) {
        loop {
            let mut changed = std::pin::pin!(self.changed.notified());
            // Register before checking, so that no change is missed.
            changed.as_mut().enable();
            if condition(self) {
                return;
            }
            changed.await;
        }
    }

    /// Verifies the affected chains again, and calls `on_distrust` for each chain that fails.
    fn revalidate(&self, is_affected: impl Fn(&Monitored) -> bool) {
        let (policy, affected) = {
            let state = self.state.lock();
            let affected = state.monitored.iter().filter(|(_, monitored)| is_affected(monitored));
            (state.policy.clone(), affected.map(|(id, monitored)| (*id, monitored.chain.clone())).collect::<Vec<_>>())
        };

        // Signatures are verified without the lock, and only once for the many connections that share a certificate.
        let now_ms = self.env.wall_ms();
        let mut verdicts = BTreeMap::new();
        for (id, chain) in &affected {
            let contents: Vec<&[u8]> = chain.certificates.iter().map(AsRef::as_ref).collect();
            let verdict =
                verdicts.entry((chain.usage, contents)).or_insert_with(|| policy.verify(chain, &self.provider, now_ms));
            match *verdict {
                Ok(expires_ms) => {
                    self.state.lock().monitored.entry(*id).and_modify(|monitored| monitored.expires_ms = expires_ms);
                }
                Err(reason) => {
                    let distrusted = self.state.lock().monitored.remove(id);
                    if let Some(Monitored { on_distrust, .. }) = distrusted {
                        on_distrust(reason);
                    }
                }
            }
        }
    }

    /// Runs the loop that ends the access of peers whose certificates expire.
    pub(super) async fn enforce_expiry(self: Arc<Self>) {
        loop {
            let now_ms = self.env.wall_ms();
            {
                let _revalidating = self.revalidating.lock();
                self.revalidate(|monitored| monitored.expires_ms <= now_ms);
            }

            let next_ms = self.state.lock().monitored.values().map(|monitored| monitored.expires_ms).min();
            let remaining = Duration::from_millis(next_ms.unwrap_or(u64::MAX).saturating_sub(now_ms));
            tokio::select! {
                biased;
                () = self.expires_soon.notified() => {}
                () = pause(remaining.min(EXPIRY_CHECK_INTERVAL)), if remaining < EXPIRY_CHECK_INTERVAL => {}
                () = self.env.tick(EXPIRY_CHECK_INTERVAL) => {}
            }
        }
    }
}

impl TrustState {
    /// Remembers an expiring certificate whose holder has disconnected, unless the holder has renewed it.
    fn remember(&mut self, sighting: Sighting) {
        let key = sighting.chain.key;
        let is_renewal = |other: &Monitored| other.chain.key == key && other.expires_ms > sighting.expires_ms;
        // A client that reloads its certificate opens new connections before it closes the old ones.
        if self.monitored.values().rev().take(EXPIRING_MAX).any(is_renewal) {
            return;
        }
        self.departed.insert(key, sighting);
        if self.departed.len() > EXPIRING_MAX
            && let Some((&oldest, _)) = self.departed.iter().min_by_key(|(_, sighting)| sighting.at_ms)
        {
            self.departed.remove(&oldest);
        }
    }
}

impl Policy {
    /// Verifies a chain, and returns the earliest future time at which one of its certificates expires.
    fn verify(&self, chain: &PeerChain, provider: &Arc<CryptoProvider>, now_ms: u64) -> Result<u64, Distrust> {
        if self.revoked_keys.contains(&chain.key) || self.material.crl_revokes(&chain.certificates, provider) {
            return Err(Distrust::Revoked);
        }

        let verified = self.material.verify_chain_for(chain.usage, &chain.certificates, provider, now_ms);
        verified.map_err(|error| match error {
            rustls::Error::InvalidCertificate(
                CertificateError::Expired
                | CertificateError::ExpiredContext { .. }
                | CertificateError::NotValidYet
                | CertificateError::NotValidYetContext { .. },
            ) => Distrust::Expired,
            _ => Distrust::WrongAuthority,
        })?;

        // A certificate is valid throughout its last second, so add one second. Skip expiries in the past: a valid
        // chain may include expired certificates that are not needed to reach the CA.
        let expiries = chain.certificates.iter().filter_map(|der| u64::try_from(identity::not_after_ms(der)?).ok());
        Ok(expiries.map(|last_second| last_second + 1_000).filter(|at| *at > now_ms).min().unwrap_or(u64::MAX))
    }
}

impl Drop for Monitor {
    fn drop(&mut self) {
        let now_ms = self.trust.env.wall_ms();
        let mut state = self.trust.state.lock();
        let monitored = state.monitored.remove(&self.id);
        if let Some(sighting) = monitored.as_ref().and_then(|monitored| monitored.expiring_sighting(now_ms)) {
            state.remember(sighting);
        }
        // The callback is dropped after the lock is released, because it may own a connection.
        drop(state);
    }
}
