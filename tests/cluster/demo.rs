//! Tests of `dynamomini demo`.

use std::process::{Output, Stdio};
use std::time::Duration;

use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};
use tokio::time::timeout;

use crate::processes::{Cluster, has_redis, program, run, send_signal, stderr};

/// The longest wait for a line or for the exit. It exceeds the command's own timeouts, whose messages say more.
const TIMEOUT: Duration = Duration::from_secs(180);

/// A running demonstration.
struct Demo {
    child: Child,
    /// `None` once the test has closed the pipe.
    lines: Option<Lines<BufReader<ChildStdout>>>,
    dir: TempDir,
}

impl Demo {
    fn start(arguments: &[&str]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut command = Command::from(program(&["demo", "--dir", dir.path().to_str().unwrap()]));
        command.args(arguments).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
        let mut child = command.spawn().unwrap();
        let lines = Some(BufReader::new(child.stdout.take().unwrap()).lines());
        Self { child, lines, dir }
    }

    /// Returns the output up to the first line that contains `marker`, or up to the end if there is no such line.
    async fn read_until(&mut self, marker: &str) -> Vec<String> {
        let mut read = Vec::new();
        while let Some(line) = timeout(TIMEOUT, self.lines.as_mut().unwrap().next_line()).await.unwrap().unwrap() {
            let is_last = line.contains(marker);
            read.push(line);
            if is_last {
                break;
            }
        }
        read
    }

    /// Waits for the exit, and checks that no process and no file is left.
    async fn finish(self) -> Output {
        let output = timeout(TIMEOUT, self.child.wait_with_output()).await.unwrap().unwrap();
        assert_eq!(processes_using(&self.dir), Vec::<String>::new(), "{}", stderr(&output));
        assert_eq!(std::fs::read_dir(self.dir.path()).unwrap().count(), 0, "{}", stderr(&output));
        output
    }
}

/// Returns the command lines that mention a directory. Those of the nodes and the redis-servers all do.
fn processes_using(dir: &TempDir) -> Vec<String> {
    let name = dir.path().file_name().unwrap().to_str().unwrap();
    // Some entries are not processes, and a process may exit while the list is being read.
    let entries = std::fs::read_dir("/proc").unwrap().flatten();
    let command_lines = entries.filter_map(|entry| std::fs::read_to_string(entry.path().join("cmdline")).ok());
    command_lines.filter(|line| line.contains(name)).collect()
}

async fn shows_every_step(storage: &str) {
    let mut demo = Demo::start(&["--storage", storage, "--json"]);
    let lines = demo.read_until(r#""event":"done""#).await;
    let output = demo.finish().await;
    let transcript = lines.join("\n");
    assert!(output.status.success() && output.stderr.is_empty(), "{}\n{transcript}", stderr(&output));

    let events: Vec<Value> = lines.iter().map(|line| serde_json::from_str(line).unwrap()).collect();
    let all = |name: &str| events.iter().filter(|event| event["event"] == name).collect::<Vec<_>>();
    let mut names: Vec<&str> = events.iter().map(|event| event["event"].as_str().unwrap()).collect();
    names.dedup();
    let expected = "step ready step owners written keys step partition detected step written hint step refused \
        step healed delivered converged step sibling written merged step wiped compared refilled done";
    assert_eq!(names.join(" "), expected);
    assert_eq!(all("ready")[0]["storage"], storage);

    let sum = |items: &[&Value], key: &str| items.iter().map(|item| item[key].as_u64().unwrap()).sum::<u64>();
    let nodes: Vec<&Value> = all("keys")[0]["nodes"].as_array().unwrap().iter().collect();
    assert_eq!(sum(&nodes, "keys"), 3 * 1_001, "{transcript}");

    let owners = &all("owners")[0]["owners"];
    let first = owners[0].as_str().unwrap();
    let third = owners[2].as_str().unwrap();
    let siblings = all("sibling");
    assert_eq!(siblings[0]["value"], "milk, eggs");
    assert_eq!(siblings[1]["value"], "milk, bread");
    assert!(siblings[0]["text"].as_str().unwrap().contains(&format!("{{{first}:2}}")), "{transcript}");
    for entry in [format!("{first}:1"), format!("{third}:1")] {
        assert!(siblings[1]["text"].as_str().unwrap().contains(&entry), "{transcript}");
    }
    assert_eq!(all("merged")[0]["value"], "bread, eggs, milk");

    let lost = all("wiped")[0]["keys"].as_u64().unwrap();
    assert!(lost > 0 && all("refilled")[0]["keys"] == lost, "{transcript}");
    assert!(sum(&all("compared"), "records") > 0, "{transcript}");
}

#[tokio::test]
async fn shows_every_step_beside_a_dev_cluster() {
    let cluster = Cluster::start(&["--nodes", "1", "--storage", "memory"]).await;
    shows_every_step("embedded").await;
    let result = run(&["set", "key", "value", "--config", &cluster.client_config()]).await;
    assert!(result.status.success(), "{}", stderr(&result));
}

#[tokio::test]
async fn shows_every_step_with_redis() {
    if has_redis() {
        shows_every_step("redis").await;
    }
}

#[tokio::test]
async fn cleans_up_after_ctrl_c() {
    // Interrupt during the startup, and during the partition.
    for (marker, step) in [("1. Start five nodes", "step 1"), ("are now dropped", "step 3")] {
        let mut demo = Demo::start(&["--storage", if has_redis() { "redis" } else { "embedded" }]);
        demo.read_until(marker).await;
        send_signal(demo.child.id().unwrap(), Signal::INT);
        let output = demo.finish().await;
        let message = stderr(&output);
        assert_eq!(output.status.code(), Some(1), "{message}");
        assert!(message.contains(step) && message.contains("interrupted"), "{message}");
    }
}

#[tokio::test]
async fn cleans_up_after_closed_pipe() {
    let mut demo = Demo::start(&[]);
    demo.read_until("are serving").await;
    // The command itself and its five nodes.
    assert_eq!(processes_using(&demo.dir).len(), 6);
    demo.lines = None;
    let output = demo.finish().await;
    assert!(output.status.success() && output.stderr.is_empty(), "{}", stderr(&output));
}

#[tokio::test]
async fn fails_and_cleans_up_when_a_node_dies() {
    let mut demo = Demo::start(&["--json"]);
    let lines = demo.read_until(r#""event":"ready""#).await;
    let ready: Value = serde_json::from_str(lines.last().unwrap()).unwrap();
    send_signal(u32::try_from(ready["nodes"][1]["pid"].as_u64().unwrap()).unwrap(), Signal::KILL);
    let output = demo.finish().await;
    assert_eq!(output.status.code(), Some(1), "{}", stderr(&output));
    let failure: Value = serde_json::from_slice(&output.stderr).unwrap();
    let message = failure["error"]["message"].as_str().unwrap();
    assert!(message.contains("did not complete: the node of n2 exited unexpectedly: signal 9"), "{message}");
}

#[tokio::test]
async fn rejects_missing_directory() {
    let dir = tempfile::tempdir().unwrap();
    let result = run(&["demo", "--dir", dir.path().join("missing").to_str().unwrap()]).await;
    assert_eq!(result.status.code(), Some(1));
    assert!(stderr(&result).contains("choose another with --dir"), "{}", stderr(&result));
}
