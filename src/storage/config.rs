//! The storage configuration, as plain values. Parsing and validation happen elsewhere.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use crate::MemoryProbe;

/// The policy that decides when writes are synced to disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// Sync at least every [`crate::limits::STORE_UNSYNCED_MAX`], on [`super::Engine::flush`], and on close.
    Off,
    /// Sync at this interval. A power cut loses at most the writes since the last sync.
    Interval(Duration),
    /// Sync before each write is acknowledged.
    EveryBatch,
}

/// The choice of storage engine and its settings.
#[derive(Debug, Clone)]
#[allow(clippy::large_enum_variant, reason = "a node has only one configuration")]
pub enum StoreConfig {
    /// An in-memory store that is lost when the engine is closed. Intended for tests and experiments.
    Memory,
    /// The embedded engine.
    Embedded {
        /// The directory of the store. It is created if it is missing.
        path: PathBuf,
        /// The sync policy.
        durability: Durability,
        /// The capacity of the value cache, in bytes.
        cache_bytes: usize,
        /// The source of memory measurements. Without one, no memory limit is enforced.
        memory_probe: Option<MemoryProbe>,
    },
    /// A Redis or Valkey server that is dedicated to this node.
    Redis(RedisConfig),
}

/// The connection settings for a Redis or Valkey server, version 6.0 or later.
#[derive(Clone)]
pub struct RedisConfig {
    /// `redis://[user:password@]host[:port][/db]`, `rediss://…` for TLS, or `unix:///path/to/socket?db=N`.
    pub url: String,
    /// The ACL user name. Overrides the one in the URL.
    pub username: Option<String>,
    /// The password. Overrides the one in the URL.
    pub password: Option<String>,
    /// The database number. Overrides the one in the URL.
    pub database: Option<u32>,
    /// Certificates for a `rediss://` server.
    pub tls: RedisTls,
    /// Reloads the password and certificates before each connection, so that they can be rotated without a restart.
    pub secrets: Option<RedisSecrets>,
    /// The timeout for establishing a connection.
    pub connect_timeout: Duration,
    /// The timeout for a response.
    pub response_timeout: Duration,
    /// The capacity in bytes of the cache of recently written values. The cache avoids a read from Redis before an
    /// overwrite.
    pub cache_bytes: usize,
    /// The weakest durability that the server may have. Any [`Durability::Interval`] accepts a sync every second.
    pub durability: Durability,
    /// The server's durability according to the operator. It counts only if the server does not reveal its settings.
    pub server_durability: Option<Durability>,
    /// The prefix of every Redis key that the node uses.
    pub key_prefix: String,
    /// The path of the position file, which records how far the store has advanced. The node uses this file to detect a
    /// rollback. The file is created if it is missing.
    pub state_file: PathBuf,
}

/// A callback that returns the current password, if any, and the current certificates.
#[derive(Clone)]
pub struct RedisSecrets(pub Arc<dyn Fn() -> io::Result<(Option<String>, RedisTls)> + Send + Sync>);

/// Certificates for TLS to Redis, in PEM.
#[derive(Clone, Default)]
pub struct RedisTls {
    /// The CA that signed the server's certificate. Replaces the system's trust store.
    pub ca: Option<Vec<u8>>,
    /// The client certificate and key, for servers that require mutual TLS.
    pub identity: Option<RedisTlsIdentity>,
}

/// A certificate with its key, in PEM.
#[derive(Clone)]
pub struct RedisTlsIdentity {
    /// The certificate chain.
    pub certificate: Vec<u8>,
    /// The private key.
    pub key: Vec<u8>,
}

impl RedisConfig {
    /// Creates a configuration with default values for everything but the URL and the position file.
    pub fn new(url: impl Into<String>, state_file: impl Into<PathBuf>) -> Self {
        Self {
            url: url.into(),
            username: None,
            password: None,
            database: None,
            tls: RedisTls::default(),
            secrets: None,
            connect_timeout: Duration::from_secs(2),
            response_timeout: Duration::from_secs(5),
            cache_bytes: 256 << 20,
            durability: Durability::EveryBatch,
            server_durability: None,
            key_prefix: "dm:".to_owned(),
            state_file: state_file.into(),
        }
    }
}

// The URL may contain a password and the TLS identity contains a private key, so `Debug` omits both.
impl fmt::Debug for RedisConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RedisConfig")
            .field("username", &self.username)
            .field("database", &self.database)
            .field("tls", &self.tls)
            .field("key_prefix", &self.key_prefix)
            .field("state_file", &self.state_file)
            .finish_non_exhaustive()
    }
}

impl fmt::Debug for RedisTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RedisTls").field("ca", &self.ca.is_some()).field("identity", &self.identity.is_some()).finish()
    }
}

impl fmt::Debug for RedisTlsIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RedisTlsIdentity").finish_non_exhaustive()
    }
}
