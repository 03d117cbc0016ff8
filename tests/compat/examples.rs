//! The examples of each release, compiled against the current library and run against current nodes.

use std::ffi::OsString;
use std::process::Command;

use crate::cargo::{cargo, target_dir};
use crate::processes::{Cluster, output, stderr};
use crate::released::{D87AF99, RELEASES, Release};

/// The name of each example, and text that its output must contain.
const EXAMPLES: [(&str, &str); 4] = [
    ("quickstart", "settled: apples,milk,pears\n"),
    ("cart", "settled: 1 sibling\n"),
    ("counter", "60 visits, counted by 3 writers\n"),
    ("bulk_load", "2000 found"),
];

/// The test is about the library's API, so a busy machine must not make the batches of `bulk_load` time out.
const SETTINGS: [&str; 5] =
    ["--storage", "memory", "--", "--set=timeouts.replica_ms=10000", "--set=timeouts.request_ms=25000"];

fn arguments(release: &Release, example: &str, cluster: &Cluster) -> Vec<OsString> {
    let key_count = (example == "bulk_load").then(|| "2000".into());
    if release.name == D87AF99.name {
        let files = cluster.admin_tls_files();
        let connection = [cluster.field(0, "quic").into(), files.ca.into(), files.cert.into(), files.key.into()];
        connection.into_iter().chain(key_count).collect()
    } else {
        key_count.into_iter().chain([cluster.client_config().into()]).collect()
    }
}

#[tokio::test]
async fn released_examples_run_against_current_code() {
    let target_name = |release: &Release, example: &str| format!("{}_{example}", release.name);
    // A release that did not change the examples has no copy of them.
    let releases: Vec<&Release> = RELEASES.into_iter().filter(|release| release.file("examples").exists()).collect();
    assert!(!releases.is_empty());
    let targets: Vec<String> = releases
        .iter()
        .flat_map(|release| EXAMPLES.map(|(example, _)| format!("--example={}", target_name(release, example))))
        .collect();
    // Build the examples. This is a no-op if they were already built along with the whole test suite.
    let build = ["build", "--locked", "--quiet", "--all-features"].into_iter();
    cargo(&build.chain(targets.iter().map(String::as_str)).collect::<Vec<&str>>(), &[]);

    for release in releases {
        // Releases use the same keys, so each gets an empty cluster.
        let cluster = Cluster::start(&SETTINGS).await;
        for (example, expected) in EXAMPLES {
            let name = target_name(release, example);
            let mut command = Command::new(target_dir().join("debug/examples").join(&name));
            command.args(arguments(release, example, &cluster));
            let result = output(command).await;
            // Release 0.2.0 reworded the last line of `bulk_load`.
            let stdout = String::from_utf8_lossy(&result.stdout).replace(" keys found", " found");
            assert!(result.status.success() && stdout.contains(expected), "{name}: {stdout}{}", stderr(&result));
        }
    }
}
