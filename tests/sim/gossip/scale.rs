//! Large clusters: join time, traffic per member, and the same detection bounds as for small clusters.

use std::time::Duration;

use dynamomini_membership::swim::Liveness;

use super::net::Net;
use super::{checks, seeds};

/// Debug builds use a quarter of the members, to finish within seconds.
const MEMBERS: usize = if cfg!(debug_assertions) { 250 } else { 1_000 };

fn bytes(net: &Net) -> u64 {
    net.hosts.iter().map(|host| host.bytes_out).sum()
}

#[test]
fn large_cluster_stays_within_bounds() {
    let scenario = "scale::large_cluster_stays_within_bounds";
    for seed in seeds(1) {
        let mut net = Net::converged(seed, MEMBERS);
        net.run_for(Duration::from_secs(8));
        let before = bytes(&net);
        net.run_for(Duration::from_secs(10));
        let idle = (bytes(&net) - before) as f64 / 10.0 / MEMBERS as f64;
        checks::at_most(&net, scenario, "bytes per second of an idle member", idle, 230.0);

        let joiner = net.add();
        let before = bytes(&net);
        net.start(joiner, 0, Vec::new(), &[MEMBERS / 2]);
        let elapsed = net.wait_until(Duration::from_secs(60), |net| net.all_see(joiner, Liveness::Alive));
        // With a fan-out of three, the number of informed members roughly quadruples per round, so five rounds reach
        // most of a thousand members. Double the number of rounds to let the news reach the remaining members.
        let rounds = 2.0 * (MEMBERS as f64).log(4.0) + 1.0;
        let limit = net.config.gossip_interval.mul_f64(rounds);
        checks::within(&net, scenario, "a join", elapsed, limit);
        net.run_for(Duration::from_secs(5));
        checks::at_most(
            &net,
            scenario,
            "kilobytes per member for a join",
            (bytes(&net) - before) as f64 / 1e3 / MEMBERS as f64,
            30.0,
        );
        let id = net.hosts[joiner].id;
        let known = net.hosts[joiner].swim.as_ref().map_or(0, |swim| swim.members().count());
        assert_eq!(known, MEMBERS, "seed {seed}: members known to the joiner {id}");

        net.power_off(7);
        let elapsed = net.wait_until(Duration::from_secs(60), |net| net.all_see(7, Liveness::Dead));
        checks::within(&net, scenario, "detecting a powered-off host", elapsed, Duration::from_secs(5));
        checks::no_false_death(&net, scenario);
        checks::datagrams_fit(&net, scenario);
    }
}

#[test]
fn hundred_members_have_no_false_deaths_with_40_percent_loss() {
    let scenario = "scale::hundred_members_have_no_false_deaths_with_40_percent_loss";
    let time = Duration::from_secs(if cfg!(debug_assertions) { 20 } else { 300 });
    for seed in seeds(1) {
        let mut net = Net::converged(seed, 100);
        net.conditions.loss = 0.4;
        net.run_for(time);
        checks::no_false_death(&net, scenario);
        checks::datagrams_fit(&net, scenario);
    }
}

/// Run with `cargo test --release --test sim gossip::scale -- --ignored --nocapture`.
#[test]
#[ignore = "takes minutes"]
fn large_cluster_converges_within_10_s() {
    let scenario = "scale::large_cluster_converges_within_10_s";
    for seed in seeds(1) {
        let mut net = Net::new(seed);
        net.add_many(MEMBERS);
        (0..MEMBERS).for_each(|index| net.start(index, 0, Vec::new(), &[0, 1, 2]));
        let elapsed = net.wait_until(Duration::from_secs(120), Net::has_converged);
        let elapsed = checks::within(&net, scenario, "convergence", elapsed, Duration::from_secs(10));
        println!("converged after {elapsed:?}, {} kB per member", bytes(&net) / 1000 / MEMBERS as u64);
    }
}

#[test]
fn large_partition_heals_within_10_s() {
    let scenario = "scale::large_partition_heals_within_10_s";
    let members: usize = if cfg!(debug_assertions) { 48 } else { 128 };
    for seed in seeds(1) {
        let mut net = Net::converged(seed, members);
        let (one, other): (Vec<usize>, Vec<usize>) = (0..members).partition(|index| index % 2 == 0);
        (0..members).for_each(|index| net.hosts[index].faulty = true);
        net.partition(&one, &other);
        net.run_for(Duration::from_secs(60));
        assert_eq!(net.state_of(0, 1), Some(Liveness::Dead), "seed {seed}: the split was not noticed");
        net.blocked.clear();
        (0..members).for_each(|index| net.hosts[index].faulty = false);
        let elapsed = net.wait_until(Duration::from_secs(120), Net::has_converged);
        checks::within(&net, scenario, "convergence after the partition", elapsed, Duration::from_secs(10));
    }
}
