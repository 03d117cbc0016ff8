//! Watches on real processes: the last value of a key is never missed, even when nodes or the watcher restart.

use std::collections::BTreeMap;
use std::process::Stdio;

use bytes::Bytes;
use dynamomini::client::{Client, Resume, SetOptions, Watch, WatchOptions};
use dynamomini::types::Consistency;
use rustix::process::Signal;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, ChildStdout};
use tokio::time::timeout;

use crate::processes::{Cluster, has_redis, program, run, send_signal, stderr};

const TIMEOUT: std::time::Duration = std::time::Duration::from_secs(60);
const FEW_PARTITIONS: [&str; 3] = ["--", "--set", "cluster.partitions=16"];

/// The latest value of each key, or `None` if it was deleted.
type ValuesByKey = BTreeMap<String, Option<String>>;

/// Sets or removes a key, and records the value.
async fn write(client: &Client, written: &mut ValuesByKey, key: usize, value: Option<usize>) {
    let (key, value) = (format!("users/{key}"), value.map(|value| value.to_string()));
    match &value {
        Some(value) => drop(client.set(key.clone(), value.clone()).await.unwrap()),
        None => drop(client.remove(key.clone()).await.unwrap()),
    }
    written.insert(key, value);
}

/// Consumes changes until the watch has reported the current value of every key. Returns the resume token.
async fn catch_up(client: &Client, watch: &mut Watch, reported: &mut ValuesByKey, written: &ValuesByKey) -> Resume {
    // A watch can only report what the cluster holds, so skip keys whose stored value differs from the written one.
    // Other tests check that writes are not lost.
    let mut expected = ValuesByKey::new();
    for (key, value) in written {
        let found = client.get(key.clone()).await.unwrap().value().unwrap();
        if found.as_deref() == value.as_deref().map(str::as_bytes) {
            expected.insert(key.clone(), value.clone());
        } else {
            eprintln!("{key} was written as {value:?}, and is {found:?}");
        }
    }
    assert!(expected.len() * 10 > written.len() * 9);

    let catching_up = async {
        loop {
            if expected.iter().all(|(key, value)| reported.get(key) == Some(value)) {
                return watch.resume().unwrap();
            }
            let change = watch.next().await.unwrap().unwrap();
            let text = |bytes: &Bytes| String::from_utf8(bytes.to_vec()).unwrap();
            reported.insert(text(&change.key), change.found.value().unwrap().as_ref().map(text));
        }
    };
    match timeout(TIMEOUT, catching_up).await {
        Ok(resume) => resume,
        Err(_) => {
            let missing = expected.iter().find(|(key, value)| reported.get(*key) != Some(value));
            panic!("expected {missing:?}, but the watch reported {:?}", missing.map(|(key, _)| reported.get(key)));
        }
    }
}

/// Writes keys while each node in turn is killed and restarted. Some writes happen while no watch is active.
async fn watch_through_restarts(mut cluster: Cluster) {
    let client = cluster.client().await;
    let (mut expected, mut reported) = (ValuesByKey::new(), ValuesByKey::new());
    // An owner that receives a write only after the watch has begun may report it.
    client.set_with("users/old", "before", SetOptions::default().w(Consistency::All)).await.unwrap();

    let mut watch = client.watch("users/", WatchOptions::default());
    watch.begin().await.unwrap();
    client.set("others/1", "x").await.unwrap();
    for key in 0..60 {
        write(&client, &mut expected, key, Some(key)).await;
    }
    let mut resume = catch_up(&client, &mut watch, &mut reported, &expected).await;
    assert!(!reported.contains_key("users/old"), "a value from before the watch was reported");

    for node in 0..cluster.size() {
        for key in 0..30 {
            write(&client, &mut expected, key, Some(1_000 * (node + 1) + key)).await;
        }
        cluster.kill(node).await;
        for key in 20..60 {
            let value = (key % 3 > 0).then_some(2_000 * (node + 1) + key);
            write(&client, &mut expected, key, value).await;
        }
        catch_up(&client, &mut watch, &mut reported, &expected).await;

        // Restart the watch too, from an older resume token. It must repeat the changes since that token, and report
        // the changes made while it was stopped.
        drop(watch);
        for key in 50..70 {
            write(&client, &mut expected, key, (key % 2 > 0).then_some(3_000 * (node + 1) + key)).await;
        }
        cluster.launch(node);
        let options = WatchOptions { resume: Some(resume.to_string().parse().unwrap()), ..WatchOptions::default() };
        watch = client.watch("users/", options);
        resume = catch_up(&client, &mut watch, &mut reported, &expected).await;
        cluster.wait_until_connected().await;
    }

    // Repairs between nodes must not cause old values to be reported.
    catch_up(&client, &mut watch, &mut reported, &expected).await;
    assert!(!reported.contains_key("users/old"), "a value from before the watch was reported after a restart");
    assert!(!reported.contains_key("others/1"), "a key without the prefix was reported");
    client.close().await;
    assert!(watch.next().await.unwrap().is_none(), "closing the client must end the watch");
}

