//! Parses node sets and network partitions into the link directions to cut.
//!
//! Two nodes can communicate if some group contains both. Groups may overlap, and the nodes that are in no group form
//! one more group. The client host reaches every node unless a group names it. `netem/README.md` describes the syntax,
//! and `netem/test/groups.tsv` has examples.

use std::collections::BTreeSet;

/// A set of zero-based host indexes.
pub(crate) type NodeSet = BTreeSet<usize>;

/// Returns a node's name. Node 0 is `n1`.
pub(crate) fn name(node: usize) -> String {
    format!("n{}", node + 1)
}

/// The name of the host that runs no node.
pub(crate) const CLIENT: &str = "client";

/// The hosts of a lab: its nodes, followed by an optional host for clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Hosts {
    pub(crate) nodes: usize,
    pub(crate) has_client: bool,
}

impl Hosts {
    pub(crate) const fn without_client(nodes: usize) -> Self {
        Self { nodes, has_client: false }
    }

    pub(crate) fn count(self) -> usize {
        self.nodes + usize::from(self.has_client)
    }

    pub(crate) fn all(self) -> NodeSet {
        (0..self.count()).collect()
    }

    pub(crate) fn name(self, host: usize) -> String {
        if host < self.nodes { name(host) } else { CLIENT.to_owned() }
    }

    /// Returns the index of the host with this name.
    ///
    /// # Errors
    /// Fails if there is no such host.
    pub(crate) fn index(self, text: &str) -> Result<usize, String> {
        (0..self.count()).find(|host| self.name(*host) == text).ok_or_else(|| {
            let hint = if text == CLIENT { "; the client host needs `up --client`, and runs no node" } else { "" };
            format!("unknown node {text:?}: the nodes are n1 to n{}{hint}", self.nodes)
        })
    }

    /// Parses a set such as `n1,n2` or `all`.
    ///
    /// # Errors
    /// Fails if a host is unknown.
    pub(crate) fn set(self, text: &str) -> Result<NodeSet, String> {
        match text {
            "all" => Ok(self.all()),
            names => names.split(',').map(|name| self.index(name)).collect(),
        }
    }
}

/// Parses the sender and receiver sets of a one-way cut, and returns the (sender, receiver) pairs to cut.
///
/// # Errors
/// Fails unless the arguments are two valid sets.
pub(crate) fn one_way(arguments: &[&str], hosts: Hosts) -> Result<BTreeSet<(usize, usize)>, String> {
    let [from, to] = arguments else {
        return Err("a one-way cut takes two sets, the senders and the receivers: n1 n2,n3".to_owned());
    };
    let (from, to) = (hosts.set(from)?, hosts.set(to)?);
    Ok(pairs(&from, &to).collect())
}

/// Returns all pairs of distinct nodes with one node from each set.
pub(crate) fn pairs<'a>(from: &'a NodeSet, to: &'a NodeSet) -> impl Iterator<Item = (usize, usize)> + 'a {
    from.iter().flat_map(move |one| to.iter().map(move |other| (*one, *other))).filter(|(one, other)| one != other)
}

/// Parses a partition, and returns the (sender, receiver) pairs to cut.
///
/// # Errors
/// Returns a message that names the invalid argument.
pub(crate) fn partition(arguments: &[&str], hosts: Hosts) -> Result<BTreeSet<(usize, usize)>, String> {
    let groups: Vec<NodeSet> = match arguments {
        ["one-way", sets @ ..] => return one_way(sets, hosts),
        [] => {
            return Err("partition takes groups (n1,n2 n3,n4,n5) or halves, isolate, bridge, ring, one-way".to_owned());
        }
        ["halves" | "isolate" | "bridge" | "ring", ..] => shape(arguments, hosts)?,
        groups => {
            let named = groups.iter().filter(|group| **group != "rest");
            let with_hint = |reason| format!("{reason}; shapes are halves, isolate, bridge, ring, one-way");
            named.map(|group| hosts.set(group)).collect::<Result<_, _>>().map_err(with_hint)?
        }
    };
    let all: NodeSet = (0..hosts.nodes).chain(groups.iter().flatten().copied()).collect();
    let rest = groups.iter().fold(all.clone(), |rest, group| &rest - group);
    let together = |(one, other): &(usize, usize)| {
        groups.iter().chain([&rest]).any(|group| group.contains(one) && group.contains(other))
    };
    Ok(pairs(&all, &all).filter(|pair| !together(pair)).collect())
}

