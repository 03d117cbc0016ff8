//! Network namespaces on one bridge, with packet loss and partitions between them.
//!
//! Packets are dropped when they arrive at the receiver, so the sender sees no error. The neighbour (ARP) entries are
//! configured statically, because all namespaces share one kernel table for dynamic entries. If that table overflowed,
//! packets would be lost unintentionally.

use std::fmt::Write as _;
use std::io::Write as _;
use std::process::{Command, Stdio};

/// The last byte of the test harness's own IP address. Packets from the harness are never dropped.
const HARNESS_HOST: usize = 254;

/// Returns a member's IP address.
pub(crate) fn address(member: usize) -> String {
    format!("10.99.0.{}", member + 1)
}

fn mac_address(member: usize) -> String {
    format!("02:00:00:00:00:{:02x}", member + 1)
}

/// Returns a command that runs in a member's namespace.
pub(crate) fn inside(member: usize, program: &str) -> Command {
    let mut command = Command::new("ip");
    command.args(["netns", "exec", &format!("n{}", member + 1), program]);
    command
}

/// Mounts a tmpfs on `/run`. The named network namespaces and the members' files are stored there, so that they
/// disappear when this process exits.
pub(crate) fn prepare() -> Result<(), String> {
    run_with_input(Command::new("sh"), "set -e\nmount -t tmpfs none /run\nmkdir -p /run/netns\nip link set lo up\n")
}

/// The packet and byte counts of an nftables counter.
#[derive(Clone, Copy, Default)]
pub(crate) struct Traffic {
    pub(crate) packets: u64,
    pub(crate) bytes: u64,
}

/// The test network. Successive clusters reuse it.
pub(crate) struct Net {
    members: usize,
}

impl Net {
    /// Creates a bridge, and a namespace for each member.
    pub(crate) fn new(members: usize) -> Result<Self, String> {
        let net = Self { members };
        let mut commands = String::from("link add br0 type bridge\nlink set br0 address 02:00:00:00:00:fe\n");
        commands += "addr add 10.99.0.254/24 dev br0\nlink set br0 up\n";
        for member in 0..members {
            let (name, port) = (format!("n{}", member + 1), format!("v{}", member + 1));
            writeln!(commands, "netns add {name}\nlink add {port} type veth peer name eth0 netns {name}")
                .map_err(error_text)?;
            writeln!(commands, "link set {port} master br0\nlink set {port} addrgenmode none up")
                .map_err(error_text)?;
            let (ip, mac) = (address(member), mac_address(member));
            writeln!(commands, "neigh replace {ip} lladdr {mac} dev br0 nud permanent").map_err(error_text)?;
        }
        run_ip(&["-batch", "-"], &commands)?;
        for member in 0..members {
            net.configure_namespace(member)?;
        }
        Ok(net)
    }

