//! One member: the connection to it, what gossip says of it, and whether it can be used now. Whoever wants to know asks
//! a [`PeerState`].

use std::sync::Arc;
use std::time::Duration;

use crate::members::lately::Lately;
use crate::net::FIRST_PROTOCOL;
use crate::net::link::{Link, LinkState};
use crate::swim::{Standing, StorageHealth};
use crate::wire::consensus;

/// After a request to a node timed out, how long others are preferred to it.
const AVOIDED: Duration = Duration::from_secs(1);

/// The connection to another member.
pub(super) struct Peer {
    pub(super) link: Link,
    /// It was silent, and others are preferred.
    avoided: Lately,
}

impl Peer {
    pub(super) fn new(link: Link) -> Self {
        Self { link, avoided: Lately::never() }
    }

    /// Prefers others to it for a while, since it was silent.
    pub(super) fn avoid(&self) {
        self.avoided.note(AVOIDED);
    }

    pub(super) fn is_up(&self) -> bool {
        matches!(self.link.state(), LinkState::Up)
    }
}

/// How a member is, as gossip says.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct MemberHealth {
    /// Whether it answers.
    pub(crate) standing: Standing,
    pub(crate) storage: StorageHealth,
    /// Which life of its process this is about.
    pub(crate) process_id: u64,
}

impl MemberHealth {
    /// Whether gossip hears it.
    pub(super) fn is_heard(self) -> bool {
        matches!(self.standing, Standing::Alive | Standing::Suspect)
    }

    /// Whether a member that was up is lost: dead, or another process in place of one that did not say that it ends.
    pub(super) fn is_lost_by(self, now: Self) -> bool {
        self.is_heard()
            && (now.standing == Standing::Failed
                || (now.process_id != self.process_id && now.standing != Standing::Left))
    }
}

/// A member as it was found a moment ago. This node itself can always be used, as far as is said here.
pub(crate) struct PeerState {
    pub(super) is_own: bool,
    pub(super) peer: Option<Arc<Peer>>,
    pub(super) health: Option<MemberHealth>,
}

impl PeerState {
    /// Whether the connection stands, however slowly the member answers, and gossip does not hold it dead or gone. One
    /// that never answered is not.
    pub(crate) fn is_connected(&self) -> bool {
        self.is_own
            || self.peer.as_ref().is_some_and(|peer| peer.is_up()) && self.health.is_none_or(MemberHealth::is_heard)
    }

    /// Whether it is connected, and was neither suspected nor silent of late: others are asked before one that was.
    pub(crate) fn is_prompt(&self) -> bool {
        self.is_connected()
            && self.health.is_none_or(|health| health.standing == Standing::Alive)
            && !self.peer.as_ref().is_some_and(|peer| peer.avoided.holds())
    }

    /// Whether it is taken to be down: by gossip, or where that has not heard of it, by its connection.
    pub(crate) fn is_failed(&self) -> bool {
        self.health.map_or_else(|| !self.is_connected(), |health| !health.is_heard())
    }

    /// Whether it can be read from.
    pub(crate) fn takes_reads(&self) -> bool {
        self.is_connected() && !matches!(self.storage(), StorageHealth::Down | StorageHealth::CatchingUp)
    }

    /// Checks whether a delete is worth sending. A node whose disk is full still accepts deletes.
    pub(crate) fn takes_deletes(&self) -> bool {
        self.is_connected() && self.storage() != StorageHealth::Down
    }

    /// Whether it can be written to.
    pub(crate) fn takes_writes(&self) -> bool {
        self.is_connected() && !matches!(self.storage(), StorageHealth::ReadOnly | StorageHealth::Down)
    }

    /// Whether it answers no reads because it catches up.
    pub(crate) fn is_catching_up(&self) -> bool {
        self.storage() == StorageHealth::CatchingUp
    }

    /// How its storage is, as far as is known.
    pub(crate) fn storage(&self) -> StorageHealth {
        self.health.map_or(StorageHealth::Ok, |health| health.storage)
    }

    /// The round trip to it, while the connection stands.
    pub(crate) fn rtt(&self) -> Option<Duration> {
        self.peer.as_ref()?.link.rtt()
    }

    /// The protocol version that it speaks, while the connection stands.
    pub(crate) fn protocol(&self) -> Option<u8> {
        self.peer.as_ref()?.link.protocol()
    }

    /// Whether it speaks the first protocol only.
    pub(crate) fn is_old(&self) -> bool {
        self.protocol() == Some(FIRST_PROTOCOL)
    }

    /// Checks whether the member is connected with a release that does not take part in consensus.
    pub(crate) fn predates_consensus(&self) -> bool {
        self.protocol().is_some_and(|protocol| protocol < consensus::PROTOCOL)
    }

    /// Checks whether the member can vote now, as far as this node knows.
    pub(crate) fn can_vote(&self) -> bool {
        self.takes_reads() && !self.predates_consensus()
    }

    /// Whether what several requests have for it may go to it as one message.
    pub(crate) fn takes_together(&self) -> bool {
        self.protocol() > Some(FIRST_PROTOCOL) && !self.peer.as_ref().is_some_and(|peer| peer.link.is_spread())
    }
}
