//! Checks the rules that neither the compiler nor Clippy can enforce: pure modules, import cycles within a crate,
//! deterministic `select!`s, the log targets of the client library, the counters of rare branches and the links between
//! documents. The checks read the sources as text. Each check is also tested on a deliberate violation.

mod cycles;
mod links;
mod purity;
mod source;

use std::fs;
use std::path::Path;

use dynamomini_common::coverage::Branch;

use crate::source::{Source, Violation};

/// Files and directories whose Markdown pages are checked.
const DOCUMENTS: &[&str] = &["README.md", "ARCHITECTURE.md", "CHANGELOG.md", "docs", "benches", "certs", "netem"];

/// Reads the files with the given extension at or below `path`.
fn read_files(path: &str, extension: &str) -> Vec<Source> {
    let absolute = Path::new(env!("CARGO_MANIFEST_DIR")).join(path);
    if absolute.is_file() {
        let read = || Source::new(path, fs::read_to_string(&absolute).expect("the file must be UTF-8"));
        return path.ends_with(extension).then(read).into_iter().collect();
    }
    let entries = fs::read_dir(&absolute).unwrap_or_else(|error| panic!("failed to list {path}: {error}"));
    let names = entries.map(|entry| entry.expect("the directory must be readable").file_name());
    let mut names: Vec<String> = names.map(|name| name.to_string_lossy().into_owned()).collect();
    names.sort();
    names.iter().flat_map(|name| read_files(&format!("{path}/{name}"), extension)).collect()
}

/// Reads the Rust files below a directory, and marks those that belong to test modules.
fn read_sources(root: &str) -> Vec<Source> {
    let mut sources = read_files(root, ".rs");
    // A build script is not a module of its crate.
    sources.retain(|source| !source.path.ends_with("/build.rs"));
    assert!(sources.len() > 5, "found only {} files in {root}", sources.len());
    let test_modules: Vec<String> = sources.iter().flat_map(Source::test_modules).collect();
    for source in &mut sources {
        let is_inside = |module: &String| {
            source.path.strip_prefix(module).is_some_and(|rest| rest == ".rs" || rest.starts_with('/'))
        };
        source.test_only = test_modules.iter().any(is_inside) || source.path.contains("/tests/");
    }
    sources
}

fn assert_none(violations: impl IntoIterator<Item = Violation>) {
    let violations: Vec<String> = violations.into_iter().map(|violation| violation.to_string()).collect();
    assert!(violations.is_empty(), "{} violations:\n{}", violations.len(), violations.join("\n"));
}

/// Finds `select!`s that poll their branches in random order, which would make a simulation ignore its seed.
fn unbiased_selects(source: &Source) -> Vec<Violation> {
    let is_unbiased = |offset: &usize| {
        let body = source.code[offset + "select!".len()..].trim_start().strip_prefix('{').map(str::trim_start);
        !body.is_some_and(|body| body.starts_with("biased;"))
    };
    let offsets = source.find_token("select!").filter(is_unbiased);
    offsets.map(|offset| source.violation(offset, "start with `biased;`, and poll cancellation first")).collect()
}

/// Finds the events and spans that have the default target, which starts with the name of an internal crate. Applications
/// filter the events of the client library by paths such as `dynamomini::client`.
fn default_log_targets(source: &Source) -> Vec<Violation> {
    let mut violations = Vec::new();
    for level in ["trace", "debug", "info", "warn", "error"] {
        for call in [format!("{level}!("), format!("{level}_span!(")] {
            for offset in source.find_token(&call) {
                if !source.code[offset + call.len()..].trim_start().starts_with("target:") {
                    violations.push(source.violation(offset, "pass a target that starts with `dynamomini::`"));
                }
            }
        }
    }
    violations
}

/// Returns the branches that no code outside tests counts. The simulation would report them as never reached.
fn uncounted_branches(sources: &[Source]) -> Vec<Branch> {
    let is_counted = |branch: &Branch| {
        let token = format!("Branch::{}", branch.name());
        sources.iter().any(|source| source.find_token(&token).any(|offset| !source.is_test(offset)))
    };
    Branch::ALL.iter().copied().filter(|branch| !is_counted(branch)).collect()
}

#[test]
fn pure_modules_perform_no_io() {
    let sources = read_sources("src");
    assert_none(sources.iter().flat_map(purity::impurities));
    assert_none(sources.iter().flat_map(purity::impure_imports));
}

#[test]
fn modules_have_no_import_cycles() {
    for root in ["src", "netem/netlab"] {
        assert_none(cycles::find(root, &read_sources(root)));
    }
}

#[test]
fn architecture_page_lists_every_crate() {
    let page = include_str!("../../ARCHITECTURE.md");
    let mut listed: Vec<&str> = page.lines().filter_map(|line| line.strip_prefix("| [`")?.split('`').next()).collect();
    listed.sort_unstable();
    let manifests = read_files("src", "Cargo.toml");
    let crates: Vec<&str> = manifests.iter().filter_map(|manifest| manifest.path.split('/').nth(1)).collect();
    assert_eq!(listed, crates);
}

#[test]
fn library_events_have_public_targets() {
    let sources = ["src/client", "src/transport", "src/common"].map(read_sources);
    assert_none(sources.iter().flatten().flat_map(default_log_targets));
}

#[test]
fn default_log_target_is_detected() {
    let count = |text| default_log_targets(&Source::new("src/client/call.rs", text)).len();
    assert_eq!(count("tracing::warn!(%error, \"failed\");"), 1);
    assert_eq!(count("tracing::debug_span!(\"attempt\");"), 1);
    assert_eq!(count("tracing::warn!(\n    target: LOG_TARGET, %error, \"failed\");"), 0);
}

#[test]
fn selects_are_biased() {
    let sources = ["src", "tests", "benches", "examples", "netem"].map(|root| read_files(root, ".rs"));
    assert_none(sources.iter().flatten().flat_map(unbiased_selects));
}

#[test]
fn unbiased_select_is_detected() {
    let count = |text| unbiased_selects(&Source::new("src/transport/link.rs", text)).len();
    assert_eq!(count("tokio::select! {\n    a = b => {}\n}\n"), 1);
    assert_eq!(count("tokio::select! {\n    // A comment.\n    biased;\n    a = b => {}\n}\n"), 0);
}

#[test]
fn every_branch_is_counted() {
    assert_eq!(uncounted_branches(&read_sources("src")), []);
}

#[test]
fn uncounted_branch_is_detected() {
    let is_missed = |text| uncounted_branches(&[Source::new("src/node/lib.rs", text)]).contains(&Branch::CaughtUp);
    assert!(!is_missed("fn f() { reached(Branch::CaughtUp); }"));
    assert!(is_missed("// reached(Branch::CaughtUp);"));
    assert!(is_missed("#[cfg(test)]\nmod tests {\n    fn f() { reached(Branch::CaughtUp); }\n}\n"));
}

#[test]
fn links_resolve() {
    let pages: Vec<Source> = DOCUMENTS.iter().flat_map(|document| read_files(document, ".md")).collect();
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    assert_none(pages.iter().flat_map(|page| links::broken(page, &pages, |path| root.join(path).exists())));
}
