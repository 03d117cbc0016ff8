//! What scripts read: every key of what `--json` prints, with its kind of value, exit statuses, HTTP routes and
//! metrics.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Stdio;

use rustix::process::Signal;
use serde_json::Value;

use crate::lists;
use crate::processes::{Cluster, PROGRAM, eventually, program, send_signal};
use crate::released::run;

/// What is asked, in this order; `DIR` stands for the cluster's folder, `TASK` for its latest task, and what follows
/// `<<` is typed in.
const ASKED: &[&str] = &[
    "put k v --json",
    "put k w --json --node n2",
    "put locked v --if-absent --json",
    "put locked v --if-absent --json -r 1",
    "put gone v --ttl 1h --json",
    "put --batch - --json << {\"key\": \"a\", \"value\": \"1\"}\n{\"key\": \"b\", \"value\": \"2\"}\n",
    "get k --json",
    "get k locked --json",
    "get absent --json",
    "get absent",
    "get locked --context",
    "delete locked --json",
    "scan --json",
    "set plain v --json",
    "set plain w --explain --json",
    "set plain x --if-absent --json",
    "set --batch - --json << {\"key\": \"c\", \"value\": \"3\"}\n",
    "get plain --explain --json",
    "key inspect plain --json",
    "backup create DIR/backups --json",
    "backup list DIR/backups --json",
    "backup verify DIR/backups --json",
    "backup restore DIR/backups --json",
    "export DIR/export.jsonl --prefix plain --json",
    "export - --prefix plain --json",
    "import DIR/export.jsonl --json",
    "status --json",
    "members --json",
    "top --json --count 2 --interval 200ms",
    "ring --json",
    "ring k --json",
    "log-level --json",
    "log-level info --json",
    "cluster show --json",
    "cluster keys list --json",
    "cluster keys add --json",
    "cluster plan leave n3 --json",
    "cluster plan split --json",
    "cluster split --yes --wait --json",
    "tasks list --json",
    "tasks show TASK --json",
    "tasks wait TASK --json",
    "repair --wait --json",
    "hints --wait --json",
    "bench load --keys 100 --json",
    "bench check --keys 100 --json",
    "bench --duration 300ms --warmup 0s --keys 100 --json",
    "config check --skip-ports --config DIR/n1/node.toml --json",
    "config show --config DIR/n1/node.toml --json",
    "config keys --json",
    "config check-client --json",
    "config show-client --json",
    "certs --dir DIR/other init --name other --json",
    "certs --dir DIR/other node n1 --host localhost --json",
    "certs --dir DIR/other client web --all --json",
    "certs --dir DIR/other admin alice --json",
    "certs show DIR/other/n1.crt --json",
    "certs --dir DIR/other request node n2 --host localhost --json",
    "certs --dir DIR/other sign DIR/other/n2.csr --json",
    "certs --dir DIR/other renew DIR/other/n1.crt --json",
    "completions bash",
    "put k v --nonsense",
    "put k v --timeout nonsense --json",
    "get k --node n9 --json",
    "certs --dir DIR/other node - --json",
];
/// The same, once n3 has been killed and a write has missed it.
const ASKED_OF_TWO: &[&str] = &[
    "put k x --json -w all --strict --timeout 1s",
    "put k y",
    "hints --json",
    "status --json",
    "members --json",
    "ring k --json",
    "doctor --json",
];
const ROUTES: &[&str] =
    &["/", "/cluster", "/health", "/metrics", "/health/live", "/health/ready", "/status", "/log", "/nothing"];

/// What a value has: a line for each key with its kind of value.
fn keys(value: &Value, at: &str, found: &mut BTreeSet<String>) {
    let kind = match value {
        Value::Null => "null",
        Value::Bool(_) => "bool",
        Value::Number(_) => "number",
        Value::String(_) => "text",
        Value::Array(_) => "list",
        Value::Object(_) => "object",
    };
    found.insert(format!("{at}: {kind}"));
    if !lists::recording() {
        // What is null at one time has a value at others.
        found.insert(format!("{at}: null"));
        let others = ["bool", "number", "text", "list", "object"].iter().filter(|_| value.is_null());
        found.extend(others.map(|kind| format!("{at}: {kind}")));
    }
    match value {
        Value::Array(values) => values.iter().for_each(|value| keys(value, &format!("{at}[]"), found)),
        Value::Object(fields) => fields.iter().for_each(|(name, value)| keys(value, &format!("{at}.{name}"), found)),
        _ => {}
    }
}

/// The latest of the cluster's tasks.
fn task(cluster: &Cluster) -> String {
    let listed = program(&["tasks", "list", "--json", "--config", &cluster.client_config()]).output().unwrap();
    let listed: Value = serde_json::from_slice(&listed.stdout).unwrap();
    listed["tasks"].as_array().unwrap().last().unwrap()["id"].as_str().unwrap().to_owned()
}

