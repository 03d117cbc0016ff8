//! The layering of `src`, which ARCHITECTURE.md describes.

use crate::source::{Source, Violation, is_within};

/// A top-level directory of `src`.
pub(crate) struct Layer {
    pub(crate) name: &'static str,
    /// The layers that this one may import, in addition to [`FOUNDATION`].
    uses: &'static [&'static str],
}

/// The layers that every later layer may import.
const FOUNDATION: &[&str] = &["common", "model", "placement"];

/// All layers, lowest first. A layer can only import earlier ones, so there are no cycles between directories.
pub(crate) const LAYERS: &[Layer] = &[
    Layer { name: "common", uses: &[] },
    Layer { name: "model", uses: &[] },
    Layer { name: "placement", uses: &[] },
    Layer { name: "wire", uses: &[] },
    Layer { name: "commands", uses: &["wire"] },
    Layer { name: "net", uses: &[] },
    Layer { name: "storage", uses: &[] },
    Layer { name: "doctor", uses: &["wire"] },
    Layer { name: "config", uses: &["net"] },
    Layer { name: "client", uses: &["wire", "net", "config"] },
    Layer { name: "membership", uses: &["wire", "net", "storage", "doctor"] },
    Layer { name: "replication", uses: &["wire", "net", "storage", "membership"] },
    Layer { name: "node", uses: &["wire", "net", "storage", "doctor", "membership", "replication"] },
    Layer { name: "resp", uses: &["wire", "commands", "net", "node"] },
    Layer { name: "backup", uses: &["wire", "storage", "client"] },
    Layer { name: "daemon", uses: &["wire", "net", "storage", "membership", "replication", "node", "resp", "config"] },
    Layer {
        name: "cli",
        uses: &["wire", "net", "storage", "doctor", "client", "membership", "node", "config", "backup", "daemon"],
    },
];

/// Imports that are forbidden although the layers would allow them. Each pair is the importing module and the imported
/// module.
const FORBIDDEN: &[(&str, &str)] = &[
    // The local replica knows nothing about peers.
    ("replication::replica", "net"),
    ("replication::replica", "membership::members"),
    // Client requests and background work are independent of each other.
    ("replication::coordinate", "replication::repair"),
    ("replication::coordinate", "replication::transfer"),
    ("replication::repair", "replication::coordinate"),
    ("replication::transfer", "replication::coordinate"),
];

/// Modules without I/O, clocks, randomness or tasks. They may only import each other.
const PURE: &[&str] = &[
    "common::knobs",
    "common::limits",
    "common::meter",
    "model",
    "placement",
    "wire",
    "commands",
    "doctor",
    "membership::limits",
    "membership::swim",
    "membership::seal",
    "replication::limits",
    "replication::quorum",
    "replication::merkle",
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
    // This is the name of Lua's library, not the crate.
    ("commands::lua", "redis"),
    // Only a clock can enforce the time limit of a script.
    ("commands::lua::budget", "tokio"),
    ("commands::lua::budget", "Instant::now"),
];

fn is_pure(path: &str) -> bool {
    PURE.iter().any(|module| is_within(path, module))
}

/// Finds imports that break the layering.
pub(crate) fn illegal_imports(source: &Source) -> Vec<Violation> {
    let module = source.module("src");
    if module.is_empty() {
        return Vec::new();
    }
    let Some(index) = LAYERS.iter().position(|layer| is_within(&module, layer.name)) else {
        return vec![source.violation(0, "this directory is not a layer; add it to tests/tidy/layers.rs")];
    };
    let layer = &LAYERS[index];
    let lower = LAYERS[..index].iter().map(|lower| lower.name);
    let allowed: Vec<&str> = lower.filter(|name| FOUNDATION.contains(name) || layer.uses.contains(name)).collect();

    let is_legal = |path: &str| {
        // lib.rs re-exports some modules under their old top-level paths, such as `crate::limits`. Those paths name no
        // layer, so this check rejects them too.
        let follows_layers = is_within(path, layer.name) || allowed.iter().any(|name| is_within(path, name));
        let is_forbidden = FORBIDDEN.iter().any(|(from, to)| is_within(&module, from) && is_within(path, to));
        follows_layers && !is_forbidden && (is_pure(path) || !is_pure(&module))
    };
    let illegal = source.imports("src").into_iter().filter(|import| !is_legal(&import.path));
    illegal.map(|import| source.violation(import.offset, format!("{module} must not import {}", import.path))).collect()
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
fn illegal_imports_are_detected() {
    let count = |path, text| illegal_imports(&Source::new(path, text)).len();
    let ring = "src/placement/ring/mod.rs";
    assert_eq!(count(ring, "use crate::node::Node;"), 1);
    assert_eq!(count(ring, "fn f() { crate::storage::open(); }"), 1);
    assert_eq!(count(ring, "use crate::{model, wire};"), 1);
    assert_eq!(count(ring, "use super::super::wire;"), 1);
    assert_eq!(count(ring, "use crate::common::{env, limits};"), 1);
    assert_eq!(count(ring, "use crate::limits;"), 1);
    assert_eq!(count(ring, "use crate::model::hash::ClusterHash;\nuse super::layout;"), 0);
    assert_eq!(count(ring, "//! See [`crate::node`].\nconst X: &str = \"crate::node\";"), 0);
    assert_eq!(count("src/replication/replica/mod.rs", "use crate::net::Endpoint;"), 1);
    assert_eq!(count("src/commands/executor.rs", "use crate::{common::env, net, replication};"), 3);
    assert_eq!(count("src/unknown/mod.rs", ""), 1);
}

#[test]
fn impurities_are_detected() {
    let count = |path, text: &str| impurities(&Source::new(path, text)).len();
    for token in IMPURE {
        assert_eq!(count("src/model/hash.rs", &format!("const X: u8 = {token};")), 1, "{token}");
    }
    assert_eq!(count("src/commands/lua/budget.rs", "use tokio::time::Instant; use std::fs;"), 1);
    assert_eq!(count("src/commands/executor.rs", "use tokio::time::Instant;"), 1);
    assert_eq!(count("src/net/lane.rs", "use std::fs;"), 0);
    assert_eq!(count("src/model/hash.rs", "#[cfg(test)]\nmod tests {\n    use std::fs;\n}\n"), 0);
}
