//! A busy client sees no errors while nodes crash, stall, move and restart. Also tests the client's concurrency
//! features.

use std::net::UdpSocket;
use std::time::Duration;

use bytes::Bytes;
use dynamomini::client::{
    BatchPut, CausalContext, Client, ClientError, GetOptions, LastWriteWins, MemberEvent, PutOptions, ScanOptions,
    UnionOfSets,
};
use dynamomini::common::env::Env;
use dynamomini::common::limits;
use dynamomini::net::{BindConfig, Endpoint, EndpointKeys, Socket, TransportSettings, tls};
use dynamomini::types::{Consistency, NamespacePolicy};
use futures_util::{StreamExt, stream};
use rustix::process::Signal;
use tokio::time::{sleep, timeout};

use crate::inprocess::{ADMIN, Cluster, Setup, Storage, bytes, material};
use crate::processes::{Cluster as Processes, eventually, send_signal};
use crate::steady::{Load, Phases, Report, run};

fn assert_no_errors(report: &Report, requests: usize) {
    assert_eq!(report.latencies.len(), requests);
    assert!(report.errors.is_empty(), "{:?}", report.errors);
    assert!(report.mismatches.is_empty(), "{:?}", report.mismatches);
    eprintln!("p99 {:?}, longest {:?}, due at {:?}", report.per_mille(990), report.longest.0, report.longest.1);
}

const LOAD: Load = Load { requests: 1_500, per_second: 200, keys: 300 };

#[tokio::test(flavor = "multi_thread")]
async fn killed_and_muted_nodes_cause_no_errors() {
    let mut cluster = Cluster::start(Setup { storage: Storage::Embedded, ..Setup::default() }).await;
    let client = cluster.client().await;
    let mut phases = Phases::new();
    let faults = async {
        sleep(Duration::from_secs(1)).await;
        phases.begin("killed");
        cluster.kill(0).await;
        sleep(Duration::from_secs(2)).await;
        phases.begin("restarted");
        cluster.start_node(0).await;
        sleep(Duration::from_secs(1)).await;
        phases.begin("muted");
        cluster.mute(2, true);
        sleep(Duration::from_secs(1)).await;
        phases.begin("unmuted");
        cluster.mute(2, false);
    };
    let (report, ()) = tokio::join!(run(&client, LOAD, "key"), faults);
    assert_no_errors(&report, LOAD.requests);
    eprintln!("longest: {}", report.longest_by_phase(&phases));
    assert!(client.metrics().failovers > 0, "{:?}", client.metrics());
}

