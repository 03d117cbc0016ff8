//! Observability: the admin HTTP listener, logging, `status --watch` and `top`.

use std::io::Write;
use std::net::TcpListener;
use std::process::{Command, Stdio};
use std::time::Duration;

use dynamomini::client::PutOptions;
use dynamomini_node::limits;
use rustix::process::Signal;
use serde_json::Value;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

use crate::http::{get, http_request, metrics};
use crate::ownership::cli;
use crate::processes::{Cluster, eventually, report_skip, run, send_signal, stderr};

/// The page that documents the alerts.
const PAGE: &str = include_str!("../../docs/operations/monitoring.md");
const ALERTS: &str = include_str!("../../deploy/alerts.yml");
const DASHBOARD: &str = include_str!("../../deploy/grafana.json");

fn log(cluster: &Cluster, node: usize) -> String {
    std::fs::read_to_string(cluster.dir().join(cluster.field(node, "id")).join("node.log")).unwrap()
}

/// Waits for a log line that contains all `parts`. Logging is asynchronous, so the line may appear after the response.
async fn wait_for_log(cluster: &Cluster, node: usize, parts: &[&str]) -> String {
    let mut found = None;
    eventually(&format!("node {node} logged {parts:?}"), async || {
        let text = log(cluster, node);
        found = text.lines().rfind(|line| parts.iter().all(|part| line.contains(part))).map(str::to_owned);
        found.is_some()
    })
    .await;
    found.unwrap()
}

