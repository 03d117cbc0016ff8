//! Compares the persistence settings of a server with the durability that the node requires. This module does no I/O.

use crate::redis::server::ServerInfo;
use crate::{Durability, OpenError, RedisConfig};

/// The values of `storage.durability`, from weakest to strongest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Level {
    Off,
    Interval,
    EveryBatch,
}

impl Level {
    fn of(durability: Durability) -> Self {
        match durability {
            Durability::Off => Self::Off,
            Durability::Interval(_) => Self::Interval,
            Durability::EveryBatch => Self::EveryBatch,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Off => "off",
            Self::Interval => "interval",
            Self::EveryBatch => "every-batch",
        }
    }
}

/// Returns the server's level and the setting that determines it, or `None` if the server does not reveal its settings.
fn reported_level(server: &ServerInfo) -> Option<(Level, &'static str)> {
    if server.info("aof_enabled") == "0" {
        return Some((Level::Off, "it has `appendonly no`"));
    }
    Some(match (server.config("appendfsync")?, server.config("no-appendfsync-on-rewrite")) {
        (_, Some("yes")) => (Level::Off, "it has `no-appendfsync-on-rewrite yes`"),
        ("always", _) => (Level::EveryBatch, "it has `appendfsync always`"),
        ("everysec", _) => (Level::Interval, "it has `appendfsync everysec`"),
        _ => (Level::Off, "it has `appendfsync no`"),
    })
}

/// Rejects a server that is less durable than `config` requires, or whose durability is unknown. `what` describes the
/// server.
pub(super) fn check(server: &ServerInfo, config: &RedisConfig, what: &str) -> Result<(), OpenError> {
    let required = Level::of(config.durability);
    if required == Level::Off {
        return Ok(());
    }

    // An administrator can change the server's settings at run time, so a starting node waits and retries.
    let reject = |reason, remedy| Err(OpenError::Unreachable { what: what.to_owned(), reason, remedy });
    let stated = config.server_durability.map(|stated| (Level::of(stated), "storage.redis.server_durability says so"));
    let Some((level, evidence)) = reported_level(server).or(stated) else {
        let reason = "its durability is unknown, because it does not permit `CONFIG GET appendfsync`".to_owned();
        let remedy = "allow the node's user `+config|get` (`+config` on Redis 6), or set \
                      storage.redis.server_durability to every-batch for `appendfsync always`, or to interval for \
                      `appendfsync everysec`";
        return reject(reason, remedy.to_owned());
    };
    if level >= required {
        return Ok(());
    }

    let reason = format!("it is less durable than storage.durability = \"{}\" ({evidence})", required.name());
    let policy = if required == Level::EveryBatch { "always" } else { "everysec" };
    let remedy = format!(
        "give the server `appendonly yes`, `appendfsync {policy}` and `no-appendfsync-on-rewrite no`, or set \
         storage.durability = \"{}\" to accept that a crash can lose acknowledged writes",
        level.name()
    );
    reject(reason, remedy)
}

/// Checks whether the server has all acknowledged writes after a restart. It must sync every write, and have no standby
/// that could take its place, because replication is asynchronous. The operator's statement does not count: a service
/// that hides its settings may also hide its standbys.
pub(super) fn restarts_without_loss(server: &ServerInfo) -> bool {
    matches!(reported_level(server), Some((Level::EveryBatch, _))) && server.is_standalone()
}
