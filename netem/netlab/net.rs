//! The lab's network, which has one network namespace per host. The namespaces are connected by one of two backends:
//! the kernel's netem or the user-space emulator. The nodes' names and addresses do not depend on the backend.
//!
//! With the emulator, a node's `eth0` is a TUN device that the emulator holds. With the kernel backend, it is a veth
//! device on a bridge. The caller chooses the backend, and there is no fallback from one to the other.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use crate::actions::Action;
use crate::control::ControlClient;
use crate::emulator::Report;
use crate::groups::{Hosts, NodeSet};
use crate::{emulator, groups, kernel, shell};

/// Timeout for a request to the emulator.
const EMULATOR_TIMEOUT: Duration = Duration::from_secs(10);
/// Amount added to the last byte of a node's address each time the `move` action gives the node a new address.
const ADDRESS_STEP: usize = 32;
/// Maximum number of nodes. With more nodes, the emulator's report might not fit into one datagram, and the new address
/// of a moved node could collide with the address of another node.
pub(crate) const NODES_MAX: usize = 24;
/// The error for a parameter that the kernel backend lacks.
pub(crate) const NEEDS_EMULATOR: &str =
    "the kernel's netem has no `burst` or `codel`: start the lab with --links emulator";

/// The mechanism that shapes the links.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Backend {
    /// The kernel's netem, on veth devices attached to a bridge.
    Kernel,
    /// The built-in emulator, on TUN devices.
    Emulator,
}

impl Backend {
    /// Selects the kernel backend if a netem qdisc can be added to the loopback device, and the emulator otherwise.
    pub(crate) fn detect() -> Self {
        let probe = shell::tc("qdisc add dev lo root netem delay 1ms\nqdisc del dev lo root\n");
        if probe.is_ok() { Self::Kernel } else { Self::Emulator }
    }
}

enum Links {
    Kernel,
    Emulator { control: ControlClient, _process: Process },
}

/// A child process that is killed on drop.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        // Killing fails if the process has already exited. It must be reaped in either case.
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

/// A lab's network.
pub(crate) struct Net {
    hosts: Hosts,
    links: Links,
    /// Number of times that each node has changed its address.
    moves: Vec<usize>,
    cuts: BTreeSet<(usize, usize)>,
    specs: BTreeMap<(usize, usize), String>,
    /// The drop counter of each node's device when the counters were last reset.
    dropped: Vec<u64>,
    hosts_file: PathBuf,
    ipv6: bool,
}

/// The link statistics of a lab.
#[derive(Debug, Clone, serde::Serialize)]
pub(crate) struct LinkStats {
    /// `None` with the kernel backend, whose counters are shown by `tc -s qdisc`.
    pub(crate) emulator: Option<Report>,
    /// Packets that were dropped for a reason other than the configured impairment, such as a full device queue. A run
    /// is valid only if this count is zero.
    pub(crate) unmodelled: u64,
}

/// Returns a command that runs in a node's namespace.
pub(crate) fn inside(node: usize, program: &Path) -> Command {
    let mut command = Command::new("ip");
    command.args(["netns", "exec", &groups::name(node)]).arg(program);
    command
}

impl Net {
    /// Creates the namespaces with unimpaired links. The hosts file and the control socket are placed in `dir`. If
    /// `ipv6` is set, node names resolve to IPv6 addresses.
    ///
    /// # Errors
    /// Fails if a namespace, a device or a file cannot be created.
    pub(crate) fn new(hosts: Hosts, backend: Backend, dir: &Path, seed: u64, ipv6: bool) -> Result<Self, String> {
        let with_path = |error: std::io::Error| format!("{}: {error}", dir.display());
        std::fs::create_dir_all("/run/netns").map_err(with_path)?;
        let hosts_file = dir.join("hosts");
        std::fs::write(&hosts_file, "").map_err(with_path)?;
        let hosts_path = hosts_file.display().to_string();
        shell::run("mount", &["--bind", &hosts_path, "/etc/hosts"])?;
        let names: String = (0..hosts.count()).map(|host| format!("netns add {}\n", hosts.name(host))).collect();
        shell::ip(None, &format!("link set lo up\n{names}"))?;
        let links = match backend {
            Backend::Kernel => {
                kernel::create_links(hosts)?;
                Links::Kernel
            }
            Backend::Emulator => start_emulator(hosts, seed, dir)?,
        };
        let (moves, dropped) = (vec![0; hosts.count()], vec![0; hosts.count()]);
        let (cuts, specs) = (BTreeSet::new(), BTreeMap::new());
        let mut net = Self { hosts, links, moves, cuts, specs, dropped, hosts_file, ipv6 };
        (0..hosts.count()).try_for_each(|node| net.assign_addresses(node, None))?;
        Ok(net)
    }

    pub(crate) fn hosts(&self) -> Hosts {
        self.hosts
    }

    /// Returns a node's IPv4 and IPv6 addresses.
    pub(crate) fn addresses(&self, node: usize) -> [String; 2] {
        addresses(node, self.moves[node])
    }

