//! The timing presets `local`, `lan` and `wan`, each on the kind of network that it is meant for. The ignored test
//! `figures` prints the measurements that the documentation quotes.

use std::time::Duration;

use dynamomini_membership::swim::{Config, Event, Liveness};

use super::net::Net;
use super::{checks, seeds};

/// The round-trip time and one-way loss rate between continents.
const WAN_ROUND_TRIP: Duration = Duration::from_millis(150);
const WAN_LOSS: f64 = 0.01;

fn with_preset(config: Config) -> impl Fn(u64, usize) -> Net {
    move |seed, members| Net::converged_with(seed, members, |net| net.config = config.clone())
}

fn wan_cluster(seed: u64, members: usize) -> Net {
    Net::converged_with(seed, members, |net| {
        net.config = Config::wan();
        (net.conditions.latency, net.conditions.jitter) = (WAN_ROUND_TRIP / 2, Duration::from_millis(10));
        net.conditions.loss = WAN_LOSS;
    })
}

/// Kills or powers off a member, and returns the time until all others have declared it dead.
fn detection_time(net: &mut Net, power_off: bool) -> Option<Duration> {
    net.run_for(Duration::from_millis(4_000 + net.seed * 1_237 % 12_007));
    let _disk = if power_off { net.power_off(0) } else { net.kill(0) };
    net.wait_until(Duration::from_secs(120), |net| net.all_see(0, Liveness::Dead))
}

fn suspicions(net: &Net) -> usize {
    let events = net.hosts.iter().flat_map(|host| &host.events);
    events.filter(|(_, event)| matches!(event, Event::Suspect(_))).count()
}

#[test]
fn wan_preset_suspects_no_healthy_member() {
    let scenario = "presets::wan_preset_suspects_no_healthy_member";
    for seed in seeds(3) {
        let mut net = wan_cluster(seed, 16);
        net.run_for(Duration::from_secs(600));
        checks::no_false_death(&net, scenario);
        checks::at_most(&net, scenario, "suspicions", suspicions(&net) as f64, 0.0);
    }
}

/// The link's round-trip time is shorter than the probe timeout for an alive member, but longer than the probe timeout
/// for a suspected member.
#[test]
fn lan_preset_rarely_suspects_over_satellite_link() {
    let scenario = "presets::lan_preset_rarely_suspects_over_satellite_link";
    for seed in seeds(3) {
        let mut net = with_preset(Config::lan())(seed, 3);
        net.conditions.latency = Duration::from_millis(290);
        net.conditions.loss = WAN_LOSS;
        net.run_for(Duration::from_secs(600));
        checks::no_false_death(&net, scenario);
        checks::at_most(&net, scenario, "suspicions", suspicions(&net) as f64, 40.0);
    }
}

#[test]
fn probe_timeout_adapts_to_higher_latency() {
    let scenario = "presets::probe_timeout_adapts_to_higher_latency";
    let sent_in_a_minute = |net: &mut Net| {
        let sent = |net: &Net| net.hosts.iter().map(|host| host.bytes_out).sum::<u64>();
        net.run_for(Duration::from_secs(60));
        let before = sent(net);
        net.run_for(Duration::from_secs(60));
        (sent(net) - before) as f64
    };

    for seed in seeds(3) {
        let mut net = with_preset(Config::lan())(seed, 3);
        let baseline = sent_in_a_minute(&mut net);
        net.conditions.latency = Duration::from_millis(25);
        let slower = sent_in_a_minute(&mut net);
        checks::at_most(&net, scenario, "traffic relative to the fast network", slower / baseline, 1.2);
    }
}

#[test]
fn wan_preset_detects_death_within_20_s() {
    let scenario = "presets::wan_preset_detects_death_within_20_s";
    for seed in seeds(4) {
        for (power_off, limit) in [(false, 12), (true, 20)] {
            let mut net = wan_cluster(seed, 16);
            let elapsed = detection_time(&mut net, power_off);
            checks::within(&net, scenario, "detection by all members", elapsed, Duration::from_secs(limit));
        }
    }
}

#[test]
fn local_preset_detects_faster_than_lan() {
    let scenario = "presets::local_preset_detects_faster_than_lan";
    let (mut local, mut lan) = (Duration::ZERO, Duration::ZERO);
    for seed in seeds(6) {
        for (power_off, limit) in [(false, 2_000), (true, 3_000)] {
            let mut net = with_preset(Config::local())(seed, 5);
            let elapsed = detection_time(&mut net, power_off);
            local += checks::within(&net, scenario, "detection by all members", elapsed, Duration::from_millis(limit));
            lan += detection_time(&mut with_preset(Config::lan())(seed, 5), power_off).unwrap();
        }
    }
    assert!(local * 10 < lan * 8, "total detection time: local {local:?}, lan {lan:?}");
}

#[test]
fn local_preset_has_no_false_deaths_with_20_percent_loss() {
    let scenario = "presets::local_preset_has_no_false_deaths_with_20_percent_loss";
    for seed in seeds(2) {
        let mut net = with_preset(Config::local())(seed, 8);
        net.conditions.loss = 0.2;
        net.run_for(Duration::from_secs(120));
        checks::no_false_death(&net, scenario);
    }
}

#[test]
#[ignore = "prints figures"]
fn figures() {
    let summarize = |mut times: Vec<Duration>| {
        times.sort_unstable();
        format!("median {:.2?}, worst {:.2?} of {}", times[times.len() / 2], times[times.len() - 1], times.len())
    };
    for power_off in [false, true] {
        let fault = if power_off { "silent" } else { "killed" };
        let local = |seed| detection_time(&mut with_preset(Config::local())(seed, 5), power_off).unwrap();
        let wan = |seed| detection_time(&mut wan_cluster(seed, 16), power_off).unwrap();
        println!("local, 5 members, {fault}: {}", summarize((1..=200).map(local).collect()));
        println!("wan, 16 members, {fault}: {}", summarize((1..=200).map(wan).collect()));
    }
    for (name, mut net) in [("local", with_preset(Config::local())(1, 5)), ("wan", wan_cluster(1, 16))] {
        net.run_for(Duration::from_secs(20));
        let bytes = |net: &Net| net.hosts.iter().map(|host| host.bytes_out).sum::<u64>();
        let before = bytes(&net);
        net.run_for(Duration::from_secs(300));
        let members = u64::try_from(net.hosts.len()).unwrap();
        println!(
            "{name}: {} B/s a member, {} suspicions in 320 s",
            (bytes(&net) - before) / 300 / members,
            suspicions(&net)
        );
    }
}
