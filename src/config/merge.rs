//! Merges the configuration layers and records the source of each value. In increasing order of precedence, the layers
//! are defaults, the file, the environment and flags.
//!
//! The environment and flags are passed in as arguments, so merging does not depend on process state.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use dynamomini_model::types::Namespace;
use dynamomini_transport::certs::files::FileError;

use crate::document;
use crate::document::Document;
use crate::problem::{Problem, Source};
use crate::settings::{
    CLIENT, DefaultValue, ENV_PREFIX, Kind, NAMESPACE_DEFAULT, NODE, Setting, SettingsTable, closest,
};
use crate::value::{Value, ValueError, from_text};

/// The raw inputs from which settings are read.
#[derive(Debug, Clone, Default)]
pub struct Inputs {
    /// The configuration file, if any.
    pub file: Option<PathBuf>,
    /// The environment variables whose names start with `DYNAMOMINI_`.
    pub env: BTreeMap<String, String>,
    /// The settings given as flags, as pairs of key and unparsed value.
    pub flags: Vec<(String, String)>,
    /// `--set KEY=VALUE`.
    pub sets: Vec<String>,
    /// `--member name=...,quic=...`. Replaces the members listed in the file.
    pub members: Vec<String>,
}

impl Inputs {
    /// Returns inputs that contain only the environment of this process.
    pub fn from_process() -> Self {
        let env = std::env::vars_os().filter_map(|(name, value)| {
            let name = name.into_string().ok().filter(|name| name.starts_with(ENV_PREFIX))?;
            Some((name, value.to_string_lossy().into_owned()))
        });
        Self { env: env.collect(), ..Self::default() }
    }
}

/// A value and its source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SourcedValue {
    pub value: Value,
    /// The origin of the value.
    pub source: Source,
}

/// The merged settings. Each value has been validated individually. Constraints between values are checked later, when
/// the configuration is built.
#[derive(Debug)]
pub struct MergedSettings {
    /// The definitions of these settings.
    pub settings_table: &'static SettingsTable,
    /// The configuration file, if any.
    pub file: Option<PathBuf>,
    /// Values by full key.
    pub values: BTreeMap<String, SourcedValue>,
    /// The namespaces that have their own `namespaces.NAME` settings, and the default namespace.
    pub namespaces: BTreeSet<String>,
    /// The source of each member entry.
    pub members: Vec<Source>,
    /// The problems found so far.
    pub problems: Vec<Problem>,
    /// Likely mistakes that may nevertheless be intentional.
    pub warnings: Vec<Problem>,
    /// The keys whose values were rejected. They are not also reported as missing.
    pub rejected: BTreeSet<String>,
    /// Whether the file could not be read or parsed, in which case missing keys are not reported.
    pub unparsable: bool,
}

impl MergedSettings {
    /// Merges all layers.
    pub fn new(settings_table: &'static SettingsTable, inputs: &Inputs) -> Self {
        let parsed = inputs.file.as_deref().map(|path| document::read(settings_table, path));
        let mut merged = Self::from_document(settings_table, inputs.file.clone(), parsed.unwrap_or_default());

        merged.apply_env(&inputs.env);
        for (key, text) in &inputs.flags {
            let flag = settings_table.find(key).map(flag_with_dashes).unwrap_or_default();
            merged.apply_text(key, text, Source::Flag(flag));
        }
        for set in &inputs.sets {
            merged.apply_set_flag(set);
        }
        if !inputs.members.is_empty() {
            merged.apply_members(inputs.members.iter().map(String::as_str), &Source::Flag("--member".to_owned()));
        }

        merged.apply_defaults();
        merged
    }

    fn from_document(settings_table: &'static SettingsTable, file: Option<PathBuf>, parsed: Document) -> Self {
        let values =
            parsed.values.into_iter().map(|(key, value, source)| (key, SourcedValue { value, source })).collect();
        Self {
            settings_table,
            file,
            values,
            namespaces: parsed.namespaces.into_iter().chain([Namespace::DEFAULT.to_owned()]).collect(),
            members: parsed.members,
            problems: parsed.problems,
            warnings: Vec::new(),
            rejected: parsed.rejected.into_iter().collect(),
            unparsable: parsed.unparsable,
        }
    }

    fn apply_text(&mut self, key: &str, text: &str, source: Source) {
        let Some(setting) = self.settings_table.find(key) else {
            let known = self.settings_table.settings.iter().map(|setting| setting.key);
            let fix = closest(key, known).map(|candidate| format!("did you mean {candidate}?"));
            let fix = fix.unwrap_or_else(|| "see `dynamomini config keys`".to_owned());
            self.problems.push(Problem::new(&source, key, "is not a setting", fix));
            return;
        };

        match from_text(&setting.kind, text) {
            Ok(value) => {
                self.rejected.remove(key);
                self.values.insert(key.to_owned(), SourcedValue { value, source });
            }
            Err(error) => {
                self.problems.push(Problem::invalid_value(&source, key, error));
                self.rejected.insert(key.to_owned());
            }
        }
    }

