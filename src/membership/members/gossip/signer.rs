//! Signs the local member's records, and verifies the records of peers against their certificates.
//!
//! Certificates are too large for datagrams, so they are exchanged in handshakes over QUIC. A record whose certificate
//! has not arrived yet is rejected, and the certificate is marked as missing so that a handshake can request it.
//! Records are also rejected once their certificate is no longer trusted. A *credential* is a certificate chain in the
//! format that handshakes carry.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use dynamomini_common::env::Env;
use dynamomini_common::meter::Counter;
use dynamomini_model::types::ClusterName;
use dynamomini_transport::tls::{KeyUsage, TlsError};
use dynamomini_transport::trust::{Monitor, Trust, Verdict};
use dynamomini_transport::{Credential, RecordSigner, TlsMaterial, VerifiedCredential};
use dynamomini_wire::blob::Blob;
use parking_lot::{Mutex, MutexGuard, RwLock};
use rustls::crypto::CryptoProvider;

use crate::{limits, swim};

type Fingerprint = [u8; 32];

/// Signs and verifies member records with the nodes' TLS certificates.
pub(crate) struct CertificateSigner {
    cluster: ClusterName,
    provider: Arc<CryptoProvider>,
    identity: RwLock<Arc<SigningIdentity>>,
    trust: Arc<Trust>,
    env: Env,
    cache: Mutex<CredentialCache>,
    /// Counts records with an invalid signature.
    pub(crate) forged: Counter,
    /// Counts records whose certificate had not arrived yet.
    pub(crate) unknown: Counter,
    /// Counts rejected credentials.
    pub(crate) rejected: Counter,
}

/// The local signing identity and the trusted CAs.
struct SigningIdentity {
    material: TlsMaterial,
    signer: RecordSigner,
}

impl SigningIdentity {
    fn new(material: &TlsMaterial, cluster: &ClusterName) -> Result<Arc<Self>, TlsError> {
        Ok(Arc::new(Self { material: material.clone(), signer: RecordSigner::new(material, cluster)? }))
    }
}

struct CachedCredential {
    verified: VerifiedCredential,
    encoded: Blob,
    /// Set when the certificate stops being trusted. The credential stays in the cache, so that it is not requested
    /// again for every record that references it.
    verdict: Verdict,
    _monitor: Monitor,
}

impl CachedCredential {
    fn is_trusted(&self) -> bool {
        self.verdict.distrust().is_none()
    }
}

#[derive(Default)]
struct CredentialCache {
    verified: BTreeMap<Fingerprint, CachedCredential>,
    /// Fingerprints that appeared in member records, but whose certificates have not arrived.
    missing: BTreeSet<Fingerprint>,
    /// Incremented whenever a credential is added.
    generation: u64,
}

impl CertificateSigner {
    pub(crate) fn new(
        cluster: &ClusterName,
        material: &TlsMaterial,
        provider: &Arc<CryptoProvider>,
        trust: &Arc<Trust>,
        env: &Env,
    ) -> Result<Self, TlsError> {
        let signer = Self {
            cluster: cluster.clone(),
            provider: provider.clone(),
            identity: RwLock::new(SigningIdentity::new(material, cluster)?),
            trust: trust.clone(),
            env: env.clone(),
            cache: Mutex::default(),
            forged: Counter::default(),
            unknown: Counter::default(),
            rejected: Counter::default(),
        };

        signer.add_credentials(&[signer.own_credential()]);
        Ok(signer)
    }

    /// Switches to a new certificate, private key and set of trusted CAs.
    pub(crate) fn renew(&self, material: &TlsMaterial) -> Result<(), TlsError> {
        let identity = SigningIdentity::new(material, &self.cluster)?;
        *self.identity.write() = identity;
        self.add_credentials(&[self.own_credential()]);
        Ok(())
    }

    fn identity(&self) -> Arc<SigningIdentity> {
        self.identity.read().clone()
    }

