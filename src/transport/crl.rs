//! Certificate revocation lists (CRLs, RFC 5280 section 5) from external CAs.
//!
//! A list is parsed and its signature verified once, when it is loaded. If no list is loaded for a certificate's
//! issuer, the certificate counts as not revoked. A list stays in force after its `nextUpdate` time, so that an outage
//! of the CA does not stop the cluster.
//!
//! Delta CRLs, indirect CRLs and unknown critical extensions are rejected.

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::io::Read;
use std::path::Path;
use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer};
use x509_parser::num_bigint::BigUint;
use x509_parser::oid_registry::OID_X509_EXT_DELTA_CRL_INDICATOR;
use x509_parser::prelude::{CertificateRevocationList, FromDer, ParsedExtension, X509Certificate};

use crate::limits;
use crate::pem::{describe_error, separate_blocks};

/// The tag of an ASN.1 sequence, which is the first byte of a CRL in DER.
const DER_SEQUENCE: u8 = 0x30;

/// The reason why a CRL file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum CrlError {
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error("the file is larger than the limit of {} bytes", limits::CRL_BYTES_MAX)]
    TooLarge,
    #[error("no CRL found: DER or a PEM block BEGIN X509 CRL is expected")]
    Empty,
    #[error("failed to parse the CRL: {0}")]
    Malformed(String),
    #[error("the CRL of {0} is not signed by a CA in tls.ca or tls.cert")]
    Untrusted(String),
    #[error("the CRL of {0} is a delta CRL or an indirect CRL; only complete CRLs are supported")]
    Unsupported(String),
    #[error("the CRL of {0} has the unknown critical extension {1}")]
    UnknownExtension(String, String),
}

/// A CRL whose signature has been verified.
#[derive(Debug, Clone)]
pub struct Crl {
    pub der: Arc<[u8]>,
    /// The issuer's distinguished name, in DER.
    issuer: Vec<u8>,
    /// The issuer's name, for messages.
    pub issuer_name: String,
    /// The issuing distribution point, in DER. A CA may divide its certificates among several lists.
    scope: Vec<u8>,
    /// The list's sequence number, if it has one.
    number: Option<BigUint>,
    /// The time at which the list was issued, in seconds since the Unix epoch.
    this_update_s: i64,
    /// The public key that signed the list.
    issuer_key: Vec<u8>,
    /// The serial numbers of the revoked certificates, in big-endian order and without leading zeros.
    serials: BTreeSet<Vec<u8>>,
    /// The time by which the CA promises a newer list, in seconds since the Unix epoch.
    pub next_update_s: Option<i64>,
}

/// Reads a CRL file, up to [`limits::CRL_BYTES_MAX`].
pub fn read_file(path: &Path) -> Result<Vec<u8>, CrlError> {
    let mut bytes = Vec::new();
    std::fs::File::open(path)?.take(limits::CRL_BYTES_MAX as u64 + 1).read_to_end(&mut bytes)?;
    if bytes.len() > limits::CRL_BYTES_MAX { Err(CrlError::TooLarge) } else { Ok(bytes) }
}

