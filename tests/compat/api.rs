//! The client library: every public function, type, field, variant and implementation that a program can use, as
//! rustdoc sees them.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::cargo::{cargo, target};
use crate::lists;

/// What a program meets that begins with a `Client`: its functions, and what they take and give. Everything else under
/// `src` is the store's own, and may change.
const PROMISED: &[&str] = &[
    "client",
    "layout::Change",
    "layout::Layout",
    "layout::Next",
    "layout::Obstacle",
    "layout::Placement",
    "layout::Report",
    "layout::Role",
    "layout::Stage",
    "meter::Distribution",
    "net::LinkSettings",
    "net::TlsFiles",
    "net::TlsMaterial",
    "net::TransportSettings",
    "net::link::LinkSettings",
    "net::settings::TransportSettings",
    "net::tls::TlsError",
    "net::tls::TlsFiles",
    "net::tls::TlsMaterial",
    "ring::Balance",
    "ring::NodeLoad",
    "ring::Ring",
    "types",
    "version::Actor",
    "version::Context",
    "version::Dot",
    "version::RequestId",
    "version::Stamp",
    "view::ClusterView",
    "view::ViewError",
    "wire::gossip::KeyOrder",
    "wire::gossip::KeyStatus",
    "wire::gossip::KeysReport",
    "wire::gossip::MemberState",
    "wire::gossip::MemberStatus",
    "wire::gossip::MembersReport",
    "wire::hints::HintsFor",
    "wire::layout::Despite",
    "wire::layout::Shown",
    "wire::rpc::QuorumError",
    "wire::rpc::ServeError",
    "wire::rpc::Verb",
    "wire::status",
    "wire::sync::PeerSync",
    "wire::sync::RepairProgress",
    "wire::sync::RepairRequest",
    "wire::sync::SyncStatus",
    "wire::sync::TreeAge",
    "wire::sync::TreeId",
    "wire::tasks::Task",
];

/// Has rustdoc describe the library as programs get it, with feature `client` alone.
fn described() -> PathBuf {
    let rustdoc = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/compat/rustdoc");
    let package = ["rustdoc", "--locked", "--quiet", "--no-default-features", "--features", "client", "--lib", "--"];
    let form = ["-Zunstable-options", "--output-format=json", "--document-hidden-items", "--cap-lints=allow"];
    cargo(&[&package[..], &form].concat(), &[("RUSTDOC", &rustdoc)]);
    target().join("doc/dynamomini.json")
}

fn is_promised(path: &str) -> bool {
    let inside =
        |promised: &&&str| path.strip_prefix(**promised).is_some_and(|rest| !rest.starts_with(char::is_alphanumeric));
    PROMISED.iter().any(|promised| inside(&promised))
}

/// The first path into this crate in a line, without the crate.
fn item(line: &str) -> &str {
    let Some((_, path)) = line.split_once("dynamomini::") else { return "" };
    path.split(|c: char| !c.is_alphanumeric() && c != '_' && c != ':').next().unwrap_or_default()
}

/// A line without the modules of the types in it, except of what it declares: a type may move as long as its old path
/// stays.
fn without_modules(line: &str) -> String {
    const DECLARES: [&str; 6] = ["pub struct ", "pub enum ", "pub trait ", "pub mod ", "pub type ", "pub use "];
    let declared = if DECLARES.iter().any(|word| line.contains(word)) {
        line.find("dynamomini::").map_or(0, |at| at + "dynamomini::".len() + item(line).len())
    } else {
        0
    };
    let (mut short, mut word) = (line[..declared].to_owned(), String::new());
    for c in line[declared..].chars().chain(['\n']) {
        word.push(c);
        if word.ends_with("::") && word.starts_with(|c: char| c.is_lowercase()) {
            word.clear();
        } else if !c.is_alphanumeric() && c != '_' && c != ':' {
            short.push_str(&word);
            word.clear();
        }
    }
    short.trim_end().to_owned()
}

/// The functions, types, fields, variants and implementations.
fn items(json: &Path) -> BTreeSet<String> {
    let api = public_api::Builder::from_rustdoc_json(json).omit_blanket_impls(true).build().unwrap();
    let internal = |line: &str| {
        // What derives and the compiler add for themselves.
        ["StructuralPartialEq", "TrivialClone", "assert_fields_are_eq", "UnwindSafe", "Freeze", "UnsafeUnpin"]
            .iter()
            .any(|word| line.contains(word))
    };
    let lines = api.items().map(ToString::to_string);
    let of = |line: &String| {
        let implementer =
            line.split_once(" for ").filter(|_| line.starts_with("impl")).map_or(line.as_str(), |(_, of)| of);
        is_promised(item(implementer)) && !internal(line)
    };
    lines.filter(of).map(|line| without_modules(&line)).collect()
}

/// What a program may name as a whole: all fields in a literal, all variants in a `match`. One more breaks it.
fn shapes(json: &Path) -> BTreeSet<String> {
    let described: Value = serde_json::from_slice(&std::fs::read(json).unwrap()).unwrap();
    let name = |id: &Value| described["index"][id.to_string()]["name"].as_str().unwrap_or_default().to_owned();
    let names = |ids: &Value| ids.as_array().unwrap().iter().map(name).collect::<BTreeSet<String>>();
    let mut shapes = BTreeSet::new();
    for (id, item) in described["index"].as_object().unwrap() {
        let path = described["paths"][id]["path"].as_array();
        let path: Vec<&str> = path.into_iter().flatten().skip(1).filter_map(Value::as_str).collect();
        // This path is where it is declared, which may be a private module.
        let short = path.last().copied().unwrap_or_default();
        let shown = |promised: &&str| {
            let (room, name) = promised.split_once("::").unwrap_or((promised, short));
            path.first() == Some(&room) && name.rsplit("::").next() == Some(short)
        };
        if !(is_promised(&path.join("::")) || PROMISED.iter().any(shown)) {
            continue;
        }
        if item["attrs"].to_string().contains("non_exhaustive") {
            continue;
        }
        let plain = &item["inner"]["struct"]["kind"]["plain"];
        if plain["has_stripped_fields"] == false {
            shapes.insert(format!("all of struct {short}: {}", join(&names(&plain["fields"]))));
        }
        let variants = &item["inner"]["enum"]["variants"];
        if variants.is_array() {
            shapes.insert(format!("all of enum {short}: {}", join(&names(variants))));
        }
    }
    shapes
}

fn join(names: &BTreeSet<String>) -> String {
    names.iter().map(String::as_str).collect::<Vec<&str>>().join(", ")
}

#[test]
fn programs_written_for_the_client_library_still_compile() {
    let json = described();
    let mut offered = items(&json);
    offered.append(&mut shapes(&json));
    lists::hold("client.txt", &offered);
}
