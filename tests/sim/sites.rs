//! Clusters that span sites: the latency and availability of the per-site levels, the traffic between sites, and sites
//! that join, leave or are lost. Run with `--nocapture` to see the figures.

use std::cell::Cell;
use std::ops::RangeInclusive;
use std::time::Duration;

use dynamomini::client::{Client, GetOptions, PutOptions, SetOptions};
use dynamomini::types::{Consistency, Namespace};
use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_placement::layout::Change;
use dynamomini_storage::{DiskFaults, Durability};
use dynamomini_wire::backup::{BackupReply, BackupRequest, RecordsPageRequest};
use dynamomini_wire::rpc;
use dynamomini_wire::rpc::Request;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, Setup, address, node, site};
use crate::layouts::{converged, wait_until_stable};
use crate::network::Conditions;
use crate::recovery::caught_up;
use crate::replicas::records;
use crate::resp_client::Reply;
use crate::world::{Simulation, simulate};

const WAN_ROUND_TRIP: Duration = Duration::from_millis(80);
/// The number of keys that [`fill`] writes.
const KEYS: usize = 60;

/// A cluster whose sites are connected by slow links. Client `index + 1` runs in the site with that index.
struct Sites {
    cluster: Cluster,
    site_size: usize,
    /// The number of sites, including those that join later.
    count: usize,
}

impl Sites {
    /// Starts `nodes` founding members that use `local-quorum` by default.
    async fn start(simulation: Simulation, nodes: usize, site_size: usize, count: usize) -> Self {
        let level = Some(Consistency::LOCAL_QUORUM);
        let setup = Setup { nodes, site_size: Some(site_size), level, survives_crash: true, ..Setup::default() };
        let cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
        let sites = Self { cluster, site_size, count };
        sites.set_wan(|link| link.latency = WAN_ROUND_TRIP / 2);
        // Wait for the handshakes and the nodes' startup checks.
        sleep(Duration::from_secs(10)).await;
        sites
    }

    /// Starts two sites of three nodes.
    async fn pair(simulation: Simulation) -> Self {
        Self::start(simulation, 6, 3, 2).await
    }

    fn nodes(&self, index: usize) -> RangeInclusive<usize> {
        index * self.site_size + 1..=((index + 1) * self.site_size).min(100)
    }

    fn hosts(&self, index: usize) -> Vec<usize> {
        self.nodes(index).chain([101 + index]).collect()
    }

    /// Changes the conditions of every link between two sites.
    fn set_wan(&self, change: impl Fn(&mut Conditions)) {
        for (one, other) in (0..self.count).flat_map(|one| (0..one).map(move |other| (one, other))) {
            for from in self.hosts(one) {
                for to in self.hosts(other) {
                    self.cluster.network.set_both(address(from).ip(), address(to).ip(), &change);
                }
            }
        }
    }

    /// Returns the bytes that the nodes of one site have sent to the nodes of another.
    fn wan_bytes(&self, from: usize, to: usize) -> u64 {
        let pairs = self.nodes(from).flat_map(|one| self.nodes(to).map(move |other| (one, other)));
        pairs.map(|(one, other)| self.cluster.network.sent_between(address(one).ip(), address(other).ip())).sum()
    }

    async fn client(&self, index: usize) -> Client {
        self.cluster.builder(index + 1).site(site(index)).connect().await.unwrap()
    }

    /// Returns the samples of a metric for all nodes of a site.
    async fn metric(&self, index: usize, name: &str) -> Vec<f64> {
        join_all(self.nodes(index).map(|number| self.cluster.metric_sum(number, name))).await
    }
}

async fn values(client: &Client, key: &str, level: Consistency) -> Vec<String> {
    let options = GetOptions { r: Some(level), ..GetOptions::default() };
    let found = client.get_with(key.to_owned(), options).await.unwrap();
    let mut values: Vec<String> =
        found.siblings.iter().map(|sibling| String::from_utf8(sibling.value.to_vec()).unwrap()).collect();
    values.sort();
    values
}

async fn fill(client: &Client, prefix: &str) {
    for index in 0..KEYS {
        client.set(format!("{prefix}{index}"), index.to_string()).await.unwrap();
    }
}

