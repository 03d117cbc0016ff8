//! What links really do to packets: datagrams with numbers and times, sent from one node to another, and counted.
//!
//! The same for both ways of making links, so that the emulator can be compared with the kernel. Sender and receiver
//! are threads of one process, and so have one clock. A machine that stands still for a while sends late, all at once,
//! and what that does to the order and to queues is not the link's doing: such a case is tried again, a few times, and
//! it is told how many were late in the calmest try.

use std::fs::File;
use std::net::UdpSocket;
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::cluster::Storage;
use crate::lab::Lab;
use crate::place::say;
use crate::{Common, actions, groups};

/// What is tried unless something else is asked for: each word once, and those whose mixtures the kernel has an opinion
/// on.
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
/// A datagram that is sent so much later than it should be is late.
const LATE: Duration = Duration::from_millis(10);
/// The share of datagrams that may be late: with more, the machine stood still.
const LATE_MAX: f64 = 0.02;
/// How long the receiver waits for the last packets.
const LAST: Duration = Duration::from_secs(2);
/// Datagrams of each pair that are to show who hears whom, and how long they may take.
const TRIES: usize = 10;
const HEARD: Duration = Duration::from_secs(1);
/// Bytes of a datagram: packets of 228 bytes at the default rate are below 1 Mbit/s, and with the larger ones are
/// above.
const SMALL: usize = 200;
const LARGE: usize = 1_000;
const PORT: u16 = 9_000;

/// What is to be tried.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct Args {
    /// Words of a link, each set as one argument; by default one after the other all that the emulator does.
    cases: Vec<String>,
    /// Datagrams of each case.
    #[arg(long, default_value_t = 5_000)]
    packets: u32,
    /// Datagrams a second.
    #[arg(long, default_value_t = 500)]
    rate: u32,
    /// How often a case is tried while the machine stands still.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=20))]
    tries: u8,
    /// Print results as JSON, a line each.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    common: Common,
}

/// What became of the datagrams of one case; times in milliseconds, shares from 0 to 1.
#[derive(Debug, Clone, serde::Serialize)]
struct Gauged {
    case: String,
    sent: u32,
    /// The share of those that were sent late, since the machine stood still.
    late: f64,
    lost: f64,
    doubled: f64,
    reordered: f64,
    mean: f64,
    deviation: f64,
    p50: f64,
    p99: f64,
    max: f64,
    /// Lost on no account; the case counts only when there are none.
    unmodelled: u64,
    late_p99_us: Option<u64>,
}

/// A datagram that arrived: its number, and how long it took.
type Arrived = (u32, Duration);

impl Args {
    /// Tries all cases and prints what came of them.
    ///
    /// # Errors
    /// What went wrong.
    pub(crate) fn run(&self, folder: &Path) -> Result<(), String> {
        let cases: Vec<String> = match self.cases.as_slice() {
            [] => CASES.iter().map(|&case| case.to_owned()).collect(),
            asked => asked.to_vec(),
        };
        let mut wanted = self.common.wanted(2, Storage::Memory)?;
        wanted.bare = true;
        let mut lab = Lab::new(&wanted, &folder.join("gauge"))?;
        for case in &cases {
            let gauged = self.calmest(&mut lab, case)?;
            let shown = serde_json::to_string(&gauged).map_err(|error| error.to_string())?;
            say(&if self.json { shown } else { gauged.line() });
        }
        Ok(())
    }

    /// Tries a case until the machine did not stand still meanwhile, or as often as may be: the try with the fewest
    /// late datagrams.
    fn calmest(&self, lab: &mut Lab, case: &str) -> Result<Gauged, String> {
        let mut calmest = self.gauge(lab, case)?;
        for _ in 1..self.tries {
            if calmest.late <= LATE_MAX {
                break;
            }
            let again = self.gauge(lab, case)?;
            if again.late < calmest.late {
                calmest = again;
            }
        }
        Ok(calmest)
    }

    fn gauge(&self, lab: &mut Lab, case: &str) -> Result<Gauged, String> {
        lab.perform(&actions::parse("clear", 2, &[])?)?;
        lab.perform(&actions::parse(&format!("link n1 n2 one-way {case}"), 2, &[])?)?;
        lab.net.forget()?;
        let length = if case.contains("limit 200") { LARGE } else { SMALL };
        let step = Duration::from_secs(1) / self.rate.max(1);
        let (arrived, late) = exchange(lab, self.packets, step, length)?;
        let account = lab.net.account()?;
        let mut gauged = Gauged::new(case, self.packets, &arrived);
        gauged.late = f64::from(late) / f64::from(self.packets.max(1));
        gauged.unmodelled = account.unmodelled;
        gauged.late_p99_us = account.emulator.map(|report| report.late_us.p99);
        Ok(gauged)
    }
}

/// Sends datagrams from the first node to the second; those that arrived, in their order, and how many were sent late.
fn exchange(lab: &Lab, packets: u32, step: Duration, length: usize) -> Result<(Vec<Arrived>, u32), String> {
    let receiver = socket(1, PORT)?;
    let sender = socket(0, 0)?;
    let [to, _] = lab.net.addresses(1);
    sender.connect((to, PORT)).map_err(|error| error.to_string())?;
    let began = Instant::now();
    let taking = std::thread::spawn(move || take(&receiver, began, step * packets + LAST));
    let (mut datagram, mut late) = (vec![0; length.max(20)], 0);
    for number in 0..packets {
        let due = step * number;
        std::thread::sleep(due.saturating_sub(began.elapsed()));
        late += u32::from(began.elapsed() > due + LATE);
        datagram[..4].copy_from_slice(&number.to_be_bytes());
        datagram[4..20].copy_from_slice(&began.elapsed().as_nanos().to_be_bytes());
        sender.send(&datagram).map_err(|error| format!("sending: {error}"))?;
    }
    let arrived = taking.join().map_err(|_| "the receiver failed".to_owned())??;
    Ok((arrived, late))
}