/// Runs `promtool check metrics`, if it is installed.
fn promtool(text: &str) {
    let checker =
        Command::new("promtool").args(["check", "metrics"]).stdin(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let Ok(mut checker) = checker else {
        report_skip("the promtool check, because promtool is not installed");
        return;
    };
    checker.stdin.take().unwrap().write_all(text.as_bytes()).unwrap();
    let output = checker.wait_with_output().unwrap();
    assert!(output.status.success() && output.stderr.is_empty(), "promtool: {}", stderr(&output));
}

#[tokio::test]
async fn metrics_and_health_endpoints_reflect_node_state() {
    let mut cluster = Cluster::start(&["--storage", "memory"]).await;
    let address = cluster.field(0, "admin").to_owned();
    assert_eq!(get(&address, "/health/live").await, (200, "{\"live\":true}\n".to_owned()));
    assert_eq!(get(&address, "/health/ready").await, (200, "{\"ready\":true,\"reasons\":[]}\n".to_owned()));
    assert!(get(&address, "/").await.1.contains("/metrics"));
    assert_eq!(get(&address, "/log").await, (200, "info\n".to_owned()));
    assert_eq!(get(&address, "/nothing").await.0, 404);
    let status: Value = serde_json::from_str(&get(&address, "/status").await.1).unwrap();
    assert_eq!((status["id"].as_str(), status["pid"].as_u64()), (Some("n1"), cluster.nodes[0]["pid"].as_u64()));

    let client = cluster.pinned(0).await;
    for number in 0..20 {
        client.put(format!("k{number}"), "v", PutOptions::default()).await.unwrap();
        client.get(format!("k{number}")).await.unwrap();
    }
    let families = metrics(&address).await;
    let value = |family: &str, series: &str| families[family].samples[&format!("{family}{series}")];
    for kind in ["put", "get"] {
        assert_eq!(value("dynamomini_requests_total", &format!("{{kind=\"{kind}\",outcome=\"ok\"}}")), 20.0);
        let durations = &families["dynamomini_request_duration_seconds"].samples;
        assert_eq!(durations[&format!("dynamomini_request_duration_seconds_count{{kind=\"{kind}\"}}")], 20.0);
    }
    // The series must exist before the first failure, or Prometheus would not see an increase.
    assert_eq!(value("dynamomini_requests_total", "{kind=\"put\",outcome=\"quorum_not_met\"}"), 0.0);
    assert_eq!(value("dynamomini_ready", ""), 1.0);
    assert_eq!(value("dynamomini_peer_up", "{peer=\"n2\"}"), 1.0);
    let writes = &families["dynamomini_storage_duration_seconds"].samples;
    assert!(writes["dynamomini_storage_duration_seconds_count{call=\"write\"}"] > 0.0);
    assert!(value("process_resident_memory_bytes", "") > 1e6);
    promtool(&get(&address, "/metrics").await.1);
    let series: usize = families.values().map(|family| family.samples.len()).sum();
    assert!(series < 2_600, "{series} series from one node of three");

    for node in [1, 2] {
        cluster.kill(node).await;
    }
    eventually("the node is not ready", async || get(&address, "/health/ready").await.0 == 503).await;
    let readiness: Value = serde_json::from_str(&get(&address, "/health/ready").await.1).unwrap();
    assert_eq!(readiness["ready"], false);
    eventually("both peers are reported as missing", async || {
        let (_, text) = get(&address, "/health/ready").await;
        text.contains("lack a quorum of 2") && text.contains("n2") && text.contains("n3")
    })
    .await;
    assert_eq!(get(&address, "/health/live").await.0, 200, "a node that is not ready must still be live");
    let config = cluster.client_config();
    let put = run(&["put", "--config", &config, "--node", "n1", "k", "v"]).await;
    assert!(stderr(&put).contains("(request "), "{}", stderr(&put));
    let failed = metrics(&address).await;
    assert!(
        failed["dynamomini_requests_total"]
            .samples
            .contains_key("dynamomini_requests_total{kind=\"put\",outcome=\"quorum_not_met\"}")
    );
    let status = run(&["status", "--config", &config]).await;
    assert!(String::from_utf8_lossy(&status.stdout).contains("not ready"), "{status:?}");
}

#[tokio::test]
async fn alerts_and_dashboard_use_existing_metrics() {
    let cluster = Cluster::start(&["--storage", "memory"]).await;
    // The metrics of quotas exist only once a namespace with a quota has been counted.
    cli(&cluster, "namespace set default --max-keys 1000 --max-bytes 1MiB").await;
    eventually("the usage is counted", async || {
        metrics(cluster.field(0, "admin")).await.contains_key("dynamomini_namespace_keys")
    })
    .await;
    let families = metrics(cluster.field(0, "admin")).await;
    let is_name_char = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let is_metric = |word: &&str| word.starts_with("dynamomini_") || word.starts_with("process_");
    for (file, text) in [("alerts.yml", ALERTS), ("grafana.json", DASHBOARD)] {
        let metric_names: Vec<&str> = text.split(|c| !is_name_char(c)).filter(is_metric).collect();
        assert!(metric_names.len() >= 6, "{file}: {metric_names:?}");
        for metric in metric_names {
            assert!(
                families.contains_key(metric.trim_end_matches("_bucket")),
                "{file} uses the unknown metric {metric}"
            );
        }
    }
    assert!(DASHBOARD.contains("dynamomini_namespace_bytes") && ALERTS.contains("dynamomini_findings"));
    let dashboard: Value = serde_json::from_str(DASHBOARD).unwrap();
    assert!(dashboard["panels"].as_array().unwrap().iter().all(|panel| panel["targets"][0]["expr"].is_string()));
    for name in ALERTS.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")) {
        assert!(
            PAGE.contains(&format!("| {name} |")),
            "docs/operations/monitoring.md does not say what to do about {name}"
        );
    }
}

