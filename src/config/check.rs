//! Checks a configuration against the host: files, certificates, free ports and a writable data directory.
//!
//! Ports are bound and then released, so another process may still take one between the check and startup.

use std::fs::OpenOptions;
use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::config::node;
use crate::config::settle::Settled;
use crate::net::certs::verify;
use crate::net::certs::verify::Expected;

/// Checks a node's settings against the host, skipping settings that have no value.
pub(crate) fn node(settled: &mut Settled, ports: bool, now_ms: u64) {
    let expected = settled.parsed("node.name").map_or(Expected::AnyNode, Expected::Node);
    certificate(settled, &expected, now_ms);

    if let Some(folder) = settled.path("node.data_dir")
        && let Err(error) = writable(&folder)
    {
        let what = format!("{} cannot be written: {error}", folder.display());
        if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) {
            settled.report_transient("node.data_dir", what, "make room there");
        } else {
            settled.report(
                "node.data_dir",
                what,
                "let the user that runs the node write there, or name another folder",
            );
        }
    }

    if let Some(users) = settled.path("redis.users").filter(|_| settled.text("listen.redis").is_some())
        && let Ok(false) = users.try_exists()
    {
        let what = format!("there is no file {}", users.display());
        settled.report_transient("redis.users", what, "correct the path, or make the file");
    }

    if ports {
        // Hold every socket until the end, so that two settings with the same address cannot both succeed.
        let quic = udp(settled, "listen.quic");
        let gossip = udp(settled, "listen.gossip");
        let admin = tcp(settled, "listen.admin");
        let redis = tcp(settled, "listen.redis");
        drop((quic, gossip, admin, redis));
    }
}

/// Checks a client's settings against the host, skipping settings that have no value.
pub(crate) fn client(settled: &mut Settled, now_ms: u64) {
    certificate(settled, &Expected::ClientOrAdmin, now_ms);
}

fn certificate(settled: &mut Settled, expected: &Expected, now_ms: u64) {
    let Some(tls) = node::tls(settled) else { return };
    for fault in verify::check(&tls, expected, now_ms) {
        if fault.transient {
            settled.report_transient(fault.key, fault.what, fault.fix);
        } else {
            settled.report(fault.key, fault.what, fault.fix);
        }
    }
}

fn udp(settled: &mut Settled, key: &str) -> Option<UdpSocket> {
    let address: SocketAddr = settled.parsed(key)?;
    // A clash between two settings has already been reported, with a more useful message than a bind error.
    if settled.problems.iter().any(|problem| problem.key == key) {
        return None;
    }
    UdpSocket::bind(address).map_err(|error| bind_failed(settled, key, "UDP", address, &error)).ok()
}

fn tcp(settled: &mut Settled, key: &str) -> Option<TcpListener> {
    let address: SocketAddr = settled.parsed(key)?;
    TcpListener::bind(address).map_err(|error| bind_failed(settled, key, "TCP", address, &error)).ok()
}

fn bind_failed(settled: &mut Settled, key: &str, protocol: &str, address: SocketAddr, error: &std::io::Error) {
    let (what, fix) = match error.kind() {
        ErrorKind::AddrInUse => (
            format!("{protocol} port {address} is in use"),
            "stop the program that holds it (a node that runs already? `config check --skip-ports` is for that), or choose another port",
        ),
        // Transient: the network may come up late, or a floating address may move to this host.
        ErrorKind::AddrNotAvailable => {
            let what = format!("{} is not an address of this host", address.ip());
            return settled.report_transient(key, what, "use 0.0.0.0, [::], or an address it has");
        }
        ErrorKind::PermissionDenied => {
            (format!("{protocol} port {address} needs privileges"), "choose a port from 1024 up")
        }
        _ => (format!("{protocol} port {address} cannot be used: {error}"), "choose another address or port"),
    };
    settled.report(key, what, fix);
}

/// Creates and removes a probe file in `folder`, or in its nearest existing ancestor. The directory itself is not
/// created, because the check may run as a different user than the node.
fn writable(folder: &Path) -> std::io::Result<()> {
    let mut existing = folder;
    while !existing.exists() {
        existing = match existing.parent() {
            Some(parent) if !parent.as_os_str().is_empty() => parent,
            _ => Path::new("."),
        };
    }

    if !existing.is_dir() {
        return Err(std::io::Error::new(ErrorKind::NotADirectory, format!("{} is not a folder", existing.display())));
    }

    static PROBES: AtomicU64 = AtomicU64::new(0);
    let number = PROBES.fetch_add(1, Ordering::Relaxed);
    let probe = existing.join(format!(".dynamomini-check-{}-{number}", std::process::id()));
    OpenOptions::new().write(true).create_new(true).open(&probe)?;
    std::fs::remove_file(&probe)
}
