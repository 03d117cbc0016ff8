//! What is done to a cluster is found: by `doctor`, at `/health`, in metrics and on the page. And what `key inspect`
//! and `--explain` tell of a key and of a request.

use bytes::Bytes;
use dynamomini::client::{GetOptions, PutOptions, SetOptions};
use dynamomini::wire::examine::ExamineRequest;
use serde_json::{Value, json};

use crate::admin::{exchange, get, metrics};
use crate::inprocess;
use crate::processes::{Cluster, stderr, eventually, run};

/// The findings in an answer, but for those about the disk of whoever runs this.
fn findings(said: &Value) -> Vec<Value> {
    let findings = said["findings"].as_array().unwrap_or_else(|| panic!("{said}")).iter();
    findings.filter(|finding| finding["finding"] != "disk_fills").cloned().collect()
}

/// What `doctor` finds.
async fn doctor(cluster: &Cluster) -> Vec<Value> {
    let done = run(&["doctor", "--json", "--config", &cluster.client_config()]).await;
    let said: Value = serde_json::from_slice(&done.stdout).unwrap_or_else(|_| panic!("{}", stderr(&done)));
    assert_eq!(said["healthy"], done.status.success(), "{said}");
    findings(&said)
}

fn is_about(finding: &Value, kind: &str, node: &str) -> bool {
    finding["finding"] == kind && finding["nodes"].as_array().is_some_and(|nodes| nodes.contains(&json!(node)))
}

/// The page comes with its headers, and what it shows has what it needs.
async fn look_at_the_page(address: &str) {
    let browser = "GET / HTTP/1.1\r\nHost: node\r\nAccept: text/html,*/*;q=0.8\r\n\r\n";
    let (head, body) = exchange(address, browser).await.unwrap();
    assert!(head.starts_with("HTTP/1.1 200") && body.starts_with("<!doctype html>"), "{head}");
    for header in ["content-security-policy: default-src 'none'", "x-content-type-options: nosniff", "text/html"] {
        assert!(head.to_lowercase().contains(header), "{header}: {head}");
    }
    // A node asks the others now and then, and may have last done so before they were there.
    let mut seen = Value::Null;
    eventually("the page shows all members", async || {
        seen = serde_json::from_str(&get(address, "/cluster").await.1).unwrap();
        seen["members"].as_array().is_some_and(|members| members.len() == 3)
    })
    .await;
    assert_eq!((&seen["node"], &seen["tasks"], findings(&seen)), (&json!("n1"), &json!([]), vec![]));
    assert!(seen["hour"].is_array());
    for member in seen["members"].as_array().unwrap() {
        assert_eq!(
            (&member["state"], &member["health"], &member["ready"]),
            (&json!("alive"), &json!("ok"), &json!(true))
        );
        for number in
            ["share", "partitions", "certificate_expires_s", "uptime_s", "keys", "bytes", "hints", "disk_free"]
        {
            assert!(member[number].is_number(), "{number}: {member}");
        }
        for text in ["id", "zone", "version", "quic"] {
            assert!(member[text].as_str().is_some_and(|text| !text.is_empty()), "{text}: {member}");
        }
    }
}

#[tokio::test]
async fn a_healthy_cluster_has_no_findings_and_what_is_done_to_it_is_found_everywhere() {
    // On disk: a node that lost everything answers no reads until all others have told it what it had.
    let mut cluster = Cluster::start(&[]).await;
    cluster.wait_until_connected().await;
    assert_eq!(doctor(&cluster).await, Vec::<Value>::new());
    let address = cluster.field(0, "admin").to_owned();
    look_at_the_page(&address).await;

    let client = cluster.pinned(0).await;
    for number in 0..10 {
        client.put("crowd", number.to_string(), PutOptions::default()).await.unwrap();
    }
    cluster.kill(1).await;
    let careless = "ulimit -n 1024 && exec \"$0\" \"$@\" --set namespaces.default.r=one";
    cluster.launch_wrapped(1, &["sh", "-c", careless]);
    cluster.wait_until_connected().await;
    let done = [("siblings_pile_up", "n1"), ("few_open_files", "n2"), ("settings_differ", "n2")];
    let found = doctor(&cluster).await;
    for (kind, node) in done {
        assert!(found.iter().any(|finding| is_about(finding, kind, node)), "{kind}: {found:#?}");
    }

    cluster.kill(2).await;
    let is_told = |found: &[Value]| found.first().is_some_and(|worst| is_about(worst, "member_down", "n3"));
    eventually("the dead member is told, and first", async || is_told(&doctor(&cluster).await)).await;
    eventually("a node finds the same", async || {
        let health: Value = serde_json::from_str(&get(&address, "/health").await.1).unwrap();
        is_told(&findings(&health))
    })
    .await;
    let metric = &metrics(&address).await["dynamomini_findings"].samples;
    assert_eq!(metric["dynamomini_findings{finding=\"member_down\"}"], 1.0, "{metric:?}");
    look_at_a_key(&cluster).await;
}

/// With n3 down.
async fn look_at_a_key(cluster: &Cluster) {
    let config = cluster.client_config();
    let set = run(&["set", "--config", &config, "k", "v", "--explain", "--json"]).await;
    assert!(set.status.success(), "{}", stderr(&set));
    let told = stderr(&set);
    let told: Value = serde_json::from_str(told.lines().find(|line| line.starts_with('{')).unwrap()).unwrap();
    let asked = told["asked"].as_array().unwrap();
    assert!(asked.iter().any(|peer| peer["answered_us"].is_u64() && peer["error"].is_null()), "{told}");
    let read = run(&["get", "--config", &config, "k", "--explain"]).await;
    assert_eq!(read.stdout, b"v");
    assert!(stderr(&read).contains("coordinated by"), "{}", stderr(&read));

    eventually("two hold it, and one of them knows that the third lacks it", async || {
        let shown = run(&["key", "inspect", "--config", &config, "k", "--json"]).await;
        assert_eq!(shown.status.code(), Some(1), "n3 does not answer");
        let shown: Value = serde_json::from_slice(&shown.stdout).unwrap();
        let nodes = shown["nodes"].as_array().unwrap();
        assert!(nodes.iter().any(|node| node["id"] == "n3" && node["error"].is_string()), "{shown}");
        let holders = nodes.iter().filter(|node| node["versions"][0]["state"] == "value");
        holders.count() == 2 && nodes.iter().any(|node| node["hints_for"] == json!(["n3"]))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_an_administrator_is_told_more_than_the_status() {
    let cluster = inprocess::Cluster::start(inprocess::Setup::default()).await;
    let app = cluster.builder(&["dynamomini://client/app", "dynamomini://grant/*/*/"]).connect().await.unwrap();
    let key = Bytes::from_static(b"k");
    for request in [ExamineRequest::Node, ExamineRequest::Hour] {
        let error = app.examine(&cluster.name(0), request).await.unwrap_err();
        assert!(error.to_string().contains("app is not an administrator"), "{error}");
    }
    let error = app.explain_get(key.clone(), GetOptions::default()).await.unwrap_err();
    assert!(error.to_string().contains("app is not an administrator"), "{error}");

    let admin = cluster.client().await;
    let told = admin.explain_set(key.clone(), Bytes::from_static(b"v"), SetOptions::default()).await.unwrap();
    told.outcome.unwrap();
    assert!(told.explained.asked.iter().any(|peer| peer.answered_us.is_some()), "{:?}", told.explained);
    let told = admin.explain_get(key, GetOptions::default()).await.unwrap();
    assert_eq!(told.outcome.unwrap().value().unwrap().unwrap(), "v");
}
