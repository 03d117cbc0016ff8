//! Describes the certificates, requests and keys in a PEM file, without revealing private key material.

use data_encoding::HEXLOWER;
use rcgen::{KeyPair, PublicKeyData};
use ring::digest;
use serde::Serialize;
use time::OffsetDateTime;
use time::macros::format_description;
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::pem::Pem;
use x509_parser::prelude::{FromDer, X509Certificate};
use x509_parser::x509::SubjectPublicKeyInfo;

use crate::identity::Identity;
use crate::pem::separate_blocks;

/// One block of a PEM file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub enum Described {
    Certificate {
        /// The certificate's names and role.
        #[serde(flatten)]
        names: Names,
        /// Whether this is a CA certificate.
        authority: bool,
        /// The subject's distinguished name.
        subject: String,
        /// The issuer's distinguished name.
        issuer: String,
        /// The start of the validity period, in UTC.
        not_before: String,
        /// The end of the validity period, in UTC.
        not_after: String,
        /// Whole days until expiry. Negative if the certificate has expired.
        days_left: i64,
        /// SHA-256 of the certificate.
        fingerprint: String,
        /// SHA-256 of the public key. The matching private key reports the same value.
        public_key: String,
    },
    /// A certificate signing request.
    Request {
        /// The requested names and role.
        #[serde(flatten)]
        names: Names,
        /// SHA-256 of the public key.
        public_key: String,
    },
    /// A private key.
    Key {
        /// The key's algorithm, or its PEM label if the key is not in PKCS #8 format.
        algorithm: String,
        /// SHA-256 of the public key. The matching certificate reports the same value.
        public_key: Option<String>,
    },
    /// An unsupported or malformed block.
    Unreadable {
        /// A description of the problem.
        what: String,
    },
}

/// The names of a certificate or request.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Names {
    /// `node`, `client` or `admin`.
    pub role: Option<String>,
    /// The name of the node, client or administrator.
    pub name: Option<String>,
    /// A client's grants, as URIs.
    pub grants: Vec<String>,
    /// DNS names and IP addresses.
    pub hosts: Vec<String>,
    /// The reason why the names do not form a valid identity, or `None` if the identity is valid.
    pub fault: Option<String>,
}

/// A certificate's validity period, in seconds since the Unix epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Validity {
    /// The first valid second.
    pub not_before: i64,
    /// The last valid second.
    pub not_after: i64,
}

/// Returns a certificate's validity period, or `None` if the certificate cannot be parsed.
pub fn validity(der: &[u8]) -> Option<Validity> {
    let (_, parsed) = X509Certificate::from_der(der).ok()?;
    let dates = parsed.validity();
    Some(Validity { not_before: dates.not_before.timestamp(), not_after: dates.not_after.timestamp() })
}

/// Returns whether `der` is a CA certificate.
pub fn is_authority(der: &[u8]) -> bool {
    X509Certificate::from_der(der).is_ok_and(|(_, parsed)| parsed.is_ca())
}

/// Formats a Unix timestamp as a UTC date and time.
pub fn format_date(seconds: i64) -> String {
    let format = format_description!("[year]-[month]-[day] [hour]:[minute]:[second] UTC");
    let time = OffsetDateTime::from_unix_timestamp(seconds).ok();
    time.and_then(|time| time.format(format).ok()).unwrap_or_else(|| format!("second {seconds}"))
}

/// Describes every block of a PEM text. Returns an empty list if the text has no blocks.
pub fn describe(pem: &str, now_ms: u64) -> Vec<Described> {
    let mut blocks = Vec::new();
    for block in Pem::iter_from_buffer(separate_blocks(pem).as_bytes()) {
        blocks.push(match block {
            Ok(block) => describe_block(&block.label, &block.contents, now_ms),
            Err(error) => Described::Unreadable { what: format!("malformed PEM: {error}") },
        });
    }
    blocks
}

