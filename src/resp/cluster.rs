//! Redis Cluster emulation. The 16,384 slots are divided evenly among the nodes that are up. Every node serves every
//! key, so clients are never redirected, and a stale slot map does no harm.
//!
//! Nodes do not advertise their Redis ports. Each node is assumed to use the same offset from its QUIC port as this
//! one.

use std::ops::RangeInclusive;

use bytes::Bytes;
use ring::digest;

use crate::model::types::NodeName;
use crate::resp::args::is;
use crate::resp::parse::Args;
use crate::resp::reply::{CommandError, CommandResult, Reply};
use crate::resp::scope::CommandScope;
use crate::resp::server::Server;

/// The number of hash slots in Redis Cluster.
const SLOTS: u16 = 16_384;

/// A node as presented to Redis Cluster clients.
struct ClusterNode {
    id: String,
    host: String,
    port: u16,
    is_self: bool,
    slots: RangeInclusive<u16>,
}

pub(super) async fn cluster(scope: CommandScope, args: Args) -> CommandResult {
    let subcommand = &args[1];
    let rest = &args[2..];
    let server = &scope.server;
    match rest {
        [] if is(subcommand, "slots") => Ok(Reply::Array(nodes(server).iter().map(slots_row).collect())),
        [] if is(subcommand, "shards") => Ok(Reply::Array(nodes(server).iter().map(shard).collect())),
        [] if is(subcommand, "nodes") => Ok(Reply::Text(nodes(server).iter().map(nodes_line).collect())),
        [] if is(subcommand, "myid") => Ok(Reply::bulk_str(&node_id(&server.local.view().info().node))),
        [] if is(subcommand, "info") => {
            let nodes = nodes(server).len();
            let text = format!(
                "cluster_state:ok\r\ncluster_slots_assigned:{SLOTS}\r\ncluster_slots_ok:{SLOTS}\r\ncluster_slots_pfail:0\r\ncluster_slots_fail:0\r\ncluster_known_nodes:{nodes}\r\ncluster_size:{nodes}\r\ncluster_current_epoch:{0}\r\ncluster_my_epoch:{0}\r\n",
                server.local.view().version()
            );
            Ok(Reply::Text(text))
        }
        [key] if is(subcommand, "keyslot") => Ok(Reply::Integer(i64::from(slot(key)))),
        _ => Err(CommandError::err(format!(
            "CLUSTER {} is not supported; the supported subcommands are SLOTS, SHARDS, NODES, INFO, MYID and \
             KEYSLOT. Use `dynamomini cluster` to change membership",
            String::from_utf8_lossy(subcommand).to_uppercase()
        ))),
    }
}

/// Returns the nodes that are up, each with its slots.
fn nodes(server: &Server) -> Vec<ClusterNode> {
    let view = server.local.view();
    let local_name = &view.info().node;
    let address = |quic: &str| {
        let (host, port) = quic.rsplit_once(':')?;
        Some((host.trim_matches(['[', ']']).to_owned(), port.parse::<u16>().ok()?))
    };

    let members: Vec<(NodeName, String, u16)> = view
        .members()
        .iter()
        .filter(|(node, _)| server.local.is_up(**node))
        .filter_map(|(_, member)| address(&member.quic).map(|(host, port)| (member.name.clone(), host, port)))
        .collect();

    let local_port = members.iter().find(|(name, ..)| name == local_name).map_or(0, |(.., port)| *port);
    let port_offset = server.port.wrapping_sub(local_port);
    let count = u32::try_from(members.len()).unwrap_or(1).max(1);

    // Assign slots in name order, so that all nodes compute the same map.
    let mut members = members;
    members.sort();
    let bound = |index: u32| u16::try_from(u32::from(SLOTS) * index / count).unwrap_or(SLOTS);

    let nodes = (0..).zip(members).map(|(index, (name, host, port))| ClusterNode {
        id: node_id(&name),
        host,
        port: port.wrapping_add(port_offset),
        is_self: name == *local_name,
        slots: bound(index)..=bound(index + 1) - 1,
    });
    nodes.collect()
}

/// Returns a stable node ID in Redis's format of 40 hexadecimal digits.
fn node_id(name: &NodeName) -> String {
    let hash = digest::digest(&digest::SHA256, name.as_str().as_bytes());
    hash.as_ref().iter().take(20).map(|byte| format!("{byte:02x}")).collect()
}

fn slots_row(node: &ClusterNode) -> Reply {
    let number = |number: u16| Reply::Integer(i64::from(number));
    let endpoint =
        vec![Reply::bulk_str(&node.host), number(node.port), Reply::bulk_str(&node.id), Reply::Array(Vec::new())];
    Reply::Array(vec![number(*node.slots.start()), number(*node.slots.end()), Reply::Array(endpoint)])
}

fn shard(node: &ClusterNode) -> Reply {
    let number = |number: u16| Reply::Integer(i64::from(number));
    let pair = |name: &str, value: Reply| (Reply::bulk_str(name), value);

    let description = Reply::Map(vec![
        pair("id", Reply::bulk_str(&node.id)),
        pair("port", number(node.port)),
        pair("ip", Reply::bulk_str(&node.host)),
        pair("endpoint", Reply::bulk_str(&node.host)),
        pair("role", Reply::bulk_str("master")),
        pair("replication-offset", Reply::Integer(0)),
        pair("health", Reply::bulk_str("online")),
    ]);

    Reply::Map(vec![
        pair("slots", Reply::Array(vec![number(*node.slots.start()), number(*node.slots.end())])),
        pair("nodes", Reply::Array(vec![description])),
    ])
}

fn nodes_line(node: &ClusterNode) -> String {
    let myself = if node.is_self { "myself," } else { "" };
    let ClusterNode { id, host, port, slots, .. } = node;
    format!("{id} {host}:{port}@{port} {myself}master - 0 0 0 connected {}-{}\n", slots.start(), slots.end())
}

/// Returns a key's slot. If the key has a non-empty hash tag (`{...}`), only the tag is hashed.
fn slot(key: &Bytes) -> u16 {
    let tag = key.iter().position(|byte| *byte == b'{').and_then(|open| {
        let inside = &key[open + 1..];
        let end = inside.iter().position(|byte| *byte == b'}').filter(|end| *end > 0)?;
        Some(&inside[..end])
    });
    crc16(tag.unwrap_or(key)) % SLOTS
}

/// CRC-16/XMODEM.
fn crc16(bytes: &[u8]) -> u16 {
    bytes.iter().fold(0, |crc, byte| {
        (0..8).fold(crc ^ u16::from(*byte) << 8, |crc, _| if crc & 0x8000 == 0 { crc << 1 } else { crc << 1 ^ 0x1021 })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_match_redis() {
        assert_eq!(crc16(b"123456789"), 0x31c3);
        assert_eq!(slot(&Bytes::from("foo")), 12_182);
        assert_eq!(slot(&Bytes::from("a{foo}b")), 12_182);
        assert_eq!(slot(&Bytes::from("{}foo")), crc16(b"{}foo") % SLOTS);
    }
}
