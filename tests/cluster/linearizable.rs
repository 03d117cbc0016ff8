//! Runs the linearizability checker against real processes that are paused, killed and partitioned. The checker also
//! runs against a real Redis server, to validate its model of the commands.

use std::cell::Cell;
use std::io::{self, Write};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use dynamomini::types::Namespace;
use futures_util::future::join_all;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use rustix::process::Signal;
use tokio::net::{TcpStream, UnixStream};
use tokio::time::{Instant, sleep};

use crate::linearizability::checker::Outcome;
use crate::linearizability::stream_workload::StreamWorkload;
use crate::linearizability::workload::{DISCARDED, NativeClient, Options, RedisClient, Servers, Workload};
use crate::processes::{Cluster, eventually, has_redis, report_skip, send_signal, unshared};
use crate::redis::Server;
use crate::resp_client::Connection;

/// Set for a test process that runs in a network namespace of its own. The value identifies the parent's namespace.
const PARENT_NAMESPACE: &str = "LINEARIZABLE_PARENT_NAMESPACE";
const REDIS_CLIENTS: usize = 10;
/// The minimum percentage of operations that must have a definite outcome despite the faults. It applies to reads and
/// to writes separately.
const DEFINITE_PERCENT: usize = 50;
/// On a slow machine, a run continues past its normal duration until this many writes have a definite outcome. It
/// continues for at most `EXTENSION_MAX`.
const DEFINITE_WRITES: usize = 400;
const EXTENSION_MAX: Duration = Duration::from_secs(90);

fn number_from_environment(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().unwrap_or_else(|_| panic!("{name} is not a number")))
}

fn options(timeout: Duration) -> Options {
    // Keep reconnects rare. A client that connects to a paused node has to wait, so with frequent reconnects all
    // clients would soon be waiting.
    Options {
        hot_keys: 5,
        expiry: true,
        transactions: true,
        scripts: true,
        sketch_counts: true,
        tombstones_removable: false,
        reconnect_probability: 0.005,
        timeout,
        // The scheduler of a busy machine can delay a process by any amount.
        start_timeout: Duration::MAX,
    }
}

/// The addresses of the Redis listeners of a cluster's nodes.
struct Listeners(Vec<String>);

impl Servers for Listeners {
    fn nodes(&self) -> Vec<usize> {
        (1..=self.0.len()).collect()
    }

    async fn connect(&self, node: usize) -> io::Result<Connection> {
        let stream = TcpStream::connect(&self.0[node - 1]).await?;
        stream.set_nodelay(true)?;
        Ok(Connection::new(stream))
    }
}

/// The socket of a real Redis server.
struct RedisSocket(PathBuf);

impl Servers for RedisSocket {
    fn nodes(&self) -> Vec<usize> {
        vec![1]
    }

    async fn connect(&self, _node: usize) -> io::Result<Connection> {
        UnixStream::connect(&self.0).await.map(Connection::new)
    }
}

/// With one client, every reply must be exactly the reply that the model predicts. With several clients, the checker
/// must also find a valid order for their concurrent commands.
#[tokio::test]
async fn model_matches_real_redis() {
    if !has_redis() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(dir.path().to_owned());
    let socket = RedisSocket(server.socket());
    eventually("redis-server accepts connections", async || socket.connect(1).await.is_ok()).await;
    let mut control = socket.connect(1).await.unwrap();
    if control.call("SET probe 1 NX GET").await.is_error() {
        return report_skip("the model describes Redis 7.0 or later");
    }

    for clients in [1, 4] {
        assert!(!control.call("FLUSHALL").await.is_error());
        // Unlike a node, Redis caches the result of PFCOUNT in the value, which GET and WATCH reveal.
        let options = Options { sketch_counts: false, ..options(Duration::from_secs(60)) };
        let workload = Workload::new(options, &mut StdRng::seed_from_u64(0));
        let client = |number: usize| RedisClient::new(&workload, &socket, number, StdRng::seed_from_u64(number as u64));
        join_all((1..=clients).map(client).map(async |mut client| {
            for _ in 0..8_000 / clients {
                client.step().await;
            }
            client.run_every_command().await.unwrap();
        }))
        .await;

        workload.history().check().unwrap_or_else(|report| panic!("{report}"));
        let tally = workload.history().tally(|_| true);
        let is_discarded =
            |outcome: &Outcome| matches!(outcome, Outcome::NotApplied(error) if error.starts_with(DISCARDED));
        let discarded =
            workload.history().keys().flatten().filter(|operation| is_discarded(&operation.outcome)).count();
        assert!(tally.definite > 8_000 && tally.not_applied == discarded && tally.indeterminate == 0, "{tally}");
    }
}

