//! Large values on links that need more than a replica timeout to carry them.

use std::time::Duration;

use dynamomini::types::Namespace;
use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_common::knobs::Knob;
use dynamomini_model::internal_key::InternalKey;
use dynamomini_model::record;
use dynamomini_model::version::Ballot;
use dynamomini_storage::{DiskFaults, Durability};
use dynamomini_wire::backup::{BackupReply, BackupRequest, RecordsPageRequest};
use dynamomini_wire::blob::Blob;
use dynamomini_wire::consensus::{Prepare, Prepared};
use dynamomini_wire::rpc::{Reply, Request, StorageKeyRef};
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, Setup, address};
use crate::fixtures::atomic::{run, stored};
use crate::fixtures::snapshots::start_snapshot;
use crate::network::Conditions;
use crate::replicas::{difference, records};
use crate::resp_client::Connection;
use crate::world::{Simulation, simulate};

/// The bytes per second of every link.
const BANDWIDTH: u32 = 250_000;
/// The time in which the links carry everything that a test sends.
const DRAIN_TIME: Duration = Duration::from_secs(4);

async fn start(simulation: Simulation, setup: Setup) -> Cluster {
    let conditions = Conditions { bandwidth: Some(f64::from(BANDWIDTH)), ..Conditions::default() };
    Cluster::start_with(simulation, conditions, setup).await
}

/// Changes the links between all nodes.
fn change_links(cluster: &Cluster, change: impl Fn(&mut Conditions)) {
    for from in cluster.running() {
        for to in cluster.running() {
            cluster.network.set(address(from).ip(), address(to).ip(), &change);
        }
    }
}

/// Starts three nodes, and gives each of them a value of 200 kB under the key `large`.
async fn start_with_large_value(simulation: Simulation) -> Cluster {
    let setup = Setup { nodes: 3, strict: true, durability: Some(Durability::EveryBatch), ..Setup::default() };
    let cluster = start(simulation, setup).await;
    assert_eq!(run(&mut cluster.listeners.connection(1), "SETRANGE large 199999 x").await, "200000");
    sleep(DRAIN_TIME).await;
    cluster
}

/// Makes a node promise a ballot for the key `large` to a proposer that never returns.
async fn leave_promise(cluster: &Cluster, node: usize) {
    let all = records(&cluster.engines()[&1], cluster.info.partitions.buckets()).await;
    let ((bucket, key), saved) = all.iter().find(|((_, key), _)| key.ends_with(b"large")).unwrap();
    let prepare = Prepare {
        key: StorageKeyRef { bucket: *bucket, key: Blob(key.clone()) },
        ballot: Ballot(record::ballot(saved).0 + (1 << 20)),
        requests: Vec::new(),
        known: record::digest(saved),
        known_values: None,
        attempts: Vec::new(),
    };
    let reply = cluster.request_as(&format!("node/n{}", node % 3 + 1), node, Request::Prepare(prepare)).await;
    assert!(matches!(reply, Ok(Reply::Prepared(Prepared::PromisedKnown(_) | Prepared::Promised(_)))), "n{node}");
}

fn atomic(nodes: usize) -> Setup {
    Setup { nodes, atomic: [Namespace::default()].into(), survives_crash: true, ..Setup::default() }
}

/// Returns the node that runs the batches of the default namespace.
async fn sequencer(cluster: &Cluster) -> usize {
    assert_eq!(run(&mut cluster.listeners.connection(1), "SET small 0").await, "OK");
    let mut batches = Vec::new();
    for node in cluster.running() {
        batches.push((cluster.counter(node, "atomic_batches").await, node));
    }
    batches.into_iter().max().unwrap().1
}

/// Returns the first byte of the register on node 1.
async fn register_format(cluster: &Cluster) -> u8 {
    let all = records(&cluster.engines()[&1], cluster.info.partitions.buckets()).await;
    let is_register = |key: &[u8]| record::internal_kind(key) == Some(InternalKey::Register);
    let ((_, key), saved) = all.iter().find(|((_, key), _)| is_register(key)).unwrap();
    let state = record::decode(cluster.node(1).local().view().hash(), key, saved).unwrap();
    state.latest(0).unwrap().value.as_ref().unwrap()[0]
}

/// Returns the number of live staged records on all nodes.
async fn staged_records(cluster: &Cluster) -> usize {
    let mut count = 0;
    for node in cluster.running() {
        count += stored(cluster, node, |key| InternalKey::of(key) == Some(InternalKey::Staged)).await;
    }
    count
}

