//! Checks a configuration against the host: files, certificates, free ports and a writable data directory.
//!
//! Ports are bound and then released, so another process may still take one between the check and startup.

use std::fs::OpenOptions;
use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use dynamomini_transport::TlsMaterial;
use dynamomini_transport::certs::verify::ExpectedIdentity;
use dynamomini_transport::certs::{files, verify};

use crate::merge::MergedSettings;
use crate::{HostChecks, node};

/// Checks a node's settings against the host, skipping settings that have no value.
pub(crate) fn node(merged: &mut MergedSettings, checks: HostChecks, now_ms: u64) {
    let expected = merged.parsed("node.name").map_or(ExpectedIdentity::AnyNode, ExpectedIdentity::Node);
    certificate(merged, &expected, now_ms);
    revocation_lists(merged);
    redis_certificate(merged);

    if checks != HostChecks::Files
        && let Some(dir) = merged.path("node.data_dir")
        && let Err(error) = check_writable(&dir)
    {
        let message = format!("{} is not writable: {error}", dir.display());
        if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) {
            merged.report_transient("node.data_dir", message, "free up disk space");
        } else {
            merged.report("node.data_dir", message, "give the node's user write access, or choose another directory");
        }
    }

    if let Some(users) = merged.path("redis.users").filter(|_| merged.text("listen.redis").is_some())
        && let Ok(false) = users.try_exists()
    {
        let message = format!("file {} does not exist", users.display());
        merged.report_transient("redis.users", message, "correct the path, or create the file");
    }

    if checks == HostChecks::All {
        // Keep every socket open until all are bound, so that the check fails if two settings have the same address.
        let quic = udp(merged, "listen.quic");
        let gossip = udp(merged, "listen.gossip");
        let admin = tcp(merged, "listen.admin");
        let redis = tcp(merged, "listen.redis");
        drop((quic, gossip, admin, redis));
    }
}

/// Checks a client's settings against the host, skipping settings that have no value.
pub(crate) fn client(merged: &mut MergedSettings, now_ms: u64) {
    certificate(merged, &ExpectedIdentity::ClientOrAdmin, now_ms);
}

fn certificate(merged: &mut MergedSettings, expected: &ExpectedIdentity, now_ms: u64) {
    let Some(tls) = node::tls(merged) else { return };
    for finding in verify::check(&tls, expected, now_ms) {
        if finding.transient {
            merged.report_transient(finding.key, finding.message, finding.fix);
        } else {
            merged.report(finding.key, finding.message, finding.fix);
        }
    }
}

fn revocation_lists(merged: &mut MergedSettings) {
    let Some(path) = merged.path("tls.crl") else { return };
    // Problems with the certificates have already been reported.
    let Some(Ok(material)) = node::tls(merged).as_ref().map(TlsMaterial::load) else { return };
    match material.with_crl_file(&path) {
        Ok(_) => {}
        Err(error) if path.exists() => merged.report("tls.crl", error.to_string(), "fetch a current CRL from the CA"),
        Err(error) => merged.report_transient("tls.crl", error.to_string(), "correct the path, or create the file"),
    }
}

/// Checks that the files of the Redis listener's certificate are readable, and that the key is private.
fn redis_certificate(merged: &mut MergedSettings) {
    if merged.get("listen.redis").is_none() {
        return;
    }
    if let Some(Err(unusable)) = merged.path("redis.tls_cert").map(|path| files::read_public(&path)) {
        merged.report_file("redis.tls_cert", unusable);
    }
    if let Some(Err(unusable)) = merged.path("redis.tls_key").map(|path| files::read_private(&path)) {
        merged.report_file("redis.tls_key", unusable);
    }
}

fn udp(merged: &mut MergedSettings, key: &str) -> Option<UdpSocket> {
    let address: SocketAddr = merged.parsed(key)?;
    // A clash between two settings has already been reported, with a more useful message than a bind error.
    if merged.problems.iter().any(|problem| problem.key == key) {
        return None;
    }
    UdpSocket::bind(address).map_err(|error| bind_failed(merged, key, "UDP", address, &error)).ok()
}

fn tcp(merged: &mut MergedSettings, key: &str) -> Option<TcpListener> {
    let address: SocketAddr = merged.parsed(key)?;
    TcpListener::bind(address).map_err(|error| bind_failed(merged, key, "TCP", address, &error)).ok()
}

fn bind_failed(merged: &mut MergedSettings, key: &str, protocol: &str, address: SocketAddr, error: &std::io::Error) {
    let (message, fix) = match error.kind() {
        ErrorKind::AddrInUse => (
            format!("{protocol} port {address} is in use"),
            "stop the process that uses it or choose another port; if the node is already running, use `config \
             check --skip-ports`",
        ),
        // Transient: the network may come up late, or a floating address may move to this host.
        ErrorKind::AddrNotAvailable => {
            let message = format!("{} is not an address of this host", address.ip());
            return merged.report_transient(key, message, "use 0.0.0.0, [::], or one of this host's addresses");
        }
        ErrorKind::PermissionDenied => {
            (format!("{protocol} port {address} needs privileges"), "choose port 1024 or higher")
        }
        _ => (format!("{protocol} port {address} cannot be used: {error}"), "choose another address or port"),
    };
    merged.report(key, message, fix);
}

/// Creates and removes a probe file in `dir`, or in its nearest existing ancestor. The directory itself is not
/// created, because the check may run as a different user than the node.
fn check_writable(dir: &Path) -> std::io::Result<()> {
    let mut existing = dir;
    while !existing.exists() {
        existing = match existing.parent() {
            Some(parent) if !parent.as_os_str().is_empty() => parent,
            _ => Path::new("."),
        };
    }

    if !existing.is_dir() {
        return Err(std::io::Error::new(
            ErrorKind::NotADirectory,
            format!("{} is not a directory", existing.display()),
        ));
    }

    static PROBES: AtomicU64 = AtomicU64::new(0);
    let number = PROBES.fetch_add(1, Ordering::Relaxed);
    let probe = existing.join(format!(".dynamomini-check-{}-{number}", std::process::id()));
    OpenOptions::new().write(true).create_new(true).open(&probe)?;
    std::fs::remove_file(&probe)
}
