//! What nodes say to whoever looks for what is wrong: of themselves, of the others, of the last hour, of one key, and
//! of how a request went.
//!
//! See [`crate::wire::rpc`] for the rules of messages. Judging any of it is not done here.

use serde::{Deserialize, Serialize};

use crate::meter::Distribution;
use crate::types::{Namespace, NodeName};
use crate::version::{Dot, Stamp};
use crate::wire::blob::Blob;
use crate::wire::gossip::MemberState;
use crate::wire::rpc::{GetDone, GetRequest, PutDone, PutRequest, Reply, Request, ServeError};
use crate::wire::tasks::Task;

/// What is to be told.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum ExamineRequest {
    /// How the node is, and how it sees the others.
    Node,
    /// What clients had it do in the last hour.
    Hour,
    /// What it holds of a key, and for whom it keeps hints about it.
    Key {
        /// Where the key lives.
        namespace: Namespace,
        key: Blob,
    },
    /// Do this, and tell who was asked for it.
    Explain(Work),
}

/// What can be explained. No request holds another one, however deep somebody would nest them.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Work {
    /// As [`Request::Get`].
    Get(GetRequest),
    /// As [`Request::Put`].
    Put(PutRequest),
    /// As [`Request::Set`].
    Set(PutRequest),
}

impl From<Work> for Request {
    fn from(work: Work) -> Self {
        match work {
            Work::Get(get) => Self::Get(get),
            Work::Put(put) => Self::Put(put),
            Work::Set(put) => Self::Set(put),
        }
    }
}

/// The answers, in the same order.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Examined {
    /// To the first.
    Node(Box<Checkup>),
    /// Oldest first.
    Hour(Vec<Spell>),
    Key(KeyState),
    /// Of the request.
    Explained(Box<Explained>),
}

/// How a node is, and how it sees the others.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Checkup {
    pub node: NodeName,
    /// Its program's version.
    pub version: String,
    /// Where it says that others reach its data plane.
    pub quic: String,
    /// Where it says that gossip goes.
    pub gossip: String,
    /// Seconds since it began to serve.
    pub uptime_s: u64,
    /// Its wall clock, in milliseconds since the Unix epoch.
    pub wall_ms: u64,
    /// Why it is not ready to serve; empty when it is.
    pub not_ready: Vec<String>,
    pub storage: StorageState,
    /// The disk with its data directory, where the system says.
    pub disk: Option<DiskSpace>,
    /// Files that its process may have open, where the system says.
    pub files: Option<OpenFiles>,
    /// The settings that must be the same on all nodes, by name.
    pub settings: Vec<(String, String)>,
    /// Settings of its own that the cluster does not go by.
    pub overruled: Vec<String>,
    /// Its certificate and those above it, up to the authority, as far as they should have been renewed.
    pub certificates: Vec<CertificateEnd>,
    /// The other members that are not simply well, as it sees them.
    pub peers: Vec<PeerSight>,
    /// How its replicas compare with those of other owners.
    pub repair: RepairState,
    /// The key with the most siblings that was written here of late, if it had many.
    pub siblings: Option<Crowd>,
    /// Hints that it keeps for others.
    pub hints: u64,
    /// What it works on for a while.
    pub tasks: Vec<Task>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StorageState {
    /// The kind of engine.
    pub engine: String,
    /// Its health in a word.
    pub health: String,
    /// The reason, when it is not `ok`.
    pub why: String,
    /// Keys in it, tombstones among them.
    pub keys: u64,
    /// Bytes in it, as the engine counts them.
    pub bytes: u64,
    /// Records that failed their checksum in the last hour.
    pub damaged: u64,
    /// Ways in which its own server may lose data, each with what to do about it.
    pub risks: Vec<(String, String)>,
}

/// Room on a disk, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskSpace {
    /// That the node can still use.
    pub free: u64,
    /// All there is.
    pub total: u64,
}

/// Files of a process, sockets among them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenFiles {
    pub open: u64,
    /// That may be.
    pub most: u64,
}

/// When a certificate ends.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CertificateEnd {
    /// Whose it is, as it says itself.
    pub subject: String,
    /// Whether it is the node's own; the others stand for it.
    pub own: bool,
    /// The last second in which it counts, since the Unix epoch.
    pub ends_s: i64,
}

