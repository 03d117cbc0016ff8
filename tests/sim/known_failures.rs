//! Reads `tests/known-failures.toml`, the list of bugs that the swarm and the cost test tolerate.

use std::sync::LazyLock;

use serde::Deserialize;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct List {
    #[serde(default)]
    failure: Vec<KnownFailure>,
}

/// One bug, with the ways in which it shows.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct KnownFailure {
    pub(crate) name: String,
    pub(crate) cause: String,
    #[serde(default)]
    pub(crate) swarm: Vec<SwarmPattern>,
    /// The failures of the cost test, in the form in which it prints them.
    #[serde(default)]
    pub(crate) cost: Vec<String>,
    #[expect(dead_code, reason = "the rehearsal tolerates no failure, so this text is only for readers")]
    rehearsal: Option<String>,
}

/// Selects violations in the swarm.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SwarmPattern {
    pub(crate) symptom: String,
    /// The features, knobs and faults that the run must have.
    pub(crate) with: Vec<String>,
    /// The texts that the details of the violation must contain.
    #[serde(default)]
    pub(crate) texts: Vec<String>,
}

pub(crate) static KNOWN_FAILURES: LazyLock<Vec<KnownFailure>> = LazyLock::new(|| {
    let text = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/known-failures.toml")).unwrap();
    toml::from_str::<List>(&text).unwrap_or_else(|error| panic!("tests/known-failures.toml: {error}")).failure
});
