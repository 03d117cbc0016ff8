//! Detects certificates that have expired or expire soon. Each node's own certificate and the CA certificates in its
//! chain are checked, and so are those of the administrators and clients that connect. Also reports revocation lists that may be out of date.

use std::collections::BTreeMap;

use dynamomini_common::renewal::EXPIRES_SOON_S;
use dynamomini_model::types::NodeName;
use dynamomini_wire::examine::{CertificateExpiry, NodeReport};

use crate::format::{duration, names};
use crate::{Finding, Kind, QueryResult, Severity, clocks, responders};

/// The remaining validity below which the finding is critical, in seconds.
const CRITICAL_S: i64 = 2 * 86_400;

pub(super) fn find(queries: &[QueryResult]) -> Vec<Finding> {
    let expiring = expiring(queries, |report| &report.details.certificates);
    expiring.into_iter().map(|(certificate, (nodes, remaining_s))| finding(certificate, &nodes, remaining_s)).collect()
}

/// Reports the certificates that Redis listeners present instead of the node's.
pub(super) fn of_redis_listeners(queries: &[QueryResult]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (certificate, (nodes, remaining_s)) in expiring(queries, |report| &report.details.redis_certificates) {
        let node_names = names(nodes.iter().copied());
        findings.push(Finding {
            summary: format!("the Redis certificate of {node_names} {}", describe_expiry(remaining_s)),
            remedy: "renew the files in redis.tls_cert and redis.tls_key; the node reloads them".to_owned(),
            ..finding(certificate, &nodes, remaining_s)
        });
    }
    findings
}

fn describe_expiry(remaining_s: i64) -> String {
    match u64::try_from(remaining_s) {
        Ok(remaining_s) => format!("expires in {}", duration(remaining_s.saturating_mul(1_000))),
        Err(_) => "has expired".to_owned(),
    }
}

/// Reports the certificates of administrators and clients.
pub(super) fn of_clients(queries: &[QueryResult]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (certificate, (nodes, remaining_s)) in expiring(queries, |report| &report.details.client_certificates) {
        let subject = &certificate.subject;
        findings.push(Finding {
            kind: Kind::CertificateExpiry,
            severity: severity(remaining_s),
            nodes: Vec::new(),
            summary: format!("the certificate of {subject} {}", describe_expiry(remaining_s)),
            evidence: format!("{subject} has connected to {} with it in the last hour", names(nodes)),
            remedy: "run `dynamomini certs --dir DIR renew FILE` on the CA's host, and give the file to that client"
                .to_owned(),
        });
    }
    findings
}

/// Returns the listed certificates that expire soon, each with the nodes that list it and its remaining seconds.
fn expiring<'a>(
    queries: &'a [QueryResult],
    listed: impl Fn(&'a NodeReport) -> &'a [CertificateExpiry],
) -> BTreeMap<&'a CertificateExpiry, (Vec<&'a NodeName>, i64)> {
    // The clock of the host that collected the reports may be wrong, so correct its time by the median clock offset of
    // the nodes.
    let median_offset = clocks::median(&clocks::offsets(queries));
    let mut expiring: BTreeMap<&CertificateExpiry, (Vec<&NodeName>, i64)> = BTreeMap::new();
    for (query, report) in responders(queries) {
        let now_s = i64::try_from(query.at_ms).unwrap_or(i64::MAX).saturating_add(median_offset) / 1_000;
        for certificate in listed(report) {
            let remaining_s = certificate.not_after_s.saturating_sub(now_s);
            // The node used its own clock, which may be wrong, to decide which certificates to report. Check their
            // expiry again with the corrected time.
            if remaining_s < EXPIRES_SOON_S {
                expiring.entry(certificate).or_insert((Vec::new(), remaining_s)).0.push(&query.node);
            }
        }
    }
    expiring
}

fn severity(remaining_s: i64) -> Severity {
    if remaining_s < CRITICAL_S { Severity::Critical } else { Severity::Warning }
}

/// Reports the nodes that may accept revoked certificates, because their revocation lists are not current.
pub(super) fn outdated_crls(queries: &[QueryResult]) -> Option<Finding> {
    let affected: Vec<_> = responders(queries).filter(|(_, report)| !report.details.crl_problems.is_empty()).collect();
    let (first, report) = affected.first()?;
    let nodes: Vec<NodeName> = affected.iter().map(|(query, _)| query.node.clone()).collect();
    Some(Finding {
        kind: Kind::RevocationList,
        severity: Severity::Warning,
        summary: format!("the certificate revocation lists of {} may be out of date", names(&nodes)),
        nodes,
        evidence: format!("{} reports: {}", first.node, report.details.crl_problems.join("; ")),
        remedy: "install a current CRL from the CA in tls.crl; until then, the last accepted lists stay in force"
            .to_owned(),
    })
}

fn finding(certificate: &CertificateExpiry, nodes: &[&NodeName], remaining_s: i64) -> Finding {
    let CertificateExpiry { subject, is_leaf: own, .. } = certificate;
    // Certificates from cert-manager have an empty subject and only alternative names.
    let subject = if subject.is_empty() { "the certificate" } else { subject };
    let node_names = names(nodes.iter().copied());
    let remaining = duration(remaining_s.unsigned_abs().saturating_mul(1_000));
    let summary = match own {
        true => format!("the certificate of {node_names} {}", describe_expiry(remaining_s)),
        false => format!("a CA certificate in the chain of {node_names} {}", describe_expiry(remaining_s)),
    };
    let remedy = match own {
        true => {
            "run `dynamomini certs --dir DIR renew FILE` on the CA's host, and copy the file to the node, which reloads it"
        }
        false => {
            "renew it, with `dynamomini certs --dir DIR renew FILE --days 3650` if it is the built-in CA, and copy it to all \
                  nodes and clients"
        }
    };
    Finding {
        kind: Kind::CertificateExpiry,
        severity: severity(remaining_s),
        nodes: nodes.iter().map(|node| (*node).clone()).collect(),
        summary,
        evidence: match remaining_s < 0 {
            true => format!("{subject} expired {remaining} ago, so connections fail"),
            false => format!("{subject} expires in {remaining}; after that, new connections will fail"),
        },
        remedy: remedy.to_owned(),
    }
}
