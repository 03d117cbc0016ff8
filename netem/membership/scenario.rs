//! Scenarios for the life cycle of members: joining, crashes, unresponsive hosts, restarts and an idle cluster.

use std::time::{Duration, Instant};

use crate::agent::Discovery;
use crate::lab::Lab;
use crate::log::State;
use crate::results::Results;
use crate::{faults, meter};

/// The names of all scenarios.
pub(crate) const NAMES: [&str; 10] =
    ["join", "kill", "silent", "restart", "loss", "sick", "halves", "oneway", "idle", "dead"];

const DETECTION_TARGET: Duration = Duration::from_secs(3);
const CONVERGENCE_TARGET: Duration = Duration::from_secs(5);
const FULL_RESTART_TARGET: Duration = Duration::from_secs(10);
/// Time to wait before measuring an idle cluster. The wait keeps a one-time burst of traffic out of the measurement:
/// one minute after starting, each member sends its storage checkpoint to all other members.
const IDLE_DELAY: Duration = Duration::from_secs(75);

/// Runs one scenario on a new cluster.
///
/// # Errors
/// Fails if a wait times out or a system command fails.
pub(crate) fn run(name: &str, lab: &mut Lab<'_>, results: &mut Results) -> Result<(), String> {
    match name {
        "join" => join(lab, results),
        "kill" => kill(lab, results),
        "silent" => silent(lab, results),
        "restart" => restart(lab, results),
        "loss" => faults::loss(lab, results),
        "sick" => faults::starved(lab, results),
        "halves" => faults::halves(lab, results),
        "oneway" => faults::one_way(lab, results),
        "idle" => idle(lab, results, "idle", &[]),
        "dead" => idle(lab, results, "dead", &[1]),
        other => Err(format!("unknown scenario {other}")),
    }
}

/// Starts the first member, and then all other members at once. The first member is their only seed.
fn join(lab: &mut Lab<'_>, results: &mut Results) -> Result<(), String> {
    let all = lab.all();
    let mut times = Vec::new();
    for _ in 0..results.options.rounds {
        lab.start(0, Discovery::Listed)?;
        std::thread::sleep(Duration::from_secs(1));
        for member in lab.others(0) {
            lab.start(member, Discovery::Seed)?;
        }
        times.push(lab.wait_for("all members to join", || lab.has_converged(&all))?);
        lab.kill(&all)?;
        all.iter().try_for_each(|member| lab.wipe(*member))?;
        lab.log.clear();
    }
    results.record_times("join", "last member started to convergence", &times, Some(CONVERGENCE_TARGET));
    Ok(())
}

/// Kills a member and restarts it. In every other round, its data directory is deleted first.
fn kill(lab: &mut Lab<'_>, results: &mut Results) -> Result<(), String> {
    lab.start_all()?;
    let (mut suspected, mut first_detected, mut all_detected) = (Vec::new(), Vec::new(), Vec::new());
    let (mut seen_by_all, mut sees_all, mut false_deaths) = (Vec::new(), Vec::new(), 0);
    for round in 0..results.options.rounds {
        let victim = (round * 5 + 1) % lab.members;
        let others = lab.others(victim);
        let began = Instant::now();
        lab.kill(&[victim])?;
        all_detected.push(lab.wait_for_state(&others, victim, State::Dead, began)?);
        let earliest =
            |state| lab.events(began, state, |event| event.subject == victim).first().map(|event| event.at - began);
        suspected.extend(earliest(State::Suspect));
        first_detected.extend(earliest(State::Dead));
        false_deaths += lab.events(began, State::Dead, |event| event.subject != victim).len();
        if round % 2 == 1 {
            lab.wipe(victim)?;
        }
        let restarted = Instant::now();
        lab.start(victim, Discovery::Listed)?;
        seen_by_all.push(lab.wait_for_state(&others, victim, State::Alive, restarted)?);
        lab.wait_for("the restarted member to see all others", || lab.has_converged(&[victim]))?;
        sees_all.push(restarted.elapsed());
        false_deaths += lab.events(restarted, State::Dead, |_| true).len();
        lab.wait_until_quiet(restarted);
    }
    results.record_times("kill", "first suspicion", &suspected, None);
    results.record_times("kill", "declared dead by the first member", &first_detected, None);
    results.record_times("kill", "declared dead by all members", &all_detected, Some(DETECTION_TARGET));
    // Check the median against a target only if there are enough samples for a reliable median.
    if all_detected.len() >= 30 {
        all_detected.sort_unstable();
        results.record_times(
            "kill",
            "declared dead by all members, median",
            &[all_detected[all_detected.len() / 2]],
            Some(Duration::from_secs(1)),
        );
    }
    results.record_times("kill", "restarted: seen by all members", &seen_by_all, Some(CONVERGENCE_TARGET));
    results.record_times("kill", "restarted: sees all members", &sees_all, Some(CONVERGENCE_TARGET));
    results.record_values(
        "kill",
        "false deaths",
        &[f64::from(u32::try_from(false_deaths).unwrap_or(u32::MAX))],
        Some(0.0),
    );
    Ok(())
}

