//! The settings that map Redis keys to namespaces, and the rule that selects the cluster's settings if nodes differ.
//!
//! Two nodes that map a key differently would serve two unrelated values under its name. The catalog therefore records
//! the cluster's routes, and a node rejects the keys that it would map differently.

use dynamomini_model::types::Namespace;
use serde::{Deserialize, Serialize};

use crate::redis_mapping::RedisMapping;

/// The name of the setting for [`RedisRoutes::databases`].
pub const DATABASES_SETTING: &str = "redis.databases";
/// The name of the setting for [`RedisRoutes::prefixes`].
pub const PREFIXES_SETTING: &str = "redis.prefixes";

/// The settings that map Redis keys to namespaces.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RedisRoutes {
    /// The namespaces of the first databases.
    pub databases: Vec<Namespace>,
    /// The key prefixes that select a namespace regardless of the database. The first match wins.
    pub prefixes: Vec<(String, Namespace)>,
}

impl RedisRoutes {
    /// Returns a form in which settings with the same effect are equal.
    #[must_use]
    pub fn normalized(&self, mapping: RedisMapping) -> Self {
        let mut databases = self.databases.clone();
        while databases.last().is_some_and(|last| *last == mapping.database(&[], databases.len() as u64 - 1)) {
            databases.pop();
        }

        // A prefix that extends an earlier one never matches. Among the others, the longest match wins.
        let mut prefixes: Vec<(String, Namespace)> = Vec::new();
        for route in &self.prefixes {
            if !prefixes.iter().any(|(earlier, _)| route.0.starts_with(earlier)) {
                prefixes.push(route.clone());
            }
        }
        prefixes.sort_by(|one, other| other.cmp(one));
        Self { databases, prefixes }
    }

    /// Returns the namespace that the prefix of a key selects.
    fn by_prefix(&self, key: &[u8]) -> Option<&Namespace> {
        self.prefixes.iter().find(|(prefix, _)| key.starts_with(prefix.as_bytes())).map(|(_, namespace)| namespace)
    }

    /// Returns the name and the value of each setting. The value of a setting that is not set is empty.
    fn settings(&self) -> [(&'static str, String); 2] {
        let databases: Vec<&str> = self.databases.iter().map(Namespace::as_str).collect();
        let prefixes: Vec<String> = self.prefixes.iter().map(|(prefix, name)| format!("{prefix}={name}")).collect();
        [(DATABASES_SETTING, databases.join(",")), (PREFIXES_SETTING, prefixes.join(","))]
    }
}

/// Returns the routes that the catalog should record. `reported` has the normalized routes of the members that have a
/// listener, starting with those of the caller, and `is_complete` tells whether every member has responded.
///
/// Recorded routes change only when all members agree, so that new hosts cannot outvote those that have stored keys. A
/// cluster whose members all have the default routes records nothing.
pub fn choose<'a>(
    recorded: Option<&'a RedisRoutes>,
    reported: &'a [RedisRoutes],
    is_complete: bool,
) -> Option<&'a RedisRoutes> {
    let own = reported.first()?;
    let all_agree = reported.iter().all(|routes| routes == own);
    match recorded {
        Some(_) if all_agree && is_complete => Some(own),
        Some(recorded) => Some(recorded),
        None if all_agree => (is_complete && *own != RedisRoutes::default()).then_some(own),
        // The last of several maxima wins, so the caller, which has just started, loses a tie.
        None => reported.iter().max_by_key(|routes| reported.iter().filter(|other| other == routes).count()),
    }
}

/// The normalized routes of a node that differ from those of its cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RouteConflict {
    pub own: RedisRoutes,
    pub cluster: RedisRoutes,
    pub mapping: RedisMapping,
}

impl RouteConflict {
    /// Checks whether the node and the cluster have different namespaces for a database.
    pub fn affects_database(&self, number: u64) -> bool {
        self.mapping.database(&self.own.databases, number) != self.mapping.database(&self.cluster.databases, number)
    }

    /// Checks whether the node and the cluster have different namespaces for some database.
    pub fn affects_any_database(&self) -> bool {
        self.own.databases != self.cluster.databases
    }

    /// Checks whether the prefixes of the node and the cluster route a key differently.
    pub fn affects_key(&self, key: &[u8]) -> bool {
        self.own.by_prefix(key) != self.cluster.by_prefix(key)
    }

    /// Returns the settings that differ.
    pub fn settings(&self) -> Vec<SettingConflict> {
        let pairs = self.own.settings().into_iter().zip(self.cluster.settings());
        let all = pairs.map(|((name, own), (_, cluster))| SettingConflict { name: name.to_owned(), own, cluster });
        all.filter(|setting| setting.own != setting.cluster).collect()
    }
}

/// A setting whose value on a node differs from the cluster's. An empty value means that the setting is not set.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SettingConflict {
    pub name: String,
    pub own: String,
    pub cluster: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn routes(databases: &str, prefixes: &str) -> RedisRoutes {
        let namespace = |name: &str| Namespace::new(name).unwrap();
        let prefix = |text: &str| text.split_once('=').map(|(prefix, name)| (prefix.to_owned(), namespace(name)));
        RedisRoutes {
            databases: databases.split_whitespace().map(namespace).collect(),
            prefixes: prefixes.split_whitespace().filter_map(prefix).collect(),
        }
    }

    #[test]
    fn settings_with_the_same_effect_are_equal() {
        let normalized = |databases, prefixes| routes(databases, prefixes).normalized(RedisMapping::Separate);
        assert_eq!(normalized("redis-db0 redis-db1", ""), RedisRoutes::default());
        assert_eq!(normalized("redis-db0 other redis-db2", ""), routes("redis-db0 other", ""));
        assert_ne!(normalized("default", ""), RedisRoutes::default());
        assert_eq!(normalized("", "a=x b=y"), normalized("", "b=y a=x ab=z"));
        assert_eq!(normalized("", "ab=z a=x").by_prefix(b"abc").map(Namespace::as_str), Some("z"));
    }

    #[test]
    fn recorded_routes_change_only_when_all_agree() {
        let none = RedisRoutes::default();
        let locks = routes("", "lock:=locks");
        for (recorded, reported, is_complete, expected) in [
            (None, vec![&none, &none], true, None),
            (None, vec![&locks, &locks], false, None),
            (None, vec![&locks, &locks], true, Some(&locks)),
            (None, vec![&locks, &none], false, Some(&none)),
            (None, vec![&locks, &locks, &none], true, Some(&locks)),
            (Some(&locks), vec![&none, &none, &locks], true, Some(&locks)),
            (Some(&locks), vec![&none, &none], false, Some(&locks)),
            (Some(&locks), vec![&none, &none], true, Some(&none)),
        ] {
            let reported: Vec<RedisRoutes> = reported.into_iter().cloned().collect();
            assert_eq!(choose(recorded, &reported, is_complete), expected, "{recorded:?} {reported:?}");
        }
    }
}
