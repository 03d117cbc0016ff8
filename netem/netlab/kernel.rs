//! The kernel backend. Each node is connected to a shared bridge by a veth pair. On the bridge's end of that pair,
//! netem shapes the node's incoming traffic separately for each sender.
//!
//! A token bucket (tbf) with a burst size of less than two packets precedes netem. The token bucket forces the kernel
//! to split GSO (segmentation offload) batches, so that netem drops single datagrams instead of whole batches. When a
//! link's parameters are changed, the packets in flight on that link are dropped.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use crate::groups::Hosts;
use crate::shell;

/// The token bucket's rate, which limits the speed of every link.
const LINK_RATE: &str = "1gbit";

fn mac_address(node: usize) -> String {
    format!("02:00:00:00:00:{:02x}", node + 1)
}

/// Creates the bridge, the veth pairs and their qdiscs.
pub(crate) fn create_links(hosts: Hosts) -> Result<(), String> {
    let mut commands = String::from("link add br0 type bridge\nlink set br0 up\n");
    for node in 0..hosts.count() {
        let name = hosts.name(node);
        commands += &format!("link add v{name} type veth peer name eth0 netns {name}\n");
        commands += &format!("link set v{name} master br0\nlink set v{name} addrgenmode none up\n");
    }
    shell::ip(None, &commands)?;
    for node in 0..hosts.count() {
        let lines = format!("link set eth0 address {} addrgenmode none up\nlink set lo up\n", mac_address(node));
        shell::ip(Some(&hosts.name(node)), &lines)?;
        shell::tc(&tree(node, hosts))?;
    }
    Ok(())
}

/// Returns the `tc` commands that set up the veth device of node `to`, with one htb class per sender and no
/// impairments.
fn tree(to: usize, hosts: Hosts) -> String {
    let device = format!("v{}", hosts.name(to));
    let mut lines = format!("qdisc add dev {device} root handle 1: htb\n");
    for from in (0..hosts.count()).filter(|from| *from != to) {
        let (class, bucket) = (from + 1, 0x100 + from);
        lines += &format!("class add dev {device} parent 1: classid 1:{class:x} htb rate {LINK_RATE}\n");
        lines += &format!(
            "qdisc add dev {device} parent 1:{class:x} handle {bucket:x}: tbf rate {LINK_RATE} burst 2000 limit 10mb\n"
        );
        lines += &leaf(hosts, to, from, "limit 10000");
    }
    lines
}

fn leaf(hosts: Hosts, to: usize, from: usize, spec: &str) -> String {
    let (device, bucket, handle) = (format!("v{}", hosts.name(to)), 0x100 + from, 0x200 + from);
    format!("qdisc add dev {device} parent {bucket:x}:1 handle {handle:x}: netem {spec}\n")
}

/// Registers a node's addresses in the other nodes' neighbour tables and `tc` filters. The neighbour entries are
/// permanent, because the kernel's table of dynamic entries is shared by all namespaces and could overflow.
pub(crate) fn register_addresses(node: usize, hosts: Hosts, addresses: &[String; 2]) -> Result<(), String> {
    let mut filters = String::new();
    for other in (0..hosts.count()).filter(|other| *other != node) {
        let mut lines = String::new();
        for address in addresses {
            writeln!(lines, "neigh replace {address} lladdr {} dev eth0 nud permanent", mac_address(node))
                .map_err(|error| error.to_string())?;
        }
        shell::ip(Some(&hosts.name(other)), &lines)?;
        let filter = format!("filter add dev v{} parent 1:", hosts.name(other));
        let class = node + 1;
        filters += &format!("{filter} protocol ip prio 10 u32 match ip src {}/32 flowid 1:{class:x}\n", addresses[0]);
        filters +=
            &format!("{filter} protocol ipv6 prio 11 u32 match ip6 src {}/128 flowid 1:{class:x}\n", addresses[1]);
    }
    shell::tc(&filters)
}

/// Applies the current netem parameters and cuts to the given link directions.
pub(crate) fn shape(
    hosts: Hosts,
    directions: &BTreeSet<(usize, usize)>,
    specs: &BTreeMap<(usize, usize), String>,
    cuts: &BTreeSet<(usize, usize)>,
) -> Result<(), String> {
    let mut lines = String::new();
    for direction in directions {
        let (from, to) = *direction;
        let spec = match specs.get(direction).map_or("", String::as_str) {
            _ if cuts.contains(direction) => "loss 100%".to_owned(),
            "" => "limit 10000".to_owned(),
            // Remove two parameters that tc may reject. tc has no table for the uniform distribution, which is the
            // kernel's default anyway, and old versions of tc reject a loss of 0%.
            spec => spec.replace(" distribution uniform", "").replace("loss 0% ", ""),
        };
        // Delete the link's netem qdisc and add a new one. `qdisc change` would keep the old values of any parameters
        // that the new specification omits.
        lines += &format!("qdisc del dev v{} parent {:x}:1\n", hosts.name(to), 0x100 + from);
        lines += &leaf(hosts, to, from, &spec);
    }
    if lines.is_empty() { Ok(()) } else { shell::tc(&lines) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn device_has_one_class_per_sender() {
        let lines = tree(1, Hosts::without_client(3));
        let expected = "qdisc add dev vn2 root handle 1: htb\n\
            class add dev vn2 parent 1: classid 1:1 htb rate 1gbit\n\
            qdisc add dev vn2 parent 1:1 handle 100: tbf rate 1gbit burst 2000 limit 10mb\n\
            qdisc add dev vn2 parent 100:1 handle 200: netem limit 10000\n\
            class add dev vn2 parent 1: classid 1:3 htb rate 1gbit\n\
            qdisc add dev vn2 parent 1:3 handle 102: tbf rate 1gbit burst 2000 limit 10mb\n\
            qdisc add dev vn2 parent 102:1 handle 202: netem limit 10000\n";
        assert_eq!(lines, expected);
    }
}