    fn apply_env(&mut self, env: &BTreeMap<String, String>) {
        let settings_table = self.settings_table;
        let mut keys: Vec<String> = settings_table.settings.iter().map(|setting| setting.key.to_owned()).collect();
        for name in self.namespaces.iter().filter(|name| *name != Namespace::DEFAULT) {
            let fields =
                settings_table.settings.iter().filter_map(|setting| setting.key.strip_prefix(NAMESPACE_DEFAULT));
            keys.extend(fields.map(|field| format!("namespaces.{name}.{field}")));
        }

        for key in &keys {
            let name = settings_table.env_name(key);
            if let Some(text) = env.get(&name) {
                self.apply_text(key, text, Source::Env(name));
            }
        }

        if let Some(text) = env.get(ENV_MEMBERS).filter(|_| !settings_table.members.is_empty()) {
            let parts = text.split(';').map(str::trim).filter(|part| !part.is_empty());
            self.apply_members(parts, &Source::Env(ENV_MEMBERS.to_owned()));
        }
        self.warn_about_typos(env, &keys);
    }

    /// Warns about each unknown environment variable whose name resembles that of a known variable. An unknown variable
    /// is not an error, because orchestrators such as Kubernetes inject variables that also start with `DYNAMOMINI_`.
    fn warn_about_typos(&mut self, env: &BTreeMap<String, String>, keys: &[String]) {
        let mut known: BTreeSet<String> = [ENV_CONFIG, ENV_CLIENT_CONFIG, ENV_MEMBERS].map(str::to_owned).into();
        known.extend(keys.iter().map(|key| self.settings_table.env_name(key)));
        for other in [&NODE, &CLIENT] {
            known.extend(other.settings.iter().map(|setting| other.env_name(setting.key)));
        }

        for name in env.keys().filter(|name| !known.contains(*name)) {
            if let Some(candidate) = closest(name, known.iter().map(String::as_str)) {
                let source = Source::Env(name.clone());
                self.warnings.push(Problem::new(&source, "", "is not a setting", format!("did you mean {candidate}?")));
            }
        }
    }

    fn apply_set_flag(&mut self, set: &str) {
        let source = Source::Flag("--set".to_owned());
        let Some((key, text)) = set.split_once('=') else {
            let fix = "write --set KEY=VALUE, such as --set namespaces.orders.w=3";
            // Whatever follows the key may be a password.
            let key = set.split([':', ' ']).next().unwrap_or_default();
            self.problems.push(Problem::new(&source, "", format!("{key:?} has no '='"), fix));
            return;
        };

        if let Some((name, _)) = key.strip_prefix("namespaces.").and_then(|rest| rest.rsplit_once('.')) {
            match Namespace::new(name) {
                Ok(_) => drop(self.namespaces.insert(name.to_owned())),
                Err(invalid) => return self.problems.push(Problem::new(&source, key, invalid.to_string(), "")),
            }
        }
        self.apply_text(key, text, source);
    }

