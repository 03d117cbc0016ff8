//! Unmodified third-party Redis clients against a cluster.

use std::process::{Command, Output, Stdio};
use std::time::Duration;

use rustix::process::Signal;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::net::TcpStream;
use tokio::process::{Child, ChildStdout};
use tokio::time::timeout;

use crate::processes::{Cluster, eventually, has_redis, output, report_skip, send_signal, stderr, unshared};
use crate::resp_client::{Connection, Reply};

/// The directory of the client scripts.
const SCRIPTS_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/resp");
/// The time within which a client must make progress after a fault.
const TIMEOUT: Duration = Duration::from_secs(90);

/// Asserts that a script succeeded. If the script's client is not installed, reports a skip and returns `false`. With
/// `DYNAMOMINI_REQUIRE_REDIS_CLIENTS=1`, a missing client fails the test instead.
fn check_script(script: &str, result: &Output) -> bool {
    const REQUIRE: &str = "DYNAMOMINI_REQUIRE_REDIS_CLIENTS";
    let printed = String::from_utf8_lossy(&result.stdout).into_owned() + &stderr(result);
    // A script exits with 77 if its library is missing. The shell exits with 127 if the interpreter is missing.
    if ![Some(77), Some(127)].contains(&result.status.code()) {
        assert!(result.status.success(), "{script}: {printed}");
        return true;
    }
    assert!(std::env::var(REQUIRE).as_deref() != Ok("1"), "{script}: {printed}");
    report_skip(&format!("{script}: {printed} ({REQUIRE}=1 makes this an error)"));
    false
}

fn redis_port(cluster: &Cluster, node: usize) -> &str {
    cluster.field(node, "redis").rsplit(':').next().unwrap()
}

/// Builds the command that runs a script against the first node.
fn script_command(cluster: &Cluster, interpreter: &str, script: &str) -> Command {
    let mut command = Command::new("sh");
    command.args(["-c", "exec \"$@\"", "sh", interpreter, &format!("{SCRIPTS_DIR}/{script}"), redis_port(cluster, 0)]);
    command
}

/// This tool rejects a cluster with one master, so it does not work in the default mode.
#[tokio::test]
async fn redis_benchmark_works_in_cluster_mode() {
    if !has_redis() {
        return;
    }
    let cluster = Cluster::start(&["--storage", "memory", "--", "--set=redis.mode=cluster"]).await;
    eventually("the node announces three masters", async || {
        let mut client = Connection::new(TcpStream::connect(cluster.field(0, "redis")).await.unwrap());
        client.call("CLUSTER NODES").await.to_string().matches("master").count() == 3
    })
    .await;
    let mut command = Command::new("redis-benchmark");
    command.args(["-p", redis_port(&cluster, 0), "-t", "set,get", "-n", "500", "-c", "10", "--cluster", "-q"]);
    let result = output(command).await;
    assert!(result.status.success(), "{}", stderr(&result));
}

#[tokio::test]
async fn third_party_clients_work() {
    // A scan visits every partition, which dominates the time of these scripts in a debug build.
    let cluster = Cluster::start(&["--storage", "memory", "--", "--cluster-partitions", "64"]).await;
    for (interpreter, script) in [
        ("bash", "session.sh"),
        ("python3", "session.py"),
        ("python3", "libraries.py"),
        ("node", "session.js"),
        ("node", "libraries.js"),
    ] {
        check_script(script, &output(script_command(&cluster, interpreter, script)).await);
    }
}

#[tokio::test]
async fn cluster_client_sees_each_key_once() {
    const SCRIPT: &str = "cluster_mode.py";
    let cluster =
        Cluster::start(&["--storage", "memory", "--", "--redis-mode", "cluster", "--cluster-partitions", "16"]).await;
    cluster.wait_until_connected().await;
    check_script(SCRIPT, &output(script_command(&cluster, "python3", SCRIPT)).await);
}