/// Some replies are ignored, so the checker must also account for entries whose IDs no client has seen.
#[tokio::test]
async fn stream_model_matches_real_redis() {
    if !has_redis() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(dir.path().to_owned());
    let socket = RedisSocket(server.socket());
    eventually("redis-server accepts connections", async || socket.connect(1).await.is_ok()).await;
    let connection = &mut socket.connect(1).await.unwrap();
    if connection.call("SET probe 1 NX GET").await.is_error() {
        return report_skip("the model describes Redis 7.0 or later");
    }

    let workload = StreamWorkload::new("stream".to_owned());
    let mut rng = StdRng::seed_from_u64(0);
    for step in 0..5_000 {
        let request = workload.invoke_random("client", &mut rng);
        // No other client would end the wait.
        let without_wait = |line: &String| match request.blocking_time {
            Some(time) => line.replace(&format!(" BLOCK {}", time.as_millis()), ""),
            None => line.clone(),
        };
        let reply = connection.pipeline(&request.lines.iter().map(without_wait).collect::<Vec<_>>()).await.pop();
        let outcome = workload.complete(&request, reply.as_ref().filter(|_| step % 50 != 0));
        assert!(!matches!(outcome, Outcome::NotApplied(_)), "{:?}: {outcome}", request.lines);
    }
    for stream in 0..workload.streams() {
        let request = workload.invoke_inspection("client", stream);
        assert!(workload.complete(&request, connection.pipeline(&request.lines).await.last()).is_definite());
    }
    workload.check().unwrap_or_else(|report| panic!("{report}"));
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    Pause,
    Kill,
    /// A minority of the nodes is cut off in both directions.
    Partition,
    /// Packets from a minority of the nodes to the majority are lost.
    CutOutbound,
    /// Packets from the majority of the nodes to a minority are lost.
    CutInbound,
    /// A node's storage backend, a Redis server, is paused.
    PauseStorage,
}

/// Injects one fault at a time.
struct Injector<'a> {
    cluster: &'a mut Cluster,
    /// The current process of each node.
    pids: Vec<u32>,
    rng: StdRng,
    start: Instant,
    log: Vec<String>,
}

