//! Gossip settings for an in-process node, with its own loopback socket. Shared through `#[path]`.

use std::sync::Arc;

use dynamomini_membership::members::gossip::GossipParts;
use dynamomini_membership::swim::Config;
use dynamomini_transport::{Datagrams, TlsMaterial, Udp, tls};
use dynamomini_wire::rpc::MemberInfo;

pub(crate) fn on_loopback(config: Config, member: &MemberInfo, material: TlsMaterial) -> GossipParts {
    let socket = Udp::bind("127.0.0.1:0".parse().unwrap()).unwrap();
    GossipParts {
        config,
        seeds: Vec::new(),
        gossip: socket.local_addr().unwrap().to_string(),
        socket: Arc::new(socket),
        quic: member.quic.clone(),
        admin: None,
        zone: member.zone.clone(),
        weight: member.weight,
        material,
        provider: tls::ring_provider(),
        data_dir: None,
    }
}
