//! Configuration of the Redis storage engine: the parsed URL, credentials and certificates.
//!
//! This module opens no connections.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::time::Duration;

use dynamomini_model::types::Invalid;
use dynamomini_transport::certs::files;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};
use url::Url;

use crate::merge::MergedSettings;
use crate::value::HostPort;

const DEFAULT_PORT: u16 = 6379;
/// The bytes that are percent-encoded in the path of a Unix socket.
const ESCAPED_IN_PATH: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/').remove(b'.').remove(b'-').remove(b'_').remove(b'~');

/// A string that is masked in `Debug` output.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(String);

impl Secret {
    /// Wraps a string as a secret.
    pub fn new(text: impl Into<String>) -> Self {
        Self(text.into())
    }

    /// Creates a secret from the contents of a file, stripping trailing line breaks.
    pub fn from_file_contents(text: &str) -> Self {
        Self::new(text.trim_end_matches(['\r', '\n']))
    }

    /// Returns the secret in plain text.
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}

/// The settings for a node's connection to its Redis server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RedisConfig {
    /// The server's address.
    pub endpoint: RedisEndpoint,
    /// The user name. `None` means Redis's default user.
    pub username: Option<String>,
    /// The password, if any, taken from the URL, the `password` setting or the password file.
    pub password: Option<Secret>,
    /// The file from which the password was read, if any.
    pub password_file: Option<PathBuf>,
    /// The database number. Defaults to 0.
    pub database: u32,
    /// The CA certificate used to verify the server. `None` means the public CAs.
    pub ca: Option<PathBuf>,
    /// The client certificate and key presented to the server.
    pub identity: Option<(PathBuf, PathBuf)>,
    /// The connection timeout.
    pub connect_timeout: Duration,
    /// The response timeout.
    pub response_timeout: Duration,
    /// The prefix of every key stored in Redis.
    pub prefix: String,
}

/// The address of a Redis server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RedisEndpoint {
    /// Plain TCP.
    Tcp(HostPort),
    /// TCP with TLS.
    Tls(HostPort),
    /// A Unix socket.
    Unix(PathBuf),
}

/// Formats the endpoint as a URL without credentials.
impl fmt::Display for RedisEndpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(address) => write!(f, "redis://{address}"),
            Self::Tls(address) => write!(f, "rediss://{address}"),
            Self::Unix(path) => write!(f, "unix://{}", percent_encode(path.as_os_str().as_bytes(), ESCAPED_IN_PATH)),
        }
    }
}

/// A parsed Redis URL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RedisUrl {
    /// The server's address.
    pub endpoint: RedisEndpoint,
    /// The user name, if present.
    pub username: Option<String>,
    /// The password, if present.
    pub password: Option<Secret>,
    /// The database number, if present.
    pub database: Option<u32>,
}

impl std::str::FromStr for RedisUrl {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        // The error message must not reveal the password.
        Url::parse(text).ok().and_then(|url| Self::from_url(&url)).ok_or_else(|| {
            let allowed = "redis://[USER:PASSWORD@]HOST[:PORT][/DATABASE], rediss://... for TLS, or unix:///PATH; in a password, write # as %23, / as %2F and ? as %3F";
            Invalid::new("Redis address", "***", allowed)
        })
    }
}

impl RedisUrl {
    fn from_url(url: &Url) -> Option<Self> {
        if url.query().is_some() || url.fragment().is_some() {
            return None;
        }
        let decode = |text: &str| percent_decode_str(text).decode_utf8().ok().map(String::from);
        let address = || format!("{}:{}", url.host_str()?, url.port().unwrap_or(DEFAULT_PORT)).parse().ok();
        let endpoint = match url.scheme() {
            "redis" => RedisEndpoint::Tcp(address()?),
            "rediss" => RedisEndpoint::Tls(address()?),
            "unix" if !url.has_host() && url.path().starts_with('/') => RedisEndpoint::Unix(decode(url.path())?.into()),
            _ => return None,
        };
        let database = match (&endpoint, url.path()) {
            (RedisEndpoint::Unix(_), _) | (_, "" | "/") => None,
            (_, path) => Some(path.strip_prefix('/')?.parse().ok()?),
        };
        let username = Some(decode(url.username())?).filter(|name| !name.is_empty());
        let password = Some(decode(url.password().unwrap_or_default())?).filter(|password| !password.is_empty());
        Some(Self { endpoint, username, password: password.map(Secret::new), database })
    }
}