/// Checks that the client's own site has every key that [`fill`] wrote.
async fn verify(client: &Client, prefix: &str) {
    for index in 0..KEYS {
        assert_eq!(values(client, &format!("{prefix}{index}"), Consistency::LOCAL_QUORUM).await, [index.to_string()]);
    }
}

/// Returns the median and the 99th percentile of writes, and then of reads, in milliseconds.
async fn latencies(client: &Client) -> [u128; 4] {
    const SAMPLES: usize = 500;
    let (mut writes, mut reads) = (Vec::new(), Vec::new());
    for index in 0..SAMPLES {
        let (key, start) = (format!("k{}", index % 50), Instant::now());
        client.set(key.clone(), index.to_string()).await.unwrap();
        writes.push(start.elapsed());

        let start = Instant::now();
        assert_eq!(values(client, &key, Consistency::LOCAL_QUORUM).await, [index.to_string()]);
        reads.push(start.elapsed());
    }
    writes.sort();
    reads.sort();
    let (median, p99) = (SAMPLES / 2, SAMPLES * 99 / 100);
    [writes[median], writes[p99], reads[median], reads[p99]].map(|latency| latency.as_millis())
}

#[test]
fn local_quorum_has_the_latency_of_one_site() {
    let single = simulate(1, 0.0, |simulation| async move {
        let sites = Sites::start(simulation, 3, 3, 1).await;
        latencies(&sites.client(0).await).await
    });
    println!("one site: write median, write p99, read median, read p99 = {single:?} ms");

    simulate(1, 0.0, move |simulation| async move {
        let sites = Sites::pair(simulation).await;
        let client = sites.client(1).await;
        for loss in [0.0, 0.05] {
            sites.set_wan(|link| link.loss = loss);
            let measured = latencies(&client).await;
            println!("two sites, loss {loss}: {measured:?} ms");
            assert!(measured.iter().zip(single).all(|(measured, single)| *measured <= single));
        }
        converged(&sites.cluster).await;
    });
}

/// Once the other site is known to be down, a command that needs it must not hold up the commands behind it.
#[test]
fn commands_fail_at_once_in_a_cut_off_site() {
    simulate(1, 0.1, |simulation| async move {
        let sites = Sites::pair(simulation).await;
        let mut client = sites.cluster.listeners.connection(1);
        assert_eq!(client.call("SET page p").await, Reply::ok());
        sites.set_wan(|link| link.blocked = true);
        sleep(Duration::from_secs(20)).await;

        let started = Instant::now();
        for command in ["EXPIRE page 9", "INCR count", "HSET hash a b", "SET lock 1 NX", "EVAL return(1) 1 page"] {
            let replies = client.pipeline(&[command, "GET page"]).await;
            assert!(replies[0].is_error_with("UNAVAILABLE"), "{command}: {}", replies[0]);
            assert_eq!(replies[1], Reply::bulk("p"));
        }
        // The first use of a database creates its namespace.
        let replies = client.pipeline(&["SELECT 7", "GET page"]).await;
        assert!(replies[1].to_string().contains("3 of the 6 voting members are down"), "{}", replies[1]);
        assert!(started.elapsed() < Duration::from_millis(200), "{:?}", started.elapsed());
    });
}

/// Only the coordinator knows which of its writes the other site lacks.
#[test]
fn lag_outlives_the_coordinator() {
    simulate(1, 0.1, |simulation| async move {
        let mut sites = Sites::pair(simulation).await;
        sites.set_wan(|link| link.blocked = true);
        assert_eq!(sites.cluster.listeners.connection(1).call("SET key value").await, Reply::ok());
        sites.cluster.crash(1);
        sleep(Duration::from_secs(60)).await;
        let lag = async || sites.cluster.metric_sum(2, "dynamomini_site_lag_seconds").await;
        assert!((45.0..=60.0).contains(&lag().await), "{}", lag().await);

        sites.set_wan(|link| link.blocked = false);
        let healed = Instant::now();
        while lag().await > 0.0 {
            assert!(healed.elapsed() < Duration::from_secs(120), "the lag is {} s", lag().await);
            sleep(Duration::from_secs(1)).await;
        }
        assert_eq!(sites.cluster.listeners.connection(4).call("GET key").await, Reply::bulk("value"));
    });
}