/// Runs commands while a bystander keeps incrementing a counter. Returns the last reply, and the number of increments that
/// have completed before it.
async fn run_beside(client: &mut Connection, commands: &str, mut bystander: Connection) -> (String, usize) {
    let mut increments = 0;
    let count = async {
        loop {
            sleep(Duration::from_millis(20)).await;
            let reply = bystander.call("INCR small").await;
            assert!(!reply.is_error(), "{reply}");
            increments += 1;
        }
    };
    let reply = tokio::select! {
        biased;
        reply = run(client, commands) => reply,
        () = count => unreachable!("the bystander never stops"),
    };
    (reply, increments)
}

/// Returns the size of the messages that all nodes have received, which leaves out the packets that a link has dropped.
async fn received(cluster: &Cluster) -> f64 {
    let mut bytes = 0.0;
    for node in cluster.running() {
        bytes += cluster.metric(node, "dynamomini_net_received_bytes_total").await;
    }
    bytes
}

/// Checks that a value of `size` bytes was sent `copies` times. Other messages add some bytes.
#[track_caller]
fn assert_copies(bytes: f64, size: u32, copies: u32) {
    assert_eq!((bytes / f64::from(size)).floor(), f64::from(copies), "{bytes} bytes for a value of {size}");
}

#[test]
fn record_is_sent_to_each_owner_once() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, Setup { nodes: 3, strict: true, ..Setup::default() }).await;
        let client = &mut cluster.listeners.connection(1);
        let before = received(&cluster).await;
        assert_eq!(run(client, "SETRANGE large 249999 x").await, "250000");
        sleep(DRAIN_TIME).await;
        assert_copies(received(&cluster).await - before, 250_000, 2);
        assert_eq!(difference(&cluster).await, None);
    });
}

