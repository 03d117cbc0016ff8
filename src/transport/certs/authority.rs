//! The certificate authority (CA). It issues and renews certificates. It can also issue a certificate from a
//! certificate signing request, without ever seeing the requester's private key.

use std::path::Path;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use dynamomini_common::env::Env;
use dynamomini_model::types::{ClusterName, Invalid};
use rand::Rng;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName, DnType, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PKCS_ED25519, PublicKeyData, SanType, SerialNumber,
    SubjectPublicKeyInfo,
};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use time::{Duration, OffsetDateTime};
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::certs::subject::Subject;
use crate::certs::{CertsError, store, verify};
use crate::identity::Identity;
use crate::limits;
use crate::pem::describe_error;
use crate::tls::{PemFile, TlsError, TlsMaterial, ring_provider};

/// The file name of the CA certificate, which every node and client needs.
pub const CA_CERT: &str = "ca.crt";
/// The file name of the CA's private key, which stays in the CA's directory and is not distributed.
pub const CA_KEY: &str = "ca.key";
/// The amount by which certificates are backdated, to tolerate hosts whose clocks are behind.
const CLOCK_SLACK: Duration = Duration::hours(1);

/// A new certificate and its newly generated key.
#[derive(Debug)]
pub struct Issued {
    /// The certificate.
    pub cert_pem: String,
    /// The private key (PKCS #8).
    pub key_pem: String,
}

impl Issued {
    /// Loads the certificate and its key for an endpoint that trusts the CAs in `roots_pem`.
    ///
    /// # Errors
    /// Fails if `roots_pem` holds no usable certificate.
    pub fn material(&self, roots_pem: &str) -> Result<TlsMaterial, TlsError> {
        let chain = PemFile { name: "the new certificate", bytes: self.cert_pem.as_bytes() };
        let key = PemFile { name: "the new key", bytes: self.key_pem.as_bytes() };
        let roots = PemFile { name: "tls.ca", bytes: roots_pem.as_bytes() };
        TlsMaterial::from_pem(chain, key, roots, &ring_provider())
    }
}

/// A certificate signing request for an external CA, and its private key, which is not sent to the CA.
#[derive(Debug)]
pub struct SigningRequest {
    /// The request (PKCS #10).
    pub csr_pem: String,
    /// The private key (PKCS #8).
    pub key_pem: String,
}

/// The algorithm of a key.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Algorithm {
    #[default]
    Ed25519,
    /// ECDSA on the P-256 curve, for CAs and TLS clients that do not support Ed25519.
    Ecdsa,
}

impl Algorithm {
    fn generate(self) -> Result<KeyPair, rcgen::Error> {
        KeyPair::generate_for(match self {
            Self::Ed25519 => &PKCS_ED25519,
            Self::Ecdsa => &PKCS_ECDSA_P256_SHA256,
        })
    }
}

/// The certificate authority of one cluster.
#[derive(Debug)]
pub struct Authority {
    cert_pem: String,
    not_after: OffsetDateTime,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    /// Creates a CA in memory that is valid for `days` days from now.
    ///
    /// # Errors
    /// Fails if `days` is out of range.
    pub fn create(env: &Env, cluster: &ClusterName, days: u32) -> Result<Self, CertsError> {
        Self::create_with(env, cluster, days, Algorithm::default())
    }

    /// Like [`Self::create`], with a key of the given algorithm.
    ///
    /// # Errors
    /// Fails if `days` is out of range.
    pub fn create_with(env: &Env, cluster: &ClusterName, days: u32, algorithm: Algorithm) -> Result<Self, CertsError> {
        let key = algorithm.generate()?;
        let mut params = authority_params(&format!("dynamomini {cluster} authority"));
        set_validity_and_serial(&mut params, env, days, None)?;
        let cert_pem = params.self_signed(&key)?.pem();
        let not_after = params.not_after;
        Ok(Self { cert_pem, not_after, issuer: Issuer::new(params, key) })
    }

