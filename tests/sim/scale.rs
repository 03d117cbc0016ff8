//! The cost per node in a large cluster that always has a node down, and whether its upkeep continues. `benches/scale` runs
//! the benchmark.
//!
//! One node fails at the start and never returns. Clients write expiring keys, and the others start to collect garbage
//! without that node. Then a second node fails, which pauses the collection until that node returns. A new node joins,
//! another one leaves, and a third gets an empty disk. In the end, garbage collection must remove every record.

use std::time::Duration;

use dynamomini::types::Partitions;
use dynamomini_placement::layout::Change;
use dynamomini_storage::MemoryProbe;
use dynamomini_transport::TransportSettings;
use tokio::time::{Instant, sleep, sleep_until};

use crate::cluster::{Cluster, Setup, address, node};
use crate::layouts::instability;
use crate::network::Conditions;
use crate::resp_client::Connection;
use crate::world::{Simulation, env_or, simulate};

const SECOND: Duration = Duration::from_secs(1);
/// The age at which tombstones are collected, and the absence after which a member no longer holds that up. The defaults
/// would need hours of simulated time.
const GRACE_PERIOD: Duration = Duration::from_secs(20);
const WRITES_PER_NODE_AND_SECOND: usize = 2;
/// The number of seconds for which the benchmark waits for a change or for garbage collection.
const WAIT_MAX_S: u64 = 400;
/// A member is left out only after the others have compared their replicas, which they do every five minutes for those that
/// have not changed. It is cheaper to simulate that time without writes.
const COMPARISON_TIME: Duration = Duration::from_secs(300);

/// The traffic that the nodes have sent until some time.
struct Traffic {
    at: Instant,
    /// The packets and the bytes of each running node.
    nodes: Vec<(usize, u64, u64)>,
}

struct Benchmark {
    cluster: Cluster,
    /// One connection to each node that stays in the cluster.
    connections: Vec<Connection>,
    /// The memory of the process before the nodes started.
    initial_memory: u64,
    writes: usize,
    failed_writes: usize,
    /// The highest number of records in all stores together.
    peak_records: u64,
}

/// The number of seconds that each kind of upkeep took, or `None` if it did not finish.
#[derive(Debug)]
struct Upkeep {
    exclusion_s: Option<u64>,
    join_s: Option<u64>,
    leave_s: Option<u64>,
    catch_up_s: Option<u64>,
    collection_s: Option<u64>,
}

fn process_memory() -> u64 {
    MemoryProbe::system(None).measure().map_or(0, |usage| usage.used)
}

impl Benchmark {
    async fn start(simulation: Simulation, nodes: usize, partitions: u32) -> Self {
        let initial_memory = process_memory();
        let setup = Setup {
            nodes,
            partitions: Some(Partitions::new(partitions).unwrap()),
            transport: Some(TransportSettings::default()),
            reap_after: Some(GRACE_PERIOD),
            out_of_date_after: Some(GRACE_PERIOD),
            survives_crash: true,
            ..Setup::default()
        };
        let cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
        let connections = (1..=nodes - 3).map(|number| cluster.listeners.connection(number)).collect();
        Self { cluster, connections, initial_memory, writes: 0, failed_writes: 0, peak_records: 0 }
    }

    fn traffic(&self) -> Traffic {
        let network = &self.cluster.network;
        let sent = |number| {
            let host = address(number).ip();
            (number, network.packets_sent_by(host), network.sent_by(host))
        };
        Traffic { at: Instant::now(), nodes: self.cluster.running().into_iter().map(sent).collect() }
    }

    /// Prints the rates since `start`, and the memory that the nodes use now.
    fn report(&self, phase: &str, start: &Traffic) {
        let seconds = start.at.elapsed().as_secs_f64();
        let end = self.traffic();
        let mut packets: u64 = 0;
        let mut bytes: u64 = 0;
        let mut busiest: u64 = 0;
        for (number, end_packets, end_bytes) in &end.nodes {
            let (_, start_packets, start_bytes) =
                start.nodes.iter().find(|(other, ..)| other == number).copied().unwrap_or_default();
            packets += end_packets - start_packets;
            bytes += end_bytes - start_bytes;
            busiest = busiest.max(end_bytes - start_bytes);
        }
        let nodes = end.nodes.len() as f64;
        println!(
            "{phase}: {:.0} packets/s and {:.1} kB/s per node, {:.1} kB/s from the busiest, {:.1} MiB per node",
            packets as f64 / nodes / seconds,
            bytes as f64 / nodes / seconds / 1e3,
            busiest as f64 / seconds / 1e3,
            process_memory().saturating_sub(self.initial_memory) as f64 / nodes / f64::from(1 << 20),
        );
    }

    async fn records(&self) -> u64 {
        let mut records = 0;
        for engine in self.cluster.engines().values() {
            let size = engine.size().await.unwrap();
            records += size.keys - size.system;
        }
        records
    }

