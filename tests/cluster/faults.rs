//! A busy client sees no errors while processes crash and stall, and while sockets change their addresses. Also tests
//! the client on real runtimes.

use std::net::UdpSocket;
use std::time::Duration;

use bytes::Bytes;
use dynamomini::client::{BatchPut, CausalContext, Client, GetOptions, PutOptions};
use dynamomini::types::Consistency;
use dynamomini_common::env::Env;
use dynamomini_transport::{BindConfig, Endpoint, EndpointKeys, Socket, TransportSettings, tls};
use rustix::process::Signal;
use tokio::time::sleep;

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

#[tokio::test(flavor = "current_thread")]
async fn client_works_on_current_thread_runtime() {
    let cluster = Cluster::start(Setup::default()).await;
    let client = cluster.builder(&[ADMIN]).zone("z".parse().unwrap()).connect().await.unwrap();
    client.put("k", "v", PutOptions::default()).await.unwrap();
    assert_eq!(client.get("k").await.unwrap().single(), Some(&bytes("v")));
    client.close().await;
}
