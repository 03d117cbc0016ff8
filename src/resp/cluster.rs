//! The cluster as clients of Redis Cluster want it: 16 384 slots, dealt out evenly to the nodes that answer. Every node
//! serves every key, so a client that goes by this needs no redirection, and one that is wrong loses nothing.
//!
//! Where the others listen is not told by them: at the same distance from their QUIC port as here.

use std::ops::RangeInclusive;

use bytes::Bytes;
use ring::digest;

use crate::model::types::NodeName;
use crate::resp::parse::Words;
use crate::resp::reply::{Answer, Refusal, Reply};
use crate::resp::scope::CommandScope;
use crate::resp::server::Server;
use crate::resp::words::is;

/// How many slots there are.
const SLOTS: u16 = 16_384;

/// A node as such clients see it.
struct Seen {
    id: String,
    host: String,
    port: u16,
    is_self: bool,
    slots: RangeInclusive<u16>,
}

pub(super) async fn cluster(scope: CommandScope, words: Words) -> Answer {
    let what = &words[1];
    let rest = &words[2..];
    let server = &scope.server;
    match rest {
        [] if is(what, "slots") => Ok(Reply::Array(nodes(server).iter().map(slots_row).collect())),
        [] if is(what, "shards") => Ok(Reply::Array(nodes(server).iter().map(shard).collect())),
        [] if is(what, "nodes") => Ok(Reply::Text(nodes(server).iter().map(line).collect())),
        [] if is(what, "myid") => Ok(Reply::word(&id(&server.local.view().info().node))),
        [] if is(what, "info") => {
            let nodes = nodes(server).len();
            let text = format!(
                "cluster_state:ok\r\ncluster_slots_assigned:{SLOTS}\r\ncluster_slots_ok:{SLOTS}\r\ncluster_slots_pfail:0\r\ncluster_slots_fail:0\r\ncluster_known_nodes:{nodes}\r\ncluster_size:{nodes}\r\ncluster_current_epoch:{0}\r\ncluster_my_epoch:{0}\r\n",
                server.local.view().version()
            );
            Ok(Reply::Text(text))
        }
        [key] if is(what, "keyslot") => Ok(Reply::Integer(i64::from(slot(key)))),
        _ => Err(Refusal::err(format!(
            "CLUSTER {} is not known here: there are SLOTS, SHARDS, NODES, INFO, MYID and KEYSLOT; members are changed by `dynamomini cluster`",
            String::from_utf8_lossy(what).to_uppercase()
        ))),
    }
}

/// The nodes that answer, each with its slots.
fn nodes(server: &Server) -> Vec<Seen> {
    let view = server.local.view();
    let own = &view.info().node;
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

    let own_port = members.iter().find(|(name, ..)| name == own).map_or(0, |(.., port)| *port);
    let distance = server.port.wrapping_sub(own_port);
    let count = u32::try_from(members.len()).unwrap_or(1).max(1);

    // Slots are dealt out in the order of names, which all nodes know alike.
    let mut members = members;
    members.sort();
    let bound = |at: u32| u16::try_from(u32::from(SLOTS) * at / count).unwrap_or(SLOTS);

    let seen = (0..).zip(members).map(|(at, (name, host, port))| Seen {
        id: id(&name),
        host,
        port: port.wrapping_add(distance),
        is_self: name == *own,
        slots: bound(at)..=bound(at + 1) - 1,
    });
    seen.collect()
}

/// Forty hexadecimal digits, as such clients expect, that stay the same for a node.
fn id(name: &NodeName) -> String {
    let hash = digest::digest(&digest::SHA256, name.as_str().as_bytes());
    hash.as_ref().iter().take(20).map(|byte| format!("{byte:02x}")).collect()
}

fn slots_row(node: &Seen) -> Reply {
    let number = |number: u16| Reply::Integer(i64::from(number));
    let place = vec![Reply::word(&node.host), number(node.port), Reply::word(&node.id), Reply::Array(Vec::new())];
    Reply::Array(vec![number(*node.slots.start()), number(*node.slots.end()), Reply::Array(place)])
}

fn shard(node: &Seen) -> Reply {
    let number = |number: u16| Reply::Integer(i64::from(number));
    let pair = |name: &str, value: Reply| (Reply::word(name), value);

    let about = Reply::Map(vec![
        pair("id", Reply::word(&node.id)),
        pair("port", number(node.port)),
        pair("ip", Reply::word(&node.host)),
        pair("endpoint", Reply::word(&node.host)),
        pair("role", Reply::word("master")),
        pair("replication-offset", Reply::Integer(0)),
        pair("health", Reply::word("online")),
    ]);

    Reply::Map(vec![
        pair("slots", Reply::Array(vec![number(*node.slots.start()), number(*node.slots.end())])),
        pair("nodes", Reply::Array(vec![about])),
    ])
}

fn line(node: &Seen) -> String {
    let myself = if node.is_self { "myself," } else { "" };
    let Seen { id, host, port, slots, .. } = node;
    format!("{id} {host}:{port}@{port} {myself}master - 0 0 0 connected {}-{}\n", slots.start(), slots.end())
}

/// The slot of a key: of what is between its first braces, if there is anything, else of all of it.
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
    fn keys_have_the_slots_that_redis_gives_them() {
        assert_eq!(crc16(b"123456789"), 0x31c3);
        assert_eq!(slot(&Bytes::from("foo")), 12_182);
        assert_eq!(slot(&Bytes::from("a{foo}b")), 12_182);
        assert_eq!(slot(&Bytes::from("{}foo")), crc16(b"{}foo") % SLOTS);
    }
}
