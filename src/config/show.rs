//! Renders the effective configuration, with the source of each value. Also renders the reference list of all settings.

use std::fmt::Write;

use serde_json::json;

use crate::merge::{MergedSettings, SourcedValue};
use crate::redis::mask_url;
use crate::settings::{DefaultValue, Kind, Setting, SettingsTable};

/// Checks whether a setting holds a password, or the hash of one.
fn is_secret(setting: &Setting) -> bool {
    matches!(setting.kind, Kind::Secret) || setting.key.ends_with("password")
}

/// Formats a value for display, masking secrets.
fn display_value(merged: &MergedSettings, key: &str, sourced: &SourcedValue) -> String {
    match merged.settings_table.find(key) {
        Some(Setting { kind: Kind::Secret, key, .. }) if key.ends_with(".url") => mask_url(&sourced.value.to_string()),
        Some(setting) if is_secret(setting) => "***".to_owned(),
        _ => sourced.value.to_string(),
    }
}

/// Returns the keys of the settings table in documentation order, followed by the keys that configure members and
/// non-default namespaces.
fn ordered_keys(merged: &MergedSettings) -> Vec<(String, Option<&SourcedValue>)> {
    let top_level = merged.settings_table.settings.iter().map(|setting| setting.key.to_owned());
    let mut keys: Vec<String> = top_level.collect();
    for key in
        merged.values.keys().filter(|key| !merged.settings_table.settings.iter().any(|top_level| top_level.key == *key))
    {
        keys.push(key.clone());
    }
    keys.into_iter().map(|key| (key.clone(), merged.get(&key))).collect()
}

/// Renders every effective value with its source, one per line.
pub fn text(merged: &MergedSettings) -> String {
    let rows: Vec<[String; 3]> = ordered_keys(merged)
        .into_iter()
        .map(|(key, sourced)| match sourced {
            Some(sourced) => {
                let value = display_value(merged, &key, sourced);
                [key, if value.is_empty() { "\"\"".to_owned() } else { value }, sourced.source.to_string()]
            }
            None => [key, "-".to_owned(), "not set".to_owned()],
        })
        .collect();

    let width = |column: usize| rows.iter().map(|row| row[column].chars().count().min(48)).max().unwrap_or(0);
    let (keys, values) = (width(0), width(1));
    rows.iter().fold(String::new(), |mut text, [key, value, source]| {
        // Writing to a String cannot fail.
        let _ = writeln!(text, "{key:keys$}  {value:values$}  {source}");
        text
    })
}

/// Renders the effective values as JSON: `{"settings": [{"key", "value", "source"}], "problems": [...]}`.
pub fn json(merged: &MergedSettings) -> serde_json::Value {
    let settings = ordered_keys(merged).into_iter().map(|(key, sourced)| match sourced {
        Some(sourced) => {
            let secret = merged.settings_table.find(&key).is_some_and(is_secret);
            let value = if secret { display_value(merged, &key, sourced).into() } else { sourced.value.to_json() };
            json!({"key": key, "value": value, "source": sourced.source.to_string()})
        }
        None => json!({"key": key, "value": null, "source": "not set"}),
    });

    let problems: Vec<String> = merged.problems.iter().map(ToString::to_string).collect();
    json!({"settings": settings.collect::<Vec<_>>(), "problems": problems})
}

/// One row of the settings reference.
struct ReferenceRow {
    key: String,
    default: String,
    shape: String,
    env: String,
    flag: String,
    help: &'static str,
}

fn rows(settings_table: &SettingsTable) -> Vec<ReferenceRow> {
    let default = |fallback| match fallback {
        DefaultValue::Value(text) => text.to_owned(),
        DefaultValue::Absent => "-".to_owned(),
        DefaultValue::Required => "required".to_owned(),
    };

    let top_level = settings_table.settings.iter().map(|setting| ReferenceRow {
        key: setting.key.to_owned(),
        default: default(setting.default),
        shape: setting.kind.format_description(),
        env: settings_table.env_name(setting.key),
        flag: if setting.flag().len() == 1 { format!("-{}", setting.flag()) } else { format!("--{}", setting.flag()) },
        help: setting.help,
    });

    let members = settings_table.members.iter().map(|setting| ReferenceRow {
        key: format!("members[].{}", setting.key),
        default: default(setting.default),
        shape: setting.kind.format_description(),
        env: "DYNAMOMINI_MEMBERS".to_owned(),
        flag: "--member".to_owned(),
        help: setting.help,
    });
    top_level.chain(members).collect()
}

/// Renders the settings reference as plain text.
pub fn keys_text(settings_table: &SettingsTable) -> String {
    let mut text = String::new();
    for row in rows(settings_table) {
        let shape = row.shape.replace("\\|", "|");
        // Writing to a String cannot fail.
        let _ =
            writeln!(text, "{} = {}  ({shape})\n    {}\n    {}  {}", row.key, row.default, row.help, row.flag, row.env);
    }
    text
}

/// Renders the settings reference as a Markdown table for the manual.
pub fn keys_markdown(settings_table: &SettingsTable) -> String {
    let mut text = "| key | default | value | meaning |\n|---|---|---|---|\n".to_owned();
    for row in rows(settings_table) {
        // Writing to a String cannot fail.
        let _ = writeln!(text, "| `{}` | `{}` | {} | {} |", row.key, row.default, row.shape, row.help);
    }
    text
}

/// Renders the settings reference as JSON.
pub fn keys_json(settings_table: &SettingsTable) -> serde_json::Value {
    let rows = rows(settings_table).into_iter().map(|row| {
        json!({"key": row.key, "default": row.default, "value": row.shape.replace("\\|", "|"),
               "env": row.env, "flag": row.flag, "help": row.help})
    });
    rows.collect()
}
