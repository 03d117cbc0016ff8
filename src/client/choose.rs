//! Node selection, as a pure function of each candidate's state.
//!
//! Three filters narrow the candidates, in this order: the best connection state, the client's zone, and a round-trip
//! time close to the shortest round-trip time of any candidate. Two of the remaining candidates are then picked at
//! random, and the one with the lower cost (expected wait) wins. This "power of two choices" spreads load without
//! sending all clients to the same node, and never picks the most expensive candidate. Writes skip some of these
//! steps: see [`Strategy`].

/// The connection state of a node, best first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum NodeState {
    /// Connected and responding.
    Ready,
    /// Not connected yet.
    Connecting,
    /// Suspect: the node failed to respond to a request and has not responded since.
    Suspect,
    /// Connecting to the node failed.
    Down,
}

/// The properties of a node that selection depends on.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Candidate {
    pub(crate) state: NodeState,
    /// Whether the node is in the client's zone. Always true if the client has no zone.
    pub(crate) in_zone: bool,
    /// The round-trip time in microseconds, or 0 if unknown.
    pub(crate) rtt_us: u64,
    /// The expected wait: latency times queue length.
    pub(crate) cost: u64,
}

/// The selection strategy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Strategy {
    /// Balances load among the nearby nodes.
    Cheapest,
    /// Prefers the first nearby node in the key's list of owners, so that all writes of a key use the same coordinator.
    /// Another node is chosen only if its expected wait is much shorter.
    First,
    /// Takes the first nearby node, regardless of zone and load. This is for overwrites that consensus orders. Any
    /// owner can coordinate them, but clients in the same place should use the same owner, because competing proposers
    /// are slow.
    Nearest,
    /// Takes the first of the nodes with the best connection state, regardless of distance and load. This is for writes
    /// whose result depends on the data that the coordinator itself stores.
    Sticky,
}

/// `Strategy::First` chooses another node only if the first node's cost exceeds the other node's cost by this factor.
const SWITCH_FACTOR: u64 = 4;

/// A node counts as nearby if its round-trip time is at most `NEAR_FACTOR * shortest + NEAR_US` microseconds, where
/// `shortest` is the shortest round-trip time of any candidate.
const NEAR_FACTOR: u64 = 2;
const NEAR_US: u64 = 5_000;