    /// Parses a CA from its PEM certificate and key. The paths are only used in error messages.
    ///
    /// # Errors
    /// Fails if either PEM text is malformed, the certificate is not a CA certificate, or the key does not match it.
    pub fn from_pem(cert: (&Path, String), key: (&Path, &str)) -> Result<Self, CertsError> {
        // The parser's error can quote the key.
        let pair = KeyPair::from_pem(key.1).map_err(|_| {
            let fix = "restore it from a backup, or convert it to PKCS #8 with `openssl pkcs8 -topk8 -nocrypt`";
            CertsError::file(key.0, "is not a PKCS #8 private key in PEM format", fix)
        })?;

        let der = read_pem(cert.0, cert.1.as_bytes())?;
        let (_, parsed) = X509Certificate::from_der(&der).map_err(|error| {
            CertsError::file(cert.0, format!("cannot be read: {error}"), "restore it from a backup")
        })?;

        if !parsed.is_ca() {
            return Err(CertsError::file(
                cert.0,
                "is not a CA certificate",
                "specify the directory that contains ca.crt",
            ));
        }
        if parsed.public_key().raw != pair.subject_public_key_info() {
            let message = format!("does not match the certificate in {}", cert.0.display());
            return Err(CertsError::file(key.0, message, "restore both from the same backup"));
        }

        let not_after = parsed.validity().not_after.to_datetime();
        Ok(Self { issuer: Issuer::from_ca_cert_der(&der, pair)?, cert_pem: cert.1, not_after })
    }

    /// Loads the CA from `ca.crt` and `ca.key` in a directory.
    ///
    /// # Errors
    /// Fails if the files are missing or malformed, or if other users can read the key.
    pub fn load(dir: &Path) -> Result<Self, CertsError> {
        let (cert, key) = (dir.join(CA_CERT), dir.join(CA_KEY));
        if !cert.exists() && !key.exists() {
            let fix = format!(
                "run `dynamomini certs init --dir {}`, or specify the CA's directory with --dir",
                dir.display()
            );
            return Err(CertsError::file(dir, "does not contain a CA (ca.crt, ca.key)", fix));
        }
        let cert_pem = store::read(&cert)?;
        let key_pem = store::read_private(&key)?;
        Self::from_pem((&cert, cert_pem), (&key, &key_pem))
    }

    /// Writes `ca.crt` and `ca.key` to a directory.
    ///
    /// # Errors
    /// Fails if either file exists and `force` is false, or if the files cannot be written.
    pub fn save(&self, dir: &Path, force: bool) -> Result<(), CertsError> {
        let key_pem = portable_pem(self.issuer.key());
        store::write_pair((&dir.join(CA_CERT), &self.cert_pem), (&dir.join(CA_KEY), &key_pem), force)
    }

    /// Returns the CA certificate.
    pub fn cert_pem(&self) -> &str {
        &self.cert_pem
    }

    /// Generates a key and a certificate. The certificate expires after `days` days, or when the CA certificate expires
    /// if that is earlier.
    ///
    /// # Errors
    /// Fails if `days` is out of range or the CA has expired.
    pub fn issue(&self, env: &Env, subject: &Subject, days: u32) -> Result<Issued, CertsError> {
        // A client that can verify the CA's signature must also be able to use the new key.
        let is_ecdsa = self.issuer.key().is_compatible(&PKCS_ECDSA_P256_SHA256);
        let algorithm = if is_ecdsa { Algorithm::Ecdsa } else { Algorithm::Ed25519 };
        let key = algorithm.generate()?;
        let cert_pem = self.sign(env, subject, &key, days)?;
        Ok(Issued { cert_pem, key_pem: portable_pem(&key) })
    }

