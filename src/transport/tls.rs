//! Loads certificates, keys and CA roots, and configures peer verification.
//!
//! Both sides of every connection present a certificate that chains to the cluster's CA. Host names are not checked;
//! only the role and name in the certificate matter (see [`crate::identity`]). Session resumption and 0-RTT are
//! disabled. [`crate::trust`] checks revocations, and verifies the certificates of open connections.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use dynamomini_model::types::NodeName;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime, pem};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, ParsedCertificate, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SigningKey, SingleCertAndKey};
use rustls::time_provider::TimeProvider;
use rustls::{CertificateError, DigitallySignedStruct, OtherError, RootCertStore, SignatureScheme};
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::chain::ChainLink;
use crate::crl::Crl;
use crate::identity::{Certificate, Identity, IdentityError, KeyHash};
use crate::pem::{describe_error, separate_blocks};
use crate::{chain, crl, identity, record_key};

/// The protocol versions that this build supports, newest first. The newest common version is negotiated.
pub const ALPN: &[&[u8]] = &[b"dynamomini/6", b"dynamomini/5"];
/// The duplex protocol versions, newest first, in which both sides send requests on one connection. Only links between
/// nodes propose them, and servers prefer them.
pub(crate) const DUPLEX: &[&[u8]] = &[b"dynamomini-duplex/6", b"dynamomini-duplex/5"];

/// The suffix of the TLS server name. To connect to a specific node, a client passes `NAME.node` to TLS as the server
/// name. The suffix is needed because a node name may consist of digits only, which is not a valid host name.
const NODE_SUFFIX: &str = ".node";
/// The TLS server name that a client uses when it accepts any node of the cluster.
const ANY_NODE: &str = "node";

/// The contents of a PEM file, with a name for error messages.
#[derive(Debug, Clone, Copy)]
pub struct PemFile<'a> {
    /// The name to use in error messages, usually the path.
    pub name: &'a str,
    /// The file's contents.
    pub bytes: &'a [u8],
}

impl PemFile<'_> {
    fn text(&self) -> String {
        separate_blocks(&dynamomini_common::text::decode_lossy(self.bytes))
    }
}

/// An error in loading certificates, a key or CA roots. The messages name the file and the problem.
#[derive(Debug, Clone, thiserror::Error)]
pub enum TlsError {
    /// A file is unreadable, is not valid PEM, or lacks the expected contents.
    #[error("{file}: {problem}")]
    File {
        /// The file's name.
        file: String,
        /// A description of the problem.
        problem: String,
    },
    /// The private key does not match the certificate.
    #[error("private key {key} does not match certificate {chain}")]
    KeyMismatch {
        /// The name of the key file.
        key: String,
        /// The name of the certificate file.
        chain: String,
    },
    /// The certificate has no valid role.
    #[error("{file}: {problem}")]
    Identity {
        /// The name of the certificate file.
        file: String,
        /// The problem with the certificate.
        problem: IdentityError,
    },
    /// The TLS or QUIC library rejected the configuration.
    #[error("failed to set up TLS: {0}")]
    Setup(String),
}

/// Paths of the PEM files that a process uses for TLS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsFiles {
    /// The trusted CA certificates.
    pub ca: PathBuf,
    /// The process's certificate, followed by any intermediate certificates.
    pub cert: PathBuf,
    /// The certificate's private key.
    pub key: PathBuf,
}

/// The side of a TLS connection on which a certificate is presented.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum KeyUsage {
    Client,
    Server,
}

/// The certificate, private key and CA roots with which a process authenticates itself and verifies its peers.
#[derive(Clone)]
pub struct TlsMaterial {
    key: Arc<CertifiedKey>,
    roots: Arc<RootCertStore>,
    /// The certificates of the roots.
    authorities: Arc<[CertificateDer<'static>]>,
    crls: Arc<[Crl]>,
    /// The reason why `crls` are not the lists in the configured file.
    crl_rejection: Option<Arc<str>>,
    certificate: Certificate,
    /// Validity periods of the chain up to the CA.
    chain_links: Arc<[ChainLink]>,
    /// Seed of the key that signs this node's membership records.
    record_seed: [u8; 32],
}

impl fmt::Debug for TlsMaterial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The private key must never be logged.
        f.debug_struct("TlsMaterial").field("identity", &self.certificate.identity).finish_non_exhaustive()
    }
}

