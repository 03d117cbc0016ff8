//! The guidance that clients and load balancers get during an outage: readiness, and the master for Sentinel clients.

use std::time::Duration;

use dynamomini::types::{Consistency, Namespace, NamespacePolicy};
use dynamomini_placement::layout::Change;
use dynamomini_resp::Settings;
use dynamomini_storage::{DiskFaults, Durability};
use tokio::time::{sleep, timeout};

use crate::cluster::{Cluster, Setup, address, node};
use crate::listeners::settings;
use crate::network::Conditions;
use crate::resp_client::Reply;
use crate::world::{Simulation, simulate};

/// The time that nodes need to notice a failure or a recovery.
const SETTLE_TIME: Duration = Duration::from_secs(15);

/// The latency of a request that waits for no timeout.
const PROMPT: Duration = Duration::from_millis(200);

async fn start(simulation: Simulation, setup: Setup) -> Cluster {
    let setup = Setup { strict: true, durability: Some(Durability::EveryBatch), survives_crash: true, ..setup };
    let cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
    sleep(Duration::from_secs(5)).await;
    cluster
}

fn namespace(name: &str, level: Consistency) -> (Namespace, NamespacePolicy) {
    (name.parse().unwrap(), NamespacePolicy { r: level, w: level, sloppy: false, ..NamespacePolicy::default() })
}

fn ready_nodes(cluster: &Cluster) -> Vec<usize> {
    cluster.running().into_iter().filter(|number| cluster.is_ready(*number)).collect()
}

#[test]
fn readiness_ignores_the_strictest_and_the_laxest_namespace() {
    simulate(1, 0.0, |simulation| async move {
        let namespaces = vec![namespace("all", Consistency::All), namespace("one", Consistency::One)];
        let cluster = start(simulation, Setup { nodes: 3, namespaces, ..Setup::default() }).await;
        cluster.isolate(3, true);
        sleep(SETTLE_TIME).await;
        assert_eq!(ready_nodes(&cluster), [1, 2]);

        let reasons = |number, name: &str| {
            cluster.node(number).observer().namespace_not_ready_reasons(&name.parse().unwrap()).map(|all| all.len())
        };
        assert_eq!(["default", "all", "missing"].map(|name| reasons(1, name)), [Some(0), Some(1), None]);
        assert_eq!(reasons(3, "one"), Some(0));
    });
}

#[test]
fn atomic_namespace_is_ready_only_near_its_owners() {
    simulate(1, 0.0, |simulation| async move {
        let namespace = Namespace::default();
        let cluster =
            start(simulation, Setup { nodes: 5, atomic: [namespace.clone()].into(), ..Setup::default() }).await;
        let view = cluster.client(1).await.view();
        let (_, partition) = view.place(&namespace, b"key");
        let ids = view.ring_of(&namespace).unwrap().preference_list(partition);
        let is_owner = |number: &usize| ids.iter().any(|id| view.name_of(*id) == node(*number));
        let (owners, others): (Vec<usize>, Vec<usize>) = (1..=5).partition(is_owner);

        cluster.partition(&owners[..2], &[owners[2], others[0], others[1]], true);
        sleep(SETTLE_TIME).await;
        let reasons = |number: usize| cluster.node(number).observer().namespace_not_ready_reasons(&namespace).unwrap();
        let ready: Vec<usize> = (1..=5).filter(|number| reasons(*number).is_empty()).collect();
        assert_eq!(ready, owners[..2]);

        cluster.isolate(others[0], true);
        sleep(SETTLE_TIME).await;
        assert!(!cluster.is_ready(others[0]), "a node that is alone must not be ready");
    });
}

#[test]
fn namespaces_share_a_reason_for_unreadiness() {
    simulate(1, 0.0, |simulation| async move {
        let namespaces = vec![namespace("sessions", Consistency::Quorum), namespace("users", Consistency::Quorum)];
        let cluster = start(simulation, Setup { nodes: 3, namespaces, ..Setup::default() }).await;
        cluster.isolate(1, true);
        sleep(SETTLE_TIME).await;
        let reasons = cluster.node(1).observer().not_ready_reasons();
        assert_eq!(reasons.iter().filter(|reason| reason.contains("sessions, users: ")).count(), 1, "{reasons:?}");
    });
}

