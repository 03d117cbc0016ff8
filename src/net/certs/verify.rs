//! Verifies the TLS files of a configuration before startup and reports all problems together.
//!
//! The rules are those that [`crate::net::tls`] enforces at run time. Here, each violation has its own message.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, RootCertStore};

use crate::model::types::NodeName;
use crate::net::TlsFiles;
use crate::net::certs::files::Unusable;
use crate::net::certs::{describe, files};
use crate::net::identity::{Certificate, Identity};
use crate::net::pem::separated;
use crate::net::tls::{PemFile, TlsMaterial, ring_provider};

/// The identity that a certificate is expected to have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Expected {
    /// The node with this name.
    Node(NodeName),
    /// Any node.
    AnyNode,
    /// Any client or administrator.
    ClientOrAdmin,
}

/// A problem with a TLS file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fault {
    /// The setting that names the file: `tls.ca`, `tls.cert` or `tls.key`.
    pub key: &'static str,
    /// A description of the problem.
    pub what: String,
    /// The suggested fix.
    pub fix: String,
    /// Whether the problem may clear by itself: for example, the file does not exist yet, the host's clock is not set
    /// yet, or an external renewal is pending.
    pub transient: bool,
}

impl Fault {
    fn new(key: &'static str, what: impl Into<String>, fix: impl Into<String>) -> Self {
        Self { key, what: what.into(), fix: fix.into(), transient: false }
    }

    fn of(key: &'static str) -> impl Fn(Unusable) -> Self {
        move |unusable| Self { transient: unusable.is_missing, ..Self::new(key, unusable.what, unusable.fix) }
    }
}

/// Checks the three files against each other, against the expected identity and against the clock.
pub fn check(tls: &TlsFiles, expected: &Expected, now_ms: u64) -> Vec<Fault> {
    let mut faults = Vec::new();
    let mut keep = |result: Result<(), Fault>| {
        if let Err(fault) = result {
            faults.push(fault);
        }
    };

    let ca_text = pem("tls.ca", &tls.ca, files::readable);
    let cert_text = pem("tls.cert", &tls.cert, files::readable);
    let key_text = pem("tls.key", &tls.key, files::private);

    let roots = ca_text.clone().and_then(|text| roots(&tls.ca, &text, now_ms));
    let chain = cert_text.clone().and_then(|text| chain("tls.cert", &tls.cert, &text));
    let key = key_text.clone().and_then(|text| key(&tls.key, &text));

    if let Ok(chain) = &chain {
        // A chain expires as soon as any of its certificates does.
        keep(chain.iter().try_for_each(|der| dates("tls.cert", &tls.cert, der, now_ms)));
        keep(identity(&tls.cert, &chain[0], expected));
        if let Ok(key) = &key {
            keep(keys_match(tls, chain, key));
        }
        if let Ok(roots) = &roots {
            keep(signed(tls, chain, roots, expected, now_ms));
        }
    }

    keep(roots.map(drop));
    keep(chain.map(drop));
    keep(key.map(drop));

    if faults.is_empty()
        && let (Ok(ca), Ok(cert), Ok(key)) = (ca_text, cert_text, key_text)
    {
        // As a final check, load the files exactly as the program will at run time.
        let name = |path: &Path| path.display().to_string();
        let loaded = TlsMaterial::from_pem(
            PemFile { name: &name(&tls.cert), bytes: cert.as_bytes() },
            PemFile { name: &name(&tls.key), bytes: key.as_bytes() },
            PemFile { name: &name(&tls.ca), bytes: ca.as_bytes() },
            &ring_provider(),
        );
        if let Err(error) = loaded {
            faults.push(Fault::new("tls.cert", error.to_string(), ""));
        }
    }

    // List the problems in the order of the settings.
    faults.sort_by_key(|fault| ["tls.ca", "tls.cert", "tls.key"].iter().position(|key| *key == fault.key));
    faults
}

fn pem(key: &'static str, path: &Path, read: fn(&Path) -> Result<String, Unusable>) -> Result<String, Fault> {
    let text = read(path).map_err(Fault::of(key))?;
    if text.trim().is_empty() {
        // Transient: a provisioner may create the file first and fill it once the CA has responded.
        let fault = Fault::new(key, format!("{} is empty", path.display()), "copy or issue it again");
        return Err(Fault { transient: true, ..fault });
    }
    Ok(separated(&text))
}