#[test]
fn both_sites_serve_requests_during_a_long_partition() {
    simulate(1, 0.1, |simulation| async move {
        let sites = Sites::pair(simulation).await;
        let clients = [sites.client(0).await, sites.client(1).await];
        let stopped = Cell::new(false);

        let load = join_all(clients.iter().enumerate().map(async |(index, client)| {
            let mut written = 0;
            while !stopped.get() {
                let key = format!("s{index}-{written}");
                client.set(key.clone(), written.to_string()).await.unwrap();
                assert_eq!(values(client, &key, Consistency::LOCAL_QUORUM).await, [written.to_string()]);
                client.set(format!("last{index}"), written.to_string()).await.unwrap();
                written += 1;
                sleep(Duration::from_millis(200)).await;
            }
            written
        }));
        let partition = async {
            sleep(Duration::from_secs(5)).await;
            sites.set_wan(|link| link.blocked = true);
            for (index, client) in clients.iter().enumerate() {
                client.set("shared", index.to_string()).await.unwrap();
            }
            sleep(Duration::from_secs(300)).await;

            let lag_writes: f64 = sites.metric(0, "dynamomini_site_lag_writes").await.iter().sum();
            let lag_seconds = sites.metric(0, "dynamomini_site_lag_seconds").await.into_iter().fold(0.0, f64::max);
            println!("lag after five minutes: {lag_writes} writes, {lag_seconds} s");
            assert!(lag_writes > 1_000.0 && (280.0..320.0).contains(&lag_seconds));

            sites.set_wan(|link| link.blocked = false);
            sleep(Duration::from_secs(5)).await;
            stopped.set(true);
        };
        let (written, ()) = tokio::join!(load, partition);

        let healed = Instant::now();
        converged(&sites.cluster).await;
        println!("{written:?} keys converged {:?} after the load ended", healed.elapsed());
        for (index, count) in written.into_iter().enumerate() {
            let (other, local) = (&clients[1 - index], Consistency::LOCAL_QUORUM);
            for number in 0..count {
                assert_eq!(values(other, &format!("s{index}-{number}"), local).await, [number.to_string()]);
            }
            assert_eq!(values(other, &format!("last{index}"), local).await, [(count - 1).to_string()]);
            assert_eq!(values(other, "shared", local).await, ["1"], "the later overwrite wins");
        }
        sleep(Duration::from_secs(30)).await;
        assert_eq!(sites.metric(0, "dynamomini_site_lag_writes").await, [0.0; 3]);
    });
}

#[test]
fn each_write_crosses_the_wan_once() {
    const WRITES: u64 = 600;
    simulate(1, 0.0, |simulation| async move {
        let sites = Sites::pair(simulation).await;
        let client = sites.client(0).await;
        let levels = [Consistency::LOCAL_QUORUM, Consistency::EACH_QUORUM, Consistency::Quorum];
        for (level, size) in levels.into_iter().flat_map(|level| [(level, 1_024), (level, 16_384)]) {
            let before = (sites.wan_bytes(0, 1), sites.wan_bytes(1, 0));
            join_all((0..10).map(async |writer| {
                for index in 0..WRITES / 10 {
                    let key = format!("{level}-{size}-{writer}-{index}");
                    client.set_with(key, vec![7; size], SetOptions::default().w(level)).await.unwrap();
                    sleep(Duration::from_millis(20)).await;
                }
            }))
            .await;
            converged(&sites.cluster).await;

            let sent = (sites.wan_bytes(0, 1) - before.0) / WRITES;
            let returned = (sites.wan_bytes(1, 0) - before.1) / WRITES;
            println!("{level}, {size} bytes: {sent} bytes sent and {returned} returned per write");
            assert!(sent + returned < size as u64 * 5 / 4 + 1_500);
        }
    });
}

#[test]
fn node_that_lost_its_disk_copies_from_its_own_site() {
    simulate(1, 0.1, |simulation| async move {
        let mut sites = Sites::pair(simulation).await;
        let clients = [sites.client(0).await, sites.client(1).await];
        fill(&clients[0], "k").await;
        converged(&sites.cluster).await;

        for (index, number) in [(0, 2), (1, 5)] {
            sites.cluster.crash(number);
            sites.cluster.start_node_on(number, None).await;
            let client = &clients[index];
            assert!(caught_up(&sites.cluster, client, number).await, "n{number} did not detect the loss");

            let peers = sites.cluster.status(client, number).await.sync.peers;
            let received_from = |index: usize| -> u64 {
                let in_site = peers.iter().filter(|peer| sites.nodes(index).any(|number| node(number) == peer.name));
                in_site.map(|peer| peer.records_in).sum()
            };
            assert_eq!((received_from(index), received_from(1 - index)), (KEYS as u64, 0), "{peers:?}");
        }
    });
}