/// Of three sites, the one that is cut off is ready only if it can serve some namespace. Two equal sites both stay ready.
#[test]
fn readiness_during_a_cut_between_sites() {
    for (nodes, level, ready) in
        [(6, Consistency::LOCAL_QUORUM, 6), (6, Consistency::Quorum, 4), (4, Consistency::Quorum, 4)]
    {
        simulate(1, 0.0, move |simulation| async move {
            let namespaces = vec![namespace("sessions", level)];
            let cluster = start(simulation, Setup { nodes, site_size: Some(2), namespaces, ..Setup::default() }).await;
            cluster.partition(&Vec::from_iter(1..nodes - 1), &[nodes - 1, nodes], true);
            sleep(SETTLE_TIME).await;
            assert_eq!(ready_nodes(&cluster), Vec::from_iter(1..=ready), "{nodes} nodes at {level}");
        });
    }
}

#[test]
fn node_without_site_does_not_join() {
    simulate(1, 0.0, |simulation| async move {
        let setup = Setup { nodes: 4, site_size: Some(2), ..Setup::default() };
        let mut cluster = start(simulation, Setup { names_first_site: true, joins_without_site: true, ..setup }).await;
        let version = cluster.layout_of(1).layout.version;
        cluster.start_joining(5).await;
        sleep(4 * SETTLE_TIME).await;
        assert_eq!((cluster.member_states(1).await.len(), cluster.layout_of(1).layout.version), (5, version));
    });
}

#[test]
fn node_that_names_the_default_site_joins() {
    simulate(1, 0.0, |simulation| async move {
        let setup = Setup { nodes: 4, site_size: Some(2), ..Setup::default() };
        let mut cluster = start(simulation, Setup { names_first_site: true, joins_default_site: true, ..setup }).await;
        cluster.start_joining(5).await;
        sleep(4 * SETTLE_TIME).await;
        assert_eq!(cluster.layout_of(1).layout.members().len(), 5);
    });
}

/// A node still receives gossip from a member that it cannot send to, so gossip may keep that member alive.
#[test]
fn commands_fail_at_once_behind_a_one_way_cut() {
    for is_outgoing in [false, true] {
        simulate(1, 0.0, move |simulation| async move {
            let cluster = start(simulation, Setup { nodes: 3, ..Setup::default() }).await;
            for other in [2, 3] {
                let (from, to) = if is_outgoing { (1, other) } else { (other, 1) };
                cluster.network.set(address(from).ip(), address(to).ip(), |link| link.blocked = true);
            }
            sleep(SETTLE_TIME).await;
            for _ in 0..60 {
                let reply = timeout(PROMPT, cluster.listeners.connection(1).call("SET k v")).await.unwrap();
                assert!(reply.is_error_with("TRYAGAIN"), "{reply}");
                sleep(Duration::from_secs(1)).await;
            }
        });
    }
}

/// Members that have been slow probe each other rarely for a while. The silence in between is no outage.
#[test]
fn time_between_slow_probes_makes_no_command_late() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, Setup { nodes: 3, ..Setup::default() }).await;
        // Each pause makes the probes slower, and the isolation keeps them from recovering.
        (1..=3).for_each(|number| cluster.isolate(number, true));
        for _ in 0..10 {
            (1..=3).for_each(|number| cluster.pause(number));
            sleep(Duration::from_secs(15)).await;
            (1..=3).for_each(|number| cluster.resume(number));
            sleep(Duration::from_millis(1)).await;
        }
        (1..=3).for_each(|number| cluster.isolate(number, false));
        sleep(SETTLE_TIME).await;
        for number in 1..=3 {
            let factor = cluster.metric(number, "dynamomini_gossip_health_factor").await;
            assert!(factor >= 5.0, "the probes of node {number} are only {factor} times as slow");
        }

        let mut connection = cluster.listeners.connection(1);
        for _ in 0..20 {
            assert_eq!(connection.call("SET k v").await, Reply::ok());
            sleep(Duration::from_secs(3)).await;
        }
    });
}

#[test]
fn writes_fail_at_once_if_the_owners_are_full() {
    for is_disk_full in [false, true] {
        simulate(1, 0.0, move |simulation| async move {
            let namespaces = vec![namespace("one", Consistency::One)];
            let setup = Setup { nodes: 4, namespaces, limits_memory: true, ..Setup::default() };
            let cluster = start(simulation, setup).await;
            let (mut redis, native) = (cluster.listeners.connection(1), cluster.client(1).await);
            assert_eq!(redis.call("MSET old v one:old v").await, Reply::ok());
            for number in 1..=4 {
                cluster.host(number).set_low_memory(!is_disk_full);
                cluster.host(number).disk.set_faults(DiskFaults { full: is_disk_full, ..DiskFaults::default() });
            }
            // A full disk accepts writes until its preallocated files are used up.
            for index in 0..if is_disk_full { 200 } else { 0 } {
                redis.call(&format!("SET one:filler{index} {}", "x".repeat(20_000))).await;
            }
            sleep(SETTLE_TIME).await;

            // Node 1 owns only some of the keys.
            for key in (0..8).flat_map(|index| [format!("new{index}"), format!("one:new{index}")]) {
                for command in ["SET KEY v", "SET KEY v EX 1", "SET KEY v NX", "INCR KEY"] {
                    let command = command.replace("KEY", &key);
                    let reply = timeout(PROMPT, redis.call(&command)).await.expect(&command);
                    assert!(reply.is_error_with("OOM"), "{command}: {reply}");
                }
                let error = timeout(PROMPT, native.set(key, "v")).await.unwrap().unwrap_err();
                assert!(!error.may_have_applied() && error.to_string().contains("the store is full"), "{error}");
            }
            assert_eq!(redis.call("MGET old one:old").await, Reply::Array(vec![Reply::bulk("v"); 2]));
        });
    }
}

