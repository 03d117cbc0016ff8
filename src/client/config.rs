//! Connects with the settings in `client.toml`. `dynamomini dev` creates this file, and the CLI also uses it.
//!
//! The file is parsed by [`document`]. Unlike the command line, the library ignores environment variables.

use std::path::Path;
use std::time::Duration;

use dynamomini_config::document;
use dynamomini_config::settings::LIBRARY;
use dynamomini_config::value::Value;
use dynamomini_model::types::ClusterName;
use dynamomini_transport::TlsFiles;

use crate::{Client, ClientBuilder, ClientError};

impl Client {
    /// Connects using a configuration file, such as the `client.toml` that `dynamomini dev` writes for the command
    /// line. Relative paths in the file are resolved against the file's directory. The client reloads its
    /// certificate files [when they change](ClientBuilder::from_files).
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
    /// fails. To start while the cluster is down, use [`ClientBuilder::connect_lazy`].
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
        let document = document::read(&LIBRARY, file);
        if !document.problems.is_empty() {
            let problems: Vec<String> = document.problems.iter().map(ToString::to_string).collect();
            return Err(ClientError::Config(problems.join("\n")));
        }

        let get = |key: &str| document.values.iter().find(|(name, ..)| name == key).map(|(_, value, _)| value);
        let missing = |key: &str| ClientError::Config(format!("{}: {key}: is missing", file.display()));
        let get_string = |key: &str| get(key).map(Value::to_string);
        let required = |key: &str| get_string(key).ok_or_else(|| missing(key));
        let dir = file.parent().unwrap_or_else(|| Path::new(""));
        let path = |key: &str| required(key).map(|path| dir.join(path));

        let cluster: ClusterName = required("cluster.name")?.parse()?;
        let Some(Value::List(nodes)) = get("nodes") else { return Err(missing("nodes")) };
        let files = TlsFiles { ca: path("tls.ca")?, cert: path("tls.cert")?, key: path("tls.key")? };

        let mut builder = Self::from_files(&files)?.cluster(cluster);
        for node in nodes {
            builder = builder.node(node.as_str());
        }
        if let Some(namespace) = get_string("namespace") {
            builder = builder.namespace(namespace.parse()?);
        }
        if let Some(site) = get_string("site") {
            builder = builder.site(site.parse()?);
        }
        if let Some(zone) = get_string("zone") {
            builder = builder.zone(zone.parse()?);
        }
        if let Some(Value::Integer(ms)) = get("timeout_ms") {
            builder = builder.timeout(Duration::from_millis(*ms));
        }
        if let Some(r) = get_string("r") {
            builder = builder.r(r.parse()?);
        }
        if let Some(w) = get_string("w") {
            builder = builder.w(w.parse()?);
        }
        Ok(builder)
    }
}
