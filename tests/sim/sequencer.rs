//! The owners of an atomic namespace replace its sequencer quickly after a fault, and never without one.

use std::cell::Cell;
use std::time::Duration;

use dynamomini::types::{Consistency, Namespace, NamespacePolicy};
use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_common::knobs::Knob;
use dynamomini_model::version::Ballot;
use dynamomini_resp::Settings;
use dynamomini_storage::{DiskFaults, Durability};
use dynamomini_wire::gossip::MemberState;
use dynamomini_wire::rpc::Request;
use futures_util::future::{join, join_all, join3};
use rand::RngExt;
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, Setup, address};
use crate::network::Conditions;
use crate::resp_client::Reply;
use crate::world::{Simulation, for_each_seed, seeds, simulate};
use crate::{cluster, listeners};

/// The round trip that stands for the loopback interface.
const LOOPBACK: Duration = Duration::from_micros(200);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    Kill,
    Pause,
    Isolate,
    HungDisk,
    CutLink,
    CutOutbound,
    CutInbound,
}

impl Fault {
    const ALL: [Self; 7] =
        [Self::Kill, Self::Pause, Self::Isolate, Self::HungDisk, Self::CutLink, Self::CutOutbound, Self::CutInbound];

    fn affects_one_link(self) -> bool {
        matches!(self, Self::CutLink | Self::CutOutbound | Self::CutInbound)
    }

    fn begin(self, cluster: &mut Cluster, sequencer: usize, peer: usize) {
        let block = |from, to| cluster.network.set(address(from).ip(), address(to).ip(), |link| link.blocked = true);
        match self {
            Self::Kill => cluster.crash(sequencer),
            Self::Pause => cluster.pause(sequencer),
            Self::Isolate => cluster.isolate(sequencer, true),
            Self::HungDisk => {
                cluster.host(sequencer).disk.set_faults(DiskFaults { hung: true, ..DiskFaults::default() });
            }
            Self::CutLink => cluster.partition(&[sequencer], &[peer], true),
            Self::CutOutbound => block(sequencer, peer),
            Self::CutInbound => block(peer, sequencer),
        }
    }
}

/// Starts a cluster in which every node is an owner, and returns it with the node of the sequencer and the others. The
/// sequencer has the key `b` and the sessions of all nodes in its cache.
async fn start(simulation: Simulation, nodes: u8, round_trip: Duration) -> (Cluster, usize, Vec<usize>) {
    let conditions = Conditions { latency: round_trip / 2, ..Conditions::default() };
    let setup = Setup {
        nodes: nodes.into(),
        copies: Some(nodes),
        atomic: [Namespace::default()].into(),
        durability: Some(Durability::EveryBatch),
        ..Setup::default()
    };
    let cluster = Cluster::start_with(simulation, conditions, setup).await;
    // The nodes need this long to connect to each other.
    sleep(Duration::from_secs(10)).await;
    let mut others = cluster.running();
    let sequencer = take_sequencer(&cluster, &mut others).await;
    for node in cluster.running() {
        assert_eq!(cluster.listeners.connection(node).call("SET b 1").await, Reply::ok());
    }
    coverage::take();
    (cluster, sequencer, others)
}

async fn batches_at(cluster: &Cluster, nodes: &[usize]) -> Vec<u64> {
    join_all(nodes.iter().map(|node| cluster.counter(*node, "atomic_batches"))).await
}

/// Returns the number of times that one of these nodes has become the sequencer.
async fn terms_at(cluster: &Cluster, nodes: &[usize]) -> u64 {
    join_all(nodes.iter().map(|node| cluster.counter(*node, "atomic_terms"))).await.into_iter().sum()
}

/// Removes the node that runs the sequencer from `nodes`, and returns it.
async fn take_sequencer(cluster: &Cluster, nodes: &mut Vec<usize>) -> usize {
    let before = batches_at(cluster, nodes).await;
    assert!(!cluster.listeners.connection(nodes[0]).call("INCR b").await.is_error());
    let after = batches_at(cluster, nodes).await;
    nodes.remove(before.iter().zip(&after).position(|(before, after)| before < after).unwrap())
}

async fn wait_until_failed(cluster: &Cluster, failed: usize) {
    let name = format!("n{failed}");
    for node in cluster.running() {
        while cluster.member_states(node).await.get(name.as_str()) != Some(&MemberState::Failed) {
            sleep(Duration::from_secs(1)).await;
        }
    }
}

