//! Runs the programs in `examples`.

use std::process::Command;

use crate::cargo::{cargo, target_dir};
use crate::processes::{Cluster, output, run, stderr};

/// The name of each example, and text that its output must contain.
const EXAMPLES: [(&str, &str); 8] = [
    ("blocking", "hello\n"),
    ("bulk_load", "200 keys found"),
    ("cart", "{\"bread\": 1, \"milk\": 2, \"pears\": 4}\n"),
    ("counter", "60 visits\n"),
    ("quickstart", "settled: apples,milk,pears\n"),
    ("shop", "order:{ann}:0000000001: {\"tea\": 3}\n"),
    ("typed", "2 users\n"),
    ("watch", "example/order/1 has expired\n"),
];

#[tokio::test]
async fn examples_run() {
    let targets = EXAMPLES.map(|(name, _)| format!("--example={name}"));
    let build = ["build", "--locked", "--quiet", "--all-features"].into_iter();
    cargo(&build.chain(targets.iter().map(String::as_str)).collect::<Vec<&str>>());

    let cluster = Cluster::start(&["--storage", "memory"]).await;
    let created = run(&["namespace", "create", "shop", "--atomic", "--config", &cluster.client_config()]).await;
    assert!(created.status.success(), "{}", stderr(&created));
    for (name, expected) in EXAMPLES {
        let mut command = Command::new(target_dir().join("debug/examples").join(name));
        command.args((name == "bulk_load").then_some("200")).arg(cluster.client_config());
        let result = output(command).await;
        let stdout = String::from_utf8_lossy(&result.stdout);
        assert!(result.status.success() && stdout.contains(expected), "{name}: {stdout}{}", stderr(&result));
    }
}