#[tokio::test]
async fn logs_carry_request_ids_and_filter_changes_at_runtime() {
    let cluster =
        Cluster::start(&["--storage", "memory", "--", "--set", "log.slow_ms=1", "--set", "gossip.preset=wan"]).await;
    let config = cluster.client_config();
    let put = async |key: &str| {
        let put = run(&["put", "--config", &config, "--node", "n1", key, "v"]).await;
        assert!(put.status.success(), "{}", stderr(&put));
    };
    put("before").await;
    assert!(!log(&cluster, 0).contains("request completed"));
    let filters = "info,dynamomini::node=debug";
    let set = run(&["log-level", "--config", &config, "--json", filters]).await;
    assert!(set.status.success(), "{}", stderr(&set));
    let response: Value = serde_json::from_slice(&set.stdout).unwrap();
    assert_eq!(response["nodes"].as_array().unwrap().len(), 3, "{response}");
    assert!(get(cluster.field(2, "admin"), "/log").await.1.contains("dynamomini::node=debug"));
    put("while").await;
    let line = wait_for_log(&cluster, 0, &["request completed", "kind=\"put\""]).await;
    let request_id = &line.split("request=").nth(1).unwrap()[..16];
    for replica in [1, 2] {
        wait_for_log(&cluster, replica, &[request_id, "kind=\"apply\""]).await;
    }
    let set = run(&["log-level", "--config", &config, "--node", "n1", "info"]).await;
    assert!(set.status.success(), "{}", stderr(&set));
    put("after").await;
    let set = run(&["log-level", "--config", &config, "--node", "n1", filters]).await;
    assert!(set.status.success(), "{}", stderr(&set));
    let read = run(&["get", "--config", &config, "--node", "n1", "after"]).await;
    assert!(read.status.success(), "{}", stderr(&read));
    wait_for_log(&cluster, 0, &["request completed", "kind=\"get\""]).await;
    let puts = log(&cluster, 0).lines().filter(|line| line.contains("completed") && line.contains("\"put\"")).count();
    assert_eq!(puts, 1, "n1 logged a put while debug logging was off");
    let invalid = run(&["log-level", "--config", &config, "loud"]).await;
    assert_eq!(invalid.status.code(), Some(2), "{}", stderr(&invalid));

    // Two paused replicas make a put slow.
    [1, 2].into_iter().for_each(|node| send_signal(cluster.pid(node, "pid"), Signal::STOP));
    let puts = async || {
        let (_, text) = get(cluster.field(0, "admin"), "/metrics").await;
        text.lines().find(|line| line.starts_with("dynamomini_puts_total ")).unwrap().to_owned()
    };
    let before = puts().await;
    let writing = put("slow");
    let resume = async {
        eventually("the put is in flight", async || puts().await != before).await;
        // The slow-request threshold is 1 ms.
        tokio::time::sleep(Duration::from_millis(5)).await;
        [1, 2].into_iter().for_each(|node| send_signal(cluster.pid(node, "pid"), Signal::CONT));
    };
    tokio::join!(writing, resume);
    let slow = wait_for_log(&cluster, 0, &["slow request", "kind=\"put\"", "put_quorum"]).await;
    assert!(slow.contains("outcome=\"ok\""), "{slow}");
}

#[tokio::test]
async fn slow_and_malformed_http_clients_are_harmless() {
    let cluster = Cluster::start(&["--nodes", "1", "--storage", "memory"]).await;
    let address = cluster.field(0, "admin").to_owned();
    for garbage in ["\0\u{1}\u{2}\r\n\r\n", "GET\r\n\r\n", "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"] {
        let response = http_request(&address, garbage).await;
        assert!(response.is_none_or(|(status, _)| status >= 400), "{garbage:?}");
    }
    let headers = "x: y\r\n".repeat(limits::ADMIN_HEADERS_MAX + 1);
    let many = http_request(&address, &format!("GET / HTTP/1.1\r\n{headers}\r\n")).await;
    assert!(many.is_none_or(|(status, _)| status == 431), "too many headers");
    let long = format!("GET /{} HTTP/1.1\r\n\r\n", "a".repeat(2 * limits::ADMIN_REQUEST_MAX));
    assert!(http_request(&address, &long).await.is_none_or(|(status, _)| status >= 400), "too long a path");
    let (status, _) = http_request(&address, "POST /log HTTP/1.1\r\nHost: localhost\r\nContent-Length: 5\r\n\r\ntrace")
        .await
        .unwrap();
    assert_eq!(status, 405);

    // Open more connections than the limit, and send nothing or an incomplete request.
    let mut idle = Vec::new();
    for number in 0..limits::ADMIN_CONNECTIONS_MAX + 20 {
        let mut stream = TcpStream::connect(&address).await.unwrap();
        if number % 2 == 0 {
            stream.write_all(b"GET /metrics HTTP/1.1\r\nHost:").await.unwrap();
        }
        idle.push(stream);
    }
    let client = cluster.client().await;
    client.put("k", "v", PutOptions::default()).await.unwrap();
    // The idle connections time out, so a queued request is eventually served.
    assert_eq!(get(&address, "/health/live").await.0, 200);
    let usage = client.status(&cluster.name(0)).await.unwrap().process.unwrap();
    let max_open_files = u64::try_from(limits::ADMIN_CONNECTIONS_MAX).unwrap() + 64;
    assert!(usage.open_files < max_open_files, "{usage:?}");
    drop(idle);
}

