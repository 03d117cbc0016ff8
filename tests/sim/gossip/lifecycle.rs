//! The member lifecycle: joins, restarts, wiped disks, address changes, partitions, departures and duplicate names.

use std::time::Duration;

use dynamomini_membership::swim::{Event, Liveness, StorageHealth};

use super::net::Net;
use super::{checks, seeds};

const MINUTE: Duration = Duration::from_secs(60);
const CONVERGENCE_LIMIT: Duration = Duration::from_secs(5);

#[test]
fn simultaneous_start_converges_within_5_s() {
    let scenario = "lifecycle::simultaneous_start_converges_within_5_s";
    for seed in seeds(10) {
        for members in [2, 16, 32] {
            let mut net = Net::new(seed);
            net.add_many(members);
            // The seed node may start last.
            (0..members).rev().for_each(|index| net.start(index, 0, Vec::new(), &[0]));
            let elapsed = net.wait_until(MINUTE, Net::has_converged);
            checks::within(&net, scenario, "convergence", elapsed, CONVERGENCE_LIMIT);
            checks::no_false_death(&net, scenario);
        }
    }
}

#[test]
fn members_join_with_20_percent_loss() {
    let scenario = "lifecycle::members_join_with_20_percent_loss";
    for seed in seeds(4) {
        let mut net = Net::new(seed);
        net.conditions.loss = 0.2;
        net.add_many(16);
        (0..16).for_each(|index| net.start(index, 0, Vec::new(), &[0, 1, 2]));
        let elapsed = net.wait_until(MINUTE, Net::has_converged);
        checks::within(&net, scenario, "convergence", elapsed, Duration::from_secs(8));
    }
}

#[test]
fn member_rejoins_after_restart_wipe_or_move() {
    let scenario = "lifecycle::member_rejoins_after_restart_wipe_or_move";
    for seed in seeds(4) {
        for (wiped, moved, down_ms) in [
            (false, false, 300),
            (false, false, 9_000),
            (true, false, 300),
            (true, false, 20_000),
            (true, true, 500),
            (false, true, 9_000),
        ] {
            let mut net = Net::converged(seed, 16);
            net.run_for(Duration::from_secs(2));
            // Update the record many times, so that the peers know a high incarnation.
            for weight in 0..50 {
                net.with_member(0, |swim, now| swim.update(now, |record| record.weight = weight).unwrap());
                net.run_for(Duration::from_millis(20));
            }
            let disk = net.kill(0);
            net.run_for(Duration::from_millis(down_ms));
            if moved {
                net.move_to(0, 7999);
            }
            net.start(0, 0, if wiped { Vec::new() } else { disk }, &[3, 4]);
            let elapsed = net.wait_until(MINUTE, Net::has_converged);
            let description = format!("return (wiped {wiped}, moved {moved}, down {down_ms} ms)");
            checks::within(&net, scenario, &description, elapsed, CONVERGENCE_LIMIT);
            checks::no_false_death(&net, scenario);
            let conflicts = net.hosts.iter().flat_map(|host| &host.events);
            let conflicts = conflicts.filter(|(_, event)| matches!(event, Event::Conflict { .. })).count();
            checks::at_most(&net, scenario, "conflicts seen in a restart", conflicts as f64, 0.0);
        }
    }
}

#[test]
fn repeated_restarts_are_not_dampened() {
    let scenario = "lifecycle::repeated_restarts_are_not_dampened";
    for seed in seeds(3) {
        let mut net = Net::converged(seed, 8);
        net.run_for(Duration::from_secs(2));
        for round in 0..6 {
            let restored = net.kill(3);
            let detected = net.wait_until(MINUTE, |net| net.all_see(3, Liveness::Dead));
            checks::within(&net, scenario, "detection", detected, CONVERGENCE_LIMIT);
            // Alternate between an intact and a wiped disk.
            net.start(3, 1, if round % 2 == 0 { restored } else { Vec::new() }, &[0]);
            let rejoined = net.wait_until(MINUTE, |net| net.all_see(3, Liveness::Alive));
            checks::within(&net, scenario, &format!("rejoining after restart {round}"), rejoined, CONVERGENCE_LIMIT);
        }
    }
}

#[test]
fn full_restart_without_seeds_converges_within_10_s() {
    let scenario = "lifecycle::full_restart_without_seeds_converges_within_10_s";
    for seed in seeds(3) {
        for members in [3, 16, 48] {
            let mut net = Net::converged(seed, members);
            net.run_for(Duration::from_secs(2));
            let disks: Vec<_> = (0..members).map(|index| net.kill(index)).collect();
            net.run_for(Duration::from_secs(30));
            for (index, disk) in disks.into_iter().enumerate() {
                let old = disk.into_iter().map(|mut member| {
                    member.alive = false;
                    member
                });
                net.start(index, 0, old.collect(), &[]);
            }
            let elapsed = net.wait_until(MINUTE, Net::has_converged);
            checks::within(&net, scenario, "convergence", elapsed, Duration::from_secs(10));
        }
    }
}