/// Parses one or more CRLs in PEM or DER. Each must be signed by one of `authorities`.
pub(crate) fn parse(
    bytes: &[u8],
    authorities: &[&CertificateDer<'_>],
    provider: &CryptoProvider,
) -> Result<Vec<Crl>, CrlError> {
    let mut der = Vec::new();
    if bytes.first() == Some(&DER_SEQUENCE) {
        der.extend_from_slice(bytes);
    } else {
        let text = separate_blocks(&String::from_utf8_lossy(bytes));
        for block in CertificateRevocationListDer::pem_slice_iter(text.as_bytes()) {
            der.extend_from_slice(&block.map_err(|error| CrlError::Malformed(describe_error(&error)))?);
        }
    }

    if der.is_empty() { Err(CrlError::Empty) } else { parse_each(&der, authorities, provider).into_iter().collect() }
}

/// Parses and verifies consecutive CRLs in DER, up to the first malformed one.
pub(crate) fn parse_each(
    mut der: &[u8],
    authorities: &[&CertificateDer<'_>],
    provider: &CryptoProvider,
) -> Vec<Result<Crl, CrlError>> {
    let mut lists = Vec::new();
    while !der.is_empty() {
        match CertificateRevocationList::from_der(der) {
            Ok((rest, list)) => {
                lists.push(Crl::verify(&list, &der[..der.len() - rest.len()], authorities, provider));
                der = rest;
            }
            Err(error) => {
                lists.push(Err(CrlError::Malformed(error.to_string())));
                break;
            }
        }
    }
    lists
}

impl Crl {
    fn verify(
        list: &CertificateRevocationList<'_>,
        der: &[u8],
        authorities: &[&CertificateDer<'_>],
        provider: &CryptoProvider,
    ) -> Result<Self, CrlError> {
        let issuer = list.issuer().as_raw();
        let signer_key = |der: &&CertificateDer<'_>| {
            let (_, authority) = X509Certificate::from_der(der).ok()?;
            let may_sign = authority.key_usage().ok()?.is_none_or(|usage| usage.value.crl_sign());
            let key = authority.public_key().subject_public_key.data.to_vec();
            let is_signer = may_sign
                && authority.subject().as_raw() == issuer
                && is_signed_by(&key, list.tbs_cert_list.as_ref(), &list.signature_value.data, provider);
            is_signer.then_some(key)
        };
        let issuer_key = authorities.iter().find_map(signer_key);
        let issuer_key = issuer_key.ok_or_else(|| CrlError::Untrusted(list.issuer().to_string()))?;

        // Apart from its indirect flag, the issuing distribution point only narrows which certificates a list covers, so
        // it is safe to ignore. Every other critical extension changes the meaning of the entries.
        let mut scope = Vec::new();
        let entry_extensions = list.iter_revoked_certificates().flat_map(|entry| entry.extensions());
        for extension in list.extensions().iter().chain(entry_extensions) {
            let is_indirect = match extension.parsed_extension() {
                ParsedExtension::IssuingDistributionPoint(point) => {
                    scope = extension.value.to_vec();
                    Some(point.indirect_crl)
                }
                _ => None,
            };
            if is_indirect == Some(true) || extension.oid == OID_X509_EXT_DELTA_CRL_INDICATOR {
                return Err(CrlError::Unsupported(list.issuer().to_string()));
            }
            if extension.critical && is_indirect.is_none() {
                return Err(CrlError::UnknownExtension(list.issuer().to_string(), extension.oid.to_string()));
            }
        }

        Ok(Self {
            der: der.into(),
            issuer: issuer.to_vec(),
            issuer_name: list.issuer().to_string(),
            scope,
            number: list.crl_number().cloned(),
            this_update_s: list.last_update().timestamp(),
            issuer_key,
            serials: list.iter_revoked_certificates().map(|entry| entry.serial().to_bytes_be()).collect(),
            next_update_s: list.next_update().map(|time| time.timestamp()),
        })
    }

    /// Returns the number of revoked certificates.
    pub fn entries(&self) -> usize {
        self.serials.len()
    }

    /// Checks whether `other` is a later list of the same CA and scope.
    pub fn is_older_than(&self, other: &Self) -> bool {
        let by_number = self.number.as_ref().zip(other.number.as_ref()).map(|(own, other)| own.cmp(other));
        let order = by_number.unwrap_or(Ordering::Equal).then(self.this_update_s.cmp(&other.this_update_s));
        self.has_issuer_of(other) && self.scope == other.scope && order.is_lt()
    }

    /// Checks whether this list is no longer needed beside `lists`. That is the case if they hold a version of it that is
    /// at least as new. If they hold no version of it, they must revoke all of its certificates.
    pub fn is_replaced_by(&self, lists: &[Self]) -> bool {
        let of_issuer = || lists.iter().filter(|list| list.has_issuer_of(self));
        let mut versions = of_issuer().filter(|list| list.scope == self.scope).peekable();
        match versions.peek() {
            Some(_) => versions.any(|version| !version.is_older_than(self)),
            None => self.serials.iter().all(|serial| of_issuer().any(|list| list.serials.contains(serial))),
        }
    }

    fn has_issuer_of(&self, other: &Self) -> bool {
        self.issuer == other.issuer && self.issuer_key == other.issuer_key
    }

    /// Checks whether this list revokes the certificate.
    pub(crate) fn revokes(&self, certificate: &X509Certificate<'_>, provider: &CryptoProvider) -> bool {
        // During a CA rotation, the old and the new CA may have the same name and use the same serial numbers. Only the
        // signature tells their certificates apart.
        certificate.issuer().as_raw() == self.issuer
            && self.serials.contains(&certificate.serial.to_bytes_be())
            && is_signed_by(
                &self.issuer_key,
                certificate.tbs_certificate.as_ref(),
                &certificate.signature_value.data,
                provider,
            )
    }
}

/// Checks whether the signature is valid under any algorithm that TLS accepts. Trying all algorithms is safe, because
/// an algorithm that does not match the key's type rejects the key.
fn is_signed_by(key: &[u8], message: &[u8], signature: &[u8], provider: &CryptoProvider) -> bool {
    let algorithms = provider.signature_verification_algorithms.all;
    algorithms.iter().any(|algorithm| algorithm.verify_signature(key, message, signature).is_ok())
}
