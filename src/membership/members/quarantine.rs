//! Decides which requests may pass between the member that is out of date and the others.
//!
//! That member may hold values whose tombstones the others have collected. None of its records and votes may therefore
//! reach them, whether in a request or in a response. See `docs/design/tombstones.md`.

use dynamomini_model::types::NodeId;
use dynamomini_placement::catalog::{Catalog, OutOfDate};
use dynamomini_wire::error::ServeError;
use dynamomini_wire::properties::RequestKind;
use dynamomini_wire::rpc::Request;
use tokio::time::Instant;

/// The way in which a request involves stored records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RecordUse {
    None,
    /// The request compares no trees. Its sender only wants to know whether the receiver has lost its catalog.
    Probe,
    /// The request reads records, or makes its receiver coordinate an operation.
    Reads,
    /// The request carries records or ballots, or is a step of catching up.
    Replicates,
}

impl RecordUse {
    fn of(request: &Request) -> Self {
        match request.properties().kind {
            _ if matches!(request, Request::SyncRoots(roots) if roots.is_empty()) => Self::Probe,
            RequestKind::Apply
            | RequestKind::Prepare
            | RequestKind::Fence
            | RequestKind::SyncRoots
            | RequestKind::SyncSums
            | RequestKind::SyncRecords
            | RequestKind::Dropped => Self::Replicates,
            RequestKind::Put
            | RequestKind::Get
            | RequestKind::Scan
            | RequestKind::Fetch
            | RequestKind::FetchPage
            | RequestKind::Backup => Self::Reads,
            _ if request.namespace().is_some() => Self::Reads,
            _ => Self::None,
        }
    }
}

/// This node's knowledge of the member that is out of date.
#[derive(Debug, Default)]
pub(super) struct Quarantine {
    catalog_version: u64,
    entry: Option<OutOfDate>,
    /// The member that was last readmitted, and the time at which this node learned of that.
    readmitted: Option<(NodeId, Instant)>,
    /// Whether this node may have lost the entry with its data directory, so that any member may be out of date.
    pub(super) is_catalog_lost: bool,
}

impl Quarantine {
    /// Follows a catalog, unless a later one has already been applied.
    pub(super) fn apply(&mut self, catalog: &Catalog, now: Instant) {
        if catalog.version <= self.catalog_version {
            return;
        }
        self.catalog_version = catalog.version;
        if let Some(previous) = std::mem::replace(&mut self.entry, catalog.out_of_date)
            && !self.holds(previous.member)
        {
            self.readmitted = Some((previous.member, now));
        }
    }

    /// Checks whether a member is out of date.
    pub(super) fn holds(&self, node: NodeId) -> bool {
        self.entry.is_some_and(|entry| entry.member == node)
    }

    /// Checks whether no member has been out of date since this node started, so that no request needs a check.
    pub(super) fn is_unused(&self) -> bool {
        self.entry.is_none() && self.readmitted.is_none() && !self.is_catalog_lost
    }

    /// Checks a request that `local_node` is about to send.
    pub(super) fn check_outgoing(&self, local_node: NodeId, to: NodeId, request: &Request) -> Result<(), ServeError> {
        let uses_records = || matches!(RecordUse::of(request), RecordUse::Reads | RecordUse::Replicates);
        if self.is_catalog_lost && uses_records() {
            return Err(catalog_is_lost());
        }
        if self.holds(to) && uses_records() {
            return Err(ServeError::Unavailable("is out of date after a long absence".into()));
        }
        // A member that has missed the entry would otherwise let this node catch up before it has discarded its records.
        if self.holds(local_node) && RecordUse::of(request) == RecordUse::Replicates {
            return Err(sender_is_out_of_date());
        }
        Ok(())
    }

