//! Translates the module paths in log filters to the targets of the log events.
//!
//! A filter names a module as `dynamomini::node::serve`, as if the program were one crate. The target of that module's
//! events is `dynamomini_node::serve`. The crates of the client library need no translation, because applications
//! filter their events too, so they set targets that start with `dynamomini::`.

/// Each pair maps a module path of early releases to the later path of that module.
const MOVED_MODULES: &[(&str, &str)] = &[
    ("admin", "node::admin"),
    ("certs", "net::certs"),
    ("cli", "daemon"),
    ("cli::backup", "backup"),
    ("cli::node", "daemon"),
    ("coordinate", "replication::coordinate"),
    ("env", "common::env"),
    ("members", "membership::members"),
    ("repair", "replication::repair"),
    ("replica", "replication::replica"),
    ("resp::script_host", "resp::script_state"),
    ("store", "storage"),
    ("transfer", "replication::transfer"),
];

/// Each pair maps a module path to the crate that holds the module.
const CRATES: &[(&str, &str)] = &[
    ("backup", "dynamomini_backup"),
    ("cli", "dynamomini_cli"),
    ("cli::bench", "dynamomini_bench"),
    ("daemon", "dynamomini_daemon"),
    ("membership", "dynamomini_membership"),
    ("node", "dynamomini_node"),
    ("replication::coordinate", "dynamomini_coordinator"),
    ("replication::coordinate::atomic", "dynamomini_atomic"),
    ("replication::quota", "dynamomini_eviction"),
    ("replication::repair", "dynamomini_repair"),
    ("replication::replica", "dynamomini_replica"),
    ("replication::transfer", "dynamomini_ownership"),
    ("resp", "dynamomini_resp"),
    ("storage", "dynamomini_storage"),
];

/// A filter for a module.
struct ModuleFilter<'a> {
    /// The module's path, without `dynamomini::`.
    path: String,
    /// The text after the path, such as `=debug`.
    rest: &'a str,
}

/// Returns `filters` together with the filters that select the same modules by their targets.
pub(crate) fn translate(filters: &str) -> String {
    let mut expanded = Vec::new();
    let mut modules = Vec::new();
    for filter in filters.split(',') {
        expanded.push(filter.to_owned());
        let Some(module) = filter.trim().strip_prefix("dynamomini::") else { continue };
        let (path, rest) = module.split_at(module.find(['=', '[']).unwrap_or(module.len()));
        modules.push(ModuleFilter { path: path.to_owned(), rest });
        if let Some(path) = moved_path(path) {
            expanded.push(format!("dynamomini::{path}{rest}"));
            modules.push(ModuleFilter { path, rest });
        }
    }

    // Filters for different paths can translate to the same target, and the last of them wins. The filter with the
    // longest path must win, and so must a filter that names the target itself.
    modules.sort_by_key(|module| module.path.len());
    let mut translated = Vec::new();
    for ModuleFilter { path, rest } in modules {
        for (module, name) in CRATES {
            // A filter selects every module whose path starts with the filter's path.
            if module.starts_with(&path) {
                translated.push(format!("{name}{rest}"));
            } else if let Some(inner) = path.strip_prefix(module) {
                translated.push(format!("{name}{inner}{rest}"));
            }
        }
    }
    translated.extend(expanded);
    translated.join(",")
}

/// Returns the later path of a module that has moved.
fn moved_path(path: &str) -> Option<String> {
    MOVED_MODULES.iter().rev().find_map(|(old, new)| {
        let inner = path.strip_prefix(old).filter(|inner| inner.is_empty() || inner.starts_with(':'))?;
        Some(format!("{new}{inner}"))
    })
}

#[cfg(test)]
mod tests {
    use tracing::Level;
    use tracing_subscriber::filter::Targets;

    use super::*;

    fn logs_debug(filters: &str, target: &str) -> bool {
        translate(filters).parse::<Targets>().unwrap().would_enable(target, &Level::DEBUG)
    }

    #[test]
    fn released_paths_select_their_modules() {
        for (path, selected, other) in [
            ("net", "dynamomini::net::link", "dynamomini_node::serve"),
            ("node", "dynamomini_node::serve", "dynamomini::net::link"),
            ("node::serve", "dynamomini_node::serve", "dynamomini_node::audit"),
            ("membership::members", "dynamomini_membership::members::peers", "dynamomini_membership::swim"),
            ("replication", "dynamomini_repair::sync", "dynamomini_resp::listener"),
            ("replication::coordinate", "dynamomini_atomic::sequencer", "dynamomini_replica::writes"),
            ("replication::coordinate::atomic::sweep", "dynamomini_atomic::sweep", "dynamomini_atomic::sequencer"),
            ("replication::transfer", "dynamomini_ownership::copy", "dynamomini_repair::sync"),
            ("store::redis", "dynamomini_storage::redis::link", "dynamomini_storage::embedded"),
            ("replica", "dynamomini_replica::writes", "dynamomini_storage"),
            ("certs", "dynamomini::net::certs::store", "dynamomini::net::link"),
            ("cli::node", "dynamomini_daemon", "dynamomini_cli::dev"),
            ("cli::renewal", "dynamomini_daemon::renewal", "dynamomini_daemon::crl"),
        ] {
            let filters = format!("info,dynamomini::{path}=debug");
            assert!(logs_debug(&filters, selected), "{filters}");
            assert!(!logs_debug(&filters, other), "{filters}");
        }
        assert!(logs_debug("dynamomini=debug", "dynamomini_node::serve"));
        assert!(logs_debug("dynamomini::replica", "dynamomini_replica::writes"));
    }

    #[test]
    fn most_specific_filter_wins() {
        for specific in ["dynamomini::replication::repair=off", "dynamomini_repair=off"] {
            let filters = format!("{specific},dynamomini::replication=debug");
            assert!(!logs_debug(&filters, "dynamomini_repair::sync"), "{filters}");
            assert!(logs_debug(&filters, "dynamomini_replica::writes"), "{filters}");
        }
    }
}