    fn lock(&self) -> MutexGuard<'_, CredentialCache> {
        self.cache.lock()
    }

    /// Returns the local node's encoded credential.
    pub(crate) fn own_credential(&self) -> Blob {
        encode(self.identity().signer.credential())
    }

    /// Returns the public key that verifies the local node's records.
    pub(crate) fn public_key(&self) -> Vec<u8> {
        self.identity().signer.public_key().to_vec()
    }

    /// Returns the summary of the local certificate that goes into the member record.
    pub(crate) fn certificate(&self) -> swim::Certificate {
        let identity = self.identity();
        let certificate = identity.material.certificate();
        let expires_s = u64::try_from(certificate.not_after_ms / 1000).unwrap_or(0);
        swim::Certificate { fingerprint: certificate.fingerprint, expires_s }
    }

    /// Returns the start of a known certificate's validity period, in seconds since the Unix epoch.
    pub(crate) fn not_before_s(&self, fingerprint: &Fingerprint) -> Option<i64> {
        self.lock().verified.get(fingerprint).map(|cached| cached.verified.certificate.not_before_ms / 1_000)
    }

    /// Verifies credentials and caches the valid ones.
    pub(crate) fn add_credentials(&self, credentials: &[Blob]) {
        let identity = self.identity();
        for encoded in credentials.iter().take(limits::CREDENTIALS_MAX) {
            let Ok(credential) = postcard::from_bytes::<Credential>(encoded) else {
                self.rejected.increment();
                continue;
            };

            // Skip credentials that are cached and trusted. A distrusted credential is verified again, because its CA
            // may have become trusted again.
            let is_trusted =
                |fingerprint| self.lock().verified.get(&fingerprint).is_some_and(CachedCredential::is_trusted);
            if credential.fingerprint().is_some_and(is_trusted) {
                continue;
            }

            match self.verify_credential(&credential, encoded, &identity.material) {
                Ok(cached) => self.insert(cached),
                Err(error) => {
                    self.rejected.increment();
                    tracing::debug!(%error, "rejected a member's credential");
                }
            }
        }
    }

    fn verify_credential(
        &self,
        credential: &Credential,
        encoded: &Blob,
        material: &TlsMaterial,
    ) -> Result<CachedCredential, String> {
        let verified = credential.verify(&self.cluster, material, &self.provider, self.env.host_ms());
        let verified = verified.map_err(|error| error.to_string())?;

        let verdict = Verdict::default();
        let on_distrust = {
            let verdict = verdict.clone();
            move |reason| verdict.set(reason)
        };
        let monitor = self.trust.monitor(&credential.chain(), KeyUsage::Server, on_distrust);
        let monitor = monitor.map_err(|reason| reason.message(&verified.certificate.identity))?;
        Ok(CachedCredential { verified, encoded: Blob::copy(encoded), verdict, _monitor: monitor })
    }

    /// Returns whether the certificate in a member's record is no longer trusted and this node knows no other trusted
    /// certificate for that member.
    pub(crate) fn is_distrusted(&self, record: &swim::Record) -> bool {
        let cache = self.lock();
        let is_replacement = |cached: &CachedCredential| cached.verified.node == record.name && cached.is_trusted();
        cache.verified.get(&record.certificate.fingerprint).is_some_and(|cached| !cached.is_trusted())
            && !cache.verified.values().any(is_replacement)
    }

    fn insert(&self, cached: CachedCredential) {
        let fingerprint = cached.verified.certificate.fingerprint;
        let mut cache = self.lock();
        if cache.verified.len() >= limits::CREDENTIALS_MAX {
            self.rejected.increment();
            return;
        }

        cache.missing.remove(&fingerprint);
        cache.verified.insert(fingerprint, cached);
        cache.generation += 1;
    }

    /// If the cache is more than half full, evicts all certificates except the local one and those in `used`.
    pub(crate) fn prune(&self, used: &BTreeSet<Fingerprint>) {
        let own = self.identity().material.certificate().fingerprint;
        let mut cache = self.lock();
        if cache.verified.len() > limits::CREDENTIALS_MAX / 2 {
            cache.verified.retain(|fingerprint, _| *fingerprint == own || used.contains(fingerprint));
        }
    }

    /// Returns the local credential, followed by the cached credentials whose fingerprints are in `wanted`. If `all` is
    /// set, every cached credential follows instead.
    pub(crate) fn credentials(&self, wanted: &[Fingerprint], all: bool) -> Vec<Blob> {
        let mut credentials = vec![self.own_credential()];
        let cache = self.lock();
        if all {
            credentials.extend(cache.verified.values().map(|cached| cached.encoded.clone()));
        } else {
            let wanted = wanted.iter().take(limits::CREDENTIALS_WANTED_MAX);
            credentials.extend(
                wanted.filter_map(|fingerprint| cache.verified.get(fingerprint)).map(|cached| cached.encoded.clone()),
            );
        }
        credentials
    }

    /// Returns the fingerprints of missing certificates.
    pub(crate) fn missing(&self) -> Vec<Fingerprint> {
        self.lock().missing.iter().take(limits::CREDENTIALS_WANTED_MAX).copied().collect()
    }

    /// Returns two counts since startup: the number of records that referenced an unknown certificate, and the number
    /// of credentials that were added to the cache.
    pub(crate) fn unknown_and_added_counts(&self) -> (u64, u64) {
        (self.unknown.get(), self.lock().generation)
    }
}

