//! End-to-end tests of the `netlab` binary: impairments, partitions, address changes under load, and cleanup.
//!
//! They need root, and print a SKIPPED banner without it. Tolerances for rates are statistical, and those for latencies
//! allow for a busy machine.
#![allow(clippy::disallowed_methods, clippy::unwrap_used, missing_docs)]

#[path = "../../../tests/support/cargo.rs"]
mod cargo;

use std::io::{self, BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns a `netlab` command for the lab under `dir`.
fn netlab(dir: &Path, arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_netlab"));
    command.arg("--dir").arg(dir.join("lab")).args(arguments).current_dir(dir);
    command
}

fn run_successfully(mut command: Command) -> Output {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    output
}

fn netlab_output(dir: &Path, arguments: &[&str]) -> String {
    String::from_utf8(run_successfully(netlab(dir, arguments)).stdout).unwrap()
}

/// Builds `dynamomini` into the directory where `netlab` looks for it, because Cargo does not build other packages'
/// binaries for a test. The command also builds an example, because Cargo then enables the same dependency features as
/// it does for tests. With different features, a full test run would have to rebuild the dependencies.
static PROGRAM: LazyLock<()> = LazyLock::new(|| {
    // tests/run has built the program already, and Cargo would wait for its builds in the background.
    if std::env::var_os("NETLAB_PREBUILT").is_some() {
        return;
    }
    let executable = std::env::current_exe().unwrap();
    let profile = match executable.ancestors().nth(2).unwrap().file_name().unwrap().to_str().unwrap() {
        "debug" => "dev",
        named => named,
    };
    let targets = ["--bin", "dynamomini", "--example", "quickstart"];
    let build = ["build", "--locked", "--quiet", "--workspace", "--all-features", "--profile", profile];
    cargo::cargo(&[&build[..], &targets].concat());
});

/// Returns whether a lab can be created on this machine.
fn can_create_lab() -> bool {
    LazyLock::force(&PROGRAM);
    let dir = tempfile::tempdir().unwrap();
    let mut command = netlab(dir.path(), &["gauge", "none", "--packets", "1", "--rate", "100", "--links", "emulator"]);
    let output = command.output().unwrap();
    if !output.status.success() {
        let reason = String::from_utf8_lossy(&output.stderr);
        // Write to standard error directly. The test harness would capture `eprintln!`, and discard the output because
        // the test passes.
        let banner = format!("########## SKIPPED: a lab cannot be created here: {} ##########\n", reason.trim());
        io::stderr().write_all(banner.as_bytes()).unwrap();
    }
    output.status.success()
}

/// A lab that runs until it is dropped.
struct RunningLab {
    process: Child,
    dir: tempfile::TempDir,
}

impl RunningLab {
    fn new(arguments: &[&str]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let process = Self::start(dir.path(), arguments);
        Self { process, dir }
    }

    /// Starts a lab and waits until it is ready.
    fn start(dir: &Path, arguments: &[&str]) -> Child {
        let mut command = netlab(dir, &[&["up"], arguments].concat());
        let mut process = command.stdout(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(process.stdout.take().unwrap()).lines().map_while(Result::ok);
        assert!(lines.any(|line| line.starts_with("ready")), "{command:?} did not start");
        process
    }

    fn run(&self, arguments: &str) -> String {
        netlab_output(self.dir.path(), &arguments.split(' ').collect::<Vec<_>>())
    }
}

impl Drop for RunningLab {
    fn drop(&mut self) {
        drop(netlab(self.dir.path(), &["down"]).output());
        drop(self.process.wait());
    }
}

fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    let began = Instant::now();
    while !condition() {
        assert!(began.elapsed() < TIMEOUT, "timed out waiting until {description}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

#[test]
fn links_match_their_parameters() {
    if !can_create_lab() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let cases = ["delay 20ms", "loss 10%", "delay 5ms loss 30% duplicate 10%"];
    let arguments =
        [&["gauge", "--json", "--packets", "1500", "--rate", "750", "--links", "emulator"], &cases[..]].concat();
    let output = netlab_output(dir.path(), &arguments);
    let lines = output.lines().filter(|line| line.starts_with('{'));
    let results: Vec<serde_json::Value> = lines.map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!(results.len(), cases.len(), "{output}");
    assert!(
        results.iter().all(|case| case["unmodelled"] == 0),
        "the machine is too busy for a valid measurement: {output}"
    );
    let field = |case: usize, name: &str| results[case][name].as_f64().unwrap();
    assert!((20.0..26.0).contains(&field(0, "p50")) && field(0, "lost") == 0.0, "{output}");
    // The tolerance is five standard deviations for 1,500 samples.
    assert!((field(1, "lost") - 0.1).abs() < 0.039, "{output}");
    // The expected loss is below 30%, because 10% of the packets are duplicated, and a single surviving copy counts as
    // delivered.
    assert!((field(2, "lost") - 0.3 * (1.0 - 0.1 * 0.7)).abs() < 0.06, "{output}");
    assert!((5.0..9.0).contains(&field(2, "p50")) && field(2, "doubled") > 0.02, "{output}");
    assert!(!dir.path().join("lab").exists(), "the lab directory was not removed");
}

#[test]
fn partitions_cut_links_and_heal() {
    if !can_create_lab() {
        return;
    }
    let lab = RunningLab::new(&["5", "--bare", "--links", "emulator", "--apply", "delay 2ms"]);
    let all = "11111\n".repeat(5);
    assert_eq!(lab.run("matrix"), all);
    assert_eq!(lab.run("partition ring"), "ok\n");
    assert_eq!(lab.run("matrix"), "11001\n11100\n01110\n00111\n10011\n");
    assert_eq!(lab.run("partition n1,n2"), "ok\n");
    assert_eq!(lab.run("matrix"), "11000\n11000\n00111\n00111\n00111\n");
    lab.run("heal");
    lab.run("cut n2 n1");
    // Rows are receivers and columns are senders.
    assert_eq!(lab.run("matrix"), "10111\n11111\n11111\n11111\n11111\n");
    assert!(lab.run("show").contains("n2 > n1: cut"));
    lab.run("heal");
    lab.run("move n3");
    assert_eq!(lab.run("matrix"), all);
    assert!(lab.run("report").ends_with("link model: 0\n"), "{}", lab.run("report"));
    let rejected = netlab(lab.dir.path(), &["link", "n1", "n2", "loss", "1%", "2%"]).output().unwrap();
    assert!(!rejected.status.success() && String::from_utf8_lossy(&rejected.stderr).contains("correlated"));
}

#[test]
fn killed_lab_leaves_no_process_and_its_directory_is_reused() {
    if !can_create_lab() {
        return;
    }
    let mut lab = RunningLab::new(&["2", "--links", "emulator", "--storage", "memory"]);
    let dir = lab.dir.path().join("lab");
    let lock = std::fs::read_to_string(dir.join("lock")).unwrap();
    let inner = lock.split_whitespace().nth(1).unwrap().to_owned();
    // A second lab cannot use the same directory.
    let second = netlab(lab.dir.path(), &["up", "2", "--bare"]).output().unwrap();
    assert!(String::from_utf8_lossy(&second.stderr).contains("a lab is already running in"));
    lab.process.kill().unwrap();
    lab.process.wait().unwrap();
    wait_until("the namespaces are gone", || !Path::new(&format!("/proc/{inner}")).exists());
    let lab_processes = || {
        let processes = std::fs::read_dir("/proc").unwrap().filter_map(Result::ok);
        let lines = processes.filter_map(|entry| std::fs::read(entry.path().join("cmdline")).ok());
        lines.filter(|line| String::from_utf8_lossy(line).contains(&dir.display().to_string())).count()
    };
    wait_until("no process is left", || lab_processes() == 0);
    assert!(dir.exists());
    lab.process = RunningLab::start(lab.dir.path(), &["2", "--bare", "--links", "emulator"]);
    assert_eq!(lab.run("matrix"), "11\n11\n");
    run_successfully(netlab(lab.dir.path(), &["down"]));
    assert!(!dir.exists());
}

#[test]
fn node_that_has_exited_can_be_started() {
    if !can_create_lab() {
        return;
    }
    let lab = RunningLab::new(&["2", "--links", "emulator"]);
    let start = || netlab(lab.dir.path(), &["start", "n2"]).output().unwrap();
    assert!(String::from_utf8_lossy(&start().stderr).contains("n2 is already running"));

    let pid = std::fs::read_to_string(lab.dir.path().join("lab/n2/lock")).unwrap();
    netlab_output(lab.dir.path(), &["exec", "n2", "kill", "-INT", pid.trim()]);
    wait_until("the node has exited and is started again", || start().status.success());
}

#[test]
fn address_change_under_load_fails_no_request() {
    if !can_create_lab() {
        return;
    }
    let lab = RunningLab::new(&["3", "--links", "emulator", "--storage", "memory", "--apply", "delay 5ms"]);
    lab.run("exec n1 dynamomini bench load --keys 500 --value-size 100");
    let arguments =
        "exec n1 dynamomini bench --mix mixed --keys 500 --value-size 100 --rate 100/s --duration 10s --json";
    let mut command = netlab(lab.dir.path(), &arguments.split(' ').collect::<Vec<_>>());
    let load = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    // The benchmark prints no progress that the test could wait for. Sleep until the benchmark is about halfway
    // through.
    std::thread::sleep(Duration::from_secs(4));
    lab.run("move n2");
    let output = load.wait_with_output().unwrap();
    let report: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!((&report["errors"], &report["not_begun"]), (&0.into(), &0.into()), "{report}");
    assert!(report["all"]["operations"].as_u64().unwrap() > 500, "{report}");
    wait_until("membership converges", || {
        ["n1", "n2", "n3"].iter().all(|node| {
            let arguments = format!("exec n1 dynamomini status --json --node {node}");
            let mut command = netlab(lab.dir.path(), &arguments.split(' ').collect::<Vec<_>>());
            command.output().is_ok_and(|output| String::from_utf8_lossy(&output.stdout).contains("3/3 alive"))
        })
    });
}

#[test]
fn sweep_names_tcp_and_writes_its_files() {
    if !can_create_lab() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let arguments =
        "sweep --what redis --losses 1 --rtt 10 --seconds 1 --rate 20 --storage memory --burst 5 --jitter 1";
    let output = netlab_output(dir.path(), &arguments.split(' ').collect::<Vec<_>>());
    assert!(output.contains("| Redis SET and WAIT 1 (TCP "), "{output}");
    let read = |name: &str| std::fs::read_to_string(dir.path().join("netem-results").join(name)).unwrap();
    let report: serde_json::Value = serde_json::from_str(&read("sweep.json")).unwrap();
    assert!(report["points"][0]["p50_ms"].as_f64().unwrap() >= 8.0, "{report}");
    assert!(output.contains("in bursts of 5 ms, with a jitter of 1 ms"), "{output}");
    assert!(read("sweep.svg").contains("<polyline"));
}

#[test]
fn client_host_has_its_own_links() {
    if !can_create_lab() {
        return;
    }
    let lab = RunningLab::new(&["2", "--client", "--links", "emulator", "--storage", "memory"]);
    lab.run("partition halves");
    assert_eq!(lab.run("matrix"), "101\n011\n111\n");
    lab.run("heal");

    // The upload arrives only if the marked packets have valid checksums.
    lab.run("link client all one-way delay 5ms rate 2mbit codel ecn");
    std::fs::write(lab.dir.path().join("value"), vec![7; 300_000]).unwrap();
    lab.run("exec client dynamomini set key --file value --timeout 60s");
    let report: serde_json::Value = serde_json::from_str(&lab.run("report --json")).unwrap();
    let links = report["emulator"]["ways"].as_array().unwrap();
    assert!(links.iter().any(|link| link["from"] == 2 && link["counts"]["marked"] != 0), "{report}");
    assert!(lab.run("report").contains("marked by CoDel"));
    assert!(lab.run("show").contains("client > n1: delay 5ms"));
}

#[test]
fn redis_of_a_node_is_killed_and_started() {
    if !can_create_lab() {
        return;
    }
    let lab = RunningLab::new(&["2", "--links", "emulator", "--storage", "redis"]);
    let succeeds = |arguments: &str| {
        netlab(lab.dir.path(), &arguments.split(' ').collect::<Vec<_>>()).output().unwrap().status.success()
    };
    assert!(!succeeds("start-redis n2"));
    lab.run("kill-redis n2");
    assert!(!succeeds("exec n2 redis-cli ping") && succeeds("exec n1 redis-cli ping"));
    assert!(!succeeds("kill-redis n2") && !succeeds("start n2"), "only the Redis server has stopped");

    lab.run("start-redis n2");
    wait_until("the node uses its Redis server again", || succeeds("exec n1 dynamomini set key value -w all"));
}
