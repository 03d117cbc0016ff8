//! The client configuration file, which `dynamomini dev` writes and the command line also reads.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::Deserialize;

use crate::client::{Client, ClientBuilder, ClientError};
use crate::common::limits;
use crate::model::types::{ClusterName, Consistency, Namespace, Zone, parse_duration};
use crate::net::{TlsFiles, TlsMaterial};

/// The schema of the configuration file.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Settings {
    cluster: Cluster,
    nodes: Vec<String>,
    tls: Tls,
    namespace: Option<Namespace>,
    zone: Option<Zone>,
    timeout_ms: Option<Amount>,
    r: Option<Amount>,
    w: Option<Amount>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Cluster {
    name: ClusterName,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Tls {
    ca: PathBuf,
    cert: PathBuf,
    key: PathBuf,
}

/// A number, or a string such as `"quorum"` or `"5s"`.
#[derive(Debug, Deserialize)]
#[serde(untagged)]
enum Amount {
    Number(u64),
    Word(String),
}

impl Amount {
    fn text(self) -> String {
        match self {
            Self::Number(number) => number.to_string(),
            Self::Word(word) => word,
        }
    }

    fn replicas(self) -> Result<Consistency, ClientError> {
        Ok(self.text().parse()?)
    }

    fn span(self) -> Result<Duration, ClientError> {
        let text = self.text();
        Ok(text.parse().map(Duration::from_millis).or_else(|_| parse_duration(&text))?)
    }
}

impl Client {
    /// Connects using a configuration file, such as the `client.toml` that `dynamomini dev` writes for the command
    /// line. Relative paths in the file are resolved against the file's directory.
    ///
    /// ```no_run
    /// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// use dynamomini::client::Client;
    ///
    /// let client = Client::from_config(".dynamomini/client.toml").await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Fails if the file or the TLS files that it refers to are unreadable or invalid, or if [`ClientBuilder::connect`]
    /// fails.
    pub async fn from_config(file: impl AsRef<Path>) -> Result<Self, ClientError> {
        ClientBuilder::from_config(file)?.connect().await
    }
}

impl ClientBuilder {
    /// Like [`Client::from_config`], but returns a builder so that settings can be changed before
    /// [`ClientBuilder::connect`].
    ///
    /// # Errors
    /// Fails if the file or the TLS files that it refers to are unreadable or invalid.
    pub fn from_config(file: impl AsRef<Path>) -> Result<Self, ClientError> {
        let file = file.as_ref();
        let wrong = |problem: String| ClientError::Config(format!("{}: {problem}", file.display()));
        let text = read(file).map_err(|error| wrong(error.to_string()))?;
        let settings: Settings = toml::from_str(&text).map_err(|error| wrong(error.to_string()))?;

        let folder = file.parent().unwrap_or_else(|| Path::new(""));
        let Tls { ca, cert, key } = settings.tls;
        let files = TlsFiles { ca: folder.join(ca), cert: folder.join(cert), key: folder.join(key) };
        let mut builder = Client::builder(TlsMaterial::load(&files)?).cluster(settings.cluster.name);

        builder = settings.nodes.into_iter().fold(builder, Self::node);
        builder = settings.namespace.into_iter().fold(builder, Self::namespace);
        builder = settings.zone.into_iter().fold(builder, Self::zone);
        if let Some(timeout) = settings.timeout_ms {
            builder = builder.timeout(timeout.span()?);
        }
        if let Some(r) = settings.r {
            builder = builder.r(r.replicas()?);
        }
        if let Some(w) = settings.w {
            builder = builder.w(w.replicas()?);
        }
        Ok(builder)
    }
}

/// Reads a file of at most `limits::CONFIG_FILE_MAX` bytes.
fn read(file: &Path) -> io::Result<String> {
    let mut text = String::new();
    File::open(file)?.take(limits::CONFIG_FILE_MAX + 1).read_to_string(&mut text)?;
    if text.len() as u64 > limits::CONFIG_FILE_MAX {
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, "is too large for a file of settings"));
    }
    Ok(text)
}
