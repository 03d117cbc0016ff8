//! What Redis has and cannot be had here, with what to use instead.

use crate::resp::reply::Refusal;
use crate::resp::words::is;

/// Names of commands, why they cannot be had, and the alternative.
pub(super) const REFUSED: &[(&[&str], &str)] = &[
    (
        &["multi", "exec", "discard", "watch", "unwatch"],
        "there are no transactions, since keys have different owners: send a pipeline without them (transaction=False), and change one key by one command",
    ),
    (
        &["eval", "evalsha", "eval_ro", "evalsha_ro", "fcall", "fcall_ro"],
        "there are no scripts: read, change and write one key by one command, or by a conditional put of the client library",
    ),
    (
        &[
            "subscribe",
            "unsubscribe",
            "psubscribe",
            "punsubscribe",
            "ssubscribe",
            "sunsubscribe",
            "publish",
            "spublish",
            "pubsub",
            "monitor",
        ],
        "there are no channels: use a message broker, or poll a key",
    ),
    (
        &["blpop", "brpop", "blmove", "blmpop", "brpoplpush", "bzpopmin", "bzpopmax", "bzmpop"],
        "no command waits for data: poll with LPOP, RPOP, ZPOPMIN or ZPOPMAX",
    ),
    (
        &["rename", "renamenx", "move"],
        "a key cannot take another name in one step, since the two have different owners: COPY it, then DEL the old one",
    ),
    (
        &["rpoplpush", "lmove", "smove"],
        "no command writes two keys, since they have different owners: take from one, then add to the other (one list may be both)",
    ),
    (&["swapdb"], "databases are namespaces, which keep their names: change redis.databases in the configuration"),
    (
        &["save", "bgsave", "bgrewriteaof", "shutdown", "replicaof", "slaveof", "debug", "acl", "failover"],
        "a node is run by `dynamomini`: see `dynamomini --help`",
    ),
];

/// The answer to a command that cannot be had.
pub(super) fn refuse(name: &[u8]) -> Refusal {
    let why = find(name).unwrap_or_default();
    let name = String::from_utf8_lossy(name).to_uppercase();
    Refusal::err(format!("{name} cannot be had here: {why}"))
}

/// Why a command cannot be had, if it is known.
pub(super) fn find(name: &[u8]) -> Option<&'static str> {
    let refused = REFUSED.iter().find(|(names, _)| names.iter().any(|one| is(name, one)));
    refused.map(|(_, why)| *why)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resp::table;

    const PAGE: &str = include_str!("../../docs/redis-commands.md");

    #[test]
    fn the_page_lists_what_cannot_be_had() {
        for (names, why) in REFUSED {
            let names: Vec<String> = names.iter().map(|name| format!("`{}`", name.to_uppercase())).collect();
            let row = format!("| {} | {why} |", names.join(" "));
            assert!(PAGE.contains(&row), "docs/redis-commands.md lacks:\n{row}");
        }
    }

    #[test]
    fn nothing_is_refused_that_there_is() {
        let names = REFUSED.iter().flat_map(|(names, _)| *names);
        let both: Vec<_> = names.filter(|name| table::find(name.as_bytes()).is_some()).collect();
        assert_eq!(both, [&"rpoplpush", &"lmove"], "these are there for one list");
    }
}
