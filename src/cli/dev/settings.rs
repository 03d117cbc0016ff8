//! User-supplied node settings. They are parsed like the flags of `node`, and stored as `KEY=VALUE`.

use std::collections::BTreeMap;

use clap::{Args as _, Command, FromArgMatches};
use dynamomini_config::merge::{ENV_MEMBERS, Inputs, MergedSettings};
use dynamomini_config::problem::Source;
use dynamomini_config::settings::NODE;
use dynamomini_config::value::Value;
use dynamomini_config::{ConfigError, NodeFlags, Problem};

use crate::Usage;

/// The prefixes of the settings that `dev` manages itself.
const MANAGED_PREFIXES: [&str; 7] =
    ["cluster.name", "node.", "listen.", "advertise.", "tls.", "storage.engine", "storage.redis.url"];

/// Parses the arguments after `--`.
///
/// # Errors
/// Fails if `node` would reject them, or if they include a setting that `dev` manages.
pub(super) fn parse(args: &[String]) -> anyhow::Result<Vec<String>> {
    let command = NodeFlags::augment_args(Command::new("dynamomini dev --").no_binary_name(true));
    let matches = command.try_get_matches_from(args).map_err(|error| Usage(error.to_string()))?;
    let flags = NodeFlags::from_arg_matches(&matches).map_err(|error| Usage(error.to_string()))?;
    if flags.config.is_some() || !flags.members.is_empty() {
        return Err(Usage("--config and --member are managed by dev and cannot be given after --".to_owned()).into());
    }
    let pairs = flags.flags.into_iter().map(|(key, value)| format!("{key}={value}"));
    let settings: Vec<String> = pairs.chain(flags.sets).collect();
    values(&settings)?;
    Ok(settings)
}

/// Returns the values of the settings, by key.
///
/// # Errors
/// Fails if a setting is invalid or is managed by `dev`.
pub(super) fn values(settings: &[String]) -> anyhow::Result<BTreeMap<String, Value>> {
    let managed = settings.iter().filter(|setting| MANAGED_PREFIXES.iter().any(|managed| setting.starts_with(managed)));
    if let Some(managed) = managed.into_iter().next() {
        // The value may be a URL with a password.
        let key = managed.split('=').next().unwrap_or_default();
        return Err(Usage(format!("{key}: this setting is managed by dev; omit it")).into());
    }
    let inputs = Inputs { sets: settings.to_vec(), ..Inputs::default() };
    let merged = MergedSettings::new(&NODE, &inputs);
    // Ignore missing required settings, which `dev` supplies.
    let problems: Vec<Problem> = merged.problems.into_iter().filter(|problem| !problem.location.is_empty()).collect();
    if !problems.is_empty() {
        return Err(ConfigError::Invalid { title: NODE.title, problems }.into());
    }
    let from_flags = merged.values.into_iter().filter(|(_, sourced)| matches!(sourced.source, Source::Flag(_)));
    Ok(from_flags.map(|(key, sourced)| (key, sourced.value)).collect())
}

/// Returns the environment variables that would override the settings that `dev` manages.
pub(super) fn managed_variables() -> impl Iterator<Item = String> {
    let managed =
        NODE.settings.iter().filter(|setting| MANAGED_PREFIXES.iter().any(|managed| setting.key.starts_with(managed)));
    managed.map(|setting| NODE.env_name(setting.key)).chain([ENV_MEMBERS.to_owned()])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn args(text: &str) -> Vec<String> {
        text.split(' ').map(str::to_owned).collect()
    }

    #[test]
    fn parses_node_flags() {
        let settings = parse(&args("--net-lanes 2 --set namespaces.orders.w=3 --log-level debug")).unwrap();
        let values = values(&settings).unwrap();
        assert_eq!(values["net.lanes"], Value::Integer(2));
        assert_eq!(values["namespaces.orders.w"].to_string(), "3");
        assert_eq!(values["log.level"].to_string(), "debug");
        assert_eq!(values.len(), 3);
    }

    #[test]
    fn rejects_invalid_and_managed_settings() {
        for (given, expected) in [
            ("--net-lanes many", "net.lanes"),
            ("--set net.lane=2", "did you mean net.lanes?"),
            ("--set node.name=x", "managed by dev"),
            ("--storage-engine redis", "managed by dev"),
            ("--storage-redis-url redis://:secret@h", "storage.redis.url: this setting is managed by dev"),
            ("--member name=a,quic=b:1", "--member are managed by dev"),
            ("--frob", "--frob"),
        ] {
            let error = format!("{:#}", parse(&args(given)).unwrap_err());
            assert!(error.contains(expected), "{given}: {error}");
        }
    }
}