/// Returns the URL with its password masked. An invalid URL is masked as a whole, because the password could be anywhere.
pub fn mask_url(text: &str) -> String {
    const MASK: &str = "***";

    let Some(mut url) = Url::parse(text).ok().filter(|url| RedisUrl::from_url(url).is_some()) else {
        return MASK.to_owned();
    };
    let masked = match (url.username(), url.password()) {
        ("", None) => return text.to_owned(),
        // Other tools, such as redis-cli, take a lone name for the password.
        (_, None) => url.set_username(MASK),
        (_, Some(_)) => url.set_password(Some(MASK)),
    };
    masked.map_or_else(|()| MASK.to_owned(), |()| url.into())
}

const KEY_PREFIX: &str = "storage.redis.";

/// Builds the Redis configuration if Redis is the storage engine, and reports invalid or conflicting settings.
pub(crate) fn build(merged: &mut MergedSettings) -> Option<RedisConfig> {
    if merged.text("storage.engine") != Some("redis") {
        return None;
    }

    let key = |field: &str| format!("{KEY_PREFIX}{field}");
    let url = match merged.text(&key("url"))?.parse::<RedisUrl>() {
        Ok(url) => url,
        Err(invalid) => {
            merged.report(&key("url"), invalid.to_string(), "");
            return None;
        }
    };

    let username = merged.text(&key("username")).map(str::to_owned);
    let database = merged.get(&key("database")).map(|_| merged.number(&key("database")));
    let database = database.and_then(|number| u32::try_from(number).ok());

    for (field, is_duplicate) in [
        ("username", username.is_some() && url.username.is_some()),
        ("database", database.is_some() && url.database.is_some()),
    ] {
        if is_duplicate {
            merged.report(&key(field), "is also set in storage.redis.url", "remove one of the two");
        }
    }

    check_tls_files(merged, &url);
    check_port_clash(merged, &url.endpoint);
    let identity = merged.path(&key("cert")).zip(merged.path(&key("key")));
    Some(RedisConfig {
        password: password(merged, url.password),
        password_file: merged.path(&key("password_file")),
        endpoint: url.endpoint,
        username: username.or(url.username),
        database: database.or(url.database).unwrap_or(0),
        ca: merged.path(&key("ca")),
        identity,
        connect_timeout: Duration::from_millis(merged.number(&key("connect_timeout_ms"))),
        response_timeout: Duration::from_millis(merged.number(&key("response_timeout_ms"))),
        prefix: merged.text(&key("prefix")).unwrap_or_default().to_owned(),
    })
}

/// Reports a storage URL that leads to the node's own listener for Redis clients.
fn check_port_clash(merged: &mut MergedSettings, endpoint: &RedisEndpoint) {
    let (RedisEndpoint::Tcp(server) | RedisEndpoint::Tls(server)) = endpoint else { return };
    let Some(listener) = merged.parsed::<SocketAddr>("listen.redis") else { return };
    let ip = if server.host() == "localhost" { Ok(Ipv4Addr::LOCALHOST.into()) } else { server.host().parse() };
    let is_covered = |ip: IpAddr| {
        let is_wildcard = listener.ip().is_unspecified() && (ip.is_ipv4() || listener.is_ipv6());
        ip == listener.ip() || (is_wildcard && ip.is_loopback())
    };
    if server.port() == listener.port() && ip.is_ok_and(is_covered) {
        let message = format!("{listener} uses the same TCP port as the Redis server in storage.redis.url");
        merged.report("listen.redis", message, "choose another port for one of them");
    }
}