    /// Reissues a certificate of this CA with the same identity, names and key, and a new validity period.
    ///
    /// # Errors
    /// Fails if the certificate cannot be parsed or was not issued by this CA.
    pub fn renew(&self, env: &Env, path: &Path, cert_pem: &str, days: u32) -> Result<String, CertsError> {
        let der = read_pem(path, cert_pem.as_bytes())?;
        let (_, old) = X509Certificate::from_der(&der)
            .map_err(|error| CertsError::file(path, format!("cannot be read: {error}"), "issue a new one"))?;
        if old.is_ca() {
            return self.renew_self(env, path, &old, days);
        }

        let root = CertificateDer::from_pem_slice(self.cert_pem.as_bytes()).map_err(|error| {
            CertsError::rejected(format!("failed to parse the CA certificate: {error}"), "restore it from a backup")
        })?;
        if !verify::is_signed_by(&der, &root) {
            let fix = "renew it with the CA that issued it, or specify that CA's directory with --dir";
            return Err(CertsError::file(path, "was not issued by this CA", fix));
        }

        let names = old.subject_alternative_name().ok().flatten();
        let names = names.map(|extension| extension.value.general_names.as_slice()).unwrap_or_default();
        let subject = Subject::from_sans(&sans(path, names)?)?;
        let key = SubjectPublicKeyInfo::from_der(old.public_key().raw)?;
        self.sign(env, &subject, &key, days)
    }

    /// Reissues the CA's own certificate with a new validity period. Certificates that it has signed remain valid.
    fn renew_self(&self, env: &Env, path: &Path, old: &X509Certificate<'_>, days: u32) -> Result<String, CertsError> {
        let key = self.issuer.key();
        if old.public_key().raw != key.subject_public_key_info() {
            let fix = "specify the directory that contains its ca.key with --dir";
            return Err(CertsError::file(path, "is the certificate of a different CA", fix));
        }

        let name = old.subject().iter_common_name().next().and_then(|name| name.as_str().ok()).unwrap_or("authority");
        let mut params = authority_params(name);
        set_validity_and_serial(&mut params, env, days, None)?;
        Ok(params.self_signed(key)?.pem())
    }

    /// Signs a certificate signing request. Only its public key and names are used; requested key usages are ignored.
    ///
    /// # Errors
    /// Fails if the request is malformed, is not signed by its own key, or does not name exactly one role.
    pub fn sign_request(
        &self,
        env: &Env,
        path: &Path,
        csr_pem: &str,
        days: u32,
    ) -> Result<(Identity, String), CertsError> {
        let request = CertificateSigningRequestParams::from_pem(csr_pem).map_err(|error| {
            CertsError::file(
                path,
                format!("is not a valid certificate signing request ({error})"),
                "create a new request",
            )
        })?;
        let subject = Subject::from_sans(&request.params.subject_alt_names)?;

        if let Identity::Client { grants, name } = subject.identity()
            && grants.is_empty()
        {
            return Err(CertsError::file(
                path,
                format!("client {name} requests no grants"),
                "create the request with --grant",
            ));
        }

        let cert_pem = self.sign(env, &subject, &request.public_key, days)?;
        Ok((subject.identity().clone(), cert_pem))
    }

    fn sign(&self, env: &Env, subject: &Subject, key: &impl PublicKeyData, days: u32) -> Result<String, CertsError> {
        let mut params = subject.params()?;
        params.use_authority_key_identifier_extension = true;
        set_validity_and_serial(&mut params, env, days, Some(self.not_after))?;
        Ok(params.signed_by(key, &self.issuer)?.pem())
    }
}

/// Generates a key and a certificate signing request for an external CA.
///
/// # Errors
/// Fails if the subject's names cannot be encoded in the request.
pub fn request(subject: &Subject) -> Result<SigningRequest, CertsError> {
    request_with(subject, Algorithm::default())
}

/// Like `request`, with a key of the given algorithm.
///
/// # Errors
/// Fails if the subject's names cannot be encoded in the request.
pub fn request_with(subject: &Subject, algorithm: Algorithm) -> Result<SigningRequest, CertsError> {
    let key = algorithm.generate()?;
    let csr_pem = subject.request_params()?.serialize_request(&key)?.pem()?;
    Ok(SigningRequest { csr_pem, key_pem: portable_pem(&key) })
}