fn encode(credential: &Credential) -> Blob {
    Blob(postcard::to_stdvec(credential).expect("a credential always encodes into memory").into())
}

impl swim::Signer for CertificateSigner {
    fn sign(&self, bytes: &[u8]) -> Vec<u8> {
        self.identity().signer.sign(bytes)
    }

    fn verify(&self, record: &swim::Record, bytes: &[u8], signature: &[u8]) -> bool {
        let fingerprint = record.certificate.fingerprint;
        let mut cache = self.lock();
        let Some(cached) = cache.verified.get(&fingerprint) else {
            self.unknown.increment();
            if cache.missing.len() >= limits::CREDENTIALS_WANTED_MAX {
                // A bogus fingerprint would stay in the set forever, because no peer can supply its certificate. Clear
                // the set when it is full, so that bogus fingerprints cannot crowd out real ones.
                cache.missing.clear();
            }
            cache.missing.insert(fingerprint);
            return false;
        };

        if !cached.is_trusted() {
            return false;
        }

        let verified = &cached.verified;
        let is_valid = verified.node == record.name && verified.key == *record.key && verified.verify(bytes, signature);
        if !is_valid {
            self.forged.increment();
        }
        is_valid
    }
}

#[cfg(test)]
mod tests {
    use dynamomini_transport::PemFile;
    use dynamomini_transport::tls::ring_provider;

    use super::*;
    use crate::members::gossip::fixture;
    use crate::swim::{Record, RecordError, Signed};
    use crate::test_certs as certs;

    fn signer(name: &str) -> CertificateSigner {
        let ca = certs::Authority::new("test CA");
        let issued = ca.issue(&[&format!("dynamomini://node/{name}")]);
        let file = |bytes| PemFile { name: "memory", bytes };
        let (chain, key) = (file(issued.chain.as_bytes()), file(issued.key.as_bytes()));
        let material = TlsMaterial::from_pem(chain, key, file(ca.root.as_bytes()), &ring_provider()).unwrap();
        let (provider, env) = (ring_provider(), Env::real());
        let trust = Trust::new(material.clone(), provider.clone(), &env);
        CertificateSigner::new(&"c".parse().unwrap(), &material, &provider, &trust, &env).unwrap()
    }

    fn record(signer: &CertificateSigner, name: &str) -> Record {
        let certificate = signer.certificate();
        let key = signer.public_key();
        Record { certificate, key, ..fixture::record(name) }
    }

    #[test]
    fn record_verifies_once_certificate_arrives() {
        let (one, two) = (signer("n1"), signer("n2"));
        let bytes = Signed::new(record(&one, "n1"), &one).unwrap().to_bytes();
        assert_eq!(Signed::from_bytes(&bytes, 1, &two), Err(RecordError::Forged));
        assert_eq!((two.unknown_and_added_counts().0, two.missing().len()), (1, 1));
        two.add_credentials(&one.credentials(&two.missing(), false));
        assert!(two.missing().is_empty());
        assert!(Signed::from_bytes(&bytes, 1, &two).is_ok());
        assert_eq!(two.forged.get(), 0);
    }