fn check_tls_files(merged: &mut MergedSettings, url: &RedisUrl) {
    let is_tls = matches!(url.endpoint, RedisEndpoint::Tls(_));
    for field in ["ca", "cert", "key"] {
        let key = format!("{KEY_PREFIX}{field}");
        let Some(path) = merged.path(&key) else { continue };
        if !is_tls {
            let fix = "use a rediss:// URL, or remove the key";
            merged.report(&key, "requires TLS, but storage.redis.url does not start with rediss://", fix);
            continue;
        }

        let checked = if field == "key" { files::read_private(&path) } else { files::read_public(&path) };
        if let Err(unusable) = checked {
            merged.report_file(&key, unusable);
        }
    }

    for (present, other) in [("cert", "key"), ("key", "cert")] {
        let (present, other) = (format!("{KEY_PREFIX}{present}"), format!("{KEY_PREFIX}{other}"));
        if merged.get(&present).is_some() && merged.get(&other).is_none() {
            merged.report(&present, format!("is set without {other}"), "set both, or neither");
        }
    }
}

fn password(merged: &mut MergedSettings, from_url: Option<Secret>) -> Option<Secret> {
    let given = merged.text("storage.redis.password").map(Secret::new);
    let file = merged.path("storage.redis.password_file");
    let sources = [given.is_some(), file.is_some(), from_url.is_some()].into_iter().filter(|is_set| *is_set).count();
    if sources > 1 {
        let key = if file.is_some() { "storage.redis.password_file" } else { "storage.redis.password" };
        let fix = "set only one of password_file, password and the password in url";
        merged.report(key, "conflicts with another Redis password setting", fix);
    }

    let Some(file) = file else { return given.or(from_url) };
    match files::read_private(&file) {
        Ok(text) => Some(Secret::from_file_contents(&text)),
        Err(mut unusable) => {
            if unusable.is_missing {
                // The password itself may have been given in place of the path.
                "the file does not exist".clone_into(&mut unusable.message);
            }
            merged.report_file("storage.redis.password_file", unusable);
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_urls() {
        let url: RedisUrl = "rediss://app:p%40ss@cache.example.org/3".parse().unwrap();
        assert_eq!(url.endpoint, RedisEndpoint::Tls("cache.example.org:6379".parse().unwrap()));
        assert_eq!(url.username.as_deref(), Some("app"));
        assert_eq!(url.password.as_ref().map(Secret::expose), Some("p@ss"));
        assert_eq!(url.database, Some(3));
        let unix: RedisUrl = "unix:///run/redis.sock".parse().unwrap();
        assert_eq!(unix.endpoint, RedisEndpoint::Unix("/run/redis.sock".into()));
        let odd = RedisEndpoint::Unix("/srv/50% off?/a#b c/socket".into());
        assert_eq!(odd.to_string(), "unix:///srv/50%25%20off%3F/a%23b%20c/socket");
        assert_eq!(odd.to_string().parse::<RedisUrl>().unwrap().endpoint, odd);
        let v6: RedisUrl = "redis://[::1]".parse().unwrap();
        assert_eq!(v6.endpoint, RedisEndpoint::Tcp("[::1]:6379".parse().unwrap()));
    }

    #[test]
    fn masks_passwords() {
        for (url, masked) in [
            ("redis://h:1/2", "redis://h:1/2"),
            ("unix:///run/a@b", "unix:///run/a@b"),
            ("redis://app:p@ss@h/2", "redis://app:***@h/2"),
            ("redis://:secret@h", "redis://:***@h"),
            ("rediss://secret@h", "rediss://***@h"),
            // An unescaped `#` or `?` ends the address, so the password must not be taken for a port.
            ("redis://app:123#x@h", "***"),
            ("redis://app:123?x@h", "***"),
        ] {
            assert_eq!(mask_url(url), masked);
        }
    }

    #[test]
    fn malformed_url_error_masks_password() {
        for bad in ["localhost:6379", "http://h", "redis://h:x", "redis://h/db", "unix://relative", "redis://"] {
            assert!(bad.parse::<RedisUrl>().is_err(), "{bad:?} was accepted");
        }
        let message = "redis://u:hunter2@h:port".parse::<RedisUrl>().unwrap_err().to_string();
        assert!(!message.contains("hunter2"), "{message}");
        assert!(!format!("{:?}", Secret::new("hunter2")).contains("hunter2"));
    }
}
