//! The `gauge` subcommand: measures a link's actual loss, duplication, reordering and delay with numbered, timestamped
//! datagrams.
//!
//! The gauge supports both link backends, so the emulator can be compared with the kernel's netem. The sender and
//! receiver are threads of one process and share a clock. If the machine stalls, datagrams are sent late and in a
//! burst, which distorts ordering and queueing. The measurement is then repeated, up to `--tries` attempts in total,
//! and the attempt with the fewest late datagrams is reported.

use std::fs::File;
use std::net::UdpSocket;
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::actions::{self, Action};
use crate::args::CommonArgs;
use crate::cluster::Storage;
use crate::groups::Hosts;
use crate::lab::Lab;
use crate::sandbox::print_line;

/// The default cases. They cover each netem parameter, and the combinations in which parameters interact.
const CASES: [&str; 18] = [
    "none",
    "delay 1ms",
    "delay 10ms",
    "delay 50ms",
    "delay 200ms",
    "delay 50ms 10ms",
    "delay 50ms 10ms distribution normal",
    "delay 50ms 10ms distribution pareto",
    "delay 50ms 10ms distribution paretonormal",
    "loss 1%",
    "loss 10%",
    "loss 30%",
    "loss gemodel 1% 10% 70% 0.1%",
    "duplicate 5%",
    "corrupt 3%",
    "delay 10ms reorder 25% 50% gap 5",
    "rate 1mbit limit 200",
    "rate 1mbit delay 50ms limit 1000",
];
/// A datagram counts as late if it is sent this long after its scheduled time.
const LATE_THRESHOLD: Duration = Duration::from_millis(10);
/// The largest acceptable share of datagrams that are sent late. A larger share means that the machine stalled.
const LATE_MAX: f64 = 0.02;
/// Time for which the receiver waits for the last packets.
const DRAIN_TIME: Duration = Duration::from_secs(2);
/// Number of datagrams that `matrix` sends per pair of nodes, and the time that it waits for them.
const MATRIX_DATAGRAMS: usize = 10;
const MATRIX_WAIT: Duration = Duration::from_secs(1);
/// Datagram sizes in bytes. At the default send rate, small datagrams (228-byte packets) stay below the 1 Mbit/s rate
/// limit that some cases set. Large datagrams exceed that rate, and are used to fill the link's queue.
const SMALL: usize = 200;
const LARGE: usize = 1_000;
const PORT: u16 = 9_000;
const HOSTS: Hosts = Hosts::without_client(2);

/// Arguments of `gauge`.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct Args {
    /// Netem parameters to measure, one quoted argument per case. By default, a list that covers every parameter.
    cases: Vec<String>,
    /// Datagrams per case.
    #[arg(long, default_value_t = 5_000)]
    packets: u32,
    /// Datagrams per second.
    #[arg(long, default_value_t = 500)]
    rate: u32,
    /// Maximum attempts per case. A case is repeated if the machine stalls.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=20))]
    tries: u8,
    /// Print one line of JSON per case.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    common: CommonArgs,
}

/// The results of one case. Times are in milliseconds, and shares are from 0 to 1.
#[derive(Debug, Clone, serde::Serialize)]
struct CaseResult {
    case: String,
    sent: u32,
    /// Share of datagrams that were sent late because the machine stalled.
    late: f64,
    lost: f64,
    doubled: f64,
    reordered: f64,
    mean: f64,
    deviation: f64,
    p50: f64,
    p99: f64,
    max: f64,
    /// Packets that were dropped for a reason other than the configured impairment, such as a full device queue. The
    /// result is valid only if this count is zero.
    unmodelled: u64,
    late_p99_us: Option<u64>,
}

/// The sequence number and latency of a received datagram.
type Received = (u32, Duration);

impl Args {
    /// Measures all cases and prints the results.
    ///
    /// # Errors
    /// Fails if a case is invalid, or the lab or its sockets cannot be created.
    pub(crate) fn run(&self, dir: &Path) -> Result<(), String> {
        let cases: Vec<String> = match self.cases.as_slice() {
            [] => CASES.iter().map(|&case| case.to_owned()).collect(),
            given => given.to_vec(),
        };
        let mut config = self.common.lab_config(HOSTS.nodes, Storage::Memory)?;
        config.bare = true;
        for case in &cases {
            config.prepare_for(&shape(case)?)?;
        }
        let mut lab = Lab::new(&config, &dir.join("gauge"))?;
        for case in &cases {
            let result = self.best_attempt(&mut lab, case)?;
            let json = serde_json::to_string(&result).map_err(|error| error.to_string())?;
            print_line(&if self.json { json } else { result.to_text() });
        }
        Ok(())
    }

