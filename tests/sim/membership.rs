//! Membership of complete nodes on the simulated network, with encrypted, signed gossip and handshakes over real QUIC.

use std::net::SocketAddr;
use std::time::Duration;

use dynamomini_wire::gossip::MemberState;
use tokio::time::Instant;

use crate::cluster::{Cluster, address};
use crate::network::Conditions;
use crate::world::{Simulation, simulate};

/// The virtual time within which the views must agree.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Waits until every running node knows `members` members and sees the member `name` in `state`. If `name` is `None`,
/// all members must be in `state`. Returns the elapsed time.
async fn wait_for_state(cluster: &Cluster, name: Option<&str>, state: MemberState, members: usize) -> Duration {
    let start = Instant::now();
    'again: loop {
        assert!(start.elapsed() < TIMEOUT, "not all nodes see {name:?} as {state:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
        for node in cluster.running() {
            let view = cluster.member_states(node).await;
            let agrees = view.len() == members
                && view.iter().all(|(member, actual)| name.is_some_and(|name| name != member) || *actual == state);
            if !agrees {
                continue 'again;
            }
        }
        return start.elapsed();
    }
}

async fn lifecycle(simulation: Simulation) -> (u64, Vec<Duration>) {
    let conditions =
        Conditions { jitter: Duration::from_millis(2), loss: 0.02, duplication: 0.02, ..Conditions::default() };
    let mut cluster = Cluster::start(simulation, conditions, 4).await;
    let mut elapsed = vec![wait_for_state(&cluster, None, MemberState::Alive, 4).await];
    cluster.crash(2);
    elapsed.push(wait_for_state(&cluster, Some("n2"), MemberState::Failed, 4).await);
    // The disk is empty, so nothing is left of the previous incarnation.
    cluster.start_node(2).await;
    elapsed.push(wait_for_state(&cluster, None, MemberState::Alive, 4).await);
    cluster.stop(3).await;
    elapsed.push(wait_for_state(&cluster, Some("n3"), MemberState::Left, 4).await);
    cluster.start_node(3).await;
    elapsed.push(wait_for_state(&cluster, None, MemberState::Alive, 4).await);
    cluster.start_node(5).await;
    elapsed.push(wait_for_state(&cluster, None, MemberState::Alive, 5).await);
    (cluster.network.trace(), elapsed)
}

#[test]
fn lifecycle_is_deterministic() {
    let (first, second) = (simulate(3, 0.1, lifecycle), simulate(3, 0.1, lifecycle));
    assert_eq!(first, second, "seed 3: the runs differ");
    assert_ne!(first.0, simulate(4, 0.1, lifecycle).0, "different seeds gave the same trace");
}

#[test]
fn views_converge_quickly() {
    for seed in 20..24 {
        let (_, elapsed) = simulate(seed, 0.1, lifecycle);
        println!("seed {seed}: discovery, crash, restart, leave, restart and join took {elapsed:?}");
        assert!(elapsed.iter().all(|elapsed| *elapsed < Duration::from_secs(10)), "seed {seed}: {elapsed:?}");
    }
}

#[test]
fn even_split_heals_automatically() {
    simulate(5, 0.0, |simulation| async move {
        let cluster = Cluster::start(simulation, Conditions::default(), 4).await;
        wait_for_state(&cluster, None, MemberState::Alive, 4).await;
        let set_partitioned = |blocked: bool| {
            for (one, other) in [(1, 3), (1, 4), (2, 3), (2, 4)] {
                cluster.network.set_both(address(one).ip(), address(other).ip(), |link| link.blocked = blocked);
            }
        };
        set_partitioned(true);
        tokio::time::sleep(Duration::from_secs(120)).await;
        let view = cluster.member_states(1).await;
        assert_eq!((view["n2"], view["n3"]), (MemberState::Alive, MemberState::Failed));
        set_partitioned(false);
        let elapsed = wait_for_state(&cluster, None, MemberState::Alive, 4).await;
        assert!(elapsed < Duration::from_secs(20), "{elapsed:?}");
    });
}

#[test]
fn connected_seeds_need_no_extra_handshakes() {
    simulate(7, 0.0, |simulation| async move {
        let mut cluster = Cluster::start(simulation, Conditions::default(), 3).await;
        // Unlike the founding members, a node that joins later is configured with two seed addresses, those of n1 and
        // n2.
        cluster.start_node(4).await;
        wait_for_state(&cluster, None, MemberState::Alive, 4).await;
        tokio::time::sleep(Duration::from_secs(60)).await;
        let before = cluster.gossip_counter(4, "greetings").await;
        tokio::time::sleep(Duration::from_secs(300)).await;
        let handshakes = cluster.gossip_counter(4, "greetings").await - before;
        // The node contacts one member every 30 s, which makes ten handshakes in five minutes. If it contacted both
        // seeds at that interval, there would be twenty.
        assert!(handshakes <= 12, "{handshakes} handshakes in five minutes");

        let (span, host) = (1_200, address(4).ip());
        let before = cluster.network.sent_by(host);
        tokio::time::sleep(Duration::from_secs(span)).await;
        let rate = (cluster.network.sent_by(host) - before) / span;
        println!("an idle member sends {rate} bytes a second");
        assert!(rate <= 300, "an idle member sends {rate} bytes a second");

        // One seed is down permanently. The attempts to reach it must not dominate the traffic.
        cluster.crash(2);
        tokio::time::sleep(Duration::from_secs(300)).await;
        let before = cluster.network.sent_by(host);
        tokio::time::sleep(Duration::from_secs(span)).await;
        let rate = (cluster.network.sent_by(host) - before) / span;
        println!("with a dead seed it sends {rate}");
        assert!(rate <= 450, "with a dead seed, a member sends {rate} bytes a second");
    });
}

#[test]
fn junk_datagrams_are_counted_and_ignored() {
    simulate(6, 0.0, |simulation| async move {
        let cluster = Cluster::start(simulation.clone(), Conditions::default(), 3).await;
        wait_for_state(&cluster, None, MemberState::Alive, 3).await;
        let hostile = cluster.network.socket("10.0.0.66:6".parse().unwrap());
        let target = SocketAddr::new(address(1).ip(), 7601);
        let mut rng = simulation.rng("hostile");
        for round in 0..500_u16 {
            use rand::Rng;
            let mut junk = vec![0; usize::from(round)];
            rng.fill_bytes(&mut junk);
            // Half of the datagrams begin with a valid first byte.
            if round % 2 == 0 && !junk.is_empty() {
                junk[0] = 1;
            }
            hostile.send(target, &junk);
        }
        tokio::time::sleep(Duration::from_secs(2)).await;
        let view = cluster.member_states(1).await;
        assert!(view.values().all(|state| *state == MemberState::Alive), "{view:?}");
        let mut dropped = 0;
        for kind in ["dropped_junk", "dropped_truncated", "dropped_wrong_cluster"] {
            let count = cluster.gossip_counter(1, kind).await;
            assert!(count > 0, "no {kind}");
            dropped += count;
        }
        assert!(dropped >= 499, "{dropped} of 500 were counted");
        assert_eq!(cluster.gossip_counter(1, "refused_malformed").await, 0, "junk passed authentication");
    });
}
