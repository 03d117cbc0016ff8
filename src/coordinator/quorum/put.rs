//! The write quorum, with fallback nodes for owners that are down (sloppy quorum, Dynamo §4.6).

use std::collections::VecDeque;

use dynamomini_model::types::NodeId;
use dynamomini_placement::quorum::Quorum;
use dynamomini_wire::error::Reason;
use smallvec::{SmallVec, smallvec};

use crate::quorum::{Tally, Verdict};

/// An instruction to send the record to a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SendTo {
    /// The receiver.
    pub to: NodeId,
    /// If the receiver is a fallback node, the owner for which it stores a hint.
    pub hint: Option<NodeId>,
}

/// The next action after a reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PutStep {
    /// Wait for more replies.
    Wait,
    /// The quorum is met. Report success to the client.
    Succeed,
    /// The quorum can no longer be met. Report failure to the client.
    GiveUp,
}

/// The quorum state of one write.
#[derive(Debug, Clone)]
pub struct PutQuorum {
    tally: Tally,
    /// The requirements, each as a number and the owners that count towards it.
    groups: SmallVec<[(usize, SmallVec<[NodeId; 3]>); 1]>,
    /// The unused fallback nodes. They are computed lazily, because most writes need none and ranking them is expensive
    /// in a large cluster.
    fallbacks: Option<VecDeque<NodeId>>,
    /// The owners that missed the write and for which no fallback node was available.
    uncovered: Vec<NodeId>,
    /// The owners in other sites. Their own sites provide fallback nodes and hints for them.
    remote: Vec<NodeId>,
    decided: bool,
}

impl PutQuorum {
    /// Starts a write. Returns the state and the initial sends.
    ///
    /// `owners` is the preference list, which must meet `needed[0]`. During an ownership change, `others` is the second
    /// set of owners, which must meet `needed[1]`. A node in both sets counts for both. `obstacle` returns the
    /// reason why an owner must not be sent the write, if there is one. `fallbacks` returns the available fallback nodes
    /// in order of preference, or none for a strict quorum.
    ///
    /// The `absent` member gets no hint, and a fallback node only if the quorum needs one. A record on a fallback node
    /// keeps garbage collection out of its partition.
    pub fn start(
        needed: [Quorum; 2],
        [owners, others]: [&[NodeId]; 2],
        absent: Option<NodeId>,
        obstacle: impl Fn(NodeId) -> Option<Reason>,
        is_remote: impl Fn(NodeId) -> bool,
        fallbacks: impl FnOnce() -> Vec<NodeId>,
    ) -> (Self, Vec<SendTo>) {
        let all_owners = || owners.iter().chain(others.iter().filter(|node| !owners.contains(node))).copied();
        let groups = if others.is_empty() && !needed[0].is_per_site() {
            smallvec![(usize::from(needed[0].count()), owners.into())]
        } else {
            let requirements = needed[0].requirements(owners).chain(needed[1].requirements(others));
            requirements.map(|(needed, group)| (needed, group.into())).collect()
        };
        let remote = all_owners().filter(|owner| is_remote(*owner)).collect();
        let mut put =
            Self { tally: Tally::default(), groups, fallbacks: None, uncovered: Vec::new(), remote, decided: false };

        let skipped = absent.filter(|absent| {
            put.groups.iter().all(|(needed, group)| group.iter().filter(|owner| *owner != absent).count() >= *needed)
        });
        let mut find_fallbacks = Some(fallbacks);
        let mut sends = Vec::with_capacity(owners.len());
        for owner in all_owners() {
            let Some(reason) = obstacle(owner) else {
                sends.push(SendTo { to: owner, hint: None });
                continue;
            };
            put.tally.fail(owner, reason, false);
            if !put.remote.contains(&owner) && Some(owner) != skipped {
                put.fallbacks
                    .get_or_insert_with(|| find_fallbacks.take().map(|find| find().into()).unwrap_or_default());
                sends.extend(put.cover(owner));
            }
        }

        sends.iter().for_each(|send| put.tally.ask_for(send.to, send.hint.unwrap_or(send.to)));
        (put, sends)
    }

    /// Records a replica's acknowledgement.
    pub fn ack(&mut self, node: NodeId) -> PutStep {
        self.tally.agree(node);
        self.step()
    }

    /// Records that a fallback node has stored the write, but does not count towards the quorum.
    pub fn ack_copy(&mut self, node: NodeId) -> PutStep {
        self.tally.disagree(node);
        self.step()
    }