    /// Assigns a node's current addresses to its network device. `before` holds the node's previous addresses, which
    /// are removed.
    fn assign_addresses(&mut self, node: usize, before: Option<[String; 2]>) -> Result<(), String> {
        let name = self.hosts.name(node);
        let [ipv4, ipv6] = self.addresses(node);
        let mut lines = String::new();
        // Remove the old addresses first, because deleting a primary address also deletes its secondary addresses.
        for old in before.iter().flatten() {
            let length = if old.contains(':') { 64 } else { 24 };
            writeln!(lines, "addr del {old}/{length} dev eth0").map_err(|error| error.to_string())?;
        }
        lines += &format!("addr add {ipv4}/24 dev eth0\naddr add {ipv6}/64 dev eth0 nodad\n");
        shell::ip(Some(&name), &lines)?;
        match &self.links {
            Links::Kernel => kernel::register_addresses(node, self.hosts, &[ipv4, ipv6])?,
            Links::Emulator { control, .. } => {
                let mut commands = format!("assign {ipv4} {name}\nassign {ipv6} {name}\n");
                commands.extend(before.iter().flatten().map(|old| format!("unassign {old}\n")));
                control.call(&commands)?;
            }
        }
        self.write_hosts_file()
    }

    /// Writes the hosts file that resolves node names.
    fn write_hosts_file(&self) -> Result<(), String> {
        let mut text = String::from("127.0.0.1 localhost\n::1 localhost\n");
        for node in 0..self.hosts.count() {
            let address = &self.addresses(node)[usize::from(self.ipv6)];
            writeln!(text, "{address} {}", self.hosts.name(node)).map_err(|error| error.to_string())?;
        }
        std::fs::write(&self.hosts_file, text).map_err(|error| format!("{}: {error}", self.hosts_file.display()))
    }

    /// Executes an action that concerns links, and ignores all other actions.
    ///
    /// # Errors
    /// Fails if `tc` or the emulator rejects the change.
    pub(crate) fn perform(&mut self, action: &Action) -> Result<(), String> {
        if matches!(self.links, Links::Kernel) && action.needs_emulator() {
            return Err(NEEDS_EMULATOR.to_owned());
        }
        match action {
            Action::Shape(directions) => {
                let changed = directions.iter().map(|(from, to, spec)| ((*from, *to), spec.clone()));
                self.specs.extend(changed);
                self.shape(&directions.iter().map(|(from, to, _)| (*from, *to)).collect())
            }
            Action::Partition(cuts) => self.cut(cuts.clone()),
            Action::Cut(cuts) => self.cut(&self.cuts | cuts),
            Action::Heal => self.cut(BTreeSet::new()),
            Action::Clear => {
                self.cut(BTreeSet::new())?;
                let shaped = std::mem::take(&mut self.specs).into_keys().collect();
                self.shape(&shaped)
            }
            Action::Note(_) | Action::End | Action::Node(..) => Ok(()),
        }
    }

    fn shape(&self, directions: &BTreeSet<(usize, usize)>) -> Result<(), String> {
        match &self.links {
            Links::Kernel => kernel::shape(self.hosts, directions, &self.specs, &self.cuts),
            Links::Emulator { control, .. } => {
                let command = |direction: &(usize, usize)| {
                    let spec = self.specs.get(direction).map_or("", String::as_str);
                    self.link_command("shape", direction) + " " + spec + "\n"
                };
                control.call(&directions.iter().map(command).collect::<String>()).map(drop)
            }
        }
    }

    /// Replaces the set of cut link directions.
    fn cut(&mut self, cuts: BTreeSet<(usize, usize)>) -> Result<(), String> {
        let before = std::mem::replace(&mut self.cuts, cuts);
        let changed = &before ^ &self.cuts;
        match &self.links {
            Links::Kernel => kernel::shape(self.hosts, &changed, &self.specs, &self.cuts),
            Links::Emulator { control, .. } => {
                let operation = |direction| if self.cuts.contains(direction) { "cut" } else { "heal" };
                let commands: String =
                    changed.iter().map(|direction| self.link_command(operation(direction), direction) + "\n").collect();
                if commands.is_empty() { Ok(()) } else { control.call(&commands).map(drop) }
            }
        }
    }

    /// Assigns new addresses to nodes, and updates the hosts file.
    ///
    /// # Errors
    /// Fails if an address cannot be changed.
    pub(crate) fn move_nodes(&mut self, set: &NodeSet) -> Result<(), String> {
        for node in set {
            let before = self.addresses(*node);
            self.moves[*node] = (self.moves[*node] + 1) % 6;
            self.assign_addresses(*node, Some(before))?;
        }
        Ok(())
    }

    /// Describes the addresses, impairments and cuts as text.
    pub(crate) fn show(&self) -> String {
        let mut text = String::new();
        for node in 0..self.hosts.count() {
            text += &format!("{} {}\n", self.hosts.name(node), self.addresses(node).join(" "));
        }
        for (direction, spec) in self.specs.iter().filter(|(_, spec)| !spec.is_empty()) {
            text += &format!("{}\n", self.link_command("", direction).trim_start().replace(' ', " > ") + ": " + spec);
        }
        let cuts = self
            .cuts
            .iter()
            .map(|direction| self.link_command("", direction).trim_start().replace(' ', " > ") + ": cut\n");
        text.extend(cuts);
        text
    }