/// Each round pauses and resumes one node, and then kills and restarts another node. `CONTENTION_ROUNDS` sets the
/// number of rounds.
#[tokio::test]
async fn lock_and_rate_limiters_stay_correct_under_faults() {
    const SCRIPT: &str = "contention.py";
    let rounds: usize = std::env::var("CONTENTION_ROUNDS").map_or(1, |rounds| rounds.parse().unwrap());
    let mut cluster = Cluster::start(&[]).await;
    let mut pids = [0, 1, 2].map(|node| cluster.pid(node, "pid"));

    let mut command = tokio::process::Command::from(script_command(&cluster, "python3", SCRIPT));
    command.args([redis_port(&cluster, 1), redis_port(&cluster, 2)]);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let mut script = command.spawn().unwrap();
    let mut input = script.stdin.take().unwrap();
    let mut lines = BufReader::new(script.stdout.take().unwrap()).lines();
    // Returns false if the script has exited, in which case its exit status tells why.
    let mut makes_progress = async |phase: &str| {
        let is_running = input.write_all(b"\n").await.is_ok();
        let line = timeout(TIMEOUT, lines.next_line()).await.unwrap_or_else(|_| panic!("no progress {phase}"));
        is_running && line.unwrap().is_some()
    };

    for round in 0..rounds {
        let (paused, killed) = (round % 3, (round + 1) % 3);
        if !makes_progress("while all nodes are up").await {
            break;
        }
        send_signal(pids[paused], Signal::STOP);
        makes_progress("while a node is paused").await;
        send_signal(pids[paused], Signal::CONT);
        makes_progress("after a pause").await;

        cluster.kill(killed).await;
        makes_progress("while a node is down").await;
        cluster.launch(killed);
        pids[killed] = cluster.launched_pid(killed);
        cluster.wait_until_connected().await;
    }
    makes_progress("after a restart").await;

    drop(input);
    let result = timeout(TIMEOUT, script.wait_with_output()).await.expect("the script exits");
    if check_script(SCRIPT, &result.unwrap()) {
        eprintln!("{}", lines.next_line().await.unwrap().expect("the script prints a summary"));
    }
}

#[tokio::test]
async fn client_gets_no_wrong_reply_when_node_is_killed() {
    const SCRIPT: &str = "outage.py";
    let mut cluster = Cluster::start(&["--storage", "memory"]).await;
    let mut command = tokio::process::Command::from(script_command(&cluster, "python3", SCRIPT));
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let mut client = command.spawn().unwrap();
    let mut line = String::new();
    BufReader::new(client.stdout.as_mut().unwrap()).read_line(&mut line).await.unwrap();
    if line.trim() == "running" {
        cluster.kill(0).await;
    }
    // Closing its standard input tells the script that the node is down.
    drop(client.stdin.take());
    let result = timeout(TIMEOUT, client.wait_with_output()).await.expect("the client exits");
    check_script(SCRIPT, &result.unwrap());
}

/// A script that uses a library's Sentinel client.
struct SentinelClient {
    library: &'static str,
    process: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

/// A cluster with one Sentinel client for each library.
struct SentinelTest {
    cluster: Cluster,
    clients: Vec<SentinelClient>,
}

impl SentinelTest {
    async fn start(nodes: &str) -> Self {
        let settings = ["--redis-sentinel-name", "mymaster", "--cluster-partitions", "16"];
        let replicas = format!("namespaces.default.n={nodes}");
        let cluster = Cluster::start(&[&["--nodes", nodes, "--", "--set", &replicas][..], &settings].concat()).await;
        let mut test = Self { cluster, clients: Vec::new() };
        test.agreed_master(&[]).await;

        for (library, interpreter, script) in [
            ("redis-py", "python3", "sentinel.py"),
            ("ioredis", "node", "sentinel.js"),
            ("redis", "node", "sentinel.js"),
        ] {
            let mut command = tokio::process::Command::from(script_command(&test.cluster, interpreter, script));
            command.args((1..test.cluster.size()).map(|node| redis_port(&test.cluster, node))).env("LIBRARY", library);
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
            let mut process = command.spawn().unwrap();
            let lines = BufReader::new(process.stdout.take().unwrap()).lines();
            test.clients.push(SentinelClient { library, process, lines });
        }
        test
    }

    /// Waits until the nodes that have not failed name one of them as the master, and returns that node.
    async fn agreed_master(&self, failed: &[usize]) -> usize {
        let nodes: Vec<usize> = (0..self.cluster.size()).filter(|node| !failed.contains(node)).collect();
        let named_by = async |node: usize| {
            let mut redis = Connection::new(TcpStream::connect(self.cluster.field(node, "redis")).await.ok()?);
            redis.send(&["SENTINEL get-master-addr-by-name mymaster"]).await.ok()?;
            let Reply::Array(address) = redis.receive().await.ok()? else { return None };
            nodes.iter().copied().find(|node| address[1] == Reply::bulk(redis_port(&self.cluster, *node)))
        };
        let mut masters = Vec::new();
        eventually("the nodes agree on a master", async || {
            masters = futures_util::future::join_all(nodes.iter().map(|node| named_by(*node))).await;
            masters.iter().all(|master| master.is_some() && *master == masters[0])
        })
        .await;
        masters[0].unwrap()
    }

