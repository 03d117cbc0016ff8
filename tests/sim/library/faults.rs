//! Nodes crash, stall, restart, join and leave while a client uses them.

use std::time::Duration;

use bytes::Bytes;
use dynamomini::client::{ClientError, GetOptions, MemberEvent, PutOptions, ScanOptions};
use dynamomini::types::{Consistency, Copies};
use dynamomini_wire::rpc::MemberInfo;
use futures_util::StreamExt;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::{Cluster, Setup, address, node};
use crate::fixtures::library::{
    bytes, eventually, is_condition_failure, namespace, on_disks, pinned_each, three_nodes, wait_until_connected,
    with_cluster,
};
use crate::library::{batch, mute};
use crate::steady::{Load, run};

/// Adds a node to the cluster description of all nodes, without an ownership change.
async fn add_member(cluster: &mut Cluster) {
    let number = cluster.info.members.len() + 1;
    let member =
        MemberInfo { name: node(number), quic: address(number).to_string(), ..cluster.info.members[0].clone() };
    cluster.info.members.push(member);
    update_members(cluster);
    cluster.start_node(number).await;
    wait_until_connected(cluster).await;
}

/// Shuts down the last node, and removes it from the cluster description of the other nodes.
async fn remove_last_member(cluster: &mut Cluster) {
    cluster.stop(cluster.info.members.len()).await;
    cluster.info.members.pop();
    update_members(cluster);
}

fn update_members(cluster: &mut Cluster) {
    cluster.info = cluster.info.clone().with_initial_layout();
    for number in cluster.running() {
        let mut info = cluster.info.clone();
        info.node = node(number);
        cluster.node(number).update(info).unwrap();
    }
}

// The node's first packets are lost, and then the client's retransmissions. QUIC alone would need over two seconds.
#[test]
fn stalled_handshake_is_hedged() {
    with_cluster(Setup { nodes: 1, copies: Some(1), ..three_nodes() }, async |cluster| {
        let (node, client) = (address(1).ip(), address(101).ip());
        let lose_packets = async {
            for (from, to, milliseconds) in [(node, client, 100), (client, node, 800)] {
                cluster.network.set(from, to, |link| link.blocked = true);
                sleep(Duration::from_millis(milliseconds)).await;
                cluster.network.set(from, to, |link| link.blocked = false);
            }
        };
        let started = Instant::now();
        tokio::join!(lose_packets, cluster.client(1));
        assert!(started.elapsed() < Duration::from_millis(1_200), "{:?}", started.elapsed());
    });
}

#[test]
fn batch_keys_fail_independently() {
    with_cluster(Setup { copies: Some(1), strict: true, ..three_nodes() }, async |mut cluster| {
        let client = cluster.pinned(1, 1).await;
        cluster.stop(3).await;
        let dead = node(3);
        let view = client.view();
        let keys: Vec<Bytes> = (0..60).map(|number| Bytes::from(format!("k{number}"))).collect();
        let owned_by_dead = |key: &Bytes| {
            let (_, partition) = view.place(&namespace("default"), key);
            view.name_of(view.ring(Copies::settled(1)).unwrap().preference_list(partition)[0]) == dead
        };
        assert!(keys.iter().any(owned_by_dead) && !keys.iter().all(owned_by_dead));
        let options = PutOptions { timeout: Some(Duration::from_secs(4)), ..PutOptions::default() };
        let written = client.multi_put(keys.iter().map(|key| batch(key.clone(), "v")).collect(), options).await;
        let options = GetOptions { timeout: Some(Duration::from_secs(4)), ..GetOptions::default() };
        let found = client.multi_get(&keys, options).await;
        for (key, (written, found)) in keys.iter().zip(written.iter().zip(&found)) {
            if owned_by_dead(key) {
                assert!(matches!(written, Err(ClientError::Quorum(_))), "{written:?}");
                assert!(matches!(found, Err(ClientError::Quorum(_))), "{found:?}");
            } else {
                assert!(written.is_ok() && found.as_ref().unwrap().exists(), "{written:?} {found:?}");
            }
        }
    });
}

#[test]
fn killed_node_causes_no_errors() {
    with_cluster(three_nodes(), async |mut cluster| {
        let client = cluster.client(1).await;
        for number in 0..100 {
            client.put(format!("before {number}"), "v", PutOptions::default()).await.unwrap();
        }
        cluster.crash(2);
        let start = Instant::now();
        for number in 0..100 {
            assert!(client.get(format!("before {number}")).await.unwrap().exists());
            client.put(format!("after {number}"), "v", PutOptions::default()).await.unwrap();
            assert!(client.get(format!("after {number}")).await.unwrap().exists());
        }
        // If the client did not remember that the node is down, about a hundred requests would each wait for it.
        assert!(start.elapsed() < Duration::from_secs(10), "{:?}", start.elapsed());
    });
}

