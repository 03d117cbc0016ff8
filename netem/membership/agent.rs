//! Configures, starts and queries the programs under test.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use crate::net::{address, inside};

/// Timeout for connecting to the admin listener, and for each read.
const HTTP_TIMEOUT: Duration = Duration::from_millis(500);

/// The program under test.
#[derive(Clone)]
pub(crate) enum Program {
    /// The `dynamomini` binary at this path.
    DynamoMini(PathBuf),
    /// Serf, for comparison, with its LAN profile and no encryption.
    Serf,
}

/// The way in which a member discovers the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Discovery {
    /// The configuration lists all members.
    Listed,
    /// The configuration has the first member as its only seed.
    Seed,
}

impl Program {
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::DynamoMini(_) => "dynamomini",
            Self::Serf => "serf",
        }
    }

    /// Returns whether a member can be queried over HTTP for its view of the membership. Without such an endpoint, the
    /// view can only be inferred from the member's log.
    pub(crate) fn has_status_endpoint(&self) -> bool {
        matches!(self, Self::DynamoMini(_))
    }

    /// Creates the certificates that the members need.
    pub(crate) fn prepare(&self, dir: &Path, members: usize) -> Result<(), String> {
        let Self::DynamoMini(program) = self else { return Ok(()) };
        let certs = |arguments: &[&str]| -> Result<(), String> {
            let mut command = Command::new(program);
            command.args(["certs", "--dir"]).arg(dir.join("certs")).args(arguments);
            let output = command.output().map_err(|error| format!("{}: {error}", program.display()))?;
            let stderr = String::from_utf8_lossy(&output.stderr);
            if output.status.success() { Ok(()) } else { Err(format!("{command:?}: {stderr}")) }
        };
        certs(&["init", "--name", "lab"])?;
        (0..members).try_for_each(|member| certs(&["node", &format!("n{}", member + 1)]))
    }

    /// Returns the command that runs a member, and writes the member's configuration file.
    pub(crate) fn command(
        &self,
        dir: &Path,
        member: usize,
        members: usize,
        discovery: Discovery,
    ) -> Result<Command, String> {
        let name = format!("n{}", member + 1);
        let mut command;
        match self {
            Self::DynamoMini(program) => {
                let file = dir.join(format!("{name}.toml"));
                let text = settings(dir, member, members, discovery);
                std::fs::write(&file, text).map_err(|error| format!("{}: {error}", file.display()))?;
                command = inside(member, &program.to_string_lossy());
                command.args(["node", "--config"]).arg(file);
            }
            Self::Serf => {
                command = inside(member, "serf");
                command.args(["agent", "-profile=lan", "-log-level=info", "-retry-interval=1s"]);
                command.args([format!("-node={name}"), format!("-bind={}:7946", address(member))]);
                let others = (0..members).filter(|other| *other != member);
                command.args(others.take(2).map(|other| format!("-retry-join={}:7946", address(other))));
            }
        }
        command.stdin(Stdio::null());
        Ok(command)
    }
}

fn settings(dir: &Path, member: usize, members: usize, discovery: Discovery) -> String {
    let (name, dir) = (format!("n{}", member + 1), dir.display());
    let ip = address(member);
    let seeds =
        if discovery == Discovery::Seed { format!("seeds = [\"{}:7400\"]\n", address(0)) } else { String::new() };
    let mut text = format!(
        "[cluster]\nname = \"lab\"\npartitions = 1024\n{seeds}[node]\nname = \"{name}\"\ndata_dir = \"{dir}/{name}\"\n\
         [listen]\nquic = \"{ip}:7400\"\ngossip = \"{ip}:7401\"\nadmin = \"{ip}:7402\"\n[storage]\nengine = \"memory\"\n\
         [tls]\nca = \"{dir}/certs/ca.crt\"\ncert = \"{dir}/certs/{name}.crt\"\nkey = \"{dir}/certs/{name}.key\"\n"
    );
    for other in (0..members).filter(|_| discovery == Discovery::Listed) {
        text += &format!("[[members]]\nname = \"n{}\"\nquic = \"{}:7400\"\n", other + 1, address(other));
        text += &format!("gossip = \"{}:7401\"\n", address(other));
    }
    text
}

/// Returns the number of members that a DynamoMini node considers alive, including itself, or `None` if the node does
/// not respond.
pub(crate) fn alive_count(member: usize) -> Option<usize> {
    let to = format!("{}:7402", address(member)).parse().ok()?;
    let mut stream = TcpStream::connect_timeout(&to, HTTP_TIMEOUT).ok()?;
    stream.set_read_timeout(Some(HTTP_TIMEOUT)).ok()?;
    stream.write_all(b"GET /status HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").ok()?;
    let mut response = String::new();
    stream.read_to_string(&mut response).ok()?;
    // The status contains, for example, `"gossip":"15/16 alive"`.
    let (before, _) = response.split_once(" alive\"")?;
    let (_, alive) = before.rsplit_once('"')?;
    alive.split_once('/')?.0.parse().ok()
}
