//! Checks that the client library still has every function, type, field, variant and implementation that the API
//! reference of the previous release shows and does not call deprecated.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::{api_json, lists};

/// Finds the first path in a line that starts with `dynamomini::`, and returns it without that prefix.
fn item(line: &str) -> &str {
    let Some((_, path)) = line.split_once("dynamomini::") else { return "" };
    path.split(|c: char| !c.is_alphanumeric() && c != '_' && c != ':').next().unwrap_or_default()
}

/// Removes the module prefixes from all paths in a line, except the path of the item that the line declares. This lets
/// a type move to another module, as long as its old path still works.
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

/// Returns one line for each function, type, field, variant and implementation.
fn items(rustdoc_json: &Value) -> BTreeSet<String> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, rustdoc_json.to_string()).unwrap();
    let api = public_api::Builder::from_rustdoc_json(file.path()).omit_blanket_impls(true).build().unwrap();
    let internal = |line: &str| {
        // These are implementation details of derives and the compiler.
        ["StructuralPartialEq", "TrivialClone", "assert_fields_are_eq", "UnwindSafe", "Freeze", "UnsafeUnpin"]
            .iter()
            .any(|word| line.contains(word))
    };
    let lines = api.items().map(ToString::to_string);
    lines.filter(|line| !internal(line)).map(|line| without_modules(&line)).collect()
}

#[test]
fn programs_written_for_the_client_library_still_compile() {
    let mut json = api_json::generate();
    if lists::recording() {
        api_json::remove_unstable_items(&mut json);
    }
    lists::assert_compatible("client.txt", &items(&json));
}