    /// Records a failure or timeout. `maybe_applied` indicates that the replica may have applied the write anyway.
    /// Returns the next step. If a fallback node is available, also returns the instruction to send the record to that
    /// node. See [`PutQuorum::start`] for `fallbacks`.
    pub fn fail(
        &mut self,
        node: NodeId,
        reason: impl Into<Reason>,
        maybe_applied: bool,
        fallbacks: impl FnOnce() -> Vec<NodeId>,
    ) -> (PutStep, Option<SendTo>) {
        let owner = self.tally.fail(node, reason, maybe_applied).filter(|_| !self.remote.contains(&node));
        let Some(owner) = owner else { return (self.step(), None) };

        self.fallbacks.get_or_insert_with(|| fallbacks().into());
        let next = self.cover(owner);
        next.iter().for_each(|send| self.tally.ask_for(send.to, owner));
        (self.step(), next)
    }

    /// Returns the responses so far.
    pub fn tally(&self) -> &Tally {
        &self.tally
    }

    /// Returns the owners in other sites, in order of preference.
    pub fn remote(&self) -> &[NodeId] {
        &self.remote
    }

    /// Returns the local owners that missed the write and have no fallback node. Once no request is outstanding, a node that
    /// has the record must store hints for them.
    pub fn uncovered(&self) -> &[NodeId] {
        &self.uncovered
    }

    /// Picks a fallback node for an owner, or marks the owner as uncovered.
    fn cover(&mut self, owner: NodeId) -> Option<SendTo> {
        match self.fallbacks.as_mut().and_then(VecDeque::pop_front) {
            Some(to) => Some(SendTo { to, hint: Some(owner) }),
            None => {
                self.uncovered.push(owner);
                None
            }
        }
    }