#[test]
fn each_quorum_reaches_every_site() {
    simulate(1, 0.1, |simulation| async move {
        let sites = Sites::pair(simulation).await;
        let (near, far) = (sites.client(0).await, sites.client(1).await);
        let each = || SetOptions::default().w(Consistency::EACH_QUORUM);
        for value in (0..20).map(|value| value.to_string()) {
            near.set_with("k", value.clone(), each()).await.unwrap();
            assert_eq!(values(&far, "k", Consistency::LOCAL_QUORUM).await, [value.as_str()]);

            far.set(format!("local{value}"), "1").await.unwrap();
            assert_eq!(values(&near, &format!("local{value}"), Consistency::EACH_QUORUM).await, ["1"]);
        }

        sites.set_wan(|link| link.blocked = true);
        near.set_with("k", "cut", each()).await.unwrap_err();
        let options = GetOptions { r: Some(Consistency::EACH_QUORUM), ..GetOptions::default() };
        near.get_with("k", options).await.unwrap_err();
    });
}

#[test]
fn paused_node_does_not_stop_replication_to_its_site() {
    simulate(1, 0.1, |simulation| async move {
        let sites = Sites::pair(simulation).await;
        let (near, far) = (sites.client(0).await, sites.client(1).await);
        sites.cluster.pause(4);
        for index in 0..KEYS {
            let options = SetOptions::default().w(Consistency::EACH_QUORUM);
            near.set_with(format!("k{index}"), index.to_string(), options).await.unwrap();
        }
        verify(&far, "k").await;
        sites.cluster.resume(4);
        converged(&sites.cluster).await;
    });
}

#[test]
fn redis_commands_in_a_site_that_is_cut_off() {
    simulate(1, 0.1, |simulation| async move {
        let sites = Sites::pair(simulation).await;
        let (mut near, mut far) = (sites.cluster.listeners.connection(1), sites.cluster.listeners.connection(4));
        assert_eq!(near.call("SET lock a NX").await, Reply::ok());
        assert_ne!(far.call("SET lock b NX").await, Reply::ok());
        assert_eq!(far.call("INCR counter").await, Reply::Integer(1));
        assert_eq!(near.call("INCR counter").await, Reply::Integer(2));

        sites.set_wan(|link| link.blocked = true);
        for connection in [&mut near, &mut far] {
            assert_eq!(connection.call("SET session 1 EX 600").await, Reply::ok());
            assert_eq!(connection.call("GET session").await, Reply::bulk("1"));
            assert_eq!(connection.call("DEL session").await, Reply::Integer(1));
            assert_eq!(connection.call("GET counter").await, Reply::bulk("2"));
            assert!(connection.call("SET other-lock a NX").await.is_error(), "no site has a majority");
        }
        sites.set_wan(|link| link.blocked = false);
        converged(&sites.cluster).await;
    });
}

#[test]
fn site_joins_and_leaves_under_load() {
    simulate(1, 0.1, |simulation| async move {
        let mut sites = Sites::start(simulation, 4, 4, 2).await;
        let client = sites.client(0).await;
        fill(&client, "old").await;
        converged(&sites.cluster).await;
        let partitions = sites.cluster.info.partitions;
        let engines = sites.cluster.engines();
        let before = join_all(engines.values().map(|engine| records(engine, partitions.buckets()))).await;

        for number in 5..=7 {
            sites.cluster.start_node(number).await;
        }
        sleep(Duration::from_secs(5)).await;
        for number in 5..=7 {
            sites.cluster.change_layout(1, sites.cluster.join(number)).await.unwrap();
            let prefix = format!("join{number}-");
            tokio::join!(fill(&client, &prefix), wait_until_stable(&sites.cluster));
        }
        converged(&sites.cluster).await;
        let remote = sites.client(1).await;
        for prefix in ["old", "join5-", "join6-", "join7-"] {
            verify(&remote, prefix).await;
        }
        for (engine, before) in engines.values().zip(before) {
            let after = records(engine, partitions.buckets()).await;
            assert!(before.keys().all(|key| after.contains_key(key)), "data of the first site must not move");
        }

        fill(&remote, "remote").await;
        let namespace = Namespace::default().in_site(&site(1));
        sites.cluster.change_layout(1, Change::Copies { namespace, n: 0 }).await.unwrap();
        tokio::join!(fill(&remote, "leaving"), wait_until_stable(&sites.cluster));
        for number in 5..=7 {
            sites.cluster.change_layout(1, Change::Leave { name: node(number) }).await.unwrap();
            wait_until_stable(&sites.cluster).await;
            sites.cluster.stop(number).await;
        }
        converged(&sites.cluster).await;
        for prefix in ["old", "remote", "leaving"] {
            verify(&client, prefix).await;
        }
    });
}