#[test]
fn lost_quorum_gives_clear_error_and_data_survives() {
    with_cluster(on_disks(), async |mut cluster| {
        let client = cluster.client(1).await;
        for number in 0..50 {
            client.put(format!("k{number}"), format!("v{number}"), PutOptions::default()).await.unwrap();
        }
        cluster.stop(2).await;
        cluster.crash(3);
        let options = PutOptions { timeout: Some(Duration::from_secs(4)), ..PutOptions::default() };
        let error = client.put("late", "v", options).await.unwrap_err();
        let ClientError::Quorum(quorum) = &error else { panic!("{error}") };
        assert_eq!((quorum.needed, quorum.got.len(), quorum.may_appear), (2, 1, true));
        assert!(error.is_retryable() && error.may_have_applied());
        let text = error.to_string();
        assert!(text.starts_with("write quorum not met: needed 2, got 1 from n1; not from n"), "{text}");
        cluster.start_node(2).await;
        cluster.start_node(3).await;
        wait_until_connected(&cluster).await;
        for reader in pinned_each(&cluster).await {
            for number in 0..50 {
                let found = reader.get(format!("k{number}")).await.unwrap();
                assert_eq!(found.single(), Some(&Bytes::from(format!("v{number}"))));
            }
        }
    });
}

#[test]
fn deadline_is_kept_when_no_node_responds() {
    with_cluster(three_nodes(), async |cluster| {
        let client = cluster.client(1).await;
        for key in 0..50 {
            // Establish all connections.
            client.put(format!("{key}"), "v", PutOptions::default()).await.unwrap();
        }
        (1..=3).for_each(|number| mute(&cluster, number, true));
        let timeout = Some(Duration::from_millis(400));
        let start = Instant::now();
        let error = client.put("k", "v", PutOptions { timeout, ..PutOptions::default() }).await.unwrap_err();
        let elapsed = start.elapsed();
        assert!(elapsed >= Duration::from_millis(390) && elapsed < Duration::from_millis(500), "{elapsed:?}");
        let ClientError::Unreachable(unreachable) = &error else { panic!("{error}") };
        assert!(unreachable.timed_out && unreachable.maybe, "{error}");
        assert!(error.is_retryable() && error.may_have_applied());
        assert!(error.to_string().contains("; the write may have been applied (request "), "{error}");
        let error = client.get_with("k", GetOptions { timeout, ..GetOptions::default() }).await.unwrap_err();
        assert!(error.to_string().starts_with("no response before the deadline (n"), "{error}");
        assert!(!error.may_have_applied(), "a read applies nothing: {error}");
        assert!(start.elapsed() < Duration::from_secs(1));
    });
}

#[test]
fn killed_and_muted_nodes_cause_no_errors() {
    with_cluster(on_disks(), async |mut cluster| {
        let client = cluster.client(1).await;
        let load = Load { requests: 1_500, per_second: 200, keys: 300 };
        let faults = async {
            sleep(Duration::from_secs(1)).await;
            cluster.crash(1);
            sleep(Duration::from_secs(2)).await;
            cluster.start_node(1).await;
            sleep(Duration::from_secs(1)).await;
            mute(&cluster, 3, true);
            sleep(Duration::from_secs(1)).await;
            mute(&cluster, 3, false);
        };
        let (report, ()) = tokio::join!(run(&client, load, "key"), faults);
        assert_eq!(report.latencies.len(), load.requests);
        assert!(
            report.errors.is_empty() && report.mismatches.is_empty(),
            "{:?} {:?}",
            report.errors,
            report.mismatches
        );
        assert!(client.metrics().failovers > 0, "{:?}", client.metrics());
    });
}

#[test]
fn killed_node_reconnects_after_each_restart() {
    with_cluster(three_nodes(), async |mut cluster| {
        for number in [1, 2, 3, 1, 2, 3] {
            cluster.crash(number);
            cluster.start_node(number).await;
            wait_until_connected(&cluster).await;
        }
    });
}

