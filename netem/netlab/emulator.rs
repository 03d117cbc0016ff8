//! The link emulator's event loop. `Fabric` models the links but does no I/O. This module connects that model to the
//! TUN devices, the clock and a control socket.
//!
//! One thread polls for packets, control commands and deadlines. The parent process creates the namespaces and moves
//! the devices into them. The emulator reports its own inaccuracy: how late it delivered packets, and how many the
//! kernel rejected.

use std::io::{ErrorKind, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tun_rs::{DeviceBuilder, SyncDevice};

use crate::distribution;
use crate::fabric::{Counts, Fabric};
use crate::groups::Hosts;
use crate::impairment::Impairment;
use crate::link::MTU;

/// Length of a device's transmit queue, in packets.
const QUEUE_LENGTH: u32 = 10_000;
/// Maximum number of packets to read from one device at a time. The limit keeps a busy device from delaying the other
/// devices and the delivery of packets that are due.
const READ_BATCH: usize = 32;
/// Maximum size of a control datagram.
const COMMAND_BYTES_MAX: usize = 262_144;
/// Upper bound of the lateness histogram, in microseconds.
const LATE_MAX: u64 = 60_000_000;
/// Maximum poll timeout, which limits the effect of a missed wakeup.
const POLL_TIMEOUT_MAX: Duration = Duration::from_secs(1);

/// The delay between a packet's scheduled and actual delivery, in microseconds.
#[derive(Debug, Clone, Default, serde::Serialize, serde::Deserialize)]
pub(crate) struct Lateness {
    pub(crate) packets: u64,
    pub(crate) mean: f64,
    pub(crate) p99: u64,
    pub(crate) max: u64,
}

/// The configuration and counters of one link direction.
#[derive(Debug, Clone, serde::Serialize, serde::Deserialize)]
pub(crate) struct LinkReport {
    pub(crate) from: usize,
    pub(crate) to: usize,
    pub(crate) words: String,
    pub(crate) is_cut: bool,
    pub(crate) counts: Counts,
}

/// The emulator's statistics.
#[derive(Debug, Clone, Default, serde::Serialize, serde::Deserialize)]
pub(crate) struct Report {
    pub(crate) ways: Vec<LinkReport>,
    pub(crate) late_us: Lateness,
    /// The number of packets that could not be delivered because writing them to the receiver's TUN device failed.
    pub(crate) refused: u64,
    /// The number of packets that were sent to an address that belongs to no node.
    pub(crate) strays: u64,
    /// Whether the emulator runs with real-time priority.
    pub(crate) is_realtime: bool,
}

struct Emulator {
    hosts: Hosts,
    fabric: Fabric,
    devices: Vec<SyncDevice>,
    control: UnixDatagram,
    began: Instant,
    late: Histogram<u64>,
    refused: u64,
}

/// Returns the name that a host's device has before it is moved into the host's namespace.
pub(crate) fn device(host: usize) -> String {
    format!("lab-{host}")
}

/// Runs the emulator indefinitely. Prints `ready` once the devices exist.
///
/// # Errors
/// Fails if the devices or the control socket cannot be created or polled.
pub(crate) fn run(hosts: Hosts, seed: u64, control: &Path) -> Result<(), String> {
    let open = |node| -> std::io::Result<SyncDevice> {
        let builder = DeviceBuilder::new().name(device(node)).mtu(MTU).tx_queue_len(QUEUE_LENGTH).enable(false);
        let tun = builder.build_sync()?;
        tun.set_nonblocking(true)?;
        Ok(tun)
    };
    let devices = (0..hosts.count()).map(|node| open(node).map_err(|error| format!("{}: {error}", device(node))));
    let devices = devices.collect::<Result<Vec<_>, String>>()?;
    let socket = UnixDatagram::bind(control).map_err(|error| format!("{}: {error}", control.display()))?;
    socket.set_nonblocking(true).map_err(|error| error.to_string())?;
    // With the default timer slack, sleeps can overshoot by 50 microseconds.
    rustix::thread::set_current_timer_slack(std::num::NonZeroU64::new(1)).map_err(|error| error.to_string())?;
    let late = Histogram::new_with_bounds(1, LATE_MAX, 3).map_err(|error| error.to_string())?;
    let (fabric, began) = (Fabric::new(hosts.count(), seed), Instant::now());
    let mut emulator = Emulator { hosts, fabric, devices, control: socket, began, late, refused: 0 };
    let mut out = std::io::stdout();
    writeln!(out, "ready").and_then(|()| out.flush()).map_err(|error| error.to_string())?;
    loop {
        emulator.poll_once()?;
    }
}

impl Emulator {
    fn poll_once(&mut self) -> Result<(), String> {
        self.deliver();
        let (has_commands, ready) = self.wait()?;
        let mut buffer = [0; MTU as usize + 64];
        for node in ready {
            self.read(node, &mut buffer);
        }
        if has_commands {
            self.handle_commands();
        }
        Ok(())
    }

    /// Delivers all packets that are due.
    fn deliver(&mut self) {
        while let Some(arrival) = self.fabric.pop_due(self.began.elapsed()) {
            let late = u64::try_from(arrival.late.as_micros()).unwrap_or(u64::MAX);
            self.late.saturating_record(late);
            if self.devices[arrival.to].send(&arrival.packet).is_err() {
                self.refused += 1;
            }
        }
    }

    /// Waits for the next deadline or for input. Returns whether the control socket is readable, and the readable
    /// devices.
    fn wait(&self) -> Result<(bool, Vec<usize>), String> {
        let due = self
            .fabric
            .next_due()
            .map_or(POLL_TIMEOUT_MAX, |at| at.saturating_sub(self.began.elapsed()).min(POLL_TIMEOUT_MAX));
        let timeout =
            Timespec { tv_sec: i64::try_from(due.as_secs()).unwrap_or(1), tv_nsec: i64::from(due.subsec_nanos()) };
        let descriptors = std::iter::once(self.control.as_fd()).chain(self.devices.iter().map(|device| device.as_fd()));
        let mut waiting: Vec<PollFd<'_>> =
            descriptors.map(|descriptor| PollFd::from_borrowed_fd(descriptor, PollFlags::IN)).collect();
        match poll(&mut waiting, Some(&timeout)) {
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(format!("poll: {error}")),
        }
        let mut ready = waiting.iter().map(|descriptor_state| descriptor_state.revents().contains(PollFlags::IN));
        let has_commands = ready.next().unwrap_or(false);
        Ok((has_commands, ready.enumerate().filter(|(_, is_ready)| *is_ready).map(|(node, _)| node).collect()))
    }

    fn read(&mut self, node: usize, buffer: &mut [u8]) {
        for _ in 0..READ_BATCH {
            // Reading fails if the queue is empty or the device is briefly down. In both cases, stop reading until
            // `poll` reports the device as readable again.
            let Ok(length) = self.devices[node].recv(buffer) else { return };
            self.fabric.offer(self.began.elapsed(), node, &buffer[..length]);
        }
    }

    fn handle_commands(&mut self) {
        let mut buffer = vec![0; COMMAND_BYTES_MAX];
        loop {
            let (length, from) = match self.control.recv_from(&mut buffer) {
                Ok(received) => received,
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                Err(_) => return,
            };
            let commands = String::from_utf8_lossy(&buffer[..length]).into_owned();
            let response = self.execute_all(&commands).unwrap_or_else(|reason| format!("error: {reason}"));
            if let Some(path) = from.as_pathname()
                && let Err(error) = self.control.send_to(response.as_bytes(), path)
            {
                eprintln!("emulator: failed to reply to {}: {error}", path.display());
            }
        }
    }

    /// Executes one command per line, and returns the response to the last command.
    fn execute_all(&mut self, commands: &str) -> Result<String, String> {
        let mut response = "ok".to_owned();
        for command in commands.lines() {
            response = self.execute(command).map_err(|reason| format!("{command}: {reason}"))?;
        }
        Ok(response)
    }

    fn execute(&mut self, command: &str) -> Result<String, String> {
        let arguments: Vec<&str> = command.split_whitespace().collect();
        let hosts = self.hosts;
        let node = |text: &str| hosts.index(text);
        match arguments.as_slice() {
            ["shape", from, to, rest @ ..] => self.shape(node(from)?, node(to)?, &rest.join(" "))?,
            ["cut", from, to] => self.fabric.cut(node(from)?, node(to)?, true),
            ["heal", from, to] => self.fabric.cut(node(from)?, node(to)?, false),
            ["assign", address, owner] => {
                let address = address.parse().map_err(|_| format!("invalid address {address}"))?;
                self.fabric.assign(address, node(owner)?);
            }
            ["unassign", address] => {
                self.fabric.unassign(address.parse().map_err(|_| format!("invalid address {address}"))?);
            }
            ["reset"] => {
                self.fabric.reset_counters();
                self.late.reset();
                self.refused = 0;
            }
            ["report"] => return serde_json::to_string(&self.report()).map_err(|error| error.to_string()),
            _ => return Err("unknown command".to_owned()),
        }
        Ok("ok".to_owned())
    }

    fn shape(&mut self, from: usize, to: usize, spec: &str) -> Result<(), String> {
        let impairment = if spec.is_empty() { Impairment::default() } else { Impairment::parse(spec)? };
        let table = impairment.distribution.as_deref().map(distribution::load).transpose()?;
        self.fabric.set_impairment(from, to, spec, impairment, table);
        Ok(())
    }

    fn report(&self) -> Report {
        let ways = self.fabric.directions().map(|(from, to, words, is_cut, counts)| {
            let words = words.to_owned();
            LinkReport { from, to, words, is_cut, counts }
        });
        let late_us = Lateness {
            packets: self.late.len(),
            mean: self.late.mean(),
            p99: self.late.value_at_quantile(0.99),
            max: self.late.max(),
        };
        let (refused, strays) = (self.refused, self.fabric.strays());
        Report { ways: ways.collect(), late_us, refused, strays, is_realtime: is_realtime() }
    }
}

/// Returns whether this process has a real-time scheduling policy, which is field 41 of `/proc/self/stat`.
fn is_realtime() -> bool {
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
    // The process name in field 2 may contain any character, so count from its closing parenthesis.
    let policy = stat.rsplit_once(')').and_then(|(_, rest)| rest.split_whitespace().nth(38));
    matches!(policy, Some("1" | "2"))
}
