//! Adds a second site to a cluster of real processes, and checks that released clients keep working.

use serde_json::Value;

use crate::clients::ReleasedClient;
use crate::processes::{Cluster, command, eventually, output, program_path, stderr};
use crate::released::{previous_program, run};

/// Runs a command of the current program, and returns its JSON output whether or not it succeeds.
async fn json(config: &str, arguments: &[&str]) -> Value {
    let result = output(command(program_path(), &[arguments, &["--json", "--config", config]].concat())).await;
    serde_json::from_slice(&result.stdout).unwrap_or_else(|_| panic!("{arguments:?}: {}", stderr(&result)))
}

/// Starts a fourth node in the site `far`, without making it an owner.
async fn start_remote_node(cluster: &mut Cluster) {
    let dir = cluster.dir().display().to_string();
    let added = output(command(program_path(), &["dev", "add", "--approve", "--json", "--dir", &dir])).await;
    assert!(added.status.success(), "{}", stderr(&added));
    cluster.nodes.push(serde_json::from_slice::<Value>(&added.stdout).unwrap()["node"].clone());
    cluster.stop(3).await;
    cluster.launch_wrapped(3, &["env", "DYNAMOMINI_NODE_SITE=far"]);

    let config = cluster.client_config();
    let is_announced = |member: &Value| {
        member["state"] == "alive" && member["zone"].as_str().is_some_and(|zone| zone.starts_with("far/"))
    };
    for node in ["n1", "n2", "n3"] {
        eventually("n4 announces its site", async || {
            let report = json(&config, &["members", "--node", node]).await;
            report["members"].as_array().is_some_and(|members| members.iter().any(is_announced))
        })
        .await;
    }
}

#[tokio::test]
async fn released_clients_work_in_a_cluster_with_sites() {
    let previous = previous_program();
    let settings =
        ["--", "--set=cluster.partitions=16", "--set=timeouts.replica_ms=10000", "--set=timeouts.request_ms=25000"];
    let mut cluster = Cluster::start(&settings).await;
    let config = cluster.client_config();
    run(program_path(), &config, &["set", "early", "1"]).await;
    start_remote_node(&mut cluster).await;

    let replace = ["cluster", "replace", "n3", "n4", "--yes", "--force", "--config", &config];
    let error = stderr(&output(command(program_path(), &replace)).await);
    assert!(error.contains("n4 is in site far and cannot replace n3 in site default"), "{error}");

    run(program_path(), &config, &["cluster", "join", "n4", "--yes", "--wait"]).await;
    assert_eq!(
        run(program_path(), &config, &["get", "early", "-r", "local-quorum", "--client-site", "far"]).await,
        "1"
    );

    // With R = `each-quorum`, a read sees every write, whichever site the released client sent that write to.
    run(program_path(), &config, &["namespace", "set", "default", "-r", "each-quorum", "-w", "local-quorum"]).await;
    for key in (0..8).map(|number| format!("released/{number}")) {
        run(previous, &config, &["put", &key, "value"]).await;
        assert_eq!(run(previous, &config, &["get", &key]).await, "value");
    }
    for node in [0, 3] {
        let mut client = ReleasedClient::connect(&cluster, node).await;
        client.read_and_write("default").await;
        assert!(client.view().await.members.iter().any(|member| member.zone.as_str().starts_with("far/")));
    }

    let report = json(&config, &["doctor"]).await.to_string();
    assert!(report.contains("site_holds_majority"), "{report}");
}
