//! Translates the module paths in log filters to the targets of the log events.
//!
//! A filter names a module as `dynamomini::node::serve`, as if the program were one crate. The target of that module's
//! events is `dynamomini_node::serve`. The crates of the client library set targets that start with `dynamomini::`,
//! because applications filter their events too. Those of the crate `transport` start with `dynamomini::net`.

/// Returns `filters` together with the filters that select the same modules by their targets.
pub(crate) fn translate(filters: &str) -> String {
    let mut translated = Vec::new();
    for filter in filters.split(',') {
        let Some(path) = filter.trim().strip_prefix("dynamomini::") else { continue };
        if path.starts_with("audit") {
            // The audit log is a target of its own, and not a crate.
            continue;
        }
        translated.push(match path.strip_prefix("transport") {
            Some(rest) => format!("dynamomini::net{rest}"),
            None => format!("dynamomini_{path}"),
        });
    }
    // The last filter for a target wins, which must be the one that names the target itself.
    translated.push(filters.to_owned());
    translated.join(",")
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
    fn paths_select_their_crates_and_modules() {
        for (path, selected, other) in [
            ("net", "dynamomini::net::link", "dynamomini_node::serve"),
            ("transport::link", "dynamomini::net::link", "dynamomini::net::serve"),
            ("client", "dynamomini::client::call", "dynamomini_cli::dev"),
            ("node", "dynamomini_node::serve", "dynamomini::net::link"),
            ("node::serve", "dynamomini_node::serve", "dynamomini_node::audit"),
            ("membership::members", "dynamomini_membership::members::peers", "dynamomini_membership::swim"),
            ("replica", "dynamomini_replica::writes", "dynamomini_storage"),
            ("storage::redis", "dynamomini_storage::redis::link", "dynamomini_storage::embedded"),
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
        for specific in ["dynamomini::repair::sync=off", "dynamomini_repair::sync=off", "dynamomini_repair=off"] {
            let filters = format!("{specific},dynamomini::repair=debug");
            assert!(!logs_debug(&filters, "dynamomini_repair::sync"), "{filters}");
        }
        assert!(logs_debug("dynamomini::repair::sync=off,dynamomini::repair=debug", "dynamomini_repair::hints"));
    }
}
