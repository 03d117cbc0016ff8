//! Unmodified third-party Redis clients against a cluster.

use std::process::{Command, Output, Stdio};
use std::time::Duration;

use rustix::process::Signal;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::time::timeout;

use crate::processes::{Cluster, has_redis, output, report_skip, send_signal, stderr};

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

/// Kills the master of a Sentinel client, and then the next master. The script runs one burst of commands for each line
/// of input.
#[tokio::test]
async fn sentinel_clients_fail_over() {
    for (interpreter, script) in [("python3", "sentinel.py"), ("node", "sentinel.js")] {
        let settings = ["--set", "redis.sentinel_name=mymaster", "--cluster-partitions", "16"];
        let mut cluster =
            Cluster::start(&[&["--nodes", "5", "--"][..], &settings, &["--set", "namespaces.default.n=5"]].concat())
                .await;
        cluster.wait_until_connected().await;
        let mut command = tokio::process::Command::from(script_command(&cluster, interpreter, script));
        command.args((1..5).map(|node| redis_port(&cluster, node)));
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
        let mut client = command.spawn().unwrap();
        let (mut input, mut lines) =
            (client.stdin.take().unwrap(), BufReader::new(client.stdout.take().unwrap()).lines());

        let mut bursts = 0;
        while timeout(TIMEOUT, lines.next_line()).await.expect("the client makes progress").unwrap().is_some() {
            bursts += 1;
            if bursts == 3 {
                break;
            }
            cluster.kill(bursts - 1).await;
            input.write_all(b"\n").await.unwrap();
        }
        drop(input);
        let result = timeout(TIMEOUT, client.wait_with_output()).await.expect("the client exits");
        assert!(!check_script(script, &result.unwrap()) || bursts == 3);
    }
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