/// Another member that is not simply well, as a node sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerSight {
    pub name: NodeName,
    /// How gossip has it.
    pub state: MemberState,
    /// For how many milliseconds it has been in that state.
    pub since_ms: u64,
    /// Why there is no connection to its data plane; `None` while there is one or the first attempt is under way.
    pub unreached: Option<Unreached>,
    /// How often it was lost of late.
    pub losses: u32,
    /// How many probes in turn it answered by detours only, since datagrams of gossip did not get through.
    pub detours: u32,
    /// Milliseconds since a datagram of gossip came from it.
    pub silent_ms: u64,
}

/// An address at which nobody answers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unreached {
    pub address: String,
    /// Why the last attempt failed.
    pub why: String,
    /// For how long, in milliseconds.
    pub for_ms: u64,
}

/// How the replicas of a node compare with those of other owners.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepairState {
    /// Milliseconds since the least recent comparison; absent while some were not made yet.
    pub verified_ms: Option<u64>,
    /// Other owners, with how many partitions that cannot be made equal with theirs, since one side does not take over
    /// records of the other.
    pub refused: Vec<(NodeName, u64)>,
    /// Other owners, with how many partitions whose comparison has failed many times in turn.
    pub stuck: Vec<(NodeName, u64)>,
}

/// A key with many siblings.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Crowd {
    /// Where it lives. The key itself is its owner's business.
    pub namespace: String,
    /// How many there were.
    pub siblings: u64,
    /// Milliseconds since it was written.
    pub ago_ms: u64,
}

/// What clients had a node do in a while.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Spell {
    /// Milliseconds since its end: clocks may differ.
    pub ago_ms: u64,
    pub length_ms: u64,
    /// Keys written.
    pub puts: u64,
    /// Keys read.
    pub gets: u64,
    /// Pages scanned.
    pub scans: u64,
    /// Reads and writes whose quorum was not met.
    pub failures: u64,
    /// How long writes took.
    pub put: Distribution,
    /// How long reads took.
    pub get: Distribution,
}

/// What a node holds of one key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyState {
    /// The record.
    pub held: KeyContent,
    /// The owners that lack it, as far as this node knows, and to whom it will bring it.
    pub hints: Vec<NodeName>,
    /// Its wall clock, in milliseconds since the Unix epoch, by which values expire.
    pub wall_ms: u64,
}

/// What is stored under a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyContent {
    Nothing,
    /// Something that cannot be read, with the reason; another replica repairs it.
    Unreadable(String),
    Record {
        /// Equal for equal states.
        digest: u64,
        /// Its versions, tombstones and expired ones among them.
        versions: Vec<HeldVersion>,
    },
}

/// One version of a key as it is stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldVersion {
    /// The name of the write.
    pub dot: Dot,
    /// When it was coordinated.
    pub stamp: Stamp,
    /// Milliseconds since the Unix epoch from which on it counts as deleted.
    pub expires_at: Option<u64>,
    /// Bytes of the value; `None` for a tombstone.
    pub bytes: Option<u64>,
}

/// What came of work that is explained.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Outcome {
    /// As [`Reply::Get`].
    Get(Vec<Result<GetDone, ServeError>>),
    /// As [`Reply::Put`].
    Put(Vec<Result<PutDone, ServeError>>),
    /// It was refused or failed as a whole.
    Failed(ServeError),
}

impl From<Reply> for Outcome {
    fn from(reply: Reply) -> Self {
        match reply {
            Reply::Get(outcomes) => Self::Get(outcomes),
            Reply::Put(outcomes) => Self::Put(outcomes),
            Reply::Error(error) => Self::Failed(error),
            _ => Self::Failed(ServeError::Internal("a reply of the wrong kind".to_owned())),
        }
    }
}

/// How a request went.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Explained {
    /// What it came to.
    pub outcome: Outcome,
    /// The node that coordinated it.
    pub coordinator: NodeName,
    /// Microseconds from its arrival to this answer.
    pub took_us: u64,
    /// How long the coordinator's stages took, in words.
    pub stages: String,
    /// The other nodes that were asked, in order.
    pub asked: Vec<AskedPeer>,
}

