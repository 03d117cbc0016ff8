//! Parses lab actions from the command line or from scenario files, and looks up profiles and regions.
//!
//! This module is pure and does not execute actions. `netem/README.md` describes the syntax.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::groups;
use crate::groups::{Hosts, NodeSet};
use crate::impairment::Impairment;

const PROFILES: &str = include_str!("../profiles.tsv");
const REGIONS: &str = include_str!("../regions.tsv");

/// The sender, receiver and netem parameters of one link direction. Empty parameters mean no impairment.
pub(crate) type LinkSpec = (usize, usize, String);

/// An operation on a node's process or addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NodeOp {
    Kill,
    Start,
    KillRedis,
    StartRedis,
    Freeze,
    Thaw,
    /// Assigns new IP addresses.
    Move,
}

/// An action on the lab.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Action {
    /// Sets the impairment of these link directions.
    Shape(Vec<LinkSpec>),
    /// Drops all packets in these (sender, receiver) link directions, and removes any earlier cuts.
    Partition(BTreeSet<(usize, usize)>),
    /// Drops all packets in these (sender, receiver) link directions, and keeps the earlier cuts.
    Cut(BTreeSet<(usize, usize)>),
    /// Removes all cuts.
    Heal,
    /// Removes all cuts and impairments.
    Clear,
    /// Prints a message.
    Note(String),
    /// Ends the scenario.
    End,
    /// Applies an operation to a set of nodes.
    Node(NodeOp, NodeSet),
}

impl Action {
    /// Checks whether the action has a link parameter that the kernel's netem lacks.
    pub(crate) fn needs_emulator(&self) -> bool {
        let Self::Shape(directions) = self else { return false };
        directions.iter().any(|(_, _, spec)| Impairment::parse(spec).is_ok_and(|link| link.needs_emulator()))
    }
}

/// One timed action of a scenario.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Step {
    /// Time since the start of the scenario.
    pub(crate) at: Duration,
    /// The action as written in the file.
    pub(crate) text: String,
    pub(crate) action: Action,
}

/// Parses a line such as `link n1 n3 profile 3g`. `node_regions` lists the region of each node. If there are more
/// nodes than regions, the regions are assigned round-robin. The client host is in the first region.
///
/// # Errors
/// Returns a message that names the invalid argument.
pub(crate) fn parse(line: &str, hosts: Hosts, node_regions: &[String]) -> Result<Action, String> {
    let arguments: Vec<&str> = line.split_whitespace().collect();
    let (&action, rest) = arguments.split_first().ok_or("missing action")?;
    let without_arguments = |action: Action| {
        if rest.is_empty() { Ok(action) } else { Err(format!("{:?} takes no arguments", arguments[0])) }
    };
    let node_op = |node_op: NodeOp| match rest {
        [set] if node_op == NodeOp::Move => Ok(Action::Node(node_op, hosts.set(set)?)),
        [set] => Ok(Action::Node(node_op, Hosts::without_client(hosts.nodes).set(set)?)),
        _ => Err(format!("{action} takes one set of nodes, such as n1,n2")),
    };
    match action {
        "apply" if rest == ["regions"] => Ok(Action::Shape(by_regions(hosts, node_regions)?)),
        "apply" => Ok(Action::Shape(link_specs(&hosts.all(), &hosts.all(), &resolve_spec(rest)?))),
        "link" => link(rest, hosts),
        "partition" => Ok(Action::Partition(groups::partition(rest, hosts)?)),
        "cut" => Ok(Action::Cut(groups::one_way(rest, hosts)?)),
        "heal" => without_arguments(Action::Heal),
        "clear" => without_arguments(Action::Clear),
        "end" => without_arguments(Action::End),
        "note" => Ok(Action::Note(rest.join(" "))),
        "kill" => node_op(NodeOp::Kill),
        "start" => node_op(NodeOp::Start),
        "kill-redis" => node_op(NodeOp::KillRedis),
        "start-redis" => node_op(NodeOp::StartRedis),
        "freeze" => node_op(NodeOp::Freeze),
        "thaw" => node_op(NodeOp::Thaw),
        "move" => node_op(NodeOp::Move),
        other => Err(format!(
            "unknown action {other:?}: expected apply, link, partition, cut, heal, clear, note, end, kill, start, \
             kill-redis, start-redis, freeze, thaw or move"
        )),
    }
}

fn link(arguments: &[&str], hosts: Hosts) -> Result<Action, String> {
    let [one, other, rest @ ..] = arguments else {
        return Err("link takes two sets of nodes and a profile or netem parameters: link n1 n3 profile 3g".to_owned());
    };
    let (one, other) = (hosts.set(one)?, hosts.set(other)?);
    let (is_one_way, rest) = match rest {
        ["one-way", rest @ ..] => (true, rest),
        rest => (false, rest),
    };
    let spec = resolve_spec(rest)?;
    let mut directions = link_specs(&one, &other, &spec);
    if !is_one_way {
        directions.extend(link_specs(&other, &one, &spec));
    }
    Ok(Action::Shape(directions))
}

