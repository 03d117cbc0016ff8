//! Runs one case, and counts the work of all nodes.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use dynamomini::client::{
    AtomicWrite, Client, ClientError, Counter, GetOptions, KeyRange, OrMap, PutOptions, RangeOptions, ScanOptions,
    SetOptions, WatchEvent, WatchOptions,
};
use dynamomini::types::{Consistency, Namespace};
use tokio::time::{Instant, sleep};

use crate::cluster;
use crate::cluster::address;
use crate::cost::case::Case;
use crate::cost::fixture::{Dimension, Fixture, NODES, ROUND_TRIP};
use crate::fixtures::snapshots::skipped_keys;
use crate::resp_client::{Connection, Reply};

/// The time after a reply in which the nodes finish replicating and storing a change.
const COMPLETION_TIME: Duration = Duration::from_millis(80);
/// The time for which an idle cluster is measured. It includes a sweep of an atomic namespace.
const IDLE_TIME: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Metric {
    RoundTrips,
    /// The bytes between nodes.
    NetworkBytes,
    BytesRead,
    BytesWritten,
    /// The largest growth of a node's heap.
    PeakBytes,
    /// The number of heap allocations, which stands in for CPU time.
    Allocations,
}

pub(super) type Counts = BTreeMap<Metric, u64>;

pub(super) async fn measure(fixture: &Fixture, case: &Case) -> Counts {
    let cluster = &fixture.cluster;
    let mut session = Session { fixture, connection: cluster.listeners.connection(1), last_reply: Vec::new() };
    session.prepare(&case.before).await;

    let before = totals(fixture);
    let start = Instant::now();
    for node in NODES {
        cluster.world(node).start_counting();
    }
    session.run(case).await;
    let round_trips = u64::try_from(start.elapsed().as_micros() / ROUND_TRIP.as_micros()).unwrap();
    sleep(COMPLETION_TIME).await;
    let heaps = NODES.map(|node| cluster.world(node).stop_counting());

    let mut counts: Counts =
        totals(fixture).into_iter().map(|(metric, total)| (metric, total - before[&metric])).collect();
    counts.insert(Metric::RoundTrips, round_trips);
    counts.insert(Metric::PeakBytes, heaps.iter().map(|heap| heap.peak_bytes).max().unwrap());
    counts.insert(Metric::Allocations, heaps.iter().map(|heap| heap.allocations).sum());

    if case.flushes {
        fixture.write_keys().await;
        sleep(COMPLETION_TIME).await;
    }
    session.prepare(&case.after).await;
    counts
}

/// Returns the traffic of the network and the disks since the cluster started.
fn totals(fixture: &Fixture) -> Counts {
    let cluster = &fixture.cluster;
    let mut totals = Counts::new();
    for node in NODES {
        let disk = &cluster.host(node).disk;
        *totals.entry(Metric::BytesRead).or_default() += disk.bytes_read();
        *totals.entry(Metric::BytesWritten).or_default() += disk.bytes_written();
        for peer in NODES {
            let sent = cluster.network.sent_between(address(node).ip(), address(peer).ip());
            *totals.entry(Metric::NetworkBytes).or_default() += sent;
        }
    }
    totals
}

/// The Redis connection of one measurement.
struct Session<'a> {
    fixture: &'a Fixture,
    connection: Connection,
    last_reply: Vec<u8>,
}

impl Session<'_> {
    /// Runs commands that are not measured.
    async fn prepare(&mut self, commands: &[String]) {
        if !commands.is_empty() {
            self.exchange(commands, false).await;
            sleep(COMPLETION_TIME).await;
        }
    }

    async fn run(&mut self, case: &Case) {
        if case.commands[0] == "idle" {
            return sleep(IDLE_TIME).await;
        }
        if let Some(operation) = case.commands[0].strip_prefix("native ") {
            let result = run_native(&self.fixture.client, operation).await;
            return result.unwrap_or_else(|error| panic!("{}: {error}", case.name));
        }
        let copies = if case.is_pipeline { self.fixture.size(Dimension::PipelineLength) } else { 1 };
        let mut commands = Vec::new();
        for copy in 0..copies {
            commands.extend(case.commands.iter().map(|command| command.replace("$N", &copy.to_string())));
        }
        self.exchange(&commands, case.is_error).await;
    }

    async fn exchange(&mut self, commands: &[String], is_error: bool) {
        let size = self.fixture.size(Dimension::OwnValue).to_string();
        let members = self.fixture.size(Dimension::Members).to_string();
        let mut pipeline = Vec::new();
        for command in commands {
            let arguments = command.split(' ').map(|word| match word {
                "$REPLY" => &self.last_reply[..],
                "$SIZE" => size.as_bytes(),
                "$MEMBERS" => members.as_bytes(),
                _ => word.as_bytes(),
            });
            pipeline.push(arguments.collect());
        }
        self.connection.send_binary(&pipeline).await.unwrap();
        for command in commands {
            let reply = self.connection.receive().await.unwrap();
            // A command that fails or finds nothing would be cheap for the wrong reason.
            assert!(reply.is_error() == is_error && reply != Reply::Nil, "`{command}` returned {reply}");
            if let Reply::Bulk(bytes) = reply {
                self.last_reply = bytes;
            }
        }
    }
}

