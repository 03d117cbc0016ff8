//! `dynamomini certs client --out`: the directory with which an application connects to a cluster.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use dynamomini_common::env::Env;
use dynamomini_common::files::create_directory;
use dynamomini_config::merge::Inputs;
use dynamomini_config::{ClientConfig, HostChecks, load_client};
use dynamomini_model::types::Namespace;
use dynamomini_transport::certs::authority::CA_KEY;
use dynamomini_transport::certs::{CertsError, Issued, store};
use dynamomini_transport::grants::Grant;
use dynamomini_transport::tls::{self, KeyUsage};

use crate::provision::{self, CLIENT_CONFIG};

/// The name of the certificate and the key. It is the same for all applications, so that their deployments can be alike.
const FILE_STEM: &str = "client";

/// The flags of `certs client` that select a bundle.
#[derive(Debug, clap::Args)]
#[group(skip)]
pub(crate) struct Args {
    /// Write the certificate, its key, the CA certificate and a client.toml to this directory, which can be copied to the
    /// application's host. If all grants name the same namespace, the configuration selects it.
    #[arg(long, value_name = "DIR")]
    pub(crate) out: Option<PathBuf>,
    /// With --out: the client configuration from which to take the cluster's name, nodes and CA certificate. Defaults to
    /// the client.toml that `dynamomini init` has written to --dir.
    #[arg(long, value_name = "FILE", requires = "out")]
    pub(crate) config: Option<PathBuf>,
}

/// Returns the namespace that all grants name, or else the default namespace.
pub(crate) fn only_namespace(grants: &[Grant]) -> Namespace {
    let first = grants.first().and_then(|grant| grant.namespace.clone());
    first.filter(|first| grants.iter().all(|grant| grant.namespace.as_ref() == Some(first))).unwrap_or_default()
}

/// The contents of an application's directory.
pub(crate) struct Bundle {
    issued: Issued,
    ca_pem: String,
    /// An existing configuration for the same cluster.
    template: ClientConfig,
    namespace: Namespace,
}

impl Bundle {
    /// Combines a new certificate from the CA in `ca_dir` with the description of the cluster in `config`.
    pub(crate) fn new(
        env: &Env,
        issued: Issued,
        ca_dir: &Path,
        config: Option<PathBuf>,
        namespace: Namespace,
    ) -> anyhow::Result<Self> {
        let default_file = ca_dir.join(CLIENT_CONFIG);
        if config.is_none() && !default_file.exists() {
            bail!(
                "{} does not exist, so the cluster's nodes are unknown; pass --config with any client configuration \
                 of the cluster",
                default_file.display()
            );
        }
        let file = config.unwrap_or(default_file);
        let inputs = Inputs { file: Some(file.clone()), ..Inputs::default() };
        let template = load_client(&inputs, HostChecks::None, env.wall_ms()).into_result()?;

        let ca_pem = store::read(&template.tls.ca)?;
        let material = issued.material(&ca_pem)?;
        let verified =
            material.verify_chain_for(KeyUsage::Client, material.chain(), &tls::ring_provider(), env.wall_ms());
        if let Err(error) = verified {
            bail!(
                "{} does not trust the CA in {} ({error}); pass the --dir and --config of the same cluster",
                file.display(),
                ca_dir.display()
            );
        }
        Ok(Self { issued, ca_pem, template, namespace })
    }

    pub(crate) fn namespace(&self) -> &Namespace {
        &self.namespace
    }

    /// Writes the files and returns their paths. If one of them exists and `force` is not set, nothing is written.
    pub(crate) fn write(&self, dir: &Path, force: bool) -> anyhow::Result<[PathBuf; 4]> {
        if dir.join(CA_KEY).exists() {
            bail!(
                "{} holds {CA_KEY}, which must not be copied to an application's host; choose another directory with --out",
                dir.display()
            );
        }
        let config = dir.join(CLIENT_CONFIG);
        let files = provision::tls_files(dir, FILE_STEM);
        let paths = [&config, &files.ca, &files.cert, &files.key].map(PathBuf::clone);
        if !force && let Some(existing) = paths.iter().find(|path| path.symlink_metadata().is_ok()) {
            return Err(CertsError::Exists(existing.clone()).into());
        }

        create_directory(dir).with_context(|| format!("failed to create the directory {}", dir.display()))?;
        store::write_pair((&files.cert, &self.issued.cert_pem), (&files.key, &self.issued.key_pem), force)?;
        store::write_public(&files.ca, &self.ca_pem, force)?;
        store::write_public(&config, &self.config_text(), force)?;
        Ok(paths)
    }

    /// Returns the configuration. Its paths are relative, so that the directory can be moved.
    fn config_text(&self) -> String {
        let nodes = self.template.nodes.iter().map(ToString::to_string).collect();
        let files = provision::tls_files(Path::new(""), FILE_STEM);
        let rest = provision::client_config(self.template.cluster.as_str(), nodes, &files);
        format!("namespace = {}\n{rest}", provision::toml_string(&self.namespace))
    }
}