    /// Lets each client run a burst of commands, checks that all end up on the master, and returns the master.
    async fn burst(&mut self, phase: &str, failed: &[usize]) -> usize {
        for client in &mut self.clients {
            // If the script has exited, its status is checked below.
            drop(client.process.stdin.as_mut().unwrap().write_all(format!("{phase}\n").as_bytes()).await);
        }
        let master = self.agreed_master(failed).await;
        for mut client in std::mem::take(&mut self.clients) {
            let library = client.library;
            let next_port = async {
                // node-redis prints its own messages.
                loop {
                    if let Some(port) = client.lines.next_line().await.unwrap()?.strip_prefix("port ") {
                        return Some(port.to_owned());
                    }
                }
            };
            match timeout(TIMEOUT, next_port).await.unwrap_or_else(|_| panic!("{library} is stuck: {phase}")) {
                Some(port) => {
                    assert_eq!(port, redis_port(&self.cluster, master), "{library}: {phase}");
                    self.clients.push(client);
                }
                None => assert!(!check_script(library, &client.process.wait_with_output().await.unwrap())),
            }
        }
        master
    }
}

/// Kills the master and then the next master, and restarts both.
#[tokio::test]
async fn sentinel_clients_fail_over() {
    let mut test = SentinelTest::start("5").await;
    let mut master = test.burst("start", &[]).await;
    let mut killed = Vec::new();
    for _ in 0..2 {
        test.cluster.kill(master).await;
        killed.push(master);
        master = test.burst("kill", &killed).await;
    }

    for node in killed {
        test.cluster.launch(node);
    }
    test.agreed_master(&[]).await;
    assert_eq!(test.burst("return", &[]).await, master);
}

#[tokio::test]
async fn sentinel_clients_leave_isolated_master() {
    // The test changes the firewall, so it runs itself in a network namespace of its own.
    const INSIDE: &str = "SENTINEL_TEST_HAS_NAMESPACE";
    if std::env::var_os(INSIDE).is_none() {
        let setup = "ip link set lo up && nft add table inet cut";
        let script = "exec \"$0\" --exact redis_clients::sentinel_clients_leave_isolated_master";
        let Some(mut command) = unshared('n', setup, script, &std::env::current_exe().unwrap()) else { return };
        command.envs(std::env::vars_os()).env(INSIDE, "1").stdout(Stdio::piped());
        let result = tokio::process::Command::from(command).spawn().unwrap().wait_with_output().await.unwrap();
        let printed = String::from_utf8_lossy(&result.stdout);
        assert!(result.status.success() && printed.contains("1 passed"), "{printed}");
        return;
    }

    let nft = |rules: &str| assert!(Command::new("nft").arg(rules).status().unwrap().success());
    let mut test = SentinelTest::start("3").await;
    let isolated = test.burst("start", &[]).await;
    let ports = ["quic", "gossip"].map(|field| test.cluster.field(isolated, field).rsplit(':').next().unwrap());
    let ports = ports.join(", ");
    nft(&format!(
        "add chain inet cut input {{ type filter hook input priority 0; }}; \
         add rule inet cut input udp dport {{ {ports} }} drop; add rule inet cut input udp sport {{ {ports} }} drop"
    ));
    let master = test.burst("cut", &[isolated]).await;

    nft("delete table inet cut");
    test.agreed_master(&[]).await;
    assert_eq!(test.burst("return", &[]).await, master);
}

#[tokio::test]
async fn redis_cli_command_printed_by_dev_works() {
    if !has_redis() {
        return;
    }
    for settings in [&[][..], &["--", "--set", "redis.tls=true"]] {
        let cluster = Cluster::start(&[&["--nodes", "1", "--storage", "memory"][..], settings].concat()).await;
        let ready = cluster.events().into_iter().find(|event| event["event"] == "ready").unwrap();
        let line = format!("{} ping", ready["redis_cli"].as_str().unwrap());
        let mut command = Command::new("sh");
        command.args(["-c", &line]);
        let result = output(command).await;
        assert_eq!(String::from_utf8_lossy(&result.stdout).trim(), "PONG", "{line}: {}", stderr(&result));
    }
}

#[cfg(feature = "redis")]
#[tokio::test]
async fn redis_rs_works() {
    use ::redis::{Commands, cmd, pipe};

    let cluster = Cluster::start(&["--nodes", "1", "--storage", "memory"]).await;
    let client = ::redis::Client::open(format!("redis://{}", cluster.field(0, "redis"))).unwrap();
    let mut connection = client.get_connection().unwrap();
    let () = connection.set_ex("k", "v", 100).unwrap();
    assert_eq!(connection.get::<_, String>("k").unwrap(), "v");
    assert_eq!(connection.incr::<_, _, i64>("n", 5).unwrap(), 5);
    let replies: (String, i64) = pipe().set("k", "w").ignore().get("k").incr("n", 1).query(&mut connection).unwrap();
    assert_eq!(replies, ("w".to_owned(), 6));
    let () = connection.zadd("z", "m", 1.5).unwrap();
    assert_eq!(connection.zscore::<_, _, f64>("z", "m").unwrap(), 1.5);

    let dump: Vec<u8> = cmd("DUMP").arg("z").query(&mut connection).unwrap();
    let mut restore = |key: &str| cmd("RESTORE").arg(key).arg(0).arg(&dump).query::<String>(&mut connection);
    assert_eq!(restore("copy").unwrap(), "OK");
    assert!(restore("copy").unwrap_err().to_string().contains("already exists"));
    assert_eq!(connection.zscore::<_, _, f64>("copy", "m").unwrap(), 1.5);
}
