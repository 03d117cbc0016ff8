//! Failure detection: killed and powered-off members must be detected, and healthy members must survive packet loss,
//! pauses, partitions and forged port-unreachable messages.

use std::time::Duration;

use dynamomini_membership::swim::{Event, Input, Liveness};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::net::Net;
use super::{checks, seeds};

const MINUTE: Duration = Duration::from_secs(60);

fn assert_detected_within(scenario: &str, seed: u64, members: usize, power_off: bool, limit: Duration) {
    let mut net = Net::converged(seed, members);
    net.run_for(Duration::from_millis(1_500 + seed * 37 % 997));
    let _disk = if power_off { net.power_off(0) } else { net.kill(0) };
    let elapsed = net.wait_until(MINUTE, |net| net.all_see(0, Liveness::Dead));
    checks::within(&net, scenario, "detection by all members", elapsed, limit);
    checks::no_false_death(&net, scenario);
}

#[test]
fn killed_process_is_detected_within_3_s() {
    for seed in seeds(8) {
        for members in [3, 16, 64] {
            let limit = Duration::from_secs(3);
            assert_detected_within("faults::killed_process_is_detected_within_3_s", seed, members, false, limit);
        }
    }
}

/// An overloaded machine repeatedly delays each of its processes by more than the ping timeout.
#[test]
fn killed_process_is_detected_on_overloaded_machine() {
    let scenario = "faults::killed_process_is_detected_on_overloaded_machine";
    for seed in seeds(6) {
        let mut net = Net::converged(seed, 16);
        let mut rng = StdRng::seed_from_u64(seed);
        let mut resumes = [net.now; 16];
        let killed_at = net.now + Duration::from_secs(20);
        let mut elapsed = None;
        while elapsed.is_none() && net.now < killed_at + MINUTE {
            for (index, resumes) in resumes.iter_mut().enumerate() {
                if net.now >= *resumes && net.hosts[index].swim.is_some() && rng.random_bool(0.1) {
                    *resumes = net.now + Duration::from_millis(rng.random_range(350..800));
                    net.pause(index, *resumes);
                }
            }
            net.run_for(Duration::from_millis(50));
            if net.now >= killed_at && net.hosts[0].swim.is_some() {
                net.kill(0);
            }
            let is_detected = net.hosts[0].swim.is_none() && net.all_see(0, Liveness::Dead);
            elapsed = is_detected.then(|| net.now - killed_at);
        }
        checks::within(&net, scenario, "detection by all members", elapsed, Duration::from_secs(12));
        checks::no_false_death(&net, scenario);
    }
}

#[test]
fn powered_off_host_is_detected_within_5_s() {
    for seed in seeds(8) {
        for members in [3, 16, 64] {
            let limit = Duration::from_secs(5);
            assert_detected_within("faults::powered_off_host_is_detected_within_5_s", seed, members, true, limit);
        }
    }
}

#[test]
fn powered_off_neighbours_are_detected_within_12_s() {
    let scenario = "faults::powered_off_neighbours_are_detected_within_12_s";
    for seed in seeds(4) {
        let mut net = Net::converged(seed, 16);
        net.run_for(Duration::from_secs(2));
        let mut order: Vec<usize> = (0..16).collect();
        order.sort_by_key(|index| net.hosts[*index].id);
        let (first, second) = (order[3], order[4]);
        net.power_off(first);
        net.power_off(second);
        let both_dead = |net: &Net| net.all_see(first, Liveness::Dead) && net.all_see(second, Liveness::Dead);
        let elapsed = net.wait_until(MINUTE, both_dead);
        checks::within(&net, scenario, "detection by all members", elapsed, Duration::from_secs(12));
        checks::no_false_death(&net, scenario);
    }
}

#[test]
fn no_false_deaths_with_40_percent_loss() {
    let scenario = "faults::no_false_deaths_with_40_percent_loss";
    for seed in seeds(1) {
        let mut net = Net::converged(seed, 16);
        net.conditions.loss = 0.4;
        net.run_for(5 * MINUTE);
        checks::no_false_death(&net, scenario);
        checks::datagrams_fit(&net, scenario);
    }
}

/// Verifies that the `no_false_death` check can fail. If the suspicion timeout ends before a member can refute the
/// suspicion, healthy members are declared dead.
#[test]
#[should_panic(expected = "no_false_death")]
fn check_detects_too_short_suspicion_timeout() {
    let mut net = Net::new(1);
    net.config.suspicion_min = Duration::from_millis(1);
    net.config.suspicion_max = Duration::from_millis(1);
    net.add_many(16);
    (0..16).for_each(|index| net.start(index, 1, Vec::new(), &[0, 1]));
    net.run_for(Duration::from_secs(5));
    net.conditions.loss = 0.5;
    net.run_for(5 * MINUTE);
    checks::no_false_death(&net, "faults::check_detects_too_short_suspicion_timeout");
}

