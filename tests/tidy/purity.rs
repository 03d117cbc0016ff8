//! Keeps I/O, clocks and randomness out of the modules that make decisions.

use crate::source::{Source, Violation, is_within};

/// Modules without I/O, clocks, randomness or tasks. They may only import each other.
const PURE: &[&str] = &[
    "common::clock_skew",
    "common::escape",
    "common::knobs",
    "common::labels",
    "common::limits",
    "common::meter",
    "common::renewal",
    "common::stored_fields",
    "common::time_bounds",
    "model",
    "collections",
    "placement",
    "atomic::election",
    "wire",
    "commands",
    "doctor",
    "membership::limits",
    "membership::swim",
    "membership::seal",
    "replica::limits",
    "replica::merkle",
    "coordinator::consensus::contention",
    "coordinator::quorum",
    "backup::limits",
];

/// Crates and functions that pure modules must not use.
const IMPURE: &[&str] = &[
    "tokio",
    "quinn",
    "rustls",
    "redis",
    "fjall",
    "rand",
    "std::net",
    "std::fs",
    "std::io",
    "std::env",
    "std::thread",
    "Instant::now",
    "SystemTime::now",
];

/// Entries of [`IMPURE`] that one module may use nevertheless.
const EXEMPT: &[(&str, &str)] = &[
    // The generators are seeded by the caller. Clippy forbids those that seed themselves.
    ("commands", "rand"),
    ("membership::swim", "rand"),
    // This is the name of Lua's library, not the crate.
    ("commands::lua", "redis"),
    // Only a clock can enforce the time limit of a script.
    ("commands::lua::budget", "tokio"),
    ("commands::lua::budget", "Instant::now"),
];

fn is_pure(path: &str) -> bool {
    PURE.iter().any(|module| is_within(path, module))
}

/// Finds the imports of other modules in pure modules.
pub(crate) fn impure_imports(source: &Source) -> Vec<Violation> {
    let module = source.module("src");
    if !is_pure(&module) {
        return Vec::new();
    }
    let impure = source.imports("src").into_iter().filter(|import| !is_pure(&import.path));
    impure.map(|import| source.violation(import.offset, format!("{module} must not import {}", import.path))).collect()
}

/// Finds I/O, clocks and randomness in pure modules.
pub(crate) fn impurities(source: &Source) -> Vec<Violation> {
    let module = source.module("src");
    if !is_pure(&module) {
        return Vec::new();
    }
    let is_exempt =
        |token: &str| EXEMPT.iter().any(|(exempt, allowed)| is_within(&module, exempt) && token == *allowed);
    let forbidden = IMPURE.iter().filter(|token| !is_exempt(token));
    let uses = forbidden.flat_map(|token| source.find_token(token).map(move |offset| (token, offset)));
    uses.filter(|(_, offset)| !source.is_test(*offset))
        .map(|(token, offset)| source.violation(offset, format!("a pure module must not use {token}")))
        .collect()
}

#[test]
fn impure_imports_are_detected() {
    let count = |path, text| impure_imports(&Source::new(path, text)).len();
    let swim = "src/membership/swim/mod.rs";
    assert_eq!(count(swim, "use crate::members::Peers;"), 1);
    assert_eq!(count(swim, "use super::members;"), 1);
    assert_eq!(count(swim, "fn f() { dynamomini_storage::open(); }"), 1);
    assert_eq!(count(swim, "use dynamomini_common::{env, limits};"), 1);
    assert_eq!(count(swim, "use dynamomini_model::hash::ClusterHash;\nuse crate::seal;"), 0);
    assert_eq!(count(swim, "//! See [`crate::members`].\nconst X: &str = \"crate::members\";"), 0);
    assert_eq!(count("src/commands/lib.rs", "use dynamomini_common::env::Env;"), 1);
    assert_eq!(count("src/membership/members/mod.rs", "use dynamomini_storage::StateFile;"), 0);
}

#[test]
fn impurities_are_detected() {
    let count = |path, text: &str| impurities(&Source::new(path, text)).len();
    for token in IMPURE {
        assert_eq!(count("src/model/hash.rs", &format!("const X: u8 = {token};")), 1, "{token}");
    }
    assert_eq!(count("src/commands/lua/budget.rs", "use tokio::time::Instant; use std::fs;"), 1);
    assert_eq!(count("src/commands/executor.rs", "use tokio::time::Instant;"), 1);
    assert_eq!(count("src/transport/lane.rs", "use std::fs;"), 0);
    assert_eq!(count("src/model/hash.rs", "#[cfg(test)]\nmod tests {\n    use std::fs;\n}\n"), 0);
}
