//! The examples of the previous release, compiled against the current library and run against current nodes.

use std::collections::BTreeSet;
use std::process::Command;

use crate::cargo::{cargo, target_dir};
use crate::processes::{Cluster, output, stderr};
use crate::released::PREVIOUS;

/// The name of each example, and text that its output must contain.
const EXAMPLES: [(&str, &str); 7] = [
    ("blocking", "hello\n"),
    ("bulk_load", "2000 keys found"),
    ("cart", "{\"bread\": 1, \"milk\": 2, \"pears\": 4}\n"),
    ("counter", "60 visits\nsold one, 1 left\nsold one, 0 left\nsold out\n"),
    ("quickstart", "read: milk\n2 values\nsettled: apples,milk,pears\n"),
    ("typed", "2 users\n"),
    ("watch", "example/order/1 is now Some(\"paid\")\nexample/order/1 was deleted\n"),
];

/// The test is about the library's API, so a busy machine must not make the batches of `bulk_load` time out.
const SETTINGS: [&str; 5] =
    ["--storage", "memory", "--", "--set=timeouts.replica_ms=10000", "--set=timeouts.request_ms=25000"];

#[tokio::test]
async fn released_examples_run_against_current_code() {
    let files = std::fs::read_dir(PREVIOUS.file("examples")).unwrap();
    let files: BTreeSet<String> = files.map(|file| file.unwrap().file_name().into_string().unwrap()).collect();
    assert_eq!(files, EXAMPLES.map(|(example, _)| format!("{example}.rs")).into());

    // Build the examples. This is a no-op if they were already built along with the whole test suite.
    cargo(&["build", "--locked", "--quiet", "--all-features", "--example=released_*"]);

    let cluster = Cluster::start(&SETTINGS).await;
    for (example, expected) in EXAMPLES {
        let mut command = Command::new(target_dir().join(format!("debug/examples/released_{example}")));
        if example == "bulk_load" {
            command.arg("2000");
        }
        command.arg(cluster.client_config());
        let result = output(command).await;
        let stdout = String::from_utf8_lossy(&result.stdout);
        assert!(result.status.success() && stdout.contains(expected), "{example}: {stdout}{}", stderr(&result));
    }
}