#[test]
fn repeatedly_paused_members_do_not_flap() {
    let scenario = "faults::repeatedly_paused_members_do_not_flap";
    for seed in seeds(2) {
        let mut net = Net::converged(seed, 16);
        let unstable = [1, 5, 9, 13];
        unstable.iter().for_each(|index| net.hosts[*index].faulty = true);
        net.run_for(Duration::from_secs(3));
        let end = net.now + 2 * MINUTE;
        while net.now < end {
            let resume_at = net.now + Duration::from_secs(8);
            unstable.iter().for_each(|index| net.pause(*index, resume_at));
            net.run_until(resume_at + Duration::from_millis(50));
        }
        checks::no_false_death(&net, scenario);
        let healthy: Vec<usize> = net.healthy().collect();
        for observer in healthy {
            let deaths = net.hosts[observer].events.iter().filter(|(_, event)| matches!(event, Event::Dead(_))).count();
            checks::at_most(
                &net,
                scenario,
                "deaths that one member saw among four unstable members",
                deaths as f64,
                16.0,
            );
        }
        let elapsed = net.wait_until(3 * MINUTE, |net| {
            (0..16).all(|observer| {
                (0..16).all(|subject| observer == subject || net.state_of(observer, subject) == Some(Liveness::Alive))
            })
        });
        checks::within(&net, scenario, "convergence after the pauses ended", elapsed, Duration::from_secs(25));
    }
}

#[test]
fn one_way_partition_causes_no_deaths() {
    let scenario = "faults::one_way_partition_causes_no_deaths";
    for seed in seeds(4) {
        for members in [3, 16] {
            let mut net = Net::converged(seed, members);
            net.blocked.insert((0, 1));
            net.run_for(2 * MINUTE);
            checks::no_false_death(&net, scenario);
        }
    }
}

#[test]
fn member_that_receives_nothing_harms_no_others() {
    let scenario = "faults::member_that_receives_nothing_harms_no_others";
    for seed in seeds(3) {
        let mut net = Net::converged(seed, 16);
        net.hosts[3].faulty = true;
        net.run_for(Duration::from_secs(2));
        net.inbound_loss.insert(3, 1.0);
        let elapsed = net.wait_until(MINUTE, |net| net.all_see(3, Liveness::Dead));
        checks::within(&net, scenario, "detecting the member that receives nothing", elapsed, Duration::from_secs(5));
        net.run_for(MINUTE);
        checks::no_false_death(&net, scenario);
        net.inbound_loss.clear();
        net.hosts[3].faulty = false;
        let elapsed = net.wait_until(MINUTE, Net::has_converged);
        checks::within(&net, scenario, "reconvergence", elapsed, Duration::from_secs(15));
    }
}

#[test]
fn partly_reachable_member_harms_no_others() {
    let scenario = "faults::partly_reachable_member_harms_no_others";
    for seed in seeds(3) {
        let mut net = Net::converged(seed, 16);
        net.hosts[0].faulty = true;
        net.partition(&[0], &[1, 2, 3, 4, 5, 6, 7, 8, 9, 10]);
        net.run_for(2 * MINUTE);
        checks::no_false_death(&net, scenario);
    }
}

#[test]
fn forged_port_unreachable_is_ignored() {
    let scenario = "faults::forged_port_unreachable_is_ignored";
    for seed in seeds(4) {
        let mut net = Net::converged(seed, 16);
        net.run_for(Duration::from_secs(1));
        let address = net.hosts[0].address;
        for _ in 0..100 {
            for observer in 1..16 {
                net.with_member(observer, |swim, now| swim.handle(now, Input::Unreachable { address }));
            }
            net.run_for(Duration::from_millis(50));
        }
        checks::no_false_death(&net, scenario);
        let suspected = net.hosts[1].events.iter().filter(|(_, event)| matches!(event, Event::Suspect(_))).count();
        checks::at_most(&net, scenario, "suspicions caused by forged messages", suspected as f64, 0.0);
    }
}

#[test]
fn member_with_wrong_address_is_reported() {
    for seed in seeds(2) {
        let mut net = Net::converged(seed, 5);
        let wrong = net.closed_port(0);
        net.with_member(0, |swim, now| swim.update(now, |record| record.gossip = wrong).unwrap());
        net.run_for(MINUTE);
        for observer in 1..5 {
            let events = |matches_kind: fn(&Event) -> bool| {
                net.hosts[observer].events.iter().filter(|(_, event)| matches_kind(event)).count()
            };
            assert!(
                events(|event| matches!(event, Event::WrongGossipAddress(_))) >= 1,
                "seed {seed}: {observer} did not report the wrong address"
            );
            let suspected = events(|event| matches!(event, Event::Suspect(_)));
            assert!(suspected <= 20, "seed {seed}: {observer} suspected the member {suspected} times in a minute");
        }
    }
}