#[test]
fn large_reply_of_an_owner_is_awaited() {
    simulate(2, 0.0, |simulation| async move {
        let setup = Setup { nodes: 4, strict: true, ..Setup::default() };
        let cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
        assert_eq!(run(&mut cluster.listeners.connection(1), "SETRANGE large 249999 x").await, "250000");
        change_links(&cluster, |link| link.bandwidth = Some(f64::from(BANDWIDTH)));

        // One of the nodes does not own the key.
        for node in 1..=4 {
            sleep(DRAIN_TIME).await;
            assert_eq!(run(&mut cluster.listeners.connection(node), "GETRANGE large -1 -1").await, r#""x""#, "n{node}");
        }
    });
}

#[test]
fn hedge_does_not_fetch_a_value_that_the_coordinator_has() {
    simulate(12, 0.0, |simulation| async move {
        let cluster = start_with_large_value(simulation).await;
        change_links(&cluster, |link| link.latency = Duration::from_millis(40));
        let before = received(&cluster).await;
        assert_eq!(run(&mut cluster.listeners.connection(1), "GETRANGE large -1 -1").await, r#""x""#);
        sleep(DRAIN_TIME).await;
        assert!(cluster.metric(1, "dynamomini_hedges_total").await >= 1.0);
        assert_copies(received(&cluster).await - before, 200_000, 0);
    });
}

// All owners read at once, as they do for a client that hedges.
#[test]
fn reads_decide_a_large_value_without_sending_it() {
    simulate(13, 0.0, |simulation| async move {
        let cluster = start_with_large_value(simulation).await;
        for node in 1..=3 {
            leave_promise(&cluster, node).await;
        }
        let before = received(&cluster).await;
        let read = async |node| run(&mut cluster.listeners.connection(node), "GETRANGE large -1 -1").await;
        assert_eq!(join_all([1, 2, 3].map(read)).await, [r#""x""#; 3]);
        sleep(DRAIN_TIME).await;
        assert_copies(received(&cluster).await - before, 200_000, 0);
        assert_eq!(difference(&cluster).await, None);
    });
}

#[test]
fn owner_without_the_value_is_sent_the_whole_proposal() {
    simulate(14, 0.0, |simulation| async move {
        let setup = Setup { nodes: 3, strict: true, survives_crash: true, ..Setup::default() };
        let mut cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
        cluster.isolate(3, true);
        // The keys have different preferred owners.
        let keys = 0..8;
        for key in keys.clone() {
            assert_eq!(run(&mut cluster.listeners.connection(1), &format!("SETRANGE {key} 19999 x")).await, "20000");
        }
        // The majority now needs the owner that has missed the writes.
        cluster.crash(1);
        cluster.isolate(3, false);
        for key in keys {
            assert_eq!(run(&mut cluster.listeners.connection(2), &format!("GETRANGE {key} -1 -1")).await, r#""x""#);
        }
        assert!(coverage::take().iter().any(|(branch, count)| *branch == Branch::ProposalValuesResent && *count > 0));
    });
}

// The majority needs node 1, which lacks the value. The transfer takes longer than a read may.
#[test]
fn transfer_of_a_value_outlives_its_round() {
    for readers in [&[1_usize][..], &[3], &[1, 3]] {
        simulate(17, 0.0, move |simulation| async move {
            let setup = Setup { nodes: 3, strict: true, durability: Some(Durability::EveryBatch), ..Setup::default() };
            let mut cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
            // Anti-entropy pauses after its first comparisons.
            sleep(DRAIN_TIME).await;
            cluster.partition(&[1], &[2], true);
            assert_eq!(run(&mut cluster.listeners.connection(2), "SETRANGE large 799999 x").await, "800000");
            cluster.crash(2);
            change_links(&cluster, |link| link.bandwidth = Some(f64::from(BANDWIDTH)));

            let before = received(&cluster).await;
            let read = async |node: usize| {
                for _ in 0..8 {
                    if !cluster.listeners.connection(node).call("GETRANGE large -1 -1").await.is_error() {
                        return;
                    }
                }
                panic!("n{node} cannot read the value");
            };
            join_all(readers.iter().copied().map(read)).await;
            sleep(DRAIN_TIME).await;
            assert_copies(received(&cluster).await - before, 800_000, 1);
        });
    }
}

#[test]
fn atomic_change_is_sent_to_each_owner_once() {
    simulate(3, 0.0, |simulation| async move {
        let cluster = start(simulation, atomic(3)).await;
        let client = &mut cluster.listeners.connection(sequencer(&cluster).await);
        let before = received(&cluster).await;
        assert_eq!(run(client, "SETRANGE large 149999 x").await, "150000");
        sleep(DRAIN_TIME).await;
        assert_copies(received(&cluster).await - before, 150_000, 2);
        assert_eq!(stored(&cluster, 1, |key| key == b"large").await, 1);
        assert_eq!(register_format(&cluster).await, 1, "an idle register has no reference");
        assert_eq!(staged_records(&cluster).await, 0);
        assert_eq!(difference(&cluster).await, None);
    });
}

#[test]
fn atomic_change_crosses_the_link_between_sites_once() {
    simulate(4, 0.0, |simulation| async move {
        let setup = Setup { site_size: Some(3), ..atomic(6) };
        let cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
        let node = sequencer(&cluster).await;
        let remote = (1..=6).filter(|other| (*other <= 3) != (node <= 3));
        let crossed = || -> u64 {
            remote.clone().map(|other| cluster.network.sent_between(address(node).ip(), address(other).ip())).sum()
        };
        let before = crossed();
        assert_eq!(run(&mut cluster.listeners.connection(node), "SETRANGE large 499999 x").await, "500000");
        sleep(Duration::from_secs(1)).await;
        assert_copies((crossed() - before) as f64, 500_000, 1);
        assert_eq!(difference(&cluster).await, None);
    });
}

// The owners have the staged record, but have not been told to unpack it.
#[test]
fn staged_change_survives_its_sequencer() {
    simulate(5, 0.0, |simulation| async move {
        let mut cluster = start(simulation, atomic(3)).await;
        let node = sequencer(&cluster).await;
        assert_eq!(run(&mut cluster.listeners.connection(node), "SETRANGE large 99999 x").await, "100000");
        cluster.crash(node);
        let other = node % 3 + 1;
        assert_eq!(stored(&cluster, other, |key| key == b"large").await, 0);

        assert_eq!(run(&mut cluster.listeners.connection(other), "STRLEN large").await, "100000");
        sleep(2 * DRAIN_TIME).await;
        assert_eq!(stored(&cluster, other, |key| key == b"large").await, 1);
        assert_eq!(staged_records(&cluster).await, 0);
    });
}

#[test]
fn staged_record_of_a_crashed_sequencer_is_swept() {
    simulate(6, 0.0, |simulation| async move {
        let mut cluster = start(simulation, atomic(3)).await;
        let node = sequencer(&cluster).await;
        let mut client = cluster.listeners.connection(node);
        client.send(&["SETRANGE large 99999 x"]).await.unwrap();
        while staged_records(&cluster).await == 0 {
            sleep(Duration::from_millis(10)).await;
        }
        cluster.crash(node);
        cluster.restart_node(node).await;
        assert_ne!(staged_records(&cluster).await, 0);

        for _ in 0..30 {
            if staged_records(&cluster).await > 0 {
                sleep(Duration::from_secs(10)).await;
            }
        }
        assert_eq!(staged_records(&cluster).await, 0);
        assert_eq!(run(&mut cluster.listeners.connection(node), "EXISTS large").await, "0");
    });
}

// The transfer takes more than half of the command's time.
#[test]
fn batch_that_makes_progress_is_not_repeated_at_another_owner() {
    simulate(7, 0.0, |simulation| async move {
        let cluster = start(simulation, atomic(3)).await;
        let client = &mut cluster.listeners.connection(sequencer(&cluster).await % 3 + 1);
        let before = received(&cluster).await;
        assert_eq!(run(client, "SETRANGE large 329999 x").await, "330000");
        sleep(DRAIN_TIME).await;
        assert_copies(received(&cluster).await - before, 330_000, 2);
    });
}

#[test]
fn script_leaves_a_sequencer_that_waits_for_its_disk() {
    simulate(8, 0.0, |simulation| async move {
        let setup = Setup { durability: Some(Durability::EveryBatch), ..atomic(3) };
        let cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
        let node = sequencer(&cluster).await;
        let delay = Duration::from_secs(3);
        cluster.host(node).disk.set_faults(DiskFaults { slow: Some((delay, delay)), ..DiskFaults::default() });
        let client = &mut cluster.listeners.connection(node % 3 + 1);
        // The first batch may not need the sequencer's disk.
        for count in 1..=2 {
            assert_eq!(run(client, "EVAL return(redis.call('incr','small')) 0").await, count.to_string());
        }
    });
}

// The links are fast, so small batches take as long as the large one.
#[test]
fn large_change_is_not_deferred_because_of_slow_owners() {
    simulate(8, 0.0, |simulation| async move {
        let setup = Setup { durability: Some(Durability::EveryBatch), ..atomic(3) };
        let cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
        let node = sequencer(&cluster).await;
        let delay = Duration::from_millis(210);
        for node in cluster.running() {
            cluster.host(node).disk.set_faults(DiskFaults { slow: Some((delay, delay)), ..DiskFaults::default() });
        }
        coverage::take();
        let client = &mut cluster.listeners.connection(node);
        let bystander = cluster.listeners.connection(node % 3 + 1);
        assert_eq!(run_beside(client, "SETRANGE large 99999 x", bystander).await.0, "100000");
        let counts = coverage::take();
        assert!(counts.contains(&(Branch::AtomicChangesStaged, 1)));
        assert!(counts.contains(&(Branch::AtomicBatchDeferred, 0)));
    });
}

// The copy is a new collection with a random ID, which its second run must get again.
#[test]
fn other_nodes_are_served_during_a_large_change() {
    simulate(9, 0.0, |simulation| async move {
        let cluster = start(simulation, atomic(3)).await;
        let node = sequencer(&cluster).await;
        let client = &mut cluster.listeners.connection(node);
        for index in 0..25 {
            let members: String = (0..10).map(|member| format!(" {index:02}{member}{}", "x".repeat(997))).collect();
            assert!(!client.call(&format!("RPUSH list{members}")).await.is_error());
        }
        sleep(DRAIN_TIME).await;

        let before = received(&cluster).await;
        let (reply, increments) =
            run_beside(client, "COPY list copy", cluster.listeners.connection(node % 3 + 1)).await;
        assert_eq!(reply, "1");
        assert!(increments >= 3, "{increments}");
        sleep(DRAIN_TIME).await;
        assert_copies(received(&cluster).await - before, 250_000, 2);
        assert_eq!(run(client, "LINDEX copy 249").await, run(client, "LINDEX list 249").await);
        assert_eq!(staged_records(&cluster).await, 0);
    });
}

// The reply of a write is recorded on all owners. This one contains the counter, so it differs in each run.
#[test]
fn write_with_a_large_reply_is_deferred_once() {
    simulate(18, 0.0, |simulation| async move {
        let cluster = start(simulation, atomic(3)).await;
        let node = sequencer(&cluster).await;
        let client = &mut cluster.listeners.connection(node);
        assert_eq!(run(client, "SETRANGE large 99999 x").await, "100000");
        sleep(DRAIN_TIME).await;

        let before = received(&cluster).await;
        let script = "EVAL redis.call('incr','runs')return(redis.call('get','large')..redis.call('get','small')) 0";
        let (reply, _) = run_beside(client, script, cluster.listeners.connection(node % 3 + 1)).await;
        assert!(reply.len() > 100_000, "{reply}");
        sleep(DRAIN_TIME).await;
        assert_copies(received(&cluster).await - before, 100_000, 4);
    });
}

#[test]
fn repeated_write_continues_the_transfer_of_its_first_attempt() {
    simulate(10, 0.0, |simulation| async move {
        let cluster = start(simulation, atomic(3)).await;
        let client = &mut cluster.listeners.connection(sequencer(&cluster).await);
        let before = received(&cluster).await;
        assert!(client.call("SETRANGE large 699999 x").await.is_error());
        assert_eq!(run(client, "SETRANGE large 699999 x").await, "700000");
        sleep(DRAIN_TIME).await;
        assert_copies(received(&cluster).await - before, 700_000, 2);
    });
}

#[test]
fn other_clients_of_a_node_pass_a_large_change_and_its_pipeline_does_not() {
    simulate(11, 0.0, |simulation| async move {
        let cluster = start(simulation, atomic(3)).await;
        let node = sequencer(&cluster).await % 3 + 1;
        let client = &mut cluster.listeners.connection(node);
        client.send(&["SETRANGE large 299999 x"]).await.unwrap();
        sleep(Duration::from_millis(10)).await;
        client.send(&["STRLEN large"]).await.unwrap();

        // This receives the reply to the first command.
        let (reply, increments) = run_beside(client, "PING", cluster.listeners.connection(node)).await;
        assert_eq!(reply, "300000");
        assert!(increments >= 3, "{increments}");
        assert_eq!(client.receive().await.unwrap().to_string(), "300000");
    });
}

// The transactions of both clients wait for the same bundle.
#[test]
fn small_transaction_does_not_wait_for_a_large_request_or_reply() {
    simulate(15, 0.0, |simulation| async move {
        let cluster = start(simulation, atomic(3)).await;
        let node = sequencer(&cluster).await % 3 + 1;
        let set = format!("SET large {}", "x".repeat(150_000));
        for (command, is_large_first) in [(&*set, true), ("GET large", true), (&*set, false), ("GET large", false)] {
            let [mut earlier, mut large, mut small] = [node; 3].map(|node| cluster.listeners.connection(node));
            earlier.send(&["INCR earlier"]).await.unwrap();
            let mut sends = [(&mut large, command), (&mut small, "INCR small")];
            sends.rotate_left(usize::from(!is_large_first));
            for (client, command) in sends {
                sleep(Duration::from_millis(1)).await;
                client.send(&[command]).await.unwrap();
            }

            let started = Instant::now();
            let finish = async |client: &mut Connection| {
                assert!(!client.receive().await.unwrap().is_error());
                started.elapsed()
            };
            let (large, small) = tokio::join!(finish(&mut large), finish(&mut small));
            assert!(small < large * 3 / 4, "{command:.9} took {large:?}, and the small command {small:?}");
            sleep(DRAIN_TIME).await;
        }
        assert_eq!(run(&mut cluster.listeners.connection(node), "GET small").await, r#""4""#);
    });
}

// The links cannot carry all changes in time, and only the sequencer can tell the small commands from the others.
#[test]
fn burst_of_large_changes_is_shed_and_spares_small_commands() {
    const KEYS: usize = 24;
    simulate(19, 0.0, |simulation| async move {
        // Each value fills a batch.
        Knob::TransactionSize.shrink(4);
        let cluster = &Cluster::start_with(simulation, Conditions::default(), atomic(3)).await;
        let node = sequencer(cluster).await;
        let client = &mut cluster.listeners.connection(node);
        for key in 0..KEYS {
            assert_eq!(run(client, &format!("SETRANGE k{key} 269999 x")).await, "270000");
        }
        // The sequencer forgets its cache.
        sleep(Duration::from_secs(30)).await;
        change_links(cluster, |link| link.bandwidth = Some(1.5e6));

        let append =
            async |key: usize| run(&mut cluster.listeners.connection(key % 3 + 1), &format!("APPEND k{key} x")).await;
        let count = async |node: usize| {
            let mut bystander = cluster.listeners.connection(node);
            for count in 1..=10 {
                assert_eq!(run(&mut bystander, &format!("INCR small{node}")).await, count.to_string());
            }
        };
        let (replies, _) = tokio::join!(join_all((0..KEYS).map(append)), join_all([1, 2, 3].map(count)));

        let mut applied = 0;
        for (key, reply) in replies.iter().enumerate() {
            let is_applied = reply == "270001";
            assert!(is_applied || reply.contains("(timeouts.request_ms), so this one was not applied"), "{reply}");
            assert_eq!(run(client, &format!("STRLEN k{key}")).await, if is_applied { "270001" } else { "270000" });
            applied += usize::from(is_applied);
        }
        assert!((3..KEYS).contains(&applied), "{applied}");
        for other in cluster.running().into_iter().filter(|other| *other != node) {
            assert_eq!(cluster.counter(other, "atomic_batches").await, 0, "n{other} has replaced the sequencer");
        }
    });
}

#[test]
fn medium_change_stays_out_of_the_register_on_a_slow_link() {
    simulate(16, 0.0, |simulation| async move {
        let cluster = start(simulation, atomic(3)).await;
        let node = sequencer(&cluster).await;
        let client = &mut cluster.listeners.connection(node);
        // This shows that the links are slow.
        assert_eq!(run(client, "SETRANGE large 149999 x").await, "150000");
        sleep(DRAIN_TIME).await;

        let before = received(&cluster).await;
        let (reply, _) = run_beside(client, "SETRANGE medium 59999 x", cluster.listeners.connection(node)).await;
        assert_eq!(reply, "60000");
        sleep(DRAIN_TIME).await;
        assert_copies(received(&cluster).await - before, 60_000, 2);
    });
}

/// The page takes longer than a replica timeout.
#[test]
fn slow_page_of_a_backup_starts_no_second_sequencer() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, atomic(3)).await;
        let node = sequencer(&cluster).await % 3 + 1;
        let client = &mut cluster.listeners.connection(node);
        assert_eq!(run(client, "SETRANGE large 199999 x").await, "200000");
        sleep(DRAIN_TIME).await;
        let snapshot = start_snapshot(&cluster.client(1).await, &Namespace::default()).await.unwrap();
        let before = cluster.counter(node, "atomic_batches").await;

        let page = RecordsPageRequest { namespace: Namespace::default(), cursor: None, r: None, digest_only: false };
        let request = Request::Backup(BackupRequest::SnapshotPage(snapshot, page));
        cluster.request_as("admin/backup", node, request).await.unwrap();
        assert_eq!(run(client, "INCR small").await, "1");
        assert_eq!(cluster.counter(node, "atomic_batches").await, before);
    });
}

/// Pages of 150 kB take longer than a replica timeout, and also wait for the smaller pages, which have a higher priority.
/// No third owner can replace a late one, and no request is repeated.
#[test]
fn backup_waits_for_its_pages() {
    const KEYS: usize = 24;
    for is_atomic in [false, true] {
        simulate(1, 0.0, move |simulation| async move {
            let setup = if is_atomic { atomic(3) } else { Setup { nodes: 3, strict: true, ..Setup::default() } };
            let mut cluster = start(simulation, setup).await;
            let client = &mut cluster.listeners.connection(1);
            for key in 0..KEYS {
                let size = if key % 4 == 0 { 150_000 } else { 40_000 };
                assert_eq!(run(client, &format!("SETRANGE key{key} {} x", size - 1)).await, size.to_string());
                sleep(DRAIN_TIME / 4).await;
            }
            let admin = cluster.client(1).await;
            cluster.stop(3).await;
            sleep(DRAIN_TIME).await;
            let snapshot =
                if is_atomic { Some(start_snapshot(&admin, &Namespace::default()).await.unwrap()) } else { None };

            let mut found = 0;
            let mut cursor = None;
            loop {
                let page = RecordsPageRequest { namespace: Namespace::default(), cursor, r: None, digest_only: false };
                let request = match snapshot {
                    Some(snapshot) => BackupRequest::SnapshotPage(snapshot, page),
                    None => BackupRequest::Page(page),
                };
                let reply = admin.backup_at(&"n1".parse().unwrap(), request).await.unwrap();
                let BackupReply::Page { items, next } = reply else { panic!("{reply:?}") };
                found += items.len();
                cursor = next;
                if cursor.is_none() {
                    break;
                }
            }
            assert_eq!(found, KEYS, "is_atomic: {is_atomic}");
        });
    }
}
