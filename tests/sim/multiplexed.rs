//! A Redis client that shares one connection among many tasks, and so sends commands without waiting for replies. Its
//! checker requires that they take effect in the order in which they were sent.

use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::{Instant, timeout_at};

use crate::resp_client::{Connection, Reply};

/// One command and its result. Writes append their index to a log, and reads return the log and a counter of other clients.
pub(crate) struct Call {
    is_write: bool,
    sent: Instant,
    pub(crate) reply: Option<(Reply, Duration)>,
}

pub(crate) struct Load<'a> {
    /// A key that does not exist yet, and a key that other clients only increment.
    pub(crate) log: &'a str,
    pub(crate) counter: &'a str,
    pub(crate) commands: usize,
    /// The average time between two commands.
    pub(crate) interval: Duration,
    pub(crate) write_share: f64,
    /// The time for which the client waits for further replies after its last command.
    pub(crate) patience: Duration,
}

impl Load<'_> {
    /// Sends the commands, of which the last is a read.
    pub(crate) async fn run(&self, mut connection: Connection, rng: &mut StdRng) -> Vec<Call> {
        let mut calls: Vec<Call> = Vec::new();
        let mut answered = 0;
        for index in 1..=self.commands {
            let is_last = index == self.commands;
            let is_write = !is_last && rng.random_bool(self.write_share);
            let command = if is_write {
                format!("APPEND {} {},", self.log, calls.len())
            } else {
                format!("MGET {} {}", self.log, self.counter)
            };
            calls.push(Call { is_write, sent: Instant::now(), reply: None });
            if connection.send(&[command]).await.is_err() {
                break;
            }

            let pause = if is_last { self.patience } else { self.interval.mul_f64(rng.random_range(0.0..2.0)) };
            let until = Instant::now() + pause;
            while !(is_last && answered == calls.len()) && timeout_at(until, connection.readable()).await.is_ok() {
                let Ok(Ok(reply)) = timeout_at(until + self.patience, connection.receive()).await else { return calls };
                calls[answered].reply = Some((reply, calls[answered].sent.elapsed()));
                answered += 1;
            }
        }
        calls
    }
}

/// Checks that each read has seen the earlier writes that succeeded, no later write, and no less than the earlier reads.
pub(crate) fn check_order(calls: &[Call]) -> Result<(), String> {
    let text = |reply: &Reply| {
        if let Reply::Bulk(bytes) = reply { String::from_utf8_lossy(bytes).into() } else { String::new() }
    };
    let mut acknowledged = Vec::new();
    let mut latest: (Vec<usize>, u64) = (Vec::new(), 0);
    for (index, call) in calls.iter().enumerate() {
        let values = match &call.reply {
            Some((Reply::Array(values), _)) => values,
            Some((Reply::Integer(_), _)) => {
                acknowledged.push(index);
                continue;
            }
            _ => continue,
        };
        let log: Vec<usize> = text(&values[0]).split_terminator(',').map(|entry| entry.parse().unwrap()).collect();
        let count: u64 = text(&values[1]).parse().unwrap_or(0);
        let is_right = log.is_sorted_by(|one, next| one < next)
            && log.iter().all(|write| *write < index && calls[*write].is_write)
            && acknowledged.iter().all(|write| log.binary_search(write).is_ok())
            && log.starts_with(&latest.0)
            && count >= latest.1;
        if !is_right {
            return Err(format!(
                "command {index} has read {log:?} and {count}, after reads of {latest:?} and the writes {acknowledged:?}"
            ));
        }
        latest = (log, count);
    }
    Ok(())
}