impl TlsMaterial {
    /// Loads the material from PEM files.
    ///
    /// # Errors
    /// Returns a [`TlsError`] that names the file and the problem.
    pub fn load(files: &TlsFiles) -> Result<Self, TlsError> {
        let chain = read_file(&files.cert)?;
        let key = read_file(&files.key)?;
        let roots = read_file(&files.ca)?;
        let [chain, key, roots] = [&chain, &key, &roots].map(|(name, bytes)| PemFile { name, bytes });
        Self::from_pem(chain, key, roots, &ring_provider())
    }

    /// Parses a certificate chain (leaf first), its private key, and the CA roots that peers must chain to.
    ///
    /// # Errors
    /// Returns a [`TlsError`] that names the file and the problem.
    pub fn from_pem(
        chain: PemFile<'_>,
        key: PemFile<'_>,
        roots: PemFile<'_>,
        provider: &CryptoProvider,
    ) -> Result<Self, TlsError> {
        let certificates = read_certificates(chain)?;
        let mut certificate = Certificate::parse(&certificates[0])
            .map_err(|problem| TlsError::Identity { file: chain.name.to_owned(), problem })?;
        // The leaf is unusable once any intermediate certificate expires, so report the earliest expiry.
        let expiries = certificates.iter().filter_map(|der| identity::not_after_ms(der));
        certificate.not_after_ms = expiries.min().unwrap_or(certificate.not_after_ms);

        let authorities = read_certificates(roots)?;
        let chain_links = chain::read(&certificates, &authorities).into();

        let der = read_key(key)?;
        let record_seed = record_key::seed(der.secret_der());
        let certified = certify(certificates, der, [chain, key], provider)?;

        let mut store = RootCertStore::empty();
        for root in &authorities {
            let to_error = |error| file_error(roots, format!("a root certificate cannot be used: {error}"));
            store.add(root.clone()).map_err(to_error)?;
        }
        Ok(Self {
            key: Arc::new(certified),
            roots: Arc::new(store),
            authorities: authorities.into(),
            crls: Arc::default(),
            crl_rejection: None,
            certificate,
            chain_links,
            record_seed,
        })
    }

    /// Loads the certificate revocation lists in a PEM or DER file, replacing any that were loaded before.
    ///
    /// # Errors
    /// Fails if the file is unreadable or a list is malformed. Also fails unless every list is signed by a trusted CA
    /// or by an intermediate CA in this process's own chain.
    #[doc(hidden)]
    pub fn with_crl_file(self, path: &Path) -> Result<Self, TlsError> {
        let crls = crl::read_file(path).and_then(|bytes| crl::parse(&bytes, &self.crl_signers(), &ring_provider()));
        let crls =
            crls.map_err(|error| TlsError::File { file: path.display().to_string(), problem: error.to_string() })?;
        Ok(Self { crls: crls.into(), crl_rejection: None, ..self })
    }

