//! The acceptor side of agreeing on the next layout. Each version is one instance of single-decree Paxos (Lamport,
//! "Paxos made simple", §2).
//!
//! The voters for version n+1 are defined by version n ([`Layout::voters`]), and a node votes only if it knows version
//! n. Each instance therefore has a fixed set of voters. A vote must be durable before the voter replies.

use dynamomini_model::types::NodeId;
use serde::{Deserialize, Serialize};

use crate::layout::Layout;

/// A Paxos ballot number, which orders the attempts to decide one version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Ballot {
    /// The round, which increases with each attempt.
    pub round: u64,
    /// The proposer, which makes ballots unique across nodes.
    pub node: NodeId,
}

/// The lowest ballot.
impl Default for Ballot {
    fn default() -> Self {
        Self { round: 0, node: NodeId(0) }
    }
}

impl Ballot {
    /// Returns the ballot of `node` in the next round.
    pub fn above(self, node: NodeId) -> Self {
        Self { round: self.round.saturating_add(1), node }
    }
}

/// A voter's promise in response to a prepare request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Prepared {
    /// The proposal that the voter last accepted, if any. If any voter reports an accepted proposal, the proposer must
    /// abandon its own layout. It must instead propose the reported layout with the highest ballot.
    pub accepted: Option<(Ballot, Layout)>,
}

/// The reason why a voter rejects a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum VoteRejection {
    /// The voter has already promised a ballot that is at least as high as the requested ballot. Contains the promised
    /// ballot.
    Promised(Ballot),
    /// The version is already decided. Contains the latest layout that the voter knows.
    Decided(Box<Layout>),
    /// The voter is behind and must learn the later decisions before it can vote. Contains the version of its latest
    /// layout.
    Behind(u64),
}

/// One member's Paxos acceptor state. It applies to one layout version: the successor of the latest version that the
/// member knows.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vote {
    /// The version being voted on.
    version: u64,
    promised: Ballot,
    accepted: Option<(Ballot, Layout)>,
}

impl Vote {
    /// Resets the state if `version` is later than the version being voted on.
    fn advance_to(&mut self, version: u64) {
        if version > self.version {
            *self = Self { version, ..Self::default() };
        }
    }

    fn check(&mut self, known: &Layout, version: u64) -> Result<(), VoteRejection> {
        if version <= known.version {
            return Err(VoteRejection::Decided(Box::new(known.clone())));
        }
        // `version < self.version` can happen if the layout file was lost or rolled back while the stored vote
        // survived. The stored vote is then for a later version than the one that follows `known`.
        if version > known.version + 1 || version < self.version {
            return Err(VoteRejection::Behind(known.version));
        }
        self.advance_to(version);
        Ok(())
    }

    /// Checks whether this voter has accepted a proposal for a version later than `version`.
    pub fn has_accepted_after(&self, version: u64) -> bool {
        self.version > version && self.accepted.is_some()
    }

    /// Promises not to accept any ballot below `ballot`.
    ///
    /// # Errors
    /// Returns a [`VoteRejection`] if the voter has promised a conflicting ballot, or `version` is not open for voting.
    pub fn prepare(&mut self, known: &Layout, version: u64, ballot: Ballot) -> Result<Prepared, VoteRejection> {
        self.check(known, version)?;
        if ballot <= self.promised {
            return Err(VoteRejection::Promised(self.promised));
        }
        debug_assert!(
            self.accepted.as_ref().is_none_or(|(accepted, layout)| *accepted < ballot && layout.version == version),
            "a promise reports only an earlier proposal for the same version"
        );
        self.promised = ballot;
        Ok(Prepared { accepted: self.accepted.clone() })
    }

    /// Accepts a layout. The layout is decided once a majority has accepted it.
    ///
    /// # Errors
    /// Fails like [`Vote::prepare`].
    pub fn accept(&mut self, known: &Layout, ballot: Ballot, layout: Layout) -> Result<(), VoteRejection> {
        self.check(known, layout.version)?;
        if ballot < self.promised {
            return Err(VoteRejection::Promised(self.promised));
        }
        self.promised = ballot;
        self.accepted = Some((ballot, layout));
        Ok(())
    }
}