/// A node that a coordinator asked.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AskedPeer {
    pub node: NodeName,
    /// For what, in a word.
    pub verb: String,
    /// Microseconds after the request had come.
    pub asked_us: u64,
    /// Microseconds after the request had come; `None` when it had not answered by the end.
    pub answered_us: Option<u64>,
    /// Why its answer was of no use.
    pub error: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Epoch, NodeId};
    use crate::version::Actor;
    use crate::wire::golden::hex;

    fn name(name: &str) -> NodeName {
        name.parse().unwrap()
    }

    #[test]
    fn requests_are_pinned_because_other_versions_read_them() {
        assert_eq!(hex(&Request::Examine(ExamineRequest::Node)), "1d00");
        assert_eq!(hex(&ExamineRequest::Hour), "01");
        let key = ExamineRequest::Key { namespace: Namespace::default(), key: Blob::copy(b"k") };
        assert_eq!(hex(&key), "020764656661756c74016b");
        let get = GetRequest { namespace: Namespace::default(), keys: Vec::new(), r: None, strict: false };
        assert_eq!(hex(&ExamineRequest::Explain(Work::Get(get))), "03000764656661756c74000000");
    }

    #[test]
    fn a_checkup_is_pinned_because_other_versions_read_it() {
        let checkup = Checkup {
            node: name("n"),
            version: "v".to_owned(),
            quic: "q".to_owned(),
            gossip: "g".to_owned(),
            uptime_s: 1,
            wall_ms: 2,
            not_ready: vec!["x".to_owned()],
            storage: StorageState { health: "ok".to_owned(), keys: 3, bytes: 4, damaged: 5, ..StorageState::default() },
            disk: Some(DiskSpace { free: 6, total: 7 }),
            files: Some(OpenFiles { open: 8, most: 9 }),
            settings: vec![("a".to_owned(), "b".to_owned())],
            overruled: Vec::new(),
            certificates: vec![CertificateEnd { subject: "s".to_owned(), own: true, ends_s: 1 }],
            peers: vec![PeerSight {
                name: name("p"),
                state: MemberState::Failed,
                since_ms: 10,
                unreached: Some(Unreached { address: "a".to_owned(), why: "w".to_owned(), for_ms: 11 }),
                losses: 12,
                detours: 13,
                silent_ms: 14,
            }],
            repair: RepairState { verified_ms: Some(15), refused: vec![(name("p"), 16)], stuck: Vec::new() },
            siblings: Some(Crowd { namespace: "d".to_owned(), siblings: 17, ago_ms: 18 }),
            hints: 19,
            tasks: Vec::new(),
        };
        let pinned = "00016e0176017101670102010178\
                      00026f6b0003040500010607010809010161016200010173010201\
                      0170020a01016101770b0c0d0e010f01017010000101641112 1300";
        assert_eq!(hex(&Examined::Node(Box::new(checkup))), pinned.replace(' ', ""));
    }

    #[test]
    fn the_other_answers_are_pinned_too() {
        let spell = Spell { ago_ms: 1, length_ms: 2, puts: 3, gets: 4, scans: 5, failures: 6, ..Spell::default() };
        assert_eq!(hex(&Examined::Hour(vec![spell])), "010101020304050600000000");
        let dot = Dot { actor: Actor { node: NodeId(1), epoch: Epoch(2) }, counter: 3 };
        let version = HeldVersion { dot, stamp: Stamp::default(), expires_at: Some(4), bytes: None };
        let held = KeyContent::Record { digest: 5, versions: vec![version] };
        let state = KeyState { held, hints: vec![name("n")], wall_ms: 6 };
        assert_eq!(hex(&Examined::Key(state)), "02020501010203000104 0001016e06".replace(' ', ""));
        let asked = AskedPeer { node: name("n"), verb: "v".to_owned(), asked_us: 1, answered_us: Some(2), error: None };
        let explained = Explained {
            outcome: Outcome::Put(Vec::new()),
            coordinator: name("c"),
            took_us: 3,
            stages: "s".to_owned(),
            asked: vec![asked],
        };
        let explained = Reply::Examined(Examined::Explained(Box::new(explained)));
        assert_eq!(hex(&explained), "1b030100 0163030173 01016e017601010200".replace(' ', ""));
    }
}