    fn crl_signers(&self) -> Vec<&CertificateDer<'static>> {
        self.authorities.iter().chain(self.chain().iter().skip(1)).collect()
    }

    /// Parses revocation lists in DER, and skips those whose CA is no longer trusted.
    #[doc(hidden)]
    pub fn trusted_crls(&self, der: &[u8]) -> Result<Vec<Crl>, crl::CrlError> {
        let lists = crl::parse_each(der, &self.crl_signers(), &ring_provider());
        lists.into_iter().filter(|list| !matches!(list, Err(crl::CrlError::Untrusted(_)))).collect()
    }

    /// Sets revocation lists that differ from the configured file for the given reason.
    #[doc(hidden)]
    pub fn with_kept_crls(self, crls: Vec<Crl>, reason: &str) -> Self {
        Self { crls: crls.into(), crl_rejection: Some(reason.into()), ..self }
    }

    /// Returns the reason why the configured file of revocation lists is not in force.
    #[doc(hidden)]
    pub fn crl_rejection(&self) -> Option<&str> {
        self.crl_rejection.as_deref()
    }

    /// Returns the certificate revocation lists.
    #[doc(hidden)]
    pub fn crls(&self) -> &[Crl] {
        &self.crls
    }

    /// Checks whether a CRL lists any certificate of `chain`.
    pub(crate) fn crl_revokes(&self, chain: &[CertificateDer<'_>], provider: &CryptoProvider) -> bool {
        let is_revoked = |der: &CertificateDer<'_>| {
            X509Certificate::from_der(der)
                .is_ok_and(|(_, parsed)| self.crls.iter().any(|crl| crl.revokes(&parsed, provider)))
        };
        !self.crls.is_empty() && chain.iter().any(is_revoked)
    }

    /// Returns the hash of this process's public key.
    #[doc(hidden)]
    pub fn key_hash(&self) -> Option<KeyHash> {
        identity::key_hash(self.chain().first()?)
    }

    /// Returns this process's identity.
    pub fn identity(&self) -> &Identity {
        &self.certificate.identity
    }

    /// Returns this process's certificate.
    pub fn certificate(&self) -> &Certificate {
        &self.certificate
    }

    /// Returns the leaf certificate followed by any intermediate certificates.
    #[doc(hidden)]
    pub fn chain(&self) -> &[CertificateDer<'static>] {
        &self.key.cert
    }

    /// Returns the chain up to the CA, leaf first, with validity periods.
    pub(crate) fn chain_links(&self) -> &Arc<[ChainLink]> {
        &self.chain_links
    }

    /// Returns the certificate's private key.
    pub(crate) fn signing_key(&self) -> &dyn SigningKey {
        &*self.key.key
    }

    /// Returns the seed of the key that signs this node's membership records.
    pub(crate) fn record_seed(&self) -> &[u8; 32] {
        &self.record_seed
    }

    /// Verifies that the first certificate in `chain` is a valid server certificate under the CA roots at `wall_ms`.
    #[doc(hidden)]
    pub fn verify_chain(
        &self,
        chain: &[CertificateDer<'_>],
        provider: &CryptoProvider,
        wall_ms: u64,
    ) -> Result<(), rustls::Error> {
        let (leaf, intermediates) = chain.split_first().ok_or(rustls::Error::NoCertificatesPresented)?;
        let leaf = ParsedCertificate::try_from(leaf)?;
        let now = UnixTime::since_unix_epoch(Duration::from_millis(wall_ms));
        let algorithms = provider.signature_verification_algorithms.all;
        verify_server_cert_signed_by_trust_anchor(&leaf, &self.roots, intermediates, now, algorithms)
    }

    /// Like [`Self::verify_chain`], for a certificate with the given usage.
    #[doc(hidden)]
    pub fn verify_chain_for(
        &self,
        usage: KeyUsage,
        chain: &[CertificateDer<'_>],
        provider: &Arc<CryptoProvider>,
        wall_ms: u64,
    ) -> Result<(), rustls::Error> {
        if usage == KeyUsage::Server {
            return self.verify_chain(chain, provider, wall_ms);
        }

        let (leaf, intermediates) = chain.split_first().ok_or(rustls::Error::NoCertificatesPresented)?;
        let verifier = WebPkiClientVerifier::builder_with_provider(self.roots.clone(), provider.clone()).build();
        let verifier = verifier.map_err(|error| rustls::Error::General(error.to_string()))?;
        let now = UnixTime::since_unix_epoch(Duration::from_millis(wall_ms));
        ClientCertVerifier::verify_client_cert(&*verifier, leaf, intermediates, now).map(drop)
    }

    /// Builds a server configuration for TCP in which client certificates are optional. The server presents `own`, or
    /// else this process's certificate.
    #[doc(hidden)]
    pub fn tcp_server(&self, own: Option<&ServerCertificate>) -> Result<rustls::ServerConfig, TlsError> {
        let setup_error = |error: &dyn fmt::Display| TlsError::Setup(error.to_string());
        let provider = ring_provider();
        let verifier = WebPkiClientVerifier::builder_with_provider(self.roots.clone(), provider.clone())
            .allow_unauthenticated()
            .build()
            .map_err(|error| setup_error(&error))?;

        Ok(rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(|error| setup_error(&error))?
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(own.map_or(&self.key, |own| &own.key).clone()))))
    }

    /// Builds the server configuration: TLS 1.3, mandatory client certificates, and no session resumption.
    pub(crate) fn server(
        &self,
        provider: &Arc<CryptoProvider>,
        time: Arc<dyn TimeProvider>,
        alpn: &[&[u8]],
    ) -> Result<rustls::ServerConfig, TlsError> {
        let setup_error = |error: &dyn fmt::Display| TlsError::Setup(error.to_string());
        let verifier = WebPkiClientVerifier::builder_with_provider(self.roots.clone(), provider.clone())
            .build()
            .map_err(|error| setup_error(&error))?;

        let mut config = rustls::ServerConfig::builder_with_details(provider.clone(), time)
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(|error| setup_error(&error))?
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(self.key.clone())));

        config.alpn_protocols = alpn.iter().map(|name| name.to_vec()).collect();
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(config)
    }

    /// Builds the client configuration: TLS 1.3, a server that must be a node of this cluster, and no session
    /// resumption.
    pub(crate) fn client(
        &self,
        provider: &Arc<CryptoProvider>,
        time: Arc<dyn TimeProvider>,
        alpn: &[&[u8]],
    ) -> Result<rustls::ClientConfig, TlsError> {
        let verifier = NodeVerifier { roots: self.roots.clone(), provider: provider.clone() };
        let mut config = rustls::ClientConfig::builder_with_details(provider.clone(), time)
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(|error| TlsError::Setup(error.to_string()))?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(self.key.clone())));

        config.alpn_protocols = alpn.iter().map(|name| name.to_vec()).collect();
        config.resumption = rustls::client::Resumption::disabled();
        // The server name identifies the expected node rather than a host, and should not be exposed on the wire.
        config.enable_sni = false;
        Ok(config)
    }
}

