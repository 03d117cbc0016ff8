//! Detects expired or soon-to-expire certificates: a node's own, and the CA certificates in its chain.

use std::collections::BTreeMap;

use crate::doctor::words::{names, span};
use crate::doctor::{Answer, Finding, Kind, Severity, clocks, well};
use crate::model::types::NodeName;
use crate::wire::examine::CertificateExpiry;

/// The earliest that an upcoming expiry is reported, in seconds before it.
const ENDS_SOON_S: i64 = 14 * 86_400;
/// The remaining validity below which the finding is critical, in seconds.
const URGENT_S: i64 = 2 * 86_400;

/// Returns the time by which a certificate should have been renewed. All times are in seconds since the Unix epoch.
///
/// This is two weeks before expiry, or the start of the last quarter of the validity period if that is later. Some
/// certificates are only valid for hours, and automatic renewal happens when about a third of the period is left.
pub fn renewed_by(begins_s: i64, ends_s: i64) -> i64 {
    let life_s = ends_s.saturating_sub(begins_s);
    ends_s.saturating_sub((life_s / 4).clamp(0, ENDS_SOON_S))
}

pub(super) fn find(answers: &[Answer]) -> Vec<Finding> {
    // The caller's clock may be wrong, so correct it by the median offset of the nodes.
    let middle = clocks::median(&clocks::offsets(answers));
    let mut ending: BTreeMap<&CertificateExpiry, (Vec<&NodeName>, i64)> = BTreeMap::new();
    for (answer, checkup) in well(answers) {
        let now_s = i64::try_from(answer.at_ms).unwrap_or(i64::MAX).saturating_add(middle) / 1_000;
        for certificate in &checkup.certificates {
            let left_s = certificate.ends_s.saturating_sub(now_s);
            // The node selected these certificates by its own clock, so check them against the corrected time.
            if left_s < ENDS_SOON_S {
                ending.entry(certificate).or_insert((Vec::new(), left_s)).0.push(&answer.node);
            }
        }
    }
    ending.into_iter().map(|(certificate, (nodes, left_s))| finding(certificate, &nodes, left_s)).collect()
}

fn finding(certificate: &CertificateExpiry, nodes: &[&NodeName], left_s: i64) -> Finding {
    let CertificateExpiry { subject, own, .. } = certificate;
    // Certificates from cert-manager have an empty subject and only alternative names.
    let subject = if subject.is_empty() { "it" } else { subject };
    let of = names(nodes.iter().copied());
    let left = span(left_s.unsigned_abs().saturating_mul(1_000));
    let what = match (own, left_s < 0) {
        (true, true) => format!("the certificate of {of} has expired"),
        (true, false) => format!("the certificate of {of} expires in {left}"),
        (false, true) => format!("a certificate above that of {of} has expired"),
        (false, false) => format!("a certificate above that of {of} expires in {left}"),
    };
    let remedy = match own {
        true => "`dynamomini certs renew` makes a new one; the node takes it up by itself",
        false => {
            "make a new authority or intermediate certificate, and issue those of the nodes anew with it, before then"
        }
    };
    Finding {
        kind: Kind::CertificateEnds,
        severity: if left_s < URGENT_S { Severity::Critical } else { Severity::Warning },
        nodes: nodes.iter().map(|node| (*node).clone()).collect(),
        what,
        evidence: match left_s < 0 {
            true => format!("{subject} ended {left} ago: no new connection is made with it"),
            false => format!("{subject} ends in {left}: from then on no new connection is made with it"),
        },
        remedy: remedy.to_owned(),
    }
}
