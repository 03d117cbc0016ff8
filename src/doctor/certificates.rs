//! Certificates that have ended or will soon: a node's own, and any that stands for it.

use std::collections::BTreeMap;

use crate::doctor::clocks;
use crate::doctor::words::{names, span};
use crate::doctor::{Answer, Finding, Kind, Severity, well};
use crate::types::NodeName;
use crate::wire::examine::CertificateEnd;

/// How long before its end a certificate is told of, at most.
const ENDS_SOON_S: i64 = 14 * 86_400;
/// How long before its end that becomes urgent.
const URGENT_S: i64 = 2 * 86_400;

/// When a certificate should have been renewed, in the unit of its first and last moment, seconds since the Unix epoch:
/// two weeks before its end, or in the last quarter of its life if that begins later. Some live for hours, and what
/// renews them does so when about a third is left.
pub fn renewed_by(begins_s: i64, ends_s: i64) -> i64 {
    let life_s = ends_s.saturating_sub(begins_s);
    ends_s.saturating_sub((life_s / 4).clamp(0, ENDS_SOON_S))
}

pub(super) fn find(answers: &[Answer]) -> Vec<Finding> {
    // The asker's clock may be the wrong one.
    let middle = clocks::median(&clocks::offsets(answers));
    let mut ending: BTreeMap<&CertificateEnd, (Vec<&NodeName>, i64)> = BTreeMap::new();
    for (answer, checkup) in well(answers) {
        let now_s = i64::try_from(answer.at_ms).unwrap_or(i64::MAX).saturating_add(middle) / 1_000;
        for certificate in &checkup.certificates {
            let left_s = certificate.ends_s.saturating_sub(now_s);
            // The node goes by its own clock.
            if left_s < ENDS_SOON_S {
                ending.entry(certificate).or_insert((Vec::new(), left_s)).0.push(&answer.node);
            }
        }
    }
    ending.into_iter().map(|(certificate, (nodes, left_s))| finding(certificate, &nodes, left_s)).collect()
}

fn finding(certificate: &CertificateEnd, nodes: &[&NodeName], left_s: i64) -> Finding {
    let CertificateEnd { subject, own, .. } = certificate;
    // Those of cert-manager have none, only names.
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