    fn configure_namespace(&self, member: usize) -> Result<(), String> {
        let mut lines = format!("link set lo up\nlink set eth0 addrgenmode none address {} up\n", mac_address(member));
        writeln!(lines, "addr add {}/24 dev eth0", address(member)).map_err(error_text)?;
        for other in (0..self.members).chain([HARNESS_HOST - 1]).filter(|other| *other != member) {
            let (ip, mac) = (address(other), mac_address(other));
            writeln!(lines, "neigh replace {ip} lladdr {mac} dev eth0 nud permanent").map_err(error_text)?;
        }
        run_ip(&["-n", &format!("n{}", member + 1), "-batch", "-"], &lines)?;
        // DynamoMini uses port 7400 for QUIC and 7401 for gossip. Serf uses 7946 for both UDP and TCP.
        let rules = "table inet lab {
            counter datagrams {}
            counter streams {}
            chain loss {}
            chain cut {}
            chain input { type filter hook input priority 0; ip saddr 10.99.0.254 accept; jump cut; jump loss; }
            chain output {
                type filter hook output priority 0; ip daddr 10.99.0.254 accept;
                udp dport { 7401, 7946 } counter name datagrams
                udp dport 7400 counter name streams
                tcp dport 7946 counter name streams
                tcp sport 7946 counter name streams
            }
        }\n";
        self.apply_rules(member, rules)
    }

    fn apply_rules(&self, member: usize, rules: &str) -> Result<(), String> {
        let mut command = inside(member, "nft");
        command.args(["-f", "-"]);
        run_with_input(command, rules)
    }

    /// Drops this percentage of the packets on every path.
    pub(crate) fn set_loss(&self, percent: u32) -> Result<(), String> {
        let mut rules = String::from("flush chain inet lab loss\n");
        if percent > 0 {
            writeln!(rules, "add rule inet lab loss iifname eth0 numgen random mod 100 < {percent} counter drop")
                .map_err(error_text)?;
        }
        (0..self.members).try_for_each(|member| self.apply_rules(member, &rules))
    }

    /// Returns the number of packets dropped since the loss rate was last set.
    pub(crate) fn dropped(&self) -> u64 {
        (0..self.members)
            .map(|member| parse_counter(&self.nft_list(member, &["chain", "inet", "lab", "loss"])).packets)
            .sum()
    }

    /// Drops all packets from the members in `from` to `member`.
    pub(crate) fn cut(&self, member: usize, from: &[usize]) -> Result<(), String> {
        let addresses: Vec<String> = from.iter().map(|other| address(*other)).collect();
        self.apply_rules(member, &format!("add rule inet lab cut ip saddr {{ {} }} drop\n", addresses.join(", ")))
    }

    /// Removes all cuts.
    pub(crate) fn heal(&self) -> Result<(), String> {
        (0..self.members).try_for_each(|member| self.apply_rules(member, "flush chain inet lab cut\n"))
    }

    /// Attaches a member to the bridge or detaches it. The member's link stays up, so it sees no error.
    pub(crate) fn set_attached(&self, member: usize, attached: bool) -> Result<(), String> {
        let master = if attached { "master br0" } else { "nomaster" };
        run_ip(&["-batch", "-"], &format!("link set v{} {master}\n", member + 1))
    }

    /// Removes all loss and cuts, and attaches all members.
    pub(crate) fn reset(&self) -> Result<(), String> {
        self.set_loss(0)?;
        self.heal()?;
        (0..self.members).try_for_each(|member| self.set_attached(member, true))
    }

    /// Returns the gossip datagram traffic and the stream (QUIC or TCP) traffic that a member has sent, including IP
    /// headers.
    pub(crate) fn sent(&self, member: usize) -> (Traffic, Traffic) {
        let counter = |name| parse_counter(&self.nft_list(member, &["counter", "inet", "lab", name]));
        (counter("datagrams"), counter("streams"))
    }

    fn nft_list(&self, member: usize, object: &[&str]) -> String {
        let output = inside(member, "nft").arg("list").args(object).output();
        output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default()
    }
}

/// Parses the first counter in nft's output.
fn parse_counter(listing: &str) -> Traffic {
    let mut words = listing.split_whitespace();
    let mut after = |name: &str| {
        words.find(|word| *word == name);
        words.next().and_then(|number| number.parse().ok()).unwrap_or(0)
    };
    Traffic { packets: after("packets"), bytes: after("bytes") }
}

fn run_ip(arguments: &[&str], lines: &str) -> Result<(), String> {
    let mut command = Command::new("ip");
    command.args(arguments);
    run_with_input(command, lines)
}

/// Runs a command with `input` on its standard input.
fn run_with_input(mut command: Command, input: &str) -> Result<(), String> {
    let spawned = command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn();
    let mut child = spawned.map_err(|error| format!("{command:?}: {error}"))?;
    let written = child.stdin.take().map_or(Ok(()), |mut pipe| pipe.write_all(input.as_bytes()));
    let output = child.wait_with_output().map_err(error_text)?;
    if !output.status.success() || written.is_err() {
        return Err(format!("{command:?} failed: {}\n{input}", String::from_utf8_lossy(&output.stderr)));
    }
    Ok(())
}

fn error_text(error: impl ToString) -> String {
    error.to_string()
}