/// Who hears whom: a line for each node that listens, a column for each that speaks, `1` where at least one datagram
/// came.
///
/// # Errors
/// When there can be no sockets.
pub(crate) fn matrix(lab: &Lab) -> Result<String, String> {
    let nodes = lab.net.nodes();
    let sockets = (0..nodes).map(|node| socket(node, PORT)).collect::<Result<Vec<_>, _>>()?;
    for (from, socket) in sockets.iter().enumerate() {
        for to in 0..nodes {
            let [address, _] = lab.net.addresses(to);
            // Again and again, since links may lose some. A node speaks to itself, too.
            for _ in 0..TRIES {
                let name = u8::try_from(from).unwrap_or(u8::MAX);
                socket.send_to(&[name], (address.as_str(), PORT)).map_err(|error| format!("sending: {error}"))?;
            }
        }
    }
    std::thread::sleep(HEARD);
    let heard = |socket: &UdpSocket| -> Result<String, String> {
        socket.set_nonblocking(true).map_err(|error| error.to_string())?;
        let mut from = std::collections::BTreeSet::new();
        let mut name = [0];
        while socket.recv(&mut name).is_ok() {
            from.insert(usize::from(name[0]));
        }
        Ok((0..nodes).map(|node| if from.contains(&node) { '1' } else { '0' }).collect())
    };
    Ok(sockets.iter().map(heard).collect::<Result<Vec<_>, _>>()?.join("\n"))
}

/// A socket in the namespace of a node. Only the thread that makes it goes there.
fn socket(node: usize, port: u16) -> Result<UdpSocket, String> {
    let make = move || -> Result<UdpSocket, String> {
        let path = format!("/run/netns/{}", groups::name(node));
        let namespace = File::open(&path).map_err(|error| format!("{path}: {error}"))?;
        move_into_link_name_space(std::os::fd::AsFd::as_fd(&namespace), Some(LinkNameSpaceType::Network))
            .map_err(|error| format!("{path}: {error}"))?;
        UdpSocket::bind(("0.0.0.0", port)).map_err(|error| error.to_string())
    };
    std::thread::spawn(make).join().map_err(|_| "a thread failed".to_owned())?
}

fn take(socket: &UdpSocket, began: Instant, until: Duration) -> Result<Vec<Arrived>, String> {
    let mut arrived = Vec::new();
    let mut buffer = [0; 2_000];
    while let Some(left) = until.checked_sub(began.elapsed()).filter(|left| !left.is_zero()) {
        socket.set_read_timeout(Some(left)).map_err(|error| error.to_string())?;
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

impl Gauged {
    fn new(case: &str, sent: u32, arrived: &[Arrived]) -> Self {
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
        let mut took: Vec<f64> = arrived.iter().map(|(_, took)| took.as_secs_f64() * 1e3).collect();
        took.sort_by(f64::total_cmp);
        let count = f64::from(u32::try_from(took.len()).unwrap_or(u32::MAX));
        let mean = took.iter().sum::<f64>() / count.max(1.0);
        let square = took.iter().map(|one| (one - mean).powi(2)).sum::<f64>() / count.max(1.0);
        let at = |per_cent: usize| took.get(took.len() * per_cent / 100).copied().unwrap_or(f64::NAN);
        let all = f64::from(sent.max(1));
        let got = f64::from(u32::try_from(seen.len()).unwrap_or(u32::MAX));
        Self {
            case: case.to_owned(),
            sent,
            late: 0.0,
            lost: 1.0 - got / all,
            doubled: f64::from(doubled) / all,
            reordered: f64::from(overtaken) / got.max(1.0),
            mean,
            deviation: square.sqrt(),
            p50: at(50),
            p99: at(99),
            max: took.last().copied().unwrap_or(f64::NAN),
            unmodelled: 0,
            late_p99_us: None,
        }
    }

    fn line(&self) -> String {
        let Self { case, late, lost, doubled, reordered, mean, deviation, p50, p99, max, unmodelled, .. } = self;
        let per_cent = |share: &f64| share * 100.0;
        let mut void = String::new();
        if *unmodelled > 0 {
            void += &format!("; {unmodelled} lost on no account: does not count");
        }
        if *late > LATE_MAX {
            void += &format!("; the machine stood still, {:.1} % sent late: says little", late * 100.0);
        }
        format!(
            "{case}\tlost {:.2} %\tdoubled {:.2} %\treordered {:.1} %\tmean {mean:.2}\tsd {deviation:.2}\tp50 {p50:.2}\tp99 {p99:.2}\tmax {max:.1} ms{void}",
            per_cent(lost),
            per_cent(doubled),
            per_cent(reordered)
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn losses_doubles_and_overtaken_ones_are_told_apart() {
        let ms = Duration::from_millis;
        let gauged = Gauged::new("x", 10, &[(0, ms(1)), (2, ms(2)), (1, ms(3)), (1, ms(4)), (9, ms(10))]);
        assert_eq!((gauged.lost, gauged.doubled, gauged.reordered), (0.6, 0.1, 0.25));
        assert_eq!((gauged.mean, gauged.p50, gauged.max), (4.0, 3.0, 10.0));
        let none = Gauged::new("x", 10, &[]);
        assert!(none.lost == 1.0 && none.p50.is_nan());
    }

    #[test]
    fn every_case_is_understood() {
        for case in CASES {
            assert!(actions::parse(&format!("link n1 n2 one-way {case}"), 2, &[]).is_ok(), "{case}");
        }
    }
}