    #[test]
    fn revoked_member_is_rejected() {
        let (one, two) = (signer("n1"), signer("n2"));
        two.add_credentials(&[one.own_credential()]);
        let bytes = Signed::new(record(&one, "n1"), &one).unwrap().to_bytes();
        assert!(Signed::from_bytes(&bytes, 1, &two).is_ok() && !two.is_distrusted(&record(&one, "n1")));

        two.trust.set_revoked_keys([one.identity().material.key_hash().unwrap()].into());
        two.add_credentials(&[one.own_credential()]);
        assert!(Signed::from_bytes(&bytes, 1, &two).is_err() && two.is_distrusted(&record(&one, "n1")));
        assert!(two.missing().is_empty());
    }

    #[test]
    fn impersonation_is_rejected() {
        let (one, two) = (signer("n1"), signer("n2"));
        two.add_credentials(&[one.own_credential()]);
        // The signer's own certificate and key, but another node's name.
        let named = Signed::new(record(&one, "n3"), &one).unwrap().to_bytes();
        // Another node's certificate and name, but the signer's own key.
        let mut borrowed = record(&two, "n2");
        borrowed.key = one.public_key();
        let borrowed = Signed::new(borrowed, &one).unwrap().to_bytes();
        let stolen = Signed::new(record(&two, "n2"), &one).unwrap().to_bytes();
        for forged in [named, borrowed, stolen] {
            assert_eq!(Signed::from_bytes(&forged, 1, &two), Err(RecordError::Forged));
        }
        assert_eq!(two.forged.get(), 3);
    }

    #[test]
    fn malformed_credentials_are_counted_and_dropped() {
        let signer = signer("n1");
        signer.add_credentials(&[Blob::copy(b"junk"), Blob::copy(&[0; 200])]);
        assert_eq!(signer.rejected.get(), 2);
        assert_eq!(signer.credentials(&[], true).len(), 2, "expected the local credential and its cached copy");
    }

    #[test]
    fn old_records_still_verify_after_renewal() {
        let ca = certs::Authority::new("test CA");
        let material_for = |name: &str| {
            let uri = format!("dynamomini://node/{name}");
            let issued = ca.issue_with(&[&uri], |params| params.serial_number = Some(7_u64.into()));
            let file = |bytes| PemFile { name: "memory", bytes };
            let (chain, key) = (file(issued.chain.as_bytes()), file(issued.key.as_bytes()));
            TlsMaterial::from_pem(chain, key, file(ca.root.as_bytes()), &ring_provider()).unwrap()
        };
        let (one, two) = (signer("n1"), signer("n2"));
        two.add_credentials(&[one.own_credential()]);
        let old = Signed::new(record(&one, "n1"), &one).unwrap().to_bytes();
        let before = one.certificate();
        one.renew(&material_for("n1")).unwrap();
        assert_ne!(one.certificate().fingerprint, before.fingerprint);
        let new = Signed::new(record(&one, "n1"), &one).unwrap().to_bytes();
        assert_eq!(
            Signed::from_bytes(&new, 1, &two),
            Err(RecordError::Forged),
            "the new certificate has not arrived yet"
        );
        two.add_credentials(&[one.own_credential()]);
        for bytes in [old, new] {
            assert!(Signed::from_bytes(&bytes, 1, &two).is_ok());
        }
    }

    #[test]
    fn bogus_fingerprints_do_not_crowd_out_real_ones() {
        let (one, two) = (signer("n1"), signer("n2"));
        for number in 0..200_u8 {
            let mut invented = record(&one, "n1");
            invented.certificate.fingerprint = [number; 32];
            let bytes = Signed::new(invented, &one).unwrap().to_bytes();
            assert!(Signed::from_bytes(&bytes, 1, &two).is_err());
        }
        assert!(Signed::from_bytes(&Signed::new(record(&one, "n1"), &one).unwrap().to_bytes(), 1, &two).is_err());
        assert!(two.missing().contains(&one.certificate().fingerprint));
    }
}