    async fn write_for(&mut self, seconds: u64) {
        for _ in 0..seconds {
            let next = Instant::now() + SECOND;
            let keys = self.writes..self.writes + WRITES_PER_NODE_AND_SECOND * self.cluster.setup().nodes;
            let count = self.connections.len();
            for key in keys.clone() {
                let command = format!("SET session:{key} {key:0100} EX 5");
                self.connections[key % count].send(&[command]).await.unwrap();
            }
            for key in keys {
                let reply = self.connections[key % count].receive().await.unwrap();
                if reply.is_error() {
                    self.failed_writes += 1;
                    println!("a write failed: {reply}");
                }
                self.writes += 1;
            }
            self.peak_records = self.peak_records.max(self.records().await);
            sleep_until(next).await;
        }
    }

    /// Writes until a condition holds, and returns the number of seconds that this took.
    async fn write_until(&mut self, is_done: &dyn Fn(&Cluster) -> bool) -> Option<u64> {
        for seconds in 1..=WAIT_MAX_S {
            self.write_for(1).await;
            if is_done(&self.cluster) {
                return Some(seconds);
            }
        }
        None
    }

    /// Writes until a node has joined or left.
    async fn write_until_member(&mut self, number: usize, is_member: bool) -> Option<u64> {
        let is_done = |cluster: &Cluster| {
            cluster.layout_of(1).layout.current.has(&node(number)) == is_member && instability(cluster, &[]).is_none()
        };
        self.write_until(&is_done).await
    }

    async fn wait_until_empty(&self) -> Option<u64> {
        for seconds in 1..=WAIT_MAX_S {
            sleep(SECOND).await;
            if self.records().await == 0 {
                return Some(seconds);
            }
        }
        None
    }
}

async fn run(simulation: Simulation, nodes: usize, partitions: u32, idle_time: Duration) -> Upkeep {
    let mut benchmark = Benchmark::start(simulation, nodes, partitions).await;
    println!("{nodes} nodes, {partitions} partitions");
    benchmark.cluster.crash(nodes);
    sleep(GRACE_PERIOD).await;

    let start = benchmark.traffic();
    sleep(idle_time).await;
    benchmark.report("idle", &start);

    let is_excluded = |cluster: &Cluster| cluster.node(1).local().view().catalog().absent_member().is_some();
    let exclusion_s = benchmark.write_until(&is_excluded).await;
    let start = benchmark.traffic();
    benchmark.write_for(30).await;
    benchmark.report("writes", &start);

    let start = benchmark.traffic();
    benchmark.cluster.crash(nodes - 1);
    benchmark.write_for(10).await;
    benchmark.cluster.restart_node(nodes - 1).await;
    benchmark.write_for(10).await;
    benchmark.cluster.start_joining(nodes + 1).await;
    let join_s = benchmark.write_until_member(nodes + 1, true).await;
    let leave_s = match benchmark.cluster.change_layout_safely(1, Change::Leave { name: node(nodes - 2) }).await {
        Ok(_) => benchmark.write_until_member(nodes - 2, false).await,
        Err(error) => {
            println!("the leave was rejected: {error}");
            None
        }
    };
    benchmark.cluster.crash(nodes - 1);
    benchmark.cluster.start_node(nodes - 1).await;
    let catch_up_s = benchmark.write_until(&|cluster| cluster.is_ready(nodes - 1)).await;
    benchmark.report("writes, a restart, a join, a leave and a new disk", &start);

    let upkeep = Upkeep { exclusion_s, join_s, leave_s, catch_up_s, collection_s: benchmark.wait_until_empty().await };
    println!(
        "{} of {} writes failed; {} records per node at the peak and {} in all at the end; {upkeep:?}",
        benchmark.failed_writes,
        benchmark.writes,
        benchmark.peak_records / nodes as u64,
        benchmark.records().await,
    );
    upkeep
}

fn check(nodes: usize, partitions: u32, idle_time: Duration) {
    let upkeep = simulate(1, 0.0, move |simulation| run(simulation, nodes, partitions, idle_time));
    let Upkeep { exclusion_s, join_s, leave_s, catch_up_s, collection_s } = upkeep;
    assert!([exclusion_s, join_s, leave_s, catch_up_s, collection_s].iter().all(Option::is_some), "{upkeep:?}");
}

#[test]
fn upkeep_continues_with_a_node_down() {
    // With so few partitions, the writes change all replicas.
    check(6, 16, SECOND);
}

#[test]
#[ignore = "prints figures"]
fn measure_cluster_size() {
    let nodes = usize::try_from(env_or("SCALE_NODES", 10)).unwrap();
    assert!((6..=140).contains(&nodes), "SCALE_NODES must be 6 to 140");
    check(nodes, env_or("SCALE_PARTITIONS", 1024).try_into().unwrap(), COMPARISON_TIME);
}
