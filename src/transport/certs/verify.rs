//! Verifies the TLS files of a configuration before startup and reports all problems together.
//!
//! The rules are the same that [`crate::tls`] enforces at run time, but this module gives a specific error message
//! for each violation.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use dynamomini_model::types::NodeName;
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, RootCertStore};

use crate::TlsFiles;
use crate::certs::files::FileError;
use crate::certs::{describe, files};
use crate::identity::{Certificate, Identity};
use crate::pem::{describe_error, separate_blocks};
use crate::tls::{PemFile, TlsMaterial, ring_provider};

/// The identity that a certificate is expected to have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ExpectedIdentity {
    /// The node with this name.
    Node(NodeName),
    /// Any node.
    AnyNode,
    /// Any client or administrator.
    ClientOrAdmin,
}

/// A problem with a TLS file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsProblem {
    /// The setting that names the file: `tls.ca`, `tls.cert` or `tls.key`.
    pub key: &'static str,
    /// A description of the problem.
    pub message: String,
    /// The suggested fix.
    pub fix: String,
    /// Whether the problem may clear by itself: for example, the file does not exist yet, the host's clock is not set
    /// yet, or an external renewal is pending.
    pub transient: bool,
}

impl TlsProblem {
    fn new(key: &'static str, message: impl Into<String>, fix: impl Into<String>) -> Self {
        Self { key, message: message.into(), fix: fix.into(), transient: false }
    }

    fn from_file_error(key: &'static str) -> impl Fn(FileError) -> Self {
        move |error| Self { transient: error.is_missing, ..Self::new(key, error.message, error.fix) }
    }
}

/// Checks the three files against each other, against the expected identity and against the clock.
pub fn check(tls: &TlsFiles, expected: &ExpectedIdentity, now_ms: u64) -> Vec<TlsProblem> {
    let mut problems = Vec::new();
    let mut record = |result: Result<(), TlsProblem>| {
        if let Err(problem) = result {
            problems.push(problem);
        }
    };

    let ca_text = read_pem("tls.ca", &tls.ca, files::read_public);
    let cert_text = read_pem("tls.cert", &tls.cert, files::read_public);
    let key_text = read_pem("tls.key", &tls.key, files::read_private);

    let roots = ca_text.clone().and_then(|text| parse_roots(&tls.ca, &text, now_ms));
    let chain = cert_text.clone().and_then(|text| parse_chain("tls.cert", &tls.cert, &text));
    let key = key_text.clone().and_then(|text| parse_key(&tls.key, &text));

    if let Ok(chain) = &chain {
        // A chain expires as soon as any of its certificates does.
        record(chain.iter().try_for_each(|der| check_dates("tls.cert", &tls.cert, der, now_ms)));
        record(check_identity(&tls.cert, &chain[0], expected));
        if let Ok(key) = &key {
            record(keys_match(tls, chain, key));
        }
        if let Ok(roots) = &roots {
            record(check_signatures(tls, chain, roots, expected, now_ms));
        }
    }

    record(roots.map(drop));
    record(chain.map(drop));
    record(key.map(drop));

    if problems.is_empty()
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
            problems.push(TlsProblem::new("tls.cert", error.to_string(), ""));
        }
    }

    // List the problems in the order of the settings.
    problems.sort_by_key(|problem| ["tls.ca", "tls.cert", "tls.key"].iter().position(|key| *key == problem.key));
    problems
}

fn read_pem(
    key: &'static str,
    path: &Path,
    read: fn(&Path) -> Result<String, FileError>,
) -> Result<String, TlsProblem> {
    let text = read(path).map_err(TlsProblem::from_file_error(key))?;
    if text.trim().is_empty() {
        // Transient: a provisioner may create the file first and fill it once the CA has responded.
        let problem = TlsProblem::new(key, format!("{} is empty", path.display()), "copy or issue it again");
        return Err(TlsProblem { transient: true, ..problem });
    }
    Ok(separate_blocks(&text))
}