fn link_specs(from: &NodeSet, to: &NodeSet, spec: &str) -> Vec<LinkSpec> {
    groups::pairs(from, to).map(|(from, to)| (from, to, spec.to_owned())).collect()
}

/// Resolves `3g`, `profile 3g`, `none` or literal netem parameters to validated netem parameters.
///
/// # Errors
/// Returns a message that names the invalid argument.
pub(crate) fn resolve_spec(arguments: &[&str]) -> Result<String, String> {
    let spec = match arguments {
        ["none"] => return Ok(String::new()),
        ["profile", name] => profile(name)?,
        ["profile", ..] => return Err(format!("profile takes one name: {}", profiles().join(" "))),
        [name] if !name.is_empty() => profile(name)?,
        arguments => arguments.join(" "),
    };
    Impairment::parse(&spec).map(|_| spec)
}

/// Splits a TSV table into rows of fields, skipping comments and blank lines.
fn rows(table: &'static str) -> impl Iterator<Item = Vec<&'static str>> {
    table
        .lines()
        .filter(|line| !line.starts_with('#') && !line.trim().is_empty())
        .map(|line| line.split('\t').collect())
}

/// Returns the names of all profiles.
pub(crate) fn profiles() -> Vec<&'static str> {
    rows(PROFILES).filter_map(|row| row.first().copied()).collect()
}

fn profile(name: &str) -> Result<String, String> {
    let found = rows(PROFILES).find(|row| row.first() == Some(&name)).and_then(|row| row.get(1).copied());
    found
        .map(str::to_owned)
        .ok_or_else(|| format!("unknown profile {name:?}: expected one of {}", profiles().join(" ")))
}

/// Returns the names of all regions.
pub(crate) fn regions() -> Vec<&'static str> {
    rows(REGIONS).next().unwrap_or_default().into_iter().skip(1).collect()
}

/// Returns the parameters of every link direction. The delay of each direction is half the round-trip time between the
/// regions of its two nodes.
fn by_regions(hosts: Hosts, node_regions: &[String]) -> Result<Vec<LinkSpec>, String> {
    let all = hosts.all();
    let region = |host: usize| &node_regions[if host < hosts.nodes { host % node_regions.len() } else { 0 }];
    let between = |(from, to): (usize, usize)| {
        let (one, other) = (region(from), region(to));
        let column = regions().iter().position(|name| name == other);
        let row = rows(REGIONS).find(|row| row.first() == Some(&one.as_str()));
        let rtt_ms = row.zip(column).and_then(|(row, column)| row.get(column + 1)?.parse::<f64>().ok());
        let rtt_ms = rtt_ms.ok_or_else(|| {
            format!("no round-trip time is known from {one} to {other}; the regions are {}", regions().join(" "))
        })?;
        Ok((from, to, format!("delay {}ms limit 20000", rtt_ms / 2.0)))
    };
    if node_regions.is_empty() {
        return Err("the nodes have no regions".to_owned());
    }
    groups::pairs(&all, &all).map(between).collect()
}

/// Parses a scenario into its steps, up to the first `end`.
///
/// # Errors
/// Returns the number of the invalid line and the reason.
pub(crate) fn parse_scenario(text: &str, hosts: Hosts, node_regions: &[String]) -> Result<Vec<Step>, String> {
    let mut steps: Vec<Step> = Vec::new();
    for (number, line) in text.trim_start_matches('\u{feff}').lines().enumerate() {
        let line = line.split('#').next().unwrap_or_default().trim();
        if line.is_empty() {
            continue;
        }
        let step = parse_step(line, hosts, node_regions).map_err(|reason| format!("line {}: {reason}", number + 1))?;
        if steps.last().is_some_and(|last| step.at < last.at) {
            return Err(format!("line {}: the time is earlier than on the previous line", number + 1));
        }
        let ends = step.action == Action::End;
        steps.push(step);
        if ends {
            break;
        }
    }
    if steps.is_empty() { Err("the scenario is empty".to_owned()) } else { Ok(steps) }
}