fn times_reached(branch: Branch) -> u64 {
    coverage::take().into_iter().filter(|(other, _)| *other == branch).map(|(_, count)| count).sum()
}

/// Returns a future that increments the key `a` through all `nodes` at once. It checks that every command succeeds and
/// takes effect once, and returns the latencies in descending order.
fn increment(cluster: &Cluster, nodes: &[usize], duration: Duration) -> impl Future<Output = Vec<Duration>> + use<> {
    let clients: Vec<_> = nodes.iter().map(|node| (*node, cluster.listeners.connection(*node))).collect();
    let until = Instant::now() + duration;
    async move {
        let runs = clients.into_iter().map(|(node, mut client)| async move {
            let mut results = Vec::new();
            while Instant::now() < until {
                let started = Instant::now();
                let reply = client.call("INCR a").await;
                let Reply::Integer(count) = reply else { panic!("n{node}: {reply} after {:?}", started.elapsed()) };
                results.push((count, started.elapsed()));
                sleep(Duration::from_millis(20)).await;
            }
            results
        });
        let (mut counts, mut latencies): (Vec<i64>, Vec<Duration>) = join_all(runs).await.into_iter().flatten().unzip();
        counts.sort_unstable();
        assert!(counts.windows(2).all(|pair| pair[0] + 1 == pair[1]), "{counts:?}");
        latencies.sort_unstable_by(|one, other| other.cmp(one));
        latencies
    }
}

