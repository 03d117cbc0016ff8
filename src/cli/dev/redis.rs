//! Locates, configures and queries the redis-servers of a dev cluster.
//!
//! The servers listen on Unix sockets in the cluster directory, so they use no ports and other users cannot reach them.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use dynamomini_model::types::NodeName;
use dynamomini_storage::MemoryProbe;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::process::Command;
use tokio::time::{sleep, timeout};

use crate::dev::directory;
use crate::dev::paths::ClusterPaths;
use crate::{limits, provision};

/// The supported executables, in order of preference.
const PROGRAMS: [&str; 2] = ["redis-server", "valkey-server"];
/// The maximum length of a Unix socket path.
const SOCKET_PATH_MAX: usize = 100;
/// The memory of a host whose operating system does not report it.
const ASSUMED_MEMORY: u64 = 8 << 30;
/// The timeout for one command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for `FLUSHALL`, which waits for the disk.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Returns the first supported executable that is installed.
///
/// # Errors
/// Fails with installation instructions if neither redis-server nor valkey-server is installed.
pub(super) async fn find() -> anyhow::Result<&'static str> {
    for program in PROGRAMS {
        let version = Command::new(program).arg("--version").stdin(Stdio::null()).output().await;
        if version.is_ok_and(|output| output.status.success()) {
            return Ok(program);
        }
    }
    Err(anyhow!(
        "redis-server is not installed: run `apt install redis-server` (Debian, Ubuntu), `dnf install valkey` (Fedora) \
         or `brew install redis` (macOS), or use --storage embedded, which needs no external server"
    ))
}

/// Writes the redis-server configuration of a node. `durability` is the value of `storage.durability`.
///
/// # Errors
/// Fails if the socket path is too long.
pub(super) fn configure(
    paths: &ClusterPaths,
    name: &NodeName,
    durability: Option<&str>,
    nodes: usize,
) -> anyhow::Result<()> {
    let dir = paths.redis(name);
    let socket = paths.redis_socket(name);
    let length = OsStr::as_bytes(socket.as_os_str()).len();
    if length > SOCKET_PATH_MAX {
        let path_text = socket.display();
        bail!("{path_text}: {length} bytes is too long for a Unix socket path; choose a shorter directory with --dir");
    }
    std::fs::create_dir_all(&dir)?;
    // The servers share half of the memory. The rest is left for their rewrites and for the nodes.
    let memory = MemoryProbe::system(None).measure().map_or(ASSUMED_MEMORY, |usage| usage.limit);
    let maxmemory_mib = (memory >> 20) / 2 / nodes.max(1) as u64;
    let text = format!(
        "# Written by `dynamomini dev` at each start.\n{}maxmemory {maxmemory_mib}mb\nlogfile {}\n",
        provision::redis_config(name, &socket, &dir, matches!(durability, None | Some("every-batch"))),
        provision::redis_string(&paths.redis_log(name)),
    );
    directory::write_atomically(&paths.redis_config(name), &text)
}

/// Returns whether a server is listening on `socket`. This is checked before starting a server, because two servers
/// that use the same files would corrupt them.
pub(super) async fn is_listening(socket: &Path) -> bool {
    UnixStream::connect(socket).await.is_ok()
}

/// Waits until the server responds to `PING`, which it does only after loading its data.
pub(super) async fn wait_until_serving(socket: &Path) {
    while !send(socket, "PING").await.is_ok_and(|reply| reply.starts_with("+PONG")) {
        sleep(POLL_INTERVAL).await;
    }
}

/// Waits until the server has no other clients, or has exited.
pub(super) async fn wait_until_idle(socket: &Path) {
    while let Ok(reply) = send(socket, "INFO clients").await {
        let clients =
            reply.lines().find_map(|line| line.strip_prefix("connected_clients:")?.trim().parse::<u64>().ok());
        if clients.is_none_or(|clients| clients <= 1) {
            return;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Stops a server whose wrapper process (see the `guard` module) has exited, and waits until the server exits. Sends
/// `SHUTDOWN` over the socket. A signal would be unsafe, because the process ID may have been reused.
pub(super) async fn shut_down(socket: &Path) {
    while is_listening(socket).await {
        // The server exits instead of replying, so an error is expected.
        drop(send(socket, "SHUTDOWN").await);
        sleep(POLL_INTERVAL).await;
    }
}

/// Deletes all data of a server.
pub(super) async fn flush(socket: &Path) -> anyhow::Result<()> {
    let reply =
        send_within(socket, "FLUSHALL", FLUSH_TIMEOUT).await.context("failed to send FLUSHALL to redis-server")?;
    ensure!(reply.starts_with("+OK"), "redis-server rejected FLUSHALL: {}", reply.trim_end());
    Ok(())
}

/// Sends an inline command and returns the reply.
async fn send(socket: &Path, line: &str) -> io::Result<String> {
    send_within(socket, line, COMMAND_TIMEOUT).await
}

async fn send_within(socket: &Path, line: &str, limit: Duration) -> io::Result<String> {
    let exchange = async {
        let mut stream = UnixStream::connect(socket).await?;
        stream.write_all(format!("{line}\r\nQUIT\r\n").as_bytes()).await?;
        let mut reply = String::new();
        stream.take(limits::DEV_REDIS_REPLY_MAX).read_to_string(&mut reply).await?;
        Ok(reply)
    };
    timeout(limit, exchange).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}
