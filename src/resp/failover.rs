//! Chooses the node that Sentinel clients use as their master, and tells them when it changes.
//!
//! Every node serves every key, so the choice needs no election, and a wrong choice is harmless. Each node names the
//! first listener of its site that is up. The nodes then agree, and any of them can announce a failure of that listener.

use std::time::Duration;

use crate::common::env::pause;
use crate::node::{LocalClient, Subscribers};
use crate::resp::subscriptions::Registry;
use crate::resp::topology::{Address, Shard, Topology};
use crate::wire::blob::Blob;
use crate::wire::pubsub::{ChannelKind, Message};

/// The interval at which a node checks whether the master has changed.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The number of consecutive checks after which a change is announced. A node counts as down for a second after one late
/// response, which is no reason to make clients reconnect.
const CHECKS_TO_SWITCH: u32 = 4;
/// The channel on which a Sentinel announces a new master.
const SWITCH_CHANNEL: &[u8] = b"+switch-master";

/// Returns the master among the listeners that are up. A node that is not ready may be cut off from the others, so it
/// names no master, and its clients ask the next node.
pub(super) fn master<'a>(listeners: &'a [Shard], local: &LocalClient) -> Option<&'a Shard> {
    listeners.first().filter(|_| local.is_ready())
}

/// Sends `+switch-master` to this node's own subscribers whenever the master changes. It never returns.
pub(super) async fn announce_changes(name: &str, topology: &Topology, local: &LocalClient, subscribers: &Registry) {
    let mut announced: Option<Address> = None;
    let mut differing_checks = 0;
    loop {
        let listeners = topology.known_shards(local).await;
        let new = master(&listeners, local).map(|shard| &shard.address).filter(|new| announced.as_ref() != Some(new));
        differing_checks = if new.is_some() { differing_checks + 1 } else { 0 };
        if let Some(new) = new.filter(|_| announced.is_none() || differing_checks >= CHECKS_TO_SWITCH)
            && let Some(old) = announced.replace(new.clone())
        {
            let event = format!("{name} {} {} {} {}", old.host, old.port, new.host, new.port);
            let (channel, payload) = (Blob::copy(SWITCH_CHANNEL), Blob(event.into()));
            subscribers.deliver(&Message { kind: ChannelKind::Plain, channel, payload });
        }
        pause(CHECK_INTERVAL).await;
    }
}
