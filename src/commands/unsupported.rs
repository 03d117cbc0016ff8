//! Redis commands that ordinary namespaces deliberately do not support, each with the reason and an alternative.

use crate::args::is;
use crate::remedy::MAKE_ATOMIC;
use crate::reply::CommandError;

/// Separates the need for an atomic namespace from the alternative in an ordinary one.
const ELSEWHERE: &str = "; elsewhere, ";
const BLOCKING: &str = "blocking commands need an atomic namespace; elsewhere, poll with LPOP or ZPOPMIN";
const STREAMS: &str = "streams need an atomic namespace";

/// Groups of command names, each with its reason and alternative.
pub(crate) const UNSUPPORTED: &[(&[&str], &str)] = &[
    (&["fcall", "fcall_ro"], "Redis functions are unavailable; use EVAL or EVALSHA"),
    (&["monitor"], "a node sees only the commands of its own clients; use `dynamomini top` or the metrics"),
    (&["blpop", "brpop", "blmove", "blmpop", "brpoplpush", "bzpopmin", "bzpopmax", "bzmpop"], BLOCKING),
    (
        &[
            "xadd",
            "xread",
            "xreadgroup",
            "xrange",
            "xrevrange",
            "xlen",
            "xtrim",
            "xdel",
            "xack",
            "xgroup",
            "xinfo",
            "xpending",
            "xclaim",
            "xautoclaim",
            "xsetid",
        ],
        STREAMS,
    ),
    (&["move"], "the old and new key have different owners, so the change cannot be atomic; use COPY and then DEL"),
    (
        &["rpoplpush", "lmove"],
        "changing two keys atomically needs an atomic namespace; elsewhere, remove from one key and add to the other \
         (moves within one list work)",
    ),
    (&["smove"], "changing two keys atomically needs an atomic namespace; elsewhere, use SREM and then SADD"),
    (
        &["msetnx"],
        "changing several keys atomically needs an atomic namespace; elsewhere, use SET with NX for each key (MSETNX \
         with one key works)",
    ),
    (&["sync", "psync"], "a node has no Redis replicas; `dynamomini export dump.rdb` writes a dump"),
    (&["swapdb"], "databases map to fixed namespaces; change redis.databases in the configuration"),
    (
        &["save", "bgsave", "bgrewriteaof", "shutdown", "replicaof", "slaveof", "debug", "acl", "failover"],
        "nodes are administered with the `dynamomini` command; see `dynamomini --help`",
    ),
];

/// Returns the error for an unsupported command.
pub fn error(name: &[u8]) -> CommandError {
    let reason = reason_for(name).unwrap_or(MAKE_ATOMIC);
    let name = String::from_utf8_lossy(name).to_uppercase();
    let advice = match reason.split_once(ELSEWHERE) {
        Some((need, alternative)) => format!("{need}; {MAKE_ATOMIC}, or {alternative}"),
        None if reason == STREAMS => format!("{reason}; {MAKE_ATOMIC}"),
        None => reason.to_owned(),
    };
    match &*name {
        "RPOPLPUSH" | "LMOVE" | "MSETNX" | "SMOVE" => {
            CommandError::cross_slot(format!("{name} is not supported: {advice}"))
        }
        _ => CommandError::err(format!("{name} is not supported: {advice}")),
    }
}

/// Returns the reason why a command is unsupported, or `None` if it is not in the list.
pub fn reason_for(name: &[u8]) -> Option<&'static str> {
    let entry = UNSUPPORTED.iter().find(|(names, _)| names.iter().any(|candidate| is(name, candidate)));
    entry.map(|(_, reason)| *reason)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::Command;
    use crate::table;

    const PAGE: &str = include_str!("../../docs/reference/redis.md");

    #[test]
    fn manual_lists_unsupported_commands() {
        for (names, reason) in UNSUPPORTED {
            let names: Vec<String> = names.iter().map(|name| format!("`{}`", name.to_uppercase())).collect();
            let row = format!("| {} | {reason} |", names.join(" "));
            assert!(PAGE.contains(&row), "docs/reference/redis.md lacks:\n{row}");
        }
    }

    #[test]
    fn unsupported_commands_are_not_in_table() {
        let names = UNSUPPORTED.iter().flat_map(|(names, _)| *names);
        let is_ordinary = |command: &Command| !command.is_atomic_only();
        let overlap: Vec<_> = names.filter(|name| table::find(name.as_bytes()).is_some_and(is_ordinary)).collect();
        assert_eq!(overlap, [&"rpoplpush", &"lmove", &"msetnx"], "these are supported on one key");
    }
}
