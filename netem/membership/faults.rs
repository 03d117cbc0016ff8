//! Scenarios with temporary faults: packet loss, members that are starved of CPU time, and network partitions.

use std::time::{Duration, Instant};

use crate::lab::Lab;
use crate::log::{Event, State};
use crate::results::Results;
use crate::wait::poll_until;

/// A member is starved of CPU time by alternately stopping its process for `STOPPED` and letting it run for `RUNNING`.
const STOPPED: Duration = Duration::from_secs(8);
const RUNNING: Duration = Duration::from_millis(50);
/// Target time for convergence after a fault ends.
const CONVERGENCE_TARGET: Duration = Duration::from_secs(5);

pub(crate) fn count(events: &[Event]) -> f64 {
    f64::from(u32::try_from(events.len()).unwrap_or(u32::MAX))
}

/// Drops the same share of gossip and QUIC packets on every path.
pub(crate) fn loss(lab: &mut Lab<'_>, results: &mut Results) -> Result<(), String> {
    lab.start_all()?;
    let percent = results.options.loss;
    let all_members = lab.all();
    let (mut deaths, mut suspicions, mut convergence_times, mut rates) =
        (Vec::new(), Vec::new(), Vec::new(), Vec::new());
    for _ in 0..results.options.rounds {
        let (began, before) = (Instant::now(), lab.net.sent(0).0.bytes);
        lab.net.set_loss(percent)?;
        std::thread::sleep(results.options.duration);
        if percent > 0 && lab.net.dropped() == 0 {
            return Err("the loss rules dropped no packets".to_owned());
        }
        let sent = u32::try_from(lab.net.sent(0).0.bytes - before).unwrap_or(u32::MAX);
        rates.push((f64::from(sent) / began.elapsed().as_secs_f64()).round());
        lab.net.set_loss(0)?;
        let ended = Instant::now();
        deaths.push(count(&lab.events(began, State::Dead, |_| true)));
        suspicions.push(count(&lab.events(began, State::Suspect, |_| true)));
        lab.wait_for("membership to converge", || lab.has_converged(&all_members))?;
        convergence_times.push(ended.elapsed());
        lab.wait_until_quiet(ended);
    }
    let name = format!("loss {percent}%");
    results.record_values(&name, "false deaths, all observers", &deaths, Some(0.0));
    results.record_values(&name, "suspicions, all observers", &suspicions, None);
    results.record_values(&name, "gossip sent by one member, bytes/s (IP)", &rates, None);
    results.record_times(&name, "converged after the loss ended", &convergence_times, Some(CONVERGENCE_TARGET));
    Ok(())
}

/// Starves a quarter of the members: they are stopped, and resumed only briefly.
pub(crate) fn starved(lab: &mut Lab<'_>, results: &mut Results) -> Result<(), String> {
    lab.start_all()?;
    let all_members = lab.all();
    let (starved, healthy): (Vec<usize>, Vec<usize>) = all_members.iter().partition(|member| *member % 4 == 1);
    let (mut healthy_deaths, mut healthy_deaths_seen_by_healthy, mut starved_deaths, mut revivals) =
        (Vec::new(), Vec::new(), Vec::new(), Vec::new());
    let mut convergence_times = Vec::new();
    for _ in 0..results.options.rounds {
        let began = Instant::now();
        while began.elapsed() < results.options.duration {
            lab.signal(&starved, "STOP")?;
            std::thread::sleep(STOPPED);
            lab.signal(&starved, "CONT")?;
            std::thread::sleep(RUNNING);
        }
        let ended = Instant::now();
        let about_healthy = lab.events(began, State::Dead, |event| healthy.contains(&event.subject));
        let by_healthy: Vec<Event> =
            about_healthy.iter().copied().filter(|event| healthy.contains(&event.observer)).collect();
        healthy_deaths.push(count(&about_healthy));
        healthy_deaths_seen_by_healthy.push(count(&by_healthy));
        starved_deaths.push(count(&lab.events(began, State::Dead, |event| starved.contains(&event.subject))));
        revivals.push(count(&lab.events(began, State::Alive, |event| starved.contains(&event.subject))));
        lab.wait_for("membership to converge", || lab.has_converged(&all_members))?;
        convergence_times.push(ended.elapsed());
        lab.wait_until_quiet(ended);
    }
    results.record_values("sick", "deaths of healthy members, all observers", &healthy_deaths, Some(0.0));
    results.record_values(
        "sick",
        "deaths of healthy members, healthy observers",
        &healthy_deaths_seen_by_healthy,
        Some(0.0),
    );
    // The target is the same as in the simulation tests: in two minutes, each observer may declare each starved member
    // dead at most four times.
    let pairs = f64::from(u32::try_from(starved.len() * (lab.members - 1)).unwrap_or(u32::MAX));
    results.record_values("sick", "deaths of starved members, all observers", &starved_deaths, Some(4.0 * pairs));
    results.record_values("sick", "starved members alive again, all observers", &revivals, None);
    results.record_times("sick", "converged after starvation ended", &convergence_times, None);
    Ok(())
}