#[test]
fn sentinels_announce_a_live_master() {
    simulate(1, 0.0, |simulation| async move {
        let mut cluster = start(simulation, Setup { nodes: 3, sentinel_name: Some("main"), ..Setup::default() }).await;
        let master = async |cluster: &Cluster, number| {
            cluster.listeners.connection(number).call("SENTINEL get-master-addr-by-name main").await
        };
        let listener = |number| Reply::Array(vec![Reply::bulk(format!("10.0.0.{number}")), Reply::bulk("6379")]);
        let mut events = cluster.listeners.connection(3);
        events.call("SUBSCRIBE +switch-master").await;
        for number in 1..=3 {
            assert_eq!(master(&cluster, number).await, listener(1));
        }

        cluster.crash(1);
        let event = timeout(SETTLE_TIME, events.receive()).await.unwrap().unwrap();
        assert!(event.to_string().contains("main 10.0.0.1 6379 10.0.0.2 6379"), "{event}");
        assert_eq!(master(&cluster, 3).await, listener(2));

        // A node that is cut off leaves the answer to the others.
        cluster.isolate(3, true);
        sleep(SETTLE_TIME).await;
        assert_eq!(cluster.listeners.connection(3).call("SENTINEL masters").await, Reply::Array(Vec::new()));
    });
}

#[test]
fn sentinel_is_hidden_from_libraries_that_probe_for_it() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, Setup { nodes: 3, ..Setup::default() }).await;
        let probe = async |library: &str| {
            let commands = [format!("CLIENT SETINFO lib-name {library}"), "SENTINEL masters".to_owned()];
            cluster.listeners.connection(1).pipeline(&commands).await.remove(1)
        };
        assert!(probe("redis-py").await.is_error());
        cluster.configure_listener(1, Settings { sentinel_name: Some("main".to_owned()), ..settings() });
        assert!(!probe("redis-py").await.is_error() && probe("SE.Redis").await.is_error());
    });
}

/// The second power cut interrupts the catch-up that follows the first.
#[test]
fn node_serves_soon_after_repeated_power_cuts_beside_a_dead_node() {
    simulate(1, 0.0, |simulation| async move {
        let mut cluster = start(simulation, Setup { nodes: 3, ..Setup::default() }).await;
        assert_eq!(cluster.listeners.connection(1).call("SET k v").await, Reply::ok());
        cluster.crash(3);
        sleep(SETTLE_TIME).await;
        for uptime in [Duration::from_millis(50), Duration::from_secs(5)] {
            cluster.power_cut(2);
            cluster.restart_node(2).await;
            sleep(uptime).await;
        }
        assert_eq!(cluster.listeners.connection(1).call("GETSET k w").await, Reply::bulk("v"));
    });
}

/// Every exchange with the distant owner times out, and must not keep the node from copying from the other owner.
#[test]
fn node_serves_soon_after_a_power_cut_beside_a_distant_owner() {
    simulate(1, 0.0, |simulation| async move {
        let mut cluster = start(simulation, Setup { nodes: 3, hints_max: Some(1), ..Setup::default() }).await;
        cluster.power_cut(2);
        // Only the distant owner gets hints, so node 2 has to copy these writes.
        for index in 0..20 {
            assert_eq!(cluster.listeners.connection(3).call(&format!("SET k{index} v")).await, Reply::ok());
        }
        for (from, to) in [(1, 3), (2, 3), (3, 1), (3, 2)] {
            let delay = Duration::from_millis(300);
            cluster.network.set(address(from).ip(), address(to).ip(), |link| link.latency = delay);
        }
        cluster.restart_node(2).await;
        sleep(SETTLE_TIME).await;
        assert!(cluster.is_ready(2), "{:?}", cluster.node(2).observer().not_ready_reasons());
        for index in 0..20 {
            assert_eq!(cluster.listeners.connection(1).call(&format!("GET k{index}")).await, Reply::bulk("v"));
        }
    });
}

