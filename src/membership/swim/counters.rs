//! Protocol counters, exported as metrics.

/// Counters since startup. Each reason for rejecting input has its own counter.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counters {
    /// Datagrams accepted.
    pub received: u64,
    /// Datagrams sent.
    pub sent: u64,
    /// Bytes sent in datagrams, before encryption.
    pub sent_bytes: u64,
    /// Probes started.
    pub probes: u64,
    /// Probes that received no ack.
    pub probes_failed: u64,
    /// Probes answered only through a relay.
    pub probes_relayed: u64,
    /// Probes answered only over a stream.
    pub probes_streamed: u64,
    /// Accusations made by the local member.
    pub accusations: u64,
    /// Times that the local member refuted a suspicion or death claim.
    pub refutations: u64,
    /// Members declared dead by the local member.
    pub declared: u64,
    /// Syncs initiated.
    pub syncs: u64,
    /// Pauses detected in the local process.
    pub pauses: u64,
    /// Times that a flapping member came back and was put on probation. During probation, the member is still reported
    /// as dead.
    pub damped: u64,
    /// Datagrams rejected for exceeding the size limit.
    pub oversized: u64,
    /// Datagrams rejected for being malformed or having an unsupported version.
    pub malformed: u64,
    /// Datagrams and sync requests rejected for belonging to another cluster.
    pub other_cluster: u64,
    /// Datagrams rejected for carrying the local member's ID as the sender.
    pub own_name: u64,
    /// Pings rejected for targeting another member.
    pub misdirected: u64,
    /// Accusations and relay requests rejected for involving unknown members.
    pub unknown: u64,
    /// Accusations rejected for not matching the current version of the member's record.
    pub stale: u64,
    /// Responses that matched no outstanding request.
    pub unsolicited: u64,
    /// Records rejected for being malformed or exceeding a limit.
    pub records_malformed: u64,
    /// Records rejected for belonging to another cluster.
    pub records_other_cluster: u64,
    /// Records rejected for having an invalid signature.
    pub records_forged: u64,
    /// Records rejected because the membership table was full.
    pub records_table_full: u64,
    /// Probes and relay requests dropped because too many were in flight.
    pub overloaded: u64,
    /// Sync messages rejected for being malformed.
    pub syncs_malformed: u64,
}