#[test]
fn lost_site_is_removed() {
    simulate(1, 0.1, |simulation| async move {
        let mut sites = Sites::start(simulation, 9, 3, 3).await;
        let client = sites.client(0).await;
        fill(&sites.client(2).await, "before").await;
        converged(&sites.cluster).await;

        sites.nodes(2).for_each(|number| sites.cluster.crash(number));
        fill(&client, "after").await;
        assert_eq!(sites.cluster.listeners.connection(1).call("INCR counter").await, Reply::Integer(1));

        sleep(Duration::from_secs(30)).await;
        for number in sites.nodes(2) {
            sites.cluster.change_layout(1, Change::Remove { name: node(number) }).await.unwrap();
        }
        wait_until_stable(&sites.cluster).await;
        converged(&sites.cluster).await;
        let other = sites.client(1).await;
        verify(&other, "before").await;
        verify(&other, "after").await;
        client.set_with("k", "1", SetOptions::default().w(Consistency::EACH_QUORUM)).await.unwrap();
    });
}

#[test]
fn one_of_two_sites_is_removed_without_a_majority() {
    simulate(1, 0.1, |simulation| async move {
        let mut sites = Sites::pair(simulation).await;
        let client = sites.client(0).await;
        sites.nodes(1).for_each(|number| sites.cluster.crash(number));
        fill(&client, "k").await;

        sleep(Duration::from_secs(60)).await;
        sites.cluster.change_layout_without_majority(1, Change::Remove { name: node(4) }).await.unwrap();
        for number in [5, 6] {
            sites.cluster.change_layout(1, Change::Remove { name: node(number) }).await.unwrap();
        }
        wait_until_stable(&sites.cluster).await;
        verify(&client, "k").await;
        assert_eq!(sites.cluster.listeners.connection(1).call("INCR counter").await, Reply::Integer(1));
    });
}

#[test]
fn backup_includes_writes_that_only_one_site_has() {
    simulate(1, 0.1, |simulation| async move {
        let sites = Sites::start(simulation, 9, 3, 3).await;
        let client = sites.client(2).await;
        let page = async || {
            let page = RecordsPageRequest { namespace: Namespace::default(), cursor: None, r: None, digest_only: true };
            sites.cluster.request_as("admin/backup", 1, Request::Backup(BackupRequest::Page(page))).await.unwrap()
        };
        sites.cluster.partition(&[1, 2, 3, 4, 5, 6], &[7, 8, 9], true);
        client.set("k", "1").await.unwrap();
        let reply = page().await;
        assert!(matches!(reply, rpc::Reply::Error(_)), "six of nine copies are not enough: {reply:?}");

        sites.cluster.partition(&[1, 2, 3, 4, 5, 6], &[7, 8, 9], false);
        sleep(Duration::from_secs(30)).await;
        let reply = page().await;
        assert!(matches!(&reply, rpc::Reply::Backup(BackupReply::Page { items, .. }) if items.len() == 1), "{reply:?}");
    });
}

#[test]
fn hundred_nodes_in_three_sites() {
    simulate(1, 0.0, |simulation| async move {
        let sites = Sites::start(simulation, 100, 34, 3).await;
        let clients = join_all((0..3).map(|index| sites.client(index))).await;
        join_all(clients.iter().zip(["a", "b", "c"]).map(|(client, prefix)| fill(client, prefix))).await;
        crate::replicas::converged(&sites.cluster).await;
        join_all(clients.iter().zip(["b", "c", "a"]).map(|(client, prefix)| verify(client, prefix))).await;
        assert_eq!(sites.cluster.listeners.connection(100).call("INCR counter").await, Reply::Integer(1));
    });
}