fn parse_step(line: &str, hosts: Hosts, node_regions: &[String]) -> Result<Step, String> {
    let (at, text) = line.split_once(char::is_whitespace).unwrap_or((line, ""));
    let at = at.strip_prefix("t+").ok_or_else(|| format!("expected a time such as t+10s, found {at}"))?;
    let at = humantime::parse_duration(at)
        .map_err(|_| format!("invalid duration {at}: expected a value such as 500ms, 10s, 1.5m or 1h"))?;
    Ok(Step { at, text: text.trim().to_owned(), action: parse(text, hosts, node_regions)? })
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOSTS: Hosts = Hosts::without_client(3);

    fn parse_action(line: &str) -> Result<Action, String> {
        parse(line, HOSTS, &["ireland".to_owned(), "frankfurt".to_owned()])
    }

    #[test]
    fn link_is_bidirectional_unless_one_way() {
        let shape = |directions: &[(usize, usize)], spec: &str| {
            Ok(Action::Shape(directions.iter().map(|(from, to)| (*from, *to, spec.to_owned())).collect()))
        };
        assert_eq!(parse_action("link n1 n3 delay 5ms"), shape(&[(0, 2), (2, 0)], "delay 5ms"));
        assert_eq!(parse_action("link n1 n2,n3 one-way loss 1%"), shape(&[(0, 1), (0, 2)], "loss 1%"));
        assert_eq!(parse_action("link n1 n2 none"), shape(&[(0, 1), (1, 0)], ""));
        assert_eq!(
            parse_action("apply delay 1ms"),
            shape(&[(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)], "delay 1ms")
        );
    }

    #[test]
    fn all_profiles_and_regions_parse() {
        assert!(profiles().len() >= 12 && profiles().contains(&"wifi-bad"), "{:?}", profiles());
        for name in profiles() {
            assert_eq!(parse_action(&format!("apply {name}")), parse_action(&format!("apply profile {name}")));
            assert!(parse_action(&format!("apply {name}")).is_ok(), "{name}");
        }
        let Ok(Action::Shape(directions)) = parse_action("apply regions") else { panic!() };
        // The first and the third node are in one region, and the second is 20 ms away from both.
        assert_eq!(directions[0], (0, 1, "delay 10ms limit 20000".to_owned()));
        assert_eq!(directions[1], (0, 2, "delay 0.5ms limit 20000".to_owned()));
        assert!(
            by_regions(
                Hosts::without_client(regions().len()),
                &regions().iter().map(|&name| name.to_owned()).collect::<Vec<_>>()
            )
            .is_ok()
        );
    }

    #[test]
    fn client_host_has_links_but_no_process() {
        let regions = ["ireland".to_owned(), "frankfurt".to_owned()];
        let parse = |line| parse(line, Hosts { nodes: 3, has_client: true }, &regions);
        let Ok(Action::Shape(directions)) = parse("apply regions") else { panic!() };
        assert!(directions.contains(&(3, 0, "delay 0.5ms limit 20000".to_owned())));
        assert_eq!(parse("kill all"), Ok(Action::Node(NodeOp::Kill, [0, 1, 2].into())));
        assert!(parse("kill client").is_err() && parse("move client").is_ok());
    }

    #[test]
    fn only_bursts_and_codel_need_the_emulator() {
        let needs_emulator = |line| parse_action(line).unwrap().needs_emulator();
        assert!(needs_emulator("apply loss 1% burst 5ms") && needs_emulator("link n1 n2 rate 1mbit codel"));
        assert!(!needs_emulator("apply bursty") && !needs_emulator("apply none") && !needs_emulator("heal"));
    }

    #[test]
    fn scenario_parses_into_ordered_steps() {
        let text =
            "# remark\nt+0s apply delay 1ms # all\n\nt+1.5s kill n1,n2\nt+10s heal\nt+1m note well done\nt+2m end\nx";
        let steps = parse_scenario(text, HOSTS, &[]).unwrap();
        assert_eq!(
            steps.iter().map(|step| step.at.as_millis()).collect::<Vec<_>>(),
            [0, 1_500, 10_000, 60_000, 120_000]
        );
        assert_eq!(steps[1].text, "kill n1,n2");
        assert_eq!(steps[1].action, Action::Node(NodeOp::Kill, NodeSet::from([0, 1])));
        assert_eq!(steps[3].action, Action::Note("well done".to_owned()));
    }

    #[test]
    fn errors_identify_the_invalid_input() {
        for (text, expected) in [
            ("", "empty"),
            ("t+1s heal\nt+0s heal", "line 2"),
            ("1s heal", "t+10s"),
            ("t+1 heal", "duration"),
            ("t+1s", "action"),
            ("t+1s fix n1", "fix"),
            ("t+1s heal n1", "heal"),
            ("t+1s kill", "kill"),
            ("t+1s link n1 n2", "needs parameters"),
            ("t+1s link n1", "two sets"),
            ("t+1s apply warp", "unknown profile"),
            ("t+1s apply profile", "profile takes"),
            ("t+1s apply loss 1% 2%", "correlated"),
            ("t+1s cut n1 n9", "n9"),
        ] {
            let error = parse_scenario(text, HOSTS, &[]).expect_err(text);
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