/// The certificate and key of a TCP listener. Unlike [`TlsMaterial`], it needs no role and may come from any CA.
#[doc(hidden)]
#[derive(Debug)]
pub struct ServerCertificate {
    key: Arc<CertifiedKey>,
    chain_links: Vec<ChainLink>,
}

impl ServerCertificate {
    /// Loads a certificate chain (leaf first) and its private key from PEM files.
    ///
    /// # Errors
    /// Returns a [`TlsError`] that names the file and the problem.
    pub fn load(cert: &Path, key: &Path) -> Result<Self, TlsError> {
        let chain = read_file(cert)?;
        let key = read_file(key)?;
        let [chain, key] = [&chain, &key].map(|(name, bytes)| PemFile { name, bytes });
        let certificates = read_certificates(chain)?;
        let chain_links = chain::read(&certificates, &[]);
        let certified = certify(certificates, read_key(key)?, [chain, key], &ring_provider())?;
        Ok(Self { key: Arc::new(certified), chain_links })
    }

    /// Returns the presented chain, leaf first, with validity periods.
    pub fn chain_links(&self) -> &[ChainLink] {
        &self.chain_links
    }
}

/// Returns the negotiated protocol version, and whether it is one of the [`DUPLEX`] variants.
pub(crate) fn protocol_of(quic: &quinn::Connection) -> (u8, bool) {
    let handshake = quic.handshake_data();
    let handshake = handshake.as_ref().and_then(|any| any.downcast_ref::<quinn::crypto::rustls::HandshakeData>());
    let name = handshake.and_then(|data| data.protocol.as_deref()).unwrap_or_default();
    (protocol_number(name), DUPLEX.contains(&name))
}

/// Returns the newest protocol version that this build supports.
pub fn newest_protocol() -> u8 {
    protocol_number(ALPN[0])
}

fn protocol_number(name: &[u8]) -> u8 {
    let number = name.rsplit(|byte| *byte == b'/').next().and_then(|number| std::str::from_utf8(number).ok());
    number.and_then(|number| number.parse().ok()).unwrap_or_default()
}

/// Returns the TLS server name that encodes the expected peer.
pub(crate) fn server_name(expected: Option<&NodeName>) -> String {
    expected.map_or_else(|| ANY_NODE.to_owned(), |name| format!("{name}{NODE_SUFFIX}"))
}

/// Accepts a server only if it is a node of the cluster and, when a specific node is expected, has that name.
#[derive(Debug)]
struct NodeVerifier {
    roots: Arc<RootCertStore>,
    provider: Arc<CryptoProvider>,
}

/// The reason why a server is rejected although its certificate chains to the cluster's CA.
#[derive(thiserror::Error)]
enum WrongServer {
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error("the certificate belongs to {0}, but only nodes may serve; check what runs at this address")]
    NotANode(Identity),
    #[error("the certificate belongs to node {found}, but node {expected} was expected; check the address")]
    AnotherNode { found: NodeName, expected: String },
}

