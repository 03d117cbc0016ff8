//! Checks the manual's settings tables and example configurations against the code.

use crate::config::settings::{CLIENT, NODE};
use crate::config::settle::Inputs;
use crate::config::show::keys_markdown;
use crate::config::{HostChecks, judge_client, judge_node};

const CONFIGURATION: &str = include_str!("../../../docs/configuration.md");
const DEPLOYMENT: &str = include_str!("../../../docs/deployment.md");

/// Writes the TOML block of the deployment page that contains `words` to a file.
fn shown(words: &str) -> (tempfile::TempDir, Inputs) {
    let blocks = DEPLOYMENT.split("\n```").filter_map(|part| part.strip_prefix("toml\n"));
    let text = blocks.into_iter().find(|block| block.contains(words)).expect("the page has such a block");

    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("shown.toml");
    std::fs::write(&file, text).unwrap();
    (dir, Inputs { file: Some(file), ..Inputs::default() })
}

#[test]
fn the_manual_has_the_tables_that_config_keys_prints() {
    for (title, catalogue) in [("Node", &NODE), ("Client", &CLIENT)] {
        let table = keys_markdown(catalogue);
        let fix = "replace the tables by the output of: dynamomini config keys --markdown";
        assert!(CONFIGURATION.contains(&table), "docs/configuration.md differs for {title}: {fix}");
    }
}

#[test]
fn the_configuration_of_a_node_in_the_manual_is_taken() {
    let (_dir, inputs) = shown("[[members]]");
    let config = judge_node(&inputs, HostChecks::None, 0).into_result().unwrap();
    assert_eq!((config.name.as_str(), config.members.len()), ("n1", 3));
}

#[test]
fn the_configuration_of_a_client_in_the_manual_is_taken() {
    let (_dir, inputs) = shown("alice.key");
    let config = judge_client(&inputs, HostChecks::None, 0).into_result().unwrap();
    assert_eq!((config.cluster.as_str(), config.nodes.len()), ("shop", 3));
}