#[tokio::test]
async fn last_values_are_reported_across_restarts() {
    watch_through_restarts(Cluster::start(&FEW_PARTITIONS).await).await;
}

#[tokio::test]
async fn last_values_are_reported_on_redis() {
    if has_redis() {
        watch_through_restarts(Cluster::start(&[&["--storage", "redis"], &FEW_PARTITIONS[..]].concat()).await).await;
    }
}

/// A running `dynamomini watch` command.
struct WatchCommand {
    child: Child,
    lines: tokio::io::Lines<BufReader<ChildStdout>>,
}

impl WatchCommand {
    fn start(config: &str, arguments: &[&str]) -> Self {
        let mut command = program(&[&["watch", "--config", config], arguments].concat());
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = tokio::process::Command::from(command).kill_on_drop(true).spawn().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        Self { child, lines }
    }

    async fn line(&mut self) -> String {
        timeout(TIMEOUT, self.lines.next_line()).await.unwrap().unwrap().expect("the command has exited")
    }

    /// Waits for a line, skipping changes that are reported again after a resume.
    async fn wait_for_line(&mut self, expected: &str) {
        while self.line().await != expected {}
    }

    async fn object(&mut self) -> Value {
        serde_json::from_str(&self.line().await).unwrap()
    }

    /// Sends SIGINT and returns the standard error.
    async fn interrupt(self) -> String {
        send_signal(self.child.id().unwrap(), Signal::INT);
        let result = timeout(TIMEOUT, self.child.wait_with_output()).await.unwrap().unwrap();
        assert!(result.status.success());
        stderr(&result)
    }
}

#[tokio::test]
async fn command_prints_changes_and_resumes() {
    let cluster = Cluster::start(&FEW_PARTITIONS).await;
    let (client, config) = (cluster.client().await, cluster.client_config());
    let state = cluster.dir().join("state");
    let state = state.to_str().unwrap();

    let mut watcher = WatchCommand::start(&config, &["users/", "--json", "--values"]);
    let first = watcher.object().await;
    assert!(first["resume"].is_string() && first["key"].is_null(), "{first}");
    client.set("users/1", "ann").await.unwrap();
    let set = watcher.object().await;
    assert_eq!(
        (&set["key"], &set["found"], &set["siblings"][0]["value"]),
        (&"users/1".into(), &true.into(), &"ann".into())
    );
    client.remove("users/1").await.unwrap();
    // Delivery is at least once, so the set may be reported again before the delete.
    let mut deleted = watcher.object().await;
    while deleted["siblings"][0]["value"] == "ann" {
        deleted = watcher.object().await;
    }
    assert_eq!((&deleted["key"], &deleted["found"]), (&"users/1".into(), &false.into()));
    assert_eq!(watcher.interrupt().await, "");

    client.set("users/2", "bob").await.unwrap();
    let from = ["users/", "--from", deleted["resume"].as_str().unwrap()];
    let mut watcher = WatchCommand::start(&config, &from);
    watcher.wait_for_line("set\tusers/2").await;
    assert!(watcher.interrupt().await.contains("--from "));

    // With a state file, the first run starts at the current time and later runs resume.
    let with_state = ["users/", "--state", state, "--values"];
    let watcher = WatchCommand::start(&config, &with_state);
    crate::processes::eventually("the watch has begun", async || std::fs::exists(state).unwrap()).await;
    watcher.interrupt().await;
    client.set("users/3", "cid").await.unwrap();
    let mut watcher = WatchCommand::start(&config, &with_state);
    watcher.wait_for_line("set\tusers/3\tcid").await;
    let concurrent = run(&["watch", "--config", &config, "users/", "--state", state]).await;
    assert!(stderr(&concurrent).contains("another watch is using"), "{}", stderr(&concurrent));
    watcher.interrupt().await;
    let other_prefix = run(&["watch", "--config", &config, "carts/", "--state", state]).await;
    assert!(stderr(&other_prefix).contains("another namespace or prefix"), "{}", stderr(&other_prefix));

    let mut watcher = WatchCommand::start(&config, &["users/3", "--current", "--values"]);
    for line in ["loading", "set\tusers/3\tcid", "loaded"] {
        assert_eq!(watcher.line().await, line);
    }
    watcher.interrupt().await;

    let rejected = run(&["watch", "--config", &config, "--from", "junk"]).await;
    assert!(rejected.status.code() == Some(2) && stderr(&rejected).contains("resume token"));
    let rejected = run(&["watch", "--config", &config, "--node", "n1"]).await;
    assert!(stderr(&rejected).contains("must poll all nodes"), "{}", stderr(&rejected));
    client.close().await;
}