impl Injector<'_> {
    /// Cycles through the faults in random order until each was injected at least once and `is_done` holds.
    async fn run(&mut self, mut faults: Vec<Fault>, is_done: impl Fn() -> bool) {
        for count in 0.. {
            if count >= faults.len() && is_done() {
                break;
            }
            if count % faults.len() == 0 {
                faults.shuffle(&mut self.rng);
            }
            sleep(Duration::from_millis(self.rng.random_range(300..700))).await;
            self.inject(faults[count % faults.len()]).await;
        }
    }

    async fn inject(&mut self, fault: Fault) {
        let all: Vec<usize> = (0..self.cluster.size()).collect();
        let count = self.rng.random_range(1..=all.len() / 2);
        let victims: Vec<usize> = all.sample(&mut self.rng, count).copied().collect();
        let others: Vec<usize> = all.into_iter().filter(|node| !victims.contains(node)).collect();
        // With this range, some faults are shorter than both the replica timeout and the idle connection timeout. Other
        // faults outlast these timeouts.
        let duration = Duration::from_millis(self.rng.random_range(600..2_500));
        let names: Vec<&str> = victims.iter().map(|node| self.cluster.field(*node, "id")).collect();
        self.log.push(format!("{:9.3}  {fault:?} at {names:?} for {duration:?}", self.start.elapsed().as_secs_f64()));

        match fault {
            Fault::Pause | Fault::PauseStorage => {
                let pid = |node: &usize| match fault {
                    Fault::Pause => self.pids[*node],
                    _ => self.cluster.pid(*node, "redis_pid"),
                };
                victims.iter().for_each(|node| send_signal(pid(node), Signal::STOP));
                sleep(duration).await;
                victims.iter().for_each(|node| send_signal(pid(node), Signal::CONT));
            }
            Fault::Kill => {
                for node in &victims {
                    self.cluster.kill(*node).await;
                }
                sleep(duration).await;
                for node in victims {
                    self.cluster.launch(node);
                    self.pids[node] = self.cluster.launched_pid(node);
                }
            }
            Fault::Partition | Fault::CutOutbound | Fault::CutInbound => {
                let mut rules = "add table inet cut\n".to_owned();
                rules += "add chain inet cut packets { type filter hook input priority 0; }\n";
                if fault != Fault::CutInbound {
                    rules += &self.drop_rule(&victims, &others);
                }
                if fault != Fault::CutOutbound {
                    rules += &self.drop_rule(&others, &victims);
                }
                nft(&rules);
                sleep(duration).await;
                nft("delete table inet cut\n");
            }
        }
    }

    fn drop_rule(&self, from: &[usize], to: &[usize]) -> String {
        let ports = |nodes: &[usize]| {
            let addresses =
                nodes.iter().flat_map(|node| ["quic", "gossip"].map(|kind| self.cluster.field(*node, kind)));
            addresses.map(|address| address.rsplit(':').next().unwrap()).collect::<Vec<_>>().join(",")
        };
        format!("add rule inet cut packets udp sport {{ {} }} udp dport {{ {} }} drop\n", ports(from), ports(to))
    }
}

fn network_namespace() -> io::Result<PathBuf> {
    std::fs::read_link("/proc/self/ns/net")
}

fn has_own_network() -> bool {
    std::env::var_os(PARENT_NAMESPACE).is_some_and(|parent| network_namespace().unwrap() != parent)
}

fn nft(rules: &str) {
    assert!(has_own_network(), "the packet filter may only be changed in the test's own network namespace");
    let mut nft = Command::new("nft").args(["-f", "-"]).stdin(Stdio::piped()).spawn().unwrap();
    nft.stdin.take().unwrap().write_all(rules.as_bytes()).unwrap();
    assert!(nft.wait().unwrap().success(), "nft rejected {rules}");
}

/// Runs a test of this module in a new network namespace. Returns `false` if the system does not allow that.
fn rerun_in_namespace(test: &str) -> bool {
    let (setup, script) = ("ip link set lo up && nft list ruleset", "exec \"$0\" \"$@\"");
    let Some(mut child) = unshared('n', setup, script, &std::env::current_exe().unwrap()) else { return false };
    child.args([&format!("linearizable::{test}"), "--exact", "--include-ignored", "--nocapture"]);
    let output = child.env(PARENT_NAMESPACE, network_namespace().unwrap()).output().unwrap();
    let [stdout, stderr] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    eprintln!("{stderr}");
    assert!(output.status.success() && stdout.contains(" 1 passed"), "the test failed in its namespace: {stdout}");
    true
}

