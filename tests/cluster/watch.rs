//! Watching keys of real processes: no last value is missed, whatever becomes of nodes and of whoever watches.

use std::collections::BTreeMap;
use std::process::Stdio;

use bytes::Bytes;
use dynamomini::client::{Client, Resume, Watch, WatchOptions};
use rustix::process::Signal;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, ChildStdout};
use tokio::time::timeout;

use crate::processes::{Cluster, stderr, has_redis, program, run, send_signal};

const PATIENCE: std::time::Duration = std::time::Duration::from_secs(60);
const FEW: [&str; 3] = ["--", "--set", "cluster.partitions=16"];

/// The last that was told of each key: its value, or none.
type ValuesByKey = BTreeMap<String, Option<String>>;

/// A value of a key that is unlike all others.
async fn write(client: &Client, told: &mut ValuesByKey, key: usize, value: Option<usize>) {
    let (key, value) = (format!("users/{key}"), value.map(|value| value.to_string()));
    match &value {
        Some(value) => drop(client.set(key.clone(), value.clone()).await.unwrap()),
        None => drop(client.remove(key.clone()).await.unwrap()),
    }
    told.insert(key, value);
}

/// Takes changes until the last ones of all keys were what is there.
async fn until(client: &Client, watch: &mut Watch, told: &mut ValuesByKey, written: &ValuesByKey) -> Resume {
    // Whether the cluster holds what was written is for other tests: nobody can be told of what it does not.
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

    let all = async {
        loop {
            if expected.iter().all(|(key, value)| told.get(key) == Some(value)) {
                return watch.resume().unwrap();
            }
            let change = watch.next().await.unwrap().unwrap();
            let text = |bytes: &Bytes| String::from_utf8(bytes.to_vec()).unwrap();
            told.insert(text(&change.key), change.found.value().unwrap().as_ref().map(text));
        }
    };
    match timeout(PATIENCE, all).await {
        Ok(resume) => resume,
        Err(_) => {
            let missing = expected.iter().find(|(key, value)| told.get(*key) != Some(value));
            panic!("not told: {missing:?}, but {:?}", missing.map(|(key, _)| told.get(key)));
        }
    }
}

/// Changes through all nodes, while each of them is killed and comes back; a part of them while nobody watches.
async fn nothing_is_missed(mut cluster: Cluster) {
    let client = cluster.client().await;
    let (mut expected, mut told) = (ValuesByKey::new(), ValuesByKey::new());
    client.set("users/old", "before").await.unwrap();
    client.set("others/1", "x").await.unwrap();

    let mut watch = client.watch("users/", WatchOptions::default());
    watch.begin().await.unwrap();
    for key in 0..60 {
        write(&client, &mut expected, key, Some(key)).await;
    }
    let mut resume = until(&client, &mut watch, &mut told, &expected).await;
    assert!(!told.contains_key("users/old"), "it was there before");

    for node in 0..cluster.size() {
        for key in 0..30 {
            write(&client, &mut expected, key, Some(1_000 * (node + 1) + key)).await;
        }
        cluster.kill(node).await;
        for key in 20..60 {
            let value = (key % 3 > 0).then_some(2_000 * (node + 1) + key);
            write(&client, &mut expected, key, value).await;
        }
        until(&client, &mut watch, &mut told, &expected).await;

        // Whoever watches ends, too. What it had not dealt with comes again, and what it has missed.
        drop(watch);
        for key in 50..70 {
            write(&client, &mut expected, key, (key % 2 > 0).then_some(3_000 * (node + 1) + key)).await;
        }
        cluster.launch(node);
        let options = WatchOptions { resume: Some(resume.to_string().parse().unwrap()), ..WatchOptions::default() };
        watch = client.watch("users/", options);
        resume = until(&client, &mut watch, &mut told, &expected).await;
        cluster.wait_until_connected().await;
    }

    // What was told before is not told again, though nodes have brought each other what they missed.
    until(&client, &mut watch, &mut told, &expected).await;
    assert!(!told.contains_key("users/old") && !told.contains_key("others/1"));
    client.close().await;
    assert!(watch.next().await.unwrap().is_none(), "a closed client watches no more");
}

