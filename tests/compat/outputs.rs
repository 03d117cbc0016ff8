//! The outputs that scripts rely on: the keys and types of `--json` output, exit codes, HTTP routes and metrics.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Stdio;

use rustix::process::Signal;
use serde_json::Value;

use crate::lists;
use crate::processes::{Cluster, eventually, program, program_path, send_signal};
use crate::released::run;

/// The commands to run, in order. `DIR` stands for the cluster's directory and `TASK` for the ID of the cluster's
/// latest task. The text after `<<` is the command's standard input.
const COMMANDS: &[&str] = &[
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
    "namespace create extra --ttl 1d --json",
    "namespace create extra --ttl 2d --json",
    "namespace set extra -w all --json",
    "namespace list --json",
    "namespace drop extra --yes --wait --json",
    "namespace create queues --atomic --max-keys 100 --max-bytes 1MiB --eviction allkeys-lru --json",
    "namespace list --json --node n1",
    "backup create DIR/queues --namespace queues --json",
    "backup restore DIR/queues --namespace queues --replace --yes --json",
    "backup abandon queues --yes --json",
    "namespace drop queues --yes --wait --json",
    "certs --dir DIR/certs client leaked --all --json",
    "certs --dir DIR/certs revoke DIR/certs/leaked.crt --json",
    "certs revocations --json",
    "init --dir DIR/hosts --name hosts db1 db2 db3 --json",
    "init --dir DIR/hosts db4 --json",
    "init --dir DIR/hosts --replace n2 db5 --json",
    "cluster safe-to-stop n1 --wait --json",
    "cluster safe-to-stop n1 n2 --json",
    "completions bash",
    "put k v --nonsense",
    "put k v --timeout nonsense --json",
    "get k --node n9 --json",
    "certs --dir DIR/other node - --json",
];
/// The commands to run after n3 has been killed.
const DEGRADED_COMMANDS: &[&str] = &[
    "put k x --json -w all --strict --timeout 1s",
    "put k y",
    "hints --json",
    "status --json",
    "members --json",
    "ring k --json",
    "doctor --json",
];
const ROUTES: &[&str] = &[
    "/",
    "/cluster",
    "/health",
    "/metrics",
    "/health/live",
    "/health/ready",
    "/health/ready/default",
    "/health/safe-to-stop",
    "/status",
    "/log",
    "/nothing",
];

/// Adds a line with the path and type of each key in a JSON value.
fn collect_keys(value: &Value, path: &str, found: &mut BTreeSet<String>) {
    let kind = match value {
        Value::Null => "null",
        Value::Bool(_) => "bool",
        Value::Number(_) => "number",
        Value::String(_) => "text",
        Value::Array(_) => "list",
        Value::Object(_) => "object",
    };
    found.insert(format!("{path}: {kind}"));
    if !lists::recording() {
        // A field that is null in one run may have a value in another, and vice versa.
        found.insert(format!("{path}: null"));
        let others = ["bool", "number", "text", "list", "object"].iter().filter(|_| value.is_null());
        found.extend(others.map(|kind| format!("{path}: {kind}")));
    }
    match value {
        Value::Array(values) => values.iter().for_each(|value| collect_keys(value, &format!("{path}[]"), found)),
        Value::Object(fields) => {
            fields.iter().for_each(|(name, value)| collect_keys(value, &format!("{path}.{name}"), found))
        }
        _ => {}
    }
}

/// Returns the ID of the cluster's latest task.
fn latest_task(cluster: &Cluster) -> String {
    let listed = program(&["tasks", "list", "--json", "--config", &cluster.client_config()]).output().unwrap();
    let listed: Value = serde_json::from_slice(&listed.stdout).unwrap();
    listed["tasks"].as_array().unwrap().last().unwrap()["id"].as_str().unwrap().to_owned()
}

/// Runs one command, and records its exit code and the keys of its JSON output.
fn record_command(cluster: &Cluster, entry: &str, found: &mut BTreeSet<String>) {
    let dir = cluster.dir().display().to_string();
    let (line, input) = entry.split_once(" << ").unwrap_or((entry, ""));
    let task = if line.contains("TASK") { latest_task(cluster) } else { String::new() };
    let arguments: Vec<String> = line.split(' ').map(|word| word.replace("DIR", &dir).replace("TASK", &task)).collect();
    let mut command = program(&arguments.iter().map(String::as_str).collect::<Vec<&str>>());
    command.env("DYNAMOMINI_CLIENT_CONFIG", cluster.client_config());
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();

    found.insert(format!("{line}: exit status {}", output.status.code().unwrap()));
    if line.contains("--json") {
        for (name, text) in [("stdout", output.stdout), ("stderr", output.stderr)] {
            // Some commands print one object per line.
            for value in serde_json::Deserializer::from_slice(&text).into_iter::<Value>().map_while(Result::ok) {
                collect_keys(&value, &format!("{line}: {name}"), found);
            }
        }
    }
}

