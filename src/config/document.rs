//! A TOML document, flattened to dotted keys with their line numbers.
//!
//! This module checks syntax, unknown keys and individual values. Constraints between values are checked elsewhere.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use dynamomini_common::{limits, text};
use dynamomini_model::types::Namespace;
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use crate::problem::{Problem, Source};
use crate::settings::{Kind, NAMESPACE_DEFAULT, SettingsTable, closest};
use crate::value::{Value, from_toml};

/// The path at which `dynamomini dev` writes the client configuration, relative to the working directory.
pub const DEV_CLIENT_FILE: &str = ".dynamomini/client.toml";

/// The contents of a configuration file.
#[derive(Debug, Default)]
pub struct Document {
    /// The full dotted keys with their values and locations.
    pub values: Vec<(String, Value, Source)>,
    /// The keys that were present but whose values were rejected.
    pub rejected: Vec<String>,
    /// The namespaces that have a `[namespaces.NAME]` table in the file, even if that table is empty.
    pub namespaces: Vec<String>,
    /// The location of each `[[members]]` table.
    pub members: Vec<Source>,
    /// All problems found in the file.
    pub problems: Vec<Problem>,
    /// Whether the file could not be read or parsed, in which case missing keys are not worth reporting.
    pub unparsable: bool,
}

/// Reads and flattens a file.
pub fn read(settings_table: &'static SettingsTable, path: &Path) -> Document {
    let unparsable = |problem| Document { problems: vec![problem], unparsable: true, ..Document::default() };
    if path.to_str().is_none() && settings_table.settings.iter().any(|setting| matches!(setting.kind, Kind::Path)) {
        let message = "has a path that is not UTF-8, so relative paths in the file cannot be resolved";
        return unparsable(Problem::at(path.display().to_string(), message, "move the file to another directory"));
    }
    match read_text(path) {
        Ok(text) => parse(settings_table, path, &text),
        Err(problem) => unparsable(problem),
    }
}

fn read_text(path: &Path) -> Result<String, Problem> {
    let location = path.display().to_string();
    text::read_file(path, limits::CONFIG_FILE_MAX).map_err(|error| match error.kind() {
        ErrorKind::NotFound if path.ends_with(DEV_CLIENT_FILE) => {
            let remedy =
                "`dynamomini dev` writes it into the directory in which it runs, so start it or correct the path";
            Problem::at(location, "file not found", remedy)
        }
        ErrorKind::NotFound => Problem::at(location, "file not found", "correct the path, or create the file"),
        ErrorKind::FileTooLarge => {
            let message = format!("is larger than {} bytes", limits::CONFIG_FILE_MAX);
            Problem::at(location, message, "check that the path points to a configuration file")
        }
        ErrorKind::InvalidData => Problem::at(location, error.to_string(), "save it as UTF-8"),
        _ => Problem::at(location, format!("cannot be read: {error}"), "correct the path or the file's permissions"),
    })
}

/// Parses and flattens the text of a file.
pub fn parse(settings_table: &'static SettingsTable, path: &Path, text: &str) -> Document {
    let (table, errors) = DeTable::parse_recoverable(text);
    let mut flattener = Flattener { settings_table, path: path.to_owned(), text, document: Document::default() };
    if errors.is_empty() {
        flattener.table("", table.get_ref());
    }

    for error in &errors {
        let (line, column) = position(text, error.span().map_or(0, |span| span.start));
        let location = format!("{}:{line}:{column}", path.display());
        let message = format!("is not valid TOML: {}", error.message());
        flattener.document.problems.push(Problem::at(
            location,
            message,
            "check the syntax; string values must be quoted",
        ));
        flattener.document.unparsable = true;
    }
    flattener.document
}

/// Converts a byte offset in `text` to a line and column, both 1-based.
fn position(text: &str, byte: usize) -> (usize, usize) {
    let before = text.get(..byte).unwrap_or(text);
    let start = before.rfind('\n').map_or(0, |offset| offset + 1);
    (before.matches('\n').count() + 1, before.get(start..).unwrap_or("").chars().count() + 1)
}

struct Flattener<'a> {
    settings_table: &'static SettingsTable,
    path: PathBuf,
    text: &'a str,
    document: Document,
}

