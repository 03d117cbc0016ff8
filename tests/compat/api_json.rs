//! Generates the rustdoc JSON of the client library, as if the library were one crate.
//!
//! Rustdoc describes each crate separately, and does not inline the items that a crate re-exports from another. This
//! module links those descriptions: it gives every item a unique ID, and points each reference at the item's definition.
//! The root crate's module stays the root, so an item has a path only if `dynamomini` exports it under that path.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use serde_json::{Map, Value};

use crate::cargo::{cargo, target_dir};

const ROOT: &str = "dynamomini";
/// The crates behind the `client` feature, each with the module as which the root crate exports it.
const CRATES: [(&str, &str); 7] = [
    ("dynamomini_client", "client"),
    ("dynamomini_common", "common"),
    ("dynamomini_config", "config"),
    ("dynamomini_model", "model"),
    ("dynamomini_placement", "placement"),
    ("dynamomini_transport", "net"),
    ("dynamomini_wire", "wire"),
];
/// The number of linked crates. Their item IDs are interleaved.
const ID_STRIDE: u64 = CRATES.len() as u64 + 1;
/// The keys whose numbers are item IDs.
const ID_KEYS: [&str; 8] = ["id", "parent", "items", "fields", "tuple", "variants", "impls", "implementations"];

/// Returns the linked JSON of the library with only the `json` feature, which includes `client`.
pub(crate) fn generate() -> Value {
    let names: Vec<&str> = [ROOT].into_iter().chain(CRATES.map(|(name, _)| name)).collect();
    let packages: Vec<String> = names.iter().map(|name| format!("--package={}", name.replace('_', "-"))).collect();
    let mut arguments =
        vec!["doc", "--locked", "--quiet", "--no-deps", "--lib", "--no-default-features", "--features=json"];
    arguments.extend(packages.iter().map(String::as_str));
    let rustdoc = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/compat/rustdoc");
    cargo(&arguments, &[("RUSTDOC", &rustdoc)]);

    let read = |name: &&str| {
        let file = target_dir().join(format!("doc/{name}.json"));
        serde_json::from_slice(&std::fs::read(file).unwrap()).unwrap()
    };
    link(&names.iter().map(read).collect::<Vec<Value>>())
}

/// Removes the hidden and the deprecated items, and their re-exports. The next release may change or delete them.
pub(crate) fn remove_unstable_items(json: &mut Value) {
    let is_unstable =
        |item: &Value| item["attrs"].to_string().contains("doc(hidden)") || !item["deprecation"].is_null();
    let unstable: BTreeSet<u64> =
        entries(&json["index"]).filter(|(_, item)| is_unstable(item)).map(|(id, _)| id).collect();
    json["index"].as_object_mut().unwrap().retain(|_, item| {
        let reexported = item["inner"]["use"]["id"].as_u64();
        !is_unstable(item) && !reexported.is_some_and(|id| unstable.contains(&id))
    });
}

/// Returns the ID that an item of the crate with this index has in the linked JSON.
fn unique_id(crate_index: usize, id: u64) -> u64 {
    id * ID_STRIDE + crate_index as u64
}

/// Returns the entries of `index` or `paths` with their IDs.
fn entries(map: &Value) -> impl Iterator<Item = (u64, &Value)> {
    map.as_object().unwrap().iter().map(|(id, entry)| (id.parse().unwrap(), entry))
}

/// Returns the kind and the path of a definition. They are the same in every crate that refers to the definition.
fn definition_key(summary: &Value) -> String {
    format!("{} {}", summary["kind"], summary["path"])
}

/// Links the JSON of several crates, of which the first is the root.
fn link(crates: &[Value]) -> Value {
    let is_local = |entry: &Value| entry["crate_id"] == 0;
    let mut definitions = BTreeMap::new();
    for (crate_index, json) in crates.iter().enumerate() {
        for (id, summary) in entries(&json["paths"]).filter(|(_, summary)| is_local(summary)) {
            definitions.insert(definition_key(summary), unique_id(crate_index, id));
        }
    }

    let mut index = Map::new();
    let mut paths = Map::new();
    for (crate_index, json) in crates.iter().enumerate() {
        let imported: BTreeMap<u64, u64> = entries(&json["paths"])
            .filter(|(_, summary)| !is_local(summary))
            .filter_map(|(id, summary)| Some((id, *definitions.get(&definition_key(summary))?)))
            .collect();
        let linked_id = |id: u64| imported.get(&id).copied().unwrap_or(unique_id(crate_index, id));

        for (id, item) in entries(&json["index"]).filter(|(id, _)| !imported.contains_key(id)) {
            let mut item = item.clone();
            replace_ids(&mut item, false, &linked_id);
            index.insert(linked_id(id).to_string(), item);
        }
        for (id, summary) in entries(&json["paths"]) {
            let mut summary = summary.clone();
            let path = summary["path"].as_array_mut().unwrap();
            if let Some((_, module)) = CRATES.iter().find(|(name, _)| path[0] == *name) {
                path[0] = (*module).into();
                path.insert(0, ROOT.into());
            }
            paths.insert(linked_id(id).to_string(), summary);
        }
    }

    let mut linked = crates[0].clone();
    linked["root"] = unique_id(0, linked["root"].as_u64().unwrap()).into();
    linked["index"] = index.into();
    linked["paths"] = paths.into();
    linked
}

/// Replaces the item IDs in a value. `holds_ids` says whether the value is under one of [`ID_KEYS`].
fn replace_ids(value: &mut Value, holds_ids: bool, linked_id: &impl Fn(u64) -> u64) {
    match value {
        Value::Number(id) if holds_ids => *id = linked_id(id.as_u64().unwrap()).into(),
        Value::Array(values) => {
            for value in values {
                replace_ids(value, holds_ids, linked_id);
            }
        }
        Value::Object(fields) => {
            for (key, value) in fields {
                replace_ids(value, ID_KEYS.contains(&key.as_str()), linked_id);
            }
        }
        _ => {}
    }
}