fn describe_block(label: &str, der: &[u8], now_ms: u64) -> Described {
    let malformed =
        |error: &dyn std::fmt::Display| Described::Unreadable { what: format!("malformed {label}: {error}") };
    match label {
        "CERTIFICATE" => match X509Certificate::from_der(der) {
            Ok((_, parsed)) => certificate(&parsed, der, now_ms),
            Err(error) => malformed(&error),
        },
        "CERTIFICATE REQUEST" | "NEW CERTIFICATE REQUEST" => match X509CertificationRequest::from_der(der) {
            Ok((_, parsed)) => request(&parsed),
            Err(error) => malformed(&error),
        },
        "PRIVATE KEY" => match KeyPair::try_from(der) {
            Ok(pair) => {
                let spki = pair.subject_public_key_info();
                Described::Key { algorithm: algorithm(&spki), public_key: Some(fingerprint(&spki)) }
            }
            Err(error) => malformed(&error),
        },
        label_text if label_text.ends_with("PRIVATE KEY") => {
            Described::Key { algorithm: label_text.to_owned(), public_key: None }
        }
        other => Described::Unreadable { what: format!("unsupported block type {other}") },
    }
}

fn certificate(parsed: &X509Certificate<'_>, der: &[u8], now_ms: u64) -> Described {
    let names = parsed.subject_alternative_name().ok().flatten();
    let names = names.map(|extension| extension.value.general_names.as_slice()).unwrap_or_default();
    let mut names = read_names(names);
    if parsed.is_ca() {
        names.fault = None;
    }

    let dates = parsed.validity();
    let now = i64::try_from(now_ms / 1000).unwrap_or(i64::MAX);
    Described::Certificate {
        names,
        authority: parsed.is_ca(),
        subject: parsed.subject().to_string(),
        issuer: parsed.issuer().to_string(),
        not_before: format_date(dates.not_before.timestamp()),
        not_after: format_date(dates.not_after.timestamp()),
        days_left: dates.not_after.timestamp().saturating_sub(now).div_euclid(86_400),
        fingerprint: fingerprint(der),
        public_key: fingerprint(parsed.public_key().raw),
    }
}

fn request(parsed: &X509CertificationRequest<'_>) -> Described {
    let extensions = parsed.requested_extensions().into_iter().flatten();
    let names = extensions.filter_map(|extension| match extension {
        ParsedExtension::SubjectAlternativeName(names) => Some(read_names(&names.general_names)),
        _ => None,
    });

    Described::Request {
        names: names.last().unwrap_or_else(|| read_names(&[])),
        public_key: fingerprint(parsed.certification_request_info.subject_pki.raw),
    }
}

fn read_names(names: &[GeneralName<'_>]) -> Names {
    let mut result = Names::default();
    let mut uris = Vec::new();
    for name in names {
        match name {
            GeneralName::URI(uri) => uris.push(*uri),
            GeneralName::DNSName(name) => result.hosts.push((*name).to_owned()),
            GeneralName::IPAddress(octets) => result.hosts.push(format_address(octets)),
            other => result.hosts.push(format!("{other:?}")),
        }
    }

    match Identity::from_uris(uris) {
        Ok(identity) => {
            result.role = Some(identity.role().to_owned());
            result.name = Some(identity.name().to_owned());
            result.grants = identity.uris().into_iter().skip(1).collect();
        }
        Err(error) => result.fault = Some(error.to_string()),
    }
    result
}

fn format_address(octets: &[u8]) -> String {
    let v4 = <[u8; 4]>::try_from(octets).map(std::net::IpAddr::from);
    let address = v4.or_else(|_| <[u8; 16]>::try_from(octets).map(std::net::IpAddr::from));
    address.map_or_else(|_| "malformed address".to_owned(), |address| address.to_string())
}

fn algorithm(spki: &[u8]) -> String {
    let oid = SubjectPublicKeyInfo::from_der(spki).map(|(_, parsed)| parsed.algorithm.algorithm.to_id_string());
    match oid.as_deref() {
        Ok("1.3.101.112") => "Ed25519".to_owned(),
        Ok("1.2.840.10045.2.1") => "ECDSA".to_owned(),
        Ok("1.2.840.113549.1.1.1") => "RSA".to_owned(),
        Ok(other) => other.to_owned(),
        Err(_) => "unknown".to_owned(),
    }
}

fn fingerprint(bytes: &[u8]) -> String {
    let hash = digest::digest(&digest::SHA256, bytes);
    HEXLOWER.encode(hash.as_ref())
}
