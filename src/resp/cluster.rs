//! The `CLUSTER` command, which presents the slot map of [`crate::topology`] in Redis's formats.

use data_encoding::HEXLOWER;
use dynamomini_commands::args::{Args, is};
use dynamomini_commands::reply::{CommandError, CommandResult, Reply};
use dynamomini_model::types::NodeName;
use ring::digest;

use crate::atomic_request::is_atomic;
use crate::limitation;
use crate::scope::CommandScope;
use crate::topology::{Address, Mode, SLOTS, Shard, slot};

/// A master with the nodes that clients can fall back on.
struct Group {
    master: Shard,
    replicas: Vec<Shard>,
}

impl Group {
    fn nodes(&self) -> impl Iterator<Item = &Shard> {
        std::iter::once(&self.master).chain(&self.replicas)
    }
}

/// Divides the listeners into masters and replicas. A cluster client combines the scans and counts of all masters, so
/// there is only one master unless each node covers only its own slots.
fn group(shards: Vec<Shard>, mode: Mode) -> Vec<Group> {
    let mut shards = shards.into_iter();
    if mode == Mode::Cluster {
        return shards.map(|master| Group { master, replicas: Vec::new() }).collect();
    }
    let master = shards.next().map(|first| Shard { slots: 0..SLOTS, ..first });
    Vec::from_iter(master.map(|master| Group { master, replicas: shards.collect() }))
}

pub(super) async fn cluster(scope: CommandScope, args: Args) -> CommandResult {
    let server = &scope.server;
    let mode = server.settings.mode;
    let library = limitation::cluster_detecting_library(&scope.state).filter(|_| mode == Mode::Mixed);
    // In cluster mode, such a library rejects the other databases and the commands on several keys that an atomic
    // namespace supports.
    if mode == Mode::Standalone || library.is_some() && is_atomic(server, server.database(0)) {
        // Client libraries recognize a standalone server by this text.
        return Err(CommandError::from_static("ERR This instance has cluster support disabled"));
    }
    // In an ordinary namespace, no reply suits every application of such a library: an error would take failover away
    // from those that work as cluster clients, and rueidis fails to start after an error if it was given several addresses.
    if let Some(library) = library {
        let subject = format!("{library} switched to cluster mode");
        server.report_limitation(&scope.state, &subject, limitation::CLUSTER_DETECTED);
    }

    let subcommand = &args[1];
    let groups = async { group(server.topology.shards(&server.local).await, mode) };
    match &args[2..] {
        [] if is(subcommand, "slots") => Ok(Reply::Array(groups.await.iter().map(slots_row).collect())),
        [] if is(subcommand, "shards") => Ok(Reply::Array(groups.await.iter().map(shards_row).collect())),
        [] if is(subcommand, "nodes") => Ok(Reply::Text(groups.await.iter().map(nodes_lines).collect())),
        [] if is(subcommand, "myid") => Ok(Reply::bulk_str(&node_id(&server.local.view().info().node))),
        [] if is(subcommand, "info") => {
            let groups = groups.await;
            let masters = groups.len();
            let nodes: usize = groups.iter().map(|group| group.nodes().count()).sum();
            let text = format!(
                "cluster_state:ok\r\ncluster_slots_assigned:{SLOTS}\r\ncluster_slots_ok:{SLOTS}\r\ncluster_slots_pfail:0\r\ncluster_slots_fail:0\r\ncluster_known_nodes:{nodes}\r\ncluster_size:{masters}\r\ncluster_current_epoch:{0}\r\ncluster_my_epoch:{0}\r\n",
                server.local.view().version()
            );
            Ok(Reply::Text(text))
        }
        [key] if is(subcommand, "keyslot") => Ok(Reply::Integer(i64::from(slot(key)))),
        _ => {
            let name = format!("CLUSTER {}", limitation::command_name(subcommand));
            server.report_limitation(&scope.state, &name, limitation::UNKNOWN_COMMAND);
            Err(CommandError::err(format!(
                "{name} is not supported; the supported subcommands are SLOTS, SHARDS, NODES, INFO, MYID and \
                 KEYSLOT. Use `dynamomini cluster` to change membership"
            )))
        }
    }
}

/// Returns a stable node ID in Redis's format of 40 hexadecimal digits.
pub(super) fn node_id(name: &NodeName) -> String {
    let hash = digest::digest(&digest::SHA256, name.as_str().as_bytes());
    HEXLOWER.encode(&hash.as_ref()[..20])
}

fn number(number: u16) -> Reply {
    Reply::Integer(i64::from(number))
}

fn slots_row(group: &Group) -> Reply {
    let slots = &group.master.slots;
    let mut row = vec![number(slots.start), number(slots.end - 1)];
    for Shard { name, address: Address { host, port }, .. } in group.nodes() {
        let id = Reply::bulk_str(&node_id(name));
        row.push(Reply::Array(vec![Reply::bulk_str(host), number(*port), id, Reply::Array(Vec::new())]));
    }
    Reply::Array(row)
}

fn shards_row(group: &Group) -> Reply {
    let pair = |name: &str, value: Reply| (Reply::bulk_str(name), value);
    let describe = |Shard { name, address: Address { host, port }, .. }: &Shard| {
        Reply::Map(vec![
            pair("id", Reply::bulk_str(&node_id(name))),
            pair("port", number(*port)),
            pair("ip", Reply::bulk_str(host)),
            pair("endpoint", Reply::bulk_str(host)),
            pair("role", Reply::bulk_str(if *name == group.master.name { "master" } else { "replica" })),
            pair("replication-offset", Reply::Integer(0)),
            pair("health", Reply::bulk_str("online")),
        ])
    };

    let slots = &group.master.slots;
    Reply::Map(vec![
        pair("slots", Reply::Array(vec![number(slots.start), number(slots.end - 1)])),
        pair("nodes", Reply::Array(group.nodes().map(describe).collect())),
    ])
}

fn nodes_lines(group: &Group) -> String {
    let Shard { name: master, slots, .. } = &group.master;
    let line = |Shard { name, address: Address { host, port }, is_self, .. }: &Shard| {
        let myself = if *is_self { "myself," } else { "" };
        let role = match name == master {
            true => format!("master - 0 0 0 connected {}-{}", slots.start, slots.end - 1),
            false => format!("slave {} 0 0 0 connected", node_id(master)),
        };
        format!("{} {host}:{port}@{port} {myself}{role}\n", node_id(name))
    };
    group.nodes().map(line).collect()
}