/// Injects a fault at the sequencer under load, while a worker waits for jobs behind the link that may be cut.
fn survive(seed: u64, nodes: u8, round_trip: Duration, fault: Fault) {
    simulate(seed, 0.0, move |simulation| async move {
        let mut rng = simulation.rng("fault");
        let (mut cluster, sequencer, others) = start(simulation, nodes, round_trip).await;
        let context = format!("seed {seed}, {nodes} owners, round trip {round_trip:?}, {fault:?}");
        let peer = others[rng.random_range(0..others.len())];
        let third = *others.iter().find(|node| **node != peer).unwrap();
        let mut served = others.clone();
        if fault.affects_one_link() {
            served.push(sequencer);
        }
        let terms = terms_at(&cluster, &others).await;

        let mut worker = cluster.listeners.connection(peer);
        let mut producer = cluster.listeners.connection(third);
        let jobs = async move {
            let mut longest = Duration::ZERO;
            for job in 0..6 {
                worker.send(&["BLPOP jobs 0"]).await.unwrap();
                sleep(Duration::from_millis(1_300)).await;
                let pushed = Instant::now();
                assert_eq!(producer.call(&format!("RPUSH jobs {job}")).await, Reply::Integer(1));
                assert_eq!(worker.receive().await.unwrap().to_string(), format!(r#"["jobs" "{job}"]"#));
                longest = longest.max(pushed.elapsed());
            }
            longest
        };
        let increments = increment(&cluster, &served, Duration::from_secs(8));
        let inject = async {
            sleep(Duration::from_millis(rng.random_range(500..1_500))).await;
            fault.begin(&mut cluster, sequencer, peer);
        };
        let (latencies, job_delay, ()) = join3(increments, jobs, inject).await;

        let stall_max = Duration::from_millis(if round_trip == LOOPBACK { 400 } else { 1_000 });
        if fault == Fault::HungDisk {
            // Each client may stall once.
            assert!(latencies[0].max(job_delay) <= Duration::from_secs(2), "{context}: {:?}", latencies[0]);
            assert!(latencies[served.len()] <= stall_max, "{context}: {:?}", &latencies[..=served.len()]);
        } else {
            assert!(latencies[0] <= stall_max, "{context}: a command took {:?}", latencies[0]);
            assert!(job_delay <= stall_max, "{context}: a job took {job_delay:?}");
        }
        let changes = terms_at(&cluster, &others).await - terms;
        assert_eq!(changes, u64::from(!fault.affects_one_link()), "{context}");
    });
}

#[test]
fn fault_at_the_sequencer_stalls_commands_only_briefly() {
    let round_trips = [LOOPBACK, Duration::from_millis(30)];
    for_each_seed(seeds(0, 28), |seed| {
        let case = usize::try_from(seed % 28).unwrap();
        survive(seed, [3, 5][case % 2], round_trips[case / 2 % 2], Fault::ALL[case / 4]);
    });
}

#[test]
fn returning_owner_does_not_take_the_role_back() {
    for fault in [Fault::Pause, Fault::Isolate, Fault::Kill] {
        simulate(1, 0.0, move |simulation| async move {
            let (mut cluster, first, mut others) = start(simulation, 3, Duration::from_millis(2)).await;
            fault.begin(&mut cluster, first, others[0]);
            increment(&cluster, &others, Duration::from_secs(1)).await;
            let second = take_sequencer(&cluster, &mut others).await;
            match fault {
                Fault::Pause => cluster.resume(first),
                Fault::Isolate => cluster.isolate(first, false),
                _ => cluster.restart_node(first).await,
            }
            sleep(Duration::from_secs(5)).await;

            let terms = terms_at(&cluster, &[1, 2, 3]).await;
            increment(&cluster, &[1, 2, 3], Duration::from_secs(2)).await;
            assert_eq!(take_sequencer(&cluster, &mut vec![1, 2, 3]).await, second, "{fault:?}");
            assert_eq!(terms_at(&cluster, &[1, 2, 3]).await, terms, "{fault:?}");
        });
    }
}

#[test]
fn loss_does_not_change_the_sequencer() {
    for_each_seed(seeds(0, 4), |seed| {
        simulate(seed, 0.0, move |simulation| async move {
            let round_trip = if seed % 4 < 2 { LOOPBACK } else { Duration::from_millis(30) };
            let (cluster, _, others) = start(simulation, if seed % 2 == 0 { 3 } else { 5 }, round_trip).await;
            for from in cluster.running() {
                for to in cluster.running() {
                    cluster.network.set(address(from).ip(), address(to).ip(), |link| link.loss = 0.1);
                }
            }
            let terms = terms_at(&cluster, &others).await;
            increment(&cluster, &cluster.running(), Duration::from_secs(30)).await;
            assert_eq!(terms_at(&cluster, &others).await, terms, "seed {seed}");
        });
    });
}

/// Every disk takes longer than the delay at which a sequencer offers to resign.
#[test]
fn slow_disks_at_all_owners_do_not_change_the_sequencer() {
    simulate(1, 0.0, |simulation| async move {
        let (cluster, _, others) = start(simulation, 3, LOOPBACK).await;
        let slow = Some((Duration::from_millis(260), Duration::from_millis(320)));
        for node in cluster.running() {
            cluster.host(node).disk.set_faults(DiskFaults { slow, ..DiskFaults::default() });
            // A command waits for six syncs, and for a seventh during anti-entropy, which exceeds the usual timeout.
            cluster.configure_listener(node, Settings { timeout: Duration::from_secs(3), ..listeners::settings() });
        }
        let terms = terms_at(&cluster, &others).await;
        increment(&cluster, &cluster.running(), Duration::from_secs(30)).await;
        assert_eq!(terms_at(&cluster, &others).await, terms);
    });
}

/// Each call is below the limit on the delay, but a batch makes several of them.
#[test]
fn sequencer_with_a_moderately_slow_store_is_replaced() {
    simulate(1, 0.0, |simulation| async move {
        let setup = Setup {
            nodes: 3,
            atomic: [Namespace::default()].into(),
            durability: Some(Durability::EveryBatch),
            uses_server: true,
            ..Setup::default()
        };
        let cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
        // The nodes need this long to connect to each other.
        sleep(Duration::from_secs(10)).await;
        let mut others = cluster.running();
        let sequencer = take_sequencer(&cluster, &mut others).await;
        let terms = terms_at(&cluster, &others).await;

        let slow = Some((Duration::from_millis(180), Duration::from_millis(220)));
        cluster.host(sequencer).disk.set_faults(DiskFaults { slow, ..DiskFaults::default() });
        increment(&cluster, &others, Duration::from_secs(10)).await;
        assert!(terms_at(&cluster, &others).await > terms, "the sequencer has not resigned");
    });
}

/// The sequencer reaches only one of the four other owners. Only that owner and the sequencer have clients.
#[test]
fn sequencer_without_a_majority_is_replaced() {
    for is_client_at_sequencer in [false, true] {
        simulate(1, 0.0, move |simulation| async move {
            let (cluster, sequencer, others) = start(simulation, 5, Duration::from_millis(2)).await;
            cluster.partition(&[sequencer], &others[1..], true);
            let node = if is_client_at_sequencer { sequencer } else { others[0] };
            increment(&cluster, &[node], Duration::from_secs(8)).await;
        });
    }
}

/// The first of five owners is down, so the cut link is one of its successor's.
#[test]
fn cut_link_to_the_second_sequencer_fails_no_command() {
    for index in 0..3 {
        simulate(22, 0.0, move |simulation| async move {
            let (mut cluster, first, mut others) = start(simulation, 5, Duration::from_millis(10)).await;
            cluster.crash(first);
            wait_until_failed(&cluster, first).await;
            let second = take_sequencer(&cluster, &mut others).await;
            cluster.partition(&[second], &[others[index]], true);
            let latencies = increment(&cluster, &cluster.running(), Duration::from_secs(3)).await;
            assert!(latencies[0] < Duration::from_secs(1), "{:?}", latencies[0]);
        });
    }
}

/// The sequencer misses several probes while the third owner is down, so no majority can replace it.
#[test]
fn one_owner_cannot_replace_the_sequencer() {
    simulate(1, 0.0, |simulation| async move {
        let (mut cluster, sequencer, others) = start(simulation, 3, Duration::from_millis(10)).await;
        let sender = others[0];
        cluster.crash(others[1]);
        let before = batches_at(&cluster, &[sender]).await;
        cluster.pause(sequencer);
        let resume = async {
            sleep(Duration::from_millis(800)).await;
            cluster.resume(sequencer);
        };
        assert_eq!(join(cluster.listeners.connection(sender).call("INCR b"), resume).await.0, Reply::Integer(2));
        assert_eq!(batches_at(&cluster, &[sender]).await, before);
    });
}

/// The sequencer resumes, and receives the first attempt after its successor has run the repetition. The key is deleted
/// in between, so the `SETNX`, which has changed nothing, would set it if it ran again.
#[test]
fn replaced_sequencer_does_not_run_a_bundle_again() {
    for (command, expected, value) in
        [("INCR b", Reply::Integer(2), "2"), ("GET b", Reply::bulk("1"), "1"), ("SETNX b 5", Reply::Integer(0), "1")]
    {
        simulate(1, 0.0, move |simulation| async move {
            let (cluster, sequencer, others) = start(simulation, 3, Duration::from_millis(10)).await;
            cluster.pause(sequencer);
            assert_eq!(cluster.listeners.connection(others[0]).call(command).await, expected, "{command}");
            // This node has another session, so it leaves the record of the repetition as it is.
            let client = &mut cluster.listeners.connection(others[1]);
            assert_eq!(client.call("GETDEL b").await, Reply::bulk(value), "{command}");
            cluster.resume(sequencer);
            // The first attempt ends by its deadline.
            sleep(crate::listeners::COMMAND_TIMEOUT).await;
            assert_eq!(client.call("EXISTS b").await, Reply::Integer(0), "{command}");
        });
    }
}

/// Commands that need a dead node fail at every owner. That says nothing about the owners that report it, so all nodes
/// must keep sending their bundles to the same sequencer.
#[test]
fn unreachable_quorum_starts_no_second_sequencer() {
    simulate(1, 0.0, |simulation| async move {
        let atomic = Namespace::new("atomic").unwrap();
        let policy = NamespacePolicy {
            r: Consistency::Quorum,
            w: Consistency::Quorum,
            sloppy: false,
            ..NamespacePolicy::default()
        };
        let setup = Setup {
            nodes: 5,
            level: Some(Consistency::All),
            namespaces: vec![(atomic.clone(), policy)],
            atomic: [atomic].into(),
            ..Setup::default()
        };
        let mut cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
        cluster.crash(1);
        wait_until_failed(&cluster, 1).await;

        let batches = || join_all((2..=5).map(|node| cluster.metric_sum(node, "dynamomini_atomic_batches_total")));
        let before = batches().await;
        for node in 2..=5 {
            let increment = async |key| cluster.listeners.connection(node).call(&format!("INCR key{key}")).await;
            assert!(join_all((0..64).map(increment)).await.iter().any(Reply::is_error));
            let reply = cluster.listeners.connection(node).call("INCR atomic:a").await;
            assert!(!reply.is_error(), "{reply}");
        }
        let after = batches().await;
        let sequencers = before.iter().zip(&after).filter(|(before, after)| before < after).count();
        assert_eq!(sequencers, 1, "{before:?} {after:?}");
    });
}

/// Each round needs all three remaining owners, and the links are so long that a bundle which waits for an earlier batch
/// takes more than half of its time.
#[test]
fn bare_majority_keeps_its_sequencer() {
    simulate(1, 0.0, |simulation| async move {
        let setup = Setup { nodes: 5, copies: Some(5), atomic: [Namespace::default()].into(), ..Setup::default() };
        let mut cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
        for (one, other) in [(3, 4), (3, 5), (4, 5)] {
            cluster
                .network
                .set_both(address(one).ip(), address(other).ip(), |link| link.latency = Duration::from_millis(90));
        }
        cluster.crash(1);
        cluster.crash(2);
        wait_until_failed(&cluster, 1).await;
        wait_until_failed(&cluster, 2).await;

        let batches = || join_all((3..=5).map(|node| cluster.metric_sum(node, "dynamomini_atomic_batches_total")));
        let before = batches().await;
        let started = Instant::now();
        let increment = async |node| cluster.listeners.connection(node).call(&format!("INCR key{node}")).await;
        assert_eq!(join_all((3..=5).map(increment)).await, vec![Reply::Integer(1); 3]);
        assert!(started.elapsed() > crate::listeners::COMMAND_TIMEOUT / 2, "{:?}", started.elapsed());
        let after = batches().await;
        let sequencers = before.iter().zip(&after).filter(|(before, after)| before < after).count();
        assert_eq!(sequencers, 1, "{before:?} {after:?}");
    });
}

/// Repeats a command at a node until `work` has ended, and checks that it never fails.
async fn keep_busy<T>(cluster: &Cluster, node: usize, command: &str, work: impl Future<Output = T>) -> T {
    let is_done = Cell::new(false);
    let repeat = async {
        let client = &mut cluster.listeners.connection(node);
        while !is_done.get() {
            let reply = client.call(command).await;
            assert!(!reply.is_error(), "{reply}");
        }
    };
    let work = async {
        let output = work.await;
        is_done.set(true);
        output
    };
    join(repeat, work).await.1
}

#[test]
fn register_with_a_large_header_is_not_rewritten_forever() {
    simulate(1, 0.0, |simulation| async move {
        // Every header now exceeds the size above which an idle register is rewritten.
        Knob::RegisterSize.shrink(16 * 1024);
        let (cluster, sequencer, _) = start(simulation, 3, Duration::from_millis(10)).await;
        cluster.client(1).await.set("key", "value").await.unwrap();
        sleep(Duration::from_secs(1)).await;

        let before = batches_at(&cluster, &[sequencer]).await;
        sleep(Duration::from_secs(1)).await;
        assert_eq!(batches_at(&cluster, &[sequencer]).await, before);
    });
}

/// Some of the fences arrive while the sequencer stages its changes.
#[test]
fn fence_starts_no_second_sequencer() {
    simulate(1, 0.0, |simulation| async move {
        Knob::RegisterSize.shrink(64);
        let (cluster, sequencer, others) = start(simulation, 3, Duration::from_millis(10)).await;
        let before = batches_at(&cluster, &others).await;
        let fences = async {
            let name = format!("node/n{}", others[0]);
            for pause_ms in 100..110 {
                sleep(Duration::from_millis(pause_ms)).await;
                cluster.request_as(&name, sequencer, Request::Fence(Ballot::NONE)).await.unwrap();
            }
        };
        keep_busy(&cluster, sequencer, &format!("SET b {}", "x".repeat(2_000)), fences).await;
        assert_ne!(times_reached(Branch::AtomicBatchFenced), 0);
        assert_eq!(batches_at(&cluster, &others).await, before);
    });
}

/// A joining node asks the owners for their promises while the sequencer stages its changes over slow links. No owner
/// has lost data, so the batch must not be repeated.
#[test]
fn join_voids_no_acknowledgements() {
    for round_trip_ms in [4, 20, 40] {
        simulate(1, 0.0, move |simulation| async move {
            Knob::RegisterSize.shrink(64);
            let (mut cluster, sequencer, others) = start(simulation, 3, Duration::from_millis(round_trip_ms)).await;
            for other in others {
                cluster.network.set(address(sequencer).ip(), address(other).ip(), |link| link.bandwidth = Some(100e3));
            }
            cluster.start_joining(4).await;
            let joined = async {
                while !cluster.layout_of(sequencer).layout.current.has(&cluster::node(4)) {
                    sleep(Duration::from_millis(100)).await;
                }
            };
            keep_busy(&cluster, sequencer, &format!("SET b {}", "x".repeat(30_000)), joined).await;
            assert_eq!(times_reached(Branch::AtomicBatchFenced), 0);
        });
    }
}