    /// Returns the next step. `Succeed` or `GiveUp` is returned only once, and all later replies yield `Wait`.
    fn step(&mut self) -> PutStep {
        let verdict = self.tally.verdict(|counts| {
            self.groups.iter().all(|(needed, group)| group.iter().filter(|owner| counts(**owner)).count() >= *needed)
        });
        let step = match verdict {
            _ if self.decided => PutStep::Wait,
            Verdict::Met => PutStep::Succeed,
            Verdict::Open => PutStep::Wait,
            Verdict::Unreachable => PutStep::GiveUp,
        };
        self.decided |= step != PutStep::Wait;
        step
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const OWNERS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

    fn send(to: u64, hint: Option<u64>) -> SendTo {
        SendTo { to: NodeId(to), hint: hint.map(NodeId) }
    }

    fn acked(put: &PutQuorum) -> Vec<SendTo> {
        put.tally().agreed_for().map(|(to, owner)| SendTo { to, hint: (to != owner).then_some(owner) }).collect()
    }

    fn down_unless(is_up: impl Fn(NodeId) -> bool) -> impl Fn(NodeId) -> Option<Reason> {
        move |node| (!is_up(node)).then(|| "is down".into())
    }

    fn start(
        needed: u8,
        owners: &[NodeId],
        is_up: impl Fn(NodeId) -> bool,
        fallbacks: impl FnOnce() -> Vec<NodeId>,
    ) -> (PutQuorum, Vec<SendTo>) {
        start_joint([needed; 2], owners, &[], is_up, fallbacks)
    }

    fn start_joint(
        needed: [u8; 2],
        owners: &[NodeId],
        others: &[NodeId],
        is_up: impl Fn(NodeId) -> bool,
        fallbacks: impl FnOnce() -> Vec<NodeId>,
    ) -> (PutQuorum, Vec<SendTo>) {
        PutQuorum::start(needed.map(Quorum::any), [owners, others], None, down_unless(is_up), |_| false, fallbacks)
    }

    #[test]
    fn remote_owners_get_no_fallback() {
        let (is_up, is_remote, fallbacks) = (|node: NodeId| node.0 != 2, |node: NodeId| node.0 > 1, || vec![NodeId(8)]);
        let (mut put, sends) =
            PutQuorum::start([Quorum::any(2); 2], [&OWNERS, &[]], None, down_unless(is_up), is_remote, fallbacks);
        assert_eq!(sends, [send(1, None), send(3, None)]);
        assert_eq!(put.fail(NodeId(3), "timed out", true, fallbacks), (PutStep::GiveUp, None));
        assert_eq!(put.uncovered(), []);
    }

    #[test]
    fn absent_member_gets_a_fallback_only_if_needed() {
        for (needed, fallback) in [(2, None), (3, Some(send(8, Some(3))))] {
            let obstacle = down_unless(|node| node.0 != 3);
            let needed = [Quorum::any(needed); 2];
            let (put, sends) =
                PutQuorum::start(needed, [&OWNERS, &[]], Some(NodeId(3)), obstacle, |_| false, || vec![NodeId(8)]);
            assert_eq!(sends.get(2), fallback.as_ref());
            assert_eq!(put.uncovered(), []);
        }
    }

    #[test]
    fn succeeds_at_w_and_hints_late_failure() {
        let (mut put, sends) = start(2, &OWNERS, |_| true, Vec::new);
        assert_eq!(sends, [send(1, None), send(2, None), send(3, None)]);
        assert_eq!(put.ack(NodeId(1)), PutStep::Wait);
        assert_eq!(put.ack(NodeId(3)), PutStep::Succeed);
        assert_eq!(put.fail(NodeId(2), "timed out", true, Vec::new), (PutStep::Wait, None));
        assert_eq!(put.uncovered(), [NodeId(2)]);
    }

    #[test]
    fn down_and_failing_owners_get_fallbacks() {
        let (mut put, sends) = start(3, &OWNERS, |node| node != NodeId(2), || vec![NodeId(8), NodeId(9)]);
        assert_eq!(sends, [send(1, None), send(8, Some(2)), send(3, None)]);
        put.ack(NodeId(1));
        assert_eq!(put.fail(NodeId(3), "lost", true, Vec::new), (PutStep::Wait, Some(send(9, Some(3)))));
        assert_eq!(put.fail(NodeId(9), "lost", true, Vec::new), (PutStep::GiveUp, None));
        assert_eq!(put.uncovered(), [NodeId(3)]);
        assert!(put.tally().may_be_applied());
    }

    #[test]
    fn strict_quorum_gives_up_early() {
        let (mut put, sends) = start(2, &OWNERS, |node| node == NodeId(1), Vec::new);
        assert_eq!(sends, [send(1, None)]);
        assert_eq!(put.ack(NodeId(1)), PutStep::GiveUp);
        assert_eq!(put.tally().failures().len(), 2);
        assert!(put.tally().may_be_applied());
    }

    #[test]
    fn nothing_appears_when_nothing_was_sent() {
        let (mut put, sends) = start(2, &OWNERS, |node| node == NodeId(1), Vec::new);
        assert_eq!(sends.len(), 1);
        assert_eq!(put.fail(NodeId(1), "is full", false, Vec::new).0, PutStep::GiveUp);
        assert!(!put.tally().may_be_applied());
    }

    proptest! {
            /// For any sequence of failures, there is exactly one decision and it is correct. Every owner ends up
            /// acknowledged, covered by a fallback node, or listed as uncovered.
            #[test]
            fn decides_once_and_accounts_for_every_owner(
                n in 1..6u64, spare in 0..4u64, up in prop::collection::vec(any::<bool>(), 10),
                results in prop::collection::vec(any::<bool>(), 12), needed in 1..6u8,
            ) {
                let needed = needed.min(u8::try_from(n).unwrap());
                let owners: Vec<NodeId> = (0..n).map(NodeId).collect();
                let is_up = |node: NodeId| up[usize::try_from(node.0).unwrap() % up.len()];
                let fallbacks = || (n..n + spare).map(NodeId).filter(|node| is_up(*node)).collect();
                let (mut put, mut queue) = start(needed, &owners, is_up, fallbacks);
                let mut decisions = Vec::new();
                let mut results = results.into_iter().cycle();
                let nothing_sent = queue.is_empty();
                while let Some(send) = queue.pop() {
                    let step = if results.next() == Some(true) {
                        put.ack(send.to)
                    } else {
                        let (step, next) = put.fail(send.to, "failed", true, fallbacks);
                        queue.extend(next);
                        step
                    };
                    if step != PutStep::Wait { decisions.push(step); }
                }
                let met = put.tally().agreed().count() >= usize::from(needed);
                let expected = if nothing_sent { vec![] } else if met { vec![PutStep::Succeed] } else { vec![PutStep::GiveUp] };
                // The write may give up before all replies arrive, but only if the quorum is certain to fail.
                prop_assert_eq!(decisions, expected);
                for owner in owners {
                    let is_stored = put.tally().agreed_for().any(|(_, stored_for)| stored_for == owner);
    prop_assert_eq!(is_stored, !put.uncovered().contains(&owner));
                }
            }
        }

    /// A fallback node stores the write on behalf of one owner. The fallback node's acknowledgement counts towards
    /// every owner set to which that owner belongs.
    #[test]
    fn joint_quorum_needs_both_owner_sets() {
        let others = [NodeId(2), NodeId(3), NodeId(4)];
        let (mut put, sends) = start_joint([2; 2], &OWNERS, &others, |_| true, Vec::new);
        assert_eq!(sends, [send(1, None), send(2, None), send(3, None), send(4, None)]);
        assert_eq!(put.ack(NodeId(1)), PutStep::Wait);
        assert_eq!(put.ack(NodeId(2)), PutStep::Wait, "the second set has only one acknowledgement");
        assert_eq!(put.ack(NodeId(4)), PutStep::Succeed);
        let (mut put, sends) = start_joint([2; 2], &OWNERS, &others, |node| node.0 > 2, || vec![NodeId(8), NodeId(9)]);
        assert_eq!(sends, [send(8, Some(1)), send(9, Some(2)), send(3, None), send(4, None)]);
        assert_eq!(put.ack(NodeId(8)), PutStep::Wait);
        assert_eq!(put.ack(NodeId(9)), PutStep::Wait, "only one of the fallback nodes counts for the second set");
        assert_eq!(put.ack(NodeId(3)), PutStep::Succeed);
        // The replica count grows from one to three. The first owner alone is a quorum of the old set only.
        let (mut put, _) = start_joint([1, 2], &OWNERS[..1], &OWNERS, |_| true, Vec::new);
        assert_eq!([put.ack(NodeId(1)), put.ack(NodeId(3))], [PutStep::Wait, PutStep::Succeed]);
        let (put, _) = start_joint([2; 2], &OWNERS, &[], |_| true, Vec::new);
        assert_eq!(put.groups.len(), 1);
    }

    /// Counts the members of `group` that `sends` reach, directly or through a fallback node.
    fn have<'a>(group: &[NodeId], sends: impl Iterator<Item = &'a SendTo>) -> usize {
        sends.filter(|send| group.contains(&send.hint.unwrap_or(send.to))).count()
    }

