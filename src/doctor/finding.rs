//! A finding: one diagnosed problem with its evidence and remedy.

use dynamomini_model::finding_kind::Kind;
use dynamomini_model::types::NodeName;

/// The severity of a finding. The most severe sorts first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// Requests are failing or data is at risk, now or soon.
    Critical,
    /// The cluster works but needs attention.
    Warning,
    /// The cluster is healthy, but the operator may want to know.
    Note,
}

impl Severity {
    /// Returns the lowercase name of the severity.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Critical => "critical",
            Self::Warning => "warning",
            Self::Note => "note",
        }
    }
}

/// A diagnosed problem.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    /// The category of the problem.
    pub kind: Kind,
    /// The severity of the problem.
    pub severity: Severity,
    /// The affected nodes.
    pub nodes: Vec<NodeName>,
    /// A one-sentence summary.
    pub summary: String,
    /// The observations that support the finding.
    pub evidence: String,
    /// The recommended action.
    pub remedy: String,
}