/// Delegates to `Display`, because rustls formats custom errors with `Debug` and users see that text.
impl fmt::Debug for WrongServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl NodeVerifier {
    fn check_identity(der: &CertificateDer<'_>, expected: &ServerName<'_>) -> Result<(), WrongServer> {
        let expected = expected.to_str();
        match Certificate::parse(der)?.identity {
            Identity::Node(found) => match expected.strip_suffix(NODE_SUFFIX) {
                Some(name) if name != found.as_str() => {
                    Err(WrongServer::AnotherNode { found, expected: name.to_owned() })
                }
                _ => Ok(()),
            },
            other => Err(WrongServer::NotANode(other)),
        }
    }
}

impl ServerCertVerifier for NodeVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        // If both the role and the key usage are wrong, report the role. A client certificate often lacks the key usage
        // for servers too, and an error about key usage would be less helpful. The first verification of the chain
        // therefore ignores key usage errors, and the second one, after the role check, reports them.
        let parsed = ParsedCertificate::try_from(end_entity)?;
        let identity = Self::check_identity(end_entity, server_name);

        let algorithms = self.provider.signature_verification_algorithms.all;
        match verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, intermediates, now, algorithms) {
            Err(rustls::Error::InvalidCertificate(CertificateError::InvalidPurposeContext { .. })) | Ok(()) => {}
            Err(error) => return Err(error),
        }

        identity.map_err(|reason| CertificateError::Other(OtherError(Arc::new(reason))))?;
        verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, intermediates, now, algorithms)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(rustls::Error::General("TLS 1.2 is not supported".into()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature(message, cert, dss, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

/// The wall clock of an [`dynamomini_common::env::Env`], used to check certificate validity.
#[derive(Debug, Clone)]
pub(crate) struct WallClock(pub(crate) dynamomini_common::env::Env);

impl TimeProvider for WallClock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(Duration::from_millis(self.0.wall_ms())))
    }
}

impl quinn::TimeSource for WallClock {
    fn now(&self) -> std::time::SystemTime {
        std::time::UNIX_EPOCH + Duration::from_millis(self.0.wall_ms())
    }
}

/// Returns the `ring` crypto provider, which is used everywhere except in simulations.
#[allow(deprecated, reason = "rustls 0.23.48 deprecates this provider only because it lacks post-quantum algorithms")]
pub fn ring_provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

fn file_error(file: PemFile<'_>, problem: impl Into<String>) -> TlsError {
    TlsError::File { file: file.name.to_owned(), problem: problem.into() }
}

/// Parses all certificates in a file, and fails if there are none.
/// Returns the name and the contents of a file.
fn read_file(path: &Path) -> Result<(String, Vec<u8>), TlsError> {
    let file = path.display().to_string();
    match std::fs::read(path) {
        Ok(bytes) => Ok((file, bytes)),
        Err(error) => Err(TlsError::File { file, problem: error.to_string() }),
    }
}

/// Pairs a chain with its private key, and checks that they match. An error names the files that they came from.
fn certify(
    certificates: Vec<CertificateDer<'static>>,
    der: PrivateKeyDer<'static>,
    [chain, key]: [PemFile<'_>; 2],
    provider: &CryptoProvider,
) -> Result<CertifiedKey, TlsError> {
    let to_error = |error| file_error(key, format!("the key cannot be used: {error}"));
    let signer = provider.key_provider.load_private_key(der).map_err(to_error)?;
    let certified = CertifiedKey::new(certificates, signer);
    certified
        .keys_match()
        .map_err(|_| TlsError::KeyMismatch { key: key.name.to_owned(), chain: chain.name.to_owned() })?;
    Ok(certified)
}

fn read_certificates(file: PemFile<'_>) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let read: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(file.text().as_bytes()).collect();
    let certificates = read.map_err(|error| file_error(file, format!("invalid PEM: {}", describe_error(&error))))?;
    if certificates.is_empty() {
        return Err(file_error(file, "no certificate found: a PEM block BEGIN CERTIFICATE is expected"));
    }
    Ok(certificates)
}

fn read_key(file: PemFile<'_>) -> Result<PrivateKeyDer<'static>, TlsError> {
    PrivateKeyDer::from_pem_slice(file.text().as_bytes()).map_err(|error| match error {
        pem::Error::NoItemsFound => {
            file_error(file, "no private key found: an unencrypted PEM block BEGIN PRIVATE KEY is expected")
        }
        error => file_error(file, format!("invalid PEM: {}", describe_error(&error))),
    })
}
