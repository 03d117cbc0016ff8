//! Tests of single polls, and a model that explores all interleavings of the polls of three owners.

use std::collections::BTreeSet;

use super::*;

const FAST: Delay = Delay(1);
const SLOW: Delay = Delay(2_000);
const FIRST_TERM: Term = Term { number: 10, sequencer: NodeId(0) };

/// Lets node 1 finish a poll about node 0, and returns its state. The votes are those of the nodes from 1 on.
fn finish(owner_count: u64, votes: &[(Delay, Probed)]) -> Election {
    let mut election = Election::default();
    election.observe(FIRST_TERM);
    let mut poll = election.start_poll(&(0..owner_count).map(NodeId).collect::<Vec<_>>());
    for (voter, (delay, probed)) in (1..).zip(votes.iter().copied()) {
        poll.add_vote(Vote { voter: NodeId(voter), delay, probed });
    }
    election.finish_poll(&poll, NodeId(1), 0);
    election
}

fn sequencer_after(owner_count: u64, votes: &[(Delay, Probed)]) -> u64 {
    finish(owner_count, votes).term().unwrap().sequencer.0
}

#[test]
fn only_a_majority_replaces_a_silent_sequencer() {
    let silent = (FAST, Probed::Silent);
    let responded = (FAST, Probed::Responded(FAST));
    assert_eq!(sequencer_after(3, &[silent]), 0);
    assert_eq!(sequencer_after(3, &[silent, responded]), 0);
    assert_eq!(sequencer_after(3, &[silent, (FAST, Probed::Busy)]), 0);
    assert_eq!(sequencer_after(3, &[silent, silent]), 1);
    assert_eq!(sequencer_after(5, &[silent, silent, responded, responded]), 0);
    assert_eq!(sequencer_after(5, &[silent, silent, silent, responded]), 1);
}

#[test]
fn successor_is_the_first_owner_that_is_fast_enough() {
    assert_eq!(sequencer_after(3, &[(DELAY_MAX, Probed::Silent), (FAST, Probed::Silent)]), 1);
    assert_eq!(sequencer_after(3, &[(SLOW, Probed::Silent), (FAST, Probed::Silent)]), 2);
    assert_eq!(sequencer_after(3, &[(Delay::UNUSABLE, Probed::Silent), (SLOW, Probed::Silent)]), 2);
}

#[test]
fn slow_sequencer_resigns_only_for_a_much_faster_owner() {
    let slow = Probed::Responded(SLOW);
    assert_eq!(sequencer_after(3, &[(SLOW, slow), (Delay(SLOW.0 / 2), slow)]), 0);
    assert_eq!(sequencer_after(3, &[(SLOW, slow), (FAST, slow)]), 2);
    assert_eq!(sequencer_after(3, &[(FAST, slow), (FAST, Probed::Responded(FAST))]), 0);
    assert_eq!(sequencer_after(5, &[(FAST, slow)]), 0, "two of five owners are no majority");
    let unusable = (Delay::UNUSABLE, Probed::Responded(Delay::UNUSABLE));
    assert_eq!(sequencer_after(3, &[unusable, unusable]), 0);
}

#[test]
fn owner_that_reaches_the_sequencer_becomes_the_relay() {
    let silent = (FAST, Probed::Silent);
    let responded = (FAST, Probed::Responded(FAST));
    assert_eq!(finish(5, &[silent, silent, responded, responded]).relay(), Some(NodeId(3)));
    assert_eq!(finish(5, &[silent, silent]).relay(), Some(NodeId(2)), "node 2 may reach a majority");
    assert_eq!(finish(3, &[silent]).relay(), None);
}

#[test]
fn former_owner_is_replaced_without_a_probe() {
    let mut election = Election::default();
    election.observe(FIRST_TERM);
    let mut poll = election.start_poll(&[NodeId(1)]);
    assert_eq!(poll.incumbent(), None);
    poll.add_vote(Vote { voter: NodeId(1), delay: FAST, probed: Probed::Silent });
    assert_eq!(election.finish_poll(&poll, NodeId(1), 0), Some(Term { number: 11, sequencer: NodeId(1) }));
}

const OWNERS: [NodeId; 3] = [NodeId(0), NodeId(1), NodeId(2)];
/// The number of polls that may start in one run of the model.
const POLLS_MAX: u8 = 3;