fn parse_chain(key: &'static str, path: &Path, text: &str) -> Result<Vec<CertificateDer<'static>>, TlsProblem> {
    let path_text = path.display();
    let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
    match certificates {
        Ok(certificates) if !certificates.is_empty() => Ok(certificates),
        Ok(_) => Err(TlsProblem::new(
            key,
            format!("{path_text} contains no certificate"),
            "use a PEM file that begins with BEGIN CERTIFICATE",
        )),
        Err(error) => Err(TlsProblem::new(
            key,
            format!("{path_text} is not PEM: {}", describe_error(&error)),
            "copy or issue it again",
        )),
    }
}

fn parse_key(path: &Path, text: &str) -> Result<PrivateKeyDer<'static>, TlsProblem> {
    PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|error| {
        // A node starts unattended, so it cannot prompt for a passphrase.
        if text.contains("ENCRYPTED") {
            let message = format!("{} is encrypted", path.display());
            return TlsProblem::new(
                "tls.key",
                message,
                "use an unencrypted copy: openssl pkey -in OLD -out NEW; chmod 600 NEW",
            );
        }

        let message = format!("{} contains no private key ({})", path.display(), describe_error(&error));
        TlsProblem::new("tls.key", message, "use the PEM file of the private key for tls.cert")
    })
}

fn parse_roots(path: &Path, text: &str, now_ms: u64) -> Result<RootCertStore, TlsProblem> {
    let mut store = RootCertStore::empty();
    let certificates = parse_chain("tls.ca", path, text)?;
    for root in &certificates {
        if !describe::is_authority(root) {
            let message = format!("{} is not a CA certificate", path.display());
            return Err(TlsProblem::new("tls.ca", message, "use the ca.crt of the CA that issued tls.cert"));
        }
        store.add(root.clone()).map_err(|error| {
            TlsProblem::new("tls.ca", format!("{} cannot be used: {error}", path.display()), "copy or issue it again")
        })?;
    }

    // Several CAs may be listed during a rotation, so a date problem is only reported if there is a single CA.
    let date_problems: Vec<TlsProblem> =
        certificates.iter().filter_map(|root| check_dates("tls.ca", path, root, now_ms).err()).collect();
    match date_problems.into_iter().next() {
        Some(problem) if certificates.len() == 1 => Err(problem),
        _ => Ok(store),
    }
}

fn check_dates(key: &'static str, path: &Path, der: &CertificateDer<'_>, now_ms: u64) -> Result<(), TlsProblem> {
    let path_text = path.display();
    let Some(validity) = describe::validity(der) else {
        return Err(TlsProblem::new(
            key,
            format!("{path_text} cannot be read as a certificate"),
            "copy or issue it again",
        ));
    };

    let now = i64::try_from(now_ms / 1000).unwrap_or(i64::MAX);
    if now > validity.not_after {
        let expiry = describe::format_date(validity.not_after);
        let problem = if key == "tls.cert" && describe::is_authority(der) {
            let message = format!("an intermediate certificate in {path_text} expired on {expiry}");
            TlsProblem::new(key, message, "replace it with the CA's current intermediate certificate")
        } else {
            TlsProblem::new(
                key,
                format!("{path_text} expired on {expiry}"),
                format!("have its CA reissue it, or run: dynamomini certs renew {path_text}"),
            )
        };
        return Err(TlsProblem { transient: true, ..problem });
    }

    if now < validity.not_before {
        let message = format!("{path_text} is not valid before {}", describe::format_date(validity.not_before));
        let problem = TlsProblem::new(key, message, "check this host's clock, or issue it again");
        return Err(TlsProblem { transient: true, ..problem });
    }
    Ok(())
}

fn check_identity(path: &Path, der: &CertificateDer<'_>, expected: &ExpectedIdentity) -> Result<(), TlsProblem> {
    let path_text = path.display();
    let actual =
        Certificate::parse(der).map_err(|error| TlsProblem::new("tls.cert", format!("{path_text}: {error}"), ""))?;
    match (expected, &actual.identity) {
        (ExpectedIdentity::Node(name), Identity::Node(actual)) if actual == name => Ok(()),
        (ExpectedIdentity::AnyNode, Identity::Node(_)) => Ok(()),
        (ExpectedIdentity::AnyNode, other) => {
            let message = format!("{path_text} is the certificate of {other}, not of a node");
            Err(TlsProblem::new("tls.cert", message, "run: dynamomini certs node NAME"))
        }
        (ExpectedIdentity::Node(name), other) => {
            let message = format!("{path_text} is the certificate of {other}, not of node {name}");
            Err(TlsProblem::new(
                "tls.cert",
                message,
                format!("run: dynamomini certs node {name}, or correct node.name"),
            ))
        }
        (ExpectedIdentity::ClientOrAdmin, Identity::Client { .. } | Identity::Admin(_)) => Ok(()),
        (ExpectedIdentity::ClientOrAdmin, other) => {
            let message = format!("{path_text} is the certificate of {other}, not of a client");
            let fix = "run: dynamomini certs client NAME --grant NAMESPACE:PERMISSIONS, and use that certificate";
            Err(TlsProblem::new("tls.cert", message, fix))
        }
    }
}

