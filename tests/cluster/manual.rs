//! The first commands of the README, typed as they stand there.

use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use crate::processes::{Cluster, PROGRAM, complaint, output};

const README: &str = include_str!("../../README.md");

/// The line that starts a node again runs until the node ends, so the cluster does that in its own way.
const RESTART: &str = "dynamomini node --config .dynamomini/n2/node.toml";

#[tokio::test]
async fn a_value_is_read_back_after_a_node_was_killed_by_the_commands_of_the_readme() {
    let section = README.split("\n## Set and get\n").nth(1).expect("the README has this section");
    let block = section.split("```sh\n").nth(1).and_then(|rest| rest.split("```").next()).expect("it has commands");

    let mut cluster = Cluster::start(&[]).await;
    let folder = tempfile::tempdir().unwrap();
    symlink(cluster.dir(), folder.path().join(".dynamomini")).unwrap();
    let programs = Path::new(PROGRAM).parent().unwrap().display();
    let path = format!("{programs}:{}", std::env::var("PATH").unwrap());

    let (mut reads, mut restarts) = (0, 0);
    for line in block.lines().filter(|line| !line.is_empty()) {
        let (typed, comment) = line.split_once('#').unwrap_or((line, ""));
        if typed.trim() == RESTART {
            cluster.launch(1);
            cluster.whole().await;
            restarts += 1;
            continue;
        }

        let mut shell = Command::new("sh");
        shell.args(["-c", typed]).current_dir(folder.path()).env_clear().env("PATH", &path);
        let done = output(shell).await;
        assert!(done.status.success(), "{line}: {}", complaint(&done));

        // What a read prints stands behind it.
        if typed.starts_with("dynamomini get") {
            assert_eq!(String::from_utf8_lossy(&done.stdout), comment.trim(), "{line}");
            reads += 1;
        }
    }
    assert!(reads >= 2 && restarts == 1, "{reads} reads and {restarts} restarts were found");
}