    /// Checks a request that another node has sent at `sent`.
    pub(super) fn check_incoming(&self, from: NodeId, sent: Instant, request: &Request) -> Result<(), ServeError> {
        if self.is_catalog_lost && matches!(RecordUse::of(request), RecordUse::Probe | RecordUse::Replicates) {
            return Err(catalog_is_lost());
        }

        let is_allowed = match self.entry.filter(|entry| entry.member == from) {
            Some(entry) => match RecordUse::of(request) {
                RecordUse::None | RecordUse::Probe => true,
                // Until the member has stopped serving reads, it would merge the results with its own records.
                RecordUse::Reads => entry.is_returning,
                RecordUse::Replicates => false,
            },
            None => {
                let is_delayed = self.readmitted.is_some_and(|(member, learned)| member == from && sent < learned);
                !is_delayed || RecordUse::of(request) != RecordUse::Replicates
            }
        };
        if is_allowed { Ok(()) } else { Err(sender_is_out_of_date()) }
    }
}

fn sender_is_out_of_date() -> ServeError {
    ServeError::Unavailable("the sending node is out of date after a long absence; it recovers automatically".into())
}

fn catalog_is_lost() -> ServeError {
    let text = "a node with a new data directory exchanges no records until it has reached two other members";
    ServeError::Unavailable(text.into())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use dynamomini_model::version::Ballot;
    use dynamomini_wire::layout::LayoutRequest;

    use super::*;

    const ABSENT: NodeId = NodeId(1);
    const OTHER: NodeId = NodeId(2);

    fn catalog(version: u64, is_returning: Option<bool>) -> Catalog {
        let out_of_date = is_returning.map(|is_returning| OutOfDate { member: ABSENT, since: version, is_returning });
        Catalog { version, out_of_date, ..Catalog::default() }
    }

    /// Returns a request for the layout, a read, a write and a vote.
    fn requests() -> [Request; 4] {
        [
            Request::Layout(LayoutRequest::Show),
            Request::Fetch { storage_keys: Vec::new(), digest_only: true },
            Request::Apply(Vec::new()),
            Request::Fence(Ballot::NONE),
        ]
    }

    fn accepted(quarantine: &Quarantine, from: NodeId, sent: Instant) -> [bool; 4] {
        requests().map(|request| quarantine.check_incoming(from, sent, &request).is_ok())
    }

    #[test]
    fn member_is_readmitted_in_steps() {
        let before = Instant::now();
        let now = before + Duration::from_secs(1);
        let mut quarantine = Quarantine::default();
        let sendable = |quarantine: &Quarantine, from, to| {
            requests().map(|request| quarantine.check_outgoing(from, to, &request).is_ok())
        };

        quarantine.apply(&catalog(1, Some(false)), now);
        assert_eq!(accepted(&quarantine, ABSENT, now), [true, false, false, false]);
        assert_eq!(accepted(&quarantine, OTHER, now), [true; 4]);
        assert_eq!(sendable(&quarantine, OTHER, ABSENT), [true, false, false, false]);

        quarantine.apply(&catalog(2, Some(true)), now);
        assert_eq!(accepted(&quarantine, ABSENT, now), [true, true, false, false]);
        assert_eq!(sendable(&quarantine, ABSENT, OTHER), [true, true, false, false]);
        assert_eq!(sendable(&quarantine, OTHER, ABSENT), [true, false, false, false]);

        quarantine.apply(&catalog(3, None), now);
        quarantine.apply(&catalog(2, Some(true)), now);
        assert_eq!(accepted(&quarantine, ABSENT, now), [true; 4]);
        assert_eq!(accepted(&quarantine, ABSENT, before), [true, true, false, false]);
        assert_eq!(accepted(&quarantine, OTHER, before), [true; 4]);
    }

    #[test]
    fn node_without_catalog_exchanges_no_records() {
        let now = Instant::now();
        let probe = Request::SyncRoots(Vec::new());
        let mut quarantine = Quarantine { is_catalog_lost: true, ..Quarantine::default() };
        assert_eq!(accepted(&quarantine, ABSENT, now), [true, true, false, false]);
        let sendable = requests().map(|request| quarantine.check_outgoing(OTHER, ABSENT, &request).is_ok());
        assert_eq!(sendable, [true, false, false, false]);
        quarantine.check_outgoing(OTHER, ABSENT, &probe).unwrap();
        quarantine.check_incoming(ABSENT, now, &probe).unwrap_err();

        quarantine.is_catalog_lost = false;
        quarantine.apply(&catalog(1, Some(false)), now);
        quarantine.check_incoming(ABSENT, now, &probe).unwrap();
    }
}