/// Disconnects a host, so that its packets are dropped without any error.
fn silent(lab: &mut Lab<'_>, results: &mut Results) -> Result<(), String> {
    lab.start_all()?;
    let (mut first_detected, mut all_detected, mut convergence_times, mut false_deaths) =
        (Vec::new(), Vec::new(), Vec::new(), 0);
    let all_members = lab.all();
    for round in 0..results.options.rounds {
        let victim = (round * 5 + 2) % lab.members;
        let began = Instant::now();
        lab.net.set_attached(victim, false)?;
        all_detected.push(lab.wait_for_state(&lab.others(victim), victim, State::Dead, began)?);
        let deaths = lab.events(began, State::Dead, |event| event.subject == victim);
        first_detected.extend(deaths.first().map(|event| event.at - began));
        std::thread::sleep(Duration::from_secs(8));
        false_deaths +=
            lab.events(began, State::Dead, |event| event.subject != victim && event.observer != victim).len();
        let reconnected = Instant::now();
        lab.net.set_attached(victim, true)?;
        lab.wait_for("membership to converge", || lab.has_converged(&all_members))?;
        convergence_times.push(reconnected.elapsed());
        lab.wait_until_quiet(reconnected);
    }
    results.record_times("silent", "declared dead by the first member", &first_detected, None);
    results.record_times("silent", "declared dead by all members", &all_detected, Some(CONVERGENCE_TARGET));
    results.record_times(
        "silent",
        "reconnected after 8 s or more: converged",
        &convergence_times,
        Some(CONVERGENCE_TARGET),
    );
    results.record_values(
        "silent",
        "false deaths",
        &[f64::from(u32::try_from(false_deaths).unwrap_or(u32::MAX))],
        Some(0.0),
    );
    Ok(())
}

/// Kills all members and restarts them at once.
fn restart(lab: &mut Lab<'_>, results: &mut Results) -> Result<(), String> {
    lab.start_all()?;
    let all = lab.all();
    let mut times = Vec::new();
    for _ in 0..results.options.rounds {
        lab.kill(&all)?;
        lab.log.clear();
        let began = Instant::now();
        all.iter().try_for_each(|member| lab.start(*member, Discovery::Listed))?;
        lab.wait_for("membership to converge", || lab.has_converged(&all))?;
        times.push(began.elapsed());
        lab.wait_until_quiet(began);
    }
    results.record_times("restart", "all restarted at once: converged", &times, Some(FULL_RESTART_TARGET));
    Ok(())
}

/// Measures resource usage of an idle cluster, after permanently killing the `dead` members.
fn idle(lab: &mut Lab<'_>, results: &mut Results, name: &'static str, dead: &[usize]) -> Result<(), String> {
    lab.start_all()?;
    dead.iter().try_for_each(|member| lab.kill(&[*member]))?;
    let running: Vec<usize> = lab.all().into_iter().filter(|member| !dead.contains(member)).collect();
    std::thread::sleep(IDLE_DELAY);
    let read = |lab: &Lab<'_>| -> Vec<[f64; 6]> {
        let sample = |member| {
            let of_process = |read: fn(u32) -> f64| lab.pid(member).map_or(0.0, read);
            let (gossip, streams) = lab.net.sent(member);
            let [bytes, packets, stream_bytes, stream_packets] =
                [gossip.bytes, gossip.packets, streams.bytes, streams.packets]
                    .map(|number| f64::from(u32::try_from(number).unwrap_or(u32::MAX)));
            [of_process(meter::cpu_ms), of_process(meter::wakeups), bytes, packets, stream_bytes, stream_packets]
        };
        running.iter().copied().map(sample).collect()
    };
    let began = Instant::now();
    let before = read(lab);
    std::thread::sleep(results.options.duration);
    let (after, seconds) = (read(lab), began.elapsed().as_secs_f64());
    let rate = |index: usize| -> Vec<f64> {
        before.iter().zip(&after).map(|(before, after)| (after[index] - before[index]) / seconds).collect()
    };
    results.record_values(name, "CPU time, ms/s", &rate(0), dead.is_empty().then_some(0.5));
    results.record_values(name, "thread wakeups/s", &rate(1), None);
    results.record_values(name, "gossip sent, bytes/s (IP)", &rate(2), None);
    results.record_values(name, "gossip sent, packets/s", &rate(3), None);
    results.record_values(name, "QUIC or TCP sent, bytes/s (IP)", &rate(4), None);
    results.record_values(name, "QUIC or TCP sent, packets/s", &rate(5), None);
    let total: Vec<f64> = rate(2).iter().zip(rate(4)).map(|(gossip, streams)| gossip + streams).collect();
    results.record_values(name, "total sent, bytes/s (IP)", &total, dead.is_empty().then_some(300.0));
    let memory: Vec<f64> = running.iter().filter_map(|member| lab.pid(*member)).map(meter::resident_mib).collect();
    results.record_values(name, "resident memory, MiB", &memory, None);
    results.record_values(
        name,
        "suspicions",
        &[faults::count(&lab.events(began, State::Suspect, |_| true))],
        Some(0.0),
    );
    Ok(())
}