/// Expands a named partition shape into groups.
fn shape(arguments: &[&str], hosts: Hosts) -> Result<Vec<NodeSet>, String> {
    let nodes = hosts.nodes;
    match arguments {
        ["halves"] => Ok(vec![(0..nodes.div_ceil(2)).collect(), (nodes.div_ceil(2)..nodes).collect()]),
        ["isolate", isolated] => Ok(hosts.set(isolated)?.into_iter().map(|one| NodeSet::from([one])).collect()),
        ["bridge"] => Ok(bridge(nodes / 2, nodes)),
        ["bridge", middle] => Ok(bridge(hosts.index(middle)?, nodes)),
        ["ring"] => Ok((0..nodes).map(|one| NodeSet::from([one, (one + 1) % nodes])).collect()),
        ["isolate", ..] => Err("isolate takes one set: isolate n1,n2".to_owned()),
        ["bridge", ..] => Err("bridge takes at most one node: bridge n3".to_owned()),
        [shape, ..] => Err(format!("{shape} takes no arguments")),
        [] => Ok(Vec::new()),
    }
}

/// Returns two overlapping groups. Each group holds `middle` and half of the remaining nodes, so only `middle` can
/// reach both halves.
fn bridge(middle: usize, nodes: usize) -> Vec<NodeSet> {
    let others: Vec<usize> = (0..nodes).filter(|other| *other != middle).collect();
    let (left, right) = others.split_at((nodes / 2).min(others.len()));
    [left, right].map(|side| side.iter().copied().chain([middle]).collect()).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_examples_produce_the_expected_cuts() {
        let examples = include_str!("../test/groups.tsv").lines().filter(|line| !line.starts_with('#'));
        let mut count = 0;
        for line in examples {
            let [names, arguments, expected] = line.split('\t').collect::<Vec<_>>()[..] else { panic!("{line:?}") };
            let arguments: Vec<&str> = arguments.split_whitespace().collect();
            match partition(&arguments, Hosts::without_client(names.split_whitespace().count())) {
                Ok(cuts) => {
                    let cuts: Vec<String> =
                        cuts.iter().map(|(from, to)| format!("{}>{}", name(*from), name(*to))).collect();
                    assert_eq!(cuts.join(" "), expected, "{line}");
                }
                Err(reason) => assert!(expected == "refused" && !reason.is_empty(), "{line}: {reason}"),
            }
            count += 1;
        }
        assert!(count > 20, "only {count} examples were read");
    }

    #[test]
    fn unknown_nodes_are_rejected() {
        let hosts = Hosts::without_client(5);
        assert!(hosts.set("n1,n6").unwrap_err().contains("n1 to n5"));
        assert!(hosts.index("n0").is_err() && hosts.index("n01").is_err() && hosts.set("").is_err());
        assert!(hosts.index("client").unwrap_err().contains("--client"));
    }

    #[test]
    fn partition_affects_the_client_only_if_it_is_named() {
        let cuts = |arguments: &[&str]| partition(arguments, Hosts { nodes: 2, has_client: true }).unwrap();
        assert_eq!(cuts(&["halves"]), [(0, 1), (1, 0)].into());
        assert_eq!(cuts(&["n1,client"]), [(0, 1), (1, 0), (1, 2), (2, 1)].into());
        assert_eq!(cuts(&["isolate", "client"]), [(0, 2), (2, 0), (1, 2), (2, 1)].into());
    }
}