    /// Measures a case, and repeats the measurement if the machine stalled, up to `--tries` attempts in total. Returns
    /// the attempt with the fewest late datagrams.
    fn best_attempt(&self, lab: &mut Lab, case: &str) -> Result<CaseResult, String> {
        let mut best = self.measure(lab, case)?;
        for _ in 1..self.tries {
            if best.late <= LATE_MAX {
                break;
            }
            let retry = self.measure(lab, case)?;
            if retry.late < best.late {
                best = retry;
            }
        }
        Ok(best)
    }

    fn measure(&self, lab: &mut Lab, case: &str) -> Result<CaseResult, String> {
        lab.perform(&Action::Clear)?;
        lab.perform(&shape(case)?)?;
        lab.net.reset_counters()?;
        let length = if case.contains("limit 200") { LARGE } else { SMALL };
        let interval = Duration::from_secs(1) / self.rate.max(1);
        let (arrived, late) = exchange(lab, self.packets, interval, length)?;
        let stats = lab.net.stats()?;
        let mut result = CaseResult::new(case, self.packets, &arrived);
        result.late = f64::from(late) / f64::from(self.packets.max(1));
        result.unmodelled = stats.unmodelled;
        result.late_p99_us = stats.emulator.map(|report| report.late_us.p99);
        Ok(result)
    }
}

/// Returns the action that applies a case to the measured link.
fn shape(case: &str) -> Result<Action, String> {
    actions::parse(&format!("link n1 n2 one-way {case}"), HOSTS, &[])
}

/// Sends datagrams from the first node to the second. Returns the received datagrams in arrival order, and the number
/// that were sent late.
fn exchange(lab: &Lab, packets: u32, interval: Duration, length: usize) -> Result<(Vec<Received>, u32), String> {
    let receiver = socket(&HOSTS.name(1), PORT)?;
    let sender = socket(&HOSTS.name(0), 0)?;
    let [to, _] = lab.net.addresses(1);
    sender.connect((to, PORT)).map_err(|error| error.to_string())?;
    let began = Instant::now();
    let receiver_thread = std::thread::spawn(move || receive(&receiver, began, interval * packets + DRAIN_TIME));
    let (mut datagram, mut late) = (vec![0; length.max(20)], 0);
    for number in 0..packets {
        let due = interval * number;
        std::thread::sleep(due.saturating_sub(began.elapsed()));
        late += u32::from(began.elapsed() > due + LATE_THRESHOLD);
        datagram[..4].copy_from_slice(&number.to_be_bytes());
        datagram[4..20].copy_from_slice(&began.elapsed().as_nanos().to_be_bytes());
        sender.send(&datagram).map_err(|error| format!("failed to send: {error}"))?;
    }
    let arrived = receiver_thread.join().map_err(|_| "the receiver thread panicked".to_owned())??;
    Ok((arrived, late))
}

/// Tests which nodes can reach each other. Returns a matrix with a row per receiver and a column per sender, in which
/// `1` means that at least one datagram arrived.
///
/// # Errors
/// Fails if the sockets cannot be created or used.
pub(crate) fn matrix(lab: &Lab) -> Result<String, String> {
    let hosts = lab.net.hosts();
    let nodes = hosts.count();
    let sockets = (0..nodes).map(|node| socket(&hosts.name(node), PORT)).collect::<Result<Vec<_>, _>>()?;
    for (from, socket) in sockets.iter().enumerate() {
        for to in 0..nodes {
            let [address, _] = lab.net.addresses(to);
            // Send several datagrams, because links may be lossy. Each node also sends to itself.
            for _ in 0..MATRIX_DATAGRAMS {
                let name = u8::try_from(from).unwrap_or(u8::MAX);
                socket
                    .send_to(&[name], (address.as_str(), PORT))
                    .map_err(|error| format!("failed to send: {error}"))?;
            }
        }
    }
    std::thread::sleep(MATRIX_WAIT);
    let row = |socket: &UdpSocket| -> Result<String, String> {
        socket.set_nonblocking(true).map_err(|error| error.to_string())?;
        let mut from = std::collections::BTreeSet::new();
        let mut name = [0];
        while socket.recv(&mut name).is_ok() {
            from.insert(usize::from(name[0]));
        }
        Ok((0..nodes).map(|node| if from.contains(&node) { '1' } else { '0' }).collect())
    };
    Ok(sockets.iter().map(row).collect::<Result<Vec<_>, _>>()?.join("\n"))
}

