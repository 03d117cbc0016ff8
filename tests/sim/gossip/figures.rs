//! Prints the documented figures: `cargo test --release --test sim gossip::figures -- --ignored --nocapture`.

use std::time::Duration;

use dynamomini_membership::swim::Liveness;

use super::net::Net;

fn summarize(mut times: Vec<Duration>) -> String {
    times.sort_unstable();
    let percentile = |percent: usize| times[(times.len() - 1) * percent / 100];
    format!(
        "median {:.2?}, 99 % {:.2?}, worst {:.2?} of {}",
        percentile(50),
        percentile(99),
        percentile(100),
        times.len()
    )
}

fn detection_time(seed: u64, members: usize, power_off: bool) -> Duration {
    let mut net = Net::converged(seed, members);
    // Vary the phase of the probe cycle.
    net.run_for(Duration::from_millis(2_000 + seed * 1_237 % 7_919));
    if power_off {
        net.power_off(0)
    } else {
        net.kill(0)
    };
    let elapsed = net.wait_until(Duration::from_secs(60), |net| net.all_see(0, Liveness::Dead));
    elapsed.unwrap_or(Duration::from_secs(60))
}

#[test]
#[ignore = "prints figures"]
fn detection() {
    for (members, runs) in [(3, 300), (16, 300), (128, 100), (1000, 10)] {
        for power_off in [false, true] {
            let times = (1..=runs).map(|seed| detection_time(seed, members, power_off)).collect();
            println!("{members:5} members, {}: {}", if power_off { "silent" } else { "killed" }, summarize(times));
        }
    }
}

#[test]
#[ignore = "prints figures"]
fn loss() {
    for (members, runs) in [(16, 10), (32, 5), (128, 1)] {
        for loss in [0.1, 0.2, 0.3, 0.4] {
            let (mut deaths, mut bytes, mut accusations, mut factor, mut syncs, mut refutations) = (0, 0, 0, 0, 0, 0);
            for seed in 1..=runs {
                let mut net = Net::converged(seed, members);
                net.conditions.loss = loss;
                net.run_for(Duration::from_secs(300));
                deaths += net.false_deaths.len();
                for host in &net.hosts {
                    let swim = host.swim.as_ref().unwrap();
                    bytes += host.bytes_out;
                    accusations += swim.counters().accusations;
                    syncs += swim.counters().syncs;
                    refutations += swim.counters().refutations;
                    factor += u64::from(swim.health_factor());
                }
            }
            let member_runs = u64::try_from(members).unwrap() * runs;
            println!(
                "{members:4} members, loss {loss}: {deaths} false deaths in {runs} runs of 300 s; {} B/s, {:.2} accusations/s, {:.2} refutations/s, {:.2} syncs/s a member, health factor {:.1}",
                bytes / member_runs / 300,
                accusations as f64 / member_runs as f64 / 300.0,
                refutations as f64 / member_runs as f64 / 300.0,
                syncs as f64 / member_runs as f64 / 300.0,
                factor as f64 / member_runs as f64,
            );
        }
    }
}

#[test]
#[ignore = "prints figures"]
fn idle() {
    for members in [3, 16, 128, 1000] {
        let mut net = Net::converged(1, members);
        net.run_for(Duration::from_secs(20));
        let before: u64 = net.hosts.iter().map(|host| host.bytes_out).sum();
        net.run_for(Duration::from_secs(60));
        let after: u64 = net.hosts.iter().map(|host| host.bytes_out).sum();
        println!("{members} members: {} B/s a member", (after - before) / 60 / u64::try_from(members).unwrap());
    }
}
