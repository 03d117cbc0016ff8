//! One thing that is wrong, and what to do about it.

use crate::types::NodeName;

/// How bad it is, worst first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// Requests fail or data is in danger, now or soon.
    Critical,
    /// The cluster works, and should not be left so.
    Warning,
}

impl Severity {
    /// In a word.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Critical => "critical",
            Self::Warning => "warning",
        }
    }
}

/// What kind of thing, in the order in which those of one severity are told.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// A member that is gone.
    MemberDown,
    /// A member that comes and goes.
    MemberFlaps,
    /// A member that lives, and nobody is at the address that it advertises.
    AddressSilent,
    /// A member that could not be asked.
    NotAsked,
    /// A member that cannot do its part.
    NotReady,
    StorageFails,
    /// A disk that is almost full.
    DiskFills,
    /// A Redis server that may lose data.
    RedisLosesData,
    /// A certificate that has ended, or will soon.
    CertificateEnds,
    ClockWrong,
    /// Packets that do not get from one member to another.
    PortBlocked,
    /// Replicas that never become equal.
    ReplicasDiffer,
    /// Settings that should be the same, and are not.
    SettingsDiffer,
    /// A key with too many siblings.
    SiblingsPileUp,
    /// A process that may open too few files.
    FewOpenFiles,
}

impl Kind {
    /// All there are, in order.
    pub const ALL: [Self; 15] = [
        Self::MemberDown,
        Self::MemberFlaps,
        Self::AddressSilent,
        Self::NotAsked,
        Self::NotReady,
        Self::StorageFails,
        Self::DiskFills,
        Self::RedisLosesData,
        Self::CertificateEnds,
        Self::ClockWrong,
        Self::PortBlocked,
        Self::ReplicasDiffer,
        Self::SettingsDiffer,
        Self::SiblingsPileUp,
        Self::FewOpenFiles,
    ];

    /// Its name for programs.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::MemberDown => "member_down",
            Self::MemberFlaps => "member_flaps",
            Self::AddressSilent => "address_silent",
            Self::NotAsked => "not_asked",
            Self::NotReady => "not_ready",
            Self::StorageFails => "storage_fails",
            Self::DiskFills => "disk_fills",
            Self::RedisLosesData => "redis_loses_data",
            Self::CertificateEnds => "certificate_ends",
            Self::ClockWrong => "clock_wrong",
            Self::PortBlocked => "port_blocked",
            Self::ReplicasDiffer => "replicas_differ",
            Self::SettingsDiffer => "settings_differ",
            Self::SiblingsPileUp => "siblings_pile_up",
            Self::FewOpenFiles => "few_open_files",
        }
    }
}

/// Something that is wrong.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    /// What kind of thing.
    pub kind: Kind,
    /// How bad.
    pub severity: Severity,
    /// The nodes that it is about.
    pub nodes: Vec<NodeName>,
    /// What is wrong, in a sentence.
    pub what: String,
    /// How that shows.
    pub evidence: String,
    /// What to do about it.
    pub remedy: String,
}