#[test]
fn ten_minute_partition_heals() {
    let scenario = "lifecycle::ten_minute_partition_heals";
    for seed in seeds(2) {
        let mut net = Net::converged(seed, 16);
        net.run_for(Duration::from_secs(2));
        let (one, other): (Vec<usize>, Vec<usize>) = ((0..8).collect(), (8..16).collect());
        (0..16).for_each(|index| net.hosts[index].faulty = true);
        net.partition(&one, &other);
        net.run_for(10 * MINUTE);
        assert_eq!(net.state_of(0, 8), Some(Liveness::Dead), "seed {seed}: the split was not noticed");
        assert_eq!(net.state_of(0, 1), Some(Liveness::Alive), "seed {seed}: a member on the same side is not alive");
        net.blocked.clear();
        (0..16).for_each(|index| net.hosts[index].faulty = false);
        let elapsed = net.wait_until(5 * MINUTE, Net::has_converged);
        checks::within(&net, scenario, "reconvergence", elapsed, CONVERGENCE_LIMIT);
    }
}

#[test]
fn paused_member_rejoins_quickly() {
    let scenario = "lifecycle::paused_member_rejoins_quickly";
    for seed in seeds(4) {
        let mut net = Net::converged(seed, 16);
        net.run_for(Duration::from_secs(2));
        let until = net.now + Duration::from_secs(10);
        net.pause(0, until);
        net.run_until(until - Duration::from_millis(1));
        assert!(net.all_see(0, Liveness::Dead), "seed {seed}: the pause was not noticed");
        net.run_until(until);
        let elapsed = net.wait_until(MINUTE, Net::has_converged);
        checks::within(&net, scenario, "rejoining", elapsed, CONVERGENCE_LIMIT);
        checks::no_false_death(&net, scenario);
    }
}

#[test]
fn departure_is_not_a_death_and_member_can_rejoin() {
    let scenario = "lifecycle::departure_is_not_a_death_and_member_can_rejoin";
    for seed in seeds(4) {
        let mut net = Net::converged(seed, 16);
        net.run_for(Duration::from_secs(2));
        let end = net.with_member(0, |swim, now| swim.leave(now)).unwrap();
        let elapsed =
            net.wait_until(MINUTE, |net| (1..16).all(|observer| net.state_of(observer, 0) == Some(Liveness::Left)));
        checks::within(&net, scenario, "the departure", elapsed, Duration::from_secs(2));
        net.run_until(end);
        net.kill(0);
        net.run_for(Duration::from_secs(10));
        for observer in 1..16 {
            let saw_death = net.hosts[observer].events.iter().any(|(_, event)| matches!(event, Event::Dead(_)));
            assert!(!saw_death, "seed {seed}: a departure was mistaken for a crash");
        }
        net.start(0, 0, Vec::new(), &[1]);
        let elapsed = net.wait_until(MINUTE, Net::has_converged);
        checks::within(&net, scenario, "rejoining", elapsed, CONVERGENCE_LIMIT);
    }
}

/// A sole founder that has lost its disk relies on this to notice that its cluster still exists.
#[test]
fn departed_member_without_seeds_is_found() {
    let scenario = "lifecycle::departed_member_without_seeds_is_found";
    for seed in seeds(8) {
        let mut net = Net::converged(seed, 3);
        let end = net.with_member(2, |swim, now| swim.leave(now)).unwrap();
        net.run_until(end);
        net.kill(2);
        net.run_for(MINUTE);

        net.start(2, 0, Vec::new(), &[]);
        let elapsed = net.wait_until(MINUTE, |net| (0..2).any(|other| net.state_of(2, other).is_some()));
        checks::within(&net, scenario, "the first contact", elapsed, Duration::from_secs(5));
    }
}

#[test]
fn later_process_with_duplicate_name_yields() {
    for seed in seeds(4) {
        let mut net = Net::converged(seed, 8);
        net.run_for(Duration::from_secs(2));
        let duplicate = net.add();
        net.hosts[duplicate].faulty = true;
        net.rename(duplicate, 0);
        net.hosts[duplicate].generation = 5;
        net.start(duplicate, 0, Vec::new(), &[1, 2]);
        net.run_for(Duration::from_secs(10));
        let yields = |index: usize| {
            let events = net.hosts[index].events.iter();
            events.filter_map(|(_, event)| match event {
                Event::Conflict { yields, .. } => Some(*yields),
                _ => None,
            })
        };
        assert_eq!(yields(duplicate).collect::<Vec<_>>(), [true], "seed {seed}: the duplicate must yield");
        assert!(yields(0).all(|yields| !yields), "seed {seed}: the first process yielded");
        let observers = (1..8).filter(|index| yields(*index).next().is_some()).count() + yields(0).count();
        assert!(observers > 0, "seed {seed}: no other member detected the conflict");
        assert!(
            (1..8).all(|observer| net.state_of(observer, 0) == Some(Liveness::Alive)),
            "seed {seed}: the original is not alive"
        );
    }
}

#[test]
fn storage_health_spreads_within_1_s() {
    let scenario = "lifecycle::storage_health_spreads_within_1_s";
    for seed in seeds(4) {
        let mut net = Net::converged(seed, 64);
        net.run_for(Duration::from_secs(2));
        net.with_member(0, |swim, now| swim.update(now, |record| record.storage = StorageHealth::ReadOnly).unwrap());
        let id = net.hosts[0].id;
        let has_spread = |net: &Net| {
            (1..64).all(|observer| {
                let member = net.hosts[observer].swim.as_ref().and_then(|swim| swim.member(id));
                member.is_some_and(|member| member.record.storage == StorageHealth::ReadOnly)
            })
        };
        let elapsed = net.wait_until(MINUTE, has_spread);
        checks::within(&net, scenario, "dissemination", elapsed, Duration::from_secs(1));
    }
}