/// In one healthy site, an overwrite at `local-quorum` arrives during each step of a read-modify-write command. In either
/// order, the overwrite's value must remain.
#[test]
fn read_modify_write_never_undoes_overwrite() {
    simulate(1, 0.0, |simulation| async move {
        let sites = Sites::pair(simulation).await;
        let call = async |node, command: String| sites.cluster.listeners.connection(node).call(&command).await;
        let script = "EVAL return(redis.call('EXPIRE',KEYS[1],200)) 1 $k";
        let cases = [
            (Some("old"), "EXPIRE $k 200", "DEL $k", Reply::Nil),
            (Some("old"), "GETEX $k EX 200", "SET $k new", Reply::bulk("new")),
            (Some("old"), script, "DEL $k", Reply::Nil),
            (None, "SET $k other NX", "SET $k new", Reply::bulk("new")),
        ];

        for (case, (initial, update, overwrite, expected)) in cases.into_iter().enumerate() {
            let keys = || (0..50).map(|step| (step, format!("k{case}-{step}")));
            if let Some(value) = initial {
                join_all(keys().map(|(_, key)| call(1, format!("SET {key} {value} EX 100")))).await;
                sleep(Duration::from_secs(1)).await;
            }
            join_all(keys().map(async |(step, key)| {
                let overwrite = async {
                    sleep(Duration::from_millis(4 * step)).await;
                    call(1, overwrite.replace("$k", &key)).await
                };
                let (updated, overwritten) = tokio::join!(call(2, update.replace("$k", &key)), overwrite);
                assert!(!updated.is_error() && !overwritten.is_error(), "{key}: {updated}, {overwritten}");
            }))
            .await;

            sleep(Duration::from_secs(2)).await;
            for node in [1, 4] {
                let values = join_all(keys().map(|(_, key)| call(node, format!("GET {key}")))).await;
                assert!(values.iter().all(|value| *value == expected), "{update} undid {overwrite}: {values:?}");
            }
        }
    });
}

/// `DEL` at `quorum` runs in consensus like a read-modify-write command, but is ordered by its own time.
#[test]
fn delete_replaces_earlier_write_of_cut_off_site() {
    simulate(1, 0.0, |simulation| async move {
        let sites = Sites::start(simulation, 9, 3, 3).await;
        let (mut near, mut far) = (sites.cluster.listeners.connection(1), sites.cluster.listeners.connection(7));
        assert_eq!(near.call("SET key old").await, Reply::ok());
        sleep(Duration::from_secs(1)).await;

        let cut = |blocked| sites.cluster.partition(&[1, 2, 3, 4, 5, 6], &[7, 8, 9], blocked);
        cut(true);
        assert_eq!(far.call("SET key missed").await, Reply::ok());
        sleep(Duration::from_secs(1)).await;
        assert!(!near.call("CONSISTENCY WRITE quorum").await.is_error());
        assert_eq!(near.call("DEL key").await, Reply::Integer(1));

        cut(false);
        sleep(Duration::from_secs(30)).await;
        assert!(!far.call("CONSISTENCY READ all").await.is_error());
        assert_eq!(far.call("GET key").await, Reply::Nil);
    });
}

/// Each node needs an exchange with the other, and both start at the same moment.
#[test]
fn distant_nodes_catch_up_with_each_other() {
    simulate(1, 0.0, |simulation| async move {
        let (level, durability) = (Some(Consistency::One), Some(Durability::EveryBatch));
        let setup = Setup { nodes: 2, site_size: Some(1), level, durability, hints_max: Some(0), ..Setup::default() };
        let setup = Setup { survives_crash: true, ..setup };
        let cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
        let mut sites = Sites { cluster, site_size: 1, count: 2 };
        sites.set_wan(|link| link.latency = WAN_ROUND_TRIP);
        sleep(Duration::from_secs(10)).await;

        sites.cluster.partition(&[1], &[2], true);
        for number in [1, 2] {
            let client = sites.cluster.pinned(2 + number, number).await;
            client.put("key", number.to_string(), PutOptions::default()).await.unwrap();
            sites.cluster.power_cut(number);
        }
        sites.cluster.partition(&[1], &[2], false);
        for number in [1, 2] {
            sites.cluster.restart_node(number).await;
        }

        sleep(Duration::from_secs(20)).await;
        assert!(sites.cluster.is_ready(1) && sites.cluster.is_ready(2));
        assert_eq!(values(&sites.client(0).await, "key", Consistency::One).await, ["1", "2"]);
    });
}