/// Partitions the cluster into two halves.
pub(crate) fn halves(lab: &mut Lab<'_>, results: &mut Results) -> Result<(), String> {
    lab.start_all()?;
    let all_members = lab.all();
    let (low, high) = all_members.split_at(lab.members / 2);
    let (mut detection_times, mut convergence_times, mut same_side_deaths) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..results.options.rounds {
        let began = Instant::now();
        low.iter().try_for_each(|member| lab.net.cut(*member, high))?;
        high.iter().try_for_each(|member| lab.net.cut(*member, low))?;
        let crosses_partition = |event: &Event| low.contains(&event.observer) != low.contains(&event.subject);
        let all_detected = || {
            let is_dead = |one: &usize, other: &usize| lab.log.last(*one, *other, began) == Some(State::Dead);
            low.iter().all(|one| high.iter().all(|other| is_dead(one, other) && is_dead(other, one)))
        };
        poll_until(results.options.duration, all_detected);
        if all_detected() {
            let deaths = lab.events(began, State::Dead, crosses_partition);
            detection_times.extend(deaths.last().map(|event| event.at - began));
        }
        std::thread::sleep(results.options.duration.saturating_sub(began.elapsed()));
        same_side_deaths.push(count(&lab.events(began, State::Dead, |event| !crosses_partition(event))));
        let ended = Instant::now();
        lab.net.heal()?;
        lab.wait_for("membership to converge", || lab.has_converged(&all_members))?;
        convergence_times.push(ended.elapsed());
        lab.wait_until_quiet(ended);
    }
    results.record_times("halves", "both sides detected the partition", &detection_times, None);
    results.record_times("halves", "converged after healing", &convergence_times, Some(CONVERGENCE_TARGET));
    results.record_values("halves", "false deaths within one side", &same_side_deaths, Some(0.0));
    Ok(())
}

/// Drops all packets from one member to one other member.
pub(crate) fn one_way(lab: &mut Lab<'_>, results: &mut Results) -> Result<(), String> {
    lab.start_all()?;
    let (mut deaths, mut suspicions) = (Vec::new(), Vec::new());
    for round in 0..results.options.rounds {
        let (receiver, sender) = (round % lab.members, (round + 2) % lab.members);
        let began = Instant::now();
        lab.net.cut(receiver, &[sender])?;
        std::thread::sleep(results.options.duration);
        lab.net.heal()?;
        deaths.push(count(&lab.events(began, State::Dead, |_| true)));
        suspicions.push(count(&lab.events(began, State::Suspect, |_| true)));
        lab.wait_until_quiet(Instant::now());
    }
    results.record_values("oneway", "deaths, all observers", &deaths, Some(0.0));
    results.record_values("oneway", "suspicions, all observers", &suspicions, None);
    Ok(())
}
