//! Information about a Redis server, and checks that it is safe to store data there.
//!
//! The information comes from `INFO` and, if the server permits it, from `CONFIG GET`.

use std::collections::BTreeMap;

use redis::RedisError;
use redis::aio::MultiplexedConnection;

use crate::OpenError;

/// The server's statistics and relevant configuration.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct ServerInfo {
    info: BTreeMap<String, String>,
    /// `None` if the server does not permit `CONFIG GET`.
    config: Option<BTreeMap<String, String>>,
    pub(super) database_keys: u64,
}

/// The settings that the engine reads.
const SETTINGS: [&str; 9] = [
    "maxmemory-policy",
    "appendfsync",
    "no-appendfsync-on-rewrite",
    "save",
    "repl-diskless-sync",
    "dir",
    "dbfilename",
    "appenddirname",
    "appendfilename",
];

impl ServerInfo {
    /// Queries the server.
    pub(super) async fn query(connection: &mut MultiplexedConnection) -> Result<Self, RedisError> {
        let info: String = redis::cmd("INFO").query_async(connection).await?;
        let mut server = Self::parse(&info);
        server.database_keys = redis::cmd("DBSIZE").query_async(connection).await?;

        let mut config = BTreeMap::new();
        // Redis 6 accepts only one pattern per command.
        for name in SETTINGS {
            let response: Result<Vec<String>, _> =
                redis::cmd("CONFIG").arg("GET").arg(name).query_async(connection).await;
            match response {
                Ok(pair) => config.extend(pair.chunks_exact(2).map(|pair| (pair[0].clone(), pair[1].clone()))),
                Err(error) if error.is_io_error() => return Err(error),
                Err(_) => return Ok(server),
            }
        }

        server.config = Some(config);
        Ok(server)
    }

    /// Queries only some sections of the statistics. Redis 6 accepts only one section per command.
    pub(super) async fn query_sections(
        connection: &mut MultiplexedConnection,
        sections: &[&str],
    ) -> Result<Self, RedisError> {
        let mut pipeline = redis::pipe();
        for section in sections {
            pipeline.cmd("INFO").arg(section);
        }
        let texts: Vec<String> = pipeline.query_async(connection).await?;
        Ok(Self::parse(&texts.concat()))
    }

    /// Reads a response to `INFO`.
    pub(super) fn parse(info: &str) -> Self {
        Self { info: parse_info(info), ..Self::default() }
    }

    /// Returns the server's run ID, which changes with every restart.
    pub(super) fn run_id(&self) -> &str {
        self.info("run_id")
    }

    /// Returns an ID that stays the same only while the server keeps its data: it changes with every restart, and when the
    /// server becomes a replica or is promoted. The ID is empty if it is unknown.
    pub(super) fn history_id(&self) -> String {
        match self.run_id() {
            "" => String::new(),
            run_id => format!("{run_id} {}", self.info("master_replid")),
        }
    }

    /// Checks whether the server is not a replica.
    pub(super) fn is_primary(&self) -> bool {
        self.info("role") == "master"
    }

    /// Checks whether the server shows no trace of replication. By default, a primary keeps its replication backlog for an
    /// hour after its last standby has left, and so does a promoted standby.
    pub(super) fn is_standalone(&self) -> bool {
        self.info("connected_slaves") == "0" && self.info("repl_backlog_active") == "0"
    }

    /// Returns the reason why the server may be losing data, if any.
    pub(super) fn losing_data(&self) -> Option<String> {
        let policy = self.policy();
        if policy != "noeviction" && !policy.is_empty() {
            Some(format!("Redis may evict records (maxmemory-policy {policy}); set the policy to noeviction"))
        } else if self.info("aof_enabled") == "1" && self.info("aof_last_write_status") == "err" {
            Some("Redis cannot write its append-only file; check its log and its disk".to_owned())
        } else {
            None
        }
    }