#[test]
fn nodes_follow_membership_changes() {
    with_cluster(Setup { nodes: 2, ..Setup::default() }, async |mut cluster| {
        add_member(&mut cluster).await;
        let write_all = PutOptions { w: Some(Consistency::All), sloppy: Some(false), ..PutOptions::default() };
        let client = cluster.pinned(1, 1).await;
        assert_eq!(client.put("k", "with three", write_all.clone()).await.unwrap().acks, 3);
        client.close().await;
        remove_last_member(&mut cluster).await;
        let client = cluster.pinned(2, 1).await;
        assert_eq!(client.view().members().len(), 2);
        assert_eq!(client.get("k").await.unwrap().single(), Some(&bytes("with three")));
        assert_eq!(client.put("l", "with two", PutOptions::default()).await.unwrap().acks, 2);
        assert_eq!(client.put("m", "with all", write_all.clone()).await.unwrap().acks, 2);
        let write_three = PutOptions { w: Some(Consistency::Count(3)), ..write_all };
        let rejected = client.put("l", "with three", write_three).await.unwrap_err();
        assert!(rejected.to_string().contains("1 to 2"), "{rejected}");
        assert!(!rejected.may_have_applied() && !rejected.is_retryable(), "{rejected:?}");
    });
}

#[test]
fn member_events_report_changes() {
    with_cluster(three_nodes(), async |mut cluster| {
        let client = cluster.client(1).await;
        let mut events = client.member_events();
        let mut next = async || timeout(Duration::from_secs(30), events.next()).await.unwrap().unwrap();
        // A new client waits briefly before it polls for membership changes.
        add_member(&mut cluster).await;
        assert_eq!(next().await, MemberEvent::Joined(node(4)));
        let left = node(4);
        remove_last_member(&mut cluster).await;
        assert_eq!(next().await, MemberEvent::Left(left));
        for number in 0..50 {
            client.put(format!("k{number}"), "v", PutOptions::default()).await.unwrap();
        }
        mute(&cluster, 2, true);
        let busy = async {
            for number in 0.. {
                drop(client.get(format!("k{}", number % 50)).await);
                sleep(Duration::from_millis(2)).await;
            }
        };
        let observe = async {
            while next().await != MemberEvent::Silent(node(2)) {}
            mute(&cluster, 2, false);
            while next().await != MemberEvent::Answers(node(2)) {}
        };
        tokio::select! {
            biased;
            () = observe => {}
            () = busy => {}
        }
        let last_event = tokio::join!(events.next(), client.close()).0;
        assert_eq!(last_event, None);
    });
}

#[test]
fn scan_stream_survives_restarts_and_membership_change() {
    with_cluster(on_disks(), async |mut cluster| {
        let client = cluster.client(1).await;
        let put = |number: usize| batch(format!("k{number}"), "v");
        let written = client.multi_put((0..300).map(put).collect(), PutOptions::default()).await;
        assert!(written.iter().all(Result::is_ok));
        let scan = client.scan("k", ScanOptions { page: 20, ..ScanOptions::default() }).into_stream();
        let mut scan = std::pin::pin!(scan);
        let mut keys = Vec::new();
        for number in 1..=3 {
            for _ in 0..60 {
                keys.push(scan.next().await.unwrap().unwrap().0);
            }
            cluster.stop(number).await;
            cluster.start_node(number).await;
        }
        add_member(&mut cluster).await;
        while let Some(item) = scan.next().await {
            keys.push(item.unwrap().0);
        }
        keys.sort_unstable();
        keys.dedup();
        assert_eq!(keys.len(), 300);
    });
}

#[test]
fn conditional_write_needs_majority_of_owners() {
    with_cluster(on_disks(), async |mut cluster| {
        let client = cluster.pinned(1, 1).await;
        cluster.stop(3).await;
        let wait_for_peers_up = async |peer_count: usize| {
            eventually("n1 sees that the peer is down", async || {
                let Ok(status) = client.status(&node(1)).await else { return false };
                let count_in = |state: &str| status.peers.iter().filter(|peer| peer.state == state).count();
                // A write would wait for peers that are still connecting.
                count_in("up") == peer_count && count_in("connecting") == 0
            })
            .await;
        };
        wait_for_peers_up(1).await;
        let written = client.put("k", "first", PutOptions::if_absent()).await.unwrap();
        assert_eq!(written.acks, 2);
        cluster.stop(2).await;
        // Wait until n1 knows that both peers are down. If it did not, the next write would wait until the client's
        // deadline, and its outcome would be unknown.
        wait_for_peers_up(0).await;
        let options = PutOptions { timeout: Some(Duration::from_secs(1)), ..PutOptions::if_absent() };
        let error = client.put("l", "first", options).await.unwrap_err();
        assert!(error.is_retryable() && !error.may_have_applied(), "{error:?}");
        cluster.start_node(2).await;
        // The third owner was down during the first put, and receives it through hinted handoff. The `if_absent` condition
        // must then fail through every node, including that owner.
        cluster.start_node(3).await;
        wait_until_connected(&cluster).await;
        for client in pinned_each(&cluster).await {
            let error = client.put("k", "second", PutOptions::if_absent()).await.unwrap_err();
            assert!(is_condition_failure(&error), "{error:?}");
        }
    });
}
