//! Formats dots and version vectors for people, as `n1:3`. JSON output uses the `Display` form of [`Dot`] instead.

use std::collections::{BTreeMap, BTreeSet};

use dynamomini_common::limits::COUNTS_PER_START_BITS;
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::types::{NodeId, NodeName};
use dynamomini_model::version::{Actor, Context, Dot};
use dynamomini_placement::view::ClusterView;

/// The name shown for [`Actor::REGISTER`], whose counters are ballots.
const CONSENSUS: &str = "consensus";
/// The name shown for [`Actor::ATOMIC`], whose counters are the numbers of changes.
const ATOMIC: &str = "atomic";

/// Formats versions with the names of the nodes that assigned them.
#[derive(Debug, Clone)]
pub(crate) struct VersionFormat {
    names: BTreeMap<NodeId, NodeName>,
    /// The actors that appear together in the output. Those that share a name are shown with their epochs.
    actors: BTreeSet<Actor>,
}

impl VersionFormat {
    /// Creates a format that knows these node names. Any other node, such as a removed member, is shown by its ID.
    pub(crate) fn new<'a>(names: impl IntoIterator<Item = &'a NodeName>) -> Self {
        let names = names.into_iter().map(|name| (ClusterHash::node_id(name), name.clone())).collect();
        Self { names, actors: BTreeSet::new() }
    }

    /// Creates a format that knows the names of the cluster's members.
    pub(crate) fn of_cluster(view: &ClusterView) -> Self {
        Self::new(view.members().values().map(|member| &member.name))
    }

    /// Declares the actors whose versions the reader will compare, so that different dots never look the same.
    pub(crate) fn among(mut self, actors: impl IntoIterator<Item = Actor>) -> Self {
        self.actors.extend(actors);
        self
    }

    /// Formats a dot as `n1:3`, or as `n1.EPOCH:3` if the node also appears with another epoch.
    pub(crate) fn dot(&self, dot: Dot) -> String {
        let name = self.name(dot.actor);
        let is_ambiguous = self.actors.iter().any(|other| *other != dot.actor && self.name(*other) == name);
        let epoch = if is_ambiguous { format!(".{}", dot.actor.epoch) } else { String::new() };

        // Each restart raises a node's counters by 2^32, so the two halves are easier to read than their sum.
        let restarts = dot.counter >> COUNTS_PER_START_BITS;
        if matches!(dot.actor, Actor::REGISTER | Actor::ATOMIC) || restarts == 0 {
            return format!("{name}{epoch}:{}", dot.counter);
        }
        let count = dot.counter - (restarts << COUNTS_PER_START_BITS);
        format!("{name}{epoch}:r{restarts}.{count}")
    }

    /// Formats a version vector as `{n1:3, n2:1}`, sorted by name.
    pub(crate) fn vector(&self, vector: &Context) -> String {
        let format = self.clone().among(vector.entries().iter().map(|(actor, _)| *actor));
        let mut entries: Vec<String> =
            vector.entries().iter().map(|&(actor, counter)| format.dot(Dot { actor, counter })).collect();
        entries.sort();
        format!("{{{}}}", entries.join(", "))
    }

    fn name(&self, actor: Actor) -> String {
        match self.names.get(&actor.node) {
            Some(name) => name.to_string(),
            None if actor == Actor::REGISTER => CONSENSUS.to_owned(),
            None if actor == Actor::ATOMIC => ATOMIC.to_owned(),
            None => actor.node.to_string(),
        }
    }
}

#[cfg(test)]
mod tests {
    use dynamomini_model::types::Epoch;

    use super::*;

    fn format() -> VersionFormat {
        VersionFormat::new(&["n1".parse().unwrap(), "n2".parse().unwrap()])
    }

    fn dot(node: &str, epoch: u64, counter: u64) -> Dot {
        Dot { actor: Actor { node: ClusterHash::node_id(&node.parse().unwrap()), epoch: Epoch(epoch) }, counter }
    }

    #[test]
    fn shows_epochs_only_if_a_node_has_several() {
        let dots = [dot("n1", 0xa, 3), dot("n1", 0xb, 3), dot("n2", 0xc, 1), dot("n2", 0xc, 2)];
        let format = format().among(dots.map(|dot| dot.actor));
        assert_eq!(dots.map(|dot| format.dot(dot)), ["n1.a:3", "n1.b:3", "n2:1", "n2:2"]);
    }

    #[test]
    fn splits_the_counter_of_a_restarted_node() {
        assert_eq!(format().dot(dot("n1", 1, (2 << 32) + 3)), "n1:r2.3");
        assert_eq!(format().dot(dot("n1", 1, u64::MAX)), "n1:r4294967295.4294967295");
    }

    #[test]
    fn names_ballots_changes_and_former_members() {
        assert_eq!(format().dot(Dot { actor: Actor::REGISTER, counter: 1 << 40 }), "consensus:1099511627776");
        assert_eq!(format().dot(Dot { actor: Actor::ATOMIC, counter: 1 << 40 }), "atomic:1099511627776");
        let removed = dot("n9", 1, 4);
        assert_eq!(format().dot(removed), format!("{}:4", removed.actor.node));
    }

    #[test]
    fn sorts_vectors_by_name() {
        let mut vector = Context::new();
        vector.add(dot("n2", 7, 1));
        vector.add(dot("n1", 0xa, 2));
        assert_eq!(format().vector(&vector), "{n1:2, n2:1}");
        vector.add(dot("n1", 0xb, 1));
        assert_eq!(format().vector(&vector), "{n1.a:2, n1.b:1, n2:1}");
    }
}