/// Records the keys of the first change that `watch` prints.
async fn watch(cluster: &Cluster, found: &mut BTreeSet<String>) {
    let config = cluster.client_config();
    let watcher = run(program_path(), &config, &["watch", "watched", "--values", "--limit", "1", "--json"]);
    // A watch sees only changes made after it has started.
    let writer = async {
        loop {
            run(program_path(), &config, &["set", "watched", "v"]).await;
        }
    };
    let stdout = tokio::select! {
        biased;
        stdout = watcher => stdout,
        never = writer => never,
    };
    for line in stdout.lines() {
        collect_keys(&serde_json::from_str(line).unwrap(), "watch --values --json: stdout", found);
    }
}

/// Returns the status code and body of an HTTP response.
fn get(address: &str, route: &str) -> (String, String) {
    let mut stream = TcpStream::connect(address).unwrap();
    write!(stream, "GET {route} HTTP/1.1\r\nHost: localhost\r\n\r\n").unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    (head.split(' ').nth(1).unwrap().to_owned(), body.to_owned())
}

/// Records the status and JSON keys of each route, and the type and labels of each metric.
fn record_routes(address: &str, found: &mut BTreeSet<String>) {
    for route in ROUTES {
        let (status, text) = get(address, route);
        found.insert(format!("GET {route}: status {status}"));
        if let Ok(value) = serde_json::from_str(&text) {
            collect_keys(&value, &format!("GET {route}"), found);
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
async fn released_outputs_are_still_produced() {
    let mut cluster = Cluster::start(&["--", "--set", "cluster.partitions=16"]).await;
    let mut found = BTreeSet::new();
    for entry in COMMANDS {
        record_command(&cluster, entry, &mut found);
    }
    watch(&cluster, &mut found).await;
    // A node's status and metrics list a request kind only after the node has served it. Some kinds may have been sent
    // only to n3. Record the outputs of all nodes before n3 is killed.
    record_command(&cluster, "status --json", &mut found);
    (0..cluster.size()).for_each(|node| record_routes(cluster.field(node, "admin"), &mut found));
    cluster.kill(2).await;
    eventually("n3 is reported as down", async || {
        let members = program(&["members", "--json", "--config", &cluster.client_config()]).output().unwrap();
        String::from_utf8_lossy(&members.stdout).contains("\"failed\"")
    })
    .await;
    for entry in DEGRADED_COMMANDS {
        record_command(&cluster, entry, &mut found);
    }
    let file = std::fs::read(cluster.dir().join("cluster.json")).unwrap();
    collect_keys(&serde_json::from_slice(&file).unwrap(), "cluster.json", &mut found);
    // `dev` only emits the `waiting` event if a node is slow to exit.
    let slow = cluster.pid(1, "pid");
    send_signal(slow, Signal::STOP);
    send_signal(cluster.dev_pid(), Signal::TERM);
    eventually("dev waits", async || cluster.events().iter().any(|event| event["event"] == "waiting")).await;
    send_signal(slow, Signal::CONT);
    assert!(cluster.wait_for_dev_exit().await.success(), "{}", cluster.dev_output());
    for event in cluster.events() {
        collect_keys(&event, &format!("dev --json: {}", event["event"].as_str().unwrap()), &mut found);
    }
    // A node reports only the request kinds that it has served. Requests of the kinds `dropped`, `reap` and `upkeep` are
    // triggered by timers and may not have occurred yet, so ignore these kinds.
    let timed_kinds = ["requests.dropped", "requests.reap", "requests.upkeep"];
    found.retain(|line| !timed_kinds.iter().any(|kind| line.contains(kind)));
    // The history of traffic has entries only if the commands above took long enough.
    found.retain(|line| !line.starts_with("GET /cluster.hour[]"));
    lists::assert_compatible("outputs.txt", &found);
}
