//! Asks the members whether they have collected garbage without this node, which is no longer one of them.

use dynamomini_handles::NodeHandles;
use dynamomini_wire::recovery::Checkpoint;
use futures_util::future::join_all;

use crate::recovery::exchange::{MISSED_PURGE, exchange_checkpoint};

/// The members' decision on a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaseReply {
    /// Some member remembers this node without a mark, and postpones garbage collection.
    Granted,
    /// Some member has marked this node, or none of them remembers it.
    Denied,
    /// Too few members have responded.
    NoMajority,
}

/// Requests a lease of [`crate::limits::HANDOVER_LEASE`], which begins when this function is called.
pub async fn request_handover_lease(base: &NodeHandles) -> LeaseReply {
    let members: Vec<_> = base.view().others().collect();
    let responses = join_all(members.iter().map(|member| exchange_checkpoint(&base.peers, *member, None))).await;
    let known: Vec<Option<Checkpoint>> = responses.into_iter().flatten().map(|seen| seen.checkpoint).collect();
    decide(&known, members.len())
}

/// Decides from the checkpoints that the responding members remember for this node.
fn decide(known: &[Option<Checkpoint>], member_count: usize) -> LeaseReply {
    if known.iter().flatten().any(|checkpoint| checkpoint.sequence == MISSED_PURGE) {
        return LeaseReply::Denied;
    }
    // A single member could have lost its mark in a rollback.
    if 2 * known.len() <= member_count {
        return LeaseReply::NoMajority;
    }
    if known.iter().any(Option::is_some) {
        return LeaseReply::Granted;
    }
    // Members that have joined since the removal have no mark, although they may have collected garbage.
    if known.len() == member_count { LeaseReply::Denied } else { LeaseReply::NoMajority }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_needs_a_member_that_remembers_the_node_and_none_with_a_mark() {
        let unmarked = Some(Checkpoint::default());
        let marked = Some(Checkpoint { sequence: MISSED_PURGE, ..Checkpoint::default() });
        assert_eq!(decide(&[unmarked, None], 3), LeaseReply::Granted);
        assert_eq!(decide(&[unmarked], 3), LeaseReply::NoMajority);
        assert_eq!(decide(&[unmarked, unmarked, marked], 3), LeaseReply::Denied);
        assert_eq!(decide(&[marked], 3), LeaseReply::Denied);
        assert_eq!(decide(&[None, None], 3), LeaseReply::NoMajority);
        assert_eq!(decide(&[None, None, None], 3), LeaseReply::Denied);
    }
}