fn keys_match(
    tls: &TlsFiles,
    chain: &[CertificateDer<'static>],
    key: &PrivateKeyDer<'static>,
) -> Result<(), TlsProblem> {
    let cert = tls.cert.display();
    let key_file = tls.key.display();
    let loaded = ring_provider().key_provider.load_private_key(key.clone_key());
    let signer = loaded.map_err(|error| {
        TlsProblem::new(
            "tls.key",
            format!("{key_file} cannot be used: {error}"),
            "use an Ed25519, ECDSA (P-256, P-384) or RSA key",
        )
    })?;

    CertifiedKey::new(chain.to_vec(), signer).keys_match().map_err(|_| {
        let message = format!("{key_file} does not match the certificate in {cert}");
        let problem =
            TlsProblem::new("tls.key", message, "use the key that belongs to this certificate, or issue both again");
        // Transient: a renewal replaces the two files one after the other.
        TlsProblem { transient: true, ..problem }
    })
}

/// Checks the chain's signatures and key usages. Expired and not yet valid certificates are reported by `check_dates`,
/// so this check uses a time at which the whole chain is valid, as close to now as possible.
fn check_signatures(
    tls: &TlsFiles,
    chain: &[CertificateDer<'static>],
    roots: &RootCertStore,
    expected: &ExpectedIdentity,
    now_ms: u64,
) -> Result<(), TlsProblem> {
    let leaf = &chain[0];
    let intermediates = &chain[1..];
    let Some(valid_at) = nearest_valid_time(chain, now_ms) else { return Ok(()) };

    let to_problem = |error: rustls::Error, usage: &str| match error {
        rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::BadSignature) => {
            let message = format!("{} was not issued by the CA in {}", tls.cert.display(), tls.ca.display());
            TlsProblem::new(
                "tls.cert",
                message,
                "use a certificate and ca.crt from the same CA, and append any intermediates to tls.cert",
            )
        }
        rustls::Error::InvalidCertificate(
            CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. },
        ) => {
            let message = format!("{} may not be used as a {usage}", tls.cert.display());
            let fix = format!("issue it with the extended key usage {usage}Auth");
            TlsProblem::new("tls.cert", message, fix)
        }
        other => TlsProblem::new("tls.cert", format!("{} is invalid: {other}", tls.cert.display()), "issue it again"),
    };

    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots.clone()), ring_provider()).build();
    let verifier =
        verifier.map_err(|error| TlsProblem::new("tls.ca", format!("cannot be used: {error}"), "issue it again"))?;
    verifier.verify_client_cert(leaf, intermediates, valid_at).map_err(|error| to_problem(error, "client"))?;
    if *expected != ExpectedIdentity::ClientOrAdmin {
        verify_server(leaf, intermediates, roots, valid_at).map_err(|error| to_problem(error, "server"))?;
    }
    Ok(())
}

fn verify_server(
    leaf: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    roots: &RootCertStore,
    valid_at: UnixTime,
) -> Result<(), rustls::Error> {
    let parsed = ParsedCertificate::try_from(leaf)?;
    let algorithms = ring_provider().signature_verification_algorithms.all;
    verify_server_cert_signed_by_trust_anchor(&parsed, roots, intermediates, valid_at, algorithms)
}

/// Returns the time closest to now at which all of the certificates are valid, or `None` if there is no such time.
fn nearest_valid_time(chain: &[CertificateDer<'_>], now_ms: u64) -> Option<UnixTime> {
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
    let valid_at = nearest_valid_time(std::slice::from_ref(der), u64::MAX);
    let (Ok(()), Some(valid_at)) = (roots.add(root.clone()), valid_at) else { return false };
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), ring_provider()).build();
    verifier.is_ok_and(|verifier| verifier.verify_client_cert(der, &[], valid_at).is_ok())
}