    proptest! {
        /// For any sequence of failures, the write succeeds as soon as both sets have a quorum and no earlier. It gives
        /// up only if one set can no longer reach its quorum, and every owner is accounted for.
        #[test]
        fn joint_quorum_decides_correctly(
            n in 1..6u64, shift in 0..6u64, m in 1..6u64, spare in 0..4u64, needed in prop::array::uniform2(1..6u8),
            up in prop::collection::vec(any::<bool>(), 16),
            results in prop::collection::vec((any::<bool>(), any::<prop::sample::Index>()), 24),
        ) {
            let owners: Vec<NodeId> = (0..n).map(NodeId).collect();
            let others: Vec<NodeId> = (shift..shift + m).map(NodeId).collect();
            let last = n.max(shift + m);
            let is_up = |node: NodeId| up[usize::try_from(node.0).unwrap() % up.len()];
            let fallbacks = || (last..last + spare).map(NodeId).filter(|node| is_up(*node)).collect();
            let (mut put, mut queue) = start_joint(needed, &owners, &others, is_up, fallbacks);
            let groups = [(needed[0], owners.as_slice()), (needed[1], others.as_slice())];
            let is_met = |sends: &[SendTo]| {
                groups.iter().all(|(needed, group)| have(group, sends.iter()) >= usize::from(*needed).min(group.len()))
            };
            let mut decisions = Vec::new();
            let mut results = results.into_iter().cycle();
            let any = !queue.is_empty();
            while !queue.is_empty() {
                let (succeeds, index) = results.next().unwrap();
                let send = queue.swap_remove(index.index(queue.len()));
                let step = if succeeds {
                    put.ack(send.to)
                } else {
                    let (step, next) = put.fail(send.to, "failed", true, fallbacks);
                    queue.extend(next);
                    step
                };
                let met = is_met(&acked(&put));
                let is_possible = is_met(&[acked(&put).as_slice(), &queue].concat());
                prop_assert!(put.decided || !met, "undecided although both sets have a quorum");
                match step {
                    PutStep::Succeed => prop_assert!(met, "succeeded too early"),
                    PutStep::GiveUp => prop_assert!(!is_possible, "gave up too early"),
                    PutStep::Wait => {}
                }
                if step != PutStep::Wait { decisions.push(step); }
            }
            prop_assert_eq!(decisions.len(), usize::from(any), "{:?}", decisions);
            let mut receivers: Vec<NodeId> = put.tally().agreed().collect();
            receivers.sort_unstable();
            receivers.dedup();
            prop_assert_eq!(receivers.len(), acked(&put).len(), "a node counts twice in one group");
            for owner in [owners, others].concat() {
                let direct = acked(&put).iter().any(|send| send.to == owner && send.hint.is_none());
                let via_fallback = acked(&put).iter().any(|send| send.hint == Some(owner));
                prop_assert_eq!(direct || via_fallback, !put.uncovered().contains(&owner));
            }
        }
    }
}