/// Encodes a key as PKCS #8 version 1, which all tools can read. OpenSSL before 3.5 cannot read version 2, which also
/// contains the public key.
fn portable_pem(key: &KeyPair) -> String {
    // The DER header that precedes a 32-byte Ed25519 private key (RFC 8410, section 7).
    const V1: [u8; 16] = [0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20];

    let der = key.serialized_der();
    let has_v1_layout = der.get(5..16) == Some(&V1[5..]);
    match der.get(16..48).filter(|_| has_v1_layout && der.get(2..5) == Some([2, 1, 1].as_slice())) {
        // The 48 bytes encode to exactly one PEM line, so no wrapping is needed.
        Some(secret) => {
            let text = BASE64_STANDARD.encode([&V1, secret].concat());
            format!("-----BEGIN PRIVATE KEY-----\n{text}\n-----END PRIVATE KEY-----\n")
        }
        None => key.serialize_pem(),
    }
}

fn authority_params(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

/// Sets the validity period, which ends at `not_after_max` at the latest, and a random serial number.
fn set_validity_and_serial(
    params: &mut CertificateParams,
    env: &Env,
    days: u32,
    not_after_max: Option<OffsetDateTime>,
) -> Result<(), CertsError> {
    if days == 0 || days > limits::CERTIFICATE_DAYS_MAX {
        let allowed = format!("1 to {} days", limits::CERTIFICATE_DAYS_MAX);
        return Err(Invalid::new("validity", days.to_string(), allowed).into());
    }

    let seconds = i64::try_from(env.wall_ms() / 1000).unwrap_or(i64::MAX);
    let now = OffsetDateTime::from_unix_timestamp(seconds)
        .map_err(|error| CertsError::rejected(format!("the clock is out of range: {error}"), "set the clock"))?;
    let end = now + Duration::days(i64::from(days));

    if not_after_max.is_some_and(|not_after_max| not_after_max <= now) {
        let fix = "run `dynamomini certs renew DIR/ca.crt`, and distribute ca.crt to all nodes and clients";
        return Err(CertsError::rejected("the CA certificate has expired", fix));
    }

    params.not_before = now - CLOCK_SLACK;
    params.not_after = not_after_max.map_or(end, |not_after_max| not_after_max.min(end));

    let mut serial = [0u8; 16];
    env.rng("certificate serial").fill_bytes(&mut serial);
    // X.509 requires a positive serial number, so clear the highest bit. Set the second-highest bit so that the number
    // has no leading zero byte and is always 16 bytes long.
    serial[0] = serial[0] & 0x7f | 0x40;
    params.serial_number = Some(SerialNumber::from_slice(&serial));
    Ok(())
}

fn read_pem(path: &Path, pem: &[u8]) -> Result<CertificateDer<'static>, CertsError> {
    CertificateDer::from_pem_slice(pem).map_err(|error| {
        CertsError::file(
            path,
            format!("contains no PEM certificate ({})", describe_error(&error)),
            "specify a certificate file",
        )
    })
}

fn sans(path: &Path, names: &[GeneralName<'_>]) -> Result<Vec<SanType>, CertsError> {
    let mut sans = Vec::new();
    for name in names {
        sans.push(match name {
            GeneralName::URI(uri) => SanType::URI((*uri).try_into()?),
            GeneralName::DNSName(name) => SanType::DnsName((*name).try_into()?),
            GeneralName::IPAddress(octets) => {
                let v4 = <[u8; 4]>::try_from(*octets).map(std::net::IpAddr::from);
                let address = v4.or_else(|_| <[u8; 16]>::try_from(*octets).map(std::net::IpAddr::from));
                SanType::IpAddress(address.map_err(|_| {
                    CertsError::file(path, "contains a malformed IP address", "issue a new certificate")
                })?)
            }
            other => {
                let message = format!("contains an unsupported type of subject alternative name: {other:?}");
                return Err(CertsError::file(path, message, "issue a new certificate"));
            }
        });
    }
    Ok(sans)
}