fn chain(key: &'static str, path: &Path, text: &str) -> Result<Vec<CertificateDer<'static>>, Fault> {
    let shown = path.display();
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
    match found {
        Ok(found) if !found.is_empty() => Ok(found),
        Ok(_) => Err(Fault::new(
            key,
            format!("{shown} holds no certificate"),
            "name a PEM file that begins with BEGIN CERTIFICATE",
        )),
        Err(error) => Err(Fault::new(key, format!("{shown} is not PEM: {error}"), "copy or issue it again")),
    }
}

fn key(path: &Path, text: &str) -> Result<PrivateKeyDer<'static>, Fault> {
    PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|error| {
        // A node starts unattended, so it cannot prompt for a passphrase.
        if text.contains("ENCRYPTED") {
            let what = format!("{} is encrypted", path.display());
            return Fault::new(
                "tls.key",
                what,
                "name a plain copy of it: openssl pkey -in OLD -out NEW; chmod 600 NEW",
            );
        }

        let what = format!("{} holds no private key ({error})", path.display());
        Fault::new("tls.key", what, "name the PEM file of the key that belongs to tls.cert")
    })
}

fn roots(path: &Path, text: &str, now_ms: u64) -> Result<RootCertStore, Fault> {
    let mut store = RootCertStore::empty();
    let found = chain("tls.ca", path, text)?;
    for root in &found {
        if !describe::is_authority(root) {
            let what = format!("{} is not an authority's certificate", path.display());
            return Err(Fault::new("tls.ca", what, "name the ca.crt of the authority that issued tls.cert"));
        }
        store.add(root.clone()).map_err(|error| {
            Fault::new("tls.ca", format!("{} cannot be used: {error}", path.display()), "copy or issue it again")
        })?;
    }

    // Several CAs may be listed during a rotation, so a date problem is only reported if there is a single CA.
    let dated: Vec<Fault> = found.iter().filter_map(|root| dates("tls.ca", path, root, now_ms).err()).collect();
    match dated.into_iter().next() {
        Some(fault) if found.len() == 1 => Err(fault),
        _ => Ok(store),
    }
}

fn dates(key: &'static str, path: &Path, der: &CertificateDer<'_>, now_ms: u64) -> Result<(), Fault> {
    let shown = path.display();
    let Some(validity) = describe::validity(der) else {
        return Err(Fault::new(key, format!("{shown} cannot be read as a certificate"), "copy or issue it again"));
    };

    let now = i64::try_from(now_ms / 1000).unwrap_or(i64::MAX);
    if now > validity.not_after {
        let ended = describe::date(validity.not_after);
        let fault = if key == "tls.cert" && describe::is_authority(der) {
            let what = format!("an intermediate certificate in {shown} expired on {ended}");
            Fault::new(key, what, "append the authority's present one in its place")
        } else {
            Fault::new(
                key,
                format!("{shown} expired on {ended}"),
                format!("have its authority issue it again, or run: dynamomini certs renew {shown}"),
            )
        };
        return Err(Fault { transient: true, ..fault });
    }

    if now < validity.not_before {
        let what = format!("{shown} is not valid before {}", describe::date(validity.not_before));
        let fault = Fault::new(key, what, "check this host's clock, or issue it again");
        return Err(Fault { transient: true, ..fault });
    }
    Ok(())
}

fn identity(path: &Path, der: &CertificateDer<'_>, expected: &Expected) -> Result<(), Fault> {
    let shown = path.display();
    let found = Certificate::parse(der).map_err(|error| Fault::new("tls.cert", format!("{shown}: {error}"), ""))?;
    match (expected, &found.identity) {
        (Expected::Node(name), Identity::Node(found)) if found == name => Ok(()),
        (Expected::AnyNode, Identity::Node(_)) => Ok(()),
        (Expected::AnyNode, other) => {
            let what = format!("{shown} is the certificate of {other}, not of a node");
            Err(Fault::new("tls.cert", what, "run: dynamomini certs node NAME"))
        }
        (Expected::Node(name), other) => {
            let what = format!("{shown} is the certificate of {other}, not of node {name}");
            Err(Fault::new("tls.cert", what, format!("run: dynamomini certs node {name}, or correct node.name")))
        }
        (Expected::ClientOrAdmin, Identity::Client { .. } | Identity::Admin(_)) => Ok(()),
        (Expected::ClientOrAdmin, other) => {
            let what = format!("{shown} is the certificate of {other}, not of a client");
            let fix = "run: dynamomini certs client NAME --grant NAMESPACE:VERBS, and use that one";
            Err(Fault::new("tls.cert", what, fix))
        }
    }
}