impl Flattener<'_> {
    fn source(&self, byte: usize) -> Source {
        Source::File(self.path.clone(), position(self.text, byte).0)
    }

    fn table(&mut self, prefix: &str, table: &DeTable<'_>) {
        // Visit the entries in file order, so that problems are listed from top to bottom.
        let mut entries: Vec<_> = table.iter().collect();
        entries.sort_by_key(|(name, _)| name.span().start);
        for (name, value) in entries {
            let key =
                if prefix.is_empty() { name.get_ref().to_string() } else { format!("{prefix}.{}", name.get_ref()) };
            let source = self.source(name.span().start);
            self.entry(key, value, source);
        }
    }

    fn entry(&mut self, key: String, value: &Spanned<DeValue<'_>>, source: Source) {
        match value.get_ref() {
            DeValue::Table(inner) if self.settings_table.find(&key).is_none() && self.is_table(&key) => {
                if let Some(name) = key.strip_prefix("namespaces.") {
                    self.namespace(name, &source, inner, &key);
                } else {
                    self.table(&key, inner);
                }
            }
            DeValue::Array(items) if key == "members" && !self.settings_table.members.is_empty() => {
                for (index, item) in items.iter().enumerate() {
                    let location = self.source(item.span().start);
                    self.member(index, item.get_ref(), location);
                }
            }
            leaf => match self.settings_table.find(&key) {
                Some(setting) => match from_toml(&setting.kind, leaf) {
                    Ok(value) => {
                        let value = self.resolve_path(&setting.kind, value);
                        self.document.values.push((key, value, source));
                    }
                    Err(error) => {
                        self.document.problems.push(Problem::invalid_value(&source, &key, error));
                        self.document.rejected.push(key);
                    }
                },
                None => self.report_unknown_key(&key, leaf, &source),
            },
        }
    }

    fn namespace(&mut self, name: &str, source: &Source, table: &DeTable<'_>, key: &str) {
        match Namespace::new(name) {
            Ok(_) => {
                self.document.namespaces.push(name.to_owned());
                self.table(key, table);
            }
            Err(invalid) => {
                self.document.problems.push(Problem::new(source, key, invalid.to_string(), "rename the table"));
            }
        }
    }

    fn member(&mut self, index: usize, item: &DeValue<'_>, source: Source) {
        if let DeValue::Table(inner) = item {
            self.table(&format!("members[{index}]"), inner);
        } else {
            let fix = "write [[members]] tables with name and quic";
            self.document.problems.push(Problem::new(
                &source,
                "members",
                "contains an element that is not a table",
                fix,
            ));
        }
        self.document.members.push(source);
    }

    /// Resolves a path value relative to the configuration file, so that the file can be moved together with the files
    /// that it refers to.
    fn resolve_path(&self, kind: &Kind, value: Value) -> Value {
        match (kind, value) {
            (Kind::Path, Value::Text(path)) => Value::Text(resolve_relative(&self.path, &path)),
            (_, other) => other,
        }
    }

    fn is_table(&self, key: &str) -> bool {
        let prefix = format!("{key}.");
        let is_namespace = key.strip_prefix("namespaces.").is_some_and(|name| !name.contains('.'));
        let has_namespaces = self.settings_table.find(&format!("{NAMESPACE_DEFAULT}n")).is_some();
        (is_namespace && has_namespaces)
            || self.settings_table.settings.iter().any(|setting| setting.key.starts_with(&prefix))
    }

    fn report_unknown_key(&mut self, key: &str, value: &DeValue<'_>, source: &Source) {
        let (message, fix) = if self.is_table(key) {
            let fix = format!("write [{key}] with its keys below it");
            (format!("must be a table, not a value of type {}", value.type_str()), fix)
        } else {
            ("is not a setting".to_owned(), self.suggestion(key, matches!(value, DeValue::Table(_))))
        };
        self.document.problems.push(Problem::new(source, key, message, fix));
    }

    fn suggestion(&self, key: &str, is_table: bool) -> String {
        let list = "see `dynamomini config keys`";
        let known: Vec<String> = if is_table {
            self.tables()
        } else if let Some((table, _)) = key.split_once("].") {
            self.settings_table.members.iter().map(|setting| format!("{table}].{}", setting.key)).collect()
        } else if let Some((name, _)) = key.strip_prefix("namespaces.").and_then(|rest| rest.rsplit_once('.')) {
            let fields =
                self.settings_table.settings.iter().filter_map(|setting| setting.key.strip_prefix(NAMESPACE_DEFAULT));
            fields.map(|field| format!("namespaces.{name}.{field}")).collect()
        } else {
            self.settings_table.settings.iter().map(|setting| setting.key.to_owned()).collect()
        };

        let last = |key: &str| key.rsplit('.').next().map(str::to_owned);
        let closest_key = closest(key, known.iter().map(String::as_str))
            .or_else(|| known.iter().map(String::as_str).find(|candidate| last(candidate) == last(key)));
        closest_key.map_or_else(|| list.to_owned(), |candidate| format!("did you mean {candidate}?"))
    }

    fn tables(&self) -> Vec<String> {
        let mut tables: Vec<String> = Vec::new();
        for setting in self.settings_table.settings {
            for (offset, _) in setting.key.match_indices('.') {
                tables.push(setting.key.get(..offset).unwrap_or_default().to_owned());
            }
        }
        if !self.settings_table.members.is_empty() {
            tables.push("members".to_owned());
        }
        tables.dedup();
        tables
    }
}

/// Resolves `path` relative to the directory that contains `file`.
pub fn resolve_relative(file: &Path, path: &str) -> String {
    let dir = file.parent().unwrap_or_else(|| Path::new(""));
    dir.join(path).to_string_lossy().into_owned()
}
