//! Code shared by the client subcommands: loading the configuration, connecting, and key encodings.

use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use anyhow::anyhow;
use bytes::Bytes;
use data_encoding::HEXLOWER_PERMISSIVE;
use dynamomini_backup::jsonl::from_base64;
use dynamomini_client::{Client, ClientError, Hedging};
use dynamomini_common::meter::quantity::span;
use dynamomini_common::renewal::renewal_deadline;
use dynamomini_config::merge::Inputs;
use dynamomini_config::settings::CLIENT;
use dynamomini_config::{ClientConfig, ClientFlags, ConfigError, HostChecks, load_client};
use dynamomini_daemon::runtime::Runtime;
use dynamomini_model::types::{Invalid, Namespace, NodeName};
use dynamomini_transport::TlsMaterial;

use crate::{Context, Usage, program};

/// Flags that select the cluster, the credentials and the coordinator.
#[derive(Debug, clap::Args)]
pub(crate) struct Connect {
    /// Send all requests to the node with this name. That node coordinates reads and writes even for keys that it does
    /// not store.
    #[arg(long, value_name = "NAME")]
    node: Option<NodeName>,
    #[command(flatten)]
    flags: ClientFlags,
}

impl Connect {
    /// Returns the node given with `--node`.
    pub(crate) fn node(&self) -> Option<&NodeName> {
        self.node.as_ref()
    }

    /// Returns the namespace of the `--namespace` flag, ignoring the configuration file and the environment. This is
    /// for subcommands whose default is to act on all namespaces.
    pub(crate) fn namespace(&self) -> Result<Option<Namespace>, Usage> {
        self.parsed_flag("namespace")
    }

    /// Checks whether the user has chosen a namespace, with the flag, the environment or the configuration file.
    pub(crate) fn is_namespace_explicit(&self) -> anyhow::Result<bool> {
        Ok(self.namespace()?.is_some() || self.configured_namespace()? != Namespace::default())
    }

    /// Returns the value of a setting's command-line flag, if the flag was given. The configuration file and the
    /// environment are ignored.
    pub(crate) fn parsed_flag<T: FromStr<Err = Invalid>>(&self, setting: &str) -> Result<Option<T>, Usage> {
        let given = self.flags.flags.iter().find(|(key, _)| key == setting);
        given.map(|(_, text)| text.parse()).transpose().map_err(|invalid: Invalid| Usage(invalid.to_string()))
    }

    /// Returns the namespace from the flag, the environment or the configuration file, for subcommands that need no
    /// cluster. The file is optional, and may be incomplete.
    pub(crate) fn configured_namespace(&self) -> anyhow::Result<Namespace> {
        if let Some(namespace) = self.namespace()? {
            return Ok(namespace);
        }
        let inputs = match self.flags.clone().inputs() {
            Err(ConfigError::NotFound { .. }) => Inputs::from_process(),
            inputs => inputs?,
        };
        let checked = load_client(&inputs, HostChecks::None, 0);
        if checked.merged.unparsable || checked.merged.rejected.contains("namespace") {
            return Ok(checked.into_result()?.namespace);
        }
        Ok(checked.merged.parsed("namespace").unwrap_or_default())
    }

    /// Formats the connection flags that the user gave, so that they can be repeated in a command that the output
    /// suggests. Each flag is preceded by a space.
    pub(crate) fn to_flags(&self) -> String {
        let file = self.flags.config.iter().map(|file| ("config".to_owned(), file.to_string_lossy().into_owned()));
        let flag = |(key, text): &(String, String)| Some((CLIENT.find(key)?.flag(), text.clone()));
        let settings = self.flags.flags.iter().filter_map(flag);
        file.chain(settings).fold(String::new(), |line, (name, text)| {
            let dashes = if name.len() == 1 { "-" } else { "--" };
            format!("{line} {dashes}{name} {}", program::shell_quote(text))
        })
    }

    /// Connects, runs `work`, and disconnects.
    pub(crate) fn run<T>(
        self,
        context: &Context,
        work: impl AsyncFnOnce(&Client, &ClientConfig) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let connector = self.prepare(context)?;
        // Only the second step depends on the type of `work`, so the others are compiled once for all subcommands.
        let runtime = Runtime::new(&context.env, None)?;
        let _guard = runtime.enter();
        let client = runtime.block_on(connector.connect())?;
        let result = runtime.block_on(work(&client, &connector.config));
        runtime.block_on(client.close());
        result
    }

    /// Loads and validates the configuration without connecting.
    pub(crate) fn prepare(self, context: &Context) -> anyhow::Result<Connector> {
        context.init_logging()?;
        let inputs = self.flags.inputs()?;
        let checked = load_client(&inputs, HostChecks::All, context.env.wall_ms());
        checked.merged.warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
        let config = checked.into_result()?;
        let tls = TlsMaterial::load(&config.tls)?;
        warn_if_expiring(&tls, &config.tls.cert, context.env.wall_ms());
        Ok(Connector { tls, config, file: inputs.file, node: self.node })
    }
}