fn keys_match(tls: &TlsFiles, chain: &[CertificateDer<'static>], key: &PrivateKeyDer<'static>) -> Result<(), Fault> {
    let cert = tls.cert.display();
    let key_file = tls.key.display();
    let loaded = ring_provider().key_provider.load_private_key(key.clone_key());
    let signer = loaded.map_err(|error| {
        Fault::new(
            "tls.key",
            format!("{key_file} cannot be used: {error}"),
            "use an Ed25519, ECDSA (P-256, P-384) or RSA key",
        )
    })?;

    CertifiedKey::new(chain.to_vec(), signer).keys_match().map_err(|_| {
        let what = format!("{key_file} does not belong to the certificate in {cert}");
        let fault =
            Fault::new("tls.key", what, "name the key that was made with this certificate, or issue both again");
        // Transient: a renewal replaces the two files one after the other.
        Fault { transient: true, ..fault }
    })
}

/// Checks signatures and key usages at the time closest to now at which the whole chain is valid. Date problems are
/// reported separately.
fn signed(
    tls: &TlsFiles,
    chain: &[CertificateDer<'static>],
    roots: &RootCertStore,
    expected: &Expected,
    now_ms: u64,
) -> Result<(), Fault> {
    let end = &chain[0];
    let rest = &chain[1..];
    let Some(when) = time_within(chain, now_ms) else { return Ok(()) };

    let refused = |error: rustls::Error, usage: &str| match error {
        rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::BadSignature) => {
            let what = format!("{} was not issued by the authority in {}", tls.cert.display(), tls.ca.display());
            Fault::new(
                "tls.cert",
                what,
                "use certificate and ca.crt of the same authority, and append intermediates to tls.cert",
            )
        }
        rustls::Error::InvalidCertificate(
            CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. },
        ) => {
            let what = format!("{} may not be used as a {usage}", tls.cert.display());
            let fix = format!("issue it with the extended key usage {usage}Auth");
            Fault::new("tls.cert", what, fix)
        }
        other => Fault::new("tls.cert", format!("{} is refused: {other}", tls.cert.display()), "issue it again"),
    };

    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots.clone()), ring_provider()).build();
    let verifier =
        verifier.map_err(|error| Fault::new("tls.ca", format!("cannot be used: {error}"), "issue it again"))?;
    verifier.verify_client_cert(end, rest, when).map_err(|error| refused(error, "client"))?;
    if *expected != Expected::ClientOrAdmin {
        verify_server(end, rest, roots, when).map_err(|error| refused(error, "server"))?;
    }
    Ok(())
}

fn verify_server(
    end: &CertificateDer<'_>,
    rest: &[CertificateDer<'_>],
    roots: &RootCertStore,
    when: UnixTime,
) -> Result<(), rustls::Error> {
    let parsed = ParsedCertificate::try_from(end)?;
    let algorithms = ring_provider().signature_verification_algorithms.all;
    verify_server_cert_signed_by_trust_anchor(&parsed, roots, rest, when, algorithms)
}

/// Returns the time closest to now at which all of the certificates are valid, or `None` if there is no such time.
fn time_within(chain: &[CertificateDer<'_>], now_ms: u64) -> Option<UnixTime> {
    let dates: Option<Vec<_>> = chain.iter().map(|der| describe::validity(der)).collect();
    let dates = dates?;
    let first = dates.iter().map(|dates| dates.not_before).max()?;
    let last = dates.iter().map(|dates| dates.not_after).min()?;
    let now = i64::try_from(now_ms / 1000).unwrap_or(i64::MAX);
    let seconds = u64::try_from(now.max(first).min(last)).ok().filter(|_| first <= last)?;
    Some(UnixTime::since_unix_epoch(Duration::from_secs(seconds)))
}

/// Returns whether `root` directly signed the certificate, even if the certificate has expired. The certificate must be
/// usable for client authentication.
pub(crate) fn is_signed_by(der: &CertificateDer<'_>, root: &CertificateDer<'static>) -> bool {
    let mut roots = RootCertStore::empty();
    let when = time_within(std::slice::from_ref(der), u64::MAX);
    let (Ok(()), Some(when)) = (roots.add(root.clone()), when) else { return false };
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), ring_provider()).build();
    verifier.is_ok_and(|verifier| verifier.verify_client_cert(der, &[], when).is_ok())
}