/// Runs the workload under faults for `LINEARIZABLE_SECONDS`. Network faults are injected only if the test can run in
/// its own network namespace.
async fn check_cluster(test: &str, nodes: usize, storage: &str, setting: &str) {
    let on_redis = storage == "redis";
    if (on_redis && !has_redis()) || (!has_own_network() && rerun_in_namespace(test)) {
        return;
    }
    let mut faults = vec![Fault::Pause, Fault::Pause, Fault::Kill];
    faults.extend([Fault::Partition, Fault::CutOutbound, Fault::CutInbound].into_iter().filter(|_| has_own_network()));
    faults.extend(on_redis.then_some(Fault::PauseStorage));

    let arguments = format!(
        "--nodes {nodes} --storage {storage} -- --set cluster.partitions=64 \
         --set {setting}"
    );
    let mut cluster = Cluster::start(&arguments.split(' ').collect::<Vec<_>>()).await;
    let listeners = Listeners((0..nodes).map(|node| cluster.field(node, "redis").to_owned()).collect());
    let clients = [("native1", cluster.client().await), ("native2@n1", cluster.pinned(0).await)];
    if setting.ends_with("atomic=true") {
        let is_atomic = async || clients[0].1.refresh().await.is_ok_and(|view| view.is_atomic(&Namespace::default()));
        eventually("the namespace is atomic", is_atomic).await;
    }

    let default_seed = nodes as u64 + u64::from(on_redis);
    let mut seeds = StdRng::seed_from_u64(number_from_environment("LINEARIZABLE_SEED", default_seed));
    let mut rng = || StdRng::from_rng(&mut seeds);
    let options = options(Duration::from_secs(6));
    let workload = Workload::new(options, &mut rng());
    let mut redis: Vec<_> =
        (1..=REDIS_CLIENTS).map(|index| RedisClient::new(&workload, &listeners, index, rng())).collect();
    let mut native = clients.map(|(name, client)| NativeClient::new(&workload, client, name, rng()));

    let start = Instant::now();
    let deadline = start + Duration::from_secs(number_from_environment("LINEARIZABLE_SECONDS", 12));
    let pids = (0..nodes).map(|node| cluster.pid(node, "pid")).collect();
    let mut injector = Injector { cluster: &mut cluster, pids, rng: rng(), start, log: Vec::new() };
    let writes = || workload.history().tally(|command| !command.is_read());
    let extension = || if writes().definite < DEFINITE_WRITES { EXTENSION_MAX } else { Duration::ZERO };
    let finished = Cell::new(false);
    tokio::join!(
        join_all(redis.iter_mut().map(|client| drive(&finished, rng(), async || client.step().await))),
        join_all(native.iter_mut().map(|client| drive(&finished, rng(), async || client.step().await))),
        async {
            injector.run(faults, || Instant::now() >= deadline + extension()).await;
            finished.set(true);
        },
    );

    let reads = workload.history().tally(|command| command.is_read());
    let writes = writes();
    let recovered = redis[0].run_every_command().await.and(native[0].run_every_command().await);
    eprintln!("{}\nreads: {reads}\nwrites: {writes}", injector.log.join("\n"));
    let search = workload.history().check().unwrap_or_else(|report| panic!("{report}"));
    eprintln!("largest search: {search} configurations");
    recovered.unwrap();
    assert!(reads.definite_percent() >= DEFINITE_PERCENT, "too few reads succeeded");
    assert!(writes.definite >= DEFINITE_WRITES, "too few writes were completed");
    assert!(writes.definite_percent() >= DEFINITE_PERCENT, "too few writes have a definite outcome");
}

/// Makes a client take steps, with short pauses between them, until the test has finished.
async fn drive(finished: &Cell<bool>, mut rng: StdRng, mut step: impl AsyncFnMut()) {
    while !finished.get() {
        step().await;
        sleep(Duration::from_millis(rng.random_range(0..20))).await;
    }
}

#[tokio::test]
async fn three_nodes_with_eight_threads() {
    check_cluster("three_nodes_with_eight_threads", 3, "embedded", "runtime.threads=8").await;
}

#[tokio::test]
async fn atomic_namespace() {
    check_cluster("atomic_namespace", 3, "embedded", "namespaces.default.atomic=true").await;
}

#[tokio::test]
async fn five_embedded_nodes() {
    check_cluster("five_embedded_nodes", 5, "embedded", "namespaces.default.conflict=last-write-wins").await;
}

#[tokio::test]
async fn three_nodes_on_redis() {
    check_cluster("three_nodes_on_redis", 3, "redis", "namespaces.default.conflict=last-write-wins").await;
}

#[tokio::test]
async fn five_nodes_on_redis() {
    check_cluster("five_nodes_on_redis", 5, "redis", "namespaces.default.conflict=siblings").await;
}
