//! The certificates that stand between a process and its authority, with the end of each. One of them ending is as bad
//! as the process's own doing so.

use rustls::pki_types::CertificateDer;
use x509_parser::prelude::{FromDer, X509Certificate};

/// One certificate of a chain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChainLink {
    /// Whose it is, as a distinguished name.
    pub subject: String,
    /// Whether it is the process's own.
    pub own: bool,
    /// The first second of its validity, since the Unix epoch.
    pub begins_s: i64,
    /// The last second of its validity, since the Unix epoch.
    pub ends_s: i64,
}

/// The certificates that a process shows, its own first, and the one of the authority that signed the last of them. A
/// file of authorities may hold others, which have ended or are to come. Those that cannot be read are left out: nobody
/// accepts them.
pub(crate) fn read(shown: &[CertificateDer<'_>], roots: &[CertificateDer<'_>]) -> Vec<ChainLink> {
    let parsed = |der: &'_ CertificateDer<'_>| Some((names(der)?, dates(der)?));
    let mut chain = Vec::new();
    let mut signer = None;
    for (at, ((subject, issuer), (begins_s, ends_s))) in shown.iter().filter_map(parsed).enumerate() {
        chain.push(ChainLink { subject, own: at == 0, begins_s, ends_s });
        signer = Some(issuer);
    }

    let is_signer = |((subject, _), _): &((String, String), (i64, i64))| Some(subject) == signer.as_ref();
    // Of two issues of one authority, the later one still stands when the other has ended.
    let root = roots.iter().filter_map(parsed).filter(is_signer).max_by_key(|(_, (_, ends_s))| *ends_s);
    chain.extend(root.map(|((subject, _), (begins_s, ends_s))| ChainLink { subject, own: false, begins_s, ends_s }));
    chain
}

fn names(der: &[u8]) -> Option<(String, String)> {
    let (_, parsed) = X509Certificate::from_der(der).ok()?;
    Some((parsed.subject().to_string(), parsed.issuer().to_string()))
}

fn dates(der: &[u8]) -> Option<(i64, i64)> {
    let (_, parsed) = X509Certificate::from_der(der).ok()?;
    Some((parsed.validity().not_before.timestamp(), parsed.validity().not_after.timestamp()))
}