    fn apply_members<'a>(&mut self, members: impl Iterator<Item = &'a str>, source: &Source) {
        self.values.retain(|key, _| !key.starts_with("members["));
        self.rejected.retain(|key| !key.starts_with("members["));
        self.members.clear();

        for (index, text) in members.enumerate() {
            self.members.push(source.clone());
            for part in text.split(',') {
                match part.split_once('=') {
                    Some((field, value)) => {
                        self.apply_text(&format!("members[{index}].{}", field.trim()), value.trim(), source.clone());
                    }
                    None => {
                        let fix =
                            "write name=n1,quic=host:port, optionally followed by gossip=, site=, zone= and weight=";
                        self.problems.push(Problem::new(source, "", format!("{part:?} has no '='"), fix));
                    }
                }
            }
        }
    }

    fn apply_defaults(&mut self) {
        let settings_table = self.settings_table;
        for setting in settings_table.settings {
            self.apply_default(setting, setting.key.to_owned());
        }

        for index in 0..self.members.len() {
            for setting in settings_table.members {
                self.apply_default(setting, format!("members[{index}].{}", setting.key));
            }
        }

        for name in self.namespaces.clone().into_iter().filter(|name| name != Namespace::DEFAULT) {
            for setting in settings_table.settings {
                let Some(field) = setting.key.strip_prefix(NAMESPACE_DEFAULT) else { continue };
                let inherited = self.values.get(setting.key).map(|sourced| sourced.value.clone());
                let source = Source::Derived(setting.key.to_owned());
                if let Some(value) = inherited {
                    let key = format!("namespaces.{name}.{field}");
                    self.values.entry(key).or_insert(SourcedValue { value, source });
                }
            }
        }
    }

    fn apply_default(&mut self, setting: &Setting, key: String) {
        if self.values.contains_key(&key) {
            return;
        }

        match setting.default {
            DefaultValue::Value(text) => match default_value(setting, text, self.file.as_deref()) {
                Ok(value) => drop(self.values.insert(key, SourcedValue { value, source: Source::Default })),
                // A test checks that every default is valid. If a default is invalid anyway, report it like any other
                // invalid value.
                Err(error) => self.problems.push(Problem::invalid_value(&Source::Default, &key, error)),
            },
            DefaultValue::Required if !self.unparsable && !self.rejected.contains(&key) => {
                let (source, fix) = self.describe_missing(setting, &key);
                self.problems.push(Problem::new(&source, &key, "is missing", fix));
            }
            DefaultValue::Required | DefaultValue::Absent => {}
        }
    }

    fn describe_missing(&self, setting: &Setting, key: &str) -> (Source, String) {
        let index = key.strip_prefix("members[").and_then(|rest| rest.split_once(']')?.0.parse::<usize>().ok());
        if let Some(source) = index.and_then(|index| self.members.get(index)) {
            return (source.clone(), format!("set {} for every member", setting.key));
        }

        let flag = flag_with_dashes(setting);
        let env = self.settings_table.env_name(key);
        let hint = match &self.file {
            Some(file) => format!("set it in {}, by {flag}, or by {env}", file.display()),
            None => format!("set it in a file named by --config, by {flag}, or by {env}"),
        };
        (Source::Default, hint)
    }

    /// Returns the value of a key, if it has one.
    pub fn get(&self, key: &str) -> Option<&SourcedValue> {
        self.values.get(key)
    }

    /// Returns the source of a key's value.
    pub fn source(&self, key: &str) -> Source {
        self.values.get(key).map_or(Source::Default, |sourced| sourced.source.clone())
    }

    /// Records a problem with a key, unless the key's value has already been rejected.
    pub fn report(&mut self, key: &str, message: impl Into<String>, fix: impl Into<String>) {
        if !self.rejected.contains(key) {
            let source = self.source(key);
            self.problems.push(Problem::new(&source, key, message, fix));
        }
    }

    /// Records a transient problem with a key. Such a problem may go away without a configuration change.
    pub fn report_transient(&mut self, key: &str, message: impl Into<String>, fix: impl Into<String>) {
        let problem = Problem::new(&self.source(key), key, message, fix);
        self.problems.push(Problem { transient: true, ..problem });
    }

    /// Reports an unusable file as a problem with the key that names the file. A missing file counts as a transient
    /// problem.
    pub(crate) fn report_file(&mut self, key: &str, unusable: FileError) {
        if unusable.is_missing {
            self.report_transient(key, unusable.message, unusable.fix);
        } else {
            self.report(key, unusable.message, unusable.fix);
        }
    }

    pub fn text(&self, key: &str) -> Option<&str> {
        match self.values.get(key).map(|sourced| &sourced.value) {
            Some(Value::Text(text)) => Some(text),
            _ => None,
        }
    }

    /// Parses the text value of a key. Returns `None` if there is no text value or it does not parse.
    pub fn parsed<T: std::str::FromStr>(&self, key: &str) -> Option<T> {
        self.text(key).and_then(|text| text.parse().ok())
    }

    pub fn path(&self, key: &str) -> Option<PathBuf> {
        self.text(key).map(PathBuf::from)
    }

    /// Returns the integer value of a key, or 0 if it has none.
    pub fn number(&self, key: &str) -> u64 {
        match self.values.get(key).map(|sourced| &sourced.value) {
            Some(Value::Integer(number)) => *number,
            _ => 0,
        }
    }
}

/// The environment variable that names a node's configuration file.
pub const ENV_CONFIG: &str = "DYNAMOMINI_CONFIG";
/// The environment variable that names a client's configuration file.
pub const ENV_CLIENT_CONFIG: &str = "DYNAMOMINI_CLIENT_CONFIG";
/// The environment variable that lists the members.
pub const ENV_MEMBERS: &str = "DYNAMOMINI_MEMBERS";

fn flag_with_dashes(setting: &Setting) -> String {
    let name = setting.flag();
    if name.len() == 1 { format!("-{name}") } else { format!("--{name}") }
}

fn default_value(setting: &Setting, text: &str, file: Option<&Path>) -> Result<Value, ValueError> {
    match (&setting.kind, file) {
        (Kind::Path, Some(file)) => Ok(Value::Text(document::resolve_relative(file, text))),
        (kind, _) => from_text(kind, text),
    }
}