/// The QUIC endpoint that a killed node leaves behind must not interfere with the node after it restarts.
#[tokio::test(flavor = "multi_thread")]
async fn killed_node_reconnects_after_each_restart() {
    let mut cluster = Cluster::start(Setup::default()).await;
    for index in [0, 1, 2, 0, 1, 2] {
        cluster.kill(index).await;
        cluster.start_node(index).await;
        cluster.wait_until_connected().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_and_paused_processes_cause_no_errors() {
    let mut cluster = Processes::start(&["--nodes", "3"]).await;
    let client = cluster.client().await;
    let mut phases = Phases::new();
    let faults = async {
        sleep(Duration::from_secs(1)).await;
        phases.begin("killed");
        cluster.kill(0).await;
        sleep(Duration::from_secs(2)).await;
        phases.begin("restarted");
        cluster.launch(0);
        sleep(Duration::from_secs(1)).await;
        phases.begin("stopped");
        send_signal(cluster.pid(1, "pid"), Signal::STOP);
        sleep(Duration::from_secs(1)).await;
        phases.begin("continued");
        send_signal(cluster.pid(1, "pid"), Signal::CONT);
    };
    let (report, ()) = tokio::join!(run(&client, LOAD, "key"), faults);
    assert_no_errors(&report, LOAD.requests);
    eprintln!("longest: {}", report.longest_by_phase(&phases));
    assert!(client.metrics().failovers > 0, "no request was affected by the faults: {:?}", client.metrics());
    client.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn address_changes_cause_no_errors() {
    let mut cluster = Cluster::start(Setup { storage: Storage::Embedded, ..Setup::default() }).await;
    let env = Env::real();
    let bind = BindConfig {
        socket: Socket::Address("127.0.0.1:0".parse().unwrap()),
        material: material(&cluster.authority.issue(&[ADMIN]), &cluster.authority.root),
        provider: tls::ring_provider(),
        keys: EndpointKeys::generate(&env),
        settings: TransportSettings::default(),
    };
    let endpoint = Endpoint::bind(bind, &env).unwrap();
    let client = cluster.builder(&[ADMIN]).on(endpoint.clone(), env).connect().await.unwrap();
    let name = cluster.name(1);
    let address = |client: &Client| {
        client.view().members().values().find(|member| member.name == name).map(|member| member.quic.clone())
    };
    let faults = async {
        sleep(Duration::from_secs(1)).await;
        cluster.relocate(1).await;
        eventually("the client learns the new address", async || address(&client) == Some(cluster.address(1))).await;
        sleep(Duration::from_millis(500)).await;
        endpoint.rebind(UdpSocket::bind("127.0.0.1:0").unwrap()).unwrap();
    };
    let (report, ()) = tokio::join!(run(&client, LOAD, "key"), faults);
    assert_no_errors(&report, LOAD.requests);
    eventually("the node is reachable at its new address", async || client.status(&name).await.is_ok()).await;
    eventually("the client has one connection to each node", async || client.metrics().connections == 3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn member_events_report_changes() {
    let mut cluster = Cluster::start(Setup::default()).await;
    let client = cluster.client().await;
    let mut events = client.member_events();
    let mut next = async || timeout(Duration::from_secs(30), events.next()).await.unwrap().unwrap();
    // A new client waits briefly before it polls for membership changes.
    cluster.add().await;
    assert_eq!(next().await, MemberEvent::Joined(cluster.name(3)));
    let left = cluster.name(3);
    cluster.remove_last().await;
    assert_eq!(next().await, MemberEvent::Left(left));
    for number in 0..50 {
        client.put(format!("k{number}"), "v", PutOptions::default()).await.unwrap();
    }
    cluster.mute(1, true);
    let busy = async {
        for number in 0.. {
            drop(client.get(format!("k{}", number % 50)).await);
            sleep(Duration::from_millis(2)).await;
        }
    };
    let observe = async {
        // On a busy machine, other nodes may be suspected briefly too.
        while next().await != MemberEvent::Silent(cluster.name(1)) {}
        cluster.mute(1, false);
        while next().await != MemberEvent::Answers(cluster.name(1)) {}
    };
    tokio::select! {
        biased;
        () = observe => {}
        () = busy => {}
    }
    let last_event = tokio::join!(events.next(), client.close()).0;
    assert_eq!(last_event, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn ten_thousand_concurrent_requests_share_packets() {
    let cluster = Cluster::start(Setup::default()).await;
    let client = cluster.client().await;
    let put = |number: usize| BatchPut {
        key: Bytes::from(format!("k{number}")),
        value: Some(Bytes::from(number.to_string())),
        context: CausalContext::default(),
        ttl: None,
        condition: None,
    };
    let long_timeout = Some(Duration::from_secs(120));
    let write_all = PutOptions { w: Some(Consistency::All), timeout: long_timeout, ..PutOptions::default() };
    let written = client.multi_put((0..10_000).map(put).collect(), write_all).await;
    written.into_iter().for_each(|written| drop(written.unwrap()));
    let before = client.metrics();
    let options = || GetOptions { timeout: long_timeout, r: Some(Consistency::One), ..GetOptions::default() };
    let gets = (0..10_000).map(|number| client.get_with(format!("k{number}"), options()));
    for (number, found) in futures_util::future::join_all(gets).await.into_iter().enumerate() {
        assert_eq!(found.unwrap().single(), Some(&Bytes::from(number.to_string())));
    }
    let after = client.metrics();
    let packets = after.packets_sent - before.packets_sent;
    assert!(packets < 10_000, "{packets} packets for 10 000 requests");
    assert_eq!(after.in_flight(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn dropped_futures_leave_nothing_in_flight() {
    let cluster = Cluster::start(Setup::default()).await;
    let client = cluster.client().await;
    for number in 0..300_u64 {
        let put = client.put(format!("k{number}"), "v", PutOptions::default());
        drop(timeout(Duration::from_micros(number * 20), put).await);
        let get = client.get(format!("k{number}"));
        drop(timeout(Duration::from_micros(number * 20), get).await);
    }
    assert_eq!(client.metrics().in_flight(), 0);
    client.put("k", "v", PutOptions::default()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn close_drains_requests_and_rejects_new_ones() {
    let cluster = Cluster::start(Setup::default()).await;
    let client = cluster.client().await;
    let busy = client.clone();
    let puts = (0..500).map(|number| busy.put(format!("k{number}"), "v", PutOptions::default()));
    let puts = stream::iter(puts).buffer_unordered(500).collect::<Vec<_>>();
    let other = client.clone();
    // The puts are polled first, so they are in flight when the client closes.
    let (written, drained) = tokio::join!(puts, client.close_within(Duration::from_secs(30)));
    assert!(drained);
    written.into_iter().for_each(|written| drop(written.unwrap()));
    assert!(matches!(other.get("k1").await, Err(ClientError::Closed)));
    let reader = cluster.client().await;
    for number in 0..500 {
        assert!(reader.get(format!("k{number}")).await.unwrap().exists());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn excess_operations_are_queued() {
    let cluster = Cluster::start(Setup::default()).await;
    let client = cluster.client().await;
    let options =
        || GetOptions { timeout: Some(Duration::from_secs(120)), r: Some(Consistency::One), ..GetOptions::default() };
    let count = limits::CLIENT_OPERATIONS_MAX + 500;
    let gets = (0..count).map(|number| client.get_with(format!("k{number}"), options()));
    let found = futures_util::future::join_all(gets).await;
    assert!(found.iter().all(Result::is_ok));
    // The test starts 500 more operations than the limit allows. Fewer than 500 may have to wait, because early
    // operations can complete before the last ones start.
    assert!(client.metrics().waits >= 100, "{:?}", client.metrics().waits);
}

#[tokio::test(flavor = "multi_thread")]
async fn session_reads_its_writes_with_quorum_of_one() {
    let one = NamespacePolicy { w: Consistency::Count(1), r: Consistency::Count(1), ..NamespacePolicy::default() };
    let cluster = Cluster::start(Setup { namespaces: vec![("default", one)], ..Setup::default() }).await;
    let client = cluster.client().await;
    let session = client.session();
    for number in 0..300 {
        let value = format!("{number}");
        session.put("k", value.clone(), PutOptions::default()).await.unwrap();
        let found = session.get("k").await.unwrap();
        assert_eq!(found.single(), Some(&Bytes::from(value)), "after {number} writes");
    }
    session.delete("k", PutOptions::default()).await.unwrap();
    assert!(!session.get("k").await.unwrap().exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn resolver_merges_siblings_in_gets_batches_and_scans() {
    let cluster = Cluster::start(Setup::default()).await;
    let client = cluster.client().await;
    for value in ["milk\napples", "milk\npears"] {
        client.put("cart", value, PutOptions::default()).await.unwrap();
    }
    let union = client.with_resolver(UnionOfSets::default());
    let merged = bytes("apples\nmilk\npears");
    assert_eq!(client.get("cart").await.unwrap().siblings.len(), 2);
    let found = union.get("cart").await.unwrap();
    assert_eq!(found.single(), Some(&merged));
    let batch = union.multi_get(&[bytes("cart")], GetOptions::default()).await;
    assert_eq!(batch[0].as_ref().unwrap().single(), Some(&merged));
    let scanned: Vec<_> = union.scan("", ScanOptions::default()).into_stream().collect().await;
    assert_eq!(scanned[0].as_ref().unwrap().1.single(), Some(&merged));
    let last = client.with_resolver(LastWriteWins).get("cart").await.unwrap();
    assert!(last.single().is_some());
    // The context covers all siblings, so writing the merged value replaces them all.
    union.put("cart", merged.clone(), PutOptions::after(&found.context)).await.unwrap();
    assert_eq!(client.get("cart").await.unwrap().single(), Some(&merged));
}

#[tokio::test(flavor = "multi_thread")]
async fn scan_stream_survives_restarts_and_membership_change() {
    let mut cluster = Cluster::start(Setup { storage: Storage::Embedded, ..Setup::default() }).await;
    let client = cluster.client().await;
    let put = |number: usize| BatchPut {
        key: Bytes::from(format!("k{number}")),
        value: Some(bytes("v")),
        context: CausalContext::default(),
        ttl: None,
        condition: None,
    };
    let written = client.multi_put((0..300).map(put).collect(), PutOptions::default()).await;
    assert!(written.iter().all(Result::is_ok));
    let scan = client.scan("k", ScanOptions { page: 20, ..ScanOptions::default() }).into_stream();
    let mut scan = std::pin::pin!(scan);
    let mut keys = Vec::new();
    for round in 0..3 {
        for _ in 0..60 {
            keys.push(scan.next().await.unwrap().unwrap().0);
        }
        cluster.stop(round).await;
        cluster.start_node(round).await;
    }
    cluster.add().await;
    while let Some(item) = scan.next().await {
        keys.push(item.unwrap().0);
    }
    keys.sort_unstable();
    keys.dedup();
    assert_eq!(keys.len(), 300);
}

#[tokio::test(flavor = "current_thread")]
async fn client_works_on_current_thread_runtime() {
    let cluster = Cluster::start(Setup::default()).await;
    let client = cluster.builder(&[ADMIN]).zone("z".parse().unwrap()).connect().await.unwrap();
    client.put("k", "v", PutOptions::default()).await.unwrap();
    assert_eq!(client.get("k").await.unwrap().single(), Some(&bytes("v")));
    client.close().await;
}