/// The faults of a run, which do not change during it.
#[derive(Debug, Clone, Copy)]
struct Faults {
    /// Whether the link between the two nodes other than the one at each index is cut.
    is_cut: [bool; 3],
    delays: [Delay; 3],
}

impl Faults {
    fn all() -> impl Iterator<Item = Self> {
        let has = |bits: u8| [1, 2, 4].map(|bit| bits & bit != 0);
        (0..64_u8).map(move |bits| Self {
            is_cut: has(bits),
            delays: has(bits >> 3).map(|is_slow| if is_slow { SLOW } else { FAST }),
        })
    }

    fn is_linked(self, one: usize, other: usize) -> bool {
        one == other || !self.is_cut[3 - one - other]
    }

    fn has_majority(self, node: usize) -> bool {
        (0..3).filter(|other| self.is_linked(node, *other)).count() >= 2
    }

    fn delay(self, node: usize) -> Delay {
        if self.has_majority(node) { self.delays[node] } else { Delay::UNUSABLE }
    }

    fn probe(self, from: usize, target: Option<NodeId>) -> Probed {
        match target.map(index).filter(|target| self.is_linked(from, *target)) {
            Some(target) => Probed::Responded(self.delay(target)),
            None => Probed::Silent,
        }
    }

    /// Checks whether a node is as good a sequencer as any.
    fn is_suitable(self, node: usize) -> bool {
        (0..3).all(|other| self.delay(node) <= self.delay(other))
    }
}

fn index(node: NodeId) -> usize {
    usize::try_from(node.0).unwrap()
}

/// A mistake that the model must find.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Bug {
    /// A restarted node assumes that the first owner is the sequencer, instead of polling.
    RestartAssumesFirstOwner,
    /// A voter repeats the polling node's suspicion, instead of probing.
    VoterDoesNotProbe,
    /// The polling node ignores the terms of the voters.
    ReportedTermIsIgnored,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct State {
    elections: [Election; 3],
    polls: [Option<Poll>; 3],
    polls_started: u8,
    /// The node whose probes fail at random, once one has.
    suspicious: Option<usize>,
    has_restarted: bool,
}

struct Model {
    faults: Faults,
    bug: Option<Bug>,
}

impl Model {
    fn start_poll(&self, state: &mut State, node: usize, is_probe_lost: bool) {
        let mut poll = state.elections[node].start_poll(&OWNERS);
        let probed = if is_probe_lost { Probed::Silent } else { self.faults.probe(node, poll.incumbent()) };
        poll.own_probe = Some(probed);
        if let Some(sequencer) = poll.incumbent().filter(|_| probed != Probed::Silent) {
            self.exchange_terms(state, node, index(sequencer));
        }
        if poll.incumbent() != Some(OWNERS[node]) {
            poll.add_vote(Vote { voter: OWNERS[node], delay: self.faults.delay(node), probed });
        }
        state.polls[node] = Some(poll);
    }

    fn exchange_terms(&self, state: &mut State, sender: usize, receiver: usize) {
        if let Some(term) = state.elections[sender].term() {
            state.elections[receiver].observe(term);
        }
        if let Some(term) = state.elections[receiver].term()
            && self.bug != Some(Bug::ReportedTermIsIgnored)
        {
            state.elections[sender].observe(term);
        }
    }

    /// Delivers the vote of `voter` to the poll of `node`. Returns false if no such vote is outstanding.
    fn vote(&self, state: &mut State, node: usize, voter: usize) -> bool {
        let Some(mut poll) = state.polls[node].clone() else { return false };
        let has_voted = poll.votes.iter().any(|vote| vote.voter == OWNERS[voter]);
        if has_voted || poll.incumbent() == Some(OWNERS[voter]) || !self.faults.is_linked(node, voter) {
            return false;
        }
        self.exchange_terms(state, node, voter);
        let probed = match self.bug {
            Some(Bug::VoterDoesNotProbe) => poll.own_probe.unwrap(),
            _ => self.faults.probe(voter, poll.incumbent()),
        };
        poll.add_vote(Vote { voter: OWNERS[voter], delay: self.faults.delay(voter), probed });
        state.polls[node] = Some(poll);
        true
    }

    fn finish_poll(state: &mut State, node: usize) {
        let poll = state.polls[node].take().unwrap();
        state.elections[node].finish_poll(&poll, OWNERS[node], FIRST_TERM.number + 100);
    }

