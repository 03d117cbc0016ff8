//! Injected problems are reported by `doctor`, `/health`, the metrics and the status page. Also tests `key inspect` and
//! `--explain`.

use dynamomini::client::PutOptions;
use serde_json::{Value, json};

use crate::http::{exchange, get, metrics};
use crate::processes::{Cluster, eventually, run, stderr};

/// Returns the findings in a report, except those about the test machine's own disk.
fn findings(report: &Value) -> Vec<Value> {
    let findings = report["findings"].as_array().unwrap_or_else(|| panic!("{report}")).iter();
    findings.filter(|finding| finding["finding"] != "disk_fills").cloned().collect()
}

/// Runs `doctor` and returns its findings.
pub(crate) async fn doctor(cluster: &Cluster) -> Vec<Value> {
    let result = run(&["doctor", "--json", "--config", &cluster.client_config()]).await;
    let report: Value = serde_json::from_slice(&result.stdout).unwrap_or_else(|_| panic!("{}", stderr(&result)));
    assert_eq!(report["healthy"], result.status.success(), "{report}");
    let is_note = |finding: &Value| finding["severity"] == "note";
    assert_eq!(report["healthy"], report["findings"].as_array().unwrap().iter().all(is_note), "{report}");
    findings(&report)
}

fn is_about(finding: &Value, kind: &str, node: &str) -> bool {
    finding["finding"] == kind && finding["nodes"].as_array().is_some_and(|nodes| nodes.contains(&json!(node)))
}

/// Checks the headers of the status page and the data that it displays.
async fn check_status_page(address: &str) {
    let browser = "GET / HTTP/1.1\r\nHost: localhost\r\nAccept: text/html,*/*;q=0.8\r\n\r\n";
    let (head, body) = exchange(address, browser).await.unwrap();
    assert!(head.starts_with("HTTP/1.1 200") && body.starts_with("<!doctype html>"), "{head}");
    for header in ["content-security-policy: default-src 'none'", "x-content-type-options: nosniff", "text/html"] {
        assert!(head.to_lowercase().contains(header), "{header}: {head}");
    }
    for (namespace, status) in [("default", 200), ("missing", 404)] {
        assert_eq!(get(address, &format!("/health/ready/{namespace}")).await.0, status);
    }
    // The node polls its peers periodically, so its latest poll may date from before they were up.
    let mut page_data = Value::Null;
    eventually("the page shows all members", async || {
        page_data = serde_json::from_str(&get(address, "/cluster").await.1).unwrap();
        page_data["members"].as_array().is_some_and(|members| members.len() == 3)
    })
    .await;
    assert_eq!((&page_data["node"], &page_data["tasks"], findings(&page_data)), (&json!("n1"), &json!([]), vec![]));
    assert!(page_data["hour"].is_array());
    assert_eq!(page_data["availability"][0]["all_replicas"], page_data["partitions"]);
    assert_eq!(page_data["namespaces"][0]["name"], "default");
    for member in page_data["members"].as_array().unwrap() {
        assert_eq!(
            (&member["state"], &member["health"], &member["ready"]),
            (&json!("alive"), &json!("ok"), &json!(true))
        );
        for number in
            ["share", "partitions", "certificate_expires_s", "uptime_s", "keys", "bytes", "hints", "disk_free"]
        {
            assert!(member[number].is_number(), "{number}: {member}");
        }
        assert!(member["memory_bytes"].is_u64() && member["traffic"]["gets_per_s"].is_number(), "{member}");
        for text in ["id", "zone", "version", "quic"] {
            assert!(member[text].as_str().is_some_and(|text| !text.is_empty()), "{text}: {member}");
        }
    }
}

#[tokio::test]
async fn healthy_cluster_has_no_findings_and_problems_are_reported() {
    // Use disk storage. With the memory engine, a restarted node would lose its data and serve no reads until it had
    // heard from all of its peers.
    let mut cluster = Cluster::start(&[]).await;
    cluster.wait_until_connected().await;
    assert_eq!(doctor(&cluster).await, Vec::<Value>::new());
    let address = cluster.field(0, "admin").to_owned();
    check_status_page(&address).await;

    let client = cluster.pinned(0).await;
    for number in 0..10 {
        client.put("crowd", number.to_string(), PutOptions::default()).await.unwrap();
    }
    cluster.kill(1).await;
    let misconfigured = "ulimit -n 1024 && exec \"$0\" \"$@\" --set namespaces.default.r=one";
    cluster.launch_wrapped(1, &["sh", "-c", misconfigured]);
    cluster.wait_until_connected().await;
    let expected = [("siblings_pile_up", "n1"), ("few_open_files", "n2"), ("settings_differ", "n2")];
    let found = doctor(&cluster).await;
    for (kind, node) in expected {
        assert!(found.iter().any(|finding| is_about(finding, kind, node)), "{kind}: {found:#?}");
    }

    cluster.kill(2).await;
    let is_reported = |found: &[Value]| found.first().is_some_and(|worst| is_about(worst, "member_down", "n3"));
    eventually("the down member is the first finding", async || is_reported(&doctor(&cluster).await)).await;
    let evidence = doctor(&cluster).await.remove(0)["evidence"].to_string();
    assert!(evidence.contains("the process has exited"), "{evidence}");
    eventually("/health reports the same finding, and that every partition has only a quorum", async || {
        let health: Value = serde_json::from_str(&get(&address, "/health").await.1).unwrap();
        let availability = &health["availability"][0];
        is_reported(&findings(&health)) && availability["quorum"] == availability["partitions"]
    })
    .await;
    let metric = &metrics(&address).await["dynamomini_findings"].samples;
    assert_eq!(metric["dynamomini_findings{finding=\"member_down\"}"], 1.0, "{metric:?}");
    check_key_diagnostics(&cluster).await;
}

/// Checks `--explain` and `key inspect` while n3 is down.
async fn check_key_diagnostics(cluster: &Cluster) {
    let config = cluster.client_config();
    let set = run(&["set", "--config", &config, "k", "v", "--explain", "--json"]).await;
    assert!(set.status.success(), "{}", stderr(&set));
    let explanation = stderr(&set);
    let explanation: Value =
        serde_json::from_str(explanation.lines().find(|line| line.starts_with('{')).unwrap()).unwrap();
    let peers = explanation["asked"].as_array().unwrap();
    assert!(peers.iter().any(|peer| peer["answered_us"].is_u64() && peer["error"].is_null()), "{explanation}");
    let read = run(&["get", "--config", &config, "k", "--explain"]).await;
    assert_eq!(read.stdout, b"v");
    assert!(stderr(&read).contains("coordinated by"), "{}", stderr(&read));

    eventually("two nodes have the key, and one has a hint for the third", async || {
        let inspection = run(&["key", "inspect", "--config", &config, "k", "--json"]).await;
        assert_eq!(inspection.status.code(), Some(1), "the command must fail because n3 is down");
        let inspection: Value = serde_json::from_slice(&inspection.stdout).unwrap();
        let nodes = inspection["nodes"].as_array().unwrap();
        assert!(nodes.iter().any(|node| node["id"] == "n3" && node["error"].is_string()), "{inspection}");
        let holders = nodes.iter().filter(|node| node["versions"][0]["state"] == "value");
        holders.count() == 2 && nodes.iter().any(|node| node["hints_for"] == json!(["n3"]))
    })
    .await;
}