/// Returns the index of the chosen candidate, or `None` if there are no candidates. `random` is a random number.
pub(crate) fn choose(candidates: &[Option<Candidate>], strategy: Strategy, random: u64) -> Option<usize> {
    let indexed =
        || candidates.iter().enumerate().filter_map(|(index, candidate)| candidate.map(|inner| (index, inner)));
    let state = indexed().map(|(_, candidate)| candidate.state).min()?;
    let best = || indexed().filter(|(_, candidate)| candidate.state == state);
    if strategy == Strategy::Sticky {
        return best().next().map(|(first, _)| first);
    }

    let any_in_zone = strategy != Strategy::Nearest && best().any(|(_, candidate)| candidate.in_zone);
    let preferred = || best().filter(|(_, candidate)| candidate.in_zone || !any_in_zone);
    let nearest = preferred().map(|(_, candidate)| candidate.rtt_us).min()?;
    let far_us = nearest.saturating_mul(NEAR_FACTOR).saturating_add(NEAR_US);
    let nearby = || preferred().filter(|(_, candidate)| candidate.rtt_us <= far_us);

    let (first, first_candidate) = nearby().next()?;
    if strategy == Strategy::Nearest {
        return Some(first);
    }

    let count = nearby().count() as u64;
    let nth_nearby = |skip: u64| nearby().nth(usize::try_from(skip).unwrap_or(0));
    let a = nth_nearby(random % count)?;
    let b = if count > 1 { nth_nearby((random % count + 1 + (random >> 32) % (count - 1)) % count)? } else { a };
    let cheaper = if b.1.cost < a.1.cost { b } else { a };

    match strategy {
        Strategy::First if first_candidate.cost <= cheaper.1.cost.saturating_mul(SWITCH_FACTOR) => Some(first),
        _ => Some(cheaper.0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn candidate(state: NodeState, in_zone: bool, cost: u64) -> Option<Candidate> {
        Some(Candidate { state, in_zone, rtt_us: 500, cost })
    }

    fn with_rtt(rtt_us: u64) -> Option<Candidate> {
        candidate(NodeState::Ready, true, 10).map(|candidate| Candidate { rtt_us, ..candidate })
    }

    fn chosen(candidates: &[Option<Candidate>], strategy: Strategy) -> Vec<usize> {
        let random = (0..2_000_u64).map(|number| number.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let mut chosen: Vec<usize> = random.filter_map(|random| choose(candidates, strategy, random)).collect();
        chosen.sort_unstable();
        chosen.dedup();
        chosen
    }

    #[test]
    fn most_expensive_node_is_never_chosen() {
        let equal = [candidate(NodeState::Ready, true, 10); 3];
        assert_eq!(chosen(&equal, Strategy::Cheapest), [0, 1, 2]);
        let mut uneven = equal;
        uneven[1] = candidate(NodeState::Ready, true, 11);
        assert_eq!(chosen(&uneven, Strategy::Cheapest), [0, 2]);
    }

    #[test]
    fn prefers_state_then_zone_then_cost() {
        let nodes = [
            candidate(NodeState::Suspect, true, 1),
            candidate(NodeState::Ready, false, 1),
            candidate(NodeState::Ready, true, 1_000),
            None,
        ];
        assert_eq!(chosen(&nodes, Strategy::Cheapest), [2]);
        assert_eq!(chosen(&nodes[..2], Strategy::Cheapest), [1]);
        assert_eq!(chosen(&nodes[..1], Strategy::Cheapest), [0]);
        assert_eq!(chosen(&nodes[3..], Strategy::Cheapest), Vec::<usize>::new());
        assert_eq!(chosen(&nodes, Strategy::First), [2]);
    }

    #[test]
    fn distant_nodes_are_a_last_resort() {
        assert_eq!(chosen(&[with_rtt(50_000), with_rtt(300), with_rtt(50_000)], Strategy::Cheapest), [1]);
        assert_eq!(chosen(&[with_rtt(4_000), with_rtt(300), with_rtt(50_000)], Strategy::Cheapest), [0, 1]);
        assert_eq!(chosen(&[with_rtt(50_000), with_rtt(80_000), with_rtt(60_000)], Strategy::Cheapest), [0, 1, 2]);
        assert_eq!(chosen(&[with_rtt(50_000), None, None], Strategy::Cheapest), [0]);
        assert_eq!(chosen(&[with_rtt(50_000), with_rtt(4_000), with_rtt(300)], Strategy::First), [1]);
        assert_eq!(chosen(&[with_rtt(50_000), with_rtt(4_000), with_rtt(300)], Strategy::Sticky), [0]);
    }

    #[test]
    fn nearest_takes_first_nearby_node() {
        assert_eq!(chosen(&[with_rtt(50_000), with_rtt(4_000), with_rtt(300)], Strategy::Nearest), [1]);
        assert_eq!(chosen(&[with_rtt(60_000), with_rtt(50_000)], Strategy::Nearest), [0]);
        let busy_in_other_zone = [candidate(NodeState::Ready, false, 1_000), candidate(NodeState::Ready, true, 1)];
        assert_eq!(chosen(&busy_in_other_zone, Strategy::Nearest), [0]);
        assert_eq!(chosen(&[candidate(NodeState::Suspect, true, 1), with_rtt(50_000)], Strategy::Nearest), [1]);
    }

    #[test]
    fn writes_prefer_first_owner() {
        let mut nodes = [candidate(NodeState::Ready, true, 40), candidate(NodeState::Ready, true, 10)];
        assert_eq!(chosen(&nodes, Strategy::First), [0]);
        nodes[0] = candidate(NodeState::Ready, true, 41);
        assert_eq!(chosen(&nodes, Strategy::First), [1]);
        assert_eq!(chosen(&nodes, Strategy::Sticky), [0]);
        nodes[0] = candidate(NodeState::Down, true, 1);
        assert_eq!(chosen(&nodes, Strategy::Sticky), [1]);
    }
}