    /// Returns the states after each possible step. A poll may end at any time, which covers lost and late votes. No
    /// announcement has to arrive.
    fn successors(&self, state: &State) -> Vec<State> {
        let mut successors = Vec::new();
        let mut add = |step: &dyn Fn(&mut State) -> bool| {
            let mut next = state.clone();
            if step(&mut next) {
                successors.push(next);
            }
        };
        for node in 0..3 {
            if state.polls[node].is_some() {
                add(&|next| {
                    Self::finish_poll(next, node);
                    true
                });
                for voter in 0..3 {
                    add(&|next| self.vote(next, node, voter));
                }
            } else if state.polls_started < POLLS_MAX {
                for is_probe_lost in [false, true] {
                    add(&|next| {
                        next.polls_started += 1;
                        self.start_poll(next, node, is_probe_lost);
                        !is_probe_lost || *next.suspicious.get_or_insert(node) == node
                    });
                }
            }
            add(&|next| {
                next.elections[node] = Election::default();
                next.polls[node] = None;
                if self.bug == Some(Bug::RestartAssumesFirstOwner) {
                    next.elections[node].observe(Term { number: FIRST_TERM.number + 100, sequencer: OWNERS[0] });
                }
                !std::mem::replace(&mut next.has_restarted, true)
            });
        }
        successors
    }

    /// Checks that a few rounds of complete polls give all nodes with a majority the same suitable sequencer, and a way to it.
    fn converges(&self, state: &State) -> bool {
        let mut state = state.clone();
        for node in (0..3).cycle().take(12) {
            self.start_poll(&mut state, node, false);
            for voter in 0..3 {
                self.vote(&mut state, node, voter);
            }
            Self::finish_poll(&mut state, node);
        }

        let mut sequencers = BTreeSet::new();
        for node in (0..3).filter(|node| self.faults.has_majority(*node)) {
            let election = state.elections[node];
            let Some(sequencer) = election.term().map(|term| index(term.sequencer)) else { return false };
            let hop = election.relay().map_or(node, index);
            if !self.faults.is_linked(node, sequencer) && !self.faults.is_linked(hop, sequencer) {
                return false;
            }
            sequencers.insert(sequencer);
        }
        sequencers.len() <= 1 && sequencers.into_iter().all(|sequencer| self.faults.is_suitable(sequencer))
    }

    /// Explores all states in which `first` starts as the sequencer. Returns their number, or the first violation.
    fn check(&self, first: usize) -> Result<usize, String> {
        let election = Election { term: Some(Term { sequencer: OWNERS[first], ..FIRST_TERM }), relay: None };
        let initial = State {
            elections: [election; 3],
            polls: [None, None, None],
            polls_started: 0,
            suspicious: None,
            has_restarted: false,
        };
        let mut seen = BTreeSet::from([initial.clone()]);
        let mut unexplored = vec![initial];
        while let Some(state) = unexplored.pop() {
            // One owner that reaches the sequencer is enough to keep it, unless that owner suspects it too.
            let has_supporter = (0..3)
                .any(|node| node != first && self.faults.is_linked(node, first) && state.suspicious != Some(node));
            let is_replaced = |election: &Election| election.term().is_some_and(|term| index(term.sequencer) != first);
            if self.faults.is_suitable(first) && has_supporter && state.elections.iter().any(is_replaced) {
                return Err(format!("a working sequencer was replaced: {:?}, {state:?}", self.faults));
            }
            if state.polls.iter().all(Option::is_none) && !self.converges(&state) {
                return Err(format!("the nodes do not converge: {:?}, {state:?}", self.faults));
            }
            for next in self.successors(&state) {
                if seen.insert(next.clone()) {
                    unexplored.push(next);
                }
            }
        }
        Ok(seen.len())
    }
}

fn check_all_faults(bug: Option<Bug>) -> Result<usize, String> {
    let mut states = 0;
    for faults in Faults::all() {
        for first in [0, 1] {
            states += Model { faults, bug }.check(first)?;
        }
    }
    Ok(states)
}

#[test]
fn model_keeps_a_working_sequencer_and_converges() {
    let states = check_all_faults(None).unwrap();
    assert!(states > 10_000, "only {states} states");
}

#[test]
fn model_finds_planted_bugs() {
    for bug in [Bug::RestartAssumesFirstOwner, Bug::VoterDoesNotProbe, Bug::ReportedTermIsIgnored] {
        assert!(check_all_faults(Some(bug)).is_err(), "{bug:?}");
    }
}