async fn run_native(client: &Client, operation: &str) -> Result<(), ClientError> {
    match operation {
        "get" => client.get("text").await.map(drop),
        "set" => client.set("text", "hello").await.map(drop),
        "sloppy_get" => client.with_sloppy_reads().get("text").await.map(drop),
        "set_at_one" => client.set_with("text", "hello", SetOptions::default().w(Consistency::One)).await.map(drop),
        "set_in_cache" => client.in_namespace(Namespace::new("other0").unwrap()).set("new", "1").await.map(drop),
        "put" => {
            let found = client.get("text").await?;
            client.put("text", "hello", PutOptions::after(&found.context)).await.map(drop)
        }
        "put_if_absent" => client.put("new", "1", PutOptions::if_absent()).await.map(drop),
        "update" => {
            let carts = client.json::<OrMap<u32, u32>>().mergeable();
            carts.update("cart", |cart| cart.insert(1, 1)).await.unwrap();
            Ok(())
        }
        "add_to_counter" => {
            let carts = client.json::<OrMap<u32, Counter>>().mergeable();
            carts.update("cart", |cart| cart.add(1, 1)).await.unwrap();
            Ok(())
        }
        "update_or_remove" => {
            client.strings().compare_and_update_or_remove("new", |_| Ok(None)).await.unwrap();
            Ok(())
        }
        "lease" => client.acquire_lease("lease", Duration::from_secs(10)).await.unwrap().release().await,
        "incr" => {
            client.incr("counter", 1).await.unwrap();
            Ok(())
        }
        "incr_in_window" => {
            client.incr_in_window("counter", 1, Duration::from_secs(90_000)).await.unwrap();
            Ok(())
        }
        "expire" => {
            assert!(client.expire("text", Duration::from_secs(90_000)).await.unwrap());
            Ok(())
        }
        "remove" => client.remove("new").await.map(drop),
        "multi_get" => {
            let results = client.multi_get(&["text", "number"].map(Bytes::from), GetOptions::default()).await;
            results.into_iter().try_for_each(|result| result.map(drop))
        }
        "multi_set" => {
            let results = client.multi_set([("text", "hello"), ("new", "1")]).await;
            results.into_iter().try_for_each(|result| result.map(drop))
        }
        "commit" => {
            client.commit(AtomicWrite::new().set("text", "hello").set("number", "1").remove("new")).await.unwrap();
            Ok(())
        }
        "transaction" => {
            let strings = client.strings();
            let copy = client.transaction(async |tx| {
                let text = tx.get(&strings, "text").await?.unwrap();
                tx.remove("new");
                tx.set(&strings, "text", &text)
            });
            copy.await.unwrap();
            Ok(())
        }
        "scan" | "scan_keys" => {
            let keys_only = operation == "scan_keys";
            let prefix = if keys_only { "" } else { "text" };
            let mut scan = client.scan(prefix, ScanOptions { keys_only, ..ScanOptions::default() });
            while scan.next().await?.is_some() {}
            Ok(())
        }
        "range" => {
            let options = RangeOptions::default().reverse(true).limit(3).keys_only(true);
            client.range(KeyRange::prefix("other"), options).await.map(drop)
        }
        "range_of_group" => {
            let grouped = client.in_namespace(Namespace::new("other1").unwrap());
            grouped.range(KeyRange::prefix("{group}"), RangeOptions::default().reverse(true).limit(3)).await.map(drop)
        }
        "watch" => {
            let mut watch = client.watch("watched", WatchOptions::default());
            watch.begin().await?;
            client.set("watched", "1").await?;
            watch.next().await.map(drop)
        }
        "watch_values" => {
            let mut watch = client.watch("text", WatchOptions::default().current_values(true));
            while !matches!(watch.next_event().await?, Some(WatchEvent::Loaded)) {}
            client.set("text", "hello").await?;
            watch.next().await.map(drop)
        }
        "backup_checksums" => {
            let namespace = Namespace::new("other1").unwrap();
            skipped_keys(client, &namespace, None, &[]).await.map(drop)
        }
        "status" => client.status(&cluster::node(1)).await.map(drop),
        _ => panic!("`{operation}` is not a native operation"),
    }
}
