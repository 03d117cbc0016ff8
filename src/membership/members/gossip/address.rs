//! Chooses the gossip address that this node announces.
//!
//! A member record holds an IP address, so the node has to resolve its own name. Many hosts map that name to a loopback
//! address, which is useless to other hosts. The node then announces the address from which it reaches its peers.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use dynamomini_common::env::Backoff;
use dynamomini_transport::link;

use crate::members::gossip::{Gossip, GossipParts};

/// Initial and maximum backoff for resolving the address.
const RESOLVE_MIN: Duration = Duration::from_millis(100);
const RESOLVE_MAX: Duration = Duration::from_secs(5);

/// Returns the address to announce, retrying indefinitely.
pub(super) async fn resolve(parts: &GossipParts, gossip: &Gossip) -> SocketAddr {
    let mut backoff = Backoff::new(RESOLVE_MIN, RESOLVE_MAX);
    let mut rng = gossip.env.rng("gossip/resolve");

    loop {
        match try_resolve(parts, gossip).await {
            Ok(address) => return address,
            Err(error) => {
                tracing::warn!(address = parts.gossip, %error, "failed to resolve advertise.gossip; will retry");
            }
        }

        tokio::time::sleep(backoff.next(&mut rng)).await;
        if gossip.env.is_stopping() {
            std::future::pending::<()>().await;
        }
    }
}

async fn try_resolve(parts: &GossipParts, gossip: &Gossip) -> io::Result<SocketAddr> {
    let bound = parts.socket.local_addr()?;
    let addresses = link::resolve(&parts.gossip).await?;
    let is_private = bound.ip().is_loopback();
    let rank = |address: &SocketAddr| (address.is_ipv4() != bound.is_ipv4(), is_local_only(*address) != is_private);
    let resolved = addresses.into_iter().min_by_key(rank).ok_or_else(|| io::Error::other("the name has no address"))?;
    if !is_local_only(resolved) || is_private {
        return Ok(resolved);
    }
    if !bound.ip().is_unspecified() {
        return Ok(SocketAddr::new(bound.ip(), resolved.port()));
    }

    let view = gossip.views.latest();
    let others = view.members().values().filter(|member| member.name != gossip.name);
    let mut failure = None;
    let mut has_local_peer = false;
    for peer in others.map(|member| &member.quic).chain(&parts.seeds).filter(|peer| **peer != parts.quic) {
        let addresses = link::resolve(peer).await.unwrap_or_else(|error| {
            failure = Some(format!("{peer}: {error}"));
            Vec::new()
        });
        has_local_peer |= addresses.iter().any(|address| is_local_only(*address));
        for address in addresses.into_iter().filter(|address| !is_local_only(*address)) {
            match replacement(resolved, bound, address) {
                Ok(replacement) => return Ok(replacement),
                Err(error) => failure = Some(format!("{peer}: {error}")),
            }
        }
    }

    // The network or the name service may not be up yet.
    match failure.filter(|_| !has_local_peer) {
        Some(cause) => Err(io::Error::other(format!("it is {resolved} here, and no peer has a route ({cause})"))),
        None => Ok(resolved),
    }
}

/// Checks whether an address refers to whichever host uses it.
pub(super) fn is_local_only(address: SocketAddr) -> bool {
    let ip = address.ip().to_canonical();
    ip.is_loopback() || ip.is_unspecified()
}

/// Replaces the IP address of `resolved` with the address from which a socket that is bound to `bound` reaches `peer`.
pub(super) fn replacement(resolved: SocketAddr, bound: SocketAddr, peer: SocketAddr) -> io::Result<SocketAddr> {
    // A socket on the IPv6 wildcard address also serves IPv4.
    let is_dual_stack = bound.ip().is_unspecified() && peer.is_ipv4();
    let socket = UdpSocket::bind((if is_dual_stack { [0_u8; 4].into() } else { bound.ip() }, 0))?;
    // Connecting a UDP socket selects a route, and sends nothing.
    socket.connect(peer)?;
    let announced = SocketAddr::new(socket.local_addr()?.ip(), resolved.port());
    tracing::info!(%resolved, %announced, "other hosts cannot reach advertise.gossip; announcing another address");
    Ok(announced)
}