/// A round takes two round trips between the sites. It would take a third if its relay failed to store the proposal.
#[test]
fn owner_that_rejects_writes_is_not_the_relay() {
    simulate(1, 0.0, |simulation| async move {
        let setup =
            Setup { nodes: 6, site_size: Some(3), durability: Some(Durability::EveryBatch), ..Setup::default() };
        let cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
        let sites = Sites { cluster, site_size: 3, count: 2 };
        sites.set_wan(|link| link.latency = WAN_ROUND_TRIP / 2);
        sleep(Duration::from_secs(10)).await;
        sites.cluster.host(4).disk.set_faults(DiskFaults { failing_writes: 1.0, ..DiskFaults::default() });

        // The first commands make the node notice the fault.
        let mut connection = sites.cluster.listeners.connection(1);
        for index in 0..2 * KEYS {
            let start = Instant::now();
            assert_eq!(connection.call(&format!("INCR k{index}")).await, Reply::Integer(1));
            assert!(index < KEYS || start.elapsed() < WAN_ROUND_TRIP * 5 / 2, "k{index} took {:?}", start.elapsed());
        }
    });
}

/// The proposer learns only a second later that the owner's store is down. Until then, phase 1 is its only evidence.
#[test]
fn owner_that_fails_to_promise_is_not_the_relay() {
    simulate(1, 0.0, |simulation| async move {
        let setup =
            Setup { nodes: 6, site_size: Some(3), durability: Some(Durability::EveryBatch), ..Setup::default() };
        let cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
        let sites = Sites { cluster, site_size: 3, count: 2 };
        sites.set_wan(|link| link.latency = WAN_ROUND_TRIP / 2);
        // The owner's error must arrive before the promise that completes the majority.
        let latency = WAN_ROUND_TRIP / 2 - Duration::from_millis(2);
        sites.cluster.network.set_both(address(1).ip(), address(4).ip(), |link| link.latency = latency);
        sleep(Duration::from_secs(10)).await;
        let increment = async |index: usize| {
            let start = Instant::now();
            let reply = sites.cluster.listeners.connection(1).call(&format!("INCR k{index}")).await;
            (reply, start.elapsed())
        };
        join_all((0..12).map(increment)).await;
        sleep(Duration::from_secs(10)).await;

        let faults = DiskFaults { failing_reads: 1.0, failing_writes: 1.0, ..DiskFaults::default() };
        sites.cluster.host(4).disk.set_faults(faults);
        for (reply, elapsed) in join_all((0..12).map(increment)).await {
            assert_eq!(reply, Reply::Integer(2));
            assert!(elapsed < WAN_ROUND_TRIP * 5 / 2, "a command took {elapsed:?}");
        }
    });
}

/// A node in each site keeps incrementing a key, while the links of one possible relay lose half of their packets.
#[test]
fn contended_key_bypasses_a_slow_relay() {
    simulate(1, 0.0, |simulation| async move {
        let sites = Sites::pair(simulation).await;
        sites.set_wan(|link| link.latency = Duration::from_millis(10));
        sleep(Duration::from_secs(30)).await;
        for number in sites.nodes(0) {
            sites.cluster.network.set_both(address(number).ip(), address(4).ip(), |link| link.loss = 0.5);
        }

        for index in 0..KEYS {
            let increment = async |number: usize, delay_ms: u64| {
                sleep(Duration::from_millis(delay_ms)).await;
                sites.cluster.listeners.connection(number).call(&format!("INCR k{index}")).await
            };
            let clients = [(1, 0), (5, 60), (2, 200), (6, 300), (3, 400), (5, 500)];
            let mut replies = join_all(clients.map(|(number, delay_ms)| increment(number, delay_ms))).await;
            replies.sort();
            assert_eq!(replies, [1, 2, 3, 4, 5, 6].map(Reply::Integer), "k{index}");
        }
        let is_bypass = |(branch, count): (Branch, u64)| branch == Branch::RelayBypassed && count > 0;
        assert!(coverage::take().into_iter().any(is_bypass), "no proposal has bypassed the relays");
    });
}
