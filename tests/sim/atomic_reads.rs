//! A sequencer reads its own store as far as that is known to be complete, and a majority otherwise.

use std::time::Duration;

use dynamomini::cluster::NamespaceSettings;
use dynamomini::types::Namespace;
use dynamomini_common::knobs::Knob;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::{Cluster, Setup};
use crate::fixtures::atomic::{fill, run};
use crate::network::Conditions;
use crate::world::{Simulation, simulate};

const ROUND_TRIP: Duration = Duration::from_millis(50);
const KEYS: usize = 200;

/// Starts a cluster whose sequencers cache nothing, with the keys `k0` to `k199`.
async fn start(simulation: Simulation, setup: Setup) -> Cluster {
    Knob::SequencerCache.shrink(1 << 20);
    let setup = Setup { atomic: [Namespace::default()].into(), ..setup };
    let conditions = Conditions { latency: ROUND_TRIP / 2, ..Conditions::default() };
    let cluster = Cluster::start_with(simulation, conditions, setup).await;
    sleep(Duration::from_secs(5)).await;
    fill(&mut cluster.listeners.connection(1), "MSET", "k{} old", KEYS).await;
    cluster
}

/// Runs a command at each node. Returns the node that was fastest, which is the sequencer's, and its round trips.
async fn fastest(cluster: &Cluster, command: &str, expected: &str) -> (usize, f64) {
    let mut fastest = (0, f64::MAX);
    for node in cluster.running() {
        sleep(3 * ROUND_TRIP).await;
        let started = Instant::now();
        assert_eq!(run(&mut cluster.listeners.connection(node), command).await, expected, "{command}");
        let round_trips = started.elapsed().div_duration_f64(ROUND_TRIP);
        if round_trips < fastest.1 {
            fastest = (node, round_trips);
        }
    }
    fastest
}

/// Checks that reads take only the round trip that confirms the register, and returns the node of the sequencer.
async fn assert_reads_are_local(cluster: &Cluster) -> usize {
    let mut sequencer = 0;
    for (command, expected) in [
        ("MGET k1 k2 absent", r#"["old" "old" nil]"#),
        ("STRLEN k3", "3"),
        ("EVAL return\t#redis.call('keys','*') 0", "200"),
        ("MULTI; DBSIZE; EXEC", "[200]"),
    ] {
        let (node, round_trips) = fastest(cluster, command, expected).await;
        assert!(round_trips < 1.5, "{command} takes {round_trips:.1} round trips");
        sequencer = node;
    }
    sequencer
}

/// Makes a sequencer load keys, after which it compares its store with those of the other owners.
async fn warm_up(cluster: &Cluster) {
    for key in 10..13 {
        fastest(cluster, &format!("GET k{key}"), r#""old""#).await;
    }
}

#[test]
fn uncached_keys_and_listings_take_no_round_trips() {
    for (nodes, site_size) in [(3, None), (6, Some(2))] {
        simulate(1, 0.0, move |simulation| async move {
            let mut cluster = start(simulation, Setup { nodes, site_size, ..Setup::default() }).await;
            warm_up(&cluster).await;
            assert_reads_are_local(&cluster).await;

            let admin = cluster.client(1).await;
            admin.create_namespace(Namespace::new("other").unwrap(), None, NamespaceSettings::default()).await.unwrap();
            let sequencer = assert_reads_are_local(&cluster).await;

            cluster.stop(sequencer).await;
            warm_up(&cluster).await;
            assert_reads_are_local(&cluster).await;
        });
    }
}

#[test]
fn new_sequencer_loads_all_levels_of_a_collection_at_once() {
    simulate(3, 0.0, |simulation| async move {
        Knob::PageSize.shrink(16);
        let cluster = start(simulation, Setup { nodes: 3, cache_bytes: 0, ..Setup::default() }).await;
        fill(&mut cluster.listeners.connection(1), "ZADD z", "{} m{}", 2_000).await;

        let mut fewest = f64::MAX;
        for node in cluster.running() {
            // An idle sequencer stops after 20 s.
            sleep(Duration::from_secs(30)).await;
            let started = Instant::now();
            let rank = run(&mut cluster.listeners.connection(node), "ZRANK z m700").await;
            assert_eq!(rank, "700");
            fewest = fewest.min(started.elapsed().div_duration_f64(ROUND_TRIP));
        }
        // The sequencer reads the register, loads the pages, and reads the register again.
        assert!(fewest < 3.5, "the command takes {fewest:.1} round trips");
    });
}

#[test]
fn sequencer_that_has_missed_changes_reads_a_majority() {
    simulate(2, 0.0, |simulation| async move {
        let cluster = start(simulation, Setup { nodes: 3, ..Setup::default() }).await;
        warm_up(&cluster).await;
        let first = assert_reads_are_local(&cluster).await;
        let second = first % 3 + 1;
        let third = second % 3 + 1;

        // The last command removes the changes of the others from the register.
        cluster.isolate(first, true);
        let client = &mut cluster.listeners.connection(second);
        let rewritten = async { while run(client, "SET k0 new").await != "OK" {} };
        timeout(Duration::from_secs(10), rewritten).await.unwrap();
        fill(client, "MSET", "k{} new", KEYS - 1).await;
        assert_eq!(run(client, "DEL k199").await, "1");
        sleep(10 * ROUND_TRIP).await;
        assert_eq!(run(client, "SET k0 newer").await, "OK");

        // The node with the hints stays out of reach.
        cluster.partition(&[first], &[third], false);
        cluster.isolate(second, true);
        let client = &mut cluster.listeners.connection(first);
        let script = "EVAL return\t{redis.call('get','k1'),#redis.call('keys','*')} 0";
        let read = async {
            loop {
                let reply = client.call(script).await;
                if !reply.is_error() {
                    break reply.to_string();
                }
                sleep(ROUND_TRIP).await;
            }
        };
        assert_eq!(timeout(Duration::from_secs(30), read).await.unwrap(), r#"["new" 199]"#);
    });
}
