//! The kinds of problems that `doctor` reports. Settings and metrics refer to them by name.

/// The category of a finding. Findings of equal severity are reported in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// No member of one site reaches any member of another.
    SiteUnreachable,
    /// Some partitions have no majority of their replicas, or too few replicas for the levels of a namespace.
    NoQuorum,
    /// A member is down or was stopped.
    MemberDown,
    /// A namespace has fewer owners than its replication factor.
    ReplicasMissing,
    /// A member repeatedly goes down and recovers.
    MemberFlaps,
    /// A member is alive, but nothing responds at its advertised address.
    AddressUnreachable,
    /// A member could not be queried.
    QueryFailed,
    /// A member is not ready to serve requests.
    NotReady,
    StorageUnhealthy,
    /// A disk is almost full.
    DiskAlmostFull,
    /// A store has lost records. The records have not been repaired, and no operator has accepted the loss.
    RecordsLost,
    /// A node is close to its memory limit.
    MemoryLow,
    /// A Redis server may lose data.
    RedisLosesData,
    /// A Redis listener rejects new connections, or soon will.
    RedisConnections,
    /// A node has failed to reload a file, or would not start with its current files.
    FilesRejected,
    /// A certificate has expired or will expire soon.
    CertificateExpiry,
    /// A certificate revocation list was rejected or is overdue.
    RevocationList,
    ClockSkew,
    /// Packets from one member to another are blocked.
    PortBlocked,
    /// A link between members keeps losing packets.
    PacketLoss,
    /// Replicas do not converge.
    ReplicasDiffer,
    /// Garbage collection is blocked: tombstones that are old enough to be removed remain in the store.
    TombstonesBlocked,
    /// Garbage collection continues without a member, which has to catch up when it returns.
    MemberOutOfDate,
    /// An atomic namespace serves no clients, because its restore has not finished.
    RestoreUnfinished,
    /// The last successful backup is older than its schedule allows.
    BackupOverdue,
    /// A namespace rejects new data because of its quota, or soon will.
    QuotaFull,
    /// A key group makes its owners much fuller than the other nodes.
    LargeGroup,
    /// Catching up, a repair or an ownership change is waiting for a member that is down.
    TaskWaiting,
    /// A node does not join automatically, because it would own too much.
    JoinHeld,
    /// A background job keeps failing.
    JobFailing,
    /// Settings that must match differ between nodes.
    SettingsDiffer,
    /// Redis clients have tried something that is not supported.
    RedisLimitation,
    /// A key has too many siblings.
    TooManySiblings,
    /// A process's open file limit is too low or almost reached.
    OpenFileLimit,
    /// The loss of one site would stop conditional writes or layout changes.
    SiteHoldsMajority,
    /// A namespace has fewer than three copies although there are nodes for more, and nobody has chosen that.
    FewCopies,
}

impl Kind {
    /// All kinds, in reporting order.
    pub const ALL: [Self; 36] = [
        Self::SiteUnreachable,
        Self::NoQuorum,
        Self::MemberDown,
        Self::ReplicasMissing,
        Self::MemberFlaps,
        Self::AddressUnreachable,
        Self::QueryFailed,
        Self::NotReady,
        Self::StorageUnhealthy,
        Self::DiskAlmostFull,
        Self::RecordsLost,
        Self::MemoryLow,
        Self::RedisLosesData,
        Self::RedisConnections,
        Self::FilesRejected,
        Self::CertificateExpiry,
        Self::RevocationList,
        Self::ClockSkew,
        Self::PortBlocked,
        Self::PacketLoss,
        Self::ReplicasDiffer,
        Self::TombstonesBlocked,
        Self::MemberOutOfDate,
        Self::RestoreUnfinished,
        Self::BackupOverdue,
        Self::QuotaFull,
        Self::LargeGroup,
        Self::TaskWaiting,
        Self::JoinHeld,
        Self::JobFailing,
        Self::SettingsDiffer,
        Self::RedisLimitation,
        Self::TooManySiblings,
        Self::OpenFileLimit,
        Self::SiteHoldsMajority,
        Self::FewCopies,
    ];

    /// Returns the machine-readable name.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::SiteUnreachable => "site_unreachable",
            Self::NoQuorum => "no_quorum",
            Self::MemberDown => "member_down",
            Self::ReplicasMissing => "replicas_missing",
            Self::MemberFlaps => "member_flaps",
            Self::AddressUnreachable => "address_silent",
            Self::QueryFailed => "not_asked",
            Self::NotReady => "not_ready",
            Self::StorageUnhealthy => "storage_fails",
            Self::DiskAlmostFull => "disk_fills",
            Self::RecordsLost => "records_lost",
            Self::MemoryLow => "memory_low",
            Self::RedisLosesData => "redis_loses_data",
            Self::RedisConnections => "redis_connections",
            Self::FilesRejected => "files_rejected",
            Self::CertificateExpiry => "certificate_ends",
            Self::RevocationList => "revocation_list",
            Self::ClockSkew => "clock_wrong",
            Self::PortBlocked => "port_blocked",
            Self::PacketLoss => "packet_loss",
            Self::ReplicasDiffer => "replicas_differ",
            Self::TombstonesBlocked => "tombstones_blocked",
            Self::MemberOutOfDate => "member_out_of_date",
            Self::RestoreUnfinished => "restore_unfinished",
            Self::BackupOverdue => "backup_overdue",
            Self::QuotaFull => "quota_full",
            Self::LargeGroup => "large_group",
            Self::TaskWaiting => "task_waiting",
            Self::JoinHeld => "join_held",
            Self::JobFailing => "job_failing",
            Self::SettingsDiffer => "settings_differ",
            Self::RedisLimitation => "redis_limitation",
            Self::TooManySiblings => "siblings_pile_up",
            Self::OpenFileLimit => "few_open_files",
            Self::SiteHoldsMajority => "site_holds_majority",
            Self::FewCopies => "few_copies",
        }
    }
}
