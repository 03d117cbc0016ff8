//! Decides whether the nodes have adapted to the faults that a test has injected or healed.

use std::collections::{BTreeMap, BTreeSet};

use dynamomini_client::Client;
use dynamomini_model::types::NodeName;
use dynamomini_wire::gossip::MemberState;
use futures_util::future::join_all;

use crate::node_state::NodeState;

/// The true state of the cluster.
#[derive(Debug)]
pub(crate) struct Topology {
    pub(crate) members: Vec<NodeName>,
    /// For each running node, the other running nodes to which its link is intact.
    pub(crate) neighbors: BTreeMap<NodeName, BTreeSet<NodeName>>,
}

impl Topology {
    /// Describes the first difference between the reports of the running nodes and this topology, if there is one.
    pub(crate) async fn first_difference(&self, client: &Client) -> Option<String> {
        let compare = async |node: &NodeName| {
            let difference = match NodeState::fetch(client, node).await {
                Ok(state) => self.difference(node, &state)?,
                Err(error) => format!("does not respond: {error}"),
            };
            Some(format!("{node} {difference}"))
        };
        let mut comparisons = Vec::new();
        for node in self.neighbors.keys() {
            comparisons.push(compare(node));
        }
        join_all(comparisons).await.into_iter().flatten().next()
    }

    fn difference(&self, node: &NodeName, state: &NodeState) -> Option<String> {
        let neighbors = &self.neighbors[node];
        for neighbor in neighbors {
            if !state.peers().iter().any(|peer| peer.name == *neighbor && peer.is_up()) {
                return Some(format!("is not connected to {neighbor}"));
            }
            if state.state_of(neighbor) != Some(MemberState::Alive) {
                return Some(format!("does not consider {neighbor} alive"));
            }
            if state.may_have_hints_for(neighbor) {
                return Some(format!("has not delivered its hints to {neighbor}"));
            }
        }

        // Gossip also travels through other nodes, so one cut link does not make a member fail.
        let reachable = self.reachable_from(node);
        for member in self.members.iter().filter(|member| !reachable.contains(member)) {
            if matches!(state.state_of(member), Some(MemberState::Alive | MemberState::Suspect)) {
                return Some(format!("has not noticed the loss of {member}"));
            }
        }

        // A node that starts during a fault may have to wait for the members that it cannot reach.
        let has_all_links = neighbors.len() + 1 == self.members.len();
        if has_all_links && !(state.has_started() && state.knows_all_have_caught_up()) {
            return Some("is still starting or catching up".to_owned());
        }
        None
    }

    /// Returns `start` and the nodes to which it has a path.
    fn reachable_from<'a>(&'a self, start: &'a NodeName) -> BTreeSet<&'a NodeName> {
        let mut reachable = BTreeSet::new();
        let mut unvisited = vec![start];
        while let Some(node) = unvisited.pop() {
            if reachable.insert(node) {
                unvisited.extend(&self.neighbors[node]);
            }
        }
        reachable
    }
}