#[tokio::test]
async fn admin_port_in_use_prevents_start() {
    let mut cluster = Cluster::start(&["--nodes", "1", "--storage", "memory"]).await;
    cluster.kill(0).await;
    let address = cluster.field(0, "admin").to_owned();
    let taken = TcpListener::bind(&address).unwrap();
    let node = run(&["node", "--config", cluster.field(0, "config")]).await;
    assert!(!node.status.success());
    assert!(stderr(&node).contains(&address) && stderr(&node).contains("in use"), "{}", stderr(&node));
    drop(taken);
}

#[tokio::test]
async fn status_watch_repeats_and_top_shows_rates() {
    let mut cluster = Cluster::start(&["--storage", "memory"]).await;
    let config = cluster.client_config();
    let watched = run(&["status", "--config", &config, "--watch", "100ms", "--count", "3", "--json"]).await;
    assert!(watched.status.success(), "{}", stderr(&watched));
    let lines: Vec<Value> =
        watched.stdout.split(|byte| *byte == b'\n').filter_map(|l| serde_json::from_slice(l).ok()).collect();
    assert_eq!(lines.len(), 3);
    assert!(lines.iter().all(|line| line["nodes"].as_array().is_some_and(|nodes| nodes.len() == 3)));
    let text = run(&["status", "--config", &config, "--watch", "100ms", "--count", "2"]).await;
    let text = String::from_utf8(text.stdout).unwrap();
    assert_eq!((text.matches("NODE").count(), text.contains('\u{1b}')), (2, false), "{text}");

    cluster.kill(2).await;
    let client = cluster.pinned(0).await;
    let load = async {
        for number in 0_u64.. {
            client.put(format!("k{number}"), "v", PutOptions::default()).await.unwrap();
        }
    };
    let top = ["top", "--config", &config, "--interval", "300ms", "--count", "2", "--sort", "ops", "--json"];
    let output = tokio::select! {
        biased;
        output = run(&top) => output,
        () = load => unreachable!("the load never ends"),
    };
    assert!(output.status.success(), "{}", stderr(&output));
    let last: Value = serde_json::from_slice(output.stdout.split(|byte| *byte == b'\n').nth(1).unwrap()).unwrap();
    let node = |id: &str| last["nodes"].as_array().unwrap().iter().find(|node| node["id"] == id).unwrap().clone();
    assert_eq!(last["nodes"][0]["id"], "n1", "the busiest node must come first: {last}");
    assert!(node("n1")["rates"]["puts_per_s"].as_f64().unwrap() > 1.0, "{last}");
    assert!(node("n1")["rates"]["put"]["p99_us"].as_u64().unwrap() > 0, "{last}");
    assert!(node("n2")["rates"]["replica_requests_per_s"].as_f64().unwrap() > 1.0, "{last}");
    assert_eq!((node("n3")["state"].as_str(), node("n3")["reachable"].as_bool()), (Some("unreachable"), Some(false)));
    eventually("top shows that n3 is down", async || {
        let plain = run(&["top", "--config", &config, "--interval", "100ms", "--count", "1"]).await;
        let plain = String::from_utf8(plain.stdout).unwrap();
        assert!(plain.starts_with("NODE") && plain.contains("PUT/S"), "{plain}");
        plain.lines().any(|line| line.split_whitespace().eq(["n3", "down"])) && plain.contains("n3 is down")
    })
    .await;
}