    /// Resets the packet counters.
    ///
    /// # Errors
    /// Fails if the emulator or `ip` does not respond.
    pub(crate) fn reset_counters(&mut self) -> Result<(), String> {
        if let Links::Emulator { control, .. } = &self.links {
            control.call("reset")?;
        }
        self.dropped = self.all_dropped()?;
        Ok(())
    }

    /// Returns the statistics since the last reset.
    ///
    /// # Errors
    /// Fails if the emulator or `ip` does not respond.
    pub(crate) fn stats(&self) -> Result<LinkStats, String> {
        let emulator = match &self.links {
            Links::Kernel => None,
            Links::Emulator { control, .. } => {
                let report: Report =
                    serde_json::from_str(&control.call("report")?).map_err(|error| error.to_string())?;
                Some(report)
            }
        };
        let now: u64 = self.all_dropped()?.iter().sum();
        let refused = emulator.as_ref().map_or(0, |report| report.refused);
        let unmodelled = now.saturating_sub(self.dropped.iter().sum()) + refused;
        Ok(LinkStats { emulator, unmodelled })
    }

    /// Returns the number of packets that each node's device has dropped. Drops of incoming packets are counted only
    /// with the emulator. With the kernel backend, such drops can be intended, because netem may have corrupted the
    /// frames.
    fn all_dropped(&self) -> Result<Vec<u64>, String> {
        let count_received = matches!(self.links, Links::Emulator { .. });
        (0..self.hosts.count())
            .map(|node| {
                dropped(&self.hosts.name(node)).map(|(sent, received)| sent + if count_received { received } else { 0 })
            })
            .collect()
    }

    fn link_command(&self, operation: &str, (from, to): &(usize, usize)) -> String {
        format!("{operation} {} {}", self.hosts.name(*from), self.hosts.name(*to))
    }
}

fn addresses(node: usize, moves: usize) -> [String; 2] {
    let host = node + 1 + moves * ADDRESS_STEP;
    [format!("10.77.0.{host}"), format!("fd77::{host:x}")]
}

/// Returns the numbers of outgoing and incoming packets that a node's device has dropped.
fn dropped(host: &str) -> Result<(u64, u64), String> {
    let output = shell::run("ip", &["-n", host, "-s", "-j", "link", "show", "eth0"])?;
    let output: serde_json::Value = serde_json::from_str(&output).map_err(|error| error.to_string())?;
    let counter = |side: &str| output[0]["stats64"][side]["dropped"].as_u64();
    counter("tx").zip(counter("rx")).ok_or_else(|| "the output of ip has no drop counters".to_owned())
}

/// Starts the emulator, with real-time priority if permitted, and moves its devices into the nodes' namespaces.
fn start_emulator(hosts: Hosts, seed: u64, dir: &Path) -> Result<Links, String> {
    let control = dir.join("emulator");
    let executable = std::env::current_exe().map_err(|error| error.to_string())?;
    let mut command = Command::new("chrt");
    // Child processes must not inherit the real-time priority.
    command.args(["--reset-on-fork", "--fifo", "10"]);
    if shell::run("chrt", &["--fifo", "10", "true"]).is_err() {
        command = Command::new("env");
    }
    command.arg(executable).args(["emulate", &hosts.nodes.to_string(), &seed.to_string()]).arg(&control);
    command.args(hosts.has_client.then_some("--client"));
    let spawned = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn();
    let mut process = Process(spawned.map_err(|error| format!("{command:?}: {error}"))?);
    let mut line = String::new();
    if let Some(out) = process.0.stdout.take() {
        BufReader::new(out).read_line(&mut line).map_err(|error| error.to_string())?;
    }
    if line.trim() != "ready" {
        return Err("the emulator failed to start: it needs /dev/net/tun and permission to create devices".to_owned());
    }
    for node in 0..hosts.count() {
        let (name, device) = (hosts.name(node), emulator::device(node));
        shell::ip(None, &format!("link set dev {device} netns {name}\n"))?;
        let lines = format!("link set dev {device} name eth0\nlink set dev eth0 addrgenmode none up\nlink set lo up\n");
        shell::ip(Some(&name), &lines)?;
    }
    Ok(Links::Emulator { control: ControlClient::connect(&control, EMULATOR_TIMEOUT)?, _process: process })
}

/// Deletes the namespaces of a network that has been dropped, so that a new network can reuse their names.
///
/// # Errors
/// Fails if a namespace or the hosts file mount cannot be removed.
pub(crate) fn delete_namespaces(nodes: usize) -> Result<(), String> {
    let mut lines: String = (0..nodes).map(|node| format!("netns del {}\n", groups::name(node))).collect();
    if shell::run("ip", &["link", "show", "br0"]).is_ok() {
        lines += "link del br0\n";
    }
    shell::ip(None, &lines)?;
    shell::run("umount", &["/etc/hosts"]).map(drop)
}