/// Binds a socket in a node's network namespace. A temporary thread enters the namespace to do so, which leaves the
/// calling thread in its own namespace.
fn socket(host: &str, port: u16) -> Result<UdpSocket, String> {
    let path = format!("/run/netns/{host}");
    let bind = move || -> Result<UdpSocket, String> {
        let namespace = File::open(&path).map_err(|error| format!("{path}: {error}"))?;
        move_into_link_name_space(std::os::fd::AsFd::as_fd(&namespace), Some(LinkNameSpaceType::Network))
            .map_err(|error| format!("{path}: {error}"))?;
        UdpSocket::bind(("0.0.0.0", port)).map_err(|error| error.to_string())
    };
    std::thread::spawn(bind).join().map_err(|_| "the socket thread panicked".to_owned())?
}

fn receive(socket: &UdpSocket, began: Instant, until: Duration) -> Result<Vec<Received>, String> {
    let mut arrived = Vec::new();
    let mut buffer = [0; 2_000];
    while let Some(remaining) = until.checked_sub(began.elapsed()).filter(|remaining| !remaining.is_zero()) {
        socket.set_read_timeout(Some(remaining)).map_err(|error| error.to_string())?;
        let Ok(length) = socket.recv(&mut buffer) else { continue };
        let now = began.elapsed();
        let (number, sent) = (buffer[..length].get(..4), buffer[..length].get(4..20));
        let number = number.and_then(|bytes| bytes.try_into().ok()).map(u32::from_be_bytes);
        let sent = sent.and_then(|bytes| bytes.try_into().ok()).map(u128::from_be_bytes);
        if let Some((number, sent)) = number.zip(sent.and_then(|sent| u64::try_from(sent).ok())) {
            arrived.push((number, now.saturating_sub(Duration::from_nanos(sent))));
        }
    }
    Ok(arrived)
}

impl CaseResult {
    fn new(case: &str, sent: u32, arrived: &[Received]) -> Self {
        let mut seen = std::collections::BTreeSet::new();
        let (mut highest, mut overtaken, mut doubled) = (None, 0, 0);
        for (number, _) in arrived {
            if !seen.insert(*number) {
                doubled += 1;
            } else if highest > Some(*number) {
                overtaken += 1;
            }
            highest = highest.max(Some(*number));
        }
        let mut latencies: Vec<f64> = arrived.iter().map(|(_, latency)| latency.as_secs_f64() * 1e3).collect();
        latencies.sort_by(f64::total_cmp);
        let count = f64::from(u32::try_from(latencies.len()).unwrap_or(u32::MAX));
        let mean = latencies.iter().sum::<f64>() / count.max(1.0);
        let variance = latencies.iter().map(|one| (one - mean).powi(2)).sum::<f64>() / count.max(1.0);
        let percentile = |percent: usize| latencies.get(latencies.len() * percent / 100).copied().unwrap_or(f64::NAN);
        let total = f64::from(sent.max(1));
        let received = f64::from(u32::try_from(seen.len()).unwrap_or(u32::MAX));
        Self {
            case: case.to_owned(),
            sent,
            late: 0.0,
            lost: 1.0 - received / total,
            doubled: f64::from(doubled) / total,
            reordered: f64::from(overtaken) / received.max(1.0),
            mean,
            deviation: variance.sqrt(),
            p50: percentile(50),
            p99: percentile(99),
            max: latencies.last().copied().unwrap_or(f64::NAN),
            unmodelled: 0,
            late_p99_us: None,
        }
    }

    fn to_text(&self) -> String {
        let Self { case, late, lost, doubled, reordered, mean, deviation, p50, p99, max, unmodelled, .. } = self;
        let percent = |share: &f64| share * 100.0;
        let mut caveat = String::new();
        if *unmodelled > 0 {
            caveat += &format!("; invalid: {unmodelled} packets dropped outside the link model");
        }
        if *late > LATE_MAX {
            caveat += &format!("; unreliable: the machine stalled and {:.1} % were sent late", late * 100.0);
        }
        format!(
            "{case}\tlost {:.2} %\tduplicated {:.2} %\treordered {:.1} %\tmean {mean:.2}\tsd {deviation:.2}\tp50 {p50:.2}\tp99 {p99:.2}\tmax {max:.1} ms{caveat}",
            percent(lost),
            percent(doubled),
            percent(reordered)
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distinguishes_loss_duplication_and_reordering() {
        let ms = Duration::from_millis;
        let result = CaseResult::new("x", 10, &[(0, ms(1)), (2, ms(2)), (1, ms(3)), (1, ms(4)), (9, ms(10))]);
        assert_eq!((result.lost, result.doubled, result.reordered), (0.6, 0.1, 0.25));
        assert_eq!((result.mean, result.p50, result.max), (4.0, 3.0, 10.0));
        let none = CaseResult::new("x", 10, &[]);
        assert!(none.lost == 1.0 && none.p50.is_nan());
    }

    #[test]
    fn all_default_cases_parse() {
        for case in CASES {
            assert!(shape(case).is_ok(), "{case}");
        }
    }
}