#[tokio::test]
async fn no_last_value_is_missed_while_nodes_and_watches_end_and_go_on() {
    nothing_is_missed(Cluster::start(&FEW).await).await;
}

#[tokio::test]
async fn no_last_value_is_missed_with_redis_as_storage() {
    if has_redis() {
        nothing_is_missed(Cluster::start(&[&["--storage", "redis"], &FEW[..]].concat()).await).await;
    }
}

/// `dynamomini watch` under way.
struct Printed {
    child: Child,
    lines: tokio::io::Lines<BufReader<ChildStdout>>,
}

impl Printed {
    fn start(config: &str, words: &[&str]) -> Self {
        let mut command = program(&[&["watch", "--config", config], words].concat());
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = tokio::process::Command::from(command).kill_on_drop(true).spawn().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        Self { child, lines }
    }

    async fn line(&mut self) -> String {
        timeout(PATIENCE, self.lines.next_line()).await.unwrap().unwrap().expect("it has ended")
    }

    /// Waits for a line; what was told last before may come again.
    async fn until(&mut self, expected: &str) {
        while self.line().await != expected {}
    }

    async fn object(&mut self) -> Value {
        serde_json::from_str(&self.line().await).unwrap()
    }

    /// Ends it as ^C does. What it says.
    async fn interrupt(self) -> String {
        send_signal(self.child.id().unwrap(), Signal::INT);
        let done = timeout(PATIENCE, self.child.wait_with_output()).await.unwrap().unwrap();
        assert!(done.status.success());
        stderr(&done)
    }
}

#[tokio::test]
async fn the_command_prints_changes_as_they_come_and_goes_on_where_it_was() {
    let cluster = Cluster::start(&FEW).await;
    let (client, config) = (cluster.client().await, cluster.client_config());
    let state = cluster.dir().join("state");
    let state = state.to_str().unwrap();

    let mut printed = Printed::start(&config, &["users/", "--json", "--values"]);
    let begun = printed.object().await;
    assert!(begun["resume"].is_string() && begun["key"].is_null(), "{begun}");
    client.set("users/1", "ann").await.unwrap();
    let set = printed.object().await;
    assert_eq!(
        (&set["key"], &set["found"], &set["siblings"][0]["value"]),
        (&"users/1".into(), &true.into(), &"ann".into())
    );
    client.remove("users/1").await.unwrap();
    let gone = printed.object().await;
    assert_eq!((&gone["key"], &gone["found"]), (&"users/1".into(), &false.into()));
    assert_eq!(printed.interrupt().await, "");

    client.set("users/2", "bob").await.unwrap();
    let from = ["users/", "--from", gone["resume"].as_str().unwrap()];
    let mut printed = Printed::start(&config, &from);
    printed.until("set\tusers/2").await;
    assert!(printed.interrupt().await.contains("--from "));

    // The first time it begins now, and from then on where it was.
    let keeping = ["users/", "--state", state, "--values"];
    let printed = Printed::start(&config, &keeping);
    crate::processes::eventually("the watch has begun", async || std::fs::exists(state).unwrap()).await;
    printed.interrupt().await;
    client.set("users/3", "cid").await.unwrap();
    let mut printed = Printed::start(&config, &keeping);
    printed.until("set\tusers/3\tcid").await;
    printed.interrupt().await;

    let refused = run(&["watch", "--config", &config, "--from", "junk"]).await;
    assert!(refused.status.code() == Some(2) && stderr(&refused).contains("place to resume from"));
    let refused = run(&["watch", "--config", &config, "--node", "n1"]).await;
    assert!(stderr(&refused).contains("asks all nodes"), "{}", stderr(&refused));
    client.close().await;
}