/// Warns if the renewal of the certificate is overdue. Backups and all other commands stop working when it expires.
fn warn_if_expiring(tls: &TlsMaterial, path: &Path, now_ms: u64) {
    let certificate = tls.certificate();
    let deadline_s = renewal_deadline(certificate.not_before_ms / 1_000, certificate.not_after_ms / 1_000);
    if i64::try_from(now_ms / 1_000).unwrap_or(i64::MAX) > deadline_s {
        let remaining_ms = u64::try_from(certificate.not_after_ms).unwrap_or(0).saturating_sub(now_ms);
        tracing::warn!(
            "the certificate {} expires in {}; renew it with `dynamomini certs renew`",
            path.display(),
            span(Duration::from_millis(remaining_ms))
        );
    }
}

/// Everything needed to connect to a cluster.
#[derive(Debug)]
pub(crate) struct Connector {
    pub(crate) config: ClientConfig,
    /// The configuration file, if any.
    pub(crate) file: Option<PathBuf>,
    /// The node that receives all requests, if one was given.
    pub(crate) node: Option<NodeName>,
    tls: TlsMaterial,
}

impl Connector {
    pub(crate) async fn connect(&self) -> anyhow::Result<Client> {
        self.connect_with(Some(Hedging::default())).await
    }

    /// Connects with the given hedging policy.
    pub(crate) async fn connect_with(&self, hedging: Option<Hedging>) -> anyhow::Result<Client> {
        let mut builder = Client::builder(self.tls.clone())
            .hedging(hedging)
            .cluster(self.config.cluster.clone())
            .namespace(self.config.namespace.clone())
            .timeout(self.config.timeout);
        builder = self.config.site.iter().fold(builder, |builder, site| builder.site(site.clone()));
        builder = self.config.zone.iter().fold(builder, |builder, zone| builder.zone(zone.clone()));
        builder = self.config.nodes.iter().fold(builder, |builder, node| builder.node(node.to_string()));
        builder = self.node.iter().fold(builder, |builder, node| builder.pin(node.clone()));
        builder.connect().await.map_err(|error| match error {
            ClientError::Unreachable(_) => {
                anyhow!("{error}; check that nodes are running at these addresses and that UDP traffic reaches them")
            }
            other => other.into(),
        })
    }
}

/// The encoding of keys on the command line.
#[derive(Debug, Clone, Copy, Default, clap::Args)]
pub(crate) struct KeyEncoding {
    /// Keys are given in base64 (standard alphabet, padding optional).
    #[arg(long, conflicts_with = "key_hex")]
    key_base64: bool,
    /// Keys are given in hexadecimal.
    #[arg(long)]
    key_hex: bool,
}

impl KeyEncoding {
    /// Returns the encoding flag that the user gave, preceded by a space, so that it can be repeated in a command that
    /// the output suggests. Returns an empty string if there was no such flag.
    pub(crate) fn to_flag(self) -> &'static str {
        match self {
            Self { key_base64: true, .. } => " --key-base64",
            Self { key_hex: true, .. } => " --key-hex",
            Self { .. } => "",
        }
    }

    /// Decodes a key.
    pub(crate) fn decode(self, text: &str) -> Result<Bytes, Usage> {
        let bytes = match self {
            Self { key_base64: true, .. } => from_base64(text),
            Self { key_hex: true, .. } => HEXLOWER_PERMISSIVE.decode(text.as_bytes()).ok(),
            Self { .. } => Some(text.as_bytes().to_vec()),
        };
        let encoding = if self.key_hex { "hexadecimal with two digits per byte" } else { "base64" };
        bytes.map(Bytes::from).ok_or_else(|| Usage(format!("the key {text:?} is not {encoding}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decodes_keys_in_the_selected_encoding() {
        let plain = KeyEncoding::default();
        let base64 = KeyEncoding { key_base64: true, key_hex: false };
        let hex = KeyEncoding { key_base64: false, key_hex: true };
        assert_eq!(plain.decode("ff").unwrap(), "ff");
        assert_eq!(hex.decode("00fF").unwrap(), vec![0, 255]);
        assert_eq!(base64.decode("AP8=").unwrap(), vec![0, 255]);
        assert_eq!(base64.decode("AP8").unwrap(), vec![0, 255]);
        for bad in ["f", "0g", "é"] {
            assert!(hex.decode(bad).is_err(), "{bad:?} was accepted");
        }
        assert_eq!(base64.decode("?").unwrap_err().to_string(), "the key \"?\" is not base64");
    }

    #[test]
    fn formats_connection_flags_for_a_shell() {
        let flags = vec![("namespace".to_owned(), "orders".to_owned()), ("r".to_owned(), "one".to_owned())];
        let connect = Connect { node: None, flags: ClientFlags { config: Some("my data/c.toml".into()), flags } };
        assert_eq!(connect.to_flags(), " --config 'my data/c.toml' --namespace orders -r one");
    }
}