    /// Returns the number of keys that the server has evicted since it started.
    pub(super) fn evicted(&self) -> u64 {
        self.number("evicted_keys")
    }

    /// Rejects a server that is unsupported or would lose data. `what` describes the server.
    pub(super) fn check(&self, what: &str) -> Result<(), OpenError> {
        let unsupported = |reason: String, remedy: &str| {
            Err(OpenError::Unsuitable { what: what.to_owned(), reason, remedy: remedy.to_owned() })
        };

        if self.major() < 6 {
            let version = self.info("redis_version");
            return unsupported(format!("its version is {version:?}"), "use Redis 6.0 or later, or Valkey");
        }
        if self.info("cluster_enabled") == "1" {
            let remedy = "set cluster-enabled to no; DynamoMini partitions the data itself";
            return unsupported("it runs in cluster mode".to_owned(), remedy);
        }

        if !self.is_primary() {
            // During a failover, the address may lead to the demoted primary for a while.
            let reason = "it is a replica of another server".to_owned();
            let remedy = "wait until a failover has finished, or set storage.redis.url to the primary".to_owned();
            return Err(OpenError::Unreachable { what: what.to_owned(), reason, remedy });
        }

        let policy = self.policy();
        if policy != "noeviction" {
            // An administrator can change the policy at run time, so a starting node waits and retries.
            let reason = format!("it would evict records when memory is short (maxmemory-policy {policy})");
            let remedy = "set maxmemory-policy to noeviction".to_owned();
            return Err(OpenError::Unreachable { what: what.to_owned(), reason, remedy });
        }
        Ok(())
    }

    /// Checks whether `WATCH` detects every replacement of the database. Before Redis 7, `WATCH` does not notice when
    /// diskless replication replaces the database.
    pub(super) fn has_reliable_watch(&self) -> bool {
        self.major() >= 7
    }

    /// Returns the major version, or 0 if the version is malformed.
    fn major(&self) -> u32 {
        self.info("redis_version").split('.').next().and_then(|major| major.parse().ok()).unwrap_or(0)
    }

    fn policy(&self) -> &str {
        self.config("maxmemory-policy").unwrap_or_else(|| self.info("maxmemory_policy"))
    }

    /// Returns a statistic, or 0 if the server does not report it.
    pub(super) fn number(&self, name: &str) -> u64 {
        self.info(name).parse().unwrap_or(0)
    }

    pub(super) fn info(&self, name: &str) -> &str {
        self.info.get(name).map_or("", String::as_str)
    }

    pub(super) fn config(&self, name: &str) -> Option<&str> {
        self.config.as_ref()?.get(name).map(String::as_str)
    }
}

fn parse_info(text: &str) -> BTreeMap<String, String> {
    let pairs = text.lines().filter_map(|line| line.trim_end().split_once(':'));
    pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn server(info: &str, config: &[(&str, &str)]) -> ServerInfo {
        let base = "redis_version:7.0.15\r\nrole:master\r\ncluster_enabled:0\r\nmaxmemory_policy:noeviction\r\n";
        let config = config.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        ServerInfo { info: parse_info(&format!("# Server\r\n{base}{info}")), config: Some(config), database_keys: 0 }
    }

    #[test]
    fn unsuitable_servers_are_rejected() {
        assert!(server("", &[]).check("r").is_ok());
        for bad in ["redis_version:5.0.9", "role:slave", "cluster_enabled:1", "maxmemory_policy:allkeys-lru"] {
            assert!(server(bad, &[]).check("r").is_err(), "{bad}");
        }
        assert!(server("", &[("maxmemory-policy", "volatile-ttl")]).check("r").is_err());
    }

    #[test]
    fn eviction_policy_and_aof_errors_count_as_data_loss() {
        assert_eq!(server("", &[]).losing_data(), None);
        assert!(server("", &[("maxmemory-policy", "allkeys-lru")]).losing_data().is_some());
        assert!(server("aof_enabled:1\r\naof_last_write_status:err", &[]).losing_data().is_some());
    }
}