/// Runs one line of the lists above, and notes its exit status and the keys of what it prints.
fn ask(cluster: &Cluster, asked: &str, found: &mut BTreeSet<String>) {
    let dir = cluster.dir().display().to_string();
    let (line, input) = asked.split_once(" << ").unwrap_or((asked, ""));
    let task = if line.contains("TASK") { task(cluster) } else { String::new() };
    let words: Vec<String> = line.split(' ').map(|word| word.replace("DIR", &dir).replace("TASK", &task)).collect();
    let mut command = program(&words.iter().map(String::as_str).collect::<Vec<&str>>());
    command.env("DYNAMOMINI_CLIENT_CONFIG", cluster.client_config());
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut running = command.spawn().unwrap();
    running.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    let done = running.wait_with_output().unwrap();

    found.insert(format!("{line}: exit status {}", done.status.code().unwrap()));
    if line.contains("--json") {
        for (name, text) in [("stdout", done.stdout), ("stderr", done.stderr)] {
            // Some print one object a line.
            for value in serde_json::Deserializer::from_slice(&text).into_iter::<Value>().map_while(Result::ok) {
                keys(&value, &format!("{line}: {name}"), found);
            }
        }
    }
}

/// Records the keys of the first change that `watch` prints.
async fn watch(cluster: &Cluster, found: &mut BTreeSet<String>) {
    let config = cluster.client_config();
    let watcher = run(PROGRAM, &config, &["watch", "watched", "--values", "--limit", "1", "--json"]);
    // A watch sees only changes made after it has started.
    let writer = async {
        loop {
            run(PROGRAM, &config, &["set", "watched", "v"]).await;
        }
    };
    let stdout = tokio::select! {
        biased;
        stdout = watcher => stdout,
        never = writer => never,
    };
    for line in stdout.lines() {
        keys(&serde_json::from_str(line).unwrap(), "watch --values --json: stdout", found);
    }
}

/// Status and body of what a node answers over HTTP.
fn get(address: &str, route: &str) -> (String, String) {
    let mut stream = TcpStream::connect(address).unwrap();
    write!(stream, "GET {route} HTTP/1.1\r\nHost: node\r\n\r\n").unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    (head.split(' ').nth(1).unwrap().to_owned(), body.to_owned())
}

/// Statuses of the routes, the keys of what is JSON, and metrics with their kinds and labels.
fn visit(address: &str, found: &mut BTreeSet<String>) {
    for route in ROUTES {
        let (status, text) = get(address, route);
        found.insert(format!("GET {route}: status {status}"));
        if let Ok(value) = serde_json::from_str(&text) {
            keys(&value, &format!("GET {route}"), found);
        }
        for line in text.lines().filter(|_| *route == "/metrics") {
            if let Some(kind) = line.strip_prefix("# TYPE ") {
                found.insert(format!("metric {kind}"));
            } else if let Some((name, labels)) = line.split_once('{') {
                let labels = labels.split("=\"").filter_map(|before| before.rsplit([',', '"', ' ']).next());
                found.extend(
                    labels
                        .filter(|label| label.starts_with(char::is_alphabetic))
                        .map(|label| format!("metric {name} {label}")),
                );
            }
        }
    }
}

#[tokio::test]
async fn scripts_find_every_key_status_route_and_metric() {
    let mut cluster = Cluster::start(&["--", "--set", "cluster.partitions=16"]).await;
    let mut found = BTreeSet::new();
    for asked in ASKED {
        ask(&cluster, asked, &mut found);
    }
    watch(&cluster, &mut found).await;
    // Each tells of the kinds of requests that it was asked, and some were perhaps asked of n3 alone.
    ask(&cluster, "status --json", &mut found);
    (0..cluster.size()).for_each(|node| visit(cluster.field(node, "admin"), &mut found));
    cluster.kill(2).await;
    eventually("n3 is held failed", async || {
        let members = program(&["members", "--config", &cluster.client_config()]).output().unwrap();
        String::from_utf8_lossy(&members.stdout).contains("failed")
    })
    .await;
    for asked in ASKED_OF_TWO {
        ask(&cluster, asked, &mut found);
    }
    let file = std::fs::read(cluster.dir().join("cluster.json")).unwrap();
    keys(&serde_json::from_slice(&file).unwrap(), "cluster.json", &mut found);
    // `dev` says what it waits for only if a node is slow to end.
    let slow = cluster.pid(1, "pid");
    send_signal(slow, Signal::STOP);
    send_signal(cluster.dev_pid(), Signal::TERM);
    eventually("dev waits", async || cluster.events().iter().any(|event| event["event"] == "waiting")).await;
    send_signal(slow, Signal::CONT);
    assert!(cluster.wait_for_dev_exit().await.success(), "{}", cluster.dev_output());
    for event in cluster.events() {
        keys(&event, &format!("dev --json: {}", event["event"].as_str().unwrap()), &mut found);
    }
    // A node reports only the request kinds that it has served, and timers decide when it serves these.
    found.retain(|line| !["requests.dropped", "requests.upkeep"].iter().any(|kind| line.contains(kind)));
    lists::hold("outputs.txt", &found);
}