/// Node 2 has been rolled back, and offers no records until it has reached all other owners. It cannot copy the lost write
/// either, so its tree keeps differing from that of node 1. Nodes 1, 3 and 4 are a quorum.
#[test]
fn node_serves_soon_after_a_power_cut_beside_a_stalled_owner() {
    simulate(1, 0.0, |simulation| async move {
        let mut cluster = start(simulation, Setup { nodes: 5, copies: Some(5), ..Setup::default() }).await;
        assert_eq!(cluster.listeners.connection(1).call("SET k old").await, Reply::ok());
        sleep(PROMPT).await;
        let snapshot = cluster.host(2).disk.snapshot();
        assert_eq!(cluster.listeners.connection(1).call("SET k new").await, Reply::ok());
        sleep(PROMPT).await;
        cluster.stop(2).await;
        cluster.host(2).disk.restore(snapshot);
        cluster.partition(&[2], &[3, 4], true);
        cluster.crash(5);
        sleep(SETTLE_TIME).await;

        cluster.power_cut(1);
        cluster.restart_node(2).await;
        cluster.restart_node(1).await;
        sleep(SETTLE_TIME).await;
        assert!(cluster.node(2).observer().is_catching_up());
        assert!(cluster.counter(1, "catch_ups").await > 0);
        let observer = cluster.node(1).observer();
        assert!(!observer.is_catching_up(), "{:?}", observer.not_ready_reasons());
        assert_eq!(cluster.listeners.connection(3).call("GET k").await, Reply::bulk("new"));
    });
}

/// Gossip considers such an owner alive, so it would otherwise remain the preferred owner of its keys.
#[test]
fn contended_keys_avoid_a_distant_owner() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, Setup { nodes: 3, ..Setup::default() }).await;
        for (from, to) in [(1, 3), (2, 3), (3, 1), (3, 2)] {
            let delay = Duration::from_millis(200);
            cluster.network.set(address(from).ip(), address(to).ip(), |link| link.latency = delay);
        }
        sleep(SETTLE_TIME).await;
        let increment = async |number| {
            let mut redis = cluster.listeners.connection(number);
            for index in 0..120 {
                let reply = redis.call(&format!("INCR k{}", index / 10)).await;
                assert!(matches!(reply, Reply::Integer(_)), "{reply}");
            }
        };
        tokio::join!(increment(1), increment(2));
    });
}

/// Node 2 misses the writes, so the reads of node 1 need consensus. It is the preferred owner of some keys.
#[test]
fn reads_leave_an_owner_that_is_cut_off_from_the_others() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, Setup { nodes: 4, ..Setup::default() }).await;
        cluster.partition(&[2], &[3, 4], true);
        sleep(SETTLE_TIME).await;
        for index in 0..60 {
            assert_eq!(cluster.listeners.connection(3).call(&format!("SET k{index} v")).await, Reply::ok());
        }
        for index in 0..60 {
            assert_eq!(cluster.listeners.connection(1).call(&format!("GET k{index}")).await, Reply::bulk("v"));
        }
    });
}

#[test]
fn reads_of_expired_keys_leave_an_owner_that_is_cut_off_from_the_others() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, Setup { nodes: 4, ..Setup::default() }).await;
        let mut redis = cluster.listeners.connection(1);
        for index in 0..60 {
            assert_eq!(redis.call(&format!("SET k{index} v PX {}", SETTLE_TIME.as_millis())).await, Reply::ok());
        }
        cluster.partition(&[2], &[3, 4], true);
        sleep(SETTLE_TIME + PROMPT).await;
        for index in 0..60 {
            assert_eq!(redis.call(&format!("EXISTS k{index}")).await, Reply::Integer(0));
        }
    });
}

#[test]
fn removed_node_is_not_counted() {
    simulate(1, 0.0, |simulation| async move {
        let mut cluster = start(simulation, Setup { nodes: 4, ..Setup::default() }).await;
        cluster.crash(4);
        sleep(SETTLE_TIME).await;
        let observer = cluster.node(1).observer();
        assert_eq!(observer.status().await.gossip, "3/4 alive");

        cluster.change_layout(1, Change::Remove { name: "n4".parse().unwrap() }).await.unwrap();
        sleep(4 * SETTLE_TIME).await;
        assert_eq!(observer.status().await.gossip, "3/3 alive");
        assert_eq!(observer.overview().await.unwrap().members.members.len(), 3);
    });
}
