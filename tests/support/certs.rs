//! In-memory certificates for tests, benchmarks and simulations, shared through `#[path]`. Keys are derived from names,
//! so a simulation gets the same keys in every run.

use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, PKCS_ED25519, SanType};
use rustls::pki_types::PrivatePkcs8KeyDer;

/// A certificate authority.
pub(crate) struct Authority {
    pub(crate) issuer: Issuer<'static, KeyPair>,
    /// The root certificate, as PEM.
    pub(crate) root: String,
}

/// A certificate and its private key, both as PEM.
#[derive(Clone)]
pub(crate) struct IssuedCert {
    pub(crate) chain: String,
    pub(crate) key: String,
}

impl Authority {
    pub(crate) fn new(name: &str) -> Self {
        Self::with_key(name, name)
    }

    /// Like [`Self::new`], with a key that is derived from `seed`.
    pub(crate) fn with_key(name: &str, seed: &str) -> Self {
        let key = key_pair(seed);
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.distinguished_name.push(rcgen::DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let root = params.self_signed(&key).unwrap().pem();
        Self { issuer: Issuer::new(params, key), root }
    }

    /// Issues a certificate with these URI subject alternative names.
    pub(crate) fn issue(&self, uris: &[&str]) -> IssuedCert {
        self.issue_with(uris, |_| {})
    }

    /// Signs a CRL that revokes the certificates with these serial numbers.
    #[allow(dead_code, reason = "only some of the crates that share this file use CRLs")]
    pub(crate) fn revocation_list(&self, serials: &[u64]) -> rcgen::CertificateRevocationList {
        revocation_list(&self.issuer, 1, serials.iter().map(|serial| (*serial).into()))
    }

    /// Like [`Self::issue`], but lets `customize` modify the parameters first.
    pub(crate) fn issue_with(&self, uris: &[&str], customize: impl FnOnce(&mut CertificateParams)) -> IssuedCert {
        let key = key_pair(&uris.concat());
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.subject_alt_names = uris.iter().map(|uri| SanType::URI((*uri).try_into().unwrap())).collect();
        customize(&mut params);
        IssuedCert { chain: params.signed_by(&key, &self.issuer).unwrap().pem(), key: key.serialize_pem() }
    }
}

/// Signs a certificate revocation list (CRL) that revokes `serials`. The list's `next_update` time is in the past.
pub(crate) fn revocation_list(
    issuer: &Issuer<'_, KeyPair>,
    number: u64,
    serials: impl Iterator<Item = rcgen::SerialNumber>,
) -> rcgen::CertificateRevocationList {
    let revoked = |serial_number| rcgen::RevokedCertParams {
        serial_number,
        revocation_time: rcgen::date_time_ymd(2020, 1, 1),
        reason_code: Some(rcgen::RevocationReason::KeyCompromise),
        invalidity_date: None,
    };
    let params = rcgen::CertificateRevocationListParams {
        this_update: rcgen::date_time_ymd(2020, 1, 1),
        next_update: rcgen::date_time_ymd(2020, 2, 1),
        crl_number: number.into(),
        issuing_distribution_point: None,
        revoked_certs: serials.map(revoked).collect(),
        key_identifier_method: rcgen::KeyIdMethod::Sha256,
    };
    params.signed_by(issuer).unwrap()
}

/// Derives an Ed25519 key from `text`. Ed25519 signatures are deterministic and have a fixed length.
fn key_pair(text: &str) -> KeyPair {
    // RFC 8410 section 7: the fixed prefix of an Ed25519 key in PKCS #8.
    let mut der = vec![0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20];
    let hash = ring::digest::digest(&ring::digest::SHA256, text.as_bytes());
    der.extend_from_slice(hash.as_ref());
    KeyPair::from_pkcs8_der_and_sign_algo(&PrivatePkcs8KeyDer::from(der), &PKCS_ED25519).unwrap()
}
